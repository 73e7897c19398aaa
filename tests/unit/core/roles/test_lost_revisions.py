"""The revisions after `foodctl member survive` (protocol.md, W5)."""

import pytest
from simulator.witness import witnessed_pair
from support.marks import plain_cases

from food.core.raft.replica_state import LOST_REVISIONS
from food.core.roles.lost_revisions import CLOCK_BEGINS_MS
from food.foodctl.backups.restore_plan import BackupOrigin, first_revision

NOW_MS, MINUTE_MS = CLOCK_BEGINS_MS + 365 * 86_400_000, 60_000


def revision_of_first_write(survivor, unix_ms):
    """Let one node of a pair, which is the same at each call, survive at this time and write."""
    sim = witnessed_pair()
    for node in sim.nodes:
        node.crash()
    sim.drop()
    sim.start(survivor)
    replica = sim.replica(survivor)
    replica.primary_tracker.wall_clock_offset_ms = unix_ms - sim.now
    replica.survive("command", sim.now)
    sim.promote(survivor)
    sim.propose(survivor, b"new")
    sim.run(200)
    assert sim.write_status(b"new") == 0
    return replica.local.state.revision


@plain_cases(1)
@pytest.mark.parametrize(("first", "second"), [("n1", "n2"), ("n2", "n1"), ("n1", "n1")])
def test_a_later_survivor_begins_above_an_earlier_one(first, second):
    assert revision_of_first_write(first, NOW_MS) + 10**6 < revision_of_first_write(second, NOW_MS + MINUTE_MS)


def test_a_survivor_begins_between_an_earlier_restore_and_a_later_one():
    backup = BackupOrigin(5, NOW_MS / 1000 - 3600)
    earlier, later = (first_revision(backup, NOW_MS / 1000 + offset_s, 0) for offset_s in (-60, 60))
    assert earlier < revision_of_first_write("n2", NOW_MS) < later


def test_survivors_without_a_usable_clock_have_separate_ranges():
    assert revision_of_first_write("n2", 0) > revision_of_first_write("n1", 0) + LOST_REVISIONS // 2 > LOST_REVISIONS

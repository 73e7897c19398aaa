"""The service on slow disks and bad networks. The oracles are in simulator/limping.py and shell/limping.py."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest
from support.long import SEED, size
from support.marks import only_long

from food.core.failover.slow_disk import SlowDisk
from food.core.raft.membership import RESPONSIVE_MS
from food.core.roles.probation import Probation
from food.daemon.control import guardian_client, successor_wait
from food.daemon.keepalive import Keepalive
from simulator.defects import any_reply_counts, no_probation, probation_never_ends, replaced
from simulator.shell.limping import play

RUNS_MAX = 200  # runs to try until a defect is detected


def test_a_pair_serves_well_on_hardware_that_limps():
    for seed in size((1, 2, 18), *[range(SEED, SEED + 200)] * 2):
        play(seed)


@only_long
def test_three_nodes_serve_well_on_hardware_that_limps():
    for seed in range(SEED, SEED + 40):
        play(seed, size=3)


def stalled_backup_is_killed():
    return patch.object(guardian_client, "is_bypassable", lambda _: False)


def slow_syncs_count_as_silence():
    return replaced(Keepalive, "take_due", lambda original, *arguments, is_excused: original(*arguments))


@contextmanager
def slow_successor_is_not_awaited():
    with (
        patch.object(Probation, "successor_allowance_ms", lambda *_: 0),
        patch.object(successor_wait, "LIMPING_REPLY_MS_MAX", RESPONSIVE_MS),
    ):
        yield


def slow_primary_keeps_its_role():
    return patch.object(SlowDisk, "should_yield", lambda *_: False)


@only_long
@pytest.mark.parametrize(
    ("defect", "node_count", "complaint"),
    [
        (any_reply_counts, 2, "writes have paused"),
        (no_probation, 2, "the membership flaps"),
        (probation_never_ends, 2, "writes are on one disk"),
        (stalled_backup_is_killed, 2, "was killed"),
        (slow_syncs_count_as_silence, 2, "a peer that keeps up was dropped"),
        (slow_successor_is_not_awaited, 2, "no recovery after the stop"),
        (slow_primary_keeps_its_role, 3, "the role has moved 0 times"),
    ],
)
def test_random_runs_find_a_seeded_defect(defect, node_count, complaint):
    with defect(), pytest.raises(AssertionError, match=complaint):
        for seed in range(RUNS_MAX):
            play(seed, node_count)

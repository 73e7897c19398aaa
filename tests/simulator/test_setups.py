"""Random runs of the setups with a witness or the takeover, and defects that leave nobody who serves."""

from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from support.long import SEED, size
from support.marks import only_long
from support.setups import TAKEOVER_PAIR, TAKEOVER_THREE, WITNESSED_PAIR

from food.core.failover.promotion_score import ScoreKeeper
from food.core.failover.takeover import Takeover
from food.core.failover.turn import STAGGER_MS, Turn
from food.core.raft.messages import TakeoverFlag
from food.core.roles.transitions import RoleState
from food.core.two_nodes.gate_wait import GateWait
from simulator.defects import replaced, stepping_down_disarms
from simulator.setup_runs import missing_events, run

SEEDS_MAX = 200


@pytest.mark.parametrize(
    "setup",
    [TAKEOVER_PAIR, *(pytest.param(setup, marks=only_long) for setup in (TAKEOVER_THREE, WITNESSED_PAIR))],
    ids=lambda one: one.name,
)
def test_random_runs_lose_no_write_and_keep_serving(setup):
    counts = Counter()
    for seed in size((12, 17, 5), *[range(SEED, SEED + 40)] * 2):
        outcome = run(seed, setup)
        assert outcome.broken is None, f"tests/simulator/simulate --setup {setup.name} --seeds 1 --from {seed}"
        counts.update(outcome.faults)
    assert not missing_events(setup, counts)


def gate_waits_only_for_its_bound():
    return patch.object(GateWait, "is_extended", lambda *_: False)


@contextmanager
def every_step_down_disarms():
    def flags(original, *arguments):
        return original(*arguments) & ~TakeoverFlag.ARMED

    with stepping_down_disarms([RoleState.INTERIM_PRIMARY]), replaced(Takeover, "flags", flags):
        yield


@contextmanager
def disk_space_is_ignored():
    def turn_ms(self, score, now_ms):
        local, peers = self._local, self._silence.leaderless_voters(now_ms).values()
        return STAGGER_MS * sum((p.reply.last, local.member.node) > (local.log.last, p.member.node) for p in peers)

    with patch.object(Turn, "_turn_ms", turn_ms), patch.object(ScoreKeeper, "has_peer_with_space", lambda *_: False):
        yield


@only_long
@pytest.mark.parametrize(
    ("defect", "setup"),
    [
        (gate_waits_only_for_its_bound, TAKEOVER_PAIR),
        (every_step_down_disarms, TAKEOVER_THREE),
        (disk_space_is_ignored, TAKEOVER_THREE),
    ],
)
def test_random_runs_find_a_defect_that_leaves_nobody_who_serves(defect, setup):
    with defect():
        found = next((outcome for seed in range(SEEDS_MAX) if (outcome := run(seed, setup)).broken), None)
    assert found and found.broken.startswith("Violation: liveness")
    print(f"seed {found.seed}: {found.broken}")
    assert run(found.seed, setup).broken is None

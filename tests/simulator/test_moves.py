"""A kill, a power loss, a cut link and a false verdict at each step of a planned move (protocol.md, H1 to H4)."""

import pytest
from support.long import SEED, size
from support.setups import TAKEOVER_PAIR, TAKEOVER_THREE

from simulator.moves import STEPS_MAX, Move
from simulator.setup_runs import MoveRun

SETUPS = (TAKEOVER_PAIR, TAKEOVER_THREE)
ALL_CASES = [(setup, *variant) for setup in SETUPS for variant in Move.variants(setup.nodes)]
PLAIN_CASES = [(TAKEOVER_PAIR, "standby", "kill", 1)]


@pytest.mark.parametrize(
    ("setup", "kind", "fault", "victim"),
    size(PLAIN_CASES, ALL_CASES, ALL_CASES),
    ids=lambda one: getattr(one, "name", None),
)
def test_a_fault_at_any_step_loses_no_write_and_leaves_a_node_that_serves(setup, kind, fault, victim):
    handovers = 0
    for step in range(STEPS_MAX + 1):
        simulation = MoveRun(SEED, False, setup, Move(kind, fault, victim, step))
        outcome = simulation.run()
        assert outcome.broken is None, f"at step {step}"
        handovers += outcome.faults.get("handover", 0)
        if simulation.moves.steps < step:
            break
    assert handovers and simulation.moves.steps < STEPS_MAX

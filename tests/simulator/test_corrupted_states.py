"""Members detect corrupted states under random schedules. test_divergence.py has the single cases."""

from random import Random

import pytest
from support.long import size

from simulator.limits import limited
from simulator.scripted import bootstrapped


@pytest.mark.parametrize("seed", range(size(1, 12, 12)))
def test_only_corrupted_states_are_quarantined(seed: int) -> None:
    """A minority's states are corrupted at random during writes. The majority keeps serving, and the rest recover."""
    rng = Random(seed)
    with limited(small=rng.random() < 0.5):
        sim = bootstrapped(rng.choice((3, 3, 4, 5)))
        sim.propose("n1", b"a")
        sim.run(2_000)
        nodes = len(sim.names)
        wrong = rng.sample(sim.names, rng.randrange(1, (nodes - 1) // 2 + 1))
        for step in range(12):
            primary = next((name for name in sim.names if sim.role(name) == "primary"), None)
            if primary:
                sim.propose(primary, b"%d" % step, key=b"%d" % step)
            if step == 4:
                for name in wrong:
                    sim.diverge(name)
            sim.run(50 * rng.randrange(1, 8), *rng.sample(sim.names, rng.randrange(nodes // 2 + 1, nodes + 1)))
        sim.run(3_000)
        if not any(sim.role(name) == "primary" for name in sim.names):
            sim.promote(next(name for name in sim.names if sim.replica(name).desired_score.score is not None))
        sim.run(2_000)
    for name in sim.names:
        assert (sim.node(name).disk.member.store == f"{name}.1") == (name not in wrong), name
        assert sim.replica(name).local.state.rows[b"k"].value == b"a", "a wrong state spreads to nobody"
    assert sum(sim.role(name) == "primary" for name in sim.names) == 1

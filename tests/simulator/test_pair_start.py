"""After a cold start of two members, a node shows a promotion score only if it could continue alone."""

import random

import pytest
from support.long import size

from simulator.scripted import paired


@pytest.mark.parametrize("seed", range(size(10, 40, 40)))
def test_promotion_succeeds_if_the_peer_stops_right_after_the_first_score(seed):
    """Pacemaker promotes the remaining node within milliseconds, so there is no time to clear a premature score."""
    rng = random.Random(seed)
    sim = paired()
    sim.run(500)
    for name in sim.names:
        sim.node(name).crash()
    sim.drop()
    first, second = rng.sample(sim.names, 2)
    sim.node(first).start()
    sim.run(rng.randrange(0, 400, 50), first)
    sim.node(second).start()
    survivor, leaving = rng.sample(sim.names, 2)
    for _ in range(200):
        sim.tick(rng.choice(sim.names), ms=rng.randrange(1, 20))
        sim.flow()
        if sim.replica(survivor).desired_score.score is not None:
            break
    else:
        pytest.fail(f"{survivor} never showed a score")

    sim.node(leaving).stop()
    sim.flow()
    sim.promote(survivor, survivor)
    sim.run(500, survivor)
    assert sim.role(survivor) == "primary"

"""After a cold start of two members, a node shows a promotion score only if it could continue alone."""

import random

import pytest
from simulator.scripted import paired


@pytest.mark.parametrize("seed", range(40))
def test_promotion_succeeds_if_the_peer_stops_right_after_the_first_score(seed):
    """Pacemaker promotes the remaining node within milliseconds, so there is no time to clear a premature score."""
    rng = random.Random(seed)
    stage = paired()
    stage.run(500)
    for name in stage.names:
        stage.node(name).crash()
    stage.drop()
    first, second = rng.sample(stage.names, 2)
    stage.node(first).start()
    stage.run(rng.randrange(0, 400, 50), first)
    stage.node(second).start()
    survivor, leaving = rng.sample(stage.names, 2)
    for _ in range(200):
        stage.tick(rng.choice(stage.names), ms=rng.randrange(1, 20))
        stage.flow()
        if stage.node(survivor).running.desired_score.score is not None:
            break
    else:
        pytest.fail(f"{survivor} never showed a score")

    stage.node(leaving).stop()
    stage.flow()
    stage.promote(survivor, survivor)
    stage.run(500, survivor)
    assert stage.role(survivor) == "primary"

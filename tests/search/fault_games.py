"""A game that puts a rare fault at the moments when it matters most: just before a failover, and just after it.

Walks seldom get that far with any one theme.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from random import Random

from search.actions import Action
from search.end_games import SILENCE_MS, fail_over
from search.healthy import ROUND_MS, SLOW_ROUND_MS, exchange, healthy_round
from search.node import Node
from search.walks import interruption
from search.world import World

REJOIN_SHARE, QUICK_RESTART_SHARE = 0.35, 0.2
BRIEF_STEPS_MAX, REJOIN_STEPS_MAX = 30, 90


def fault_game(world: World, rng: Random) -> Iterator[Action]:
    """Fail over and back, each time after a few interruptions of one theme. The heir may have just restarted."""
    configuration, nodes = world.configuration, list(world.nodes.values())
    themes = [theme for theme in configuration.usual_themes + configuration.rare_themes if theme != "clients"]
    theme = rng.choice(themes)
    victim, heir = nodes[0], rng.choice(nodes[1 : configuration.member_count])
    if (opening := rng.random()) < REJOIN_SHARE:
        yield "stop", heir.name
        for _ in range(2):
            yield from healthy_round(nodes, SLOW_ROUND_MS)
        yield "start", heir.name
        yield from _run(nodes, rng.randint(1, REJOIN_STEPS_MAX))
    elif opening > 1 - QUICK_RESTART_SHARE:  # its peer hears of the end and of the next start at the same time
        yield from [("stop", heir.name), ("start", heir.name)]
        yield from exchange(nodes)
    for _ in range(rng.choice((0, 0, 1, 2, 3))):
        yield interruption(world, (theme,), rng)
        if rng.random() < 0.5:
            yield from _run(nodes, rng.randint(1, BRIEF_STEPS_MAX))
    for _ in range(rng.choice((0, 3))):  # cut off, it may decide to continue alone
        yield from healthy_round([victim], SILENCE_MS)
    yield from fail_over(victim, heir, rng)
    for _ in range(rng.choice((1, 1, 2))):
        yield interruption(world, (theme,), rng)
    yield from fail_over(heir, victim, rng)


def _run(nodes: list[Node], step_count: int) -> Iterator[Action]:
    """Run the cluster, and stop in the middle of whatever it does.

    The rounds are short, because a primary takes a long one for its peer's silence, and then keeps the membership.
    """
    return islice(chain.from_iterable(healthy_round(nodes, ROUND_MS) for _ in range(step_count)), step_count)

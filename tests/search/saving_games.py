"""A game on slow disks, whose saves stay in flight among dense reads and writes (protocol.md, L5).

Walks hardly ever deliver a heartbeat between the start and the end of a save.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

from search.actions import Action
from search.end_games import end_game, fail_over
from search.node import QUEUE_MAX, Node
from search.walks import interruption, lease_requests, updates, watch_requests
from search.world import World

STEP_COUNTS = (15, 40, 80)
WAITS_MS = (1, 30, 60, 120)
FAILOVER_SHARE, CRASH_SHARE = 0.4, 0.6


def saving_game(world: World, rng: Random) -> Iterator[Action]:
    """Keep the nodes busy, maybe under two primaries in turn. Then crash one during its save, and fail over."""
    configuration, nodes = world.configuration, list(world.nodes.values())
    first, heir = nodes[0], rng.choice(nodes[1 : configuration.member_count])
    yield "slow_down_disks", first.name
    if configuration.rare_themes and rng.random() < 0.3:
        yield interruption(world, (rng.choice(configuration.usual_themes + configuration.rare_themes),), rng)
    yield from _dense_phase(world, rng)
    if rng.random() < FAILOVER_SHARE:
        yield "read", first.name
        yield from [("delay_messages", node.name, first.name, QUEUE_MAX) for node in nodes[1:]]
        yield from fail_over(first, heir, rng)
        yield from _dense_phase(world, rng)
    for node in nodes:
        if node.in_flight and rng.random() < CRASH_SHARE:
            yield "crash", node.name, rng.random() < 0.5
    yield from end_game(world, rng)


def _dense_phase(world: World, rng: Random) -> Iterator[Action]:
    nodes = list(world.nodes.values())
    save_ends = {node.name: rng.choice((1, 1, 4)) for node in nodes}  # the disks differ in speed
    for _ in range(rng.choice(STEP_COUNTS)):
        ready = [interruption(world, (), rng)] if rng.random() < 0.2 else []
        for node in nodes:
            if node.is_up:
                ready += _steps(node, rng)
            if node.in_flight:
                ready += [("end_save", node.name, node.leads and rng.random() < 0.5)] * save_ends[node.name]
        yield rng.choice(ready or [("start", nodes[0].name)])


def _steps(node: Node, rng: Random) -> list[Action]:
    name = node.name
    steps = [("receive", name, sender, rng.choice((1, QUEUE_MAX))) for sender in node.peers if node.inbox[sender]] * 3
    steps += [("receive_delayed", name, sender) for sender in node.delayed]
    if node.leads:
        steps += [("write", name), ("read", name)] * 2
        steps.append(rng.choice([("write_in_session", name), rng.choice(updates(node))]))
        steps.append(rng.choice(lease_requests(node)))
    if rng.random() < 0.3:
        steps.append(rng.choice(next(watch_requests(node))))
        steps.append(("wait", name, rng.choice(WAITS_MS)) if node.in_flight else ("tick", name, WAITS_MS[1]))
    return steps

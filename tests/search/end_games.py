"""Short continuations that turn a damaged state into harm that a client sees."""

from __future__ import annotations

from collections.abc import Iterator

from food.shared.wire.roles import Role
from search.actions import Action
from search.healthy import healthy_round
from search.node import Node
from search.world import World

SILENCE_MS = 700
ROUND_MS, ROUNDS_MAX = 300, 4


def risky_failovers(world: World) -> list[tuple[str, str]]:
    """Return the pairs of a node to lose and a node to promote, if the latter could lack a write by then."""
    return [
        (victim.name, heir.name)
        for victim in world.nodes.values()
        for heir in world.nodes.values()
        if heir is not victim and heir.local.log.members and (world.lacks_write(heir) or _writes_alone(victim))
    ]


def _writes_alone(node: Node) -> bool:
    return node.leads and node.local.is_quorum({node.local.store})


def fail_over(world: World, victim: str, heir: str) -> Iterator[Action]:
    """Let one node take a last write and be fenced. Then promote another, and read and write there."""
    survivors, core = [node for node in world.nodes.values() if node.name != victim], world.nodes[heir]
    yield "write", victim
    for node in survivors:
        if not node.is_up:
            yield "start", node.name
    yield "check_peer", heir, victim
    yield "crash", victim
    yield "report_exit", victim, "fenced"
    yield "tick", heir, SILENCE_MS
    yield "check_peer", heir, victim
    yield "promote", heir
    for _ in range(ROUNDS_MAX):
        yield from healthy_round(survivors, ROUND_MS)
        if not core.is_up or core.core.role != Role.CANDIDATE:
            break
    if core.leads:
        yield "read", heir
        yield from healthy_round(survivors, ROUND_MS)

"""Short continuations that turn a damaged state into harm that a client sees."""

from __future__ import annotations

from collections.abc import Iterator

from food.shared.wire.roles import Role
from search.actions import REMOTE, Action
from search.clients import TTL_MS
from search.healthy import exchange, healthy_round
from search.node import Node
from search.world import World

SILENCE_MS = 700
ROUND_MS, ROUNDS_MAX = 300, 4
LEASE_ROUND_MS, LEASE_ROUNDS = TTL_MS // 2 - 100, 3  # a lease that nobody renews ends in the last round


def risky_failovers(world: World) -> list[tuple[str, str]]:
    """Return each pair of a node to lose and a node to promote if they may disagree on a write or a lease."""
    nodes = world.nodes.values()
    return [
        (victim.name, heir.name)
        for victim in nodes
        for heir in nodes
        if heir is not victim and heir.local.is_voter and _may_disagree(victim, heir)
    ]


def _may_disagree(victim: Node, heir: Node) -> bool:
    if victim.leads and (heir.leads or heir.local.log.members != victim.local.log.members):
        return True
    if victim.leads and (victim.local.is_quorum({victim.local.store}) or victim.world.clients.holds_lock):
        return True
    return victim.world.lacks_write(heir)


def fail_over(world: World, victim: str, heir: str, *, is_fenced: bool) -> Iterator[Action]:
    """Let one node take a last write without the heir, and be cut off. Then promote the heir, and use both."""
    survivors, promoted = [node for node in world.nodes.values() if node.name != victim], world.nodes[heir]
    yield "write", victim
    yield from exchange([node for node in world.nodes.values() if node is not promoted])
    for node in survivors:
        if not node.is_up:
            yield "start", node.name
    yield "check_peer", heir, victim
    if is_fenced:
        yield "crash", victim
    yield "report_false_fencing" if world.nodes[victim].is_up else "report_exit", victim
    yield "tick", heir, SILENCE_MS
    yield "check_peer", heir, victim
    yield "promote", heir
    for _ in range(ROUNDS_MAX):
        yield from healthy_round(survivors, ROUND_MS)
        if not promoted.is_up or promoted.core.role != Role.CANDIDATE:
            break
    if promoted.leads:
        yield "write", heir
        yield "write_in_session", heir
        yield "read", heir
        yield from exchange(survivors)
        if world.clients.holds_lock:
            for _ in range(LEASE_ROUNDS):
                yield from healthy_round(survivors, LEASE_ROUND_MS)
            yield "renew", victim, REMOTE
        yield "read", victim
        yield "write", victim

"""Short continuations that turn a damaged state into harm that a client sees."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

from food.shared.wire.roles import Role
from search.actions import REMOTE, Action
from search.healthy import exchange, healthy_round
from search.locks import TTL_MS
from search.node import Node
from search.walks import linearizable_reads
from search.world import World

SILENCE_MS = 700
ROUND_MS, ROUNDS_MAX = 300, 4
TAKEOVER_ROUND_MS, TAKEOVER_ROUNDS = 450, 4
RESTART_SHARE, BYSTANDER_RESTART_SHARE = 0.1, 0.5
LEASE_ROUND_MS = TTL_MS // 2 - 100  # two of these rounds are within a TTL


def is_pair(world: World) -> bool:
    return any(len(members.members) <= 2 for members in world.memberships())


def has_disagreement(world: World) -> bool:
    return bool(_disagreeing_pairs(world))


def _disagreeing_pairs(world: World) -> list[tuple[Node, Node]]:
    """Return each pair of a node to lose and a node to promote, if they may disagree on a write or a lease."""
    nodes = world.nodes.values()
    return [(victim, heir) for victim in nodes for heir in nodes if heir is not victim and _may_disagree(victim, heir)]


def _may_disagree(victim: Node, heir: Node) -> bool:
    if not heir.local.is_voter:
        return False
    if victim.world.lacks_write(heir):
        return True
    if not victim.leads:
        return False
    writes_alone = victim.local.is_quorum({victim.local.store})
    has_other_members = heir.local.log.members != victim.local.log.members
    return heir.leads or writes_alone or has_other_members or victim.world.clients.holds_lock


def end_game(world: World, rng: Random) -> Iterator[Action]:
    """Fail over from one node to another. Unless they disagreed already, then fail back."""
    nodes, pairs = list(world.nodes.values()), _disagreeing_pairs(world)
    victim, heir = rng.choice(pairs) if pairs else rng.sample(nodes, 2)
    for node in nodes:  # a node must remember whatever those that lead rely on
        share = RESTART_SHARE if node in (victim, heir) else BYSTANDER_RESTART_SHARE
        if node.is_up and not node.leads and rng.random() < share:
            yield from [("crash", node.name), ("start", node.name)]
    if world.clients.holds_lock and victim.leads and rng.random() < 0.5:
        yield from _outlast_renewal(victim)
    elif world.configuration.has_takeover and rng.random() < 0.25:
        yield from _hold_lock(victim)
    yield from fail_over(victim, heir, rng)
    if not pairs:
        yield from fail_over(heir, victim, rng)


def _outlast_renewal(primary: Node) -> Iterator[Action]:
    """Renew the lease, and let all but the end of its TTL pass."""
    nodes = list(primary.world.nodes.values())
    for _ in range(2):
        yield from healthy_round(nodes, ROUND_MS)
    yield "renew", primary.name, REMOTE
    for _ in range(2):
        yield from exchange(nodes)
        yield from healthy_round(nodes, LEASE_ROUND_MS)


def _hold_lock(holder: Node) -> Iterator[Action]:
    """Let a client on this node take a lock, and renew it."""
    nodes = list(holder.world.nodes.values())
    for kind in ("lock", "renew"):
        yield from [(kind, node.name, holder.name) for node in nodes if node.leads]
        yield from exchange(nodes)


def fail_over(victim: Node, heir: Node, rng: Random) -> Iterator[Action]:
    """Let one node take a last write without the heir, and be cut off or end. Then let the heir lead, and use both."""
    world = victim.world
    survivors = [node for node in world.nodes.values() if node is not victim]
    yield from [("start", node.name) for node in survivors if not node.is_up]
    if victim.leads:
        helpers = [node for node in world.nodes.values() if node is not heir] if rng.random() < 0.6 else []
        yield from exchange(helpers)
        if rng.random() < 0.25:  # its timers notice the heir's silence
            yield from healthy_round(helpers or [victim], rng.choice((SILENCE_MS, 3 * SILENCE_MS)))
        yield "write", victim.name
        yield from exchange(helpers)
        if rng.random() < 0.3:  # the confirmations of a last read stay in flight
            yield rng.choice(linearizable_reads(victim))
            yield from [("receive", node.name, victim.name) for node in survivors]
    elif rng.random() < 0.25:  # it may be back only briefly
        yield "start", victim.name
        for _ in range(2):
            yield from healthy_round([victim, *survivors], ROUND_MS)
    yield "check_peer", heir.name, victim.name
    if (ending := rng.random()) < 0.4:
        yield "crash", victim.name
    elif ending < 0.55:
        yield "stop", victim.name
        yield "receive", heir.name, victim.name
    if rng.random() < 0.5:  # the heir must not depend on what a learner knows
        survivors = [node for node in survivors if node is heir or node.local.is_voter]
    late_counts = {sender: len(queue) for sender, queue in victim.inbox.items() if queue and victim.leads}
    yield from [("delay_messages", victim.name, sender, count) for sender, count in late_counts.items()]
    if world.configuration.has_takeover and rng.random() < 0.5:  # Pacemaker does nothing
        for _ in range(TAKEOVER_ROUNDS):
            yield from healthy_round(survivors, TAKEOVER_ROUND_MS)
            if any(node.core.role == Role.PRIMARY for node in survivors):
                break
        heir = next((node for node in survivors if node.leads), heir)
    else:
        yield "report_false_fencing" if victim.is_up else "report_exit", victim.name
        yield "tick", heir.name, SILENCE_MS
        yield "check_peer", heir.name, victim.name
        yield "promote", heir.name
    revision = world.clients.revision
    for _ in range(ROUNDS_MAX):
        yield from healthy_round(survivors, ROUND_MS)
        if heir.leads:
            yield "write_in_session", heir.name
            yield "read", heir.name
            yield from exchange(survivors)
        if world.clients.revision > revision or heir.core.role == Role.BACKUP:
            break
    if victim.leads and heir.leads:
        yield from _use_former_primary(victim, survivors, rng)


def _use_former_primary(victim: Node, survivors: list[Node], rng: Random) -> Iterator[Action]:
    """Send requests to a primary that was replaced, and let it receive old messages, time out, or be demoted."""
    if victim.world.clients.holds_lock and rng.random() < 0.6:
        for _ in range(4):  # the new primary lets the lease expire
            yield from healthy_round(survivors, LEASE_ROUND_MS)
    requests = [*linearizable_reads(victim), ("write", victim.name)]
    yield from rng.sample(requests, len(requests))
    yield from [("receive_delayed", victim.name, sender) for sender in victim.delayed]
    yield from exchange([node for node in victim.world.nodes.values() if node not in survivors])
    yield rng.choice([("tick", victim.name, ROUND_MS), ("tick", victim.name, TTL_MS), ("demote", victim.name)])

"""Random walks in phases. Each phase begins with a few interruptions, and then lets a part of the world work.

Independent random actions would hardly ever let a node finish something while another one stays cut off.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import product
from random import Random
from typing import get_args

from support.setups import TAKEOVER_MS

from food.core.environment import Promotability
from food.core.raft.messages import Message
from food.shared.wire.witness import NO_WITNESS, UNKNOWN_WITNESS
from search.actions import REMOTE, Action
from search.clients import write_key
from search.configurations import LOCK_PREFIX, WITNESSES
from search.healthy import exchange, healthy_round
from search.node import QUEUE_MAX, Node
from search.shared_keys import SHARED_KEYS
from search.world import World

MESSAGE_TYPES = tuple(kind.__name__ for kind in get_args(Message))
STEADY_SHARES, STEADY_ROUND_MS = (0.0, 0.3, 0.6), 400  # each walk draws one of these shares of its phases
REVISIONS_BACK = (0, 0, 1, 2, 5)
EAGER_READ_SHARE = MOVE_SHARE = 0.3
TICKS_MS = ((50, 100, 100, 300), (100, 300, 700, 1_100), (50, 100, 300, 700, 1_100, 3_100))


# The next functions yield one node's possible interruptions, as a list for each kind. A walk draws the kind first, so
# that one with many variants does not outweigh the others.


def _basic(node: Node) -> Iterator[list[Action]]:
    name = node.name
    if not node.is_up:
        yield [("start", name)]
        if node.pacemaker.status.process:
            yield [("report_exit", name, how) for how in ("fenced", "fenced", "stopped", "ended")]
        return
    yield [("crash", name)] * 4 + [("crash_at_next_save", name, point) for point in ("before save", "after save")]
    yield [("stop", name)]
    if len(node.local.voters) <= 2:  # larger clusters ask Pacemaker nothing
        variants = "current", "current", "outdated", "slow"
        yield [("check_peer", name, peer, how) for peer in node.peers for how in variants]
    if node.leads:
        yield [("write", name), ("write_in_session", name)]
        yield _client_requests(node)
    if not node.core.leadership.promoted or node.core.leadership.deposed:
        yield [("promote", name)]
    if node.core.leadership.promoted:
        yield [("demote", name)]
    if node.leads and node.core.takeover.is_interim:
        yield [("offer_before_exit", name)]
    if node.core.environment.takeover_ms and (node.core.backup or node.leads):
        yield [("give_verdict", name)]
    if node.query_ms is not None:
        yield [("answer_query", name, how) for how in ("answered", "answered", "answered", "failed")]
    if senders := [sender for sender, queue in node.inbox.items() if queue]:
        variants = product(("lose_messages", "delay_messages"), senders, (1, QUEUE_MAX))
        yield [(how, name, sender, count) for how, sender, count in variants]
    if node.delayed:
        yield [("receive_delayed", name, sender) for sender in node.delayed]
    if node.witness_calls:
        yield [("call_witness", name, how) for how in ("delay reply", "lose call", "lose reply")]
    if node.world.configuration.fencing_lies:
        yield [("report_false_fencing" if node.pacemaker.status.process else "show_running", name)]


def _client_requests(node: Node) -> list[Action]:
    requests: list[Action] = [(kind, node.name) for kind in ("write", "write", "write_in_session", "read")]
    requests += [("receive_beside_write", node.name, sender) for sender, queue in node.inbox.items() if queue]
    if node.world.clients.holds_lock:
        requests += [("renew", node.name, client_node) for client_node in (REMOTE, node.name, *node.peers)]
    if node.world.is_overloaded:
        requests += bulk_requests(node)
    return requests


def _members(node: Node) -> Iterator[list[Action]]:
    if node.leads:
        listed = [member.node for member in node.local.log.members.members]
        changes = [("change_members", node.name, "remove", peer) for peer in node.peers if peer in listed]
        changes += [("change_members", node.name, "add", peer) for peer in node.peers if peer not in listed]
        yield changes + [("change_members", node.name, "remove", peer) for peer in node.local.log.members.away]


def _disks(node: Node) -> Iterator[list[Action]]:
    yield [("lose_disk", node.name)]
    yield from _members(node)


def _witnesses(node: Node) -> Iterator[list[Action]]:
    values = (*WITNESSES, NO_WITNESS, UNKNOWN_WITNESS)
    yield [("set_witness", node.name, value, *others) for value in values for others in ((), node.peers)]
    if node.kept_witness not in (NO_WITNESS, node.witness_parameter):
        yield [("forget_witness", node.name)]
    if node.witness_parameter in node.world.witnesses.records:
        yield [("erase_witness", node.name)]


def lease_requests(node: Node) -> list[Action]:
    """Return the possible requests about leases. Most are renewals."""
    world, client_nodes = node.world, [REMOTE, node.name, *node.peers]
    if not world.clients.holds_lock:
        return [("lock", node.name, client_node) for client_node in (*client_nodes, node.name, node.name)]
    boots = [hold.boot for hold in world.clients.locks.current_holds()]
    client_nodes += [name for name, other in world.nodes.items() if other.boot in boots]
    kinds = ["renew"] * 5 + ["lock", "relock", "share_lease"]
    others = [("read_lease", node.name)] * 3 + [("share_lease", node.name, name, b"data/") for name in client_nodes[1:]]
    return [*product(kinds, [node.name], client_nodes), *others]


def updates(node: Node, value_bytes: int = 0) -> list[Action]:
    """Return the possible puts and deletions of shared keys."""
    variants = [(value_bytes,), (value_bytes,), (None,)] + [(value_bytes, True)] * node.world.clients.holds_lock
    return [("update", node.name, keys, *variant) for keys in (SHARED_KEYS[:1], SHARED_KEYS) for variant in variants]


def watch_requests(node: Node) -> Iterator[list[Action]]:
    """Yield the requests that concern the history of changes."""
    clients = node.world.clients
    keys = write_key(clients.write_count + 1), clients.locks.current or write_key(clients.write_count), SHARED_KEYS[0]
    ranges = [(b"", None), (LOCK_PREFIX, LOCK_PREFIX + b"\xff"), *((key, key + b"\0") for key in keys)]
    ranges += [(b"", None), SHARED_KEYS]  # the second range ends just before a key
    kinds = (False, False), (True, False), (True, True)  # with previous rows, and as a subscription
    yield [("watch", node.name, *keys, back, *kind) for keys, back, kind in product(ranges, REVISIONS_BACK, kinds)]
    yield [*product(("read_older", "compact") if node.leads else ("read_older",), [node.name], REVISIONS_BACK)]


def _clients(node: Node) -> Iterator[list[Action]]:
    if node.leads:
        yield from [lease_requests(node)] * 3
        yield updates(node)
    if node.is_up:
        yield [step for kind in watch_requests(node) for step in kind]


def bulk_requests(node: Node) -> list[Action]:
    """Return the possible requests that are deferred or refused under load, or end a deferral."""
    kinds = ["write_in_session"] * 3 + ["write", "read", "abandon_session"]
    return [*updates(node), *product(kinds, [node.name])]


def _load(node: Node) -> Iterator[list[Action]]:
    if not node.world.is_overloaded:
        yield [("overload", node.name)]
    elif node.leads:
        yield from [bulk_requests(node)] * 3
        yield lease_requests(node)


def _lost_saves(node: Node) -> Iterator[list[Action]]:
    yield [("lose_saves", node.name)] * 4 + [("checkpoint_disk", node.name)]


def _eligibility(node: Node) -> Iterator[list[Action]]:
    name, environment = node.name, node.core.environment
    yield [("free_disk" if environment.no_space else "fill_disk", name)]
    yield [("set_promotability", name, value.name) for value in Promotability if value != environment.promotability]
    values = [value for value in (0, TAKEOVER_MS, 2 * TAKEOVER_MS) if value != environment.takeover_ms]
    yield [("set_takeover", name, value, *others) for value in values for others in ((), node.peers)]


def _misleading_reports(node: Node) -> Iterator[list[Action]]:
    if not node.is_up:
        return
    name = node.name
    yield [("check_peer", name, peer, how) for peer in node.peers for how in ("old status", "no history", "failed")]
    if node.pacemaker.status.process:
        yield [("stop_pacemaker", name), ("report_false_fencing", name), ("notice_pause", name)]
    else:
        yield [("show_running", name)]
    yield [("duplicate_messages", name, peer) for peer in node.peers]


# Interruptions that most traces lack. Otherwise, the many states that they cause would crowd out the ordinary ones.
THEMES: dict[str, Callable[[Node], Iterator[list[Action]]]] = {
    "members": _members,
    "disks": _disks,
    "witnesses": _witnesses,
    "clients": _clients,
    "load": _load,
    "lost saves": _lost_saves,
    "eligibility": _eligibility,
    "misleading reports": _misleading_reports,
}


def walk(world: World, themes: tuple[str, ...], rng: Random) -> Iterator[Action]:
    """Yield actions without end. The caller must perform each one before it takes the next."""
    theme_share = 0.6  # for the first interruptions, which meet the world that was picked
    steady_share = rng.choice(STEADY_SHARES)
    while True:
        for _ in range(rng.choice((0, 1, 1, 2, 3))):
            yield interruption(world, themes if rng.random() < theme_share else (), rng)
        theme_share = 0.25
        if rng.random() < steady_share:
            yield from _steady_phase(world, rng)
        else:
            yield from _phase(world, rng)


def with_eager_reads(world: World, actions: Iterable[Action], rng: Random) -> Iterator[Action]:
    """Yield the actions, and add reads while a node leads with an outdated state. Only then can a read be stale."""
    for step in actions:
        yield step
        node = world.nodes[step[1]]
        if node.leads and node.local.state.revision < world.clients.revision and rng.random() < EAGER_READ_SHARE:
            yield rng.choice(linearizable_reads(node))


def linearizable_reads(node: Node) -> list[Action]:
    reads: list[Action] = [("read", node.name), ("get", node.name)]
    if node.world.clients.locks.current:
        reads += [("renew", node.name, REMOTE), ("read_lease", node.name)]
    return reads


def sample_interruptions(world: World, themes: tuple[str, ...], rng: Random, count: int) -> list[Action]:
    """Return up to `count` interruptions that are possible now, each of another kind."""
    sources = _basic, *(THEMES[theme] for theme in themes)
    kinds = [kind for node in world.nodes.values() for source in sources for kind in source(node) if kind]
    return [rng.choice(kind) for kind in rng.sample(kinds, min(count, len(kinds)))]


def interruption(world: World, themes: tuple[str, ...], rng: Random) -> Action:
    nodes = world.nodes.values()
    kinds = []
    if themes:
        theme = THEMES[rng.choice(themes)]
        kinds = [kind for node in nodes for kind in theme(node) if kind]
    return rng.choice(rng.choice(kinds or [kind for node in nodes for kind in _basic(node)]))


def _steady_phase(world: World, rng: Random) -> Iterator[Action]:
    """Let all nodes, or all but one, work with clocks that keep pace.

    This passes through every stage of an election, a takeover, a handover or a rejoin. Later walks start there.
    """
    nodes = list(world.nodes.values())
    absent = rng.choice([node for node in nodes if node.leads] * 2 + nodes + [None] * 2)
    others = [node for node in nodes if node is not absent]
    yield from [("start", node.name) for node in others if not node.is_up]
    yield from [("demote", node.name) for node in others if node.core.leadership.deposed]
    if absent and len(absent.local.voters) <= 2 and rng.random() < 0.7:  # the peer may need a reason to continue
        endings = ["crash", "stop"] + ["report_false_fencing"] * world.configuration.fencing_lies
        yield rng.choice(endings), absent.name
        yield "report_exit", absent.name
        yield from [("receive", node.name, absent.name) for node in others]
    if not any(node.leads for node in others) and (not world.configuration.has_takeover or rng.random() < 0.5):
        yield "promote", rng.choice(others).name
        yield from exchange(others)
    elif world.configuration.has_takeover and rng.random() < MOVE_SHARE:
        yield from [("demote", node.name) for node in others if node.core.leadership.promoted]
    for _ in range(rng.randint(1, 4)):
        yield from healthy_round(others, STEADY_ROUND_MS)


def _phase(world: World, rng: Random) -> Iterator[Action]:
    """Yield ordinary actions for a while, in which only some links, clocks and parts of Pacemaker work."""
    nodes, random = list(world.nodes.values()), rng.random
    health = rng.choice((0.5, 0.8, 1.0))
    all_links = [(node, sender) for node in nodes for sender in node.peers]
    if len(nodes) > 2 and random() < 0.5:
        isolated = rng.choice(nodes)
        links = [(node, sender) for node, sender in all_links if isolated.name not in (node.name, sender)]
    else:
        links = [link for link in all_links if random() < health]
    clocks, callers, checkers = ([node for node in nodes if random() < health] for _ in range(3))
    restarted, managed = ([node for node in nodes if random() < health * 0.7] for _ in range(2))
    lost_types = tuple(rng.sample(MESSAGE_TYPES, 3)) if random() < 0.25 else ()
    batch_size, ticks_ms = rng.choice((1, 2, QUEUE_MAX, QUEUE_MAX)), rng.choice(TICKS_MS)
    request_share = rng.choice((0, 0.2) if world.clients.holds_lock else (0, 0, 0, 0.2))
    for _ in range(rng.choice((4, 12, 36))):
        if random() < request_share:
            yield from [rng.choice(_client_requests(node)) for node in nodes if node.leads]
        ready: list[Action] = [
            ("receive", node.name, sender, batch_size, lost_types)
            for node, sender in links
            if node.inbox[sender] and node.is_up
        ]
        ready += [("call_witness", node.name) for node in callers if node.witness_calls or node.witness_reply]
        ready += [("check_peer", node.name, node.wanted_check) for node in checkers if node.wanted_check]
        ready += [("answer_query", node.name) for node in checkers if node.query_ms is not None]
        ready += [("iterate", node.name) for node in clocks if node.is_busy]
        ready += [("start", node.name) for node in restarted if not node.is_up]
        ready += [step for node in managed if (step := _pacemaker_action(node))]
        if not ready or random() < 0.1:
            ready = [("tick", node.name, rng.choice(ticks_ms)) for node in clocks if node.is_up]
        if not ready:
            break
        yield rng.choice(ready)
    if random() < 0.5:  # otherwise, the links that did not work have only delayed their messages
        for node, sender in all_links:
            if node.inbox[sender] and not (node.is_up and (node, sender) in links):
                yield "lose_messages", node.name, sender


def _pacemaker_action(node: Node) -> Action | None:
    """Return what a correct Pacemaker would do next about this node, if anything."""
    if not node.is_up:
        return ("report_exit", node.name, "fenced") if node.pacemaker.status.process else None
    if node.core.leadership.promoted:
        return ("demote", node.name) if node.core.leadership.deposed else None
    if node.core.desired_score.score is None:
        return None
    for other in node.world.nodes.values():
        if other.core.leadership.promoted and not other.pacemaker.status.off:
            return None
    return "promote", node.name

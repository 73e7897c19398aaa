"""End games in which clients read, watch and hold locks while time passes and the primary changes.

Such harm needs a long history in a mostly healthy cluster, so each move is a whole event instead of one message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from random import Random

from food.core.requests.watches import EVENTS_BYTES_MAX
from search.actions import REMOTE, Action
from search.end_games import ROUND_MS, fail_over
from search.healthy import exchange, healthy_round
from search.locks import TTL_MS
from search.node import QUEUE_MAX, Node
from search.walks import bulk_requests, lease_requests, updates, watch_requests
from search.world import World

MOVE_COUNTS = (1, 1, 1, 1, 2, 3, 6)
LOAD_SHARE = 0.5  # of games
BACKLOGS = (2, 3, 4, 8)  # numbers of requests, under load
EXPIRY_ROUNDS = 5
LONG_ROUND_MS = 900  # too short for a takeover
RETURN_ROUNDS = 4
HISTORY_BYTES, REPLY_BYTES = (1_000, 4_000, 1_000_000), (1, 1, 200, 1_000_000)
LONG_ISOLATION_MS = 4_000
CHECKPOINT_INTERVALS_MS = (TTL_MS // 8, TTL_MS // 2 - 100, TTL_MS // 2 - 100)
ENTRY_MESSAGES = ("Append", "FetchReply", "Chunk")

Move = Callable[[Node, list[Node], Random], Iterator[Action]]  # it gets the primary, and all nodes


def client_game(world: World, rng: Random) -> Iterator[Action]:
    if rng.random() < LOAD_SHARE:
        yield "overload", "n1"
    yield from rng.choice((_lease_game, _lease_game, _watch_game))(world, rng)


def _lease_game(world: World, rng: Random) -> Iterator[Action]:
    """Take a lock, alternate between requests and random moves, and finally test how long the lock lasts."""
    nodes = list(world.nodes.values())
    for node in nodes:
        if node.leads:
            holder = rng.choice([node.name] * 3 + [REMOTE, *node.peers])
            for kind in ("lock", "renew") if rng.random() < 0.7 else ("lock",):
                yield kind, node.name, holder
                yield from exchange(nodes)
    moves = [_wait, _await_expiry, _leave_behind, _move_role_and_back]
    moves += [_precede_expiry, _move_role] * 2 + [_lose_primary] * 3
    if world.is_overloaded:  # the other moves let the backlog drain before a timer fires
        moves += [_await_expiry, _precede_expiry, _precede_expiry] * 2
    for move in (*rng.choices(moves, k=rng.choice(MOVE_COUNTS)), _outlast_hold):
        yield from _play_move(move, _requests, nodes, rng)


def long_lease_game(world: World, rng: Random) -> Iterator[Action]:
    """Take a lock that gets checkpoints, let its holder race with the timers, change the primary, and test the lock."""
    nodes = list(world.nodes.values())
    primary = next(node for node in nodes if node.leads)
    holder = rng.choice((REMOTE, REMOTE, primary.name))
    checkpoint_ms = rng.choice(CHECKPOINT_INTERVALS_MS)
    yield "set_checkpoint_interval", primary.name, checkpoint_ms
    for kind in ("lock", "renew"):
        yield kind, primary.name, holder
        yield from exchange(nodes)
    yield from healthy_round(nodes, ROUND_MS)
    yield from _pass_time(nodes, checkpoint_ms + rng.choice((0, ROUND_MS)))  # until just before or after the timer
    racing = [("tick", primary.name, ROUND_MS), (rng.choice(("renew", "relock")), primary.name, holder)]
    if rng.random() < 0.2:
        racing.append(rng.choice(lease_requests(primary)))
    yield from rng.sample(racing, len(racing))
    yield from [("tick", node.name, ROUND_MS) for node in nodes if node is not primary]
    lost_types = rng.choice(((), ENTRY_MESSAGES))
    for step in exchange(nodes):
        yield (*step, QUEUE_MAX, lost_types) if step[0] == "receive" else step
    if rng.random() < 0.3:
        yield from healthy_round(nodes, ROUND_MS)
    for move in (rng.choice((_move_role, _lose_primary, _lose_primary)), _outlast_hold):
        yield from _play_move(move, lambda *_: iter(()), nodes, rng)


def _watch_game(world: World, rng: Random) -> Iterator[Action]:
    """Alternate between bursts of changes and watches, and random moves. Then let the last watches time out."""
    nodes = list(world.nodes.values())
    if rng.random() < 0.5:
        yield from [("limit_memory", node.name, rng.choice(HISTORY_BYTES), rng.choice(REPLY_BYTES)) for node in nodes]
    if rng.random() < 0.3:
        yield "set_isolation", "n1", LONG_ISOLATION_MS
    moves = [_wait, _restart, _restart, _leave_behind, _leave_behind, _starve, _move_role, _lose_primary]
    for move in (*rng.choices(moves, k=rng.choice(MOVE_COUNTS)), _wait):
        yield from _play_move(move, _burst, nodes, rng)


def _play_move(move: Move, requests: Move, nodes: list[Node], rng: Random) -> Iterator[Action]:
    """Send requests to the primary, and make a move. If there is no primary, promote a node instead."""
    leaders = [node for node in nodes if node.leads]
    if not leaders:
        yield from _reunite(nodes)
        yield from _move_role(rng.choice(nodes), nodes, rng)
        return
    primary = max(leaders, key=lambda node: node.local.promise)
    yield from requests(primary, nodes, rng)
    yield from move(primary, nodes, rng)


def _burst(primary: Node, nodes: list[Node], rng: Random) -> Iterator[Action]:
    """Mix changes with watches and reads of the history. Without ticks, this is cheap."""
    value_bytes = EVENTS_BYTES_MAX if rng.random() < 0.15 else 0  # enough to fill a reply
    for _ in range(rng.choice((4, 8, 12))):
        watches, history_requests = watch_requests(rng.choice(nodes))
        changes = updates(primary, value_bytes)
        kinds = changes, changes, changes, watches, watches, history_requests, lease_requests(primary)
        yield rng.choice(rng.choice(kinds))
        if rng.random() < 0.4:
            yield from exchange(nodes)


def _requests(primary: Node, nodes: list[Node], rng: Random) -> Iterator[Action]:
    """Send a few requests, and leave some of them unfinished."""
    for _ in range(rng.choice((1, 1, 2, 3))):
        yield from _backlog(primary, rng)
        if rng.random() < 0.6:
            yield rng.choice(lease_requests(primary))
        else:
            kinds = [[("read", primary.name)], [("write", primary.name)], *watch_requests(rng.choice(nodes))]
            yield rng.choice(rng.choice(kinds))
        if rng.random() < 0.5:
            yield from exchange(nodes)
            continue
        if rng.random() < 0.4:
            yield from [("lose_messages", peer, primary.name, 1) for peer in primary.peers]
        yield from islice(exchange(nodes), rng.randint(0, 2) * (len(nodes) - 1))


def _pass_time(nodes: list[Node], duration_ms: int) -> Iterator[Action]:
    for left_ms in range(duration_ms, 0, -LONG_ROUND_MS):
        yield from healthy_round(nodes, min(left_ms, LONG_ROUND_MS))


def _wait(primary: Node, nodes: list[Node], rng: Random) -> Iterator[Action]:
    yield from _pass_time(nodes, rng.choice((ROUND_MS, 2 * LONG_ROUND_MS)))


def _outlast_hold(primary: Node, nodes: list[Node], rng: Random) -> Iterator[Action]:
    """Let all but the last millisecond of the confirmed TTL pass."""
    world = primary.world
    yield from healthy_round(nodes, 0)
    if holds := world.clients.locks.current_holds():
        yield from _pass_time(nodes, TTL_MS - 1 - min(hold.age_ms(world.clocks_ms) for hold in holds))


def _await_expiry(primary: Node, nodes: list[Node], rng: Random) -> Iterator[Action]:
    """Wait until a timer makes the primary append an entry, and let a request race with that."""
    for _ in range(EXPIRY_ROUNDS):
        last = primary.local.log.last
        yield from [("tick", node.name, LONG_ROUND_MS) for node in nodes]
        if primary.local.log.last != last:
            yield rng.choice(lease_requests(primary))
            return
        yield from exchange(nodes)


def _precede_expiry(primary: Node, nodes: list[Node], rng: Random) -> Iterator[Action]:
    """Wait until a lease is about to expire, and let that race with requests that are not finished yet."""
    for _ in range(EXPIRY_ROUNDS):
        yield from healthy_round(nodes, LONG_ROUND_MS)
        if not primary.leads or primary.core.primary.leases.needs_tick(primary.now_ms + LONG_ROUND_MS):
            break
    yield from _backlog(primary, rng)
    requests = lease_requests(primary)
    kinds = sorted({kind for kind, *_ in requests})
    for kind in rng.sample(kinds, min(len(kinds), rng.randint(1, 3))):
        yield rng.choice([request for request in requests if request[0] == kind])
    yield from [("tick", node.name, LONG_ROUND_MS) for node in nodes]
    yield from exchange(nodes)


def _backlog(primary: Node, rng: Random) -> list[Action]:
    return rng.choices(bulk_requests(primary), k=rng.choice(BACKLOGS)) if primary.world.is_overloaded else []


def _move_role(primary: Node, nodes: list[Node], rng: Random) -> Iterator[Action]:
    """Demote the primary and promote any node, as Pacemaker does."""
    yield "demote", primary.name
    if primary.leads:
        yield from _requests(primary, nodes, rng)
    yield from _promote(rng.choice(nodes), nodes)


def _promote(node: Node, nodes: list[Node]) -> Iterator[Action]:
    yield "promote", node.name
    yield from exchange(nodes)
    yield from healthy_round(nodes, ROUND_MS)


def _move_role_and_back(primary: Node, nodes: list[Node], rng: Random) -> Iterator[Action]:
    """Let another node serve for a while, and give the role back to a process that remembers its last epoch."""
    deputy = rng.choice([node for node in nodes if node is not primary])
    yield "demote", primary.name
    yield from _promote(deputy, nodes)
    for _ in range(rng.randint(1, 3)):
        yield from healthy_round(nodes, LONG_ROUND_MS)
        yield "renew", deputy.name, REMOTE
        yield from _requests(deputy, nodes, rng)
    yield "demote", deputy.name
    yield from _promote(primary, nodes)


def _lose_primary(primary: Node, nodes: list[Node], rng: Random) -> Iterator[Action]:
    yield from fail_over(primary, rng.choice([node for node in nodes if node is not primary]), rng)
    yield from _reunite(nodes)


def _leave_behind(primary: Node, nodes: list[Node], rng: Random) -> Iterator[Action]:
    """Let a backup node miss some changes, because it is cut off or down. It may then need a snapshot."""
    absent = rng.choice([node for node in nodes if node is not primary])
    others = [node for node in nodes if node is not absent]
    yield from rng.choice(([], [], [("stop", absent.name)], [("crash", absent.name), ("report_exit", absent.name)]))
    passed_ms = rng.choice((0, LONG_ROUND_MS))
    for _ in range(rng.randint(1, 4)):
        yield from [("write", primary.name)] * 2
        yield from _requests(primary, others, rng)
        yield from healthy_round(others, LONG_ROUND_MS)
        yield "tick", absent.name, passed_ms
    yield "lose_messages", absent.name, primary.name
    yield from _reunite(nodes)


def _restart(primary: Node, nodes: list[Node], rng: Random) -> Iterator[Action]:
    """Restart a backup node, which must then serve its history from disk."""
    name = rng.choice(primary.peers)
    yield from rng.choice(([], [("tick", name, LONG_ROUND_MS)]))
    yield from rng.choice(([("stop", name)], [("crash", name), ("report_exit", name, "ended")]))
    yield from _reunite(nodes)


def _starve(primary: Node, nodes: list[Node], rng: Random) -> Iterator[Action]:
    """Let one backup node receive everything but entries."""
    starved = rng.choice(primary.peers)
    yield "write", primary.name
    for step in _pass_time(nodes, primary.core.environment.isolation_ms + 2 * LONG_ROUND_MS):
        yield (*step, QUEUE_MAX, ENTRY_MESSAGES) if step[:2] == ("receive", starved) else step


def _reunite(nodes: list[Node]) -> Iterator[Action]:
    for _ in range(RETURN_ROUNDS):
        for node in nodes:
            if not node.is_up:
                yield "start", node.name
            elif not node.pacemaker.status.process:
                yield "show_running", node.name
            elif node.core.leadership.deposed:
                yield "demote", node.name
        yield from healthy_round(nodes, ROUND_MS)

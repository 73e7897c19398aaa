"""Simulated clients with sessions.

They pipeline writes, retry them at any node with the same sequence number, and use every kind of read. Their history
goes to a linearizability checker that knows nothing about nodes, logs or epochs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack

from food.core.state.commands import MIN_LOG_VERSION
from food.core.state.machine import Result
from simulator.applications import ApplicationRequest
from simulator.invariants import Violation
from simulator.model import Version
from simulator.node import Frame, Node
from simulator.operators import OperatorRequest

if TYPE_CHECKING:
    from simulator.simulation import Simulation

KEYS = [b"a", b"ab", b"b", b"c", b"d"]
RETRY_MS = 250  # interval between attempts to open a session
QUIET_STEP_MS, DENSE_STEP_MS = 200, 8
UNKNOWN_MAX = 8  # after this many "unknown" replies to one write, its result counts as no longer stored


class Behavior(NamedTuple):
    step_ms: int = 25
    pipeline: int = 4
    retry_ms: int = 250
    leaves: float = 0.0  # probability per step of switching to a new session


DEFAULT = Behavior()
# The last three: a slow client, one that retries before a reply can arrive, and one that often changes sessions.
BEHAVIORS = (DEFAULT, DEFAULT, Behavior(300, 8, 1_500), Behavior(25, 2, 15), Behavior(25, 4, 250, 0.04))


# One operation as its client saw it: (client, op, key, argument, result, invoked_at, returned_at).
#   op    argument             result, None if the client never learned it
#   get   None                 (value, revision); (None, 0) of an absent key
#   put   value                revision
#   del   None                 revision, 0 of an absent key
#   cas   (revision, value)    revision, or ("compare", the revision found, 0 of an absent key)
#   txn   ((key, value), …)    revision, 0 if its compares did not hold; the key is None
# Times are microseconds of simulated time, and all different. A write that was never answered (returned_at is None) may
# have taken effect, may still do so, or never. Reads that were never answered are left out.
Seen = tuple[int, str, bytes | None, Any, Any, int, int | None]


class History:
    """The clients' operations in order of invocation. A retried operation appears once."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._moment = 0
        self.last_put_ms = -1  # when the newest put began that has succeeded
        self._seen: list[list[Any]] = []

    def _now(self) -> int:
        self._moment = max(self._moment + 1, self._sim.now * 1000)
        return self._moment

    def invoked(self, client: int, op: str, key: bytes | None, argument: Any) -> int:
        """Record the start of an operation, and return its number for `returned`."""
        self._seen.append([client, op, key, argument, None, self._now(), None])
        return len(self._seen) - 1

    def returned(self, number: int, result: Any) -> None:
        """Record an operation's result. Only the first reply counts."""
        seen = self._seen[number]
        if seen[-1] is None:
            seen[4], seen[6] = result, self._now()
            if seen[1] == "put":
                self.last_put_ms = max(self.last_put_ms, seen[5] // 1000)

    def rows(self) -> list[Seen]:
        return [tuple(seen) for seen in self._seen if seen[1] != "get" or seen[6] is not None]


def _history_result(result: Result, op: str) -> Any:
    if op == "txn":
        revision, succeeded, _ = result.value
        return revision if succeeded else 0
    return result.value if result.status == 0 else (result.status, result.value["revision"])


class Operation(NamedTuple):
    client: int
    session: int
    seq: int  # 0 if a session is opened or closed
    read: int  # 0 for a write
    key: bytes
    min_version: Version | None = None  # the oldest version of the key that the read may return
    number: int = 0  # the read's number in the history
    kind: str = "get"
    since: int = 0  # the newest committed index when a range read began


class Write:
    def __init__(self, op: list[Any], number: int | None, never_ms: int) -> None:
        self.op = op
        self.number = number  # its number in the history; None if the history does not track this operation
        self.sent_ms = never_ms
        self.unknown = 0  # number of "unknown" replies so far


class Client:
    def __init__(self, clients: Clients, number: int, behavior: Behavior) -> None:
        self.clients = clients
        self.sim = clients.sim
        self.number = number
        self.behavior = behavior
        self.session = 0
        self.seq = 0
        self.waiting: dict[int, Write] = {}  # by seq
        self.revisions: dict[bytes, int] = {}
        self.target = self.sim.names[0]
        self.done = self.has_read = 0
        self._former: set[int] = set()  # former sessions
        self._opened_ms = -RETRY_MS
        self._written = 0
        self._reads = 0
        self._awaits_read = False

    def step(self) -> None:
        rng, behavior = self.sim.rng, self.behavior
        if rng.random() < 0.3:
            self._guess_primary()
        if self.session and self.sim.chaos and rng.random() < behavior.leaves:
            if rng.random() < 0.5:
                self._send(Operation(self.number, 0, 0, 0, b""), [0, 0, 0, "close", self.session])
            self._leave()
        if not self.session:
            self._open()
        else:
            self._send_writes()
        if rng.random() < 0.4:
            self._read(rng.choice(KEYS))
        elif self._awaits_read and not self.sim.chaos:
            self._guess_primary()  # otherwise a slow client would rarely try another node
            self._read(rng.choice(KEYS))
        self.sim.after(behavior.step_ms, self.step)

    def _open(self) -> None:
        if self.sim.now - self._opened_ms >= RETRY_MS:
            if not self.sim.chaos:
                self._guess_primary()
            self._opened_ms = self.sim.now
            self._send(Operation(self.number, 0, 0, 0, b""), [0, 0, 0, "open"])

    def _send_writes(self) -> None:
        rng, now, behavior = self.sim.rng, self.sim.now, self.behavior
        while len(self.waiting) < behavior.pipeline and rng.random() < 0.5:
            self.seq += 1
            op = self._new()
            number = None
            if op[0] == "txn":
                writes = tuple((key, more[0]) for name, key, *more in op[2] if name == "put")
                number = self.clients.history.invoked(self.number, "txn", None, writes)
            elif op[0] in ("put", "del", "cas"):
                argument = op[2] if op[0] == "put" else tuple(op[2:]) or None
                number = self.clients.history.invoked(self.number, op[0], op[1], argument)
            self.waiting[self.seq] = Write(op, number, now - behavior.retry_ms)
        late = [seq for seq, write in self.waiting.items() if now - write.sent_ms >= behavior.retry_ms]
        if late and not self.sim.chaos:
            # Another node, as this one may stay down; during the faults a client may stay with it.
            self._guess_primary()
        for seq in late:
            self._write(seq, self.waiting[seq])

    def _leave(self) -> None:
        """Abandon the session. The client never learns the outcome of its pending writes."""
        self._former.add(self.session)
        self.session, self.seq, self.waiting = 0, 0, {}

    def _new(self) -> list[Any]:
        if command := self.sim.applications.command():
            return command
        rng = self.sim.rng
        key = rng.choice(KEYS)
        self._written += 1
        value = b"%d-%d" % (self.number, self._written)
        chance = rng.random()
        if chance < 0.6:
            return ["put", key, value]
        if chance < 0.8:
            return ["del", key]
        return ["cas", key, self.revisions.get(key, 0), value]

    def _write(self, seq: int, write: Write) -> None:
        write.sent_ms = self.sim.now
        done = min(self.waiting) - 1
        self._send(Operation(self.number, self.session, seq, 0, b""), [self.session, seq, done, *write.op])

    def _read(self, key: bytes) -> None:
        self._reads += 1
        self._awaits_read = True
        chance = self.sim.rng.random()
        if chance < 0.8:
            number = self.clients.history.invoked(self.number, "get", key, None)
            self._send(Operation(self.number, 0, 0, self._reads, key, None, number), None)
        else:
            kind = "list" if chance < 0.95 else "stale"
            self._send(Operation(self.number, 0, 0, self._reads, key[:1], kind=kind), None)

    def _send(self, request: Operation, command: list[Any] | None) -> None:
        target = self.sim.node(self.target)
        packed = None if command is None else msgpack.packb(command)
        for delay in self.sim.network.delays("client", self.target):
            self.sim.after(delay, self._arrive, target, request, packed)

    def _arrive(self, target: Node, request: Operation, packed: bytes | None) -> None:
        invariants = self.sim.invariants
        if request.read:
            # The read has begun by now, so it must see everything that is committed.
            min_version = invariants.min_version(request.key) if request.kind == "get" else None
            request = request._replace(min_version=min_version, since=len(invariants.ledger))
        target.take(Frame(request, packed, request.key if request.read else None, kind=request.kind))

    def _guess_primary(self) -> None:
        """Guess the primary, usually by picking a node that considers itself primary.

        After the faults stop, a client avoids a dead node, as a real one does when its connection is refused.
        """
        sim, rng = self.sim, self.sim.rng
        primaries = [n.name for n in sim.nodes if n.replica and n.replica.primary]
        self.target = rng.choice(primaries) if primaries and rng.random() < 0.8 else rng.choice(sim.names)
        if primaries and not sim.chaos and not sim.node(self.target).up:
            self.target = primaries[0]

    def on_reply(self, request: Operation, result: Result) -> None:
        if result.status in ("not_primary", "busy"):
            self._guess_primary()
        if request.read:
            self._on_read_reply(request, result)
        elif request.seq == 0:
            if result.status == 0 and result.value and not self.session and result.value not in self._former:
                self.session, self.seq, self.waiting = result.value, 0, {}
        elif request.session == self.session and request.seq in self.waiting:
            self._on_write_reply(request.seq, self.waiting[request.seq], result)

    def _on_read_reply(self, request: Operation, result: Result) -> None:
        if result.status != 0:
            return
        self.clients.reads += 1
        self.has_read += 1
        self._awaits_read = False
        if request.kind == "get":
            self.clients.history.returned(request.number, tuple(result.value or (None, 0)))
            if result.value:
                self.revisions[request.key] = result.value[1]

    def _on_write_reply(self, seq: int, write: Write, result: Result) -> None:
        match result.status:
            case 0 | "compare" | "no_lease" | "compacted":
                del self.waiting[seq]
                if write.number is not None:
                    self.clients.history.returned(write.number, _history_result(result, write.op[0]))
                self.done += 1
            case "not_primary" | "busy" | "order" | "no_space":
                write.sent_ms = min(write.sent_ms, self.sim.now - self.behavior.retry_ms + 30)
            case "session":  # it was evicted or closed
                self.sim.count("session lost")
                self._leave()
            case "unknown":  # a retry with the same sequence number gets the result, if it is still kept
                write.unknown += 1
                if write.unknown == UNKNOWN_MAX:
                    self.sim.count("result lost")
                    self._leave()
            case "refused" if write.op[0] in MIN_LOG_VERSION:
                pass  # from a former primary that missed the raise of the log version: retry as usual
            case other:
                raise Violation(f"unexpected reply {other}: {result.value}")


class Clients:
    def __init__(self, sim: Simulation, count: int) -> None:
        self.sim = sim
        self.reads = 0
        self.history = History(sim)
        self._quiet = sim.profile.quiet > 0 and sim.rng.random() < sim.profile.quiet
        self.all = [self._new(number) for number in range(count)]
        for client in self.all:
            sim.after(sim.rng.randrange(client.behavior.step_ms), client.step)

    def _new(self, number: int) -> Client:
        behavior = self.sim.rng.choice(BEHAVIORS)
        if self.sim.profile.has_slow_disks and behavior == DEFAULT:
            behavior = behavior._replace(step_ms=DENSE_STEP_MS)
        return Client(self, number, behavior._replace(step_ms=QUIET_STEP_MS) if self._quiet else behavior)

    def on_reply(self, node: Node, request: object, result: Result) -> None:
        """Check a reply from `node`, then send it over the network, which may lose it."""
        if isinstance(request, OperatorRequest):
            self.sim.operators.on_reply(node, request, result)
            return
        if isinstance(request, ApplicationRequest):
            self.sim.applications.on_reply(node, request, result)
            return
        assert isinstance(request, Operation)
        invariants = self.sim.invariants
        if request.seq:
            invariants.on_write_reply(node, request.session, request.seq, result)
        elif request.read and result.status == 0:
            if request.kind == "list":
                invariants.on_keys_reply(node, request.key, request.since, result.value)
            elif request.kind == "stale":
                invariants.on_stale_reply(node, request.key, result.value)
            else:
                assert request.min_version is not None
                invariants.on_read_reply(node, request.key, request.min_version, result.value)
        client = self.all[request.client]
        for delay in self.sim.network.delays(node.name, "client"):
            self.sim.after(delay, client.on_reply, request, result)

"""The state machine does what etcd does: random commands go to both, and every answer, event and older state is equal.

Where food differs on purpose (deploy/handbook/reference/etcd-api.md has the whole list):
1. `strict`: a key that is put and deleted in one transaction is always refused, deletions to the end included.
2. A transaction with several faults may be refused for another one of them.
3. food answers a compaction to revision 0, or below the last one, with "compacted"; etcd accepts 0 once.
4. A lease has the time to live that was asked for; etcd's least is 2 s.
"""

from __future__ import annotations

import random
from typing import Any

import msgpack
import pytest
from support import etcd_model as etcd
from support.blank import commit, sole_member_state
from support.commands import FIRST_EPOCH
from support.etcd_model import TO_END, Compare, Delete, Etcd, EtcdError, Op, Put, Range, Txn, WatchCancelled
from support.long import SEED, size

from food.core.raft.messages import Chunk, Kind, Position
from food.core.raft.snapshot import SnapshotReceiver, SnapshotSender
from food.core.requests.watches import WAIT_MS, Watches
from food.core.state.commands import InvalidCommand
from food.core.state.machine import Result

OPERATIONS = size(4_000, 60_000, 120_000)
SLICES = size(2, 8, 8)  # each with a seed of its own
KEYS = [b"a", b"a/1", b"a/2", b"a/3", b"b", b"c", b"c/1", b"d"]
ENDS = [b"a0", b"b", b"c0", b"d", TO_END]
WATCHED = [(key, end) for key in KEYS for end in [b"", *ENDS] if key < end or end in (b"", TO_END)]
LEASES = [1, 2, 3]
NUMBERS = {"value": "value", "mod_revision": "revision", "create_revision": "created", "version": "version"}
NUMBERS["lease"] = "lease"
CODES = {
    etcd.KEY_NOT_FOUND: "no_key",
    etcd.NO_LEASE: "no_lease",
    etcd.LEASE_EXISTS: "lease_exists",
    etcd.DUPLICATE_KEY: "bad_request",
    etcd.COMPACTED: "compacted",
    etcd.FUTURE: "future",
}


def span(key: bytes, end: bytes) -> list[bytes | None]:
    """Convert an etcd key range to food's arguments."""
    return [key, None if end == TO_END else end] if end else [key]


def translated(op: Op) -> list[Any]:
    match op:
        case Put():
            return ["put", op.key, None if op.ignore_value else op.value, None if op.ignore_lease else op.lease]
        case Delete():
            return ["del", *span(op.key, op.range_end)]
        case Range():
            more = [op.limit or 100, op.keys_only] if op.range_end else []
            return ["get", *span(op.key, op.range_end), *more]
    compares = [[NUMBERS[c.target], c.result, c.operand, *span(c.key, c.range_end)] for c in op.compare]
    return ["txn", compares, [*map(translated, op.success)], [*map(translated, op.failure)]]


def shown(row: etcd.Row) -> list[Any]:
    return [row.key, row.value, row.mod_revision, row.create_revision, row.version, row.lease]


def answer(op: Op, result: etcd.Result) -> Any:
    """Convert etcd's result for an operation to the result that food must return."""
    match op:
        case Put():
            return result.revision
        case Delete():
            return result.total
        case Range(range_end=b""):
            return shown(result.rows[0]) if result.rows else None
        case Range():
            return [shown(row) for row in result.rows], result.more
    ops = op.success if result.succeeded else op.failure
    return [result.succeeded, [answer(inner, found) for inner, found in zip(ops, result.results, strict=True)]]


def without_next(op: Op, found: Any) -> Any:
    """Replace the next key in range results by whether there is one, which is all that etcd reports."""
    match op:
        case Range(range_end=end) if end:
            return found[0], found[1] is not None
        case Txn():
            ops = op.success if found[0] else op.failure
            return [found[0], [without_next(inner, one) for inner, one in zip(ops, found[1], strict=True)]]
    return found


class Watcher:
    """The state of a watch that polls repeatedly, as clients do."""

    def __init__(self, key: bytes, end: bytes) -> None:
        self.key, self.end = key, end
        self.after: int | None = None  # None: it has not begun
        self.silent = 0  # it had no events to receive up to this revision
        self.asked = False


class Both:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.etcd = Etcd(compacted=0, keeps_last_deletions=True, strict=True)
        self.local = sole_member_state()
        self.watches = Watches(self.local)
        self.watchers = [Watcher(key, end) for key, end in self.rng.sample(WATCHED, 6)]
        self.now_ms = 0
        self.known_from = 0  # changes up to this revision were lost in a restart
        self.told = self.refused = 0

    def food(self, *command: Any) -> Result:
        packed = msgpack.packb([0, 0, 0, *command])
        try:
            self.local.state.check(packed)
        except InvalidCommand as refused:
            return Result(refused.code, {"text": str(refused)})
        return commit(self.local, Kind.COMMAND, packed)

    # --- Random requests ---

    def keys(self) -> tuple[bytes, bytes]:
        return self.rng.choice(KEYS), self.rng.choice([b"", b"", b"", *ENDS])

    def value(self) -> bytes:
        return b"%d" % self.rng.randrange(4)

    def put(self) -> Put:
        lease, kept = self.rng.choice([0, 0, *LEASES]), self.rng.random()
        if kept < 0.1:
            return Put(self.rng.choice(KEYS), b"", lease, ignore_value=True)
        if kept < 0.2:
            return Put(self.rng.choice(KEYS), self.value(), 0, ignore_lease=True)
        return Put(self.rng.choice(KEYS), self.value(), lease)

    def compare(self) -> Compare:
        rng, (key, end) = self.rng, self.keys()
        target = rng.choice([*NUMBERS])
        operand: Any = rng.choice([0, max(0, self.etcd.revision - rng.randrange(6))])
        if target in ("value", "version", "lease"):
            operand = self.value() if target == "value" else rng.randrange(4)
        return Compare(key, target, rng.choice(["=", "!=", "<", ">"]), operand, end)

    def operation(self, depth: int) -> Op:
        chance = self.rng.random()
        if chance < 0.15 and depth < 3:
            return self.txn(depth + 1)
        if chance < 0.5:
            return self.put()
        if chance < 0.65:
            return Delete(*self.keys())
        key, end = self.keys()
        return Range(key, end, self.rng.choice([0, 1, 2, 5]) if end else 0, keys_only=bool(end) and chance < 0.75)

    def txn(self, depth: int = 0) -> Txn:
        few = self.rng.randrange
        compares = [self.compare() for _ in range(few(3))]
        return Txn(
            compares, [self.operation(depth) for _ in range(few(4))], [self.operation(depth) for _ in range(few(4))]
        )

    # --- What is compared ---

    def step(self) -> None:
        while self.local.take_ready(self.now_ms).save:
            pass  # the next iteration begins when everything is saved
        chance = self.rng.random()
        if chance < 0.6:
            self.write(self.txn())
        elif chance < 0.75:
            self.write_alone()
        elif chance < 0.85:
            self.lease()
        elif chance < 0.86:
            self.compact()
        elif chance < 0.861:
            self.restart()
        else:
            self.read()
        if self.rng.random() < 0.7:  # several commands may be applied in one iteration
            self.watch()

    def ask_etcd(self, do: Any, *args: Any) -> tuple[str | int, Any]:
        try:
            return 0, do(*args)
        except EtcdError as error:
            return CODES[error.args[0], error.args[1]], None

    def write(self, txn: Txn) -> None:
        status, wanted = self.ask_etcd(self.etcd.do, txn)
        found = self.food(*translated(txn))
        if {status, found.status} <= {"no_key", "no_lease"}:  # difference 2
            self.refused += 1
            return
        assert found.status == status, (txn, found, status)
        if status == 0:
            revision, *rest = found.value
            assert revision == wanted.revision == self.local.state.revision
            assert without_next(txn, rest) == answer(txn, wanted), txn

    def write_alone(self) -> None:
        key, value, chance = self.rng.choice(KEYS), self.value(), self.rng.random()
        if chance < 0.4:
            assert self.food("put", key, value) == Result(0, self.etcd.do(Put(key, value)).revision)
        elif chance < 0.7:
            deleted = self.etcd.do(Delete(key))
            assert self.food("del", key) == Result(0, deleted.revision if deleted.total else 0)
        else:
            expected = self.rng.choice([0, self.rng.randrange(1, self.etcd.revision + 1)])
            row = self.etcd.row(key, self.etcd.revision)
            if row and self.rng.random() < 0.5:
                expected = row.mod_revision
            done = self.etcd.do(Txn([Compare(key, "mod_revision", "=", expected)], [Put(key, value)]))
            found = self.food("cas", key, expected, value)
            assert found.status == (0 if done.succeeded else "compare")
            assert done.succeeded is False or found.value == done.revision

    def lease(self) -> None:
        lease = self.rng.choice(LEASES)
        if self.rng.random() < 0.6:
            status, _ = self.ask_etcd(self.etcd.grant, lease, 5, 0)
            assert self.food("grant", lease, 5_000).status == status
        else:
            status, _ = self.ask_etcd(self.etcd.revoke, lease)
            assert self.food("revoke", lease).status == status
        state = self.local.state
        assert {number: sorted(held.keys) for number, held in state.leases.items()} == {
            number: self.etcd.attached(number) for number in self.etcd.leases
        }

    def compact(self) -> None:
        revision = max(1, self.etcd.revision + 1 - self.rng.randrange(40))
        if self.rng.random() < 0.5:  # the highest compaction that a watch survives
            revision = 1 + (self.rng.choice(self.watchers).after or 0)
        status, _ = self.ask_etcd(self.etcd.compact, revision)
        assert self.food("compact", revision).status == status

    def restart(self) -> None:
        """Rebuild the state from a chunked snapshot, which drops everything that is kept only in memory."""
        local = self.local
        at = Position(FIRST_EPOCH, local.commit)
        members = local.log.members
        assert members
        source = SnapshotSender(at, members, local.state.open_view())
        chunk: Chunk | None = source.chunk(FIRST_EPOCH, 0)
        assert chunk
        assembly = SnapshotReceiver(at, chunk.data)
        while not chunk.final:
            chunk = source.chunk(FIRST_EPOCH, assembly.next)
            assert chunk
            assembly.add(chunk)
        before, local.state = local.state, assembly.finish()
        assert (before.rows, before.leases, before.metadata) == (
            local.state.rows,
            local.state.leases,
            local.state.metadata,
        )
        self.known_from = self.etcd.revision

    def read(self) -> None:
        key, end = self.rng.choice(KEYS), self.rng.choice(ENDS)
        newest = self.etcd.revision
        revision = self.rng.choice([0, newest + 1, *range(max(1, newest - 30), newest + 1)])
        limit = self.rng.choice([1, 3, 100])
        asked = Range(key, end, limit, revision)
        status, wanted = self.ask_etcd(self.etcd.do, asked)
        if 0 < revision < self.known_from:
            status = "compacted"
        found = self.local.state.query("rows", [*span(key, end), limit, False, revision])
        assert found.status == status, (asked, found, status)
        if status == 0:
            rows, following, at = found.value
            assert ((rows, following is not None), at) == (answer(asked, wanted), revision or newest)
        count = self.local.state.query("count", [*span(key, end)])
        assert count == Result(0, self.etcd.do(Range(key, end, count_only=True)).total)

    def watch(self) -> None:
        self.now_ms += self.rng.choice([0, 0, 10, WAIT_MS])
        for watcher in self.watchers:
            if not watcher.asked and self.rng.random() < 0.5:
                keys = [watcher.key, None if watcher.end == TO_END else watcher.end or watcher.key + b"\0"]
                began = watcher.after is None
                self.watches.add(watcher, keys if began else ["c", *keys, watcher.after], self.now_ms)
                watcher.asked = True
        self.watches.send_due_replies(self.now_ms, self.now_ms)
        answers, self.local.outbox.ready.replies = self.local.outbox.ready.replies, []
        for who, result in answers:
            assert isinstance(who, Watcher)
            who.asked = False
            self.compare_events(who, result)
        for watcher in self.watchers:
            if watcher.asked:
                assert not self.events(watcher), "there is something, and the watch waits"
                watcher.silent = self.etcd.revision

    def events(self, watcher: Watcher) -> list[Any]:
        """Return the events that the watcher must receive now, or raise WatchCancelled."""
        told = self.etcd.watch(watcher.key, watcher.end, max(watcher.after or 0, watcher.silent) + 1)
        rows = [row for revision in told for row, _ in revision]
        return [shown(row) if row.version else [row.key, None, row.mod_revision] for row in rows]

    def compare_events(self, watcher: Watcher, result: Result) -> None:
        if watcher.after is None:
            assert result == Result(0, ["c", self.etcd.revision, []])
            watcher.after = self.etcd.revision
            return
        try:
            wanted = self.events(watcher)
        except WatchCancelled:
            assert result.status == "compacted"
            watcher.after = None
            return
        if result.status == "compacted":
            assert watcher.after < self.known_from
            watcher.after = None
            return
        _, revision, events = result.value
        assert (revision, events) == (self.etcd.revision, wanted)
        watcher.after = revision
        self.told += len(events)


@pytest.mark.parametrize("seed", range(SEED, SEED + SLICES))
@pytest.mark.processor_time(size(60, 300, 900))
def test_results_events_and_historical_reads_match_etcd(seed: int) -> None:
    both = Both(seed)
    for _ in range(OPERATIONS // SLICES):
        both.step()
    assert both.told > OPERATIONS // SLICES // 5, "the watches have told much"
    assert both.refused < OPERATIONS // SLICES // 5, "most transactions have run"

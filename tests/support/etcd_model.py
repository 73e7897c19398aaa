"""A reference model of etcd v3's semantics: transactions, leases, watches, reads at old revisions.

No I/O, no clock (the caller passes the time); made to be read, not to be fast. It answered 600,000 random requests as
etcd 3.4.23 and 3.5.16 did. Comments mark with "Trap" what one would not expect. It shares no code with food.

    store = Etcd()
    store.do(Put(b"a", b"1"))                                   # gets revision 2: an empty store is at revision 1
    store.do(Txn([Compare(b"a", "version", "=", 1)], success=[Delete(b"a")], failure=[Range(b"a")]))
    store.watch(b"a", start_revision=2, prev_kv=True)           # one list of events for each revision
"""

from __future__ import annotations

import operator
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from typing import NamedTuple

MAX_TXN_OPS = 1_024  # food's limit, which etcd has with --max-txn-ops
MIN_TTL, MAX_TTL = 2, 9_000_000_000  # seconds; the least follows from the default election timeout of 1 s
COMPARE = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}
MOD_REVISION = operator.attrgetter("mod_revision")
TO_END = b"\0"  # as a range_end: all keys from `key` on

NO_KEY = 3, "etcdserver: key is not provided"
KEY_NOT_FOUND = 3, "etcdserver: key not found"
VALUE_GIVEN = 3, "etcdserver: value is provided"
LEASE_GIVEN = 3, "etcdserver: lease is provided"
TOO_MANY_OPS = 3, "etcdserver: too many operations in txn request"
DUPLICATE_KEY = 3, "etcdserver: duplicate key given in txn request"
NO_LEASE = 5, "etcdserver: requested lease not found"
LEASE_EXISTS = 9, "etcdserver: lease already exists"
COMPACTED = 11, "etcdserver: mvcc: required revision has been compacted"
FUTURE = 11, "etcdserver: mvcc: required revision is a future revision"
TTL_TOO_LARGE = 11, "etcdserver: too large lease TTL"


class EtcdError(Exception):
    """A rejected request, which changed nothing. args: the gRPC status code and the exact text, which clients match."""


def refuse(if_so: object, error: tuple[int, str]) -> None:
    if if_so:
        raise EtcdError(*error)


class WatchCancelled(Exception):
    """A watch was cancelled at creation, by a message in its stream. args: the reason, the compact revision."""


class Row(NamedTuple):
    """A key after one change. A deletion is a row as well: version 0, only key and mod_revision set."""

    key: bytes
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    value: bytes = b""
    lease: int = 0


class Put(NamedTuple):
    key: bytes
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False  # keep the value, set the lease
    ignore_lease: bool = False  # keep the lease, set the value


class Delete(NamedTuple):
    key: bytes
    range_end: bytes = b""
    prev_kv: bool = False


class Range(NamedTuple):
    key: bytes
    range_end: bytes = b""
    limit: int = 0
    revision: int = 0  # 0 or less: the newest. Unlike food, etcd may refuse a negative one in a txn as compacted
    order: str = "none"  # none, ascend, descend
    target: str = "key"  # any field of Row but lease
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


class Compare(NamedTuple):
    key: bytes
    target: str  # any field of Row but key
    result: str  # = != < >
    operand: int | bytes
    range_end: bytes = b""


class Txn(NamedTuple):
    compare: Sequence[Compare] = ()
    success: Sequence[Op] = ()
    failure: Sequence[Op] = ()


Op = Put | Delete | Range | Txn
Event = tuple[Row, Row | None]  # a watch event: the change and, with prev_kv, the previous row


class Result(NamedTuple):
    revision: int  # the one in the response header
    rows: tuple[Row, ...] = ()  # range: what was found; put and delete with prev_kv: what was there before
    total: int = 0  # range: keys in the range; delete: keys deleted
    more: bool = False
    succeeded: bool = False  # txn: which branch ran
    results: tuple[Result, ...] = ()  # txn: its responses


class Chosen(NamedTuple):  # a transaction whose compares are decided: the branch that runs
    succeeded: bool
    ops: list[Step]

    def steps(self) -> Iterator[Put | Delete | Range]:
        for op in self.ops:
            yield from op.steps() if isinstance(op, Chosen) else [op]


Step = Put | Delete | Range | Chosen


def prefix_end(prefix: bytes) -> bytes:
    """Return the range_end for all keys with this prefix. Clients compute it; the server knows no prefixes."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else TO_END


def selects(start: bytes, end: bytes, key: bytes) -> bool:
    """Return whether the key is in [start, end) or, without an end, equals `start`."""
    return start <= key and (end == TO_END or key < end) if end else key == start


def check(op: Op, ops_left: int = MAX_TXN_OPS) -> None:
    """Raise the errors that etcd detects without reading the store."""
    if isinstance(op, Txn):
        most = max(len(op.compare), len(op.success), len(op.failure))
        refuse(most > ops_left, TOO_MANY_OPS)  # Trap: counted for each list; a nested one has what its parents left
        refuse(not all(compare.key for compare in op.compare), NO_KEY)
        for inner in [*op.success, *op.failure]:
            check(inner, ops_left - most)
        return
    refuse(not op.key, NO_KEY)
    if isinstance(op, Put):
        refuse(op.ignore_value and op.value, VALUE_GIVEN)
        refuse(op.ignore_lease and op.lease, LEASE_GIVEN)


def check_branch(ops: Sequence[Op], strict: bool) -> tuple[set[bytes], list[Delete]]:
    """Reject a branch that puts a key twice, or puts and deletes it; return its puts and deletes.

    Trap: unless `strict` is set, this overlooks what etcd overlooks: deletions up to TO_END, and a nested put whose key
    a later nested transaction deletes.
    """
    deletes, puts = [op for op in ops if isinstance(op, Delete)], set[bytes]()

    def hits(d: Delete, key: bytes) -> bool:
        return (strict or d.range_end != TO_END) and selects(d.key, d.range_end, key)

    def add(keys: set[bytes], twice_is_fine: set[bytes]) -> None:
        deleted = {key for key in keys for d in deletes if hits(d, key)}
        refuse(deleted or keys & puts - twice_is_fine, DUPLICATE_KEY)
        puts.update(keys)

    for op in ops:
        if isinstance(op, Txn):
            then_puts, then_deletes = check_branch(op.success, strict)
            else_puts, else_deletes = check_branch(op.failure, strict)
            refuse(strict and any(hits(d, key) for d in then_deletes + else_deletes for key in puts), DUPLICATE_KEY)
            add(then_puts, set())
            add(else_puts, then_puts)  # only one of the two will run
            deletes += then_deletes + else_deletes
    for put in [op for op in ops if isinstance(op, Put)]:
        add({put.key}, set())
    return puts, deletes


class Etcd:
    def __init__(
        self, revision: int = 1, compacted: int = -1, keeps_last_deletions: bool = False, strict: bool = False
    ) -> None:
        self.revision, self.compacted = revision, compacted  # the newest revision, the oldest that can be read
        self.keeps_last_deletions = keeps_last_deletions  # see compact()
        self.strict = strict  # see check_branch()
        self.history: dict[bytes, list[Row]] = {}  # each key's rows, oldest first
        self.log: list[Row] = []  # all changes, in the order in which watches deliver them
        self.leases: dict[int, tuple[int, float]] = {}  # id: (TTL, expiry time)
        self.visible = revision  # what a read sees. Once a transaction has written something: its own, new revision

    def row(self, key: bytes, revision: int) -> Row | None:
        """Return the key's row at that revision, or None if it did not exist."""
        rows = self.history.get(key, [])
        count = bisect_right(rows, revision, key=MOD_REVISION)
        return rows[count - 1] if count and rows[count - 1].version else None

    def rows(self, key: bytes, range_end: bytes, revision: int) -> list[Row]:
        found = [self.row(k, revision) for k in sorted(self.history) if selects(key, range_end, k)]
        return [row for row in found if row]

    def do(self, op: Op) -> Result:
        """Execute a request, or raise EtcdError and change nothing."""
        check(op)
        if isinstance(op, Txn):
            check_branch(op.success, self.strict)
            check_branch(op.failure, self.strict)
            plan: Step = (chosen := self._choose(op))
            # Trap: only what will run is checked, against the store before the transaction. The ranges come last.
            steps = sorted(chosen.steps(), key=lambda step: isinstance(step, Range))
            wrong = [error for step in steps for error in self._wrong(step)]
        else:
            plan, wrong = op, self._wrong(op)[::-1]  # Trap: outside a transaction, the order of errors is reversed
        if wrong:
            raise EtcdError(*wrong[0])
        result = self._run(plan)
        self.revision = self.visible  # one more if anything changed, however many keys
        return result._replace(revision=self.revision)

    def _wrong(self, op: Put | Delete | Range) -> list[tuple[int, str]]:
        """Return the errors that depend on the store's contents, in the order in which a transaction detects them."""
        if isinstance(op, Put):
            missing = (op.ignore_value or op.ignore_lease) and not self.row(op.key, self.revision)
            return [KEY_NOT_FOUND] * missing + [NO_LEASE] * (op.lease not in (0, *self.leases))
        if isinstance(op, Range):
            return [FUTURE] * (op.revision > self.revision) + [COMPACTED] * (0 < op.revision < self.compacted)
        return []

    def _choose(self, t: Txn) -> Chosen:
        """Evaluate the compares, and return the branch to run.

        Trap: nested compares are evaluated here too, before anything is written.
        """
        succeeded = all(self._holds(compare) for compare in t.compare)
        ops = t.success if succeeded else t.failure
        return Chosen(succeeded, [self._choose(op) if isinstance(op, Txn) else op for op in ops])

    def _holds(self, c: Compare) -> bool:
        """Return whether the compare holds for every key in its range.

        If there is no key, numeric fields count as 0, and every value compare fails.
        """
        rows = self.rows(c.key, c.range_end, self.revision)
        if not rows and c.target == "value":
            return False  # Trap: for != too
        return all(COMPARE[c.result](getattr(row, c.target), c.operand) for row in rows or [Row(c.key)])

    def _run(self, step: Step) -> Result:
        if isinstance(step, Chosen):  # Trap: a nested response has no revision
            return Result(0, succeeded=step.succeeded, results=tuple(self._run(inner) for inner in step.ops))
        if isinstance(step, Range):
            return self._range(step)
        return self._put(step) if isinstance(step, Put) else self._delete(step)

    def _range(self, r: Range) -> Result:
        rows = self.rows(r.key, r.range_end, r.revision if r.revision > 0 else self.visible)
        total = len(rows)  # Trap: neither the limit nor the four bounds change it
        if r.count_only:
            return Result(self.visible, total=total)
        bounds = r.min_mod_revision, r.max_mod_revision, r.min_create_revision, r.max_create_revision
        if r.limit > 0 and r.order == "none" and not any(bounds):
            rows = rows[: r.limit + 1]  # Trap: without an order the limit comes before the sorting by target
        rows = [row for row in rows if bounds[0] <= row.mod_revision <= (bounds[1] or row.mod_revision)]
        rows = [row for row in rows if bounds[2] <= row.create_revision <= (bounds[3] or row.create_revision)]
        if r.order != "none" or r.target != "key":
            rows.sort(key=lambda row: getattr(row, r.target), reverse=r.order == "descend")
        more = 0 < r.limit < len(rows)
        rows = [row._replace(value=b"") if r.keys_only else row for row in rows[: r.limit if more else None]]
        return Result(self.visible, tuple(rows), total, more)

    def _put(self, p: Put) -> Result:
        """Write a key. It belongs to the lease in its newest row, so a put without a lease detaches it."""
        old, revision = self.row(p.key, self.visible), self.revision + 1
        if (p.ignore_value or p.ignore_lease) and not old:  # deleted up to TO_END before, in the same transaction
            raise AssertionError("a real etcd dies of this request, and again at each start")
        base = old or Row(p.key, create_revision=revision)
        value, lease = base.value if p.ignore_value else p.value, base.lease if p.ignore_lease else p.lease
        self._write(Row(p.key, base.create_revision, revision, base.version + 1, value, lease))
        return Result(revision, (old,) if old and p.prev_kv else ())

    def _delete(self, d: Delete) -> Result:
        old = self.rows(d.key, d.range_end, self.visible)
        for row in old:
            self._write(Row(row.key, mod_revision=self.revision + 1))
        return Result(self.visible, tuple(old) if d.prev_kv else (), len(old))

    def _write(self, row: Row) -> None:
        self.history.setdefault(row.key, []).append(row)
        self.log.append(row)
        self.visible = self.revision + 1

    def compact(self, revision: int) -> None:
        """Discard rows that were overwritten or deleted by this revision, which itself stays readable.

        Trap: deletions *at* this revision are forgotten too, so a watch from just here misses them. etcd 3.5.16 and
        later keep them until the next compaction: keeps_last_deletions."""
        refuse(revision <= self.compacted, COMPACTED)
        refuse(revision > self.revision, FUTURE)
        self.compacted = revision
        for key, rows in self.history.items():
            past = [row for row in rows if row.mod_revision <= revision]
            last = past[-1] if past else Row(key)
            kept = last.version or (self.keeps_last_deletions and last.mod_revision == revision)
            self.history[key] = [last] * bool(kept) + rows[len(past) :]
        self.log = [row for row in self.log if row in self.history[row.key]]

    def watch(
        self,
        key: bytes,
        range_end: bytes = b"",
        start_revision: int = 0,
        prev_kv: bool = False,
        hide: str = "",
        end_revision: int = 0,
    ) -> list[list[Event]]:
        """Return the events that a watch has delivered so far: one list per revision, in the order of the changes.

        start_revision is the first revision delivered (0: the next one), and end_revision the last (0: the newest).
        hide omits "put", "delete" or "put delete".
        """
        if range_end not in (b"", TO_END) and range_end <= key:
            raise WatchCancelled("mvcc: watcher range is empty", 0)
        start = start_revision or self.revision + 1
        if start < self.compacted:
            raise WatchCancelled("", self.compacted)
        by_revision: dict[int, list[Event]] = {}
        first = bisect_left(self.log, start, key=MOD_REVISION)
        end = bisect_right(self.log, end_revision or self.revision, key=MOD_REVISION)
        for row in self.log[first:end]:
            hidden = ("put" if row.version else "delete") in hide
            if selects(key, range_end, row.key) and not hidden:
                before = row.mod_revision - 1  # Trap: prev_kv is the row at that revision; if compacted, it is missing
                wanted = prev_kv and row.create_revision != row.mod_revision
                by_revision.setdefault(row.mod_revision, []).append(
                    (row, self.row(row.key, before) if wanted else None)
                )
        return list(by_revision.values())

    def grant(self, lease: int, ttl: int, now: float) -> int:
        """Grant a lease, and return its actual TTL. (For ID 0, etcd picks an ID; here the caller does.)"""
        refuse(ttl > MAX_TTL, TTL_TOO_LARGE)
        refuse(lease in self.leases, LEASE_EXISTS)
        ttl = max(ttl, MIN_TTL)
        self.leases[lease] = ttl, now + ttl
        return ttl

    def attached(self, lease: int) -> list[bytes]:
        return [row.key for row in self.rows(b"\0", TO_END, self.revision) if row.lease == lease]

    def revoke(self, lease: int) -> None:
        """Delete the lease and its keys, in key order and in one revision. Without keys, the revision is unchanged."""
        refuse(lease not in self.leases, NO_LEASE)
        for key in self.attached(lease):
            self._delete(Delete(key))
        del self.leases[lease]
        self.revision = self.visible

    def keep_alive(self, lease: int, now: float) -> int:
        """Renew the lease and return its TTL, or 0 (not an error) if it is missing or has expired."""
        ttl, end = self.leases.get(lease, (0, now))
        if end > now:
            self.leases[lease] = ttl, now + ttl
        return ttl if end > now else 0

    def time_to_live(self, lease: int, now: float) -> tuple[int, int, list[bytes]]:
        """Return the whole seconds left, the TTL and the keys. A missing lease gives -1 seconds, not an error."""
        ttl, end = self.leases.get(lease, (0, now - 1))
        return int(end - now), ttl, self.attached(lease) if ttl else []

    def expire(self, now: float) -> list[int]:
        """Revoke the expired leases, each in its own revision. etcd does this within about a second."""
        over = [lease for lease, (_, end) in sorted(self.leases.items(), key=lambda item: item[1][1]) if end <= now]
        for lease in over:
            self.revoke(lease)
        return over

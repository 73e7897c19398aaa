"""Exports: the keys at one revision, which a client reads in chunks while writes continue.

There are three kinds. A whole export, from which backups are made, has all keys with all their fields, and the leases.
A client's `snapshot` exports all keys of a range. An export without arguments has all keys except leased ones.

A client begins an export, receives its name, and requests chunk 1, 2, 3 and so on. An empty chunk marks the end. The
latest chunk is kept, so that a client can retry after a lost reply. An export exists only on the node that began it.
If the leases do not fit into the first reply, they fill the first chunks.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from food.core.state.leases import PAGE_LEASES, Lease
from food.core.state.machine import Result, State
from food.core.state.rows import Row, wire_rows

EXPORTS_MAX = 4  # each export holds a copy of the rows that change before it reads them
IDLE_MS = 10_000  # an export is discarded this long after its last request
CHUNK_BYTES, GROWTH_MAX = 64 * 1024, 16  # the smallest chunk size, and the largest as a multiple of it
ROW_BYTES = 100  # the fixed cost of handling a row, expressed in bytes
SKIPPED_KEYS_MAX = 30_000  # leased or newly created keys that one request may skip
BYTES_PER_WORK_UNIT = 16 * 1024  # this many bytes of a chunk cost about as much time as one small request
KEPT_PERCENT = 90  # the share of the last tolerable chunk size that carries over, because the load varies widely
SLOW_READER_MS = 400  # per chunk. A client resends its request after 500 ms
ALONE_AFTER_MS = 1_000  # without other requests for this long, chunks may grow to their limit
WHOLE = ["whole"]
EXPORT_EXPIRED = Result(
    "refused",
    {"text": "the export has expired, because the primary changed or it was idle for 10 s: start it again"},
)
EXPORT_ABORTED = Result(
    "refused",
    {"text": "the export was aborted, because the node lacks memory for the changes since it began: start it again"},
)
NOTHING_YET = Result("busy", {"text": "the export is still searching for the next keys to send: try again"})


class LeaseDamaged(Exception):
    """The lease with this ID does not match its hash."""


class ExportThrottle:
    """A throttle that sizes an export's chunks, because other clients wait while a chunk is built.

    A chunk takes about as long as the busiest recent loop iteration, which the other clients wait for anyway. A
    single client then hardly notices the export, and under heavy load, when round trips are long, chunks are few and
    large. Without other clients, chunks grow to their limit. They stay small for a slow reader, whose request would
    time out on a slow link.
    """

    def __init__(self, work: int, now_ms: int):
        self._work = work  # `State.work` at the end of the last loop iteration
        self._peak_work = 0  # the most work in one loop iteration since the last chunk
        self._at_ms = self._alone_from_ms = now_ms
        self._bytes = self._tolerable_bytes = 0

    def on_iteration(self, work: int) -> None:
        self._peak_work, self._work = max(self._peak_work, work - self._work), work

    def next_bytes(self, now_ms: int) -> int:
        if self._peak_work:
            self._alone_from_ms = now_ms + ALONE_AFTER_MS
        self._tolerable_bytes = max(
            BYTES_PER_WORK_UNIT * self._peak_work, min(self._tolerable_bytes, self._bytes) * KEPT_PERCENT // 100
        )
        is_slow = now_ms - self._at_ms > SLOW_READER_MS
        adapted_bytes = min(GROWTH_MAX * CHUNK_BYTES, self._bytes // 2 if is_slow else 2 * self._bytes)
        is_alone = now_ms >= self._alone_from_ms
        self._bytes = max(CHUNK_BYTES, adapted_bytes if is_alone else min(adapted_bytes, self._tolerable_bytes))
        self._peak_work, self._at_ms = 0, now_ms
        return self._bytes


class Export:
    """One export in progress: a point-in-time view of the keys, which a client reads in numbered chunks."""

    def __init__(self, state: State, initial: list[Any], now_ms: int):
        self.initial_args = initial  # the arguments that began it: none, WHOLE, or a range
        self.view = state.open_view(False, *([] if initial == WHOLE else initial))
        self.idle_since_ms: int | None = None  # None: it was read since the last tick
        self.throttle = ExportThrottle(state.work, now_ms)
        self._leases: Iterator[tuple[int, Lease]] = iter(state.leases.copy().items() if initial == WHOLE else ())
        self._number = 0
        self._latest_chunk: list[Any] | None = None  # None until the first chunk is read

    @property
    def finished(self) -> bool:
        """Whether the final empty chunk has been read, or the export was aborted."""
        return self._latest_chunk == [] or self.view.aborted

    def chunk(self, number: int, now_ms: int) -> Result:
        """Return chunk `number`, which must be the latest chunk or the next one.

        A request for any other chunk is refused, but still keeps the export from expiring.
        """
        if self.view.aborted:
            return EXPORT_ABORTED
        self.idle_since_ms = None
        if number == self._number + 1:
            chunk_rows = self.take_leases() or self._next(self.throttle.next_bytes(now_ms))
            if chunk_rows is None:
                return NOTHING_YET
            self._number, self._latest_chunk = number, chunk_rows
        return EXPORT_EXPIRED if self._latest_chunk is None or number != self._number else Result(0, self._latest_chunk)

    def take_leases(self) -> list[Any]:
        """Return [ID, TTL] for each of the next leases. Raise LeaseDamaged instead of returning a damaged one."""
        page = [*islice(self._leases, PAGE_LEASES)]
        for lease_id, lease in page:
            if lease.hash(lease_id) != lease.added_hash:
                raise LeaseDamaged(lease_id)
        return [[lease_id, lease.ttl_ms] for lease_id, lease in page]

    def _next(self, bytes_max: int) -> list[Any] | None:
        """Return the next chunk of about `bytes_max` bytes of rows; an empty list marks the end of the export.

        Keys newer than the export are skipped, and so are leased keys in an export without arguments. Return None if
        SKIPPED_KEYS_MAX were skipped and none was found. The client then retries, and the search continues.
        """
        chunk_rows: list[Any] = []
        skipped = 0
        while bytes_max > 0 and skipped < SKIPPED_KEYS_MAX and not self.view.exhausted:
            keys, rows, size = self.view.take(bytes_max, ROW_BYTES)
            exported = self._to_wire(keys, rows)
            chunk_rows += exported
            skipped += len(keys) - len(exported)
            bytes_max -= size if exported else 0
        if not self.view.exhausted:
            return chunk_rows or None
        self.view.close()
        return chunk_rows

    def _to_wire(self, keys: list[bytes], rows: list[Row | None]) -> list[Any]:
        exported = wire_rows(keys, rows)
        if self.initial_args == WHOLE:
            return exported
        with_leased = bool(self.initial_args)
        return [[key, value, revision] for key, value, revision, _, _, lease in exported if with_leased or not lease]


class Exports:
    """The exports in progress on this node, by name. Each is a point-in-time view that a client reads in chunks."""

    def __init__(self, incarnation: str):
        self._incarnation = incarnation  # makes names unique: another node must not continue this one's export
        self._begun = 0
        self._now_ms = 0  # at the last tick
        self.running: dict[str, Export] = {}

    def query(self, state: State, args: list[Any]) -> Result:
        """Begin an export, or return one of its chunks.

        [] and [from, to] begin one and return [name, revision, key count]. ["whole"] also returns the leases, or
        their number if chunks bring them. [name, number] returns a chunk.
        """
        match args:
            case [] | ["whole"]:
                return self._begin(state, args, EXPORTS_MAX)
            case [bytes(), None | bytes()]:
                return self._begin(state, args, EXPORTS_MAX - 1)  # a backup must not wait for applications
            case [str(name), int(chunk_number)]:
                export = self.running.get(name)
                return export.chunk(chunk_number, self._now_ms) if export else EXPORT_EXPIRED
        text = "invalid export request: expected [], [whole], [from, to] or [name, chunk number]"
        return Result("bad_request", {"text": text})

    def initial_args(self, args: list[Any]) -> list[Any]:
        """Return the arguments that began an export, given those of a request for one of its chunks.

        They are used to check permissions: a chunk requires the same ones as the query that began its export. An
        unknown export reveals nothing, so it maps to an empty range. Other arguments are returned unchanged.
        """
        match args:
            case [str(name), _]:
                return self.running[name].initial_args if name in self.running else [b"", b""]
        return args

    def _begin(self, state: State, initial_args: list[Any], exports_max: int) -> Result:
        """Begin an export. If `exports_max` exist, it replaces a finished one, or else the result is "busy".

        An export is a view of the keys at one revision, which a client reads in chunks. `initial_args` selects them:
        [] for the keys without a lease, WHOLE for all keys with all their fields and the leases, or else a key range.
        """
        if len(self.running) >= exports_max:
            finished_name = next((name for name, export in self.running.items() if export.finished), None)
            if finished_name is None:
                text = f"{exports_max} exports (backups or snapshots) are being read, which is the limit: try again"
                return Result("busy", {"text": text})
            del self.running[finished_name]
        self._begun += 1
        name = f"{self._incarnation} {self._begun}"  # unique, so that no other process continues this export
        export = self.running[name] = Export(state, initial_args, self._now_ms)
        _, key_count = export.view.size
        if not initial_args:
            key_count -= state.leases.count_keys()
        reply = [name, state.revision, key_count]
        if initial_args == WHOLE:
            reply.append(export.take_leases() if len(state.leases) <= PAGE_LEASES else len(state.leases))
        return Result(0, reply)

    def on_iteration(self, work: int) -> None:
        for export in self.running.values():
            export.throttle.on_iteration(work)

    def tick(self, now_ms: int) -> None:
        self._now_ms = now_ms
        for name, export in list(self.running.items()):
            if export.idle_since_ms is None:
                export.idle_since_ms = now_ms
            elif now_ms - export.idle_since_ms > IDLE_MS:
                export.view.close()
                del self.running[name]

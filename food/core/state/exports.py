"""Exports: keys as they were at one revision, which a client reads piece by piece while writes go on.

`foodctl backup` takes all keys, but those with a lease are left out: whoever held it is gone when a backup is restored,
so a lock would stay taken for ever. A client's `snapshot` takes all keys of a range. A whole export, from which
etcd's snapshots are made, has all keys with all their fields, and the leases.

A client begins an export, gets its name, and asks for piece 1, 2, 3… An empty piece ends it. The last piece is kept, so
that a client whose answer was lost can ask again. Only the node that began an export knows it.
"""

from __future__ import annotations

from typing import Any

from food.core.state.machine import Result, State
from food.core.state.rows import NUMBERS_OF_ROW, VALUE_AT, Row

EXPORTS_MAX = 4  # each keeps the rows that change before it has read them
IDLE_MS = 10_000  # this long after the last request, an export is given up
CHUNK_BYTES, GROWTH_MAX = 64 * 1024, 16  # the smallest piece, and how many times as large the largest one is
ROW_BYTES = 100  # handling a row takes as long as this many more bytes
PASSED_MAX = 30_000  # keys with a lease, and new ones, that one request passes over
BYTES_A_WORK = 16 * 1024  # of a piece take about as long as one small request
KEPT_PERCENT = 90  # of what other clients could bear at the last piece: turns differ much
SLOW_READER_MS = 400  # for a piece. After 500 ms a client sends its request again
ALONE_AFTER_MS = 1_000
WHOLE = ["whole"]
EXPORT_EXPIRED = Result(
    "refused",
    {"text": "the export cannot go on: the primary has changed, or nobody read on for 10 s: begin again"},
)
GIVEN_UP = Result(
    "refused",
    {"text": "the export cannot go on: so much has changed since it began that the node lacks memory: begin again"},
)
NOTHING_YET = Result("busy", {"text": "so far there were only keys with a lease, and new ones: ask again"})


class ExportThrottle:
    """How large an export's next piece is. Other clients wait while a piece is put together.

    So it takes about as long as the most that they have lately asked in one turn, which they wait for anyway: a single
    client hardly feels it, and a crowd, which makes every round trip long, gets few large pieces in between. If nobody
    else is there, pieces grow to their limit. They stay small for a slow reader, whose request would time out on a
    narrow link.
    """

    def __init__(self, work: int, now_ms: int):
        self._work = work  # `State.work` at the last turn's end
        self._most = 0  # work in one turn, since the last piece
        self._at_ms = self._alone_from_ms = now_ms
        self._bytes = self._bearable = 0

    def on_iteration(self, work: int) -> None:
        self._most, self._work = max(self._most, work - self._work), work

    def next_bytes(self, now_ms: int) -> int:
        if self._most:
            self._alone_from_ms = now_ms + ALONE_AFTER_MS
        self._bearable = max(BYTES_A_WORK * self._most, min(self._bearable, self._bytes) * KEPT_PERCENT // 100)
        is_slow = now_ms - self._at_ms > SLOW_READER_MS
        wanted = min(GROWTH_MAX * CHUNK_BYTES, self._bytes // 2 if is_slow else 2 * self._bytes)
        self._bytes = max(CHUNK_BYTES, wanted if now_ms >= self._alone_from_ms else min(wanted, self._bearable))
        self._most, self._at_ms = 0, now_ms
        return self._bytes


class Export:
    def __init__(self, state: State, asked: list[Any], now_ms: int):
        self.initial_args = asked  # the arguments that began it: none, WHOLE, or a range
        self.view = state.open_view(False, *([] if asked == WHOLE else asked))
        self.idle_since_ms: int | None = None  # None: it was read since the last tick
        self.throttle = ExportThrottle(state.work, now_ms)
        self._number = 0
        self._piece: list[Any] | None = None  # none was read yet

    @property
    def finished(self) -> bool:
        """Whether the empty piece at the end was read, or never will be."""
        return self._piece == [] or self.view.aborted

    def chunk(self, number: int, now_ms: int) -> Result:
        """There are only the last piece and the next. To ask for another one still keeps the export open."""
        if self.view.aborted:
            return GIVEN_UP
        self.idle_since_ms = None
        if number == self._number + 1:
            piece = self._next(self.throttle.next_bytes(now_ms))
            if piece is None:
                return NOTHING_YET
            self._number, self._piece = number, piece
        return EXPORT_EXPIRED if self._piece is None or number != self._number else Result(0, self._piece)

    def _next(self, bytes_max: int) -> list[Any] | None:
        """None if there is nothing to show yet: an empty piece would mean the end."""
        piece: list[Any] = []
        passed = 0
        while bytes_max > 0 and passed < PASSED_MAX and not self.view.exhausted:
            keys, rows, size = self.view.take(bytes_max, ROW_BYTES)
            sent = self._to_wire(keys, rows)
            piece += sent
            passed += len(keys) - len(sent)
            bytes_max -= size if sent else 0
        if not self.view.exhausted:
            return piece or None
        self.view.close()
        return piece

    def _to_wire(self, keys: list[bytes], rows: list[Row | None]) -> list[Any]:
        pairs = zip(keys, rows, strict=True)
        if self.initial_args == WHOLE:
            return [row.to_wire(key) for key, row in pairs if row]
        leased = bool(self.initial_args)  # whether keys with a lease are shown
        return [
            [key, row[VALUE_AT:], numbers[1]]
            for key, row in pairs
            if row and (not (numbers := NUMBERS_OF_ROW(row))[4] or leased)
        ]


class Exports:
    def __init__(self, incarnation: str):
        self._incarnation = incarnation  # makes names unique: another node must not continue this one's export
        self._begun = 0
        self._now_ms = 0  # at the last tick
        self._exports: dict[str, Export] = {}

    def query(self, state: State, args: list[Any]) -> Result:
        """Answers [] and [from, to] with [name, revision, keys] of a new export, ["whole"] with the leases besides, and
        [name, number] with a piece."""
        match args:
            case [] | ["whole"]:
                return self._begin(state, args, EXPORTS_MAX)
            case [bytes(), None | bytes()]:
                return self._begin(state, args, EXPORTS_MAX - 1)  # a backup must not wait for applications
            case [str(name), int(number)]:
                export = self._exports.get(name)
                return export.chunk(number, self._now_ms) if export else EXPORT_EXPIRED
        text = "export takes nothing, the word whole, [from, to], or its name and a piece's number"
        return Result("bad_request", {"text": text})

    def initial_args(self, args: list[Any]) -> list[Any]:
        """A piece needs the same rights as the query that began its export. One that is gone tells nothing."""
        match args:
            case [str(name), _]:
                return self._exports[name].initial_args if name in self._exports else [b"", b""]
        return args

    def _begin(self, state: State, asked: list[Any], most: int) -> Result:
        if len(self._exports) >= most:
            ended = next((name for name, export in self._exports.items() if export.finished), None)
            if ended is None:
                return Result("busy", {"text": f"{most} exports are being read already: try again"})
            del self._exports[ended]
        self._begun += 1
        name = f"{self._incarnation} {self._begun}"
        export = self._exports[name] = Export(state, asked, self._now_ms)
        hidden = 0 if asked else sum(len(lease.keys) for lease in state.leases.values())
        answer = [name, state.revision, export.view.size[1] - hidden]
        if asked == WHOLE:
            answer.append([[number, lease.ttl_ms] for number, lease in state.leases.items()])
        return Result(0, answer)

    def on_iteration(self, work: int) -> None:
        for export in self._exports.values():
            export.throttle.on_iteration(work)

    def tick(self, now_ms: int) -> None:
        self._now_ms = now_ms
        for name, export in list(self._exports.items()):
            if export.idle_since_ms is None:
                export.idle_since_ms = now_ms
            elif now_ms - export.idle_since_ms > IDLE_MS:
                export.view.close()
                del self._exports[name]

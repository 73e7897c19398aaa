"""Exports: keys as they were at one revision, which a client reads piece by piece while writes go on.

`foodctl backup` takes all keys, but those with a lease are left out: whoever held it is gone when a backup is restored,
so a lock would stay taken for ever. A client's `snapshot` takes all keys of a range.

A client begins an export, gets its name, and asks for piece 1, 2, 3… An empty piece ends it. The last piece is kept, so
that a client whose answer was lost can ask again. Only the node that began an export knows it.
"""

from __future__ import annotations

from typing import Any

from food.core.state_machine import Result, State

EXPORTS_MAX = 4  # each keeps the rows that change before it has read them
IDLE_MS = 10_000  # this long after the last request, an export is given up
PIECE_BYTES = 64 * 1024  # smaller than a snapshot's: clients' writes wait while a piece is put together
ROW_BYTES = 100  # handling a row takes as long as this many more bytes
PASSED_MAX = 30_000  # keys with a lease, and new ones, that one request passes over
GONE = Result(
    "refused",
    {"text": "the export cannot go on: the primary has changed, or nobody read on for 10 s: begin again"},
)
GIVEN_UP = Result(
    "refused",
    {"text": "the export cannot go on: so much has changed since it began that the node lacks memory: begin again"},
)
NOTHING_YET = Result("busy", {"text": "so far there were only keys with a lease, and new ones: ask again"})


class Export:
    def __init__(self, state: State, start: bytes, end: bytes | None, leased: bool):
        self.view = state.open_view(False, start, end)
        self.asked: list[Any] = [start, end] if leased else []  # the arguments that began it
        self._leased = leased  # whether keys with a lease are shown
        self.idle_since_ms: int | None = None  # None: it was read since the last tick
        self._rows = self.view.rows()
        self._number = 0
        self._piece: list[Any] | None = None  # none was read yet

    @property
    def ended(self) -> bool:
        """Whether the empty piece at the end was read, or never will be."""
        return self._piece == [] or self.view.given_up

    def piece(self, number: int) -> Result:
        """There are only the last piece and the next."""
        if self.view.given_up:
            return GIVEN_UP
        self.idle_since_ms = None
        if number == self._number + 1:
            piece = self._next()
            if piece is None:
                return NOTHING_YET
            self._number, self._piece = number, piece
        return GONE if self._piece is None or number != self._number else Result(0, self._piece)

    def _next(self) -> list[Any] | None:
        """None if there is nothing to show yet: an empty piece would mean the end."""
        piece: list[Any] = []
        size = passed = 0
        for key, row in self._rows:
            if row is None or (row.lease and not self._leased):
                passed += 1
            else:
                piece.append([key, row.value, row.revision])
                size += len(key) + row.size + ROW_BYTES
            if size >= PIECE_BYTES or passed >= PASSED_MAX:
                return piece or None
        self.view.close()
        return piece


class Exports:
    def __init__(self, incarnation: str):
        self._incarnation = incarnation  # makes names unique: another node must not continue this one's export
        self._begun = 0
        self._exports: dict[str, Export] = {}

    def query(self, state: State, args: list[Any]) -> Result:
        """Answers [] and [from, to] with [name, revision, keys] of a new export, and [name, number] with a piece."""
        match args:
            case []:
                return self._begin(state, b"", None, leased=False)
            case [bytes(start), None | bytes() as end]:
                return self._begin(state, start, end, leased=True)
            case [str(name), int(number)]:
                export = self._exports.get(name)
                return export.piece(number) if export else GONE
        return Result("bad_request", {"text": "export takes nothing, [from, to], or its name and a piece's number"})

    def as_begun(self, args: list[Any]) -> list[Any]:
        """A piece needs the same rights as the query that began its export. One that is gone tells nothing."""
        match args:
            case [str(name), _]:
                return self._exports[name].asked if name in self._exports else [b"", b""]
        return args

    def _begin(self, state: State, start: bytes, end: bytes | None, leased: bool) -> Result:
        most = EXPORTS_MAX - leased  # a backup must not wait for applications that read ranges
        if len(self._exports) >= most:
            ended = next((name for name, export in self._exports.items() if export.ended), None)
            if ended is None:
                return Result("busy", {"text": f"{most} exports are being read already: try again"})
            del self._exports[ended]
        self._begun += 1
        name = f"{self._incarnation} {self._begun}"
        export = self._exports[name] = Export(state, start, end, leased)
        hidden = 0 if leased else sum(len(lease.keys) for lease in state.leases.values())
        return Result(0, [name, state.revision, export.view.size[1] - hidden])

    def tick(self, now_ms: int) -> None:
        for name, export in list(self._exports.items()):
            if export.idle_since_ms is None:
                export.idle_since_ms = now_ms
            elif now_ms - export.idle_since_ms > IDLE_MS:
                export.view.close()
                del self._exports[name]

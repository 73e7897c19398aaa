"""Snapshots in pieces: read out at a donor, put together at a receiver.

Piece 0 is the header: member list, revision, state hash, the number of sessions and leases together, and that of keys;
from log version 2 on also the other numbers of the state. Later pieces have the items in the order of `View.items`. The
donor and the position identify a snapshot; pieces of two never mix.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import msgpack

from food.core.log import pack_members, unpack_members
from food.core.messages import Chunk, Epoch, MemberList, Position
from food.core.state.growth import KEY_BYTES
from food.core.state.machine import State
from food.core.state.rows import StateBuilder, StateMetadata, View
from food.shared.unpack import NUMBER_MAX, is_int64, is_uint63, unpack_all, unpack_one

CHUNK_BYTES_MAX = 1024 * 1024
ITEM_PARTS_MAX = 8
ROW_TYPES = (bytes, bytes, int, int, int, int), (bytes, bytes, int)
ITEM_BYTES = 100  # handling an item takes as long as this many more bytes
PASSED_BYTES = 10  # and passing over a key that does not belong to the snapshot, as long as these


class SnapshotHeader(NamedTuple):
    """The header. The items themselves were staged before, piece by piece."""

    at: Position
    members: MemberList
    numbers: StateMetadata
    records: int  # sessions and leases
    keys: int


class StagedChunk(NamedTuple):
    """Items of the snapshot at `at`, staged until all are there. Number 0 has none, and discards all others."""

    at: Position
    number: int
    records: list[tuple[int, bytes]]
    rows: list[tuple[Any, ...]]  # the arguments of `Row.of`


class SnapshotProgress(NamedTuple):
    """Of a snapshot on its way."""

    keys: int
    total: int
    started_ms: int


class SnapshotSender:
    """A snapshot that is read out for one receiver. Keeps the last piece, in case its message was lost."""

    def __init__(self, at: Position, members: MemberList, view: View):
        self.at = at
        self._items = view.items()
        self._packer = msgpack.Packer(autoreset=False)
        self._view = view
        revision, state_hash, *newer = view.numbers
        header = [pack_members(members), revision, state_hash, *view.size]
        if view.numbers.log_version > 1:  # an older food refuses a header that it does not know
            header += newer
        self._number, self._data, self._final = 0, msgpack.packb(header), False
        self.cost = 0  # of the last piece, in bytes
        self.sent_keys, self.keys = 0, view.size[1]

    def chunk(self, epoch: Epoch, number: int, bytes_max: int = CHUNK_BYTES_MAX) -> Chunk | None:
        """Piece `number`; None if it is neither the last one nor the next. One item may go beyond `bytes_max`."""
        if self._view.aborted:
            return None
        if number == self._number + 1 and not self._final:
            self._number, (self._data, self._final) = number, self._next(min(bytes_max, CHUNK_BYTES_MAX))
        if number != self._number:
            return None
        return Chunk(epoch, self.at, number, self._final, self._data)

    def _next(self, bytes_max: int) -> tuple[bytes, bool]:
        """The next items, and whether they are the last. A piece may be empty."""
        size, keys, final, pack = 0, 0, True, self._packer.pack
        for item in self._items:
            if item:
                pack(item)
                size += ITEM_BYTES + len(item[1])
                if type(item[0]) is bytes:
                    keys += 1
                    size += len(item[0])
            else:
                size += PASSED_BYTES
            if size >= bytes_max:
                final = False
                break
        if final:
            self.close()
        data = self._packer.bytes()
        self._packer.reset()
        self.cost, self.sent_keys = size, self.sent_keys + keys
        return data, final

    @property
    def kept_bytes(self) -> int:
        """Of rows that have changed before they were read out."""
        return self._view.kept_bytes

    @property
    def finished(self) -> bool:
        """Whether the final piece was read out."""
        return self._final

    def close(self) -> None:
        """Nothing more is read out, so rows that change need not be kept."""
        self._view.close()


class SnapshotReceiver:
    """A snapshot that is being received: staged piece by piece, and a state at the end.

    Raises ValueError if a piece is malformed or does not fit.
    """

    def __init__(self, at: Position, header: bytes):
        self.at = at
        self.next = 1
        match unpack_one(header, ITEM_PARTS_MAX):
            case [bytes(members), revision, int(state_hash), records, keys, *newer] if all(
                map(is_uint63, (revision, records, keys, *newer))
            ):
                numbers = StateMetadata(revision, state_hash, *newer[:2])
                self.snapshot = SnapshotHeader(at, unpack_members(members), numbers, records, keys)
            case _:
                raise ValueError("not a header of a snapshot")
        self._draft = StateBuilder()
        self._last = b""
        self._forgotten = 0  # keys

    @property
    def received_keys(self) -> int:
        return self._forgotten + self._draft.added

    @property
    def size(self) -> int:
        """Of the rows that are in memory, as the quota counts them."""
        return self._draft.bytes + KEY_BYTES * self._draft.added

    def discard_rows(self) -> None:
        """Keeps only what `finish` needs to check the snapshot. The state that it returns lacks these rows."""
        draft = self._draft
        self._forgotten += draft.added
        draft.rows, draft.added, draft.bytes = {}, 0, 0
        for keys in draft.leased.values():
            keys.clear()

    def begin(self) -> StagedChunk:
        """The piece that discards everything staged before."""
        return StagedChunk(self.at, 0, [], [])

    def add(self, chunk: Chunk) -> StagedChunk:
        """Takes the next piece; returns what is to be staged."""
        assert chunk.number == self.next and chunk.at == self.at, "pieces of different snapshots never mix"
        self.next += 1
        piece = StagedChunk(self.at, chunk.number, [], [])
        for item in unpack_all(chunk.data, ITEM_PARTS_MAX):
            if type(item) is list and tuple(map(type, item)) in ROW_TYPES:  # `match` takes three times as long
                unsigned = item[2:5]  # all numbers but the lease
                if item[0] <= self._last or min(unsigned) < 0 or max(item[2:]) > NUMBER_MAX:
                    raise ValueError("not the next item of a snapshot")
                self._last = item[0]
                self._draft.add(*item)
                piece.rows.append(tuple(item))
                continue
            match item:
                case [int(number), bytes(packed)] if is_int64(number) and number not in self._draft.records:
                    self._draft.records[number] = packed
                    piece.records.append((number, packed))
                case _:
                    raise ValueError("not the next item of a snapshot")
        return piece

    def finish(self) -> State:
        """The state, after the final piece."""
        draft, snapshot = self._draft, self.snapshot
        if (len(draft.records), self.received_keys) != (snapshot.records, snapshot.keys):
            raise ValueError(
                f"{len(draft.records)} sessions and leases and {self.received_keys} keys,"
                f" announced: {snapshot.records} and {snapshot.keys}"
            )
        state = State()
        state.restore(self.at.index, snapshot.numbers, draft)
        return state

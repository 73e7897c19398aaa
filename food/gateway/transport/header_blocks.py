"""HTTP/2's header compression (RFC 7541). python3-hpack supplies the static table and the Huffman code.

Its own decoder is not used. Go's clients put the time that is left into each call's header `grpc-timeout`, so no block
equals the one before, and to decode each with that library took half as long again as the whole call.
"""

from __future__ import annotations

from functools import lru_cache

from hpack.huffman_table import HUFFMAN_COMPLETE, HUFFMAN_EMIT_SYMBOL, HUFFMAN_FAIL, HUFFMAN_TABLE
from hpack.table import HeaderTable

from food.gateway.proto.deadlines import TIMEOUT
from food.gateway.proto.headers import FIELD_BYTES, Field
from food.gateway.transport.frames import COMPRESSION_ERROR, Http2ConnectionError

TABLE_BYTES = 4096  # the protocol's default
INTEGER_BITS_MAX = 35
SHORT_BYTES_MAX = 8  # a timeout in the Huffman code
TIMEOUTS_KEPT = 2_000  # those of one client differ by the microseconds that each call took to leave it
STATIC: tuple[Field, ...] = ((b"", b""), *HeaderTable.STATIC_TABLE)  # indexes begin at 1
NEWEST = len(STATIC)  # the index of the dynamic table's newest entry
NO_TABLE = b"\x20"  # in front of a block: the dynamic table has the size 0
TIMEOUT_PLACEHOLDER: Field = TIMEOUT, b""


class BlockDecoder:
    """For all blocks that one client sends, in their order."""

    def __init__(self) -> None:
        self._table = [*STATIC]
        self._bytes_max = self._free = TABLE_BYTES
        self.changed = False  # the last block has changed the table, so the same bytes may mean something else now

    def decode(self, block: bytes) -> tuple[tuple[Field, ...], bytes | None]:
        """The fields, with TIMEOUT_PLACEHOLDER for `grpc-timeout`; and that header's value. Raises
        Http2ConnectionError."""
        table, at, end = self._table, 0, len(block)
        fields: list[Field] = []
        timeout, self.changed = None, False
        try:
            while at < end:
                first = block[at]
                at += 1
                if 0x80 < first < 0xFF:
                    field = table[first - 0x80]
                elif first == 0xFF:
                    index, at = _long_integer(block, at, 0x7F)
                    field = table[index]
                elif 0x40 <= first < 0x80:
                    field, at = _literal(table, block, at, first, 0x3F)
                    table.insert(NEWEST, field)
                    self._take(FIELD_BYTES + len(field[0]) + len(field[1]))
                elif first < 0x20:
                    field, at = _literal(table, block, at, first, 0x0F)
                elif first < 0x40 and not fields:
                    at = self._resize(block, at, first & 0x1F)
                    continue
                else:  # the index 0, or a change of the table's size after a field
                    raise IndexError
                if field[0] == TIMEOUT:
                    field, timeout = TIMEOUT_PLACEHOLDER, field[1]
                fields.append(field)
        except IndexError:
            raise Http2ConnectionError(COMPRESSION_ERROR, "the headers cannot be decoded") from None
        return tuple(fields), timeout

    def _resize(self, block: bytes, at: int, size: int) -> int:
        if size == 0x1F:
            size, at = _long_integer(block, at, size)
        if size > TABLE_BYTES:
            raise IndexError
        self._take(self._bytes_max - size)
        self._bytes_max = size
        return at

    def _take(self, size: int) -> None:
        """The oldest entries give way. One that is larger than the table empties it."""
        free = self._free - size
        while free < 0:
            name, value = self._table.pop()
            free += FIELD_BYTES + len(name) + len(value)
        self._free, self.changed = free, True


def _long_integer(block: bytes, at: int, number: int) -> tuple[int, int]:
    """One that does not fit into its first byte, which has given `number`."""
    shift = 0
    while shift < INTEGER_BITS_MAX:
        byte = block[at]
        at += 1
        number += (byte & 0x7F) << shift
        if byte < 0x80:
            return number, at
        shift += 7
    raise IndexError


def _literal(table: list[Field], block: bytes, at: int, first: int, mask: int) -> tuple[Field, int]:
    index = first & mask
    if index == mask:
        index, at = _long_integer(block, at, mask)
    if index:
        name = table[index][0]
    else:
        name, at = _string(block, at)
    value, at = _string(block, at)
    return (name, value), at


def _string(block: bytes, at: int) -> tuple[bytes, int]:
    first = block[at]
    size, at = first & 0x7F, at + 1
    if size == 0x7F:
        size, at = _long_integer(block, at, size)
    end = at + size
    if end > len(block):
        raise IndexError
    if first < 0x80:
        return block[at:end], end
    return (_decoded_short if size <= SHORT_BYTES_MAX else _decoded)(block[at:end]), end


def _decoded(coded: bytes) -> bytes:
    state, parts, complete = 0, [], True
    for byte in coded:
        state, part, complete = _STEPS[state + byte]
        parts.append(part)
    if not complete:
        raise IndexError
    return b"".join(parts)


_decoded_short = lru_cache(TIMEOUTS_KEPT)(_decoded)


class _Steps(dict[int, tuple[int, bytes, bool]]):
    """The library's automaton for the Huffman code takes four bits at a time, and this one a byte. It is filled on use.

    By state * 256 + byte: the next state * 256, the text so found, and whether the string may end there.
    """

    def __missing__(self, key: int) -> tuple[int, bytes, bool]:
        state, part = key >> 8, b""
        for bits in (key >> 4 & 0xF, key & 0xF):
            state, flags, symbol = HUFFMAN_TABLE[state * 16 + bits]
            if flags & HUFFMAN_FAIL:
                raise IndexError
            if flags & HUFFMAN_EMIT_SYMBOL:
                part += bytes([symbol])
        self[key] = step = state << 8, part, bool(flags & HUFFMAN_COMPLETE)
        return step


_STEPS = _Steps()


def literal(name: bytes, value: bytes) -> bytes:
    """A header that is not added to the client's table, so that it can be encoded once for all clients."""
    return b"\0" + _text(name) + _text(value)


def _text(text: bytes) -> bytes:
    if len(text) < 127:
        return bytes([len(text)]) + text
    size, rest = bytearray([127]), len(text) - 127
    while rest >= 0x80:
        size.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*size, rest]) + text

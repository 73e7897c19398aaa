"""HPACK, HTTP/2's header compression (RFC 7541). python3-hpack supplies the static table and the Huffman code.

That library's decoder is too slow. Go clients put the remaining time into each call's `grpc-timeout` header, so no two
blocks are equal, and decoding each with the library took 1.5 times as long as the whole call.
"""

from __future__ import annotations

from functools import lru_cache

from hpack.huffman_table import HUFFMAN_COMPLETE, HUFFMAN_EMIT_SYMBOL, HUFFMAN_FAIL, HUFFMAN_TABLE
from hpack.table import HeaderTable

from food.etcd_snapshot.records import varint
from food.gateway.proto.deadlines import TIMEOUT
from food.gateway.proto.headers import FIELD_BYTES, Field
from food.gateway.transport.frames import COMPRESSION_ERROR, Http2ConnectionError

TABLE_BYTES = 4096  # the protocol's default
INTEGER_BITS_MAX = 35
SHORT_BYTES_MAX = 8  # enough for a Huffman-coded timeout
TIMEOUTS_KEPT = 2_000  # one client's timeouts differ only by the microseconds that each call took to send
STATIC: tuple[Field, ...] = ((b"", b""), *HeaderTable.STATIC_TABLE)  # indexes begin at 1
NEWEST = len(STATIC)  # the index of the dynamic table's newest entry
NO_TABLE = b"\x20"  # prefix of a block that sets the dynamic table's size to 0
TIMEOUT_PLACEHOLDER: Field = TIMEOUT, b""


class BlockDecoder:
    """An HPACK decoder for one connection. It must be given all header blocks, in order."""

    def __init__(self) -> None:
        self._table = [*STATIC]
        self._bytes_max = self._free = TABLE_BYTES
        self.changed = False  # the last block changed the table, so the same bytes may now decode differently

    def decode(self, block: bytes) -> tuple[tuple[Field, ...], bytes | None]:
        """Decode an HPACK header block, and return its fields and the value of `grpc-timeout`, or None if it has none.

        Among the fields, `grpc-timeout` gets an empty value, so that they can serve as a cache key. Raises
        Http2ConnectionError.
        """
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
                    self._reserve(FIELD_BYTES + len(field[0]) + len(field[1]))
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
            raise Http2ConnectionError(COMPRESSION_ERROR, "the request headers are not valid HPACK") from None
        return tuple(fields), timeout

    def _resize(self, block: bytes, at: int, size: int) -> int:
        if size == 0x1F:
            size, at = _long_integer(block, at, size)
        if size > TABLE_BYTES:
            raise IndexError
        self._reserve(self._bytes_max - size)
        self._bytes_max = size
        return at

    def _reserve(self, size: int) -> None:
        """Reserve `size` bytes in the dynamic table, evicting the oldest entries.

        An entry that is larger than the table empties it.
        """
        free = self._free - size
        while free < 0:
            name, value = self._table.pop()
            free += FIELD_BYTES + len(name) + len(value)
        self._free, self.changed = free, True


def _long_integer(block: bytes, at: int, number: int) -> tuple[int, int]:
    """Decode the rest of a multi-byte HPACK integer with the prefix `number`, and return it with the next offset."""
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
    return (_huffman_decode_cached if size <= SHORT_BYTES_MAX else _huffman_decode)(block[at:end]), end


def _huffman_decode(coded: bytes) -> bytes:
    state, parts, complete = 0, [], True
    for byte in coded:
        state, part, complete = _STEPS[state + byte]
        parts.append(part)
    if not complete:
        raise IndexError
    return b"".join(parts)


_huffman_decode_cached = lru_cache(TIMEOUTS_KEPT)(_huffman_decode)


class _Steps(dict[int, tuple[int, bytes, bool]]):
    """A lazily filled Huffman decoding table that consumes a byte per step, where hpack's consumes four bits.

    It maps state * 256 + byte to the next state * 256, the decoded bytes, and whether the string may end there.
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
    """Encode a header field as a literal without indexing, so that one encoding works for all clients."""
    return b"\0" + _encode_string(name) + _encode_string(value)


def _encode_string(text: bytes) -> bytes:
    if len(text) < 127:
        return bytes([len(text)]) + text
    return b"\x7f" + varint(len(text) - 127) + text  # beyond its prefix, an HPACK integer is a protobuf varint

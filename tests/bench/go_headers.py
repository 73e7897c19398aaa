"""Cheaply encodes the headers of a gRPC call as etcd's Go client does (HPACK, RFC 7541).

Go's encoder adds every header to the connection's table, also the deadline, which differs from call to call. So the
indexes of the others rise with each call, until they are pushed out of the table and sent again. No two blocks in a row
are equal.
"""

from __future__ import annotations

from collections import deque
from functools import cache

from hpack.huffman import HuffmanEncoder
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH

TABLE_BYTES, ENTRY_BYTES = 4096, 32
FIRST_INDEX = 62  # lower indexes belong to the static table
STATIC_NAMES = {b":authority": 1, b":path": 4, b"content-type": 31, b"user-agent": 58}
POST_HTTP = b"\x83\x86"
BEFORE_DEADLINE = (
    (b":authority", b"127.0.0.1:2379"),
    (b"content-type", b"application/grpc"),
    (b"user-agent", b"grpc-go/1.59.0"),
    (b"te", b"trailers"),
)
VERSION = b"client-api-version", b"3.5"
TIMEOUT_US, SPREAD_US = 30_000_000, 997  # a call leaves up to a millisecond after its context was made

Header = tuple[bytes, bytes]


class GoHeaders:
    """The HPACK encoder of one connection."""

    def __init__(self) -> None:
        self._calls = self._added = self._bytes = 0
        self._entries: deque[Header] = deque()
        self._numbers: dict[Header, int] = {}  # how many were added before it
        self._newest: dict[bytes, Header] = {}  # by name

    def block(self, path: bytes) -> bytes:
        self._calls += 1
        deadline = b"grpc-timeout", b"%du" % (TIMEOUT_US - self._calls * 389 % SPREAD_US)
        parts, numbers = [POST_HTTP], self._numbers
        for header in ((b":path", path), *BEFORE_DEADLINE, deadline, VERSION):
            if header in numbers:
                parts.append(_integer(0x80, 0x7F, FIRST_INDEX + self._added - 1 - numbers[header]))
            else:
                parts.append(self._literal(header))
        return b"".join(parts)

    def _literal(self, header: Header) -> bytes:
        name, value = header
        index = STATIC_NAMES.get(name, 0)
        if not index and (known := self._newest.get(name)) in self._numbers:
            index = FIRST_INDEX + self._added - 1 - self._numbers[known]
        self._newest[name], self._numbers[header] = header, self._added
        self._entries.append(header)
        self._added += 1
        self._bytes += ENTRY_BYTES + len(name) + len(value)
        while self._bytes > TABLE_BYTES:
            oldest = self._entries.popleft()
            del self._numbers[oldest]
            self._bytes -= ENTRY_BYTES + len(oldest[0]) + len(oldest[1])
        return _integer(0x40, 0x3F, index) + (b"" if index else _text(name)) + _text(value)


@cache
def _integer(flags: int, prefix: int, number: int) -> bytes:
    """Encode an HPACK integer. It must be below `prefix` + 128, as all here are."""
    return bytes([flags | number] if number < prefix else [flags | prefix, number - prefix])


@cache
def _text(text: bytes) -> bytes:
    coded = HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH).encode(text)
    return _integer(0x80, 0x7F, len(coded)) + coded if len(coded) < len(text) else _integer(0, 0x7F, len(text)) + text

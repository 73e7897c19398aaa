"""Finds the requests in the bytes of an HTTP/1 connection. Numbers of sections are those of RFC 9112.

Whatever a proxy in front could read in another way is refused, and the connection is closed.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import NamedTuple

from food.gateway.proto.deadlines import TIMEOUT
from food.gateway.proto.headers import (
    HEADER_BYTES_MAX,
    TOKEN,
    Field,
    HttpError,
    RequestHeaders,
    merge_fields,
    parse_headers,
)
from food.gateway.proto.responses import BODY_BYTES_MAX, BODY_TOO_LARGE

HEADS_KEPT = 100  # clients repeat their heads, so the latest ones are not parsed again
CHUNKS_MAX = 200_000  # of one body: each takes time, and may have one byte
CHUNK_LINE_BYTES_MAX = 4096

HEAD_END = re.compile(rb"\n\r?\n")  # 2.2: a line may end without CR
REQUEST_LINE = re.compile(rb"([^ ]+) ([^\0- \x7f]+) HTTP/(\d)\.(\d)")
ABSOLUTE = re.compile(rb"https?://([^/?@]*)(/[^?]*)?(\?.*)?", re.I)  # 3.2.2: as clients write it to a proxy
FOLD = re.compile(rb"\r?\n[ \t]+")  # 5.2: a value goes on in the next line
CONTROL = re.compile(rb"[\0-\x08\n-\x1f\x7f]")
CHUNK_LINE = re.compile(rb"([0-9A-Fa-f]+)[ \t]*(?:;[^\0\r\n]*)?\r\n")
HEAD_TOO_LARGE = 431, f"the headers have at most {HEADER_BYTES_MAX} bytes"


class Request(NamedTuple):
    """What comes before the body."""

    headers: RequestHeaders
    timeout: bytes | None  # the header Grpc-Timeout
    keep_alive: bool  # the connection is used again
    chunked: bool
    is_http10: bool  # HTTP/1.0, which knows neither chunks nor the status 100


class RequestParser:
    def __init__(self) -> None:
        self.buffer = bytearray()
        self.begun: Request | None = None  # its body has not arrived as a whole
        self._body = bytearray()  # of the chunks so far
        self._chunks = 0

    @property
    def size(self) -> int:
        return len(self.buffer) + len(self._body)

    def clear(self) -> None:
        self.buffer.clear()
        self._body.clear()

    def next_request(self) -> tuple[Request, bytes] | None:
        """The next request and its body, if all of it is there. Raises HttpError."""
        request = self.begun = self.begun or self._take_head()
        if request is None:
            return None
        body = self._take_chunks() if request.chunked else self._take_counted(request.headers.length or 0)
        if body is None:
            return None
        self.begun = None
        return request, body

    def _take_head(self) -> Request | None:
        buffer = self.buffer
        if buffer.startswith((b"\r", b"\n")):  # 2.2: some clients send an empty line after a body
            del buffer[: len(buffer) - len(buffer.lstrip(b"\r\n"))]
        end = HEAD_END.search(buffer, 0, HEADER_BYTES_MAX)
        if end is None:
            if len(buffer) >= HEADER_BYTES_MAX:
                raise HttpError(*HEAD_TOO_LARGE)
            return None
        request = _read_head(bytes(buffer[: end.start()]))
        del buffer[: end.end()]
        return request

    def _take_counted(self, length: int) -> bytes | None:
        if length > BODY_BYTES_MAX:
            raise HttpError(*BODY_TOO_LARGE)
        if len(self.buffer) < length:
            return None
        body = bytes(self.buffer[:length])
        del self.buffer[:length]
        return body

    def _take_chunks(self) -> bytes | None:
        buffer = self.buffer
        while (begin := buffer.find(b"\n", 0, CHUNK_LINE_BYTES_MAX) + 1) or len(buffer) >= CHUNK_LINE_BYTES_MAX:
            line = CHUNK_LINE.fullmatch(buffer, 0, begin)
            if line is None:
                raise HttpError(400, "a chunk does not begin with its size")
            size = int(line[1], 16)
            if size == 0:
                return self._take_trailers(begin - 1)
            if len(self._body) + size > BODY_BYTES_MAX:
                raise HttpError(*BODY_TOO_LARGE)
            if self._chunks >= CHUNKS_MAX:
                raise HttpError(413, f"a body has at most {CHUNKS_MAX} chunks")
            end = begin + size
            if len(buffer) < end + 2:
                return None
            if buffer[end : end + 2] != b"\r\n":
                raise HttpError(400, "a chunk is longer than its size")
            self._body += buffer[begin:end]
            self._chunks += 1
            del buffer[: end + 2]
        return None

    def _take_trailers(self, at: int) -> bytes | None:
        """More headers may follow the last chunk, whose line ends at `at`. They are checked, and dropped."""
        end = HEAD_END.search(self.buffer, at, HEADER_BYTES_MAX)
        if end is None:
            if len(self.buffer) >= HEADER_BYTES_MAX:
                raise HttpError(*HEAD_TOO_LARGE)
            return None
        _fields(bytes(self.buffer[at + 1 : end.start()]))
        del self.buffer[: end.end()]
        body, self._body, self._chunks = bytes(self._body), bytearray(), 0
        return body


@lru_cache(HEADS_KEPT)
def _read_head(text: bytes) -> Request:
    """Raises HttpError."""
    first, _, lines = text.partition(b"\n")
    words = REQUEST_LINE.fullmatch(first.removesuffix(b"\r"))
    if words is None:
        raise HttpError(400, "the first line is not a method, a path and a version of HTTP")
    verb, target, major, minor = words.groups()
    headers = merge_fields(_fields(lines))
    host = headers.get(b"host", b"")
    if absolute := ABSOLUTE.fullmatch(target):
        host, target = absolute[1], (absolute[2] or b"/") + (absolute[3] or b"")
    head, old = parse_headers(verb, target, host, headers), minor == b"0"
    if major != b"1":
        raise HttpError(505, "this is neither HTTP/1 nor the preface of HTTP/2")
    if b"expect" in headers and not head.expects_continue:
        raise HttpError(417, "the only expectation that is known is 100-continue")
    coding = headers.get(b"transfer-encoding")
    if coding is not None and old:
        raise HttpError(400, "HTTP/1.0 has no Transfer-Encoding")
    if coding is not None and coding.lower() != b"chunked":
        raise HttpError(501, "the only Transfer-Encoding that is known is chunked")
    closes = b"close" in (option.strip() for option in headers.get(b"connection", b"").lower().split(b","))
    doubtful = coding is not None and head.length is not None  # 6.1: the chunks count, and nothing after them
    return Request(head, headers.get(TIMEOUT), not (old or closes or doubtful), coding is not None, old)


def _fields(lines: bytes) -> list[Field]:
    """Raises HttpError."""
    found = []
    for line in FOLD.sub(b" ", lines).split(b"\n") if lines else ():
        name, colon, value = line.removesuffix(b"\r").partition(b":")
        if not colon or not TOKEN.fullmatch(name) or CONTROL.search(value):
            raise HttpError(400, "a header is not a name, a colon and a value")
        found.append((name.lower(), value.strip(b" \t")))
    return found

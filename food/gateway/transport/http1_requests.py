"""An incremental parser for HTTP/1 requests. Section numbers refer to RFC 9112.

To prevent request smuggling, anything that a proxy could parse differently is refused, and the connection is closed.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import NamedTuple

from food.gateway.proto.deadlines import TIMEOUT
from food.gateway.proto.headers import (
    HEADER_BYTES_MAX,
    HEADER_TOO_LARGE,
    TOKEN,
    Field,
    HttpError,
    RequestHeaders,
    merge_fields,
    parse_headers,
)
from food.gateway.proto.responses import BODY_BYTES_MAX, BODY_TOO_LARGE

HEADER_CACHE_SIZE = 100  # clients repeat their headers, so recent ones are cached
CHUNKS_MAX = 200_000  # per body: each chunk costs CPU time, even if it has one byte
CHUNK_LINE_BYTES_MAX = 4096

HEADER_END = re.compile(rb"\n\r?\n")  # 2.2: a line may end without CR
REQUEST_LINE = re.compile(rb"([^ ]+) ([^\0- \x7f]+) HTTP/(\d)\.(\d)")
ABSOLUTE = re.compile(rb"https?://([^/?@]*)(/[^?]*)?(\?.*)?", re.I)  # 3.2.2: the absolute form, as sent to proxies
FOLD = re.compile(rb"\r?\n[ \t]+")  # 5.2: obsolete line folding
CONTROL = re.compile(rb"[\0-\x08\n-\x1f\x7f]")
CHUNK_LINE = re.compile(rb"([0-9A-Fa-f]+)[ \t]*(?:;[^\0\r\n]*)?\r\n")
TOKEN_COOKIE = re.compile(rb'(?:^|[;,])\s*token="?([^;,"\s]*)')


class Upgrade(NamedTuple):
    """A request's opening handshake for a WebSocket (RFC 6455, 4.2.1)."""

    key: bytes
    offers_bearer: bool  # as its first subprotocol
    token: str  # from the cookie `token`, or else from the subprotocols "Bearer, TOKEN", as in etcd


class Request(NamedTuple):
    """An HTTP/1 request without its body."""

    headers: RequestHeaders
    timeout: bytes | None  # the header Grpc-Timeout
    keep_alive: bool  # the connection can be reused
    chunked: bool
    is_http10: bool  # HTTP/1.0 has neither chunked encoding nor status 100
    upgrade: Upgrade | None


class RequestParser:
    def __init__(self) -> None:
        self.buffer = bytearray()
        self.begun: Request | None = None  # the request whose body is still incomplete
        self._body = bytearray()  # the chunks received so far
        self._chunks = 0

    @property
    def size(self) -> int:
        return len(self.buffer) + len(self._body)

    def clear(self) -> None:
        self.buffer.clear()
        self._body.clear()

    def next_request(self) -> tuple[Request, bytes] | None:
        """Return the next request and its body, or None if it is incomplete. Raises HttpError."""
        request = self.begun = self.begun or self._take_header()
        if request is None:
            return None
        body = self._take_chunks() if request.chunked else self._take_counted(request.headers.length or 0)
        if body is None:
            return None
        self.begun = None
        return request, body

    def _take_header(self) -> Request | None:
        buffer = self.buffer
        if buffer.startswith((b"\r", b"\n")):  # 2.2: some clients send an empty line after a body
            del buffer[: len(buffer) - len(buffer.lstrip(b"\r\n"))]
        end = HEADER_END.search(buffer, 0, HEADER_BYTES_MAX)
        if end is None:
            if len(buffer) >= HEADER_BYTES_MAX:
                raise HttpError(*HEADER_TOO_LARGE)
            return None
        request = _parse_header(bytes(buffer[: end.start()]))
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
                raise HttpError(400, "invalid chunked request body: a chunk does not begin with its size")
            size = int(line[1], 16)
            if size == 0:
                return self._take_trailers(begin - 1)
            if len(self._body) + size > BODY_BYTES_MAX:
                raise HttpError(*BODY_TOO_LARGE)
            if self._chunks >= CHUNKS_MAX:
                raise HttpError(413, f"the request body exceeds the limit of {CHUNKS_MAX} chunks")
            end = begin + size
            if len(buffer) < end + 2:
                return None
            if buffer[end : end + 2] != b"\r\n":
                raise HttpError(400, "invalid chunked request body: a chunk is longer than its declared size")
            self._body += buffer[begin:end]
            self._chunks += 1
            del buffer[: end + 2]
        return None

    def _take_trailers(self, at: int) -> bytes | None:
        """Validate and discard the trailers after the last chunk, whose line ends at `at`, and return the body.

        Return None if the trailers are incomplete.
        """
        end = HEADER_END.search(self.buffer, at, HEADER_BYTES_MAX)
        if end is None:
            if len(self.buffer) >= HEADER_BYTES_MAX:
                raise HttpError(*HEADER_TOO_LARGE)
            return None
        _fields(bytes(self.buffer[at + 1 : end.start()]))
        del self.buffer[: end.end()]
        body, self._body, self._chunks = bytes(self._body), bytearray(), 0
        return body


@lru_cache(HEADER_CACHE_SIZE)
def _parse_header(text: bytes) -> Request:
    """Parse a request line and its header fields. Raises HttpError."""
    first, _, lines = text.partition(b"\n")
    request_line = REQUEST_LINE.fullmatch(first.removesuffix(b"\r"))
    if request_line is None:
        raise HttpError(400, "the request line must consist of a method, a path and an HTTP version")
    verb, target, major, minor = request_line.groups()
    headers = merge_fields(_fields(lines))
    host = headers.get(b"host", b"")
    if absolute := ABSOLUTE.fullmatch(target):
        host, target = absolute[1], (absolute[2] or b"/") + (absolute[3] or b"")
    parsed, is_http10 = parse_headers(verb, target, host, headers), minor == b"0"
    if major != b"1":
        raise HttpError(505, "unsupported HTTP version: use HTTP/1, or HTTP/2 with its connection preface")
    if b"expect" in headers and not parsed.expects_continue:
        raise HttpError(417, "the only supported value of the Expect header is 100-continue")
    coding = headers.get(b"transfer-encoding")
    if coding is not None and is_http10:
        raise HttpError(400, "HTTP/1.0 does not allow Transfer-Encoding: send Content-Length")
    if coding is not None and coding.lower() != b"chunked":
        raise HttpError(501, "the only supported Transfer-Encoding is chunked")
    closes = b"close" in _options(headers, b"connection")
    ambiguous = coding is not None and parsed.length is not None  # 6.1: chunked wins, and the connection is closed
    keep_alive = not (is_http10 or closes or ambiguous)
    upgrade = _parse_upgrade(headers) if verb == b"GET" and not is_http10 else None
    return Request(parsed, headers.get(TIMEOUT), keep_alive, coding is not None, is_http10, upgrade)


def _options(headers: dict[bytes, bytes], name: bytes) -> list[bytes]:
    """Return the items of a header that is a list, in lowercase."""
    return [option.strip() for option in headers.get(name, b"").lower().split(b",")]


def _parse_upgrade(headers: dict[bytes, bytes]) -> Upgrade | None:
    """Return the WebSocket handshake in a request's headers, or None if there is none. Raises HttpError."""
    if b"upgrade" not in _options(headers, b"connection") or b"websocket" not in _options(headers, b"upgrade"):
        return None
    key = headers.get(b"sec-websocket-key")
    if not key or b"13" not in _options(headers, b"sec-websocket-version"):
        raise HttpError(400, "a WebSocket needs the headers Sec-WebSocket-Key and Sec-WebSocket-Version: 13")
    protocols = headers.get(b"sec-websocket-protocol", b"")
    cookie = TOKEN_COOKIE.search(headers.get(b"cookie", b""))
    token = cookie[1] if cookie else protocols.partition(b"Bearer,")[2].strip()
    return Upgrade(key, protocols.startswith(b"Bearer"), token.decode("latin-1"))


def _fields(lines: bytes) -> list[Field]:
    """Parse header lines into (lowercase name, value) pairs. Raises HttpError."""
    found = []
    for line in FOLD.sub(b" ", lines).split(b"\n") if lines else ():
        name, colon, value = line.removesuffix(b"\r").partition(b":")
        if not colon or not TOKEN.fullmatch(name) or CONTROL.search(value):
            raise HttpError(400, "malformed request header: expected a name, a colon and a value")
        found.append((name.lower(), value.strip(b" \t")))
    return found

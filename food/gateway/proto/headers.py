"""Request header parsing for both HTTP versions, and HTTP/2's rules for valid header fields."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from urllib.parse import unquote

Field = tuple[bytes, bytes]  # name, value

HEADER_BYTES_MAX = 64 * 1024
HEADER_TOO_LARGE = 431, f"the request headers exceed the limit of {HEADER_BYTES_MAX} bytes"
FIELD_BYTES = 32  # HTTP/2's overhead per field, on top of its name and value
HEADER_CACHE_SIZE, CACHED_BYTES_MAX = 1_000, 4096  # clients repeat their headers, so recent small ones are cached
LENGTH_DIGITS_MAX = 20  # `int` raises an error for thousands of digits
VERSIONS = ("/v3/", "/v3beta/", "/v3alpha/")

TOKEN = re.compile(rb"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
GRPC = re.compile(rb"application/grpc(?:[+;]|\Z)", re.I)
# RFC 9113, 8.2 and 8.3
HTTP2_NAME = re.compile(rb"[!-9;-@\[-~]+")
HTTP2_BAD_VALUE = re.compile(rb"[\0\r\n]|\A[ \t]|[ \t]\Z")
PSEUDO = (b":method", b":scheme", b":path", b":authority")
ONLY_HTTP1 = (b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade")


class HttpError(Exception):
    """An invalid HTTP request. The args are the HTTP status and a description."""


@dataclass(frozen=True, slots=True)
class RequestHeaders:
    """The parts of a request line and its headers that the gateway uses."""

    verb: str
    path: str
    query: str
    call: str  # the path without its version prefix, such as /v3/; "" if it has none
    host: str
    origin: str | None  # the header Origin, if given
    token: str  # the header `token` or `authorization`; "" if there is neither
    grpc: bool
    encoding: str  # compression of gRPC messages; "" if none
    length: int | None  # Content-Length, if given
    expects_continue: bool  # the client waits for "100 Continue" before it sends the body
    needs_leader: bool = False  # see connectivity.py


def merge_fields(fields: Sequence[Field]) -> dict[bytes, bytes]:
    """Return header values by name, joining repeated ones with commas (RFC 9110, 5.3).

    Of a repeated `token` or `authorization`, only the first is kept, as in etcd. A repeated `host` or pseudo-header
    raises HttpError.
    """
    found: dict[bytes, bytes] = {}
    for name, value in fields:
        if name not in found:
            found[name] = value
        elif name == b"host" or name in PSEUDO:
            raise HttpError(400, f"the request header {name.decode()} must not be repeated")
        elif name not in (b"token", b"authorization"):  # etcd uses the first of these
            found[name] += b"," + value
    return found


def parse_headers(verb: bytes, target: bytes, host: bytes, headers: dict[bytes, bytes]) -> RequestHeaders:
    """Build RequestHeaders from a request's method, target, host and header fields. Raises HttpError."""
    if not TOKEN.fullmatch(verb):
        raise HttpError(400, "the request's HTTP method contains invalid characters")
    if not target.startswith(b"/") and (verb, target) != (b"OPTIONS", b"*") and verb != b"CONNECT":
        raise HttpError(400, "the request path does not begin with /")
    path, _, query = target.decode("latin-1").partition("?")
    path = unquote(path)
    version = next((version for version in VERSIONS if path.startswith(version)), path)
    token = headers.get(b"token") or headers.get(b"authorization") or headers.get(b"grpc-metadata-token", b"")
    encoding = headers.get(b"grpc-encoding", b"").decode("latin-1")
    return RequestHeaders(
        verb=verb.decode(),
        path=path,
        query=query,
        call=path.removeprefix(version),
        host=host.decode("latin-1"),
        origin=headers[b"origin"].decode("latin-1") if b"origin" in headers else None,
        token=token.decode("latin-1"),
        grpc=verb == b"POST" and bool(GRPC.match(headers.get(b"content-type", b""))),
        encoding="" if encoding == "identity" else encoding,
        length=_length(headers[b"content-length"]) if b"content-length" in headers else None,
        expects_continue=headers.get(b"expect", b"").lower() == b"100-continue",
        needs_leader=(headers.get(b"hasleader") or headers.get(b"grpc-metadata-hasleader")) == b"true",
    )


def _length(given: bytes) -> int:
    """Parse Content-Length strictly. Raises HttpError.

    This prevents request smuggling: if a proxy and this server disagreed on where a body ends, one client's body could
    become another client's request.
    """
    length, *others = {one.strip(b" \t") for one in given.split(b",")}
    if others or not length.isdigit() or len(length) > LENGTH_DIGITS_MAX:
        raise HttpError(400, "Content-Length must be a single number")
    return int(length)


# --- HTTP/2 ---

_HEADER_CACHE: dict[tuple[Field, ...], RequestHeaders] = {}


def parse_http2_headers(fields: tuple[Field, ...]) -> RequestHeaders:
    """Validate and parse the header fields of an HTTP/2 request, with caching. Raises HttpError."""
    if parsed := _HEADER_CACHE.get(fields):
        return parsed
    size = _size(fields)
    pseudo = next((at for at, (name, _) in enumerate(fields) if name not in PSEUDO), len(fields))
    check_http2_fields(fields[pseudo:])
    if any(HTTP2_BAD_VALUE.search(value) for _, value in fields[:pseudo]):
        raise HttpError(400, "a request header contains an invalid character")
    headers = merge_fields(fields)
    verb, scheme, path, authority = (headers.get(name, b"") for name in PSEUDO)
    if not (authority and not scheme and not path if verb == b"CONNECT" else scheme and path):
        raise HttpError(400, "an HTTP/2 request must have the headers :method, :scheme and :path")
    parsed = parse_headers(verb, path, authority or headers.get(b"host", b""), headers)
    if size <= CACHED_BYTES_MAX:
        if len(_HEADER_CACHE) >= HEADER_CACHE_SIZE:
            _HEADER_CACHE.clear()
        _HEADER_CACHE[fields] = parsed
    return parsed


def check_http2_fields(fields: Sequence[Field]) -> None:
    """Validate regular HTTP/2 header fields or trailers, without pseudo-headers. Raises HttpError."""
    _size(fields)
    for name, value in fields:
        if not HTTP2_NAME.fullmatch(name) or HTTP2_BAD_VALUE.search(value):
            raise HttpError(400, "a request header contains an invalid character")
        if name in ONLY_HTTP1 or (name == b"te" and value.lower() != b"trailers"):
            raise HttpError(400, f"HTTP/2 does not allow the header {name.decode()}")


def _size(fields: Sequence[Field]) -> int:
    """Return the decoded size of header fields, and raise HttpError if it exceeds the limit.

    With HPACK, a few bytes on the wire can reference a long field many times.
    """
    size = sum(FIELD_BYTES + len(name) + len(value) for name, value in fields)
    if size > HEADER_BYTES_MAX:
        raise HttpError(*HEADER_TOO_LARGE)
    return size

"""What a request's headers mean, in either version of HTTP, and which headers HTTP/2 allows."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from urllib.parse import unquote

Field = tuple[bytes, bytes]  # name, value

HEADER_BYTES_MAX = 64 * 1024
FIELD_BYTES = 32  # that HTTP/2 counts for a field besides its name and value
HEADER_CACHE_SIZE, CACHED_BYTES_MAX = (
    1_000,
    4096,
)  # clients repeat their heads, so the latest small ones are not read again
LENGTH_DIGITS_MAX = 20  # `int` raises an error for thousands of them
VERSIONS = ("/v3/", "/v3beta/", "/v3alpha/")

TOKEN = re.compile(rb"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
GRPC = re.compile(rb"application/grpc(?:[+;]|\Z)", re.I)
# RFC 9113, 8.2 and 8.3
HTTP2_NAME = re.compile(rb"[!-9;-@\[-~]+")
HTTP2_BAD_VALUE = re.compile(rb"[\0\r\n]|\A[ \t]|[ \t]\Z")
PSEUDO = (b":method", b":scheme", b":path", b":authority")
ONLY_HTTP1 = (b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade")


class HttpError(Exception):
    """args: the status, and the cause in words."""


@dataclass(frozen=True, slots=True)
class RequestHeaders:
    verb: str
    path: str
    query: str
    call: str  # the path without /v3/; "" if it begins otherwise
    host: str
    has_origin: bool
    token: str  # the header `token` or `authorization`; "" if there is neither
    grpc: bool
    encoding: str  # of gRPC's compressed messages; "" if there are none
    length: int | None  # of the body, if it was announced
    expects_continue: bool  # the client sends the body only once it is told to
    needs_leader: bool = False  # see connectivity.py


def merge_fields(fields: Sequence[Field]) -> dict[bytes, bytes]:
    """By name. A repeated header is a list with commas (RFC 9110, 5.3). Raises HttpError."""
    found: dict[bytes, bytes] = {}
    for name, value in fields:
        if name not in found:
            found[name] = value
        elif name == b"host" or name in PSEUDO:
            raise HttpError(400, f"the header {name.decode()} is repeated")
        elif name not in (b"token", b"authorization"):  # of these, etcd takes the first
            found[name] += b"," + value
    return found


def parse_headers(verb: bytes, target: bytes, host: bytes, headers: dict[bytes, bytes]) -> RequestHeaders:
    """Raises HttpError."""
    if not TOKEN.fullmatch(verb):
        raise HttpError(400, "the method is not a word")
    if not target.startswith(b"/") and (verb, target) != (b"OPTIONS", b"*") and verb != b"CONNECT":
        raise HttpError(400, "the path does not begin with /")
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
        has_origin=b"origin" in headers,
        token=token.decode("latin-1"),
        grpc=verb == b"POST" and bool(GRPC.match(headers.get(b"content-type", b""))),
        encoding="" if encoding == "identity" else encoding,
        length=_length(headers[b"content-length"]) if b"content-length" in headers else None,
        expects_continue=headers.get(b"expect", b"").lower() == b"100-continue",
        needs_leader=(headers.get(b"hasleader") or headers.get(b"grpc-metadata-hasleader")) == b"true",
    )


def _length(given: bytes) -> int:
    """If a proxy and this server found different ends of a body, one client's body could be another's request."""
    length, *others = {one.strip(b" \t") for one in given.split(b",")}
    if others or not length.isdigit() or len(length) > LENGTH_DIGITS_MAX:
        raise HttpError(400, "Content-Length is not one number")
    return int(length)


# --- HTTP/2 ---

_KEPT: dict[tuple[Field, ...], RequestHeaders] = {}


def parse_http2_headers(fields: tuple[Field, ...]) -> RequestHeaders:
    """Raises HttpError."""
    if head := _KEPT.get(fields):
        return head
    size = _size(fields)
    pseudo = next((at for at, (name, _) in enumerate(fields) if name not in PSEUDO), len(fields))
    check_http2_fields(fields[pseudo:])
    if any(HTTP2_BAD_VALUE.search(value) for _, value in fields[:pseudo]):
        raise HttpError(400, "a header has a character that is not allowed")
    headers = merge_fields(fields)
    verb, scheme, path, authority = (headers.get(name, b"") for name in PSEUDO)
    if not (authority and not scheme and not path if verb == b"CONNECT" else scheme and path):
        raise HttpError(400, "a request needs :method, :scheme and :path")
    head = parse_headers(verb, path, authority or headers.get(b"host", b""), headers)
    if size <= CACHED_BYTES_MAX:
        if len(_KEPT) >= HEADER_CACHE_SIZE:
            _KEPT.clear()
        _KEPT[fields] = head
    return head


def check_http2_fields(fields: Sequence[Field]) -> None:
    """Those after the pseudo-headers, or trailers. Raises HttpError."""
    _size(fields)
    for name, value in fields:
        if not HTTP2_NAME.fullmatch(name) or HTTP2_BAD_VALUE.search(value):
            raise HttpError(400, "a header has a character that is not allowed")
        if name in ONLY_HTTP1 or (name == b"te" and value.lower() != b"trailers"):
            raise HttpError(400, f"HTTP/2 does not allow this header {name.decode()}")


def _size(fields: Sequence[Field]) -> int:
    """A few bytes on the wire can name a long field again and again. Raises HttpError."""
    size = sum(FIELD_BYTES + len(name) + len(value) for name, value in fields)
    if size > HEADER_BYTES_MAX:
        raise HttpError(431, f"the headers have at most {HEADER_BYTES_MAX} bytes")
    return size

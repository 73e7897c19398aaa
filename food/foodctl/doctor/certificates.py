"""When certificates expire. Python's ssl tells that only for authorities, and a node need not have openssl."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from datetime import UTC, datetime

UTC_TIME, VERSION = 0x17, 0xA0  # tags of DER


def ends(pem: bytes) -> list[float]:
    """For each certificate in a PEM file, in seconds since 1970. Raises ValueError."""
    found = re.findall(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----", pem)
    if not found:
        raise ValueError("it has none in PEM format")
    try:
        return [_end(base64.b64decode(text)) for text in found]
    except (IndexError, StopIteration, ValueError):
        raise ValueError("it is damaged") from None


def _end(der: bytes) -> float:
    """RFC 5280, 4.1: the signed part begins with version (optional), serial number, algorithm, issuer, validity."""
    signed = next(_items(next(_items(der))[1]))[1]
    fields = [content for tag, content in _items(signed) if tag != VERSION]
    tag, text = [*_items(fields[3])][1]
    century = (b"19" if text >= b"50" else b"20") if tag == UTC_TIME else b""
    return datetime.strptime((century + text).decode(), "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp()


def _items(der: bytes) -> Iterator[tuple[int, bytes]]:
    """The tag and the content of each element."""
    while der:
        start, size = 2, der[1]
        if size & 0x80:  # the rest says how many bytes the size has
            start += size & 0x7F
            size = int.from_bytes(der[2:start])
        if start + size > len(der):
            raise ValueError("cut off")
        yield der[0], der[start : start + size]
        der = der[start + size :]

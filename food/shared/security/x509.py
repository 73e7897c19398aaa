"""Parse certificates' validity periods and the serial numbers in revocation lists (RFC 5280).

Python's ssl module exposes the former only for CAs and the latter not at all, and a node may lack openssl.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from food.shared.security.pem import CERTIFICATE, LABELS, find_hidden_block

INTEGER, UTC_TIME, GENERALIZED_TIME, SEQUENCE, VERSION = 0x02, 0x17, 0x18, 0x30, 0xA0  # tags of DER
BARE_BASE64 = re.compile(rb"M[A-Za-z0-9+/\s]{40,}={0,2}")
DAY_S = 86_400
WARNING_S = 30 * DAY_S  # before a certificate expires


def certificates(pem: bytes) -> list[bytes]:
    """Return each certificate of a PEM file as DER. Raises ValueError."""
    try:
        return [base64.b64decode(text) for text in _blocks(pem, LABELS[CERTIFICATE])]
    except ValueError:
        raise ValueError("a certificate in the file is damaged") from None


def expiry_times(pem: bytes) -> list[float]:
    """Return the expiry of each certificate in a PEM file, in Unix time. Raise ValueError if it is invalid."""
    return [end for _, end in validity_periods(pem)]


def validity_periods(pem: bytes) -> list[tuple[float, float]]:
    """Return (not before, not after) in Unix time for each certificate in a PEM file, or raise ValueError."""
    found = certificates(pem)
    if not found:
        raise ValueError("the file has no certificate in PEM format")
    try:
        return [_validity(der) for der in found]
    except (IndexError, StopIteration, ValueError):
        raise ValueError("a certificate in the file is damaged") from None


def effective_expiry(parameter: str, found: Sequence[float], now: float) -> float:
    """Return the earliest relevant expiry time among those `found` in a parameter's certificate file.

    A chain needs all its certificates. In `etcd_ca`, expired CAs are ignored while a valid one remains.
    """
    valid = [end for end in found if end > now]
    return min(valid) if valid and parameter == "etcd_ca" else min(found)


def format_date(end: float) -> str:
    return datetime.fromtimestamp(end, UTC).strftime("%Y-%m-%d %H:%M UTC")


class Certificate(NamedTuple):
    """The fields that identify a certificate. The names and the key are DER."""

    serial: int
    issuer: bytes
    subject: bytes
    public_key: bytes


def parse_certificate(der: bytes) -> Certificate:
    """Parse the identifying fields of a DER certificate. Raise ValueError if it is malformed."""
    try:
        serial, _, issuer, _, subject, public_key, *_ = _fields(der)
    except (IndexError, StopIteration, ValueError):
        raise ValueError("a certificate is not valid DER: issue it again") from None
    return Certificate(int.from_bytes(serial, signed=True), issuer, subject, public_key)


def revoked_serials(data: bytes) -> frozenset[int]:
    """Return the serial numbers in certificate revocation lists. Raise ValueError if the data is invalid.

    The data is one list in DER or in bare base64, as cfssl prints it, or any number of lists in PEM.
    """
    if BARE_BASE64.fullmatch(data.strip()):
        data = b"-----BEGIN X509 CRL-----%b-----END X509 CRL-----" % data
    found = _blocks(data, b"X509 CRL")
    if not found and not data.startswith(bytes([SEQUENCE])):
        raise ValueError("the file has no revocation list in PEM or DER format: make one with openssl ca -gencrl")
    try:
        if not len(found) == data.count(b"BEGIN X509 CRL") == data.count(b"END X509 CRL"):
            raise ValueError("a certificate or revocation list is truncated: a DER field is incomplete")
        if found and find_hidden_block(data, "X509 CRL") is not None:
            raise ValueError("the revocation list mixes PEM with other data")
        lists = [base64.b64decode(text) for text in found] or [data]
        return frozenset(number for der in lists for number in _revoked(der))
    except (IndexError, StopIteration, ValueError):
        raise ValueError("the file is damaged, or is not a certificate revocation list") from None


def _blocks(pem: bytes, label: bytes) -> list[bytes]:
    return re.findall(rb"-----BEGIN %b-----([^-]*)-----END %b-----" % (label, label), pem)


def _revoked(der: bytes) -> list[int]:
    """Return the serial numbers in one DER revocation list.

    Its fields (RFC 5280, 5.1) are version (optional), algorithm, issuer and this update, followed by the optional
    next update, entries and extensions.
    """
    ((_, whole),) = _items(der)  # a second list behind it must not go unnoticed
    fields = [field for field in _items(next(_items(whole))[1]) if field[0] != INTEGER]
    if fields[2][0] not in (UTC_TIME, GENERALIZED_TIME):
        raise ValueError("the file's content is not a certificate revocation list")
    entries = [entry for tag, content in fields[3:] if tag == SEQUENCE for _, entry in _items(content)]
    return [int.from_bytes(next(_items(entry))[1], signed=True) for entry in entries]


def _fields(der: bytes) -> list[bytes]:
    """Return the signed fields of a DER certificate, without the optional version.

    They begin with serial number, algorithm, issuer and validity (RFC 5280, 4.1).
    """
    signed = next(_items(next(_items(der))[1]))[1]
    return [content for tag, content in _items(signed) if tag != VERSION]


def _validity(der: bytes) -> tuple[float, float]:
    begin, end = _items(_fields(der)[3])
    return _time(*begin), _time(*end)


def _time(tag: int, text: bytes) -> float:
    century = (b"19" if text >= b"50" else b"20") if tag == UTC_TIME else b""
    return datetime.strptime((century + text).decode(), "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp()


def _items(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield (tag, content) for each consecutive DER element."""
    at = 0
    while at < len(der):
        start, size = at + 2, der[at + 1]
        if size & 0x80:  # long form: the low bits give the size of the length field
            start += size & 0x7F
            size = int.from_bytes(der[at + 2 : start])
        if start + size > len(der):
            raise ValueError("a certificate or revocation list is truncated: a DER field is incomplete")
        yield der[at], der[start : start + size]
        at = start + size

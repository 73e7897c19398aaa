"""Read the few fields that food needs from certificates and revocation lists (RFC 5280).

Python's ssl module exposes validity periods only for CAs, and revoked serial numbers not at all. The library
cryptography refuses files that OpenSSL accepts, such as those with a name in Latin-1 or from an older Java. So this
reads DER itself, and decodes no other field. OpenSSL alone verifies signatures.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from food.shared.security.pem import CERTIFICATE, REVOCATION_LIST, parse_pem

BARE_BASE64 = re.compile(rb"M[A-Za-z0-9+/\s]{40,}={0,2}")
QUOTING = re.compile(rb"(?m)^[^-\r\n\0]+(?=-----BEGIN)|[^\w\s\0+/=-]")  # text before a block, or signs that PEM lacks
VERSION_TAG, EXTENSIONS_TAG = b"\xa0", b"\xa3"  # of a certificate's optional fields
SEQUENCE_TAG, INTEGER_TAG, UTC_TIME_TAG, DNS_NAME_TAG, ADDRESS_TAG = b"\x30", b"\x02", b"\x17", b"\x82", b"\x87"
ALTERNATIVE_NAMES_OID = b"\x06\x03\x55\x1d\x11"
# The tags of a revocation list's fields: version, algorithm, issuer, two times, entries and extensions.
LIST_TAGS = re.compile(rb"\x02?\x30\x30[\x17\x18]{1,2}(?P<entries>\x30)?\xa0?")
TIME = re.compile(r"(\d{12})(\d\d)?(?:\.\d+)?(Z|[+-]\d{4})")  # with the century; OpenSSL needs no seconds
INVALID_CERTIFICATE = "a certificate is damaged, or is not X.509 as in RFC 5280: replace it"
DAY_S = 86_400
WARNING_S = 30 * DAY_S  # before a certificate expires


def certificates(pem: bytes) -> list[bytes]:
    """Return each certificate of a PEM file as DER. Raises ValueError."""
    # In a TRUSTED CERTIFICATE, OpenSSL appends its trust settings to the certificate.
    return [_split_der(der)[0] if label.startswith(b"TRUSTED") else der for label, der in parse_pem(pem, CERTIFICATE)]


def expiry_times(pem: bytes) -> list[float]:
    """Return the expiry of each certificate in a PEM file, in Unix time. Raise ValueError if it is invalid."""
    return [end for _, end in validity_periods(pem)]


def validity_periods(pem: bytes) -> list[tuple[float, float]]:
    """Return (not before, not after) in Unix time for each certificate in a PEM file, or raise ValueError."""
    return [validity_period(der) for der in certificates(pem)]


def validity_period(der: bytes) -> tuple[float, float]:
    """Return a certificate's (not before, not after) in Unix time, or raise ValueError."""
    try:
        begin, end = map(_unix_time, _children(_certificate_fields(der)[3]))
    except ValueError:
        raise ValueError(INVALID_CERTIFICATE) from None
    return begin, end


def _unix_time(element: bytes) -> float:
    text = _content(element).decode()
    if element.startswith(UTC_TIME_TAG):
        text = ("20" if text < "50" else "19") + text
    if not (parts := TIME.fullmatch(text)):
        raise ValueError(INVALID_CERTIFICATE)
    return datetime.fromisoformat(f"{parts[1][:8]}T{parts[1][8:]}{parts[2] or '00'}{parts[3]}").timestamp()


def renewal_time(begin: float, end: float) -> float:
    """Return when the warnings of an expiry start. A short-lived certificate must not cause one for its whole life."""
    return end - min(WARNING_S, (end - begin) / 4)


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
    """Return the identifying fields of a DER certificate. Raise ValueError if it is malformed."""
    serial, _, issuer, _, subject, public_key, *_ = _certificate_fields(der)
    return Certificate(_integer(serial), issuer, subject, public_key)


def alternative_names(der: bytes) -> tuple[list[str], list[bytes]]:
    """Return the DNS names and the packed IP addresses that a certificate is for. Raise ValueError if malformed."""
    names: list[bytes] = []
    for field in _certificate_fields(der):
        for extension in _children(_content(field)) if field.startswith(EXTENSIONS_TAG) else ():
            kind, *_, value = _children(extension)
            if kind == ALTERNATIVE_NAMES_OID:
                names += _children(_content(value))
    hosts = [_content(name).decode(errors="replace") for name in names if name.startswith(DNS_NAME_TAG)]
    return hosts, [_content(name) for name in names if name.startswith(ADDRESS_TAG)]


def _certificate_fields(der: bytes) -> list[bytes]:
    """Return the serial number, algorithm, issuer, validity, subject, key, and any optional fields after them."""
    fields = [field for field in _signed_fields(der) if not field.startswith(VERSION_TAG)]
    if not _tags(fields).startswith(INTEGER_TAG + 5 * SEQUENCE_TAG):
        raise ValueError(INVALID_CERTIFICATE)
    return fields


def _signed_fields(der: bytes) -> list[bytes]:
    """Return the fields that the signature of a certificate or revocation list covers. Raise ValueError."""
    if _tags(_split_der(der)) != SEQUENCE_TAG or len(parts := _children(der)) != 3:
        raise ValueError(INVALID_CERTIFICATE)
    return _children(parts[0])


def _split_der(der: bytes) -> list[bytes]:
    """Split consecutive DER elements. Raise ValueError if the last one is cut off."""
    elements, begin = [], 0
    while begin < len(der):
        content_at = begin + _header_bytes(der[begin : begin + 2])
        end = content_at + int.from_bytes(der[begin + 2 : content_at] or der[begin + 1 : begin + 2])
        if end > len(der):
            raise ValueError(INVALID_CERTIFICATE)
        elements.append(der[begin:end])
        begin = end
    return elements


def _children(element: bytes) -> list[bytes]:
    return _split_der(_content(element))


def _tags(elements: list[bytes]) -> bytes:
    return bytes(element[0] for element in elements)


def _integer(element: bytes) -> int:
    if not element.startswith(INTEGER_TAG):
        raise ValueError(INVALID_CERTIFICATE)
    return int.from_bytes(_content(element), signed=True)


def _content(element: bytes) -> bytes:
    return element[_header_bytes(element) :]


def _header_bytes(element: bytes) -> int:
    """Return the size of a DER element's tag and length. A first length byte of 0x80 + N announces N more."""
    return 2 + max(0, int.from_bytes(element[1:2]) - 0x80)


def revoked_serials(data: bytes) -> frozenset[int]:
    """Return the serial numbers in certificate revocation lists. Raise ValueError if the data is invalid.

    The data is one list in DER or in bare base64, as cfssl prints it, or any number of lists in PEM.
    """
    if BARE_BASE64.fullmatch(data.strip()):
        data = b"-----BEGIN X509 CRL-----%b-----END X509 CRL-----" % data
    lists = [data]
    if b"BEGIN X509 CRL" in data:
        # A list counts even if it is commented out or quoted, because skipping it would admit revoked clients.
        lists = [der for _, der in parse_pem(QUOTING.sub(b"", data), REVOCATION_LIST)]
    try:
        return frozenset(_integer(_children(entry)[0]) for der in lists for entry in _entries(der))
    except (IndexError, ValueError):
        raise ValueError(
            "the file is damaged, or is not a certificate revocation list in PEM or DER format:"
            " make one with openssl ca -gencrl"
        ) from None


def _entries(der: bytes) -> list[bytes]:
    """Return a revocation list's entries. Anything else is a ValueError, or it would pass for an empty list."""
    fields = _signed_fields(der)
    if not (tags := LIST_TAGS.fullmatch(_tags(fields))):
        raise ValueError(INVALID_CERTIFICATE)
    return _children(fields[tags.start("entries")]) if tags["entries"] else []

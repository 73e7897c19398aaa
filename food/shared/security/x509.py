"""Read certificates and revocation lists, whose dates and entries the library cryptography decodes.

Python's ssl module exposes validity periods only for CAs, and revoked serial numbers not at all. The library costs
11 MiB and 60 ms, so only the functions that need it import it.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from food.shared.security.pem import CERTIFICATE, REVOCATION_LIST, parse_pem

if TYPE_CHECKING:
    from cryptography import x509

BARE_BASE64 = re.compile(rb"M[A-Za-z0-9+/\s]{40,}={0,2}")
QUOTING = re.compile(rb"(?m)^[^-\r\n\0]+(?=-----BEGIN)|[^\w\s\0+/=-]")  # text before a block, or signs that PEM lacks
VERSION_TAG = b"\xa0"  # of a certificate's first field, which is optional
SEQUENCE_TAG, PRINTABLE_STRING_TAG, TELETEX_STRING_TAG = b"\x30", b"\x13", b"\x14"
ISSUER, SUBJECT = 1, 3  # their positions among the signed fields that are sequences
INVALID_CERTIFICATE = "a certificate is damaged, or is not X.509 as in RFC 5280: replace it"
DAY_S = 86_400
WARNING_S = 30 * DAY_S  # before a certificate expires


def certificates(pem: bytes) -> list[bytes]:
    """Return each certificate of a PEM file as DER. Raises ValueError."""
    # In a TRUSTED CERTIFICATE, OpenSSL appends its trust settings, which cryptography refuses.
    return [_split_der(der)[0] if label.startswith(b"TRUSTED") else der for label, der in parse_pem(pem, CERTIFICATE)]


def expiry_times(pem: bytes) -> list[float]:
    """Return the expiry of each certificate in a PEM file, in Unix time. Raise ValueError if it is invalid."""
    return [end for _, end in validity_periods(pem)]


def validity_periods(pem: bytes) -> list[tuple[float, float]]:
    """Return (not before, not after) in Unix time for each certificate in a PEM file, or raise ValueError."""
    from cryptography import x509

    found = certificates(pem)
    try:
        # The library warns about deviations from RFC 5280 that OpenSSL accepts, such as some roots' serial number 0.
        with warnings.catch_warnings(action="ignore"):
            loaded = [x509.load_der_x509_certificate(_relax_names(der, ISSUER, SUBJECT)) for der in found]
    except (IndexError, ValueError, x509.InvalidVersion) as error:
        raise ValueError(f"{INVALID_CERTIFICATE} ({error})") from None
    return [(_unix_time(one, "not_valid_before"), _unix_time(one, "not_valid_after")) for one in loaded]


def _unix_time(certificate: x509.Certificate, field: str) -> float:
    # cryptography 42 has added the fields with a time zone, and deprecated the others.
    time: datetime = getattr(certificate, f"{field}_utc", None) or getattr(certificate, field)
    return time.replace(tzinfo=UTC).timestamp()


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
    """Return the identifying fields of a DER certificate. Raise ValueError if it is malformed.

    The fields are only compared, so they stay undecoded. cryptography would refuse names and keys that OpenSSL issues
    and accepts, such as a name in Latin-1, and so lock out their clients.
    """
    try:
        signed = _split_der(_content(der))[0]
        fields = [field for field in _split_der(_content(signed)) if not field.startswith(VERSION_TAG)]
        serial, _, issuer, _, subject, public_key, *_ = fields  # RFC 5280, 4.1
    except (IndexError, ValueError):
        raise ValueError(INVALID_CERTIFICATE) from None
    return Certificate(int.from_bytes(_content(serial), signed=True), issuer, subject, public_key)


def _relax_names(der: bytes, *positions: int) -> bytes:
    """Return a certificate or revocation list in which these names have the string type that allows any byte.

    cryptography refuses a PrintableString with `*`, `&`, `_` or `@`, which OpenSSL accepts and some authorities issue.
    The signature no longer matches, so use the result only to read other fields.
    """
    signed = _split_der(_content(der))[0]
    sequences = [field for field in _split_der(_content(signed)) if field.startswith(SEQUENCE_TAG)]
    for position in positions:
        for part in _split_der(_content(sequences[position])):
            for attribute in _split_der(_content(part)):
                kind, value = _split_der(_content(attribute))
                if value.startswith(PRINTABLE_STRING_TAG):
                    der = der.replace(kind + value, kind + TELETEX_STRING_TAG + value[1:])
    return der


def _split_der(der: bytes) -> list[bytes]:
    """Split consecutive DER elements. Raise ValueError if the last one is cut off."""
    elements = []
    while der:
        start = _header_bytes(der)
        end = start + int.from_bytes(der[2:start] or der[1:2])
        if end > len(der):
            raise ValueError(INVALID_CERTIFICATE)
        elements.append(der[:end])
        der = der[end:]
    return elements


def _content(element: bytes) -> bytes:
    return element[_header_bytes(element) :]


def _header_bytes(element: bytes) -> int:
    """Return the size of a DER element's tag and length. A first length byte of 0x80 + N announces N more."""
    return 2 + max(0, int.from_bytes(element[1:2]) - 0x80)


def revoked_serials(data: bytes) -> frozenset[int]:
    """Return the serial numbers in certificate revocation lists. Raise ValueError if the data is invalid.

    The data is one list in DER or in bare base64, as cfssl prints it, or any number of lists in PEM.
    """
    from cryptography import x509

    if BARE_BASE64.fullmatch(data.strip()):
        data = b"-----BEGIN X509 CRL-----%b-----END X509 CRL-----" % data
    lists = [data]
    if b"BEGIN X509 CRL" in data:
        # A list counts even if it is commented out or quoted, because skipping it would admit revoked clients.
        lists = [der for _, der in parse_pem(QUOTING.sub(b"", data), REVOCATION_LIST)]
    try:
        loaded = [x509.load_der_x509_crl(_relax_names(der, ISSUER)) for der in lists]
        return frozenset(entry.serial_number for one in loaded for entry in one)
    except (IndexError, ValueError, x509.InvalidVersion):
        raise ValueError(
            "the file is damaged, or is not a certificate revocation list in PEM or DER format:"
            " make one with openssl ca -gencrl"
        ) from None

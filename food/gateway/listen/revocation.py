"""Decide whether a client that has passed the TLS handshake is still trusted, by etcd_crl and etcd_ca.

Invariant: no connection stays open whose chain has a certificate in the last good etcd_crl, or has none in the last
good etcd_ca. That is checked after each handshake, which may have begun with older files, and after each load.

As in etcd, only the list's serial numbers count, and its dates and signature do not. OpenSSL's own check would refuse
every client once the list is out of date, and could not end the connections that a revoked certificate already has.
"""

from __future__ import annotations

import hashlib
import ssl
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from food.gateway.listen.certificate_warnings import CertificateWarnings
from food.shared.files.text_file import read_bytes
from food.shared.security import x509
from food.shared.security.pem import FILE_BYTES_MAX

CHAINS_MAX = 10_000
_parsed = lru_cache(1)(x509.revoked_serials)  # the file is reread often and rarely changes


def read_crl(path: str) -> frozenset[int]:
    """Return the revoked serial numbers in a CRL file. Raises OSError, naming the file and the problem."""
    try:
        return _parsed(read_bytes(path, FILE_BYTES_MAX)[0])
    except ValueError as error:
        raise OSError(f"etcd_crl {path} cannot be used: {error}") from None


class Chain(NamedTuple):
    """A summary of a client's certificate chain, kept to recheck its connection when the CRL or CA file changes."""

    serials: tuple[int, ...]  # of all certificates that were sent or used for verification, except roots
    anchors: frozenset[bytes]  # `_identity` of each certificate on the verified path: etcd_ca must have one of them
    issuers: frozenset[bytes]  # names of the authorities above these, which etcd_ca may have
    period: tuple[float, float]  # in which the client's own certificate is valid


class ClientTrust:
    """The revoked serial numbers and trusted CAs for client certificates, as last loaded successfully."""

    def __init__(self) -> None:
        self.revoked_serials: frozenset[int] = frozenset()
        self.warnings = CertificateWarnings()
        self._anchors: frozenset[bytes] = frozenset()
        self._intermediates: dict[bytes, list[x509.Certificate]] = {}  # those in etcd_ca, by subject
        self._chains: dict[bytes, Chain] = {}  # by the client's certificate, the least recently verified first

    def set_authorities(self, authorities: Sequence[x509.Certificate]) -> None:
        self._anchors = frozenset(map(_identity, authorities))
        self._intermediates = {}
        for one in _without_roots(authorities):
            self._intermediates.setdefault(one.subject, []).append(one)

    def chain_of(self, tls: ssl.SSLObject) -> Chain:
        """Return a summary of the certificate chain of a client that has finished its TLS handshake.

        A resumed TLS 1.2 session has no verified chain, so it gets the one cached at its certificate's last full
        handshake. Raises ValueError if none is cached.
        """
        key = hashlib.sha256(tls.getpeercert(binary_form=True) or b"").digest()
        if not tls.session_reused:
            self._chains.pop(key, None)
            self._chains[key] = _read_chain(tls)
            if len(self._chains) > CHAINS_MAX:
                del self._chains[next(iter(self._chains))]
        if key not in self._chains:
            raise ValueError("the client resumed an unknown TLS session: it must reconnect")
        return self._chains[key]

    def is_anchored(self, chain: Chain) -> bool:
        return not self._anchors.isdisjoint(chain.anchors)

    def find_revoked(self, chain: Chain) -> int | None:
        """Return a revoked serial number from a client's certificate chain, or None if nothing is revoked.

        Intermediate CAs in etcd_ca that are above the chain are checked too.
        """
        serials, names = [*chain.serials], [*chain.issuers]
        for name in names:  # the list grows during the loop
            for authority in self._intermediates.get(name, ()):
                serials.append(authority.serial)
                if authority.issuer not in names:
                    names.append(authority.issuer)
        return next((serial for serial in serials if serial in self.revoked_serials), None)


def _read_chain(tls: ssl.SSLObject) -> Chain:
    # OpenSSL's path ends at the first authority in etcd_ca. Like etcd, also check what the client has sent beyond that.
    verified = _peer_certificates(tls, "get_verified_chain")
    beyond = [one for one in _peer_certificates(tls, "get_unverified_chain") if one not in verified]
    return Chain(
        serials=tuple(one.serial for one in (verified[0], *_without_roots(verified[1:] + beyond))),
        anchors=frozenset(map(_identity, verified)),
        issuers=frozenset(one.issuer for one in (verified[-1], *beyond)),
        period=x509.validity_period(tls.getpeercert(binary_form=True) or b""),
    )


def _peer_certificates(tls: Any, method: str) -> list[x509.Certificate]:
    if hasattr(tls, method):  # public from Python 3.13 on
        found = getattr(tls, method)()
    else:
        found = [ssl.PEM_cert_to_DER_cert(one.public_bytes()) for one in getattr(tls._sslobj, method)()]
    return [x509.parse_certificate(der) for der in found]


def _without_roots(certificates: Iterable[x509.Certificate]) -> list[x509.Certificate]:
    """Return the certificates that are not self-issued (root CAs).

    Roots are exempt from the revocation check, because a root may share its serial number with a certificate that it
    has revoked.
    """
    return [one for one in certificates if one.issuer != one.subject]


def _identity(certificate: x509.Certificate) -> bytes:
    """Return a digest of the subject and the key, which stay the same when an authority's certificate is renewed."""
    return hashlib.sha256(certificate.subject + certificate.public_key).digest()

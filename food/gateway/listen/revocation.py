"""etcd_crl: the certificates that were withdrawn.

As in etcd, only serial numbers count, and the list's dates and signature do not. OpenSSL's own check would refuse every
client once the list is out of date, and could not end the connections that a withdrawn certificate already has.
"""

from __future__ import annotations

import ssl
from functools import lru_cache
from itertools import islice
from typing import Any

from food.shared import x509
from food.shared.pem import FILE_BYTES_MAX
from food.shared.text_file import read_bytes

CHAINS_MAX = 10_000
_parsed = lru_cache(1)(x509.revoked_serials)  # the file is read again and again, and seldom changes


def read_crl(path: str) -> frozenset[int]:
    """Raises OSError, which names the file and its fault."""
    try:
        return _parsed(read_bytes(path, FILE_BYTES_MAX)[0])
    except ValueError as error:
        raise OSError(f"etcd_crl {path} cannot be used: {error}") from None


class Revocations:
    def __init__(self) -> None:
        self.serials: frozenset[int] = frozenset()
        self._chains: dict[bytes, tuple[int, ...]] = {}  # by the client's certificate

    def chain_of(self, tls: ssl.SSLObject) -> tuple[int, ...]:
        """The serial numbers of a client's certificate and of the authorities between it and the root; empty if they
        are not known. A session of TLS 1.2 may be resumed, and then has only the client's own certificate."""
        own = tls.getpeercert(binary_form=True) or b""
        if not tls.session_reused:
            if len(self._chains) >= CHAINS_MAX:
                del self._chains[next(iter(self._chains))]
            self._chains[own] = tuple(map(x509.serial, [own, *_authorities(tls)]))
        return self._chains.get(own, ())

    def withdrawn(self, chain: tuple[int, ...]) -> int | None:
        return next((serial for serial in chain if serial in self.serials), None)


def _authorities(tls: ssl.SSLObject) -> list[bytes]:
    """Without a root, whose number may be that of another certificate on its own list.

    OpenSSL stops at the first authority that is in etcd_ca. One above it may be there, too, and be withdrawn.
    """
    chain = _verified_chain(tls)
    for certificate in islice(chain, len(chain) - 1, None):  # it grows meanwhile
        issuer, _ = x509.issuer_and_subject(certificate)
        chain.extend([one for one in _by_subject(tls.context).get(issuer, ()) if one not in chain])
    return [one for one in chain[1:] if len({*x509.issuer_and_subject(one)}) > 1]


@lru_cache(1)
def _by_subject(context: ssl.SSLContext) -> dict[bytes, list[bytes]]:
    found: dict[bytes, list[bytes]] = {}
    for certificate in context.get_ca_certs(binary_form=True):
        found.setdefault(x509.issuer_and_subject(certificate)[1], []).append(certificate)
    return found


def _verified_chain(tls: Any) -> list[bytes]:
    if hasattr(tls, "get_verified_chain"):  # public from Python 3.13 on
        return list(tls.get_verified_chain())
    return [ssl.PEM_cert_to_DER_cert(one.public_bytes()) for one in tls._sslobj.get_verified_chain()]

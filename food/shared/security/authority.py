"""Derive a cluster's certificate authority (CA) from its secret, and issue certificates for nodes and users.

Every node derives the same CA, so nothing is stored or copied. ECDSA signatures are random, so the CA's certificate has
other bytes each time. Its name, key and key identifier stay the same, and clients check only those.

Invariant: no certificate from here stops a client by its dates, whatever the clocks say. A user's certificate ends
when the daemon no longer knows its public key.

The library cryptography costs 11 MiB and 60 ms, so only the functions that need it import it.

Stored format: the CA's key and name, and the hash of a public key, on which issued credentials depend.
"""

from __future__ import annotations

import hashlib
import ipaddress
import re
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from food.shared.security.encryption_keys import derive_authority_seed
from food.shared.security.x509 import parse_certificate

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
NOT_BEFORE = datetime(1970, 1, 1, tzinfo=UTC)  # where a clock without a battery starts; rustls refuses earlier dates
NOT_AFTER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # RFC 5280's value for "never expires"
COMMON_NAME_BYTES_MAX = 64
# Each secret gives another name, so that one file can hold the CAs of several clusters.
AUTHORITY_NAME = re.compile(r"food cluster CA [0-9a-f]{16}")


class Issued:
    """A private key and its certificate, both as PEM. Not a tuple or a dataclass, which would print the key."""

    __slots__ = ("certificate", "key", "public_key_hash")

    def __init__(self, key: bytes, certificate: bytes, public_key_hash: bytes) -> None:
        self.key = key
        self.certificate = certificate
        self.public_key_hash = public_key_hash


class Authority:
    """The CA of one Pacemaker resource."""

    def __init__(self, secret: bytes, resource: str) -> None:
        self._set_key(derive_authority_seed(secret, resource))

    @classmethod
    def from_seed(cls, seed: bytes) -> Authority:
        """Return the CA for a caller that has kept only the result of `derive_authority_seed`."""
        authority = cls.__new__(cls)
        authority._set_key(seed)
        return authority

    def _set_key(self, seed: bytes) -> None:
        from cryptography import x509
        from cryptography.hazmat.primitives.asymmetric import ec

        self._key = ec.derive_private_key(int.from_bytes(seed) % (P256_ORDER - 1) + 1, ec.SECP256R1())
        identifier = x509.SubjectKeyIdentifier.from_public_key(self._key.public_key()).digest
        self.name = f"food cluster CA {identifier[:8].hex()}"

    def pem(self) -> bytes:
        """Return the CA's own certificate."""
        from cryptography.hazmat.primitives.serialization import Encoding

        return self._sign(self.name, self._key.public_key(), [], is_ca=True).public_bytes(Encoding.PEM)

    def issue_node(self, hosts: Iterable[str]) -> Issued:
        """Make a server's key and certificate for these host names and IP addresses. It is no login.

        Raise ValueError for a name that a certificate cannot hold.
        """
        from cryptography import x509

        names = x509.SubjectAlternativeName(dict.fromkeys(map(_alternative_name, hosts)))
        return self._issue("food node", [x509.ExtendedKeyUsage([x509.oid.ExtendedKeyUsageOID.SERVER_AUTH]), names])

    def issue_user(self, user: str) -> Issued:
        """Make a client's key and certificate, which cannot pose as a server. The name in it is only for people."""
        from cryptography import x509

        name = f"food user {user}".encode()[:COMMON_NAME_BYTES_MAX].decode(errors="ignore")
        return self._issue(name, [x509.ExtendedKeyUsage([x509.oid.ExtendedKeyUsageOID.CLIENT_AUTH])])

    def _issue(self, name: str, extensions: list[x509.ExtensionType]) -> Issued:
        from cryptography.hazmat.primitives.asymmetric import ec
        from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

        key = ec.generate_private_key(ec.SECP256R1())
        certificate = self._sign(name, key.public_key(), extensions, is_ca=False)
        return Issued(
            key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
            certificate.public_bytes(Encoding.PEM),
            public_key_hash(certificate.public_bytes(Encoding.DER)),
        )

    def _sign(
        self, name: str, public_key: ec.EllipticCurvePublicKey, extensions: list[x509.ExtensionType], *, is_ca: bool
    ) -> x509.Certificate:
        from cryptography import x509
        from cryptography.hazmat.primitives.hashes import SHA256

        issuer, subject = (x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, one)]) for one in (self.name, name))
        builder = x509.CertificateBuilder(
            issuer, subject, public_key, x509.random_serial_number(), NOT_BEFORE, NOT_AFTER
        )
        usage = x509.KeyUsage(
            digital_signature=not is_ca,
            key_cert_sign=is_ca,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            crl_sign=False,
            encipher_only=False,
            decipher_only=False,
        )
        builder = builder.add_extension(usage, critical=True)
        builder = builder.add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        # Python's strict verification needs both key identifiers. The authority's must not name the CA's serial
        # number, which differs from node to node.
        identifiers = [
            x509.SubjectKeyIdentifier.from_public_key(public_key),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()),
        ]
        for extension in identifiers + extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(self._key, SHA256())


def public_key_hash(certificate_der: bytes) -> bytes:
    """Return the SHA-256 of a certificate's SubjectPublicKeyInfo. Raise ValueError if the certificate is invalid."""
    return hashlib.sha256(parse_certificate(certificate_der).public_key).digest()


def _alternative_name(host: str) -> x509.GeneralName:
    from cryptography import x509

    try:
        return x509.IPAddress(ipaddress.ip_address(host.partition("%")[0]))  # a certificate holds no IPv6 zone
    except ValueError:
        pass
    try:
        return x509.DNSName(host.encode("idna").decode())
    except UnicodeError:
        raise ValueError(f"{host!r} is neither a host name nor an IP address") from None

"""Load the etcd port's certificates, both in the running gateway and for the agent's validate-all."""

from __future__ import annotations

import errno
import os
import pwd
import ssl
from collections.abc import Iterator
from contextlib import contextmanager

from food.shared.files.memory_file import open_memory_file, path_of
from food.shared.files.text_file import UnreadableFile
from food.shared.security import x509
from food.shared.security.pem import CERTIFICATE, PRIVATE_KEY, read_pem

MISMATCH = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")  # OpenSSL's reasons
TLS12_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"  # with forward secrecy, and authenticated


class ServerContext(ssl.SSLContext):
    authorities: list[x509.Certificate]  # all of etcd_ca; get_ca_certs() omits those without the CA flag
    certificate: bytes  # the node's own, as DER


def context(cert: str, key: str, ca: str, tls12: bool = False) -> ServerContext:
    """Build the server's context for mutual TLS. Raises OSError, naming the file and the problem."""
    cert_pem = _read("etcd_cert", cert, CERTIFICATE)
    key_pem = _read("etcd_key", key, PRIVATE_KEY)
    ca_pem = _read("etcd_ca", ca, CERTIFICATE)
    found = ServerContext(ssl.PROTOCOL_TLS_SERVER)
    # A resumed session skips certificate verification, so session tickets are disabled. TLS 1.2 can resume without
    # tickets, but only within this context, which is replaced whenever the files are reloaded.
    found.minimum_version = ssl.TLSVersion.TLSv1_2 if tls12 else ssl.TLSVersion.TLSv1_3
    found.set_ciphers(TLS12_CIPHERS)
    found.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION  # a connection keeps its initial certificate
    found.num_tickets = 0
    found.verify_mode = ssl.CERT_REQUIRED
    found.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in Go, an authority is trusted without its root
    # The first one that the client supports is used. A proxy that offers both may carry gRPC, which needs h2.
    found.set_alpn_protocols(["h2", "http/1.1"])
    try:
        with _memory_file(cert_pem + key_pem) as path:
            found.load_cert_chain(path, password="")  # without a password, OpenSSL would prompt on the terminal
    except OSError as error:  # includes SSLError
        if getattr(error, "reason", "") in MISMATCH:
            text = f"etcd_key {key} cannot be used: it is not the key of the first certificate in {cert}"
            raise OSError(text) from None
        text = f"etcd_cert {cert} or etcd_key {key} cannot be used: {error}; expected X.509 certificates and their key"
        raise OSError(text) from None
    found.certificate = x509.certificates(cert_pem)[0]
    try:
        found.authorities = [x509.parse_certificate(der) for der in x509.certificates(ca_pem)]
        with _memory_file(ca_pem) as path:
            found.load_verify_locations(path)
    except (OSError, ValueError) as error:
        raise OSError(f"etcd_ca {ca} cannot be used: {error}") from None
    return found


def expiries(cert: str, ca: str, now: float) -> dict[str, tuple[int, int]]:
    """Return (renewal time, expiry time) as Unix timestamps for the files `cert` and `ca`.

    The keys are "etcd_cert" and "etcd_ca". The renewal time is when warnings should start. Raises OSError, naming the
    file and the problem.
    """
    found = {}
    for name, path in (("etcd_cert", cert), ("etcd_ca", ca)):
        try:
            begins = {end: begin for begin, end in x509.validity_periods(read_pem(path, CERTIFICATE))}
        except ValueError as error:
            raise OSError(f"the expiry of {name} {path} cannot be read: {error}") from None
        end = x509.effective_expiry(name, [*begins], now)
        found[name] = int(x509.renewal_time(begins[end], end)), int(end)
    return found


@contextmanager
def _memory_file(content: bytes) -> Iterator[str]:
    """Yield a path to this content, which never reaches a disk. Python loads a certificate and key only by path."""
    with open_memory_file(content) as file:
        yield path_of(file)


def _read(name: str, path: str, kind: str) -> bytes:
    """Read the PEM blocks of type `kind` from `path`, and return them in canonical form.

    Raises OSError, naming the resource parameter `name`, the file and the problem.
    """
    try:
        return read_pem(path, kind)
    except UnreadableFile as error:
        remedy = ""
        if error.errno == errno.EACCES:
            user = pwd.getpwuid(os.geteuid()).pw_name
            remedy = f"; user {user} must be able to read it and enter its directory: chown {user} {path}"
        raise OSError(f"{name} {path} cannot be used: {error}{remedy}") from None

"""Tests of the CA that a cluster derives from its secret, by TLS handshakes in memory."""

import contextlib
import ssl
from hashlib import sha256

import pytest
from cryptography.hazmat.primitives import serialization

from food.shared.security.authority import AUTHORITY_NAME, Authority, public_key_hash

SECRET = bytes(range(64))
HOSTS = ["localhost", "n1.example", "192.0.2.1", "fe80::1%eth0", "localhost"]


def context(directory, protocol, trusted, own):
    path = directory / "own.pem"
    path.write_bytes(own.key + own.certificate)
    made = ssl.SSLContext(protocol)
    made.verify_mode = ssl.CERT_REQUIRED
    made.verify_flags |= ssl.VERIFY_X509_STRICT
    made.load_verify_locations(cadata=trusted.pem().decode())
    made.load_cert_chain(path)
    return made


def handshake(directory, server_has, client_has, host="localhost"):
    """Connect two ends that each derive the CA anew, and return the server's end."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = context(directory, ssl.PROTOCOL_TLS_SERVER, Authority(SECRET, "food"), server_has).wrap_bio(up, down, True)
    client = context(directory, ssl.PROTOCOL_TLS_CLIENT, Authority(SECRET, "food"), client_has)
    for end in [client.wrap_bio(down, up, server_hostname=host), server] * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return server


@pytest.mark.parametrize("host", ["localhost", "n1.example", "192.0.2.1", "fe80::1"])
def test_user_reaches_node_and_is_known_by_its_public_key(tmp_path, host):
    user = Authority(SECRET, "food").issue_user("é" * 100)
    server = handshake(tmp_path, Authority(SECRET, "food").issue_node(HOSTS), user, host)
    assert public_key_hash(server.getpeercert(binary_form=True)) == user.public_key_hash
    key = serialization.load_pem_private_key(user.key, None).public_key()
    key_info = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    assert user.public_key_hash == sha256(key_info).digest()  # which is stored, and so must never change
    seen = server.getpeercert()
    assert (seen["notBefore"], seen["notAfter"]) == ("Jan  1 00:00:00 1970 GMT", "Dec 31 23:59:59 9999 GMT")
    assert AUTHORITY_NAME.fullmatch(seen["issuer"][0][0][1])


def test_certificate_serves_only_its_purpose_its_hosts_and_its_cluster(tmp_path):
    authority = Authority(SECRET, "food")
    node, user = authority.issue_node(HOSTS), authority.issue_user("localhost")
    for server_has, client_has, host in [
        (user, user, "localhost"),
        (node, node, "localhost"),
        (node, user, "n2.example"),
        (node, Authority(SECRET, "other").issue_user("app"), "localhost"),
        (Authority(SECRET[::-1], "food").issue_node(HOSTS), user, "localhost"),
    ]:
        with pytest.raises(ssl.SSLCertVerificationError):
            handshake(tmp_path, server_has, client_has, host)


def test_derivation_never_changes():
    """Another key would end all credentials at an upgrade."""
    assert Authority(SECRET, "food").name == "food cluster CA d8fa6df75e26c242"


def test_invalid_host_is_named():
    with pytest.raises(ValueError, match=r"'a\.\.b' is neither"):
        Authority(SECRET, "food").issue_node(["a..b"])

"""Tests for TLS handshakes: accepted certificates, logged refusals, protocol mismatches and half-closed sockets."""

import asyncio
import contextlib
import http.client
import socket
import ssl
import subprocess
import threading
import time

import pytest
from support.certificates import revoke
from support.marks import only_long
from support.waiting import HANG_TIMEOUT_S, eventually
from unit.gateway.listen.listening import visit
from unit.gateway.state_daemons import StateDaemons

from food.gateway.listen.handshakes import TLS_AT_PLAIN_PORT
from food.gateway.listen.listeners import LOOPBACK
from food.gateway.transport import http1

CA = "basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign,cRLSign"
CLIENT = "extendedKeyUsage=clientAuth", "keyUsage=digitalSignature"
CERTIFICATES = [  # name, issuer, subject, extensions
    ("ca", "", "root", CA),
    ("node", "ca", "n1", ["subjectAltName=IP:127.0.0.1"]),
    ("upper", "ca", "upper", CA),
    ("issuing", "upper", "issuing", CA),
    ("sibling", "upper", "sibling", CA),
    ("good", "issuing", "app", CLIENT),
    ("foreign", "sibling", "app", CLIENT),
    ("server", "issuing", "app", ["extendedKeyUsage=serverAuth"]),
    ("unsigning", "issuing", "app", ["keyUsage=keyEncipherment"]),
    ("namesake", "issuing", "issuing", [*CLIENT, "authorityKeyIdentifier=none"]),
]


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    directory = tmp_path_factory.mktemp("pki")
    new = "openssl req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2"
    for name, issuer, subject, extensions in CERTIFICATES:
        words = f"{new} -subj /CN={subject} -keyout {name}.key -out {name}.pem"
        words += f" -CA {issuer}.pem -CAkey {issuer}.key" * bool(issuer) + "".join(f" -addext {e}" for e in extensions)
        subprocess.run(words.split(), cwd=directory, check=True, capture_output=True)
    (directory / "all.pem").write_text(
        "".join((directory / f"{n}.pem").read_text() for n in ("ca", "upper", "issuing"))
    )
    return directory


def options(pki, ca):
    return {"local": "certificate", "cert": f"{pki}/node.pem", "key": f"{pki}/node.key", "ca": f"{pki}/{ca}.pem"}


def get(port, pki, name, path="/version", trusts="ca", newest=ssl.TLSVersion.TLSv1_3):
    """Fetch `path` over HTTPS, and return the body, or an empty string if the client is refused."""
    context = ssl.create_default_context(cafile=pki / f"{trusts}.pem")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.maximum_version = newest
    if name:
        context.load_cert_chain(pki / f"{name}.pem", pki / f"{name}.key")
    connection = http.client.HTTPSConnection(LOOPBACK, port, context=context, timeout=HANG_TIMEOUT_S)
    with contextlib.closing(connection), contextlib.suppress(ConnectionError, ssl.SSLError):
        connection.request("GET", path)
        return connection.getresponse().read().decode()
    return ""


@only_long
def test_each_refused_handshake_is_counted_and_each_cause_logged_once(pki, either_loop, capfd):
    refused = {
        "not in etcd_ca": {"name": "foreign"},
        "extendedKeyUsage=clientAuth": {"name": "server"},
        "keyUsage=digitalSignature": {"name": "unsigning"},
        "same subject": {"name": "namesake"},
        "no certificate": {"name": ""},
        "trust etcd_cert": {"name": "good", "trusts": "sibling"},
        "etcd_tls12=true": {"name": "good", "newest": ssl.TLSVersion.TLSv1_2},
    }

    def client(port):
        socket.create_connection((LOOPBACK, port)).close()  # a health check
        assert not any(get(port, pki, **how) for how in [*refused.values()] * 2)
        with socket.create_connection((LOOPBACK, port)) as plain:
            plain.sendall(b"GET /version HTTP/1.1\r\n\r\n")
            counted = f'food_etcd_refusals_total{{reason="handshake"}} {2 * len(refused) + 1}.0'
            eventually("all are counted", lambda: counted in get(port, pki, "good", "/metrics"))

    visit(client, **options(pki, "issuing"))
    log = capfd.readouterr().err
    assert [log.count(words) for words in (*refused, "use https://")] == [1] * (len(refused) + 1), log


@pytest.mark.parametrize(("withdrawn", "served"), [("node", True), ("upper", False)])
def test_revoked_ca_is_detected_at_any_depth_of_chain(pki, tmp_path, withdrawn, served):
    crl = revoke(pki, tmp_path, withdrawn)
    assert bool(visit(lambda port: get(port, pki, "good"), **options(pki, "all"), crl=str(crl))) == served


def test_https_at_a_plain_port_fails_at_once(pki, either_loop, capfd):
    assert not visit(lambda port: get(port, pki, "good"))  # a timeout would be raised
    assert TLS_AT_PLAIN_PORT in capfd.readouterr().err


def post(path, body):
    return b"POST /v3/%b HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (path, len(body), body)


def sent_and_closed(port, requests):
    with (
        socket.create_connection((LOOPBACK, port), timeout=HANG_TIMEOUT_S) as connection,
        connection.makefile("rb") as file,
    ):
        connection.sendall(requests)
        connection.shutdown(socket.SHUT_WR)
        return file.read()


def test_half_closed_client_gets_responses_but_does_not_wait_for_lock(either_loop, monkeypatch):
    monkeypatch.setattr(http1, "HALF_CLOSE_S_MAX", HANG_TIMEOUT_S)  # a busy machine may delay this client

    def client(port):
        assert sent_and_closed(port, post(b"kv/put", b'{"key": "YS8x"}') * 3).count(b"200 OK") == 3
        assert not sent_and_closed(port, post(b"lock/lock", b'{"name": "YQ=="}'))
        queue = post(b"kv/range", b'{"key": "YS8=", "range_end": "YTA="}')
        eventually("it has left the queue", lambda: b'"count":"1"' in sent_and_closed(port, queue))

    visit(client)


def test_a_client_that_times_out_and_closes_cancels_its_call(either_loop, monkeypatch):
    has_begun, is_cancelled = threading.Event(), threading.Event()

    async def deferred(*_):
        has_begun.set()
        try:
            await asyncio.Future()
        finally:
            is_cancelled.set()

    def client(port):
        with socket.create_connection((LOOPBACK, port)) as connection:
            connection.sendall(post(b"kv/deleterange", b'{"key": "YS8=", "range_end": "YTA="}'))
            assert has_begun.wait(HANG_TIMEOUT_S)
            time.sleep(2 * http1.HALF_CLOSE_S_MAX)
        assert is_cancelled.wait(HANG_TIMEOUT_S)

    monkeypatch.setattr(StateDaemons, "execute", deferred)
    visit(client)

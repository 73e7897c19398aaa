"""Tests for access control: local users, web pages, revoked certificates, and API calls at metrics_port."""

from __future__ import annotations

import contextlib
import ctypes
import http.client
import os
import pwd
import re
import socket
import ssl
import struct
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hpack import Decoder, Encoder
from support.certificates import revoke
from support.http2_wire import grpc_fields
from support.marks import plain_cases
from support.waiting import HANG_TIMEOUT_S, eventually
from unit.gateway.listen.listening import reserved_port, visit

from food.gateway import api, reports
from food.gateway.backend import caller
from food.gateway.listen import connection, listeners, local_users, tls
from food.gateway.proto import headers
from food.gateway.services.auth.tokens import Tokens
from food.gateway.transport import frames
from food.gateway.transport.frames import frame
from food.gateway.transport.peer import is_local_host
from food.guardian.gateway_process import EXPIRED_PREFIX
from food.shared.security import x509

V4, V6 = "127.0.0.1", "::1"
NOBODY = pwd.getpwnam("nobody").pw_uid
PUT, RANGE = "/etcdserverpb.KV/Put", "/v3/kv/range"
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to make a socket of another user")


def connect(port, address=V4, uid=None, source=None):
    """Return a connected socket owned by `uid`.

    A socket belongs to the file system uid of the thread that creates it.
    """
    libc = ctypes.CDLL(None)
    libc.setfsuid(os.geteuid() if uid is None else uid)
    try:
        made = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    finally:
        libc.setfsuid(os.geteuid())
    made.settimeout(HANG_TIMEOUT_S)
    if source:
        made.bind(source)
    made.connect((address, port))
    return made


def ask(client, path="/v3/kv/put", body='{"key":"YQ=="}', **headers):
    """Send an HTTP request, and return the status and the body. The socket stays open."""
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    verb = "POST" if body else "GET"
    client.sendall(f"{verb} {path} HTTP/1.1\r\n{lines}Content-Length: {len(body)}\r\n\r\n{body}".encode())
    with http.client.HTTPResponse(client) as response:
        response.begin()
        return response.status, response.read().decode()


def once(client, *args, **headers):
    with client:
        return ask(client, *args, **headers)


def grpc(client, *headers, path=PUT):
    """Put the key "a" over gRPC, close the socket, and return the trailers."""
    block, decoder = Encoder().encode(sorted([*grpc_fields(path), *headers])), Decoder()
    call = frame(frames.HEADERS, frames.END_HEADERS, 1, block) + frame(frames.DATA, 1, 1, b"\0\0\0\0\3\n\1a")
    with client, client.makefile("rb") as stream:
        client.sendall(frames.PREFACE + frame(frames.SETTINGS, 0, 0) + call)
        while True:
            high, low, kind, flags, _ = struct.unpack(">HBBBL", stream.read(9))
            payload = stream.read(high << 8 | low)
            found = dict(decoder.decode(payload)) if kind == frames.HEADERS else {}
            if found and flags & frames.END_STREAM:
                return found


def nothing_written(port):
    status, text = once(connect(port), RANGE)
    return status == 200 and "kvs" not in text


# --- etcd_local=group ---


@as_root
@pytest.mark.parametrize("address", [V4, V6, f"::ffff:{V4}"])  # Java connects to the last one
def test_only_root_and_the_group_are_served(address, either_loop, capfd):
    def client(port):
        status, text = once(connect(port, address, NOBODY))
        assert status == 403 and "usermod -aG root nobody" in text
        refused = grpc(connect(port, address, NOBODY))
        assert refused["grpc-status"] == "7" and "nobody" in refused["grpc-message"]
        assert once(connect(port, address, NOBODY), "/metrics", "")[0] == 403
        assert "54321" in once(connect(port, address, 54_321))[1], "the user database lacks it"
        assert nothing_written(port)
        assert once(connect(port, address))[0] == 200 and grpc(connect(port, address))["grpc-status"] == "0"
        assert 'food_etcd_refusals_total{reason="user"} 4.0' in once(connect(port), "/metrics", "")[1]

    visit(client, addresses="")
    log = capfd.readouterr().err
    assert log.count("usermod -aG root nobody") == log.count("usermod -aG root 54321") == 1


@as_root
def test_a_gateway_for_one_user_refuses_the_members_of_its_group(monkeypatch):
    monkeypatch.setattr(os, "getgrouplist", lambda name, gid: [gid, os.getegid()])
    assert visit(lambda port: [once(connect(port, uid=uid))[0] for uid in (NOBODY, 0)], local="user") == [403, 200]


def test_many_refused_accounts_do_not_flood_the_log(capfd):
    refusals = reports.Refusals()
    for uid in range(2 * reports.ACCOUNTS_LOGGED_MAX):
        refusals.add("user", f"user {uid}")
    assert len(capfd.readouterr().err.splitlines()) == reports.ACCOUNTS_LOGGED_MAX


@as_root
def test_supplementary_group_counts_and_slow_lookup_blocks_nobody_else(either_loop, monkeypatch):
    groups, answers = [os.getegid()], threading.Event()
    monkeypatch.setattr(os, "getgrouplist", lambda name, gid: answers.wait(2 * HANG_TIMEOUT_S) and [gid, *groups])
    monkeypatch.setattr(local_users, "REMEMBER_S", 0)

    def client(port):
        with connect(port, uid=NOBODY) as waiting:
            waiting.sendall(b'POST /v3/kv/put HTTP/1.1\r\nContent-Length: 14\r\n\r\n{"key":"YQ=="}')
            assert nothing_written(port)
            answers.set()
            assert waiting.recv(1000).startswith(b"HTTP/1.1 200")
        groups.clear()
        assert once(connect(port, uid=NOBODY))[0] == 403

    visit(client, local="group")


@as_root
@pytest.mark.parametrize("address", [V4, V6])
@pytest.mark.parametrize("end", ["closed", "reset", "reused", "listening"])
@pytest.mark.parametrize("is_half_closed", [False, True])
def test_closed_socket_is_not_attributed_to_root(address, end, is_half_closed):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(socket.create_server((address, 0), family=family))
        target = server.getsockname()[:2]
        client = connect(target[1], address, NOBODY, (address, 0))  # connect() may share a port, bind() does not
        source, ours = client.getsockname()[:2], stack.enter_context(server.accept()[0])
        assert local_users.peer_uid(ours) == NOBODY
        if is_half_closed:
            client.shutdown(socket.SHUT_WR)
            assert ours.recv(1) == b"" and local_users.peer_uid(ours) == NOBODY
        if end != "closed":
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
        if end == "listening":
            stack.enter_context(socket.create_server(source, family=family))
        if end == "reused":
            stack.enter_context(connect(target[1], address, source=source))
        assert local_users.socket_uid(family, source, target) == (0 if end == "reused" else None)
        assert local_users.peer_uid(ours) is None


@as_root
def test_port_reused_during_owner_lookup_is_not_trusted(monkeypatch):
    owner = local_users.socket_uid
    with socket.create_server((V4, 0)) as server, connect(server.getsockname()[1], V4, NOBODY, (V4, 0)) as client:

        def late(family, source, target):
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.close()
            with connect(target[1], source=source):
                assert owner(family, source, target) == 0
            return 0

        monkeypatch.setattr(local_users, "socket_uid", late)
        with server.accept()[0] as ours:
            assert local_users.peer_uid(ours) is None


def test_all_clients_are_refused_if_kernel_cannot_identify_owner(monkeypatch, capfd):
    monkeypatch.setattr(local_users, "NETLINK_SOCK_DIAG", 999)
    status, text = visit(lambda port: once(connect(port)), local="group")
    assert status == 403 and "kernel" in text
    assert f"{listeners.WARNING_PREFIX}etcd_local=group" in capfd.readouterr().err


def test_client_beyond_connection_limit_gets_explanation(monkeypatch):
    monkeypatch.setattr("food.gateway.memory.budget.CONNECTIONS_MAX", 1)

    def client(port):
        with connect(port):
            assert "connection limit" in str(once(connect(port)))

    visit(client)


@as_root
def test_refused_users_do_not_crowd_out_the_others(monkeypatch):
    monkeypatch.setattr(connection, "GUESTS_MAX", 2)
    monkeypatch.setattr("food.gateway.memory.budget.CONNECTIONS_MAX", 2)

    def client(port):
        with contextlib.ExitStack() as stack:
            idle = [stack.enter_context(connect(port, uid=NOBODY)) for _ in range(5)]
            assert idle[0].recv(1) == b""
            assert once(connect(port))[0] == 200

    visit(client, local="group")


@as_root
def test_plaintext_does_not_lift_access_restriction(monkeypatch):
    monkeypatch.setattr(listeners, "is_loopback", lambda address: address == V4)

    def client(port):
        assert once(connect(port, uid=NOBODY))[0] == 403
        assert not port_is_open(port, "127.0.0.2")

    visit(client, local="group", plaintext=True, addresses=f"{V4},127.0.0.2")


# --- Web pages ---


@pytest.mark.parametrize("host", ["", "127.0.0.1", "10.0.0.1:2379", "[::1]:2379", "::1", "LocalHost.:1", "n1"])
def test_local_host_headers_are_accepted(host):
    assert is_local_host(host, {"localhost", "n1"})


@pytest.mark.parametrize("host", ["page.example", "localhost.example:2379", "127.0.0.1.example", "n1.example", "n2"])
def test_host_headers_of_possible_web_pages_are_rejected(host):
    assert not is_local_host(host, {"localhost", "n1"})


@pytest.mark.parametrize("plaintext", [False, True])
def test_what_a_web_page_could_send_is_refused(plaintext):
    def client(port):
        for origin in ("https://page.example", "null", ""):
            assert once(connect(port), Origin=origin)[0] == 403
            assert grpc(connect(port), ("origin", origin))["grpc-status"] == "7"
        with connect(port) as kept:
            assert ask(kept, RANGE, Host="localhost")[0] == 200
            status, text = ask(kept, "/metrics", "", Host="page.example")
            assert status == 403 and "page.example" in text
        assert nothing_written(port)
        for host in ("store.example:2379", socket.gethostname(), f"{V4}:{port}"):
            assert once(connect(port), Host=host)[0] == 200
        assert grpc(connect(port), (":authority", "an-alias:2379"))["grpc-status"] == "0", "no browser can send that"

    visit(client, hosts="other,Store.example", local="open", plaintext=plaintext)


def test_a_plain_port_elsewhere_takes_any_host_but_no_origin(monkeypatch):
    monkeypatch.setattr(listeners, "is_loopback", lambda address: False)
    found = visit(
        lambda port: [once(connect(port), **{name: "x"})[0] for name in ("Host", "Origin")],
        local="open",
        plaintext=True,
    )
    assert found == [200, 403]


# --- metrics_port ---


def test_no_call_at_the_metrics_port_reaches_a_key(monkeypatch):
    apis, begin = [], api.Api.__init__
    monkeypatch.setattr(
        api.Api, "__init__", lambda self, *args, **more: apis.append(self) or begin(self, *args, **more)
    )

    def client(port):
        calls = {path for one in apis for path in one.by_json_path}
        assert len(calls) > 25
        with connect(metrics) as kept:
            for path in (version + call for version in headers.VERSIONS for call in calls):
                assert ask(kept, path)[0] == ask(kept, path, "")[0] == 404
            assert "etcd_port" in ask(kept)[1]
            for page in ("/metrics", "/health", "/livez", "/readyz", "/version"):
                assert ask(kept, page, "")[0] == 200
        with connect(metrics) as other:
            other.sendall(frames.PREFACE)
            assert other.recv(1000).startswith(b"HTTP/1.1 400")
        assert once(connect(metrics), "/metrics", "", Host="page.example")[0] == 403
        assert nothing_written(port)

    with reserved_port() as metrics:
        visit(client, metrics_port=metrics)


# --- Certificates ---


def closed(certificates, **more):
    paths = {"cert": f"{certificates}/node.pem", "key": f"{certificates}/node.key", "ca": f"{certificates}/ca.pem"}
    return {"local": "certificate", **paths, **more}


def client_context(certificates, who="client", version=ssl.TLSVersion.TLSv1_3):
    context = ssl.create_default_context(cafile=certificates / "ca.pem")
    context.check_hostname, context.maximum_version = False, version
    if who:
        context.load_cert_chain(certificates / f"{who}.pem", certificates / f"{who}.key")
    return context


def served(port, context, address=V4, session=None):
    """Return whether a put succeeds. Without a context, the client does not use TLS."""
    with contextlib.suppress(OSError, http.client.HTTPException), connect(port, address) as plain:
        return once(context.wrap_socket(plain, session=session) if context else plain)[0] == 200
    return False


@pytest.mark.parametrize("address", [V4, V6])
def test_loopback_can_ask_for_a_certificate(address, certificates):
    def client(port):
        contexts = [None, *(client_context(certificates, who) for who in ("", "stranger", "client"))]
        return [served(port, context, address) for context in contexts]

    assert visit(client, **closed(certificates, addresses="")) == [False, False, False, True]


def test_at_the_nodes_own_address_even_root_needs_a_certificate(certificates, monkeypatch):
    monkeypatch.setattr(listeners, "is_loopback", lambda address: address == V4)

    def client(port):
        return [served(port, context, "127.0.0.2") for context in (None, client_context(certificates))]

    assert visit(client, **closed(certificates, local="group", addresses=f"{V4},127.0.0.2")) == [False, True]


def test_both_servers_know_the_peer_and_each_requests_token(certificates, monkeypatch, either_loop):
    seen = []
    monkeypatch.setattr(Tokens, "caller", lambda self, token, name: seen.append((name, token)) or caller.NOBODY)

    def client(port, wrap):
        once(wrap(connect(port)), Authorization="one")
        grpc(wrap(connect(port)), ("token", "two"))

    visit(lambda port: client(port, client_context(certificates).wrap_socket), **closed(certificates))
    visit(lambda port: client(port, lambda plain: plain))
    assert [*dict.fromkeys(seen)] == [(name, token) for name in ("client", None) for token in ("one", "two")]


@pytest.mark.parametrize("allowed", [False, True])
def test_tls_12_is_served_on_request_and_with_good_ciphers_only(allowed, certificates):
    def client(port):
        good, weak, without = (
            client_context(certificates, who, ssl.TLSVersion.TLSv1_2) for who in ("client", "client", "")
        )
        weak.set_ciphers("ECDHE-ECDSA-AES128-SHA256")
        return [served(port, context) for context in (good, weak, without, client_context(certificates))]

    assert visit(client, **closed(certificates, tls12=allowed)) == [allowed, False, False, True]


@plain_cases(1)
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_revoked_certificate_loses_its_connections(version, certificates, tmp_path, monkeypatch, either_loop, capfd):
    monkeypatch.setattr(listeners, "LOAD_EVERY_S", 0.02)
    crl = revoke(certificates, tmp_path)
    context, other = client_context(certificates, version=version), client_context(certificates, "node")

    def client(port):
        with context.wrap_socket(connect(port)) as before, other.wrap_socket(connect(port)) as stays:
            assert ask(before)[0] == 200
            session = before.session
            revoke(certificates, tmp_path, "client")
            with contextlib.suppress(ConnectionError, ssl.SSLError):
                assert before.recv(1) == b""
            assert not served(port, context) and not served(port, context, session=session)
            # Python 3.13 blames a thread's last broken pipe on its next read of any TLS socket (CPython #148594).
            with ThreadPoolExecutor() as another:
                assert another.submit(ask, stays).result()[0] == 200
        crl.write_text("half a file")
        eventually("the fault is told", lambda: f"{listeners.WARNING_PREFIX}etcd_crl {crl}" in capfd.readouterr().err)
        assert served(port, other) and not served(port, context), "the last good list holds"

    visit(client, **closed(certificates, crl=str(crl), tls12=True))


def test_revoking_ca_revokes_certificates_it_issued(certificates, tmp_path):
    """The `client` certificate can also sign, so it serves as an intermediate CA here."""
    new = ["req", "-x509", "-key", "node.key", "-subj", "/CN=below", "-CA", "client.pem", "-CAkey", "client.key"]
    below = subprocess.check_output(["openssl", *new], cwd=certificates)
    (certificates / "below.pem").write_bytes(below + (certificates / "client.pem").read_bytes())
    (certificates / "below.key").write_bytes((certificates / "node.key").read_bytes())
    context = client_context(certificates, "below", ssl.TLSVersion.TLSv1_2)
    options = closed(certificates, crl=str(revoke(certificates, tmp_path)), tls12=True)

    def resumes(port):
        with context.wrap_socket(connect(port)) as first:
            assert ask(first)[0] == 200
            with context.wrap_socket(connect(port), session=first.session) as second:
                return ask(second)[0]

    assert visit(resumes, **options) == 200
    revoke(certificates, tmp_path, "client")
    assert not visit(lambda port: served(port, context), **options)


def test_port_stays_closed_without_its_revocation_list(certificates, capfd):
    assert not visit(port_is_open, **closed(certificates, crl=f"{certificates}/missing"))
    assert f"{listeners.WARNING_PREFIX}etcd_crl {certificates}/missing" in capfd.readouterr().err


def port_is_open(port, address=V4):
    with socket.socket() as trial:
        return trial.connect_ex((address, port)) == 0


def test_revocation_lists_are_read_as_openssl_reads_them(certificates, tmp_path):
    empty = revoke(certificates, tmp_path).read_bytes()
    crl = revoke(certificates, tmp_path, "client", "node")
    text = subprocess.check_output(["openssl", "crl", "-in", crl, "-noout", "-text"], text=True)
    wanted = {int(number, 16) for number in re.findall(r"Serial Number: (\w+)", text)}
    pem, der = crl.read_bytes(), subprocess.check_output(["openssl", "crl", "-in", crl, "-outform", "der"])
    assert len(wanted) == 2 and x509.revoked_serials(empty) == set()
    for whole in (pem, der, empty + pem, pem.replace(b"\n", b"\r\n")):
        assert x509.revoked_serials(whole) == wanted
    certificate = (certificates / "ca.pem").read_text()
    others = (certificate.encode(), ssl.PEM_cert_to_DER_cert(certificate), empty + pem[:-30], der + der)
    for wrong in (*others, *(der[:size] for size in range(len(der)))):
        with pytest.raises(ValueError, match="revocation list"):
            x509.revoked_serials(wrong)


def test_certificate_expiry_is_a_metric_and_logged_once_passed(certificates: Path, monkeypatch, capfd):
    (end,) = x509.expiry_times((certificates / "node.pem").read_bytes())
    renew = end - 2 * x509.DAY_S / 4
    assert tls.expiries(f"{certificates}/node.pem", f"{certificates}/ca.pem", time.time())["etcd_cert"] == (renew, end)
    monkeypatch.setattr(listeners, "time", type("Later", (), {"time": lambda: end + 1}))
    page = visit(lambda port: once(connect(port), "/metrics", "")[1], **closed(certificates, local="open"))
    (value,) = re.findall(r'^food_etcd_certificate_expiry_timestamp_seconds{parameter="etcd_cert"} (.*)', page, re.M)
    said = capfd.readouterr().err
    assert float(value) == end and f"{EXPIRED_PREFIX}etcd_cert expired on {x509.format_date(end)}" in said

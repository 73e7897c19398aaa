"""Tests for the listeners: JSON and gRPC share a port, and non-loopback addresses require a certificate."""

from __future__ import annotations

import contextlib
import http.client
import json
import shutil
import socket
import ssl
import struct
import subprocess
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from support.certificates import issue
from support.listening import visit
from support.waiting import HANG_TIMEOUT_S, eventually

from food.gateway import api
from food.gateway.backend.identity import VERSION
from food.gateway.listen import listeners
from food.gateway.listen.listeners import LOOPBACK, Listeners
from food.gateway.memory.request_buffers import RequestBuffers
from food.gateway.proto import responses
from food.gateway.proto.errors import STOPPED, EtcdError
from food.gateway.proto.messages import Message
from food.gateway.serve import new_event_loop
from food.gateway.services.watch.service import Watches
from food.gateway.transport import http_endpoints
from food.gateway.transport.frames import PREFACE


@pytest.fixture(params=["uvloop", "asyncio"], autouse=True)
def either_event_loop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test on both event loops, because each has its own socket and TLS implementation."""
    if request.param == "asyncio":
        monkeypatch.setitem(sys.modules, "uvloop", None)
    with contextlib.closing(new_event_loop()) as loop:
        assert type(loop).__module__.startswith(request.param)


def ask(connection: http.client.HTTPConnection, path: str, body: str | None = None) -> tuple[int, Any]:
    connection.request("POST" if body else "GET", path, body)
    response = connection.getresponse()
    return response.status, json.loads(response.read())


def test_json_and_grpc_share_a_port() -> None:
    def client(port: int) -> None:
        plain = http.client.HTTPConnection(LOOPBACK, port, timeout=HANG_TIMEOUT_S)
        assert ask(plain, "/version") == (200, {"etcdserver": VERSION, "etcdcluster": "3.5.0"})
        for prefix in ("v3", "v3beta", "v3alpha"):
            assert ask(plain, f"/{prefix}/kv/range", '{"key": "YQ=="}')[0] == 200
        status, answer = ask(plain, "/v3/kv/put", '{"lease": 1, "key": "YQ=="}')
        assert (status, answer["code"], answer["message"]) == (404, 5, "etcdserver: requested lease not found")
        assert ask(plain, "/v3/kv/put", "{")[0] == 400
        for request in (["/v2"], ["/v2/keys/leader?quorum=true"], ["/v2/keys/queue", "value=1"]):
            assert ask(plain, *request) == (404, {"message": http_endpoints.NO_V2, "cause": "API v2"})
        assert ask(plain, "/v3/maintenance/downgrade", "{}")[0] == 501
        plain.close()
        with socket.create_connection((LOOPBACK, port), timeout=HANG_TIMEOUT_S) as grpc:
            grpc.sendall(PREFACE[:3])
            grpc.sendall(PREFACE[3:])
            assert grpc.recv(9)[3] == 4, "its settings"

    visit(client)


def test_a_refusal_names_what_food_has_instead() -> None:
    def client(port: int) -> None:
        connection = http.client.HTTPConnection(LOOPBACK, port, timeout=HANG_TIMEOUT_S)
        for path, instead in (
            ("maintenance/transfer-leadership", "pcs resource move"),
            ("cluster/member/add", "foodctl member"),
            ("unknown", "etcd-api.md"),
        ):
            status, answer = ask(connection, f"/v3/{path}", "{}")
            assert status == 501 and instead in answer["message"]
        status, answer = ask(connection, "/v3/maintenance/alarm", '{"action": "ACTIVATE", "alarm": "NOSPACE"}')
        assert status == 501 and "cannot be activated manually" in answer["message"]
        connection.close()

    visit(client)
    assert "pcs resource move" in api.unknown_method_error("/etcdserverpb.Maintenance/MoveLeader").text
    assert "foodctl member" in api.unknown_method_error("/etcdserverpb.Cluster/MemberAdd").text


def test_missing_module_error_names_package(monkeypatch: pytest.MonkeyPatch) -> None:
    def client(port: int) -> None:
        connection = http.client.HTTPConnection(LOOPBACK, port, timeout=HANG_TIMEOUT_S)
        connection.request("GET", "/metrics")
        response = connection.getresponse()
        assert response.status == 404 and b"install python3-prometheus-client" in response.read()
        connection.close()

    monkeypatch.setattr("food.gateway.api.HAS_METRICS", False)
    visit(client)
    start = "import runpy, sys; sys.modules['hpack'] = None; runpy.run_module('food.gateway', run_name='__main__')"
    argv = [sys.executable, "-c", start, "--daemons", "client.sock"]
    ended = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=HANG_TIMEOUT_S)
    assert (ended.returncode, ended.stderr) == (5, "etcd_port needs the module hpack: install python3-hpack\n")


def test_prometheus_finds_metrics() -> None:
    def client(port: int) -> str:
        connection = http.client.HTTPConnection(LOOPBACK, port, timeout=HANG_TIMEOUT_S)
        ask(connection, "/v3/kv/put", '{"key": "YQ=="}')
        ask(connection, "/v3/kv/put", "{}")
        connection.request("GET", "/metrics")
        page = connection.getresponse().read().decode()
        connection.close()
        return page

    page = visit(client)
    for line in (
        "food_up 1.0",
        "food_primary_known 1.0",
        "food_members 1.0",
        'food_etcd_call_seconds_count{call="KV/Put",code="0"} 1.0',
        'food_etcd_call_seconds_count{call="KV/Put",code="3"} 1.0',
    ):
        assert line in page.splitlines()


CHUNKED = b"POST /v3/kv/put HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"GET /version HTTP/1.1\r\n\r\n", b"200"),
        (b"GET / HTTP/1.1\r\n\r\n", b"404"),
        (b"nonsense\r\n\r\n", b"400"),
        (b"PUT /v3/kv/put HTTP/1.1\r\n\r\n", b"405"),
        (b"POST /v3/kv/put HTTP/1.1\r\nContent-Length: x\r\n\r\n", b"400"),
        (b'POST /v3/kv/put HTTP/1.1\r\nContent-Length: 16\r\n\r\n{"lease": 1e999}', b"400"),  # Python reads infinity
        (b"POST /v3/kv/put HTTP/1.1\r\nContent-Length: 99999999\r\n\r\n", b"413"),
        (CHUNKED + b'5\r\n{"key\r\n14;x=y\r\n":"YQ==","value":""}\r\n0\r\nMore: headers\r\n\r\n', b"200"),
        (CHUNKED + b"x\r\n", b"400"),
        (CHUNKED + b"-1\r\n", b"400"),
        (CHUNKED + b"2\r\n{}XY0\r\n\r\n", b"400"),
        (CHUNKED + b"1" * 5_000, b"400"),
        (CHUNKED + b"ffffffff\r\n", b"413"),
        (b"GET / HTTP/1.1\r\n" + b"a: b\r\n" * 20_000, b"431"),
        (b"GET / HTTP/1.1\r\n" + b"a: b\r\n" * 11_000 + b"\r\n", b"431"),
        (b"POST /v3/kv/put HTTP/1.1\r\nContent-Length: " + b"1" * 5_000 + b"\r\n\r\n", b"400"),
        (b"POST /v3/kv/put HTTP/1.1\r\nContent-Length: 5\r\nExpect: 100-continue\r\n\r\n", b"100"),
    ],
    ids=lambda given: given[:60].decode(),
)
def test_every_request_has_an_answer(request_: bytes, status: bytes) -> None:
    def client(port: int) -> None:
        with socket.create_connection((LOOPBACK, port), timeout=HANG_TIMEOUT_S) as http1:
            http1.sendall(request_)
            assert http1.recv(1000).split()[1] == status

    visit(client)


def test_half_sent_bodies_take_bounded_memory_and_hinder_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api, "RequestBuffers", lambda *_: RequestBuffers(1 << 20))
    half = b"POST /v3/kv/put HTTP/1.1\r\nContent-Length: 400000\r\n\r\n" + bytes(399_999)

    def client(port: int) -> None:
        with contextlib.ExitStack() as stack:
            halves = [
                stack.enter_context(socket.create_connection((LOOPBACK, port), timeout=HANG_TIMEOUT_S))
                for _ in range(4)
            ]
            for connection in halves:
                connection.sendall(half)
            assert halves[0].recv(1000).split()[1] == b"429"
            assert halves[1].recv(1000).split()[1] == b"429"
            halves[3].sendall(b" ")
            assert halves[3].recv(1000).split()[1] == b"400", "it was read as a whole, and is no JSON"

    visit(client)


def test_responses_to_client_that_does_not_read_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    answered = 0

    def answer(*args: Any) -> bytes:
        nonlocal answered
        answered += 1
        return bytes(100_000)

    monkeypatch.setattr(http_endpoints, "encode_json", answer)

    def client(port: int) -> None:
        with socket.create_connection((LOOPBACK, port), timeout=HANG_TIMEOUT_S) as connection:
            connection.sendall(b"GET /version HTTP/1.1\r\n\r\n" * 1_000)
            time.sleep(0.5)
            assert answered < 200
            # Close with a TCP reset.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    visit(client)


def test_an_error_in_a_watch_has_the_fields_that_patroni_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    async def watch(requests: AsyncIterator[Message]) -> AsyncGenerator[Message, None]:
        yield {"created": True}
        raise EtcdError(*STOPPED)

    monkeypatch.setattr(Watches, "watch", lambda self, requests: watch(requests))
    monkeypatch.setattr(api, "isasyncgenfunction", lambda handler: getattr(handler, "__name__", "") == "<lambda>")

    def client(port: int) -> None:
        connection = http.client.HTTPConnection(LOOPBACK, port, timeout=HANG_TIMEOUT_S)
        connection.request("POST", "/v3/watch", "{}")
        _, line = connection.getresponse().read().splitlines()
        connection.close()
        error = json.loads(line)["error"]
        assert (error["grpc_code"], error["http_code"], error["message"]) == (14, 503, "etcdserver: server stopped")

    visit(client)


def test_long_list_is_encoded_in_chunks() -> None:
    keys = [{"key": str(number)} for number in range(2 * responses.PACKED_KEYS_MAX + 1)]
    found = {"header": {"revision": "7"}, "kvs": keys, "more": True}
    assert responses.encode_json(found) == json.dumps(found, separators=(",", ":")).encode()


# --- Certificates ---


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    issue(directory, LOOPBACK)
    return directory


@pytest.mark.parametrize(("who", "admitted"), [("client", True), ("stranger", False), ("", False)])
def test_non_loopback_clients_need_certificate(
    who: str, admitted: bool, certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listeners, "is_loopback", lambda address: False)

    def client(port: int) -> tuple[int, Any] | None:
        context = ssl.create_default_context(cafile=str(certificates / "ca.pem"))
        context.set_alpn_protocols(["h2", "http/1.1"])  # as a proxy does
        if who:
            context.load_cert_chain(certificates / f"{who}.pem", certificates / f"{who}.key")
        connection = http.client.HTTPSConnection(LOOPBACK, port, timeout=HANG_TIMEOUT_S, context=context)
        try:
            answer = ask(connection, "/v3/cluster/member/list", "{}")
            assert connection.sock.selected_alpn_protocol() == "h2", "it may carry gRPC"
            return answer
        except OSError:
            return None
        finally:
            connection.close()

    paths = {
        name: str(certificates / file) for name, file in (("cert", "node.pem"), ("key", "node.key"), ("ca", "ca.pem"))
    }
    answer = visit(client, **paths)
    assert (answer is not None) == admitted
    if answer:
        assert answer[1]["members"][0]["clientURLs"][0].startswith("https://")


def test_stalled_handshakes_are_evicted_for_real_clients(certificates: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listeners, "is_loopback", lambda address: False)
    monkeypatch.setattr(listeners, "HANDSHAKES_MAX", 3)
    monkeypatch.setattr(listeners, "HANDSHAKE_S", 600.0)
    context = ssl.create_default_context(cafile=str(certificates / "ca.pem"))
    context.load_cert_chain(certificates / "client.pem", certificates / "client.key")

    def client(port: int) -> None:
        with contextlib.ExitStack() as stack:
            before, after = (
                stack.enter_context(contextlib.closing(http.client.HTTPSConnection(LOOPBACK, port, context=context)))
                for _ in range(2)
            )
            assert ask(before, "/version")[0] == 200
            strangers = [
                stack.enter_context(socket.create_connection((LOOPBACK, port), timeout=HANG_TIMEOUT_S))
                for _ in range(10)
            ]
            assert [stranger.recv(1) for stranger in strangers[:-3]] == [b""] * 7, "all but the newest are closed"
            assert ask(before, "/version")[0] == ask(after, "/version")[0] == 200

    paths = {"cert": str(certificates / "node.pem"), "key": str(certificates / "node.key")}
    visit(client, ca=str(certificates / "ca.pem"), **paths)


def test_a_renewed_certificate_is_used(certificates: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listeners, "is_loopback", lambda address: False)
    monkeypatch.setattr(listeners, "LOAD_EVERY_S", 0.02)
    for kind in ("pem", "key"):
        shutil.copy(certificates / f"node.{kind}", tmp_path)

    def name(port: int) -> str:
        context = ssl.create_default_context(cafile=str(certificates / "ca.pem"))
        context.check_hostname = False
        context.load_cert_chain(certificates / "client.pem", certificates / "client.key")
        with (
            socket.create_connection((LOOPBACK, port), timeout=HANG_TIMEOUT_S) as plain,
            context.wrap_socket(plain) as tls,
        ):
            subject: Any = (tls.getpeercert() or {})["subject"]
            return str(subject[0][0][1])

    def client(port: int) -> None:
        assert name(port) == "node"
        shutil.copy(certificates / "client.pem", tmp_path / "node.pem")
        time.sleep(0.1)
        assert name(port) == "node", "the key is still the old one"
        shutil.copy(certificates / "client.key", tmp_path / "node.key")
        eventually("the new certificate", lambda: name(port) == "client")

    visit(client, cert=str(tmp_path / "node.pem"), key=str(tmp_path / "node.key"), ca=str(certificates / "ca.pem"))


def test_a_client_that_is_not_admitted_any_more_cannot_resume_its_session(
    certificates: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listeners, "is_loopback", lambda address: False)
    monkeypatch.setattr(listeners, "LOAD_EVERY_S", 0.02)
    shutil.copy(certificates / "ca.pem", tmp_path)
    context = ssl.create_default_context(cafile=str(certificates / "ca.pem"))
    context.load_cert_chain(certificates / "client.pem", certificates / "client.key")

    def answered(port: int, former: ssl.SSLSession | None) -> ssl.SSLSession | None:
        with socket.create_connection((LOOPBACK, port), timeout=HANG_TIMEOUT_S) as plain:
            tls = context.wrap_socket(plain, server_hostname=LOOPBACK, session=former)
            with tls:
                tls.sendall(b"GET /version HTTP/1.1\r\n\r\n")
                assert tls.recv(1000).startswith(b"HTTP/1.1 200")
                return tls.session

    def client(port: int) -> None:
        session = answered(port, None)
        shutil.copy(certificates / "stranger.pem", tmp_path / "ca.pem")

        def is_refused() -> bool:
            try:
                answered(port, session)
            except (OSError, AssertionError):
                return True
            return False

        eventually("it is refused", is_refused)

    paths = {"cert": str(certificates / "node.pem"), "key": str(certificates / "node.key")}
    visit(client, ca=str(tmp_path / "ca.pem"), **paths)


def test_unusable_certificate_is_reported_and_loopback_is_still_served(
    certificates: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(listeners, "LOAD_EVERY_S", 0.02)
    other = "127.0.0.2"
    monkeypatch.setattr(listeners, "is_loopback", lambda address: address == LOOPBACK)

    def client(port: int) -> None:
        socket.create_connection((LOOPBACK, port), timeout=HANG_TIMEOUT_S).close()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((other, port), timeout=HANG_TIMEOUT_S)
        said = capfd.readouterr().err
        assert said.startswith(f"{listeners.WARNING_PREFIX}etcd_cert {tmp_path}/node.pem ") and "No such file" in said
        shutil.copy(certificates / "node.pem", tmp_path)

        def listens() -> bool:
            context = ssl.create_default_context(cafile=str(certificates / "ca.pem"))
            context.check_hostname = False
            context.load_cert_chain(certificates / "client.pem", certificates / "client.key")
            try:
                plain = socket.create_connection((other, port), timeout=HANG_TIMEOUT_S)
            except ConnectionRefusedError:
                return False
            with plain, context.wrap_socket(plain) as tls:
                tls.sendall(b"GET /version HTTP/1.1\r\nConnection: close\r\n\r\n")
                return tls.recv(1000).startswith(b"HTTP/1.1 200")

        eventually("the other address", listens)

    paths = {"cert": str(tmp_path / "node.pem"), "key": str(certificates / "node.key")}
    visit(client, addresses=other, ca=str(certificates / "ca.pem"), **paths)


def test_non_loopback_address_is_not_served_without_certificate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listeners, "is_loopback", lambda address: False)

    def client(port: int) -> None:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((LOOPBACK, port), timeout=HANG_TIMEOUT_S)

    visit(client)


def test_gateway_exits_if_tls_listener_fails(certificates: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(self: Listeners, listener: socket.socket, *_: object) -> None:
        listener.close()
        raise MemoryError

    monkeypatch.setattr(listeners, "is_loopback", lambda address: False)
    monkeypatch.setattr(Listeners, "_accept_tls", fail)
    paths = {"cert": str(certificates / "node.pem"), "key": str(certificates / "node.key")}
    with pytest.RaisesGroup(MemoryError):
        visit(lambda port: None, ca=str(certificates / "ca.pem"), **paths)

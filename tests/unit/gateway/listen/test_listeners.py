"""Tests for the listeners: JSON and gRPC share a port, and non-loopback addresses require a certificate."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import shutil
import socket
import ssl
import struct
from collections.abc import AsyncGenerator, AsyncIterator

import pytest
from support.waiting import HANG_TIMEOUT_S, eventually
from unit.gateway.listen.listening import visit

from food.gateway import api
from food.gateway.backend.identity import VERSION
from food.gateway.listen import listeners
from food.gateway.listen.listeners import LOOPBACK, Listeners
from food.gateway.memory.request_buffers import RequestBuffers
from food.gateway.proto.errors import STOPPED, EtcdError
from food.gateway.proto.messages import Message
from food.gateway.services.watch.service import Watches
from food.gateway.transport import http_endpoints
from food.gateway.transport.frames import PREFACE

pytestmark = pytest.mark.usefixtures("either_loop")


def connect(port, address=LOOPBACK):
    return socket.create_connection((address, port), timeout=HANG_TIMEOUT_S)


def http1(port, context=None):
    """Return a context manager for an HTTP connection, which uses TLS if there is a `context`."""
    if context:
        return contextlib.closing(http.client.HTTPSConnection(LOOPBACK, port, timeout=HANG_TIMEOUT_S, context=context))
    return contextlib.closing(http.client.HTTPConnection(LOOPBACK, port, timeout=HANG_TIMEOUT_S))


def fetch(connection, path, body=None):
    connection.request("POST" if body else "GET", path, body)
    response = connection.getresponse()
    return response.status, response.read()


def ask(connection, path, body=None):
    status, data = fetch(connection, path, body)
    return status, json.loads(data)


def test_a_client_that_fails_while_it_is_connected_ends_its_test() -> None:
    def client(port: int) -> None:
        assert ask(stack.enter_context(http1(port)), "/version")[0] == 200
        raise ZeroDivisionError

    with contextlib.ExitStack() as stack, pytest.raises(ZeroDivisionError):
        visit(client)


def test_a_client_that_waits_for_ever_fails_its_test(monkeypatch: pytest.MonkeyPatch) -> None:
    def client(port: int) -> None:
        with contextlib.suppress(ConnectionError), socket.create_connection((LOOPBACK, port)) as silent:
            silent.recv(1)

    monkeypatch.setattr("unit.gateway.listen.listening.VISIT_S", 0.05)
    with pytest.raises(AssertionError, match="still waits"):
        visit(client)


def test_json_and_grpc_share_a_port() -> None:
    def client(port: int) -> None:
        with http1(port) as plain:
            assert ask(plain, "/version") == (200, {"etcdserver": VERSION, "etcdcluster": "3.6.0", "storage": "3.6.0"})
            for prefix in ("v3", "v3beta", "v3alpha"):
                assert ask(plain, f"/{prefix}/kv/range", '{"key": "YQ=="}')[0] == 200
            status, answer = ask(plain, "/v3/kv/put", '{"lease": 1, "key": "YQ=="}')
            assert (status, answer["code"], answer["message"]) == (404, 5, "etcdserver: requested lease not found")
            assert ask(plain, "/v3/kv/put", "{")[0] == 400
            for request in (["/v2"], ["/v2/keys/leader?quorum=true"], ["/v2/keys/queue", "value=1"]):
                assert ask(plain, *request) == (404, {"message": http_endpoints.NO_V2, "cause": "API v2"})
            assert ask(plain, "/v3/maintenance/downgrade", "{}")[0] == 501
        with connect(port) as grpc:
            grpc.sendall(PREFACE[:3])
            grpc.sendall(PREFACE[3:])
            assert grpc.recv(9)[3] == 4, "its settings"

    visit(client)


def test_a_refusal_names_what_food_has_instead() -> None:
    def client(port: int) -> None:
        with http1(port) as connection:
            for path, instead in (
                ("maintenance/transfer-leadership", "pcs resource move"),
                ("cluster/member/add", "foodctl member"),
                ("unknown", "etcd-api.md"),
            ):
                status, answer = ask(connection, f"/v3/{path}", "{}")
                assert status == 501 and instead in answer["message"]
            assert ask(connection, "/v3/maintenance/alarm", '{"action": "ACTIVATE", "alarm": "NOSPACE"}')[0] == 501

    visit(client)
    assert "pcs resource move" in api.unknown_method_error("/etcdserverpb.Maintenance/MoveLeader").text
    assert "foodctl member" in api.unknown_method_error("/etcdserverpb.Cluster/MemberAdd").text


def test_missing_module_error_names_package(monkeypatch: pytest.MonkeyPatch) -> None:
    def client(port: int) -> None:
        with http1(port) as connection:
            status, text = fetch(connection, "/metrics")
        assert status == 404 and b"python3-prometheus-client" in text

    monkeypatch.setattr("food.gateway.api.HAS_METRICS", False)
    visit(client)


def test_prometheus_finds_metrics() -> None:
    def client(port: int) -> str:
        with http1(port) as connection:
            ask(connection, "/v3/kv/put", '{"key": "YQ=="}')
            ask(connection, "/v3/kv/put", "{}")
            return fetch(connection, "/metrics")[1].decode()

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
        with connect(port) as connection:
            connection.sendall(request_)
            assert connection.recv(1000).split()[1] == status

    visit(client)


def test_half_sent_bodies_take_bounded_memory_and_hinder_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api, "RequestBuffers", lambda *_: RequestBuffers(1 << 20))
    half = b"POST /v3/kv/put HTTP/1.1\r\nContent-Length: 400000\r\n\r\n" + bytes(399_999)

    def client(port: int) -> None:
        with contextlib.ExitStack() as stack:
            halves = [stack.enter_context(connect(port)) for _ in range(4)]
            for connection in halves:
                connection.sendall(half)
            assert halves[0].recv(1000).split()[1] == b"429"
            assert halves[1].recv(1000).split()[1] == b"429"
            halves[3].sendall(b" ")
            assert halves[3].recv(1000).split()[1] == b"400", "it was read as a whole, and is no JSON"

    visit(client)


def test_responses_to_client_that_does_not_read_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    answered = []
    monkeypatch.setattr(http_endpoints, "encode_json", lambda *_: answered.append(1) or bytes(100_000))

    def client(port: int) -> None:
        def has_stopped_answering() -> bool:
            before = len(answered)
            for _ in range(5):  # each takes the gateway's loop an iteration or more
                fetch(other, "/livez")
            return 0 < before == len(answered)

        with connect(port) as connection, http1(port) as other:
            connection.sendall(b"GET /version HTTP/1.1\r\n\r\n" * 1_000)
            eventually("the gateway waits for the client", has_stopped_answering)
            assert len(answered) < 200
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
        with http1(port) as connection:
            _, line = fetch(connection, "/v3/watch", "{}")[1].splitlines()
        error = json.loads(line)["error"]
        assert (error["grpc_code"], error["http_code"], error["message"]) == (14, 503, "etcdserver: server stopped")

    visit(client)


# --- Certificates ---


@pytest.fixture
def remote(certificates, tmp_path, monkeypatch):
    """Make the gateway treat loopback as a remote address, and return its options for files that it reloads often."""
    monkeypatch.setattr(listeners, "is_loopback", lambda address: False)
    monkeypatch.setattr(listeners, "LOAD_EVERY_S", 0.02)
    files = {"cert": "node.pem", "key": "node.key", "ca": "ca.pem"}
    return {option: shutil.copy(certificates / name, str(tmp_path)) for option, name in files.items()}


def install(source, target):
    os.replace(shutil.copy(source, f"{target}.new"), target)


def client_context(certificates, who="client"):
    context = ssl.create_default_context(cafile=certificates / "ca.pem")
    if who:
        context.load_cert_chain(certificates / f"{who}.pem", certificates / f"{who}.key")
    return context


def test_non_loopback_clients_need_certificate(certificates, remote) -> None:
    def members(port, who):
        context = client_context(certificates, who)
        context.set_alpn_protocols(["h2", "http/1.1"])  # as a proxy does
        with contextlib.suppress(ConnectionError, ssl.SSLError), http1(port, context) as connection:
            _, answer = ask(connection, "/v3/cluster/member/list", "{}")
            assert connection.sock.selected_alpn_protocol() == "h2", "it may carry gRPC"
            return answer["members"]

    (member,), *refused = visit(lambda port: [members(port, who) for who in ("client", "stranger", "")], **remote)
    assert member["clientURLs"][0].startswith("https://") and refused == [None, None]


def test_stalled_handshakes_are_evicted_for_real_clients(certificates, remote, monkeypatch) -> None:
    monkeypatch.setattr(listeners, "HANDSHAKES_MAX", 3)
    monkeypatch.setattr(listeners, "HANDSHAKE_S", 600.0)

    def client(port: int) -> None:
        with contextlib.ExitStack() as stack:
            before, after = (stack.enter_context(http1(port, client_context(certificates))) for _ in range(2))
            assert ask(before, "/version")[0] == 200
            strangers = [stack.enter_context(connect(port)) for _ in range(10)]
            assert [stranger.recv(1) for stranger in strangers[:-3]] == [b""] * 7, "all but the newest are closed"
            assert ask(before, "/version")[0] == ask(after, "/version")[0] == 200

    visit(client, **remote)


def test_a_renewed_certificate_is_used(certificates, remote, capfd) -> None:
    context = client_context(certificates)
    context.check_hostname = False

    def name(port: int) -> str:
        with context.wrap_socket(connect(port)) as tls:
            return tls.getpeercert()["subject"][0][0][1]

    def client(port: int) -> None:
        assert name(port) == "node"
        install(certificates / "client.pem", remote["cert"])
        eventually("the mismatch is reported", lambda: remote["key"] in capfd.readouterr().err)
        assert name(port) == "node", "the key is still the old one"
        install(certificates / "client.key", remote["key"])
        eventually("the new certificate", lambda: name(port) == "client")

    visit(client, **remote)


def test_a_client_that_is_not_admitted_any_more_cannot_resume_its_session(certificates, remote) -> None:
    context = client_context(certificates)

    def session_if_served(port: int, former: ssl.SSLSession | None) -> ssl.SSLSession | None:
        with (
            contextlib.suppress(ConnectionError, ssl.SSLError),
            context.wrap_socket(connect(port), server_hostname=LOOPBACK, session=former) as tls,
        ):
            tls.sendall(b"GET /version HTTP/1.1\r\n\r\n")
            return tls.session if tls.recv(1000).startswith(b"HTTP/1.1 200") else None
        return None

    def client(port: int) -> None:
        session = session_if_served(port, None)
        assert session
        install(certificates / "stranger.pem", remote["ca"])
        eventually("it is refused", lambda: not session_if_served(port, session))

    visit(client, **remote)


def test_unusable_certificate_is_reported_and_loopback_is_still_served(certificates, remote, monkeypatch, capfd):
    other, context = "127.0.0.2", client_context(certificates)
    context.check_hostname = False
    monkeypatch.setattr(listeners, "is_loopback", lambda address: address == LOOPBACK)
    os.unlink(remote["cert"])

    def listens(port: int) -> bool:
        with contextlib.suppress(ConnectionRefusedError), context.wrap_socket(connect(port, other)) as tls:
            tls.sendall(b"GET /version HTTP/1.1\r\nConnection: close\r\n\r\n")
            return tls.recv(1000).startswith(b"HTTP/1.1 200")
        return False

    def client(port: int) -> None:
        connect(port).close()
        assert not listens(port)
        said = capfd.readouterr().err
        assert said.startswith(listeners.WARNING_PREFIX) and remote["cert"] in said and "No such file" in said
        install(certificates / "node.pem", remote["cert"])
        eventually("the other address", lambda: listens(port))

    visit(client, addresses=other, **remote)


def test_non_loopback_address_is_not_served_without_certificate(remote) -> None:
    with pytest.raises(ConnectionRefusedError):
        visit(connect)


def test_gateway_exits_if_tls_listener_fails(remote, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(self: Listeners, listener: socket.socket, *_: object) -> None:
        listener.close()
        raise MemoryError

    monkeypatch.setattr(Listeners, "_accept_tls", fail)
    with pytest.raises(ExceptionGroup) as raised:
        visit(lambda port: None, **remote)
    assert {*map(type, raised.value.exceptions)} == {MemoryError}  # once for each address

"""Clients that never read their replies cost a real daemon and gateway little memory, and others are served."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import socket
import time
from base64 import b64encode
from collections.abc import Iterator
from typing import Any

import pytest
import zmq
from hpack import Encoder
from support.daemons import Node, client, report, serving, wait_for_same_state
from support.gateways import Gateway, gateway_of, to_json
from support.http2_wire import grpc_fields
from support.marks import only_long
from support.memory import MIB, Growth, limited
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, eventually

from food import aio
from food.gateway.proto.messages import SCHEMAS, encode
from food.gateway.transport import frames as http2
from food.gateway.transport.grpc_calls import PREFIX, SUCCESS
from food.shared.wire.codec import pack, unpack

PORT = 20_520
GROWTH_MIB_MAX = 64
REFUSALS = "busy", "no_quorum"  # the second comes after a wait of 2 s; clients retry after both
VALUE = bytes(range(256)) * 4096


@pytest.fixture
def node() -> Iterator[Node]:
    with serving(1, PORT) as cluster:
        with client(cluster) as writer:
            writer.put(b"large", VALUE)
        yield cluster["n1"]


def assert_small(growth: Growth, what: str) -> None:
    print(f"figure: growth of the {what}: {growth.mib:.0f} MiB (bar: {GROWTH_MIB_MAX})")
    assert growth.mib < GROWTH_MIB_MAX


@contextlib.contextmanager
def dealers(node: Node, way: str, count: int = 1) -> Iterator[list[zmq.Socket[bytes]]]:
    """Provide DEALER sockets that buffer almost nothing unless they are read."""
    with zmq.Context() as context, contextlib.ExitStack() as stack:
        found = [stack.enter_context(context.socket(zmq.DEALER)) for _ in range(count)]
        for dealer in found:
            for option, value in ((zmq.LINGER, 0), (zmq.RCVHWM, 1), (zmq.SNDHWM, 0), (zmq.RCVBUF, 65_536)):
                dealer.setsockopt(option, value)
            dealer.setsockopt(zmq.RCVTIMEO, HANG_TIMEOUT_MS)
            node.cluster.connect(dealer, f"tcp://{node.endpoint}" if way == "tcp" else f"ipc://{node.socket_path}")
        yield found


def request(node: Node, kind: str) -> list[Any]:
    """Return a request of this kind whose reply contains the large value."""
    if kind == "e":
        with dealers(node, "ipc") as (dealer,):
            dealer.send(pack([1, "e", [b"", None]]))
            cluster, revision, _ = unpack(dealer.recv(), MIB)[2]
        return ["e", [cluster, b"", None, revision - 1]]
    if kind == "w":
        return ["w", pack([0, 0, 0, "txn", [], [["get", b"large"]], []])]
    return [kind, ["get", b"large"]]


def ask(dealer: zmq.Socket[bytes], asked: list[Any], times: int) -> None:
    """Send a request `times` times, then write a marker key that shows when the daemon has processed them all."""
    for number in range(times):
        dealer.send(pack([number, *asked]))
    dealer.send(pack([times, "w", pack([0, 0, 0, "put", b"asked %d" % id(dealer), b""])]))


def served_after(node: Node, askers: int) -> None:
    with client(node.cluster) as other:
        eventually("all requests were taken", lambda: other.count(b"asked ") == askers)
        found = other.get(b"large")
        assert found and found.value == VALUE


@only_long
@pytest.mark.parametrize(
    ("kind", "way"),
    [
        ("r", "ipc"),
        *(
            pytest.param(*case, marks=only_long)
            for case in (("e", "ipc"), ("w", "ipc"), ("s", "ipc"), ("r", "tcp"), ("e", "tcp"), ("w", "tcp"))
        ),
    ],
)
def test_client_sends_600_requests_before_reading(node: Node, kind: str, way: str) -> None:
    asked, growth = request(node, kind), Growth(node.process.pid)
    with dealers(node, way) as (dealer,):
        ask(dealer, asked, 600)
        served_after(node, 1)
        assert_small(growth, "daemon")
        if way == "tcp":
            return  # the kernel closes the connection after some seconds
        answers = {}
        while len(answers) <= 600:
            assert dealer.poll(HANG_TIMEOUT_MS), f"only {len(answers)} answers"
            frame = dealer.recv()
            number, status, value = unpack(frame, 12 * MIB)
            answers[number] = "whole" if VALUE in frame else status or value
    late = [found for number, found in answers.items() if number < 600 and found not in ("whole", *REFUSALS)]
    assert all(kind == "e" and found[2] == [] for found in late), "only a watch may be answered without news"
    assert "whole" in answers.values() and "busy" in answers.values()


@only_long
@pytest.mark.parametrize("way", ["ipc", "tcp"])
def test_many_clients_never_read(node: Node, way: str) -> None:
    growth = Growth(node.process.pid)
    with dealers(node, way, 100) as found:
        for _ in range(12):  # round-robin, so that all fill their sockets at about the same time
            for dealer in found:
                dealer.send(pack([0, *request(node, "r")]))
            time.sleep(0.05)
        for dealer in found:
            ask(dealer, request(node, "r"), 10)
        served_after(node, len(found))
        assert_small(growth, "daemon")


@only_long
def test_300_reads_at_once_are_all_answered(node: Node) -> None:
    async def read_all() -> list[bool]:
        async def read() -> bool:
            found = await reader.get(b"large")
            return found is not None and found.value == VALUE

        async with aio.Client([node.endpoint], timeout_s=120) as reader:
            return await asyncio.gather(*(read() for _ in range(300)))

    growth = Growth(node.process.pid)
    assert all(asyncio.run(read_all()))
    assert_small(growth, "daemon")


def test_thousands_of_small_replies_wait_for_a_slow_reader(node: Node) -> None:
    with dealers(node, "ipc") as (dealer,):
        ask(dealer, ["r", ["get", b"absent"]], 5_000)
        served_after(node, 1)
        answers = [unpack(dealer.recv(), MIB) for _ in range(5_001)]
    assert {number for number, status, _ in answers if status == 0} == {*range(5_001)}


@only_long
def test_large_requests_wait_in_the_kernel_while_a_small_node_is_busy() -> None:
    with serving(1, PORT, limited(150)) as cluster:
        node = cluster["n1"]
        with dealers(node, "ipc") as (dealer,):
            for number in range(300):
                dealer.send(pack([number, "w", pack([0, 0, 0, "put", b"large", VALUE])]), copy=False)
            for _ in range(300):
                assert dealer.poll(HANG_TIMEOUT_MS), node.exiting
                assert unpack(dealer.recv(), MIB)[1] in (0, "busy", "no_space")


@only_long
def test_small_primary_survives_a_paused_backup() -> None:
    with serving(3, PORT, limited(150)) as cluster, client(cluster, "n1") as writer:
        writer.put(b"large", VALUE)
        wait_for_same_state(cluster)
        cluster["n3"].kill(signal.SIGSTOP)
        for _ in range(150):
            writer.put(b"large", VALUE)
        cluster["n3"].kill(signal.SIGCONT)
        wait_for_same_state(cluster)
        assert all(node.alive and report(node) for node in cluster)


# --- Through the gateway ---


@pytest.fixture
def gateway(node: Node) -> Iterator[Gateway]:
    with client(node.cluster) as writer:
        for number in range(8):
            writer.put(b"many/%d" % number, VALUE)
    with gateway_of(node) as started:
        yield started


def grpc_calls(path: str, message: bytes, count: int, window: int, first: int = 1) -> bytes:
    encoder, frames = Encoder(), []
    if first == 1:
        frames = [http2.PREFACE, http2.frame(http2.SETTINGS, 0, 0, http2.SETTING.pack(http2.SETTING_WINDOW, window))]
        frames.append(http2.frame(http2.WINDOW_UPDATE, 0, 0, max(1, window - 65_535).to_bytes(4, "big")))
    for stream in range(first, first + 2 * count, 2):
        block = encoder.encode([(*field, True) for field in grpc_fields(f"/etcdserverpb.KV/{path}")])
        frames.append(http2.frame(http2.HEADERS, http2.END_HEADERS, stream, block))
        frames.append(http2.frame(http2.DATA, http2.END_STREAM, stream, PREFIX.pack(0, len(message)) + message))
    return b"".join(frames)


def read_answers(connection: socket.socket, count: int) -> int:
    """Read until `count` calls have finished, and return the total size of their responses in bytes."""
    size, file = 0, connection.makefile("rb")
    while count:
        high, low, kind, flags, _ = http2.FRAME_HEADER.unpack(file.read(9))
        payload = file.read(high << 8 | low)
        size += len(payload) if kind == http2.DATA else 0
        if kind == http2.HEADERS and flags & http2.END_STREAM:
            assert payload == SUCCESS
            count -= 1
    return size


def at_rest(node: Node) -> None:
    """Wait until the gateway sends no more requests to the daemon."""
    seen: list[Any] = []

    def unchanged() -> bool:
        time.sleep(0.1)
        found = report(node)
        seen.append((found["reads"][0], found["writes"][0]))
        return len(seen) > 5 and seen[-5] == seen[-1]

    eventually("the gateway reads no more", unchanged)


ONE, MANY = {"key": b"large"}, {"key": b"many/", "range_end": b"many0"}
WIDE = 2**31 - 1  # nginx's window


@only_long
@pytest.mark.parametrize(
    ("way", "keys", "window"),
    [
        ("Range", ONE, WIDE),
        *(
            pytest.param(*case, marks=only_long)
            for case in (("Range", ONE, 65_535), ("Range", MANY, WIDE), ("Txn", ONE, WIDE), ("json", ONE, 0))
        ),
    ],
)
def test_a_client_of_the_gateway_never_reads(node: Node, gateway: Gateway, way: str, keys: Any, window: int) -> None:
    if way == "json":
        body = to_json(keys).encode()
        sent = b"POST /v3/kv/range HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body) * 600
    else:
        message = {"failure": [{"request_range": keys}], "compare": [{"key": b"large"}]} if way == "Txn" else keys
        sent = grpc_calls(way, encode(SCHEMAS[f"{way}Request"], message), 600, window)
    growths = Growth(gateway.process.pid), Growth(node.process.pid)
    with socket.create_connection((gateway.address, gateway.port), HANG_TIMEOUT_S) as connection:
        connection.sendall(sent)
        at_rest(node)
        assert len(connection.recv(60_000, socket.MSG_WAITALL | socket.MSG_PEEK)) > 1_000, "it was not served"
        assert gateway.call("kv/range", key=b"large")["kvs"][0]["value"] == b64encode(VALUE).decode()
        assert_small(growths[0], "gateway")
        assert_small(growths[1], "daemon")


@only_long
def test_large_ranges_after_small_ones_wait_and_are_all_answered(node: Node, gateway: Gateway) -> None:
    small, large = (encode(SCHEMAS["RangeRequest"], keys) for keys in ({"key": b"absent"}, ONE))
    growth = Growth(gateway.process.pid)
    with socket.create_connection((gateway.address, gateway.port), HANG_TIMEOUT_S) as connection:
        connection.sendall(grpc_calls("Range", small, 200, WIDE))
        read_answers(connection, 200)
        connection.sendall(grpc_calls("Range", large, 300, WIDE, first=401))
        at_rest(node)
        assert read_answers(connection, 300) > 300 * MIB
    assert_small(growth, "gateway")

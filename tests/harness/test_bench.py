"""Tests the failover timeline, and that the load generators act like real clients and count only correct responses."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import hpack
import msgpack
import pytest
import zmq
from bench import generator, throughput, timeline
from bench.generator import Refused
from bench.go_headers import GoHeaders
from support.marks import only_long


def test_each_call_by_grpc_has_another_deadline_that_enters_the_table() -> None:
    headers, decoder, deadlines, sizes = GoHeaders(), hpack.Decoder(), set(), set()
    for path in ["/Put"] + ["/Range"] * 400:
        block = headers.block(path.encode())
        found = dict(decoder.decode(block))
        assert (found[":path"], found["te"], found["client-api-version"], len(found)) == (path, "trailers", "3.5", 9)
        assert 29_999_000 < int(found["grpc-timeout"].removesuffix("u")) <= 30_000_000
        deadlines.add(found["grpc-timeout"])
        sizes.add(len(block))
    assert len(deadlines) == 401
    assert min(sizes) < 20 and len(decoder.header_table.dynamic_entries) > 70


def test_grpc_response_needs_a_message_and_the_end_of_the_stream() -> None:
    def frame(kind: int, flags: int, payload: bytes) -> bytes:
        return len(payload).to_bytes(3) + bytes([kind, flags, 0, 0, 0, 1]) + payload

    head, data, end = frame(1, 4, b"200"), frame(0, 0, b"value"), frame(1, 5, b"status")
    assert generator.parse_grpc_response(head + data + end) == b"value"
    assert generator.parse_grpc_response(head + data) is None
    assert generator.parse_grpc_response(head + data + end + end[:5]) is None
    with pytest.raises(Refused):
        generator.parse_grpc_response(end)


@contextlib.contextmanager
def answering_zeromq(answer: Callable[[str, Any], list[Any]]) -> Iterator[str]:
    """Run a real ZeroMQ server that replies with `answer(kind, body)`. Yield its endpoint."""
    ended = threading.Event()
    with zmq.Context() as context, context.socket(zmq.ROUTER) as server:
        server.setsockopt(zmq.LINGER, 0)
        server.setsockopt(zmq.HEARTBEAT_IVL, 5)  # the load must find the answers between the pings
        server.setsockopt(zmq.HEARTBEAT_TIMEOUT, 3_600_000)
        port = server.bind_to_random_port("tcp://127.0.0.1")

        def serve() -> None:
            while not ended.is_set():
                if server.poll(20):
                    client, frame = server.recv_multipart()
                    number, kind, body = msgpack.unpackb(frame)
                    server.send_multipart([client, msgpack.packb([number, *answer(kind, body)])])

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield f"127.0.0.1:{port}"
        ended.set()
        thread.join()


@only_long
@pytest.mark.parametrize("value_bytes", [5, 300])  # ZMTP has short and long frames
def test_food_load_numbers_the_writes_of_a_session(value_bytes: int, capsys: pytest.CaptureFixture[str]) -> None:
    commands: list[list[Any]] = []  # of each session, in order
    values: dict[bytes, bytes] = {}

    def answer(kind: str, body: Any) -> list[Any]:
        if kind == "r":
            assert body[0] == "get"
            return [0, [values[body[1]], 7]]
        session, seq, done, op, *args = msgpack.unpackb(body)
        if op == "open":
            assert (session, seq, done) == (0, 0, 0)
            commands.append([])
            return [0, len(commands)]
        assert op == "put"
        commands[session - 1].append((seq, done, args[0]))
        values[args[0]] = args[1]
        return [0, 2**40]

    options = ["--clients", "3", "--seconds", "0.2", "--value-bytes", str(value_bytes)]
    with answering_zeromq(answer) as endpoint:
        assert generator.main(["plaintext", endpoint, *options]) == 0
        written = len(commands)
        assert generator.main(["plaintext", endpoint, *options, "--reads"]) == 0
    writes, _ = (json.loads(line)[0] for line in capsys.readouterr().out.splitlines())
    assert written == 3
    assert len(values) == 6  # a key each
    for sent in commands:
        assert sent == [(number, number - 1, sent[0][2]) for number in range(1, len(sent) + 1)]
    assert min(map(len, commands[:3])) > 1
    assert sum(map(len, commands[:3])) >= writes["requests"]
    assert [len(sent) for sent in commands[3:]] == [1, 1, 1]  # what is read
    assert all(len(value) == value_bytes for value in values.values())


@only_long
@pytest.mark.parametrize("refused", ["open", "put", "get"])
def test_food_error_stops_the_load_and_is_printed(refused: str, capsys: pytest.CaptureFixture[str]) -> None:
    def answer(kind: str, body: Any) -> list[Any]:
        op = body[0] if kind == "r" else msgpack.unpackb(body)[3]
        if op == refused:
            return [0, [b"another value", 1]] if op == "get" else ["not_primary", {"text": "n2 leads"}]
        return [0, 1]

    with answering_zeromq(answer) as endpoint:
        assert generator.main(["plaintext", endpoint, "--clients", "2", "--seconds", "0.2", "--reads"]) == 1
    said = capsys.readouterr()
    assert said.out == ""
    assert ("another value" if refused == "get" else "n2 leads") in said.err


@only_long
@pytest.mark.parametrize("name", ["food", "food-pair", "plaintext", "gateway-tls"])
def test_food_is_measured(name: str, tmp_path: Path) -> None:
    plan = throughput.Plan(1, 0.3, (1, 8), (name,), ("writes", "reads"), tmp_path)
    rows = throughput.measure(plan, print)
    assert [(row.kind, row.clients) for row in rows] == [("writes", 1), ("writes", 8), ("reads", 1), ("reads", 8)]
    assert all(row.errors == 0 for row in rows)
    assert list(tmp_path.iterdir()) == []  # nothing stays behind


def test_the_timeline_of_a_failover_has_the_lines_of_all_logs_in_order(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    at = datetime(datetime.now().year, 12, 18, 16, 56, 12)

    def stamp(ms: int) -> str:
        return f"{at:%H:%M:%S}.{ms:03}"

    (tmp_path / "pacemaker.log").write_text(
        f"Dec 18 {stamp(120)} n1 pacemaker-controld  [46] (execute_rsc_action)  notice: Initiating promote of food\n"
        f"Dec 18 {stamp(130)} n1 pacemaker-based     [41] (cib_process)  info: nothing that matters\n"
    )
    (tmp_path / "food.log").write_text(
        f"{at:%Y-%m-%d}T{stamp(200)} food[98] notice: food daemon: primary of epoch 2\n"
        f"{at:%Y-%m-%d}T{stamp(900)} food[98] info: food daemon: later\n"
    )
    lab = SimpleNamespace(nodes=["n1"], path=lambda node, inside: tmp_path / Path(inside).name)
    timeline.draw(cast(Any, lab), at.timestamp() + 0.1, at.timestamp() + 0.25)
    assert capsys.readouterr().out.splitlines() == [
        "      0  a client       last acknowledgement",
        "     20  n1 Pacemaker   Initiating promote of food",
        "    100  n1             daemon: primary of epoch 2",
        "    150  a client       first acknowledgement",
        "",
        "write gap: 150 ms",
    ]

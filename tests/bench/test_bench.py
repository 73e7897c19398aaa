"""The benches beside the peers: the load they make, what they make of its figures, and that food can be measured."""

from __future__ import annotations

import contextlib
import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import hpack
import msgpack
import pytest
import zmq
from bench import failover, generator, redis_writer, throughput, timeline
from bench.generator import Refused
from bench.go_headers import GoHeaders
from bench.systems import SYSTEMS
from bench.throughput import Row
from support.load import read_history, write_gap_ms
from support.waiting import eventually

STORED = b"+OK\r\n:1\r\n"


@contextlib.contextmanager
def answering(answer: Callable[[bytes], list[bytes]]) -> Iterator[str]:
    """A server that sends, in pieces, `answer(what was received)` for each recv. Yields its endpoint."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve(link: socket.socket) -> None:
            with link, contextlib.suppress(OSError):  # the load may close the connection at any time
                link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while data := link.recv(65536):
                    for piece in answer(data):
                        link.sendall(piece)

        def accept() -> None:
            with contextlib.suppress(OSError):
                while True:
                    threading.Thread(target=serve, args=(server.accept()[0],), daemon=True).start()

        thread = threading.Thread(target=accept, daemon=True)
        thread.start()
        yield f"127.0.0.1:{server.getsockname()[1]}"
        server.shutdown(socket.SHUT_RDWR)
        thread.join()


def http(body: bytes, status: bytes = b"200 OK") -> bytes:
    return b"HTTP/1.1 %b\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body)


def test_redis_load_sends_set_and_wait_as_one(capsys: pytest.CaptureFixture[str]) -> None:
    asked = set()

    def answer(data: bytes) -> list[bytes]:
        asked.add(data)
        return [STORED[:7], STORED[7:]]  # in two pieces: the load must put them together

    with answering(answer) as endpoint:
        assert generator.main(["redis", endpoint, "--clients", "3", "--seconds", "0.2", "--value-bytes", "5"]) == 0
    (figures,) = json.loads(capsys.readouterr().out)
    assert figures["requests"] > 0
    assert figures["errors"] == 0
    assert figures["own_cpu_us"] > 0
    assert len(asked) == 3  # a key each
    assert all(data.startswith(b"*3\r\n$3\r\nSET\r\n") for data in asked)
    assert all(data.endswith(b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n") for data in asked)


def test_etcd_load_reads_what_it_wrote(capsys: pytest.CaptureFixture[str]) -> None:
    stored = {}

    def answer(data: bytes) -> list[bytes]:
        head, _, body = data.partition(b"\r\n\r\n")
        fields = json.loads(body)
        if head.startswith(b"POST /v3/kv/put "):
            stored[fields["key"]] = fields["value"]
            return [http(b"{}")]
        assert head.startswith(b"POST /v3/kv/range ")
        assert set(fields) == {"key"}  # neither serializable nor an older revision
        whole = http(json.dumps({"kvs": [{"value": stored[fields["key"]]}]}, separators=(",", ":")).encode())
        return [whole[:20], whole[20:90], whole[90:]]

    with answering(answer) as endpoint:
        assert generator.main(["etcd", endpoint, "--clients", "1,4", "--seconds", "0.2", "--reads"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert [(figures["clients"], figures["kind"]) for figures in found] == [(1, "reads"), (4, "reads")]
    assert all(figures["requests"] > 0 for figures in found)
    assert len(stored) == 5


@pytest.mark.parametrize(
    ("peer", "answer"),
    [
        ("redis", b"-READONLY You can't write against a read only replica.\r\n"),
        ("redis", b"+OK\r\n:0\r\n"),  # WAIT says that no replica has it
        ("etcd", http(b'{"error":"no leader"}', b"503 Service Unavailable")),
    ],
)
def test_a_refusal_ends_the_load_with_its_words(peer: str, answer: bytes, capsys: pytest.CaptureFixture[str]) -> None:
    with answering(lambda _: [answer]) as endpoint:
        assert generator.main([peer, endpoint, "--clients", "2", "--seconds", "0.2"]) == 1
    said = capsys.readouterr()
    assert said.out == ""
    assert repr(answer)[2:20] in said.err


def test_a_read_of_another_value_is_refused() -> None:
    with socket.socket() as unused:
        _, redis = generator.redis(unused, b"key", b"value")
        _, etcd = generator.etcd(unused, b"key", b"value")
    assert redis.answered(b"$5\r\nvalue\r\n")
    assert not redis.answered(b"$5\r\nva")
    for wrong in (b"$-1\r\n", b"$5\r\nother\r\n"):
        with pytest.raises(Refused):
            redis.answered(wrong)
    assert etcd.answered(http(b'{"kvs":[{"value":"dmFsdWU="}]}'))
    with pytest.raises(Refused):
        etcd.answered(http(b'{"header":{}}'))  # no such key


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


def test_an_answer_by_grpc_is_a_message_and_then_the_end_of_the_stream() -> None:
    def frame(kind: int, flags: int, payload: bytes) -> bytes:
        return len(payload).to_bytes(3) + bytes([kind, flags, 0, 0, 0, 1]) + payload

    head, data, end = frame(1, 4, b"200"), frame(0, 0, b"value"), frame(1, 5, b"status")
    assert generator.answer_by_grpc(head + data + end) == b"value"
    assert generator.answer_by_grpc(head + data) is None
    assert generator.answer_by_grpc(head + data + end + end[:5]) is None
    with pytest.raises(Refused):
        generator.answer_by_grpc(end)


@contextlib.contextmanager
def answering_zeromq(answer: Callable[[str, Any], list[Any]]) -> Iterator[str]:
    """ZeroMQ's own socket, which replies with status and result as `answer(kind, body)` says. Yields its endpoint."""
    ended = threading.Event()
    with zmq.Context() as context, context.socket(zmq.ROUTER) as server:
        server.setsockopt(zmq.LINGER, 0)
        server.setsockopt(zmq.HEARTBEAT_IVL, 5)  # the load must find the answers between the pings
        server.setsockopt(zmq.HEARTBEAT_TIMEOUT, 5000)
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
    writes, reads = (json.loads(line)[0] for line in capsys.readouterr().out.splitlines())
    assert writes["requests"] > 3
    assert reads["requests"] > 3
    assert written == 3
    assert len(values) == 6  # a key each
    for sent in commands:
        assert sent == [(number, number - 1, sent[0][2]) for number in range(1, len(sent) + 1)]
    assert sum(map(len, commands[:3])) >= writes["requests"]
    assert [len(sent) for sent in commands[3:]] == [1, 1, 1]  # what is read
    assert all(len(value) == value_bytes for value in values.values())


@pytest.mark.parametrize("refused", ["open", "put", "get"])
def test_a_refusal_of_food_ends_the_load_with_its_words(refused: str, capsys: pytest.CaptureFixture[str]) -> None:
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


def row(number: int, system: str, per_second: float) -> Row:
    return Row(number, system, "writes", 64, per_second, 1.0, 2.0, 0, 20.0)


def test_ratios_are_taken_in_pairs() -> None:
    """The ratio of the medians would be 1.5 here."""
    rows = [row(0, "food", 100), row(0, "etcd", 50), row(1, "etcd", 100), row(1, "food", 300)]
    rows += [row(2, "etcd", 400), row(2, "food", 150)]
    (entry,) = throughput.summary(rows)
    assert list(entry["systems"]) == ["food", "etcd"]
    assert entry["systems"]["food"]["per_second"] == {"median": 150, "least": 100, "most": 300}
    assert entry["ratios"] == {"etcd": {"median": 2.0, "least": 0.375, "most": 3.0}}
    text = throughput.table({"versions": {"food": "", "etcd": ""}, "summary": [entry]})
    assert text.splitlines()[-1] == "| writes/s, 64 clients | 150 (1 / 2 ms) | 100 (1 / 2 ms) | 2.00 |"


def test_plaintext_food_is_compared_if_it_was_measured() -> None:
    """Its load is that of the others."""
    (entry,) = throughput.summary([row(0, "food", 100), row(0, "plaintext", 300), row(0, "etcd", 150)])
    assert {name: ratio["median"] for name, ratio in entry["ratios"].items()} == {"food": 3.0, "etcd": 2.0}
    text = throughput.table({"versions": {"food": "", "plaintext": "", "etcd": ""}, "summary": [entry]})
    assert text.splitlines()[0].endswith("| plaintext food ÷ food | plaintext food ÷ etcd by JSON |")


def test_a_whole_run_compares_each_gateway_with_etcd_by_the_same_protocol() -> None:
    speeds = dict(zip(SYSTEMS, (90, 100, 40, 30, 80, 50, 200), strict=True))
    rows = [row(0, name, speed) for name, speed in speeds.items()]
    report = {"versions": speeds, "unlike": speeds, "rows": [asdict(row) for row in rows]}
    ratios = [throughput.table(part).splitlines()[-1].split(" | ")[-1] for part in throughput.parts(report)]
    assert ratios == ["0.50 |", "0.50 |", "0.60 |"]


def test_every_system_is_first_in_turn() -> None:
    firsts = [throughput.turned(("food", "etcd", "redis"), number)[0] for number in range(4)]
    assert firsts == ["food", "etcd", "redis", "food"]


@pytest.mark.parametrize("name", ["food", "plaintext"])
def test_food_is_measured(name: str, tmp_path: Path) -> None:
    plan = throughput.Plan(1, 0.3, (1, 8), (name,), ("writes", "reads"), tmp_path)
    rows = throughput.measure(plan, print)
    assert [(row.kind, row.clients) for row in rows] == [("writes", 1), ("writes", 8), ("reads", 1), ("reads", 8)]
    assert all(row.per_second > 0 and row.errors == 0 for row in rows)
    assert list(tmp_path.iterdir()) == []  # nothing stays behind


def test_the_picture_shows_what_the_table_says() -> None:
    rows = [row(0, "food", 9000), row(0, "etcd", 6000), row(0, "redis", 45000)]
    report = {
        "date": "2026-11-25T13:00:00+00:00",
        "machine": {"processors": 2, "memory_gib": 23.5, "fsync_ms": 0.16},
        "plan": {"rounds": 1, "kinds": ["writes"]},
        "versions": {"food": "", "etcd": "", "redis": ""},
        "unlike": {"redis": "not linearizable"},
        "summary": throughput.summary(rows),
    }
    svg = throughput.picture(report)
    for text in ("9k", "6k", "45k", "1.50 × etcd", "0.20 × Redis", "Redis: not linearizable.", "2 processors"):
        assert text in svg, text


# --- Failovers ---


class RedisNode:
    """A node that answers what the writer asks; `master` and `keys` may be shared with others."""

    def __init__(self, name: str, roles: dict[str, str], keys: set[str]):
        self.name, self.roles, self.keys = name, roles, keys

    def __call__(self, data: bytes) -> list[bytes]:
        words = [word for word in data.decode().split("\r\n") if word and word[0] not in "*$"]
        master = self.roles["master"] == self.name
        match words:
            case ["INFO", "replication"]:
                info = f"# Replication\r\nrole:{'master' if master else 'slave'}\r\n"
                return [f"${len(info)}\r\n{info}\r\n".encode()]
            case ["SET", key, _, "WAIT", "1", _]:
                if not master:
                    return [b"-READONLY\r\n", b":0\r\n"]
                self.keys.add(key)
                return [b"+OK\r\n:1\r\n"]
            case ["EXISTS", *keys]:
                return [f":{len(self.keys.intersection(keys))}\r\n".encode()]
        raise AssertionError(words)


@pytest.mark.parametrize("loses", [0, 2])
def test_the_redis_writer_follows_the_primary_and_counts_what_is_lost(tmp_path: Path, loses: int) -> None:
    roles, keys, path = {"master": "a"}, set[str](), tmp_path / "history.jsonl"
    with (
        answering(RedisNode("a", roles, keys)) as a,
        answering(RedisNode("b", roles, keys)) as b,
        path.open("w") as out,
    ):
        load = redis_writer.Load([a, b], 1000.0, out)
        thread = threading.Thread(target=load.run, args=(2,))
        thread.start()
        eventually("no writes at the first", lambda: len(load.acked) > 20)
        roles["master"] = ""
        time.sleep(0.1)  # what was under way is answered
        before = len(load.acked)
        time.sleep(0.3)
        assert len(load.acked) == before
        moved = time.monotonic()
        roles["master"] = "b"
        eventually("no writes at the second", lambda: len(load.acked) > before + 20)
        load.stop = True
        thread.join(10)
        keys -= set(load.acked[:loses])
        assert load.lost() == loses
    history, _ = read_history(path)
    assert [write.key for write in history.writes] == load.acked
    assert write_gap_ms(history, moved) >= 300


def test_failovers_are_compared_pair_by_pair() -> None:
    found = {
        "food": {"move": [100.0, 300.0, 200.0], "kill": [500.0, 500.0, 500.0]},
        "ocf:heartbeat:redis": {"move": [1000.0, 1500.0, 4000.0], "kill": [10_000.0, 5000.0, 20_000.0]},
        "Pacemaker alone": {"move": [150.0, 150.0, 150.0], "kill": [200.0, 200.0, 200.0]},
    }
    rows = failover.summary(found)
    assert [(row["event"], row["ratio"]["median"]) for row in rows] == [("move", 0.1), ("kill", 0.05)]
    report = {"summary": rows, "rounds": 3, "date": "2026-11-25", "machine": {"processors": 2, "memory_gib": 23.5}}
    last = failover.table(report).splitlines()[-1]
    assert last == "| kill | 500 (500 to 500) | 10,000 (5,000 to 20,000) | 200 (200 to 200) | 1/20.0 |"
    assert "food: 1/20 of ocf:heartbeat:redis" in failover.picture(report)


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

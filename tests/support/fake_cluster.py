"""A fake cluster with fault injection: the client ports of several nodes, backed by one state.

It gives exactly the guarantees of wire-protocol.md, and no more. tests/processes shows that real daemons give the
same ones. Everything runs in one thread; a test may set `primary` from its own thread at any time.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence
from typing import Any, Self

import pytest
import zmq

from food.core.state import imports
from food.core.state.commands import InvalidCommand
from food.core.state.exports import Exports
from food.core.state.lease_clock import LeaseClock
from food.core.state.machine import Result, State
from food.shared.security.encryption_keys import INSECURE, ClientKeys
from food.shared.wire.codec import InvalidFrame, pack, pack_batch, unpack

POLL_MS = 5  # how soon a change of `stopped` takes effect


class FakeCluster:
    """A fake cluster in which each read or write that reaches the primary consumes the next of `faults`.

    ok        no fault
    ignore    it is not executed and gets no reply
    mute      it is executed and gets no reply
    twice     it is executed and gets two replies
    late      it is executed; its reply comes with that of the next request
    garbage   it is executed and gets only malformed replies
    a code    it is not executed; this code is the reply
    """

    def __init__(self, nodes: int = 3, endpoints: Sequence[str] = ()):
        self.state = State()
        self.exports = Exports("the fake cluster")
        self.index = 0
        self.epoch = 1
        self.primary: int | None = 0
        self.claims: dict[int, int] = {}  # by node: the epoch in which it wrongly believes to be primary
        self.stopped: set[int] = set()  # nodes that do not read their sockets
        self.hints = True  # backups name the primary
        self.amnesia = False  # the sessions forget what was executed, so a repeated write is executed again
        self.faults: deque[str] = deque()
        self.requests: list[tuple[int, str]] = []  # (node, kind) of each read and write, in order
        self.probes = self.batches = 0
        self.keys: ClientKeys | None = None  # what it hands out on a Unix socket; it never encrypts
        self.failover_s: int | None = None
        self._late: list[list[bytes]] = []
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._sockets: list[zmq.Socket[bytes]] = []
        self.endpoints: list[str] = []
        for number in range(nodes):
            socket = self._context.socket(zmq.ROUTER)
            socket.setsockopt(zmq.LINGER, 0)
            if endpoints:
                socket.bind(f"ipc://{endpoints[number]}")
                self.endpoints.append(endpoints[number])
            else:
                self.endpoints.append(f"127.0.0.1:{socket.bind_to_random_port('tcp://127.0.0.1')}")
            self._sockets.append(socket)
        self._environment = pytest.MonkeyPatch()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)

    def __enter__(self) -> Self:
        """Start to serve. Over TCP, choose plaintext for the clients in this process and its children."""
        if not self.endpoints[0].startswith("/"):
            self._environment.setenv("FOOD_KEY_FILE", INSECURE)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join()
        self._context.destroy(linger=0)
        self._environment.undo()

    def promote(self, node: int) -> None:
        self.epoch += 1
        self.primary = node

    def _serve(self) -> None:
        poller = zmq.Poller()
        while not self._stopping.is_set():
            for node, socket in enumerate(self._sockets):  # unread messages would make each poll return at once
                poller.register(socket, 0 if node in self.stopped else zmq.POLLIN)
            if not poller.sockets:
                self._stopping.wait(POLL_MS / 1000)
                continue
            events = dict(poller.poll(POLL_MS))
            for node, socket in enumerate(self._sockets):
                if socket in events and node not in self.stopped:
                    self._drain(node, socket)

    def _drain(self, node: int, socket: zmq.Socket[bytes]) -> None:
        for _ in range(1000):
            try:
                who, *_, frame = socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            for reply in self._answer(node, frame):
                socket.send_multipart([who, reply])

    def _answer(self, node: int, frame: bytes) -> list[bytes]:
        try:
            number, kind, body = unpack(frame, 4_000_000)
        except (InvalidFrame, ValueError):
            return []
        if kind == "b":
            self.batches += 1
            replies = [reply for part in body for reply in self._answer(node, pack(part))]
            return [pack_batch(number, 0, replies)] if replies else []
        if kind == "i":
            self.probes += 1
            return [pack([number, 0, self._info(node)])]
        if kind == "k":
            return [pack([number, 0, self.keys and {"server": self.keys.server, "secret": self.keys.secret}])]
        if kind == "e":  # where a watch begins
            return [pack([number, 0, ["c", self.state.revision, []]])]
        self.requests.append((node, kind))
        if kind == "s":
            return [pack([number, *self._execute("r", body)])]
        if node in self.claims:
            return []
        if node != self.primary:
            return [pack([number, "not_primary", {"text": "this node is a backup", **self._hint()}])]
        fault = self.faults.popleft() if self.faults else "ok"
        if fault not in ("ok", "ignore", "mute", "twice", "late", "garbage"):
            return [pack([number, fault, {"text": f"the test wants {fault}"}])]
        if fault == "ignore":
            return []
        reply = pack([number, *self._execute(kind, body)])
        if fault == "mute":
            return []
        if fault == "late":
            self._late.append([reply])
            return []
        if fault == "garbage":
            return [b"", b"\xc1", pack(7), pack([number]), pack([str(number), 0, 1]), pack([number + 1000, 0, 99])]
        late = [frame for frames in self._late for frame in frames]
        self._late.clear()
        return [*late, reply, reply] if fault == "twice" else [*late, reply]

    def _execute(self, kind: str, body: Any) -> Result:
        if kind == "r" and self.state.importing and not imports.serves(self.state.imported, body[0]):
            return self.state.imported.refusal(self.state.log_version)
        if kind == "r" and body[0] == "export":
            return self.exports.query(self.state, body[1:])
        if kind == "r" and body[0] == "lease":
            return Result(0, LeaseClock(self.state.leases).describe(body[1], 0, 0))
        if kind == "r" and body[0] == "renew" and body[1] in self.state.leases:
            return Result(0, self.state.leases[body[1]].ttl_ms)
        if kind == "r":
            return self.state.query(body[0], body[1:])
        try:
            self.state.check(body)
        except InvalidCommand as error:
            return Result(error.code, error.fields)
        session, seq, *_ = unpack(body, 4_000_000)
        if self.amnesia and session in self.state.sessions:
            self.state.sessions[session].seq = seq - 1
        self.index += 1
        return self.state.apply(self.index, body)

    def _hint(self) -> dict[str, Any]:
        if self.primary is None or not self.hints:
            return {}
        return {"primary": self.endpoints[self.primary], "node": f"n{self.primary + 1}"}

    def _info(self, node: int) -> dict[str, Any]:
        leads = node == self.primary or node in self.claims
        leader = None
        if self.primary is not None and self.hints:
            leader = {"node": f"n{self.primary + 1}", "endpoint": self.endpoints[self.primary]}
        members = [
            {
                "node": f"n{number + 1}",
                "store": f"s{number + 1}",
                "voting": True,
                "answers": number not in self.stopped,
                "endpoint": self.endpoints[number],
                "role": "primary" if number == self.primary else "backup",
                "epoch": [self.epoch, "s1"],
                "last": self.index,
                "lag": 0,
                "state": "in sync",
                "score": 100 - number,
                "since_s": 12.5,
            }
            for number in range(len(self.endpoints))
        ]
        return {
            "node": f"n{node + 1}",
            "cluster": "c",
            **({"failover_s": self.failover_s} if self.failover_s else {}),
            "role": "primary" if leads else "backup",
            "epoch": [self.claims.get(node, self.epoch), "s1"],
            "primary": leader,
            "commit": self.index,
            "last": self.index,
            "applied": self.index,
            "revision": self.state.revision,
            "members": members,
            "self": {"store": f"s{node + 1}"},
        }


def delete_one_key_at_a_time(monkeypatch):
    """Make the state refuse a deletion of several keys, and the client use batches of one key."""

    def any_span(state, args, chosen):
        match args:
            case [[], [["del", first, end]], []] if state.count(first, end):
                return first, end
        return None

    monkeypatch.setattr("food.core.state.deletion.large_span", any_span)
    monkeypatch.setattr("food.core.state.deletion.KEYS_MAX", 1)
    monkeypatch.setattr("food.client.keys.DELETED_KEYS_MAX", 1)

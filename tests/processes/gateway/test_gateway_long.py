"""The gateway through many failovers, and with ten thousand watchers."""

from __future__ import annotations

import contextlib
import http.client
import resource
import select
import socket
import threading
import time
from collections.abc import Sequence
from itertools import count, cycle
from typing import Any

from processes.gateway.follower import Follower, text
from support import linearizability
from support.daemons import Cluster, Node, client, promote_best, report
from support.gateways import Endpoint, Gateway, gateways, to_json
from support.long import size
from support.marks import only_long
from support.memory import mib
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, eventually

FAILOVERS = size(0, 8, 12)
WRITES_BETWEEN = 30
PAUSE_S = size(0, 0.02, 0)  # between a client's requests, except just before a kill
KEYS = "k1", "k2", "k3"


class Clients:
    """Threads that write and read, and record their history. After an error, each moves to the next gateway."""

    def __init__(self, gateways: Sequence[Endpoint]):
        self.history: list[tuple[Any, ...]] = []  # in the format of tests/support/linearizability.py
        self.written: dict[str, int] = {}  # the revision of each value whose write was acknowledged
        self.pause_s = PAUSE_S
        self._ending = threading.Event()
        self._threads = [
            threading.Thread(target=self._work, args=(f"{op} {number}", op, [*gateways[number:], *gateways[:number]]))
            for number in range(len(gateways))
            for op in ("put", "get")
        ]
        for thread in self._threads:
            thread.start()

    def _work(self, name: str, op: str, gateways: Sequence[Endpoint]) -> None:
        others = cycle(gateways)
        gateway = next(others)
        for number in count():
            if self._ending.wait(self.pause_s):
                return
            key, value = KEYS[number % len(KEYS)], f"{name} {number}" if op == "put" else None
            invoked, result = time.monotonic(), None
            try:
                result = self._put(gateway, key, value) if value else self._get(gateway, key)
            except (OSError, http.client.HTTPException, KeyError):  # KeyError: the response is an error
                gateway = next(others)
            returned = time.monotonic() if result else None
            self.history.append((name, op, key, value, result, invoked, returned))

    def _put(self, gateway: Endpoint, key: str, value: str) -> int:
        answer = gateway.call("kv/put", key=key.encode(), value=value.encode())
        revision = self.written[value] = int(answer["header"]["revision"])
        return revision

    def _get(self, gateway: Endpoint, key: str) -> tuple[str | None, int]:
        answer = gateway.call("kv/range", key=key.encode())
        assert answer["header"]
        (row,) = answer.get("kvs") or [None]
        return (text(row["value"]), int(row["mod_revision"])) if row else (None, 0)

    def wait_for_writes(self, writes: int) -> None:
        wanted = len(self.written) + writes
        eventually("clients write", lambda: len(self.written) >= wanted)

    def end(self) -> None:
        self._ending.set()
        for thread in self._threads:
            thread.join()


@only_long
def test_clients_see_one_store_and_every_event_once_through_many_failovers() -> None:
    """The primary's daemon is killed, and every other time its gateway, too."""
    with Cluster(3, 19_960) as cluster:
        primary = promote_best(cluster)
        with gateways(cluster) as nodes, contextlib.ExitStack() as stack:
            endpoints = [Endpoint(gateway.endpoint) for gateway in nodes.values()]
            followers = [
                stack.enter_context(Follower(*endpoints[at:], *endpoints[:at], key=b"k", range_end=b"l"))
                for at in range(len(endpoints))
            ]
            clients = Clients(endpoints)
            try:
                for number in range(FAILOVERS):
                    clients.pause_s = 0  # so that the kill hits a request of every client
                    clients.wait_for_writes(WRITES_BETWEEN)
                    primary.kill()
                    clients.pause_s = PAUSE_S
                    primary = fail_over(cluster, primary, nodes, with_gateway=number % 2 == 1)
                clients.wait_for_writes(WRITES_BETWEEN)
            finally:
                clients.end()
            last = int(endpoints[0].call("kv/put", key=b"k", value=b"last")["header"]["revision"])
            for follower in followers:
                eventually("the last event", lambda it=follower: it.revisions[-1] == last)
    told = followers[0].revisions
    assert told == sorted(set(told)), "an event came twice, or too late"
    by_value = {value: revision for (_, value), revision in zip(followers[0].events, told, strict=True)}
    assert len(by_value) == len(told), "a write took effect twice"
    assert clients.written.items() <= by_value.items(), "an event is missing"
    for follower in followers:
        assert (follower.revisions, follower.events) == (told, followers[0].events)
    assert not (wrong := linearizability.check(clients.history)), wrong
    unknown = sum(op == "put" and result is None for _, op, _, _, result, *_ in clients.history)
    print(f"{FAILOVERS} failovers, {len(clients.history)} operations, {len(told)} events, {unknown} unknown writes")


def fail_over(cluster: Cluster, primary: Node, nodes: dict[str, Gateway], with_gateway: bool) -> Node:
    """Promote another node, restart the killed primary, and return the promoted node."""
    if with_gateway:
        nodes[primary.name].close()
    found = promote_best(cluster)
    primary.start()
    if with_gateway:
        nodes[primary.name] = Gateway.beside(primary)
    eventually("the node is back", lambda: primary.score is not None)
    return found


# --- Many watchers ---

WATCHERS = 10_000
AT_ONCE = 100  # that are opened
IDLE_S = size(0, 5.0, 20.0)
MEMORY_MIB_MAX = 400


def key(number: int) -> bytes:
    return b"%d" % number


def watch(gateway: Endpoint, numbers: Sequence[int]) -> list[socket.socket]:
    """Open one watch per number, each on its own connection, as programs on many machines would."""
    host, _, port = gateway.endpoint.partition(":")
    opened = [socket.create_connection((host, int(port)), timeout=HANG_TIMEOUT_S) for _ in numbers]
    for connection, number in zip(opened, numbers, strict=True):
        body = to_json({"create_request": {"key": key(number)}}).encode()
        connection.sendall(b"POST /v3/watch HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
    for connection in opened:
        received = b""
        while not received.endswith(b"}}\n\r\n"):
            more = connection.recv(4096)
            assert more, "the gateway has closed the connection"
            received += more
        assert b'"created":true' in received
    return opened


@only_long
def test_ten_thousand_idle_watchers_take_bounded_memory_and_leave_the_role_alone() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with Cluster(1, 19_960) as cluster, contextlib.ExitStack() as stack:
        node = promote_best(cluster)
        gateway = stack.enter_context(gateways(cluster))["n1"]
        before, pid = report(node), gateway.process.pid
        watchers = [
            stack.enter_context(watcher)
            for first in range(0, WATCHERS, AT_ONCE)
            for watcher in watch(gateway, range(first, first + AT_ONCE))
        ]
        opened, ends = mib(pid), time.monotonic() + IDLE_S
        with client(cluster) as food:
            while time.monotonic() < ends:
                food.put("another", "")
                time.sleep(PAUSE_S)
        poll = select.poll()
        for watcher in watchers:
            poll.register(watcher, select.POLLIN)
        assert not poll.poll(0), "a watcher heard something"
        number = WATCHERS // 2
        gateway.ok("kv/put", key=key(number), value=b"x")
        assert [found for found, _ in poll.poll(HANG_TIMEOUT_MS)] == [watchers[number].fileno()]
        after, idle = report(node), mib(pid)
        assert (after["role"], after["epoch"]) == (before["role"], before["epoch"]) and before["role"] == "primary"
        assert idle < min(MEMORY_MIB_MAX, 1.2 * opened), (opened, idle)
        print(f"{WATCHERS} watchers: the gateway takes {opened:.0f} MiB, and {idle:.0f} MiB after {IDLE_S:.0f} s")

"""A sweep over clusters, faults and clients, with real replicas, gateways and asyncio clients in virtual time.

Invariant: once another primary takes writes, every watch delivers them about as soon, or ends with an error within a
few seconds. Only a watch on a node that is cut off may end. No watch skips or repeats a change.
"""

import asyncio
import base64
import itertools
import json
import math
import re
from typing import NamedTuple

import pytest
from support.http2_wire import Socket
from support.marks import only_long
from support.virtual_time import now, virtually

from food import Unavailable
from food.client.defaults import TIMEOUT_S
from food.client.retry import WATCH_S
from food.core.environment import Promotability
from food.core.state.commands import LOG_VERSION
from food.gateway.transport.http1 import Http1
from food.gateway.transport.peer import Peer
from simulator.connected_clients import OUTSIDE, Network
from simulator.node import TICK_MS
from simulator.scripted import bootstrapped
from simulator.witness import witnessed_pair

KEY = b"k/1"
ETCD_CALLS = {
    "watch": {"create_request": {"key": base64.b64encode(KEY).decode()}},
    "election/observe": {"name": base64.b64encode(b"k").decode()},
}
DELAY_S_MAX = 0.45  # from a write to its event. Each reply takes up to a tick here.
# These count from the fault:
NOTICED_S = 1.5  # until then, a client cannot know that its node is lost
NO_LEADER_S, STOPPED_S = 5.5, 8.5  # an etcd client has its error, with and without `hasleader`
UNAVAILABLE_S = NOTICED_S + WATCH_S + TIMEOUT_S  # food's client keeps trying for its timeout
QUIET_S = 5

CLUSTERS = {
    "pair": witnessed_pair,
    "pair+learner": lambda: witnessed_pair(3),
    "three": lambda: bootstrapped(3, LOG_VERSION),
    "five": lambda: bootstrapped(5, LOG_VERSION),
}
LOST_NODES = {  # n1 is the primary
    "pair": ("n1", "n2"),
    "pair+learner": ("n1", "n3", "n1+n3"),
    "three": ("n1", "n2"),
    "five": ("n1", "n1+n2", "n1+n5"),
}
FAULTS = ("power", "crash", "isolation", "peer-links")


class Situation(NamedTuple):
    cluster: str
    lost: str
    fault: str
    fault_at_ms: int = 1_000  # shifts the fault against the clients' polls
    start_ms: int = 500  # shifts those polls against the gateways' status polls
    is_quiet: bool = False  # nobody writes around the fault
    isolation_ms: int = 1_500
    takeover_ms: int = 1_000
    promote_ms: int = 0  # if set, no node takes over, and Pacemaker promotes one this long after the fault

    def __str__(self):
        return "-".join(map(str, self))


def situations():
    for cluster, fault in itertools.product(CLUSTERS, FAULTS):
        for lost in LOST_NODES[cluster]:
            yield Situation(cluster, lost, fault)
    for cluster, lost in (("pair", "n1"), ("three", "n1"), ("five", "n1+n2")):
        for fault in ("isolation", "peer-links"):
            yield Situation(cluster, lost, fault, isolation_ms=20_000)
    for fault_at_ms in range(1_000, 2_000, 100):
        yield Situation("pair", "n1", "isolation", fault_at_ms, is_quiet=True)
        yield Situation("pair", "n1", "power", fault_at_ms, start_ms=1_000, is_quiet=True, takeover_ms=1_200)
        yield Situation("three", "n1", "power", fault_at_ms, is_quiet=True)
    for cluster, takeover_ms, promote_ms in itertools.product(("pair", "three"), (0, 1_000), (3_600, 5_000, 7_200)):
        yield Situation(cluster, "n1", "power", takeover_ms=takeover_ms, promote_ms=promote_ms)
    yield Situation("pair+learner", "n1", "power", takeover_ms=0, promote_ms=7_200)
    yield Situation("pair+learner", "n3", "isolation", takeover_ms=0)


class Watcher:
    """What one watch has received, and when."""

    def __init__(self, name, host, error_s_max):
        self.name, self.host, self.error_s_max = f"{name} on {host}", host, error_s_max
        self.events = []  # (value, time)
        self.ended_at = math.inf

    async def follow_food(self, client):
        try:
            async for event in client.watch(KEY):
                self.events.append((event.value, now()))
        except Unavailable:
            self.ended_at = now()

    async def follow_etcd(self, api, path, hasleader):
        socket, body, read = Socket(), json.dumps(ETCD_CALLS[path]), 0
        socket.connection = Http1(socket, api, Peer())
        head = f"Content-Length: {len(body)}\r\nConnection: close\r\n" + "Grpc-Metadata-Hasleader: true\r\n" * hasleader
        socket.connection.receive(f"POST /v3/{path} HTTP/1.1\r\n{head}\r\n{body}".encode())
        while not socket.closed:
            await asyncio.sleep(TICK_MS / 1000)
            values, read = re.findall(rb'"value": ?"(.*?)"', socket.sent[read:]), len(socket.sent)
            self.events += [(base64.b64decode(value), now()) for value in values]
        assert b"no leader" in socket.sent or b"server stopped" in socket.sent
        self.ended_at = now()

    def violation(self, written, fault_at, may_end):
        """Return how this watch has broken the invariant, or "". `written` has the time of each acknowledged value."""
        values = [value for value, _ in self.events if value in written]
        if not values or values != [*written][: len(values)]:
            return f"got {values}"
        if self.ended_at < math.inf:
            took_s = self.ended_at - fault_at
            return "" if may_end and 0 < took_s <= self.error_s_max else f"ended after {took_s:.2f} s"
        seen = dict(self.events)
        # The survivors may learn only from the next primary that the last write before the fault was committed.
        due_at = max(fault_at + NOTICED_S, min(at for at in written.values() if at > fault_at))
        delay_s = max(seen.get(value, math.inf) - max(at, due_at) for value, at in written.items())
        return f"was {delay_s:.2f} s late" if delay_s > DELAY_S_MAX else ""


async def start_watchers(network):
    """Start each kind of watch at each node."""
    names, watchers = network.sim.names, []
    for index, name in enumerate(names):
        for host, nodes in ((name, [name]), (OUTSIDE, [name]), (OUTSIDE, names[index:] + names[:index])):
            watchers.append(watcher := Watcher(f"client of {nodes}", host, UNAVAILABLE_S))
            network.tasks.append(asyncio.create_task(watcher.follow_food(network.client(host, nodes))))
        for watched_node in dict.fromkeys((name, "n1")):
            api = await network.gateway(name, watched_node)
            for path, hasleader in itertools.product(ETCD_CALLS, (True, False)):
                error_s_max = NO_LEADER_S if hasleader else STOPPED_S
                watchers.append(watcher := Watcher(f"{path} via {watched_node}, {hasleader=},", name, error_s_max))
                network.tasks.append(asyncio.create_task(watcher.follow_etcd(api, path, hasleader)))
    return watchers


def strike(network, fault, lost):
    network.cut_from_peers = lost
    if fault in ("power", "isolation"):
        network.cut_from_clients = network.sim.cut_from_witness = lost
    if fault == "crash":
        network.closed_ports = lost
    if fault in ("power", "crash"):
        for name in lost:
            network.sim.node(name).crash()


async def run(network, written, duration_ms, writes=True):
    """Advance time. With `writes`, each node that believes that it is the primary gets a write every 200 ms."""
    sim = network.sim
    for _ in range(duration_ms // TICK_MS):
        for node in sim.nodes:
            if writes and sim.now % 200 == 0 and node.up and node.running.role == "primary":
                sim.propose(node.name, f"{node.name} {sim.now}".encode(), KEY)
        written |= {value: now() for value, result in await network.tick() if result.status == 0}


PLAIN = Situation("pair", "n1", "isolation")


@pytest.mark.parametrize(
    "situation", [pytest.param(one, marks=() if one == PLAIN else only_long) for one in situations()], ids=str
)
@virtually
async def test_every_watch_follows_the_new_primary_or_ends(situation, monkeypatch):
    sim, lost, written = CLUSTERS[situation.cluster](), {*situation.lost.split("+")}, {}
    for node in sim.nodes:
        node.change_environment(isolation_ms=situation.isolation_ms, takeover_ms=situation.takeover_ms)
        if not situation.promote_ms:
            node.change_environment(promotability=Promotability.ALLOWED)
    sim.run(1_000)
    sim.replies.clear()
    network = Network(sim, monkeypatch)
    try:
        watchers = await start_watchers(network)
        await run(network, written, situation.start_ms, writes=False)
        await run(network, written, 400)
        await run(network, written, situation.fault_at_ms, writes=not situation.is_quiet)
        strike(network, situation.fault, lost)
        fault_at = now()
        if situation.promote_ms:
            await run(network, written, situation.promote_ms)
            sim.show_terminated("n2", "n1")
            sim.begin_promotion("n2")
        await run(network, written, QUIET_S * 1000, writes=not situation.is_quiet)
        await run(network, written, 8_000 if situation.fault == "isolation" else 1_000)
        await run(network, written, 1_000, writes=False)
        assert max(written.values()) > fault_at + QUIET_S, "no primary takes writes"
        primary = max(written, key=written.get).split()[0].decode()
        cut_off = {*sim.names} - lost if primary in lost else lost
        alive = [one for one in watchers if situation.fault != "power" or one.host not in lost]
        may_end = cut_off if situation.fault != "crash" else ()
        found = {one.name: one.violation(written, fault_at, one.host in may_end) for one in alive}
    finally:
        await network.close()
    violations = [f"{name} {text}" for name, text in found.items() if text]
    assert not violations, "\n".join(violations)

"""Connect real asyncio clients and gateways to a scripted simulation's nodes, in virtual time.

Only the sockets and the daemon's dispatch of requests are replaced. A node's endpoint is `NAME:1`.
"""

import asyncio
import select
from types import SimpleNamespace
from typing import NamedTuple

import msgpack
from support.statuses import report
from support.virtual_time import now

from food.aio import Client, channels, keys
from food.client import channels as blocking_channels
from food.client.discovery import PrimaryFinder
from food.client.sockets import Sockets
from food.gateway.api import Api, Services
from food.gateway.backend import fast_channel
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.shared.wire.codec import pack
from simulator.node import TICK_MS

OUTSIDE = "a host that is no node"


def endpoint_of(name):
    return f"{name}:1"


def status_of(sim, name):
    transport = SimpleNamespace(endpoint=endpoint_of(name), client_endpoint=endpoint_of, keys=None)
    transport.authenticator = SimpleNamespace(recent_refusals={})
    return report(sim.replica(name), transport, sim.now)


class SimulatedSockets(Sockets):
    def __init__(self, settings):
        self.finder = PrimaryFinder(settings.target.endpoints)
        self.epoll = select.epoll()
        self.poller = SimpleNamespace(poll=lambda timeout_ms: self.readable())
        self.network = self.host = self.on_readable = None
        self.inbox = []
        self._opened, self._unsent_probes = set(), set()

    @property
    def closed(self):
        return self.epoll.closed

    def close(self):
        self.epoll.close()

    def readable(self):
        ready, self.inbox = self.inbox, []
        return ready

    def receive(self, ready):
        return ready

    def _send(self, endpoint, frame, credential=None):
        if endpoint not in self._opened:  # ZeroMQ connects in the background
            self._opened.add(endpoint)
            return False
        return self.network.send(self, endpoint.partition(":")[0], frame)


class Pending(NamedTuple):
    sockets: SimulatedSockets
    node: str
    id: int


class Network:
    """The links among a simulation's nodes and their clients. A cut link drops messages without notice."""

    def __init__(self, sim, monkeypatch):
        self.sim = sim
        self.cut_from_peers = set()  # these nodes' daemons reach only each other
        self.cut_from_clients = set()  # likewise for the connections of clients and gateways
        self.closed_ports = set()  # the nodes that reject connections
        self.tasks, self._channels, self._statuses = [], [], {}
        monkeypatch.setattr(channels, "WatchedSockets", SimulatedSockets)
        for module in (channels, blocking_channels, fast_channel, keys):
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=now))

    def client(self, host, nodes):
        client = Client([*map(endpoint_of, nodes)])
        self._attach(client._channels, host, nodes[0])
        return client

    async def gateway(self, host, watched_node):
        """Start the gateway of the node `host`, which gets its changes from `watched_node` at first."""
        daemons = Daemons([*map(endpoint_of, dict.fromkeys([host, *self.sim.names]))])
        self._attach(daemons._channels, host, watched_node)
        identity = Identity(daemons)
        await identity.wait_for_cluster()
        services = Services(daemons, identity)
        self.tasks += map(asyncio.create_task, (identity.run(), services.watches.run()))
        return Api(services, lambda node, address: address)

    def _attach(self, transport, host, first_node):
        sockets = transport._sockets
        sockets.network, sockets.host, sockets.on_readable = self, host, transport._on_readable
        sockets.finder.last_responder = sockets.finder.endpoints.index(endpoint_of(first_node))
        if len(sockets.finder.endpoints) > 1:
            sockets._opened.add(endpoint_of(first_node))  # or the client would begin with another node
        self._channels.append(transport)

    async def close(self):
        for task in self.tasks:
            assert not task.done() or not task.exception(), task
            task.cancel()
        for transport in self._channels:
            await transport.close()

    def connects(self, host, name):
        return self.sim.node(name).up and (host in self.cut_from_clients) == (name in self.cut_from_clients)

    def send(self, sockets, name, frame):
        if not self.connects(sockets.host, name):
            return name not in self.closed_ports
        number, kind, body = msgpack.unpackb(frame)
        if kind == "b":
            return all(self.send(sockets, name, pack(part)) for part in body)
        request, replica = Pending(sockets, name, number), self.sim.replica(name)
        if kind == "i":
            self._reply(request, 0, self._status(name))
        elif kind == "e":
            replica.watch(request, body, self.sim.now)
        elif kind == "s":
            replica.read_stale(request, body[0], body[1:])
        else:
            assert kind == "r", kind
            replica.read(request, body[0], body[1:], self.sim.now)
        return True

    def _status(self, name):
        if name not in self._statuses:
            self._statuses[name] = status_of(self.sim, name)
        return self._statuses[name]

    def _reply(self, request, status, value):
        if self.connects(request.sockets.host, request.node):
            request.sockets.inbox.append((endpoint_of(request.node), pack([request.id, status, value])))
            asyncio.get_running_loop().call_soon(request.sockets.on_readable)

    async def tick(self):
        """Advance the nodes and the clients by one tick, and return the replies to the script's own requests."""
        sim = self.sim
        await asyncio.sleep(TICK_MS / 1000)
        sim.tick()
        while sim.wire:
            sent = sim.wire[0]
            if (sent.source in self.cut_from_peers) == (sent.target in self.cut_from_peers):
                sim.deliver(sent)
            else:
                sim.wire.remove(sent)
        replies, sim.replies, self._statuses = sim.replies, [], {}
        for request, result in replies:
            if isinstance(request, Pending):
                self._reply(request, *result)
        return [(request, result) for request, result in replies if not isinstance(request, Pending)]

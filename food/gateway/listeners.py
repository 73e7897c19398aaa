"""Accepts connections. gRPC and JSON share a port, because clients use the addresses from the member list for both.

Programs on this node need no certificate. Other clients need one, unless the parameter `plaintext` allows everybody.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import socket
import ssl
import sys
from collections.abc import Callable
from functools import partial
from typing import cast

from food.gateway.api import Api, Services
from food.gateway.http1 import Http1
from food.gateway.http2 import PREFACE, Http2
from food.gateway.identity import Identity
from food.gateway.tls import context
from food.shared.addresses import is_loopback

IP_FREEBIND, IPV6_FREEBIND = 15, 78  # to listen on an address that this machine may get later; Python lacks the names
LOOPBACK = "127.0.0.1"
CONNECTIONS_MAX = 20_000
BACKLOG = 1_000
HANDSHAKE_S = 8.0
# Any stranger can begin a handshake, which takes 50 KiB, or 300 without uvloop. When there are too many, the gateway
# pauses after each new connection, so that even in a flood a client has about 2 s for its handshake.
HANDSHAKES_MAX, ACCEPT_PAUSE_S = 1_000, 0.002
LOAD_EVERY_S = 30.0  # the certificates, which may have been renewed
TROUBLE = "trouble: "  # a line on standard error that begins so is shown in food-state: guardian/gateway_process.py


class Connection(asyncio.Protocol):
    """Tells by the first bytes which protocol the client speaks."""

    def __init__(self, api: Api):
        self._api = api
        self._transport: asyncio.Transport
        self._first = b""
        self._protocol: Http1 | Http2 | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports do not derive from this class
        self._api.connections += 1
        if self._api.connections > CONNECTIONS_MAX:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        if self._protocol is None:
            self._first += data
            if len(self._first) < 4:
                return
            kind = Http2 if self._first[:4] == PREFACE[:4] else Http1
            self._protocol, data = kind(self._transport, self._api), self._first
        self._protocol.receive(data)

    def pause_writing(self) -> None:
        if self._protocol:
            self._protocol.paused(True)

    def resume_writing(self) -> None:
        if self._protocol:
            self._protocol.paused(False)

    def connection_lost(self, error: Exception | None) -> None:
        self._api.connections -= 1
        if self._protocol:
            self._protocol.lost()


class Listeners:
    """Without usable certificates only programs on this node are served, until there are some."""

    def __init__(self, args: argparse.Namespace, tasks: asyncio.TaskGroup):
        self._tasks = tasks  # if a task that accepts connections fails, the gateway ends and is started again
        self._port: int = args.port
        addresses = [address for address in args.addresses.split(",") if address]
        self._addresses = addresses if any(map(is_loopback, addresses)) else [LOOPBACK, *addresses]
        self._plaintext: bool = args.plaintext
        self._files: tuple[str, str, str] = args.cert, args.key, args.ca
        self._tls: ssl.SSLContext | None = None  # from the newest files that could be used
        self._fault = ""  # of the certificates, when they were loaded last
        self._servers: list[asyncio.Server] = []  # without TLS
        self._acceptors: list[asyncio.Task[None]] = []  # with TLS
        self._handshakes: dict[socket.socket, asyncio.Task[None]] = {}  # the oldest one first

    async def open(self, services: Services) -> None:
        """Raises OSError."""
        local, remote = Api(services, self._local_url(services.identity)), Api(services, self._remote_url)
        for address in dict.fromkeys(self._addresses):
            if self._plaintext:
                await self._listen(address, remote)
            elif is_loopback(address):
                await self._listen(address, local)
        await self._load_certificates(remote)

    async def renew_certificates(self, services: Services) -> None:
        """New connections use the newest files, as with etcd."""
        remote = Api(services, self._remote_url)
        while True:
            await asyncio.sleep(LOAD_EVERY_S)
            await self._load_certificates(remote)

    async def _load_certificates(self, remote: Api) -> None:
        if self._plaintext or not self._files[0]:
            return
        try:
            self._tls = context(*self._files)
        except OSError as error:
            # They may be replaced just now, one after the other. So a fault is told once it is found again.
            if not self._tls or self._fault == str(error):
                print(f"{TROUBLE}{error}", file=sys.stderr, flush=True)
            self._fault = str(error)
            return
        self._fault = ""
        if not self._acceptors:
            for address in dict.fromkeys(self._addresses):
                if not is_loopback(address):
                    listener = bound(address, self._port)
                    self._acceptors.append(self._tasks.create_task(self._accept_tls(listener, remote)))

    async def _accept_tls(self, listener: socket.socket, api: Api) -> None:
        """The servers of asyncio would begin any number of handshakes. Here the oldest one gives way to a new one."""
        with listener:
            while True:
                try:
                    client, _ = await asyncio.get_running_loop().sock_accept(listener)
                except OSError:  # for example, this process has no file descriptor left
                    await asyncio.sleep(ACCEPT_PAUSE_S)
                    continue
                self._handshakes[client] = asyncio.create_task(self._shake_hands(client, api))
                crowded = len(self._handshakes) > HANDSHAKES_MAX
                if crowded:
                    self._handshakes.pop(next(iter(self._handshakes))).cancel()
                await asyncio.sleep(ACCEPT_PAUSE_S if crowded else 0)

    async def _shake_hands(self, client: socket.socket, api: Api) -> None:
        assert self._tls, "without a context, the client would be served without a certificate"
        with contextlib.suppress(OSError):  # the client has no valid certificate, is silent, or has left
            await asyncio.get_running_loop().connect_accepted_socket(
                partial(Connection, api), client, ssl=self._tls, ssl_handshake_timeout=HANDSHAKE_S
            )
        self._handshakes.pop(client, None)

    def _remote_url(self, node: str, address: str) -> str:
        return f"{'http' if self._plaintext else 'https'}://{address}:{self._port}" if address else ""

    def _local_url(self, identity: Identity) -> Callable[[str, str], str]:
        """Clients on loopback may lack the certificate that other nodes ask for, so they are told this node only."""
        return lambda node, _: f"http://{LOOPBACK}:{self._port}" if node == identity.node else ""

    async def _listen(self, address: str, api: Api) -> None:
        loop, listener = asyncio.get_running_loop(), bound(address, self._port)
        self._servers.append(await loop.create_server(partial(Connection, api), sock=listener, backlog=BACKLOG))

    def close(self) -> None:
        for server in self._servers:
            server.close()
        for task in (*self._acceptors, *self._handshakes.values()):
            task.cancel()


def bound(address: str, port: int) -> socket.socket:
    six = ":" in address
    # asyncio turns Nagle's algorithm off, which delays answers by 40 ms, only if the socket names its protocol.
    listener = socket.socket(socket.AF_INET6 if six else socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    with contextlib.ExitStack() as stack:
        stack.callback(listener.close)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # If a client's machine dies, its idle connections end after 25 s. Each connection inherits this.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in ((socket.TCP_KEEPIDLE, 10), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 3)):
            listener.setsockopt(socket.IPPROTO_TCP, option, value)
        listener.setsockopt(*((socket.IPPROTO_IPV6, IPV6_FREEBIND) if six else (socket.IPPROTO_IP, IP_FREEBIND)), 1)
        try:
            listener.bind((address, port))
            listener.listen(BACKLOG)
        except OSError as error:
            raise OSError(f"cannot listen on {address} port {port}: {error.strerror}") from None
        listener.setblocking(False)
        stack.pop_all()
    return listener

"""The listening sockets. gRPC and JSON share a port, because clients use the member list's URLs for both.

Remote clients need a certificate unless the `plaintext` parameter is set. `etcd_local` decides who is admitted on
loopback. The destination address decides, not where the client runs: a local program that connects to the node's own
address needs a certificate too. `metrics_port` admits anyone and serves no API calls.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import socket
import time
from collections.abc import Awaitable, Callable
from functools import partial

from food.gateway.api import Api, Services
from food.gateway.backend.identity import Identity, UrlOf
from food.gateway.listen import handshakes
from food.gateway.listen.connection import Connection, ListenerPolicy
from food.gateway.listen.local_users import LocalUsers, check_kernel
from food.gateway.listen.revocation import ClientTrust, read_crl
from food.gateway.listen.sockets import BACKLOG, bound, canonical_address, wait_readable
from food.gateway.listen.tls import ServerContext, context, expiries
from food.gateway.reports import (
    CERTIFICATES_PREFIX,
    EXPIRED_PREFIX,
    EXPIRES_PREFIX,
    INHERITED,
    NOTICE_PREFIX,
    WARNING_PREFIX,
    report,
)
from food.shared.net.addresses import is_loopback
from food.shared.security.x509 import format_date

LOOPBACK, LOOPBACK_V6 = "127.0.0.1", "::1"
HANDSHAKE_S = 8.0
# Anyone can start a handshake, which takes 50 KiB (300 KiB without uvloop). Above the limit, the gateway pauses after
# each accept, so that even during a flood a client has about 2 s to finish its handshake.
HANDSHAKES_MAX, ACCEPT_PAUSE_S = 1_000, 0.002
LOAD_EVERY_S = 30.0  # interval for reloading the certificates, which may have been renewed


class Listeners:
    """All listening sockets of the gateway.

    The TLS listeners open only after the certificates and the revocation list have loaded successfully once.
    """

    def __init__(self, args: argparse.Namespace, tasks: asyncio.TaskGroup):
        self._tasks = tasks  # if an accept task fails, the gateway exits and is restarted
        self._args = args
        self._port: int = args.port  # 0: there is only metrics_port
        # Plaintext never overrides a restricted etcd_local.
        self._plaintext: bool = args.plaintext and args.local == "open"
        self._addresses = addresses = [address for address in args.addresses.split(",") if address]
        self._optional: list[str] = []  # a machine may lack IPv6
        # An unrestricted port does not listen on ::1 by default, because a firewall may protect it only for IPv4.
        if args.local == "open" and not any(map(is_loopback, addresses)):
            addresses.insert(0, LOOPBACK)
        elif args.local != "open" and not any(is_loopback(address) and ":" not in address for address in addresses):
            self._optional = [] if any(map(is_loopback, addresses)) else [LOOPBACK_V6]
            self._addresses = [LOOPBACK, *self._optional, *addresses]
        self._users = LocalUsers(admits_group=args.local == "group") if args.local in ("group", "user") else None
        self._kernel_checked = False
        self._trust = ClientTrust()
        self._tls: ServerContext | None = None  # from the newest files that could be used
        self._names: set[str] = set()  # by which clients may know this node
        self._load_error = ""  # the error from the last certificate load, if any
        self._tls_policies: dict[str, ListenerPolicy] = {}  # by address
        self._servers: list[asyncio.Server] = []  # without TLS
        self._acceptors: list[asyncio.Task[None]] = []  # with TLS
        self._handshakes: dict[socket.socket, asyncio.Task[None]] = {}  # the oldest one first
        self._policies: list[ListenerPolicy] = []  # of the open sockets
        self.sockets: list[socket.socket] = []
        self._inherited: dict[tuple[str, int], socket.socket] = {}  # by address and port, until they are used
        self._has_stopped = False

    @property
    def connections(self) -> list[Connection]:
        return [connection for policy in self._policies for connection in policy.connections]

    @property
    def most_clients(self) -> int:
        """The highest number of admitted clients among the listeners, each of which has its own limit."""
        apis = (policy.api for policy in self._policies if policy.api is not policy.monitoring_api)
        return max((api.connections for api in apis), default=0)

    @property
    def has_handshakes(self) -> bool:
        return bool(self._handshakes)

    def report_warnings(self) -> None:
        """Tell the guardian of certificates that will keep clients out. Call this every second."""
        if self._args.beats and (found := self._trust.warnings.report(time.time())):
            report(CERTIFICATES_PREFIX, json.dumps(found))

    async def open(
        self, services: Services, inherit: Callable[[], Awaitable[list[socket.socket]]] | None = None
    ) -> None:
        """Start listening on all configured addresses and ports. Raises OSError.

        `inherit` returns the former gateway's sockets. It is called last, because their clients wait from then on.
        """
        local = Api(services, self._local_url(services.identity), down_url_of=self._remote_url)
        remote = Api(services, self._remote_url, down_url_of=self._remote_url)
        monitoring = Api(services, None)
        own = (services.identity.node.lower(), socket.gethostname().lower())
        listed = (name.lower().removesuffix(".") for name in self._args.hosts.split(","))
        hosts = {"localhost", *own, *(name.partition(".")[0] for name in own), *listed}
        self._names = hosts
        await self._renew(services)
        inherited = await inherit() if inherit else []
        self._keep_configured(inherited)
        for address in dict.fromkeys(self._addresses):
            loopback = is_loopback(address)
            policy = partial(
                ListenerPolicy, monitoring_api=monitoring, loopback=loopback, hosts=hosts, refusals=services.refusals
            )
            if self._args.metrics_port:
                await self._listen(address, self._args.metrics_port, policy(monitoring))
            if not self._port:
                continue
            if self._plaintext:
                await self._listen(address, self._port, policy(remote))
            elif loopback and self._args.local != "certificate":
                await self._listen(address, self._port, policy(local, users=self._users))
            else:
                self._tls_policies[address] = policy(remote, trust=self._trust)
        self._listen_with_tls()
        while self._inherited:  # without a usable certificate, nobody would accept their clients
            self._inherited.popitem()[1].close()
        if any(listener in inherited and listener.getsockname()[1] == self._port for listener in self.sockets):
            report(NOTICE_PREFIX, INHERITED)

    def _keep_configured(self, inherited: list[socket.socket]) -> None:
        """Keep the sockets that this gateway would open anyway, and close the others, which might be in its way."""
        ports = self._port, self._args.metrics_port
        wanted = {(canonical_address(address), port): (address, port) for address in self._addresses for port in ports}
        for listener in inherited:
            if place := wanted.get(listener.getsockname()[:2]):
                listener.setblocking(False)
                listener.set_inheritable(False)
                self._inherited[place] = listener
            else:
                listener.close()

    async def renew_certificates(self, services: Services) -> None:
        """Reload the TLS certificates and the CRL periodically, forever.

        New connections use the reloaded files, and open connections that are no longer trusted are closed.
        """
        while True:
            await asyncio.sleep(LOAD_EVERY_S)
            await self._renew(services)

    async def _renew(self, services: Services) -> None:
        if self._port and self._users and not self._kernel_checked:
            try:
                check_kernel()
                self._kernel_checked = True
            except OSError as error:
                report(WARNING_PREFIX, error)
        if self._port and self._args.cert and not self._plaintext:
            await self._load_certificates(services)

    async def _load_certificates(self, services: Services) -> None:
        args, load_error = self._args, ""
        try:
            if args.crl:
                self._trust.revoked_serials = await asyncio.to_thread(read_crl, args.crl)
        except OSError as error:
            load_error = str(error)
        try:
            if self._tls or not load_error:  # with a broken CRL, keep the last good one and still renew the certificate
                self._tls = context(args.cert, args.key, args.ca, args.tls12)
                self._trust.set_authorities(self._tls.authorities)
                self._report_expiries(services)
                self._trust.warnings.on_own_certificate(self._tls.certificate, self._names, self._addresses)
        except (OSError, ValueError) as error:
            load_error = load_error or str(error)
        for policy in self._tls_policies.values():
            policy.drop_untrusted(policy.certified)
        # The files may be in the middle of being replaced one by one, so report an error only when it repeats.
        if load_error and (not self._tls or self._load_error == load_error):
            report(WARNING_PREFIX, load_error)
        self._load_error = load_error
        self._listen_with_tls()

    def _listen_with_tls(self) -> None:
        if self._tls and not self._acceptors and not self._has_stopped:
            for address, policy in self._tls_policies.items():
                if listener := self._try_bind(address, self._port, policy):
                    self._acceptors.append(self._tasks.create_task(self._accept_tls(listener, policy)))

    def _report_expiries(self, services: Services) -> None:
        found = expiries(self._args.cert, self._args.ca, time.time())
        if found != services.expiries:
            services.expiries.clear()
            services.expiries.update(found)
            if self._args.beats:
                report(EXPIRES_PREFIX, json.dumps(found))
        expired = [f"{name} expired on {format_date(end)}" for name, (_, end) in found.items() if end <= time.time()]
        if expired:
            report(EXPIRED_PREFIX, " and ".join(expired))

    async def _accept_tls(self, listener: socket.socket, policy: ListenerPolicy) -> None:
        """Accept TLS connections, canceling the oldest pending handshake when there are too many.

        asyncio's own servers would start an unlimited number of handshakes.
        """
        with listener:
            while True:
                try:
                    client, address = listener.accept()  # the loop's sock_accept can lose a client if it is canceled
                except BlockingIOError:
                    await wait_readable(listener)
                    continue
                except OSError:  # for example, this process has no file descriptor left
                    await asyncio.sleep(ACCEPT_PAUSE_S)
                    continue
                client.setblocking(False)
                self._handshakes[client] = asyncio.create_task(self._handshake(client, address, policy))
                crowded = len(self._handshakes) > HANDSHAKES_MAX
                if crowded:
                    self._handshakes.pop(next(iter(self._handshakes))).cancel()
                await asyncio.sleep(ACCEPT_PAUSE_S if crowded else 0)

    async def _handshake(self, client: socket.socket, address: object, policy: ListenerPolicy) -> None:
        assert self._tls, "without a context, the client would be served without a certificate"
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                partial(Connection, policy), client, ssl=self._tls, ssl_handshake_timeout=HANDSHAKE_S
            )
        except OSError as error:
            if cause := handshakes.describe_failure(error):
                cause = handshakes.WITH_AUTO.get(cause, cause) if self._args.secret else cause
                policy.refusals.add_handshake(address, cause)
            error.__traceback__ = None  # asyncio's frames hold the error, so they and the TLS buffers form a cycle
        self._handshakes.pop(client, None)

    def _remote_url(self, node: str, address: str) -> str:
        return f"{'http' if self._plaintext else 'https'}://{address}:{self._port}" if address else ""

    def _local_url(self, identity: Identity) -> UrlOf:
        """Return a function that maps a member to its URL for loopback clients: 127.0.0.1 for this node, "" for others.

        Loopback clients may lack the certificate that other nodes require.
        """
        return lambda node, _: f"http://{LOOPBACK}:{self._port}" if node == identity.node else ""

    async def _listen(self, address: str, port: int, policy: ListenerPolicy) -> None:
        if listener := self._try_bind(address, port, policy):
            loop = asyncio.get_running_loop()
            self._servers.append(await loop.create_server(partial(Connection, policy), sock=listener, backlog=BACKLOG))

    def _try_bind(self, address: str, port: int, policy: ListenerPolicy) -> socket.socket | None:
        try:
            listener = self._inherited.pop((address, port), None) or bound(address, port)
        except OSError:
            if address in self._optional:
                return None
            raise
        self.sockets.append(listener)
        self._policies.append(policy)
        return listener

    async def stop_listening(self) -> None:
        """Close the listening sockets. The clients that were accepted keep their connections and handshakes."""
        self._has_stopped = True
        loop = asyncio.get_running_loop()
        for task in self._acceptors:
            task.cancel()
        if isinstance(loop, asyncio.SelectorEventLoop):  # a closed server would drop a client that it has just accepted
            for server in self._servers:
                loop.remove_reader(server.sockets[0].fileno())
        await asyncio.sleep(0)
        for server in self._servers:
            server.close()
        await asyncio.gather(*self._acceptors, return_exceptions=True)

"""One client's connection, and the door that it came through: who the client is, and which calls it gets."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Collection
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any, cast

from food.gateway.api import Api
from food.gateway.listen.handshakes import TLS_AT_PLAIN_PORT
from food.gateway.listen.local_users import LocalUsers, peer_uid
from food.gateway.listen.revocation import Chain, ClientTrust
from food.gateway.memory.budget import Account
from food.gateway.proto.responses import text
from food.gateway.reports import Refusals
from food.gateway.transport.http1 import Http1
from food.gateway.transport.peer import Peer

if find_spec("hpack"):  # metrics_port alone works without it
    from food.gateway.transport.http2 import Http2

GUESTS_MAX = 200  # connections that anybody can make, at one door. The one that was idle longest gives way
HTTP2_PREFIX, TLS_PREFIX = b"PRI ", b"\x16\x03"


@dataclass
class ListenerPolicy:
    """The rules of one listening socket."""

    api: Api
    monitoring_api: Api  # has no call that reaches a key. Whoever is not admitted gets this one, even to be refused
    loopback: bool
    hosts: Collection[str]
    refusals: Refusals
    users: LocalUsers | None = None  # if only they are admitted
    trust: ClientTrust | None = None  # if it speaks TLS

    def __post_init__(self) -> None:
        self.guests: dict[Connection, None] = {}
        self.certified: dict[Connection, Chain] = {}  # all that use TLS

    def drop_untrusted(self, connections: Collection[Connection]) -> None:
        """Abort those of the connections whose certificate was revoked, or whose authority has left etcd_ca."""
        assert self.trust
        for connection in [*connections]:
            chain, name = self.certified[connection], connection.peer.common_name
            if (serial := self.trust.find_revoked(chain)) is not None:
                self.refusals.add("revoked", f"etcd_crl lists serial {serial:X}, of {name!a}")
                connection.abort()
            elif not self.trust.is_anchored(chain):
                self.refusals.add("revoked", f"etcd_ca no longer has the authority of {name!a}", "etcd_ca")
                connection.abort()


class Connection(asyncio.Protocol):
    """Tells by the first bytes which protocol the client speaks."""

    def __init__(self, door: ListenerPolicy):
        self._door = door
        self.peer = Peer(door.loopback, hosts=door.hosts, on_refusal=door.refusals.add)
        self.peer.account = Account(door.api.budget, self.abort)
        self._transport: asyncio.Transport
        self._api: Api | None = None  # until it is known who the client is, nothing of its requests is looked at
        self._first = b""
        self._protocol: Http1 | Http2 | None = None
        self._gone = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports do not derive from this class
        door, verdict = self._door, cast("str | asyncio.Future[str]", "")
        if tls := transport.get_extra_info("ssl_object"):
            self._read_certificate(tls)
        if door.users:
            self.peer.uid = peer_uid(cast(socket.socket, transport.get_extra_info("socket")))
            verdict = door.users.check_user(self.peer.uid)
        if isinstance(verdict, str):
            self._admit(verdict)
        else:
            self._be_guest()
            verdict.add_done_callback(lambda done: self._admit(done.result()))

    def _read_certificate(self, tls: ssl.SSLObject) -> None:
        subject: Any = (tls.getpeercert() or {}).get("subject", ())
        names = [value for part in subject for name, value in part if name == "commonName"]
        self.peer.tls, self.peer.common_name = True, names[-1] if names else None  # of several, etcd takes the last
        assert self._door.trust
        try:
            self._door.certified[self] = self._door.trust.chain_of(tls)
        except ValueError as error:
            self._door.refusals.add_handshake(self._transport.get_extra_info("peername"), str(error))
            self.abort()
        else:
            self._door.drop_untrusted([self])

    def _admit(self, unwelcome: str) -> None:
        if self._gone:
            return
        door = self._door
        if (
            not unwelcome
            and door.api is not door.monitoring_api
            and door.api.connections >= door.api.budget.connections_max
        ):
            unwelcome = f"this node has {door.api.connections} connections, all that its memory allows: close some"
            self.peer.over_capacity = True
        self.peer.rejection_reason = unwelcome
        self._api = door.monitoring_api if unwelcome else door.api
        self._api.connections += 1
        if self._api is door.monitoring_api:
            self._be_guest()
        else:
            door.guests.pop(self, None)
        if self._first and not self._gone:
            self._transport.resume_reading()
            self.data_received(b"")

    def _be_guest(self) -> None:
        guests = self._door.guests
        guests.pop(self, None)
        guests[self] = None
        if len(guests) > GUESTS_MAX:
            next(iter(guests)).abort()

    def abort(self) -> None:
        self._gone = True
        self._door.guests.pop(self, None)
        self._door.certified.pop(self, None)
        self._transport.abort()

    def data_received(self, data: bytes) -> None:
        if self._gone:
            return
        if self._api is self._door.monitoring_api:
            self._be_guest()
        if self._protocol is None:
            self._first += data
            if self._api is None:
                self._transport.pause_reading()
                return
            if len(self._first) < len(HTTP2_PREFIX):
                return
            if self._first.startswith(TLS_PREFIX):  # it would wait for ever for the end of its "head"
                self._door.refusals.add_handshake(self._transport.get_extra_info("peername"), TLS_AT_PLAIN_PORT)
                self._gone = True
                Http1(self._transport, self._api, self.peer).send_response(
                    text(400, "this port speaks no TLS: use http://")
                )
                return
            grpc = self._first.startswith(HTTP2_PREFIX) and self._door.api is not self._door.monitoring_api
            self._protocol = (Http2 if grpc else Http1)(self._transport, self._api, self.peer)
            data, self._first = self._first, b""
        self._protocol.receive(data)

    def eof_received(self) -> bool:
        """Whether the connection stays open for answers. asyncio's TLS cannot do that."""
        return isinstance(self._protocol, Http1) and not self.peer.tls and self._protocol.on_eof()

    def pause_writing(self) -> None:
        if self._protocol:
            self._protocol.paused(True)

    def resume_writing(self) -> None:
        if self._protocol:
            self._protocol.paused(False)

    def connection_lost(self, error: Exception | None) -> None:
        self._gone = True
        self._door.guests.pop(self, None)
        self._door.certified.pop(self, None)
        if self._api:
            self._api.connections -= 1
        if self._protocol:
            self._protocol.lost()

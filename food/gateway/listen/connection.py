"""A client connection, and the listener policy that decides whether the client is admitted and which API it gets."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Collection
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any, cast

from food.gateway.api import Api
from food.gateway.listen.handshakes import TLS_AT_PLAIN_PORT
from food.gateway.listen.local_users import LocalUsers, peer_uid
from food.gateway.listen.revocation import Chain, ClientTrust
from food.gateway.memory.budget import Account
from food.gateway.memory.tasks import cancel_and_free
from food.gateway.proto.responses import text
from food.gateway.reports import Refusals
from food.gateway.transport.drain_stages import Stage
from food.gateway.transport.http1 import Http1
from food.gateway.transport.peer import Peer
from food.shared.security.authority import AUTHORITY_NAME, public_key_hash

if find_spec("hpack"):  # metrics_port alone works without it
    from food.gateway.transport.http2 import Http2

GUESTS_MAX = 200  # unauthenticated connections per listener; beyond this, the longest idle one is closed
SMALL_READ_BYTES_MAX = 1_024  # such a read is parsed at once, even if the event loop is busy
HTTP2_PREFIX, TLS_PREFIX = b"PRI ", b"\x16\x03"


@dataclass
class ListenerPolicy:
    """The admission settings of one listening socket: which clients it accepts, and which API they are served.

    It also tracks its connections, so that they can be closed. Among them, `guests` are those whose clients were
    refused or may use only the monitoring endpoints, and `certified` are all TLS connections.
    """

    api: Api
    monitoring_api: Api  # exposes no keys; unadmitted clients get this API, if only to receive their refusal
    loopback: bool
    hosts: Collection[str]
    refusals: Refusals
    users: LocalUsers | None = None  # if set, only these local users are admitted
    trust: ClientTrust | None = None  # set if the listener uses TLS

    def __post_init__(self) -> None:
        self.connections: set[Connection] = set()
        self.guests: dict[Connection, None] = {}
        self.certified: dict[Connection, Chain] = {}  # all TLS connections

    def drop_untrusted(self, connections: Collection[Connection]) -> None:
        """Abort each of the TLS connections whose certificate was revoked, or whose CA is no longer in etcd_ca."""
        assert self.trust
        for connection in [*connections]:
            chain, name = self.certified[connection], connection.peer.common_name
            if (serial := self.trust.find_revoked(chain)) is not None:
                self.refusals.add("revoked", f"etcd_crl revokes serial {serial:X} in the chain of {name!a}")
                connection.abort()
            elif not self.trust.is_anchored(chain):
                self.refusals.add("revoked", f"etcd_ca no longer contains the CA of {name!a}", "etcd_ca")
                connection.abort()
            else:
                self.trust.warnings.on_client(name or "", chain.period, time.time())


def _common_name(distinguished_name: Any) -> str | None:
    names = [value for part in distinguished_name for name, value in part if name == "commonName"]
    return names[-1] if names else None  # etcd uses the last one


class Connection(asyncio.Protocol):
    """A client connection, which checks the client's identity and then hands its data to an HTTP/1 or HTTP/2 server.

    The first bytes decide the HTTP version.
    """

    def __init__(self, policy: ListenerPolicy):
        self._policy = policy
        self.peer = Peer(policy.loopback, hosts=policy.hosts, on_refusal=policy.refusals.add)
        self.peer.account = Account(policy.api.budget, self.abort)
        self._transport: asyncio.Transport
        self._api: Api | None = None  # None until the client is identified; no request is parsed before that
        self._first_bytes = b""
        self._protocol: Http1 | Http2 | None = None
        self._closed = self._is_paused = False
        self._postponed: list[bytes] = []  # data that waits until the event loop has time
        self._resumption: asyncio.Task[None] | None = None  # the task that waits for that

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports do not derive from this class
        policy, verdict = self._policy, cast("str | asyncio.Future[str]", "")
        policy.connections.add(self)
        if peer_name := transport.get_extra_info("peername"):
            self.peer.address = peer_name[0].removeprefix("::ffff:")
        if tls := transport.get_extra_info("ssl_object"):
            self._read_certificate(tls)
        if policy.users:
            uid = peer_uid(cast(socket.socket, transport.get_extra_info("socket")))
            verdict = policy.users.check_user(uid)
        if isinstance(verdict, str):
            self._admit(verdict)
        else:
            self._touch_guest()
            verdict.add_done_callback(lambda done: self._admit(done.result()))

    def _read_certificate(self, tls: ssl.SSLObject) -> None:
        fields = tls.getpeercert() or {}
        self.peer.tls, self.peer.common_name = True, _common_name(fields.get("subject", ()))
        assert self._policy.trust
        try:
            if AUTHORITY_NAME.fullmatch(_common_name(fields.get("issuer", ())) or ""):
                self.peer.key_hash = public_key_hash(tls.getpeercert(binary_form=True) or b"")
            self._policy.certified[self] = self._policy.trust.chain_of(tls)
        except ValueError as error:
            self._policy.refusals.add_handshake(self._transport.get_extra_info("peername"), str(error))
            self.abort()
        else:
            self._policy.drop_untrusted([self])

    def _admit(self, rejection: str) -> None:
        """Give the connection the full etcd API, unless the client is refused, and process any data received so far.

        The client is refused if `rejection` gives a reason or the connection limit is reached. It then gets an API
        without methods, and each of its requests is answered with the reason.
        """
        if self._closed:
            return
        policy = self._policy
        if (
            not rejection
            and policy.api is not policy.monitoring_api
            and policy.api.connections >= policy.api.budget.connections_max
        ):
            rejection = (
                f"connection limit reached: this node's memory allows {policy.api.connections} clients; close some"
            )
            self.peer.over_capacity = True
        self.peer.rejection_reason = rejection
        self._api = policy.monitoring_api if rejection else policy.api
        self._api.connections += 1
        if self._api is policy.monitoring_api:
            self._touch_guest()
        else:
            policy.guests.pop(self, None)
        if self._first_bytes and not self._closed:
            self._transport.resume_reading()
            self.data_received(b"")

    def _touch_guest(self) -> None:
        """Mark this as the most recently active unauthenticated connection of its listener.

        If the listener has too many such connections, abort the one that has been idle longest.
        """
        guests = self._policy.guests
        guests.pop(self, None)
        guests[self] = None
        if len(guests) > GUESTS_MAX:
            next(iter(guests)).abort()

    def drain(self, stage: Stage) -> None:
        """Do what this stage of the gateway's exit requires. Call this repeatedly, because calls begin and end."""
        if self._transport.is_closing():
            return
        if self._postponed and stage is Stage.CLOSING:  # it may have a request, so the connection is not idle
            stage = Stage.ANNOUNCED
        if self._protocol:
            self._protocol.drain_calls(stage)
        elif stage >= Stage.CLOSING:
            self._transport.close()

    @property
    def is_drained(self) -> bool:
        """Whether the connection only awaits the client's reply to the end of TLS, which an idle client never sends."""
        return self.peer.tls and self._transport.is_closing() and not self._is_paused

    def abort(self) -> None:
        self._closed = True
        self._policy.guests.pop(self, None)
        self._policy.certified.pop(self, None)
        self._transport.abort()

    def data_received(self, data: bytes) -> None:
        if self._closed:
            return
        if self._api is self._policy.monitoring_api:
            self._touch_guest()
        if self._protocol is None:
            self._first_bytes += data
            if self._api is None:
                self._transport.pause_reading()
                return
            if len(self._first_bytes) < len(HTTP2_PREFIX):
                return
            if self._first_bytes.startswith(TLS_PREFIX):  # the HTTP parser would wait forever for the headers' end
                self._policy.refusals.add_handshake(self._transport.get_extra_info("peername"), TLS_AT_PLAIN_PORT)
                self._closed = True
                Http1(self._transport, self._api, self.peer).send_response(
                    text(400, "this port does not use TLS: use http://")
                )
                return
            grpc = self._first_bytes.startswith(HTTP2_PREFIX) and self._policy.api is not self._policy.monitoring_api
            self._protocol = (Http2 if grpc else Http1)(self._transport, self._api, self.peer)
            data, self._first_bytes = self._first_bytes, b""
        if self._postponed or (len(data) > SMALL_READ_BYTES_MAX and not self._policy.api.scheduler.has_time()):
            self._postpone(data)
        else:
            self._protocol.receive(data)

    def _postpone(self, data: bytes) -> None:
        """Stop reading until the event loop has time for `data`: an iteration can read megabytes from each client."""
        self._postponed.append(data)
        self._transport.pause_reading()
        self._resumption = self._resumption or asyncio.create_task(self._resume())

    async def _resume(self) -> None:
        await self._policy.api.scheduler.wait_for_time("read")
        self._resumption = None
        is_backed_up = self._is_paused and not isinstance(self._protocol, Http1)  # see Http2.paused
        if self._postponed and not is_backed_up and not self._transport.is_closing():
            self._transport.resume_reading()
        self._receive_postponed()

    def _receive_postponed(self) -> None:
        if self._postponed and self._protocol and not self._closed:
            data, self._postponed = b"".join(self._postponed), []
            self._protocol.receive(data)

    def eof_received(self) -> bool:
        """Handle the client's half-close, and return whether to keep the connection open for a pending response.

        That is possible only for HTTP/1 without TLS: asyncio's TLS does not support half-open connections.
        """
        self._receive_postponed()
        return isinstance(self._protocol, Http1) and not self.peer.tls and self._protocol.on_eof()

    def pause_writing(self) -> None:
        self._is_paused = True
        if self._protocol:
            self._protocol.paused(True)

    def resume_writing(self) -> None:
        self._is_paused = False
        if self._protocol:
            self._protocol.paused(False)

    def connection_lost(self, error: Exception | None) -> None:
        self._closed = True
        self._policy.connections.discard(self)
        self._policy.guests.pop(self, None)
        self._policy.certified.pop(self, None)
        if self._api:
            self._api.connections -= 1
        if self._resumption:
            cancel_and_free(self._resumption)
            self._resumption = None
        if self._protocol:
            self._protocol.lost()

"""One call of the JSON API over a WebSocket (RFC 6455), as etcd's grpc-websocket-proxy serves it.

The client's messages are the request's body, and each line of the response is one text message. The connection ends
with the call. http1.py does the opening handshake.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

from wsproto.connection import Connection, ConnectionState, ConnectionType
from wsproto.events import CloseConnection, Event, Message, Ping, TextMessage
from wsproto.frame_protocol import CloseReason
from wsproto.utilities import generate_accept_token

from food.gateway.api import Api
from food.gateway.memory.tasks import cancel_and_free
from food.gateway.proto.errors import RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS, EtcdError
from food.gateway.proto.responses import BODY_BYTES_MAX, Response
from food.gateway.transport import json_api
from food.gateway.transport.drain_stages import Stage, interruption
from food.gateway.transport.http1_requests import Request, Upgrade
from food.gateway.transport.json_messages import MessageReader
from food.gateway.transport.peer import Peer
from food.gateway.transport.streamed_responses import PIECE_BYTES_MAX

DECODED_BYTES_MAX = 4 * 1024  # at a time: up to 700 frames, which take about 5 ms
UNDECODED_BYTES_MAX = 64 * 1024  # above this, the socket is not read
CLOSE_S_MAX = 5.0  # for the client's reply to a close frame
TOO_LARGE = RESOURCE_EXHAUSTED, f"food: a message exceeds the limit of {BODY_BYTES_MAX} bytes: send smaller ones"


class WebSocket:
    """The server side of a connection after its upgrade. It implements json_api.Reply and json_messages.Body."""

    def __init__(self, transport: asyncio.Transport, api: Api, peer: Peer, request: Request, writable: asyncio.Event):
        """Accept the upgrade, and begin the call. `writable` is clear while the client does not read."""
        assert request.upgrade
        self.is_in_chunk = False
        self.received = bytearray()  # of the request's body, and not yet handled
        self.ended = self.is_cut_off = False
        self.request_event = asyncio.Event()
        self._transport, self._api, self._peer, self._writable = transport, api, peer, writable
        self._method = api.by_json_path[request.headers.call]
        self._takes_many = bool(self._method.streaming) and not self._method.server_streaming
        self._frames = Connection(ConnectionType.SERVER)
        self._undecoded = bytearray()
        self._decoder: asyncio.Task[None] | None = None
        self._unanswered_ping: Ping | None = None
        self._has_begun = False
        self._close_timer: asyncio.TimerHandle | None = None
        transport.write(_acceptance(request.upgrade))
        self._call: asyncio.Task[None] | None = asyncio.create_task(self._serve(request, request.upgrade))

    async def _serve(self, request: Request, upgrade: Upgrade) -> None:
        body: bytes | MessageReader = MessageReader(self, self._track_buffered)
        if not self._takes_many:
            await self.request_event.wait()
            body = bytes(self.received)
            self.received.clear()
            self._track_buffered()
        headers = replace(request.headers, verb="POST", token=upgrade.token or request.headers.token)
        await json_api.handle_request(self._api, self._peer, headers, request.timeout, body, self)
        await self._writable.wait()  # the response stays charged to this task until it is sent
        self._call = None

    # --- Receiving ---

    def receive(self, data: bytes) -> None:
        self._undecoded += data
        if len(self._undecoded) > UNDECODED_BYTES_MAX:
            self._transport.pause_reading()
        self._decoder = self._decoder or asyncio.create_task(self._decode())
        self._track_buffered()

    async def _decode(self) -> None:
        """Handle the frames that have arrived, as far as the event loop has time."""
        while self._undecoded and not self._transport.is_closing():
            if not self._api.scheduler.has_time():
                await self._api.scheduler.wait_for_time("read")
            self._frames.receive_data(bytes(self._undecoded[:DECODED_BYTES_MAX]))
            del self._undecoded[:DECODED_BYTES_MAX]
            for event in self._frames.events():
                self._on_event(event)
            self._track_buffered()
        self._decoder = None
        if not self._transport.is_closing():
            self._transport.resume_reading()

    def _on_event(self, event: Event) -> None:
        if isinstance(event, CloseConnection):  # wsproto also reports an invalid frame in this way
            self._cancel_call()
            if self._frames.state in (ConnectionState.OPEN, ConnectionState.REMOTE_CLOSING):
                self._write(self._frames.send(event.response()))
            if self._writable.is_set():
                self._transport.close()
            else:  # the transport would keep the unread response, which is no longer charged to the call
                self._transport.abort()
        elif isinstance(event, Ping):
            self._unanswered_ping = event
            self.answer_ping()
        elif isinstance(event, Message) and self._is_open and not self.ended:
            self._on_message(event)

    def _on_message(self, part: Message[Any]) -> None:
        self.received += part.data.encode() if isinstance(part, TextMessage) else part.data
        if len(self.received) > BODY_BYTES_MAX:
            self._interrupt(EtcdError(*TOO_LARGE))
        elif part.message_finished:
            self.received += b"\n"
            self.ended = not self._takes_many
            self.request_event.set()

    def answer_ping(self) -> None:
        """Answer the latest ping, unless the client does not read: the pongs would then fill the memory."""
        if self._unanswered_ping and self._is_open and self._writable.is_set():
            self._write(self._frames.send(self._unanswered_ping.response()))
            self._unanswered_ping = None

    def _track_buffered(self) -> None:
        self._api.request_buffers.track(self, len(self._undecoded) + len(self.received), self._evict)

    def _evict(self) -> None:
        """End the connection, because all connections together buffer too much."""
        self._interrupt(EtcdError(*TOO_MANY_REQUESTS))
        if self._undecoded:  # without these bytes, no later frame can be decoded
            self._undecoded.clear()
            self._transport.close()

    # --- Ending ---

    @property
    def _is_open(self) -> bool:
        return self._frames.state is ConnectionState.OPEN

    def drain_calls(self, stage: Stage) -> None:
        """Do what this stage of the gateway's exit requires. No other call can begin on this connection."""
        stage = max(stage, Stage.ACKNOWLEDGED)
        if not self._is_open:
            if stage >= Stage.CLOSING:
                self._transport.close()
        elif error := interruption(stage, self._method, awaits_requests=not self.ended):
            self._interrupt(error)
        elif self._takes_many:
            self.is_cut_off = True
            self.request_event.set()

    def _interrupt(self, error: EtcdError) -> None:
        self.received.clear()
        if self._is_open:  # otherwise the call has responded, and must stay charged until that is sent
            self._cancel_call()
            json_api.interrupt(self, self._has_begun, error)

    def _cancel_call(self) -> None:
        self.received.clear()
        if self._call:
            cancel_and_free(self._call)
            self._call = None

    def lost(self) -> None:
        self._cancel_call()
        self._undecoded.clear()
        self._track_buffered()
        if self._decoder:
            cancel_and_free(self._decoder)
            self._decoder = None
        if self._close_timer:
            self._close_timer.cancel()
        # wsproto's parser holds its own generator. The gateway never collects such a cycle once it is old (serve.py).
        vars(self._frames._proto).pop("_parse_more", None)

    # --- The json_api.Reply methods ---

    def send_response(self, response: Response) -> None:
        """Send a call's only response, or its error, and close the connection. The HTTP status is not sent."""
        body = response.body
        last_at = max(0, len(body) - PIECE_BYTES_MAX)
        for at in range(0, last_at, PIECE_BYTES_MAX):  # wsproto copies each frame several times
            self.write_piece(body[at : min(at + PIECE_BYTES_MAX, last_at)])
        self.end_chunk(body[last_at:])
        self.end()

    def begin(self) -> None:
        self._has_begun = True

    def is_ready(self) -> bool:
        return self._writable.is_set()

    async def drain(self) -> None:
        await self._writable.wait()

    def unsent_bytes(self) -> int:
        return self._transport.get_write_buffer_size()

    def begin_chunk(self, size: int) -> None:
        self.is_in_chunk = True

    def piece_bytes(self) -> int:
        return PIECE_BYTES_MAX

    def write_piece(self, data: bytes) -> None:
        self._write(self._frames.send(TextMessage(data.decode("ascii"), message_finished=False)))

    def end_chunk(self, last_piece: bytes) -> None:
        self.is_in_chunk = False
        self._write(self._frames.send(TextMessage(last_piece.removesuffix(b"\n").decode("ascii"))))

    def write_chunk(self, data: bytes) -> None:
        self.end_chunk(data)

    def abort(self) -> None:
        self._transport.abort()

    abort_unread = abort

    def end(self) -> None:
        """Send the close frame. Closing the socket while the client still sends would make it lose the last message."""
        self._write(self._frames.send(CloseConnection(CloseReason.NORMAL_CLOSURE)))
        self._close_timer = asyncio.get_running_loop().call_later(CLOSE_S_MAX, self._transport.close)

    def _write(self, data: bytes) -> None:
        if not self._transport.is_closing():  # the client may have disconnected before `lost` is called
            self._transport.write(data)


def _acceptance(upgrade: Upgrade) -> bytes:
    """Return the response that completes the opening handshake."""
    lines = [b"HTTP/1.1 101 Switching Protocols", b"Upgrade: websocket", b"Connection: Upgrade"]
    lines.append(b"Sec-WebSocket-Accept: " + generate_accept_token(upgrade.key))
    if upgrade.offers_bearer:
        lines.append(b"Sec-WebSocket-Protocol: Bearer")
    return b"\r\n".join([*lines, b"\r\n"])

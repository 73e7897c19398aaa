"""A server for HTTP/1.1 and 1.0. http1_requests.py parses the requests, and json_api.py handles them."""

from __future__ import annotations

import asyncio
import time
from http import HTTPStatus
from importlib.util import find_spec

from food.gateway.api import Api
from food.gateway.memory.tasks import cancel_and_free
from food.gateway.proto.errors import TOO_MANY_REQUESTS, EtcdError
from food.gateway.proto.headers import HEADER_BYTES_MAX, HttpError
from food.gateway.proto.responses import JSON, Response, date, error_response, text
from food.gateway.transport import json_api
from food.gateway.transport.drain_stages import Stage, interruption
from food.gateway.transport.http1_requests import Request, RequestParser
from food.gateway.transport.peer import Peer
from food.gateway.transport.streamed_responses import PIECE_BYTES_MAX

HAS_WEBSOCKETS = find_spec("wsproto") is not None
if HAS_WEBSOCKETS:
    from food.gateway.transport.websocket import WebSocket

NO_WEBSOCKETS = "a WebSocket needs the module wsproto: install python3-wsproto, restart food"
LINGER_S = 10.0
HALF_CLOSE_S_MAX = 0.1  # a client that only half-closes does so right after its request
REASONS = {status.value: status.phrase for status in HTTPStatus}


class Http1:
    """The server side of one HTTP/1 connection.

    It handles one request at a time, so it also provides the methods that send the current response (json_api.Reply).
    After an upgrade, it passes everything on to a WebSocket.
    """

    def __init__(self, transport: asyncio.Transport, api: Api, peer: Peer):
        self.peer = peer
        self.is_in_chunk = False
        self._transport = transport
        self._api = api
        self._requests = RequestParser()
        self._request: Request | None = None  # the request being handled
        self._task: asyncio.Task[None] | None = None
        self._tracked_bytes = 0  # bytes last reported to `RequestBuffers`
        self._received_at = 0.0
        self._continued = False
        self._eof_received = self._discards = False
        self._is_draining = False  # the next response is the last
        self._has_begun = self._has_ended = False  # the response to `_request`
        self._keeps_alive = False  # as the headers of a streaming response have promised
        self._writable = asyncio.Event()
        self._writable.set()
        self._websocket: WebSocket | None = None

    def receive(self, data: bytes) -> None:
        if self._transport.is_closing() or self._discards:
            return
        if self._websocket:
            self._websocket.receive(data)
            return
        self._requests.buffer += data
        self._received_at = time.monotonic()
        if self._task is None:
            self._next()
        elif len(self._requests.buffer) > HEADER_BYTES_MAX:
            self._transport.pause_reading()
        self._track_buffered()

    def _track_buffered(self) -> None:
        """Report this connection's buffered request bytes to the memory limit that all connections share.

        The request being handled is not counted. If the limit is exceeded, the oldest buffers are dropped, possibly
        this connection's.
        """
        if self._tracked_bytes != (size := self._requests.size):
            self._tracked_bytes = size
            self._api.request_buffers.track(self, size, self._evict)

    def _evict(self) -> None:
        """Drop this connection's buffered requests and end it, because all connections together buffer too much.

        If no request is being handled, the client first gets a "too many requests" response.
        """
        self._requests.clear()
        if self._task or self._transport.is_closing():
            self._transport.abort()
        else:  # closing while the client still sends would give it a reset instead of the response
            self._discards = True
            self.send_response(error_response(EtcdError(*TOO_MANY_REQUESTS)))
            asyncio.get_running_loop().call_later(LINGER_S, self._transport.close)

    def on_eof(self) -> bool:
        """Handle the client's half-close, and return whether the connection must stay open for a pending response.

        The client may have disconnected entirely. One that has first waited for the response has timed out, so its call
        ends, which withdraws a deferred write (protocol.md, C5).
        """
        self._eof_received = True
        has_given_up = not self._has_begun and time.monotonic() - self._received_at > HALF_CLOSE_S_MAX
        return not has_given_up and self._has_call_to_finish()

    def _has_call_to_finish(self) -> bool:
        """Return whether a call is running that outlasts a half-close. A lock must not go to a client that is gone."""
        method = self._request and self._api.by_json_path.get(self._request.headers.call)
        return self._task is not None and not (method and method.waits)

    def drain_calls(self, stage: Stage) -> None:
        """Close the connection after its next response, or sooner if this stage of the gateway's exit requires it."""
        self._is_draining = True
        if self._websocket:
            self._websocket.drain_calls(stage)
        elif self._task and self._request and not self._has_ended:
            method = self._api.by_json_path.get(self._request.headers.call)
            # No other call can begin before this one ends.
            if error := interruption(max(stage, Stage.ACKNOWLEDGED), method):
                cancel_and_free(self._task)
                self._keeps_alive = False
                json_api.interrupt(self, self._has_begun, error)
        elif stage >= Stage.CLOSING and not self._requests.buffer and not self._requests.begun:
            self._transport.close()

    def lost(self) -> None:
        self._requests.clear()
        self._track_buffered()
        if self._task:
            cancel_and_free(self._task)
        if self._websocket:
            self._websocket.lost()

    def paused(self, paused: bool) -> None:
        if paused:
            self._writable.clear()
        else:
            self._writable.set()
            if self._websocket:
                self._websocket.answer_ping()

    def _next(self) -> None:
        try:
            found = self._requests.next_request()
        except HttpError as error:
            self._requests.clear()
            self.send_response(text(*error.args))
            return
        if found and found[0].upgrade and found[0].headers.call in self._api.by_json_path:
            self._upgrade(found[0])
        elif found:
            self._request, self._continued = found[0], False
            self._has_begun = self._has_ended = False
            self._task = asyncio.create_task(self._serve(*found))
        elif (
            (begun := self._requests.begun)
            and begun.headers.expects_continue
            and not (self._continued or begun.is_http10)
        ):
            self._continued = True
            self._write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def _upgrade(self, request: Request) -> None:
        """Hand the connection over to a WebSocket, or refuse that and close it."""
        first_frames = bytes(self._requests.buffer)
        self._requests.clear()
        if error := self.peer.check_request(request.headers):
            self.send_response(error_response(error))
        elif not HAS_WEBSOCKETS:
            self.send_response(text(501, NO_WEBSOCKETS))
        else:
            self._websocket = WebSocket(self._transport, self._api, self.peer, request, self._writable)
            self._websocket.receive(first_frames)

    async def _serve(self, request: Request, body: bytes) -> None:
        try:
            await self._writable.wait()  # otherwise responses to a client that does not read would fill the memory
            await json_api.handle_request(self._api, self.peer, request.headers, request.timeout, body, self)
            await self._writable.wait()  # the response stays charged to this task until it is sent
        finally:
            self._task = self._request = None
        if not self._transport.is_closing():
            if not self._eof_received:
                self._transport.resume_reading()
            if self._requests.buffer:
                self._next()
                self._track_buffered()
            if self._eof_received and not self._has_call_to_finish():
                self._transport.close()

    # --- The json_api.Reply methods ---

    def send_response(self, response: Response) -> None:
        """Send a complete response, and close the connection unless it can be reused.

        Without a current request, the response rejects input that could not be parsed.
        """
        request, self._has_ended = self._request, True
        keep_alive = request is not None and request.keep_alive and not response.closes and not self._is_draining
        extra = f"Content-Length: {len(response.body)}\r\n" + (response.allow and f"Allow: {response.allow}\r\n")
        body = b"" if request and request.headers.verb == "HEAD" else response.body
        self._write(_response_header(response.status, response.kind, extra, keep_alive) + body)
        if not (keep_alive or self._discards):
            self._transport.close()

    def begin(self) -> None:
        """Send the headers of a streaming response. In HTTP/1.0, closing the connection ends the body."""
        assert self._request
        self._has_begun, self._keeps_alive = True, self._request.keep_alive and not self._is_draining
        extra = "" if self._request.is_http10 else "Transfer-Encoding: chunked\r\n"
        self._write(_response_header(200, JSON, extra, self._keeps_alive))

    def is_ready(self) -> bool:
        return self._writable.is_set()

    async def drain(self) -> None:
        await self._writable.wait()

    def unsent_bytes(self) -> int:
        return self._transport.get_write_buffer_size()

    def write_chunk(self, data: bytes) -> None:
        assert self._request
        self._write(data if self._request.is_http10 else b"%x\r\n%b\r\n" % (len(data), data))

    def begin_chunk(self, size: int) -> None:
        """Begin a response that is written in pieces. It is still one HTTP chunk, because clients may rely on that."""
        assert self._request
        self.is_in_chunk = True
        if not self._request.is_http10:
            self._write(b"%x\r\n" % size)

    def piece_bytes(self) -> int:
        return PIECE_BYTES_MAX

    def write_piece(self, data: bytes) -> None:
        self._write(data)

    def end_chunk(self, last_piece: bytes) -> None:
        assert self._request
        self.is_in_chunk = False
        self._write(last_piece if self._request.is_http10 else last_piece + b"\r\n")

    def abort(self) -> None:
        self._transport.abort()

    abort_unread = abort

    def end(self) -> None:
        assert self._request
        self._has_ended = True
        if not self._request.is_http10:
            self._write(b"0\r\n\r\n")
        if not self._keeps_alive:
            self._transport.close()

    def _write(self, data: bytes) -> None:
        if not self._transport.is_closing():  # the client may have disconnected before `lost` is called
            self._transport.write(data)


def _response_header(status: int, kind: str, extra: str, keep_alive: bool) -> bytes:
    close = "" if keep_alive else "Connection: close\r\n"
    return (
        f"HTTP/1.1 {status} {REASONS[status]}\r\nContent-Type: {kind}\r\nDate: {date()}\r\n{extra}{close}\r\n".encode()
    )

"""A server for HTTP/1.1 and 1.0. http1_requests.py reads the requests, and json_api.py answers them."""

from __future__ import annotations

import asyncio
from http import HTTPStatus

from food.gateway.api import Api
from food.gateway.memory.tasks import cancel_and_free
from food.gateway.proto.errors import TOO_MANY_REQUESTS, EtcdError
from food.gateway.proto.headers import HEADER_BYTES_MAX, HttpError
from food.gateway.proto.responses import JSON, Response, date, error_response, text
from food.gateway.transport import json_api
from food.gateway.transport.http1_requests import Request, RequestParser
from food.gateway.transport.peer import Peer

LINGER_S = 10.0
REASONS = {status.value: status.phrase for status in HTTPStatus}


class Http1:
    """One connection. Requests are answered one at a time, so it is also the json_api.Reply for each of them."""

    def __init__(self, transport: asyncio.Transport, api: Api, peer: Peer):
        self.peer = peer
        self._transport = transport
        self._api = api
        self._requests = RequestParser()
        self._request: Request | None = None  # that is being answered
        self._task: asyncio.Task[None] | None = None
        self._kept = 0  # bytes that `RequestBuffers` knows of
        self._continued = False
        self._sends_no_more = self._discards = False
        self._writable = asyncio.Event()
        self._writable.set()

    def receive(self, data: bytes) -> None:
        if self._transport.is_closing() or self._discards:
            return
        self._requests.buffer += data
        if self._task is None:
            self._next()
        elif len(self._requests.buffer) > HEADER_BYTES_MAX:
            self._transport.pause_reading()
        self._keep()

    def _keep(self) -> None:
        """Counts what is in memory of the client's requests, without the one that is being answered."""
        if self._kept != (size := self._requests.size):
            self._kept = size
            self._api.request_buffers.track(self, size, self._give_up)

    def _give_up(self) -> None:
        self._requests.clear()
        if self._task or self._transport.is_closing():
            self._transport.abort()
        else:  # if the connection were closed while the client sends, it would get a reset in place of the answer
            self._discards = True
            self.send_response(error_response(EtcdError(*TOO_MANY_REQUESTS)))
            asyncio.get_running_loop().call_later(LINGER_S, self._transport.close)

    def on_eof(self) -> bool:
        """The client has closed its sending side. Returns whether it is still owed an answer.

        It may as well have gone. So a call that waits ends: a lock must not go to a client that is not there.
        """
        self._sends_no_more = True
        method = self._request and self._api.by_json_path.get(self._request.headers.call)
        return self._task is not None and not (method and method.waits)

    def lost(self) -> None:
        self._requests.clear()
        self._keep()
        if self._task:
            cancel_and_free(self._task)

    def paused(self, paused: bool) -> None:
        if paused:
            self._writable.clear()
        else:
            self._writable.set()

    def _next(self) -> None:
        try:
            found = self._requests.next_request()
        except HttpError as error:
            self._requests.clear()
            self.send_response(text(*error.args))
            return
        if found:
            self._request, self._continued = found[0], False
            self._task = asyncio.create_task(self._serve(*found))
        elif (
            (begun := self._requests.begun)
            and begun.headers.expects_continue
            and not (self._continued or begun.is_http10)
        ):
            self._continued = True
            self._write(b"HTTP/1.1 100 Continue\r\n\r\n")

    async def _serve(self, request: Request, body: bytes) -> None:
        try:
            await self._writable.wait()  # or else the answers to a client that does not read would fill the memory
            await json_api.handle_request(self._api, self.peer, request.headers, request.timeout, body, self)
            await self._writable.wait()  # it is charged to this task until it has left
        finally:
            self._task = self._request = None
        if not self._transport.is_closing():
            if not self._sends_no_more:
                self._transport.resume_reading()
            if self._requests.buffer:
                self._next()
                self._keep()
            if self._sends_no_more and not self.on_eof():
                self._transport.close()

    # --- The reply ---

    def send_response(self, response: Response) -> None:
        """Without a request, it refuses what could not be read as one."""
        request = self._request
        keep = request is not None and request.keep_alive and not response.closes
        more = f"Content-Length: {len(response.body)}\r\n" + (response.allow and f"Allow: {response.allow}\r\n")
        body = b"" if request and request.headers.verb == "HEAD" else response.body
        self._write(_head(response.status, response.kind, more, keep) + body)
        if not (keep or self._discards):
            self._transport.close()

    def begin(self) -> None:
        """For HTTP/1.0, the end of the connection is the end of the body."""
        assert self._request
        self._write(
            _head(
                200, JSON, "" if self._request.is_http10 else "Transfer-Encoding: chunked\r\n", self._request.keep_alive
            )
        )

    async def wait_writable(self) -> None:
        """`drain` has waited, and nobody else writes."""

    def write_chunk(self, data: bytes) -> None:
        assert self._request
        self._write(data if self._request.is_http10 else b"%x\r\n%b\r\n" % (len(data), data))

    async def drain(self) -> None:
        await self._writable.wait()

    def end(self) -> None:
        assert self._request
        if not self._request.is_http10:
            self._write(b"0\r\n\r\n")
        if not self._request.keep_alive:
            self._transport.close()

    def _write(self, data: bytes) -> None:
        if not self._transport.is_closing():  # the client may have left, and `lost` is called a moment later
            self._transport.write(data)


def _head(status: int, kind: str, more: str, keep: bool) -> bytes:
    close = "" if keep else "Connection: close\r\n"
    return (
        f"HTTP/1.1 {status} {REASONS[status]}\r\nContent-Type: {kind}\r\nDate: {date()}\r\n{more}{close}\r\n".encode()
    )

"""The JSON API and the monitoring endpoints over one HTTP/2 connection."""

from __future__ import annotations

import asyncio
from functools import partial

from food.gateway.api import Api
from food.gateway.memory.response_memory import READS_MAX, ResponseMemory
from food.gateway.proto.errors import TOO_MANY_REQUESTS, EtcdError
from food.gateway.proto.responses import BODY_BYTES_MAX, BODY_TOO_LARGE, JSON, Response, date, error_response, text
from food.gateway.transport import json_api
from food.gateway.transport.frames import CANCEL, DATA, END_HEADERS, END_STREAM, ENHANCE_YOUR_CALM, HEADERS
from food.gateway.transport.header_blocks import literal
from food.gateway.transport.http2_streams import Stream, StreamOutlet, Streams
from food.gateway.transport.json_messages import MessageReader
from food.gateway.transport.peer import Peer


class JsonCalls:
    def __init__(self, streams: Streams, api: Api, peer: Peer):
        self._streams, self._api, self._peer = streams, api, peer
        self._endpoint_memory = ResponseMemory(READS_MAX)  # separate, so that a health check never waits for a range

    def begin(self, stream: Stream) -> bool:
        """Check the headers of a non-gRPC request, and return whether it was accepted.

        A refused request gets its error response here. An accepted one gets "100 Continue" if it expects that.
        """
        if error := self._peer.check_request(stream.headers):
            Reply(self._streams, stream).send_response(error_response(error))
            # A refused client's streams must hold no memory, even if it does not read.
            if stream in self._streams.blocked:
                self._streams.reset(stream.id, CANCEL)
            return False
        if (stream.headers.length or 0) > BODY_BYTES_MAX:
            Reply(self._streams, stream).send_response(text(*BODY_TOO_LARGE))
            return False
        if stream.headers.expects_continue and not stream.ended:
            self._streams.send(stream, HEADERS, END_HEADERS, literal(b":status", b"100"))
        return True

    def on_data(self, stream: Stream, data: bytes) -> None:
        """Buffer more of the request body, and start handling the request once it is complete.

        A bidirectional call without a Content-Length starts at once, because its client may wait for responses before
        it ends the body.
        """
        streams = self._streams
        if stream.begun and not stream.request_event:  # refused; the error response waits for the client's window
            return None
        stream.received += data
        if len(stream.received) > BODY_BYTES_MAX:
            return self._abort(stream, text(*BODY_TOO_LARGE))
        method = self._api.by_json_path.get(stream.headers.call)
        if stream.request_event:
            stream.request_event.set()
        elif stream.ended:
            memory = streams.response_memory.get(method.response.name) if method else self._endpoint_memory
            if method and method.streaming:  # it would keep a reservation for as long as it is open
                memory = None
            handler = streams.respond_with_reservation(memory, self._handle, stream) if memory else self._handle(stream)
            stream.task = asyncio.create_task(handler)
        elif method and method.streaming and not method.server_streaming and stream.headers.length is None:
            stream.request_event = asyncio.Event()
            stream.task = asyncio.create_task(self._handle_streamed(stream))
        streams.send_window_update(stream)
        return streams.track_buffered(stream, self._abort)

    def interrupt(self, stream: Stream, error: EtcdError) -> None:
        """Cancel a call, and send `error` after the responses that are already queued."""
        stream.cancel_call()
        json_api.interrupt(Reply(self._streams, stream), stream.begun, error)

    def _abort(self, stream: Stream, response: Response | None = None) -> None:
        if stream.begun:  # too late for an error status
            return self._streams.reset(stream.id, ENHANCE_YOUR_CALM)
        stream.cancel_call()
        stream.request_event = None
        self._streams.release(stream)
        return Reply(self._streams, stream).send_response(response or error_response(EtcdError(*TOO_MANY_REQUESTS)))

    async def _handle(self, stream: Stream) -> int:
        """Handle a complete request, and return the response size in bytes."""
        body, reply = bytes(stream.received), Reply(self._streams, stream)
        self._streams.release(stream)  # from here on the request may be executed, so it must not be evicted
        await json_api.handle_request(self._api, self._peer, stream.headers, stream.timeout, body, reply)
        return reply.size

    async def _handle_streamed(self, stream: Stream) -> None:
        body = MessageReader(stream, partial(self._streams.track_buffered, stream, self._abort))
        reply = Reply(self._streams, stream)
        await json_api.handle_request(self._api, self._peer, stream.headers, stream.timeout, body, reply)


class Reply(StreamOutlet):
    """The writer of a non-gRPC response, whole or in chunks, on one HTTP/2 stream (implements json_api.Reply)."""

    def __init__(self, streams: Streams, stream: Stream):
        super().__init__(streams, stream)
        self.size = 0

    def send_response(self, response: Response) -> None:
        self.size, stream = len(response.body), self._stream
        stream.begun = True
        block = _block(response.status, response.kind) + literal(b"content-length", b"%d" % self.size)
        if response.allow:
            block += literal(b"allow", response.allow.encode())
        has_body = self.size and stream.headers.verb != "HEAD"
        self._streams.send(stream, HEADERS, END_HEADERS if has_body else END_HEADERS | END_STREAM, block)
        if has_body:
            self._streams.send(stream, DATA, END_STREAM, response.body)

    def begin(self) -> None:
        self._stream.begun = True
        self._streams.send(self._stream, HEADERS, END_HEADERS, _block(200, JSON))

    def end(self) -> None:
        self._streams.send(self._stream, DATA, END_STREAM, b"")


def _block(status: int, kind: str) -> bytes:
    fields = (b":status", b"%d" % status), (b"content-type", kind.encode()), (b"date", date().encode())
    return b"".join([literal(name, value) for name, value in fields])

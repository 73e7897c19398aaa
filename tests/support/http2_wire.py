"""Drive the gateway's HTTP servers without sockets, using a few sample methods and a client built on hpack."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from hpack import Decoder, Encoder
from support.waiting import HANG_TIMEOUT_S

from food.gateway.api import Method
from food.gateway.memory.request_buffers import RequestBuffers
from food.gateway.memory.streams import StreamMemory
from food.gateway.proto.errors import NO_KEY, EtcdError
from food.gateway.proto.messages import SCHEMAS
from food.gateway.scheduler import Scheduler
from food.gateway.transport import frames
from food.gateway.transport.frames import frame
from food.gateway.transport.http2 import Http2
from food.gateway.transport.peer import Peer

PUT, EVENTS = SCHEMAS["PutRequest"], SCHEMAS["WatchResponse"]


def grpc_fields(path):
    return [(":method", "POST"), (":scheme", "http"), (":path", path), ("content-type", "application/grpc")]


def prefixed(message, compressed=0):
    return bytes([compressed]) + len(message).to_bytes(4, "big") + message


def api_of(methods, shared=None):
    """Return a fake API that serves each method at /NAME for gRPC, and at /v3/NAME for JSON."""
    by_path = {f"/{name}": method for name, method in methods.items()}
    request_buffers = shared or RequestBuffers()
    return SimpleNamespace(
        by_path=by_path,
        by_json_path=methods,
        request_buffers=request_buffers,
        scheduler=Scheduler(request_buffers),
        stream_memory=StreamMemory(1 << 30),
        begin_call=lambda *_: None,
    )


class Socket:
    """A fake transport that collects what a server writes."""

    def __init__(self):
        self.connection = None
        self.sent = bytearray()
        self.closed = False
        self.socket_bytes = 2**31  # capacity, beyond which writing is paused

    def write(self, data):
        self.sent += data
        if len(self.sent) > self.socket_bytes:
            self.connection.paused(True)

    def get_write_buffer_size(self):
        return max(0, len(self.sent) - self.socket_bytes)

    def pause_reading(self):
        pass

    resume_reading = pause_reading

    def is_closing(self):
        return self.closed

    def close(self):
        self.closed = True

    abort = close


class Wire(Socket):
    """An HTTP/2 server connection on a fake transport, with the client's side of it."""

    def __init__(self, window=65_535, shared=None, api=None, **methods):
        super().__init__()
        self.decoder, self.encoder = Decoder(), Encoder()
        self.connection = Http2(self, api or api_of(methods, shared), Peer(loopback=True, hosts=["localhost"]))
        settings = frames.SETTING.pack(frames.SETTING_WINDOW, window)
        self.connection.receive(frames.PREFACE + frame(frames.SETTINGS, 0, 0, settings))
        self.take()

    def block(self, stream, fields, flags=frames.END_HEADERS):
        return frame(frames.HEADERS, flags, stream, self.encoder.encode(fields))

    def headers(self, stream, path, *more):
        return self.block(stream, [*grpc_fields(path), *more])

    def send(self, stream, fields, body):
        """Send a complete request."""
        size = frames.FRAME_BYTES_MAX
        *chunks, last = [body[at : at + size] for at in range(0, len(body) or 1, size)]
        self.connection.receive(self.block(stream, fields))
        for chunk in chunks:
            self.connection.receive(frame(frames.DATA, 0, stream, chunk))
        self.connection.receive(frame(frames.DATA, frames.END_STREAM, stream, last))

    def call(self, stream, path, message=b"", *more):
        self.send(stream, [*grpc_fields(path), *more], prefixed(message))

    def take(self):
        """Return (type, stream, payload) for each frame sent since the last call; headers are decoded to a dict."""
        found, at = [], 0
        while at < len(self.sent):
            high, low, kind, _, stream = frames.FRAME_HEADER.unpack_from(self.sent, at)
            end = at + 9 + (high << 8 | low)
            payload = bytes(self.sent[at + 9 : end])
            found.append((kind, stream, dict(self.decoder.decode(payload)) if kind == frames.HEADERS else payload))
            at = end
        self.sent.clear()
        return found

    async def answer(self, last="grpc-status"):
        """Wait for the header `last`, and return all headers received so far, with the DATA under "body"."""
        found = {"body": b""}
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while last not in found:
                await asyncio.sleep(0)
                for kind, _, payload in self.take():
                    found |= payload if kind == frames.HEADERS else {}
                    found["body"] += payload if kind == frames.DATA else b""
        return found


async def put(request):
    if not request["key"]:
        raise EtcdError(*NO_KEY)
    return {"header": {"revision": len(request["value"])}}


async def echo(requests):
    async for request in requests:
        yield {"watch_id": request["lease"]}


UNARY = Method(PUT, SCHEMAS["PutResponse"], unary=put)
ECHO = Method(PUT, EVENTS, streaming=echo)


class Waiter:
    """A method that blocks until it is cancelled, as Lock may."""

    def __init__(self):
        self.begun = self.cancelled = 0
        self.method = Method(PUT, SCHEMAS["LockResponse"], unary=self._wait)
        self.stream = Method(PUT, EVENTS, streaming=self._respond_once)

    async def _wait(self, request):
        self.begun += 1
        try:
            await asyncio.Event().wait()
        finally:
            self.cancelled += 1

    async def _respond_once(self, requests):
        yield {"created": True}
        await self._wait(None)


async def run_ready_tasks():
    for _ in range(10):
        await asyncio.sleep(0)

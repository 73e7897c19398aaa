"""Read the JSON messages of a request body while it arrives, over HTTP/2 or a WebSocket."""

from __future__ import annotations

import asyncio
import re
from codecs import BOM_UTF8
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Protocol

from food.gateway.api import Method
from food.gateway.proto.errors import INVALID_ARGUMENT, STOPPED, EtcdError, refuse_if
from food.gateway.proto.messages import InvalidMessage, Message
from food.gateway.scheduler import TAKEN_REQUEST_BYTES_MAX, Slot
from food.gateway.transport.json_api import parse_body, parse_in_turn

SCAN_BYTES_MAX = 16 * 1024  # then other clients are served
SPACE = re.compile(rb"\s*")
FLAT_OBJECT = re.compile(rb"\{[^{}]*\}")
OUTSIDE_STRING, INSIDE_STRING = re.compile(rb'[{}"]'), re.compile(rb'[\\"]')


class Body(Protocol):
    """A request body that is still arriving."""

    received: bytearray  # not yet handled
    ended: bool
    is_cut_off: bool  # the gateway is exiting, and waits for no more

    @property
    def request_event(self) -> asyncio.Event | None:
        """The event that is set when one of the other fields has changed."""


class MessageReader:
    """Takes JSON objects from the front of a stream's request buffer (implements json_api.StreamedBody).

    It only finds the end of each object, and looks at each byte once. `parse_body` validates the object.
    `on_consumed` is called after bytes were removed from the buffer.
    """

    def __init__(self, stream: Body, on_consumed: Callable[[], None]):
        self._stream, self._on_consumed = stream, on_consumed
        self._count = 0
        self._scanned = self._depth = 0  # of the first object in the buffer
        self._in_string = False

    @property
    def is_single(self) -> bool:
        return self._stream.ended and self._count == 1 and not self._stream.received

    async def messages(self, method: Method, slot: Slot) -> AsyncGenerator[Message, None]:
        stream = self._stream
        assert stream.request_event
        arrived = stream.request_event
        slot.take_arrived = partial(self._take_arrived, method)
        while True:
            if not self._scanned:
                self._consume(0)
            if size := self._scan():
                for message in await self._parse(method, size, slot):
                    yield message
                await asyncio.sleep(0)  # a flood of small messages must not keep other clients waiting
            elif self._scanned < len(stream.received):
                await asyncio.sleep(0)
            elif not stream.ended:
                refuse_if(stream.is_cut_off, STOPPED)
                arrived.clear()
                await arrived.wait()
            elif stream.received or not self._count:  # a truncated message, or an empty body, which means {}
                for message in await self._parse(method, len(stream.received), slot):
                    yield message
            else:
                return

    def _take_arrived(self, method: Method, count_max: int) -> list[Message]:
        """Implement `scheduler.take_arrived_requests`."""
        taken: list[Message] = []
        self._consume(0)
        while len(taken) < count_max and (
            found := FLAT_OBJECT.match(self._stream.received, 0, TAKEN_REQUEST_BYTES_MAX)
        ):
            try:
                taken += parse_body(method, found[0])
            except InvalidMessage:
                break
            self._consume(found.end())
        self._count += len(taken)
        return taken

    def _scan(self) -> int:
        """Scan more of the buffer, and return the size of its first object, or 0 if the end was not found yet."""
        received = self._stream.received
        if not received.startswith((b"{", BOM_UTF8[:1])):
            return len(received)  # no object: do not wait for its end
        stop = min(len(received), self._scanned + SCAN_BYTES_MAX)
        while found := (INSIDE_STRING if self._in_string else OUTSIDE_STRING).search(received, self._scanned, stop):
            self._scanned, sign = found.end(), found[0]
            if sign == b"\\":
                self._scanned += 1  # the escaped character may not have arrived yet
            elif sign == b'"':
                self._in_string = not self._in_string
            else:
                self._depth += 1 if sign == b"{" else -1
                if self._depth <= 0:
                    return self._scanned
        self._scanned = max(self._scanned, stop)
        return 0

    async def _parse(self, method: Method, size: int, slot: Slot) -> list[Message]:
        """Remove `size` bytes from the buffer, and return the messages in them. Raises EtcdError."""
        body = bytes(self._stream.received[:size])
        self._scanned = self._depth = 0
        self._consume(size)
        try:
            messages = await parse_in_turn(method, body, slot)
        except InvalidMessage as error:
            raise EtcdError(INVALID_ARGUMENT, str(error)) from None
        self._count += len(messages)
        return messages

    def _consume(self, size: int) -> None:
        """Remove `size` bytes and the white space after them from the buffer."""
        space = SPACE.match(self._stream.received, size)
        assert space
        del self._stream.received[: space.end()]
        self._on_consumed()

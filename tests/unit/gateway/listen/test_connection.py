"""A connection postpones large reads while the event loop has no time (protocol.md, G5)."""

import asyncio
from types import SimpleNamespace

import pytest
from support.http2_wire import UNARY, Socket, api_of, run_ready_tasks

from food.gateway.listen.connection import SMALL_READ_BYTES_MAX, Connection, ListenerPolicy
from food.gateway.reports import Refusals
from food.gateway.transport.drain_stages import Stage

BODY = b'{"key": "aw=="}'.ljust(SMALL_READ_BYTES_MAX)
REQUEST = b"POST /v3/put HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(BODY), BODY)


class PausedSocket(Socket):
    is_reading = True

    def pause_reading(self):
        self.is_reading = False

    def resume_reading(self):
        self.is_reading = True

    def get_extra_info(self, name):
        return None


@pytest.mark.parametrize("is_closing", [False, True])
def test_a_postponed_request_is_served_in_order_even_if_the_gateway_begins_to_close(is_closing):
    async def test():
        api, socket = api_of({"put": UNARY}), PausedSocket()
        api.connections, api.budget = 0, SimpleNamespace(connections_max=1)
        connection = Connection(ListenerPolicy(api, None, False, (), Refusals()))
        connection.connection_made(socket)
        api.scheduler.has_time = lambda: False
        connection.data_received(REQUEST[:-1])
        connection.data_received(REQUEST[-1:])
        if is_closing:
            connection.drain(Stage.CLOSING)
        await run_ready_tasks()
        assert not socket.is_reading and not socket.sent and not socket.closed
        del api.scheduler.has_time
        await run_ready_tasks()
        assert socket.is_reading and socket.sent.startswith(b"HTTP/1.1 200") and socket.closed == is_closing

    asyncio.run(test())

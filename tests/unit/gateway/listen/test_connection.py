"""A connection postpones large reads, and the end of its calls, while the event loop has no time (protocol.md, G5)."""

import asyncio
from types import SimpleNamespace

import pytest
from support.http2_wire import UNARY, Socket, Waiter, api_of, grpc_fields, run_ready_tasks
from support.virtual_time import running, until

from food.gateway import scheduler
from food.gateway.listen.connection import SMALL_READ_BYTES_MAX, Connection, ListenerPolicy
from food.gateway.reports import Refusals
from food.gateway.transport import frames
from food.gateway.transport.drain_stages import Stage
from food.gateway.transport.header_blocks import literal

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


@running
async def test_the_streams_of_connections_that_close_together_end_in_several_iterations(monkeypatch):
    waiter, connections_count, streams_count = Waiter(), 8, 10
    monkeypatch.setattr(scheduler, "CANCELED_CALL_S", scheduler.SLICE_S / streams_count)
    api = api_of({"wait": waiter.stream})
    api.connections, api.budget = 0, SimpleNamespace(connections_max=connections_count)
    policy = ListenerPolicy(api, None, False, (), Refusals())
    block = b"".join(literal(name.encode(), value.encode()) for name, value in grpc_fields("/wait"))
    calls = [frames.frame(frames.HEADERS, frames.END_HEADERS, 2 * number + 1, block) for number in range(streams_count)]
    for _ in range(connections_count):
        connection = Connection(policy)
        connection.connection_made(PausedSocket())
        connection.data_received(frames.PREFACE + frames.frame(frames.SETTINGS, 0, 0) + b"".join(calls))
    await until(lambda: waiter.begun == connections_count * streams_count)

    for connection in [*policy.connections]:
        connection.connection_lost(None)
    while waiter.cancelled < waiter.begun:
        before = waiter.cancelled
        await asyncio.sleep(0)
        assert waiter.cancelled - before <= 2 * streams_count  # two slices can begin in one iteration
    assert not policy.connections

"""Run a gateway's listeners in the test's own process, backed by a state without daemons."""

from __future__ import annotations

import argparse
import asyncio
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from support.virtual_time import until
from support.waiting import HANG_TIMEOUT_S
from unit.gateway.state_daemons import StateDaemons

from food.gateway.__main__ import options as gateway_options
from food.gateway.api import Services
from food.gateway.backend.identity import Identity
from food.gateway.listen import listeners
from food.gateway.listen.connection import Connection
from food.gateway.listen.listeners import LOOPBACK, Listeners
from food.gateway.serve import new_event_loop

DEFAULTS = vars(gateway_options().parse_args(["--daemons="]))
VISIT_S = 2 * HANG_TIMEOUT_S  # longer than the client's own timeouts, whose tracebacks say more


@contextmanager
def reserved_port() -> Iterator[int]:
    """Yield a port on which a gateway can listen, and which the kernel gives to no other socket meanwhile."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind((LOOPBACK, 0))
        yield holder.getsockname()[1]


def visit(client: Callable[[int], Any], **options: Any) -> Any:
    """Start a gateway, call `client` with its port in a thread, and return the result.

    However the client ends, the gateway's connections are aborted. That wakes a client that still waits for one, and
    lets uvloop close: it warns of a connection that is still open, and if warnings are errors, it then waits for ever.
    """
    connections: set[Connection] = set()

    class Tracked(Connection):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            connections.add(self)
            super().connection_made(transport)

        def connection_lost(self, error: Exception | None) -> None:
            connections.discard(self)
            super().connection_lost(error)

    def is_quiet() -> bool:
        for connection in [*connections]:
            connection.abort()
        return not connections and asyncio.all_tasks() == {asyncio.current_task()}

    async def serve() -> Any:
        daemons = StateDaemons().as_daemons()
        identity = Identity(daemons)
        await identity.wait_for_cluster()
        given = argparse.Namespace(**DEFAULTS | {"port": port, "addresses": LOOPBACK, **options})
        async with asyncio.TaskGroup() as tasks:
            servers, services = Listeners(given, tasks), Services(daemons, identity)
            await servers.open(services)
            renewal = tasks.create_task(servers.renew_certificates(services))
            try:
                visitor = thread.submit(client, port)
                await asyncio.wait([asyncio.wrap_future(visitor)], timeout=VISIT_S)
                return visitor
            finally:
                renewal.cancel()
                await servers.stop_listening()

    async def run() -> Any:
        try:
            visitor = await serve()
            is_done = visitor.done()
        finally:
            await until(is_quiet)
        assert is_done, f"the client still waits after {VISIT_S} s"
        return visitor.result()

    with (
        reserved_port() as port,
        patch.object(listeners, "Connection", Tracked),
        ThreadPoolExecutor(1) as thread,
        asyncio.Runner(loop_factory=new_event_loop) as runner,
    ):
        return runner.run(run())

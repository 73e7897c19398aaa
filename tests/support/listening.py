"""Run a gateway's listeners in the test's own process, backed by a state without daemons."""

from __future__ import annotations

import argparse
import asyncio
import socket
from collections.abc import Callable
from typing import Any

from support.state_daemons import StateDaemons

from food.gateway.__main__ import options as gateway_options
from food.gateway.api import Services
from food.gateway.backend.identity import Identity
from food.gateway.listen.listeners import LOOPBACK, Listeners
from food.gateway.serve import new_event_loop


def free_port() -> int:
    with socket.create_server((LOOPBACK, 0)) as server:
        port: int = server.getsockname()[1]
        return port


def visit(client: Callable[[int], Any], **options: Any) -> Any:
    """Start a gateway, call `client` with its port in a thread, and return the result."""
    port = free_port()
    given = vars(gateway_options().parse_args(["--daemons="])) | {"port": port, "addresses": LOOPBACK, **options}

    async def run() -> Any:
        daemons = StateDaemons().as_daemons()
        identity = Identity(daemons)
        await identity.wait_for_cluster()
        async with asyncio.TaskGroup() as tasks:
            servers, services = Listeners(argparse.Namespace(**given), tasks), Services(daemons, identity)
            await servers.open(services)
            renewal = tasks.create_task(servers.renew_certificates(services))
            try:
                return await asyncio.to_thread(client, port)
            finally:
                renewal.cancel()
                servers.close()
                await asyncio.sleep(0.05)  # until the clients' goodbyes have been read

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(run())

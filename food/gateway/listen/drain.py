"""Finish the accepted calls of a gateway that no longer listens, within a bounded time (see also G3).

Rule G4. A gateway that is stopped *drains* for at most 2 s. It sends GOAWAY or `Connection: close`, and answers the
calls and lease renewals that it has accepted. Calls that would never end get the error `server stopped`. If there is no
primary, the gateway soon gives up, because Pacemaker's promote may be waiting for this stop.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from food.gateway.listen.connection import Connection
from food.gateway.listen.listeners import Listeners
from food.gateway.transport.drain_stages import Stage

LIMIT_S = 1.5  # for the calls in a stop; the guardian kills the gateway after 2 s
# How long an idle connection stays open, in case a request is on its way. It is short in a stop, because Pacemaker may
# be waiting to promote another node. After a handover, it outlasts the 5 s for which gRPC's C core may leave the GOAWAY
# unread: unless its EventEngine is on, only a backup poller reads an idle channel (DEFAULT_POLL_INTERVAL_MS in
# backup_poller.cc). Such a client could otherwise send its next call into a closed connection.
STOP_GRACE_S, HANDOVER_GRACE_S = 0.25, 6.0
POLL_S = 0.02
TURN_S, TURNS_MAX = 0.1, 100


async def announce_in_turns(listeners: Listeners, must_end: asyncio.Event) -> None:
    """Send the clients to the next gateway a few at a time, until all are told or `must_end` is set (rule G3).

    A Kubernetes API server has about a hundred connections. If all began their TLS handshakes and watches at once, a
    busy node would leave some of them waiting for seconds.
    """
    announced: set[Connection] = set()
    for turns_left in range(TURNS_MAX, 0, -1):
        waiting = [connection for connection in listeners.connections if connection not in announced]
        if not waiting or must_end.is_set():
            return
        for connection in waiting[: math.ceil(len(waiting) / turns_left)]:
            connection.drain(Stage.ANNOUNCED)
            announced.add(connection)
        await asyncio.sleep(TURN_S)


async def finish_calls(listeners: Listeners, must_end: asyncio.Event) -> None:
    """Close each connection once its calls have ended, until none is left or `must_end` is set (rule G3).

    Nothing waits for a gateway that was replaced, so its calls may take their time, and may wait out a failover.
    """
    clock = asyncio.get_running_loop().time
    closing_at = clock() + HANDOVER_GRACE_S
    while not must_end.is_set():
        if await _advance(listeners, Stage.ANNOUNCED if clock() < closing_at else Stage.CLOSING):
            return


async def drain(listeners: Listeners, knows_primary: Callable[[], bool]) -> None:
    """Take all connections through the stages of drain_stages.py, and return once none has a call left.

    Calls get LIMIT_S, but only STOP_GRACE_S without a primary, whose promotion may be waiting for this very stop.
    """
    clock = asyncio.get_running_loop().time
    began = primary_seen_at = clock()
    stage = Stage.ANNOUNCED
    while not await _advance(listeners, stage) and stage is not Stage.OVERDUE:
        now = clock()
        if knows_primary():
            primary_seen_at = now
        if now - began >= LIMIT_S or now - primary_seen_at >= STOP_GRACE_S:
            stage = Stage.OVERDUE
        elif now - began >= STOP_GRACE_S:
            stage = Stage.CLOSING


async def _advance(listeners: Listeners, stage: Stage) -> bool:
    """Do what `stage` requires on all connections, wait a moment, and return whether they are drained."""
    for connection in listeners.connections:
        connection.drain(stage)
    was_drained = _is_drained(listeners, stage)
    await asyncio.sleep(POLL_S)
    # One look is not enough: uvloop may send a response only at the end of the iteration in which its call ended.
    return was_drained and _is_drained(listeners, stage)


def _is_drained(listeners: Listeners, stage: Stage) -> bool:
    if listeners.has_handshakes and stage is Stage.ANNOUNCED:
        return False
    return all(connection.is_drained for connection in listeners.connections)

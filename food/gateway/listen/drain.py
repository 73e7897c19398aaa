"""Finish the accepted calls of a gateway that no longer listens, within a bounded time (rule G4)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from food.gateway.listen.listeners import Listeners
from food.gateway.transport.drain_stages import Stage

LIMIT_S = 1.5  # for the calls; the guardian kills the gateway after 2 s
# How long an idle connection stays open, in case a request is on its way. It is short in a stop, because Pacemaker may
# be waiting to promote another node.
STOP_GRACE_S, HANDOVER_GRACE_S = 0.25, 1.0
POLL_S = 0.02


async def drain(listeners: Listeners, grace_s: float, knows_primary: Callable[[], bool]) -> None:
    """Take all connections through the stages of drain_stages.py, and return once none has a call left.

    Calls get LIMIT_S, but only `grace_s` without a primary, whose promotion may be waiting for this very stop.
    """
    clock = asyncio.get_running_loop().time
    began = primary_seen_at = clock()
    stage = Stage.ANNOUNCED
    while True:
        for connection in listeners.connections:
            connection.drain(stage)
        was_drained = _is_drained(listeners, stage)
        await asyncio.sleep(POLL_S)
        # One look is not enough: uvloop may send a response only at the end of the iteration in which its call ended.
        if stage is Stage.OVERDUE or (was_drained and _is_drained(listeners, stage)):
            return
        now = clock()
        if knows_primary():
            primary_seen_at = now
        if now - began >= LIMIT_S or now - primary_seen_at >= grace_s:
            stage = Stage.OVERDUE
        elif now - began >= grace_s:
            stage = Stage.CLOSING


def _is_drained(listeners: Listeners, stage: Stage) -> bool:
    if listeners.has_handshakes and stage is Stage.ANNOUNCED:
        return False
    return all(connection.is_drained for connection in listeners.connections)

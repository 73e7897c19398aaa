"""Tests for ending the calls that require a leader (food/gateway/backend/connectivity.py)."""

import asyncio
import gc
import weakref

from food.gateway.backend.connectivity import Connectivity
from food.gateway.proto.errors import NO_LEADER, EtcdError


class Request:
    """Stands for the data that a call holds."""


def test_call_ended_for_lack_of_a_leader_is_freed_without_the_cycle_collector():
    async def call(connectivity, request):
        async with connectivity.require_leader(waits=True):
            for timeout in connectivity._leader_calls:  # as `on_status` does once the node is isolated
                timeout.reschedule(0)
            await asyncio.Event().wait()

    async def run():
        request, error_args = Request(), None
        reference = weakref.ref(request)
        try:
            await call(Connectivity(None), request)
        except EtcdError as error:
            error_args = error.args
        del request
        await asyncio.sleep(0)  # the task's current step still holds the cancellation
        return error_args, reference()

    gc.disable()
    try:
        assert asyncio.run(run()) == (NO_LEADER, None)
    finally:
        gc.enable()

"""Tests for snapshots that end before their subprocess runs. tests/processes/gateway takes real snapshots."""

import asyncio
import errno
from unittest import mock

import pytest
from support.virtual_time import until
from unit.gateway.state_daemons import served

from food.gateway.proto.errors import RESOURCE_EXHAUSTED, EtcdError
from food.gateway.services.snapshots import Snapshots


def new(services, state):
    state.endpoints, state.read = [], mock.AsyncMock(return_value=False)
    return Snapshots(state.as_daemons(), services.identity, services.logins)


@served
async def test_a_snapshot_that_is_cancelled_while_it_connects_frees_its_slot(services, state):
    snapshots, sockets = new(services, state), []

    async def connect_forever(protocol, sock):
        sockets.append(sock)
        with sock:
            await asyncio.Event().wait()

    with mock.patch.object(asyncio.get_running_loop(), "create_unix_connection", connect_forever):
        call = asyncio.ensure_future(anext(snapshots.snapshot(None)))
        await until(lambda: sockets)
        assert snapshots._running
        call.cancel()
        await asyncio.wait([call])
    assert call.cancelled() and not snapshots._running


@served
async def test_a_subprocess_that_cannot_start_frees_its_slot(services, state):
    snapshots = new(services, state)
    with (
        mock.patch.object(asyncio, "create_subprocess_exec", side_effect=OSError(errno.EAGAIN, "")),
        pytest.raises(EtcdError) as caught,
    ):
        await anext(snapshots.snapshot(None))
    assert caught.value.code == RESOURCE_EXHAUSTED and not snapshots._running

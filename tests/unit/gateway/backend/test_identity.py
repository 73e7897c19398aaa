"""Tests for what a gateway reports about its cluster, and for its open file limit."""

from __future__ import annotations

import asyncio
import itertools
import resource

import pytest
from support.state_daemons import StateDaemons, served

from food.client.status import NodeStatus, parse
from food.gateway.api import Services
from food.gateway.backend.identity import Identity
from food.gateway.proto.errors import EtcdError
from food.gateway.serve import raise_open_file_limit


def test_the_members_stay_known_while_the_daemon_does_not_answer() -> None:
    async def run() -> None:
        state = StateDaemons()
        identity = Identity(state.as_daemons())
        await identity.wait_for_cluster()

        async def no_status() -> NodeStatus:
            return parse(None)

        state.status = no_status  # type: ignore[method-assign]  # replaced
        before = await identity.members(lambda node, address: address, {})
        await identity.refresh()
        assert await identity.members(lambda node, address: address, {}) == before and before["members"]

    asyncio.run(run())


@served
async def test_the_alarm_list_is_refused_while_the_daemon_does_not_answer(services, state):
    async def no_status():
        return parse(None)

    assert (await services.identity.alarms({"action": 0}))["alarms"] == []
    state.status = no_status
    with pytest.raises(EtcdError, match="server stopped"):
        await services.identity.alarms({"action": 0})


@served
async def test_size_and_index_do_not_fall_while_the_daemon_does_not_answer(services, state):
    answer = {"node": "n1", "last": 7, "size": 500, "quota": {"bytes": 1000}}

    async def status():
        return parse(answer)

    state.status = status
    before = await services.identity.describe({})
    answer = None
    after = await services.identity.describe({})
    for found in (before, after):
        assert [found[name] for name in ("dbSize", "dbSizeInUse", "raftIndex", "raftAppliedIndex")] == [500, 500, 7, 7]
    assert after["errors"] == ["etcdserver: no leader"]


@served
async def test_the_hash_changes_with_the_state(services: Services, state: StateDaemons) -> None:
    hashes = {(await services.identity.hash({}))["hash"]}
    for value in (b"1", b"1", b"2"):
        await state.write("put", b"k", value)
        hashes.add((await services.identity.hash({}))["hash"])
    assert len(hashes) == 4 and max(hashes) < 2**32


def test_open_file_limit_is_raised_to_hard_limit() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 1024), hard))
        raise_open_file_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] == hard
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@served
async def test_a_status_call_ends_whenever_it_is_cancelled(services, state):
    for steps in itertools.count():
        reply = asyncio.get_running_loop().create_future()
        state.status = lambda reply=reply: reply
        call = asyncio.create_task(services.identity.describe({}))
        await asyncio.sleep(0)
        reply.set_result(parse(None))
        for _ in range(steps):
            await asyncio.sleep(0)
        if not call.cancel():
            break
        await asyncio.wait([call])
        assert call.cancelled()
    assert steps

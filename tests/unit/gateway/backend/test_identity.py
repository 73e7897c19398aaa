"""Tests for what a gateway reports about its cluster."""

from __future__ import annotations

import asyncio
import itertools
from unittest import mock

import pytest
from unit.gateway.state_daemons import StateDaemons, served

from food.client.status import parse
from food.gateway.api import Services
from food.gateway.proto.errors import EtcdError
from food.shared.wire.queries import BriefStatus


@served
async def test_the_members_stay_known_while_the_daemon_does_not_answer(services, state):
    identity, state.status = services.identity, lambda: asyncio.sleep(0, parse(None))
    before = await identity.members(lambda node, address: address, {})
    await identity.refresh()
    assert await identity.members(lambda node, address: address, {}) == before and before["members"]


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
        assert found["dbSizeQuota"] == 1000
    assert after["errors"] == ["etcdserver: no leader"]


@pytest.mark.parametrize(
    "change", [{}, {"epoch": 2}, {"member_list": 2}, {"primary_node": None}, {"roles": {}}, {"roles": {"": "backup"}}]
)
def test_the_whole_status_is_read_only_if_the_members_or_the_primary_have_changed(change):
    async def test(services, state):
        brief = BriefStatus(1, 0, "n1", {"": "primary"}, 7, 500, 1000, True, None)._replace(**change)
        state.brief_status = mock.AsyncMock(return_value=brief)
        state.status = mock.AsyncMock(wraps=state.status)
        found = await services.identity.describe({})
        assert state.status.called == bool(change)
        if not change:
            assert [found[name] for name in ("raftIndex", "dbSize", "dbSizeQuota")] == [7, 500, 1000]
            assert found["leader"] and "NOSPACE" in found["errors"][0]

    served(test)()


@served
async def test_the_hash_changes_with_the_state(services: Services, state: StateDaemons) -> None:
    hashes = {(await services.identity.hash({}))["hash"]}
    for value in (b"1", b"1", b"2"):
        await state.write("put", b"k", value)
        hashes.add((await services.identity.hash({}))["hash"])
    assert len(hashes) == 4 and max(hashes) < 2**32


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


@served
async def test_the_members_include_one_that_is_away_but_no_learner(services, state):
    rows = [
        {"node": "n1", "voting": True},
        {"node": "n2", "voting": False, "away": True},
        {"node": "n3", "voting": False},
    ]
    state.status = lambda: asyncio.sleep(
        0, parse({"cluster": services.identity.cluster, "node": "n1", "members": rows})
    )
    await services.identity.refresh()
    found = await services.identity.members(lambda node, address: address, {})
    assert [member["name"] for member in found["members"]] == ["n1", "n2"]

"""Tests for the Lease service. etcd's clients count a TTL from the response, whereas food counts from the request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from support.etcd_requests import only
from support.virtual_time import until
from unit.gateway.state_daemons import StateDaemons, served

from food.gateway.api import Services
from food.gateway.proto.errors import NO_LEADER, EtcdError
from food.gateway.proto.messages import InvalidMessage
from food.gateway.services import leases
from food.shared.wire.queries import WITHOUT_KEYS


@pytest.mark.parametrize(("asleep_s", "ttl_s"), [(0.0, 10), (0.4, 10), (3.5, 7), (60.0, 0)])
def test_time_elapsed_before_response_is_subtracted_from_ttl(
    asleep_s: float, ttl_s: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The machine may be suspended while the reply is in flight."""
    clock = iter([100.0, 100.0 + asleep_s])
    monkeypatch.setattr(leases, "now_s", lambda: next(clock))

    async def once() -> AsyncIterator[dict[str, Any]]:
        yield {"ID": 7}

    async def renew(services: Services, state: StateDaemons) -> None:
        await state.write("grant", 7, 10_000)
        assert [answer["TTL"] async for answer in services.leases.keep_alive(once())] == [ttl_s]

    served(renew)()


@served
async def test_renewals_of_stream_run_concurrently_and_are_answered_in_order(services, state):
    count, answers = 3 * leases.RENEWALS_MAX, {}

    async def renew(op, number, stale):
        answers[number] = asyncio.get_running_loop().create_future()
        return await answers[number]

    async def requests():
        for number in range(count):
            yield {"ID": number}
        raise InvalidMessage("the last one")

    state.read = renew
    stream = services.leases.keep_alive(requests())
    for first in range(0, count, leases.RENEWALS_MAX):
        waiting = asyncio.ensure_future(anext(stream))
        for _ in range(10):
            await asyncio.sleep(0)
        assert len(answers) <= first + leases.RENEWALS_MAX
        numbers = range(first, first + leases.RENEWALS_MAX)
        for number in reversed(numbers):
            answers[number].set_result(number % 2 * 60_000)
        found = [await waiting, *[await anext(stream) for _ in numbers[1:]]]
        assert [(one["ID"], one["TTL"] > 0) for one in found] == [(number, number % 2 == 1) for number in numbers]
    with pytest.raises(InvalidMessage):
        await anext(stream)


@served
async def test_a_grant_reports_the_revision_of_a_write_through_another_gateway(services, state):
    revision = await state.write("put", b"key", b"value")
    assert revision > services.identity.revision
    assert (await services.leases.grant({"TTL": 60, "ID": 0}))["header"]["revision"] == revision


@served
async def test_a_grant_does_not_wait_for_its_read_or_fail_with_it(services, state):
    async def fail_after_grant(*args, stale):
        await until(lambda: state.state.leases)
        raise EtcdError(*NO_LEADER)

    state.read = fail_after_grant
    assert (await services.leases.grant({"TTL": 60, "ID": 7}))["ID"] == 7


@served
async def test_a_time_to_live_without_keys_asks_for_none(services, state):
    async def record(op, *args, stale=False):
        if op == "lease":
            asked.append(args)
        return await read(op, *args, stale=stale)

    await state.write("grant", 7, 60_000)
    await state.write("txn", [], [["put", b"k", b"", 7]], [])
    asked, read, state.read = [], state.read, record
    found = await services.leases.time_to_live({"ID": 7, "keys": False})
    assert (found["grantedTTL"], found["keys"]) == (60, [])
    assert asked == [(7, WITHOUT_KEYS)]


@served
async def test_a_renewal_reports_no_revision_from_after_it(services, state):
    async def renew_and_revoke(op, number, stale):
        services.identity.header(before + 1)
        return 60_000

    before, state.read = services.identity.revision, renew_and_revoke
    assert [one["header"]["revision"] async for one in services.leases.keep_alive(only({"ID": 7}))] == [before]

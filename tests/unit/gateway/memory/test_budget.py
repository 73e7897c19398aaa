"""Tests for the memory budget that all clients' large calls share."""

import asyncio

import pytest
from support.virtual_time import settled, virtually

from food.gateway.memory import budget
from food.gateway.memory.budget import MIB, Account, Budget
from food.gateway.proto.errors import EtcdError
from food.shared.host.memory import UNLIMITED, Limits, MemoryUsage


@pytest.fixture
def shared(monkeypatch):
    """Return a budget of 32 MiB, on a machine with 200 MiB of available memory."""
    monkeypatch.setattr(budget.memory, "current_usage", lambda: MemoryUsage(0, 0, 0))
    return Budget(Limits(256 * MIB, UNLIMITED, UNLIMITED), lambda: 56 * MIB)


class Connection:
    is_aborted = False

    def abort(self):
        self.is_aborted = True


async def holding(shared, *sizes, connection=None):
    """Start a call that charges these sizes to the budget, and return its task.

    The task runs until it is cancelled, or returns the error's arguments if a charge is refused.
    """

    async def call():
        budget.begin_call(Account(shared, (connection or Connection()).abort), 4)
        try:
            for size in sizes:
                budget.charge(size)
        except EtcdError as error:
            return error.args
        return await asyncio.sleep(10_000)

    task = asyncio.create_task(call())
    await settled()
    return task


@virtually
async def test_calls_share_budget_one_may_exceed_it_and_small_ones_are_free(shared):
    calls = [await holding(shared, MIB) for _ in range(10)]
    assert [call.done() and call.result() for call in calls] == [False] * 9 + [budget.BUSY]
    assert not (await holding(shared, budget.FREE_BYTES)).done()
    for call in calls:
        call.cancel()
    await settled()
    assert shared.bytes == 0 and (await holding(shared, *[MIB] * 67)).result() == budget.TOO_LARGE
    assert not (await holding(shared, *[MIB] * 66)).done()


@virtually
async def test_small_charges_of_one_call_add_up(shared):
    await holding(shared, *[1_000] * 1_000)
    assert 4 * (1_000_000 - budget.FREE_BYTES) <= shared.bytes <= 4 * 1_000_000


@virtually
async def test_connection_that_never_reads_its_response_is_aborted(shared):
    connection = Connection()
    await holding(shared, 20 * MIB, connection=connection)
    for waited_s in (0, budget.STUCK_S + 1):
        await asyncio.sleep(waited_s)
        assert (await holding(shared, 20 * MIB)).result() == budget.BUSY and connection.is_aborted == bool(waited_s)


@virtually
async def test_a_charge_after_the_end_of_its_call_holds_no_memory(shared):
    """A cleanup task inherits the call's context, and may outlive the call."""

    async def cleanup():
        await asyncio.sleep(1)
        budget.charge(MIB)

    async def call():
        budget.begin_call(Account(shared, Connection().abort), 4)
        return asyncio.create_task(cleanup())

    ended = asyncio.create_task(call())
    await (await ended)
    await (await asyncio.create_task(call()))  # nothing refers to this call's task any more
    assert shared.bytes == 0


@virtually
async def test_a_charge_that_cannot_be_refused_may_exceed_the_memory(shared):
    budget.begin_call(Account(shared, Connection().abort), 4)
    budget.charge(20 * MIB)
    budget.charge(100 * MIB, refusable=False)
    with pytest.raises(EtcdError) as caught:
        budget.charge(MIB)
    assert caught.value.args == budget.TOO_LARGE


@virtually
async def test_a_stuck_call_may_have_lost_its_connection_already(shared):
    await holding(shared, 20 * MIB)
    await asyncio.sleep(budget.STUCK_S + 1)
    assert (await holding(shared, 20 * MIB)).result() == budget.BUSY

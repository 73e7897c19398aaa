"""Tests for the Lock and Election services, on top of the core's state machine."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest
from support.etcd_requests import only
from support.virtual_time import settled, until
from unit.gateway.state_daemons import StateDaemons, served

from food.client.errors import Compacted
from food.gateway.api import Services
from food.gateway.proto.errors import DENIED, NO_LEADER, STOPPED, TIMED_OUT, EtcdError
from food.gateway.services import locks as locks_module
from food.gateway.services.locks import Locks

LEASES = (1, 2, 3)


def with_locks(test: Callable[[Locks, StateDaemons], Awaitable[None]]) -> Callable[[], None]:
    async def run(services: Services, state: StateDaemons) -> None:
        for lease in LEASES:
            await state.write("grant", lease, 60_000)
        await test(services.locks, state)

    return served(run)


async def has_keys(state: StateDaemons, count: int) -> None:
    await until(lambda: len(state.state.rows) == count)


@with_locks
async def test_a_lock_goes_from_one_to_the_next_in_order(locks: Locks, state: StateDaemons) -> None:
    order: list[int] = []
    all_wait = asyncio.Event()

    async def hold(lease: int) -> None:
        held = await locks.lock({"name": b"l", "lease": lease})
        order.append(lease)
        await all_wait.wait()
        assert held["key"] == b"l/%x" % lease
        await settled()
        assert order[-1] == lease, "nobody else had it meanwhile"
        await locks.unlock({"key": held["key"]})

    tasks = []
    for number, lease in enumerate(LEASES, 1):
        tasks.append(asyncio.create_task(hold(lease)))
        await has_keys(state, number)
    all_wait.set()
    await asyncio.gather(*tasks)
    assert order == [*LEASES]


@with_locks
async def test_waiter_cancelled_at_last_moment_leaves_queue(locks: Locks, state: StateDaemons) -> None:
    """The waiter's key is already first in the queue, and only its final read is pending."""
    read, last_read = state.read, asyncio.Event()

    async def stand_still(op: str, *args: Any, stale: bool = False) -> Any:
        if args[:1] == (b"l/1",):
            last_read.set()
            await asyncio.Event().wait()
        return await read(op, *args, stale=stale)

    state.read = stand_still
    gives_up = asyncio.create_task(locks.lock({"name": b"l", "lease": 1}))
    await last_read.wait()
    gives_up.cancel()
    assert (await locks.lock({"name": b"l", "lease": 2}))["key"] == b"l/2"


@with_locks
async def test_waiter_that_cancels_or_loses_its_lease_leaves_queue(locks: Locks, state: StateDaemons) -> None:
    first = await locks.lock({"name": b"l", "lease": 1})
    second, third = (asyncio.create_task(locks.lock({"name": b"l", "lease": lease})) for lease in (2, 3))
    await has_keys(state, 3)
    await settled()
    second.cancel()
    await has_keys(state, 2)
    await state.write("revoke", 3)
    await locks.unlock({"key": first["key"]})
    with pytest.raises(EtcdError, match="session is expired"):
        await third


@with_locks
async def test_a_lease_that_ends_while_a_long_queue_is_read_gets_no_lock(locks, state):
    first, read = await locks.lock({"name": b"l", "lease": 1}), state.read
    waiters = [asyncio.create_task(locks.lock({"name": b"l", "lease": lease})) for lease in (2, 3)]
    await has_keys(state, 3)
    await settled()

    async def revoke_after_first_page(*args, **more):
        state.read = read
        page = await read(*args, **more)
        await state.write("revoke", 2)
        return page

    state.read = revoke_after_first_page
    with mock.patch.multiple("food.gateway.services.kv", PAGE_KEYS=1, KEYS_MAX=1):
        await locks.unlock({"key": first["key"]})
        with pytest.raises(EtcdError, match="session is expired"):
            await waiters[0]
    assert (await waiters[1])["key"] == b"l/3"


@with_locks
async def test_an_election_is_observed(locks: Locks, state: StateDaemons) -> None:
    with pytest.raises(EtcdError, match="no leader"):
        await locks.leader({"name": b"e"})

    told: list[Any] = []

    async def observe() -> None:
        async for response in locks.observe(only({"name": b"e"})):
            told.append(response["kv"]["value"])

    observer = asyncio.create_task(observe())
    one = (await locks.campaign({"name": b"e", "lease": 1, "value": b"one"}))["leader"]
    other = asyncio.create_task(locks.campaign({"name": b"e", "lease": 2, "value": b"other"}))
    await has_keys(state, 2)
    proclaimed, resigned = locks.proclaim({"leader": one, "value": b"1"}), locks.resign({"leader": one})
    for value, step in ((b"one", None), (b"1", proclaimed), (b"other", resigned)):
        if step:
            await step
        await until(lambda value=value: told[-1:] == [value])
    assert (await other)["leader"]["lease"] == 2 and told == [b"one", b"1", b"other"]
    with pytest.raises(EtcdError, match="not leader"):
        await locks.proclaim({"leader": one, "value": b"again"})
    observer.cancel()


@with_locks
async def test_a_slow_observer_gets_every_value_of_every_leader(locks: Locks, state: StateDaemons) -> None:
    one = (await locks.campaign({"name": b"e", "lease": 1, "value": b"one"}))["leader"]
    await state.write("txn", [], [["put", b"e/0", b"waits", 2]], [])
    observer = locks.observe(only({"name": b"e"}))
    assert (await anext(observer))["kv"]["value"] == b"one"
    values = [b"%d" % (number // 2) for number in range(100)]
    for value in values:
        await locks.proclaim({"leader": one, "value": value})
    await state.write("txn", [], [["put", b"e/0", b"other", 2]], [])  # it does not lead yet
    await locks.resign({"leader": one})
    await state.write("revoke", 2)
    await locks.campaign({"name": b"e", "lease": 3, "value": b"third"})
    assert [(await anext(observer))["kv"]["value"] for _ in range(102)] == [*values, b"other", b"third"]


@with_locks
async def test_an_observer_follows_more_candidates_than_it_keeps(locks: Locks, state: StateDaemons) -> None:
    keys = [b"e/%d" % number for number in range(3 * locks_module.OBSERVED_MAX)]
    observer = locks.observe(only({"name": b"e"}))
    for key in keys:
        await state.write("put", key, b"")
        if key == keys[1]:
            assert (await anext(observer))["kv"]["key"] == keys[0]
    for key in [*keys[1::4], *keys]:  # some leave before they lead
        await state.write("del", key)
    leaders = [key for key in keys[1:] if key not in keys[1::4]]
    assert [(await anext(observer))["kv"]["key"] for _ in leaders] == leaders


@with_locks
async def test_an_observer_is_told_if_values_were_compacted(locks: Locks, state: StateDaemons) -> None:
    one = (await locks.campaign({"name": b"e", "lease": 1, "value": b"one"}))["leader"]
    observer = locks.observe(only({"name": b"e"}))
    await anext(observer)
    for value in (b"1", b"2"):
        await locks.proclaim({"leader": one, "value": value})
    await state.write("compact", state.state.revision)
    with pytest.raises(EtcdError, match="has been compacted"):
        await anext(observer)


@with_locks
async def test_resign_by_former_leader_does_not_end_current_term(locks: Locks, state: StateDaemons) -> None:
    former = (await locks.campaign({"name": b"e", "lease": 1, "value": b"former"}))["leader"]
    await locks.resign({"leader": former})
    await locks.campaign({"name": b"e", "lease": 1, "value": b"present"})
    assert (await locks.resign({"leader": former}))["header"]["revision"] == state.state.revision
    assert (await locks.leader({"name": b"e"}))["kv"]["value"] == b"present"


@with_locks
async def test_waiter_reads_again_after_compaction(locks: Locks, state: StateDaemons) -> None:
    first = await locks.lock({"name": b"l", "lease": 1})
    known, lost = state.watch, asyncio.Event()

    async def watch(*args: Any, timeout_s: float) -> tuple[int, Any]:
        if len(args) == 5 and args[1] == first["key"]:
            lost.set()
            raise Compacted("", 99)
        return await known(*args, timeout_s=timeout_s)

    state.watch = watch
    await state.write("put", b"other", b"")
    original = locks._watches.history.start_revision

    async def later(**how) -> int:  # other changes occur between the waiter's read and its watch
        await state.write("put", b"other", b"")
        return await original(**how)

    locks._watches.history.start_revision = later
    second = asyncio.create_task(locks.lock({"name": b"l", "lease": 2}))
    await lost.wait()
    await locks.unlock({"key": first["key"]})
    assert (await second)["key"] == b"l/2"


@with_locks
async def test_late_cancellation_does_not_release_lock_of_later_call(locks: Locks, state: StateDaemons) -> None:
    """The client lost its connection to one node, and got the lock at another one."""
    first = await locks.lock({"name": b"l", "lease": 1})
    lost = asyncio.create_task(locks.lock({"name": b"l", "lease": 2}))
    await has_keys(state, 2)
    await settled()
    later = asyncio.create_task(locks.lock({"name": b"l", "lease": 2}))
    await settled()
    lost.cancel()
    await asyncio.wait([lost])
    await asyncio.gather(*locks._clean_ups)
    await locks.unlock({"key": first["key"]})
    assert (await later)["key"] == b"l/2" and [*state.state.rows] == [b"l/2"]


@with_locks
async def test_denied_waiter_leaves_queue(locks: Locks, state: StateDaemons) -> None:
    await locks.lock({"name": b"l", "lease": 1})
    second = asyncio.create_task(locks.lock({"name": b"l", "lease": 2}))
    await has_keys(state, 2)
    await settled()
    locks._watches.feed.end_all(EtcdError(*DENIED))
    with pytest.raises(EtcdError, match="permission denied"):
        await second
    assert [*state.state.rows] == [b"l/1"], "if it tries again at once, it finds no key of its own"


@with_locks
async def test_immediately_cancelled_call_leaves_no_key_but_keeps_held_lock(locks: Locks, state: StateDaemons) -> None:
    await locks.lock({"name": b"l", "lease": 1})
    for lease in (1, 2):
        applied = state.state.applied
        call = asyncio.create_task(locks.lock({"name": b"l", "lease": lease}))
        while state.state.applied == applied:  # until its first transaction is executed but not yet answered
            await asyncio.sleep(0)
        call.cancel()
        await asyncio.wait([call])
        await asyncio.gather(*locks._clean_ups)
        assert [*state.state.rows] == [b"l/1"]


@contextmanager
def outage(locks, state):
    """Fail all reads and writes with "no leader", and yield a list that collects the refused operations."""
    refused = []

    async def refuse(op, *_, **__):
        refused.append(op)
        raise EtcdError(*NO_LEADER)

    with mock.patch.multiple(state, read=refuse, write=refuse), mock.patch.object(locks_module, "RETRY_S", 0.001):
        locks._watches.feed.end_all(EtcdError(*STOPPED))
        yield refused


async def holder_and_waiter(locks, state):
    await locks.lock({"name": b"l", "lease": 1})
    waiter = asyncio.create_task(locks.lock({"name": b"l", "lease": 2}))
    await has_keys(state, 2)
    await settled()
    return waiter


@with_locks
async def test_waiters_outlast_a_failover_and_keep_their_places(locks, state):
    second = await holder_and_waiter(locks, state)
    with outage(locks, state) as refused:
        third = asyncio.create_task(locks.campaign({"name": b"l", "lease": 3, "value": b"came meanwhile"}))
        await until(lambda: refused.count("rows") > 3 and refused.count("txn") > 3)
    await has_keys(state, 3)
    await locks.unlock({"key": b"l/1"})
    assert (await second)["key"] == b"l/2" and not third.done()
    await locks.unlock({"key": b"l/2"})
    assert (await third)["leader"]["key"] == b"l/3"


@with_locks
async def test_waiter_cancelled_during_outage_leaves_queue_afterwards(locks, state):
    waiter = await holder_and_waiter(locks, state)
    with outage(locks, state) as refused:
        waiter.cancel()
        await until(lambda: refused.count("txn") > 3)
    await has_keys(state, 1)


@with_locks
async def test_waiters_fail_if_node_stays_isolated(locks, state):
    waiter = await holder_and_waiter(locks, state)
    limits = mock.patch.multiple(locks_module, OUTAGE_S_MAX=0.01, TIMEOUT_S=0.01)
    with limits, outage(locks, state), pytest.raises(EtcdError, match="no leader"):
        await waiter
    await has_keys(state, 1)


@with_locks
async def test_a_join_of_unknown_outcome_is_repeated(locks, state):
    await locks.lock({"name": b"l", "lease": 1})
    write = state.write

    async def unanswered(*command):
        state.write = write
        await write(*command)
        raise EtcdError(*TIMED_OUT)

    state.write = unanswered
    waiter = asyncio.create_task(locks.lock({"name": b"l", "lease": 2}))
    await has_keys(state, 2)
    await locks.unlock({"key": b"l/1"})
    assert (await waiter)["key"] == b"l/2"

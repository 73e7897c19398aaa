"""How clients share a pool of memory, and how queries of the history stay within theirs."""

import asyncio
from random import Random

import pytest
from support.virtual_time import settled, virtually

from food.gateway.memory import streams
from food.gateway.memory.budget import MIB
from food.gateway.memory.pool import GUARANTEED_BYTES, Charge, Pool
from food.gateway.memory.streams import StreamMemory
from food.gateway.proto.errors import EtcdError
from food.gateway.proto.methods import KEEP_ALIVE


def test_the_room_of_a_client_is_what_its_share_has_left():
    pool = Pool(16 * MIB)
    held = [Charge(pool, client, pool.room(client)) for client in range(12)]
    assert [charge.bytes for charge in held[:3]] == [8 * MIB, 4 * MIB, 2 * MIB]
    assert held[-1].bytes == GUARANTEED_BYTES
    assert {*map(pool.room, range(12))} == {0}


def test_one_client_gets_half_and_every_client_gets_a_little():
    pool = Pool(16 * MIB)
    held = [[*filter(None, (pool.try_charge(client, MIB) for _ in range(20)))] for client in range(6)]
    assert [*map(len, held)] == [8, 4, 2, 1, 1, 0]
    little = pool.try_charge("new", GUARANTEED_BYTES)
    assert little and not pool.try_charge("new", 1)
    del held, little
    assert pool.bytes == 0 and not pool.bytes_by_client


@virtually
async def test_waiting_clients_take_turns():
    pool, served = Pool(MIB), []

    async def use(client):
        with await pool.charge(client, MIB):
            served.append(client)
            await asyncio.sleep(1)

    await asyncio.gather(*map(use, "aaaabc"))
    assert "".join(served) == "aabcaa"


@pytest.mark.parametrize("seed", range(5))
def test_no_waiter_is_forgotten_and_nothing_leaks_whenever_calls_are_canceled(seed):
    @virtually
    async def test():
        rng, pool = Random(seed), Pool(4 * MIB)

        async def use():
            await asyncio.sleep(rng.randrange(5))
            with await pool.charge(rng.randrange(4), rng.choice([1_000, MIB])):
                assert pool.bytes < 5 * MIB + 4 * GUARANTEED_BYTES
                await asyncio.sleep(rng.randrange(3))

        tasks = [asyncio.create_task(use()) for _ in range(200)]
        for task in rng.sample(tasks, 100):
            asyncio.get_running_loop().call_later(rng.randrange(20), task.cancel)
        outcomes = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), 1_000)
        assert not any(isinstance(outcome, Exception) for outcome in outcomes)
        del tasks, task, outcomes
        await settled()
        assert (pool.bytes, pool.waiting) == (0, {})

    test()


@virtually
async def test_results_that_are_larger_than_expected_do_not_pile_up():
    memory, kept = StreamMemory(64 * MIB), []

    async def fetch(client):
        await memory.fetch(client, lambda: asyncio.sleep(0.1))
        kept.append(Charge(memory.history, client, 20 * MIB))

    tasks = [asyncio.create_task(fetch(client)) for client in range(40)]
    while not all(task.done() for task in tasks):
        await asyncio.sleep(10)
        assert len(kept) == 2
        kept.clear()


def test_more_memory_admits_no_more_streams_than_the_event_loop_can_handle_at_once():
    assert StreamMemory(4_096 * MIB).open.bytes_max == streams.OPEN_BYTES_MAX


def test_a_connection_gets_its_first_stream_of_renewals_whatever_else_is_open():
    memory = StreamMemory(4_096 * MIB)
    with memory.admit("others", 2 * streams.OPEN_BYTES_MAX), memory.admit("own", GUARANTEED_BYTES):
        for _ in range(2):  # the stream may be opened again
            with memory.admit_stream("own", KEEP_ALIVE, 0):
                for name in "Watch/Watch", KEEP_ALIVE:
                    with pytest.raises(EtcdError):
                        memory.admit_stream("own", name, 0)
        with pytest.raises(EtcdError):
            memory.admit_stream("own", KEEP_ALIVE, MIB)


@virtually
async def test_queries_that_wait_for_a_silent_member_hold_up_no_other():
    memory = StreamMemory(64 * MIB)
    silent = [asyncio.create_task(memory.fetch(client, asyncio.Event().wait)) for client in range(16)]
    await settled()
    assert memory.history.load == 1
    await asyncio.wait_for(memory.fetch("other", lambda: asyncio.sleep(0)), 2 * streams.FETCH_S_MAX)
    for task in silent:
        task.cancel()

"""A client for asyncio that nobody closes warns, and gives back its threads and descriptors."""

import asyncio
import gc
import os
import threading
import warnings

import pytest
from support.virtual_time import until
from support.waiting import eventually
from unit.manual_timeouts import standing_in

from food import aio


@pytest.fixture
def cluster():
    with standing_in() as cluster:
        yield cluster


def held():
    """Threads, and the descriptors that only a client's side has: the stand-in ends its connections a bit later."""
    kinds = []
    for name in os.listdir("/proc/self/fd"):
        if os.path.lexists(path := f"/proc/self/fd/{name}"):
            kinds.append(os.path.realpath(path))
    return len(os.listdir("/proc/self/task")), sum("anon_inode" in kind for kind in kinds)


@pytest.fixture
def warned(cluster):
    """The texts of all warnings so far. At the end, this process must hold no more than before."""
    gc.collect()
    before = held()
    with warnings.catch_warnings():
        texts = []
        warnings.simplefilter("always")
        warnings.showwarning = lambda text, kind, *_: texts.append(f"{kind.__name__}: {text}")
        yield texts
        eventually("all is given back", lambda: all(now <= then for now, then in zip(held(), before, strict=True)))


def assert_one_warning(texts):
    assert len(texts) == 1 and texts[0].startswith("ResourceWarning: unclosed food.aio.Client"), texts


async def used(cluster):
    client = aio.Client(cluster.endpoints)
    await client.put("k", "v")
    return client


@pytest.mark.parametrize("how", ["dropped", "in a cycle", "by another thread"])
def test_while_the_loop_runs(cluster, warned, how):
    async def main():
        before = held()
        clients = [await used(cluster)]
        assert held() > before
        if how == "in a cycle":
            clients[0].itself = clients[0]
        await until(lambda: not clients[0]._channels._tick_timer)
        if how == "by another thread":
            thread = threading.Thread(target=clients.clear)
            thread.start()
            thread.join()
        clients.clear()
        if how == "in a cycle":
            gc.collect()
        await until(lambda: held() <= before)
        async with aio.Client(cluster.endpoints) as following:  # which gets the same descriptors
            assert (await following.get("k")).text == "v"

    asyncio.run(main())
    assert_one_warning(warned)


def test_after_the_loop_has_ended(cluster, warned):
    asyncio.run(used(cluster))
    gc.collect()
    assert_one_warning(warned)


def test_one_that_was_never_used(cluster, warned):
    aio.Client(cluster.endpoints)
    assert_one_warning(warned)


def test_one_that_was_closed_says_nothing(cluster, warned):
    async def main():
        await (await used(cluster)).close()

    asyncio.run(main())
    gc.collect()
    assert not warned

"""Tests that an unclosed asyncio client emits a warning and releases its threads and file descriptors."""

import asyncio
import gc
import os
import re
import threading
import warnings

import pytest
from support.virtual_time import until
from support.waiting import eventually

from food import aio


def held():
    """Return the process's number of threads and of anonymous-inode descriptors.

    Sockets are not counted, because the fake cluster closes its side of a connection slightly later.
    """
    kinds = []
    for name in os.listdir("/proc/self/fd"):
        if os.path.lexists(path := f"/proc/self/fd/{name}"):
            kinds.append(os.path.realpath(path))
    return len(os.listdir("/proc/self/task")), sum("anon_inode" in kind for kind in kinds)


@pytest.fixture
def warned(cluster, request):
    """Yield a list that collects warning texts, then check that no thread or descriptor has leaked."""
    gc.freeze()  # the garbage of earlier tests stays as it is, and a collection takes no time
    request.addfinalizer(gc.unfreeze)
    before = held()
    with warnings.catch_warnings():
        texts = []
        warnings.simplefilter("always")
        warnings.showwarning = lambda text, kind, *_: texts.append(f"{kind.__name__}: {text}")
        yield texts
        eventually("all is given back", lambda: all(now <= then for now, then in zip(held(), before, strict=True)))


def assert_one_warning(texts):
    assert len(texts) == 1 and re.match(r"ResourceWarning: .*food\.aio\.Client", texts[0]), texts


async def used(cluster):
    client = aio.Client(cluster.endpoints)
    await client.put("k", "v")
    return client


@pytest.mark.parametrize("how", ["dropped", "in a cycle", "by another thread"])
def test_unclosed_client_warns_while_loop_runs(cluster, warned, how):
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
        async with aio.Client(cluster.endpoints) as following:  # reuses the same descriptors
            assert (await following.get("k")).text == "v"

    asyncio.run(main())
    assert_one_warning(warned)


def test_unclosed_client_warns_after_loop_has_ended(cluster, warned):
    asyncio.run(used(cluster))
    gc.collect()
    assert_one_warning(warned)


def test_unused_unclosed_client_warns(cluster, warned):
    aio.Client(cluster.endpoints)
    assert_one_warning(warned)


def test_closed_client_does_not_warn(cluster, warned):
    async def main():
        await (await used(cluster)).close()

    asyncio.run(main())
    gc.collect()
    assert not warned

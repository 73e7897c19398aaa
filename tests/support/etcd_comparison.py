"""Send random requests to the gateway and to the etcd model, and require equal responses, errors and events."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from random import Random
from typing import Any

from support.etcd_large_requests import near_a_limit
from support.etcd_model import TO_END, Etcd, EtcdError
from support.etcd_requests import Gateway, plain, some_step
from support.virtual_time import until

from food.gateway.api import Api, Services
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity

STEPS_PER_LARGE_REQUEST = 250


async def compare(daemons: Daemons, seed: int, operations: int, use_fast_path: bool) -> tuple[Counter[str], Gateway]:
    r, seen, received = Random(seed), Counter[str](), list[Any]()
    expected = list[Any]()
    model = Etcd(compacted=0, keeps_last_deletions=True, strict=True)
    identity = Identity(daemons)
    await identity.wait_for_cluster()
    services, created = Services(daemons, identity), asyncio.Event()
    gateway = Gateway(Api(services, lambda node, address: address), use_fast_path)
    everything = {"key": plain(b"\0"), "range_end": plain(TO_END), "prev_kv": True}
    tasks = [
        asyncio.create_task(services.watches.run()),
        asyncio.create_task(gateway.watch(received, created, **everything)),
    ]
    await created.wait()
    for name, arguments in steps(r, model, operations):
        if name == "compact":  # compaction would cancel a watch that lags behind
            await caught_up(received, expected)
        before, responses = model.revision, []
        for side in (model, gateway):
            try:
                found = getattr(side, name)(*arguments)
                responses.append(await found if side is gateway else found)
            except EtcdError as error:
                responses.append(error.args)
        is_equal = responses[0] == responses[1]  # pytest would take minutes to explain a difference of megabytes
        assert is_equal, [f"{part!r:.2000}" for part in (name, arguments, *responses)]
        seen[responses[0][1] if type(responses[0]) is tuple else name] += 1
        if model.revision > before:
            expected += [event for one in model.watch(b"\0", TO_END, model.revision, True) for event in one]
    await caught_up(received, expected)
    assert received == expected
    for task in tasks:
        task.cancel()
    return seen, gateway


def steps(r: Random, model: Etcd, count: int) -> Iterator[tuple[str, list[Any]]]:
    """Yield `count` random steps, and now and then the steps of a request whose size is near a limit."""
    for number in range(count):
        yield some_step(r, model)
        if number % STEPS_PER_LARGE_REQUEST == 0:
            yield from near_a_limit(r, model)


async def caught_up(received: list[Any], expected: list[Any]) -> None:
    await until(lambda: len(received) >= len(expected))

"""Reads of single keys share requests, but neither their users, their errors nor an older state."""

from __future__ import annotations

import asyncio

import pytest
from support.state_daemons import served

from food.core import commands
from food.gateway.asker import ASKER, Asker, asking_as
from food.gateway.errors import DENIED, NO_LEADER, EtcdError
from food.gateway.gets import TOGETHER_MAX, Gets


class Asked:
    """Notes each request as (user, stale, keys), and holds its answer back until `go` is set."""

    def __init__(self, state):
        self.requests, self.go, self.waiting, self.error = [], asyncio.Event(), 0, None
        self._state = state
        self.gets = Gets(self)

    async def read(self, op, *args, stale=False):
        keys = [query[1] for query in args] if op == "together" else [args[0]]
        self.requests.append((ASKER.get().name, stale, keys))
        found = await self._state.read(op, *args)
        self.waiting += 1
        try:
            await self.go.wait()
        finally:
            self.waiting -= 1
        if self.error or b"secret" in keys:
            raise EtcdError(*self.error or DENIED)
        return found

    def begin(self, key, user="", stale=False):
        with asking_as(Asker(user.encode(), user)):
            return asyncio.create_task(self.gets.get(key, stale))

    async def results(self, tasks):
        await turns()
        self.go.set()
        found = await asyncio.gather(*tasks, return_exceptions=True)
        return [one.args if isinstance(one, BaseException) else [row[1] for row in one[0]] for one in found]


async def turns():
    for _ in range(5):
        await asyncio.sleep(0)


@served
async def test_calls_of_one_turn_share_requests_and_each_gets_its_own_key(services, state):
    keys, asked = [b"%d" % number for number in range(10)], Asked(state)
    for key in keys[:-1]:
        await state.write("put", key, b"v" + key)
    assert await asked.results([*map(asked.begin, keys)]) == [*([b"v" + key] for key in keys[:-1]), []]
    assert [len(keys) for _, _, keys in asked.requests] == [1, 4, 4, 1]
    assert TOGETHER_MAX <= commands.TOGETHER_MAX


@served
async def test_a_call_never_joins_a_request_that_has_left(services, state):
    asked = Asked(state)
    await state.write("put", b"k", b"old")
    early = [asked.begin(b"k"), asked.begin(b"k")]
    await turns()
    await state.write("put", b"k", b"new")
    assert await asked.results([*early, asked.begin(b"k")]) == [[b"old"], [b"old"], [b"new"]]


@served
async def test_users_share_nothing_nor_do_old_and_new_data(services, state):
    asked = Asked(state)
    calls = [(b"0", "a", False), (b"1", "a", False), (b"2", "b", False), (b"3", "a", True), (b"4", "a", False)]
    await asked.results([asked.begin(*call) for call in calls])
    assert asked.requests[1:] == [("a", False, [b"1", b"4"]), ("b", False, [b"2"]), ("a", True, [b"3"])]


@served
async def test_a_denial_concerns_only_its_own_call(services, state):
    asked = Asked(state)
    assert await asked.results([*map(asked.begin, [b"a", b"b", b"secret", b"c"])]) == [[], [], DENIED, []]


@served
async def test_without_a_primary_nobody_waits_twice(services, state):
    asked = Asked(state)
    asked.error = NO_LEADER
    assert await asked.results([asked.begin(b"k") for _ in range(3)]) == [NO_LEADER] * 3
    assert len(asked.requests) == 2


@served
async def test_a_request_ends_with_the_last_of_its_calls(services, state):
    asked = Asked(state)
    _, *shared = first, one, other = [asked.begin(b"k") for _ in range(3)]
    await turns()
    for task, waiting in ((one, 2), (other, 1)):
        task.cancel()
        await turns()
        assert asked.waiting == waiting
    assert all(task.cancelled() for task in shared)
    stays, leaves = asked.begin(b"k"), asked.begin(b"k")
    await turns()
    leaves.cancel()
    assert await asked.results([first, stays]) == [[], []]
    with pytest.raises(asyncio.CancelledError):
        await leaves

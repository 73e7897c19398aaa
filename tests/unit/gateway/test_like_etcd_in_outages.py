"""Seeded scenarios against the etcd model, with large responses, blocking calls and outages of up to a minute.

Every response must match the model. Only during an outage may it be "no leader" (if nothing was executed) or "timed
out". A lock's waiter either acquires the lock and is notified, or has left the queue. A watch receives every event and
survives a failover.
"""

import asyncio
from collections import Counter
from random import Random

import pytest
from support import etcd_requests
from support.etcd_model import TO_END, Delete, Etcd, EtcdError, Put, Range, Txn
from support.etcd_requests import KEYS, Gateway, plain, some_op, some_put, some_range
from support.long import SEED, size
from unit.gateway.outages import CUT_OFF, FAILOVER, in_virtual_time

from food.gateway.proto import errors

WORLDS, STEPS = size(4, 60, 120), 40
LARGE = [b"", *(bytes([number]) * 400_000 for number in range(3))]
LISTED_LIMITS = "would read", "2097052"
LOCK, HOLDERS = b"\1lock", range(101, 106)  # no random request writes there
CALM_S = 10


class World:
    def __init__(self, r, api, state):
        self.r, self.state, self.gateway, self.seen = r, state, Gateway(api), Counter()
        self.model = Etcd(compacted=0, keeps_last_deletions=True, strict=True)
        self.queue, self.told, self.watches_ended = {}, [], 0  # the calls by lease, in order

    async def play(self):
        for lease in (*HOLDERS, *etcd_requests.LEASES):
            assert await self.gateway.grant(lease, 9_999, 0) == self.model.grant(lease, 9_999, 0)
        watching = asyncio.create_task(self.watch())
        for key in KEYS:
            await self.request(Put(key, self.r.choice(etcd_requests.VALUES)))
        for _ in range(STEPS):
            await self.step()
        expected = [event for events in self.model.watch(b"\0", TO_END, 2, True) for event in events]
        assert len(self.told) == len(expected) and not sum(map(tuple.__ne__, self.told, expected))
        watching.cancel()
        return self.seen

    async def watch(self):
        """Watch all keys, and resume after the last received revision as etcd's clients do."""
        while True:
            start = self.told[-1][0].mod_revision + 1 if self.told else 2
            keys = {"key": plain(b"\0"), "range_end": plain(TO_END), "start_revision": start, "prev_kv": True}
            with pytest.raises(errors.EtcdError, match="server stopped"):
                await self.gateway.watch(self.told, asyncio.Event(), **keys)
            self.watches_ended += 1

    async def step(self):
        r, ended, outlasted = self.r, self.watches_ended, True
        if r.random() < 0.3:
            kind, seconds = r.choice([FAILOVER, FAILOVER, CUT_OFF]), r.choice([0.5, 3, 6, 12, 25, 60])
            self.state.begin(kind, seconds)
            self.state.executes_next = r.random() < 0.5
            outlasted = seconds < 30 if self.state.members == 2 else kind == FAILOVER or seconds < 4
        await r.choice([self.request, self.request, self.request, self.join, self.join, self.give_up, self.unlock])()
        await self.state.over()
        await asyncio.sleep(CALM_S)
        for place, (lease, call) in enumerate(self.queue.items()):
            assert call.done() == (place == 0), f"the waiter {lease} in place {place}: {call}"
            assert not call.done() or call.result()
        rows = self.model.rows(b"\0", TO_END, self.model.revision)
        assert {row.key: row.mod_revision for row in rows} == {k: v.revision for k, v in self.state.state.rows.items()}
        assert (self.watches_ended == ended) == outlasted

    def some_request(self):
        r = self.r
        if r.random() < 0.6:
            return some_op(r, self.model)
        everything = r.choice([Delete(b"aa", b"\xff", True), Range(b"\0", TO_END), some_range(r, self.model)])
        return Txn(success=[some_put(r)._replace(key=b"a"), everything, Put(b"\xff", b"last")])

    async def request(self, op=None):
        op, in_outage, applied = op or self.some_request(), bool(self.state.kind), self.state.state.applied
        found = await outcome(self.gateway.do(op))
        if in_outage and found in (errors.NO_LEADER, errors.TIMED_OUT):
            self.seen[found[1]] += 1
            if self.state.state.applied > applied:
                assert found == errors.TIMED_OUT, "it was executed"
                await outcome(self.in_model(op))
        elif type(found) is not tuple or not any(limit in found[1] for limit in LISTED_LIMITS):
            is_equal = found == await outcome(self.in_model(op))  # pytest would take minutes to show the difference
            assert is_equal, f"another answer than etcd's to {op!r:.2000}"
            self.seen["megabytes"] += type(found) is not tuple and bytes_of(found) > 1 << 20

    async def in_model(self, op):
        return self.model.do(op)

    async def join(self):
        if free := [lease for lease in HOLDERS if lease not in self.queue]:
            path, lease = self.r.choice(["lock/lock", "election/campaign"]), self.r.choice(free)
            self.queue[lease] = asyncio.create_task(self.gateway.call(path, name=plain(LOCK), lease=lease))
            if self.state.kind and len(self.queue) > 1 and self.r.random() < 0.3:
                await self.give_up_joining(lease)
            else:
                self.model.do(Put(key_of(lease), lease=lease))

    async def give_up_joining(self, lease):
        """Cancel a lock call during an outage. The gateway may still write its key, but then deletes it."""
        revision = self.state.state.revision
        await asyncio.sleep(self.r.choice([0.1, 8]))
        self.queue.pop(lease).cancel()
        await self.state.over()
        await asyncio.sleep(CALM_S)
        if self.state.state.revision > revision:
            self.model.do(Put(key_of(lease), lease=lease))
            self.model.do(Delete(key_of(lease)))

    async def give_up(self):
        if len(self.queue) > 1:
            lease = self.r.choice([*self.queue][1:])
            self.queue.pop(lease).cancel()
            self.model.do(Delete(key_of(lease)))

    async def unlock(self):
        if self.queue:
            del self.queue[lease := next(iter(self.queue))]
            await self.state.write_elsewhere("del", key_of(lease))
            self.model.do(Delete(key_of(lease)))
            self.seen["turns after an outage"] += bool(self.queue and self.state.kind)


def key_of(lease):
    return b"%b/%x" % (LOCK, lease)


def bytes_of(result):
    return sum(len(row.value) for row in result.rows) + sum(map(bytes_of, result.results))


async def outcome(call):
    try:
        return await call
    except EtcdError as error:
        return error.args


def play(seed):
    r = Random(seed)
    with pytest.MonkeyPatch.context() as patch:
        if seed % 2:
            patch.setattr(etcd_requests, "VALUES", LARGE)
        return in_virtual_time(r.choice([2, 3]), lambda api, state: World(r, api, state).play())


def test_answers_waiters_and_watches_are_as_with_etcd():
    seen = Counter()
    for seed in range(SEED, SEED + WORLDS):
        print("world", seed)
        seen += play(seed)
    assert {*seen} == {"megabytes", "turns after an outage", errors.NO_LEADER[1], errors.TIMED_OUT[1]}

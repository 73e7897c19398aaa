"""Tests for the batching of lease renewals across streams."""

import asyncio
from random import Random

from support.long import SEED

from food.gateway.backend.batched_renewals import RenewalBatcher
from food.gateway.backend.caller import CALLER, IS_LOCAL, Caller
from food.shared.wire.queries import RENEWALS_MAX


def test_each_renewal_gets_a_later_query_with_its_own_user_and_locality_whoever_is_canceled():
    """A lease's outcome names its query. Every seventh lease has none, as if it needed a query of its own."""
    random, queries, answered = Random(SEED), [], []

    async def send(lease_ids):
        assert len(set(lease_ids)) == len(lease_ids) <= RENEWALS_MAX
        number = len(queries)
        queries.append((CALLER.get().credential, IS_LOCAL.get()))
        for _ in range(random.randrange(4)):
            await asyncio.sleep(0)
        return {lease_id: number for lease_id in lease_ids if lease_id % 7}

    async def renew(batcher, credential, is_local):
        CALLER.set(Caller(credential))
        IS_LOCAL.set(is_local)
        lease_ids, earlier = random.sample(range(500), random.choice([1, 3, 100])), len(queries)
        outcomes = await batcher.renew(lease_ids)
        assert [*outcomes] == [lease_id for lease_id in lease_ids if lease_id % 7]
        assert all(number >= earlier and queries[number] == (credential, is_local) for number in outcomes.values())
        answered.append(lease_ids)

    async def main():
        batcher, calls = RenewalBatcher(send), []
        for _ in range(100):
            for _ in range(random.choice([0, 1, 40])):
                calls.append(asyncio.create_task(renew(batcher, random.choice([b"a", b"b"]), random.random() < 0.5)))
            await asyncio.sleep(0)
            for call in random.sample(calls[-40:], min(len(calls), 2)):
                call.cancel()
        _, waiting = await asyncio.wait(calls, timeout=60)
        assert not waiting
        assert not any(call.exception() for call in calls if not call.cancelled())

    asyncio.run(main())
    assert len(queries) < len(answered) / 2

"""The order in which waiting calls begin, and how their waits end. tests/processes/gateway/test_bursts.py has loads."""

import asyncio
import itertools
from contextlib import suppress

import pytest
from support.http2_wire import run_ready_tasks
from support.waiting import HANG_TIMEOUT_S, HOUR_S

from food.gateway import scheduler
from food.gateway.memory.request_buffers import RequestBuffers
from food.gateway.proto.errors import CANCELLED, RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS, EtcdError
from food.gateway.scheduler import LISTING_WEIGHT, WAITER_BYTES, WEIGHT_MAX, Scheduler, Slot

RUNNING_MAX = WEIGHT_MAX // LISTING_WEIGHT
LISTING = "Lease/LeaseLeases"


class Load:
    """Calls that run until they are canceled. The scheduler's clock advances only by their `cost_s`."""

    def __init__(self, monkeypatch, waiters_max=10_000):
        self.scheduler = Scheduler(RequestBuffers(waiters_max * WAITER_BYTES))
        self.begun, self.counted, self.now = [], [], 1.0
        monkeypatch.setattr(scheduler, "monotonic", lambda: self.now)
        monkeypatch.setattr(scheduler, "WAIT_S_MAX", HOUR_S)
        monkeypatch.setattr(scheduler, "SLICE_S", 0.05)

    def start(self, label, name=LISTING, connection=0, request_bytes=0, cost_s=0.0):
        def decode():
            self.begun.append(label)
            self.now += cost_s
            return {}

        async def call():
            with Slot(self.scheduler, name, connection, lambda code, _: self.counted.append(code)) as slot:
                await slot.admit(request_bytes, decode)
                await asyncio.Event().wait()

        return asyncio.create_task(call())

    async def fill(self, name=LISTING):
        running = [self.start("running", name) for _ in range(RUNNING_MAX)]
        await run_ready_tasks()
        self.begun.clear()
        return running


def test_an_iteration_begins_calls_for_one_slice_and_other_methods_take_turns(monkeypatch):
    async def test():
        load = Load(monkeypatch)
        for number in range(100):
            load.start(number, "KV/Put", cost_s=scheduler.SLICE_S / 3.5)
        load.start("login", "Auth/Authenticate")
        counts = [0]
        while counts[-1] < 101 and len(counts) < 100:
            await asyncio.sleep(0)
            counts.append(len(load.begun))
        assert max(after - before for before, after in itertools.pairwise(counts)) <= 5
        assert load.begun.index("login") <= 8
        assert [label for label in load.begun if label != "login"] == [*range(100)]

    asyncio.run(test())


def test_renewals_do_not_wait_for_the_time_that_other_work_takes(monkeypatch):
    async def test():
        load = Load(monkeypatch)
        for number in range(10):
            load.start(number, "Watch/Watch", cost_s=scheduler.SLICE_S * 2)
        for connection in range(100):
            load.start("renewal", "Lease/LeaseKeepAlive", connection)
        await asyncio.sleep(0)
        assert load.begun == [0, *["renewal"] * 100]

    asyncio.run(test())


def test_a_full_lane_delays_only_its_own_kind_and_its_connections_take_turns(monkeypatch):
    async def test():
        load = Load(monkeypatch)
        running = await load.fill()
        for connection in "aaab":
            load.start(connection, connection=connection)
        load.start("large", request_bytes=1_000)
        load.start("put", "KV/Put")
        for call in running[:3]:
            await run_ready_tasks()
            call.cancel()
        await run_ready_tasks()
        assert load.begun == ["large", "put", "a", "b", "a"]

    asyncio.run(test())


def test_calls_that_run_for_long_stop_keeping_others_out(monkeypatch):
    async def test():
        load = Load(monkeypatch)
        await load.fill()
        load.start("next")
        await run_ready_tasks()
        assert not load.begun
        load.now += scheduler.COHORT_S
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not load.begun:
                await asyncio.sleep(0.01)

    asyncio.run(test())


@pytest.mark.parametrize(
    ("ending", "code"), [("cancel", CANCELLED), ("time", RESOURCE_EXHAUSTED), ("memory", RESOURCE_EXHAUSTED)]
)
def test_a_call_that_ends_while_it_waits_never_begins_and_is_counted(monkeypatch, ending, code):
    async def test():
        load = Load(monkeypatch, waiters_max=1)
        running = await load.fill()
        monkeypatch.setattr(scheduler, "WAIT_S_MAX", 0 if ending == "time" else HOUR_S)
        call = load.start("ended")
        await run_ready_tasks()
        if ending == "cancel":
            call.cancel()
        elif ending == "memory":
            load.start("newer")
        with suppress(asyncio.CancelledError), pytest.raises(EtcdError, match=TOO_MANY_REQUESTS[1]):
            await call
        running[0].cancel()
        await run_ready_tasks()
        assert "ended" not in load.begun and load.counted == [code] and load.scheduler.request_buffers.bytes == 0

    asyncio.run(test())


def test_a_lock_call_waits_for_its_turn_without_a_limit(monkeypatch):
    async def test():
        load = Load(monkeypatch)
        running = await load.fill("Lock/Lock")
        monkeypatch.setattr(scheduler, "WAIT_S_MAX", 0)
        load.start("next", "Lock/Lock")
        await run_ready_tasks()
        running[0].cancel()
        await run_ready_tasks()
        assert load.begun == ["next"]

    asyncio.run(test())

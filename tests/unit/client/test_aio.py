"""Tests for the asyncio client, which differs from the blocking client only in how it waits."""

from __future__ import annotations

import asyncio
import errno
import time

import pytest
import zmq
from support.fake_cluster import FakeCluster
from support.manual_timeouts import timing_out
from support.virtual_time import running, settled, until
from support.waiting import HANG_TIMEOUT_S

from food import FoodError, OutcomeUnknown, Unavailable, aio
from food.client import channels, sockets
from food.client.keyring import Keyring
from food.client.listing import Row
from food.client.retry import Request, Requester


@running
async def test_many_tasks_write_at_once_over_the_same_connections(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("food.aio.channels.CLOSE_WAIT_S", HANG_TIMEOUT_S)
    async with aio.Client(cluster.endpoints) as food:
        revisions = await asyncio.gather(*(food.put(f"k{number:02}", str(number)) for number in range(50)))
        assert sorted(revisions) == list(range(1, 51))
        assert [item.text async for item in food.items("k")] == [str(number) for number in range(50)]
        assert len(food._channels._sockets._connections) == 3
        assert len(cluster.state.sessions) == 50
    assert not cluster.state.sessions, "closed at the end"


@pytest.mark.usefixtures("resends_soon")
@pytest.mark.parametrize("fault", ["mute", "ignore", "twice", "busy", "unknown"])
@running
async def test_each_write_of_a_batch_takes_effect_once(cluster, fault):
    async with aio.Client(cluster.endpoints, timeout_s=HANG_TIMEOUT_S) as food:
        for number in range(2):
            before, batches = cluster.state.revision, cluster.batches
            revisions = await asyncio.gather(*(food.put(f"k{key}", "v") for key in range(20)))
            assert sorted(revisions) == [*range(before + 1, cluster.state.revision + 1)] and len(revisions) == 20
            assert cluster.batches > batches
            if not number:
                cluster.faults.extend([fault, "ok"] * 5)
        batches = cluster.batches
        await asyncio.gather(food.get("a"), food.get("b"))
        assert cluster.batches - batches == 1


@running
async def test_hundreds_of_requests_are_sent_without_delay(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request that could not be queued would wait up to 20 ms and trigger a search for another primary."""
    waiting: list[Requester] = []
    async with aio.Client(cluster.endpoints) as food:
        await food.put("k", "v")
        monkeypatch.setattr(Requester, "on_unsendable", lambda requester, _: waiting.append(requester))
        await asyncio.gather(*(food.get("k") for _ in range(500)))
        assert not waiting


@pytest.mark.usefixtures("resends_soon")
@running
async def test_client_follows_primary_and_resends_lost_requests(cluster: FakeCluster) -> None:
    async with aio.Client(cluster.endpoints) as food:
        await food.put("k", "v")
        cluster.promote(1)
        assert await food.put("k", "w") == 2
        for fault in ("ignore", "mute", "busy", "unknown"):
            cluster.faults.append(fault)
            await food.put("k", fault)
        assert await food.get("k") == Row(b"unknown", 6)


@running
async def test_cancelled_write_does_not_affect_next_write(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("food.client.retry.RESEND_AFTER_S", 3600)
    async with aio.Client(cluster.endpoints) as food:
        await food.put("k", "v")
        cluster.faults.append("mute")
        writing = asyncio.create_task(food.put("k", "w"))
        await until(lambda: not cluster.faults)
        assert writing.cancel()
        await asyncio.wait([writing])
        assert await food.put("k", "x") == 3


@running
async def test_other_tasks_run_while_no_primary_replies(cluster: FakeCluster) -> None:
    cluster.primary = None
    async with aio.Client(cluster.endpoints) as food:
        waiting = asyncio.create_task(food.put("k", "v"))
        await until(lambda: cluster.probes > 3 * len(cluster.endpoints))
        assert not waiting.done()
        food.timeout_s = 0.1
        with pytest.raises(Unavailable, match=r"0\.1 s"):
            await food.put("k", "w")
        cluster.promote(0)
        assert await waiting == 1


@running
async def test_client_recovers_from_file_descriptor_exhaustion(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise zmq.ZMQError(errno.EMFILE)

    async with aio.Client(cluster.endpoints) as food:
        with monkeypatch.context() as patch, timing_out(lambda asking: asking.finder.failed):
            patch.setattr(sockets, "Connection", fail)
            patch.setattr(sockets, "REFUSED_PAUSE_S", 0.1)
            with pytest.raises(Unavailable, match="Too many open files"):
                await food.get("k")
        assert await food.get("k") is None


@running
async def test_failed_key_prefetch_does_not_fail_request(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise zmq.ZMQError(errno.EMFILE)

    async with aio.Client(cluster.endpoints[:1]) as food:
        await food.put("k", "1")
        monkeypatch.setattr(Keyring, "load", fail)
        assert await food.get("k")


@running
async def test_close_fails_requests_in_flight(cluster: FakeCluster) -> None:
    food = aio.Client(cluster.endpoints)
    cluster.primary = None
    waiting = asyncio.create_task(food.get("k"))
    await settled()
    await food.close()
    with pytest.raises(FoodError, match="closed"):
        await waiting
    with pytest.raises(FoodError, match=channels.CLOSED):
        await food.get("k")


@running
async def test_close_fails_pending_status_request(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channels, "STATUS_WAIT_S", 3600)
    cluster.stopped.update({0, 1, 2})
    food = aio.Client(cluster.endpoints)
    waiting = asyncio.create_task(food.status())
    await settled()
    await food.close()
    with pytest.raises(FoodError, match=channels.CLOSED):
        await waiting


def test_use_from_another_event_loop_raises_clear_error(cluster: FakeCluster) -> None:
    food = aio.Client(cluster.endpoints)
    asyncio.run(food.get("k"))
    with pytest.raises(FoodError, match=r"asyncio\.run"):
        asyncio.run(food.get("k"))
    asyncio.run(food.close())
    assert food._channels._sockets.closed


@pytest.mark.usefixtures("resends_soon")
@running
async def test_idle_watch_needs_no_timer_ticks_and_delays_no_request(cluster, monkeypatch) -> None:
    """Only the third node replies to watches here, as if the others were paused."""
    answer, rounds = cluster._answer, []
    monkeypatch.setattr(
        cluster, "_answer", lambda node, frame: [] if node < 2 and b"\xa1e" in frame else answer(node, frame)
    )
    expire = Requester.expire
    monkeypatch.setattr(Requester, "expire", lambda requester, now: rounds.append(now) or expire(requester, now))
    monkeypatch.setattr("food.client.retry.WATCH_S", 3600)
    async with aio.Client(cluster.endpoints) as food:
        await food.put("k", "v")
        await food.status()
        watch = asyncio.create_task(food._channels.run(Request("e", "", (b"", None)), 7200))
        await until(lambda: food._channels._tick_timer and food._channels._tick_at > time.monotonic() + 1800)
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while rounds:  # each late probe reply causes one more tick
                rounds.clear()
                await asyncio.sleep(0.1)
        assert not watch.done()
        cluster.faults.append("ignore")  # only a timer tick resends it
        async with asyncio.timeout(HANG_TIMEOUT_S):
            assert await food.put("k", "w") == 2
        watch.cancel()
        monkeypatch.setattr("food.client.retry.WATCH_S", 0.1)
        assert await food._channels.run(Request("e", "", (b"", None)), 120) == ["c", 2, []]


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["timed out", "cancelled"])
@running
async def test_a_write_that_is_given_up_is_withdrawn_at_once(cluster: FakeCluster, is_cancelled: bool) -> None:
    async with aio.Client(cluster.endpoints) as food:
        await food.put("k", "v")
        cluster.faults.extend(["ignore", "busy"])
        write = asyncio.create_task(food.put("k", "w"))
        await until(lambda: len(cluster.faults) == 1)
        with timing_out(lambda asking: asking.request.op == "put"):
            if is_cancelled:
                write.cancel()
            with pytest.raises(asyncio.CancelledError if is_cancelled else OutcomeUnknown):
                await write
        await until(lambda: not food._channels._in_flight)
        assert not cluster.state.sessions and not food._channels._abandoned

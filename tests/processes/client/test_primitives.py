"""`transact`, watches, mirrors, expiring keys, and the waits of locks and queues, on a real daemon."""

import asyncio
import math
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, suppress
from unittest.mock import Mock

import pytest
from support import bank
from support.daemons import client, promote_best
from support.marks import only_long
from support.paths import ROOT
from support.virtual_time import running, until
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually

from food import (
    BadRequest,
    Client,
    Compacted,
    CompareFailed,
    Delete,
    FoodError,
    Get,
    LeaseLost,
    OutcomeUnknown,
    Put,
    Taken,
    TooLarge,
    Unavailable,
    aio,
)
from food.client.keys import now_s
from food.testing import temporary_store

PORT = 20_190


@pytest.fixture(scope="module")
def store():
    with temporary_store() as started:
        started.timeout_s = HANG_TIMEOUT_S
        yield started


@pytest.fixture
def food(store):
    for number in store.leases():
        with suppress(LeaseLost):
            store.revoke(number)
    store.delete_all("")
    with Client(store.endpoints, HANG_TIMEOUT_S, key_file=store.key_file) as opened:
        yield opened


def increment(tx):
    row = tx.get("count")
    tx.put("count", str(int(row.text) + 1 if row else 1))
    return int(tx.get("count").text)


# --- transact ---


def test_threads_that_increment_one_key_need_few_tries(food):
    tries = []
    with ThreadPoolExecutor(32) as threads:
        counts = threads.map(lambda _: food.transact(lambda tx: tries.append(1) or increment(tx)), range(96))
        assert sorted(counts) == [*range(1, 97)]
    assert len(tries) < 96 * 6, "without turns, each takes about 16"


@pytest.mark.parametrize("rival", [Put("k/1", "9"), Put("k/3", "9"), Delete("k/2"), Put("absent", "9")], ids=repr)
def test_any_change_to_what_was_read_is_a_conflict(food, rival):
    def state(tx):
        return [item.text for item in tx.range("k/")], tx.get("absent")

    def change(tx):
        seen.append(state(tx))
        if len(seen) == 1:
            food.txn(then=[rival])
            assert state(tx) == seen[0], "all reads are at one revision"
        tx.put("tries", str(len(seen)))

    seen = []
    food.txn(then=[Put("k/1", "1"), Put("k/2", "2")])
    food.transact(change)
    assert seen[0] != seen[1] == food.transact(state) and food.get("tries").text == "2"


def test_a_transaction_reads_its_own_writes_and_an_exception_discards_them(food):
    def change(tx):
        tx.delete("k/1")
        tx.put("k/0", "0")
        tx.put("other", "")
        assert [item.id for item in tx.range("k/")] == ["0", "2"] and tx.get("k/1") is None
        raise KeyError(tx)

    before = food.txn(then=[Put("k/1", "1"), Put("k/2", "2")]).revision
    with pytest.raises(KeyError):
        food.transact(change)
    with pytest.raises(BadRequest, match="is over"):
        food.transact(lambda tx: tx).put("late", "")
    assert food.revision() == before


def test_a_transaction_starts_again_after_a_compaction_or_a_value_too_large_to_prefetch(food):
    def change(tx):
        tries.append([tx.get(key) for key in "abc"])
        if len(tries) == 1:
            food.put("d", "")
            food.compact(food.put("d", ""))
            tx.get("d")
        if len(tries) == 2:
            for key in "abc":
                food.put(key, bytes(1_500_000))
        tx.put("done", "")

    tries = []
    food.transact(change)
    assert len(tries) == 3 and all(tries[2])


def test_a_former_leader_commits_nothing(food):
    with food.lock("leader") as term:
        food.transact(lambda tx: (tx.require(term), increment(tx)))
    with pytest.raises(CompareFailed, match="leader"):
        food.transact(lambda tx: (tx.require(term), increment(tx)))
    assert food.get("count").text == "1"


def test_a_commit_of_unknown_outcome_is_not_repeated(food, monkeypatch):
    def lose_reply(request, *timeout_s):
        reply = run(request, *timeout_s)
        if request.kind == "w":
            raise OutcomeUnknown("no reply")
        return reply

    run = food._run
    monkeypatch.setattr(food, "_run", lose_reply)
    with pytest.raises(OutcomeUnknown):
        food.transact(increment)
    assert food.get("count").text == "1"


def test_endless_conflicts_and_too_many_reads_are_refused(food, store, monkeypatch):
    monkeypatch.setattr("food.client.transact.now_s", iter(range(0, 10**6, HOUR_S)).__next__)
    with pytest.raises(Unavailable, match="20 tries"):
        food.transact(lambda tx: (increment(tx), store.put("count", "0")))
    food.txn(then=[Put(f"k/{number}", "") for number in range(1024)])
    with pytest.raises(TooLarge, match=r"1025 keys.*1024"):
        food.transact(lambda tx: tx.put("count", str(len(tx.range("k/")))))
    assert food.get("count").text == "0" and not food._retry_turns


def test_a_caller_that_keeps_its_turn_does_not_block_the_others(food, monkeypatch):
    def change(tx, depth):
        tries.append(depth)
        increment(tx)
        if tries.count(depth) == 1:
            food.put("count", "0")
        elif tries == [0, 0]:
            food.transact(lambda inner: change(inner, 1))

    tries = []
    monkeypatch.setattr("food.client.transact.TURN_S", 0.01)
    food.transact(lambda tx: change(tx, 0))
    assert tries == [0, 0, 1, 1, 0] and food.get("count").text == "2"


@running
async def test_a_fast_caller_does_not_starve_a_slow_one(store):
    async def fast(tx):
        tx.put(f"fast/{len(rivals)}", "")

    async def slow(tx):
        tx.put("total", str(len(await tx.range("fast/"))))
        assert len(rivals) < 10, "it starves"
        rivals.append(asyncio.create_task(food.transact(fast)))
        await until(lambda: rivals[-1].done() or len(food._retry_turns) > 1)

    rivals = []
    async with aio.Client(store.endpoints, HANG_TIMEOUT_S, key_file=store.key_file) as food:
        await food.transact(slow)
        await asyncio.gather(*rivals)
    assert int(store.get("total").text) == store.count("fast/") - 1 == len(rivals) - 1


@running
async def test_queued_callers_wait_for_an_outage_together(store, monkeypatch):
    async def change(_):
        tries.append(asyncio.current_task())
        if tries.count(tries[-1]) == 1:
            raise Compacted("this counts as a conflict", 0)
        if len(tries) == 2:  # the first in the queue meets the outage
            await until(lambda: len(food._retry_turns) == 3)
        else:
            await until(lambda: len(tries) == 6)
        raise Unavailable("no primary")

    tries = []
    monkeypatch.setattr("food.aio.transact.TURN_S", HOUR_S)
    async with aio.Client(store.endpoints, HANG_TIMEOUT_S, key_file=store.key_file) as food:
        errors = await asyncio.gather(*(food.transact(change) for _ in range(3)), return_exceptions=True)
    assert [*map(type, errors)] == [Unavailable] * 3


@only_long
def test_transfers_of_several_processes_through_a_failover(cluster):
    env = os.environ | {"FOOD_ENDPOINTS": ",".join(cluster.endpoints), "PYTHONPATH": str(ROOT)}
    with client(cluster) as food, bank.running([sys.executable, "-P", bank.__file__], food.put, env=env) as check:
        check()
        cluster["n1"].kill()
        promote_best(cluster)
        print(check())


def test_results_of_a_txn_by_position(food):
    result = food.txn(then=[Put("k", "v"), Get("k"), Get("none"), Get("k", prefix=True)])
    assert [result.item(1).text, result.item(2), result.found(3)] == ["v", None, [result.item(1)]]
    for wrong, error in ((result.item, BadRequest), (result.found, BadRequest)):
        with pytest.raises(error):
            wrong(0)
    with pytest.raises(TooLarge):
        result._replace(answers=None).item(1)


# --- Watches and mirrors ---


def test_a_watch_begins_at_the_call_and_loses_nothing_in_a_timeout(food):
    watch = food.watch("k")
    food.put("k", "1")
    assert next(watch).text == "1" and watch.next(0.01) is None
    food.put("k", "2")
    assert eventually("polling gets the event", lambda: watch.next(0)).text == "2"
    invalid = food.watch("k", exact=1)
    with pytest.raises(BadRequest):
        next(invalid)


def test_a_watch_that_could_not_begin_does_not_begin_later(food, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(food, "_run", Mock(side_effect=Unavailable("no node answers")))
        watch = food.watch("k")
    food.put("k", "missed")
    for error in (Unavailable, Compacted):
        with pytest.raises(error):
            watch.next(HANG_TIMEOUT_S)


@running
async def test_a_watch_is_stopped_while_it_begins_in_an_outage(store):
    async with aio.Client([f"{store.endpoints[0]}.absent"], math.inf, key_file=store.key_file) as food:
        for watch in (food.watch("k"), food.watch("k", after=1)):
            waiting = asyncio.create_task(watch.next())
            await asyncio.sleep(0)
            await watch.close()
            assert await waiting is None


@pytest.mark.parametrize("is_reachable", [True, False])
def test_another_thread_stops_a_watch(store, is_reachable):
    endpoints = store.endpoints if is_reachable else [f"{store.endpoints[0]}.absent"]
    with Client(endpoints, math.inf, key_file=store.key_file) as food:
        watch = food.watch("k", after=store.revision(), cluster=store.snapshot("k").cluster)
        threading.Timer(0.1, watch.close).start()
        assert [*watch] == [] and watch.next() is None


def test_a_mirror_shows_whole_revisions_and_never_looks_current_with_a_bad_value(food):
    food.txn(then=[Put("m/a", "1"), Put("m/deep/b", "2"), Put("n", "3")])
    with food.mirror("m/", int) as mirror:
        first = mirror.read()
        food.txn(then=[Delete("m/a"), Put("m/deep/b", "3")])
        assert mirror.wait(lambda state: state != first, HANG_TIMEOUT_S)
        assert (first, mirror.read()) == ({"a": 1, "deep/b": 2}, {"deep/b": 3})
        assert not mirror.wait(lambda state: "c" in state, 0.01)

        food.txn(then=[Put("m/bad", "x"), Put("m/c", "4")])
        with pytest.raises(ValueError, match="m/bad") as caught:
            mirror.wait(lambda state: "c" in state)
        assert isinstance(caught.value.__cause__, ValueError)
        assert not mirror.is_current and mirror.last == {"deep/b": 3}
        food.delete("m/bad")
        eventually("it recovers", lambda: mirror.is_current)
        assert mirror.read() == {"deep/b": 3, "c": 4}
        threading.Timer(0.05, mirror.close).start()
        assert len([*mirror.states()]) <= 1
    with pytest.raises(FoodError, match="closed"):
        mirror.read()


def test_a_mirror_that_is_cut_off_says_so_and_reloads_after_a_compaction(food, store, monkeypatch):
    def cut_off(*_, **__):
        is_cut_off.set()
        raise Unavailable("no node answers")

    is_cut_off = threading.Event()
    with food.mirror("m/", int) as mirror:
        with monkeypatch.context() as patch:
            patch.setattr(food, "changes", cut_off)
            patch.setattr(food, "timeout_s", 0.05)
            store.put("m/a", "1")
            assert is_cut_off.wait(HANG_TIMEOUT_S)
            eventually("it notices", lambda: not mirror.is_current)
            with pytest.raises(Unavailable, match="no node answers"):
                mirror.read()
            assert not mirror.wait(lambda _: True, 0)
            store.delete("m/a")
            store.compact(store.put("m/b", "2"))
        assert mirror.wait(lambda state: state == {"b": 2}, HANG_TIMEOUT_S)


def test_a_mirror_is_not_current_while_it_catches_up(food, monkeypatch):
    def decode(_):
        if not was_current:  # an hour passes, with more changes than fit into one reply
            for key in "bcd":
                food.put(f"m/{key}", bytes(200_000))
            monkeypatch.setattr("food.client.watches.now_s", lambda: now_s() + HOUR_S)
        was_current.append(mirror.is_current)

    was_current = []
    with food.mirror("m/", decode) as mirror:
        food.put("m/a", "")
        eventually("it catches up", lambda: "d" in mirror.last and mirror.is_current)
    assert was_current == [False] * 4


# --- Expiring keys, locks and queues ---


def test_a_key_expires_and_a_replaced_or_refused_one_leaves_no_lease(food):
    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(lambda _: food.put("kept", "u", ttl_s=HOUR_S) and food.get("kept"), range(12)))
    food.put("kept", "v", ttl_s=HOUR_S)
    with pytest.raises(CompareFailed):
        food.put("kept", "w", ttl_s=HOUR_S, only_if=0)
    assert len(food.leases()) == 1
    food.put("short", "v", ttl_s=1)
    eventually("it expires", lambda: food.get("short") is None)
    assert food.get("kept").text == "v"


def test_a_lock_with_its_own_lease_leaves_nothing_behind(food):
    lock = food.lock("lock", name="first", wait_s=0)
    with lock as term:
        with pytest.raises(Taken, match="first"), lock:  # as if another thread shared the object
            pass
        assert term.held and len(food.leases()) == 1
    assert not term.held and not food.leases() and not food.count()


def test_a_delayed_job_lets_others_go_first_and_counts_its_attempts(food):
    queue = food.queue("mail")
    queue.add("bad")
    queue.add("good")
    with food.lease(HOUR_S) as lease:
        jobs = queue.jobs(lease)
        next(jobs).give_back()
        bad = next(jobs)
        bad.give_back(delay_s=HOUR_S)
        with pytest.raises(LeaseLost):
            bad.done()
        next(jobs).done()
        assert (bad.text, bad.attempts) == ("bad", 2) and [*queue.jobs(lease, wait_s=0)] == []
        (delay,) = {*food.leases()} - {lease.number}
        food.revoke(delay)
        next(jobs).give_back(delay_s=0.1)
        last = next(jobs)
        assert (last.text, last.attempts) == ("bad", 4)
        last.done()
    assert not food.count()


def test_ending_the_lease_or_a_timeout_stops_an_idle_worker_and_a_candidate(food):
    food.put("leader", "another")
    with food.lease(HOUR_S) as lease, ThreadPoolExecutor() as threads:
        assert [*food.elect("leader", "me", lease, wait_s=0)] == []
        working = threads.submit(list, food.queue("mail").jobs(lease))
        threading.Timer(0.1, lease.end).start()
        assert working.result(HANG_TIMEOUT_S) == []


def test_a_worker_replaces_a_lost_lease_unless_it_held_a_lock(food):
    queue = food.queue("mail")
    queue.add("letter")
    with food.lease(HOUR_S) as lease:
        jobs = queue.jobs(lease)
        first = next(jobs)
        food.revoke(lease)
        assert next(jobs).id == first.id and lease.held and not first.term.held
        queue.add("second")
        with food.lock("only one worker", lease):
            jobs = queue.jobs(lease)
            next(jobs)
            food.revoke(lease)
            with pytest.raises(LeaseLost, match="only one worker"):
                next(jobs)


@running
async def test_the_asyncio_client_has_all_of_it(store, food):
    async def add_one(tx):
        one, other = await asyncio.gather(tx.get("m/count"), tx.get("m/copy"))
        assert (one and one.value) == (other and other.value)
        for key in ("m/count", "m/copy"):
            tx.put(key, str(int(one.text) + 1 if one else 1))

    async with (
        aio.Client(store.endpoints, HANG_TIMEOUT_S, key_file=store.key_file) as food,
        food.watch("m/count") as watch,
        food.mirror("m/", int) as mirror,
        food.lock("lock") as term,
    ):
        assert await watch.next(0.01) is None
        await asyncio.gather(*(food.transact(add_one) for _ in range(10)))
        assert await mirror.wait(lambda state: state == {"count": 10, "copy": 10})
        assert [(await anext(watch)).text for _ in range(10)] == [*map(str, range(1, 11))]
        waiting = asyncio.create_task(watch.next(HOUR_S))
        await asyncio.sleep(0)
        await watch.close()
        assert await waiting is None
        async with aclosing(food.watch("k", after=await food.put("k", "v", ttl_s=60, only_if=term) - 1)) as events:
            assert (await anext(events)).lease
        await food.queue("mail").add("bad")
        async with food.lease() as lease:
            async for job in food.queue("mail").jobs(lease, wait_s=0):
                await job.give_back(delay_s=HOUR_S)
            assert job.attempts == 1

"""Watches, leases, locks, elections and queues on real daemons, including the loss of the primary."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice

import pytest
from support.daemons import Cluster, Node, client, promote_best, serving
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, eventually

from food import Client, Compacted, CompareFailed, Delete, Get, LeaseLost, Put, Taken, absent, aio
from food.client.listing import Row

PORT = 20_100
WRITES = 60
THREADS, COUNTS = 4, 10


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with serving(1, PORT + 10) as started:
        yield started["n1"]


@pytest.fixture
def food(node: Node) -> Iterator[Client]:
    """Provide a client of the node that the tests without a failover share. It has no keys."""
    with client(node.cluster) as opened:
        opened.delete_all("")
        yield opened


def fail_over(cluster: Cluster) -> None:
    """Kill the primary's daemon and promote another node."""
    cluster["n1"].kill()
    promote_best(cluster)


@pytest.mark.parametrize(("count", "key_bytes"), [(10_500, 10), pytest.param(1_500, 8_192, marks=only_long)])
def test_a_watch_gets_a_deletion_that_is_too_large_for_one_reply(food: Client, count: int, key_bytes: int) -> None:
    keys = [(b"many/%05d" % number).ljust(key_bytes) for number in range(count)]
    for first in range(0, count, 250):
        food.txn(then=[Put(key, "") for key in keys[first : first + 250]])
    before = food.revision()
    food.put("many/", "earlier")
    assert food.delete_all("many/") == count + 1
    food.put("many/99999", "later")
    events = [*islice(food.watch("many/", after=before), count + 3)]
    assert [event.key for event in events] == [b"many/", b"many/", *keys, b"many/99999"]
    assert [event.after - before for event in events] == [1] * (count + 1) + [2, 3]


def test_watch_lease_election_and_threads_that_share_a_client_survive_a_failover(cluster: Cluster) -> None:
    def watch(after: int) -> list[str]:
        return [event.text for event in islice(food.watch("job/", after=after), WRITES)]

    def count() -> int:
        """Increment the key until the failover is over, at least COUNTS times. Return the number of increments."""
        added = 0
        while added < COUNTS or not failed_over.is_set():
            row = food.get("count")
            with suppress(CompareFailed):
                food.put("count", str(int(row.text) + 1), only_if=row.revision)
                added += 1
        return added

    failed_over = threading.Event()
    with ThreadPoolExecutor(1 + THREADS) as threads, client(cluster) as food, food.lease(ttl_s=600) as lease:
        food.put("count", "0")
        watching = threads.submit(watch, food.snapshot("job/").revision)
        term = next(iter(food.elect("leader", "host1", lease)))
        for number in range(WRITES):
            food.put("job/last", str(number), only_if=term)
            if number == WRITES // 2:
                counting = [threads.submit(count) for _ in range(THREADS)]
                try:
                    eventually("they count", lambda: food.get("count").text != "0")
                    fail_over(cluster)
                finally:
                    failed_over.set()
        assert watching.result(HANG_TIMEOUT_S) == [*map(str, range(WRITES))], "each change once, in order"
        total = sum(one.result(HANG_TIMEOUT_S) for one in counting)
        assert food.get("count").text == str(total) and term.held and lease.held
    with client(cluster, "n2", "n3") as food:
        assert food.get("leader") is None, "the lease was ended"


@only_long
def test_asyncio_coordination_survives_a_failover(cluster: Cluster) -> None:
    async def main() -> None:
        async with aio.Client(cluster.endpoints, HANG_TIMEOUT_S) as food, food.lease(ttl_s=600) as lease:
            _, revision = await food.snapshot("job/")

            async def watch() -> list[str]:
                seen = []
                async for event in food.watch("job/", after=revision):
                    seen.append(event.text)
                    if event.text == str(WRITES - 1):
                        break
                return seen

            watching = asyncio.create_task(watch())
            async for term in food.elect("leader", "host1", lease):
                for number in range(WRITES):
                    await food.put("job/last", str(number), only_if=term)
                    if number == WRITES // 2:
                        await asyncio.to_thread(fail_over, cluster)
                assert term.held
                break
            assert await watching == [str(number) for number in range(WRITES)]

    asyncio.run(main())


@only_long
def test_a_dead_leader_is_followed_by_another_and_its_writes_are_refused(node: Node) -> None:
    with client(node.cluster) as one, client(node.cluster) as other, other.lease(ttl_s=600) as lease:
        theirs, started = one.lease(ttl_s=2), time.monotonic()
        theirs.begin()
        first = next(iter(one.elect("leader", "host1", theirs)))  # which begins another lease if this one is lost
        theirs._ended.set()  # nobody renews it any more, as if the process had been stopped
        second = next(iter(other.elect("leader", "host2", lease)))
        assert time.monotonic() - started > 1.9
        assert second.held and not first.held and second.token > first.token
        with pytest.raises(CompareFailed, match="leader") as refused:
            one.put("last", "x", only_if=first)
        assert refused.value.revision == second.token
        other.put("last", "y", only_if=second)
        with pytest.raises(LeaseLost):
            one.put("x", "y", lease=theirs)
        with one.lease() as again, pytest.raises(Taken, match="host2"):
            one.lock("leader", again, wait_s=0).__enter__()


HOLDER = """
from food import Client, CompareFailed
with Client() as food, food.lease(ttl_s=2) as lease:
    term = next(iter(food.elect("leader", "stopped", lease)))
    print("leads", flush=True)
    while True:
        input()
        held = term.held
        try:
            print(held, food.put("last", "stopped", only_if=term), flush=True)
        except CompareFailed:
            print(held, "refused", flush=True)
"""


def test_paused_leader_knows_at_once_that_its_term_has_expired(node: Node, food: Client) -> None:
    environment = {**os.environ, "FOOD_ENDPOINTS": node.endpoint}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    argv = [sys.executable, "-c", HOLDER]
    with subprocess.Popen(argv, cwd=ROOT, env=environment, **pipes) as holder:
        assert holder.stdout.readline() == "leads\n"
        holder.send_signal(signal.SIGSTOP)
        eventually("the lease of a stopped process ends", lambda: food.get("leader") is None)
        holder.stdin.write("\n")
        holder.stdin.flush()
        holder.send_signal(signal.SIGCONT)
        assert holder.stdout.readline() == "False refused\n"
        holder.kill()


def test_lease_is_usable_only_after_it_has_started(food: Client) -> None:
    with pytest.raises(LeaseLost):
        food.put("k", "v", lease=food.lease())
    assert food.get("k") is None


def test_deleting_the_leaders_key_ends_the_term(food: Client) -> None:
    with food.lease(ttl_s=2) as lease:
        terms = iter(food.elect("leader", "host1", lease))
        first = next(terms)
        food.delete("leader")
        assert not first.wait(HANG_TIMEOUT_S)
        assert next(terms).token > first.token


def test_transactions(food: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    food.put("jobs/7", "letter")
    (job,) = food.range("jobs/")
    took = food.txn(when=[job.unchanged()], then=[Delete(job.key), Put("taken/" + job.id, "host1"), Get("taken/7")])
    assert took and took.answers and took.answers[0] == 1 and took.answers[2].text == "host1"
    again = food.txn(when=[job], then=[Delete(job.key)], otherwise=[Get(job.key), Get("taken/", prefix=True)])
    assert not again and again.answers and again.answers[0] is None and len(again.answers[1]) == 1
    assert food.put("new", "x", only_if=absent("jobs/7")) and food.delete("new", only_if=again.revision + 1)
    with pytest.raises(CompareFailed, match="taken/7") as caught:
        food.delete("taken/7", only_if=1)
    assert caught.value.revision == took.revision
    before = [food.put(f"many/{number}", "x") for number in range(20)][-1]
    assert (food.delete_all("many/"), food.count("many/")) == (20, 0)
    assert food.revision() == before + 1


def test_a_job_whose_worker_dies_is_given_to_another(food: Client) -> None:
    with food.lease(ttl_s=600) as lease:
        queue = food.queue("mail")
        for text in ("one", "two"):
            queue.add(text)
        dying = food.lease(ttl_s=600)
        dying.begin()
        begun = next(iter(queue.jobs(dying)))
        jobs = iter(queue.jobs(lease))
        done = next(jobs)
        done.done()
        assert (begun.text, done.text) == ("one", "two")
        dying.end()
        again = next(jobs)
        assert again.text == "one"
        with pytest.raises(LeaseLost):
            begun.done()
        again.done()
        assert food.count("mail/") == 0


def test_a_worker_that_loses_the_race_for_a_job_takes_the_next(food: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    queue, rival = food.queue("mail"), []
    find = queue._oldest_except
    queue.add("first")
    queue.add("second")
    with food.lease(ttl_s=60) as lease, food.lease(ttl_s=60) as rivals_lease:

        def find_and_lose(ids):
            monkeypatch.setattr(queue, "_oldest_except", find)
            found = find(ids)
            rival.append(next(iter(queue.jobs(rivals_lease))))
            return found

        monkeypatch.setattr(queue, "_oldest_except", find_and_lose)
        assert (next(iter(queue.jobs(lease))).text, rival[0].text) == ("second", "first")


@only_long
@pytest.mark.parametrize("count", [30, pytest.param(200, marks=only_long)])
def test_log_entries_of_a_handover_or_a_job_do_not_grow_with_the_waiters(node: Node, food: Client, count: int) -> None:
    holders = []

    async def take_turn(waiter: aio.Client, lease: aio.Lease) -> None:
        async with waiter.lock("lock", lease) as term:
            holders.append(term.token)

    async def work(waiter: aio.Client, lease: aio.Lease) -> None:
        job = await anext(waiter.queue("jobs").jobs(lease))
        holders.append(job.term.token)
        await job.done()

    async def entries_for_each(action) -> float:
        async with aio.Client(node.cluster.endpoints, HANG_TIMEOUT_S) as waiter, waiter.lease(200) as lease:
            before = food.status().primary.last
            await asyncio.gather(*(action(waiter, lease) for _ in range(count)))
            return (food.status().primary.last - before) / count

    for _ in range(count):
        food.queue("jobs").add("job")
    costs = [asyncio.run(entries_for_each(action)) for action in (take_turn, work)]
    print(costs)
    # Each makes one attempt on arrival, takes its turn and releases. Without turns, each would make about count / 2.
    assert max(costs) <= 8 and len({*holders}) == 2 * count


def test_a_watch_that_comes_too_late_is_told_so(food: Client) -> None:
    after = food.put("k", "0")
    food.put("k", "1")
    assert food.get("k", at=after) == Row(b"0", after) and food.get("k", at=0) is None
    newest = food.put("k", "2")
    assert next(iter(food.watch("k", after=after))).text == "1"
    food.compact(newest)
    with pytest.raises(Compacted):
        food.get("k", at=after)
    with pytest.raises(Compacted) as caught:
        next(iter(food.watch("k", after=after)))
    assert next(iter(food.watch("k", after=caught.value.revision))).text == "2"


def test_watch_resumes_from_a_saved_position_unless_a_backup_was_restored(node: Node, food: Client) -> None:
    saved = food.snapshot("job/")
    for name in ("1", "5", "7", "6"):
        food.put(f"job/{name}", name)
    with client(node.cluster) as food:  # the program has restarted
        events = food.watch("job/", start="job/5", end="job/7", after=saved.revision, cluster=saved.cluster)
        event = next(events)
        assert (event.text, next(events).text) == ("5", "6")
        later = next(food.watch("job/", after=event.after, cluster=event.cluster))
        assert later.text == "7" and food.get(later.key, at=later.revision - 1) is None
        with pytest.raises(Compacted):
            next(food.watch("job/", after=event.after, cluster="lost"))

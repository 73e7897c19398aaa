"""Watches, leases, locks, elections and queues on real daemons, including the loss of the primary."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from support.daemons import Cluster, client, promote_best, wait_for_same_state
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually

from food import Client, Compacted, CompareFailed, Delete, Get, LeaseLost, Put, Taken, absent, aio
from food.client.listing import Row
from food.client.retry import Request
from food.foodctl.command_line import main

PORT = 20_100
WRITES = 300
THREADS, COUNTS = 8, 40

on_three_nodes = pytest.mark.parametrize("cluster", [3], indirect=True)


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with Cluster(getattr(request, "param", 1), PORT) as raised:
        raised.promote("n1")
        yield raised


def fail_over(cluster: Cluster) -> None:
    """Kill the primary's daemon and promote another node."""
    cluster["n1"].kill()
    promote_best(cluster)


@on_three_nodes
def test_watch_lease_and_election_survive_a_failover(cluster: Cluster) -> None:
    seen: list[str] = []
    with client(cluster) as food, food.lease(ttl_s=600) as lease:
        _, revision = food.snapshot("job/")

        def watch() -> None:
            for event in food.watch("job/", after=revision):
                seen.append(event.text)
                if event.text == str(WRITES - 1):
                    return

        watching = threading.Thread(target=watch)
        watching.start()
        term = next(iter(food.elect("leader", "host1", lease)))
        for number in range(WRITES):
            food.put("job/last", str(number), only_if=term)
            if number == WRITES // 2:
                fail_over(cluster)
        watching.join(HANG_TIMEOUT_S)
        assert seen == [str(number) for number in range(WRITES)], "each change once, in order"
        assert term.held and lease.held
    with client(cluster, "n2", "n3") as food:
        assert food.get("leader") is None, "the lease was ended"


@only_long
@on_three_nodes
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


@on_three_nodes
def test_threads_that_share_a_client_count_exactly_through_a_failover(cluster: Cluster) -> None:
    with client(cluster) as food:
        food.put("count", "0")

        def count() -> None:
            for _ in range(COUNTS):
                while True:
                    row = food.get("count")
                    assert row
                    with suppress(CompareFailed):
                        food.put("count", str(int(row.text) + 1), only_if=row.revision)
                        break

        with ThreadPoolExecutor(THREADS) as threads:
            counting = [threads.submit(count) for _ in range(THREADS)]
            eventually("they count", lambda: food.get("count").text != "0")
            fail_over(cluster)
            for one in counting:
                one.result()
        row = food.get("count")
        assert row and int(row.text) == THREADS * COUNTS


def test_a_dead_leader_is_followed_by_another_and_its_writes_are_refused(cluster: Cluster) -> None:
    with client(cluster) as one, client(cluster) as other, other.lease(ttl_s=600) as lease:
        theirs, started = one.lease(ttl_s=2), time.monotonic()
        theirs.begin()
        first = next(iter(one.elect("leader", "host1", theirs)))  # which begins another lease if this one is lost
        theirs._ended.set()  # nobody renews it any more, as if the process had been stopped
        second = next(iter(other.elect("leader", "host2", lease)))
        assert time.monotonic() - started > 1.9
        assert second.held and not first.held and second.token > first.token
        with pytest.raises(CompareFailed, match=r"last: condition failed: leader is at revision \d+"):
            one.put("last", "x", only_if=first)
        other.put("last", "y", only_if=second)
        with pytest.raises(LeaseLost):
            one.put("x", "y", lease=theirs)
        with one.lease() as again, pytest.raises(Taken, match="leader is locked by host2"):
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


def test_paused_leader_knows_at_once_that_its_term_has_expired(cluster: Cluster) -> None:
    environment = {**os.environ, "FOOD_ENDPOINTS": ",".join(cluster.endpoints)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    argv = [sys.executable, "-c", HOLDER]
    with client(cluster) as food, subprocess.Popen(argv, cwd=ROOT, env=environment, **pipes) as holder:  # type: ignore[call-overload]
        assert holder.stdout.readline() == "leads\n"
        holder.send_signal(signal.SIGSTOP)
        eventually("the lease of a stopped process ends", lambda: food.get("leader") is None)
        holder.stdin.write("\n")
        holder.stdin.flush()
        holder.send_signal(signal.SIGCONT)
        assert holder.stdout.readline() == "False refused\n"
        holder.kill()


def test_lease_is_usable_only_after_it_has_started(cluster: Cluster) -> None:
    with client(cluster) as food:
        with pytest.raises(LeaseLost, match="was not started"):
            food.put("k", "v", lease=food.lease())
        assert food.get("k") is None


def test_deleting_the_leaders_key_ends_the_term(cluster: Cluster) -> None:
    with client(cluster) as food, food.lease(ttl_s=2) as lease:
        terms = iter(food.elect("leader", "host1", lease))
        first = next(terms)
        food.delete("leader")
        assert not first.wait(HANG_TIMEOUT_S)
        assert next(terms).token > first.token


def test_transactions(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with client(cluster) as food:
        food.put("jobs/7", "letter")
        (job,) = food.range("jobs/")
        took = food.txn(when=[job.unchanged()], then=[Delete(job.key), Put("taken/" + job.id, "host1"), Get("taken/7")])
        assert took and took.answers and took.answers[0] == 1 and took.answers[2].text == "host1"
        again = food.txn(when=[job], then=[Delete(job.key)], otherwise=[Get(job.key), Get("taken/", prefix=True)])
        assert not again and again.answers and again.answers[0] is None and len(again.answers[1]) == 1
        assert food.put("new", "x", only_if=absent("jobs/7")) and food.delete("new", only_if=again.revision + 1)
        with pytest.raises(CompareFailed, match="taken/7: condition failed: taken/7 is at revision") as caught:
            food.delete("taken/7", only_if=1)
        assert caught.value.revision == took.revision
        monkeypatch.setattr("food.client.keys.DELETED_KEYS_MAX", 7)
        before = [food.put(f"many/{number}", "x") for number in range(20)][-1]
        assert (food.delete_all("many/"), food.count("many/")) == (20, 0)
        assert food.revision() == before + 3, "in three parts"


def test_a_job_whose_worker_dies_is_given_to_another(cluster: Cluster) -> None:
    with client(cluster) as food, food.lease(ttl_s=600) as lease:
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
        with pytest.raises(LeaseLost, match="another worker may have it"):
            begun.done()
        again.done()
        assert food.count("mail/") == 0


def test_a_watch_that_comes_too_late_is_told_so(cluster: Cluster) -> None:
    with client(cluster) as food:
        after = food.put("k", "0")
        food.put("k", "1")
        assert food.get("k", at=after) == Row(b"0", after) and food.get("k", at=0) is None
        newest = food.put("k", "2")
        assert next(iter(food.watch("k", after=after))).text == "1"
        food._run(Request("w", "compact", (newest,)))
        wait_for_same_state(cluster)
        with pytest.raises(Compacted):
            food.get("k", at=after)
        with pytest.raises(Compacted) as caught:
            next(iter(food.watch("k", after=after)))
        assert next(iter(food.watch("k", after=caught.value.revision))).text == "2"


def test_watch_resumes_from_a_saved_position_unless_a_backup_was_restored(cluster: Cluster) -> None:
    with client(cluster) as food:
        saved = food.snapshot("job/")
        for name in ("1", "5", "7", "6"):
            food.put(f"job/{name}", name)
    with client(cluster) as food:  # the program has restarted
        events = food.watch("job/", start="job/5", end="job/7", after=saved.revision, cluster=saved.cluster)
        event = next(events)
        assert (event.text, next(events).text) == ("5", "6")
        later = next(food.watch("job/", after=event.after, cluster=event.cluster))
        assert later.text == "7" and food.get(later.key, at=later.revision - 1) is None
        with pytest.raises(Compacted, match="another cluster's"):
            next(food.watch("job/", after=event.after, cluster="lost"))


# --- foodctl ---


def foodctl(cluster: Cluster, *words: str) -> subprocess.Popen[str]:
    argv = [sys.executable, "-m", "food.foodctl", "--endpoints", ",".join(cluster.endpoints), *words]
    # A shell that starts the tests in the background may make them ignore SIGINT.
    default = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    return subprocess.Popen(argv, cwd=ROOT, preexec_fn=default, **pipes)  # type: ignore[call-overload,no-any-return]


def test_foodctl_runs_a_command_while_it_has_the_lock(cluster: Cluster) -> None:
    command = ["sh", "-c", "echo begin $FOOD_TOKEN; sleep 0.3; echo end; exit 7"]
    running = [foodctl(cluster, "lock", "--ttl", "600", "backup", "--", *command) for _ in range(3)]
    outputs = [process.communicate(timeout=HANG_TIMEOUT_S) for process in running]
    assert [process.returncode for process in running] == [7, 7, 7], outputs
    assert len({out for out, _ in outputs}) == 3, "each has a token of its own"
    with client(cluster) as food:
        assert food.get("backup") is None and food.leases() == []


def test_terminated_foodctl_releases_the_lock_and_its_command_does_not_outlive_it(cluster: Cluster) -> None:
    with client(cluster) as food:
        # If it is killed, the lock is released when the lease expires.
        for number, ttl_s in ((signal.SIGTERM, HOUR_S), (signal.SIGKILL, 2)):
            holder = foodctl(cluster, "lock", "--ttl", str(ttl_s), "backup", "sh", "-c", "echo $$; exec sleep 600")
            assert holder.stdout
            pid = int(holder.stdout.readline())
            if number == signal.SIGTERM:
                taken = foodctl(cluster, "--output", "json", "lock", "--wait", "0", "backup", "true")
                out, _ = taken.communicate(timeout=HANG_TIMEOUT_S)
                assert taken.returncode == 1 and "backup is locked by" in json.loads(out)["error"]
            holder.send_signal(number)
            holder.communicate(timeout=HANG_TIMEOUT_S)
            eventually("the command ends", lambda pid=pid: not os.path.exists(f"/proc/{pid}"))
            eventually("the lock is free", lambda: food.get("backup") is None)


def test_ctrl_c_is_a_normal_exit_without_a_command(cluster: Cluster) -> None:
    with client(cluster) as food:
        holder = foodctl(cluster, "--output", "json", "lock", "backup")
        watcher = foodctl(cluster, "watch", "--after", "1")
        assert holder.stdout and watcher.stdout
        shown = json.loads(holder.stdout.readline())
        assert shown["key"] == "backup" and watcher.stdout.readline().startswith(f"{shown['token']}  backup = ")
        for process in (holder, watcher):
            process.send_signal(signal.SIGINT)
            assert (process.communicate(timeout=HANG_TIMEOUT_S)[1], process.returncode) == ("", 0)
        assert food.get("backup") is None


def test_foodctl_elect_runs_the_command_again_after_a_lost_term(cluster: Cluster) -> None:
    with client(cluster) as food:
        process = foodctl(
            cluster, "elect", "--ttl", "1", "--name", "host1", "mailer", "sh", "-c", "echo up; exec sleep 600"
        )
        assert process.stdout and process.stdout.readline() == "up\n"
        food.delete("mailer")
        assert process.stdout.readline() == "up\n"
        assert eventually("the key", lambda: food.get("mailer")).text == "host1"
        process.send_signal(signal.SIGTERM)
        assert "no longer elected" in process.communicate(timeout=HANG_TIMEOUT_S)[1]


def said(capsys: pytest.CaptureFixture[str], cluster: Cluster, *words: str, code: int = 0) -> Any:
    assert main(["--endpoints", ",".join(cluster.endpoints), "--output", "json", *words]) == code
    return json.loads(capsys.readouterr().out)


def test_foodctl_txn_lease_and_watch(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    number = said(capsys, cluster, "lease", "grant", "600")["lease"]
    begin = said(capsys, cluster, "put", "lamp", "on", "--lease", str(number))["revision"]
    txn = (
        "txn",
        "--if",
        "lamp value = on",
        "--if",
        "timer absent",
        "--then",
        "put lamp 'off now'",
        "--then",
        "get lamp",
    )
    done = said(capsys, cluster, *txn)
    item = {"key": "lamp", "value": "off now", "revision": begin + 1}
    assert done == {"succeeded": True, "revision": begin + 1, "answers": [{"revision": begin + 1}, item]}
    assert said(capsys, cluster, *txn, "--else", "get timer", code=5)["answers"] == [{"key": "timer", "value": None}]
    watch = ("watch", "--from", "lam", "--to", "lamq", "--count", "1", "--after", str(begin))
    event = said(capsys, cluster, *watch)
    name = event.pop("cluster")
    assert event == item | {"after": begin + 1} and said(capsys, cluster, *watch, "--cluster", name)["cluster"] == name
    assert "another cluster's" in said(capsys, cluster, *watch, "--cluster", "lost", code=6)["error"]
    assert said(capsys, cluster, "lease", "show", str(number))["keys"] == []
    said(capsys, cluster, "put", "lamp", "on", "--lease", str(number))
    assert said(capsys, cluster, "lease", "renew", str(number)) == {"ttl_s": 600}
    said(capsys, cluster, "lease", "revoke", str(number))
    assert said(capsys, cluster, "lease", "list") == []
    assert "does not exist" in said(capsys, cluster, "lease", "show", str(number), code=6)["error"]
    for wrong in (["--if", "lamp is on"], ["--then", "drop lamp"]):
        assert main(["txn", *wrong]) == 2
    with Client(cluster.endpoints, HANG_TIMEOUT_S) as food:
        assert food.get("lamp") is None

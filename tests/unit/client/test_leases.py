"""Tests for leases, locks, elections and queues when replies are late, lost or unexpected."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from typing import Any

import pytest
from support.fake_cluster import FakeCluster
from support.manual_timeouts import timing_out
from support.virtual_time import running, until
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually

from food import Client, Compacted, LeaseLost, OutcomeUnknown, TooLarge, Unavailable, aio
from food.client import leases
from food.client.leases import Lease, Term
from food.client.listing import Changes, LeaseInfo
from food.client.transaction import Txn


class OpenClient:
    """A client whose leases last an hour, and hold the key "leader"."""

    timeout_s = 5.0

    def _why_unusable(self) -> str:
        return ""

    def _boot_token(self) -> bytes:
        return b""

    def grant(self, ttl_s: float) -> int:
        return 7

    def renew(self, lease: Lease, timeout_s: float) -> float:
        return HOUR_S

    def revoke(self, lease: int, timeout_s: float) -> int:
        return 1

    def lease_info(self, lease: Lease) -> LeaseInfo:
        return LeaseInfo(HOUR_S, HOUR_S, [b"leader"])


@pytest.fixture
def renewed_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "RENEWALS", HOUR_S * 20)


@pytest.mark.usefixtures("renewed_often")
def test_a_lease_outlives_a_request_that_nobody_answers() -> None:
    """With a client timeout of 2 s and a TTL of 60 s, a failover of 3 s must not end the lease."""

    class Food(OpenClient):
        timeout_s = 0.0
        looks = 0

        def lease_info(self, lease: Lease) -> LeaseInfo:
            self.looks += 1
            if self.looks == 1:
                raise Unavailable("no primary answered")
            return LeaseInfo(HOUR_S, HOUR_S, [b"leader"])

    food: Any = Food()
    with Lease(food, HOUR_S) as lease:
        term = leases.Term(lease, 7, "leader", 3)
        eventually("nobody renews the lease", lambda: food.looks > 1 or not lease.held)
        assert lease.held and term.held


@pytest.mark.usefixtures("renewed_often")
def test_a_lease_that_was_seen_as_lost_stays_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """A holder that saw `held` as false does not release its lock.

    If the lease were held again, nobody else could ever acquire that lock.
    """
    slept_s, seen = [0.0], list[bool]()
    monkeypatch.setattr(leases, "now_s", lambda: time.monotonic() + slept_s[0])

    class Food(OpenClient):
        def renew(self, number: Lease, timeout_s: float) -> float:
            if not seen:
                slept_s[0] += HOUR_S  # the machine is suspended while the reply is in flight
                seen.append(lease.held)
            return HOUR_S

    food: Any = Food()
    lease = Lease(food, HOUR_S)
    lease.begin()
    term = Term(lease, 7, "leader", 3)
    assert not term.wait(HANG_TIMEOUT_S) and seen == [False]


def test_a_holder_notices_a_deleted_lock_although_its_lease_has_too_many_keys_to_list(client, monkeypatch) -> None:
    def refuse(_lease):
        raise TooLarge("the lease has too many keys")

    monkeypatch.setattr(client, "lease_info", refuse)
    with client.lease(ttl_s=60) as lease, client.lock("kept", lease) as kept, client.lock("taken", lease) as taken:
        client.delete("taken")
        lease._check_terms()
        assert kept.held and not taken.held


def test_a_lock_of_unknown_outcome_is_free_again(client: Client, cluster: FakeCluster) -> None:
    with client.lease(ttl_s=60) as lease:
        cluster.faults.append("mute")
        with timing_out(lambda _: not cluster.faults), pytest.raises(OutcomeUnknown), client.lock("backup", lease):
            pass
        eventually("nobody can have the lock as long as this process lives", lambda: client.get("backup") is None)
        assert lease.held


def test_lock_is_freed_later_if_release_failed(client: Client, cluster: FakeCluster) -> None:
    with client.lease(ttl_s=60) as lease:
        with (
            timing_out(lambda _: cluster.primary is None),
            pytest.raises(Unavailable),
            client.lock("backup", lease) as term,
        ):
            client.put("backup", "still here", lease=lease, only_if=term)
            cluster.primary = None
        cluster.promote(1)
        eventually("nobody can have the lock as long as this process lives", lambda: client.get("backup") is None)


@running
async def test_a_cancelled_task_leaves_no_lock_behind(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("food.client.retry.RESEND_AFTER_S", HOUR_S)
    async with aio.Client(cluster.endpoints) as food, food.lease(ttl_s=60) as lease:
        cluster.faults.append("mute")
        taking = asyncio.create_task(food.lock("backup", lease).__aenter__())
        await until(lambda: cluster.state.rows)
        assert taking.cancel()
        await until(lambda: not cluster.state.rows)


@running
async def test_polling_a_term_lets_other_tasks_run(cluster: FakeCluster) -> None:
    async with aio.Client(cluster.endpoints) as food, food.lease(HOUR_S) as lease, food.lock("a", lease) as term:
        other = asyncio.create_task(asyncio.sleep(0))
        for _ in range(10):
            assert await term.wait(0)
        assert other.done()


def test_lock_held_by_another_thread_under_same_lease_is_not_freed(client: Client) -> None:
    with client.lease(ttl_s=60) as lease, client.lock("backup", lease) as term:
        lease._free(b"backup", 0, lease.number, lease._ended)
        row = client.get("backup")
        assert row and row.revision == term.token and term.held


def test_a_lock_that_was_given_to_another_thread_is_no_longer_held(client: Client) -> None:
    with client.lease(ttl_s=60) as lease, client.lock("backup", lease) as first:
        client.delete("backup")  # by an operator
        with client.lock("backup", lease) as second:
            assert second.held and not first.held


def test_revoked_lease_is_not_considered_held(client: Client) -> None:
    """Otherwise an election would retry in a busy loop until the next renewal."""
    lease = client.lease(ttl_s=60)
    lease.begin()
    client.revoke(lease)
    with pytest.raises(LeaseLost):
        client.lock("backup", lease).__enter__()
    assert not lease.held


def test_lock_is_not_entered_if_lease_expired_during_acquisition(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept_s, txn, entered = [0.0], client.txn, list[Term]()
    monkeypatch.setattr(leases, "now_s", lambda: time.monotonic() + slept_s[0])

    def late(*args: Any, **more: Any) -> Txn:
        done = txn(*args, **more)
        slept_s[0] += 100  # the machine is suspended before it reads the reply
        return done

    monkeypatch.setattr(client, "txn", late)
    with client.lease(ttl_s=60) as lease, pytest.raises(LeaseLost), client.lock("backup", lease) as term:
        entered.append(term)
    assert not entered, "somebody else may have the lock by now"


def test_an_election_outlives_a_lease_that_ended_before_it_began(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept_s, grant = [0.0], client.grant
    monkeypatch.setattr(leases, "now_s", lambda: time.monotonic() + slept_s[0])

    def late(ttl_s: float) -> int:
        number = grant(ttl_s)
        if not slept_s[0]:
            slept_s[0] += 100  # the machine is suspended before it reads the reply
            client.revoke(number)
        return number

    def renew(lease: Lease, timeout_s: float) -> float:
        raise LeaseLost("the lease has ended")

    monkeypatch.setattr(client, "grant", late)
    monkeypatch.setattr(client, "renew", renew)
    lease = client.lease(ttl_s=60)
    assert next(client.elect("leader", "me", lease)).held
    lease.end()


def test_leader_that_leaves_election_by_exception_keeps_leading(client: Client) -> None:
    """Its key stays attached to the lease, so a new campaign would otherwise wait for itself and block all others."""
    with client.lease(ttl_s=60) as lease:
        tokens = list[int]()
        for _ in range(2):
            with suppress(ZeroDivisionError):
                for term in client.elect("leader", "me", lease):
                    tokens.append(term.token)
                    raise ZeroDivisionError
        assert tokens[0] == tokens[1] and term.held


@running
async def test_a_task_that_left_an_election_is_elected_again_at_once(cluster: FakeCluster) -> None:
    """asyncio finalizes the abandoned generator only later, when the next campaign is already waiting."""
    tokens = list[int]()
    async with aio.Client(cluster.endpoints) as food, food.lease(ttl_s=60) as lease:
        for _ in range(2):
            async for term in food.elect("leader", "me", lease):
                tokens.append(term.token)
                break
    assert tokens[0] == tokens[1]


def test_lease_ended_during_grant_is_revoked(
    client: Client, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    granted, grant = threading.Event(), client.grant

    def late(ttl_s: float) -> int:
        number = grant(ttl_s)
        granted.wait(HANG_TIMEOUT_S)
        return number

    monkeypatch.setattr(client, "grant", late)
    lease = client.lease(ttl_s=60)
    with ThreadPoolExecutor() as threads:
        beginning = threads.submit(lease.begin)
        eventually("it does not begin", lambda: not lease.stopped)
        lease.end()
        granted.set()
        beginning.result()
    assert not lease.held and not cluster.state.leases


def test_waiting_candidate_stops_when_lease_ends(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def nothing(*_: object, **__: object) -> Changes:
        time.sleep(0.05)
        return Changes("c", 1, [])

    monkeypatch.setattr(client, "_wait_for_turn", nothing)
    with client.lease(ttl_s=60) as other, client.lock("leader", other), ThreadPoolExecutor() as threads:
        lease = client.lease(ttl_s=60)
        waiting = threads.submit(list, client.elect("leader", "me", lease))
        eventually("no lease", lambda: lease.held)
        lease.end()
        assert waiting.result(HANG_TIMEOUT_S) == []


def test_a_waiter_for_a_lock_stops_when_its_lease_is_lost(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """It must not wait for the holder, only to learn then that it cannot have the lock (etcd issue 19597)."""

    def lose_lease(first: bytes, stop: bytes, after: int, cluster: str, give_up: object) -> Changes:
        assert lease.held, "it waits on without a lease"
        client.revoke(lease.number)
        with pytest.raises(LeaseLost):
            lease.take(b"other", "")
        return Changes(revision=after, events=[], cluster=cluster)

    client.put("backup", "another holder")
    monkeypatch.setattr(client, "_wait_for_turn", lose_lease)
    with client.lease(HOUR_S) as lease, pytest.raises(LeaseLost), client.lock("backup", lease):
        pass


def test_an_election_ends_with_its_lease(client: Client) -> None:
    lease, terms = client.lease(ttl_s=60), list[Term]()
    for term in client.elect("leader", "me", lease):
        terms.append(term)
        lease.end()
    assert len(terms) == 1 and not lease.held and client.get("leader") is None


@pytest.mark.usefixtures("renewed_often")
def test_local_error_does_not_end_unexpired_lease() -> None:
    errors = [Unavailable("too few file descriptors")] * 3

    class Food(OpenClient):
        renewed = 0

        def renew(self, lease: Lease, timeout_s: float) -> float:
            if errors:
                raise errors.pop()
            self.renewed += 1
            return HOUR_S

    food: Any = Food()
    with Lease(food, HOUR_S) as lease:
        eventually("nobody renews the lease", lambda: food.renewed or not lease.held)
        assert lease.held


def test_a_job_is_done_even_if_the_first_answer_was_lost(client: Client, cluster: FakeCluster) -> None:
    queue = client.queue("mail")
    queue.add("hello")
    with client.lease(ttl_s=60) as lease:
        job = next(iter(queue.jobs(lease)))
        cluster.faults.append("mute")
        with timing_out(lambda requester: not cluster.faults and job.term.held and not job.term.over()):
            job.done()  # `over`: as when a renewal finds that the job's key is no longer attached to the lease
        assert client.count("mail/") == 0
        with pytest.raises(LeaseLost):
            job.done()


def test_a_job_of_any_bytes_that_is_given_back_is_offered_again(client: Client) -> None:
    queue = client.queue("mail")
    queue.add(b"\xff\x00")
    with client.lease(ttl_s=60) as lease:
        next(iter(queue.jobs(lease))).give_back()
        assert next(iter(queue.jobs(lease))).value == b"\xff\x00"


@pytest.mark.parametrize("what", ["key", "job"])
def test_an_interrupt_just_after_the_write_frees_what_was_taken(
    client: Client, monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    queue, take, taken = client.queue("mail"), leases.Claim.take, []
    queue.add("first")

    def take_and_interrupt(claim: leases.Claim, key: bytes, *arguments: Any) -> Any:
        assert take(claim, key, *arguments)[0]
        taken.append(key)
        raise KeyboardInterrupt

    monkeypatch.setattr(leases.Claim, "take", take_and_interrupt)
    with client.lease(ttl_s=HOUR_S) as lease:
        with pytest.raises(KeyboardInterrupt):
            lease.take(b"key", "me") if what == "key" else next(iter(queue.jobs(lease)))
        eventually("the key is free", lambda: client.get(taken[0]) is None)


def test_a_waiter_tries_the_lock_again_after_a_compaction(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def release_and_compact(*arguments: Any, **options: Any) -> Changes:
        client.delete("backup")
        raise Compacted("compacted", 1)

    client.put("backup", "another client")
    monkeypatch.setattr(client, "_wait_for_turn", release_and_compact)
    with client.lease(ttl_s=60) as lease, client.lock("backup", lease) as term:
        assert term.held


def test_worker_rescans_jobs_after_compaction(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    queue = client.queue("mail")

    def changes(*_: object, **__: object) -> None:
        queue.add("hello")
        raise Compacted("the changes are gone", 9)

    monkeypatch.setattr(client, "_wait_for_turn", changes)
    with client.lease(ttl_s=60) as lease:
        assert next(iter(queue.jobs(lease))).text == "hello"


@pytest.mark.parametrize("is_lease_lost", [False, True])
@pytest.mark.parametrize("end", ["done", "give_back"])
def test_no_job_stays_reserved_after_an_outage(client: Client, monkeypatch, end: str, is_lease_lost: bool) -> None:
    def fail_once(*_: object, **__: object) -> None:
        monkeypatch.setattr(client, "txn", txn)
        if is_lease_lost:
            lease.end()
        raise Unavailable("no primary answered")

    txn = client.txn
    client.queue("mail").add("hello")
    with client.lease(HOUR_S) as lease:
        job = next(client.queue("mail").jobs(lease))
        monkeypatch.setattr(client, "txn", fail_once)
        with pytest.raises(LeaseLost) if is_lease_lost and end == "done" else nullcontext():
            getattr(job, end)()
        assert not job.term.held and client.count("mail/taken/") == 0
        assert client.count("mail/waiting/") == (is_lease_lost or end == "give_back")


def test_a_client_that_has_never_reached_food_does_not_wait_silently(client: Client, cluster: FakeCluster) -> None:
    cluster.primary = None
    with timing_out(lambda _: True):
        with pytest.raises(Unavailable):
            next(client.elect("leader", "me", client.lease(60)))
        with pytest.raises(Unavailable), client.lock("backup"):
            pass


@pytest.mark.parametrize("has_own_lease", [False, True])
def test_a_lock_is_released_after_ctrl_c(client: Client, has_own_lease: bool) -> None:
    with client.lease(HOUR_S) as lease:
        with pytest.raises(KeyboardInterrupt), client.lock("backup", None if has_own_lease else lease) as term:
            raise KeyboardInterrupt
        assert not term.held
        eventually("the lock is free", lambda: client.get("backup") is None)

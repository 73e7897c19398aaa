"""Automatically renewed leases, and the locks, elections and work queues that are built on them.

A lease expires when it is no longer renewed, and its keys are deleted with it. So a dead process leaves no lock behind.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from functools import partial
from operator import index
from typing import Self
from weakref import WeakValueDictionary

from food.aio.keys import Keys
from food.aio.waiting import Flag, Lock, start
from food.client.conditions import Checkable, Condition, Text, absent, to_bytes
from food.client.errors import Compacted, FoodError, LeaseLost, Taken, Unavailable
from food.client.listing import Item
from food.client.text import display_text
from food.client.transaction import Delete, Get, Operation, Put, Txn

RENEWALS = 3  # renewals per TTL
RENEW_RETRY_S = 0.1  # delay after a local error, such as running out of file descriptors
FREE_BACKOFF_S = 0.1  # delay before each attempt to delete an orphaned lock key


def now_s() -> float:
    """Return monotonic time in seconds, including time in suspend, during which leases still expire."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Lease:
    """A lease that is renewed in the background. Create one with `Client.lease`.

    As a context manager, it calls `begin` on entry and `end` on exit.

    The lease is lost `ttl_s` after its last successful renewal was sent. It is renewed every third of `ttl_s`, so it is
    only certain to outlast a failover, or a pause of this process, that takes less than two thirds of `ttl_s`. The keys
    of a lost lease are deleted, and `begin` creates a new lease.

    Attributes:
        ttl_s: The time to live in seconds.
        number: The lease's number in the store. It is 0 before `begin`, and changes when a lost lease is replaced.
    """

    def __init__(self, food: Keys, ttl_s: float):
        self.food = food
        self.ttl_s = ttl_s
        self.number = 0
        self.terms: dict[int, Term | None] = {}  # held locks by fencing token; None marks a key that `free` is deleting
        # Leaderships whose `elect` loop was exited, by key and name. `terms` keeps them alive while they are held; a
        # strong reference here would leave a cycle once they are over.
        self.left: WeakValueDictionary[tuple[bytes, bytes], Term] = WeakValueDictionary()
        self.stopped = True  # set by `end`, cleared by `begin`
        self._expires_at = 0.0  # measured from sending the last renewal, so the servers never expire the lease earlier
        self._ended = Flag()
        self._grant_lock = Lock()

    def __index__(self) -> int:
        """Return the lease's number, so that the lease can be passed as `put(..., lease=lease)`.

        Raise LeaseLost before `begin`: the number 0 means "no lease", so the key would never expire.
        """
        if not self.number:
            raise LeaseLost("the lease was not started: use it in a `with` block, or call `begin`")
        return self.number

    async def __aenter__(self) -> Self:
        await self.begin()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.end()

    @property
    def held(self) -> bool:
        """Whether the lease has been granted, and has neither ended nor been lost."""
        return self.remaining_s > 0

    @property
    def remaining_s(self) -> float:
        """The seconds until the lease is lost if no further renewal succeeds; 0 or less if it is not held."""
        return 0.0 if self._ended.is_set() else self._expires_at - now_s()

    async def begin(self) -> None:
        """Obtain a new lease from the store and start renewing it. Do nothing if the lease is still held."""
        self.stopped = False
        await self.renew_lost()

    async def renew_lost(self) -> None:
        """Replace a lost lease with a new one. Do nothing while it is held, before `begin`, or after `end`."""
        async with self._grant_lock:
            if self.held or self.stopped:
                return
            self._mark_lost()
            sent = now_s()
            self.number = await self.food.grant(self.ttl_s)
            self._expires_at, self._ended = sent + self.ttl_s, Flag()
            if not self.held:  # the grant took longer than the TTL, so the lease may be about to expire
                await self._renew(self.food.timeout_s)
            start(self._keep_alive)
            if self.stopped:  # `end` was called meanwhile, and may have found no lease
                await self._revoke()

    async def end(self) -> None:
        """Stop renewing the lease and revoke it, which deletes its keys.

        This raises no `FoodError`. If the revocation fails, the keys are deleted when the lease expires.
        """
        self.stopped = True
        await self._revoke()

    async def _revoke(self) -> None:
        number = self.number  # another thread may begin the next lease as soon as this one is lost
        if self.held:
            self._mark_lost()
            with suppress(FoodError):
                await self.food.revoke(number, min(self.ttl_s, self.food.timeout_s))

    async def _keep_alive(self) -> None:
        """Renew the lease periodically until it ends or is lost, and then mark it and its locks as no longer held.

        After each renewal, also check whether the key of one of its locks was deleted.
        """
        ended, next_s = self._ended, self._expires_at - self.ttl_s + self.ttl_s / RENEWALS
        try:
            while not await ended.wait(max(0.0, next_s - now_s())):
                next_s, until = now_s() + self.ttl_s / RENEWALS, self._expires_at
                try:
                    await self._renew(until - now_s(), until)
                except Unavailable:
                    if now_s() + RENEW_RETRY_S >= until:
                        raise
                    next_s = now_s() + RENEW_RETRY_S
                    continue
                with suppress(Unavailable):  # the lease may have more time left than a request
                    await self._check_terms()
        except FoodError:
            pass  # the lease has ended, or no renewal succeeded before it expired
        finally:
            if ended is self._ended:
                self._mark_lost()

    async def _renew(self, timeout_s: float, until: float = math.inf) -> None:
        """Renew the lease once. Raise LeaseLost if the reply arrives after `until`, the lease's previous expiry time.

        By then the lease has counted as lost, and the application may have acted on that. If the lease became held
        again, a lock that its holder considers lost would never be released.
        """
        sent = now_s()
        await self.food.renew(self, timeout_s)
        if now_s() >= until:
            raise LeaseLost("this client's lease is lost: it expired before its renewal was confirmed")
        self._expires_at = sent + self.ttl_s

    async def _check_terms(self) -> None:
        """Fetch the lease's keys, and mark each lock or leadership (`Term`) whose key is gone as no longer held.

        An operator may delete such a key to force a handover.
        """
        terms = [term for term in list(self.terms.values()) if term]
        if terms:
            info = await self.food.lease_info(self)
            for term in terms:
                if info is None or term.key not in info.keys:
                    term.over()

    def _mark_lost(self) -> None:
        """Mark the lease, and all its locks and leaderships, as no longer held, without contacting the store."""
        self._ended.set()
        for term in list(self.terms.values()):
            if term:
                term.over()

    async def take(
        self, key: bytes, name: Text, when: Sequence[Checkable] = (), otherwise: Sequence[Operation] = ()
    ) -> tuple[Term | None, Txn]:
        """Try once to acquire a lock key under this lease. Most applications use `Client.lock` instead.

        Args:
            key: The key to create. It must be absent.
            name: The key's value.
            when: Further conditions that must hold.
            otherwise: Operations to run if the key exists or a condition fails.

        Returns:
            A pair: the `Term` that represents the held lock (None if it was not acquired), and the transaction's
            result.

        Raises:
            LeaseLost: The lease has ended or was never started.
        """
        number = index(self)
        try:
            done = await self.food.txn([absent(key), *when], [Put(key, name, number)], otherwise)
        except LeaseLost:
            if number == self.number:
                self._mark_lost()
            raise
        except BaseException as error:  # also if the task is cancelled, or after Ctrl-C
            if getattr(error, "executed", True):
                self.free(key)
            raise
        return (Term(self, number, key, done.revision) if done else None), done

    def free(self, key: bytes, token: int = 0) -> None:
        """Delete, in the background, an orphaned lock key: one that this lease may own although no caller holds it.

        Such a key remains after an interrupted acquire or release, and would block others as long as the lease lives.

        Args:
            key: The lock's key.
            token: The revision that created the key, or 0 if it is unknown.
        """
        start(partial(self._free, key, token, self.number, self._ended))

    async def _free(self, key: bytes, token: int, number: int, ended: Flag) -> None:
        """Delete a lock key that an interrupted acquire or release left behind, retrying until `ended` is set.

        `token` is the revision that created the key. If it is 0 (unknown), the key is deleted only if it belongs to the
        lease with the ID `number` and no caller holds the lock. `ended` is set when that lease ends.
        """
        while not await ended.wait(FREE_BACKOFF_S):
            with suppress(FoodError):
                if not token:
                    ours = [Condition(key, "lease", "=", number), Condition(key, "version", "=", 1)]
                    found = await self.food.txn(ours, [Get(key)])
                    token = found.answers[0].revision if found and found.answers else 0
                    if not token or self.terms.setdefault(token, None):
                        return  # the key was not acquired, or another thread holds its term
                await self.food.txn([Condition(key, "created", "=", token)], [Delete(key)])
                return


class Term:
    """One holding of a lock, or one period as an election's leader. It is unrelated to Raft's term.

    `Client.lock` and `Client.elect` provide terms. `held` may be out of date by the time you act on it, because the
    process can be paused at any moment. To be safe, let the store check: pass the term to `put` as `only_if`.

    Attributes:
        key: The key of the lock or election.
        token: A fencing token, which increases with each holder. Other systems can reject a request whose token is
            smaller than one that they have seen.
        lease_number: The number of the lease that the key was written with.
    """

    def __init__(self, lease: Lease, number: int, key: Text, token: int):
        """Record that this process holds the lock `key`, and register that with `lease`.

        `number` is the ID of the lease that the key was written with, and `token` is the revision that created the key.
        If that lease was lost meanwhile, the lock counts as lost at once. Earlier holdings of the same key are marked
        as lost.
        """
        self.key: bytes = to_bytes(key)
        self.token = token
        self.lease_number = number
        self._lease = lease
        self._over = Flag()
        mine = lease.terms.setdefault(token, self) is self
        if not mine or lease.number != number or not lease.held:  # lost while the reply was in flight
            self.over()
        for other in list(lease.terms.values()):  # the key was absent, so any earlier holder has lost it
            if other and other.key == self.key and other.token != token:
                (other if other.token < token else self).over()

    @property
    def held(self) -> bool:
        """Whether this process still holds the lock or leadership, as far as it knows."""
        return not self._over.is_set() and self._lease.held

    async def wait(self, seconds: float | None = None) -> bool:
        """Wait until this lock or leadership is released or lost, or until a timeout.

        Args:
            seconds: The timeout. The default is to wait indefinitely.

        Returns:
            Whether it is still held, which means that the wait timed out.
        """
        await self._over.wait(seconds)
        return self.held

    async def end(self) -> None:
        """Release the lock, or resign the leadership. The lease stays alive.

        If the request fails, its error is raised and the release is retried in the background.
        """
        self.over()
        try:
            await self._lease.food.txn(when=[self], then=[Delete(self.key)])
        except BaseException:  # including cancellation: the key would block others as long as the lease lives
            self._lease.free(self.key, self.token)
            raise

    def unchanged(self) -> Condition:
        """Return the condition that this lock or leadership is still held, for `only_if` and transactions.

        It checks that the key has not been deleted since this holder created it.
        """
        return Condition(self.key, "created", "=", self.token)

    def over(self) -> None:
        """Mark this lock or leadership as no longer held, and wake the callers of `wait`, without deleting its key.

        Applications call `end` instead, which also deletes the key.
        """
        self._over.set()
        if self._lease.terms.get(self.token) is self:
            self._lease.terms.pop(self.token, None)  # another thread may do the same at this moment


async def acquire(key: Text, name: Text, lease: Lease, wait_s: float | None = None, *, elect: bool = False) -> Term:
    """Wait until the lock `key` is free, create it with the value `name` under `lease`, and return the holding.

    The result is a `Term` (one holding of a lock). Raise Taken after `wait_s` seconds, and LeaseLost if the lease ends.

    `Client.elect` sets `elect`. A program that breaks out of an `elect` loop keeps the lock. If it starts another such
    loop while it still holds the lock, the existing `Term` is returned at once.
    """
    food, started_s, which = lease.food, now_s(), (to_bytes(key), to_bytes(name))
    while True:
        left = lease.left.pop(which, None) if elect else None
        if left and left.held:
            return left
        term, found = await lease.take(to_bytes(key), name, otherwise=[Get(key)])
        if term and term.held:
            return term
        if term and not lease.held:
            raise LeaseLost(f"{display_text(to_bytes(key))}: the lease ended before the lock was acquired")
        if term:
            continue  # another thread has freed the key in the meantime, or begun a new lease
        after, cluster, deleted = found.revision, "", False
        while not deleted and not (elect and which in lease.left):
            if lease.stopped:
                raise LeaseLost(f"{display_text(to_bytes(key))}: lock not acquired: the lease was ended meanwhile")
            if wait_s is not None and now_s() - started_s >= wait_s:
                holder = found.answers[0] if found.answers else None
                raise Taken(
                    f"{display_text(to_bytes(key))} is locked by "
                    f"{display_text(holder.value) if holder else 'another client'}"
                )
            try:
                changes = await food.changes(key, after=after, exact=True, cluster=cluster)
            except Compacted:
                break
            after, cluster = changes.revision, changes.cluster
            deleted = any(event.deleted for event in changes.events)


class Locking:
    """The context manager that `Client.lock` returns. It acquires the lock on entry and releases it on exit."""

    def __init__(self, key: Text, name: Text, lease: Lease, wait_s: float | None):
        self._key, self._name, self._lease, self._wait_s = key, name, lease, wait_s
        self._term: Term | None = None

    async def __aenter__(self) -> Term:
        self._term = await acquire(self._key, self._name, self._lease, self._wait_s)
        return self._term

    async def __aexit__(self, *_: object) -> None:
        if self._term and self._term.held:
            with suppress(LeaseLost):
                await self._term.end()


async def terms(key: Text, name: Text, lease: Lease) -> AsyncIterator[Term]:
    """Campaign in the election `key`, and yield a `Term` (one period as the leader) each time this process wins.

    After each period ends, campaign again, replacing a lost lease, until the lease is ended. Breaking out of the
    iteration does not resign. So a later call with the same lease, key and name yields the ongoing period again,
    instead of waiting forever for its own key to disappear.
    """
    lease.stopped = False
    while not lease.stopped:
        try:
            await lease.renew_lost()
            term = await acquire(key, name, lease, elect=True)
        except LeaseLost:
            continue
        try:
            yield term
            await term.wait()
        except BaseException:  # also if the loop was left by `break`: that closes this generator
            lease.left[to_bytes(key), to_bytes(name)] = term
            raise


class Job:
    """A job from `Queue.jobs`, reserved for this worker until it is done or given back, or the lease ends.

    Attributes:
        id: The job's ID within its queue.
        value: The value that was passed to `Queue.add`, as bytes.
        term: The reservation. Pass it as `only_if` to write only while this worker still has the job.
    """

    def __init__(self, item: Item, term: Term, lease: Lease):
        self.id, self.value = item.id, item.value
        self.term = term
        self._item, self._lease = item, lease
        self._maybe_done = False

    @property
    def text(self) -> str:
        """The job's value, decoded as UTF-8."""
        return self._item.text

    async def done(self) -> None:
        """Mark the job as done, which removes it from the queue.

        After `OutcomeUnknown` it is safe to call this again.

        Raises:
            LeaseLost: The reservation was lost, so another worker may have the job.
        """
        removal = [Delete(self._item.key), Delete(self.term.key)]
        try:
            removed = await self._lease.food.txn(when=[self.term], then=removal, otherwise=[Get(self._item.key)])
        except BaseException as error:  # also if the task is cancelled, or after Ctrl-C
            self._maybe_done = self._maybe_done or getattr(error, "executed", True)
            raise
        kept = self._lease.held and self._lease.number == self.term.lease_number
        if not removed and not (self._maybe_done and kept and removed.answers == [None]):
            raise LeaseLost(
                f"job {self.id} cannot be marked done: its reservation was lost, so another worker may have it"
            )
        self._maybe_done = False
        self.term.over()

    async def give_back(self) -> None:
        """Return the job to the queue, so that any worker can reserve it."""
        await self.term.end()


class Queue:
    """A first-in, first-out work queue for any number of workers. Create one with `Client.queue`.

    If a worker dies, its job goes to another worker. So a job may be started more than once, but only one worker can
    mark it as done.
    """

    def __init__(self, food: Keys, name: Text):
        self._food = food
        self._name: bytes = to_bytes(name) + b"/"

    async def add(self, value: Text) -> None:
        """Add a job, and return once it is durable. Only jobs that are added concurrently may be reordered.

        Args:
            value: The job's payload.

        Raises:
            NoSpace: The store has reached its quota, or the primary's disk is nearly full.
        """
        number = f"{await self._food.revision():019}-{random.getrandbits(32):08x}"
        await self._food.put(self._name + b"waiting/" + number.encode(), value, only_if=0)

    async def jobs(self, lease: Lease) -> AsyncIterator[Job]:
        """Reserve and yield the oldest unreserved job, repeatedly. Wait whenever there is none.

        Args:
            lease: A started lease. When it ends, the unfinished jobs return to the queue.

        Yields:
            A `Job`. Call its `done` or `give_back`.

        Raises:
            LeaseLost: A job could not be reserved because the lease has ended or was never started.
        """
        while True:
            taken, revision = await self._food.snapshot(self._name + b"taken/")
            ids = {item.id for item in taken}
            oldest = await self._food.range(self._name + b"waiting/", limit=len(ids) + 1)
            free = next((item for item in oldest if item.id not in ids), None)
            if free is None:
                with suppress(Compacted):  # the next iteration reads the queue again
                    await self._food.changes(self._name, after=revision)
                continue
            term, _ = await lease.take(self._name + b"taken/" + free.id.encode(), "", [free])
            if term:
                yield Job(free, term, lease)

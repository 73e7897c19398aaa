"""Automatically renewed leases, and the locks, elections and work queues that are built on them.

A lease expires when it is no longer renewed, and its keys are deleted with it. So a dead process leaves no lock behind.

Two rules keep this true for a process that lives on after an exception at any point, such as Ctrl-C or a cancellation:

- Whatever acquires or releases does so inside one `try` block, which reaches up to the hand-over to the application.
  Its handler passes what may be left in the store to a background task (`Claim.abandon`, `Lease.free`).
- `held` is computed from the current state, and waiters check it every RECHECK_S. Nothing depends on a notification,
  which an exception could cut short, and which a fork or a closed client would never send.
"""

from __future__ import annotations

import math
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from operator import index
from typing import Self, TypeVar
from weakref import WeakValueDictionary

from food.aio.keys import RECHECK_S, Keys, clean_up, deadline_in
from food.aio.keys import now_s as now_s
from food.aio.waiting import INTERRUPTIONS, RENEWERS, Flag, Work, start
from food.client.arguments import TTL_S_MAX, TTL_S_MIN, as_key, as_seconds, as_ttl_s, as_value, invalid
from food.client.conditions import Checkable, Condition, Text, absent, at_revision
from food.client.defaults import RENEWALS, TTL_S
from food.client.errors import Compacted, FoodError, LeaseLost, NoSpace, Taken, TooLarge, Unavailable, is_outage
from food.client.listing import PAGE_KEYS, Item, parse_page, span
from food.client.retry import KEY_BYTES_MAX
from food.client.text import display_text
from food.client.transaction import Delete, Get, Operation, Put, Txn

RENEW_RETRY_S = 0.1  # delay after a local error, such as running out of file descriptors
FREE_BACKOFF_S = 0.1  # delay before each attempt to delete an orphaned lock key
GRANT_POLL_S = 0.01  # how often a caller of `begin` checks whether another one has obtained the lease
GRANTER = "granter"  # the only key of `Lease._granter`
QUEUE_NAME_BYTES_MAX = KEY_BYTES_MAX - len("/waiting/") - 28  # a job's key ends with an ID of that length
VERSION_FIELD = 4  # of a row on the wire

T = TypeVar("T")


async def wait_while(is_held: Callable[[], bool], ended: Flag, seconds: float) -> bool:
    """Wait up to `seconds` for `ended` to be set or `is_held` to become false. Return whether neither has happened."""
    while not ended.is_set() and is_held():
        await ended.wait(max(0.0, min(seconds, RECHECK_S)))  # even for 0 s, so that a polling caller lets others run
        seconds -= RECHECK_S
        if seconds <= 0:
            return not ended.is_set() and is_held()
    return False


class Lease:
    """A lease that is renewed in the background. Create one with `Client.lease`.

    As a context manager, it calls `begin` on entry and `end` on exit.

    The lease is lost `ttl_s` after its last successful renewal was sent. It is renewed every third of `ttl_s`, so it is
    only certain to outlast a failover, or a pause of this process, that takes less than two thirds of `ttl_s`. The keys
    of a lost lease are deleted, and `begin` creates a new lease. A lease also counts as lost once its client is closed,
    and in a forked child, which does not renew it. The parent keeps it.

    Attributes:
        number: The lease's number in the store. It is 0 before `begin`, and changes when a lost lease is replaced.
    """

    def __init__(self, food: Keys, ttl_s: float | None):
        self.food = food
        self.ttl_s = ttl_s
        # Invariant: `ttl_s` is at most the TTL with which the held lease was granted, or a lock could have two holders.
        # So the default changes only between two leases. It never shrinks, because a late renewal of the former lease
        # may still set `_expires_at`.
        self._default_ttl_s = TTL_S
        self.number = 0
        self.terms: dict[int, Term | None] = {}  # held locks by fencing token; None marks a key that `free` is deleting
        # Leaderships whose `elect` loop was exited, by key and name. `terms` keeps them alive while they are held; a
        # strong reference here would leave a cycle once they are over.
        self.left: WeakValueDictionary[tuple[bytes, bytes], Term] = WeakValueDictionary()
        self.stopped = True  # set by `end`, cleared by `begin`
        self._expires_at = 0.0  # measured from sending the last renewal, so the servers never expire the lease earlier
        self._unrevoked = 0  # the lease's number, until its revocation has been tried
        self._ended = Flag()
        self._renew_at = 0.0  # whoever begins a renewal moves this on, so that the other renewer skips that one
        self._granter: dict[str, object] = {}  # a token of the call that may obtain a lease; `setdefault` is atomic

    def __index__(self) -> int:
        """Return the lease's number, so that the lease can be passed as `put(..., lease=lease)`.

        Raise LeaseLost before `begin`: the number 0 means "no lease", so the key would never expire.
        """
        if not self.number:
            raise LeaseLost("the lease was not started: use it in a `with` block, or call `begin`")
        return self.number

    async def __aenter__(self) -> Self:
        try:
            await self.begin()
            return self
        except BaseException:  # no `__aexit__` will follow
            self._abandon()
            raise

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        try:
            if isinstance(error, INTERRUPTIONS) and self.held:
                number = self.number
                self.stopped = True
                self._mark_lost()
                await clean_up(partial(self._send_revoke, number), error)
            else:
                await self.end()
        except BaseException:  # it may have struck before `end` could take over
            self._abandon()
            raise

    @property
    def ttl_s(self) -> float:
        """The time to live in seconds. The default is known once the lease is granted, and stays while it is held."""
        return self._default_ttl_s if self._given_ttl_s is None else self._given_ttl_s

    @ttl_s.setter
    def ttl_s(self, seconds: float | None) -> None:
        # Stored like a plain attribute, so that `mock.patch.object` can restore it.
        vars(self)["ttl_s"] = None if seconds is None else as_ttl_s("lease", seconds)

    @property
    def _given_ttl_s(self) -> float | None:
        """The TTL that the program has chosen, or None if the default applies."""
        return vars(self).get("ttl_s")

    @property
    def held(self) -> bool:
        """Whether the lease has been granted, and has neither ended nor been lost."""
        return self.remaining_s > 0

    @property
    def remaining_s(self) -> float:
        """The seconds until the lease is lost if no further renewal succeeds; 0 or less if it is not held."""
        now = now_s()  # first, or a pause of this thread could hide the renewals that were made meanwhile
        return 0.0 if self._ended.is_set() or self.food._why_unusable() else self._expires_at - now

    async def begin(self) -> None:
        """Obtain a new lease from the store and start renewing it. Do nothing if the lease is still held."""
        self.stopped = False
        await self.renew_lost()

    async def renew_lost(self) -> None:
        """Replace a lost lease with a new one. Do nothing while it is held, before `begin`, or after `end`."""
        if not self.stopped and (why := self.food._why_unusable()):
            raise FoodError(why)  # in a forked child, `_granter` may be taken forever
        token, started_s = object(), now_s()
        try:
            # A lock would deadlock if a signal handler or a finalizer has interrupted the granter to make this call.
            while self._granter.setdefault(GRANTER, token) is not token:
                if self.held or self.stopped:
                    return
                if now_s() - started_s >= (timeout_s := self.food.timeout_s):
                    raise Unavailable(f"no lease within {timeout_s:.1f} s: an earlier call is still waiting for it")
                await Flag().wait(GRANT_POLL_S)
            if not self.held and not self.stopped:
                await self._grant()
            del self._granter[GRANTER]
        except BaseException:  # also after KeyboardInterrupt, or no later call could obtain a lease
            if self._granter.get(GRANTER) is token:
                del self._granter[GRANTER]
            raise

    async def _grant(self) -> None:
        """Obtain a new lease in place of the lost one, and start renewing it."""
        self._mark_lost()
        try:
            if self._given_ttl_s is None:
                self._default_ttl_s = max(self._default_ttl_s, await self.food._default_ttl_s())
                assert not self.held, "the TTL of a held lease must not change"
            sent = now_s()
            self.number = self._unrevoked = await self.food.grant(self.ttl_s)
            self._expires_at, self._ended = sent + self.ttl_s, Flag()
            if not self.held:  # the grant took longer than the TTL, so the lease may be about to expire
                sent = now_s()
                await self.food.renew(self, self.food.timeout_s)
                self._expires_at = sent + self.ttl_s
            # Only a lease that has been renewed ends when this node is fenced.
            self._renew_at = sent if self.food._boot_token() else sent + self.ttl_s / RENEWALS
            for _ in range(RENEWERS):
                start(self._keep_alive)
        except BaseException:  # a lease that nothing renews must not count as held
            self._mark_lost()
            raise
        if self.stopped:  # `end` was called meanwhile, and may have found no lease
            await self._revoke()

    async def end(self) -> None:
        """Stop renewing the lease and revoke it, which deletes its keys.

        This raises no `FoodError`. If the revocation fails, the keys are deleted when the lease expires. Any thread or
        task may call this, to stop a `lock`, `elect` or `jobs` that waits with this lease.
        """
        try:
            self.stopped = True
            await self._revoke()
        except BaseException:
            self._abandon()
            raise

    async def _revoke(self) -> None:
        number = self.number  # another thread may begin the next lease as soon as this one is lost
        if self.held:
            self._mark_lost()
            await self._send_revoke(number)

    async def _send_revoke(self, number: int) -> None:
        with suppress(FoodError):
            await self.food.revoke(number, min(self.ttl_s, self.food.timeout_s))
        if self._unrevoked == number:
            self._unrevoked = 0

    def _abandon(self) -> None:
        """End the lease without waiting: revoke it in the background."""
        self.stopped = True
        number, self._unrevoked = self._unrevoked, 0
        self._mark_lost()
        if number:
            self._start(partial(self._send_revoke, number))

    def _start(self, cleanup: Work) -> None:
        """Run `cleanup` in the background, unless the client can no longer send its requests."""
        if not self.food._why_unusable():
            start(cleanup)

    async def _keep_alive(self) -> None:
        """Renew the lease periodically until it ends or is lost, and then mark it and its locks as no longer held.

        After each renewal, also check whether the key of one of its locks was deleted. If this runs twice, each
        renewal is made by whichever gets to it first.
        """
        ended = self._ended
        try:
            while await wait_while(lambda: self.held, ended, (due_at := self._renew_at) - now_s()):
                if self._renew_at != due_at:
                    continue
                self._renew_at = now_s() + self.ttl_s / RENEWALS
                try:
                    await self._renew(ended)
                except Unavailable:
                    if self.remaining_s <= RENEW_RETRY_S:
                        raise
                    self._renew_at = now_s() + RENEW_RETRY_S
                    continue
                with suppress(Unavailable):  # the lease may have more time left than a request
                    await self._check_terms()
        except FoodError:
            pass  # the lease has ended, or no renewal succeeded before it expired
        finally:
            if ended is self._ended:
                self._mark_lost()

    async def _renew(self, ended: Flag) -> None:
        """Renew the lease once. Raise LeaseLost if the reply arrives after it has expired, or after `ended` is set.

        By then the lease has counted as lost, and the application may have acted on that. If the lease became held
        again, a lock that its holder considers lost would never be released.
        """
        sent = now_s()
        await self.food.renew(self, max(0.0, self.remaining_s))
        expires_at = sent + self.ttl_s
        if ended.is_set() or not self.held:
            raise LeaseLost("this client's lease is lost: it expired before its renewal was confirmed")
        if expires_at > self._expires_at:  # a finalizer could run between `max` and the assignment
            self._expires_at = expires_at

    async def _check_terms(self) -> None:
        """Fetch the lease's keys, and mark each lock or leadership (`Term`) whose key is gone as no longer held.

        An operator may delete such a key to force a handover.
        """
        terms = [term for term in list(self.terms.values()) if term]
        if not terms:
            return
        try:
            info = await self.food.lease_info(self)
            ended = [term for term in terms if info is None or term.key not in info.keys]
        except TooLarge:  # the lease has too many other keys for a list
            ended = [
                term for term in terms if not await self.food.txn([Condition(term.key, "lease", "=", index(self))])
            ]
        for term in ended:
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
        claim = Claim(self)
        try:
            return await claim.take(key, name, when, otherwise)
        except BaseException:
            claim.abandon()
            raise

    def free(self, key: bytes, token: int = 0) -> None:
        """Delete, in the background, an orphaned lock key: one that this lease may own although no caller holds it.

        Such a key remains after an interrupted acquire or release, and would block others as long as the lease lives.

        Args:
            key: The lock's key.
            token: The revision that created the key, or 0 if it is unknown. Its `Term`, if any, is no longer held.
        """
        if term := self.terms.get(token):
            term.over()
        self._start(partial(self._free, key, token, self.number, self._ended))

    async def _free(self, key: bytes, token: int, number: int, ended: Flag) -> None:
        """Delete a lock key that an interrupted acquire or release left behind, retrying until `ended` is set.

        `token` is the revision that created the key. If it is 0 (unknown), the key is deleted only if it belongs to the
        lease with the ID `number` and no caller holds the lock. `ended` is set when that lease ends.
        """
        while await wait_while(lambda: self.held, ended, FREE_BACKOFF_S):
            with suppress(FoodError):
                if not token:
                    ours = [Condition(key, "lease", "=", number), Condition(key, "version", "=", 1)]
                    found = await self.food.txn(ours, [Get(key)])
                    token = found.answers[0].revision if found and found.answers else 0
                    if not token or self.terms.setdefault(token, None):
                        return  # the key was not acquired, or another thread holds its term
                await self.food.txn([Condition(key, "created", "=", token)], [Delete(key)])
                return


def as_lease(op: str, given: object) -> Lease:
    if not isinstance(given, Lease):
        raise invalid(op, "lease", "the result of `aio.Client.lease`", given)
    return given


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
        self.key = as_key("Term", key)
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
        seconds = as_seconds("wait", "seconds", seconds)
        return await wait_while(lambda: self.held, self._over, math.inf if seconds is None else seconds)

    async def end(self) -> None:
        """Release the lock, or resign the leadership. The lease stays alive.

        If the request fails, its error is raised and the release is retried in the background.
        """
        try:
            self.over()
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


class Reservation(Term):
    """A worker's hold on a job. It also ends if its key is written again, as `Job.give_back` does for a delay."""

    def unchanged(self) -> Condition:
        return at_revision(self.key, self.token)


class Claim:
    """An attempt to acquire a lock key. It records what the attempt may have created, so that `abandon` can undo it."""

    def __init__(self, lease: Lease, kind: type[Term] = Term):
        self._lease = lease
        self._kind = kind
        self._key: bytes | None = None  # set from before the request, unless that is known to have created nothing
        self._token = 0  # the revision that created the key, once it is known

    def abandon(self) -> None:
        """Release whatever was acquired, in the background. Call this if the application will not get the `Term`."""
        if self._key is not None:
            self._lease.free(self._key, self._token)

    async def take(
        self, key: bytes, name: Text, when: Sequence[Checkable] = (), otherwise: Sequence[Operation] = ()
    ) -> tuple[Term | None, Txn]:
        """Try once to acquire a lock key. `Lease.take` describes the arguments and the result."""
        lease, number = self._lease, index(self._lease)
        self._key, self._token = key, 0
        try:
            done = await lease.food.txn([absent(key), *when], [Put(key, name, number)], otherwise)
        except FoodError as error:
            if not error.maybe_executed:
                self._key = None
            if isinstance(error, LeaseLost) and number == lease.number:
                lease._mark_lost()
            raise
        if not done:
            self._key = None
            return None, done
        self._token = done.revision
        return self._kind(lease, number, key, done.revision), done

    async def acquire(
        self, key: bytes, name: Text, wait_s: float | None = None, give_up: Callable[[], bool] = lambda: False
    ) -> Term | None:
        """Wait until the lock `key` is free, create it with the value `name`, and return the holding (a `Term`).

        Return None if `give_up` becomes true meanwhile. Raise Taken after `wait_s`, and LeaseLost if the lease ends.
        """
        lease, started_s = self._lease, now_s()
        while True:
            term, found = await self.take(key, name, otherwise=[Get(key)])
            if term and term.held:
                return term
            if term and not lease.held:
                raise LeaseLost(f"{display_text(key)}: the lease ended before the lock was acquired")
            if term:
                continue  # another thread has freed the key in the meantime, or begun a new lease
            after, cluster = found.revision, ""
            holder = found.answers[0].value if found.answers and found.answers[0] else None
            while True:
                if lease.stopped:
                    raise LeaseLost(f"{display_text(key)}: lock not acquired: the lease was ended meanwhile")
                if give_up():
                    return None
                if wait_s is not None and now_s() - started_s >= wait_s:
                    who = "another client" if holder is None else display_text(holder)
                    raise Taken(f"{display_text(key)} is locked by {who}")
                try:
                    changes = await lease.food._wait_for_turn(key, key + b"\0", after, cluster, lambda: lease.stopped)
                except Compacted:
                    break
                after, cluster = changes.revision, changes.cluster
                if changes.events and changes.events[-1].deleted:
                    break
                if changes.events:  # another client has been faster
                    holder = changes.events[-1].value


async def acquire(key: Text, name: Text, lease: Lease, wait_s: float | None = None) -> Term:
    """Wait until the lock `key` is free, create it with the value `name` under `lease`, and return the holding.

    The result is a `Term` (one holding of a lock). Raise Taken after `wait_s` seconds, and LeaseLost if the lease ends.
    """
    claim = Claim(lease)
    try:
        key = as_key("lock", key)
        term = await claim.acquire(key, name, wait_s, give_up=lambda: not lease.held)
        if term is None:
            raise LeaseLost(f"{display_text(key)}: lock not acquired: the lease was lost meanwhile")
        return term
    except BaseException:
        claim.abandon()
        raise


class Locking:
    """The context manager that `Client.lock` returns. It acquires the lock on entry and releases it on exit."""

    def __init__(self, food: Keys, key: Text, name: Text, lease: Lease | None, wait_s: float | None):
        self._food = food
        self._key = as_key("lock", key)
        self._name = as_value("lock", self._key, name, "name")
        self._lease = None if lease is None else as_lease("lock", lease)
        self._wait_s = as_seconds("lock", "wait_s", wait_s)
        self._term: Term | None = None

    async def __aenter__(self) -> Term:
        term = None
        # A new lease for each entry: if threads share this object, a waiter that gives up must not end the holder's.
        lease = self._lease or Lease(self._food, None)
        try:
            if self._lease:
                term = self._term = await acquire(self._key, self._name, lease, self._wait_s)
            else:
                term = self._term = await self._acquire_with_own_lease(lease)
            return term
        except BaseException:  # no `__aexit__` will follow
            self._abandon(lease, term)
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            if not (term := self._term):
                return
            if not self._lease:
                await term._lease.__aexit__(kind, error, traceback)  # this deletes the key, too
            elif term.held and isinstance(error, INTERRUPTIONS):
                await clean_up(term.end, error)
                term.over()
            elif term.held:
                with suppress(LeaseLost):
                    await term.end()
        except BaseException:  # it may have struck before `end` could take over
            # Once the lock is released, `_term` may be that of another thread or task that shares this object.
            if own := locals().get("term", self._term):
                self._abandon(own._lease, own)
            raise

    async def _acquire_with_own_lease(self, lease: Lease) -> Term:
        """Wait for the lock, also through outages and the loss of the lease."""
        until_s = deadline_in(self._wait_s)
        while True:
            try:
                await lease.begin()
                return await acquire(self._key, self._name, lease, until_s - now_s())
            except LeaseLost:
                if now_s() >= until_s:
                    raise
            except Taken:
                await lease.end()  # now, because the program may be about to exit
                raise
            except FoodError as error:
                # A client that has never reached food may have the wrong endpoints or key, and must say so.
                if not lease.number or not await lease.food._outlast(error, lambda: now_s() >= until_s):
                    raise

    def _abandon(self, lease: Lease, term: Term | None) -> None:
        if not self._lease:
            lease._abandon()
        elif term and term.held:
            lease.free(term.key, term.token)


class Patience:
    """The limit of the wait for a leadership or a job: it is over after `wait_s`, or when the lease is ended."""

    def __init__(self, lease: Lease, wait_s: float | None):
        self._lease = lease
        self._wait_s = wait_s
        self.restart()

    def restart(self) -> None:
        self._until_s = deadline_in(self._wait_s)

    def is_over(self) -> bool:
        return self._lease.stopped or now_s() >= self._until_s

    async def outlast(self, error: BaseException) -> bool:
        """Wait for the end of the outage that `error` shows. Return False if the caller must raise it instead."""
        if not self._lease.number:  # a client that has never reached food may have the wrong endpoints or key
            return False
        if await self._lease.food._outlast(error, self.is_over):
            return True
        return is_outage(error) and self._lease.stopped


async def terms(key: bytes, name: bytes, lease: Lease, wait_s: float | None = None) -> AsyncIterator[Term]:
    """Campaign in the election `key`, and yield a `Term` (one period as the leader) each time this process wins.

    After each period ends, campaign again, replacing a lost lease, until the lease is ended. Breaking out of the
    iteration does not resign. So a later call with the same lease, key and name yields the ongoing period again,
    instead of waiting forever for its own key to disappear.
    """
    which = key, name
    lease.stopped = False
    patience = Patience(lease, wait_s)
    while not lease.stopped:
        claim = Claim(lease)
        known = lease.left.get(which)  # a term that the application has been given
        try:
            if known and (known := lease.left.pop(which, None)) and known.held:
                term: Term | None = known
            else:
                known = None
                await lease.renew_lost()
                term = await claim.acquire(
                    key, name, give_up=lambda: which in lease.left or not lease.held or patience.is_over()
                )
            if term:
                yield (known := term)  # one step, so that no exception finds `known` set before the hand-over
                await term.wait()
                patience.restart()
            elif patience.is_over() and which not in lease.left:
                return
        except LeaseLost:
            continue
        except BaseException as error:  # also if the loop was left by `break`: that closes this generator
            if known:
                lease.left[which] = known
                raise
            claim.abandon()
            if not await patience.outlast(error):
                raise


class Job:
    """A job from `Queue.jobs`, reserved for this worker until it is done or given back, or the lease ends.

    Attributes:
        id: The job's ID within its queue.
        value: The value that was passed to `Queue.add`, as bytes.
        term: The reservation. Pass it as `only_if` to write only while this worker still has the job.
        attempts: 1 at first, and one more after each `give_back`. A worker that dies or loses its lease does not count.
    """

    def __init__(self, item: Item, term: Term, lease: Lease, attempts: int = 1):
        self.id, self.value = item.id, item.value
        self.attempts = attempts
        self.term = term
        self._item, self._lease = item, lease
        self._maybe_done = False

    @property
    def text(self) -> str:
        """The job's value, decoded as UTF-8."""
        return self._item.text

    async def done(self) -> None:
        """Mark the job as done, which removes it from the queue.

        This waits through an outage for as long as the lease lasts. After an interruption it is safe to call it again.

        Raises:
            LeaseLost: The reservation was lost, so another worker may have the job. If `maybe_executed` is true, the
                job may have been removed even so.
        """
        if not await self._while_lease_lasts(self._remove):
            error = LeaseLost(
                f"job {self.id} cannot be marked done: it is already done or given back, or its reservation was lost."
                " Another worker may have it"
            )
            error.maybe_executed = self._maybe_done
            raise error
        self._maybe_done = False  # last, so that the call can be repeated after any interruption

    async def _remove(self) -> bool:
        """Try once to remove the job. Return False if the reservation was lost."""
        removal = [Delete(self._item.key), Delete(self.term.key)]
        # `_maybe_done` says that a call may have removed the job without returning. Set it before the write, because an
        # exception such as KeyboardInterrupt may strike at any point after that.
        is_repetition = self._maybe_done
        self._maybe_done = True
        try:
            # The result is true if this worker still had the reservation. Otherwise it holds the job, or None.
            result = await self._lease.food.txn(when=[self.term], then=removal, otherwise=[Get(self._item.key)])
        except FoodError as error:
            self._maybe_done = is_repetition or error.maybe_executed
            raise
        has_same_lease = self._has_same_lease()
        self.term.over()
        if result:
            return True
        self._maybe_done = is_repetition and result.answers == [None]
        # While the lease lasts, no other worker gets the job. So if it is gone, the earlier call removed it.
        return self._maybe_done and has_same_lease

    async def give_back(self, delay_s: float = 0) -> None:
        """Return the job to its place in the queue, so that any worker can reserve it.

        This waits through an outage for as long as the lease lasts. If the reservation is lost, it does nothing.

        Args:
            delay_s: Offer the job to no worker for so many seconds, so that later jobs go first. A delay is at least
                1 s, and a failover can prolong it. Without one, the oldest job is offered again at once. While the
                store is full, the job is neither delayed nor counted.
        """
        if type(delay_s) not in (int, float) or not 0 <= delay_s <= TTL_S_MAX:
            raise invalid("give_back", "delay_s", f"a number of seconds from 0 to {TTL_S_MAX}", delay_s)
        try:
            self.term.over()
            await self._while_lease_lasts(partial(self._return_to_queue, delay_s))
        except BaseException:  # as in `Term.end`
            self._lease.free(self.term.key, self.term.token)
            raise

    async def _return_to_queue(self, delay_s: float) -> None:
        food, item, taken = self._lease.food, self._item, self.term.key
        with suppress(NoSpace, LeaseLost, TooLarge):  # the lease is that of the delay
            # During a delay, the job stays reserved under a lease that nobody renews. Every release honors that.
            release = Put(taken, "", await food.grant(max(delay_s, TTL_S_MIN))) if delay_s else Delete(taken)
            # The job's version counts its attempts. A key of its own would be left behind by an older client's `done`.
            if await food.txn([self.term, item], [Put(item.key, item.value), release]):
                return
        await food.txn([self.term], [Delete(taken)])

    def _has_same_lease(self) -> bool:
        return self._lease.held and self._lease.number == self.term.lease_number

    async def _while_lease_lasts(self, step: Callable[[], Awaitable[T]]) -> T | None:
        """Run `step`, and again after each outage. Return None if the job's lease is lost in one.

        If an outage ended the step, the job would stay reserved by a worker that has moved on.
        """
        while True:
            try:
                return await step()
            except FoodError as error:
                if not is_outage(error) or self._lease.food._why_unusable():
                    raise
                if not await self._lease.food._outlast(error, lambda: not self._has_same_lease()):
                    return None


class Queue:
    """A first-in, first-out work queue for any number of workers. Create one with `Client.queue`.

    If a worker dies, its job goes to another worker. So a job may be started more than once, but only one worker can
    mark it as done.
    """

    def __init__(self, food: Keys, name: Text):
        self._food = food
        self._name = as_key("queue", name, "name", 0, QUEUE_NAME_BYTES_MAX) + b"/"

    async def add(self, value: Text) -> None:
        """Add a job, and return once it is durable. Only jobs that are added concurrently may be reordered.

        Args:
            value: The job's payload.

        Raises:
            NoSpace: The store has reached its quota, or the primary's disk is nearly full.
        """
        value = as_value("add", self._name, value)
        number = f"{await self._food.revision():019}-{random.getrandbits(32):08x}"
        await self._food.put(self._name + b"waiting/" + number.encode(), value, only_if=0)

    async def jobs(self, lease: Lease, wait_s: float | None = None) -> AsyncIterator[Job]:
        """Reserve and yield the oldest job that is neither reserved nor delayed, repeatedly. Wait if there is none.

        This waits through outages, and replaces a lost lease. Iteration stops when any thread or task ends the lease.

        Args:
            lease: A started lease. When it ends or is lost, the unfinished jobs return to the queue.
            wait_s: Stop the iteration after so many seconds without a job, checked about once a second. 0 yields only
                the jobs that are ready. The default is to wait indefinitely.

        Yields:
            A `Job`. Call its `done` or `give_back`.

        Raises:
            LeaseLost: The lease was never started. Or it is lost, and held a lock or leadership when the iteration
                began: a new lease would not have that.
            Unavailable: `wait_s` has run out during an outage.
        """
        lease = as_lease("jobs", lease)
        patience = Patience(lease, as_seconds("jobs", "wait_s", wait_s))
        index(lease)  # raises LeaseLost if it was never started
        locks = [term.key for term in list(lease.terms.values()) if type(term) is Term]
        while not lease.stopped:
            if locks and not lease.held and not lease.stopped:
                raise LeaseLost(f"jobs: the lease is lost, and with it the lock {display_text(locks[0])}")
            claim, job = Claim(lease, Reservation), None
            try:
                if not lease.held and not locks:
                    await lease.renew_lost()
                taken, revision = await self._food.snapshot(self._name + b"taken/")
                free, attempts = await self._oldest_except({item.id for item in taken})
                if free:
                    term, _ = await claim.take(self._name + b"taken/" + free.id.encode(), "", [free])
                    if term and term.held:
                        yield (job := Job(free, term, lease, attempts))  # one step, as in `terms`
                        patience.restart()
                        continue
                elif patience.is_over():
                    return
                # All workers want the same job, so those that have lost it go on one at a time, too.
                await self._wait_for_change(revision, lease, patience)
            except LeaseLost:
                continue
            except BaseException as error:
                if job:
                    raise
                claim.abandon()
                if not await patience.outlast(error):
                    raise

    async def _oldest_except(self, ids: set[str]) -> tuple[Item | None, int]:
        """Return the oldest job whose ID is not among `ids`, if there is one, and the version of its key."""
        first: bytes | None
        first, stop = span("jobs", self._name + b"waiting/")
        while first is not None:
            reply = await self._food._list("rows", (first, stop, min(len(ids) + 1, PAGE_KEYS), False, 0), False)
            page = parse_page(reply, first)
            for item, row in zip(page.items, reply[0], strict=True):
                if item.id not in ids:
                    return item, row[VERSION_FIELD]
            first = page.next
        return None, 0

    async def _wait_for_change(self, after: int, lease: Lease, patience: Patience) -> None:
        """Wait until this worker's turn to look at a change of the queue after the revision `after`."""
        first, stop = span("jobs", self._name, b"", None)
        cluster = ""
        with suppress(Compacted):  # the caller reads the queue again
            while lease.held and not patience.is_over():
                changes = await self._food._wait_for_turn(first, stop, after, cluster, lambda: lease.stopped)
                if changes.events:
                    return
                after, cluster = changes.revision, changes.cluster

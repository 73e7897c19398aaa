# Made by deploy/sync-client from food/aio/leases.py: change that file.
"""Leases, and what stands on them: locks, leadership, queues.

A lease ends when nobody renews it any more, and its keys are deleted with it. So a dead process leaves no lock behind.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from operator import index
from typing import Self
from weakref import WeakValueDictionary

from food.client.conditions import Checkable, Condition, Text, absent, to_bytes
from food.client.errors import Compacted, FoodError, LeaseLost, Taken, Unavailable
from food.client.keys import Keys
from food.client.listing import Item
from food.client.text import display_text
from food.client.transaction import Delete, Get, Operation, Put, Txn
from food.client.waiting import Flag, Lock, start

RENEWALS = 3  # how often a lease is renewed within its time
RENEW_AGAIN_S = 0.1  # after an error of this machine's, such as too few file descriptors
FREE_PAUSE_S = 0.1  # before each attempt to free a key


def now_s() -> float:
    """A clock that also counts while the machine sleeps: the servers do not wait for it."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Lease:
    """`with food.lease(ttl_s=40) as lease:` keeps a lease alive in the background, and ends it after the block.

    It is lost `ttl_s` after its last successful renewal was sent. Renewals are a third of `ttl_s` apart, so it is sure
    to outlast a failover, or a pause of this process, only if that takes less than two thirds of `ttl_s`. The keys of a
    lost lease are deleted, and `begin` creates a new lease.
    """

    def __init__(self, food: Keys, ttl_s: float):
        self.food = food
        self.ttl_s = ttl_s
        self.number = 0
        self.terms: dict[int, Term | None] = {}  # what is held under this lease, by token; None: nobody may hold it
        # Terms of elections whose loop was left, by key and name. `terms` keeps them alive while they are held; a
        # strong reference here would leave a cycle once they are over.
        self.left: WeakValueDictionary[tuple[bytes, bytes], Term] = WeakValueDictionary()
        self.stopped = True  # by `end`, until `begin`
        self._until = 0.0  # counted from when the last renewal was sent, so the servers never end the lease earlier
        self._ended = Flag()
        self._beginning = Lock()

    def __index__(self) -> int:
        """For `put(…, lease=lease)`. Without the check a key that is written too early would stay for ever."""
        if not self.number:
            raise LeaseLost("the lease has not begun: use it in a `with` block, or call `begin`")
        return self.number

    def __enter__(self) -> Self:
        self.begin()
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    @property
    def held(self) -> bool:
        return self.remaining_s > 0

    @property
    def remaining_s(self) -> float:
        """How long it is held if no renewal succeeds any more."""
        return 0.0 if self._ended.is_set() else self._until - now_s()

    def begin(self) -> None:
        """Creates a new lease, unless this one is still held."""
        self.stopped = False
        self.renew_lost()

    def renew_lost(self) -> None:
        """Makes a new lease if this one was lost, but not if it was ended."""
        with self._beginning:
            if self.held or self.stopped:
                return
            self._lose()
            sent = now_s()
            self.number = self.food.grant(self.ttl_s)
            self._until, self._ended = sent + self.ttl_s, Flag()
            if not self.held:  # the answer took longer than that, so the servers may be about to end it
                self._renew(self.food.timeout_s)
            start(self._keep)
            if self.stopped:  # `end` was called meanwhile, and may have found no lease
                self._revoke()

    def end(self) -> None:
        """Revokes the lease and deletes its keys. If no primary answers, they are deleted when the lease expires."""
        self.stopped = True
        self._revoke()

    def _revoke(self) -> None:
        number = self.number  # another thread may begin the next lease as soon as this one is lost
        if self.held:
            self._lose()
            with suppress(FoodError):
                self.food.revoke(number, min(self.ttl_s, self.food.timeout_s))

    def _keep(self) -> None:
        """Renews the lease until it ends."""
        ended, next_s = self._ended, self._until - self.ttl_s + self.ttl_s / RENEWALS
        try:
            while not ended.wait(max(0.0, next_s - now_s())):
                next_s, until = now_s() + self.ttl_s / RENEWALS, self._until
                try:
                    self._renew(until - now_s(), until)
                except Unavailable:
                    if now_s() + RENEW_AGAIN_S >= until:
                        raise
                    next_s = now_s() + RENEW_AGAIN_S
                    continue
                with suppress(Unavailable):  # the lease may have more time left than a request
                    self._check_terms()
        except FoodError:
            pass  # it has ended, or nobody answered before its time was over
        finally:
            if ended is self._ended:
                self._lose()

    def _renew(self, timeout_s: float, until: float = math.inf) -> None:
        """Raises LeaseLost if the answer comes after `until`: then `held` was false, and somebody may have acted on it.

        Held again, a lock that its holder took for lost would never be given back.
        """
        sent = now_s()
        self.food.renew(self, timeout_s)
        if now_s() >= until:
            raise LeaseLost("the lease was renewed too late")
        self._until = sent + self.ttl_s

    def _check_terms(self) -> None:
        """Somebody may have deleted a key that is held, to have it given to another one."""
        terms = [term for term in list(self.terms.values()) if term]
        if terms:
            info = self.food.lease_info(self)
            for term in terms:
                if info is None or term.key not in info.keys:
                    term.over()

    def _lose(self) -> None:
        self._ended.set()
        for term in list(self.terms.values()):
            if term:
                term.over()

    def take(
        self, key: bytes, name: Text, when: Sequence[Checkable] = (), otherwise: Sequence[Operation] = ()
    ) -> tuple[Term | None, Txn]:
        """Takes a key if nobody has it, and if the conditions hold. Raises LeaseLost."""
        number = index(self)
        try:
            done = self.food.txn([absent(key), *when], [Put(key, name, number)], otherwise)
        except LeaseLost:
            if number == self.number:
                self._lose()
            raise
        except BaseException as error:  # also if the task is cancelled, or after Ctrl-C
            if getattr(error, "executed", True):
                self.free(key)
            raise
        return (Term(self, number, key, done.revision) if done else None), done

    def free(self, key: bytes, token: int = 0) -> None:
        """Deletes a key in the background that this lease may have while nobody here holds it. `token` 0: unknown.

        Otherwise nobody could have it for as long as the lease is renewed.
        """
        start(partial(self._free, key, token, self.number, self._ended))

    def _free(self, key: bytes, token: int, number: int, ended: Flag) -> None:
        while not ended.wait(FREE_PAUSE_S):
            with suppress(FoodError):
                if not token:
                    ours = [Condition(key, "lease", "=", number), Condition(key, "version", "=", 1)]
                    found = self.food.txn(ours, [Get(key)])
                    token = found.answers[0].revision if found and found.answers else 0
                    if not token or self.terms.setdefault(token, None):
                        return  # the key was not taken, or another thread has it
                self.food.txn([Condition(key, "created", "=", token)], [Delete(key)])
                return


class Term:
    """The time during which this process holds a lock, or is the elected leader.

    `held` may be out of date by the time you act on it. To be sure, let the store decide: pass the term to `put` as
    `only_if`. Other systems can compare `token`, which rises with each holder, and refuse a smaller one than the last.
    """

    def __init__(self, lease: Lease, number: int, key: Text, token: int):
        """`number`: the lease's when the key was written."""
        self.key: bytes = to_bytes(key)
        self.token = token
        self.lease_number = number
        self._lease = lease
        self._over = Flag()
        mine = lease.terms.setdefault(token, self) is self
        if not mine or lease.number != number or not lease.held:  # it was lost while the answer was under way
            self.over()
        for other in list(lease.terms.values()):  # the key was absent, so who had it before has lost it
            if other and other.key == self.key and other.token != token:
                (other if other.token < token else self).over()

    @property
    def held(self) -> bool:
        return not self._over.is_set() and self._lease.held

    def wait(self, seconds: float | None = None) -> bool:
        """Waits for `seconds`, or until the term is over. Returns whether it is still held."""
        self._over.wait(seconds)
        return self.held

    def end(self) -> None:
        """Releases the lock or the leadership. The lease stays alive."""
        self.over()
        try:
            self._lease.food.txn(when=[self], then=[Delete(self.key)])
        except BaseException:  # also if the task is cancelled: nobody else could have the key while the lease lives
            self._lease.free(self.key, self.token)
            raise

    def unchanged(self) -> Condition:
        """For `only_if` and transactions: the key is still this holder's."""
        return Condition(self.key, "created", "=", self.token)

    def over(self) -> None:
        self._over.set()
        if self._lease.terms.get(self.token) is self:
            self._lease.terms.pop(self.token, None)  # another thread may do the same at this moment


def acquire(key: Text, name: Text, lease: Lease, wait_s: float | None = None, *, elect: bool = False) -> Term:
    """Waits until nobody has the key, and takes it. Raises LeaseLost, and Taken after `wait_s`.

    `elect`: a term whose loop was left goes on.
    """
    food, began, which = lease.food, now_s(), (to_bytes(key), to_bytes(name))
    while True:
        left = lease.left.pop(which, None) if elect else None
        if left and left.held:
            return left
        term, found = lease.take(to_bytes(key), name, otherwise=[Get(key)])
        if term and term.held:
            return term
        if term and not lease.held:
            raise LeaseLost(f"{display_text(to_bytes(key))}: the answer came after the lease had ended")
        if term:
            continue  # another thread has freed the key in the meantime, or begun a new lease
        after, cluster, deleted = found.revision, "", False
        while not deleted and not (elect and which in lease.left):
            if lease.stopped:
                raise LeaseLost(f"{display_text(to_bytes(key))}: the lease was ended while this waited")
            if wait_s is not None and now_s() - began >= wait_s:
                holder = found.answers[0] if found.answers else None
                raise Taken(
                    f"{display_text(to_bytes(key))} is taken by "
                    f"{display_text(holder.value) if holder else 'another one'}"
                )
            try:
                changes = food.changes(key, after=after, exact=True, cluster=cluster)
            except Compacted:
                break
            after, cluster = changes.revision, changes.cluster
            deleted = any(event.deleted for event in changes.events)


class Locking:
    """`with food.lock("backup", lease) as term:` waits for the lock, and releases it after the block."""

    def __init__(self, key: Text, name: Text, lease: Lease, wait_s: float | None):
        self._key, self._name, self._lease, self._wait_s = key, name, lease, wait_s
        self._term: Term | None = None

    def __enter__(self) -> Term:
        self._term = acquire(self._key, self._name, self._lease, self._wait_s)
        return self._term

    def __exit__(self, *_: object) -> None:
        if self._term and self._term.held:
            with suppress(LeaseLost):
                self._term.end()


def terms(key: Text, name: Text, lease: Lease) -> Iterator[Term]:
    """One term after the other, until the lease is ended. The next one begins when the one before is over, and nobody
    else leads.

    Whoever leaves the loop still leads. So the next election with the same lease goes on with that term: nobody could
    be elected before it is over.
    """
    lease.stopped = False
    while not lease.stopped:
        try:
            lease.renew_lost()
            term = acquire(key, name, lease, elect=True)
        except LeaseLost:
            continue
        try:
            yield term
            term.wait()
        except BaseException:  # also if the loop was left by `break`: that closes this generator
            lease.left[to_bytes(key), to_bytes(name)] = term
            raise


class Job:
    """A job that is reserved for this worker until it is done or the lease ends."""

    def __init__(self, item: Item, term: Term, lease: Lease):
        self.id, self.value = item.id, item.value
        self.term = term
        self._item, self._lease = item, lease
        self._perhaps_done = False

    @property
    def text(self) -> str:
        return self._item.text

    def done(self) -> None:
        """Removes the job. Raises LeaseLost if it was given to another worker."""
        removal = [Delete(self._item.key), Delete(self.term.key)]
        try:
            removed = self._lease.food.txn(when=[self.term], then=removal, otherwise=[Get(self._item.key)])
        except BaseException as error:  # also if the task is cancelled, or after Ctrl-C
            self._perhaps_done = self._perhaps_done or getattr(error, "executed", True)
            raise
        kept = self._lease.held and self._lease.number == self.term.lease_number
        if not removed and not (self._perhaps_done and kept and removed.answers == [None]):
            raise LeaseLost(f"job {self.id} took longer than the lease was held: another worker has it")
        self._perhaps_done = False
        self.term.over()

    def give_back(self) -> None:
        """Returns the job to the queue, for any worker."""
        self.term.end()


class Queue:
    """Jobs for many workers, in the order in which they were added.

    A job whose worker dies is given to another one. So a job may be started twice, but only one worker can mark it as
    done.
    """

    def __init__(self, food: Keys, name: Text):
        self._food = food
        self._name: bytes = to_bytes(name) + b"/"

    def add(self, value: Text) -> None:
        """Adds a job, and returns once it is durable. Only jobs that are added concurrently may be reordered."""
        number = f"{self._food.revision():019}-{random.getrandbits(32):08x}"
        self._food.put(self._name + b"waiting/" + number.encode(), value, only_if=0)

    def jobs(self, lease: Lease) -> Iterator[Job]:
        """Reserves and yields one job after another, and waits whenever there is none. Raises LeaseLost."""
        while True:
            taken, revision = self._food.snapshot(self._name + b"taken/")
            ids = {item.id for item in taken}
            oldest = self._food.range(self._name + b"waiting/", limit=len(ids) + 1)
            free = next((item for item in oldest if item.id not in ids), None)
            if free is None:
                with suppress(Compacted):  # then look anew
                    self._food.changes(self._name, after=revision)
                continue
            term, _ = lease.take(self._name + b"taken/" + free.id.encode(), "", [free])
            if term:
                yield Job(free, term, lease)

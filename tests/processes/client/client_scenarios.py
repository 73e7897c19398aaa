"""Uses of every public method of the Python clients, for test_interruptions.py.

Each scenario serves the blocking and the asyncio client. It prepares a `Program`, and passes the step that is to be
interrupted to `Program.attempt`. What follows that call is what an application would do after an exception.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

from processes.client.interruption_points import bystander
from support.manual_timeouts import direct_channel_in_use
from support.waiting import HOUR_S

from food import Client, CompareFailed, Get, LeaseLost, Put, Refused, Taken, absent

KEY, LOCK, QUEUE = "key", "lock", "queue"


async def do(result: Any) -> Any:
    """Return the result of a call to either client."""
    return await result if inspect.isawaitable(result) else result


async def enter(manager: Any) -> Any:
    return await manager.__aenter__() if hasattr(manager, "__aenter__") else manager.__enter__()


async def leave(manager: Any) -> None:
    await manager.__aexit__(None, None, None) if hasattr(manager, "__aexit__") else manager.__exit__(None, None, None)


async def following(iterator: Any) -> Any:
    return await anext(iterator, None) if hasattr(iterator, "__anext__") else next(iterator, None)


async def drain(iterator: Any) -> None:
    while await following(iterator):
        pass


async def stop(iterator: Any) -> None:
    """Close a generator, as `break` does."""
    await iterator.aclose() if hasattr(iterator, "aclose") else iterator.close()


class Program:
    """An application under test: its client, and what it has been given.

    Attributes:
        food: The client.
        other: A blocking client of another application, which is never interrupted.
        lease: The application's lease, which lasts an hour.
        terms: All terms that the application has been given.
        released: Those leases and terms whose `with` block has ended or failed to begin.
        waiters: Threads or tasks that wait for one of the terms to end.
    """

    attempt: Callable[[Callable[[], Any]], Awaitable[bool]]  # run a step, and return whether it completed
    untraced: Callable[[], Any]

    def __init__(self, connect: Callable[..., Any], other: Client):
        self.connect, self.other = connect, other
        self.food = connect()
        self.lease = self.food.lease(HOUR_S)
        self.terms: list[Any] = []
        self.released: list[Any] = []
        self.waiters: list[tuple[Any, asyncio.Future[Any]]] = []
        self.may_be_closed = False

    async def warm_up(self) -> None:
        """Connect, open a session, and begin the lease."""
        await do(self.lease.begin())

    def given(self, term: Any) -> Any:
        self.terms.append(term)
        return term

    def watched(self, term: Any) -> Any:
        """Record a term, and let a thread or task wait for its end."""
        waiting = bystander(term.wait) if inspect.iscoroutinefunction(term.wait) else asyncio.to_thread(term.wait)
        self.waiters.append((term, asyncio.ensure_future(waiting)))
        return self.given(term)

    async def lock(self) -> tuple[Any, Any]:
        await self.warm_up()
        locking = self.food.lock(LOCK, self.lease)
        return locking, self.watched(await enter(locking))

    async def job(self) -> Any:
        await self.warm_up()
        self.other.queue(QUEUE).add("letter")
        jobs = self.food.queue(QUEUE).jobs(self.lease)
        job = await following(jobs)
        await stop(jobs)
        self.watched(job.term)
        return job

    def before_waiting(self, action: Callable[[], object]) -> None:
        """Let the other application act when this one begins to wait for a change."""
        changes = self.food._wait_for_turn

        def acting(*args: Any, **options: Any) -> Any:
            del self.food._wait_for_turn
            with self.untraced():
                action()
            return changes(*args, **options)

        self.food._wait_for_turn = acting


Scenario = Callable[[Program], Awaitable[None]]
SCENARIOS: dict[str, Scenario] = {}
# These are also interrupted at every point inside the transport, which all scenarios share.
DEEP = {"put", "get", "status", "first_write", "lock", "unlock", "close", "put_beside_others", "close_after_others"}


def scenario(function: Scenario) -> Scenario:
    SCENARIOS[function.__name__] = function
    return function


# --- Requests ---


async def export(food: Any) -> None:
    await drain((await do(food.export())).items)


async def export_pieces(food: Any) -> None:
    started = await do(food.export_pieces())
    await do(food.keep_export(started.name))
    await drain(started.pieces)


async def export_with_users(food: Any) -> None:
    await drain((await do(food.export_with_users()))[0].pieces)


async def manual_lease(food: Any) -> None:
    number = await do(food.grant(HOUR_S))
    for method in (food.renew, food.lease_info, food.revoke):
        await do(method(number))


def transact(food: Any) -> Any:
    async def change(tx: Any) -> None:
        await tx.get(KEY)
        tx.put(KEY, "interrupted")

    return food.transact(
        (lambda tx: tx.get(KEY) and tx.put(KEY, "interrupted")) if isinstance(food, Client) else change
    )


async def mirror(food: Any) -> None:
    await leave(await enter(food.mirror(KEY, bytes)))


async def tolerating(error: type[Exception], call: Callable[[], Any]) -> None:
    with suppress(error):
        await do(call())


# Each gets the client, and the revision of KEY.
REQUESTS: dict[str, Callable[[Any, int], Any]] = {
    "put": lambda food, _: food.put(KEY, "interrupted"),
    "put_if": lambda food, revision: food.put(KEY, "interrupted", only_if=revision),
    "put_expiring": lambda food, _: food.put(KEY, "interrupted", ttl_s=HOUR_S),
    "transact": lambda food, _: transact(food),
    "mirror": lambda food, _: mirror(food),
    "watch_with_timeout": lambda food, revision: food.watch(KEY, after=revision - 1).next(HOUR_S),
    "changes": lambda food, revision: food.changes(KEY, after=revision - 1),
    "cas": lambda food, _: tolerating(CompareFailed, lambda: food.cas(KEY, 0, "interrupted")),
    "get": lambda food, _: food.get(KEY),
    "delete": lambda food, _: food.delete(KEY),
    "delete_all": lambda food, _: food.delete_all(KEY),
    "txn": lambda food, _: food.txn([absent(KEY)], [], [Put(KEY, "interrupted"), Get(KEY)]),
    "snapshot": lambda food, _: food.snapshot(KEY),
    "items": lambda food, _: drain(food.items(KEY)),
    "range": lambda food, _: food.range(KEY),
    "count": lambda food, _: food.count(KEY),
    "revision": lambda food, _: food.revision(),
    "compact": lambda food, revision: food.compact(revision),
    "raise_revision": lambda food, revision: food.raise_revision(revision + 5),
    "watch": lambda food, revision: following(food.watch(KEY, after=revision - 1)),
    "export": lambda food, _: export(food),
    "export_pieces": lambda food, _: export_pieces(food),
    "export_with_users": lambda food, _: export_with_users(food),
    "manual_lease": lambda food, _: manual_lease(food),
    "leases": lambda food, _: food.leases(),
    "add_job": lambda food, _: food.queue(QUEUE).add("letter"),
    "status": lambda food, _: food.status(),
    "history": lambda food, _: food.history(),
    "users_on": lambda food, _: food.users_on(),
    "users_ever_changed": lambda food, _: food.users_ever_changed(),
    "change_users": lambda food, _: tolerating(Refused, lambda: food.change_users("delete_role", "absent")),
    "import_step": lambda food, _: tolerating(Refused, lambda: food.import_step("end", "absent")),
    "change_members": lambda food, _: tolerating(Refused, lambda: food.change_members(99, "remove", "n9", "absent")),
    "found_cluster": lambda food, _: tolerating(Refused, lambda: food.found_cluster(food.endpoint, ["n1"])),
    "survive": lambda food, _: tolerating(Refused, lambda: food.survive(food.endpoint)),
}


def _request_scenario(request: Callable[[Any, int], Any]) -> Scenario:
    async def run(program: Program) -> None:
        revision = await do(program.food.put(KEY, "first"))
        await program.attempt(lambda: request(program.food, revision))

    return run


SCENARIOS |= {name: _request_scenario(request) for name, request in REQUESTS.items()}


@scenario
async def first_write(program: Program) -> None:
    await do(program.food.close())
    program.food = program.connect(tcp=True)
    program.lease = program.food.lease(HOUR_S)
    await program.attempt(lambda: program.food.put(KEY, "interrupted"))


def beside_others(program: Program) -> AbstractContextManager[None]:
    return direct_channel_in_use(program.food) if isinstance(program.food, Client) else nullcontext()


@scenario
async def put_beside_others(program: Program) -> None:
    with beside_others(program):
        await do(program.food.put(KEY, "first"))
        await program.attempt(lambda: program.food.put(KEY, "interrupted"))


@scenario
async def close_after_others(program: Program) -> None:
    with beside_others(program):
        await do(program.food.put(KEY, "first"))
    await close(program)


@scenario
async def create(program: Program) -> None:
    async def step() -> None:
        clients.append(program.connect())
        await enter(clients[0])

    clients: list[Any] = []
    await program.attempt(step)
    for client in clients:
        await do(client.close())


@scenario
async def close(program: Program) -> None:
    await program.lock()
    program.may_be_closed = True
    await program.attempt(lambda: leave(program.food))


# --- Leases ---


@scenario
async def enter_lease(program: Program) -> None:
    async def step() -> None:
        program.lease = program.food.lease(HOUR_S)
        program.released.append(program.lease)
        await enter(program.lease)
        program.released.clear()

    await do(program.food.put(KEY, "first"))
    await program.attempt(step)


@scenario
async def begin_lease(program: Program) -> None:
    await do(program.food.put(KEY, "first"))
    await program.attempt(program.lease.begin)


@scenario
async def leave_lease(program: Program) -> None:
    await program.lock()
    program.released.append(program.lease)
    await program.attempt(lambda: leave(program.lease))


@scenario
async def end_lease(program: Program) -> None:
    await program.lock()
    await program.attempt(program.lease.end)


# --- Locks ---


async def _take_lock(program: Program, wait_s: float | None = None) -> None:
    program.given(await enter(program.food.lock(LOCK, program.lease, wait_s=wait_s)))


@scenario
async def lock(program: Program) -> None:
    await program.warm_up()
    await program.attempt(lambda: _take_lock(program))


@scenario
async def lock_after_waiting(program: Program) -> None:
    await program.warm_up()
    program.other.put(LOCK, "other")
    program.before_waiting(lambda: program.other.delete(LOCK))
    await program.attempt(lambda: _take_lock(program))


@scenario
async def lock_that_another_thread_holds(program: Program) -> None:
    _, term = await program.lock()
    await program.attempt(lambda: tolerating(Taken, lambda: _take_lock(program, wait_s=0)))
    assert term.held or program.may_be_closed


@scenario
async def take(program: Program) -> None:
    async def step() -> None:
        program.given((await do(program.lease.take(LOCK.encode(), "")))[0])

    await program.warm_up()
    await program.attempt(step)


@scenario
async def free(program: Program) -> None:
    _, term = await program.lock()
    if not await program.attempt(lambda: program.lease.free(term.key, term.token)):
        program.lease.free(term.key, term.token)  # only exception handlers call it, and they are not interrupted


@scenario
async def unlock(program: Program) -> None:
    locking, term = await program.lock()
    program.released.append(term)
    await program.attempt(lambda: leave(locking))


@scenario
async def end_term(program: Program) -> None:
    _, term = await program.lock()
    await program.attempt(term.end)


@scenario
async def work_under_lock(program: Program) -> None:
    async def step() -> None:
        await do(term.wait(0.001))
        await do(program.food.put(KEY, "interrupted", lease=program.lease, only_if=term))

    _, term = await program.lock()
    await program.attempt(step)
    assert term.held or program.may_be_closed


# --- Elections ---


async def _be_elected(program: Program, campaign: Any) -> None:
    program.given(await following(campaign))


async def _campaign_again(program: Program, campaign: Any) -> None:
    """Check that a new campaign is won, whatever the earlier one has left behind."""
    await stop(campaign)
    if not program.may_be_closed:
        campaign = program.food.elect(LOCK, "me", program.lease)
        await _be_elected(program, campaign)
        await stop(campaign)


@scenario
async def elect(program: Program) -> None:
    async def step() -> None:
        campaigns.append(program.food.elect(LOCK, "me", program.lease))
        await _be_elected(program, campaigns[0])

    campaigns: list[Any] = []
    await do(program.food.put(KEY, "first"))
    await program.attempt(step)
    for campaign in campaigns:
        await stop(campaign)


@scenario
async def elect_after_resigning(program: Program) -> None:
    campaign = program.food.elect(LOCK, "me", program.lease)
    await do(program.given(await following(campaign)).end())
    await program.attempt(lambda: _be_elected(program, campaign))
    await _campaign_again(program, campaign)


@scenario
async def elect_while_leading(program: Program) -> None:
    campaign = program.food.elect(LOCK, "me", program.lease)
    term = program.watched(await following(campaign))
    await stop(campaign)
    campaign = program.food.elect(LOCK, "me", program.lease)
    await program.attempt(lambda: _be_elected(program, campaign))
    await _campaign_again(program, campaign)
    assert term.held or program.may_be_closed


# --- Queues ---


@scenario
async def wait_for_job(program: Program) -> None:
    async def step() -> None:
        job = await following(jobs)
        program.given(job.term)
        assert job.text == "letter"

    await program.warm_up()
    jobs = program.food.queue(QUEUE).jobs(program.lease)
    program.before_waiting(lambda: program.other.queue(QUEUE).add("letter"))
    await program.attempt(step)
    await stop(jobs)


@scenario
async def finish_job(program: Program) -> None:
    job = await program.job()
    if not await program.attempt(job.done) and not program.may_be_closed:
        try:
            await do(job.done())
        except LeaseLost:
            raise AssertionError("the job is done or still reserved, but `done` reports it as lost") from None
    assert program.may_be_closed or not program.other.count(QUEUE)


@scenario
async def give_job_back(program: Program) -> None:
    await program.attempt((await program.job()).give_back)

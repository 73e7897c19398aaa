"""A sweep over the points at which a call to the Python clients can be disturbed, against a real daemon.

After an exception at any point, a `close()` from any thread, or a `fork()`, no lock stays taken without a holder,
nobody believes that they hold a lost lock, no waiter hangs, and the client still works or says that it is closed. A
fork never affects the parent. `check_invariant` asserts this.

The plain run tries evenly spaced points. --long sweeps some scenarios: all points in the clients' methods, and every
fourth in the code below them, which the scenarios share. --release tries all points of all scenarios.
"""

from __future__ import annotations

import _thread
import asyncio
import inspect
import os
import select
import signal
import subprocess
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import pytest
import zmq
from processes.client.client_scenarios import DEEP, KEY, LOCK, SCENARIOS, Program, do, enter, following, leave
from processes.client.interruption_points import FOOD, Point, Tracer
from support.daemons import Cluster
from support.long import size
from support.marks import only_long, only_release
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, eventually

from food import Client, FoodError, OutcomeUnknown, Unavailable, aio, client

PORT = 21_880
SAMPLE_POINTS = 8  # for each client and disturbance
PLAIN_SCENARIOS = ("put", "put_beside_others", "lock", "unlock", "leave_lease")
LONG_SCENARIOS = (
    "put",
    "put_beside_others",
    "close",
    "unlock",
    "elect",
    "finish_job",
)  # all scenarios together take over an hour
STRIDE = size(4, 4, 1)  # between the points of a sweep that are outside API_FILES
POLL_S = 0.001
TRANSPORT_FILES = ("channels.py", "shared_channel.py", "sockets.py")
API_FILES = ("range_reader.py", "keys.py", "leases.py", "watches.py", "transact.py", "client.py", "waiting.py")

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")  # an interrupted constructor drops what it opened


class Store(NamedTuple):
    socket: str
    tcp: str
    other: Client


@pytest.fixture(scope="module")
def store() -> Iterator[Store]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as stores, Cluster(1, PORT, stores=Path(stores)) as cluster:
        cluster.promote("n1")
        socket = cluster["n1"].socket_path
        with Client([socket], HANG_TIMEOUT_S) as other:
            yield Store(socket, cluster["n1"].endpoint, other)


renewing: list[Any] = []  # the leases whose renewal loop is running
discarded: list[BaseException | None] = []  # exceptions that Python could not raise, because a finalizer was running


@pytest.fixture(autouse=True)
def observed(monkeypatch: pytest.MonkeyPatch) -> None:
    blocking, asynchronous = client.Lease._keep_alive, aio.Lease._keep_alive

    def keep_alive(lease: Any) -> None:
        renewing.append(lease)
        try:
            blocking(lease)
        finally:
            renewing.remove(lease)

    async def keep_alive_async(lease: Any) -> None:
        renewing.append(lease)
        try:
            await asynchronous(lease)
        finally:
            renewing.remove(lease)

    monkeypatch.setattr(client.Lease, "_keep_alive", keep_alive)
    monkeypatch.setattr(aio.Lease, "_keep_alive", keep_alive_async)
    monkeypatch.setattr(sys, "unraisablehook", lambda event: discarded.append(event.exc_type))
    monkeypatch.setattr("food.aio.channels.POLL_S", 2 * POLL_S)
    for package in ("client", "aio"):
        monkeypatch.setattr(f"food.{package}.leases.FREE_BACKOFF_S", 0.0001)
        monkeypatch.setattr(f"food.{package}.leases.RECHECK_S", 0.01, raising=False)


async def until(what: str, condition: Callable[[], object]) -> None:
    for _ in range(int(HANG_TIMEOUT_S / 2 / POLL_S)):
        if condition():
            return
        await asyncio.sleep(POLL_S)
    raise AssertionError(what)


# --- The invariant ---


async def is_usable(program: Program) -> bool:
    """Return whether the client works. Assert that its write is the last one, or else that it was closed."""
    try:
        revision = await do(program.food.put(KEY, "later"))
    except FoodError as error:
        assert program.may_be_closed and type(error) is FoodError, repr(error)
        return False
    assert program.other.get(KEY) == await do(program.food.get(KEY)) == (b"later", revision), "a write is lost"
    return True


async def check_invariant(program: Program) -> None:
    lease, other = program.lease, program.other

    def tokens_in_store() -> set[int]:
        info = other.lease_info(lease.number) if lease.number else None
        return {row.revision for key in (info.keys if info else ()) if key != KEY.encode() and (row := other.get(key))}

    def tokens_held() -> set[int]:
        return {term.token for term in program.terms if term.held}

    assert tokens_in_store() >= tokens_held(), "the application believes that it holds a lost lock"
    assert not any(one.held for one in program.released), "it is still held after its `with` block"
    if await is_usable(program):
        await until("a lock stays taken without a holder", lambda: tokens_in_store() == tokens_held())
    else:  # its locks expire, because the lease is no longer renewed
        assert not lease.held and not tokens_held()
    await until("a lease must be renewed exactly while it is held", lambda: lease.held == (lease in renewing))
    for term, waiter in program.waiters:
        await until("a waiter hangs", lambda: waiter.done() != term.held)  # noqa: B023  # awaited at once
    if not program.may_be_closed:
        await do(lease.end())
        await do(lease.begin())
        other.txn([client.Condition(LOCK, "value", "=", b"other")], [client.Delete(LOCK)])
        await enter(program.food.lock(LOCK, lease, wait_s=0))


async def check_forked_child(program: Program) -> None:
    """Assert that the child holds nothing and is told so, and then let it leave all its `with` blocks."""
    food, lease = program.food, program.lease
    assert not lease.held
    for term in program.terms:
        assert not term.held and not await do(term.wait())
    requests = [lambda: food.get(KEY), food.status, lease.begin, lambda: following(food.elect(LOCK, "child", lease))]
    for request in [*requests, lambda: enter(food.lock(LOCK, lease)), *(term.end for term in program.terms)]:
        with pytest.raises(FoodError):
            await do(request())
    await leave(lease)
    await leave(food)


# --- Disturbances ---


def interrupt(_: Trial) -> None:
    raise KeyboardInterrupt


def cancel(trial: Trial) -> None:
    trial.step.cancel()


def close_in_thread(trial: Trial) -> None:
    trial.program.may_be_closed = True
    closed = _thread.allocate_lock()  # the traced thread may be inside the module `threading`

    def close() -> None:
        try:
            asyncio.run(do(trial.program.food.close()))
        except BaseException:
            trial.failures.append(traceback.format_exc())
        closed.release()

    closed.acquire()
    _thread.start_new_thread(close, ())
    closed.acquire()


def close_in_task(trial: Trial) -> None:
    trial.program.may_be_closed = True
    trial.closing = asyncio.ensure_future(trial.program.food.close())


def fork(trial: Trial) -> None:
    if pid := os.fork():
        if status := os.waitpid(pid, 0)[1]:
            trial.failures.append(f"the child has ended with status {status}")
        return
    try:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(int(HANG_TIMEOUT_S / 2))
        asyncio.new_event_loop().run_until_complete(check_forked_child(trial.program))
        os._exit(0)
    except BaseException:
        os.write(2, traceback.format_exc().encode())
    os._exit(1)


class Disturbance(NamedTuple):
    package: ModuleType
    act: Callable[[Trial], None]
    errors: tuple[type[BaseException], ...]  # those that the disturbed call may raise

    def __str__(self) -> str:
        return f"{self.package.__name__.removeprefix('food.')}-{self.act.__name__}"

    def applies_at(self, point: Point, scenario: str) -> bool:
        code, outermost = point.stack[0][0], point.stack[-1][0]
        if self.act is interrupt:
            if point.event == "call" and code.co_name in ("__exit__", "__aexit__", "__del__"):
                return False  # no library can guard the entry of these
            if code.co_names == ("_getframe",):
                return False  # Cython runs this to add a frame to a traceback, and discards whatever it raises
            if self.package is aio and not code.co_filename.startswith(FOOD) and "zmq" not in code.co_filename:
                return False  # asyncio itself loses wakeups if it is interrupted…
            if (len(point.stack), code.co_name, point.stack[0][1]) == (1, "_guarded", code.co_firstlineno):
                return False  # …and this is the same as the event loop dropping a callback
        elif point.event != "line":
            return False
        if outermost.co_name in ("_keep_alive", "_free", "_follow", "fetch_in_background"):
            return False  # a background task, and not the call under test
        if scenario in DEEP and (self.act is interrupt or code.co_filename.endswith(TRANSPORT_FILES)):
            return True
        if point.event == "call" and code.co_name in ("on_sent", "on_reply"):
            return True
        places = point.stack[: 2 if point.event == "call" else 1]
        return any(code.co_filename.endswith(API_FILES) for code, *_ in places) or code.co_name == "_on_write_outcome"


DISTURBANCES = [
    Disturbance(client, interrupt, (KeyboardInterrupt,)),
    Disturbance(client, close_in_thread, (FoodError,)),
    Disturbance(client, fork, ()),
    Disturbance(aio, interrupt, (KeyboardInterrupt, Unavailable, OutcomeUnknown)),
    Disturbance(aio, cancel, (asyncio.CancelledError,)),
    Disturbance(aio, close_in_thread, (FoodError,)),
    Disturbance(aio, close_in_task, (FoodError,)),
    Disturbance(aio, fork, ()),
]


class Trial:
    """One run of a scenario, which is disturbed at `target` if it gets there."""

    def __init__(self, store: Store, disturbance: Disturbance, scenario: str, target: Point | None = None):
        self.failures: list[str] = []
        self.closing: asyncio.Future[None] | None = None
        self.tracer = Tracer(target, lambda: disturbance.act(self))
        self._store, self._disturbance, self._scenario = store, disturbance, scenario
        self._error: BaseException | None = None  # kept, with all that its traceback refers to
        self._was_raised = False
        discarded.clear()
        thread = threading.Thread(target=self._run, daemon=True)
        thread.start()
        thread.join(HANG_TIMEOUT_S)
        if thread.is_alive():
            self.failures.append(f"it hangs:\n{''.join(traceback.format_stack(sys._current_frames()[thread.ident]))}")
        if set(discarded) - {KeyboardInterrupt, ResourceWarning}:
            self.failures.append(f"in a finalizer or in the background: {discarded}")
        if self.failures:
            pytest.fail(f"{scenario}, {disturbance}, {target}:\n" + "\n".join(self.failures), pytrace=False)

    def _run(self) -> None:
        loop = asyncio.new_event_loop()
        loop.set_exception_handler(lambda _, context: self.failures.append(f"in the event loop: {context}"))
        main = loop.create_task(self._main())
        while not main.done():
            try:
                loop.run_until_complete(asyncio.wait([main]))
            except KeyboardInterrupt:  # from one of the client's callbacks
                self._was_raised = True
        if error := main.exception():
            self.failures += traceback.format_exception(error)
        else:
            while tasks := asyncio.all_tasks(loop):
                loop.run_until_complete(asyncio.wait(tasks))
        loop.close()

    def _connect(self, tcp: bool = False) -> Any:
        food = self._disturbance.package.Client([self._store.tcp if tcp else self._store.socket], HANG_TIMEOUT_S)
        food.endpoint = self._store.socket
        return food

    async def _main(self) -> None:
        other = self._store.other
        for number in other.leases():
            with suppress(FoodError):
                other.revoke(number)
        other.delete_all("")
        program = self.program = Program(self._connect, other)
        program.attempt, program.untraced = self._attempt, self.tracer.paused
        try:
            await SCENARIOS[self._scenario](program)
            await check_invariant(program)
            await do(program.lease.end())
        finally:  # otherwise the waiters' threads would outlive a failed trial
            await do(program.food.close())
        await until("a waiter hangs", lambda: all(waiter.done() for _, waiter in program.waiters))

    async def _attempt(self, step: Callable[[], Any]) -> bool:
        completed = []

        async def catching() -> None:
            tracing.enter_context(self.tracer.running())  # only now, so that the step is not cancelled before it begins
            try:
                completed.append(await do(step()))
            except self._disturbance.errors as error:
                assert self.tracer.has_acted, repr(error)
                self._error, self._was_raised = error, self._was_raised or isinstance(error, KeyboardInterrupt)

        with ExitStack() as tracing:
            self.step = asyncio.create_task(catching())
            await asyncio.wait([self.step])
        if not self.step.cancelled():
            self.step.result()
        if self.closing:
            await self.closing
        if self.tracer.has_acted and self._disturbance.act is interrupt:
            assert self._was_raised or KeyboardInterrupt in discarded, "Ctrl-C was swallowed"
        return bool(completed)


def points_of(store: Store, disturbance: Disturbance, scenario: str) -> list[Point]:
    return [one for one in Trial(store, disturbance, scenario).tracer.points if disturbance.applies_at(one, scenario)]


def sweep(store: Store, disturbance: Disturbance, targets: list[tuple[str, Point]]) -> None:
    reached = sum(Trial(store, disturbance, scenario, point).tracer.has_acted for scenario, point in targets)
    print(f"{disturbance}: reached {reached} of {len(targets)} points")  # some depend on when a reply arrives
    assert reached


def sweep_scenario(store: Store, disturbance: Disturbance, scenario: str) -> None:
    """Sweep a scenario's points in API_FILES, and the others with STRIDE. Scenarios begin at different offsets."""
    points = enumerate(points_of(store, disturbance, scenario), start=[*SCENARIOS].index(scenario))
    chosen = [one for number, one in points if number % STRIDE == 0 or one.stack[0][0].co_filename.endswith(API_FILES)]
    sweep(store, disturbance, [(scenario, point) for point in chosen])


# --- Tests ---


@only_long
@pytest.mark.parametrize("disturbance", [DISTURBANCES[0], DISTURBANCES[3]], ids=str)
def test_scenarios_call_every_public_method(store: Store, disturbance: Disturbance) -> None:
    leases = disturbance.package.leases
    classes = (disturbance.package.Client, leases.Lease, leases.Term, leases.Locking, leases.Queue, leases.Job)
    public = {
        getattr(member, "fget", member).__code__
        for kind in classes
        for name, member in inspect.getmembers(kind, lambda one: inspect.isfunction(one) or isinstance(one, property))
        if not name.startswith("_") or name.endswith("__")
    }
    swept = {point.stack[0][0] for name in SCENARIOS for point in points_of(store, disturbance, name)}
    assert not sorted(code.co_qualname for code in public - swept), "add scenarios to client_scenarios.py"


@pytest.mark.parametrize("disturbance", DISTURBANCES, ids=str)
def test_invariant_holds_at_a_sample_of_points(store: Store, disturbance: Disturbance) -> None:
    targets = [(name, point) for name in PLAIN_SCENARIOS for point in points_of(store, disturbance, name)]
    sweep(store, disturbance, targets[:: len(targets) // SAMPLE_POINTS])


@pytest.mark.parametrize(
    "scenario", [pytest.param(name, marks=only_long if name in LONG_SCENARIOS else only_release) for name in SCENARIOS]
)
@pytest.mark.parametrize("disturbance", DISTURBANCES, ids=str)
def test_invariant_holds_throughout_a_scenario(store: Store, disturbance: Disturbance, scenario: str) -> None:
    sweep_scenario(store, disturbance, scenario)


@pytest.mark.parametrize("disturbance", [DISTURBANCES[0], DISTURBANCES[3]], ids=str)
def test_write_after_one_that_was_sent_but_not_recorded_is_executed(store: Store, disturbance: Disturbance) -> None:
    """With the same sequence number, the servers would acknowledge it as a duplicate."""
    points = [point for point in points_of(store, disturbance, "put") if point.event == "call"]
    # The asynchronous client sends from its timer or from its exchange, whichever is due first.
    targets = [point.from_any_caller() for point in points if point.stack[0][0].co_name == "on_sent"]
    assert targets and all(Trial(store, disturbance, "put", point).tracer.has_acted for point in targets)


@only_long
def test_invariant_holds_when_the_event_loop_is_interrupted_during_a_read(store: Store) -> None:
    sweep_scenario(store, DISTURBANCES[3], "get")


def test_lock_of_a_closed_client_expires(store: Store) -> None:
    food = Client([store.socket], HANG_TIMEOUT_S)
    term = next(food.elect("expiring", "me", food.lease(ttl_s=1)))
    food.close()
    assert not term.held and not term.wait()
    eventually("the lock is free", lambda: store.other.get("expiring") is None)


def test_under_gevent_client_waits_only_in_select_poll(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """gevent runs other greenlets during `select.poll`, but cannot while ZeroMQ waits."""
    zmq_poll, select_poll, timeouts_ms, waits = zmq.Poller.poll, select.poll, set(), []
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched=lambda name: name == "select"))
    monkeypatch.setattr(zmq.Poller, "poll", lambda poller, ms: timeouts_ms.add(ms) or zmq_poll(poller, ms))
    monkeypatch.setattr(select, "poll", lambda: waits.append(True) or select_poll())
    with Client([store.socket], HANG_TIMEOUT_S) as food:
        assert not food.changes("unchanged", after=food.put("changed", "")).events
    assert timeouts_ms == {0} and waits


DROPPED = """
import gc, os, sys
from food import Client
threads = len(os.listdir("/proc/self/task"))
food = Client(sys.argv[1:], 60)
food.put("key", "value")
food.itself = food
if pid := os.fork():
    assert os.waitpid(pid, 0)[1] == 0 and food.get("key")
del food
gc.collect()
while len(os.listdir("/proc/self/task")) > threads:
    pass
"""


def test_client_in_a_cycle_is_collected_in_child_and_parent(store: Store) -> None:
    argv = [sys.executable, "-W", "always", "-c", DROPPED, store.socket]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert done.returncode == 0 and "ResourceWarning" in done.stderr, done.stderr

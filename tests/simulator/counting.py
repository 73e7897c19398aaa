"""A long run in which many clients increment counters through many failovers.

A counter is a key that holds a number, and an increment is a compare-and-set in a session. The final values match the
clients' own counts only if every retry returns the original result instead of a failed comparison.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from food.core.state.machine import Result
from simulator.clients import Behavior, Client, Clients, Operation, Write
from simulator.invariants import Violation
from simulator.limits import LARGE, Limits
from simulator.node import TICK_MS
from simulator.profiles import Profile
from simulator.simulation import CONVERGE_WITHIN_TICKS, SERVE_WITHIN_TICKS, Simulation

CLIENTS = 64
SHARED = (b"shared 1", b"shared 2")  # each is shared by every eighth client; the others have their own
BEHAVIOR = Behavior(step_ms=50)
SLICE_MS = 1_000
STALLED_SLICES_MAX = 120  # the run fails after this many slices without progress
COUNTING = Profile(
    "counting", (3,), hostile=0.05, stale=0.02, manage_ms=400, faults_ms=(600, 1_200), primary_bias=0.5, wipes=0.01
)


class Incrementer(Client):
    """A client that increments one counter repeatedly."""

    def __init__(self, clients: Counters, number: int) -> None:
        super().__init__(clients, number, BEHAVIOR)
        self.counters = clients
        self.key = SHARED[number % 8] if number % 8 < len(SHARED) else b"own %d" % number
        self.counted = 0
        self._read_ms = 0

    def step(self) -> None:
        now = self.sim.now
        if self.sim.rng.random() < 0.2:
            self._guess_primary()
        if not self.session:
            self._open()
        elif not self.waiting:
            if now - self._read_ms >= BEHAVIOR.retry_ms:
                self._read_counter()
        else:
            for seq, write in self.waiting.items():
                if now - write.sent_ms >= BEHAVIOR.retry_ms:
                    self._write(seq, write)
        self.sim.after(BEHAVIOR.step_ms, self.step)

    def _read_counter(self) -> None:
        if not self.counters.enough:
            self._reads += 1
            self._read_ms = self.sim.now
            self._send(Operation(self.number, 0, 0, self._reads, self.key), None)

    def _on_read_reply(self, request: Operation, result: Result) -> None:
        if result.status == 0 and request.read == self._reads and not self.waiting:
            value, revision = result.value or (b"0", 0)
            self._increment(int(value), revision)

    def _increment(self, value: int, revision: int) -> None:
        if not self.counters.enough:
            self.seq += 1
            write = self.waiting[self.seq] = Write(["cas", self.key, revision, b"%d" % (value + 1)], 0, 0)
            self._write(self.seq, write)

    def _on_write_reply(self, seq: int, write: Write, result: Result) -> None:
        if result.status == 0:
            del self.waiting[seq]
            self.counted += 1
            self.counters.counted += 1
            self._increment(int(write.op[-1]), result.value)
        elif result.status == "compare":
            if self.key not in SHARED:
                raise Violation(f"{self.key!r} was changed by another client than its owner: {result.value}")
            del self.waiting[seq]  # another client was faster
            self._read_counter()
        elif result.status not in ("not_primary", "busy", "no_space", "unknown"):
            raise Violation(f"unexpected reply {result.status}: {result.value}")


class Workload(Clients):
    """The workload of a long run. It continues until `enough` is set."""

    def __init__(self, sim: Simulation, count: int) -> None:
        self.counted = 0
        self.enough = False
        super().__init__(sim, count)

    def settled(self) -> bool:
        return not any(client.waiting for client in self.all)

    def complete(self) -> bool:
        """Return whether all clients have caught up. Called after all nodes have returned."""
        return True

    def compare(self) -> None:
        """Raise Violation if the count is not exact."""
        raise NotImplementedError

    def summary(self) -> str:
        """Describe what was counted, for the run's summary line."""
        raise NotImplementedError


class Counters(Workload):
    def __init__(self, sim: Simulation) -> None:
        self.incrementers: list[Incrementer] = []
        super().__init__(sim, CLIENTS)

    def _new(self, number: int) -> Client:
        self.incrementers.append(Incrementer(self, number))
        return self.incrementers[-1]

    def compare(self) -> None:
        """Check that every counter on every node equals the clients' count."""
        expected: Counter[bytes] = Counter()
        for client in self.incrementers:
            expected[client.key] += client.counted
        for node in self.sim.nodes:
            actual = {key: int(row.value) for key, row in node.running.local.state.rows.items()}
            if actual != +expected:
                wrong = sorted(key for key in {*actual, *expected} if actual.get(key, 0) != expected[key])
                summary = ", ".join(f"{key!r} is {actual.get(key, 0)}, counted {expected[key]}" for key in wrong[:5])
                raise Violation(f"{len(wrong)} counters on {node.name} are not exact: {summary}")

    def summary(self) -> str:
        return f"{self.counted} increments"


class LongRun(Simulation):
    """A run that continues until it reaches both a target count and a number of promotions."""

    workload: Workload

    def __init__(
        self,
        seed: int,
        target: int,
        promotions: int,
        progress: Callable[[int, int], None] = lambda _, __: None,
        steer: Profile = COUNTING,
        limits: Limits = LARGE,
    ) -> None:
        self._target, self._promotions, self._progress = target, promotions, progress
        super().__init__(seed, steer=steer, limits=limits)

    def _run(self) -> None:
        self._begin()
        workload, invariants, stalled_slices = self.workload, self.invariants, 0

        def enough() -> bool:
            return workload.counted >= self._target and invariants.promotions >= self._promotions

        while not enough():
            before = workload.counted
            self._until(self.now + SLICE_MS, enough)
            stalled_slices = 0 if workload.counted > before else stalled_slices + 1
            if stalled_slices == STALLED_SLICES_MAX:
                raise Violation(f"nothing was counted within {stalled_slices * SLICE_MS} ms: {self._describe_nodes()}")
            self._progress(workload.counted, invariants.promotions)
        workload.enough = True
        self._stop_faults()
        within = SERVE_WITHIN_TICKS + self._hold_ms() // TICK_MS
        self._must_within(within, workload.settled, "not every write gets a reply")
        self._restore_nodes()
        self._must_within(CONVERGE_WITHIN_TICKS, self._all_caught_up, "backups do not catch up")
        self._must_within(CONVERGE_WITHIN_TICKS, workload.complete, "not every client catches up")
        workload.compare()

    def _all_caught_up(self) -> bool:
        return self._caught_up() and all(
            node.running.local.commit == len(self.invariants.ledger) for node in self.nodes
        )


class Counting(LongRun):
    def _new_clients(self) -> Clients:
        self.workload = self.counters = Counters(self)
        return self.counters

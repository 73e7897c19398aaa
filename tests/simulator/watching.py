"""A long run in which many watchers receive many events, through failovers, snapshots and compactions.

`Invariants` compares each reply with the changes since the revision that the watcher named. At the end, each watcher's
count must equal the number of changes since it began, which shows that no reply was skipped or counted twice.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from food.core.environment import SizeBounds
from food.core.raft import replica_state
from food.core.requests import watches
from food.core.state.machine import Result
from simulator.applications import ApplicationRequest, Applications, Versions, Watcher
from simulator.clients import Behavior, Client, Clients
from simulator.counting import LongRun, Workload
from simulator.invariants import Violation
from simulator.limits import LARGE
from simulator.profiles import Profile

WRITERS, WATCHERS = 16, 200
BEHAVIOR = Behavior(step_ms=50)
KEYS = [b"%02d" % number for number in range(24)]
CHANGES_MAX = 6  # per revision
WATCHED: list[list[bytes | None]] = [[b"", None], [b"", None], [b"05", b"20"], [b"07", b"07\0"]]
KEPT_REVISIONS = 5_000  # a compaction discards older revisions
COMPACTS = 0.001  # share of the writers' commands
REFUSED_MAX = 10  # "compacted" replies before a watcher starts over
MOVES = 0.1  # probability that a watcher switches to another node, which may be behind it
WATCHING = Profile(
    "watching", (3,), hostile=0.05, stale=0.02, manage_ms=400, faults_ms=(1_000, 3_000), primary_bias=0.5, wipes=0.02
)
# With these limits, returning backups need a snapshot, and lagging watches need several replies.
DENSE = LARGE | {
    (SizeBounds, "kept_entries"): 300,
    (replica_state, "COMPACT_ENTRIES_MAX"): 400,
    (watches, "EVENTS_BYTES_MAX"): 5_000,
    (watches, "SEARCH_WORK_MAX"): 1_000,
}


class Writer(Client):
    """A client that changes several keys at once, and occasionally compacts."""

    def __init__(self, clients: Writers, number: int) -> None:
        super().__init__(clients, number, BEHAVIOR)
        self.writers = clients

    def step(self) -> None:
        if self.sim.rng.random() < 0.2:
            self._guess_primary()
        if not self.session:
            self._open()
        else:
            if self.writers.enough:
                self.behavior = BEHAVIOR._replace(pipeline=0)  # it writes nothing new
            self._send_writes()
        self.sim.after(BEHAVIOR.step_ms, self.step)

    def _new(self) -> list[Any]:
        rng, model = self.sim.rng, self.sim.invariants.model
        if model.log_version < 2:
            return ["put", rng.choice(KEYS), b"before the update"]
        if rng.random() < COMPACTS:
            self.writers.compactions += 1
            return ["compact", max(1, model.revision - KEPT_REVISIONS)]
        self._written += 1
        value = b"%d-%d" % (self.number, self._written)
        keys = rng.sample(KEYS, rng.randrange(1, CHANGES_MAX + 1))
        ops = [["put", key, value, 0] if rng.random() < 0.9 else ["del", key, key + b"\0"] for key in keys]
        return ["txn", [], ops, []]


class Follower(Watcher):
    """A watcher that counts its events. If one node reports them as compacted, it tries another."""

    def __init__(self, sim: Watching, number: int) -> None:
        super().__init__(sim, number)
        self.writers = sim.writers
        self.keys = WATCHED[number % len(WATCHED)]
        self.events = self.refused = self.gaps = 0
        self._before = 0  # events that it should have received before it last started over
        self._since = 0

    def send_next(self) -> None:
        if self.rng.random() < MOVES:
            self.target = self.rng.choice(self.sim.names)
        if self.resume is None:
            self.send("begin", self.keys)
        else:
            self.send("watch", [self.resume[0], *self.keys, self.resume[1]])

    def on_result(self, request: ApplicationRequest, result: Result) -> None:
        if result.status == "compacted" and self.refused < REFUSED_MAX:
            self.refused += 1
            self.target = self.rng.choice(self.sim.names)
            return
        if result.status != 0:
            self._before, self.gaps = self.expected_events(), self.gaps + 1
        self.refused = 0
        super().on_result(request, result)
        if request.kind == "watch" and result.status == 0:
            self.events += len(result.value[2])
            self.writers.counted += len(result.value[2])
        elif self.resume:
            self._since = self.resume[1]

    def expected_events(self) -> int:
        """Return how many events this watcher should have received."""
        if self.resume is None:
            return self._before
        first, end = self.keys
        assert first is not None
        return self._before + len(self.sim.invariants.model.events(first, end, self._since, self.resume[1]))


class Followers(Applications):
    def __init__(self, sim: Watching) -> None:
        super().__init__(sim, sim.seed)
        self.watching = sim
        self.followers: list[Follower] = []

    def begin(self) -> None:
        self.followers = [Follower(self.watching, number) for number in range(WATCHERS)]
        self.all = [*self.followers]
        for application in self.all:
            self.sim.after(self.rng.randrange(1_000), application.step)


class Writers(Workload):
    def __init__(self, sim: Watching) -> None:
        self.followers = sim.followers
        self.compactions = 0
        super().__init__(sim, WRITERS)

    def _new(self, number: int) -> Client:
        return Writer(self, number)

    def complete(self) -> bool:
        last = self.sim.invariants.model.revision
        return all(follower.resume and follower.resume[1] == last for follower in self.followers.followers)

    def compare(self) -> None:
        for follower in self.followers.followers:
            if follower.events != follower.expected_events():
                raise Violation(
                    f"watcher {follower.number} received {follower.events} events of {follower.expected_events()}"
                )

    def summary(self) -> str:
        gaps = sum(follower.gaps for follower in self.followers.followers)
        return (
            f"{self.counted} events to {WATCHERS} watchers, which restarted {gaps} times after a compaction,"
            f" with {self.compactions} compactions and {self.sim.invariants.snapshots} snapshots,"
        )


class Watching(LongRun):
    """A run that continues until its watchers have received at least `events` events."""

    def __init__(
        self, seed: int, events: int, promotions: int, progress: Callable[[int, int], None] = lambda _, __: None
    ) -> None:
        super().__init__(seed, events, promotions, progress, WATCHING, DENSE)
        self.versions = Versions(self, seed)

    def _new_clients(self) -> Clients:
        self.applications = self.followers = Followers(self)
        self.workload = self.writers = Writers(self)
        return self.writers

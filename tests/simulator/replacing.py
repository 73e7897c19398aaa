"""Runs in which two operators replace the keys, are killed, and give up, under the simulator's usual faults.

The invariants compare each node's state with the model after every entry. The rules here need no view into a node: they
judge what readers, a watcher, the holders of a lock and the operators are told.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import msgpack

from food.core.state import replacement
from food.core.state.commands import USERS_VERSION
from food.core.state.machine import Result
from food.shared.wire.queries import ReplacementStatus
from simulator.applications import TTL_MS, Application, ApplicationRequest, Applications, Versions
from simulator.clients import BEHAVIORS, KEYS, Client, Clients, Write
from simulator.invariants import must
from simulator.limits import SMALL
from simulator.node import TICK_MS, Node
from simulator.profiles import PAIR, Profile
from simulator.rules import Rule
from simulator.simulation import SERVE_WITHIN_TICKS, Outcome, Simulation

SOURCE = "food/core/state/replacement.py"
NO_MIXTURE = Rule("a reader sees the old keys, the new keys or an error", SOURCE)
WATCHER_LISTS_AGAIN = Rule("a watcher learns that its keys were replaced", SOURCE)
ONE_HOLDER = Rule("a lock has one holder, and its fencing tokens rise", SOURCE)
WRITES_ARE_SAVED = Rule("every acknowledged write is in the saved file, or came after the replacement", SOURCE)
WHOLE_FILE = Rule("a replacement ends with exactly one file's keys, and those of the leases", SOURCE)

# Faults are rarer than in other runs, so that most replacements get far before one strikes.
REPLACE = Profile("replace", (1, 3, 3, 3, 5), hostile=0.1, manage_ms=300, faults_ms=(700, 1_400), primary_bias=0.5)
REPLACE_PAIR = PAIR._replace(name="replace in a pair", sizes=(2,), quiet=0.0)
CLEARED_KEYS, CHUNK_KEYS, PAGE_KEYS = 4, 3, 3
KILLED = 0.05  # chance at each of an operator's steps
LOCK, ALL = b"lock", [b"", None]

# A script yields a request as (kind, arguments) and receives its result, or yields the milliseconds to sleep.
Script = Generator[tuple[str, list[Any]] | int, Any, Any]


class Scripted(Application):
    """An application that follows a script. A request is repeated, without a session, until it gets a reply."""

    sim: Replacing

    def __init__(self, sim: Replacing, number: int) -> None:
        super().__init__(sim, number)
        self.model = sim.invariants.model
        self._script = self.play()
        self._request: tuple[str, list[Any]] | None = None
        self._wake_ms = self._first_sent_ms = 0

    def play(self) -> Script:
        """Yield this client's requests. Each subclass has its own script."""
        raise NotImplementedError

    def send_next(self) -> None:
        if self._request and self._request[1][0] == "grant" and self.sim.now - self._first_sent_ms >= TTL_MS // 2:
            self._continue(Result("unknown", {}))  # it could revive an expired lease, which a session would prevent
        elif self._request:
            primaries = [node.name for node in self.sim.nodes if node.replica and node.replica.primary]
            anywhere = self._request[0] in ("stale", "watch") or not primaries
            self.target = self.rng.choice(self.sim.names if anywhere else primaries)
            self.send(*self._request)
        elif self.sim.now >= self._wake_ms:
            self._continue(None)

    def on_result(self, request: ApplicationRequest, result: Result) -> None:
        self._continue(result)

    def _continue(self, result: Result | None) -> None:
        wanted = self._script.send(result)
        if isinstance(wanted, int):
            self._request, self._wake_ms = None, self.sim.now + wanted
        else:
            self._request, self._first_sent_ms = wanted, self.sim.now
            self.send_next()

    def listing(self, pause_ms: int) -> Script:
        """Read all keys in pages from any nodes, and return (revision, rows by key), or None after an error."""
        rows, start, revision = {}, b"", 0
        while start is not None:
            status, page = yield "stale", ["rows", start, None, PAGE_KEYS, False, revision]
            self.sim.count(f"page {status}")
            if status or not page[2]:
                return None
            found, start, revision = page
            rows |= {row[0]: [*row] for row in found}
            if self.rng.random() < 0.2:
                yield self.rng.randrange(pause_ms)
        must(rows == self.model.served[revision], NO_MIXTURE)
        return revision, rows


class Reader(Scripted):
    def play(self) -> Script:
        while True:
            yield from self.listing(1_000)
            yield 0


class Mirror(Scripted):
    """A watcher that keeps a copy of all keys, and lists them again only when it is told to."""

    def play(self) -> Script:
        while True:
            yield 0
            listed = yield from self.listing(1)
            while listed:
                revision, rows = listed
                status, changes = yield "watch", [self.model.cluster, *ALL, revision]
                if status:
                    self.sim.count("told to list again" if changes.get("everywhere") else "watch refused")
                    break
                rows |= {event[0]: [*event] for event in changes[2]}
                listed = changes[1], {key: row for key, row in rows.items() if row[1] is not None}
                must(listed[1] == self.model.served[listed[0]], WATCHER_LISTS_AGAIN)


class Contender(Scripted):
    """A client that takes the lock, renews its lease for a while, and then lets that expire."""

    def play(self) -> Script:
        sim = self.sim
        while True:
            yield self.rng.randrange(200)
            lease = sim.applications.new_lease()
            if not sim.chaos or (yield "write", ["grant", lease, TTL_MS]).status:
                continue
            earlier = sim.newest_token
            status, done = yield "write", ["txn", [["version", "=", 0, LOCK]], [["put", LOCK, b"", lease]], []]
            if status or not done[1]:
                continue
            token = done[0]
            must(token > earlier, ONE_HOLDER)
            sim.newest_token = max(sim.newest_token, token)
            while sim.chaos and self.rng.random() < 0.95:
                has_successor = sim.newest_token > token
                status, ttl_ms = yield "read", ["renew", lease]
                must(not status, ONE_HOLDER)  # a holder that cannot renew loses its lock
                if not ttl_ms:
                    break
                must(not has_successor, ONE_HOLDER)
                if self.model.replacing:
                    sim.count("renewed while replacing")
                yield 100


class Operator(Scripted):
    """An operator who runs `foodctl restore --replace` with either file, or `--give-up`."""

    def play(self) -> Script:
        sim = self.sim
        while True:
            yield self.rng.randrange((1_200, 4_000)[self.number] if sim.chaos else 1)
            if not sim.chaos and (self.number or not self.model.replacing):
                continue
            seen = yield from self.status()
            if not seen or not (sim.chaos or seen.is_running):
                continue
            if seen.is_running:
                sim.count("taken over")
            if not seen.is_running or self.rng.random() < 0.5:
                yield from self.attempt(seen, self.rng.choice("ab"))
            elif seen.saved_name:
                yield from self.attempt(seen, seen.saved_name)
            elif (yield from self.command("give_up", seen.attempt)) is not None:
                sim.count("unblocked")

    def status(self) -> Script:
        status, fields = yield "read", ["replacement"]
        return None if status else ReplacementStatus(*fields)

    def command(self, step: str, *args: Any) -> Script:
        """Send one step, and return its result. Return None if it fails, or if the operator is killed around it."""
        if self.sim.chaos and self.rng.random() < KILLED:
            return None
        status, value = yield "write", [f"replace_{step}", *args]
        return None if status else value

    def attempt(self, seen: ReplacementStatus, name: str) -> Script:
        pairs = self.sim.files[name]
        revision = self.rng.choice([1, self.model.revision + 50])
        attempt = yield from self.command("begin", seen.attempt, seen.is_running, name, *_totals(pairs), revision)
        now = attempt and (yield from self.status())
        saved_name = now and (now.saved_name or (yield from self.save(attempt)))
        if not saved_name:
            return
        while left := (yield from self.command("clear", attempt)):
            pass
        rows = pairs
        if seen.keeps_order:  # each gets a rank, a creation revision and a version
            rows = [[*pair, self.rng.randrange(len(pairs)), 1, self.rng.randint(1, 3)] for pair in pairs]
        for at in range(0, len(rows), CHUNK_KEYS):
            chunk = msgpack.packb(rows[at : at + CHUNK_KEYS])
            if left is None or (yield from self.command("rows", attempt, at, chunk)) is None:
                return
        if revision := (yield from self.command("end", attempt)):
            self.sim.on_replaced(name, saved_name, revision)
            yield from self.command("reported", attempt)

    def save(self, attempt: int) -> Script:
        """Export the keys to a file, and return its name once the cluster has recorded it."""
        status, export = yield "read", ["export"]
        if status:
            return None
        status, rows = yield "read", ["export", export[0], 1]
        if status:
            return None
        pairs, revision = [row[:2] for row in rows], export[1]
        must(pairs == _unleased(self.model.served[revision]), NO_MIXTURE)
        self.sim.files[name := str(revision)] = pairs
        done = yield from self.command("saved", attempt, revision, *_totals(pairs), name, b"host:/path")
        return None if done is None else name


def _totals(pairs: list[list[bytes]]) -> tuple[int, int]:
    return len(pairs), sum(len(key) + len(value) for key, value in pairs)


def _unleased(rows: dict[bytes, list[Any]]) -> list[list[bytes]]:
    return sorted(row[:2] for row in rows.values() if not row[5])


class Scripts(Applications):
    sim: Replacing

    def begin(self) -> None:
        kinds = Operator, Operator, Reader, Reader, Mirror, Contender, Contender
        self.all = [kind(self.sim, number) for number, kind in enumerate(kinds)]
        for application in self.all:
            self.sim.after(self.rng.randrange(1_000, 1_500), application.step)

    def take(self, node: Node, request: ApplicationRequest, now_ms: int) -> None:
        request.since_ms, request.clock_ms = self.sim.now, now_ms
        if request.kind == "read":
            node.running.read(request, request.args[0], request.args[1:], now_ms)
        elif request.kind == "stale":
            node.running.read_stale(request, request.args[0], request.args[1:])
        else:
            super().take(node, request, now_ms)

    def on_reply(self, node: Node, request: ApplicationRequest, result: Result) -> None:
        self.sim.invariants._check_progress(node)
        if request.args[0] == "renew":
            renewal = ApplicationRequest(request.sender, "renew", request.args[1:])
            renewal.since_ms, renewal.clock_ms = request.since_ms, request.clock_ms
            self.sim.invariants.on_renewal_reply(node, renewal, result)
        for delay in self.sim.network.delays(node.name, "client"):
            self.sim.after(delay, request.sender.on_reply, request, result)


class Writer(Client):
    """The usual client, which also accepts that a replacement refuses its write."""

    sim: Replacing

    def _on_write_reply(self, seq: int, write: Write, result: Result) -> None:
        if result.status == "refused" and result.value.get("reason") == "importing":
            del self.waiting[seq]
            self.sim.count("write refused")
            return
        if result.status == 0 and write.op[0] in ("put", "cas"):
            self.sim.acknowledged.append(result.value)
        super()._on_write_reply(seq, write, result)


class Writers(Clients):
    def __init__(self, sim: Replacing) -> None:
        super().__init__(sim, 2)
        self.history.rows = list  # the linearizability checker knows no replacement; the model checks every reply

    def _new(self, number: int) -> Client:
        return Writer(self, number, self.sim.rng.choice(BEHAVIORS))


class Replacing(Simulation):
    def __init__(self, seed: int, trace: bool = False) -> None:
        limits = SMALL | {(replacement, "CHANGED_KEYS_MAX"): CLEARED_KEYS}
        # A multiple of 100 selects none of the variants with users, quotas or small histories.
        super().__init__(100 * seed, trace, REPLACE_PAIR if seed % 4 == 3 else REPLACE, limits)
        self.applications, self.versions = Scripts(self, seed), Versions(self, seed)
        for node in self.nodes:
            node.log_version = max(node.log_version, USERS_VERSION)
        self.invariants.model.keeps_served, self.invariants.model.cleared_keys = True, CLEARED_KEYS
        keys = [*KEYS, b"f1", b"f2", b"f3"]
        self.files = {
            "a": [[key, b"a"] for key in sorted(self.rng.sample(keys, self.rng.randrange(len(keys))))],
            "b": [[key, b"b"] for key in sorted([*self.rng.sample(keys, 5), LOCK])],
        }
        self.newest_token = 0  # of the lock, among those that their holders have been told
        self.acknowledged: list[int] = []  # the revisions of puts
        self.unsaved: list[range] = []  # for each replacement, the revisions between its saved file and its end

    def _new_clients(self) -> Clients:
        return Writers(self)

    def on_replaced(self, name: str, saved_name: str, revision: int) -> None:
        self.count("went back" if name == saved_name else "replaced")
        rows = self.invariants.model.served[revision]
        leased = {key for key, row in rows.items() if row[5]}
        must(_unleased(rows) == [pair for pair in self.files[name] if pair[0] not in leased], WHOLE_FILE)
        if leased & {key for key, _ in self.files[name]}:
            self.count("a lease held a key of the file")
        self.unsaved.append(range(int(saved_name) + 1, revision + 1))
        self._check_writes()

    def _check_writes(self) -> None:
        must(not any(one in lost for lost in self.unsaved for one in self.acknowledged), WRITES_ARE_SAVED)

    def _serve(self) -> None:
        model = self.invariants.model
        ticks = 2 * SERVE_WITHIN_TICKS + self._hold_ms() // TICK_MS
        self._must_within(ticks, lambda: not model.replacing, "running the command again does not finish it")
        super()._serve()
        self._check_writes()


def run(seed: int, trace: bool = False) -> Outcome:
    return Replacing(seed, trace).run()

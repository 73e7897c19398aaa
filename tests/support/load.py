"""Generate a load that exposes lost writes, duplicated writes and stale reads. tests/support/history.py checks it.

    python tests/support/load.py --endpoints host:port,… --seconds 600 --writers 4 --readers 2 --out load.jsonl
    python tests/support/load.py --check load.jsonl …

Each writer waits for a reply before it sends the next write. It alternates between two kinds:
  - A key that was never written before, by put or by cas from "absent". In the end each acknowledged key must be
    there, with its value, at exactly the acknowledged revision. A later revision means that it was written again.
  - Its own counter, by cas from the revision acknowledged last. Nobody else writes this key. So if the cas fails, a
    write was lost (the cas found an older revision) or executed twice (it found a newer one).

Readers read the counters. They must never see anything older than what was acknowledged, or read, before they asked.

Contenders (--contenders) share a few keys: they get, put, delete, cas from the revision that they saw last, put two
keys in one transaction, and add one to numbers. Each number must end as the count of acknowledged additions;
tests/support/linearizability.py checks the other keys.

The load begins and ends with a mark, a write of its own. Between the revisions of the two marks there must be exactly
one revision for each change. That shows repeated writes which the keys alone would hide.

After a write of unknown outcome the writer first closes its session. From then on the write has taken effect or never
will, and the checker determines which. Every reply is written to the file at once.

Clients pause between requests (--rate), because a load at full speed takes a whole core. To make sure that a fault
hits requests in flight, send SIGUSR1 before it: writers and readers then stop pausing, until SIGUSR2.

The load may start before the cluster does. SIGTERM or SIGINT ends it early, with the final checks; a second signal ends
it at once. Exit codes: 0 all is well; 1 something was lost, repeated, late or otherwise wrong; 3 the final state could
not be read.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Any, TextIO

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # for food and support, when this runs as a program
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.history import (
    FINAL_READ,
    NUMBER,
    Final,
    History,
    Read,
    Report,
    Touch,
    Write,
    check,
    merge,
    number_in,
    read_history,
    write_gap,
    write_gap_ms,
)
from support.long import SEED

from food.client import discovery
from food.client.client import Client
from food.client.endpoints import split_endpoints
from food.client.errors import CompareFailed, FoodError
from food.client.retry import Outcome, Request
from food.client.target import resolve_target
from food.foodctl.client_pool import ClientPool, PooledClient

# Tests that run a load also read its history, and import both from here.
__all__ = [
    "FINAL_READ", "Final", "History", "Load", "Read", "Report", "Touch", "Write", "check", "main", "merge",
    "read_history", "write_gap", "write_gap_ms",
]  # fmt: skip

PROBE_EVERY_S = 0.025  # this load measures failovers, so it looks for a new primary more often than a client does
MEASURING_RATE_MIN = 10  # a slower load cannot measure them, and probes like a client
FLUSH_EVERY_S = 0.1
DRAIN_S = 30.0  # wait for the last replies; requests without one then have an unknown outcome
FINAL_S = 120.0  # for reading the final state
READ_TIMEOUT_S = 5.0
BLOCK = 1000  # keys that are read at once at the end
CAS_AFTER_GET = 0.8  # how often a contender uses what it has read for a cas
OPERATIONS = ("get",) * 5 + ("put",) * 4 + ("del", "txn")  # and what it does otherwise


# --- The load ---


class Writer:
    """A client that writes. `revision` is its counter's; None means that it must read the counter before going on."""

    def __init__(self, load: Load, number: int):
        self.load = load
        self.name = f"{load.name}/{number}"
        self.prefix = f"{load.name}/w{number:03d}/"
        self.counter = counter_key(load.name, number)
        self.client = load.pool.add(self._done)
        self.turn = 0
        self.revision: int | None = 0
        self.next_start = 0.0
        self.step = "idle"  # or "write"; after an unknown outcome "close" (the session), then "read" (read the counter)
        # The request in flight: key, value, start, expected revision, whether it is for the counter.
        self.current: tuple[str, str, float, int | None, bool] = ("", "", 0.0, None, False)

    def send_next(self, now: float) -> None:
        self.next_start = max(now, self.next_start + self.load.pause_s)
        if self.revision is None:
            self._fence(now)
            return
        self.turn += 1
        value = f"{self.name}:{self.turn}"
        counter = self.turn % 2 == 0
        key = self.counter if counter else f"{self.prefix}{self.turn // 2:09d}"
        expected = self.revision if counter else None if self.turn % 4 == 1 else 0
        self.current = (key, value, now, expected, counter)
        self.step = "write"
        if expected is None:
            request = Request("w", "put", (key.encode(), value.encode()))
        else:
            request = Request("w", "cas", (key.encode(), expected, value.encode()))
        self.client.submit(request, now, self.load.timeout_s)

    @property
    def idle(self) -> bool:
        return self.step == "idle"

    def closing(self) -> None:
        self.step = "close"

    def _fence(self, now: float) -> None:
        """Close the session, so that the write of unknown outcome has either taken effect or never will."""
        self.step = "close"
        if not self.client.finish(now, self.load.timeout_s):
            self._read_counter(now)

    def _read_counter(self, now: float) -> None:
        self.step = "read"
        self.current = (self.counter, "", now, None, True)
        self.client.submit(Request("r", "get", (self.counter.encode(),)), now, self.load.timeout_s)

    def _done(self, client: PooledClient, outcome: Outcome, now: float) -> None:
        step, self.step = self.step, "idle"
        if step == "close":
            if not outcome.error:
                self._read_counter(now)
        elif step == "read":
            if not outcome.error:
                value, self.revision = _row(outcome.value)
                read = Read(self.name, self.counter, value, self.current[2], now, "ack", self.revision)
                self.load.record("r", read)
        else:
            self._written(outcome, now)

    def _written(self, outcome: Outcome, now: float) -> None:
        key, value, start, expected, counter = self.current
        error = outcome.error
        revision = 0
        if error is None:
            status, revision = "ack", outcome.value
            if counter:
                self.revision = revision
        elif isinstance(error, CompareFailed):
            status, revision = "compare", error.revision
            self.revision = None
        elif error.maybe_executed:
            status = "unknown"
            self.revision = None
        else:
            status = "failed"
        self.load.record("w", Write(self.name, key, value, start, now, status, revision, expected, counter))


class Reader:
    """A client that reads counters, in random order."""

    def __init__(self, load: Load, number: int, counters: Sequence[str]):
        self.load = load
        self.name = f"{load.name}/r{number}"
        self.counters = counters
        self.client = load.pool.add(self._done)
        self.next_start = 0.0
        self.key = ""
        self.idle = True

    def send_next(self, now: float) -> None:
        self.next_start = max(now, self.next_start + self.load.pause_s)
        self.key = self.load.dice.choice(self.counters)
        self.idle = False
        self.client.submit(Request("r", "get", (self.key.encode(),)), now, READ_TIMEOUT_S)

    def _done(self, client: PooledClient, outcome: Outcome, now: float) -> None:
        self.idle = True
        value, revision = (None, 0) if outcome.error else _row(outcome.value)
        status = "failed" if outcome.error else "ack"
        self.load.record("r", Read(self.name, self.key, value, client.requester.started, now, status, revision))


class Contender:
    """A client that works on keys which other clients change, too."""

    def __init__(self, load: Load, number: int, keys: Sequence[str]):
        self.load = load
        self.name = f"{load.name}/x{number}"
        self.keys = keys
        self.plain = [key for key in keys if not key.endswith(NUMBER)]
        self.client = load.pool.add(self._done)
        self.turn = 0
        self.next_start = 0.0
        self.idle = True
        self.seen: dict[str, tuple[str | None, int]] = {}  # by key: what the last get found, until a cas uses it
        # The request in flight: operation, key, value, expected revision, start.
        self.current: tuple[str, str, str | None, int, float] = ("", "", None, 0, 0.0)

    def send_next(self, now: float) -> None:
        self.next_start = max(now, self.next_start + self.load.contender_pause_s)
        self.turn += 1
        key = self.load.dice.choice(self.keys)
        op = self._choose(key)
        value, expected = f"{self.name}:{self.turn}", 0
        if op == "cas":
            found, expected = self.seen.pop(key)
            if key.endswith(NUMBER):
                value = f"{number_in(found) + 1} {value}"
        arguments: tuple[Any, ...] = (key.encode(),)
        if op == "txn":
            keys = self.load.dice.sample(self.plain, min(2, len(self.plain)))
            key, arguments = " ".join(keys), ([], [["put", one.encode(), value.encode(), 0] for one in keys], [])
        elif op in ("put", "cas"):
            arguments += (value.encode(),) if op == "put" else (expected, value.encode())
        self.current = (op, key, value if op in ("put", "cas", "txn") else None, expected, now)
        self.idle = False
        request = Request("r" if op == "get" else "w", op, arguments)
        self.client.submit(request, now, self.load.timeout_s)

    def closing(self) -> None:
        self.idle, self.current = False, ("close", "", None, 0, 0.0)

    def _choose(self, key: str) -> str:
        """Choose the next operation: usually a cas after a get. Numbers are only read and incremented."""
        if key in self.seen and self.load.dice.random() < CAS_AFTER_GET:
            return "cas"
        return "get" if key.endswith(NUMBER) else self.load.dice.choice(OPERATIONS)

    def _done(self, client: PooledClient, outcome: Outcome, now: float) -> None:
        self.idle = True
        op, key, value, expected, start = self.current
        error, status, revision = outcome.error, "ack", 0
        if error is None and op == "get":
            value, revision = self.seen[key] = _row(outcome.value)
        elif op == "close":
            return
        elif error is None:
            revision = outcome.value[0] if op == "txn" else outcome.value
        elif isinstance(error, CompareFailed):
            status, revision = "compare", error.revision
        elif op != "get" and error.maybe_executed:
            status = "unknown"
        else:
            return
        self.load.record("x", Touch(self.name, op, key, value, expected, status, revision, start, now))


class Load:
    """Runs the clients until the time is over or `stop` is set, and then reads the final state."""

    def __init__(self, options: argparse.Namespace, out: TextIO):
        self.name: str = options.name
        self.timeout_s: float = options.timeout
        self.is_paced = True
        self.dice = Random(SEED)
        self.options = options
        self.endpoints = split_endpoints(options.endpoints)
        self.out = out
        self.stop = False
        self.key_file: str | None = options.key_file
        self.contender_pause_s = 1 / options.contender_rate
        clients = options.writers + options.readers + options.contenders
        probe_every_s = discovery.PROBE_EVERY_S if 0 < options.rate < MEASURING_RATE_MIN else PROBE_EVERY_S
        self.pool = ClientPool(
            resolve_target(self.endpoints, None, self.key_file), clients, options.probe_every or probe_every_s
        )
        self.writers = [Writer(self, number) for number in range(options.writers)]
        name, count = options.read_counters or (self.name, options.writers)
        counters = [counter_key(name, number) for number in range(count)]
        self.readers = [Reader(self, number, counters) for number in range(options.readers if counters else 0)]
        self.contended = contended_keys(self.name, options.keys) if options.contenders else []
        self.contenders = [Contender(self, number, self.contended) for number in range(options.contenders)]
        self.changing: list[Writer | Contender] = [*self.writers, *self.contenders]
        self.actors: list[Writer | Reader | Contender] = [*self.changing, *self.readers]
        self._flushed = 0.0

    @property
    def pause_s(self) -> float:
        """The time between two requests of a writer or reader."""
        return 1 / self.options.rate if self.is_paced and self.options.rate else 0.0

    def record(self, kind: str, item: Write | Read | Touch) -> None:
        self.out.write(json.dumps([kind, *item]) + "\n")

    def run(self) -> bool:
        """Run the load, and return whether the final state could be read."""
        try:
            with Client(self.endpoints, timeout_s=1.0, key_file=self.key_file) as client:
                first = self._mark(client, "first", time.monotonic() + self.options.seconds)
            if first:
                self._work(time.monotonic() + self.options.seconds)
            self._drain()
        finally:
            self.pool.close()
        with Client(self.endpoints, timeout_s=FINAL_S, key_file=self.key_file) as client:
            return self._finish(client, first)

    def _mark(self, client: Client, name: str, deadline: float) -> int:
        """Write a marker key, and return its revision, or 0 if no write was acknowledged in time.

        If an attempt's outcome is unknown, the client closes its session before the next one. So whatever the attempt
        did comes before the mark.
        """
        while not self.stop and time.monotonic() < deadline:
            try:
                return client.put(f"{self.name}/{name}".encode(), b"mark")
            except FoodError:
                time.sleep(0.05)
        return 0

    def _work(self, deadline: float) -> None:
        now = time.monotonic()
        for actor in self.actors:  # spread them, so that they do not all write at the same moment
            pause_s = self.contender_pause_s if isinstance(actor, Contender) else self.pause_s
            actor.next_start = now + pause_s * self.dice.random()
        while now < deadline and not self.stop:
            for actor in self.actors:
                if actor.idle and now >= actor.next_start:
                    actor.send_next(now)
            self._poll(min((actor.next_start for actor in self.actors if actor.idle), default=deadline) - now)
            now = time.monotonic()

    def _drain(self) -> None:
        """Wait for the last replies, then close all sessions, so that no write can take effect any more."""
        deadline = time.monotonic() + DRAIN_S
        while not all(actor.idle for actor in self.actors) and time.monotonic() < deadline:
            self._poll(0.01)
        for actor in self.changing:
            actor.client.requester.deadline = 0.0  # ends a request that has no reply yet
        self._poll(0)
        time.sleep(0.02)
        self._poll(0)
        deadline = time.monotonic() + FINAL_S
        while time.monotonic() < deadline:
            open_sessions = False
            for actor in self.changing:
                if actor.client.requester.busy:
                    open_sessions = True
                elif actor.client.finish(time.monotonic(), 5.0):
                    actor.closing()
                    open_sessions = True
            if not open_sessions:
                return
            self._poll(0.01)

    def _poll(self, wait_s: float) -> None:
        self.pool.run_once(max(0.0, wait_s))
        now = time.monotonic()
        if now - self._flushed >= FLUSH_EVERY_S or not self.is_paced:
            self._flushed = now
            self.out.flush()

    def _finish(self, client: Client, first: int) -> bool:
        try:
            last = client.put(f"{self.name}/last".encode(), b"mark") if first else 0
            for key in self.contended:
                start = time.monotonic()
                value, revision = _row(client.get(key.encode()))
                final_read = Touch(
                    f"{self.name}/{FINAL_READ}", "get", key, value, 0, "ack", revision, start, time.monotonic()
                )
                self.record("x", final_read)
            for key, value, revision in self._rows(client):
                self.out.write(json.dumps(["state", key, value, revision]) + "\n")
        except FoodError as error:
            print(f"load: the final state could not be read: {error}", file=sys.stderr)
            return False
        span = [first, last] if first and not self.options.shared else None
        self.out.write(json.dumps(["end", span]) + "\n")
        return True

    def _rows(self, client: Client) -> Iterator[tuple[str, str, int]]:
        for writer in self.writers:
            value, revision = _row(client.get(writer.counter.encode()))
            if value is not None:
                yield writer.counter, value, revision
            for block in range(writer.turn // 2 // BLOCK + 1):
                prefix = f"{writer.prefix}{block:06d}".encode()
                for row in client.range(prefix, BLOCK):
                    yield row.key.decode(), row.value.decode(), row.revision


def contended_keys(name: str, count: int) -> list[str]:
    """Return the keys that all contenders share. Every fourth holds a number."""
    return [f"{name}/k{number:03d}{'' if number % 4 else NUMBER}" for number in range(count)]


def counter_key(name: str, number: int) -> str:
    return f"{name}/c{number:03d}"


def _row(row: Any) -> tuple[str | None, int]:
    return (None, 0) if row is None else (row[0].decode(), row[1])


# --- The program ---


def main(argv: Sequence[str] | None = None) -> int:
    options = _parser().parse_args(argv)
    if options.check:
        return _check_files(options.check)
    if not options.endpoints or not options.out:
        print("load: --endpoints and --out are needed", file=sys.stderr)
        return 2
    with open(options.out, "w", encoding="utf-8") as out:
        load = Load(options, out)

        def stop(signum: int, frame: object) -> None:
            if load.stop:
                sys.exit(128 + signum)
            load.stop = True

        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, stop)
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, lambda signum, _: setattr(load, "is_paced", signum == signal.SIGUSR2))
        complete = load.run()
    return _check_files([options.out]) if complete else 3


def _check_files(paths: Sequence[str]) -> int:
    """Print the report for one load, or for several concurrent ones, and return the exit code."""
    found = [read_history(path) for path in paths]
    final = Final()
    for path, (_, rest) in zip(paths, found, strict=True):
        if rest is None:
            print(f"load: {path} has no final state", file=sys.stderr)
            return 3
        final.rows |= rest.rows
        final.span = rest.span if len(found) == 1 else None
    report = check(merge(history for history, _ in found), final)
    print(json.dumps(report))
    return 0 if Report(**report).clean else 1


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--endpoints", metavar="HOST:PORT,…")
    parser.add_argument("--key-file", metavar="FILE", help="a file from `foodctl client-key`; default: FOOD_KEY_FILE")
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--writers", type=int, default=4)
    parser.add_argument("--readers", type=int, default=2)
    parser.add_argument("--rate", type=float, default=10.0, help="requests per second per client; 0: no limit")
    parser.add_argument("--contenders", type=int, default=0, help="clients that share a few keys")
    parser.add_argument("--probe-every", type=float, help="seconds between the probes for a primary")
    parser.add_argument("--contender-rate", type=float, default=2.0, help="requests per second per contender")
    parser.add_argument("--keys", type=int, default=32, help="how many the contenders share")
    parser.add_argument("--timeout", type=float, default=120.0, help="seconds until a write's outcome is unknown")
    parser.add_argument("--name", default="load", help="key prefix; concurrent loads need different names")
    parser.add_argument("--shared", action="store_true", help="others write to the store, too: do not count revisions")
    parser.add_argument(
        "--read-counters", type=_named_count, metavar="NAME:WRITERS", help="read the counters of another load"
    )
    parser.add_argument("--out", metavar="FILE")
    parser.add_argument("--check", nargs="+", metavar="FILE", help="only check histories written before")
    return parser


def _named_count(text: str) -> tuple[str, int]:
    name, _, count = text.rpartition(":")
    return name, int(count)


if __name__ == "__main__":
    sys.exit(main())

"""Measures large requests and maintenance by gRPC, identically for food and etcd. A part of tests/bench/figures.

Every response is checked, because a server that leaves something out would be measured as fast.
"""

from __future__ import annotations

import contextlib
import itertools
import random
import select
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from bench.grpc_client import PUT, RANGE, RESPONSE_TIMEOUT_S, TXN, WATCH, Connection, decode, encode
from bench.maintenance import Maintained, MaintainedEtcd, MaintainedFood
from bench.systems import BenchError

SYSTEMS: dict[str, type[Maintained]] = {"food": MaintainedFood, "etcd": MaintainedEtcd}
VALUE_BYTES, MISSED_VALUE_BYTES, LARGE_VALUE_BYTES = 100, 1_000, 100_000
PUTS_PER_TXN, PAGE_KEYS = 100, 500
PAGES, WRITES = 10, 50  # in one round
WATCH_CONNECTIONS, WATCH_STREAMS = 10, 10  # the streams are those of one connection
SETTLE_S = 1.5  # both systems keep saving for up to a second after the last write
CATCH_UP_TIMEOUT_S, POLL_S = 240.0, 0.05
NOISE = random.Random(1).randbytes(LARGE_VALUE_BYTES).hex().encode()

# Field numbers of etcd's rpc.proto.
KEY, VALUE, RANGE_END, LIMIT, AT_REVISION, COUNT_ONLY = 1, 2, 2, 3, 4, 9
HEADER, REVISION, KVS, COUNT = 1, 3, 2, 4
SUCCESS, REQUEST_PUT = 2, 2
CREATE_REQUEST, CREATED, CANCELED, EVENTS = 1, 3, 4, 11


@dataclass(frozen=True)
class Plan:
    keys: int
    prefix_watches: int
    key_watches: int
    rounds: int


def measure(plan: Plan, directory: Path, log: Callable[[str], object]) -> dict[str, Any]:
    """Run all steps for both systems. In the result, `samples` has a value per round, by system and step."""
    samples: dict[str, dict[str, list[float]]] = {}
    for name, kind in SYSTEMS.items():
        found = samples[name] = {}
        with tempfile.TemporaryDirectory(dir=directory) as own:
            for step, sample in steps(kind, plan, Path(own)):
                found.setdefault(step, []).append(round(sample, 3))
                log(f"{name:<5} {step:<18} {sample:10.2f}")
    return {"plan": asdict(plan), "samples": samples}


def steps(kind: type[Maintained], plan: Plan, directory: Path) -> Iterator[tuple[str, float]]:
    rounds = range(plan.rounds)
    with kind(directory) as system, contextlib.closing(Store(system)) as store:
        store.fill(plan.keys, VALUE_BYTES)
        yield "memory_mib", memory_mib(system.pids(only_leader=True), "VmRSS")
        yield from (("range_ms", store.range_ms(plan.keys)) for _ in rounds)
        yield from (("page_ms", store.page_ms(plan.keys)) for _ in rounds)
        for number in rounds:
            backup, began = directory / f"backup-{number}", time.monotonic()
            system.backup(backup)
            yield "backup_s", time.monotonic() - began
        for _ in rounds:
            system.kill_follower()
            yield "start_s", store.restart_follower_s()
        time.sleep(SETTLE_S)
        with store.watching([(b"/watched/", b"/watched0")] * plan.prefix_watches) as watchers:
            keys = [b"/watched/key"] * WRITES
            yield from (("prefix_watches_ms", store.write_ms(keys, watchers, plan.prefix_watches)) for _ in rounds)
        with store.watching([(key_of(number), b"") for number in range(plan.key_watches)]) as watchers:
            keys = [key_of(number) for number in range(WRITES)]
            yield from (("key_watches_ms", store.write_ms(keys, watchers, 1)) for _ in rounds)
        yield from (("large_put_ms", store.large_put_ms()) for _ in rounds)
    (directory / "restored").mkdir()
    began = time.monotonic()
    with kind(directory / "restored", backup) as system, contextlib.closing(Store(system)) as store:
        expect("keys after the restore", store.count(plan.keys), plan.keys)
        yield "restore_s", time.monotonic() - began
        system.kill_follower()
        store.fill(plan.keys, MISSED_VALUE_BYTES)
        yield "catch_up_s", store.restart_follower_s()


class Store:
    """A client's view of a system. Methods that end in `_ms` return the CPU time of all its servers."""

    def __init__(self, system: Maintained):
        self._system = system
        self._grpc = Connection(system.leader())
        self._written = itertools.count()

    def close(self) -> None:
        self._grpc.close()

    def fill(self, keys: int, value_bytes: int) -> None:
        def txn(first: int) -> bytes:
            puts = (self._put(key_of(number), value_bytes) for number in range(first, min(keys, first + PUTS_PER_TXN)))
            return encode(*((SUCCESS, encode((REQUEST_PUT, put))) for put in puts))

        self._grpc.calls(TXN, map(txn, range(0, keys, PUTS_PER_TXN)), at_once=8)
        time.sleep(SETTLE_S)

    def count(self, keys: int) -> int:
        found: int = decode(self._grpc.call(RANGE, _range(0, keys, (COUNT_ONLY, 1)))).get(COUNT, [0])[0]
        return found

    def range_ms(self, keys: int) -> float:
        before = self._cpu_time_ms()
        response = self._grpc.call(RANGE, _range(0, keys))
        spent = self._cpu_time_ms() - before
        expect("keys in the range", len(decode(response).get(KVS, ())), keys)
        return spent

    def page_ms(self, keys: int) -> float:
        """Return the CPU time per page, for pages across a listing at a revision before the latest writes."""
        revision = self._revision()
        self._grpc.calls(PUT, (self._put(key_of(number * keys // WRITES), VALUE_BYTES) for number in range(WRITES)))
        time.sleep(SETTLE_S)
        firsts = [keys * (2 * number + 1) // (2 * PAGES) for number in range(PAGES)]
        requests = [_range(first, keys, (LIMIT, PAGE_KEYS), (AT_REVISION, revision)) for first in firsts]
        before = self._cpu_time_ms()
        responses = self._grpc.calls(RANGE, requests)
        spent = self._cpu_time_ms() - before
        for first, page in zip(firsts, map(decode, responses), strict=True):
            expect("keys in a page", len(page.get(KVS, ())), min(PAGE_KEYS, keys - first))
            expect("as a page's count", page.get(COUNT, [0])[0], keys - first)
        return spent / PAGES

    def large_put_ms(self) -> float:
        requests = [self._put(b"/large/%d" % number, LARGE_VALUE_BYTES) for number in range(WRITES)]
        before = self._cpu_time_ms()
        self._grpc.calls(PUT, requests)
        # Include the delayed saving of the puts, and subtract what the servers use in an equally long idle period.
        time.sleep(SETTLE_S)
        saved = self._cpu_time_ms()
        time.sleep(SETTLE_S)
        return (saved - before - (self._cpu_time_ms() - saved)) / WRITES

    @contextlib.contextmanager
    def watching(self, ranges: list[tuple[bytes, bytes]]) -> Iterator[list[Connection]]:
        with contextlib.ExitStack() as stack:
            watchers = []
            for number in range(WATCH_CONNECTIONS):
                watcher = stack.enter_context(contextlib.closing(Connection(self._system.leader())))
                own = ranges[number::WATCH_CONNECTIONS]
                streams = itertools.cycle([watcher.open(WATCH) for _ in range(WATCH_STREAMS)])
                for key, end in own:
                    request = encode((CREATE_REQUEST, encode((KEY, key), (RANGE_END, end))))
                    watcher.send(next(streams), request, last=False)
                created = 0
                while created < len(own):
                    created += _fields(watcher.receive(), CREATED)
                watchers.append(watcher)
            yield watchers
        time.sleep(SETTLE_S)

    def write_ms(self, keys: list[bytes], watchers: list[Connection], events_each: int) -> float:
        """Return the CPU time per write. Each write waits until the watchers have all events of the previous one."""
        by_socket = {watcher.socket: watcher for watcher in watchers}
        before = self._cpu_time_ms()
        for key in keys:
            self._grpc.call(PUT, self._put(key, VALUE_BYTES))
            events = 0
            while events < events_each and (ready := select.select([*by_socket], [], [], RESPONSE_TIMEOUT_S)[0]):
                events += sum(_fields(by_socket[socket].receive(), EVENTS) for socket in ready)
            expect("events of a write", events, events_each)
        return (self._cpu_time_ms() - before) / len(keys)

    def restart_follower_s(self) -> float:
        """Start the follower. Return the seconds until it has every write and its client port responds."""
        revision, began = self._revision(), time.monotonic()
        self._system.start_follower()
        while not self._system.follower_serves(revision):
            if time.monotonic() - began > CATCH_UP_TIMEOUT_S:
                raise BenchError(f"{self._system.name}: a member has not caught up after {CATCH_UP_TIMEOUT_S:g} s")
            time.sleep(POLL_S)
        return time.monotonic() - began

    def _put(self, key: bytes, value_bytes: int) -> bytes:
        at = next(self._written) % LARGE_VALUE_BYTES
        return encode((KEY, key), (VALUE, NOISE[at : at + value_bytes]))

    def _revision(self) -> int:
        found: int = decode(decode(self._grpc.call(RANGE, encode((KEY, b"none"))))[HEADER][0])[REVISION][0]
        return found

    def _cpu_time_ms(self) -> float:
        """Return the servers' total CPU time. Use each process's own clock, because /proc rounds to 10 ms."""
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self._system.pids()) * 1000


def memory_mib(pids: list[int], field: str) -> float:
    """Return the sum of a field of /proc/PID/status over these processes."""
    lines = (Path(f"/proc/{pid}/status").read_text().splitlines() for pid in pids)
    return sum(int(line.split()[1]) for line in itertools.chain(*lines) if line.startswith(f"{field}:")) / 1024


def key_of(number: int) -> bytes:
    return b"/keys/%010d" % number


def _range(first: int, end: int, *more: tuple[int, int]) -> bytes:
    return encode((KEY, key_of(first)), (RANGE_END, key_of(end)), *more)


def _fields(responses: list[bytes], number: int) -> int:
    """Count the occurrences of a field in these watch responses. Raise BenchError if a watch was cancelled."""
    decoded = [decode(response) for response in responses]
    if cancelled := [fields for fields in decoded if CANCELED in fields]:
        raise BenchError(f"a watch was cancelled: {cancelled[0]}")
    return sum(len(fields.get(number, ())) for fields in decoded)


def expect(what: str, found: int, expected: int) -> None:
    if found != expected:
        raise BenchError(f"{found:,} {what}, expected {expected:,}")

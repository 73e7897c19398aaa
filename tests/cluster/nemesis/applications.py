#!/usr/bin/env python3
"""Applications that run beside a soak's load: one watches every key, and a few compete for a lock.

    tests/cluster/nemesis/applications.py ENDPOINTS FILE

The lock holder repeatedly writes its token to one key with `only_if=term`. FILE records what the applications observe,
one JSON array per line. SIGTERM stops them. `check_records` then compares the file with the load's history.
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))  # for food, when this runs as a program

from food import Compacted, FoodError, aio

CONTENDERS = 4
TTL_S = 3.0
WRITES, PAUSE_S = 20, 0.05  # per lock term
LAST_S = 60.0  # for the watch to reach the last event
LOCK, FENCED, END = "applications/lock", "applications/fenced", "applications/end"
LOCAL_WRITES = "applications/local"  # the key of local_writers.py
FILLER_KEY = "applications/filler"  # it fills the quota
ETCD_LOAD = "etcd-"  # the beginning of its keys
REPEATING = "applications/", ETCD_LOAD  # these keys may get a value twice
SHOWN_MAX = 10

Changes = dict[str, str | None]  # value by key, None if it was deleted


# --- Checking the records ---


@dataclass
class Observations:
    """Statistics of what the applications observed. `wrong` counts missing, repeated, reordered or torn events."""

    events: int = 0
    restarts: int = 0  # watch restarts after a compaction; the skipped changes do not count as missing
    wrong: int = 0
    terms: int = 0  # holders of the lock
    token_regressions: int = 0  # writes with a smaller token than an earlier one
    problems: list[str] = field(default_factory=list)

    @property
    def clean(self) -> bool:
        return bool(self.events and self.terms) and not (self.wrong or self.token_regressions)

    def problem(self, text: str) -> None:
        self.wrong += 1
        if len(self.problems) < SHOWN_MAX:
            self.problems.append(text)


def check_records(rows: Iterable[list[Any]], acknowledged: Iterable[tuple[int, Changes]]) -> Observations:
    """Check the applications' records against the load's acknowledged changes.

    `acknowledged` holds (revision, changes). The load never writes the same value twice to one key.
    """
    observed, changes, at = Observations(), dict[int, Changes](), 0
    spans: list[list[int]] = []  # nothing between the two revisions may be missing
    tokens: dict[int, int] = {}  # by revision
    seen = set[tuple[str, str]]()
    for row in rows:
        match row:
            case ["from", int(at)]:
                spans.append([at, at])
            case ["event", str(key), value, int(revision)]:
                observed.events += 1
                if revision != at + 1 and (revision != at or key in changes.get(at, {})):
                    observed.problem(f"{key} at revision {revision} was delivered after revision {at}")
                at = spans[-1][1] = revision
                changes.setdefault(revision, {})[key] = value
                if key == FENCED and value:
                    tokens[revision] = int(value)
                elif value and not key.startswith(REPEATING) and value != "mark":
                    if (key, value) in seen:
                        observed.problem(f"{key} became {value} twice, the second time at revision {revision}")
                    seen.add((key, value))
            case ["term", _]:
                observed.terms += 1
            case ["fenced", int(token), int(revision)]:
                tokens[revision] = token
    observed.restarts = len(spans) - 1
    for revision, written in acknowledged:
        if any(since < revision <= until for since, until in spans) and changes.get(revision) != written:
            observed.problem(f"revision {revision} changed {written}, but the watch delivered {changes.get(revision)}")
    greatest = 0
    for _, token in sorted(tokens.items()):
        observed.token_regressions += token < greatest
        greatest = max(greatest, token)
    return observed


# --- The program ---


class Applications:
    def __init__(self, endpoints: list[str], path: str) -> None:
        self._endpoints = endpoints
        self._out = open(path, "w", encoding="utf-8")  # noqa: SIM115  # until the process ends

    def record(self, *row: Any) -> None:
        self._out.write(json.dumps(row) + "\n")

    async def run(self) -> None:
        stopped = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
        async with aio.Client(self._endpoints) as food:
            watch = asyncio.create_task(self.watch(food))
            contenders = [asyncio.create_task(self.contend(f"contender {number}")) for number in range(CONTENDERS)]
            await stopped.wait()
            for task in contenders:
                task.cancel()
            await asyncio.gather(*contenders, return_exceptions=True)
            await food.put(END, "end")
            await asyncio.wait_for(watch, LAST_S)
        self._out.close()

    async def watch(self, food: aio.Client) -> None:
        after, must_restart = 0, True
        while True:
            try:
                if must_restart:
                    begin = (await food.changes()).revision
                    if begin <= after:  # this node lags behind the previous one
                        await asyncio.sleep(PAUSE_S)
                        continue
                    after, must_restart = begin, False
                    self.record("from", after)
                async for event in food.watch(after=after):
                    value = None if event.value is None else event.value.decode("latin-1")
                    self.record("event", event.key.decode("latin-1"), value, event.revision)
                    after = event.after
                    if event.key == END.encode():
                        return
            except Compacted:
                must_restart = True
            except FoodError:
                await asyncio.sleep(PAUSE_S)

    async def contend(self, name: str) -> None:
        async with aio.Client(self._endpoints) as food:
            while True:
                try:
                    began = time.monotonic()
                    async with food.lease(TTL_S) as lease, food.lock(LOCK, lease, name) as term:
                        self.record("acknowledged", began, time.monotonic())
                        self.record("term", term.token)
                        for _ in range(WRITES):
                            began = time.monotonic()
                            revision = await food.put(FENCED, str(term.token), only_if=term)
                            self.record("acknowledged", began, time.monotonic())
                            self.record("fenced", term.token, revision)
                            await asyncio.sleep(PAUSE_S)
                except FoodError:
                    await asyncio.sleep(PAUSE_S)


if __name__ == "__main__":
    asyncio.run(Applications(sys.argv[1].split(","), sys.argv[2]).run())

"""Clients that keep working while the keys are replaced: a writer, two readers, a watcher, and two users of a lock.

    python tests/support/replace_clients.py ENDPOINTS

As a program, it prints "ready", runs until its standard input ends, and prints its report as JSON.
"""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from typing import Any

from food import Client, Compacted, FoodError

PREFIX, LOCK = "data/", "lock"
PAUSE_S, TIMEOUT_S, TTL_S = 0.02, 60, 120


@contextmanager
def running(endpoints: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Run the clients during the block, and yield their report, which is complete afterwards.

    A view is the sorted, distinct values under PREFIX, and the number of keys there.
    """
    report: dict[str, Any] = {"acknowledged": {}, "read": [], "watched": [], "tokens": [], "errors": []}
    ended, numbers = threading.Event(), count()

    def note(kind: str, items: Sequence[Any]) -> None:
        if (view := [*sorted({item.text for item in items}), len(items)]) not in report[kind]:
            report[kind].append(view)

    def write() -> None:
        key = f"load/{next(numbers)}"
        report["acknowledged"][key] = food.put(key, "")

    def read(stale: bool) -> None:
        note("read", food.range(PREFIX, stale=stale))

    def watch() -> None:
        items, revision = food.snapshot(PREFIX)
        note("watched", items)
        while not ended.is_set():
            try:
                changes = food.changes(PREFIX, after=revision)
            except Compacted:
                return
            except FoodError:
                continue  # nothing but Compacted makes it list again
            assert not changes.events, "only a replacement changes these keys"
            revision = changes.revision

    def contend() -> None:
        if term := rival.take(LOCK.encode(), "rival")[0]:
            report["tokens"].append(term.token)

    def repeat(action: Callable[[], None]) -> None:
        try:
            while not ended.wait(PAUSE_S):
                with suppress(FoodError):
                    action()
        except Exception as error:
            report["errors"].append(repr(error))

    with (
        Client(endpoints, TIMEOUT_S) as food,
        food.lease(TTL_S) as lease,
        food.lease(TTL_S) as rival,
        food.lock(LOCK, lease, "holder") as term,
    ):
        note("watched", food.range(PREFIX))
        write()
        actions = write, partial(read, False), partial(read, True), watch, contend
        threads = [threading.Thread(target=repeat, args=[action]) for action in actions]
        for thread in threads:
            thread.start()
        try:
            yield report
            final = [*sorted({item.text for item in food.range(PREFIX)}), food.count(PREFIX)]
            for _ in range(round(TIMEOUT_S / PAUSE_S)):
                if final in report["watched"] or ended.wait(PAUSE_S):
                    break
        finally:
            ended.set()
            for thread in threads:
                thread.join()
        write()
        report["held"] = term.held and bool(food.renew(lease)) and bool(food.txn([term]))
        report["present"] = [item.key.decode() for item in food.range("load/")]


def check(report: Mapping[str, Any], views: Sequence[list[Any]], saved_files: Sequence[str]) -> None:
    """Assert that the clients saw only `views`, the watcher the last one, and that no write or lock was lost."""
    saved = {json.loads(line).get("key") for text in saved_files for line in text.splitlines()}
    assert not report["errors"] and report["held"] and not report["tokens"], report
    assert all(view in views for view in report["read"] + report["watched"]) and views[-1] in report["watched"], report
    assert {*report["acknowledged"]} <= saved | {*report["present"]}
    assert {*report["acknowledged"]} - {*report["present"]}, "the replacement has discarded no write"


if __name__ == "__main__":
    with running(sys.argv[1].split(",")) as result:
        print("ready", flush=True)
        sys.stdin.read()
    print(json.dumps(result))

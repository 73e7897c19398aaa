"""Check a history from tests/support/load.py for lost writes, duplicated writes and stale reads.

A History holds every request and its reply, and Final holds the cluster's final state. `check` compares the two. This
module is independent of food's code, and needs only the standard library.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

PROBLEMS_SHOWN_MAX = 20
NUMBER = "+"  # suffix of keys that hold a number, which the contenders increment
FINAL_READ = "final read"  # name suffix of the client that reads the contended keys after all others have stopped


# --- The history ---


class Write(NamedTuple):
    """A write to the writer's counter (`counter`), or to a key that is written only once.

    `outcome` is "ack" (acknowledged at `revision`), "unknown", "failed" (certainly not executed) or "compare" (the cas
    found the key at `revision`). `expected` is the revision that a cas expected; None for a put. All times in a history
    are CLOCK_MONOTONIC of the host that ran the load.
    """

    writer: str
    key: str
    value: str
    start: float
    end: float
    outcome: str
    revision: int
    expected: int | None
    counter: bool


class Read(NamedTuple):
    """A read of a counter, by a reader, or by its own writer after a write of unknown outcome. Revision 0: absent."""

    reader: str
    key: str
    value: str | None
    start: float
    end: float
    outcome: str
    revision: int


class Touch(NamedTuple):
    """A request by a contender, which is a client that shares its keys with others.

    `value` is what a put or cas wrote, or what a get found (None: absent). A txn writes it to both keys in `key`, which
    are separated by a space.

    `outcome` is "ack" (at `revision`, which is 0 if a get or del found no key), "unknown" or "compare" (the cas found
    `revision`). Requests that were certainly not executed are not recorded. If one was executed after all, some client
    reads a value that no recorded request wrote.
    """

    client: str
    op: str
    key: str
    value: str | None
    expected: int
    outcome: str
    revision: int
    start: float
    end: float

    @property
    def changes(self) -> bool:
        """Whether it changed the store, or may have, and so used up a revision."""
        return self.op != "get" and self.outcome != "compare" and (self.outcome == "unknown" or self.revision > 0)


@dataclass
class History:
    writes: list[Write] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    touches: list[Touch] = field(default_factory=list)
    end: float = 0.0  # when the last read or write ended


@dataclass
class Final:
    """What the store held after the run: all rows that belong to the load.

    `span` holds the revisions of the load's first and last write. It is None if others wrote to the store as well.
    """

    rows: dict[str, tuple[str, int]] = field(default_factory=dict)
    span: tuple[int, int] | None = None


class HistoryReader:
    """Reads a history while load.py writes it. Each call parses only the new lines, which makes polling cheap."""

    def __init__(self, path: str | Path):
        self._path, self._read_bytes = path, 0
        self._history, self._final, self._is_complete = History(), Final(), False

    def read(self) -> tuple[History, Final | None]:
        """Return what has been written so far. The Final is None until the run has completed.

        An incomplete last line is left for the next call: the load may be writing it just now.
        """
        with open(self._path, "rb") as lines:
            lines.seek(self._read_bytes)
            for line in lines:
                if not line.endswith(b"\n"):
                    break
                self._read_bytes += len(line)
                self._add(json.loads(line))
        return self._history, self._final if self._is_complete else None

    def _add(self, record: list[Any]) -> None:
        history = self._history
        match record:
            case ["w", *fields]:
                history.writes.append(Write(*fields))
                history.end = max(history.end, history.writes[-1].end)
            case ["r", *fields]:
                history.reads.append(Read(*fields))
                history.end = max(history.end, history.reads[-1].end)
            case ["x", *fields]:
                history.touches.append(Touch(*fields))
            case ["state", str(key), str(value), int(revision)]:
                self._final.rows[key] = (value, revision)
            case ["end", span]:
                self._is_complete = True
                self._final.span = (span[0], span[1]) if span else None


def read_history(path: str | Path) -> tuple[History, Final | None]:
    """Read what load.py has written so far. The Final is None until the run has completed."""
    return HistoryReader(path).read()


def merge(histories: Iterable[History]) -> History:
    """Merge the histories of several loads that one host ran on one cluster."""
    merged = History()
    for history in histories:
        merged.writes += history.writes
        merged.reads += history.reads
        merged.touches += history.touches
        merged.end = max(merged.end, history.end)
    return merged


def write_gap(history: History, event_time: float, before_s: float = 1, after_s: float = 30) -> tuple[float, float]:
    """Return the start and end of the longest interval around an event in which a writer got no acknowledgement.

    A gap that began before the window counts from the window's begin. A gap that is still open at the window's end
    counts until the next acknowledgement, or to the end of the history.
    """
    begin, end = event_time - before_s, event_time + after_s
    acks: dict[str, list[float]] = defaultdict(list)
    for write in history.writes:
        if write.outcome == "ack":
            acks[write.writer].append(write.end)
        elif write.start < end:
            acks[write.writer] += []  # a writer without any acknowledgement has a gap, too
    gaps = [(begin, begin)]
    for times in acks.values():
        last = begin
        for ack in sorted(times):
            if last >= end:
                break
            if ack > last:
                gaps.append((last, ack))
                last = ack
        if last < end:
            gaps.append((last, max(last, min(end, history.end))))
    return max(gaps, key=lambda gap: gap[1] - gap[0])


def write_gap_ms(history: History, event_time: float, before_s: float = 1, after_s: float = 30) -> float:
    """Return the length of `write_gap` in milliseconds."""
    began, over = write_gap(history, event_time, before_s, after_s)
    return (over - began) * 1000


# --- The checker ---


@dataclass
class Report:
    """Counts of what the load saw, and of what was wrong.

    phantom: a write took effect although the client was told that it had failed, or somebody read what nobody wrote.
    out_of_order: a write got a revision that is not above all those acknowledged before it began.
    """

    acknowledged: int = 0
    unknown: int = 0
    failed: int = 0
    lost: int = 0
    duplicated: int = 0
    stale_reads: int = 0
    reads: int = 0
    phantom: int = 0
    out_of_order: int = 0
    problems: list[str] = field(default_factory=list)

    def problem(self, name: str, text: str) -> None:
        setattr(self, name, getattr(self, name) + 1)
        if len(self.problems) < PROBLEMS_SHOWN_MAX:
            self.problems.append(f"{name}: {text}")

    @property
    def clean(self) -> bool:
        return not (self.lost or self.duplicated or self.stale_reads or self.phantom or self.out_of_order)


def check(history: History, final: Final) -> dict[str, Any]:
    """Check a history against the final state, and return the Report as a JSON-serializable dict."""
    report = Report()
    for write in history.writes:
        if write.outcome == "ack":
            report.acknowledged += 1
        elif write.outcome == "unknown":
            report.unknown += 1
        elif write.outcome == "failed":
            report.failed += 1
    applied = sum(_check_key(report, write, final) for write in history.writes if not write.counter)
    chains: dict[str, list[Write]] = defaultdict(list)
    for write in history.writes:
        if write.counter:
            chains[write.key].append(write)
    reads_by_key = defaultdict(list)
    for read in history.reads:
        if read.outcome == "ack":
            reads_by_key[read.key].append(read)
    for key, chain in chains.items():
        chain.sort(key=lambda write: write.start)
        applied += _check_counter(report, chain, reads_by_key[key], final.rows.get(key))
    for key, reads in reads_by_key.items():
        _check_reads(report, reads, chains[key])
    changes = [touch for touch in history.touches if touch.changes]
    acked = [_Change(*w[1:5], w.revision) for w in history.writes if w.outcome == "ack"]
    acked += [
        _Change(t.key, f"{t.client} {t.op} {t.key} {t.value}", t.start, t.end, t.revision)
        for t in changes
        if t.outcome == "ack"
    ]
    _check_order(report, acked)
    _check_numbers(report, history.touches)
    if final.span:
        _check_span(report, applied, changes, final.span)
    return dict(vars(report))


def _check_key(report: Report, write: Write, final: Final) -> bool:
    """Check a key that was written once, and return whether the write ever took effect."""
    row = final.rows.get(write.key)
    if write.outcome == "compare":
        # The key was absent and no other client writes it. If it is there, this write was executed before.
        report.problem("duplicated", f"{write.key} was executed again: compare found revision {write.revision}")
    if row is None:
        if write.outcome == "ack":
            report.problem("lost", f"{write.key}, acknowledged at revision {write.revision}, is not there")
        return write.outcome == "ack"
    value, revision = row
    if write.outcome == "failed":
        report.problem("phantom", f"{write.key} is there at revision {revision}, but was refused")
    elif value != write.value:
        report.problem("lost", f"{write.key} holds {value!r} instead of {write.value!r}")
    elif write.outcome == "ack" and revision != write.revision:
        name = "duplicated" if revision > write.revision else "lost"
        report.problem(name, f"{write.key} is at revision {revision}, acknowledged at {write.revision}")
    return True


def _check_counter(report: Report, chain: list[Write], reads: list[Read], row: tuple[str, int] | None) -> int:
    """Check a counter's writes, which must be in order, and return how many took effect."""
    applied = 0
    seen = {read.value for read in reads} | ({row[0]} if row else set())
    for write in chain:
        if write.outcome == "ack":
            applied += 1
        elif write.outcome == "compare":
            assert write.expected is not None
            newer = write.revision > write.expected
            text = f"{write.key}: compare found revision {write.revision}, expected {write.expected}"
            report.problem("duplicated" if newer else "lost", text)
            # Each value is written once, so if it was seen, this write took effect in spite of the reply.
            applied += write.value in seen
        elif write.value in seen:
            applied += 1
            if write.outcome == "failed":
                report.problem("phantom", f"{write.key} was seen as {write.value!r}, but that was refused")
    acked = [write for write in chain if write.outcome == "ack"]
    if not acked:
        return applied
    last, key = acked[-1], acked[-1].key
    value, revision = row or ("nothing", 0)
    if value == last.value:
        if revision != last.revision:
            name = "duplicated" if revision > last.revision else "lost"
            report.problem(name, f"{key} is at revision {revision}, acknowledged at {last.revision}")
        return applied
    later = {write.value for write in chain if write.start >= last.end}  # the loop above has checked these
    if value in later:
        return applied
    order = [write.value for write in acked]
    missing = order[order.index(value) + 1 :] if value in order else order[-1:]
    for lost in missing:
        report.problem("lost", f"{key} holds {value!r}: {lost!r} was acknowledged and is missing")
    return applied


def _check_reads(report: Report, reads: list[Read], chain: list[Write]) -> None:
    """Check that no read returned anything older than what was acknowledged or read before it began."""
    report.reads += len(reads)
    known = sorted(
        [(write.end, write.revision) for write in chain if write.outcome == "ack"]
        + [(read.end, read.revision) for read in reads]
    )
    ends, least = _running_max(known)
    begun = {write.value: write.start for write in chain}
    for read in reads:
        needed = least[bisect_left(ends, read.start)]
        if read.revision < needed:
            text = f"{read.reader} read {read.key} at revision {read.revision}, {needed} was known {read.start:.6f}"
            report.problem("stale_reads", text)
        if read.value is not None and chain and not begun.get(read.value, read.end) < read.end:
            report.problem("phantom", f"{read.reader} read {read.value!r} in {read.key}: nobody had written it")


class _Change(NamedTuple):
    """An acknowledged change, by any client."""

    key: str
    value: str
    start: float
    end: float
    revision: int


def _check_order(report: Report, acked: list[_Change]) -> None:
    """Check that each write has a unique revision, above all those acknowledged before it began."""
    ends, least = _running_max(sorted((write.end, write.revision) for write in acked))
    owner: dict[int, str] = {}
    for write in acked:
        if write.revision <= least[bisect_left(ends, write.start)]:
            report.problem("out_of_order", f"{write.key} got revision {write.revision} after a later one")
        other = owner.setdefault(write.revision, write.value)
        if other != write.value:
            report.problem("out_of_order", f"{other} and {write.value} both got revision {write.revision}")


def _check_numbers(report: Report, touches: list[Touch]) -> None:
    """Check that each shared number equals its acknowledged increments, plus at most those of unknown outcome.

    This needs the final read of the number, which an interrupted run lacks.
    """
    added: dict[str, list[str]] = defaultdict(list)
    last: dict[str, int] = {}
    for touch in touches:
        if touch.key.endswith(NUMBER):
            if touch.op == "cas" and touch.outcome != "compare":
                added[touch.key].append(touch.outcome)
            elif touch.client.endswith(FINAL_READ):
                last[touch.key] = number_in(touch.value)
    for key, found in last.items():
        least, most = added[key].count("ack"), len(added[key])
        if found < least:
            report.problem("lost", f"{key} is {found}: {least} additions were acknowledged")
        elif found > most:
            report.problem("duplicated", f"{key} is {found}: only {most} additions were sent")


def skipped_revisions(history: History, final: Final, jumps: int) -> int:
    """Return how many revisions lie in the `jumps` largest gaps between those that the load has seen."""
    seen = {request.revision for request in (*history.writes, *history.reads, *history.touches)}
    seen |= {revision for _, revision in final.rows.values()} | {*(final.span or ())}
    gaps = [later - earlier - 1 for earlier, later in pairwise(sorted(seen - {0}))]
    return sum(sorted(gaps, reverse=True)[:jumps])


def _check_span(report: Report, applied: int, touched: list[Touch], span: tuple[int, int]) -> None:
    """Check that there is exactly one revision for each change between the load's first and last write.

    `applied` counts the writers' changes. `touched` are the contenders' changes; those of unknown outcome may have
    taken effect or not.
    """
    changes = span[1] - span[0] - 1
    applied += sum(touch.outcome == "ack" for touch in touched)
    unknown = sum(touch.outcome == "unknown" for touch in touched)
    extra = changes - applied - unknown - report.duplicated
    if extra > 0:
        report.problem("duplicated", f"{changes} revisions for {applied} changes")
        report.duplicated += extra - 1
    missing = applied - report.lost - changes  # a lost write may have had a revision, or not
    if missing > 0:
        report.problem("lost", f"only {changes} revisions for {applied} changes")
        report.lost += missing - 1


def _running_max(known: list[tuple[float, int]]) -> tuple[list[float], list[int]]:
    """Return the times, and the highest revision before each of them, followed by the overall highest."""
    most, least = 0, [0]
    for _, revision in known:
        most = max(most, revision)
        least.append(most)
    return [when for when, _ in known], least


def number_in(value: str | None) -> int:
    """Parse the number from a contended key's value, which also names its writer. An absent key counts as 0."""
    return int(value.split()[0]) if value else 0

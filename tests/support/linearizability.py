#!/usr/bin/env python3
"""Check histories for linearizability, independently of food's code.

    tests/support/linearizability.py FILE…

FILE has one operation a line as JSON, or the same as a stream of arrays (FILE.msgpack), or is what
tests/support/load.py wrote, once it has ended: a write in flight is in no file.
Exit codes: 0 linearizable, 1 not, 2 unreadable

An operation is a plain tuple (client, op, key, argument, result, invoked_at, returned_at), in any order, times of one
clock. A result of None means that the outcome is unknown: a write may take effect at any later time, or never.

    op    argument              result                                  does
    put   value                 revision                                sets the key
    get   None                  (value, revision); absent: (None, 0)    reads it
    del   None                  revision; 0: it was absent              removes it
    cas   (expected, value)     revision, or ("compare", found)         sets the key if it is at revision `expected`
    txn   ((key, value), …)     revision; 0: it changed nothing         sets these keys at once; None removes a key

The key of a txn is None. If its outcome is known, it names only what it changed.
A key is absent, revision 0, before its first write. Revisions are the whole store's and rise with each change (README,
"Revision"), so they say much about the order: `_narrow` applies that to all keys together, then each key is checked by
itself, which is enough (Herlihy and Wing, "Linearizability", 1990: it is local; Horn and Kroening, "Faster
linearizability checking via P-compositionality", 2015). The search is Wing and Gong's ("Testing and verifying
concurrent objects", 1993) as Lowe does it ("Testing for linearizability", 2017): just in time, that is, an operation
is given its place only when one that returns needs it, and equal configurations are kept once. Only the
configurations of the present moment are kept, so memory is bounded by what is outstanding, not by the history.
"""

from __future__ import annotations

import json
import sys
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

import msgpack

CONFIGURATIONS_MAX = 200_000  # at one moment, of one key
SHOWN_MAX = 30  # lines of a window
THIN_TRIES_MAX = 100  # attempts to remove needless reads from a window


class Undecided(Exception):
    """The search was abandoned because too many writes of unknown outcome are pending on one key."""


class Op(NamedTuple):
    client: Any
    op: str
    key: Any
    argument: Any
    result: Any
    invoked: float
    returned: float | None

    def __str__(self) -> str:
        until = "…" if self.returned is None else f"{self.returned:.6f}".rstrip("0").rstrip(".")
        since = f"{self.invoked:.6f}".rstrip("0").rstrip(".")
        argument = "" if self.argument is None else f" {self.argument!r:.60}"
        result = "unknown" if self.result is None else f"{self.result!r:.80}"
        return f"[{since}, {until}] {self.client} {self.op} {self.key!r}{argument} -> {result}"


class _Any:
    """A wildcard for a value that is unknown because the client saw only the revision."""


ANY = _Any()
PRESENT = -1  # some revision that no client saw


@dataclass(slots=True, eq=False)
class Step:
    """An operation on one key, as the search sees it: a change or a read.

    A change sets the key to `value` (None: absent) at `revision` (None: unknown outcome), if it was at revision `needs`
    (None: any; PRESENT: not absent). A read saw `value` at `revision`.
    """

    number: int
    source: Op
    key: Any
    change: bool
    revision: int | None
    value: Any
    needs: int | None
    invoked: float
    returned: float

    def allows(self, revision: int) -> bool:
        """Return whether this change can apply while its key is at `revision`."""
        return self.needs is None or self.needs == revision or (self.needs == PRESENT and revision != 0)

    def saw(self, revision: int, value: Any) -> bool:
        return self.revision == revision and (self.value is ANY or value is ANY or bool(self.value == value))


class Configuration(NamedTuple):
    """A possible state of the search: the key's state, and which pending operations have taken effect."""

    passed: int  # how many of Search.revisions have been reached
    revision: int
    value: Any
    done: frozenset[int]  # of known outcome
    used: frozenset[int]  # of unknown outcome


class Mismatch(NamedTuple):
    """A violation: an operation that no configuration explains, or whose revision contradicts another's."""

    step: Step
    why: str
    others: tuple[Step, ...] = ()


# --- From operations to steps ---


def _step(number: int, op: Op) -> Step | None:
    """Convert an operation to a Step, or to None for a read without a reply, which proves nothing.

    Raises ValueError for a malformed operation.
    """

    def made(change: bool, revision: int | None, value: Any, needs: int | None = None) -> Step:
        known = op.result is not None
        if known and (op.returned is None or op.returned < op.invoked):
            raise ValueError(f"a known result with no time of return behind its invocation: {op}")
        returned = op.returned if known and op.returned is not None else inf
        return Step(number, op, op.key, change, revision, value, needs, op.invoked, returned)

    match op.op, op.argument, op.result:
        case "get", _, None:
            return None
        case "get", None, (None, 0):
            return made(False, 0, None)
        case "get", None, (value, int(revision)) if value is not None and revision > 0:
            return made(False, revision, value)
        case "put", value, None | int() as revision if value is not None and (revision is None or revision > 0):
            return made(True, revision, value)
        case "del", None, 0:
            return made(False, 0, None)
        case "del", None, None | int() as revision if revision is None or revision > 0:
            return made(True, revision, None, PRESENT)
        case "cas", (int(expected), value), None | int() as revision if revision is None or revision > 0:
            return made(True, revision, value, expected)
        case "cas", (int(expected), _), ("compare", int(found)):
            # A failed compare that found what it expected is never right: no state has such a revision.
            return made(False, found if found != expected else -2, ANY)
    raise ValueError(f"not an operation and its result: {tuple(op)!r:.300}")


def _steps(number: int, op: Op) -> list[Step]:
    """Convert an operation to steps. A transaction gives one for each key, all with the same source."""
    if op.op != "txn":
        return [step] if (step := _step(number, op)) else []
    found = []
    for key, value in op.argument if op.result != 0 else ():
        part = _step(number, op._replace(op="del" if value is None else "put", key=key, argument=value))
        assert part is not None
        part.source = op
        found.append(part)
    return found


def _transactions(steps: Iterable[Step]) -> dict[int | None, list[set[Any]]]:
    """Return the key sets of the transactions by revision; those of unknown outcome are under None."""
    found: dict[int | None, list[set[Any]]] = defaultdict(list)
    for op in {id(step.source): step.source for step in steps if step.source.op == "txn"}.values():
        found[op.result].append({key for key, _ in op.argument})
    return found


def _narrow(steps: list[Step]) -> Mismatch | None:
    """Narrow each step's time interval using the revision order across all keys, or return a contradiction.

    A change precedes every change with a later revision. So it took effect before any client saw a later revision, and
    after every change with an earlier revision was invoked. For a revision made by a write of unknown outcome, a
    synthetic read is added in that interval.
    """
    owner: dict[int, Step] = {}
    observed: dict[int, Step] = {}  # by revision: the first that returned and knew of it
    transactions = _transactions(steps)
    for step in steps:
        if step.revision is None or step.revision <= 0:
            continue
        known = observed.setdefault(step.revision, step)
        if known.key != step.key and not any(
            {known.key, step.key} <= keys for at in (step.revision, None) for keys in transactions.get(at, ())
        ):
            return Mismatch(step, f"revision {step.revision} belongs to two keys", (known,))
        if step.change and (other := owner.setdefault(step.revision, step)).source is not step.source:
            return Mismatch(step, f"revision {step.revision} belongs to two changes", (other,))
        if step.returned < known.returned:
            observed[step.revision] = step
    revisions = sorted(observed)
    last: Step | None = None
    begun: dict[int, float] = {}
    for revision in revisions:
        change = owner.get(revision)
        if change and (last is None or change.invoked > last.invoked):
            last = change
        begun[revision] = last.invoked if last else -inf
        if last and observed[revision].returned < last.invoked:
            why = f"revision {revision} was known before the change to revision {last.revision} began"
            return Mismatch(observed[revision], why, (last,))
    first = inf
    until: dict[int, float] = {}
    for revision in reversed(revisions):
        first = until[revision] = min(first, observed[revision].returned)
    for step in steps:
        if step.revision is not None and step.revision > 0:
            step.invoked = max(step.invoked, begun[step.revision])
            if step.change:
                step.returned = min(step.returned, until[step.revision])
    for revision in [revision for revision in revisions if revision not in owner]:
        seen = observed[revision]
        synthetic_read = Step(
            -revision, seen.source, seen.key, False, revision, ANY, None, begun[revision], until[revision]
        )
        steps.append(synthetic_read)
    return None


# --- The search, one key at a time ---


class Search:
    """The search for one key, which tracks all possible configurations from event to event."""

    def __init__(self, steps: Sequence[Step]) -> None:
        self.steps = steps
        self.owner = {s.revision: s for s in steps if s.change and s.revision is not None}
        observed = {s.revision for s in steps if s.revision and s.revision > 0}
        observed |= {s.needs for s in steps if s.needs and s.needs > 0 and s.revision is not None}
        # A revision that only a compare of unknown outcome expects may or may not have existed.
        guessed = {s.needs for s in steps if s.needs and s.needs > 0} - observed
        self.revisions: list[int] = sorted(observed | guessed)
        self.observed = observed
        self.values = {s.revision: s.value for s in steps if not s.change and s.value is not ANY}
        self.values |= {revision: s.value for revision, s in self.owner.items()}
        self._known: dict[int, Step] = {}  # changes invoked and not returned, by revision
        self._unknown: dict[Any, list[Step]] = defaultdict(list)  # by what they write
        self._reads: dict[int | None, dict[int, Step]] = defaultdict(dict)  # by the revision they saw

    def run(self, starts: Iterable[Configuration] = ()) -> Step | None:
        """Return the first step at whose return no configuration is left, or None.

        The search begins with any of `starts`, or by default with the key absent.
        """
        events = [(s.invoked, 0, s.number, s) for s in self.steps]
        events += [(s.returned, 1, s.number, s) for s in self.steps if s.returned < inf]
        events.sort(key=lambda event: event[:3])
        frontier = set(starts) or {Configuration(0, 0, None, frozenset(), frozenset())}
        for _, returns, number, step in events:
            if not returns:
                self._invoke(step)
                if not step.change:
                    frontier = {self._settled(*c) if step.saw(c.revision, c.value) else c for c in frontier}
                continue
            found: set[Configuration] = set()
            for c in frontier:
                reached = {c} if number in c.done else self._reach(c, step)
                found.update(r._replace(done=r.done - {number}) for r in reached)
                self._bounded(found, step)
            if not found:
                return step
            self._forget(step)
            frontier = _drop_dominated(found) if len(found) > 1 else found
        return None

    def _invoke(self, step: Step) -> None:
        if not step.change:
            self._reads[step.revision][step.number] = step
        elif step.revision is None:
            self._unknown[step.value].append(step)
        else:
            self._known[step.revision] = step

    def _forget(self, step: Step) -> None:
        if step.change:
            self._known.pop(step.revision, None)  # type: ignore[arg-type]  # what returns has one
        else:
            del self._reads[step.revision][step.number]

    def _reach(self, start: Configuration, step: Step) -> set[Configuration]:
        """Return every configuration reachable from `start` in which `step` has just taken effect."""
        found: set[Configuration] = set()
        seen, ahead = {start}, [start]
        while ahead:
            for after in self._moves(ahead.pop()):
                if after not in seen:
                    seen.add(after)
                    if step.number in after.done:
                        found.add(after)
                    else:
                        ahead.append(after)
            self._bounded(seen, step)
        return found

    @staticmethod
    def _bounded(configurations: set[Configuration], step: Step) -> None:
        if len(configurations) > CONFIGURATIONS_MAX:
            raise Undecided(f"more than {CONFIGURATIONS_MAX} orders are possible at: {step.source}")

    def _moves(self, c: Configuration) -> Iterator[Configuration]:
        """Yield the configurations that one more change leads to.

        Reads are not moves: they take effect as soon as the state matches, which rules nothing out. A change of unknown
        outcome is applied only where it could be observed.
        """
        for at in range(c.passed, len(self.revisions)):
            revision = self.revisions[at]
            change = self.owner.get(revision)
            if change is None:
                for u in self._waiting(c, self.values.get(revision, ANY)):
                    if u.allows(c.revision):
                        yield self._settled(at + 1, revision, u.value, c.done, c.used | {u.number})
            elif revision in self._known:
                done, now = c.done | {change.number}, revision if change.value is not None else 0
                if change.allows(c.revision):
                    yield self._settled(at + 1, now, change.value, done, c.used)
                elif change.needs == PRESENT:  # absent: something of unknown outcome must have come before
                    for u in self._waiting(c, ANY):
                        if u.allows(0):
                            yield self._settled(at + 1, now, change.value, done, c.used | {u.number})
            if revision in self.observed:
                break
        if c.revision != 0:
            for u in self._waiting(c, None):
                yield self._settled(c.passed, 0, None, c.done, c.used | {u.number})

    def _waiting(self, c: Configuration, value: Any) -> Iterator[Step]:
        """Yield the unused changes of unknown outcome that could write `value`, skipping equivalent ones."""
        for of_value in [value] if value is not ANY else [value for value in self._unknown if value is not None]:
            seen = set()
            for u in self._unknown.get(of_value, ()):
                if u.number not in c.used and u.needs not in seen:
                    seen.add(u.needs)
                    yield u

    def _settled(
        self, passed: int, revision: int, value: Any, done: frozenset[int], used: frozenset[int]
    ) -> Configuration:
        reads = self._reads.get(revision)
        if reads:
            done = done.union(number for number, pending_read in reads.items() if pending_read.saw(revision, value))
        return Configuration(passed, revision, value, done, used)

    def anything(self, steps: Sequence[Step], since: float) -> Iterator[Configuration]:
        """Yield every state that the key may have had at `since`, for any order of the earlier `steps`."""
        made = {s.revision for s in steps if s.change and s.revision is not None and s.invoked <= since}
        might = [s.value for s in steps if s.change and s.revision is None and s.invoked <= since]
        for passed in range(len(self.revisions) + 1):
            reached = [s for s in map(self.owner.get, self.revisions[:passed]) if s]
            if any(s.invoked > since for s in reached):
                break  # it was not made yet
            done = frozenset(s.number for s in reached)
            states = [(0, None), (PRESENT, ANY)] if since > -inf else [(0, None)]
            if passed:
                revision = self.revisions[passed - 1]
                value = self.values.get(revision, ANY)
                if revision in made or (might and value is ANY) or value in might:
                    states.append((revision, value))
            for revision, value in states:
                yield Configuration(passed, revision, value, done, frozenset())


def _drop_dominated(found: set[Configuration]) -> set[Configuration]:
    """Drop each configuration that equals another one except for using more writes of unknown outcome."""
    groups: dict[tuple[Any, ...], list[Configuration]] = defaultdict(list)
    for c in found:
        groups[c[:4]].append(c)
    return {c for group in groups.values() for c in group if len(group) == 1 or not any(o.used < c.used for o in group)}


# --- Reporting a violation ---


def _between(steps: Sequence[Step], since: float, end: Step) -> list[Step]:
    """Return the steps that may have taken effect between `since` and the return of `end`.

    Reads in flight at `since` are omitted, because any earlier state may have satisfied them.
    """
    return [s for s in steps if s.returned >= since and s.invoked <= end.returned and (s.change or s.invoked > since)]


def _impossible(window: Sequence[Step], steps: Sequence[Step], since: float) -> bool:
    """Return whether the window is not linearizable from any state that the earlier `steps` could produce."""
    search = Search(window)
    try:
        return search.run(search.anything(steps, since)) is not None
    except Undecided:
        return False


def _window(steps: Sequence[Step], end: Step) -> list[Step]:
    """Return the shortest window up to the return of `end` that no earlier state can explain."""
    times = [-inf, *sorted({s.invoked for s in steps if s.invoked <= end.returned})]

    def possible(since: float) -> bool:
        return not _impossible(_between(steps, since, end), steps, since)

    back = 1
    while back < len(times) and possible(times[-back]):
        back *= 2
    first = max(0, len(times) - back)
    since = times[max(first, bisect_left(times, True, first, key=possible) - 1)]
    return _without_needless_reads(_between(steps, since, end), steps, since)


def _without_needless_reads(window: list[Step], steps: Sequence[Step], since: float) -> list[Step]:
    """Remove the reads that the violation does not need, trying large groups first and then smaller ones."""
    reads = [s for s in window if not s.change]
    size, tries = len(reads), 0
    while size and tries < THIN_TRIES_MAX:
        for at in range(0, len(reads), size):
            without, tries = set(reads[at : at + size]), tries + 1
            if _impossible(fewer := [s for s in window if s not in without], steps, since):
                window = fewer
        reads = [s for s in window if not s.change]
        size //= 2
    return window


def _describe(mismatch: Mismatch, window: Iterable[Step]) -> str:
    ops = sorted({id(step.source): step.source for step in window}.values(), key=lambda op: op.invoked)
    observed = [f"key {mismatch.step.key!r}: {mismatch.why}", *map(str, ops[-SHOWN_MAX:])]
    if len(ops) > SHOWN_MAX:
        observed.insert(1, f"({len(ops) - SHOWN_MAX} operations before these belong to it)")
    return "\n    ".join(observed)


def check(history: Iterable[Sequence[Any]], *, whole: bool = False, empty_revision: int = 0) -> str | None:
    """Return None if the history is linearizable, or else a description with a minimal window of operations.

    Set `whole` if the history holds every change ever made to the store: each revision must then be accounted for,
    except those up to `empty_revision`, which the store had before its first change.
    """
    steps = [step for number, op in enumerate(history) for step in _steps(number, Op(*op))]
    if mismatch := _narrow(steps) or (_check_revision_count(steps, empty_revision) if whole else None):
        return _describe(mismatch, [mismatch.step, *mismatch.others])
    keys: dict[Any, list[Step]] = defaultdict(list)
    for step in steps:
        keys[step.key].append(step)
    for of_key in keys.values():
        if end := Search(of_key).run():
            why = "no order explains what was seen up to the return of " + str(end.source)
            return _describe(Mismatch(end, why), _window(of_key, end))
    return None


def _check_revision_count(steps: Sequence[Step], empty_revision: int) -> Mismatch | None:
    """Return a Mismatch if there are more revisions than known changes plus changes of unknown outcome."""
    observed = [step for step in steps if step.revision and step.revision > 0]
    known = {step.revision for step in observed if step.change}
    unknown = {id(step.source) for step in steps if step.change and step.revision is None}
    last = max(observed, key=lambda step: step.revision or 0, default=None)
    if last and last.revision and (change_count := last.revision - empty_revision) > len(known) + len(unknown):
        why = f"{change_count} changes were made: {len(known)} known, {len(unknown)} of unknown outcome"
        return Mismatch(last, why + ": something was done twice")
    return None


# --- The command line ---


def read(path: Path) -> list[tuple[Any, ...]]:
    """Read a history from a file, ignoring a torn last line."""
    if path.suffix == ".msgpack":
        with path.open("rb") as file:
            return [_plain(row) for row in msgpack.Unpacker(file)]
    rows = [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines(keepends=True) if line[-1] == "\n"]
    if rows and rows[0] and rows[0][0] in ("w", "r", "x", "state", "end") and len(rows[0]) != 7:
        return list(_from_load_records(rows))
    return [_plain(row) for row in rows]


def _plain(row: list[Any]) -> tuple[Any, ...]:
    return tuple(tuple(field) if isinstance(field, list) else field for field in row)


def _from_load_records(rows: Iterable[list[Any]]) -> Iterator[tuple[Any, ...]]:
    """Convert the records of tests/support/load.py to operations. The final state counts as reads after the end."""
    keys: dict[str, tuple[str | None, int]] = {}
    end, final = 0.0, False
    for row in rows:
        match row:
            case ["w", client, key, value, start, returned, outcome, revision, expected, _]:
                keys[key], end = (None, 0), max(end, returned)
                op = "put" if expected is None else "cas"
                argument = value if expected is None else (expected, value)
                result = {"ack": revision, "compare": ("compare", revision), "unknown": None}
                if outcome != "failed":
                    known = outcome != "unknown"
                    yield client, op, key, argument, result[outcome], start, returned if known else None
            case ["r", client, key, value, start, returned, "ack", revision]:
                end = max(end, returned)
                yield client, "get", key, None, (value, revision), start, returned
            case ["x", client, "txn", both, value, _, outcome, revision, start, returned]:
                known, end = outcome != "unknown", max(end, returned)
                writes = tuple((key, value) for key in both.split())
                yield client, "txn", None, writes, revision if known else None, start, returned if known else None
            case ["x", client, op, key, value, expected, outcome, revision, start, returned]:
                argument = {"cas": (expected, value), "put": value}.get(op)
                observed = (
                    (value, revision) if op == "get" else ("compare", revision) if outcome == "compare" else revision
                )
                known, end = outcome != "unknown", max(end, returned)
                yield client, op, key, argument, observed if known else None, start, returned if known else None
            case ["state", key, value, revision]:
                keys[key] = (value, revision)
            case ["end", _]:
                final = True
    if final:
        for key, seen in keys.items():
            yield "the end", "get", key, None, seen, end + 1, end + 2


def main(paths: Sequence[str]) -> int:
    if not paths or paths[0].startswith("-"):
        print(__doc__, file=sys.stderr)
        return 2
    history: list[tuple[Any, ...]] = []
    try:
        for path in paths:
            history += read(Path(path))
        wrong = check(history)
    except (OSError, ValueError, TypeError, KeyError, Undecided) as error:
        print(f"linear: {error}", file=sys.stderr)
        return 2
    print(f"{len(history)} operations: " + (f"NOT linearizable\n{wrong}" if wrong else "linearizable"))
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""Judges `foodctl history` by what the clients saw, by the faults that were injected, and by the nodes' logs.

Each gap of over a second between acknowledgments, and each time on one disk, must have a row of about that length. No
write may have been acknowledged during a row's pause. The same holds for the writes that a full disk, the quota or an
interrupted restore refuses. A fault or a log line must confirm each cause.

This comparison also counts a writer at each node's own socket, because the history does not include the time that
clients need to reconnect. The limits on pauses apply to the remote clients.

All times are Unix seconds. The nodes and the load share one machine, and so its clocks.
"""

from __future__ import annotations

import bisect
import datetime
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby, pairwise
from typing import Any, NamedTuple

from cluster.nemesis.plan import CUTS

from food.conditions.timeline import PAUSE_MS_MIN, Cause

CLIENTS_LAG_S = 1.0  # by which the clients' gap may exceed a pause, because they have to find the primary
MEASURE_S = 0.5  # by which a row's beginning or end may be wrong
REACTION_S = 5.0  # a stop this soon after a failure is the recovery from it
EARLIER_S = 15.0  # Pacemaker may act on a failure that it has recorded this long before a round
HANDOVER_S = 5.0  # a demoted primary serves on while its successor asks the scheduler
RECONNECT_S = 2.0  # after the end of a cut's round, the primary may not have heard its peer yet
LEAD_S = {Cause.RESOURCE_FAILED: EARLIER_S, Cause.MOVED: HANDOVER_S}  # by which a log's line may precede its row

KILLS = {"kill", "kill_guardian", "kill_both", "maintenance"}
POWER_LOSSES = {"power_off", "disk_lost"}
SEVERAL_LOSSES = {"power_off_two", "all_off", "stale_first", "dies_at_return"}
MOVES = {"move", "restart", "kill_agent"}
SHUTDOWNS = {"standby", "pacemaker"}
PLANNED = {"move", "restart", "standby", "disable", "pacemaker", "node_list"}
# For each cause that names a definite event: the faults that are this event on their victim, and on any node.
PROVEN_BY: dict[str, tuple[set[str], set[str]]] = {
    Cause.REQUESTED: (set(), MOVES),
    Cause.STANDBY: (SHUTDOWNS, {"shut_down"}),
    Cause.STOPPED: (SHUTDOWNS, {"shut_down", "restart", "disable"}),
    Cause.CRASHED: (KILLS, set()),
    Cause.NODE_DOWN: (POWER_LOSSES, SEVERAL_LOSSES),
    Cause.FENCED: (set(), set()),
    Cause.MOVED: (set(), set()),
    Cause.RESOURCE_FAILED: (set(), set()),
    Cause.REMOVED: (set(), set()),
    Cause.ABANDONED: (set(), set()),
    Cause.DRILL: (set(), set()),
    Cause.DISK_FULL: ({"disk_full"}, set()),
    Cause.QUOTA: (set(), {"quota_full"}),
    Cause.RESTORE: (set(), {"restore"}),
    Cause.CERTIFICATE: (set(), set()),
}
FAILURE = re.compile(r"Setting last-failure-\S+\[(\S+)\].* -> (?P<at>\d+)")  # the value is in whole seconds
# The lines of the logs that show such an event, on the node that they name or else on their own.
LOGGED = (
    (re.compile(r"the daemon exited"), (Cause.CRASHED,)),
    (re.compile(r"food daemon: stopped$"), (Cause.STOPPED,)),
    (re.compile(r"Peer (\S+) was terminated"), (Cause.FENCED, Cause.NODE_DOWN)),
    (re.compile(r"Requesting local execution of demote operation"), (Cause.MOVED,)),
    (FAILURE, (Cause.RESOURCE_FAILED,)),
)
DROPS, READMITS, UNDOES = "continuing ALONE", "is a member again", "failed to rejoin in time"  # in food's log

Span = tuple[float, float]


class Line(NamedTuple):
    at: float
    node: str
    text: str


class Probe(NamedTuple):
    """A write that needs space, which a primary has accepted or refused."""

    began: float
    ended: float
    is_refused: bool


class Period(NamedTuple):
    """A round, with the faults whose effects it can show."""

    name: str
    span: Span
    faults: Sequence[tuple[str, str]]  # kind and victim


class Row(NamedTuple):
    """A row of `foodctl --output json history --all`."""

    fields: Mapping[str, Any]

    @property
    def pause(self) -> Span:
        began = self.fields["began_ms"] / 1000
        return began, began + (self.fields["pause_ms"] or 0) / 1000

    @property
    def is_alone(self) -> bool:
        return self.fields["alone_ms"] != 0

    def __str__(self) -> str:
        fields = self.fields
        lengths = f"pause {fields['pause_ms']} ms, alone {fields['alone_ms']} ms"
        return (
            f"[{clock(self.pause[0])} {fields['kind']} {fields['epoch']} {fields['node']}, {lengths}: {fields['text']}]"
        )


def clock(at: float) -> str:
    return datetime.datetime.fromtimestamp(at).strftime("%T.%f")[:-3]


def read_lines(node: str, text: str) -> Iterator[Line]:
    """Yield the lines of food's or Pacemaker's log that the checks need."""
    year = datetime.datetime.now().year
    for line in text.splitlines():
        if DROPS not in line and READMITS not in line and not any(pattern.search(line) for pattern, _ in LOGGED):
            continue
        if stamp := re.match(r"\d{4}-\S+", line):
            yield Line(datetime.datetime.fromisoformat(stamp[0]).timestamp(), node, line)
        elif stamp := re.match(r"\w{3} \d\d [\d:.]+", line):
            at = datetime.datetime.strptime(f"{year} {stamp[0]}", "%Y %b %d %H:%M:%S.%f").timestamp()
            if failure := FAILURE.search(line):  # a node that joins logs the old failures again
                at = min(at, int(failure["at"]) + 1)
            yield Line(at, node, line)


def overlap(first: Span, second: Span) -> float:
    return min(first[1], second[1]) - max(first[0], second[0])


class Judge:
    """Finds the mismatches. `writes` has the beginning and the end of each acknowledged write."""

    def __init__(
        self,
        rows: Iterable[Row],
        writes: Iterable[Span],
        periods: Sequence[Period],
        lines: Iterable[Line],
        probes: Iterable[Probe] = (),
    ):
        self._probes = sorted(probes)
        self._span = (periods[0].span[0], periods[-1].span[1])
        self._periods = periods
        self._rows = [row for row in rows if overlap(row.pause, self._span) >= 0]
        self._writes = sorted(writes)
        self._lines = sorted(line for line in lines if line.at >= self._span[0] - EARLIER_S)
        self.pause_count = self.alone_count = self.refusal_count = 0  # of those that needed a row

    def mismatches(self) -> list[str]:
        found = [*self._pauses_without_rows(), *self._false_pauses(), *self._times_alone(), *self._false_causes()]
        found += self._refusals_without_rows()
        return [f"{self._context(span)}: {text}" for span, text in sorted(found)]

    def _periods_around(self, span: Span) -> list[Period]:
        return [period for period in self._periods if overlap(period.span, span) > -MEASURE_S]

    def _context(self, span: Span) -> str:
        return " and ".join(period.name for period in self._periods_around(span)) or "between rounds"

    def _near(self, span: Span) -> str:
        return " ".join(str(row) for row in self._rows if overlap(row.pause, span) > -5) or "none"

    def _first_write_after(self, at: float) -> float:
        """Return when the first write that began after `at` was acknowledged."""
        later = self._writes[bisect.bisect(self._writes, (at, at)) :]
        return min((end for _, end in later), default=float("inf"))

    # --- Pauses ---

    def _pauses_without_rows(self) -> Iterator[tuple[Span, str]]:
        for gap in pairwise(sorted(end for _, end in self._writes)):
            length = gap[1] - gap[0]
            if length <= PAUSE_MS_MIN / 1000 or overlap(gap, self._span) < length:
                continue
            self.pause_count += 1
            covered = sum(max(0.0, overlap(row.pause, gap)) for row in self._rows)
            # A gap that is just over the limit may be a pause just below it, which needs no row.
            if length - covered > (CLIENTS_LAG_S if covered else PAUSE_MS_MIN / 1000 + MEASURE_S):
                text = f"no write for {length:.2f} s from {clock(gap[0])}, but rows cover {covered:.2f} s"
                yield gap, f"{text}: {self._near(gap)}"

    def _refusals_without_rows(self) -> Iterator[tuple[Span, str]]:
        for is_refused, run in groupby(self._probes, key=lambda probe: probe.is_refused):
            probes = [*run]
            span = (probes[0].ended, probes[-1].began)
            length = span[1] - span[0]
            if not is_refused or length <= PAUSE_MS_MIN / 1000 + MEASURE_S:
                continue
            self.refusal_count += 1
            covered = sum(max(0.0, overlap(row.pause, span)) for row in self._rows)
            if length - covered > 2 * MEASURE_S:
                text = f"writes were refused for {length:.2f} s from {clock(span[0])}, but rows cover {covered:.2f} s"
                yield span, f"{text}: {self._near(span)}"

    def _false_pauses(self) -> Iterator[tuple[Span, str]]:
        for row in self._rows:
            began, ended = row.pause
            acknowledged = self._first_write_after(began + MEASURE_S)
            if row.fields["cause"] in (Cause.DISK_FULL, Cause.QUOTA):  # other writes go on
                accepted = (one.ended for one in self._probes if not one.is_refused and one.began > began + MEASURE_S)
                acknowledged = min(accepted, default=float("inf"))
            if acknowledged < ended - MEASURE_S:
                yield row.pause, f"a write was acknowledged at {clock(acknowledged)}, during the pause of {row}"

    # --- Times on one disk ---

    def _logged_times_alone(self) -> list[Span]:
        """Return the time from each membership of one to the next of two that was not undone."""
        spans: list[Span] = []
        for line in self._lines:
            is_open = bool(spans) and spans[-1][1] == float("inf")
            if READMITS in line.text and is_open:
                spans[-1] = (spans[-1][0], line.at)
            elif UNDOES in line.text and spans:
                spans[-1] = (spans[-1][0], float("inf"))
            elif DROPS in line.text and not is_open and line.at >= self._span[0]:
                spans.append((line.at, float("inf")))
        return spans

    def _times_alone(self) -> Iterator[tuple[Span, str]]:
        """Match rows with logged times. A membership is committed between its line and the next acknowledgment."""
        unmatched = [row for row in self._rows if row.is_alone]
        for dropped, readmitted in self._logged_times_alone():
            first_write = self._first_write_after(dropped)
            latest = min(first_write, readmitted) + MEASURE_S
            row = next((row for row in unmatched if dropped - MEASURE_S <= row.pause[1] <= latest), None)
            span = (dropped, dropped)
            logged = f"the time on one disk from {clock(dropped)}, for {readmitted - dropped:.2f} s,"
            if row is None:
                if first_write < readmitted:
                    yield span, f"{logged} has no row: {self._near(span)}"
                continue
            self.alone_count += 1
            unmatched.remove(row)
            ended = row.pause[1] + (row.fields["alone_ms"] or float("inf")) / 1000
            if not readmitted - MEASURE_S <= ended <= self._first_write_after(readmitted) + MEASURE_S:
                yield span, f"{logged} has another length in {row}"
        for row in unmatched:
            yield row.pause, f"no node has logged the time on one disk of {row}"

    # --- Causes ---

    def _false_causes(self) -> Iterator[tuple[Span, str]]:
        for row in self._rows:
            periods = self._periods_around(row.pause)
            for subject in row.fields["subjects"] or [""] * (row.fields["kind"] == "refusal"):
                if objection := self._objection(row, subject, periods):
                    yield row.pause, f"the cause of {row} is false: {objection}"

    def _objection(self, row: Row, subject: str, periods: Sequence[Period]) -> str:
        cause = row.fields["cause"]
        faults = [fault for period in periods for fault in period.faults]
        kinds = {kind for kind, _ in faults}
        own_kinds = {kind for kind, victim in faults if victim == subject}
        if cause in PROVEN_BY:
            on_victim, on_any = PROVEN_BY[cause]
            if own_kinds & on_victim or kinds & on_any:
                return ""
            began, ended = row.pause
            if cause == Cause.STOPPED and self._is_logged(Cause.RESOURCE_FAILED, subject, (began - REACTION_S, began)):
                return f"Pacemaker has stopped food on {subject} because of a failure"
            since = began - LEAD_S.get(cause, MEASURE_S)
            spans = [(since, ended + MEASURE_S), *(period.span for period in periods)]
            if cause == Cause.CRASHED and kinds.intersection(CUTS):  # the primary cannot tell that from a hung daemon
                spans.append((ended, periods[-1].span[1] + RECONNECT_S))
            if any(self._is_logged(cause, subject, span) for span in spans):
                return ""
            return f"neither a fault nor a log shows that for {subject}"
        # The other causes are symptoms, which a busy machine can also produce by itself.
        if cause == Cause.SLOW and len(faults) == 1 and own_kinds & POWER_LOSSES and row.is_alone:
            return f"{subject} had no power"
        if cause != Cause.INTERIM_ENDED and row.fields["kind"] == "promotion" and kinds and kinds <= PLANNED:
            return "the change was planned"
        return ""

    def _is_logged(self, cause: str, subject: str, span: Span) -> bool:
        for line in (line for line in self._lines if span[0] <= line.at <= span[1]):
            for pattern, causes in LOGGED:
                found = pattern.search(line.text)
                if found and cause in causes and subject == (found[1] if pattern.groups else line.node):
                    return True
        return False

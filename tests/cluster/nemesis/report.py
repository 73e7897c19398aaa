"""The results of a soak, and their presentation as text and as a plot."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from cluster.nemesis import applications, plan
from cluster.nemesis.limits import Limit
from cluster.operations import Verdict
from lab import plot
from support.etcd_judge import EtcdVerdict
from support.history import read_history


class Clients(NamedTuple):
    writers: int
    writes_a_second: int
    contenders: int
    etcd_calls_a_second: int


FULL_LOAD, LIGHT_LOAD = Clients(8, 20, 200, 300), Clients(2, 5, 8, 250)


@dataclass
class RoundResult:
    """A finished round."""

    round: plan.Round
    at: float  # monotonic seconds, at the beginning of the first fault
    notes: list[str]
    begun: int = 0  # faults that were possible
    failovers: int = 0
    gap: tuple[float, float] = (0.0, 0.0)
    took_s: float = 0.0
    ended_at: float = 0.0  # when the last fault was undone
    takeovers: int = 0  # attempts
    has_lost_history: bool = False  # on some node
    is_seamless: bool = False  # every etcd call must get its answer
    limit_s: float | None = None  # of the write gap, if one is promised
    outages: list[str] = field(default_factory=list)  # the broken promises
    excuses: list[Limit] = field(default_factory=list)  # for a pause longer than a takeover, or for an operator's help
    injected: list[tuple[str, str]] = field(default_factory=list)  # the kind and victim of each fault
    log: list[str] = field(default_factory=list)  # what food has logged on all nodes

    @property
    def gap_s(self) -> float:
        return self.gap[1] - self.gap[0]

    @property
    def kind(self) -> str:
        if len(self.round.faults) > 1:
            return "several at once"
        return self.round.faults[0].description


@dataclass
class Report:
    seed: int
    nodes: int
    began: float
    rounds: list[RoundResult] = field(default_factory=list)
    took_s: float = 0.0
    verdict: Verdict | None = None
    observed: applications.Observations | None = None
    etcd: EtcdVerdict | None = None  # only with a deployment
    touches: Counter[str] = field(default_factory=Counter)
    keys: int = 0
    operations: int = 0
    not_linearizable: str = ""  # the reason, if the check failed
    timeline: str = ""  # what was compared with `foodctl history`
    mismatches: list[str] = field(default_factory=list)  # between that and what happened
    state: str = ""
    clients: Clients = FULL_LOAD

    @property
    def faults(self) -> int:
        return sum(done.begun for done in self.rounds)

    @property
    def outages(self) -> list[str]:
        return [f"round {done.round.number}: {outage}" for done in self.rounds for outage in done.outages]

    @property
    def failovers(self) -> int:
        return sum(done.failovers for done in self.rounds)

    @property
    def clean(self) -> bool:
        found, observed = self.verdict, self.observed
        if found is None or observed is None or not observed.clean:
            return False
        if self.mismatches or (self.etcd and not self.etcd.clean):
            return False
        return not (found.lost or found.duplicated or found.stale or self.not_linearizable or self.outages)


# --- The report as text ---


def pluralize(number: int, what: str) -> str:
    return f"{number or 'no'} {what}{'' if number == 1 else 's'}"


def excuses_text(rounds: Sequence[RoundResult]) -> list[str]:
    """Count the faults, and how often each stated limit has excused a long pause or an operator's help."""
    planned = sum(len(done.round.faults) for done in rounds)
    begun = sum(done.begun for done in rounds)
    excuses = Counter(excuse for done in rounds for excuse in done.excuses)
    return [
        f"faults {begun}, and {planned - begun} not applicable",
        *(f"excused {number} times: {excuse.text}" for excuse, number in excuses.most_common()),
    ]


def table(rounds: Sequence[RoundResult]) -> list[str]:
    """Return one row for each kind of fault, with the most failovers first."""
    kinds: dict[str, list[RoundResult]] = defaultdict(list)
    for done in rounds:
        kinds[done.kind].append(done)
    header = f"{'fault':<36}{'rounds':>7}{'failovers':>10}   {'write gap: median':>17}{'p99':>8}{'worst':>8}"
    lines = [f"{header}   {'round time: median':>18}{'worst':>8}"]
    for kind, found in sorted(kinds.items(), key=lambda entry: -sum(done.failovers for done in entry[1])):
        lines.append(row(kind, found))
    return [*lines, row("all", rounds)]


def row(name: str, rounds: Sequence[RoundResult]) -> str:
    gaps = sorted(done.gap_s for done in rounds)
    took = sorted(done.took_s for done in rounds)
    failovers = sum(done.failovers for done in rounds)
    waited = f"{quantile(gaps, 0.5):>15.1f} s{quantile(gaps, 0.99):>6.1f} s{gaps[-1]:>6.1f} s"
    return f"{name:<36}{len(rounds):>7}{failovers:>10}   {waited}   {quantile(took, 0.5):>16.1f} s{took[-1]:>6.1f} s"


def svg_plot(path: Path, report: Report) -> str:
    """Plot the acknowledged writes over time as SVG."""
    marks = [
        plot.Mark("+".join(fault.kind for fault in done.round.faults), done.at, done.gap, "; ".join(done.notes))
        for done in report.rounds
    ]
    return plot.strips(
        f"Acknowledged writes through {pluralize(report.failovers, 'failover')}",
        f"food on {report.nodes} Pacemaker nodes, {report.clients.writers} writers of {report.clients.writes_a_second} "
        f"a second each (shown) and {report.clients.contenders} other clients; seed {report.seed}",
        [write.end for write in read_history(path)[0].writes if write.outcome == "ack"],
        marks,
        ["Red: the round's first fault; shaded: the longest time that one writer waited between two acknowledgements."],
    )


def quantile(values: Sequence[float], share: float) -> float:
    """Return the `share` quantile of sorted values."""
    return values[min(len(values) - 1, int(len(values) * share))]


def applications_text(observed: applications.Observations | None) -> list[str]:
    if observed is None:
        return []
    anew = f" (restarted {observed.restarts} times after a compaction)" if observed.restarts else ""
    return [
        f"the watch received {observed.events} events{anew}; missing, repeated, out of order or torn: {observed.wrong}",
        f"the lock had {observed.terms} holders; "
        f"writes with a smaller fencing token than before: {observed.token_regressions}",
        *observed.problems,
    ]


def text(report: Report) -> str:
    verdict = report.verdict
    done = f"{pluralize(report.failovers, 'failover')} in {pluralize(len(report.rounds), 'round')}"
    lines = [
        f"food soak: {done}, {report.nodes} nodes, {report.took_s / 60:.1f} minutes, seed {report.seed}",
        "",
        *(table(report.rounds) if report.rounds else ()),
        "",
        *excuses_text(report.rounds),
        f"takeovers tried {sum(one.takeovers for one in report.rounds)}, write gaps judged "
        f"{sum(one.limit_s is not None for one in report.rounds)}, outages {len(report.outages)}",
        *report.outages,
    ]
    if verdict:
        calls = ", ".join(f"{number} {op}" for op, number in sorted(report.touches.items()))
        lines += [
            f"writes acknowledged {verdict.acknowledged}, unknown {verdict.unknown}, reads {verdict.reads}",
            f"{report.clients.contenders} clients on {report.keys} shared keys: {calls}",
            f"lost {verdict.lost}, duplicated {verdict.duplicated}, stale {verdict.stale}",
            *verdict.problems,
            *applications_text(report.observed),
            f"{report.operations} operations: "
            + (f"NOT linearizable: {report.not_linearizable}" if report.not_linearizable else "linearizable"),
        ]
    if report.timeline:
        lines += [f"{report.timeline}; mismatches {len(report.mismatches)}", *report.mismatches]
    if report.etcd:
        lines.append(str(report.etcd))
    return "\n".join([*lines, report.state, ""])

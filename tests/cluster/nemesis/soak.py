"""Runs rounds of faults on a cluster under load until there were enough failovers, then checks the history.

A failover is counted when food logs "role: candidate -> primary" on a node. A round's write gap is the longest time
between two acknowledgements to one writer, from the round's first fault to its end.

After each round, the cluster must serve again. If a single fault hits a cluster that is ready for it, the write gap
must also keep the promise of its kind, and the other nodes must serve before a fenced one boots. During a
seamless change, every etcd call must get its answer.
"""

from __future__ import annotations

import contextlib
import json
import math
import re
import shutil
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from cluster import takeovers
from cluster.deployment import ETCD_PORT, TAKEOVER_S, Deployment, draw_hindrance, is_overdue
from cluster.nemesis import applications, plan
from cluster.nemesis.faults import CLEANED_UP, POWER_CYCLED, Fault, Faults
from cluster.operations import CLONE, FOOD_LOG, PACEMAKER_LOG, Cluster, Load, Verdict, check_loads
from lab import LabError, layout, packages, plot
from support import linearizability as linear
from support.etcd_history import Call, EtcdHistory
from support.etcd_judge import EtcdVerdict, judge
from support.history import History, Write, read_history
from support.load_process import EtcdLoadProcess
from support.processor_time import ProcessorTime

READERS = 2
CALLS_A_SECOND, KEYS = 1.0, 32  # of the contenders
READY_S = 40.0  # until a healthy cluster must be ready for the next fault
BEFORE_S = 0.2  # gaps begin here at the earliest
ROUNDS_MAX = 3  # per failover: with more, the faults do not have the intended effect
ROUNDS_SPARE = 20
APPLICATIONS_END_S = 120.0
SERVES_WITHIN_S = 0.3  # the load writes its history every 100 ms
PORTS_SERVED_WITHIN_S = 0.5  # an older answer may be from a gateway that has been stopped since
COROSYNC_LOG = "/var/log/corosync/corosync.log"
HISTORY_LOST = "catch-up: installed a snapshot"  # in food's log
_PROMOTED = re.compile(r"role: candidate -> primary in epoch (\d+)")


class Clients(NamedTuple):
    writers: int
    writes_a_second: int
    contenders: int
    etcd_calls_a_second: int


FULL_LOAD, LIGHT_LOAD = Clients(8, 20, 200, 300), Clients(2, 5, 8, 250)


class Tail:
    """Reads the lines added to a file since the last call. An incomplete line is left for the next call."""

    def __init__(self, path: Path, end: bool = False):
        self.path = path
        self._at = path.stat().st_size if end and path.exists() else 0

    def lines(self) -> list[str]:
        if not self.path.exists():
            return []
        with self.path.open("rb") as file:
            file.seek(self._at)
            whole, newline, _ = file.read().rpartition(b"\n")
        self._at += len(whole) + len(newline)
        return whole.decode(errors="replace").splitlines()


class Gaps:
    """Measures, while the load runs, the longest time between two acknowledgements to one writer."""

    def __init__(self, lines: Callable[[], list[str]]):
        self._lines = lines
        self._last: dict[str, float] = {}
        self._begin = 0.0
        self._longest = (0.0, 0.0)

    def begin(self, at: float) -> None:
        self._read()
        self._begin = at - BEFORE_S
        self._longest = (self._begin, self._begin)

    def end(self, at: float) -> tuple[float, float]:
        """Return (start, end) of the longest gap since `begin`. A writer that still waits has a gap until `at`."""
        self._read()
        for last in self._last.values():
            self._gap(last, at)
        return self._longest

    def acknowledged(self) -> float:
        """Return the time of the last acknowledgement."""
        self._read()
        return max(self._last.values(), default=0.0)

    def _read(self) -> None:
        for line in self._lines():
            if line.startswith('["w"'):
                write = Write(*json.loads(line)[1:])
                if write.outcome == "ack":
                    self._gap(self._last.get(write.writer, self._begin), write.end)
                    self._last[write.writer] = write.end

    def _gap(self, since: float, until: float) -> None:
        found = max(since, self._begin), until
        self._longest = max(self._longest, found, key=lambda gap: gap[1] - gap[0])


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
    takeovers: int = 0  # attempts
    has_lost_history: bool = False  # on some node
    is_seamless: bool = False  # every etcd call must get its answer
    limit_s: float | None = None  # of the write gap, if one is promised
    outages: list[str] = field(default_factory=list)  # the broken promises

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
        if self.etcd and not self.etcd.clean:
            return False
        return not (found.lost or found.duplicated or found.stale or self.not_linearizable or self.outages)


class Soak:
    """One run on a healthy cluster. Without a `deployment`, it has no etcd load, and no write gap is judged."""

    def __init__(
        self,
        cluster: Cluster,
        seed: int,
        kinds: Sequence[str] = (),
        deployment: Deployment | None = None,
        clients: Clients = FULL_LOAD,
    ):
        self.cluster, self.deployment = cluster, deployment
        self.faults = Faults(cluster)
        small_disk, nodes = bool(cluster.lab.settings.disk_mib), len(cluster.lab.nodes)
        has_witness = deployment is not None and deployment.setup.has_witness
        self.kinds = tuple(kind for kind in kinds or plan.KINDS if plan.possible(kind, small_disk, nodes, has_witness))
        self.report = Report(seed, nodes, time.monotonic(), clients=clients)
        self.history: Path | None = None
        self.etcd_load: EtcdLoadProcess | None = None
        self.stop = False  # if set, the present round is the last
        self._logs = [Tail(cluster.lab.path(node, FOOD_LOG), end=True) for node in cluster.hosts]

    def run(
        self, failovers: int = 0, first: int = 0, rounds: int = 0, faults: int = 0, until: float = math.inf
    ) -> Report:
        """Run random rounds until each count is reached, or until a monotonic time.

        With `rounds`, each must recover without an operator.
        LabError: the cluster does not recover, or the faults cause no failovers.
        """
        report = self.report

        def planned() -> Iterator[plan.Round]:
            while len(report.rounds) < rounds or report.failovers < failovers or report.faults < faults:
                if self.stop or (report.rounds and time.monotonic() > until):
                    return
                if failovers and len(report.rounds) >= ROUNDS_MAX * failovers + ROUNDS_SPARE:
                    raise LabError(f"{len(report.rounds)} rounds caused only {report.failovers} failovers")
                yield plan.plan(report.seed, first + len(report.rounds), self.kinds)

        self.faults.operator_helps = not rounds
        return self.play(planned())

    def play(self, rounds: Iterable[plan.Round]) -> Report:
        """Run these rounds under load, and check the results."""
        writers, rate, contenders, _ = self.report.clients
        load_options = ["--contenders", str(contenders), "--contender-rate", str(CALLS_A_SECOND), "--keys", str(KEYS)]
        load_options += ["--shared"]  # the applications write, too
        if "kill_agent" in self.kinds:  # so that the agent is also killed while it is notified
            self.cluster.operator("crm_resource", "--resource", CLONE, "--meta", "-p", "notify", "-v", "true")
            self.cluster.settle()
        running: Load
        with (
            self._unthrottled(),
            self.cluster.load(*load_options, writers=writers, readers=READERS, rate=rate) as running,
            self._etcd_load(),  # its first compaction must not overtake the applications' watch
            self._applications() as observed,
        ):
            self.history = running.path
            gaps = Gaps(Tail(running.path).lines)
            number = 0
            for wanted in rounds:
                self._round(wanted, gaps)
                number = wanted.number + 1
            self._power_cycle_all(number, gaps)
            self.log("stopping the load and verifying every acknowledged write")
        self.check_results(running, observed)
        self.report.took_s = time.monotonic() - self.report.began
        return self.report

    @contextlib.contextmanager
    def _unthrottled(self) -> Iterator[None]:
        """Let Pacemaker run many actions at once. By default it runs only one on a machine as busy as this."""
        self.cluster.set_property("load-threshold", "3000%")
        try:
            yield
        finally:
            with contextlib.suppress(LabError, IndexError):  # all nodes may be off
                self.cluster.set_property("load-threshold", None)

    @contextlib.contextmanager
    def _etcd_load(self) -> Iterator[None]:
        """Call every node's etcd port during the body, and judge the history afterward."""
        if self.deployment is None:
            yield
            return
        lab, report = self.cluster.lab, self.report
        name = f"{applications.ETCD_LOAD}{time.time():.0f}"  # the lab may have the keys of earlier runs
        path = self.cluster.directory / f"{name}.pickle"
        endpoints = [f"{lab.address(node)}:{ETCD_PORT}" for node in self.cluster.hosts]
        options = "--rate", report.clients.etcd_calls_a_second, "--seed", report.seed
        options += "--certificates", lab.path(lab.nodes[0], "/etc")
        with EtcdLoadProcess(path, endpoints, *options, start=lab.popen_client) as self.etcd_load:
            self.etcd_load.wait_for_progress()
            yield
            history = self.etcd_load.end()
        self._check_etcd(history)

    @contextlib.contextmanager
    def _applications(self) -> Iterator[Path]:
        """Run the watch and lock applications. Yield the file in which they record what they observe."""
        cluster = self.cluster
        path = cluster.directory / "applications.jsonl"
        endpoints = ",".join(f"{cluster.lab.address(node)}:{cluster.client_port}" for node in cluster.hosts)
        argv = [packages.PYTHON, str(applications.__file__), endpoints, str(path)]
        with path.with_suffix(".log").open("w") as log:
            env = cluster.client_env(cluster.directory)
            process = cluster.lab.popen(layout.CLIENT, argv, env=env, stdout=log, stderr=log)
            try:
                yield path
                process.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):  # then it is killed, which is an error
                    process.wait(APPLICATIONS_END_S)
            finally:
                process.kill()
                process.wait()
        if process.returncode:
            text = path.with_suffix(".log").read_text()[-500:]
            raise LabError(f"the applications exited with code {process.returncode}: {text}")

    def log(self, text: str) -> None:
        print(f"{time.strftime('%T')} {time.monotonic() - self.report.began:7.1f} s  {text}")

    # --- Rounds ---

    def _round(self, wanted: plan.Round, gaps: Gaps) -> None:
        kind, earlier = plan.KINDS[wanted.faults[0].kind], self.report.rounds
        is_healthy = not earlier or not earlier[-1].round.hasty
        if kind.seamless and is_healthy and self.cluster.failures():
            # Pacemaker may take an old failure for a new one after a demote, and restart food, which closes its port.
            self.cluster.operator("sh", "-c", "crm_resource --wait && crm_resource --cleanup && crm_resource --wait")
        done = RoundResult(wanted, time.monotonic(), [])
        self.faults.notes = done.notes
        if kind.alone:
            self.faults.recover()
            is_healthy = True
        is_ready = len(wanted.faults) == 1 and is_healthy and self._wait_ready(done)
        try:
            if is_ready and kind.promise is not plan.REPAIR:
                self._play_single_fault(done, gaps)
            else:
                self._play_faults(done, gaps)
        except LabError as error:
            done.outages.append(first_line(error))
            self.log("\n".join(self.cluster.lab.diagnostics()))
            self.cluster.lab.kill(*self.cluster.lab.nodes)  # so that the run can still look for lost writes
            self.faults.recover()
        finally:
            self._record(done)

    def _record(self, done: RoundResult) -> None:
        lines = [line for log in self._logs for line in log.lines()]
        done.took_s = time.monotonic() - done.at
        done.failovers = sum(bool(_PROMOTED.search(line)) for line in lines)
        done.takeovers = sum(takeovers.BEGINS in line for line in lines)
        done.has_lost_history = any(HISTORY_LOST in line for line in lines)
        self.report.rounds.append(done)
        limit = f" (limit {done.limit_s:.0f} s)" if done.limit_s else ""
        self.log(
            f"round {done.round.number}: {'; '.join(done.notes)}. {pluralize(done.failovers, 'failover')} "
            f"({self.report.failovers} so far), write gap {done.gap_s:.1f} s{limit}, "
            f"{'serves' if done.round.hasty else 'healthy'} after {done.took_s:.1f} s"
        )
        for outage in done.outages:
            self.log(f"OUTAGE: {outage}")

    def _wait_ready(self, done: RoundResult) -> bool:
        """Wait until the healthy cluster promises to survive a fault, and return whether it does."""
        if self.deployment is None:
            return False
        try:
            self.cluster.wait(self.deployment.is_ready, "readiness for a fault", READY_S)
        except LabError:
            done.outages.append(f"not ready for a fault: {self.deployment.unready_reason}")
            return False
        return True

    def _play_single_fault(self, done: RoundResult, gaps: Gaps) -> None:
        """Play a round whose fault the cluster must survive unaided, and judge its write gap."""
        assert self.deployment
        (fault,) = done.round.faults
        kind, hindrance, machine = plan.KINDS[fault.kind], None, ProcessorTime()
        if done.round.hindered:
            hindrance = draw_hindrance(fault.rng(), is_fenced=kind.fences)
            done.notes.append(str(hindrance))
        done.is_seamless = kind.seamless and hindrance is None
        is_takeover = kind.promise is plan.TAKEOVER and self.deployment.promises_takeover()
        done.limit_s = TAKEOVER_S if is_takeover else fault.hold_s + self.deployment.failover_limit_s(hindrance)

        def wait_for_write() -> None:
            since = time.monotonic() + SERVES_WITHIN_S
            try:
                self.cluster.wait(lambda: gaps.acknowledged() > since, "a write", done.limit_s)
            except LabError:
                done.outages.append(f"no node serves; powered on: {self.cluster.on()}")

        self.faults.before_boot = wait_for_write
        try:
            with self.deployment.hindered(hindrance):
                self._play_faults(done, gaps, wait_for_write if is_takeover and done.round.lasting else None)
        finally:
            self.faults.before_boot = lambda: None
        if is_overdue(done.gap_s, done.limit_s, machine):
            done.outages.append(f"writes paused for {done.gap_s:.1f} s instead of {done.limit_s:.0f} s ({machine})")

    def _play_faults(self, done: RoundResult, gaps: Gaps, meanwhile: Callable[[], None] | None = None) -> None:
        done.at = time.monotonic()
        gaps.begin(done.at)
        try:
            self._inject_faults(done, meanwhile)
            self._wait_recovered(done.round.hasty, gaps)
        finally:
            done.gap = gaps.end(time.monotonic())

    def _inject_faults(self, done: RoundResult, meanwhile: Callable[[], None] | None) -> None:
        """Inject each fault at its time, and end them in order. Those that wait for Pacemaker end last."""
        pending: list[tuple[bool, float, Fault]] = []
        for fault in done.round.faults:
            time.sleep(max(0.0, done.at + fault.after_s - time.monotonic()))
            try:
                begun = self.faults.begin(fault)
            except LabError as error:
                if plan.KINDS[fault.kind].alone:  # no other fault explains why one of its steps has failed
                    raise
                done.notes.append(f"not injected: {first_line(error)}")
                continue
            done.begun += 1
            pending.append((plan.KINDS[fault.kind].waits, time.monotonic() + fault.hold_s, begun))
        if meanwhile:
            meanwhile()
        for _, until, begun in sorted(pending, key=lambda entry: entry[:2]):
            time.sleep(max(0.0, until - time.monotonic()))
            try:
                next(begun, None)
            except LabError as error:
                done.notes.append(f"not undone: {first_line(error)}")

    def _wait_recovered(self, hasty: bool, gaps: Gaps) -> None:
        """Wait for a successful write after the faults and, unless `hasty`, for a healthy cluster and etcd ports."""
        ended = time.monotonic()

        def is_healthy() -> bool:
            since = time.monotonic() - PORTS_SERVED_WITHIN_S
            return self.cluster.healthy() and (not self.etcd_load or self.etcd_load.is_served(max(ended, since)))

        def serves() -> bool:
            return gaps.acknowledged() > ended + SERVES_WITHIN_S and (hasty or is_healthy())

        self.faults.recover(serves, "the cluster to serve again" if hasty else "the cluster to be healthy")

    def _power_cycle_all(self, number: int, gaps: Gaps) -> None:
        """Power-cycle all nodes, so that the final check sees what is on the disks."""
        self.faults.recover()
        fault = plan.Fault("all_off", plan.PRIMARY, 0.0, 0.0, 0)
        self._round(plan.Round(number, (fault,), False), gaps)

    # --- Checking the results ---

    def check_results(self, running: Load, observed: Path) -> None:
        report = self.report
        report.verdict = check_loads(running)
        found = read_history(running.path)[0]
        report.observed = applications.check_records(map(json.loads, observed.read_text().splitlines()), changed(found))
        touches = found.touches
        report.touches = Counter(touch.op for touch in touches)
        report.keys = len({key for touch in touches for key in touch.key.split()})
        history = linear.read(running.path)
        report.operations = len(history)
        try:
            report.not_linearizable = linear.check(history) or ""
        except linear.Undecided as error:
            report.not_linearizable = f"not decided: {error}"
        self.faults.recover()
        report.state = self.cluster.assert_converged()

    def _check_etcd(self, history: EtcdHistory) -> None:
        rounds = self.report.rounds
        self.report.etcd = judge(history, [(one.at, one.at + one.took_s) for one in rounds if one.has_lost_history])
        unanswered = [call for call in history.calls if not call.is_answered and not call.has_short_deadline]
        for done in rounds:
            failed = [call for call in unanswered if done.at < call.start and call.end < done.at + done.took_s]
            if done.is_seamless and failed:
                done.outages.append(f"{done.kind}: {failures_text(failed, done.at)}")

    def save_artifacts(self, directory: Path) -> None:
        """Copy the history and every node's logs to `directory` for an investigation."""
        directory.mkdir(parents=True, exist_ok=True)
        if self.history:
            shutil.copy(self.history, directory / "history.jsonl")
        for node in self.cluster.lab.nodes:
            for log in (FOOD_LOG, PACEMAKER_LOG, COROSYNC_LOG):
                path = self.cluster.lab.path(node, log)
                if path.exists():
                    shutil.copy(path, directory / f"{node}-{path.name}")


def changed(history: History) -> Iterator[tuple[int, applications.Changes]]:
    """Yield (revision, changes) for each acknowledged change of the load."""
    for write in history.writes:
        if write.outcome == "ack":
            yield write.revision, {write.key: write.value}
    for touch in history.touches:
        if touch.outcome == "ack" and touch.changes:
            yield touch.revision, dict.fromkeys(touch.key.split(), touch.value)


def failures_text(calls: Sequence[Call], since: float) -> str:
    errors = Counter(f"{call.endpoint}: {call.outcome.text[:80]}" for call in calls)
    period = f"{calls[0].end - since:.1f} to {calls[-1].end - since:.1f} s"
    return f"{pluralize(len(calls), 'etcd call')} failed after {period}: {errors.most_common(3)}"


def first_line(error: LabError) -> str:
    return str(error).splitlines()[0][:160]


def pluralize(number: int, what: str) -> str:
    return f"{number or 'no'} {what}{'' if number == 1 else 's'}"


# --- The report as text ---


def interventions_text(rounds: Sequence[RoundResult]) -> str:
    """Summarize the faults and the interventions that an operator had to make."""
    planned, begun = sum(len(done.round.faults) for done in rounds), sum(done.begun for done in rounds)
    notes = Counter(note for done in rounds for note in done.notes)
    power_cycled = sum(number for note, number in notes.items() if note.endswith(POWER_CYCLED))
    return (
        f"faults {begun}, and {planned - begun} not applicable; operator interventions: "
        f"{pluralize(notes[CLEANED_UP], 'cleanup')}, {pluralize(power_cycled, 'node')} power-cycled"
    )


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
        interventions_text(report.rounds),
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
    if report.etcd:
        lines.append(str(report.etcd))
    return "\n".join([*lines, report.state, ""])

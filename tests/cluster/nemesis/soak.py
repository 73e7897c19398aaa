"""Runs rounds of faults on a cluster under load until there were enough failovers, then checks the history.

A failover is counted when food logs "role: candidate -> primary" on a node. A round's write gap is the longest time
between two acknowledgements to one writer, from the round's first fault to its end.

After each round, the cluster must serve again, and the address must be on the node that serves. If a single fault hits
a cluster that is ready for it, writes must resume within a takeover, and the other nodes must serve before a fenced one
boots. During a seamless change, every etcd call must get its answer. limits.py has every exception.
At the end, timeline.py compares `foodctl history` with what happened.
"""

from __future__ import annotations

import contextlib
import json
import math
import re
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import pairwise, product
from pathlib import Path

from cluster import recipes, takeovers
from cluster.deployment import ETCD_PORT, TAKEOVER_S, Deployment, Hindrance, draw_hindrance
from cluster.nemesis import applications, neighbors, plan, service, timeline
from cluster.nemesis.faults import Fault, Faults, named
from cluster.nemesis.limits import Limit
from cluster.nemesis.local_writers import local_writers
from cluster.nemesis.report import FULL_LOAD, Clients, Report, RoundResult, pluralize
from cluster.nemesis.service import Outage, Stopwatch
from cluster.operations import CLONE, FOOD_LOG, PACEMAKER_LOG, Cluster, Load, check_loads
from lab import LabError, layout, packages
from support import linearizability as linear
from support.etcd_history import Call, EtcdHistory
from support.etcd_judge import judge
from support.history import History, Write, read_history
from support.load_process import EtcdLoadProcess
from support.processor_time import ProcessorTime, is_overdue

READERS = 2
CALLS_A_SECOND, KEYS = 1.0, 32  # of the contenders
READY_S = 40.0  # until a healthy cluster must be ready for the next fault
STUCK_S = 20.0  # for which no node may serve after the faults, while Pacemaker has nothing left to do
SAMPLE_EVERY_S = 1.0  # of the status, in a round with a slow disk or a bad link
BEFORE_S = 0.2  # gaps begin here at the earliest
ROUNDS_MAX = 3  # per failover: with more, the faults do not have the intended effect
ROUNDS_SPARE = 20
APPLICATIONS_END_S = 120.0
SERVES_WITHIN_S = 0.3  # the load writes its history every 100 ms
PORTS_SERVED_WITHIN_S = 0.5  # an older answer may be from a gateway that has been stopped since
COROSYNC_LOG = "/var/log/corosync/corosync.log"
HISTORY_LOST = "catch-up: installed a snapshot"  # in food's log
_PROMOTED = re.compile(r"role: candidate -> primary in epoch (\d+)")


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


class Soak:
    """One run on a healthy cluster. Without a `deployment`, it has no etcd load, and no write gap is judged.

    `options` add kinds of faults, for which the cluster must be prepared: plan.NEIGHBORS and plan.LIMPING.
    """

    def __init__(
        self,
        cluster: Cluster,
        seed: int,
        kinds: Sequence[str] = (),
        deployment: Deployment | None = None,
        clients: Clients = FULL_LOAD,
        options: Collection[str] = (),
    ):
        self.cluster, self.deployment = cluster, deployment
        self.faults = Faults(cluster)
        small_disk, nodes = bool(cluster.lab.settings.disk_mib), len(cluster.lab.nodes)
        has_witness = deployment is not None and deployment.setup.has_witness
        wanted = kinds or plan.KINDS
        self.kinds = tuple(kind for kind in wanted if plan.possible(kind, small_disk, nodes, has_witness, options))
        self.report = Report(seed, nodes, time.monotonic(), clients=clients)
        self.history: Path | None = None
        self.etcd_load: EtcdLoadProcess | None = None
        self.stop = False  # if set, the present round is the last
        self.keep_going = False  # after a broken promise, if the cluster has recovered
        self._samples: list[service.Sample] = []  # of this round
        self._other_writes: list[timeline.Span] = []  # acknowledged to others than food's load, in monotonic time
        self._probes: list[timeline.Probe] = []  # in monotonic time
        self._rows: dict[tuple[int, int], timeline.Row] = {}  # of `foodctl history`, which keeps only the last ones
        self._logs = [Tail(cluster.lab.path(node, FOOD_LOG), end=True) for node in cluster.hosts]

    def run(
        self, failovers: int = 0, first: int = 0, rounds: int = 0, faults: int = 0, until: float = math.inf
    ) -> Report:
        """Run random rounds until each count is reached, or until a monotonic time.

        With `rounds`, each must recover without an operator.
        Outage: the cluster does not recover. LabError: the faults cause no failovers.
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
            local_writers(self.cluster.lab, self.cluster.hosts, self._other_writes, self._probes),
        ):
            self.history = running.path
            gaps = Gaps(Tail(running.path).lines)
            number = 0
            for wanted in rounds:
                self._round(wanted, gaps)
                number = wanted.number + 1
                if not wanted.hasty:
                    self._read_timeline()
                if self.report.outages and not self.keep_going:
                    break
            self._power_cycle_all(number, gaps)
            self.log("stopping the load and verifying every acknowledged write")
        self.check_results(running, observed)
        self.report.took_s = time.monotonic() - self.report.began
        return self.report

    @contextlib.contextmanager
    def _unthrottled(self) -> Iterator[None]:
        """Let Pacemaker run many actions at once. By default it runs only one on a machine as busy as this.

        That is Limit.BUSY_MACHINE: all nodes and the load share this machine's processors.
        """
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
        done = RoundResult(wanted, time.monotonic(), [])
        self.faults.notes = done.notes
        self.faults.injected = done.injected
        self.faults.excuses = done.excuses
        self.faults.failed_commands = []
        self.faults.limp = None
        self._samples = []
        try:
            if self._prepare(done):
                self._play_single_fault(done, gaps)
            else:
                self._play_faults(done, gaps)
                if done.gap_s > TAKEOVER_S:
                    done.excuses.append(Limit.SEVERAL_FAULTS)
        except (LabError, Outage) as error:
            done.outages.append(str(error) if isinstance(error, Outage) else first_line(error))
            self.log("\n".join(self._diagnosis()))
            raise Outage(f"round {wanted.number}: {done.outages[-1]}") from error
        finally:
            self._record(done)

    def _prepare(self, done: RoundResult) -> bool:
        """Wait for what the round needs, and return whether it is a single fault on a cluster that is ready."""
        kind = plan.KINDS[done.round.faults[0].kind]
        earlier = self.report.rounds
        if len(done.round.faults) > 1:
            return False
        is_limping = kind.option == plan.LIMPING  # such a round is long, so it should not go unjudged
        if kind.alone or is_limping:
            self.faults.recover()
        elif earlier and earlier[-1].round.hasty:
            return False
        if kind.excuse is Limit.SEVERAL_FAULTS and not is_limping:  # it turns off a majority
            return False
        if kind.seamless and self.cluster.failures():
            done.excuses.append(Limit.OLD_FAILURE)
            self.cluster.operator("sh", "-c", "crm_resource --wait && crm_resource --cleanup && crm_resource --wait")
        return self._wait_ready(done)

    def _diagnosis(self) -> Iterator[str]:
        """Yield what Pacemaker and food say about a cluster that does not recover."""
        for node in self.cluster.on():
            yield f"--- foodctl check on {node}: {self.cluster.foodctl('--timeout=3', 'check', node=node).out.strip()}"
        for node in self.cluster.on()[:1]:
            yield self.cluster.lab.run(node, ["crm_mon", "-1Arf"], check=False).stdout

    def _read_logs(self, done: RoundResult) -> None:
        done.log += [line for log in self._logs for line in log.lines()]

    def _record(self, done: RoundResult) -> None:
        self._read_logs(done)
        done.notes += self.faults.failed_commands
        done.took_s = time.monotonic() - done.at
        done.failovers = sum(bool(_PROMOTED.search(line)) for line in done.log)
        done.takeovers = sum(takeovers.BEGINS in line for line in done.log)
        done.has_lost_history = any(HISTORY_LOST in line for line in done.log)
        self.report.rounds.append(done)
        limit = f" (limit {done.limit_s:.0f} s)" if done.limit_s else ""
        self.log(
            f"round {done.round.number}: {'; '.join(done.notes)}. {pluralize(done.failovers, 'failover')} "
            f"({self.report.failovers} so far), write gap {done.gap_s:.1f} s{limit}, took {done.took_s:.1f} s"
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
        """Play a round whose fault the cluster must survive unaided, and judge the service."""
        assert self.deployment
        (fault,) = done.round.faults
        kind = plan.KINDS[fault.kind]
        hindrance = None
        if done.round.hindered:
            hindrance = draw_hindrance(fault.rng(), is_fenced=kind.fences)
            done.notes.append(str(hindrance))
        # If the role follows the anchor, it cannot leave a node that stays online, and may return before food is ready.
        is_pinned = kind.unseats and fault.victim == plan.PRIMARY and neighbors.is_colocated(self.cluster)
        excuse = kind.excuse if self.deployment.setup.has_takeover else Limit.NO_TAKEOVER
        first_limit_s = self._limit_s(fault, excuse, hindrance)  # until a fenced node boots
        if is_pinned:
            excuse = excuse or Limit.PACEMAKER_DECIDES
        done.limit_s = self._limit_s(fault, excuse, hindrance)
        done.is_seamless = kind.seamless and hindrance is None and not is_pinned
        self._read_logs(done)
        earlier_lines = len(done.log)
        machine = ProcessorTime()
        old_fail_counts, mark = self.cluster.fail_counts(), self.cluster.mark()

        def before_boot() -> None:
            self._wait_for_write(done, gaps)
            if kind.fences and first_limit_s != done.limit_s:
                since, until = gaps.end(time.monotonic())
                self._judge_pause(done, "before the boot, writes paused", until - since, first_limit_s, machine)

        def outlast() -> None:
            self._wait_for_write(done, gaps)
            if fault.kind in plan.CUTS:
                self._wait_for_address(self.deployment.failover_limit_s(hindrance))

        self.faults.before_boot = before_boot
        try:
            with self.deployment.hindered(hindrance):
                self._play_faults(done, gaps, outlast if done.round.lasting and not excuse else None)
        finally:
            self.faults.before_boot = lambda: None
        if not excuse and fault.kind in plan.CUTS and self._was_restarted_for_old_failure(old_fail_counts, mark):
            excuse = Limit.OLD_FAILURE
            done.limit_s = self._limit_s(fault, excuse, hindrance)
        self._judge_pause(done, "writes paused", done.gap_s, done.limit_s, machine)
        if excuse and done.gap_s > TAKEOVER_S:
            done.excuses.append(excuse)
        if done.is_seamless:
            done.outages += self.faults.failed_commands
        if Limit.FAILED_START in done.excuses and not kind.small_disk:
            done.outages.append("a start has failed, although nothing was wrong with the disk")
        if self.faults.limp:
            self._read_logs(done)
            self._judge_limp(done, self.faults.limp, done.log[earlier_lines:], machine)

    def _was_restarted_for_old_failure(self, old_fail_counts: dict[str, int], mark: dict[str, int]) -> bool:
        """Return whether Pacemaker has demoted and then stopped a node with an old failure, and none is new."""
        if self.cluster.fail_counts() != old_fail_counts:
            return False
        actions = self.cluster.actions(mark, "demote", "stop")
        return any(
            ("demote", "stop") in pairwise(action.name for action in actions if action.node == node)
            for node in old_fail_counts
        )

    def _limit_s(self, fault: plan.Fault, excuse: Limit | None, hindrance: Hindrance | None) -> float:
        """Return how long writes may pause after a single fault."""
        assert self.deployment
        if excuse is None:
            return TAKEOVER_S  # Limit.BRIEF_PAUSE
        if excuse is Limit.SEVERAL_FAULTS:  # all disks stall, and Pacemaker has no part in that
            return fault.hold_s + TAKEOVER_S
        return fault.hold_s + self.deployment.failover_limit_s(hindrance)

    def _judge_pause(self, done: RoundResult, what: str, took_s: float, limit_s: float, machine: ProcessorTime) -> None:
        if is_overdue(took_s, limit_s, machine):
            done.outages.append(f"{what} for {took_s:.1f} s instead of {limit_s:.0f} s ({machine})")
        elif took_s > limit_s:
            done.excuses.append(Limit.BUSY_MACHINE)

    def _judge_limp(self, done: RoundResult, limp: service.Limp, log: Sequence[str], machine: ProcessorTime) -> None:
        """Judge how food has treated a node with a slow disk or a bad link."""
        has_role_moved = any(_PROMOTED.search(line) for line in log)
        done.outages += service.judge_log(limp, log, done.ended_at - done.at, has_role_moved)
        what = "beside a peer that kept up, writes were on one disk"
        alone_s = service.longest_on_one_disk_s(self._samples, on_probation=False)
        self._judge_pause(done, what, alone_s, service.REJOIN_S, machine)
        probation_s = service.longest_on_one_disk_s(self._samples, on_probation=True)
        if probation_s > service.PROBATION_S_MAX + service.REJOIN_S:
            done.outages.append(f"a peer that kept up was on probation for {probation_s:.0f} s")

    def _wait_for_write(self, done: RoundResult, gaps: Gaps) -> None:
        assert done.limit_s
        since = time.monotonic() + SERVES_WITHIN_S
        try:
            self.cluster.wait(lambda: gaps.acknowledged() > since, "a write", done.limit_s)
        except LabError:
            done.outages.append(f"no node serves; powered on: {self.cluster.on()}")

    def _wait_for_address(self, limit_s: float) -> None:
        """Wait until the node that serves has the address, and no other node has."""
        serving: str | None = None
        holders: list[str] = []

        def is_there() -> bool:
            nonlocal serving, holders
            with contextlib.suppress(LabError):  # a node may be fenced at any moment
                holders = recipes.vip_holders(self.cluster)
                serving = service.serving_node(self.cluster)
            return holders == [serving]

        try:
            self.cluster.wait(is_there, "the address", limit_s)
        except LabError:
            raise Outage(f"{serving} serves, but after {limit_s:.0f} s the address is on {holders}") from None

    def _play_faults(self, done: RoundResult, gaps: Gaps, meanwhile: Callable[[], None] | None = None) -> None:
        done.at = time.monotonic()
        gaps.begin(done.at)
        try:
            self._inject_faults(done, meanwhile)
            self._wait_recovered(done, gaps)
        finally:
            done.gap = gaps.end(time.monotonic())

    def _inject_faults(self, done: RoundResult, meanwhile: Callable[[], None] | None) -> None:
        """Inject each fault at its time, and end them in order. Those that wait for Pacemaker end last."""
        # A step may be impossible because of another fault, but for no other reason.
        must_succeed = done.limit_s is not None or plan.KINDS[done.round.faults[0].kind].alone
        pending: list[tuple[bool, float, Fault]] = []
        for fault in done.round.faults:
            time.sleep(max(0.0, done.at + fault.after_s - time.monotonic()))
            try:
                begun = self.faults.begin(fault)
            except LabError as error:
                if must_succeed:
                    raise
                done.notes.append(f"not injected: {first_line(error)}")
                continue
            done.begun += 1
            pending.append((plan.KINDS[fault.kind].waits, time.monotonic() + fault.hold_s, begun))
        if meanwhile:
            meanwhile()
        for _, until, begun in sorted(pending, key=lambda entry: entry[:2]):
            while time.monotonic() < until:
                self._sample_limp(done, has_ended=False)
                time.sleep(max(0.0, min(until - time.monotonic(), SAMPLE_EVERY_S)))
            try:
                next(begun, None)
            except LabError as error:
                if must_succeed:
                    raise
                done.notes.append(f"not undone: {first_line(error)}")
        done.ended_at = time.monotonic()

    def _sample_limp(self, done: RoundResult, has_ended: bool) -> None:
        """Record whether the primary is alone, if the round's only fault is a slow disk or a bad link."""
        limp = self.faults.limp
        if limp is None or done.limit_s is None:
            return
        if off := set(self.cluster.hosts) - set(self.cluster.on()):
            raise Outage(f"needless fencing of {', '.join(sorted(off))}")
        if not (limp.keeps_up or has_ended):
            return
        if not self._samples or time.monotonic() - self._samples[-1].at >= SAMPLE_EVERY_S:
            self._samples.append(service.sample(self.cluster))

    def _wait_recovered(self, done: RoundResult, gaps: Gaps) -> None:
        """Wait for a write after the faults. Unless the round is hasty, also wait until the cluster is healthy."""
        ended = time.monotonic()
        stuck = Stopwatch()

        def is_healthy() -> bool:
            since = time.monotonic() - PORTS_SERVED_WITHIN_S
            return self.faults.is_healthy() and (not self.etcd_load or self.etcd_load.is_served(max(ended, since)))

        def serves() -> bool:
            self._sample_limp(done, has_ended=True)
            acknowledged = gaps.acknowledged()
            now = time.monotonic()
            stuck.poll(now, now - acknowledged > TAKEOVER_S and self._is_pacemaker_done())
            if stuck.seconds > STUCK_S:
                raise Outage(
                    f"no node has served for {now - acknowledged:.0f} s, although the faults have ended, "
                    f"all nodes are online, and Pacemaker has been idle for {stuck.seconds:.0f} s"
                )
            return acknowledged > ended + SERVES_WITHIN_S and (done.round.hasty or is_healthy())

        self.faults.recover(serves, "the cluster to serve again" if done.round.hasty else "the cluster to be healthy")
        if self.deployment and not done.round.hasty:
            self._wait_for_address(READY_S)

    def _is_pacemaker_done(self) -> bool:
        """Return whether Pacemaker is idle, and waits for no operator (Limit.STUCK_NODE, Limit.FAILED_START)."""
        online = named(self.cluster.lab.crm_mon(), online="true", pending="false")
        return len(online) == len(self.cluster.hosts) and self.cluster.idle() and not self.faults.failed_starts()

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
        records = [*map(json.loads, observed.read_text().splitlines())]
        report.observed = applications.check_records(records, changed(found))
        self._other_writes += [(row[1], row[2]) for row in records if row[0] == "acknowledged"]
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
        self._check_timeline(found)

    def _read_timeline(self) -> None:
        result = self.cluster.foodctl("--output", "json", "history", "--all", "--stale")
        for fields in json.loads(result.out) if result.code == 0 else ():
            if fields["kind"] != "act":
                self._rows[fields["epoch"], fields["number"]] = timeline.Row(fields)

    def _check_timeline(self, found: History) -> None:
        self._read_timeline()
        offset = time.time() - time.monotonic()
        sent = [*found.writes, *(touch for touch in found.touches if touch.op != "get")]
        writes = [(one.start + offset, one.end + offset) for one in sent if one.outcome in ("ack", "compare")]
        writes += [(start + offset, end + offset) for start, end in self._other_writes]
        lines: list[timeline.Line] = []
        for node, log in product(self.cluster.hosts, (FOOD_LOG, PACEMAKER_LOG)):
            lines += timeline.read_lines(node, self.cluster.lab.path(node, log).read_text(errors="replace"))
        rows = [row for _, row in sorted(self._rows.items())]
        probes = [timeline.Probe(began + offset, ended + offset, refused) for began, ended, refused in self._probes]
        checker = timeline.Judge(rows, writes, periods(self.report.rounds, offset), lines, probes)
        self.report.mismatches = checker.mismatches()
        counts = f"{checker.pause_count} pauses of over a second, {checker.alone_count} times on one disk"
        counts += f", {checker.refusal_count} refusals"
        self.report.timeline = f"the timeline has {len(rows)} rows for {counts}"

    def _check_etcd(self, history: EtcdHistory) -> None:
        rounds = self.report.rounds
        self.report.etcd = judge(history, [(one.at, one.at + one.took_s) for one in rounds if one.has_lost_history])
        self._other_writes += [(call.start, call.end) for call in history.calls if call.has_written]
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
        (directory / "timeline.txt").write_text("".join(f"{row}\n" for _, row in sorted(self._rows.items())))
        (directory / "other-writes.json").write_text(json.dumps(sorted(self._other_writes)))
        for node in self.cluster.lab.nodes:
            for log in (FOOD_LOG, PACEMAKER_LOG, COROSYNC_LOG):
                path = self.cluster.lab.path(node, log)
                if path.exists():
                    shutil.copy(path, directory / f"{node}-{path.name}")


def periods(rounds: Sequence[RoundResult], offset: float) -> list[timeline.Period]:
    """Return each round's time until the next, and its faults with those of the hasty rounds just before it.

    `offset` converts monotonic time to Unix time.
    """
    found = []
    lingering: list[tuple[str, str]] = []
    ends = [*(done.at for done in rounds[1:]), rounds[-1].at + rounds[-1].took_s]
    for done, end in zip(rounds, ends, strict=True):
        faults = [*lingering, *done.injected]
        name = f"round {done.round.number} ({', '.join(f'{kind} on {node}' for kind, node in faults)})"
        found.append(timeline.Period(name, (done.at + offset, end + offset), faults))
        lingering = faults if done.round.hasty else []
    return found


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

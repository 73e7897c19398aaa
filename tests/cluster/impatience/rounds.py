"""Plays rounds on a real cluster, and recovers the cluster between them."""

from __future__ import annotations

import contextlib
import random
import re
import shlex
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from cluster.deployment import TAKEOVER_S, Deployment, draw_hindrance
from cluster.impatience import plan
from cluster.impatience.machines import configure_fencing
from cluster.impatience.oracle import Oracle, Violated, check_no_write_lost
from cluster.impatience.outage_plan import Outage, is_outage, plan_outage
from cluster.impatience.outages import OutageRound
from cluster.impatience.timeline import Timeline
from cluster.operations import CLONE, RESOURCE, Cluster, Load
from lab import Lab, LabError
from lab.clone import COMMAND_S
from support.processor_time import ProcessorTime, is_overdue
from support.setups import Setup

# No round stalls a process or cuts a link. So a busy machine must not look as if one had.
STATE_FILE = f"Stateful-{RESOURCE}.state"
TOKEN_MS = 3_000
PATIENT = "watchdog_ms=15000", "isolation_ms=15000"
RATE = 5  # requests per client and second
STATEFUL = "ocf:pacemaker:Stateful"
KILL = "flock -n -s {0} true || {{ read pid rest <{0}; kill -KILL $pid; }}"
KILL_STATEFUL = f"rm -f /run/Stateful-{RESOURCE}.state; crm_resource --fail -r {RESOURCE} -N $(uname -n)"
COMMANDS = "everyday commands"  # the kind of a round without an outage
TIMED_OUT = re.compile("(?i)timed out|timer expired|waiting timeout|timeout occurred")
UNDO_ALL = (
    "cibadmin --delete-all --force --xpath \"//rsc_location | //nvpair[@name='standby' or @name='is-managed'"
    " or @name='maintenance' or @name='maintenance-mode' or @name='target-role']\""
)


class Outcome(NamedTuple):
    number: int
    kind: str
    violated: Violated | None
    controller_crashed: bool  # Pacemaker's controller crashed in this round, which excuses the violation


@contextlib.contextmanager
def operator(name: str, setup: Setup, directory: Path, *, stateful: bool = False) -> Iterator[ImpatientOperator]:
    """Start a cluster, and yield an operator for it. Histories and timelines go to `directory`."""
    with Lab(name, setup.nodes, token_ms=TOKEN_MS, install=not stateful, print_progress=lambda _: None) as lab:
        cluster = Cluster(lab, print_progress=lambda _: None)
        cluster.directory = directory
        yield ImpatientOperator(cluster, setup, stateful)


class ImpatientOperator:
    def __init__(self, cluster: Cluster, setup: Setup, stateful: bool) -> None:
        self.cluster, self.lab, self.stateful = cluster, cluster.lab, stateful
        self.deployment = Deployment(cluster, setup)
        self._survivals = 0
        food = " ".join(["ocf:food:food", *PATIENT, *self.deployment.parameters])
        exists = f"pcs resource config {RESOURCE} >/dev/null 2>&1"  # Ctrl-C may have come before the deletion
        create = f"pcs resource create {RESOURCE} {STATEFUL if stateful else food} promotable"
        self._create = f"if {exists}; then pcs resource enable {CLONE} {RESOURCE}; else {create}; fi"

    def run(self, seed: int, numbers: Iterable[int]) -> list[Outcome]:
        """Play the rounds. Raise Violated if an outage round fails, or a write is missing at the end.

        One load spans all rounds, since a round may lose what an earlier one wrote.
        """
        configure_fencing(self.lab)
        if not self.stateful:
            self.deployment.create(*PATIENT)
        self._recover()
        with contextlib.nullcontext() if self.stateful else self.cluster.load(writers=2, readers=1, rate=RATE) as load:
            outcomes = []
            for number in numbers:
                outcomes.append(outcome := self._round(seed, number, load))
                if outcome.violated and outcome.kind != COMMANDS:
                    print("aborting the run: a failed outage may leave disks and names in any state")
                    raise outcome.violated
                self._recover()
        if load:
            print(f"none of {check_no_write_lost(load, self._survivals)} acknowledged writes is lost")
        return outcomes

    def _round(self, seed: int, number: int, load: Load | None) -> Outcome:
        began, violated, followed = time.monotonic(), None, ""
        played = (
            plan_outage(seed, number, len(self.lab.nodes)) if load and is_outage(number) else plan.plan(seed, number)
        )
        print(f"round {number}: {played}")
        oracle = Oracle(self.cluster, load, Timeline(self.lab))
        try:
            try:
                if isinstance(played, Outage):
                    followed = self._play_outage(played, oracle)
                else:
                    self._play(played, oracle, random.Random(f"{seed}/{number}/hindrance"))
            except LabError as error:
                if not isinstance(played, Outage):
                    oracle.check_no_node_fenced()  # the usual cause is a command on a fenced node
                raise Violated("lab", str(error)) from None
        except Violated as error:
            violated = error
            oracle.timeline.log(f"VIOLATED {error}")
        finally:
            (self.cluster.directory / f"{seed}-{number}.log").write_text(f"{played}\n{oracle.timeline}")
        own = bool(violated) and oracle.controller_crashed()
        verdict = f"VIOLATED {violated}" + " (Pacemaker's controller crashed)" * own if violated else "passed"
        print(f"    {verdict} ({time.monotonic() - began:.0f} s) {followed}".rstrip())
        return Outcome(number, played.kind if isinstance(played, Outage) else COMMANDS, violated, own)

    def _play_outage(self, outage: Outage, oracle: Oracle) -> str:
        """Play the round, and return the causes that food named and the remedies that were applied."""
        assert oracle.load is not None
        played = OutageRound(
            self.cluster, oracle.load, oracle.timeline, outage, has_witness=self.deployment.setup.has_witness
        )
        played.play()
        self._survivals += played.survivals
        oracle.wait_writes_resume()
        return " -> ".join(played.followed)

    def _play(self, played: plan.Round, oracle: Oracle, rng: random.Random) -> None:
        names = {"P": self.cluster.primary(), "B": self.cluster.backups()[0]}
        fault, killer = played.fault, None
        victim = fault.node.format(**names) if fault else ""
        try:
            for number, step in enumerate(played.steps):
                pause_s = step.pause_s
                if fault and fault.step == number:
                    killer = threading.Timer(max(0, -fault.ahead_s), self._kill, (victim, fault.part, oracle.timeline))
                    killer.start()
                    pause_s = max(0, fault.ahead_s)
                time.sleep(pause_s)
                oracle.check_no_node_fenced()
                self._step(step._replace(command=step.command.format(**names)), number, oracle)
        finally:
            if killer:
                killer.join()
        oracle.wait_writes_resume()
        oracle.wait_all_in_sync()
        if oracle.load:
            self.deployment.set_up_food(*PATIENT)
            oracle.wait_ready(self.deployment)
        oracle.check_no_unexplained_failure(played, victim)
        if played.lost:
            self._lose(self.cluster.primary() if played.lost == "primary" else self.cluster.backups()[0], oracle, rng)
            oracle.check_no_unexplained_failure(played, victim)
        oracle.check_wait_returns()

    def _step(self, step: plan.Step, number: int, oracle: Oracle) -> None:
        node = step.command.rpartition(" ")[2]
        if step.command == plan.INSPECT:
            oracle.wait_pacemaker_idle()
            oracle.wait_write_or_diagnosis()
        elif step.command.startswith(plan.SHUT_DOWN):
            oracle.timeline.log(step.command)
            oracle.off.add(node)
            self.lab.shut_down(node)
        elif step.command.startswith(plan.BOOT):
            self._boot(node, oracle)
        else:
            on = self.cluster.on()
            self._run_command(on[number % len(on)], step, oracle.timeline)

    def _run_command(self, node: str, step: plan.Step, timeline: Timeline) -> None:
        """Run a step's command on a node.

        It may fail, for example because an earlier one has deleted the resource, but it must not hang.
        """
        command = self._create if step.command == plan.CREATE else step.command
        if self.stateful:  # Stateful's equivalents: another spelling of its state file, and a reloadable parameter
            command = re.sub(rf"{plan.HARD}=/var/lib/food/([./]+)food", rf"state=/run/\1{STATE_FILE}", command)
            command = command.replace(plan.SOFT, "notify_delay")
        if step.interrupt_s:
            command = f"env --default-signal=INT timeout --signal=INT {step.interrupt_s} sh -c {shlex.quote(command)}"
        timeline.log(f"{node}# {command}")
        done = self.lab.run(node, ["sh", "-c", command], check=False, timeout_s=COMMAND_S)
        text = " | ".join((done.stdout + done.stderr).splitlines())[:300]
        timeline.log(f"-> {done.returncode} {text}")
        if done.returncode and "--wait" in command and not step.interrupt_s and TIMED_OUT.search(text):
            raise Violated("wait", f"{command}: {text}")

    def _kill(self, node: str, part: str, timeline: Timeline) -> None:
        timeline.log(f"FAULT: the {part} on {node} is killed, if it runs")
        script = KILL_STATEFUL if self.stateful else KILL.format(f"/run/food/{RESOURCE}/{part}.lock")
        with contextlib.suppress(LabError):  # the node may be off
            self.lab.run(node, ["sh", "-c", script])

    def _boot(self, node: str, oracle: Oracle) -> None:
        oracle.timeline.log(f"{plan.BOOT} {node}")
        self.lab.start(node)
        oracle.off.discard(node)
        oracle.wait("unsettled", f"Pacemaker on {node}", lambda: self.lab.crm_mon(node) is not None)

    def _lose(self, node: str, oracle: Oracle, rng: random.Random) -> None:
        """Cut a node's power while Pacemaker is hindered. Writes must resume in the promised time."""
        deployment, machine = self.deployment, ProcessorTime()
        hindrance = draw_hindrance(rng, is_fenced=True) if oracle.load else None
        with deployment.hindered(hindrance):
            oracle.timeline.log(f"FAULT: {node} loses power, after Failover: ready; hindrance: {hindrance}")
            oracle.off.add(node)
            began = time.monotonic()
            self.lab.kill(node)
            oracle.wait_writes_resume()
            self.lab.wait_fenced(node)
        if oracle.load:
            limit_s = TAKEOVER_S if deployment.promises_takeover() else deployment.failover_limit_s(hindrance)
            pause_s = oracle.load.gap_ms(began) / 1000
            oracle.timeline.log(f"writes paused for {pause_s:.1f} s")
            if is_overdue(pause_s, limit_s, machine):
                raise Violated("slow", f"writes paused for {pause_s:.1f} s instead of {limit_s:.0f} s ({machine})")
        self._boot(node, oracle)
        oracle.wait_all_in_sync()

    def _recover(self) -> None:
        """Restore a healthy cluster without failed actions. Unlike a round, this may run a cleanup to help."""
        oracle = Oracle(self.cluster, None, Timeline(self.lab))
        if off := [node for node in self.lab.nodes if not self.lab.on(node)]:
            if len(off) == 1:
                self.lab.wait_fenced(off[0])
            self.lab.start(*off)
        self.lab.wait_online()
        self.lab.run(self.lab.nodes[0], ["sh", "-c", UNDO_ALL], check=False)
        if self.lab.run(self.lab.nodes[0], ["crm_resource", "-r", RESOURCE, "--query-xml"], check=False).returncode:
            self.lab.run(self.lab.nodes[0], ["sh", "-c", self._create])
        oracle.wait_pacemaker_idle()
        counts = ["cibadmin", "--query", "--xpath", f"//nvpair[starts-with(@name, 'fail-count-{RESOURCE}')]"]
        if self.cluster.failures() or not self.lab.run(self.lab.nodes[0], counts, check=False).returncode:
            self.lab.run(self.lab.nodes[0], ["crm_resource", "--cleanup", "--resource", RESOURCE])
        if self.stateful:
            oracle.wait_all_in_sync()
        else:
            self.cluster.settle()
            self.deployment.set_up_food(*PATIENT)

"""Measures failovers with Corosync's default timeouts and the recommended recipes. Parts of tests/bench/figures."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from bench.systems import BenchError
from cluster import recipes
from cluster.operations import Cluster, Load, check_loads
from cluster.pairs import LEADS, times_logged, wait_served
from lab import Lab, baselines, layout
from lab.clone import RESOURCE
from support.history import write_gap_ms

BASELINE_RESOURCE = "floor"  # the clone whose agent does nothing
TOKEN_COEFFICIENT_MS = 650  # Corosync's default for each node above two; the lab sets it to 0
WRITERS, READERS, RATE = 2, 1, 100
QUIET_S = 0.5  # before an event, so that the tools that waited for the cluster have exited
HEARTBEAT_S = 8.0  # from corosync-qdevice to qnetd, with the default quorum.device.timeout
DEVICE = (
    f"device {{\nmodel: net\nvotes: 1\nnet {{\nhost: {layout.CLIENT_ADDRESS}\nalgorithm: ffsplit\ntls: off\n}}\n}}\n"
)

Samples = dict[str, list[int]]  # milliseconds, by event


@dataclass(frozen=True)
class Plan:
    setup: str  # one of recipes.SETUPS
    power_losses: int
    floor_power_losses: int  # of the baseline, Pacemaker alone; with 0, it is not measured at all
    rounds: int  # of a move and a kill, with and without the tuning
    checkout: str = str(layout.REPOSITORY)  # whose food is installed

    @property
    def nodes(self) -> int:
        return 3 if self.setup == "three-nodes" else 2

    @property
    def token_ms(self) -> int:
        return recipes.DEFAULT_TOKEN_MS + (self.nodes - 2) * TOKEN_COEFFICIENT_MS


def measure(plan: Plan, directory: Path) -> dict[str, Any]:
    """Return the samples of one setup.

    `food_ms` are write gaps with the recipes, `untuned_ms` those without the transition delay.
    `pacemaker_ms` are the times of the agent that does nothing. `doctor_s` has the estimate before each power loss.
    """
    with Lab(f"recommended{os.getpid()}", plan.nodes, token_ms=plan.token_ms) as lab, contextlib.ExitStack() as stack:
        for node in lab.nodes:
            lab.run(node, [f"{plan.checkout}/deploy/install"])
        run = Run(lab, plan, directory)
        if plan.setup == "quorum-device":
            stack.enter_context(run.quorum_device())
        run.create()
        recipes.apply_recommended(lab, plan.setup)
        with run.load(writers=WRITERS, readers=READERS, rate=RATE) as load:
            run.moves_and_kills(load)
            for number in range(plan.power_losses):
                run.power_loss(load, number)
        verdict = check_loads(load)
        if verdict.problems or verdict.lost or verdict.duplicated or verdict.stale:
            raise BenchError(f"the load's check failed: {verdict.problems}; its history is {load.path}")
        if plan.floor_power_losses:
            run.pacemaker_alone()
    return {
        "plan": asdict(plan) | {"token_ms": plan.token_ms},
        "food_ms": run.food_ms,
        "untuned_ms": run.untuned_ms,
        "pacemaker_ms": run.pacemaker_ms,
        "doctor_s": run.doctor_s,
        "acknowledged": verdict.acknowledged,
    }


class Run(Cluster):
    """The events on one cluster, and their samples."""

    def __init__(self, lab: Lab, plan: Plan, directory: Path) -> None:
        super().__init__(lab)
        self.plan, self.directory = plan, directory
        self.food_ms: Samples = {}
        self.untuned_ms: Samples = {}
        self.pacemaker_ms: Samples = {}
        self.doctor_s: list[float | None] = []
        self._device_started: dict[str, float] = {}  # by node, in monotonic seconds

    def wait_ready(self) -> str:
        """Wait until a failover would work, and return the primary."""
        self.settle()
        primary = self.primary()
        self.wait(lambda: "Failover: ready" in self._foodctl(primary, "status"), "a cluster that could fail over")
        return primary

    def _foodctl(self, node: str, *arguments: str) -> str:
        return self.lab.run(node, ["foodctl", *arguments], check=False).stdout

    def _record_gap(self, samples: Samples, event: str, load: Load, began: float) -> None:
        """Record the write gap of the event that started at `began`. Call this once another node is promoted."""
        time.sleep(QUIET_S)  # reading the history takes processor time from the clients
        wait_served(self, load)
        gap_ms = round(write_gap_ms(load.history(), began, before_s=0.1, after_s=time.monotonic() - began - 0.1))
        samples.setdefault(event, []).append(gap_ms)
        self.log(f"{event}{'' if samples is self.food_ms else ', untuned'}: writes paused for {gap_ms} ms")

    @contextlib.contextmanager
    def _until_promotion(self) -> Iterator[None]:
        """Wait after the body until a node has become primary. This reads logs: tools would slow the failover down."""

        def promotions() -> int:
            return sum(times_logged(self, node, LEADS) for node in self.hosts)

        before = promotions()
        yield
        self.wait(lambda: promotions() > before, "a new primary")

    # --- Moves and kills ---

    def moves_and_kills(self, load: Load) -> None:
        """Measure moves and kills, alternating the settings because the machine's speed drifts. End with the tuned
        ones.
        """
        for _ in range(self.plan.rounds):
            for samples in (self.untuned_ms, self.food_ms):
                self._tune(samples is self.food_ms)
                self._move(samples, load)
                self._kill(samples, load)

    def _tune(self, tuned: bool) -> None:
        run = recipes.shell_runner(self.lab)
        undo = "crm_attribute --name transition-delay --delete"
        run("n1", "\n".join(recipes.shell("transition-delay.sh")) if tuned else undo)

    def _move(self, samples: Samples, load: Load) -> None:
        """Create the ban that `pcs resource move` creates, without the seconds that pcs needs around it."""
        old, command = self.wait_ready(), ["crm_resource", "--resource", self.clone]
        time.sleep(QUIET_S)
        began = time.monotonic()
        with self._until_promotion():
            self.lab.run(old, [*command, "--ban", "--promoted", "--node", old])
        self._record_gap(samples, "move", load, began)
        self.lab.run(old, [*command, "--clear"])

    def _kill(self, samples: Samples, load: Load) -> None:
        old = self.wait_ready()
        pid = self.daemon(old)
        time.sleep(QUIET_S)
        began = time.monotonic()
        with self._until_promotion():
            self.lab.signal_pids(old, "KILL", pid)
        self._record_gap(samples, "kill", load, began)
        self.wait_restarted(old, pid)

    # --- Power losses ---

    def power_loss(self, load: Load, number: int) -> None:
        victim = self.hosts[number % len(self.hosts)]
        self.wait_ready()
        recipes.move_role(self.lab, RESOURCE, victim)
        if self.wait_ready() != victim:
            raise BenchError(f"the promoted role did not stay on {victim}")
        self.doctor_s.append(self._estimate_s(victim))
        self._wait_for_phase(victim, (number + 0.5) / self.plan.power_losses)
        began = time.monotonic()
        with self._until_promotion():
            self.lab.kill(victim)
        self._record_gap(self.food_ms, "power_off", load, began)
        self.log(f"that was {victim}; the doctor expected {self.doctor_s[-1]} s")
        self._boot(victim)

    def _boot(self, node: str) -> None:
        self.lab.wait_fenced(node)
        self.lab.start(node)
        if self._device_started:
            self._start_device(node)
        self.lab.wait_online()

    def _estimate_s(self, victim: str) -> float | None:
        report = json.loads(self._foodctl(victim, "doctor", "--output", "json") or "{}")
        estimates = report.get("pause", {}).get("estimates", [])
        return next((one["seconds"] for one in estimates if (one["resource"], one["node"]) == (RESOURCE, victim)), None)

    # --- Pacemaker alone ---

    def pacemaker_alone(self) -> None:
        """Stop food, and repeat the events with an agent that does nothing."""
        self.operator("pcs", "resource", "disable", self.clone)
        baselines.create(self.lab, BASELINE_RESOURCE)
        self.operator("pcs", "resource", "meta", BASELINE_RESOURCE, "priority=1")  # for any fencing delay
        for _ in range(self.plan.rounds):
            self._baseline_move()
            self._baseline_kill()
        for number in range(self.plan.floor_power_losses):
            self._baseline_power_loss(number)
        self.log(f"Pacemaker alone: {self.pacemaker_ms} ms")

    def _baseline_move(self) -> None:
        old, command = self._wait_baseline_idle(), ["crm_resource", "--resource", f"{BASELINE_RESOURCE}-clone"]
        baseline = self._time_baseline(lambda: self.lab.run(old, [*command, "--ban", "--promoted", "--node", old]))
        self.pacemaker_ms.setdefault("move", []).append(baseline.actions_ms)
        self.lab.run(old, [*command, "--clear"])

    def _baseline_kill(self) -> None:
        old = self._wait_baseline_idle()
        argv = ["attrd_updater", "--name", f"master-{BASELINE_RESOURCE}", "--delete", "--node", old]
        self.pacemaker_ms.setdefault("kill", []).append(self._time_baseline(lambda: self.lab.run(old, argv)).ms)

    def _baseline_power_loss(self, number: int) -> None:
        victim = self.hosts[number % len(self.hosts)]
        self._wait_baseline_idle()
        recipes.move_role(self.lab, BASELINE_RESOURCE, victim)
        if self._wait_baseline_idle() != victim:
            raise BenchError(f"the promoted role of {BASELINE_RESOURCE} did not stay on {victim}")
        self._wait_for_phase(victim, (number + 0.5) / self.plan.floor_power_losses)
        self.pacemaker_ms.setdefault("power_off", []).append(self._time_baseline(lambda: self.lab.kill(victim)).ms)
        self._boot(victim)

    def _wait_baseline_idle(self) -> str:
        time.sleep(QUIET_S)  # during the transition delay, Pacemaker still looks idle
        self.wait(
            lambda: self.idle() and baselines.promoted_node(self.lab, BASELINE_RESOURCE), f"an idle {BASELINE_RESOURCE}"
        )
        return baselines.promoted_node(self.lab, BASELINE_RESOURCE) or ""

    def _time_baseline(self, trigger: Callable[[], object]) -> baselines.Baseline:
        return baselines.time_promotion(self.lab, BASELINE_RESOURCE, self.hosts, trigger)

    # --- The quorum device ---

    @contextlib.contextmanager
    def quorum_device(self) -> Iterator[None]:
        """Run qnetd on the client's host, without TLS, and boot the nodes with the device instead of `two_node`."""
        server = f"mkdir -p /run/corosync-qnetd; exec corosync-qnetd -f -s off -l {layout.CLIENT_ADDRESS}"
        with self.lab.popen_client(["sh", "-c", server], stderr=subprocess.DEVNULL) as process:
            try:
                for node in self.hosts:
                    text = self.lab.run(node, ["cat", layout.COROSYNC_CONF]).stdout
                    text = text.replace("  two_node: 1\n  wait_for_all: 1\n", DEVICE)
                    self.lab.run(node, ["tee", layout.COROSYNC_CONF], input=text)
                self.lab.kill(*self.hosts)
                self.lab.start(*self.hosts)
                for node in self.hosts:
                    self._start_device(node)
                self.lab.wait_online()
                yield
            finally:
                process.kill()

    def _start_device(self, node: str) -> None:
        self.wait(lambda: not self.lab.run(node, ["corosync-cmapctl", "quorum."], check=False).returncode, "Corosync")
        self.lab.run(node, ["sh", "-c", "mkdir -p /run/corosync-qdevice; corosync-qdevice"])
        self._device_started[node] = time.monotonic()

    def _wait_for_phase(self, node: str, share: float) -> None:
        """Let the node become quiet. With a device, also wait until that share of its heartbeat period has passed.

        The pause depends on when the last heartbeat was sent. Spreading the losses evenly keeps the median stable.
        """
        time.sleep(QUIET_S)
        if node in self._device_started:
            time.sleep((self._device_started[node] + share * HEARTBEAT_S - time.monotonic()) % HEARTBEAT_S)

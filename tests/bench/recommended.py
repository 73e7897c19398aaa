"""Measures failovers with Corosync's default timeouts and the settings of `foodctl setup`, for tests/bench/figures."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench import etcd_pauses, setups, traces
from bench.setups import Setup
from bench.systems import BenchError
from cluster import recipes, takeovers
from cluster.operations import Cluster, Load, check_loads
from cluster.pairs import LEADS, times_logged, wait_served
from lab import Lab, packages, witness
from lab.clone import RESOURCE
from support.history import write_gap

WRITERS, READERS, RATE = 2, 1, 100
QUIET_S = 0.5  # before an event, so that the tools that waited for the cluster have exited
RESTART_TIMEOUT_S = 300.0
REQUEST_TIMEOUT_S = 2.0  # of etcd's client: the gateway repeats a request after a failover, so the client need not
HEARTBEAT_S = 8.0  # from corosync-qdevice to qnetd, with the default quorum.device.timeout


@dataclass(frozen=True)
class Plan:
    setup: Setup
    power_losses: int
    kills: int
    rounds: int  # of a move and a rolling restart
    has_backup_faults: bool = False  # a backup node gets as many power losses and kills as the primary


def measure(plan: Plan, directory: Path) -> dict[str, Any]:
    """Return the samples of one setup.

    `food_ms` has the write gaps by event, and `trace` the writes through the median power loss. `doctor_s` has the
    doctor's estimate before each power loss. If the setup has an etcd port, `etcd_client_ms` has the gaps of a client
    of that port in each fault.
    """
    with started(plan.setup, directory) as cluster:
        with cluster.load(writers=WRITERS, readers=READERS, rate=RATE) as load:
            events = Events(cluster, load)
            for number in range(plan.power_losses):
                events.power_loss(cluster.hosts[number % len(cluster.hosts)], (number + 0.5) / plan.power_losses)
                if plan.has_backup_faults:
                    events.backup_power_loss()
            for _ in range(plan.kills):
                events.kill()
                if plan.has_backup_faults:
                    events.backup_kill()
            for _ in range(plan.rounds):
                events.move()
                events.restart()
        verdict = check_loads(load, other_writes=cluster.etcd_client_writes())
        if verdict.problems or verdict.lost or verdict.duplicated or verdict.stale:
            raise BenchError(f"the load's check failed: {verdict.problems}; its history is {load.path}")
    return {
        "options": plan.setup.options,
        "food_ms": events.gaps_ms,
        "etcd_client_ms": events.etcd_client_ms,
        "doctor_s": events.doctor_s,
        "acknowledged": verdict.acknowledged,
        "trace": traces.median(events.traces),
    }


@contextlib.contextmanager
def started(setup: Setup, directory: Path) -> Iterator[SetupCluster]:
    """Start a lab, and create food in it with `foodctl setup`."""
    with Lab(f"figures{os.getpid()}", setup.nodes, token_ms=setup.token_ms, install=True) as lab:
        cluster = SetupCluster(lab, setup, directory)
        cluster.set_up()
        yield cluster


class SetupCluster(Cluster):
    """A cluster that has one of the measured setups."""

    def __init__(self, lab: Lab, setup: Setup, directory: Path) -> None:
        super().__init__(lab)
        self.setup, self.directory = setup, directory
        self.has_takeover = setups.TAKEOVER in setup.options
        self._device_started: dict[str, float] = {}  # by node, in monotonic seconds

    def set_up(self) -> None:
        if setups.WITNESS in self.setup.options:
            witness.start(self.lab)
            witness.add_cluster(self.lab, "figures")
        if self.setup.has_quorum_device:
            witness.add_quorum_device(self.lab)
            self.lab.kill(*self.hosts)
            self._power_on(*self.hosts)
        options = [option.replace("FILE", witness.FILE) for option in self.setup.options]
        if not self.has_takeover:
            options.append(takeovers.NO_TAKEOVER)
        if setups.WITNESS not in self.setup.options:
            options.append("witness=")
        takeovers.set_up(self, *options)

    def wait_ready(self) -> str:
        """Wait until a failover would work, and a takeover if the setup has it. Return the primary."""
        self.settle()
        if self.has_takeover:
            takeovers.wait_takeover_ready(self)
        else:
            self.wait_failover_ready()
        return self.primary()

    def move_primary(self, node: str) -> None:
        """Make `node` the primary, and wait until the cluster is ready to lose it."""
        if self.wait_ready() == node:
            return
        recipes.move_role(self.lab, RESOURCE, node)
        if self.wait_ready() != node:
            raise BenchError(f"the promoted role did not stay on {node}")

    @contextlib.contextmanager
    def until_promotion(self) -> Iterator[float]:
        """Yield the time, and wait after the body until a node has become primary.

        This reads logs, because tools would slow the failover down.
        """

        def promotions() -> int:
            return sum(times_logged(self, node, LEADS) for node in self.hosts)

        before = promotions()
        yield time.monotonic()
        self.wait(lambda: promotions() > before, "a new primary")

    def bring_back(self, node: str) -> None:
        """Boot a node that has lost power, once it has been fenced."""
        self.lab.wait_fenced(node)
        self._power_on(node)

    def _power_on(self, *nodes: str) -> None:
        self.lab.start(*nodes)
        if self.setup.has_quorum_device:
            for node in nodes:
                witness.start_quorum_device(self.lab, node)
                self._device_started[node] = time.monotonic()
        self.lab.wait_online()

    def wait_for_heartbeat_phase(self, node: str, share: float) -> None:
        """Wait until this share of the heartbeat period of the node's quorum device has passed, if it has one.

        The pause depends on when the last heartbeat was sent. Spreading the losses evenly keeps the median stable.
        """
        if node in self._device_started:
            time.sleep((self._device_started[node] + share * HEARTBEAT_S - time.monotonic()) % HEARTBEAT_S)

    def etcd_client_writes(self) -> int:
        """Return how many writes of etcd_writer.py have taken effect, which is its key's version."""
        if setups.ETCD_PORT not in self.setup.options:
            return 0
        found = json.loads(self.sh(self.primary(), "ETCDCTL_API=3 etcdctl get probe --write-out=json"))
        return int(found["kvs"][0]["version"])

    def doctors_estimate_s(self, victim: str) -> float | None:
        report = json.loads(self.foodctl("doctor", "--output", "json", node=victim).out or "{}")
        estimates = report.get("pause", {}).get("estimates", [])
        return next((one["seconds"] for one in estimates if (one["resource"], one["node"]) == (RESOURCE, victim)), None)


class Events:
    """Causes events on a cluster under load, and collects their samples."""

    def __init__(self, cluster: SetupCluster, load: Load) -> None:
        self._cluster, self._lab, self._load = cluster, cluster.lab, load
        self.gaps_ms: dict[str, list[int]] = {}  # by event
        self.etcd_client_ms: dict[str, list[int]] = {}  # by event
        self.doctor_s: list[float | None] = []
        self.traces: list[traces.Trace] = []

    def move(self) -> None:
        """Create the ban that `pcs resource move` creates, without the seconds that pcs needs around it."""
        old, command = self._cluster.wait_ready(), ["crm_resource", "--resource", self._cluster.clone]
        time.sleep(QUIET_S)
        with self._cluster.until_promotion() as began:
            self._lab.run(old, [*command, "--ban", "--promoted", "--node", old])
        self._record_gap("move", began)
        self._lab.run(old, [*command, "--clear"])

    def kill(self) -> None:
        old = self._cluster.wait_ready()
        pid = self._cluster.daemon(old)
        with self._etcd_client("kill", old):
            time.sleep(QUIET_S)
            with self._cluster.until_promotion() as began:
                self._lab.signal_pids(old, "KILL", pid)
            self._record_gap("kill", began)
        self._cluster.wait_restarted(old, pid)

    def backup_kill(self) -> None:
        victim = self._other_than(self._cluster.wait_ready())
        pid = self._cluster.daemon(victim)
        with self._etcd_client("backup_kill", victim):
            time.sleep(QUIET_S)
            began = time.monotonic()
            self._lab.signal_pids(victim, "KILL", pid)
            time.sleep(QUIET_S)
            self._record_gap("backup_kill", began)
        self._cluster.wait_restarted(victim, pid)

    def backup_power_loss(self) -> None:
        victim = self._other_than(self._cluster.wait_ready())
        with self._etcd_client("backup_off", victim):
            time.sleep(QUIET_S)
            began = time.monotonic()
            self._lab.kill(victim)
            time.sleep(traces.BEFORE_S)
            self._lab.wait_fenced(victim)
            self._record_gap("backup_off", began)
        self._cluster.bring_back(victim)

    def restart(self) -> None:
        """Restart food on one node after the other, as in an upgrade."""
        cluster = self._cluster
        cluster.wait_ready()
        pids = {node: cluster.daemon(node) for node in cluster.hosts}
        time.sleep(QUIET_S)
        began = time.monotonic()
        cluster.foodctl("restart", "--yes", code=0, timeout_s=RESTART_TIMEOUT_S)
        self._record_gap("restart", began)
        if spared := [node for node, pid in pids.items() if cluster.daemon(node) == pid]:
            raise BenchError(f"foodctl restart has not restarted the daemon on {', '.join(spared)}")

    def power_loss(self, victim: str, heartbeat_share: float) -> None:
        cluster = self._cluster
        cluster.move_primary(victim)
        self.doctor_s.append(cluster.doctors_estimate_s(victim))
        with self._etcd_client("power_off", victim):
            time.sleep(traces.BEFORE_S)
            cluster.wait_for_heartbeat_phase(victim, heartbeat_share)
            with cluster.until_promotion() as began:
                self._lab.kill(victim)
            until = traces.watch(began)
            cluster.wait_primary_not(victim)  # after a takeover, the gap must also cover Pacemaker's promote
            gap = self._record_gap("power_off", began)
        acknowledged = [write for write in self._load.history().writes if write.outcome == "ack"]
        slowest = next(write.writer for write in acknowledged if write.end == gap[1])
        self.traces.append(traces.trace([write.end for write in acknowledged if write.writer == slowest], gap, until))
        cluster.bring_back(victim)

    def _other_than(self, node: str) -> str:
        return next(other for other in self._cluster.hosts if other != node)

    @contextlib.contextmanager
    def _etcd_client(self, event: str, victim: str) -> Iterator[None]:
        """Record the longest gap that a client of the etcd port on another node has during the body."""
        if setups.ETCD_PORT not in self._cluster.setup.options:
            yield
            return
        path = self._cluster.directory / "acknowledgements"
        argv = [packages.PYTHON, "-u", str(etcd_pauses.WRITER), "127.0.0.1", str(etcd_pauses.CLIENT_PORT)]
        argv.append(str(REQUEST_TIMEOUT_S))
        with path.open("w") as output, self._lab.popen(self._other_than(victim), argv, stdout=output) as writer:
            try:
                self._cluster.wait(path.read_text, "a write through the etcd port")
                yield
                ended = time.monotonic()
            finally:
                writer.kill()
        first, last = traces.longest_gap([*map(float, path.read_text().split("\n")[:-1]), ended], 0)
        self.etcd_client_ms.setdefault(event, []).append(round((last - first) * 1000))
        self._cluster.log(f"{event}: etcd's client waited for {self.etcd_client_ms[event][-1]} ms")

    def _record_gap(self, event: str, began: float) -> tuple[float, float]:
        """Record and return the write gap of the event that started at `began`, once another node is primary."""
        time.sleep(QUIET_S)  # reading the history takes processor time from the clients
        wait_served(self._cluster, self._load)
        gap = write_gap(self._load.history(), began, before_s=0.1, after_s=time.monotonic() - began - 0.1)
        gap_ms = round((gap[1] - gap[0]) * 1000)
        self.gaps_ms.setdefault(event, []).append(gap_ms)
        self._cluster.log(f"{event}: writes paused for {gap_ms} ms")
        return gap

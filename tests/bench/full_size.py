"""Measures failovers of a large store with many leases and watches, on food and on etcd, for tests/bench/figures.

The clients are those of crowd.py. They run on the lab's client host, and use TLS with a certificate.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from bench import etcd_pauses, recommended, setups
from bench.systems import ROOT, BenchError
from bench.tables import FULL_SIZE_EVENTS
from cluster import deployment
from lab import Lab, packages
from support.certificates import SHARED_ADDRESS, issue

SILENCE_S_MAX = 30.0  # then a watch counts as silent
PULSE_PAUSE_S = 2.0
LATE_RENEWAL_S = 1.0  # a client looks for due renewals only twice a second
MOVES = ("move", "move_back")


@dataclass(frozen=True)
class Plan:
    keys: int
    changes: int  # of other keys, between a watch's last event and the fault
    clients: int
    value_bytes: int = 300
    watches_each: int = 10
    leases_each: int = 33
    ttl_s: int = 15
    observed_s: int = 20  # after each fault: longer than the TTL, a fencing and a restart


FULL, SHORT = Plan(1_000_000, 100_000, 300), Plan(10_000, 1_000, 12, ttl_s=9, observed_s=10)


def measure_food(plan: Plan, directory: Path) -> dict[str, Any]:
    setup = setups.WITNESSED_PAIR
    with Lab(f"figures{os.getpid()}", setup.nodes, token_ms=setup.token_ms, install=True) as lab:
        cluster = recommended.SetupCluster(lab, setup, directory)
        cluster.setup = setup.with_options(*deployment.prepare_etcd_port(cluster))
        cluster.set_up()
        return _measure(plan, Food(cluster), directory)


def measure_etcd(plan: Plan, directory: Path) -> dict[str, Any]:
    issue(directory, SHARED_ADDRESS)
    with Lab(f"etcd{os.getpid()}", 3, fencing=False) as lab, contextlib.ExitStack() as stack:
        members = etcd_pauses.Members(lab, lab.nodes, directory, stack, has_tls=True)
        members.start_all()
        return _measure(plan, Etcd(lab, members), directory)


class Food:
    port = deployment.ETCD_PORT

    def __init__(self, cluster: recommended.SetupCluster) -> None:
        self.lab, self._cluster = cluster.lab, cluster
        self._pid = 0  # of the daemon that an event hits

    def wait_leader(self) -> str:
        return self._cluster.wait_ready()

    def cause(self, event: str, node: str, leader: str) -> float:
        """Cause an event on the node, and return its time once a node leads."""
        self._pid = self._cluster.daemon(node)
        waiting = self._cluster.until_promotion() if node == leader else contextlib.nullcontext(time.monotonic())
        with waiting as began:
            if event in MOVES:
                self._run_on_clone(node, "--ban", "--promoted", "--node", node)
            elif event == "kill":
                self.lab.signal_pids(node, "KILL", self._pid)
            else:
                self.lab.kill(node)
        return began

    def repair(self, event: str, node: str) -> None:
        if event in MOVES:
            self._run_on_clone(node, "--clear")
        elif event == "kill":
            self._cluster.wait_restarted(node, self._pid)
            # As the manual advises. Pacemaker could take the old failure for a new one in a later move.
            self._cluster.wait_ready()
            self._run_on_clone(node, "--cleanup")
        else:
            self._cluster.bring_back(node)

    def _run_on_clone(self, node: str, *options: str) -> None:
        self.lab.run(node, ["crm_resource", "--resource", self._cluster.clone, *options])


class Etcd:
    port = etcd_pauses.TLS_PORT

    def __init__(self, lab: Lab, members: etcd_pauses.Members) -> None:
        self.lab, self._members = lab, members
        self._ids: dict[str, int] = {}  # by node

    def wait_leader(self) -> str:
        leader, self._ids = self._members.wait_leader()
        return leader

    def cause(self, event: str, node: str, leader: str) -> float:
        began, successor_id = time.monotonic(), next(self._ids[other] for other in self._ids if other != leader)
        self._members.cause("move" if event in MOVES else event, node, successor_id)
        return began

    def repair(self, event: str, node: str) -> None:
        if event == "kill":
            self._members.restart(node)
        elif event == "power_off":
            self._members.boot(node)


class CrowdProcess:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def ask(self, method: str, *arguments: object) -> Any:
        """Call a method of crowd.Crowd, and return its result."""
        assert self._process.stdin and self._process.stdout
        print(json.dumps([method, *arguments]), file=self._process.stdin, flush=True)
        if not (line := self._process.stdout.readline()):
            raise BenchError(f"the clients have failed in {method}")
        return json.loads(line)


@contextlib.contextmanager
def _started(lab: Lab, directory: Path, endpoints: list[str]) -> Iterator[CrowdProcess]:
    argv = [packages.PYTHON, "-m", "bench.crowd", str(directory), *endpoints]
    environment = {"PYTHONPATH": f"{Path(__file__).resolve().parents[1]}:{ROOT}"}
    with lab.popen_client(argv, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield CrowdProcess(process)
        finally:
            process.kill()


def _measure(plan: Plan, store: Food | Etcd, directory: Path) -> dict[str, Any]:
    """Return the plan, and a sample of each of FULL_SIZE_EVENTS."""
    endpoints = {node: f"{store.lab.address(node)}:{store.port}" for node in store.lab.nodes}
    samples = []
    with (
        _started(store.lab, directory, [*endpoints.values()]) as crowd,
        _started(store.lab, directory, [*endpoints.values()]) as writers,  # which the crowd's work must not delay
    ):
        crowd.ask("fill", endpoints[store.wait_leader()], plan.keys, plan.value_bytes)
        crowd.ask("join", plan.clients, plan.watches_each, plan.leases_each, plan.ttl_s, plan.keys)
        writers.ask("start_writers")
        for event, role in FULL_SIZE_EVENTS:
            leader = store.wait_leader()
            crowd.ask("spread")
            writers.ask("fill", endpoints[leader], plan.changes, plan.value_bytes)
            leader = store.wait_leader()
            node = leader if role == "primary" else next(other for other in endpoints if other != leader)
            others = [endpoints[other] for other in endpoints if other != node]

            crowd.ask("space_renewals", plan.ttl_s / 3)
            # Wait until each has been renewed, so that none begins with less time than usual.
            time.sleep(plan.ttl_s / 3 + LATE_RENEWAL_S)
            began = store.cause(event, node, leader)
            sample = {"event": event, "role": role, **_observe_watches(crowd, others[0], began, plan.observed_s)}
            sample["other_gap_s"] = max(writers.ask("longest_gap_s", endpoint, began) for endpoint in others)
            sample["own_gap_s"] = None if event == "power_off" else writers.ask("longest_gap_s", endpoints[node], began)
            store.repair(event, node)
            store.wait_leader()

            status = crowd.ask("status")
            if status["problems"]:
                raise BenchError(f"after the event {event}: {'; '.join(status['problems'])}")
            lost_before = sum(earlier["lost_leases"] for earlier in samples)
            sample["lost_leases"] = plan.clients * plan.leases_each - status["leases"] - lost_before
            sample["disconnected_s"] = max(status["disconnected_at"], default=began) - began  # the last client
            sample["margin_s"] = status["margin_s"]
            lost_s = Counter(round(at - began) for at in status["given_up_at"][lost_before:])
            print(sample, f"leases lost, by seconds after the event: {sorted(lost_s.items())}", flush=True)
            samples.append(sample)
    return {"plan": asdict(plan), "samples": samples}


def _observe_watches(crowd: CrowdProcess, endpoint: str, began: float, observed_s: float) -> dict[str, Any]:
    """Write all watched keys again and again, and return the longest time until every watch had its event.

    The first time counts from the fault.
    """
    longest_s, silent, since = 0.0, 0, began
    while since < began + observed_s and not silent:
        delivered_at, silent = crowd.ask("pulse", endpoint, SILENCE_S_MAX)
        longest_s = max(longest_s, delivered_at - since)
        time.sleep(PULSE_PAUSE_S)
        since = time.monotonic()
    return {"watches_s": longest_s, "silent_watches": silent}

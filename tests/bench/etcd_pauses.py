"""Measures how long etcd's writes pause when a member is moved, killed, restarted or lost, for tests/bench/figures.

Three members with default timeouts run on the lab's nodes, so that a lost node falls silent as it does for food.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bench import traces
from bench.systems import BenchError
from lab import Lab, layout, packages
from lab.host_process import HostProcess

WRITER = Path(__file__).with_name("etcd_writer.py")
CLIENT_PORT, PEER_PORT, TLS_PORT = 2379, 2380, 2382
QUIET_S = 0.5  # before and after an event
WAIT_S = 60.0


def measure(rounds: dict[str, int], directory: Path) -> dict[str, Any]:
    """Return the write gaps in `etcd_ms`, by event, and the writes through the median power loss in `trace`.

    `rounds` says how often each event occurs.
    """
    with Lab(f"etcd{os.getpid()}", 3, fencing=False) as lab, contextlib.ExitStack() as stack:
        members = Members(lab, lab.nodes, directory, stack)
        members.start_all()
        found = {event: [members.trace(event) for _ in range(count)] for event, count in rounds.items()}
    gaps_ms = {event: [one["gap_ms"] for one in samples] for event, samples in found.items()}
    return {"etcd_ms": gaps_ms, "trace": traces.median(found["power_off"])}


class Members:
    """An etcd cluster with one member on each of these hosts of a lab. `prefix` begins each member's command.

    With `has_tls`, each member also serves TLS_PORT, with the certificates in `directory`.
    """

    def __init__(
        self,
        lab: Lab,
        hosts: Sequence[str],
        directory: Path,
        stack: contextlib.ExitStack,
        prefix: Sequence[str] = (),
        has_tls: bool = False,
    ) -> None:
        self._prefix, self._has_tls = prefix, has_tls
        self._lab, self._directory, self._stack = lab, directory, stack
        self._addresses = {
            host: layout.CLIENT_ADDRESS if host == layout.CLIENT else lab.address(host) for host in hosts
        }
        self.endpoints = [f"{address}:{CLIENT_PORT}" for address in self._addresses.values()]
        self._processes: dict[str, HostProcess] = {}
        self._etcd, self._etcdctl = (shutil.which(name) or name for name in ("etcd", "etcdctl"))

    def _url(self, node: str, port: int = CLIENT_PORT) -> str:
        return f"http://{self._addresses[node]}:{port}"

    def start_all(self) -> None:
        """Start the members, and wait until they report their real version: Patroni chooses its API by it."""
        for host in self._addresses:
            self._start(host)

        def knows_version(host: str) -> bool:
            reply = self._lab.run_client(["curl", "--silent", f"{self._url(host)}/version"], check=False).stdout
            return '"etcdcluster":"3.5.' in reply

        self._lab.wait(lambda: all(map(knows_version, self._addresses)), WAIT_S, "etcd's cluster version")

    def boot(self, node: str) -> None:
        """Boot a node that has lost power, and start its member."""
        self._lab.start(node)
        self.restart(node)

    def restart(self, node: str) -> None:
        """Start a member again, once its process has exited."""
        self._processes[node].wait()
        self._start(node)

    def _start(self, node: str) -> None:
        client, peer = self._url(node), self._url(node, PEER_PORT)
        cluster = ",".join(f"{other}={self._url(other, PEER_PORT)}" for other in self._addresses)
        argv = [self._etcd, "--name", node, "--data-dir", "/var/lib/food/etcd", "--initial-cluster", cluster]
        listened = client
        if self._has_tls:
            listened += f",https://{self._addresses[node]}:{TLS_PORT}"
            for option, name in {"cert": "node.pem", "key": "node.key", "trusted-ca": "ca.pem"}.items():
                self._lab.run(node, ["tee", f"/etc/{name}"], input=(self._directory / name).read_text())
                argv.append(f"--{option}-file=/etc/{name}")
        argv += ["--listen-client-urls", listened, "--advertise-client-urls", client]
        argv += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        with (self._directory / f"etcd-{node}.log").open("a") as log:
            process = self._lab.popen(node, [*self._prefix, *argv], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        self._processes[node] = process

    def wait_leader(self) -> tuple[str, dict[str, int]]:
        """Wait until all members know the same leader. Return its node, and the members' IDs by node."""
        nodes = {self._url(node): node for node in self._addresses}
        argv = [self._etcdctl, "--endpoints", ",".join(nodes), "endpoint", "status", "--write-out=json"]
        statuses: dict[str, Any] = {}

        def agreed() -> bool:
            listed = json.loads(self._lab.run_client(argv, check=False).stdout or "null") or []
            statuses.clear()
            statuses.update({nodes[one["Endpoint"]]: one["Status"] for one in listed})
            leaders = {status.get("leader") for status in statuses.values()}
            return len(statuses) == len(nodes) and len(leaders) == 1 and all(leaders)

        self._lab.wait(agreed, WAIT_S, "etcd's leader")
        ids = {node: status["header"]["member_id"] for node, status in statuses.items()}
        return next(node for node in ids if ids[node] == statuses[node]["leader"]), ids

    def move_leader(self, node: str) -> None:
        leader, ids = self.wait_leader()
        if leader != node:
            self.cause("move", leader, ids[node])
            self._check_leader(node)

    def _check_leader(self, expected: str) -> None:
        if (leader := self.wait_leader()[0]) != expected:
            raise BenchError(f"etcd's leader is on {leader}, although it was moved to {expected}")

    def trace(self, event: str) -> traces.Trace:
        """Cause the event, and return the trace of a follower's client."""
        leader, ids = self.wait_leader()
        follower, successor = (node for node in self._addresses if node != leader)
        victim = successor if event.startswith("backup_") else leader
        path = self._directory / "acknowledgements"

        def times() -> list[float]:
            return [float(line) for line in path.read_text().split("\n")[:-1]]

        def wait_acknowledged(since: float) -> None:
            time.sleep(QUIET_S)
            self._lab.wait(lambda: max(times(), default=0) > since + QUIET_S, WAIT_S, "a write to etcd")

        argv = [packages.PYTHON, "-u", str(WRITER), self._addresses[follower], str(CLIENT_PORT)]
        with path.open("w") as output, self._lab.popen(layout.CLIENT, argv, stdout=output) as writer:
            try:
                wait_acknowledged(time.monotonic())
                if event == "power_off":
                    time.sleep(traces.BEFORE_S)
                began = time.monotonic()
                if event == "restart":
                    self._restart_in_turn(successor, leader)  # the client knows only the follower, so that one stays
                else:
                    self.cause(event, victim, ids[successor])
                wait_acknowledged(time.monotonic())
                until = traces.watch(began) if event == "power_off" else time.monotonic()
            finally:
                writer.kill()
        if event in ("power_off", "backup_off"):
            self.boot(victim)
        elif event in ("kill", "backup_kill"):
            self.restart(victim)
        elif event == "move":
            self._check_leader(successor)
        trace = traces.trace(times(), traces.longest_gap(times(), began), until)
        print(f"etcd, {event}: writes paused for {trace['gap_ms']} ms")
        return trace

    def _restart_in_turn(self, *nodes: str) -> None:
        """Stop and start these members cleanly, one after the other. A leader that stops transfers its role."""
        for node in nodes:
            self._processes[node].terminate()
            self.restart(node)
            self.wait_leader()

    def cause(self, event: str, node: str, successor_id: int) -> None:
        if event == "move":
            self._lab.run_client([self._etcdctl, "--endpoints", self._url(node), "move-leader", f"{successor_id:x}"])
        elif event in ("kill", "backup_kill"):
            self._processes[node].kill()
        else:
            self._lab.kill(node)

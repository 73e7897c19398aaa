"""Drives the cluster under test: operator commands, status queries, checked loads, and Pacemaker's log.

No test fails because of how long something took: timeouts only detect a hang.
"""

from __future__ import annotations

import contextlib
import datetime
import json
import math
import os
import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from lab import LabError, layout, packages
from lab.clone import CLONE, RESOURCE, Operator
from support import load

AGENT = "/usr/lib/ocf/resource.d/food/food"
PACEMAKER_LOG = "/var/log/pacemaker/pacemaker.log"
FOOD_LOG = f"/var/log/food/{RESOURCE}.log"
FIRST_ACKS = 20
RATE = 10  # requests per client and second; at 50, a cluster takes half a core
WAIT_S = 120.0  # Pacemaker itself may wait for an action's timeout and a cluster-delay of 60 s
LOAD_S_MAX = 7 * 24 * 3600  # the test ends its load, and a soak may take many hours
LOAD_STOP_TIMEOUT_S = 240.0
LOG_LINES_SHOWN = 40
REPORTED = "Simulated failure"  # Pacemaker's fixed exit reason for crm_resource --fail
THROTTLE_LINES = 2_000  # of Pacemaker's log: one or two minutes of a failover
_STAMP = re.compile(
    r"(\w{3} \d\d [\d:.]+) (\S+) pacemaker-controld .*?Requesting local execution of (\w+) operation for (\S+)"
)


class Action(NamedTuple):
    """An action that Pacemaker requested: when (wall clock, seconds), and on which node."""

    at: float
    node: str
    name: str


class Verdict(NamedTuple):
    acknowledged: int
    unknown: int
    lost: int
    duplicated: int
    stale: int
    reads: int
    problems: list[str]

    def __str__(self) -> str:
        return (
            f"acknowledged {self.acknowledged}, unknown {self.unknown}, lost {self.lost}, duplicated "
            f"{self.duplicated}, stale {self.stale} of {self.reads} reads"
        )


class Load:
    """One run of the load. `history` may be read while it runs."""

    def __init__(self, path: Path, process: subprocess.Popen[Any], name: str):
        self.path = path
        self.name = name
        self._process = process

    def history(self) -> load.History:
        return load.read_history(self.path)[0]

    def acknowledged(self, since: float = 0.0, until: float = math.inf) -> int:
        """Count the writes that began and were acknowledged between two monotonic times, up to 100 ms ago.

        Writes in flight at `since` do not count: a busy machine may deliver an old reply at any time.
        """
        writes = self.history().writes
        return sum(write.outcome == "ack" and since <= write.start and write.end < until for write in writes)

    def gap_ms(self, event: float) -> int:
        return round(load.write_gap_ms(self.history(), event))

    def end(self) -> None:
        self._process.terminate()
        try:
            self._process.wait(LOAD_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        if self._process.returncode not in (0, 1):
            log = self.path.with_suffix(".log").read_text()[-500:]
            raise LabError(f"load {self.name} exited with code {self._process.returncode}: {log}")


def check_loads(*loads: Load, skipped_revisions: int = 0) -> Verdict:
    """Check the histories of stopped loads. `skipped_revisions` is by how much food raised its revision."""
    final, histories = load.Final(), []
    for one in loads:
        history, rest = load.read_history(one.path)
        if rest is None:
            raise LabError(f"load {one.name} did not read the final state")
        histories.append(history)
        final.rows |= rest.rows
        final.span = rest.span if len(loads) == 1 else None
    if final.span:
        final.span = final.span[0] + skipped_revisions, final.span[1]
    found = load.check(load.merge(histories), final)
    wrong = found["lost"], found["duplicated"] + found["phantom"] + found["out_of_order"], found["stale_reads"]
    return Verdict(found["acknowledged"], found["unknown"], *wrong, found["reads"], found["problems"])


class Cluster(Operator):
    loads = 0
    directory: Path

    # --- Loads ---

    @contextlib.contextmanager
    def load(
        self,
        *more: str,
        host: str = layout.CLIENT,
        nodes: Sequence[str] = (),
        writers: int = 4,
        readers: int = 2,
        rate: int = RATE,
        at: str = "",
    ) -> Iterator[Load]:
        """Run exactly-once writes and linearizable reads during the body, which starts after the first writes.

        If `at` is set, it is the only address that the clients are given.
        """
        Cluster.loads += 1
        name = f"load{Cluster.loads}-{os.getpid()}"  # an earlier test session may have used the other names
        path = self.directory / f"{name}.jsonl"
        addresses = [at] if at else [self.lab.address(node) for node in nodes or self.hosts]
        endpoints = ",".join(f"{address}:{self.client_port}" for address in addresses)
        argv = [packages.PYTHON, str(load.__file__), "--endpoints", endpoints, "--name", name, "--out", str(path)]
        argv += ["--seconds", str(LOAD_S_MAX), "--writers", str(writers), "--readers", str(readers)]
        argv += ["--rate", str(rate), *more]
        path.touch()
        with path.with_suffix(".log").open("w") as log:
            process = self.lab.popen(host, argv, env=self.client_env(self.directory), stdout=log, stderr=log)
            running = Load(path, process, name)
            try:
                self.wait(lambda: running.acknowledged() > FIRST_ACKS, f"{name}'s first writes")
                yield running
            except BaseException:
                process.kill()
                process.wait()
                raise
            running.end()

    @contextlib.contextmanager
    def unmanaged_instance(self, name: str, port: int) -> Iterator[dict[str, str]]:
        """Start a second food instance on all nodes without Pacemaker. Yield the environment for its agent."""
        env = {"OCF_RESOURCE_INSTANCE": name, "OCF_RESKEY_port": str(port), "OCF_ROOT": "/usr/lib/ocf"}
        try:
            for node in self.lab.nodes:
                self.lab.run(node, [AGENT, "start"], env=env)
            yield env
        finally:
            for node in self.lab.nodes:
                self.lab.run(node, [AGENT, "stop"], env=env)

    @contextlib.contextmanager
    def one_action_at_a_time(self) -> Iterator[None]:
        """Limit Pacemaker to one action at a time, as in a cluster of two or three while any node is busy."""
        option = ["crm_attribute", "--type", "crm_config", "--name", "batch-limit"]
        self.operator(*option, "--update", "1")
        try:
            yield
        finally:
            self.operator(*option, "--delete")

    @contextlib.contextmanager
    def rarely_monitored(self) -> Iterator[None]:
        """Monitor the clone only every ten hours, so that Pacemaker learns of failures only from food's reports."""

        def set_intervals(unit: str) -> None:
            for number in (10, 11):
                operation = f'<op id="{self.resource}-monitor-interval-{number}s" interval="{number}{unit}"/>'
                self.operator("cibadmin", "--modify", "--xml-text", operation)
            self.settle()

        set_intervals("h")
        try:
            yield
        finally:
            set_intervals("s")

    # --- Status ---

    def backups(self) -> list[str]:
        primary = self.primary()
        return [node for node in self.hosts if node != primary]

    def score(self, node: str) -> int | None:
        argv = ["crm_attribute", f"--promotion={self.resource}", "-N", node, "-l", "reboot", "-G", "-q"]
        text = self.lab.run(self.on()[0], argv, check=False).stdout.strip()
        return int(text) if re.fullmatch(r"-?\d+", text) else None

    def status(self, node: str) -> dict[str, Any]:
        """Return the status that the node's daemon reports, or {} if it does not respond."""
        done = self.lab.run(node, ["foodctl", "--id", self.resource, "--output", "json", "status"], check=False)
        answers = json.loads(done.stdout or "{}").get("answers", {})
        found: dict[str, Any] = next((a for a in answers.values() if a and a["node"] == node), {})
        return found

    def runs(self, node: str) -> bool:
        """Return whether a guardian runs on the node."""
        lock = f"/run/food/{self.resource}/guardian.lock"
        return self.lab.run(node, ["flock", "--nonblock", "--shared", lock, "true"], check=False).returncode == 1

    def runs_with(self, node: str, parameter: str) -> str:
        """Return a parameter's value on the guardian's command line, or "" if there is none."""
        script = f"read pid rest </run/food/{self.resource}/guardian.lock; cat /proc/$pid/cmdline"
        line = self.lab.run(node, ["sh", "-c", script], check=False).stdout
        return line.partition(f"\0--{parameter.replace('_', '-')}\0")[2].partition("\0")[0]

    def pending(self) -> list[str]:
        """Return the actions that the CIB shows as pending."""
        argv = ["cibadmin", "--query", "--xpath", "//node_state[@join='member']//lrm_rsc_op[@rc-code='193']"]
        return re.findall(r'operation_key="(\w+)"', self.lab.run(self.on()[0], argv, check=False).stdout)

    def empty_store(self) -> None:
        """Remove the keys and leases that earlier tests on this cluster have left."""
        self.operator("foodctl", "del", "", "--prefix")
        for lease in self.operator("foodctl", "lease", "list").split():
            self.lab.run(self.on()[0], ["foodctl", "lease", "revoke", lease], check=False)  # it may have just expired
        assert not self.operator("foodctl", "lease", "list")

    def assert_converged(self) -> str:
        """Wait until all nodes have the same log position, revision and state hash. Return these as text."""
        seen: list[tuple[Any, ...]] = []

        def equal() -> bool:
            statuses = [self.status(node) for node in self.hosts]
            seen[:] = [(s["last"], s["applied"], s["revision"], s["self"]["state_hash"]) for s in statuses if s]
            return len(seen) == len(self.hosts) and len(set(seen)) == 1

        self.wait(equal, "the same state on every node")
        text = f"every node holds: entry {seen[0][0]}, revision {seen[0][2]}, state {seen[0][3]}"
        print(text)
        return text

    def epoch(self, node: str) -> int:
        return int(self.status(node)["epoch"][0])

    def reasons(self) -> list[str]:
        """Print and return the failures that crm_mon shows. Assert that each has an exit reason."""
        found = self.failures()
        for failure in found:
            self.log(f"crm_mon: {failure.operation} on {failure.node}: {failure.status}: {failure.reason}")
            assert failure.reason, f"a failure without an exit reason: {failure}"
        return [f"{failure.node}: {failure.reason}" for failure in found]

    def assert_died(self, node: str, *why: str) -> None:
        """Assert that crm_mon shows a failure on the node with one of these reasons.

        If food reported the failure itself, Pacemaker's fixed text is accepted too.
        """
        shown = [reason for reason in self.reasons() if reason.startswith(node)]
        assert any(text in reason for reason in shown for text in (*why, REPORTED)), shown

    # --- Waiting ---

    def wait(self, predicate: Callable[[], object], what: str, timeout_s: float = WAIT_S) -> None:
        self.lab.wait(predicate, timeout_s, what)

    def wait_state(self, node: str, text: str) -> None:
        """Wait until the node's food-state contains `text`."""
        self.wait(lambda: text in self.states().get(node, ""), f"{text!r} in the state of {node}")

    def wait_alone(self, node: str) -> None:
        """Wait until `node` continues alone, without its peer."""
        self.wait_state(node, " on one disk only")

    def wait_primary_not(self, *nodes: str) -> str:
        """Wait until a node other than `nodes` is promoted, and return it."""

        found = ""

        def elsewhere() -> bool:
            nonlocal found
            with contextlib.suppress(LabError):
                found = self.primary()
            return found not in ("", *nodes)

        self.wait(elsewhere, f"a primary other than {', '.join(nodes)}")
        return found

    def wait_restarted(self, node: str, pid: int) -> int:
        """Wait until the node runs a daemon other than `pid`, and return its process ID."""

        def new() -> int | None:
            with contextlib.suppress(LabError):
                found = self.daemon(node)
                if found != pid and self.status(node):
                    return found
            return None

        self.wait(new, f"a restarted daemon on {node}")
        return self.daemon(node)

    def repair(self) -> None:
        """Restore a healthy cluster: heal cut links, start the nodes that are off, and clean up failures."""
        self.lab.heal()
        off = [node for node in self.lab.nodes if not self.lab.on(node)]
        if off and len(off) < len(self.lab.nodes) and self.lab.settings.fencing:
            for node in off:
                self.lab.wait_fenced(node)
        if off:
            self.lab.start(*off)
        self.lab.wait_online()
        self.settle()
        if self.failures():
            self.wait(self._clean_up, "a clean crm_mon", 3 * WAIT_S)
            self.settle()

    def _clean_up(self) -> bool:
        """Run a cleanup, and return whether no failure is left.

        Errors are ignored: crm_resource waits for a reply that a busy Pacemaker may never send.
        """
        with contextlib.suppress(LabError):
            self.lab.run(self.on()[0], ["crm_resource", "--cleanup"])
        return not self.failures()

    # --- Pacemaker's log ---

    def mark(self) -> dict[str, int]:
        """Return the current size of every node's Pacemaker log, for `actions`."""
        paths = {node: self.lab.path(node, PACEMAKER_LOG) for node in self.lab.nodes}
        return {node: path.stat().st_size if path.exists() else 0 for node, path in paths.items()}

    def actions(self, mark: dict[str, int], *names: str) -> list[Action]:
        """Return the clone's actions that Pacemaker has requested since the mark, oldest first."""
        found = []
        year = datetime.datetime.now().year
        for node, offset in mark.items():
            with self.lab.path(node, PACEMAKER_LOG).open("rb") as file:
                file.seek(offset)
                text = file.read().decode(errors="replace")
            for stamp, _, name, resource in _STAMP.findall(text):
                if resource == self.resource and name in names:
                    at = datetime.datetime.strptime(f"{year} {stamp}", "%Y %b %d %H:%M:%S.%f").timestamp()
                    found.append(Action(at, node, name))
        return sorted(found)

    def throttled(self) -> bool:
        """Return whether Pacemaker has recently throttled actions because of high load. It logs that every 30 s."""
        paths = [self.lab.path(node, PACEMAKER_LOG) for node in self.lab.nodes]
        recent = [line for path in paths for line in path.read_text(errors="replace").splitlines()[-THROTTLE_LINES:]]
        return any("High CPU load detected" in line for line in recent)

    def diagnostics(self) -> Iterator[str]:
        """Yield crm_mon's output and the end of every node's logs, for the report of a failed test."""
        on = self.on()
        yield self.lab.run(on[0], ["crm_mon", "-A1"], check=False).stdout if on else "all nodes are off"
        for node in self.lab.nodes:
            for path in sorted(self.lab.path(node, "/var/log/food").glob("*.log")):
                yield f"--- {node}: {path}"
                yield from path.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
            path = self.lab.path(node, PACEMAKER_LOG)
            lines = path.read_text(errors="replace").splitlines() if path.exists() else []
            yield f"--- {node}: {path}, without info lines"
            yield from [line for line in lines if "info:" not in line][-LOG_LINES_SHOWN:]


def assert_clean(*loads: Load) -> Verdict:
    """Assert that there were writes and reads, that no write was lost or duplicated, and that no read was stale."""
    verdict = check_loads(*loads)
    print(verdict)
    assert (verdict.lost, verdict.duplicated, verdict.stale) == (0, 0, 0), verdict.problems
    assert verdict.acknowledged > FIRST_ACKS
    assert verdict.reads > 0
    return verdict


__all__ = ["AGENT", "CLONE", "RESOURCE", "Action", "Cluster", "Load", "Verdict", "assert_clean", "check_loads"]

"""Checks the invariants of a round, during and after the operator's commands. Each check raises Violated.

Timeouts only detect a hang, and allow for a busy machine (`eventually`).
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable

from cluster.deployment import Deployment
from cluster.impatience.plan import HARD, Round
from cluster.impatience.timeline import Timeline
from cluster.operations import RESOURCE, WAIT_S, Cluster, Load, check_loads
from lab import LabError

DIAGNOSIS_TIMEOUT_S = 30.0
CRITICAL = 2
NO_CAUSE = re.compile(r"(nobody is primary|no primary answers)(; \S+: \??)*$")
FAIL_COUNT_SET = rf"Setting fail-count-{RESOURCE}#(\w+\[\w+\])[^:]*: \S+ -> (?:[1-9]|INFINITY)"
CRASHED = r"(Could not initiate start) action for resource"
RESTART_FORGOTTEN = r"Result of monitor operation for \S+ on (\w+): .*the parameters have changed"
NO_MAJORITY = r"Result of promote operation for \S+ on (\w+): .*isolated: no answer from ([\w, ]+) \("


class Violated(Exception):
    """An invariant was violated. `kind` names it."""

    def __init__(self, kind: str, text: str) -> None:
        super().__init__(f"{kind}: {text}")
        self.kind = kind


class Oracle:
    """The checks for one round.

    Without a load, the resource is ocf:pacemaker:Stateful, which has no writes and no `foodctl check`.
    """

    def __init__(self, cluster: Cluster, load: Load | None, timeline: Timeline) -> None:
        self.cluster, self.lab, self.load, self.timeline = cluster, cluster.lab, load, timeline
        self.off: set[str] = set()  # the nodes that the round itself has turned off

    def check_no_node_fenced(self) -> None:
        if fenced := {*self.lab.nodes} - {*self.cluster.on()} - self.off:
            raise Violated("fenced", ", ".join(sorted(fenced)))

    def wait(self, kind: str, what: str, condition: Callable[[], object], limit_s: float = WAIT_S) -> None:
        try:
            self.lab.wait(lambda: self.check_no_node_fenced() or condition(), limit_s, what)
        except LabError as error:
            self.check_no_node_fenced()
            raise Violated(kind, f"{error}; {self.cluster.states()}") from None

    def wait_pacemaker_idle(self) -> None:
        self.wait("not idle", "an idle Pacemaker", self.cluster.idle)

    def wait_write_or_diagnosis(self) -> None:
        since = time.monotonic()

        def written_or_diagnosed() -> bool:
            if self.load is None or self.load.acknowledged(since):
                return True
            done = self.cluster.foodctl("check")
            self.timeline.log(f"foodctl check -> {done.code} {done.out.strip()}")
            return done.code == CRITICAL and not NO_CAUSE.search(done.out.partition(" | ")[0].strip())

        self.wait("silent", "a write, or CRITICAL with a cause", written_or_diagnosed, DIAGNOSIS_TIMEOUT_S)

    def wait_writes_resume(self) -> None:
        """Wait until writes resume without an operator's help."""
        self.wait_write_or_diagnosis()
        since = time.monotonic()
        if load := self.load:
            self.wait("stopped", "an acknowledged write", lambda: load.acknowledged(since))

    def wait_all_in_sync(self) -> None:
        """Wait until one node is primary and all are in sync, running with the latest parameter value."""

        def back() -> bool:
            if self.load is None:
                roles = ["Promoted", *["Unpromoted"] * len(self.lab.nodes[1:])]
                return self.cluster.idle() and sorted(self.cluster.instances().values()) == roles
            return self.cluster.healthy() and not self._outdated()

        self.wait("unsettled", "one primary, and all in sync with the last parameters", back)

    def _outdated(self) -> list[str]:
        found = self.lab.run(self.cluster.on()[0], ["crm_resource", "-r", RESOURCE, "-g", HARD], check=False)
        wanted = found.stdout.strip()
        return [
            node for node in self.lab.nodes if wanted.startswith("/") and wanted != self.cluster.runs_with(node, HARD)
        ]

    def check_no_unexplained_failure(self, played: Round, victim: str) -> None:
        """Check that the round's fault explains every failure. Reads the log, since a cleanup erases fail counts.

        After a refresh, Pacemaker may forget the restart for a new parameter: Stateful then keeps the old value, and
        food's primary fails a monitor to get the new one.

        If the operator stops a second node of three before a killed or stopped one is back, no majority is left.
        Pacemaker has already chosen the last node by then, and that promote must fail.
        """
        excused = {victim, *(self.timeline.found(RESTART_FORGOTTEN) if played.has("refresh") else ())}
        counted = self.timeline.found(FAIL_COUNT_SET)
        for node, silent in self.timeline.found(NO_MAJORITY):
            if len(self.lab.nodes) > 2 and (victim in silent.split(", ") or played.stops_two_nodes):
                counted.discard(f"promote_0[{node}]")
        if failed := sorted(one for one in counted if one.partition("[")[2].rstrip("]") not in excused):
            raise Violated("failed", f"{failed}; {self.cluster.failures()}")

    def check_wait_returns(self) -> None:
        """Check that `crm_resource --wait` returns.

        Only Pacemaker 2.1.7 to 3.0.1 waits for pending actions, so check those separately.
        """
        self.wait("wait", "pending actions to finish", lambda: not self.cluster.pending())
        argv = ["crm_resource", "--wait", f"--timeout={WAIT_S:.0f}"]
        if self.lab.run(self.cluster.on()[0], argv, check=False, timeout_s=2 * WAIT_S).returncode:
            raise Violated("wait", "crm_resource --wait does not return")

    def wait_ready(self, deployment: Deployment) -> None:
        try:
            self.wait("unready", "readiness for a fault", deployment.is_ready)
        except Violated:
            self.timeline.log(f"not ready: {deployment.unready_reason}")
            raise

    def controller_crashed(self) -> bool:
        """Return whether Pacemaker's controller crashed. tests/cluster/controller-crash shows that without food."""
        return bool(self.timeline.found(CRASHED))


def check_no_write_lost(load: Load, survivals: int) -> int:
    """Return how many writes were acknowledged. `survivals` counts the confirmed `foodctl member survive` commands."""
    verdict = check_loads(load, revision_jumps=survivals)
    if verdict.lost or verdict.duplicated or verdict.stale or verdict.problems:
        raise Violated("lost", f"{verdict}: {verdict.problems}")
    return verdict.acknowledged

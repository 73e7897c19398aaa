"""Several guardians' reconcilers around the simulator's CIB and CLI tools, without daemons and without Pacemaker."""

from __future__ import annotations

import json

from simulator.shell.cli import SCORE, NodeState, run_command

from food.guardian.controllers.base import Job
from food.guardian.reconciler import Reconciler
from food.pacemaker.tools import Instance

STEP_S = 0.01


class Guardians:
    """The simulated guardians. n1 is the primary; nodes beyond the first `voters` run food but have no score."""

    def __init__(self, nodes: int, voters: int = 0, watchdog_ms: int = 1500, isolation_ms: int = 1500) -> None:
        self.now = 0.0
        self.names = [f"n{number}" for number in range(1, nodes + 1)]
        self.cli_s = 0.03  # duration of a CLI call
        self.lag_s = 0.02  # until the CIB shows a score
        self.failing: set[str] = set()  # kinds of jobs, or "KIND NAME"
        self.hanging: set[str] = set()  # kinds of jobs
        self.cib = {name: NodeState(role="backup") for name in self.names}
        self.unpromotable: set[str] = set()  # the nodes that the scheduler would not promote, whatever their scores
        self.jobs: list[tuple[float, str, str]] = []  # when, on which node, which
        self.killed: dict[str, float] = {}
        self._stalls: dict[str, float] = {}  # by node: when its daemon's pause ends
        self._running_jobs: list[tuple[float, str, Job]] = []
        self._writes: list[tuple[float, str, list[str]]] = []
        self.of = {name: Reconciler(0.0, watchdog_ms, Instance("food", name)) for name in self.names}
        members = self.names[: voters or nodes]
        for name, reconciler in self.of.items():
            others = [member for member in members if member != name]
            needed = 1 if len(members) == 2 and name in members else len(members) // 2 + 1
            reconciler.watchdog.isolation_ms = isolation_ms
            reconciler.members_changed(others, needed, [])
            reconciler.role_changed("primary" if name == "n1" else "backup", 0.0)
            reconciler.request_score(1, 1000 if name == "n1" else 100 if name in members else None, "", False, 0.0)

    @property
    def scores(self) -> dict[str, int | None]:
        return {name: node.score if SCORE in node.attributes else None for name, node in self.cib.items()}

    @property
    def default_scores(self) -> dict[str, str]:
        return {name: node.default_score for name, node in self.cib.items() if node.default_score}

    @property
    def attributes(self) -> dict[tuple[str, str], str]:
        """The node attributes other than the score, by node and name."""
        pairs = ((name, *pair) for name, node in self.cib.items() for pair in node.attributes.items())
        return {(name, key): value for name, key, value in pairs if key != SCORE}

    def stall(self, seconds: float, *names: str) -> None:
        self._stalls |= dict.fromkeys(names, self.now + seconds)

    def run(self, seconds: float) -> Guardians:
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S
            while self._writes and self._writes[0][0] <= self.now:
                run_command(self.cib, *self._writes.pop(0)[1:])
            for entry in [entry for entry in self._running_jobs if entry[0] <= self.now]:
                self._running_jobs.remove(entry)
                self._finish_job(*entry[1:])
            for name, reconciler in self.of.items():
                self._iterate(name, reconciler)
        return self

    def logged(self, name: str, substring: str) -> int:
        return sum(substring in text for _, text in self.of[name].outbox.lines)

    def ran(self, kind: str) -> list[tuple[float, str, str]]:
        return [job for job in self.jobs if job[2].startswith(kind)]

    def _iterate(self, name: str, reconciler: Reconciler) -> None:
        if name not in self.killed and self.now >= self._stalls.get(name, 0.0):
            reconciler.watchdog.on_heartbeat(self.now)
        if reconciler.decide_kill(self.now):
            self.killed[name] = self.now
        while job := reconciler.next_job(self.now):
            self.jobs.append((self.now, name, repr(job)[4:-1]))
            self._running_jobs.append((self.now + (3.0 if job.kind in self.hanging else self.cli_s), name, job))

    def _finish_job(self, name: str, job: Job) -> None:
        argv, status, output, error = self.of[name].command(job), 0, "", ""
        if {job.kind, f"{job.kind} {job.name}"} & (self.failing | self.hanging):
            status, error = 1, "tool: broken"
        elif job.kind in ("set_score", "delete_score", "refresh_attributes"):
            self._writes.append((self.now + self.lag_s, name, argv))
        elif job.kind.endswith("successor"):
            scores = self.scores | json.loads(job.value)["scores"]
            candidates = [node for node, score in scores.items() if (score or 0) > 0 and node not in self.unpromotable]
            output = json.dumps({"promoted": candidates[:1], "stopped": []})
        else:
            status, output = run_command(self.cib, name, argv)
        self.of[name].on_job_done(job, status, output, error, self.now)

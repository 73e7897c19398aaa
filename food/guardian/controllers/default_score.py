"""The floor: a permanent promotion score of -INFINITY, which counts whenever a node has no other one.

Pacemaker takes a missing score for -1. A location constraint for the promoted role, such as the one that a move leaves
behind, outweighs that: Pacemaker would demote a healthy primary for a node that must not lead. No constraint outweighs
-INFINITY. It has to be permanent, because Pacemaker plans that demote as the node joins, before food runs there. So
neither a stop nor a release deletes it.

Pure: see base.py.
"""

from collections.abc import Iterator

from food.guardian.controllers.attributes import AttributeController
from food.guardian.controllers.base import Backoff, Controller, Job, JobResult, Outbox
from food.guardian.controllers.corosync import NodeListController
from food.guardian.pacemaker import INFINITY, Instance

CHECK_S = 60.0  # an operator may push a configuration without it


class DefaultScoreController(Controller):
    """Reads first, and writes only what is missing, once the role has settled: the floor is part of the configuration,
    and each change of that makes Pacemaker abort its transition."""

    def __init__(
        self, outbox: Outbox, instance: Instance, nodes: NodeListController, attributes: AttributeController
    ) -> None:
        super().__init__(outbox)
        self._instance = instance
        self._nodes = nodes
        self._attributes = attributes
        self._others: list[str] = []
        self._to_check: list[str] = []
        self._missing = ""  # the node that was just found without one
        self._check_at = 0.0
        self._tries = Backoff("writing the permanent promotion score", outbox)

    def set_peers(self, others: list[str]) -> None:
        """The primary keeps the floors of the other members, too: their nodes may be off, or run an older food."""
        if {*others} - {*self._others}:
            self._check_at = 0.0
        self._others = others

    def reset(self) -> None:
        """The next resource may have another name."""
        self._to_check, self._missing, self._check_at = [], "", 0.0

    # Jobs

    def jobs(self, now: float) -> Iterator[Job]:
        if now < self._due_at():
            return
        if not self._to_check:
            self._check_at = now + CHECK_S
            self._to_check = [self._instance.node, *(node for node in self._nodes.peer_names() if node in self._others)]
        node = self._to_check[0]
        yield Job("set_default_score" if node == self._missing else "get_default_score", node)

    def _due_at(self) -> float:
        return max(self._attributes.quiet_until, self._tries.at, 0.0 if self._to_check else self._check_at)

    def wake_times(self) -> Iterator[float]:
        yield self._due_at()

    # Answers

    def on_checked(self, job: Job, answer: JobResult, now: float) -> None:
        if answer.succeeded and answer.value != -INFINITY:
            self._missing = job.name
        else:
            self._ended(job.name, answer, now)

    def on_written(self, job: Job, answer: JobResult, now: float) -> None:
        if answer.succeeded:
            self._outbox.log("notice", f"set the permanent promotion score of {job.name} to -INFINITY")
        self._ended(job.name, answer, now)

    def _ended(self, node: str, answer: JobResult, now: float) -> None:
        """A node whose tool fails does not hold up the others. The next round tries it again."""
        self._missing = ""
        self._to_check = [other for other in self._to_check if other != node]
        if not answer.succeeded:
            self._tries.on_failure(now, answer.error)
            self._check_at = now
        elif not self._to_check and self._check_at > now:
            self._tries.on_success()

"""Maintain the default score: a permanent promotion score of -INFINITY that applies when a node has no other score.

Pacemaker treats a missing score as -1. A location constraint for the promoted role, such as the one that a move leaves
behind, outweighs that: Pacemaker would demote a healthy primary for a node that must not be promoted. No constraint
outweighs -INFINITY. It has to be permanent, because Pacemaker plans that demote as the node joins, before food starts
there. So neither a stop nor a release deletes it. The agent writes it before a start ends (agent/startup.py), and this
controller restores it.

A node that has never run food may not have it yet. If a constraint prefers such a node, Pacemaker tries to move the
role there, and demotes the primary. That happens only once, because food then sets the score.

This module does no I/O; base.py explains how controllers are driven.
"""

from collections.abc import Iterator

from food.guardian.controllers.attributes import DEFER_S_MAX, AttributeController
from food.guardian.controllers.base import Backoff, Controller, Job, JobResult, Outbox
from food.guardian.controllers.corosync import NodeListController
from food.pacemaker.tools import Instance
from food.shared.cluster.cluster_options import INFINITY

CHECK_S = 60.0  # an operator may push a configuration that lacks the default score


class DefaultScoreController(Controller):
    """Controller that gives nodes a permanent promotion score of -INFINITY, which applies when they have no other.

    It writes only missing scores, and waits while Pacemaker may be promoting or demoting. These scores are part of the
    configuration, and every configuration change makes Pacemaker abort its transition. The wait ends after
    DEFER_S_MAX seconds, because the missing score may be the very reason why the role keeps moving.
    """

    def __init__(
        self, outbox: Outbox, instance: Instance, nodes: NodeListController, attributes: AttributeController
    ) -> None:
        super().__init__(outbox)
        self._instance = instance
        self._nodes = nodes
        self._attributes = attributes
        self._peers: list[str] = []
        self._nodes_to_check: list[str] = []
        self._node_without_score = ""  # the node that was just found to lack a default score
        self._check_at = 0.0
        self._overdue_at = 0.0  # when the current pass over the nodes stops waiting for the role to settle
        self._backoff = Backoff("writing the permanent promotion score", outbox)

    def set_peers(self, peers: list[str]) -> None:
        """Set the other nodes whose permanent promotion score this node keeps at -INFINITY.

        The primary does this for all members, because their nodes may be off.
        """
        if {*peers} - {*self._peers}:
            self._check_at = 0.0
        self._peers = peers

    def reset(self) -> None:
        """Start checking the nodes' permanent promotion scores from the beginning.

        This is needed when a resource takes over a daemon that systemd started, because its name may be different.
        """
        self._nodes_to_check, self._node_without_score, self._check_at = [], "", 0.0

    # Jobs

    def jobs(self, now: float) -> Iterator[Job]:
        if not self._nodes_to_check and now >= self._due_at():
            self._begin_pass(now)
        if now < self._due_at():
            return
        node = self._nodes_to_check[0]
        yield Job("set_default_score" if node == self._node_without_score else "get_default_score", node)

    def _begin_pass(self, now: float) -> None:
        self._check_at = now + CHECK_S
        self._overdue_at = now + DEFER_S_MAX
        listed_peers = [node for node in self._nodes.peer_names() if node in self._peers]
        self._nodes_to_check = [self._instance.node, *listed_peers]

    def _due_at(self) -> float:
        """Return when the next job of the current pass is due, or else when the next pass begins."""
        due_at = min(self._attributes.deferred_until, self._overdue_at) if self._nodes_to_check else self._check_at
        return max(due_at, self._backoff.retry_at)

    def wake_times(self) -> Iterator[float]:
        yield self._due_at()

    # Job results

    def on_checked(self, job: Job, result: JobResult, now: float) -> None:
        if result.succeeded and result.value != -INFINITY:
            self._node_without_score = job.name
        else:
            self._finish_node(job.name, result, now)

    def on_written(self, job: Job, result: JobResult, now: float) -> None:
        if result.succeeded:
            self._outbox.log(
                "notice",
                f"permanent promotion score of {job.name} set to -INFINITY, so that Pacemaker promotes"
                " that node only while food sets a transient score there",
            )
        self._finish_node(job.name, result, now)

    def _finish_node(self, node: str, result: JobResult, now: float) -> None:
        """Finish checking or writing the permanent promotion score of `node`, and move on to the next node.

        A failure does not block the other nodes, and is retried in the next pass over all nodes.
        """
        self._node_without_score = ""
        self._nodes_to_check = [other for other in self._nodes_to_check if other != node]
        if not result.succeeded:
            self._backoff.on_failure(now, result.error)
            self._check_at = now
        elif not self._nodes_to_check and self._check_at > now:
            self._backoff.on_success()

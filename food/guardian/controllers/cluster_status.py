"""Poll Pacemaker to learn whether it would promote this node, and whether it is about to promote any node.

A poll runs crm_mon. It then asks the scheduler the daemon's question, and reads the fencing history if a node is
unclean. food/daemon/control/cluster_status.py evaluates the result. A repeated question gets the last answer instead,
if a query that began after the request finds the CIB unchanged.

This module does no I/O; base.py explains how controllers are driven.
"""

from __future__ import annotations

from collections.abc import Iterator

from food.guardian.controllers.base import Backoff, Controller, Job, JobResult, Outbox
from food.guardian.controllers.cib_version import CibReading
from food.guardian.controllers.scheduler import plan_job
from food.pacemaker.fencing_history import FencingHistory
from food.pacemaker.tools import Argv, Element, Fields, Instance
from food.shared.cluster.cluster_options import INFINITY, PROMOTED

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from food.shared.wire.guardian_packets import ClusterStatus, Question, Scenario

CHANGING_ROLES = ("Starting", "Stopping", "Promoting", "Demoting", "Migrating")  # while that action is pending
HISTORY_WAIT_S = 2.0  # a fencer that hangs must not hold back the scheduler's refusal of an interim primary


def get_crm_mon(instance: Instance) -> Argv:
    """Return the crm_mon command line. It excludes the operation and fencing histories, which can be large and slow."""
    return ["crm_mon", "--output-as=xml", "--exclude=all", "--include=dc,nodes,resources,bans"]


class ClusterStatusController(Controller):
    def __init__(self, outbox: Outbox, instance: Instance, reading: CibReading) -> None:
        super().__init__(outbox)
        self._reading = reading
        self._last_status: ClusterStatus | None = None  # if only a change of the CIB can outdate it
        self._is_confirming = False  # whether the running query of the CIB's version began after the request
        self._instance = instance
        self._is_requested = False
        self._next_question: Question | None = None  # for the poll that begins next
        self._question: Question | None = None  # of the poll in progress
        self._status: ClusterStatus | None = None  # what the poll in progress has found so far
        self._scenario: Scenario | None = None  # whose plan that poll still needs
        self._unclean_nodes: list[str] = []  # whose fencing history that poll still needs
        self._history: FencingHistory | None = None  # that no poll has used yet
        self._history_due_at = 0.0  # when that poll ends without its own history
        self.error = ""  # why the last poll has failed
        self._backoff = Backoff("reading Pacemaker's status", outbox)
        self._scheduler_backoff = Backoff("asking Pacemaker's scheduler whether it would promote this node", outbox)

    def request(self, request_id: int, question: Question | None = None) -> None:
        """Schedule a poll that begins after this request, and acknowledge the request without waiting for it."""
        self._is_requested = True
        self._is_confirming = False
        self._next_question = question
        self._outbox.reply(request_id)

    def reset(self) -> None:
        self._is_requested = False
        self._status = self._last_status = None

    def jobs(self, now: float) -> Iterator[Job]:
        self._deliver_if_complete(now)
        if self._status and self._scenario:
            yield plan_job("get_plan", self._scenario)
        elif self._status:
            yield Job("get_fence_events")
        elif self._is_requested:
            yield Job("get_cib_version" if self._known_answer(now) else "get_crm_mon")

    def _known_answer(self, now: float) -> ClusterStatus | None:
        """Return the last status as the answer to the pending question, unless the question or the CIB has changed."""
        status, question = self._last_status, self._next_question
        if not status or not question or self._reading.is_outdated(now):
            return None
        if question != status["question"] | {"asked_ms": question["asked_ms"]}:
            return None
        return status | {"question": question}

    def wake_times(self) -> Iterator[float]:
        if self._status and not self._scenario:
            yield self._history_due_at

    def on_job_started(self, job: Job, now: float) -> None:
        if job.kind == "get_cib_version":
            self._is_confirming = self._is_requested
        elif job.kind == "get_crm_mon":
            self._is_requested = False
            self._question = self._next_question
            self._last_status = None
            self._reading.begin()

    def on_cib_version(self, now: float) -> None:
        """Answer the request with the last status, if the query that has just ended shows that it still holds."""
        if self._is_requested and self._is_confirming and (status := self._known_answer(now)):
            self._is_requested = False
            self._outbox.cluster_statuses.append(status)

    def on_result(self, job: Job, result: JobResult, now: float) -> None:
        if not isinstance(result.value, list):
            self.error = result.error
            self._backoff.on_failure(now, result.error)
            self._outbox.cluster_statuses.append(None)
            return
        self._backoff.on_success()
        self.error = ""
        self._status, bans = summarize_status(result.value, self._instance)
        self._scenario = None
        if question := self._question:
            self._status["question"] = question
            # In maintenance, the simulation would promote a node although Pacemaker does nothing.
            if self._status["clone"] and not _is_in_maintenance(result.value, self._instance):
                self._scenario = question["scenario"].copy()
                self._scenario["ignored_bans"] = bans if question.get("ignores_bans") else []
        nodes = (fields for tag, fields, _ in result.value if tag == "node")
        self._unclean_nodes = [fields.get("name", "") for fields in nodes if fields.get("unclean") == "true"]
        self._history_due_at = now + HISTORY_WAIT_S
        self._deliver_if_complete(now)

    def on_plan(self, job: Job, result: JobResult, now: float) -> None:
        plan: Any = result.value
        self._history_due_at = now + HISTORY_WAIT_S
        self._scenario = None
        if self._status is None:
            return
        if result.succeeded:
            self._scheduler_backoff.on_success()
            # Only the ban's entry goes to the daemon, because those of all rules might not fit into a packet.
            if attributes := plan.pop("rule_attributes", {}).get(self._status["ban"]):
                self._status["ban_attributes"] = attributes
            self._status["plan"] = plan
            # A failed fencing changes the history, and not always the CIB. An unclean node makes the status busy.
            if not plan.get("depends_on_time") and not self._status["busy"]:
                self._last_status = self._status
        else:
            self._scheduler_backoff.on_failure(now, result.error)
            self._status["scheduler_error"] = result.error
        self._deliver_if_complete(now)

    def on_fence_events(self, job: Job, result: JobResult, now: float) -> None:
        self._history = result.value if isinstance(result.value, FencingHistory) else None
        self._history_due_at = now
        self._deliver_if_complete(now)

    def _deliver_if_complete(self, now: float) -> None:
        """Deliver the status once it has its plan and history. A history that is late serves the next poll."""
        if not self._status or self._scenario:
            return
        if self._unclean_nodes and now < self._history_due_at:
            return
        if self._unclean_nodes and self._history:
            self._status["unfenced"] = _with_failed_fencing(self._unclean_nodes, self._history)
        self._outbox.cluster_statuses.append(self._status)
        self._status = self._history = None


def _with_failed_fencing(nodes: list[str], history: FencingHistory) -> dict[str, str]:
    """Return those of the nodes whose last fencing has failed, each with a text that changes with every attempt.

    That no fencing is pending is not enough. Pacemaker may not have asked for one yet, or may not have processed its
    success.
    """
    found = {}
    for node in nodes:
        try:
            record = history.record_of(node)
        except ValueError:  # an invalid time leaves the order unknown
            continue
        if record.failed_at and not record.has_unfinished:
            found[node] = f"{record.attempts} {record.failed_at}"
    return found


def summarize_status(elements: list[Element], instance: Instance) -> tuple[ClusterStatus, list[str]]:
    """Extract from crm_mon's XML the state of the cluster and of food's clone, and the IDs of the instance's bans."""
    dc: Fields = {}
    bans: list[Fields] = []
    promoted_resources: list[Fields] = []  # food's promoted instances, on any node
    own_resource: Fields = {}  # food's instance on this node
    enclosing: dict[str, Fields] = {}  # the group and the clone around food, by tag
    running: list[str] = []
    busy = False  # an action, a fencing or a node's join is pending
    for tag, fields, ancestors in elements:
        parent, parent_fields = ancestors[-1] if ancestors else ("", {})
        if tag == "current_dc":
            dc = fields
        elif tag == "ban":
            bans.append(fields)
        elif tag == "resource":
            busy = busy or _has_pending_action(fields)
            if _plain_id(fields) == instance.resource:  # on any node, because a pending demote hides an instance
                enclosing = dict(ancestors)
        elif tag == "node" and parent == "nodes":
            busy = busy or "true" in (fields.get("unclean"), fields.get("pending"))
        elif tag == "node" and parent == "resource" and _plain_id(parent_fields) == instance.resource:
            # crm_mon lists each instance as a resource element, with the node that it runs on as a child.
            if parent_fields.get("role") in PROMOTED:
                promoted_resources.append(parent_fields)
            if not _has_pending_action(parent_fields) and parent_fields.get("failed") != "true":
                running.append(fields.get("name", ""))
            if fields.get("name", "").lower() == instance.node.lower():
                own_resource = parent_fields
    enclosing_ids = {instance.resource, *map(_plain_id, enclosing.values())}
    bans_here = [ban for ban in bans if ban.get("node", "").lower() == instance.node.lower()]
    own_bans = [ban for ban in bans_here if ban.get("resource") in enclosing_ids]
    clone = enclosing.get("clone", {})
    ban_ids = [ban.get("id", "") for ban in own_bans if ban.get("weight") == str(-INFINITY)]
    status: ClusterStatus = {
        "clone": _plain_id(clone) if clone.get("multi_state") == "true" else "",
        "managed": all(fields.get("managed") != "false" for fields in (own_resource, *promoted_resources)),
        "busy": busy or dc.get("present") != "true",
        "quorum": dc.get("with_quorum") == "true",
        "promoted": bool(promoted_resources),
        "ban": ban_ids[0] if ban_ids else "",
        "running": running,
    }
    return status, ban_ids


def _is_in_maintenance(elements: list[Element], instance: Instance) -> bool:
    """Return whether an operator has made this node's instance, or a promoted one, unmanaged.

    Pacemaker also shows an instance as unmanaged if a failure or a frozen ticket blocks it.
    """
    for tag, fields, ancestors in elements:
        parent, resource = ancestors[-1] if ancestors else ("", {})
        if tag != "node" or parent != "resource" or _plain_id(resource) != instance.resource:
            continue
        is_relevant = resource.get("role") in PROMOTED or fields.get("name", "").lower() == instance.node.lower()
        if is_relevant and resource.get("managed") == "false" and resource.get("blocked") != "true":
            return True
    return False


def _has_pending_action(resource: Fields) -> bool:
    """Return whether an action of the resource is pending. Only a monitor or a notification shows as `pending`."""
    return "pending" in resource or resource.get("role") in CHANGING_ROLES


def _plain_id(fields: Fields) -> str:
    """Return an element's ID without the clone instance suffix, such as ":0"."""
    return fields.get("id", "").partition(":")[0]

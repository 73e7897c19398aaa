"""Poll crm_mon to learn whether Pacemaker would promote this node, and whether it is about to promote any node.

food/daemon/cluster_status.py evaluates the result. If a node is unclean, the poll also reads the fencing history, and
for a handover the constraints. score.py and stall.py reuse `summarize_status` to find out whether a peer could be
promoted.

This module does no I/O; base.py explains how controllers are driven.
"""

from __future__ import annotations

from collections.abc import Iterator

from food.guardian.controllers.base import Backoff, Controller, Job, JobResult, Outbox
from food.guardian.dependencies import has_dependency
from food.pacemaker.fencing_history import FencingHistory
from food.pacemaker.tools import Argv, Element, Fields, Instance
from food.shared.cluster.cluster_options import INFINITY, PROMOTED

TYPE_CHECKING = False
if TYPE_CHECKING:
    from food.shared.wire.guardian_packets import ClusterStatus

UNPROMOTED_TARGET_ROLES = ("stopped", "unpromoted", "slave")
CHANGING_ROLES = ("Starting", "Stopping", "Promoting", "Demoting", "Migrating")  # while that action is pending


def get_crm_mon(instance: Instance) -> Argv:
    """Return the crm_mon command line. It excludes the operation and fencing histories, which can be large and slow."""
    return ["crm_mon", "--output-as=xml", "--exclude=all", "--include=dc,options,nodes,resources,bans"]


class ClusterStatusController(Controller):
    def __init__(self, outbox: Outbox, instance: Instance) -> None:
        super().__init__(outbox)
        self._instance = instance
        self._is_requested = False
        self._requested_ms: int | None = None  # of a handover's request, until a poll begins after it
        self._poll_requested_ms: int | None = None  # of the handover's request that the poll in progress answers
        self._status: ClusterStatus | None = None  # crm_mon's part of the poll in progress
        self._unclean_nodes: list[str] = []  # whose fencing history that poll still needs
        self._backoff = Backoff("asking Pacemaker whether it would promote this node", outbox)

    def request(self, request_id: int, requested_ms: int | None = None) -> None:
        """Schedule a run of crm_mon, and acknowledge the daemon's request `request_id` without waiting for it.

        With `requested_ms`, a poll that has already begun does not count.
        """
        self._is_requested = True
        if requested_ms is not None:
            self._requested_ms = requested_ms
        self._outbox.reply(request_id)

    def reset(self) -> None:
        self._is_requested, self._requested_ms, self._status = False, None, None

    def jobs(self, now: float) -> Iterator[Job]:
        if self._status:
            yield Job("get_fence_events" if self._unclean_nodes else "get_constraints")
        elif self._is_requested or self._requested_ms is not None:
            yield Job("get_crm_mon")

    def on_job_started(self, job: Job, now: float) -> None:
        if job.kind == "get_crm_mon":
            self._poll_requested_ms, self._requested_ms = self._requested_ms, None

    def on_result(self, job: Job, result: JobResult, now: float) -> None:
        self._is_requested = False
        if not isinstance(result.value, list):
            self._backoff.on_failure(now, result.error)
            self._outbox.cluster_statuses.append(None)
            return
        self._backoff.on_success()
        self._status = summarize_status(result.value, self._instance)
        nodes = (fields for tag, fields, _ in result.value if tag == "node")
        self._unclean_nodes = [fields.get("name", "") for fields in nodes if fields.get("unclean") == "true"]
        self._deliver_if_complete()

    def on_fence_events(self, job: Job, result: JobResult, now: float) -> None:
        if self._status and isinstance(result.value, FencingHistory):
            self._status["unfenced"] = _with_failed_fencing(self._unclean_nodes, result.value)
        self._unclean_nodes = []
        self._deliver_if_complete()

    def on_constraints(self, job: Job, result: JobResult, now: float) -> None:
        if self._status and self._poll_requested_ms is not None:
            own_ids, elements = {self._instance.resource, self._status["clone"]} - {""}, result.value
            self._status["requested_ms"] = self._poll_requested_ms
            self._status["dependent"] = not isinstance(elements, list) or has_dependency(elements, own_ids)
        self._poll_requested_ms = None
        self._deliver_if_complete()

    def _deliver_if_complete(self) -> None:
        if self._status and not self._unclean_nodes and self._poll_requested_ms is None:
            self._outbox.cluster_statuses.append(self._status)
            self._status = None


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


def summarize_status(elements: list[Element], instance: Instance) -> ClusterStatus:
    """Extract from crm_mon's XML the facts that decide whether Pacemaker can promote `instance`."""
    dc: Fields = {}
    options: Fields = {}
    own_node: Fields = {}
    bans: list[Fields] = []
    promoted_resources: list[Fields] = []  # food's promoted instances, on any node
    own_resource: Fields = {}  # food's instance on this node
    own_ancestors: dict[str, Fields] = {}  # that instance and the group and clone around it, by tag
    running: list[str] = []
    busy = False  # an action, a fencing or a node's join is pending
    for tag, fields, ancestors in elements:
        parent, parent_fields = ancestors[-1] if ancestors else ("", {})
        if tag == "current_dc":
            dc = fields
        elif tag == "cluster_options":
            options = fields
        elif tag == "ban":
            bans.append(fields)
        elif tag == "resource":
            busy = busy or _has_pending_action(fields)
        elif tag == "node" and parent == "nodes":
            busy = busy or "true" in (fields.get("unclean"), fields.get("pending"))
            if fields.get("name", "").lower() == instance.node.lower():
                own_node = fields
        elif tag == "node" and parent == "resource" and _plain_id(parent_fields) == instance.resource:
            # crm_mon lists each instance as a resource element, with the node that it runs on as a child.
            if parent_fields.get("role") in PROMOTED:
                promoted_resources.append(parent_fields)
            if not _has_pending_action(parent_fields) and parent_fields.get("failed") != "true":
                running.append(fields.get("name", ""))
            if fields.get("name", "").lower() == instance.node.lower():
                own_resource, own_ancestors = parent_fields, dict(ancestors)
    enclosing_ids = {_plain_id(fields) for fields in own_ancestors.values()}
    bans_here = [ban for ban in bans if ban.get("node", "").lower() == instance.node.lower()]
    own_bans = [ban for ban in bans_here if ban.get("resource") in enclosing_ids]
    clone = own_ancestors.get("clone", {})
    own_ban_id = next((ban.get("id", "") for ban in own_bans if ban.get("weight") == str(-INFINITY)), "")
    target_roles = (fields.get("target_role", "").lower() for fields in (own_resource, clone))
    is_disabled = any(role in UNPROMOTED_TARGET_ROLES for role in target_roles)
    return {
        "clone": _plain_id(clone) if clone.get("multi_state") == "true" else "",
        "managed": all(fields.get("managed") != "false" for fields in (own_resource, *promoted_resources)),
        "busy": busy or dc.get("present") != "true",
        "quorum": dc.get("with_quorum") == "true",
        "promoted": bool(promoted_resources),
        "ban": own_ban_id,
        "running": running,
        "demoted_by_target_role": is_disabled or options.get("stop-all-resources") == "true",
        "leaving": any(own_node.get(name) == "true" for name in ("standby", "standby_onfail", "shutdown")),
    }


def _has_pending_action(resource: Fields) -> bool:
    """Return whether an action of the resource is pending. Only a monitor or a notification shows as `pending`."""
    return "pending" in resource or resource.get("role") in CHANGING_ROLES


def _plain_id(fields: Fields) -> str:
    """Return an element's ID without the clone instance suffix, such as ":0"."""
    return fields.get("id", "").partition(":")[0]

"""Read the CIB's status section: which nodes are online, and what Pacemaker last did with a resource on each."""

from __future__ import annotations

from enum import Enum, auto
from xml.etree.ElementTree import Element

from food.pacemaker.cib import Cib, Resource, is_false, is_true, resource_id, score

OCF_SUCCESS, OCF_ERR_INSTALLED, OCF_RUNNING_PROMOTED = "0", "5", "8"
OCF_DEGRADED, OCF_DEGRADED_PROMOTED = "190", "191"  # the instance runs; food's parameter `degraded` enables them
OCF_HARD_ERRORS = ("2", "3", "4", OCF_ERR_INSTALLED, "6")  # they keep a resource off the node until a cleanup


class Instance(Enum):
    """The state of a resource on one node, according to the CIB. After a failed operation it counts as stopped."""

    STOPPED = auto()
    UNPROMOTED = auto()
    PROMOTED = auto()


def has_dc(cib: Cib) -> bool:
    return cib.root.get("dc-uuid", "0") != "0"


def lacks_quorum(cib: Cib) -> bool:
    """Return whether this partition is known to have no quorum.

    Without a DC the result is False, because the CIB's `have-quorum` is then out of date.
    """
    return has_dc(cib) and is_false(cib.root.get("have-quorum"))


def is_online(cib: Cib, node: str) -> bool:
    state = _node_state(cib, node)
    return _is_set(state.get("in_ccm")) and _is_set(state.get("crmd"))


def is_lost(cib: Cib, node: str) -> bool:
    """Return whether the node left without a shutdown, and has not been fenced since."""
    return not is_online(cib, node) and _node_state(cib, node).get("expected") == "member"


def awaits_fencing(cib: Cib, node: str) -> bool:
    """Return whether the node left without a shutdown, or was never seen, and has not been fenced since."""
    if is_online(cib, node) or is_false(cib.option("stonith-enabled")):
        return False
    state = _node_state(cib, node)
    if expected := state.get("expected"):
        return expected == "member"
    return not _is_set(state.get("in_ccm")) and not is_false(cib.option("startup-fencing"))


def instance(cib: Cib, resource: Resource, node: str) -> Instance:
    operations = _operations(cib, resource, node)
    if not operations or not is_online(cib, node) or _is_starting(cib, resource, node):
        return Instance.STOPPED
    action, result = operations[-1].get("operation"), operations[-1].get("rc-code")
    if result in (OCF_RUNNING_PROMOTED, OCF_DEGRADED_PROMOTED) or (action, result) == ("promote", OCF_SUCCESS):
        return Instance.PROMOTED
    return Instance.UNPROMOTED if result in (OCF_SUCCESS, OCF_DEGRADED) and action != "stop" else Instance.STOPPED


def hard_failure(cib: Cib, resource: Resource, node: str) -> Element | None:
    """Return the CIB's record of an operation whose hard OCF error keeps the resource off the node, or None.

    The operation history is searched because a failed probe leaves no fail count.
    """
    if instance(cib, resource, node) is not Instance.STOPPED:  # the failure has expired
        return None
    return next((op for op in _operations(cib, resource, node) if op.get("rc-code") in OCF_HARD_ERRORS), None)


def reached_fail_limit(cib: Cib, resource: Resource, node: str) -> bool:
    counts = (value for name, value in cib.attributes(node).items() if name.startswith(f"fail-count-{resource.id}#"))
    return sum(map(score, counts)) >= resource.migration_threshold


def needs_cleanup(cib: Cib, resource: Resource, node: str) -> bool:
    """Return whether a failure keeps the resource off the node until a cleanup."""
    return hard_failure(cib, resource, node) is not None or reached_fail_limit(cib, resource, node)


def has_failed(cib: Cib, resource: Resource, node: str) -> bool:
    """Return whether the resource's last start on the node failed, or a failure keeps it off that node."""
    starts = [op for op in _operations(cib, resource, node) if op.get("operation") == "start"]
    if starts and starts[-1].get("rc-code") != OCF_SUCCESS:
        return True
    return needs_cleanup(cib, resource, node)


def exit_reason(cib: Cib, resource: Resource, node: str) -> str:
    """Return the agent's explanation of its latest failure on the node, or ""."""
    return next(filter(None, (op.get("exit-reason") for op in reversed(_operations(cib, resource, node)))), "")


def restarting_parameters(cib: Cib, resource: Resource) -> set[str]:
    """Return the parameters that the running instances cannot reload, according to the agents that started them."""
    operations = (op for node in cib.names.values() for op in _operations(cib, resource, node))
    return {name for op in operations for name in op.get("op-force-restart", "").split()}


def can_reload(cib: Cib, resource: Resource, node: str) -> bool:
    """Return whether Pacemaker can reload the node's instance. Otherwise any change of a parameter can restart it.

    A probe that finds the instance running, as after a cleanup, is also recorded as its last failure. That record lacks
    the restart digest, which a reload needs, and counts until the next start, promote or demote. The transition that
    restarts the instance also deletes the record, so it is sometimes aborted in favor of a reload.
    """
    if instance(cib, resource, node) is Instance.STOPPED:
        return True
    operations = [op for op in _operations(cib, resource, node) if op.get("interval") == "0"]
    latest = (op for op in operations if op.get("call-id") == operations[-1].get("call-id"))
    return not any(op.get("operation") == "monitor" and op.get("op-restart-digest") is None for op in latest)


def _node_state(cib: Cib, node: str) -> Element:
    states = (state for state in cib.root.iterfind("status/node_state") if state.get("uname") == node)
    return next(states, Element("node_state"))


def _is_set(value: str | None) -> bool:
    """Return whether a node's `in_ccm` or `crmd` attribute in the CIB means that it is up.

    The value is a word such as "true" or "online" or, from Pacemaker 2.1.7 on, a timestamp that is 0 for "no".
    """
    return value == "online" or is_true(value) or score(value) > 0


def _is_starting(cib: Cib, resource: Resource, node: str) -> bool:
    """Return whether a start is pending.

    Its record replaces that of the stop, so the latest finished operation may be a monitor of the previous instance.
    """
    return any((op.get("operation"), op.get("call-id")) == ("start", "-1") for op in _history(cib, resource, node))


def _history(cib: Cib, resource: Resource, node: str) -> list[Element]:
    histories = _node_state(cib, node).iterfind("lrm/lrm_resources/lrm_resource")
    return [op for history in histories if resource_id(history) == resource.id for op in history]


def _operations(cib: Cib, resource: Resource, node: str) -> list[Element]:
    """Return the resource's finished operations on the node from the CIB's history, oldest first.

    Pending operations, which have the call ID -1, are left out.
    """
    finished = (op for op in _history(cib, resource, node) if op.get("call-id", "").isdecimal())
    return sorted(finished, key=lambda op: int(op.get("call-id", "")))

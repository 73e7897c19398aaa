"""Extract what the alert needs from the CIB and the fencing history. This module does no I/O."""

from __future__ import annotations

from dataclasses import dataclass

from food.pacemaker import instances
from food.pacemaker.cib import Cib, Resource
from food.pacemaker.fencing_history import FencingHistory, completed_at
from food.pacemaker.tools import Fields


@dataclass(frozen=True)
class NodeView:
    is_online: bool = True
    is_lost: bool = False  # it has left without a shutdown, and has not been fenced yet
    health: str = ""  # food-health; empty if food does not run there
    codes: tuple[str, ...] = ()  # food-problems
    state: str = ""  # food-state
    failure_id: str = ""  # identifies food's latest failure on the node
    failure_reason: str = ""
    fenced_s: int = 0  # when its latest successful fencing ended, in Unix time by this node's clock


@dataclass(frozen=True)
class View:
    primary: str  # the node that Pacemaker has promoted, or ""
    nodes: dict[str, NodeView]

    @property
    def online(self) -> list[str]:
        return [name for name, node in self.nodes.items() if node.is_online]


def build_view(cib: Cib, resource: Resource, fencing: FencingHistory) -> View:
    names = sorted({*cib.names.values()} - cib.remote_nodes())
    promoted = [name for name in names if instances.instance(cib, resource, name) is instances.Instance.PROMOTED]
    nodes = {name: _node_view(cib, resource, fencing, name) for name in names}
    return View(promoted[0] if len(promoted) == 1 else "", nodes)


def _node_view(cib: Cib, resource: Resource, fencing: FencingHistory, node: str) -> NodeView:
    is_online = instances.is_online(cib, node)
    attributes = cib.attributes(node) if is_online else {}
    problems = attributes.get(f"{resource.id}-problems", "")
    failures = [(time, name) for name, time in attributes.items() if name.startswith(f"last-failure-{resource.id}#")]
    failed_at, failed_operation = max(failures, default=("", ""))
    reason = attributes.get(f"{resource.id}-last-failure", "")  # set once food runs again
    if "#asyncmon" not in failed_operation:  # Pacemaker has no reason for a failure that the guardian has reported
        reason = instances.exit_reason(cib, resource, node) or reason
    fencings = [completed_at(event) for event in fencing.events_of(node) if _has_succeeded(event)]
    return NodeView(
        is_online=is_online,
        is_lost=instances.is_lost(cib, node),
        health=attributes.get(f"{resource.id}-health", ""),
        codes=tuple(code for code in problems.split() if code != "none"),
        state=attributes.get(f"{resource.id}-state", ""),
        failure_id=failed_at,
        failure_reason=reason,
        fenced_s=int(max(fencings).timestamp()) if fencings else 0,
    )


def _has_succeeded(event: Fields) -> bool:
    return event.get("status") == "success" and "completed" in event

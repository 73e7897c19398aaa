"""Decide from a view of the cluster how a node is restarted, and whether it is back. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from food.client.errors import Refused
from food.conditions.catalog import Code
from food.conditions.entry import Trait
from food.foodctl.cluster.view import ClusterView
from food.foodctl.facts.causes import joined
from food.pacemaker.parameters import parameters_of

AFTER_REPAIR = "Repair that first, and wait until foodctl check no longer reports it"


def has_etcd_port(view: ClusterView) -> bool:
    return "etcd_port" in parameters_of(view.resource)


def needs_switchover(view: ClusterView, node: str) -> bool:
    return node == view.food.primary and len(view.food.members) > 1


def ban_attributes(view: ClusterView, node: str) -> dict[str, str]:
    """Return the node attributes that must keep their present values for a ban of the node to apply.

    food-store names the process, and is deleted by the stop action. So the ban ends with the process.

    food-state changes if the node loses its primary. That cancels a ban which Pacemaker has not acted on yet: one
    of two nodes can take over only if it keeps running. A sole member's ban lacks it, because the demote that
    precedes its stop would cancel the ban.
    """
    names = ("store",) if node == view.food.primary else ("store", "state")
    return {f"{view.resource.id}-{name}": view.attribute(node, name) for name in names}


def check_would_start(view: ClusterView, nodes: Collection[str]) -> None:
    """Raise Refused if the nodes' conditions show that restarting these nodes would leave clients unserved."""
    fatal = [(node, one) for node, one in view.food.conditions if node in nodes and one.code.has(Trait.FATAL_AT_START)]
    if fatal:
        raise Refused("; ".join(f"food would not come back on {node}: {condition}" for node, condition in fatal))
    faults = {node: condition for node, condition in view.food.conditions if condition.code.has(Trait.GATEWAY_FAULT)}
    for node, condition in faults.items():
        # A gateway that has loaded its certificates keeps them if the files become unusable. A new one cannot.
        has_certificates = node in view.daemons and view.daemons[node].expiries
        if node in nodes and condition.code is Code.GATEWAY_DEGRADED and has_certificates:
            raise Refused(f"after a restart, {node} might serve no TLS clients: {condition}. {AFTER_REPAIR}")
        if node not in nodes and not {*nodes} <= faults.keys():
            raise Refused(f"etcd's clients could not move to {node} meanwhile: {condition}. {AFTER_REPAIR}")


def why_not_back(view: ClusterView, old_processes: Mapping[str, str]) -> str:
    """Return why a restarted node does not serve etcd's clients, even if it did not before the restart, or ""."""
    for node in (node for node, old in old_processes.items() if view.process(node) != old):
        if faults := [one for one in view.status.conditions.get(node, ()) if one.code.has(Trait.GATEWAY_FAULT)]:
            return f"{node}: {joined(faults)}"
        if view.daemons[node].gateway_starting:
            return f"the etcd gateway on {node} does not listen yet"
    return ""

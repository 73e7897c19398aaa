"""Decide from the daemons' status whether a node may stop. This module does no I/O.

Invariant: `foodctl restart`, `foodctl setup` and the field `allows_restart` of `foodctl check`, for which the Ansible
playbooks wait, all get their answer from `stop_obstacles`. A mere warning is no obstacle.
"""

from __future__ import annotations

from food.client.status import Status
from food.conditions.entry import HARMLESS_FOR_A_STOP, Trait
from food.foodctl.health.status_text import describe_failover_blockers


def describe_interim(node: str) -> str:
    return f"{node} is only the interim primary, and crm_mon -A1 shows what Pacemaker waits for"


def stop_obstacles(status: Status, tolerated: Trait = HARMLESS_FOR_A_STOP, *, needs_all: bool = True) -> list[str]:
    """Return the reasons why writes might not continue if any one node stopped now.

    The defaults are those of a planned stop. `tolerated` selects the failover blockers that do not count. Without
    `needs_all`, a member may be missing if the others can spare one more.
    """
    primary = status.primary
    if primary is None:
        return ["there is no primary"]
    obstacles = [describe_interim(primary.node or "?")] if primary.interim else []
    if primary.writes_wait:
        obstacles.append(primary.writes_wait)
    if needs_all:
        # For a moment, the primary's word may still be about a node's previous process, so each node's own counts too.
        own = [one for node in status.nodes.values() for one in node.stores if one.store == node.store and one.voting]
        missing = (one for one in [*own, *primary.stores] if one.away or (one.voting and not one.in_sync))
        obstacles += (f"{member.node} is not in sync ({member.state})" for member in missing)
    return obstacles + describe_failover_blockers(primary, ignored=tolerated)

"""One reading of Pacemaker and the daemons, and whether it allows a node to stop. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from functools import cached_property

from food.client.errors import Refused
from food.client.status import NodeStatus, Status
from food.conditions.catalog import Code, Condition
from food.conditions.entry import HARMLESS_FOR_A_STOP
from food.foodctl.facts import causes
from food.foodctl.facts.causes import joined
from food.foodctl.facts.gather import from_status
from food.foodctl.health.status_text import describe_failover_blockers
from food.pacemaker import instances
from food.pacemaker.cib import Resource
from food.pacemaker.facts.model import Facts, FoodResource
from food.pacemaker.instances import Instance


def describe_interim(node: str) -> str:
    return f"{node} is only the interim primary, and crm_mon -A1 shows what Pacemaker waits for"


@dataclass(frozen=True)
class ClusterView:
    """The state of Pacemaker and of one clone's daemons."""

    facts: Facts
    resource: Resource
    is_idle: bool  # the DC has said that it runs no action, and is about to run none
    status: Status

    @cached_property
    def food(self) -> FoodResource:
        return from_status(self.resource, self.status)

    @cached_property
    def daemons(self) -> dict[str, NodeStatus]:
        """The status of each daemon that answers, by node."""
        return {daemon.node: daemon for daemon in self.status.nodes.values() if daemon.node}

    @property
    def nodes(self) -> list[str]:
        """The members, and the other nodes on which Pacemaker runs food."""
        return sorted({*self.food.members, *filter(self.is_started, self.facts.nodes)})

    @property
    def facts_with_food(self) -> Facts:
        return replace(self.facts, foods=[self.food])

    def process(self, node: str) -> str:
        """Identify the daemon process that answers on a node, in the form of the node attribute food-store."""
        return f"{self.daemons[node].store}, start {self.daemons[node].starts}"

    def lasting_obstacles(self, nodes: Collection[str]) -> list[Condition]:
        """Return what keeps Pacemaker from stopping or starting food there until an operator acts, like a standby."""
        facts, resource = self.facts, self.resource
        if not instances.has_dc(facts.cib):  # the CIB's status is out of date
            return []
        if cause := causes.no_quorum(facts) or causes.disabled(facts, resource):
            return [cause]
        return [*causes.unmanaged(facts, resource), *causes.against_start(facts, resource, sorted(nodes))]

    def check_lasting_obstacles(self, nodes: Collection[str]) -> None:
        if obstacles := self.lasting_obstacles(nodes):
            raise Refused(f"the cluster is not ready: {joined(obstacles)}")

    def why_not_ready(self, nodes: Collection[str]) -> str:
        """Return why no step may begin now, or "" if one may. food must run on `nodes`."""
        return next(self._obstacles(nodes), "")

    def _obstacles(self, nodes: Collection[str]) -> Iterator[str]:
        primary = self.status.primary
        if primary is None:
            yield f"there is no primary: {joined(causes.of_outage(self.facts, self.food)) or 'foodctl status says why'}"
            return
        if primary.interim:
            yield describe_interim(primary.node or "?")
        yield from filter(None, [primary.writes_wait, *(self._node_obstacle(node) for node in nodes)])
        for member in primary.stores:
            if member.away or (member.voting and not member.in_sync):
                yield f"{member.node} is not in sync ({member.state})"
        yield from describe_failover_blockers(primary, ignored=HARMLESS_FOR_A_STOP)
        yield from map(str, causes.unfenced(self.facts))
        if not self.is_idle or causes.promoted_nodes(self.facts, self.resource) != [primary.node]:
            yield "Pacemaker is busy: see crm_mon -A1"

    def _node_obstacle(self, node: str) -> str:
        if not self.is_started(node):
            return str(Code.INSTANCE_STOPPED(node=node))
        if node not in self.daemons:
            return str(causes.ports_unreachable(self.food, [node]))
        if self.attribute(node, "store") != self.process(node) or not self.attribute(node, "state"):
            return f"Pacemaker lacks the node attributes of food on {node}"
        # For a moment, the primary's word may still be about the node's previous process.
        own = next((member for member in self.daemons[node].stores if member.store == self.daemons[node].store), None)
        return f"{node} is not in sync ({own.state})" if own and own.voting and not own.in_sync else ""

    def is_started(self, node: str) -> bool:
        return instances.instance(self.facts.cib, self.resource, node) is not Instance.STOPPED

    def attribute(self, node: str, name: str) -> str:
        return self.facts.cib.attributes(node).get(f"{self.resource.id}-{name}", "")

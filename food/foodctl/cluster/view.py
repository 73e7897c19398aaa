"""One reading of Pacemaker and the daemons, and whether it allows a node to stop. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from functools import cached_property

from food.client.errors import Refused
from food.client.status import NodeStatus, Status
from food.conditions.catalog import Code, Condition
from food.foodctl.facts import causes
from food.foodctl.facts.causes import joined
from food.foodctl.facts.gather import from_status
from food.foodctl.health.stop import stop_obstacles
from food.pacemaker import instances
from food.pacemaker.cib import Resource
from food.pacemaker.facts.model import Facts, FoodResource
from food.pacemaker.instances import Instance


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
        if not (primary.interim or primary.writes_wait):  # those two matter more than why a node is missing
            yield from filter(None, map(self._node_obstacle, nodes))
        yield from stop_obstacles(self.status)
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
        return ""

    def is_started(self, node: str) -> bool:
        return instances.instance(self.facts.cib, self.resource, node) is not Instance.STOPPED

    def attribute(self, node: str, name: str) -> str:
        return self.facts.cib.attributes(node).get(f"{self.resource.id}-{name}", "")

"""With which nodes this process would found a cluster, and whether it would at all. candidate.py does the founding."""

from __future__ import annotations

from collections.abc import Callable

from food.core.environment import Environment

# In place of the founding nodes, from a node that takes part in no founding. It equals no list of nodes, so an older
# food does not found either, and shows these words.
HAD_STORE = ("none: it had a store, see its food-state",)


class Bootstrap:
    def __init__(self, environment: Callable[[], Environment]):
        self._environment = environment
        self.operator_nodes: tuple[str, ...] | None = None  # by an operator, for this process only
        self.requested = False  # an operator has asked this process for a founding

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that must found the cluster together: Corosync's, unless an operator named fewer."""
        nodes = self._environment().nodes
        return self.operator_nodes if self.operator_nodes and {*self.operator_nodes} <= {*nodes} else nodes

    @property
    def refused(self) -> bool:
        """A node that had a store knows that this is no first start. It founds a cluster only by command."""
        return bool(self._environment().recovery_commands) and not self.requested

    @property
    def advertised_nodes(self) -> tuple[str, ...]:
        """The founding nodes, as this node tells them to others."""
        return HAD_STORE if self.refused else self.nodes

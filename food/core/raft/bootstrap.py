"""Which nodes must bootstrap a new cluster together, and whether this node may take part.

candidate.py performs the bootstrap (protocol.md, M7 and M10).
"""

from __future__ import annotations

from collections.abc import Callable

from food.core.environment import Environment

# Advertised instead of the bootstrap nodes by a node that refuses to bootstrap. It equals no real node list, so its
# peers do not bootstrap either.
HAD_STORE = ("none: it had a store, see its food-state",)


class Bootstrap:
    def __init__(self, environment: Callable[[], Environment]):
        self._environment = environment
        self.operator_nodes: tuple[str, ...] | None = None  # named by an operator; not persisted
        self.requested = False  # an operator has told this process to bootstrap

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that must bootstrap together: Corosync's node list, unless an operator named a subset."""
        nodes = self._environment().nodes
        return self.operator_nodes if self.operator_nodes and {*self.operator_nodes} <= {*nodes} else nodes

    @property
    def refused(self) -> bool:
        """Whether this node refuses to bootstrap a new cluster, because it once had data and has lost it.

        An operator's explicit bootstrap request lifts the refusal.
        """
        return self._environment().had_store and not self.requested

    @property
    def advertised_nodes(self) -> tuple[str, ...]:
        """The names of the nodes that must bootstrap together, as reported to peers.

        A node that refuses to bootstrap reports the placeholder HAD_STORE instead. A bootstrap requires equal lists on
        all nodes, so this also keeps its peers from bootstrapping with it.
        """
        return HAD_STORE if self.refused else self.nodes

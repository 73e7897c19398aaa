"""Which nodes must bootstrap a new cluster together, and whether this node may take part.

candidate.py performs the bootstrap (protocol.md, M7 and M10).
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto

from food.core.environment import Environment
from food.shared.wire.witness import NO_WITNESS

# Advertised instead of the bootstrap nodes by a node that refuses to bootstrap. It equals no real node list, so its
# peers do not bootstrap either.
HAD_STORE = ("none: it had a store, see its food-state",)


class Evidence(Enum):
    """A record that shows whether the cluster has had data."""

    NODE = auto()  # this node's own
    CLONE = auto()  # a meta attribute in the CIB
    WITNESS = auto()


class Bootstrap:
    """Invariant: unless an operator requests it, a node bootstraps only after every record has shown a new cluster."""

    def __init__(self, environment: Callable[[], Environment]):
        self._environment = environment
        self.operator_nodes: tuple[str, ...] | None = None  # named by an operator; not persisted
        self.requested = False  # an operator has told this process to bootstrap
        self.clone_had_data: bool | None = False  # set by the daemon; None while the CIB has not been read
        self._witness_had_data: dict[str, bool] = {}  # by ID, for the witness that has answered last

    def on_witness_record(self, witness: str, *, had_data: bool) -> None:
        self._witness_had_data = {witness: had_data}

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that must bootstrap together: Corosync's node list, unless an operator named a subset."""
        nodes = self._environment().nodes
        return self.operator_nodes if self.operator_nodes and {*self.operator_nodes} <= {*nodes} else nodes

    @property
    def consults_witness(self) -> bool:
        """Whether the new cluster would use a witness. With three members or more, none applies."""
        return self._environment().witness != NO_WITNESS and len(self.nodes) <= 2

    def _records(self) -> dict[Evidence, bool | None]:
        """Return whether each record shows that the cluster has had data, or None if it has not been read yet."""
        environment = self._environment()
        records: dict[Evidence, bool | None] = {Evidence.NODE: environment.had_store}
        if environment.adopted:
            records[Evidence.CLONE] = self.clone_had_data
        if self.consults_witness:
            records[Evidence.WITNESS] = self._witness_had_data.get(environment.witness)
        return records

    @property
    def evidence(self) -> Evidence | None:
        """The first record which shows that the cluster has had data, if any."""
        return next((record for record, had_data in self._records().items() if had_data), None)

    @property
    def refused(self) -> bool:
        """Whether this node refuses to bootstrap a new cluster, because the cluster once had data.

        An operator's explicit bootstrap request lifts the refusal.
        """
        return self.evidence is not None and not self.requested

    @property
    def awaited_record(self) -> Evidence | None:
        """A record that this node must read before it may bootstrap, if any. An operator's request ends the wait."""
        if self.requested:
            return None
        return next((record for record, had_data in self._records().items() if had_data is None), None)

    @property
    def advertised_nodes(self) -> tuple[str, ...]:
        """The names of the nodes that must bootstrap together, as reported to peers.

        A node that refuses to bootstrap reports the placeholder HAD_STORE instead. A bootstrap requires equal lists on
        all nodes, so this also keeps its peers from bootstrapping with it.
        """
        return HAD_STORE if self.refused else self.nodes

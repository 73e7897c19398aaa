"""Which nodes must bootstrap a new cluster together, and whether this node may take part.

candidate.py performs the bootstrap (protocol.md, M7, M10 and M12).
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, IntEnum, auto

from food.core.environment import Environment
from food.shared.wire.witness import NO_WITNESS, Record

# Advertised instead of the bootstrap nodes by a node that refuses to bootstrap. It equals no real node list, so its
# peers do not bootstrap either.
HAD_STORE = ("none: it had a store, see its food-state",)


class Evidence(Enum):
    """A record that shows whether the cluster has had data."""

    NODE = auto()  # this node's own
    CLONE = auto()  # a meta attribute in the CIB
    WITNESS = auto()


class Intent(IntEnum):
    """What a bootstrap is for. Each vote carries one, and the highest applies."""

    FIRST_START = 0
    START_EMPTY = 1  # the cluster replaces one whose data is lost
    RESTORE = 2  # it does, and serves no key until a backup is restored


class Bootstrap:
    """Invariant: unless an operator requests it, a node bootstraps only after every record has shown a new cluster."""

    def __init__(self, environment: Callable[[], Environment]):
        self._environment = environment
        self.operator_nodes: tuple[str, ...] | None = None  # named by an operator; not persisted
        self.requested = False  # an operator has told this process to bootstrap
        self.intent = Intent.FIRST_START  # of that request
        self.clone_had_data: bool | None = False  # set by the daemon; None while the CIB has not been read
        self.wanted_cluster = ""  # the ID that this node's candidate waits to see in the witness's record
        self._witness_records: dict[str, Record | None] = {}  # by ID, for the witness that has answered last
        # The witness's ID and the record's revision: as last seen, and when the operator's request was accepted.
        self._seen_revision = self._abandoned_revision = (NO_WITNESS, 0)

    def accept_request(self, operator_nodes: tuple[str, ...] | None, intent: Intent) -> None:
        """Record an operator's consent to a bootstrap, which gives up the witness's record as it was last seen."""
        self.operator_nodes = operator_nodes
        self.requested = True
        self.intent = intent
        self._abandoned_revision = self._seen_revision

    def set_wanted_cluster(self, cluster: str) -> None:
        self.wanted_cluster = cluster

    def on_witness_record(self, witness: str, record: Record | None, revision: int) -> None:
        """Remember the witness's record. If another cluster has written it since the operator's request, cancel that.

        Otherwise, a request that was made while that cluster was down could take its record at any later time (M12).
        """
        self._witness_records = {witness: record}
        self._seen_revision = witness, revision
        is_foreign = record is not None and record.cluster not in ("", self.wanted_cluster)
        if self.consults_witness and is_foreign and self._seen_revision != self._abandoned_revision:
            self.requested = False
            self.intent = Intent.FIRST_START

    @property
    def witness_record(self) -> Record | None:
        """The record last seen at the witness that this node's parameter names, if any."""
        return self._witness_records.get(self._environment().witness)

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that must bootstrap together: Corosync's node list, unless an operator named a subset."""
        nodes = self._environment().nodes
        return self.operator_nodes if self.operator_nodes and {*self.operator_nodes} <= {*nodes} else nodes

    @property
    def consults_witness(self) -> bool:
        """Whether the new cluster would use a witness."""
        return self.would_use_witness(self.nodes)

    def would_use_witness(self, nodes: tuple[str, ...]) -> bool:
        """Return whether a cluster of these nodes would use a witness. With three members or more, none applies."""
        return self._environment().witness != NO_WITNESS and len(nodes) <= 2

    def may_replace_cluster(self, nodes: tuple[str, ...]) -> bool:
        """Return whether any record shows that there was a cluster before one of these nodes, or is still unread."""
        return any(had_data is not False for had_data in self._records(nodes).values())

    def _records(self, nodes: tuple[str, ...]) -> dict[Evidence, bool | None]:
        """Return whether each record shows that the cluster has had data, or None if it has not been read yet."""
        environment = self._environment()
        records: dict[Evidence, bool | None] = {Evidence.NODE: environment.had_store}
        if environment.adopted:
            records[Evidence.CLONE] = self.clone_had_data
        if self.would_use_witness(nodes):
            is_read = environment.witness in self._witness_records
            record = self.witness_record
            records[Evidence.WITNESS] = bool(record and record.cluster) if is_read else None
        return records

    @property
    def evidence(self) -> Evidence | None:
        """The first record which shows that the cluster has had data, if any."""
        return next((record for record, had_data in self._records(self.nodes).items() if had_data), None)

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
        return next((record for record, had_data in self._records(self.nodes).items() if had_data is None), None)

    @property
    def advertised_nodes(self) -> tuple[str, ...]:
        """The names of the nodes that must bootstrap together, as reported to peers.

        A node that refuses to bootstrap reports the placeholder HAD_STORE instead. A bootstrap requires equal lists on
        all nodes, so this also keeps its peers from bootstrapping with it.
        """
        return HAD_STORE if self.refused else self.nodes

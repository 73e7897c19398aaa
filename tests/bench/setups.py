"""The clusters whose failovers tests/bench/figures measures, by the names of their parts."""

from __future__ import annotations

from dataclasses import dataclass, replace

from lab import initial_files

TOKEN_COEFFICIENT_MS = 650  # Corosync's default for each node above two; the lab sets it to 0
WITNESS = "witness=FILE"  # the lab has its own path
TAKEOVER = "takeover_ms=1000"
FENCED_LEASES = "fenced_leases=/service/"
ETCD_PORT = "etcd_port=2379"


@dataclass(frozen=True)
class Setup:
    label: str
    nodes: int
    options: tuple[str, ...] = ()  # the arguments of `foodctl setup`
    has_quorum_device: bool = False

    @property
    def token_ms(self) -> int:
        return initial_files.DEFAULT_TOKEN_MS + (self.nodes - 2) * TOKEN_COEFFICIENT_MS

    def with_options(self, *options: str) -> Setup:
        return replace(self, options=(*self.options, *options))


WITNESSED_PAIR = Setup("two nodes and a witness", 2, (WITNESS, TAKEOVER))
PAIR = Setup("two nodes", 2)

# The order is that of the tables' rows.
README_PAUSES = {
    "recommended-witness-takeover": WITNESSED_PAIR.with_options(ETCD_PORT),
    "recommended-three-nodes-takeover": Setup("three nodes", 3, (TAKEOVER,)),
    "recommended-two-nodes": PAIR,
}
PAUSES = README_PAUSES | {
    "recommended-quorum-device": Setup("two nodes and a quorum device", 2, has_quorum_device=True),
    "recommended-three-nodes": Setup("three nodes", 3),
}
PATRONI = {
    "patroni-takeover": WITNESSED_PAIR.with_options(ETCD_PORT),
    "patroni-fenced-leases": WITNESSED_PAIR.with_options(ETCD_PORT, FENCED_LEASES),
}
FULL_SIZE, ETCD_FULL_SIZE = "full-size-food", "full-size-etcd"
ETCD_PAUSES, ETCD_PATRONI = "recommended-etcd", "patroni-etcd"

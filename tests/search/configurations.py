"""The clusters that the search explores. Each has only faults under which guarantees.md promises safety."""

from __future__ import annotations

from typing import Any, NamedTuple

from food.core.environment import Promotability, SizeBounds
from food.shared.wire.witness import NO_WITNESS

TINY_BOUNDS = SizeBounds(message_bytes=1, kept_entries=4, in_sync_entries=2)
WITNESSES = ("w1", "w2")
LOCK_PREFIX = b"lock/"


class Configuration(NamedTuple):
    name: str
    share: int  # of the steps, relative to the other configurations in a search
    node_count: int
    member_count: int  # at the start; the other nodes are learners
    witness: str = NO_WITNESS  # at the start
    fencing_lies: bool = False  # needs a witness, because any cluster can shrink to two members
    usual_themes: tuple[str, ...] = ()  # of `walks.THEMES`: those that every walk has
    rare_themes: tuple[str, ...] = ("members", "disks", "witnesses", "leases", "misleading reports")
    parameters: tuple[tuple[str, Any], ...] = ()  # further fields of each node's `Environment`, with their values

    @property
    def nodes(self) -> tuple[str, ...]:
        return tuple(f"n{number}" for number in range(1, self.node_count + 1))

    @property
    def has_takeover(self) -> bool:
        return "takeover_ms" in dict(self.parameters)


FENCED_LEASES = (("fenced_prefixes", (LOCK_PREFIX,)),)
PAIR = Configuration("pair", share=3, node_count=2, member_count=2, parameters=FENCED_LEASES)
WITNESS = Configuration("witness", share=3, node_count=2, member_count=2, witness=WITNESSES[0], rare_themes=())
LIES = WITNESS._replace(
    name="witness-and-lies",
    share=7,
    fencing_lies=True,
    rare_themes=("witnesses", "members", "disks", "leases"),
    parameters=FENCED_LEASES,
)
THREE = Configuration("three", share=6, node_count=3, member_count=3, rare_themes=("members", "disks", "leases"))
LEARNER = Configuration(
    "pair-and-learner",
    share=1,
    node_count=3,
    member_count=2,
    usual_themes=("members",),
    rare_themes=("disks", "witnesses"),
)
CONFIGURATIONS = {configuration.name: configuration for configuration in (PAIR, WITNESS, LIES, THREE, LEARNER)}

# The same clusters with takeover_ms. A search explores them only by name, so that they take no steps from the others.
TAKEOVER = (("takeover_ms", 1_000), ("isolation_ms", 1_500), ("promotability", Promotability.ALLOWED))
TAKEOVER_CONFIGURATIONS = {
    name: base._replace(name=name, parameters=base.parameters + TAKEOVER)
    for name, base in (("takeover-two", LIES), ("takeover-three", THREE))
}
ALL_CONFIGURATIONS = CONFIGURATIONS | TAKEOVER_CONFIGURATIONS

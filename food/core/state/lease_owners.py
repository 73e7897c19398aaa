"""Track which boot of a machine owns a lease, so that the lease can end when that machine is fenced.

A command from a client on a node carries that node's boot token (food/shared/files/boot_token.py). Any other command
has the token b"". This module applies rules K5 and K6 of protocol.md, and food/core/two_nodes/fenced_leases.py uses the
result.

Invariant: while a lease has an owner, every applied command that granted it, renewed it or named it in a put came from
that boot. A lease gets an owner only when it is granted, so one that loses its owner never has one again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, MutableMapping, Sequence
from itertools import chain
from typing import Any, Protocol

from food.core.state.commands import RENEWED
from food.core.state.leases import NO_OWNER, LeaseTable, Owner
from food.core.state.rows import Row


class State(Protocol):
    """The parts of the state machine that this module uses."""

    rows: MutableMapping[bytes, Row]
    leases: LeaseTable

    def set_lease_owner(self, lease_id: int, owner: Owner) -> None:
        """Change a lease's owner, the state's hash and the lease's storage record."""

    def verify_leases(self, lease_ids: Iterable[int]) -> None:
        """Record it if one of these leases is damaged, or hidden by a flipped bit in its ID."""


def after_renewal(owner: Owner, boot: bytes) -> Owner:
    """Return a lease's owner after a client of `boot` has renewed it."""
    return Owner(boot, has_renewed=True) if boot and boot == owner.boot else NO_OWNER


def named_leases(branches: Sequence[Any]) -> Iterator[int | bytes]:
    """Yield the lease ID of each put in a transaction's branches, or its key if the put keeps that key's lease.

    This includes the branches that do not run. A client can conclude that it holds a lock from a branch that only reads
    the key, as etcd's mutex does.
    """
    for name, *args in chain(*branches):
        if name == "txn":
            yield from named_leases(args[1:])
        elif name == "put" and args[2] != 0:
            key, _, lease_id = args
            yield key if lease_id is None else lease_id


def on_executed(state: State, op: str, args: Sequence[Any], boot: bytes) -> None:
    """Update the owners of the leases that a successful command from `boot` has granted, renewed or named."""
    if op == "grant":
        state.set_lease_owner(args[0], Owner(boot))
    elif op == RENEWED and (lease := state.leases.get(args[0])):
        state.set_lease_owner(args[0], after_renewal(lease.owner, boot))
    elif op == "txn":
        for name in named_leases(args[1:]):
            lease_id = name if isinstance(name, int) else row.lease if (row := state.rows.get(name)) else 0
            lease = state.leases.get(lease_id)
            if lease is None:
                state.verify_leases([lease_id])
            elif lease.owner.boot != boot:
                state.set_lease_owner(lease_id, NO_OWNER)

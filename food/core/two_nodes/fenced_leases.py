"""The primary's rules for ending a lease when its holder's node is fenced (protocol.md, K5 to K9).

Invariant: a lease ends early only if every client that was told that it holds the lease ran on a machine that has
since been fenced. When in doubt, the lease expires as usual.

food/core/state/lease_owners.py records which boot of a machine owns a lease, and pair.py proves that it was fenced.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from food.core.raft.peers import Peer
from food.core.raft.replica_state import ReplicaState
from food.core.state import lease_owners
from food.core.state.commands import LEASE_OWNERS_VERSION
from food.core.state.lease_clock import VISITED_MAX
from food.core.state.leases import Lease, Owner
from food.core.state.sorted_keys import has_flipped_bit
from food.core.state.transaction import CHANGED_KEYS_MAX
from food.core.two_nodes.pair import Pair, PairObserver
from food.shared.plurals import pluralize


class FencedBoot(NamedTuple):
    """A boot of a node that fencing has provably ended."""

    node: str
    boot: bytes


class FencedBootTracker(PairObserver):
    """The boot whose leases may end early: that of the last evicted process, if its node was fenced (K7)."""

    def __init__(self, pair: Pair):
        self.fenced: FencedBoot | None = None
        pair.add_observer(self)

    def on_peer_fenced(self, peer: Peer) -> None:
        if peer.reply.boot:
            self.fenced = FencedBoot(peer.member.node, peer.reply.boot)

    def on_false_proof(self) -> None:
        self.fenced = None

    def on_boot_seen(self, boot: bytes) -> None:
        """Discard the proof that `boot` was fenced, because a message from it has arrived (K9)."""
        if self.fenced and self.fenced.boot == boot:
            self.fenced = None


class FencedLeases:
    """A tracker of the unapplied log entries that can change a lease's owner, valid for one epoch."""

    def __init__(self, local: ReplicaState):
        self._local = local
        # By lease ID, or by a key whose lease is kept: the index of the newest entry that may change the lease's owner.
        # A key's lease is known only when the entry is applied, because an earlier unapplied entry may change it.
        self._pending_uses: dict[int | bytes, int] = {}
        self._pending_renewals: dict[tuple[int, Owner], int] = {}  # by lease and resulting owner: the entry's index
        self._fenced: FencedBoot | None = None
        self._candidates: deque[int] = deque()  # the IDs of the leases that `_fenced` may own

    def accepted_boot(self, boot: bytes) -> bytes:
        """Return a request's boot token if it counts, or else b"".

        Only the parameter declares that local clients are no proxies, and an older log version cannot hold the token.
        """
        local = self._local
        return boot if local.environment.fenced_prefixes and local.state.log_version >= LEASE_OWNERS_VERSION else b""

    def on_transaction(self, index: int, args: Sequence[Any]) -> None:
        """Record the leases that the transaction in log entry `index` names."""
        for name in lease_owners.named_leases(args[1:]):
            self._pending_uses[name] = index

    def unrecorded_owner(self, lease_id: int, boot: bytes) -> Owner | None:
        """Return the owner that a renewal from `boot` gives a lease, or None if the state has that owner already."""
        lease = self._local.state.leases.get(lease_id)
        if lease is None or not lease.owner.boot:
            return None
        owner = lease_owners.after_renewal(lease.owner, boot)
        return None if owner == lease.owner else owner

    def try_reserve_renewal_entry(self, lease_id: int, boot: bytes) -> bool:
        """Return whether the caller must append a renewal as the next log entry, and if so, record that entry."""
        owner = self.unrecorded_owner(lease_id, boot)
        if owner is None or self._pending_renewals.get((lease_id, owner), 0) > self._local.commit:
            return False
        self._pending_uses[lease_id] = self._pending_renewals[lease_id, owner] = self._local.log.last.index + 1
        return True

    def forget_applied(self) -> None:
        commit = self._local.commit
        self._pending_uses = {name: index for name, index in self._pending_uses.items() if index > commit}
        self._pending_renewals = {key: index for key, index in self._pending_renewals.items() if index > commit}

    def ending_early(self, fenced: FencedBoot) -> Iterator[int]:
        """Examine the next leases in turn, and yield those that may end now.

        A lease that is granted after the fencing needs no turn: its owner cannot renew it any more (K5).
        """
        leases = self._local.state.leases
        if fenced is not self._fenced:
            self._fenced = fenced
            self._candidates = deque(leases)
        for _ in range(min(len(self._candidates), VISITED_MAX)):
            lease_id = self._candidates.popleft()
            lease = leases.get(lease_id)
            if lease and lease.owner.boot == fenced.boot:
                self._candidates.append(lease_id)
                if self.may_end(fenced, lease_id, lease):
                    yield lease_id

    def may_end(self, fenced: FencedBoot, lease_id: int, lease: Lease) -> bool:
        """Return whether a lease may end now, because only clients of the boot `fenced` can hold it (K8)."""
        if lease.owner != Owner(fenced.boot, has_renewed=True) or not lease.keys:
            return False
        if len(lease.keys) > CHANGED_KEYS_MAX:
            return False  # examining its keys at every check would stall the new primary
        names: list[int | bytes] = [lease_id, *lease.keys]
        if any(self._pending_uses.get(name, 0) > self._local.commit for name in names):
            return False  # that entry may tell another client that it holds the lease
        prefixes = self._local.environment.fenced_prefixes
        return all(key.startswith(prefixes) and not has_flipped_bit(key) for key in lease.keys)

    def log_early_end(self, fenced: FencedBoot, lease_id: int) -> None:
        keys = pluralize(len(self._local.state.leases[lease_id].keys), "key")
        cause = f"its holder ran on {fenced.node}, which was fenced"
        self._local.outbox.log_change(
            "notice", f"lease ended early: {lease_id} (hex {lease_id:x}), with {keys}: {cause}"
        )

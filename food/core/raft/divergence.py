"""Detect diverged replicas by comparing state hashes at common log indexes (protocol.md, D1).

All states result from the same log. If two hashes at one index differ, one state is corrupt, through a tampered
disk, a flipped memory bit or a bug.

- A majority that agrees outvotes a member that differs, even the primary, and that member's store must not be used
  again. Nothing is lost, because a responsive majority holds every committed entry.
- Without such a majority, the primary's state wins, because clients have seen it. A backup that differs from it
  stops voting, and keeps its store for an operator to inspect.
"""

from __future__ import annotations

from typing import NamedTuple

from food.conditions.catalog import Code, Condition
from food.core.raft import quorum
from food.core.raft.messages import Digest, Member
from food.core.raft.replica_state import ReplicaState

HASHES_SENT = 8  # several recent hashes, so that a slightly lagging receiver shares an index
RECENT_MS = 1_500  # an older digest does not count
TIEBREAK_TIMEOUT_MS = 1_000  # a third member has this long to decide between a backup and its primary
# Do not quarantine a store before Pacemaker has recorded this process's start as successful. It never repeats a failed
# start, so the node would not come back as an empty learner until an operator cleans up.
START_MS = 2_000


class PeerDigest(NamedTuple):
    sender: Member
    hashes: dict[int, int]  # by applied index
    received_ms: int


class Difference(NamedTuple):
    """Two state hashes to compare, at the newest log index that both members have applied."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls
    here: int
    there: int

    def __str__(self) -> str:
        return f"at entry {self.index}: hash here {self.here:016x}, there {self.there:016x}"


class Divergence:
    def __init__(self, local: ReplicaState, now_ms: int):
        self._local = local
        self._started_ms = now_ms
        self.reason: Condition | None = None  # why this member does not vote: its state diverged
        self.differing: dict[str, Difference] = {}  # by node: every other member whose state differs from ours
        self._digests: dict[str, PeerDigest] = {}  # recent ones, by node
        self._differs_since_ms: int | None = None  # since when our state has differed from the primary's

    def digest(self) -> Digest:
        hashes = list(self._own_hashes().items())
        return Digest(tuple(hashes[-HASHES_SENT - 1 :]), not self.reason)

    def _own_hashes(self) -> dict[int, int]:
        """Return this member's state hashes by ascending log index; empty before the first entry is applied."""
        state = self._local.state
        return {**self._local.state_hashes, state.applied: state.hash} if state.applied else {}

    def on_digest(self, sender: Member, digest: Digest, primary: Member | None, now_ms: int) -> str | None:
        """Compare a peer's state hashes with ours; return a reason if a majority contradicts ours, else None.

        A reason means that the local store must not be used again. `primary` is the primary that this member follows,
        if any. Without a majority, a lasting difference from that primary makes this member stop voting until they
        agree.
        """
        received = self._digests[sender.node] = PeerDigest(sender, dict(digest.hashes), now_ms)
        self._digests = {node: peer for node, peer in self._digests.items() if now_ms - peer.received_ms <= RECENT_MS}
        own_hashes = self._own_hashes()
        self._record_difference(received, own_hashes)
        peer_indexes = {index for peer in self._digests.values() for index in peer.hashes}
        for index in sorted(own_hashes.keys() & peer_indexes, reverse=True):
            own_hash = own_hashes[index]
            peer_hashes = {peer.sender: peer.hashes[index] for peer in self._digests.values() if index in peer.hashes}
            if self._majority_has(own_hash, {**peer_hashes, self._local.member: own_hash}):
                self._clear_divergence()
                return None
            for peer_hash in sorted({*peer_hashes.values()}):
                if self._majority_has(peer_hash, peer_hashes):
                    return self._outvoted_reason(Difference(index, own_hash, peer_hash), peer_hashes, now_ms)
            if primary in peer_hashes:
                if peer_hashes[primary] == own_hash:
                    self._clear_divergence()
                else:
                    self._on_mismatch_with_primary(primary, Difference(index, own_hash, peer_hashes[primary]), now_ms)
                return None
        return None

    def _majority_has(self, state_hash: int, hashes: dict[Member, int]) -> bool:
        agreeing = {member.store for member, member_hash in hashes.items() if member_hash == state_hash}
        return quorum.has_majority(self._local.voters, agreeing)

    def _record_difference(self, peer: PeerDigest, own_hashes: dict[int, int]) -> None:
        """Track whether a peer's state differs from ours, and log each new difference once."""
        self.differing = {node: known for node, known in self.differing.items() if node in self._digests}
        index, node = max(own_hashes.keys() & peer.hashes.keys(), default=None), peer.sender.node
        if index is None:
            return
        difference = Difference(index, own_hashes[index], peer.hashes[index])
        if difference.here == difference.there:
            self.differing.pop(node, None)
        else:
            if node not in self.differing:
                self._local.outbox.log("error", f"divergence detected: the data on {node} differs {difference}")
            self.differing[node] = difference

    def _clear_divergence(self) -> None:
        self._differs_since_ms = None
        if self.reason:
            self._local.outbox.log(
                "notice", "divergence resolved: the data no longer differs, so this member votes again"
            )
            self.reason = None

    def _outvoted_reason(self, difference: Difference, peer_hashes: dict[Member, int], now_ms: int) -> str | None:
        if now_ms - self._started_ms < START_MS:
            return None
        names = ", ".join(
            sorted(member.node for member, peer_hash in peer_hashes.items() if peer_hash == difference.there)
        )
        return f"the data differs from that of {names} {difference}"

    def _on_mismatch_with_primary(self, primary: Member, difference: Difference, now_ms: int) -> None:
        if self._differs_since_ms is None:
            self._differs_since_ms = now_ms
        elif now_ms - self._differs_since_ms >= TIEBREAK_TIMEOUT_MS and not self.reason:
            self.reason = Code.DIVERGED(primary=primary.node, difference=difference, node=self._local.member.node)
            self._local.outbox.log("error", self.reason.text)

"""Decide whether one of two members continues without the other, and with which membership.

Without a witness, that takes the proof of the peer's termination (pair.py). With one, it takes the witness's permission
(witness.py), and that permission alone keeps the writes safe. So it is then enough that the peer seems to be gone: it
is *missing* (protocol.md, T20), or *suspected* because of its silence (O3). `__init__.py` lists these words.

An operator can override all of this with `foodctl member survive`, in a cluster of any size.
"""

from __future__ import annotations

from food.conditions import advice
from food.conditions.catalog import Code, Condition
from food.core.raft.membership import blocks_survive
from food.core.raft.messages import Member, MemberList, PollReply
from food.core.raft.peers import Peer, Peers
from food.core.raft.replica_state import ReplicaState
from food.core.two_nodes.pair import SILENT_MS, Pair, process_of
from food.core.two_nodes.witness import Witness


class Survivor:
    """One member's right to lead and commit without its peer."""

    def __init__(self, local: ReplicaState, peers: Peers, pair: Pair, witness: Witness):
        self._local = local
        self._peers = peers
        self._pair = pair
        self._witness = witness
        self._is_peer_suspected = False
        self.dropped_peer: Peer | None = None  # the process that this one has continued without, until there is proof
        self.forced_membership: MemberList | None = None  # after `foodctl member survive`: lead with this list

    def tick(self, now_ms: int) -> None:
        """Save that this store may claim its membership (T21), and evict a dropped peer once there is proof."""
        members = self._local.committed_members
        if members is None:
            return
        if self.witnessed_peer() and (self._pair.paired_peer() or self._was_member_before(members)):
            self._witness.confirm(members)
        if self.dropped_peer:
            self._await_late_proof(self.dropped_peer, now_ms)

    def _was_member_before(self, members: MemberList) -> bool:
        """Return whether this store was already in the membership before `members`, and so did not just rejoin.

        A sole member that adds its peer again undoes that if no acknowledgment arrives, and writes on alone without
        telling the witness (T7). If the added store then claimed the undone membership, those writes would be lost.
        A store that was a member before is not the added one, so its peer cannot have undone `members` (T21).
        """
        log = self._local.log
        former = log.members_at(log.index_of(members) - 1)
        return former is not None and self._local.store in former.stores

    # --- Whether the peer is gone ---

    def is_peer_gone(self, now_ms: int) -> bool:
        """Return whether this member would continue without its peer now, if a witness permitted that."""
        return self._gone_peer(now_ms) is not None

    def _gone_peer(self, now_ms: int) -> Member | None:
        # Only the first is proof. The other two are None without a witness, which is why `Witness.permits` may then
        # always agree.
        return self._pair.terminated_peer(now_ms) or self.missing_peer() or self.suspected_peer()

    def witnessed_peer(self) -> Member | None:
        """Return the other of two members if their committed membership names a witness, else None."""
        members = self._local.committed_members
        return self._pair.other_member() if members and members.witness else None

    def unpaired_peer(self) -> Member | None:
        """Return the other of two members if they have a witness and are not paired, else None."""
        peer = self.witnessed_peer()
        return peer if peer and not self._pair.paired_peer() else None

    def missing_peer(self) -> Member | None:
        """Return the peer of a member that has a witness and is not paired, if that peer seems to be gone (T20).

        That is the case if a peer check has found no daemon on its node, or if another store replies from there. This
        is no proof. It only keeps food and the cluster manager from choosing different survivors.
        """
        peer = self.unpaired_peer()
        if peer is None or peer.node not in self._local.nodes:
            return None  # it may run under another name
        if self._pair.is_absent(peer.node):
            return peer
        others = (known.member for known in self._peers.known.values() if known.member != peer)
        return peer if any(other.node == peer.node for other in others) else None

    def set_peer_suspected(self, is_suspected: bool) -> None:
        """Record whether the peer has been silent for so long that a takeover is due."""
        self._is_peer_suspected = is_suspected

    def suspected_peer(self) -> Member | None:
        # Silence proves nothing, so it counts only if a witness decides between the two.
        return self.witnessed_peer() if self._is_peer_suspected else None

    def is_peer_only_suspected(self, now_ms: int) -> bool:
        """Return whether nothing but its silence suggests that the peer is gone."""
        if not self.suspected_peer():
            return False
        return not self._pair.terminated_peer(now_ms) and not self.missing_peer()

    # --- Continuing alone (T4, T6, T14) ---

    def _dispensable_peer(self, now_ms: int) -> Member | None:
        """Return the other of two members if this member may commit without it, else None."""
        peer = self._gone_peer(now_ms)
        members = self._local.committed_members
        return peer if peer and members and self._witness.permits(members) else None

    def membership_without_peer(self, now_ms: int) -> MemberList | None:
        """Return the membership of only this member with which it may continue alone now, or None if it may not."""
        peer = self._dispensable_peer(now_ms)
        members = self._local.log.members
        # The proof and the permission apply only to the committed membership, and not to a pending one.
        if peer is None or members is None or self._local.members_pending:
            return None
        away = tuple(sorted({*members.away, peer.node}))
        return members._replace(number=members.number + 1, members=(self._local.member,), away=away)

    def on_continue_alone(self, members: MemberList) -> None:
        """Log that this node is about to lead with `members`, if that list drops nodes, and evict a terminated peer."""
        if members.away and members is not self.forced_membership:
            self._assert_right_to_continue()
        if members.away:
            away = ", ".join(members.away)
            text = f"member list version {members.number}: continuing ALONE without {away}: on one disk only"
            self._local.outbox.log_change("warning", text)
        self._evict_or_drop_peer()

    def exempt_peer_from_quorum(self, now_ms: int) -> bool:
        """Let a pending membership change commit without a terminated peer; return whether this call newly allowed it.

        A change from a two-member cluster normally needs both members (`ReplicaState.extra_quorum_stores`).
        """
        members = self._local.committed_members
        if members is None or not self._local.members_pending:
            return False
        peer = self._dispensable_peer(now_ms)
        if peer is None:
            return False
        self._assert_right_to_continue()
        self._evict_or_drop_peer()
        return self._local.exempt_from_quorum(members.number, peer.store)

    def _assert_right_to_continue(self) -> None:
        """Assert that the peer can never commit without this member, which is about to commit without the peer."""
        members = self._local.committed_members
        assert members and self._pair.other_member(), "only one of two committed members continues alone (T4)"
        if members.witness:
            assert self._witness.permits(members), "a member continues alone only with the witness's permission (T14)"
        else:
            self._pair.assert_peer_has_terminated(members)

    def _evict_or_drop_peer(self) -> None:
        """Evict the peer's process if it has provably terminated. After a takeover, wait for that proof instead."""
        peer = self._pair.paired_peer()
        if peer is None:
            return
        if self._pair.termination_cause(peer):
            self._pair.evict(peer)
        elif self._is_peer_suspected:
            self.dropped_peer = peer

    def _await_late_proof(self, dropped: Peer, now_ms: int) -> None:
        """Evict the process that a takeover has dropped once it has provably terminated (O7)."""
        members = self._local.log.members
        assert members is not None
        has_rejoined = self._pair.paired_peer() is not None and not self._local.members_pending
        has_operator_changed_members = len(members.members) + len(members.away) != 2
        if has_rejoined or has_operator_changed_members:
            self.dropped_peer = None
            return
        # A report of its termination may be false, so it counts only while that process does not reply (T13).
        latest = self._peers.known.get(dropped.member.store, dropped)
        is_silent = process_of(latest) != process_of(dropped) or now_ms - latest.polled_ms >= SILENT_MS
        if members.away and is_silent and self._pair.termination_cause(dropped):
            self._pair.evict(dropped)
            self.dropped_peer = None

    def leadership_blocker(self, since_ms: int) -> Condition | None:
        """Return why a process that started as the only member must not lead yet, or None if it may (T5, T16).

        A report that another node runs no daemon counts only if its peer check began after `since_ms`.
        """
        members = self._pair.unchecked_sole_membership()
        if members is None:
            return None
        return self._pair.newer_membership_risk(members, since_ms) or self._witness.startup_blocker(members)

    def on_lead(self) -> None:
        """Clear what matters only until this process becomes primary."""
        self._pair.on_lead()
        self.forced_membership = None

    # --- The witness ---

    def witness_refusal(self) -> Condition | None:
        """Return why the witness would not let this one of two members continue alone, or None."""
        committed = self._local.committed_members
        latest = self._local.log.members
        if committed is None or latest is None or not (committed.witness or latest.witness):
            return None
        if latest is not committed and latest.members == committed.members:
            return Code.WITNESS_CHANGE_PENDING()
        return self._witness.refusal(committed) if self.witnessed_peer() else None

    def renounce_before_exit(self, now_ms: int, *, follows_primary: bool) -> bool:
        """Let the peer continue without the witness, as this process stops cleanly; return whether it may (T18)."""
        members = self._local.committed_members
        member = self.witnessed_peer()
        peer = self._peers.known.get(member.store) if member else None
        if members is None or peer is None or self._local.members_pending:
            return False
        if self._witness.has_peer_renounced(members):
            return False  # neither member could continue
        if now_ms - peer.polled_ms >= SILENT_MS or self._pair.termination_cause(peer):
            return False  # nobody would hear it, and this member may be the only one left
        can_both_use_witness = peer.reply.witness == self._witness.usable_id == members.witness
        if can_both_use_witness and not follows_primary:
            return False  # the whole cluster may be stopping, and either node should be able to start alone later
        self._witness.renounce(members)
        return True

    # --- foodctl member survive ---

    def prepare_forced_membership(self, members: MemberList) -> tuple[str, ...]:
        """Make the next promotion drop all other members and change the cluster ID; return the dropped nodes.

        This is `foodctl member survive`, by which an operator declares the others in `members` lost. The new cluster ID
        ensures that a dropped node never rejoins with its data.

        Until that promotion, a reply from a node with data cancels this.
        """
        local = self._local
        committed = local.committed_members or members  # it still names a member whose removal is in progress
        known_nodes = {member.node for member in (*members.members, *committed.members)} | {*members.away}
        abandoned_nodes = tuple(sorted(known_nodes - {local.member.node}))
        number = members.number + 1
        self.forced_membership = MemberList(
            number=number,
            # The number keeps the ID unique if this process has also created the former one.
            cluster=f"{local.store}-{local.incarnation}-{number}",
            members=(local.member,),
            away=abandoned_nodes,
            replaces=(members.cluster, *members.replaces),  # all former cluster IDs
            witness=members.witness,  # kept, to overwrite its record so that no abandoned member can claim (T17)
        )
        nodes = ", ".join(abandoned_nodes) or "the other nodes"
        local.outbox.log_change("warning", advice.SURVIVE_ACCEPTED.format(nodes=nodes))
        return abandoned_nodes

    def on_poll_reply(self, sender: Member, reply: PollReply) -> None:
        """Cancel a pending `foodctl member survive` if the sender has data, because it is then not lost."""
        if self.forced_membership and blocks_survive(self._local, sender.store, reply):
            self.forced_membership = None
            self._local.outbox.log_change("warning", advice.SURVIVE_CANCELED)

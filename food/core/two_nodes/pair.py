"""The two-node rules: when one of two members may continue without its peer.

With two members, every acknowledged write is on both disks. Either may therefore continue alone, but never both, and
never one that missed writes. So a member continues alone only after the peer's process has terminated. Each of these
rules prevents lost writes (protocol.md, "Two members"):

- **Paired**: the peer's latest process has told this process that it committed the same two-member list. From then
  on the peer knows of this process, and cannot continue alone until this process has terminated.
- **Terminated**: Pacemaker showed the peer's process running, and later stopped or fenced (proof.py). Or its
  guardian recorded the exit in the CIB, or it sent a Goodbye. Or another store replies from that node, which runs
  only one daemon at a time.
- **Alone**: a member that is paired with a terminated process appends a membership of only itself, which lists the
  peer as `away`. A returning node is unpaired until it has rejoined.
- **Declared dead**: a process that may have been reported as fenced is unpaired until the peer replies again. If the
  peer has continued without it, the reply says so, and the process must restart.

With a witness, a member also needs its permission (witness.py), and that permission alone keeps the writes safe. So a
member that has restarted since it was paired may then continue alone too, once its peer seems to be gone.

A process that starts as the only member first checks that no node has a newer membership (`leadership_blocker`).

A peer check is one reading of what Pacemaker and Corosync report about another node. This module schedules peer
checks, and the guardian runs them.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from food.conditions import advice
from food.conditions.catalog import Code, Condition
from food.core.raft.membership import blocks_survive
from food.core.raft.messages import Goodbye, Member, MemberList, Poll, PollReply, TakeoverFlag, Verdict, start_number
from food.core.raft.peers import Peer, Peers
from food.core.raft.replica_state import ReplicaState
from food.core.two_nodes.fenced_leases import FencedBoot
from food.core.two_nodes.fencing_hold import FencingHold
from food.core.two_nodes.proof import Moment, PeerCheck, ProcessId, Termination, TerminationProofs
from food.core.two_nodes.record_history import RecordActivity
from food.core.two_nodes.witness import Witness
from food.shared.wire.roles import Role

SILENT_MS = 600  # the peer counts as silent after this long, which is two polls without a reply
# Intervals between peer checks:
PEER_CHECK_MS = 150  # while the peer is silent, because a failover waits for the result
PEER_CHECK_IDLE_MS = 1_000  # while degraded, within LONG_SILENT_MS after a silence, or during a longer silence
PEER_CHECK_HEALTHY_MS = 5_000  # while healthy: the peer's replies can invalidate only evidence that a check has seen
LONG_SILENT_MS = 60_000
PEER_CHECK_TIMEOUT_MS = 5_000  # then the request is repeated in case it was lost; a running check continues
ABSENT_MS = 12_000  # how long the promotion score relies on a fast check that found no daemon on a node
REJOIN_WAIT_MS = 10_000  # a returning process rejoins after this long even if Pacemaker does not show it
ANNOUNCED_FENCING_MS = 30_000  # how long a peer that has fallen silent may still need for a fencing that it announced


class FencingOutlook(StrEnum):
    """Whether fencing can prove the peer's termination, and if not, why."""

    POSSIBLE = ""
    DISABLED = "disabled"
    FAILED = "failed"
    UNPROVEN = "unproven"  # Pacemaker believes that the node is fenced, but the evidence is not enough
    LEFT = "left"  # Pacemaker was stopped on that node, so nobody will fence it


class FalseProof(NamedTuple):
    """A report of a process's termination, after which that process turned out to be running."""

    node: str
    process: ProcessId
    cause: str  # "stopped" or "fenced"
    refuted_ms: int


class DeclaredDead(Exception):
    """Raised when the peer considered this process terminated and continued alone. It must exit; its store is kept."""


class Pair:
    """The state that decides whether this member of a two-node cluster may continue without its peer.

    It tracks whether both have committed the same membership (pairing) and whether the peer's process has provably
    terminated. It also schedules peer checks, which read what Pacemaker and Corosync report about the peer.
    """

    def __init__(self, local: ReplicaState, peers: Peers):
        self._local = local
        self._peers = peers
        self.witness = Witness(local)
        self._startup_check_membership = local.log.members_number  # see `leadership_blocker`; 0 after it led
        self._paired: tuple[int, ProcessId] | None = None  # (membership number, peer's process) that has committed it
        self._unpaired_round = 0  # only a reply to a later poll round restores the pairing
        self._proofs = TerminationProofs()
        self._evicted: dict[str, ProcessId] = {}  # by node: the last process that this one continued without
        self.fenced_boot: FencedBoot | None = None  # the boot of the last evicted process, if its node was fenced
        self.false_proof: FalseProof | None = None  # the latest termination report that turned out to be wrong
        self._last_checks: dict[str, PeerCheck] = {}  # by node: what Pacemaker last reported; a failure clears all
        self._absent_at_ms: dict[str, int] = {}  # by node: the start of the last check that found no daemon there
        self._polled_at_ms: dict[str, int] = {}  # by node: when it last polled this process
        # By store: the process that is waiting to rejoin, and since when.
        self._awaiting_rejoin: dict[str, tuple[ProcessId, int]] = {}
        self._checked_at_ms: dict[str, int] = {}  # by node: when its last check began
        self._check_ended_ms: int | None = None  # None: the next check is due at once
        self._check_deadline_ms = 0  # until then, the last check's result may still arrive
        self._checking_node = ""  # the node whose check is in progress
        self._check_duration_ms = 0  # the duration of the last successful check
        self._checks_since_ms: int | None = None  # since when a failover or promotion has waited for checks
        self._silent_at_ms: int | None = None  # when the peer was last silent
        self.is_peer_suspected = False  # it has been silent for so long that a takeover is due (takeover.py)
        self._dropped: Peer | None = None  # the process that this one has continued without, until there is proof
        self._hold = FencingHold()
        self._lone_primary: tuple[int, int] | None = None  # (membership number, time) when the peer last served alone
        self._peer_not_fencing_ms: int | None = None  # when the peer last replied without a pending fencing
        self.unpaired_reason = ""  # why this process lost its pairing
        self.forced_membership: MemberList | None = None  # an operator's command `survive`: lead with this list

    # --- Paired ---

    def tick(self, now_ms: int) -> None:
        """Mark this process as paired once a poll reply shows that the peer has committed the same membership.

        Being paired is a precondition for continuing alone after the peer terminates. It is remembered, because a later
        reply from a peer that lags behind may no longer show that the membership is committed. With a witness, also
        save that this store may claim the membership (protocol.md, T21).
        """
        members, peer = self._local.committed_members, self._other_member()
        if members is None:
            return
        if peer and self._shows_as_committed(peer.reply, members):
            self._paired, self.unpaired_reason = (members.number, _process(peer)), ""
        if self.witnessed_peer() and (self.paired_peer() or self._was_member_before(members)):
            self.witness.confirm(members)
        if self._dropped:
            self._await_late_proof(self._dropped, now_ms)

    def _shows_as_committed(self, reply: PollReply, members: MemberList) -> bool:
        """Return whether a recent enough poll reply shows that its sender has committed `members`, and no later one."""
        if reply.round <= self._unpaired_round or reply.membership_number != members.number:
            return False
        return reply.commit >= self._local.log.index_of(members)

    def _was_member_before(self, members: MemberList) -> bool:
        """Return whether the log shows that this store was also a member of the membership before `members`.

        The peer then cannot have undone `members`, because only a sole member undoes a rejoin (protocol.md, T21).
        """
        log = self._local.log
        former = log.members_at(log.index_of(members) - 1)
        return former is not None and self._local.store in former.stores

    def paired_peer(self) -> Peer | None:
        """Return the other of two members if it is known to have committed the same membership, else None.

        This is called being paired, and is a precondition for continuing alone (protocol.md, T1).
        """
        members, peer = self._local.committed_members, self._other_member()
        return peer if members and peer and self._paired == (members.number, _process(peer)) else None

    def _other_member(self) -> Peer | None:
        """Return the other member of a two-member cluster, with its last poll reply.

        Return None for other cluster sizes, if its process is unknown, or if it has restarted since that reply
        (protocol.md, T3).
        """
        own, members, peers = self._local.member, self._local.committed_members, self._peers
        if members is None or len(members.members) != 2 or own not in members.members:
            return None
        (member,) = (member for member in members.members if member != own)
        peer = peers.known.get(member.store) or peers.replaced.get(member.store)
        if peer is None or not _process(peer).start:
            return None
        return peer if _process(peer).start >= peers.latest_starts.get(member.store, 0) else None

    def silent_peer(self, now_ms: int) -> Peer | None:
        """Return the other of two members if it has not replied for SILENT_MS, else None.

        Also return None unless it is known to have committed the same membership (paired).
        """
        peer = self.paired_peer()
        return peer if peer and now_ms - peer.polled_ms >= SILENT_MS else None

    def may_rejoin(self, member: Member, now_ms: int) -> bool:
        """Return whether a dropped member that has returned may become a voter again.

        The member has to wait until Pacemaker shows its daemon as running. If it rejoined earlier and then died,
        Pacemaker could not prove its termination, and writes would block. The wait ends at the latest REJOIN_WAIT_MS
        after the first call for that process. The very process that this node considered terminated may never rejoin:
        it must restart.
        """
        peer = self._peers.known[member.store]
        if self._is_evicted(member.node) or self.is_fencing_peer(now_ms):
            return False
        waiting_process, since_ms = self._awaiting_rejoin.get(member.store, (None, now_ms))
        if waiting_process != _process(peer):  # a new process waits anew
            since_ms = now_ms
        self._awaiting_rejoin[member.store] = _process(peer), since_ms
        if not self._seen_running(peer) and now_ms - since_ms < REJOIN_WAIT_MS:
            return False
        return not self._gated_node() or self._hold.request_change(now_ms)

    def _returning_peer(self, now_ms: int) -> Peer | None:
        """Return a peer that was dropped from the membership and replies again, but that Pacemaker does not show yet.

        Return None if there is no such peer. Only a primary lets nodes rejoin, so also return None if this process
        started with a membership and has not been primary since.
        """
        members = self._local.log.members
        if members is None or self._startup_check_membership:
            return None
        away_peers = (peer for peer in self._peers.known.values() if peer.member.node in members.away)
        return next(
            (peer for peer in away_peers if now_ms - peer.polled_ms < SILENT_MS and not self._seen_running(peer)), None
        )

    # --- Terminated ---

    def on_peer_check(self, check: PeerCheck | None, now_ms: int) -> None:
        """Record what Pacemaker and Corosync report about a peer; `check` is None if a Pacemaker CLI call failed."""
        self._check_ended_ms, self._check_deadline_ms, self._checking_node = now_ms, 0, ""
        if check is None:
            self._last_checks.clear()
            return
        began = check.began or self.time_and_poll_round(now_ms)
        self._last_checks[check.node] = check._replace(began=began)
        self._check_duration_ms = now_ms - began.ms
        self._proofs.on_peer_check(check, self._peers.round)
        self._track_fencings(check, began.ms)
        absent = check.ended if check.process else check.absent  # no daemon runs on that node
        has_polled_since = self._polled_at_ms.get(check.node, began.ms) > began.ms
        if absent and not has_polled_since:
            self._absent_at_ms[check.node] = began.ms
        elif check.process:
            self._absent_at_ms.pop(check.node, None)

    def _track_fencings(self, check: PeerCheck, began_ms: int) -> None:
        """Update the hold, and save how long its entries have been pending, so that no restart begins that anew."""
        metadata = self._local.metadata
        self._hold.on_peer_check(check, began_ms, metadata.pending_fencings)
        ages = self._hold.entries.ages(began_ms)
        if ages != metadata.pending_fencings and self._gated_node():
            self._local.save_metadata(metadata._replace(pending_fencings=ages))

    def on_goodbye(self, sender: Member, goodbye: Goodbye, now_ms: int) -> None:
        """Accept a peer's Goodbye, its last message at a clean shutdown, as proof that its process has terminated.

        A fenced node cannot send anything. So if the peer's process had already been reported as fenced, the report was
        false: that is recorded, and logged as FALSE PROOF.
        """
        self.witness.on_goodbye(sender, goodbye)
        process = _process_id(sender, goodbye.incarnation)
        if self._proofs.termination_cause(sender.node, process) == "fenced":
            self._record_false_proof(sender.node, process, "fenced", now_ms)
        poll_round = self._peers.round
        self._proofs.prove(sender.node, process, Termination("stopped", poll_round, poll_round, self_reported=True))

    def _refute(self, sender: Member, reply: PollReply, now_ms: int) -> None:
        """Discard evidence of the sender's termination that its poll reply disproves.

        If the sender had been reported as fenced or stopped, log an error. If this node has already removed the sender
        from the membership because of that report, the removal stays in effect (protocol.md, T8).
        """
        process = _process_id(sender, reply.own_incarnation)
        if cause := self._proofs.on_poll_reply(sender.node, process, reply.round):
            self._record_false_proof(sender.node, process, cause, now_ms)

    def _record_false_proof(self, node: str, process: ProcessId, cause: str, now_ms: int) -> None:
        last, self.fenced_boot = self.false_proof, None
        if last is None or (last.node, last.process, last.cause) != (node, process, cause):
            self.false_proof = FalseProof(node, process, cause, now_ms)
            self._local.outbox.log_change("error", advice.FALSE_PROOF.format(node=node, cause=cause))

    def on_boot_seen(self, boot: bytes) -> None:
        """Discard the proof that `boot` was fenced, because a message from it has arrived (protocol.md, K9)."""
        if self.fenced_boot and self.fenced_boot.boot == boot:
            self.fenced_boot = None

    def on_poll(self, sender: Member, now_ms: int) -> None:
        """Record that a daemon runs on the sender's node, and discard evidence that none does (protocol.md, T5)."""
        self._polled_at_ms[sender.node] = now_ms
        self._absent_at_ms.pop(sender.node, None)

    def termination_cause(self, peer: Peer) -> str:
        """Return how the peer's process terminated: "fenced", "stopped" or "replaced"; "" if there is no proof."""
        return self._termination_cause_of(peer.member.node, _process(peer))

    def _termination_cause_of(self, node: str, process: ProcessId) -> str:
        replaced = self._peers.replaced.get(process.store)
        if replaced and _process(replaced) == process:
            return "replaced"
        return self._proofs.termination_cause(node, process)

    def _seen_running(self, peer: Peer) -> bool:
        return self._proofs.seen_running(peer.member.node, _process(peer))

    @property
    def fencing(self) -> FencingOutlook:
        """Whether fencing can still prove the peer's termination, and if not, why."""
        peer = self._other_member()
        if peer is None or self.termination_cause(peer) or (check := self._last_checks.get(peer.member.node)) is None:
            return FencingOutlook.POSSIBLE
        if check.fencing_disabled:
            return FencingOutlook.DISABLED
        if self._proofs.has_fencing_failed(_process(peer), check):
            return FencingOutlook.FAILED
        if not self._seen_running(peer):
            return FencingOutlook.POSSIBLE
        return FencingOutlook.UNPROVEN if check.off else FencingOutlook.LEFT if check.left else FencingOutlook.POSSIBLE

    def could_continue_alone(self) -> bool:
        """Return whether this member could continue alone if its only peer were lost.

        Both must have committed the same membership, and the peer's termination must be proven already or provable by
        fencing. Otherwise a promotion without the peer would fail. A witness must also be ready to permit it.
        """
        if self.witness_refusal():
            return False
        if self._suspected_peer() and not self._local.members_pending:
            return True  # a takeover needs neither the pairing nor a proof
        peer = self.paired_peer()
        if peer is None:
            return self.missing_peer() is not None and not self._local.members_pending
        return bool(self.termination_cause(peer)) or (
            self._seen_running(peer) and self.fencing != FencingOutlook.DISABLED
        )

    # --- With a witness ---

    def witnessed_peer(self) -> Member | None:
        """Return the other of two members if their committed membership names a witness, else None."""
        own, members = self._local.member, self._local.committed_members
        if members is None or not members.witness or len(members.members) != 2 or own not in members.members:
            return None
        return next(member for member in members.members if member != own)

    def _unpaired_peer(self) -> Member | None:
        peer = self.witnessed_peer()
        return peer if peer and not self.paired_peer() else None

    def missing_peer(self) -> Member | None:
        """Return the peer of a member that has a witness and is not paired, if that peer seems to be gone (T20).

        That is the case if Pacemaker has shown no daemon on its node, or if another store replies from there. This is
        no proof. It only keeps food and Pacemaker from choosing different survivors.
        """
        if (peer := self._unpaired_peer()) is None or peer.node not in self._local.nodes:
            return None  # it may run under another name
        others = (known.member for known in self._peers.known.values() if known.member != peer)
        return peer if peer.node in self._absent_at_ms or any(other.node == peer.node for other in others) else None

    def witness_refusal(self) -> Condition | None:
        """Return why the witness would not let this one of two members continue alone, or None."""
        members, latest = self._local.committed_members, self._local.log.members
        if members is None or latest is None or not (members.witness or latest.witness):
            return None
        if latest is not members and latest.members == members.members:
            return Code.WITNESS_CHANGE_PENDING()
        return self.witness.refusal(members) if self.witnessed_peer() else None

    def renounce_before_exit(self, now_ms: int, *, follows_primary: bool) -> bool:
        """Let the peer continue without the witness, because this process stops cleanly; return whether it may (T18).

        If no node is primary, the whole cluster may be stopping, and either node should be able to start alone later.
        So this member then keeps its right, unless one of the two cannot use the witness.
        """
        members, member = self._local.committed_members, self.witnessed_peer()
        peer = self._peers.known.get(member.store) if member else None
        if members is None or peer is None or self._local.members_pending or self.witness.has_peer_renounced(members):
            return False
        if now_ms - peer.polled_ms >= SILENT_MS or self.termination_cause(peer):
            return False  # nobody would hear it, and this member may be the only one left
        if not follows_primary and peer.reply.witness == self.witness.offered_id == members.witness:
            return False
        self.witness.renounce(members)
        return True

    # --- A takeover, which needs no proof ---

    def _suspected_peer(self) -> Member | None:
        return self.witnessed_peer() if self.is_peer_suspected else None

    def is_peer_only_suspected(self, now_ms: int) -> bool:
        """Return whether nothing but its silence suggests that the peer is gone."""
        return bool(self._suspected_peer()) and not (self._terminated_peer(now_ms) or self.missing_peer())

    def _await_late_proof(self, dropped: Peer, now_ms: int) -> None:
        """Evict the process that a takeover has dropped once it has provably terminated (protocol.md, O7)."""
        members, latest = self._local.log.members, self._peers.known.get(dropped.member.store, dropped)
        assert members is not None
        is_silent = _process(latest) != _process(dropped) or now_ms - latest.polled_ms >= SILENT_MS  # T13
        has_rejoined = self.paired_peer() is not None and not self._local.members_pending
        if has_rejoined or len(members.members) + len(members.away) != 2:  # or an operator has changed the members
            self._dropped = None
        elif members.away and is_silent and self.termination_cause(dropped):
            self._evict(dropped)
            self._dropped = None

    def permit_fencing(self, node: str, hold_ms: int, now_ms: int) -> bool:
        """Return whether this member may fence `node` at once, because only this one can continue (protocol.md, O9).

        If so, the membership stays as it is for at least `hold_ms`. Otherwise the peer could claim the next one, and
        fence this node while its own fencing is under way.
        """
        latest = self._local.log.members
        if latest is None or self.witness.may_lack_writes(latest):
            return False  # the peer may be the only node that can serve
        members, peer = self._local.committed_members, self.witnessed_peer()
        has_renounced = bool(members and peer and peer.node == node and self.witness.has_peer_renounced(members))
        is_alone = bool(members and members.witness) and self.is_alone_without(node)
        if not is_alone and (not has_renounced or self._local.members_pending):
            return False
        if hold_ms:  # a quorum device's heuristic also asks, without any fencing
            self._hold.on_gate_request(now_ms)
            self._hold.on_permission(now_ms + hold_ms)
        return True

    def on_gate_waiting(self, now_ms: int, *, is_due: bool) -> RecordActivity:
        """Record that this node's gate waits without permission, and return the facts that decide its wait (O10)."""
        self._hold.on_gate_waiting(now_ms, is_due=is_due)
        activity = self.witness.activity(now_ms)
        if self._lone_primary:
            number, replied_ms = self._lone_primary
            activity = activity.with_lone_primary(number, now_ms - replied_ms)
        if check := self._last_checks.get(self._gated_node()):
            activity = activity._replace(is_peer_off=check.off)
        if self._peer_not_fencing_ms is not None:
            activity = activity._replace(peer_gate_age_ms_max=now_ms - self._peer_not_fencing_ms)
        if self.has_peer_announced(TakeoverFlag.FENCING, now_ms):  # both devices could act at the same moment
            return activity._replace(can_survive_peer=False)
        return activity

    def fencing_flags(self, now_ms: int) -> TakeoverFlag:
        """Return what this node's poll replies announce about its fencing of the peer."""
        if not self._hold.is_pending(now_ms) or not self._gated_node():
            return TakeoverFlag(0)
        return TakeoverFlag.FENCING | TakeoverFlag.FENCING_DUE if self._hold.is_due else TakeoverFlag.FENCING

    def has_peer_announced(self, flag: TakeoverFlag, now_ms: int) -> bool:
        return any(peer.reply.takeover & flag for peer in self._peers.recent(now_ms, ANNOUNCED_FENCING_MS).values())

    def is_fencing_peer(self, now_ms: int) -> bool:
        return bool(self._gated_node()) and self._hold.is_active(now_ms)

    def request_renewal(self, now_ms: int) -> bool:
        """Return whether the pair may renew its membership now, and ask for a peer check if that needs one (O9)."""
        members = self._local.committed_members
        assert members is not None
        # If the right to continue is the peer's, only the renewal lets this node survive that peer's fencing.
        if not self._gated_node() or not self.witness.permits(members):
            return True
        return self._hold.request_change(now_ms)

    def _gated_node(self) -> str:
        """Return the other of two nodes if the witness decides their fence race, else ""."""
        local, members = self._local, self._local.committed_members
        if not local.environment.takeover_ms or members is None or not members.witness or len(local.nodes) != 2:
            return ""
        return next(node for node in local.nodes if node != local.member.node)

    # --- Declared dead ---

    def on_pause(self, paused_s: float) -> None:
        """Forbid continuing alone until the peer replies again, because this process was paused for a long time.

        During the pause, the peer may have concluded that this node was fenced, and continued alone. If this node did
        the same, both would accept writes (protocol.md, T9).
        """
        self._unpair(f"this node was paused for {paused_s:.1f} s")

    def _unpair(self, why: str) -> None:
        if self.paired_peer():
            self.unpaired_reason = why
            self._local.outbox.log_change(
                "warning", f"this node cannot take over alone until its peer replies again: {why}"
            )
        self._paired, self._unpaired_round = None, self._peers.round

    def liveness_verdict(self, sender: Member, poll: Poll) -> Verdict:
        """Return whether this node regards the process that sent `poll` as running, terminated or evicted.

        Evicted means that this node has already continued alone without that process. See protocol.md, T10.
        """
        process = _process_id(sender, poll.incarnation)
        if self._evicted.get(sender.node) == process:
            return Verdict.EVICTED
        return Verdict.TERMINATED if self._termination_cause_of(sender.node, process) else Verdict.RUNNING

    def _on_verdict(self, sender: Member, reply: PollReply) -> None:
        """React if the peer's poll reply says that it believes this process has terminated.

        This process then may not continue alone until the peer replies again. If the peer has already continued alone,
        raise DeclaredDead so that this process exits, unless both have done so (split brain).
        """
        if reply.verdict != Verdict.RUNNING:
            self._unpair(f"{sender.node} has a report that this daemon terminated")
        if reply.verdict == Verdict.EVICTED and not self.split_brain():
            raise DeclaredDead(advice.DECLARED_DEAD.format(node=sender.node))

    def goodbye_recipients(self) -> list[str]:
        """Return the nodes to notify when this process exits.

        If this node has continued alone without a peer, that peer is not notified. It would take the message as
        permission to continue alone itself, although it lacks the writes that were made without it.
        """
        return [node for node in self._local.peers() if not self._is_evicted(node)]

    def _is_evicted(self, node: str) -> bool:
        """Return whether this process has continued alone without the process that last replied from `node`."""
        peers = (peer for peer in self._peers.known.values() if peer.member.node == node)
        return any(_process(peer) == self._evicted.get(node) for peer in peers)

    def must_restart(self, node: str, process: ProcessId) -> bool:
        """Return whether this node continued without `process`, and no newer process has replied from `node`."""
        return self._is_evicted(node) and self._evicted[node] == process

    def is_alone_without(self, node: str) -> bool:
        """Return whether this is the only member because it has continued without `node`.

        The membership keeps the former name of a renamed node. So any node may be the one whose name is gone.
        """
        local, members = self._local, self._local.log.members
        if members is None or local.voters != (local.store,):
            return False
        return any(away == node or away not in local.nodes for away in members.away)

    def may_follow(self, sender: Member) -> bool:
        """Return whether this node may follow `sender` as primary (protocol.md, T11).

        If this node has continued alone without the sender's node, both may have accepted writes, and following the
        sender could discard ours. It then follows only a sender that has a newer membership.
        """
        members = self._local.log.members
        if members is None or not self.is_alone_without(sender.node):
            return True
        return self._peers.known[sender.store].reply.membership_number > members.number

    def split_brain(self) -> Condition | None:
        """Return the split-brain condition if both members have continued alone, else None.

        Only an operator can choose between the two stores.
        """
        members = self._local.log.members
        for peer in self._peers.known.values():
            node, reply = peer.member.node, peer.reply
            if members and reply.alone and reply.membership_number == members.number and self.is_alone_without(node):
                return Code.SPLIT_BRAIN(node=node)
        return None

    def failover_blocker(self) -> Condition | None:
        """Return why this member of a two-member cluster could not continue if its peer's node were lost now.

        Return None if it could, or if it is not one of exactly two members.
        """
        members, own = self._local.committed_members, self._local.member
        if members is None or len(members.members) != 2 or own not in members.members:
            return None
        peer = self.paired_peer()
        if peer is None:
            (node,) = (member.node for member in members.members if member != own)
            return Code.BLOCKED_NOT_PAIRED(
                node=own.node, peer=node, cause=f": {self.unpaired_reason}" if self.unpaired_reason else ""
            )
        node = peer.member.node  # the list has its former name, if it was renamed
        if (check := self._last_checks.get(node)) is None:
            return Code.BLOCKED_PEER_CHECK_FAILS(node=own.node, peer=node)
        if check.fencing_disabled:
            return Code.BLOCKED_FENCING_DISABLED(with_remedy=False)
        if not self._seen_running(peer):
            return Code.BLOCKED_PEER_NOT_SHOWN(node=own.node, peer=node)
        if check.left:  # Pacemaker was shut down there, so nobody would fence the node
            return Code.BLOCKED_PACEMAKER_STOPPED(peer=node)
        return Code.BLOCKED_MAINTENANCE() if check.maintenance else self.witness_refusal()

    # --- Alone ---

    def is_peer_gone(self, now_ms: int) -> bool:
        """Return whether this member would continue without its peer now, if a witness permitted that."""
        return self._gone_peer(now_ms) is not None

    def _gone_peer(self, now_ms: int) -> Member | None:
        return self._terminated_peer(now_ms) or self.missing_peer() or self._suspected_peer()

    def _dispensable_peer(self, now_ms: int) -> Member | None:
        """Return the other of two members if this member may commit without it, else None (protocol.md, T14)."""
        peer, members = self._gone_peer(now_ms), self._local.committed_members
        return peer if members and self.witness.permits(members) else None

    def _terminated_peer(self, now_ms: int) -> Member | None:
        """Return the other of two members if its process has provably terminated, else None.

        The peer must be known to have committed the same membership as this node. Pacemaker's report of the termination
        may be wrong, so it counts only once the peer has also stopped replying to status polls (protocol.md, T13). A
        report by the process itself or by its supervisor counts at once.
        """
        peer = self.paired_peer()
        if peer is None or not self.termination_cause(peer):
            return None
        is_confirmed = self.silent_peer(now_ms) or self._proofs.is_self_reported(peer.member.node, _process(peer))
        return peer.member if is_confirmed else None

    def membership_without_peer(self, now_ms: int) -> MemberList | None:
        """Return the membership of only this member with which it may continue alone now, or None if it may not.

        That requires proof that the peer's process has terminated, and no uncommitted membership change.
        """
        terminated, members = self._dispensable_peer(now_ms), self._local.log.members
        if terminated is None or members is None or self._local.members_pending:
            return None
        away = tuple(sorted({*members.away, terminated.node}))
        return members._replace(number=members.number + 1, members=(self._local.member,), away=away)

    def on_continue_alone(self, members: MemberList) -> None:
        """Log that this node is about to lead with `members`, if that list drops nodes, and evict a terminated peer."""
        if members.away:
            away = ", ".join(members.away)
            text = f"member list version {members.number}: continuing ALONE without {away}: on one disk only"
            self._local.outbox.log_change("warning", text)
        self._mark_peer_evicted()

    def _mark_peer_evicted(self) -> None:
        """Remember the peer's process as evicted: it has provably terminated, and this node continues without it.

        Call this before continuing alone. If that process turns out to be alive, it is told to exit. Without proof of
        its termination, it is not evicted, but after a takeover the peer checks continue.
        """
        peer = self.paired_peer()
        if peer and self.termination_cause(peer):
            self._evict(peer)
        elif peer and self.is_peer_suspected:
            self._dropped = peer

    def _evict(self, peer: Peer) -> None:
        node, boot = peer.member.node, peer.reply.boot
        if self.termination_cause(peer) == "fenced" and self._evicted.get(node) != _process(peer):
            self._hold.on_fenced()
            if boot:
                self.fenced_boot = FencedBoot(node, boot)  # protocol.md, K7
        self._evicted[node] = _process(peer)

    def exempt_peer_from_quorum(self, now_ms: int) -> bool:
        """Let a pending membership change commit without a terminated peer; return whether this call newly allowed it.

        A change from a two-member cluster normally needs both members (`ReplicaState.extra_quorum_stores`). The peer's
        process is also marked as evicted, so that it must exit if it turns out to be alive.
        """
        terminated, members = self._dispensable_peer(now_ms), self._local.committed_members
        if terminated is None or members is None or not self._local.members_pending:
            return False
        self._mark_peer_evicted()
        exemption = members.number, terminated.store
        is_new = exemption != self._local.quorum_exemption
        self._local.quorum_exemption = exemption
        return is_new

    def prepare_forced_membership(self, members: MemberList) -> tuple[str, ...]:
        """Make the next promotion drop all other members and change the cluster ID; return the dropped nodes.

        A dropped node never rejoins with its data. Until that promotion, a reply from a node with data cancels this.
        """
        local = self._local
        # Include the membership number, because this process may have named the former cluster too.
        cluster_id = f"{local.store}-{local.incarnation}-{members.number + 1}"
        committed = local.committed_members or members  # it still names a member whose removal is in progress
        abandoned = {member.node for member in (*members.members, *committed.members)} | {*members.away}
        self.forced_membership = MemberList(
            members.number + 1,
            cluster_id,
            (local.member,),
            tuple(sorted(abandoned - {local.member.node})),
            (members.cluster, *members.replaces),  # the abandoned cluster IDs
            members.witness,  # its record must be closed to the abandoned members (protocol.md, T17)
        )
        nodes = ", ".join(self.forced_membership.away) or "the other nodes"
        local.outbox.log_change("warning", advice.SURVIVE_ACCEPTED.format(nodes=nodes))
        return self.forced_membership.away

    def on_poll_reply(self, sender: Member, reply: PollReply, now_ms: int) -> None:
        """Process a poll reply under the two-node rules; raise DeclaredDead if the peer continued without this process.

        The reply disproves earlier reports of the sender's termination. If the sender has data, it also cancels a
        pending `foodctl member survive`.
        """
        self.on_boot_seen(reply.boot)
        self.witness.on_poll_reply(sender, reply)
        if reply.alone and reply.role == Role.PRIMARY:
            self._lone_primary = reply.membership_number, now_ms
        if not reply.takeover & TakeoverFlag.FENCING:
            self._peer_not_fencing_ms = now_ms
        if reply.incarnation == self._local.incarnation:
            self._refute(sender, reply, now_ms)
            self._on_verdict(sender, reply)
        # A member that replies with data is not lost, which cancels the operator's `survive` command.
        if self.forced_membership and blocks_survive(self._local, sender.store, reply):
            self.forced_membership = None
            self._local.outbox.log_change("warning", advice.SURVIVE_CANCELED)

    def leadership_blocker(self, since_ms: int) -> Condition | None:
        """Return why a process that started as the only member must not lead yet, or None if it may (protocol.md, T5).

        Its membership may be outdated: another node may have created a newer one while this node was down, or this
        node's disk may have been restored from an older copy. So it waits until each other node has either replied, or
        been shown to run no daemon by a Pacemaker query that began after `since_ms`.
        """
        local, members = self._local, self._local.log.members
        if members is None or len(members.members) != 1 or members.number != self._startup_check_membership:
            return None
        replies = {peer.member.node: peer.reply for peer in self._peers.known.values()}
        for node in local.nodes:
            if node == local.member.node or node in self._peers.abandoned_nodes:
                continue
            if node in replies:
                if replies[node].membership_number > members.number:
                    return Code.PEER_IS_NEWER(node=node)
            elif node not in self._absent_at_ms or self._absent_at_ms[node] < since_ms:
                return Code.PEER_MAY_BE_NEWER(node=node)
        return self.witness.startup_blocker(members)

    def absence_cutoff_ms(self, now_ms: int) -> int:
        """Return the time before which a Pacemaker report that a node runs no daemon is too old to rely on.

        A query can be slow, so its report stays valid until the next query about the same node can have finished. A
        promotion does not use this time, because it needs a fresh report.
        """
        return now_ms - ABSENT_MS - 2 * len(self._local.nodes) * self._check_duration_ms

    def awaits_peer_check(self, since_ms: int) -> bool:
        """Return whether Pacemaker has yet to be queried, since `since_ms`, about a node that has never replied.

        This applies only to a process that started as the only member. It must not lead while such a node may run a
        daemon with a newer membership.
        """
        checks = (self._last_checks.get(node) for node in self._unanswered_nodes())
        return any(check is None or check.began is None or check.began.ms < since_ms for check in checks)

    def on_lead(self) -> None:
        """Clear the state that matters only until this process becomes primary.

        This ends the startup check for a newer membership on other nodes, and clears a pending `foodctl member
        survive`.
        """
        self._startup_check_membership, self.forced_membership = 0, None

    # --- Peer checks ---

    def time_and_poll_round(self, now_ms: int) -> Moment:
        """Return the current time and the number of the last poll sent, to timestamp a query to Pacemaker."""
        return Moment(now_ms, self._peers.round)

    def expedite_peer_check(self, now_ms: int) -> None:
        """Make the next query to Pacemaker about a peer due immediately, because a promotion is waiting for it."""
        self._check_ended_ms, self._check_deadline_ms, self._checks_since_ms = None, now_ms, None

    def start_due_peer_check(self, now_ms: int) -> str | None:
        """Return the node about which to query Pacemaker and Corosync now, or None if no query is due.

        The query (a peer check) is recorded as started. The caller runs it and reports the result to `on_peer_check`.
        A check that is already running continues and keeps its original start time.
        """
        node = self._next_node_to_check(now_ms)
        if node is None or not self._is_check_urgent(now_ms):
            self._checks_since_ms = None
        elif self._checks_since_ms is None:
            self._checks_since_ms = now_ms
        if self.silent_peer(now_ms):
            self._silent_at_ms = now_ms
        if node is None or now_ms < self._check_deadline_ms:  # or the last check may still deliver its result
            return None
        if self._check_ended_ms is not None and now_ms - self._check_ended_ms < self._check_interval_ms(now_ms):
            return None
        node = self._checking_node = self._checking_node or node
        self._checked_at_ms[node], self._check_deadline_ms = now_ms, now_ms + PEER_CHECK_TIMEOUT_MS
        return node

    def _next_node_to_check(self, now_ms: int) -> str | None:
        """Return the next node about which to query Pacemaker, or None if there is no need.

        A dropped peer that waits to rejoin comes first. The other candidates are the peer in a two-member cluster and,
        if this node is the only member, the nodes that have never replied. Of those, choose the one that was queried
        least recently.
        """
        peer, nodes = self.paired_peer(), self._unanswered_nodes()
        if peer and not self.termination_cause(peer):
            nodes.append(peer.member.node)
        elif returning := self._returning_peer(now_ms):
            return returning.member.node
        elif unpaired := self._unpaired_peer():
            nodes.append(unpaired.node)
        elif self._dropped:
            nodes.append(self._dropped.member.node)
        elif self._awaits_end_of_fencing(now_ms):
            nodes.append(self._gated_node())
        return min(nodes, key=lambda node: self._checked_at_ms.get(node, -1), default=None)

    def _awaits_end_of_fencing(self, now_ms: int) -> bool:
        return self._hold.wants_peer_check(now_ms) and bool(self._gated_node())

    def _unanswered_nodes(self) -> list[str]:
        """Return the nodes that have never replied to a poll; empty unless this process started as the only member."""
        members, own = self._local.log.members, self._local.member
        if members is None or self._local.voters != (own.store,) or members.number != self._startup_check_membership:
            return []
        answered = {peer.member.node for peer in self._peers.known.values()}
        return [node for node in self._local.nodes if node not in {own.node, *answered, *self._peers.abandoned_nodes}]

    def _is_check_urgent(self, now_ms: int) -> bool:
        # A member whose single-member list is uncommitted is still paired, but also waits for the other nodes.
        awaits_absence = self._unpaired_peer() and not self.missing_peer()
        holds_leases = self._dropped and self._local.environment.fenced_prefixes  # they end with the proof
        return bool(self._unanswered_nodes() or self.silent_peer(now_ms) or awaits_absence or holds_leases)

    def _check_interval_ms(self, now_ms: int) -> int:
        """Return the time between peer checks: short while a failover waits for one, long while all is well."""
        if not self._is_check_urgent(now_ms):
            # A fence agent that has only woken a suspended machine reports after that machine has answered again.
            was_silent = self._silent_at_ms is not None and now_ms - self._silent_at_ms < LONG_SILENT_MS
            is_degraded = not self.paired_peer() or self.failover_blocker() or self._awaits_end_of_fencing(now_ms)
            return PEER_CHECK_IDLE_MS if was_silent or is_degraded else PEER_CHECK_HEALTHY_MS
        has_waited_long = self._checks_since_ms is not None and now_ms - self._checks_since_ms >= LONG_SILENT_MS
        if not self._unanswered_nodes():  # the peer is silent, and an operator may confirm its fencing at any time
            return PEER_CHECK_IDLE_MS if has_waited_long else PEER_CHECK_MS
        other_nodes = max(1, len(self._local.nodes) - 1)  # a sole member checks each silent node in turn
        if has_waited_long:
            return min(PEER_CHECK_HEALTHY_MS, ABSENT_MS // 2 // other_nodes)
        return PEER_CHECK_MS // other_nodes


def _process_id(sender: Member, incarnation: str) -> ProcessId:
    """Return the ID of the sender's process: its store ID and the start count from `incarnation`.

    The start count is 0 if the sender's version of food lacks two-node support. This node never continues alone without
    such a peer.
    """
    return ProcessId(sender.store, start_number(incarnation))


def _process(peer: Peer) -> ProcessId:
    return _process_id(peer.member, peer.reply.own_incarnation)

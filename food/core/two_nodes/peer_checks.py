"""Schedule the peer checks, and predict from their results whether a proof of the peer's termination can arrive.

A peer check is one reading of what Pacemaker and Corosync report about another node. The guardian runs it, and pair.py
judges its result. No write depends on this module: a late check or a wrong prediction only delays a failover.
"""

from __future__ import annotations

from enum import StrEnum

from food.conditions.catalog import Code, Condition
from food.core.raft.peers import Peer, Peers
from food.core.raft.replica_state import ReplicaState
from food.core.two_nodes.fence_gate import FenceGate
from food.core.two_nodes.pair import SILENT_MS, Pair
from food.core.two_nodes.proof import Moment, PeerCheck
from food.core.two_nodes.survivor import Survivor

# Intervals between peer checks:
PEER_CHECK_MS = 150  # while the peer is silent, because a failover waits for the result
PEER_CHECK_IDLE_MS = 1_000  # while degraded, within LONG_SILENT_MS after a silence, or during a longer silence
PEER_CHECK_HEALTHY_MS = 5_000  # while healthy: the peer's replies can invalidate only evidence that a check has seen
LONG_SILENT_MS = 60_000
PEER_CHECK_TIMEOUT_MS = 5_000  # then the request is repeated in case it was lost; a running check continues
PEER_CHECK_OVERDUE_MS = 30_000  # plus twice the last check's time; then the last result no longer predicts a failover
ABSENT_MS = 12_000  # how long the promotion score relies on a fast check that found no daemon on a node


class FencingOutlook(StrEnum):
    """Whether fencing can prove the peer's termination, and if not, why."""

    POSSIBLE = ""
    DISABLED = "disabled"
    FAILED = "failed"
    UNPROVEN = "unproven"  # Pacemaker believes that the node is fenced, but the evidence is not enough
    LEFT = "left"  # Pacemaker was stopped on that node, so nobody will fence it


NO_PROOF = {
    FencingOutlook.DISABLED: "fencing is disabled",
    FencingOutlook.FAILED: "its fencing failed",
    FencingOutlook.UNPROVEN: "its fencing report is doubtful",
}


class PeerChecks:
    """The schedule of this node's peer checks, and their latest results."""

    def __init__(self, local: ReplicaState, peers: Peers, pair: Pair, survivor: Survivor, gate: FenceGate):
        self._local = local
        self._peers = peers
        self._pair = pair
        self._survivor = survivor
        self._gate = gate
        self._results: dict[str, PeerCheck] = {}  # by node: what Pacemaker last reported; a failure clears all
        self._began_ms: dict[str, int] = {}  # by node: when its last check began
        self._ended_ms: int | None = None  # when the last check ended; None if the next is due at once
        self._deadline_ms = 0  # until then, the last check's result may still arrive
        self._checking_node = ""  # the node whose check is in progress
        self._overdue_at_ms = 0  # of that check
        self._is_overdue = False
        self._duration_ms = 0  # of the last successful check
        self._urgent_since_ms: int | None = None  # since when a failover or promotion has waited for checks
        self._silent_at_ms: int | None = None  # when the peer was last silent

    def on_result(self, check: PeerCheck | None, now_ms: int) -> None:
        """Record a peer check, and pass it to the proof and the gate. `check` is None if a Pacemaker tool failed."""
        self._ended_ms = now_ms
        self._deadline_ms = 0
        self._checking_node = ""
        self._is_overdue = False
        if check is None:
            self._results.clear()
            self._gate.on_peer_check_failed()
            return
        began = check.began or self.time_and_poll_round(now_ms)
        self._results[check.node] = check._replace(began=began)
        self._duration_ms = now_ms - began.ms
        self._pair.on_peer_check(check, began.ms)
        self._gate.on_peer_check(check, began.ms)

    # --- Predictions ---

    @property
    def fencing(self) -> FencingOutlook:
        """Whether fencing can still prove the peer's termination, and if not, why.

        The answer is POSSIBLE unless Pacemaker's last report about the peer's node shows an obstacle.
        """
        peer = self._pair.replying_peer()
        if peer is None or self._pair.termination_cause(peer):
            return FencingOutlook.POSSIBLE  # there is no process to prove anything about, or the proof exists
        check = self._results.get(peer.member.node)
        if check is None:
            return FencingOutlook.POSSIBLE
        if check.fencing_disabled:
            return FencingOutlook.DISABLED
        if self._pair.has_fencing_failed(peer, check):
            return FencingOutlook.FAILED
        if not self._pair.was_seen_running(peer):
            # Pacemaker has not shown this process yet, so `off` and `left` may date from before it started.
            return FencingOutlook.POSSIBLE
        if check.off:  # Pacemaker shows the node as fenced, yet that was not enough for a proof
            return FencingOutlook.UNPROVEN
        # `left`: Pacemaker was shut down there, so nobody will fence the node.
        return FencingOutlook.LEFT if check.left else FencingOutlook.POSSIBLE

    def could_continue_alone(self) -> bool:
        """Return whether this member could continue alone if its only peer were lost.

        Otherwise a promotion without the peer would fail.
        """
        if self._survivor.witness_refusal():
            return False
        is_membership_committed = not self._local.members_pending
        if self._survivor.suspected_peer() and is_membership_committed:
            return True  # a takeover needs neither the pairing nor a proof
        peer = self._pair.paired_peer()
        if peer is None:
            return self._survivor.missing_peer() is not None and is_membership_committed
        if self._pair.termination_cause(peer):
            return True
        return self._pair.was_seen_running(peer) and self.fencing != FencingOutlook.DISABLED

    def failover_blocker(self) -> Condition | None:
        """Return why this member of a two-member cluster could not continue if its peer's node were lost now.

        Return None if it could, or if it is not one of exactly two members. To continue, it must be *paired*: the
        peer's latest process has reported that it committed the same membership. It must also be able to prove that
        process's end from a *check*, which is a reading of what Pacemaker reports about the peer's node.
        """
        member = self._pair.other_member()
        if member is None:
            return None
        own_node = self._local.member.node
        peer = self._pair.paired_peer()
        # Without that report, the peer may have continued alone earlier, and have writes that this node lacks (T1).
        if peer is None:
            reason = self._pair.unpaired_reason
            return Code.BLOCKED_NOT_PAIRED(node=own_node, peer=member.node, cause=f": {reason}" if reason else "")
        peer_node = peer.member.node  # not `member.node`, which is the former name of a renamed node
        check = self._results.get(peer_node)
        if check is None or self._is_overdue:  # a guardian or a tool that hangs reports no failure
            return Code.BLOCKED_PEER_CHECK_FAILS(node=own_node, peer=peer_node)
        if check.fencing_disabled:
            return Code.BLOCKED_FENCING_DISABLED(with_remedy=False)
        # Until a check has shown the process running, a fencing could be an old one, from before it started (T2).
        if not self._pair.was_seen_running(peer):
            return Code.BLOCKED_PEER_NOT_SHOWN(node=own_node, peer=peer_node)
        if check.left:  # Pacemaker was shut down there, so nobody would fence the node
            return Code.BLOCKED_PACEMAKER_STOPPED(peer=peer_node)
        if check.maintenance:  # Pacemaker would neither fence nor promote
            return Code.BLOCKED_MAINTENANCE()
        return self._survivor.witness_refusal()

    def absence_cutoff_ms(self, now_ms: int) -> int:
        """Return the time before which a report that a node runs no daemon is too old to rely on.

        A check can be slow, so its report stays valid until the next check of the same node can have finished. A
        promotion does not use this time, because it needs a fresh report.
        """
        return now_ms - ABSENT_MS - 2 * len(self._local.nodes) * self._duration_ms

    # --- A candidate's `ProofSource` ---

    def expedite(self, now_ms: int) -> None:
        """Make the next peer check due immediately, because a promotion is waiting for it."""
        self._ended_ms = None
        self._deadline_ms = now_ms
        self._urgent_since_ms = None

    @property
    def is_awaited(self) -> bool:
        """Whether a failover or a promotion waits for the next peer check."""
        return self._urgent_since_ms is not None

    def is_proof_expected(self, since_ms: int) -> bool:
        """Return whether a peer check may yet let a candidate that began at `since_ms` win without another node."""
        return self.could_continue_alone() or self._has_unchecked_node(since_ms)

    def _has_unchecked_node(self, since_ms: int) -> bool:
        """Return whether a process that started alone lacks a check since `since_ms` of a node that never replied."""
        checks = (self._results.get(node) for node in self._unanswered_nodes())
        return any(check is None or check.began is None or check.began.ms < since_ms for check in checks)

    def describe_missing_proof(self) -> str:
        if refusal := self._survivor.witness_refusal():
            return str(refusal)
        return NO_PROOF.get(self.fencing, "")

    # --- The schedule ---

    def time_and_poll_round(self, now_ms: int) -> Moment:
        """Return the current time and the number of the last poll sent, to timestamp a peer check."""
        return Moment(now_ms, self._peers.round)

    def start_due_check(self, now_ms: int) -> str | None:
        """Return the node about which to query Pacemaker and Corosync now, or None if no query is due.

        The check is recorded as started. The caller runs it and reports the result to `on_result`.
        """
        node = self._next_node(now_ms)
        self._track_waits(node, now_ms)
        if node is None:
            return None
        if now_ms < self._deadline_ms:
            return None  # the last check may still deliver its result
        if self._ended_ms is not None and now_ms - self._ended_ms < self._interval_ms(now_ms):
            return None
        if not self._checking_node:  # otherwise the request for that node may have been lost, and is repeated
            self._checking_node = node
            self._overdue_at_ms = now_ms + PEER_CHECK_OVERDUE_MS + 2 * self._duration_ms
        self._is_overdue = now_ms >= self._overdue_at_ms
        self._began_ms[self._checking_node] = now_ms
        self._deadline_ms = now_ms + PEER_CHECK_TIMEOUT_MS
        return self._checking_node

    def _track_waits(self, next_node: str | None, now_ms: int) -> None:
        """Record since when a check has been urgent, and when the peer was last silent. Both set the interval."""
        if next_node is None or not self._is_urgent(now_ms):
            self._urgent_since_ms = None
        elif self._urgent_since_ms is None:
            self._urgent_since_ms = now_ms
        if self._pair.silent_peer(now_ms):
            self._silent_at_ms = now_ms

    def _next_node(self, now_ms: int) -> str | None:
        """Return the node whose check is next, or None if no node needs one.

        A dropped peer that waits to rejoin comes first. The other candidates are the peer in a two-member cluster and,
        if this node is the only member, the nodes that have never replied. Of those, choose the one that was checked
        least recently.
        """
        nodes = self._unanswered_nodes()
        peer = self._pair.paired_peer()
        if peer and not self._pair.termination_cause(peer):
            nodes.append(peer.member.node)
        elif returning := self._returning_peer(now_ms):
            return returning.member.node
        elif unpaired := self._survivor.unpaired_peer():
            nodes.append(unpaired.node)
        elif dropped := self._survivor.dropped_peer:
            nodes.append(dropped.member.node)
        elif self._gate.wants_peer_check(now_ms):
            nodes.append(self._gate.gated_node())
        return min(nodes, key=lambda node: self._began_ms.get(node, -1), default=None)

    def _returning_peer(self, now_ms: int) -> Peer | None:
        """Return a peer that was dropped from the membership and replies again, but that no check has shown yet."""
        members = self._local.log.members
        if members is None or self._pair.startup_membership_number:
            return None  # this process has not led yet, and only a primary lets nodes rejoin
        for peer in self._peers.known.values():
            is_back = peer.member.node in members.away and now_ms - peer.polled_ms < SILENT_MS
            if is_back and not self._pair.was_seen_running(peer):
                return peer
        return None

    def _unanswered_nodes(self) -> list[str]:
        """Return the nodes that have never replied to a poll; empty unless this process started as the only member."""
        local = self._local
        if not self._pair.unchecked_sole_membership() or local.voters != (local.store,):
            return []
        answered = {peer.member.node for peer in self._peers.known.values()}
        accounted_for = {local.member.node, *answered, *self._peers.abandoned_nodes}
        return [node for node in local.nodes if node not in accounted_for]

    def _is_urgent(self, now_ms: int) -> bool:
        """Return whether a promotion, a failover or the end of a lease waits for a peer check."""
        survivor = self._survivor
        if self._unanswered_nodes() or self._pair.silent_peer(now_ms):
            return True
        if survivor.unpaired_peer() and not survivor.missing_peer():
            return True  # it could continue alone once a check shows that no daemon runs there
        return bool(survivor.dropped_peer and self._local.environment.fenced_prefixes)  # its leases end with the proof

    def _interval_ms(self, now_ms: int) -> int:
        """Return the time between peer checks: short while a failover waits for one, long while all is well."""
        if self._is_urgent(now_ms):
            return self._urgent_interval_ms(now_ms)
        # A fence agent that has only woken a suspended machine reports after that machine has answered again.
        was_silent = self._silent_at_ms is not None and now_ms - self._silent_at_ms < LONG_SILENT_MS
        is_degraded = not self._pair.paired_peer() or self.failover_blocker() or self._gate.wants_peer_check(now_ms)
        return PEER_CHECK_IDLE_MS if was_silent or is_degraded else PEER_CHECK_HEALTHY_MS

    def _urgent_interval_ms(self, now_ms: int) -> int:
        has_waited_long = self._urgent_since_ms is not None and now_ms - self._urgent_since_ms >= LONG_SILENT_MS
        if not self._unanswered_nodes():  # the peer is silent, and an operator may confirm its fencing at any time
            return PEER_CHECK_IDLE_MS if has_waited_long else PEER_CHECK_MS
        other_nodes = max(1, len(self._local.nodes) - 1)  # a sole member checks each silent node in turn
        if has_waited_long:
            return min(PEER_CHECK_HEALTHY_MS, ABSENT_MS // 2 // other_nodes)
        return PEER_CHECK_MS // other_nodes

"""Decide whether a fence gate without permission waits beyond its bound (protocol.md, O10).

Only a primary rewrites the witness's record. So a change of a record whose membership this node cannot continue from
is *evidence* that the peer is alive, and that turning it off would leave no node that may serve. So is a poll reply
in which the peer says that it serves alone. A gate that reaches its bound with neither evidence nor enough reads to
rule that out is *blind*.

Invariants:
- A gate that has no evidence and is not blind ends exactly at its bound, so that the usual delays decide between two.
- Both gates can be blind, and would see a repair together. So only this node's claim ends a blind wait early.
- A gate with evidence outlasts any blind gate on the peer, which began before that evidence.

The gate's own process keeps this state, which therefore survives a restart of the daemon.
"""

from __future__ import annotations

from food.core.two_nodes.record_history import READ_GAP_MS, RecordActivity, RecordHistory
from food.shared.wire.witness import WRITE_SEEN_MS, WitnessReply

# A peer whose food fails just after the evidence fences at its own bound. One more bound lets that fencing finish.
BOUNDS_AFTER_EVIDENCE_MIN = 2
CHECKED_MS_MAX = 10_000  # how long such reads count. The gate needs this long to replace those of a daemon that hangs
PEER_HEARD_MS = 1_000  # a peer that has replied so recently has not yet claimed
DUE_BOUNDS = 2  # this close to the limit, a claim by the peer would no longer end its wait in time


class GateWait:
    """One run of the gate without permission. All times count from its start.

    Only evidence extends the wait beyond `limit_ms`, and never beyond `max_ms`, which Pacemaker's timeout allows.
    """

    def __init__(self, bound_ms: int, limit_ms: int, max_ms: int):
        assert bound_ms <= limit_ms <= max_ms
        self._bound_ms = bound_ms
        self._limit_ms = limit_ms
        self._max_ms = max_ms
        self._own_reads = RecordHistory()  # since the daemon last answered
        self._awaited_number = 0  # after evidence: the membership with which this node would be a member again
        self._evidence_since_ms = 0  # since when `_awaited_number` has been set
        self._has_peer_stopped = False
        self._checked_ms: int | None = None  # the end of the last reads that would have shown evidence
        self._is_blind = False  # final once the bound has passed
        self._claim_shown_since_ms: int | None = None  # since when the peer can see that this node serves alone
        self._peer_began_ms_min: int | None = None  # the earliest start of a gate on the peer; often negative
        self._was_peer_unfenced = False
        self._is_peer_fenced = False  # since this gate began, as when an operator confirms it

    def on_daemon_reply(self, activity: RecordActivity, elapsed_ms: int) -> None:
        self._own_reads = RecordHistory()  # a change between two runs of reads may be this node's own write
        self._observe(activity, elapsed_ms)

    def on_witness_reply(self, reply: WitnessReply, called_ms: int) -> None:
        """Record the result of the gate's own call to the witness. `on_no_daemon` evaluates it."""
        self._own_reads.on_reply(reply, called_ms)

    def on_no_daemon(self, elapsed_ms: int) -> None:
        """Decide by the gate's own reads, because the daemon is stopped or hangs."""
        self._observe(self._own_reads.activity(elapsed_ms), elapsed_ms)

    def _observe(self, activity: RecordActivity, elapsed_ms: int) -> None:
        self._track_evidence(activity, elapsed_ms)
        self._track_own_claim(activity, elapsed_ms)
        self._track_fencing(activity)
        if activity.peer_gate_age_ms_max is not None:
            self._peer_began_ms_min = elapsed_ms - activity.peer_gate_age_ms_max
        read_ms = elapsed_ms - activity.read_ago_ms
        if min(activity.answered_ms, read_ms) >= WRITE_SEEN_MS:
            self._checked_ms = read_ms
        if elapsed_ms <= self._bound_ms:
            self._is_blind = self._lacks_knowledge(activity, elapsed_ms)

    def _track_evidence(self, activity: RecordActivity, elapsed_ms: int) -> None:
        has_changed = activity.changed_ago_ms is not None and activity.changed_ago_ms <= elapsed_ms
        if has_changed and activity.required_number > activity.own_number:
            if not self._awaited_number:
                self._evidence_since_ms = elapsed_ms
            self._awaited_number = max(self._awaited_number, activity.required_number)
        # Compare with the remembered number: a restarted daemon trusts its old membership until the witness answers.
        if activity.own_number >= self._awaited_number and activity.can_survive_peer:
            self._awaited_number = 0
        self._has_peer_stopped = activity.unchanged_ms >= self._bound_ms

    def _track_own_claim(self, activity: RecordActivity, elapsed_ms: int) -> None:
        is_writing = activity.changed_ago_ms is not None and activity.changed_ago_ms < READ_GAP_MS
        # A peer that saw this node without the witness fences at its bound, which a busy DC may reach at any time.
        if not activity.has_sole_right or not is_writing or activity.peer_saw_no_witness:
            self._claim_shown_since_ms = None
        elif self._claim_shown_since_ms is None:
            self._claim_shown_since_ms = elapsed_ms

    def _track_fencing(self, activity: RecordActivity) -> None:
        # A peer that was fenced before this gate began may have booted behind a cut link, and serve alone.
        if activity.is_peer_off is False:
            self._was_peer_unfenced = True
        elif activity.is_peer_off and self._was_peer_unfenced:
            self._is_peer_fenced = True

    def _lacks_knowledge(self, activity: RecordActivity, elapsed_ms: int) -> bool:
        """Return whether nothing tells if the peer serves alone."""
        if self._awaited_number or activity.is_permitted or activity.peer_lacks_witness:
            return False
        if activity.peer_gate_age_ms_max is not None and activity.peer_gate_age_ms_max <= PEER_HEARD_MS:
            return False  # the peer runs no gate, and its reply would be evidence if it served alone
        return self._checked_ms is None or elapsed_ms - self._checked_ms > CHECKED_MS_MAX

    @property
    def end_ms(self) -> int:
        """The time at which the wait ends at the latest, unless there is new evidence."""
        if not self._awaited_number or self._has_peer_stopped:
            return self._limit_ms
        # If the peer's gate is blind, it may have to run to its limit. Its device then needs up to one bound.
        return min(self._evidence_since_ms + self._limit_ms + self._bound_ms, self._max_ms)

    def is_extended(self, elapsed_ms: int) -> bool:
        """Return whether the gate must wait now, even if its bound has passed."""
        if elapsed_ms >= self.end_ms:
            return False
        if self._is_peer_fenced:
            return False  # Pacemaker keeps this request, which would turn the peer off again after its boot
        if self._is_blind:
            return not self._has_won(elapsed_ms)
        if not self._awaited_number:
            return False
        return not self._has_peer_stopped or elapsed_ms < BOUNDS_AFTER_EVIDENCE_MIN * self._bound_ms

    def _has_won(self, elapsed_ms: int) -> bool:
        """Return whether this node's claim ends its blind wait."""
        if self._claim_shown_since_ms is None or self._peer_began_ms_min is None:
            return False
        # The gate of a busy DC begins late, so the peer's may reach its limit while this node's device acts.
        if elapsed_ms - self._peer_began_ms_min > self._limit_ms - self._bound_ms:
            return False
        # A gate on the peer that ended just before the claim needs up to one bound to turn this node off.
        return elapsed_ms - self._claim_shown_since_ms >= self._bound_ms

    def is_long(self, elapsed_ms: int) -> bool:
        """Return whether the wait is known to outlast the bound. Any gate is blind during its first reads."""
        return self.is_extended(elapsed_ms) and (not self._is_blind or elapsed_ms >= self._bound_ms)

    def is_due(self, elapsed_ms: int) -> bool:
        """Return whether a long wait could end so soon after the next cut that the peer must not claim."""
        if not self.is_long(elapsed_ms):
            return False
        return not self._is_blind or elapsed_ms >= self._limit_ms - DUE_BOUNDS * self._bound_ms

    def is_over(self, elapsed_ms: int) -> bool:
        return elapsed_ms >= self._bound_ms and not self.is_extended(elapsed_ms)

"""Decide whether the fence gate waits beyond its bound, because its target serves alone (protocol.md, O10).

Only a primary rewrites the witness's record. So a change of a record whose membership this node cannot continue from
is *evidence* that the peer is alive, and that turning it off would leave no node that may serve. So is a poll reply
in which the peer says that it serves alone.

Invariant: without evidence, the wait ends exactly at the bound, so that the usual delays decide between two such gates.

The gate's own process keeps this state, which therefore survives a restart of the daemon.
"""

from __future__ import annotations

from typing import NamedTuple

# A peer whose food fails just after the evidence fences at its own bound. One more bound lets that fencing finish.
BOUNDS_AFTER_EVIDENCE_MIN = 2


class RecordActivity(NamedTuple):
    """What a daemon has seen of the witness's record."""

    own_number: int  # the membership from which this node could continue, or 0
    required_number: int  # the record rules out any membership with a lower number
    changed_ago_ms: int | None  # since it last saw the revision change; None if it never has
    unchanged_ms: int  # for how long the witness has answered every call with the same revision
    can_survive_peer: bool  # the witness would let this node continue now, and the peer is not fencing it

    def with_lone_primary(self, number: int, ago_ms: int) -> RecordActivity:
        """Count a poll reply from the sole member of the membership `number` as a change of the record."""
        return self._replace(
            required_number=max(self.required_number, number),
            changed_ago_ms=ago_ms if self.changed_ago_ms is None else min(self.changed_ago_ms, ago_ms),
            unchanged_ms=min(self.unchanged_ms, ago_ms),
        )


class GateWait:
    """One run of the gate without permission. All times count from its start."""

    def __init__(self, bound_ms: int, limit_ms: int):
        self._bound_ms, self._limit_ms = bound_ms, limit_ms
        self._awaited_number = 0  # after evidence: the membership with which this node would be a member again
        self._has_peer_stopped = False

    def observe(self, activity: RecordActivity, elapsed_ms: int) -> None:
        """Record a reply of the daemon. A daemon or a witness that does not answer changes nothing."""
        has_changed = activity.changed_ago_ms is not None and activity.changed_ago_ms <= elapsed_ms
        if has_changed and activity.required_number > activity.own_number:
            self._awaited_number = max(self._awaited_number, activity.required_number)
        # Compare with the remembered number: a restarted daemon trusts its old membership until the witness answers.
        if activity.own_number >= self._awaited_number and activity.can_survive_peer:
            self._awaited_number = 0
        self._has_peer_stopped = activity.unchanged_ms >= self._bound_ms

    def is_extended(self, elapsed_ms: int) -> bool:
        """Return whether the gate must wait now, even if its bound has passed."""
        if not self._awaited_number or elapsed_ms >= self._limit_ms:
            return False
        return not self._has_peer_stopped or elapsed_ms < BOUNDS_AFTER_EVIDENCE_MIN * self._bound_ms

    def is_over(self, elapsed_ms: int) -> bool:
        return elapsed_ms >= self._bound_ms and not self.is_extended(elapsed_ms)

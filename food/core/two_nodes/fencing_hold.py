"""Keep the membership of a pair as it is while the peer is being fenced (protocol.md, O9).

A peer that became a member again would end the wait of its own gate, and both nodes could be turned off.

The hold follows the fencer's list of pending actions, so a restarted daemon finds it again. A pending fencing of this
node holds nothing, because that one waits for the rejoin.
"""

from __future__ import annotations

from food.core.two_nodes.proof import PeerCheck

FRESH_CHECK_MS = 2_000  # a fencing that began since such a check still has nearly its gate's whole bound ahead
CHECK_WAIT_MS_MAX = 10_000  # then the membership changes without a fresh peer check
# The fencer ends a fencing at its timeout. This limit is for an entry that it has orphaned, or a fencer that is gone.
PENDING_MS_MAX = 900_000


class FencingHold:
    """What this node knows about a fencing of its peer that has not ended."""

    def __init__(self) -> None:
        self._permitted_until_ms = 0  # covers the time until a peer check shows the fencing
        self._pending_until_ms = 0
        self._checked_ms: int | None = None  # when the last peer check began that tells of pending fencings
        self._history: tuple[tuple[int, ...], str] = ((), "")  # the completed fencings that it showed
        self._check_wanted_since_ms = self._check_wanted_until_ms = 0

    def on_permission(self, until_ms: int) -> None:
        self._permitted_until_ms = max(self._permitted_until_ms, until_ms)

    def on_fenced(self) -> None:
        self._permitted_until_ms = 0

    def on_peer_check(self, check: PeerCheck, began_ms: int) -> None:
        if check.fencing_pending is None:
            return
        history = check.fenced, check.fencing_failed
        if not check.fencing_pending:
            self._pending_until_ms = 0
        elif not self._pending_until_ms or history != self._history:  # a retry is another fencing
            self._pending_until_ms = began_ms + PENDING_MS_MAX
        self._checked_ms, self._history = began_ms, history

    def is_active(self, now_ms: int) -> bool:
        return now_ms < max(self._permitted_until_ms, self._pending_until_ms)

    def wants_peer_check(self, now_ms: int) -> bool:
        return self.is_active(now_ms) or now_ms < self._check_wanted_until_ms

    def request_change(self, now_ms: int) -> bool:
        """Return whether the membership may change now. If the last peer check is too old to tell, ask for one."""
        if self.is_active(now_ms):
            return False
        if self._checked_ms is None or now_ms - self._checked_ms <= FRESH_CHECK_MS:
            return True
        if now_ms >= self._check_wanted_until_ms:
            self._check_wanted_since_ms = now_ms
        self._check_wanted_until_ms = now_ms + FRESH_CHECK_MS
        since_ms = self._check_wanted_since_ms
        return self._checked_ms >= since_ms or now_ms - since_ms >= CHECK_WAIT_MS_MAX

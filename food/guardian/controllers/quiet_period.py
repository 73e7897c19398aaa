"""Postpone periodic queries while the cluster is quiet, because they would only repeat their last answers.

Each change of the CIB passes through Corosync as a message. So while Corosync reports no message and no change of its
own settings (food/guardian/activity_watch.py), nothing that the guardian reads has changed.

Invariant: a query is postponed only while Corosync has reported nothing since well before the last query began, and
for at most POSTPONE_S_MAX. Without Corosync's reports, each query keeps its own interval. If the reports stop
unnoticed, one change is found up to that much later, and then ends the quiet period. A daemon of Pacemaker that hangs
sends no message, so it too is found up to that much later.

This module does no I/O: the time is passed in.
"""

# Pacemaker needs a moment to act on a message. A query that begins sooner after the last one may not see its effect.
SETTLE_S = 2.0
POSTPONE_S_MAX = 20.0  # this also limits the harm of a report that gets lost

NEVER = float("inf")


class QuietPeriod:
    """The latest period in which Corosync would have reported any activity, and has reported none."""

    def __init__(self) -> None:
        self._began_at = NEVER
        self._ended_at = NEVER

    def begin(self, now: float) -> None:
        self._began_at = now
        self._ended_at = NEVER

    def end(self, now: float) -> None:
        self._ended_at = min(self._ended_at, now)

    @property
    def has_ended(self) -> bool:
        return self._ended_at != NEVER

    def on_change_found(self, last_began_at: float, now: float) -> None:
        """End the period if a query's answer has changed since its last run, although Corosync has reported nothing.

        Corosync may then not report the next change either.
        """
        if self._had_settled_at(last_began_at):
            self.end(now)

    def _had_settled_at(self, time: float) -> bool:
        return time >= self._began_at + SETTLE_S

    def postpone(self, due_at: float, last_began_at: float) -> float:
        """Return when to repeat a query that is due at `due_at`, and whose last run began at `last_began_at`."""
        if not self._had_settled_at(last_began_at):
            return due_at
        return max(due_at, min(self._ended_at, last_began_at + POSTPONE_S_MAX))

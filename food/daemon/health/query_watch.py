"""Finds out why the daemon's queries about Pacemaker get no answer: the guardian is silent, or a tool keeps failing.

The answers expire by themselves, in food/core/two_nodes/peer_checks.py and food/daemon/control/promotion_outlook.py.
This module names the cause. It sends no query of its own, and does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable

from food.conditions.catalog import Code, Condition
from food.shared.wire.guardian_packets import ToDaemon

QUERY_KINDS = ("look", "survey")  # the packets' names for a peer check and a cluster status poll
SILENT_MS = 10_000  # the guardian confirms a query at once, before it runs any tool
FAILURES_MAX = 2  # in a row, because a tool that has timed out gets more time in its next run
FORGET_MS = 30_000  # without a request for so long, a kind of query is no longer needed


class QueryWatch:
    """The fate of the recent queries. `is_pending` says whether the guardian has yet to confirm a request."""

    def __init__(self, is_pending: Callable[[int], bool]) -> None:
        self._is_pending = is_pending
        self._oldest_request = 0  # that may be unconfirmed
        self._oldest_request_ms = 0
        self._requested_ms: dict[str, int] = {}  # by kind
        self._failures: dict[str, tuple[int, str]] = {}  # by kind: how many in a row, and the last error

    def on_request(self, kind: str, number: int, now_ms: int) -> None:
        if not self._is_needed(kind, now_ms):
            self._failures.pop(kind, None)
        self._requested_ms[kind] = now_ms
        if not self._is_pending(self._oldest_request):
            self._oldest_request = number
            self._oldest_request_ms = now_ms

    def on_packet(self, packet: ToDaemon) -> None:
        """Record the outcome of a query, if the guardian's packet has one."""
        for kind in filter(packet.__contains__, QUERY_KINDS):
            count, _ = self._failures.pop(kind, (0, ""))
            if error := packet.get("query_error"):
                self._failures[kind] = count + 1, error

    def problem(self, now_ms: int) -> Condition | None:
        if self._is_pending(self._oldest_request) and now_ms - self._oldest_request_ms >= SILENT_MS:
            return Code.GUARDIAN_SILENT()
        for kind, (count, error) in self._failures.items():
            if count >= FAILURES_MAX and self._is_needed(kind, now_ms):
                return Code.PACEMAKER_QUERY_FAILS(detail=error)
        return None

    def _is_needed(self, kind: str, now_ms: int) -> bool:
        return kind in self._requested_ms and now_ms - self._requested_ms[kind] < FORGET_MS

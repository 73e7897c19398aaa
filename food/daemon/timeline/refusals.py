"""Track the times in which a primary runs, but refuses writes.

Only the primary knows of them. Its poll replies pass them on, so that a successor can end or continue each.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from food.conditions.timeline import Cause
from food.core.raft.messages import Refusals
from food.core.replica import Replica
from food.daemon.timeline.causes import Reason
from food.daemon.timeline.service import Service


class Span(NamedTuple):
    """A refusal's first and last known moment, by the clock that includes this daemon's stalls."""

    began_ms: int
    seen_ms: int


class RefusalTracker:
    def __init__(self, replica: Replica):
        self.certificate_expiry_s: int | None = None  # of this node's etcd port, in Unix time
        self._replica = replica
        self._spans: dict[Reason, Span] = {}

    @property
    def for_peers(self) -> Refusals:
        return tuple((reason.cause, reason.subject, end - began) for reason, (began, end) in self._spans.items())

    def on_service(self, service: Service) -> dict[Reason, Span]:
        """Note what the primary refuses. If that is this node, return the refusals that have ended."""
        former = self._spans
        if peer := service.primary:
            seen_ms = service.real_ms - (service.core_ms - peer.polled_ms)
            refusals = peer.reply.refusals
            self._spans = {Reason(cause, node): Span(seen_ms - age_ms, seen_ms) for cause, node, age_ms in refusals}
            return {}
        now = Span(service.real_ms, service.real_ms)
        self._spans = {one: Span(former.get(one, now).began_ms, now.seen_ms) for one in self._own_reasons(service)}
        return {reason: span for reason, span in former.items() if reason not in self._spans}

    def _own_reasons(self, service: Service) -> Iterator[Reason]:
        local = self._replica.local
        if local.state.importing:
            yield Reason(Cause.RESTORE)
        if local.environment.no_space:
            yield Reason(Cause.DISK_FULL, local.member.node)
        if self._replica.raft.quota.full:
            yield Reason(Cause.QUOTA)
        if self.certificate_expiry_s is not None and service.unix_ms >= 1000 * self.certificate_expiry_s:
            yield Reason(Cause.CERTIFICATE, local.member.node)

"""The timeout and TTL of a program that gives none. They follow from the parameter failover_s, which members report.

failover_s is the longest time for which the loss of a node stops the service. Each default outlasts such an outage,
whenever it begins. Without the parameter, and as a minimum, both are 10 s.
"""

from __future__ import annotations

import math

TIMEOUT_S = TTL_S = 10.0
FAILOVER_S_MAX = 3_600  # the parameter's limit
RENEWALS = 3  # of a lease, per TTL
# What a client needs beyond the outage. A watch may wait 1.2 s for the lost node, and then 1 s for the other one's
# reply. `foodctl lock` stops its command 1.5 s before the lease is lost.
MARGIN_S = 3
REPORT_AGE_S_MAX = 60.0  # a new lease does not take its TTL from an older report


def default_timeout_s(failover_s: int) -> float:
    """Return the default timeout of a request. `failover_s` is 0 if the parameter is unset or unknown."""
    return max(TIMEOUT_S, float(failover_s + MARGIN_S))


def default_ttl_s(failover_s: int) -> float:
    """Return the default TTL of a lease. `failover_s` is 0 if the parameter is unset or unknown.

    A lease is lost one TTL after its last confirmed renewal was sent. An outage can begin just before the next renewal
    is confirmed, so only the rest of the TTL is left for it.
    """
    return max(TTL_S, float(math.ceil((failover_s + MARGIN_S) * RENEWALS / (RENEWALS - 1))))


class Defaults:
    """The values of failover_s that a client's nodes have reported, and the defaults that follow from the largest.

    The nodes' values differ during a reload or an upgrade. Threads can share an instance.
    """

    def __init__(self) -> None:
        self.reported_at = -math.inf  # when a node last sent its status
        self._reported: dict[str, int] = {}  # by endpoint

    @property
    def timeout_s(self) -> float:
        return default_timeout_s(self._failover_s())

    @property
    def ttl_s(self) -> float:
        return default_ttl_s(self._failover_s())

    def on_status(self, endpoint: str, failover_s: int | None, now: float) -> None:
        """Record the value in a node's status. One beyond the parameter's limits counts as unset."""
        self._reported[endpoint] = failover_s if failover_s and 0 < failover_s <= FAILOVER_S_MAX else 0
        self.reported_at = now  # last, because another thread may be waiting for it

    def forget(self, endpoint: str) -> None:
        self._reported.pop(endpoint, None)

    def _failover_s(self) -> int:
        return max([0, *self._reported.values()])  # a copy, because another thread may add an endpoint

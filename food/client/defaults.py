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


def default_timeout_s(failover_s: int) -> float:
    """Return the default timeout of a request. `failover_s` is 0 if the parameter is unset or unknown."""
    return max(TIMEOUT_S, float(failover_s + MARGIN_S))


def default_ttl_s(failover_s: int) -> float:
    """Return the default TTL of a lease. `failover_s` is 0 if the parameter is unset or unknown.

    A lease is lost one TTL after its last confirmed renewal was sent. An outage can begin just before the next renewal
    is confirmed, so only the rest of the TTL is left for it.
    """
    return max(TTL_S, float(math.ceil((failover_s + MARGIN_S) * RENEWALS / (RENEWALS - 1))))

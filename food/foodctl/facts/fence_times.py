"""How long a fence device takes: what is assumed without a measurement, and the head start that it needs in a race."""

from __future__ import annotations

import math
from typing import NamedTuple

POWER_OFF_S = 3  # a fence device is assumed to cut the power within this time
VERIFY_S = 2  # and to need this much longer to verify that the node is off
FENCE_DEVICE_S = POWER_OFF_S + VERIFY_S  # until it reports success


class FenceTimes(NamedTuple):
    """How long a fence device takes, counted from the start of its agent, after all fencing delays."""

    power_off_s: float  # until the node is off: determines the fencing delays
    report_s: float  # until the device reports success: determines failover_s and the fencing timeout

    @classmethod
    def from_power_off(cls, power_off_s: float) -> FenceTimes:
        """Return the times of a device that needs as long as the assumed one to verify that the node is off."""
        return cls(power_off_s, power_off_s + VERIFY_S)


def safe_lead_s(power_off_s: float) -> int:
    """Return the shortest lead with which a node turns its peer off before that one starts its fence agent.

    The extra second is for the fencer's coarse timers, and for the node that must first elect itself DC.
    """
    return math.ceil(power_off_s) + 1

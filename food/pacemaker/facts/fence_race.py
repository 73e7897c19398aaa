"""The formula for the fencing delays of two nodes. `foodctl setup` and the doctor both use it.

Both nodes keep their quorum when the link between them breaks, and each fences the other. The one that waits must be
off before its wait ends. So the difference between the two waits must exceed the time that the fence device takes.

priority-fencing-delay makes that difference in favor of the primary's node. If the nodes' priorities can be equal, a
fixed delay of the fence devices must make it too, and the priority's delay must then outweigh that one.
"""

from __future__ import annotations

import math

PRIORITY_DELAY_S, TIE_DELAY_S = 5, 1  # as in the recommended two-node setup


def safe_lead_s(power_off_s: float) -> int:
    """Return the shortest lead with which a node turns its peer off before that one starts its fence agent.

    The extra second is for the fencer's coarse timers, and for the node that must first elect itself DC.
    """
    return math.ceil(power_off_s) + 1


def shortest_tie_delay_s(power_off_s: float, *, can_tie: bool) -> int:
    """Return the shortest delay of the fence devices for the node that wins if the priorities are equal.

    `can_tie` says whether they can be equal while there is a primary. Otherwise a token delay will do.
    """
    if can_tie:
        return safe_lead_s(power_off_s)
    return TIE_DELAY_S


def shortest_priority_delay_s(power_off_s: float, devices_lead_s: float) -> int:
    """Return the shortest safe priority-fencing-delay, if the devices' own delays favor a node by `devices_lead_s`."""
    # The devices may favor the backup's node, and the primary's node must still have a safe lead.
    winning_s = math.ceil(devices_lead_s) + safe_lead_s(power_off_s)
    return max(PRIORITY_DELAY_S, winning_s, math.ceil(outweighing_delay_s(devices_lead_s)))


def outweighing_delay_s(devices_lead_s: float) -> float:
    """Return the priority-fencing-delay that Pacemaker's manual asks for beside the devices' own delays."""
    return 2 * devices_lead_s

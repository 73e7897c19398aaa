"""Determine how long Pacemaker waits before it fences a node, which decides a fence race of two nodes."""

from __future__ import annotations

import re
from collections import Counter
from itertools import permutations

from food.foodctl.facts import fence_devices
from food.foodctl.facts.model import Facts
from food.foodctl.pacemaker.cib import Cib, Resource, score, seconds
from food.shared.cluster.cluster_options import PACEMAKER_3_0_2

PRIORITY_DELAY = "priority-fencing-delay"
DELAYS = ("pcmk_delay_base", "pcmk_delay_max", "delay")  # the last one is the agents' own
PRIORITY_DELAY_S, TIE_DELAY_S = 5, 1  # as in the recommended two-node setup


def can_race(facts: Facts) -> bool:
    """Return whether both sides of a partition can keep quorum, and so fence each other."""
    return len(facts.nodes) == 2 and not facts.has_quorum_device


def first_level(facts: Facts, node: str) -> list[Resource]:
    """Return the node's first usable level that needs no kernel crash (fence_kdump), or else its first one, or []."""
    return min(fence_devices.usable(facts, node), key=fence_devices.requires_kernel_crash, default=[])


def delay_range_s(level: list[Resource], node: str) -> tuple[float, float]:
    """Return the minimum and maximum time that these devices wait before they fence the node."""
    least = most = 0.0
    for device in level:
        limit, own = (device.parameters.get(name, "") for name in DELAYS[1:])
        # Pacemaker's fencer rounds both of its delays down to whole seconds.
        base_s, limit_s = (max(int(seconds(text)), 0) for text in (_delay_base(device, node), limit))
        if limit_s > base_s and device.feature_set < PACEMAKER_3_0_2:  # the random delay stays below its limit
            limit_s -= 1
        least += seconds(own) + min(base_s, limit_s or base_s)
        most += seconds(own) + (limit_s or base_s)
    return least, most


def _delay_base(device: Resource, node: str) -> str:
    """Return the device's `pcmk_delay_base` for the node: a plain duration, or the first match in "n1:0s;n2:5s".

    Before 3.0.2, Pacemaker lets a name in the list match every node whose name starts with it.
    """
    base, by_prefix = device.parameters.get("pcmk_delay_base", ""), device.feature_set < PACEMAKER_3_0_2
    for name, value in re.findall(r"([^:;\s]+):([^;\s]+)", base):
        if name.lower() == (node[: len(name)] if by_prefix else node).lower():
            return str(value)
    return "" if ":" in base else base


def greatest_lead_s(ranges: list[tuple[float, float]]) -> float:
    """Return by how much the fence devices' own delays can favor a node, given each node's `delay_range_s`."""
    return max((most - least for (_, most), (least, _) in permutations(ranges, 2)), default=0)


def priority_delay_s(cib: Cib) -> int:
    return int(seconds(cib.option(PRIORITY_DELAY)))  # Pacemaker rounds it down


def possible_priority_delay_s(facts: Facts) -> int:
    """Return `priority-fencing-delay` if it can apply to the loss of one node, and otherwise 0.

    Pacemaker drops it if more than half of the nodes remain.
    """
    return priority_delay_s(facts.cib) if len(facts.nodes) == 2 and priority_weights(facts.cib) else 0


def priority_weights(cib: Cib) -> list[int]:
    """Return the amount by which each resource raises the priority of its node for `priority-fencing-delay`.

    A plain resource or group adds its `priority`. A clone runs on both nodes, so its priority cancels out, except for
    the 1 that Pacemaker adds for a promoted instance. Amounts of 0 are left out.
    """
    weights: Counter[str] = Counter()
    for resource in cib.resources:
        if priority := score(resource.option("priority")):
            weights[resource.top] += int(resource.promotable) if resource.clone else abs(priority)
    return [weight for weight in weights.values() if weight]


def can_priorities_tie(cib: Cib) -> bool:
    """Return whether the resources can be placed on two nodes so that both have the same total priority."""
    weights = priority_weights(cib)
    sums = 1  # bit n is set if some of the weights add up to n
    for weight in weights:
        sums |= sums << weight
    half, odd = divmod(sum(weights), 2)
    return not odd and bool(sums >> half & 1)


def tie_winner(facts: Facts) -> str:
    """Return the one of two nodes that should win a fence race if their priorities are equal.

    Before Pacemaker 3.0.2, a delay for "db" would also apply to "db2", and break no tie.
    """
    first, second = facts.nodes
    return second if second.lower().startswith(first.lower()) else first


def device_delay_commands(facts: Facts, levels: list[list[Resource]], base: dict[str, str] | None = None) -> list[str]:
    """Return the commands that remove the devices' own delays, and set the `pcmk_delay_base` given by device ID."""
    commands = []
    for device in {device.id: device for level in levels for device in level}.values():
        values = {name: "" for name in DELAYS if name in device.parameters}
        if base and device.id in base:
            values["pcmk_delay_base"] = base[device.id]
        if values:
            commands.append(facts.commands.parameters(device, **values))
    return commands

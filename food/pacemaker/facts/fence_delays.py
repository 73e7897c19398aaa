"""Determine how long Pacemaker waits before it fences a node, which decides a fence race of two nodes.

Stored format: the permanent node attribute `food-fence-s`.
"""

from __future__ import annotations

import re
from collections import Counter
from contextlib import suppress
from itertools import permutations

from food.pacemaker.cib import Cib, Resource, score, seconds
from food.pacemaker.commands import Commands
from food.pacemaker.facts import fence_devices
from food.pacemaker.facts.limits import FENCE_S_MAX
from food.pacemaker.facts.model import Facts
from food.shared.cluster.cluster_options import PACEMAKER_3_0_2

PRIORITY_DELAY = "priority-fencing-delay"
DELAYS = ("pcmk_delay_base", "pcmk_delay_max", "delay")  # the last one is the agents' own
FENCE_S_ATTRIBUTE = "food-fence-s"  # a permanent node attribute with the value of `foodctl setup --fence-s`


def remembered_power_off_s(facts: Facts) -> float:
    """Return the time that the operator has given with `foodctl setup --fence-s`, or 0 if there is none.

    Every node has a copy, so that the value outlasts the removal of a node, and applies to all food resources.
    """
    values_s = [0.0]
    for node in facts.nodes:
        with suppress(ValueError):
            values_s.append(float(facts.cib.permanent.get(node, {}).get(FENCE_S_ATTRIBUTE, "")))
    return max(value_s for value_s in values_s if 0 <= value_s <= FENCE_S_MAX)


def can_race(facts: Facts) -> bool:
    """Return whether both sides of a partition can keep quorum, and so fence each other."""
    return len(facts.nodes) == 2 and not facts.has_quorum_device


def first_level(facts: Facts, node: str) -> list[Resource]:
    """Return the node's first usable level that needs no kernel crash (fence_kdump), or else its first one, or []."""
    return min(fence_devices.usable(facts, node), key=fence_devices.requires_kernel_crash, default=[])


def possible_first_levels(facts: Facts, node: str) -> list[list[Resource]]:
    """Return the sets of devices that Pacemaker may try first against the node. Without levels, each device is one."""
    if fence_devices.has_levels(facts, node):
        return [level] if (level := first_level(facts, node)) else []
    return [level for level in fence_devices.usable(facts, node) if not fence_devices.requires_kernel_crash(level)]


def first_devices(facts: Facts) -> list[Resource]:
    """Return the devices that Pacemaker may try first against any node."""
    return [device for node in facts.nodes for level in possible_first_levels(facts, node) for device in level]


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


def delay_range_of_any_s(levels: list[list[Resource]], node: str) -> tuple[float, float]:
    """Return the minimum and maximum time that the devices wait if Pacemaker may use any one of these levels."""
    ranges = [delay_range_s(level, node) for level in levels] or [(0.0, 0.0)]
    return min(least for least, _ in ranges), max(most for _, most in ranges)


def first_level_ranges(facts: Facts) -> list[tuple[float, float]]:
    """Return the `delay_range_s` of each node's `first_level`."""
    return [delay_range_s(first_level(facts, node), node) for node in facts.nodes]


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


def certain_lead_s(ranges: list[tuple[float, float]]) -> float:
    """Return by how much the fence devices' own delays favor one node in every race, whatever their random part."""
    return max(0.0, *(least - most for (least, _), (_, most) in permutations(ranges, 2)))


def is_tie_break(ranges: list[tuple[float, float]], tie_s: float) -> bool:
    """Return whether the devices wait exactly `tie_s` before they fence one of two nodes, and not for the other."""
    return sorted(ranges) == [(0, 0), (tie_s, tie_s)]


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


def tie_causes(facts: Facts, food: Resource) -> list[str]:
    """Return what can keep `priority-fencing-delay` from deciding a fence race, or [] if it decides every one.

    `food` is assumed to have a priority and a primary. Any other resource may run on either node, or be stopped.
    """
    if nodes := [node for node in facts.nodes if not fence_devices.serves_priority_delay(facts, node)]:
        return [f"{node} has no usable fencing level 1" for node in nodes]
    others = {one.id: one for one in facts.cib.resources if one.id != food.id and score(one.option("priority"))}
    sums, zero = 1, 0  # bit `zero + n` is set if the other resources can favor the backup's node by n
    for resource in others.values():
        priority = abs(score(resource.option("priority")))
        for weight in (priority, 1) if resource.promotable else (priority,):
            sums |= sums << weight | sums << 2 * weight
            zero += weight
    # The primary counts 1 more than the backup, whose own priority is missing while it is stopped.
    leads = (1, abs((score(food.option("priority")) or 1) + 1))
    if not any(sums >> zero + lead & 1 for lead in leads):
        return []
    return [f"the priority of {', '.join(others) or food.id} can give both nodes the same total"]


def tie_winner(facts: Facts) -> str:
    """Return the one of two nodes that should win a fence race if their priorities are equal.

    Before Pacemaker 3.0.2, a delay for "db" would also apply to "db2", and break no tie.
    """
    first, second = facts.nodes
    return second if second.lower().startswith(first.lower()) else first


def device_delay_commands(
    commands: Commands, levels: list[list[Resource]], base: dict[str, str] | None = None
) -> list[str]:
    """Return the commands that remove the devices' own delays, and set the `pcmk_delay_base` given by device ID."""
    changes = []
    for device in {device.id: device for level in levels for device in level}.values():
        values = {name: "" for name in DELAYS if name in device.parameters}
        if base and device.id in base:
            values["pcmk_delay_base"] = base[device.id]
        if values:
            changes.append(commands.parameters(device, **values))
    return changes

"""Determine which devices and fencing levels Pacemaker would use against a node."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple
from xml.etree.ElementTree import Element

from food.pacemaker.cib import Cib, Resource, is_true, seconds
from food.pacemaker.facts import fence_agents
from food.pacemaker.facts.locations import may_run
from food.pacemaker.facts.model import Facts

FENCING_TIMEOUT_S = 60.0  # the default of stonith-timeout
SETUP_LEVEL_PREFIX = "food-gate-level-"  # of the IDs of the levels that `foodctl setup` adds with the fence gate
CLASSES = {"digit": "0-9", "alpha": "a-zA-Z", "alnum": "a-zA-Z0-9", "lower": "a-z", "upper": "A-Z"}


class FencingMethod(NamedTuple):
    """The devices that fence a node together: one fencing level, or a single device if the node has no levels."""

    number: str
    ids: list[str]
    own_id: str  # the level's ID if it targets only this node, otherwise ""

    @property
    def is_from_setup(self) -> bool:
        return self.own_id.startswith(SETUP_LEVEL_PREFIX)


def stonith_resources(cib: Cib) -> list[Resource]:
    return [resource for resource in cib.resources if resource.standard == "stonith"]


def devices(cib: Cib) -> list[Resource]:
    """Return the fence devices without the fence gate, which fences nothing."""
    return [resource for resource in stonith_resources(cib) if resource.agent != fence_agents.GATE]


def gates(cib: Cib) -> list[Resource]:
    return [resource for resource in stonith_resources(cib) if resource.agent == fence_agents.GATE]


def has_host_list(device: Resource) -> bool:
    listed = "pcmk_host_list" in device.parameters or "pcmk_host_map" in device.parameters
    return device.parameters.get("pcmk_host_check", "static-list" if listed else "").lower() == "static-list"


def has_sbd_disk(cib: Cib) -> bool:
    return any(device.agent in fence_agents.SBD for device in devices(cib))


def trusts_watchdog(cib: Cib) -> bool:
    """Return whether Pacemaker assumes that a lost node has reset itself after stonith-watchdog-timeout.

    A negative timeout also counts: Pacemaker then chooses the duration.
    """
    return seconds(cib.option("stonith-watchdog-timeout")) != 0


def has_sbd(cib: Cib) -> bool:
    return is_true(cib.option("have-watchdog")) or trusts_watchdog(cib) or has_sbd_disk(cib)


def has_diskless_sbd(cib: Cib) -> bool:
    return has_sbd(cib) and not has_sbd_disk(cib)


def fencing_timeout_s(cib: Cib) -> float:
    return seconds(cib.option("stonith-timeout")) or FENCING_TIMEOUT_S


def requested_action(cib: Cib) -> str:
    """Return the fencing action that Pacemaker requests: "off" or "reboot"."""
    return "off" if cib.option("stonith-action") in ("off", "poweroff") else "reboot"


def usable(facts: Facts, node: str) -> list[list[Resource]]:
    """Return the devices of each fencing level that another node can use against this node."""
    return list(usable_by_level(facts, node).values())


def usable_by_level(facts: Facts, node: str) -> dict[str, list[Resource]]:
    """Return the devices of each usable fencing level, by its index. Without levels, each device counts as one."""
    able = usable_devices(facts, node)
    return {
        method.number: [able[name] for name in method.ids]
        for method in fencing_methods(facts, node)
        if able.keys() >= {*method.ids}
    }


def has_levels(facts: Facts, node: str) -> bool:
    return any(one.get("target", "").lower() == node.lower() or _selects(facts, one, node) for one in facts.cib.levels)


def serves_priority_delay(facts: Facts, node: str) -> bool:
    """Return whether priority-fencing-delay can delay the node's fencing.

    Pacemaker drops that delay when it passes to a level above 1, even if there is no level 1.
    """
    return "1" in usable_by_level(facts, node) or working_gate(facts, node) is not None


def working_gate(facts: Facts, node: str) -> Resource | None:
    """Return the fence gate that another node runs as level 1 against this node, if any."""
    first = [level.ids[0] for level in named_levels(facts, node) if level.number == "1"]
    placed = (gate for gate in gates(facts.cib) if gate.id in first and can_target(facts, gate, node))
    return next((gate for gate in placed if is_enabled(gate) and others_may_use(facts, gate, node)), None)


def named_levels(facts: Facts, node: str) -> list[FencingMethod]:
    """Return the levels that name the node, in order."""
    named = (level for level in facts.cib.levels if level.get("target", "").lower() == node.lower())
    return _in_order(named)


def _in_order(levels: Iterable[Element]) -> list[FencingMethod]:
    """Sort levels by index. The fencer joins those with the same index into one, which needs all their devices."""
    by_index: dict[str, FencingMethod] = {}
    for level in levels:
        index = level.get("index", "")
        earlier = by_index[index].ids if index in by_index else []
        ids = dict.fromkeys([*earlier, *level.get("devices", "").split(",")])
        by_index[index] = FencingMethod(index, [*ids], level.get("id", ""))
    return sorted(by_index.values())


def levels_without_gate(facts: Facts, node: str) -> list[FencingMethod]:
    """Return `named_levels` without the fence gate, and without the levels of `foodctl setup` whose device is gone."""
    gate_ids, device_ids = ({one.id for one in found(facts.cib)} for found in (gates, devices))
    levels = (one._replace(ids=[name for name in one.ids if name not in gate_ids]) for one in named_levels(facts, node))
    return [level for level in levels if level.ids and (not level.is_from_setup or device_ids & {*level.ids})]


def levels_of_operator(facts: Facts, node: str) -> list[FencingMethod]:
    """Return the node's levels as they would be if `foodctl setup` had never added the fence gate."""
    if not (named := named_levels(facts, node)):
        return fencing_methods(facts, node) if has_levels(facts, node) else []
    rest = levels_without_gate(facts, node)
    if all(level.is_from_setup for level in rest):
        return []
    return named if rest == named else [level._replace(number=str(index)) for index, level in enumerate(rest, 1)]


def requires_kernel_crash(method: list[Resource]) -> bool:
    return any(device.agent == fence_agents.KDUMP for device in method)


def is_fenced_by_watchdog(facts: Facts, node: str) -> bool:
    """Return whether watchdog self-fencing covers the node.

    A fence_watchdog device, if there is one, limits self-fencing to the nodes that it lists.
    """
    limits = [device for device in devices(facts.cib) if device.agent == fence_agents.WATCHDOG]
    allowed = (is_enabled(one) and (not has_host_list(one) or can_target(facts, one, node)) for one in limits)
    return trusts_watchdog(facts.cib) and all(allowed)


def can_target(facts: Facts, device: Resource, node: str) -> bool:
    """Return whether the device can target the node. If that is unknown, assume that it can."""
    if has_host_list(device):
        names = [*re.split(r"[,;\s]+", device.parameters.get("pcmk_host_list", "")), *_host_map(device)]
        return node.lower() in map(str.lower, names)
    known_here = node in facts.fencer and is_enabled(device) and may_run(facts, device, facts.local)
    return not known_here or device.id in facts.fencer[node]


def _host_map(device: Resource) -> dict[str, str]:
    entries = (
        re.split("[:=]", one, maxsplit=1) for one in re.split(r"[;\s]+", device.parameters.get("pcmk_host_map", ""))
    )
    return {entry[0].lower(): entry[-1] for entry in entries}


def plug(device: Resource, node: str) -> str:
    """Return what the device's agent is told to turn off for this node. The fencer never overrides a fixed plug."""
    fixed = device.parameters.get("plug") or device.parameters.get("port", "dynamic")
    return _host_map(device).get(node.lower(), node) if fixed == "dynamic" else fixed


def is_enabled(device: Resource) -> bool:
    return device.option("target-role").lower() != "stopped"


def others_may_use(facts: Facts, device: Resource, node: str) -> bool:
    return any(may_run(facts, device, other) for other in facts.nodes if other != node)


def usable_devices(facts: Facts, node: str) -> dict[str, Resource]:
    """Return the enabled devices, other than the watchdog, that another node can use against this node, by ID."""
    targeting = (
        one for one in devices(facts.cib) if one.agent != fence_agents.WATCHDOG and can_target(facts, one, node)
    )
    return {device.id: device for device in targeting if is_enabled(device) and others_may_use(facts, device, node)}


def fencing_methods(facts: Facts, node: str) -> list[FencingMethod]:
    """Return the node's fencing levels in order, or one method per usable device if it has no levels.

    Levels that name the node override those that match it by pattern or attribute.
    """
    if named := named_levels(facts, node):
        return named
    if levels := [level for level in facts.cib.levels if _selects(facts, level, node)]:
        return [level._replace(own_id="") for level in _in_order(levels)]
    single = sorted(usable_devices(facts, node).values(), key=lambda device: device.agent != fence_agents.KDUMP)
    return [FencingMethod(str(index), [device.id], "") for index, device in enumerate(single, 1)]


def _selects(facts: Facts, level: Element, node: str) -> bool:
    """Return whether a fencing level applies to the node through its target pattern or target attribute."""
    if pattern := level.get("target-pattern"):
        return _matches(pattern, node)
    value = facts.cib.permanent.get(node, {}).get(level.get("target-attribute", ""))
    return value is not None and value == level.get("target-value")


def _matches(pattern: str, name: str) -> bool:
    """Return whether a POSIX regular expression matches the name, translating the named classes that Python lacks."""
    for posix, python in CLASSES.items():
        pattern = pattern.replace(f"[:{posix}:]", python)
    try:
        return re.search(pattern, name) is not None
    except re.error:
        return False

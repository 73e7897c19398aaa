"""A model of Pacemaker's fencer, which plays fencings on a CIB. As an oracle, it must import nothing from food.

It knows no rules for a good configuration, only what happens and when. test_fencing_health.py compares it with the
real fencer.
"""

import itertools
import re
from typing import NamedTuple

POWER_OFF_S = 3


class Fencing(NamedTuple):
    victim: str | None  # None if the fencing fails
    earliest_s: int = 0  # when the device gets its request
    latest_s: int = 0


def _pairs(element, path):
    return {pair.get("name"): pair.get("value") for pair in element.iterfind(f"{path}/nvpair") if pair.get("value")}


def _seconds(text):
    return int(text.removesuffix("s"))


def _by_node(text):
    return dict(entry.split(":") for entry in text.split(";") if entry)


def _capable_devices(cib, executor, target):
    """Return the parameters of each device that the executor's fencer offers for the target, by ID."""
    found = {}
    for device in cib.iterfind("configuration/resources//primitive[@class='stonith']"):
        name, values = device.get("id"), _pairs(device, "instance_attributes")
        meta = _pairs(cib, ".//rsc_defaults/meta_attributes") | _pairs(device, "meta_attributes")
        ban = cib.find(f".//rsc_location[@rsc='{name}'][@node='{executor}'][@score='-INFINITY']")
        hosts = [*re.findall(r"\w+", values.get("pcmk_host_list", "")), *_by_node(values.get("pcmk_host_map", ""))]
        knows_target = target in hosts or values.get("pcmk_host_check") == "none"
        if meta.get("target-role") != "Stopped" and ban is None and knows_target:
            found[name] = values | {"agent": device.get("type")}
    return found


def _levels(cib, target):
    every = [*cib.iter("fencing-level")]
    named = [level for level in every if level.get("target") == target]
    by_index = {}
    for level in named or [level for level in every if re.search(level.get("target-pattern", "^$"), target)]:
        by_index.setdefault(int(level.get("index")), []).extend(level.get("devices").split(","))
    return sorted(by_index.items())


def _gate_s(values, is_permitted):
    """Return the shortest and the longest time for which the gate's agent runs."""
    if values.get("pcmk_reboot_action", values.get("action", "reboot")) not in ("off", "reboot"):
        return 0, 0
    if is_permitted and values.get("resource", "food") == "food":
        return 0, int(values.get("window_s", 3))
    return (min(int(values.get("bound_s", 30)), _seconds(values.get("pcmk_reboot_timeout", "60"))),) * 2


def fence(cib, executor, target, *, is_permitted=False, priority_s=0):
    devices, earliest_s, latest_s = _capable_devices(cib, executor, target), 0, 0
    # Without levels, the order is undefined, so the gate may come last.
    unordered = [(1, [name]) for name, values in devices.items() if values["agent"] != "fence_food_gate"]
    for index, names in _levels(cib, target) or unordered:
        if not devices.keys() >= {*names}:
            continue
        requests = []
        for place, values in enumerate(devices[name] for name in names):
            base = values.get("pcmk_delay_base", "0")
            base_s = _seconds(_by_node(base).get(target, "0") if ":" in base else base)
            first_s = priority_s if (index, place) == (1, 0) else 0
            earliest_s += first_s + base_s
            latest_s += first_s + max(base_s, _seconds(values.get("pcmk_delay_max", "0")))
            if values["agent"] == "fence_food_gate":  # it always fails, and its level with it
                shortest_s, longest_s = _gate_s(values, is_permitted)
                earliest_s, latest_s = earliest_s + shortest_s, latest_s + longest_s
                break
            victim = values.get("plug") or _by_node(values.get("pcmk_host_map", "")).get(target, target)
            requests.append(Fencing(victim, earliest_s, latest_s))
            if victim != target:
                return requests[-1]
            # Pacemaker 2.1.5 counts the delay. Several devices get the action "off", which has its own timeout.
            if len(names) == 1 and base_s > _seconds(values.get("pcmk_reboot_timeout", "60")):
                break
        else:
            return requests[0]
    return Fencing(None)


def unfenceable(cib):
    """Return the nodes that no other node would turn off."""
    nodes = {node.get("uname") for node in cib.iterfind("configuration/nodes/node")}
    return {node for node in nodes if all(fence(cib, other, node).victim != node for other in nodes - {node})}


def can_lose_race(cib):
    """Return whether the one of two nodes that has the witness's permission can be turned off after a cut."""
    delay_s = _seconds(_pairs(cib, ".//cluster_property_set").get("priority-fencing-delay", "0"))
    for (winner, loser), primary in itertools.product(itertools.permutations(("n1", "n2")), ("n1", "n2")):
        own = fence(cib, winner, loser, is_permitted=True, priority_s=delay_s * (loser == primary))
        other = fence(cib, loser, winner, priority_s=delay_s * (winner == primary))
        if other.victim == winner and (own.victim != loser or other.earliest_s <= own.latest_s + POWER_OFF_S):
            return True
    return False

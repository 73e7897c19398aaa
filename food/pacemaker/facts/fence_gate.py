"""The fence gate of two nodes: where it belongs, where it cannot be safe, and how long it must wait.

The gate is a fence device on level 1 that never succeeds (deploy/fence_food_gate). On the node that the witness lets
continue, it returns at once, but only within its *window*. Otherwise it returns after its *bound*.

Invariant: a node that passes at the very end of its window, after the longest delays, has turned its peer off before
the peer's bound ends. If neither passes, both wait equally long, and the usual delays decide. That assumes a
prompt winner, so a gate whose target may serve alone waits for its *long wait* (protocol.md, O10).

With a quorum device, only one node may fence. The gate's test is then that device's heuristic, and there is no level.

These facts are from daemons/fenced/fenced_remote.c, in 2.1.5 and in 3.0:
- priority-fencing-delay precedes level 1, and is dropped after it, even if that level was skipped.
- A node with levels is fenced only by the devices in them, and so not by the watchdog.
- In 2.1.5, a device that runs on its target counts as successful after stonith-watchdog-timeout.
"""

from __future__ import annotations

import math
import shlex
from typing import NamedTuple

from food.pacemaker.cib import Resource, score, seconds
from food.pacemaker.facts import drill_times, fence_agents, fence_delays, fence_devices, fence_timeouts, locations
from food.pacemaker.facts.fence_times import longest_power_off_s
from food.pacemaker.facts.model import Facts, FoodResource, food_resources
from food.pacemaker.facts.sbd_config import GUIDE, sync_timeout_s
from food.pacemaker.parameters import parameters_of

PARAMETER = "takeover_ms"
PROGRAM = f"/usr/sbin/{fence_agents.GATE}"
USUAL_TAKEOVER_MS = 1_000
LEVELS_MAX = 9  # Pacemaker's limit for one node
BACKUP_FACTOR = 1.5  # a backup node claims after this multiple of takeover_ms (protocol.md, O3)
WINDOW_S_MIN = 3  # to start Python on a busy machine, and for a call to the witness
WINDOW_S_MAX = 12  # a quorum device waits 15 s for its heuristics by default
USUAL_HEURISTIC_S = 10  # a busy primary that misses its window can lose the vote to a node that may not serve
SKEW_S = 1  # one of the two nodes must first elect itself DC
DEFAULT_BOUND_S, DEFAULT_WINDOW_S = 30, 3  # the agent's
USUAL_LONG_WAIT_S = 300
SECONDS_MAX = 9_999  # of each of the agent's parameters
HEURISTICS = "quorum.device.heuristics"


class Gate(NamedTuple):
    """A fence gate in the CIB."""

    device: Resource

    @property
    def resource(self) -> str:
        return self.device.parameters.get("resource", "food")

    @property
    def bound_s(self) -> int:
        return self._seconds("bound_s") or DEFAULT_BOUND_S

    @property
    def window_s(self) -> int:
        return self._seconds("window_s") or DEFAULT_WINDOW_S

    @property
    def long_wait_s(self) -> int:
        """The parameter's value, or 0 for a gate without one."""
        return self._seconds("long_wait_s")

    @property
    def max_wait_s(self) -> int:
        """The parameter's value, or 0 for a gate without one."""
        return self._seconds("max_wait_s")

    @property
    def longest_s(self) -> int:
        return longest_s(self.bound_s, self.long_wait_s, self.max_wait_s)

    def _seconds(self, name: str) -> int:
        text = self.device.parameters.get(name, "")
        return int(text) if text.isascii() and text.isdecimal() and len(text) <= 4 and text[0] != "0" else 0


def longest_s(bound_s: int, long_wait_s: int, max_wait_s: int) -> int:
    """Return the longest time for which the agent waits with these parameters."""
    return max(long_wait_s, 2 * bound_s, max_wait_s) if long_wait_s else bound_s


def needed_max_wait_s(bound_s: int, long_wait_s: int) -> int:
    """Return the max_wait_s with which a gate that gets evidence at the end of its long wait outlasts its peer's."""
    if not long_wait_s:
        return 0
    return min(2 * max(long_wait_s, 2 * bound_s) + bound_s, SECONDS_MAX)


def gates(facts: Facts) -> list[Gate]:
    return [Gate(device) for device in fence_devices.gates(facts.cib)]


def takeover_ms(resource: Resource) -> int:
    """Return the value of the parameter, or 0 if it is unset."""
    return int(parameters_of(resource).get(PARAMETER, 0))


def has_witness(resource: Resource) -> bool:
    return bool(parameters_of(resource).get("witness"))


# --- Where it belongs ---


def taking_pairs(facts: Facts) -> list[Resource]:
    """Return all food resources of two members with a witness and takeover_ms, also those outside `facts.foods`."""
    known = {food.resource.id: food for food in facts.foods}
    chosen = (one for one in food_resources(facts.cib) if takeover_ms(one) and has_witness(one))
    return [one for one in chosen if locations.is_pair(facts, known.get(one.id, FoodResource(one, {})))]


def gated_resource(facts: Facts) -> Resource | None:
    """Return the food resource that a gate on level 1 should ask, or None if the cluster should have no such gate."""
    return next(iter(taking_pairs(facts)), None) if fence_delays.can_race(facts) else None


def obstacle(facts: Facts, resource: Resource, silence_ms: int) -> str:
    """Return why the witness could not decide which node of this pair is fenced, with the remedy, or ""."""
    if len(facts.nodes) != 2:
        return (
            f"{resource.id} has two members on {len(facts.nodes)} nodes, whose quorum may fence the only member that "
            "may serve. Add a third member"
        )
    if others := [other.id for other in taking_pairs(facts) if other.id != resource.id]:
        return f"{others[0]} has {PARAMETER} too, and the two could choose different survivors. Keep it on one of them"
    if window_s(facts, silence_ms) > WINDOW_S_MAX:
        limit_ms = int((WINDOW_S_MAX - WINDOW_S_MIN + drill_times.detection_s(facts)) / BACKUP_FACTOR * 1000)
        return f"{PARAMETER} is {silence_ms}, and a fencing would have to wait for it. Use at most {limit_ms}"
    return "" if facts.has_quorum_device else _obstacle_to_levels(facts)


def _obstacle_to_levels(facts: Facts) -> str:
    if fence_devices.trusts_watchdog(facts.cib):
        if fence_devices.has_diskless_sbd(facts.cib):  # that property may be the only fencing
            return f"two nodes whose sbd has no disk need a quorum device. Add one first ({GUIDE})"
        name = facts.cib.options.name_in_effect("stonith-watchdog-timeout")
        return f"with {name}, Pacemaker could take the fence gate for a successful fencing. Unset that property"
    for node in facts.nodes:
        if fence_devices.has_levels(facts, node) and not fence_devices.fencing_methods(facts, node)[0].own_id:
            return (
                f"the fence gate would hide the fencing levels that {node} has through a pattern or an attribute. "
                "Replace them with levels that name the node"
            )
        if len(levels_behind(facts, node)) >= LEVELS_MAX:
            return f"the fence gate needs one of the {LEVELS_MAX} fencing levels of {node}. Remove a level or a device"
    return ""


def levels_behind(facts: Facts, node: str) -> list[fence_devices.FencingMethod]:
    """Return the levels that should follow the gate: the operator's, or else one for each of the node's devices."""
    present = fence_devices.levels_without_gate(facts, node)
    if not all(level.is_from_setup for level in present):
        return present
    added = (fence_devices.FencingMethod("", [device.id], "") for device in devices_in_no_level(facts, node))
    return [*present, *added]


def devices_in_no_level(facts: Facts, node: str) -> list[Resource]:
    """Return the devices for this node that none of its levels has, with those first that should be tried first.

    Which nodes a device without a host list can fence is not known, so a level of any node counts for it. That does
    not hold for a device that unfences: the fencer can hang unless the node's own levels have it.
    """
    own = {name for level in fence_devices.levels_without_gate(facts, node) for name in level.ids}
    anywhere = {name for level in facts.cib.levels for name in level.get("devices", "").split(",")}
    missing = []
    for device in fence_devices.devices(facts.cib):
        if device.agent == fence_agents.WATCHDOG or not fence_devices.can_target(facts, device, node):
            continue
        needs_own_level = not own or fence_devices.has_host_list(device) or fence_agents.unfences(device)
        if device.id not in (own if needs_own_level else anywhere):
            missing.append(device)
    usable = fence_devices.usable_devices(facts, node)
    return sorted(missing, key=lambda device: (device.id not in usable, device.agent != fence_agents.KDUMP))


# --- Its settings ---


def fixed_parameters(facts: Facts, resource: Resource) -> dict[str, str]:
    """Return the gate's parameters that do not depend on any time. An empty value must be unset."""
    return {
        "resource": resource.id,
        "pcmk_host_check": "static-list",
        "pcmk_host_list": " ".join(sorted(facts.nodes)),
        "pcmk_action_limit": "-1",  # or the gate's own start would wait behind a fencing, and time out
        "pcmk_off_retries": "1",  # Pacemaker repeats an action that fails, which this one always does
        "pcmk_reboot_retries": "1",
        **dict.fromkeys(("action", "pcmk_off_action", "pcmk_reboot_action", "pcmk_delay_base", "pcmk_delay_max"), ""),
    }


def _claim_delay_s(facts: Facts, silence_ms: int) -> float:
    """Return how long a backup node may still wait with its claim when Corosync has declared its peer lost."""
    return max(BACKUP_FACTOR * silence_ms / 1000 - drill_times.detection_s(facts), 0.0)


def window_s(facts: Facts, silence_ms: int) -> int:
    return WINDOW_S_MIN + math.ceil(_claim_delay_s(facts, silence_ms))


def shortest_bound_s(facts: Facts, window: int) -> int:
    """Return the shortest bound with which the invariant holds for a window of this many seconds."""
    ranges = fence_delays.first_level_ranges(facts)
    delays_s = fence_delays.priority_delay_s(facts.cib) + max(most for _, most in ranges) + _uneven_kdump_s(facts)
    return math.ceil(SKEW_S + delays_s + window + _power_off_s(facts, ranges))


def _power_off_s(facts: Facts, ranges: list[tuple[float, float]]) -> float:
    """Return how long a device may take to turn a node off.

    The head start of the usual delays counts too: it may be the only trace of a slow device, if it was set by hand.
    """
    by_priority_s = fence_delays.priority_delay_s(facts.cib) - fence_delays.greatest_lead_s(ranges)
    head_start_s = max(by_priority_s, fence_delays.certain_lead_s(ranges))
    return max(longest_power_off_s(facts), head_start_s - SKEW_S)


def _uneven_kdump_s(facts: Facts) -> float:
    """Return how much longer fence_kdump may hold up the fencing of one node than that of the other."""
    by_node = [
        {one.id: one for level in fence_devices.usable(facts, node) for one in level if one.agent == fence_agents.KDUMP}
        for node in facts.nodes
    ]
    uneven = (one for own in by_node for one in own.values() if not all(one.id in other for other in by_node))
    return sum(fence_timeouts.limit_s(facts.cib, one, [one]) for one in uneven)


def shortest_timeout_s(facts: Facts, waits_s: int) -> int:
    """Return the shortest timeout that lets the gate wait this long. Before 2.1.6, the delay counts against it."""
    return waits_s + fence_delays.priority_delay_s(facts.cib) + 1


def timeout_s(facts: Facts, gate: Gate) -> float:
    given = (seconds(gate.device.parameters.get(f"pcmk_{action}_timeout")) for action in ("off", "reboot"))
    return min(one or fence_devices.fencing_timeout_s(facts.cib) for one in given)


# --- How long a fencing waits for it ---


def wait_s(facts: Facts, node: str, priority_s: float, *, has_takeover: bool = True) -> float:
    """Return how long the gate holds up the fencing of a node that has lost power, after a delay of `priority_s`.

    Without `has_takeover`, the other node makes no claim, and so gets no permission.
    """
    if (device := fence_devices.working_gate(facts, node)) is None:
        return 0.0
    gate, gated = Gate(device), gated_resource(facts)
    if all(resource.id != gate.resource for resource in food_resources(facts.cib)):  # no daemon answers
        return gate.bound_s
    if gated is None or gated.id != gate.resource:  # the daemon lets every fencing pass
        return 0.0
    if not has_takeover:
        return gate.bound_s
    late_s = max(_claim_delay_s(facts, takeover_ms(gated)) - priority_s, 0.0)
    return late_s if late_s < gate.window_s else gate.bound_s


def longest_wait_s(facts: Facts, node: str) -> float:
    device = fence_devices.working_gate(facts, node)
    return Gate(device).bound_s if device else 0.0


# --- With a quorum device ---


def heuristic_window_s(facts: Facts) -> int:
    """Return how long food's heuristic delays the vote if a node may not continue alone, or 0 without one."""
    commands = (value.split() for key, value in facts.corosync.items() if key.startswith(f"{HEURISTICS}.exec_"))
    return max((score(words[-1]) for words in commands if words[:2] == [PROGRAM, "heuristic"]), default=0)


def heuristic_remedy(facts: Facts, resource: Resource, silence_ms: int) -> str:
    """Return how to make the gate's test decide the quorum device's vote, as a sentence without its period, or ""."""
    change = _heuristic_change(facts, resource, window_s(facts, silence_ms))
    return change and f"In corosync.conf on both nodes, {change}, and run `corosync-cfgtool -R` on one node"


def _heuristic_change(facts: Facts, resource: Resource, window: int) -> str:
    """Return the change that this node's heuristics need, or "".

    They pass only if all their commands do, and in time. Otherwise both nodes fail, and the tie breaker decides.
    """
    prefix = f"{HEURISTICS}."
    settings = {key.removeprefix(prefix): value for key, value in facts.corosync.items() if key.startswith(prefix)}
    valid = [[PROGRAM, "heuristic", resource.id, str(one)] for one in range(window, WINDOW_S_MAX + 1)]
    commands = [name for name in settings if name.startswith("exec_")]
    others = [name for name in commands if settings[name].split() not in valid]
    mode = settings.get("mode", "").lower()
    is_periodic = mode in ("on", "yes", "1")  # corosync-qdevice rejects "true"
    if not (is_periodic or mode == "sync") or others == commands:
        command = shlex.join([PROGRAM, "heuristic", resource.id, str(max(window, USUAL_HEURISTIC_S))])
        return (
            f"give the section `device` a section `heuristics` with the lines `mode: sync` and `exec_food: {command}`"
        )
    if others:
        return (
            f"remove {', '.join(others)} from the section `heuristics`, because any failure there overrides food's test"
        )
    # Each timeout defaults to half of the device's. `timeout` applies to the periodic runs, which wait for no claim.
    limits = [("sync_timeout", int(sync_timeout_s(facts.corosync) * 1000) // 2, heuristic_window_s(facts) * 1000)]
    if is_periodic:
        limits.append(("timeout", int(facts.quorum_device_timeout_s * 1000) // 2, WINDOW_S_MIN * 1000))
    for name, default_ms, needed_ms in limits:
        if (limit_ms := score(settings.get(name)) or default_ms) < needed_ms:
            return f"set `{name}: {needed_ms}` in the section `heuristics`, because food's test gets only {limit_ms} ms"
    return ""

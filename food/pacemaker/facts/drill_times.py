"""Derive from the drills' results what the cluster's settings must allow for. This module does no I/O.

A result records how much of its times the configured fencing delays account for. So it stays valid when `foodctl setup`
changes those delays.
"""

from __future__ import annotations

import hashlib
import json

from food.pacemaker.cib import INFINITY, Resource, seconds
from food.pacemaker.facts import fence_agents, fence_delays, fence_devices, locations
from food.pacemaker.facts.drill_result import Result, stored_result
from food.pacemaker.facts.model import Facts, FoodResource, Totem

# The digest covers passwords, and crm_mon shows it. This is enough to notice a change, but not to verify a guess.
DIGEST_CHARS = 4
UNMEASURED_PARAMETERS = {*fence_delays.DELAYS, "pcmk_host_list"}
HEARTBEAT_SHARE = 0.8  # the interval of a quorum device's heartbeats, as a share of its timeout
VOTE_HEARTBEATS_MAX = 1.5  # qnetd withholds its vote for this many intervals after a lost node's last heartbeat
TOKEN_LEFT_MIN = 0.8  # an idle ring holds the token for up to a fifth of its timeout, while the timer already runs


def config_digest(facts: Facts, node: str) -> str:
    """Return a digest of the node's fence devices and of Corosync's timeouts, which is the same on every node."""
    devices = [
        [
            device.id,
            device.agent,
            sorted(item for item in device.parameters.items() if item[0] not in UNMEASURED_PARAMETERS),
            facts.sbd.msgwait_s.get(device.id),
        ]
        for device in sorted(fence_devices.devices(facts.cib), key=lambda device: device.id)
        if fence_devices.is_enabled(device)
        and (not fence_devices.has_host_list(device) or fence_devices.can_target(facts, device, node))
    ]
    levels = fence_devices.levels_of_operator(facts, node)
    parts = [
        devices,
        [[level.number, level.ids] for level in levels],
        fence_devices.requested_action(facts.cib),
        seconds(facts.cib.option("stonith-watchdog-timeout")),
        Totem.of(facts.corosync),
        [facts.corosync.get(f"quorum.device.{name}") for name in ("model", "timeout")],
    ]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:DIGEST_CHARS]


def current_result(facts: Facts, node: str) -> Result | None:
    """Return the result of the node's last drill, unless its fence devices or Corosync's timeouts have changed."""
    result = stored_result(facts.cib, node)
    return result if result and result.config == config_digest(facts, node) else None


# --- Before a drill ---


def detection_s(facts: Facts) -> float:
    """Return the shortest time in which Corosync can declare a silent node lost."""
    totem = Totem.of(facts.corosync)
    return (TOKEN_LEFT_MIN * totem.token_ms + totem.consensus_ms) / 1000 if totem else 0.0


def longest_vote_wait_s(facts: Facts) -> float:
    """Return the most that the wait for a quorum device's vote adds to `detection_s`. The two timers run together."""
    return max(VOTE_HEARTBEATS_MAX * HEARTBEAT_SHARE * facts.quorum_device_timeout_s - detection_s(facts), 0.0)


def shortest_delay_s(facts: Facts, node: str) -> float:
    """Return the least that the configured delays would add to the fencing of the node, if it were lost now."""
    has_priority = facts.forecast and fence_devices.serves_priority_delay(facts, node)
    priority_s = facts.forecast.fencing_delays_s.get(node, 0) if facts.forecast and has_priority else 0
    return priority_s + _device_delays_s(facts, node)[0] + seconds(facts.cib.option("transition-delay"))


def longest_delay_s(facts: Facts, node: str) -> float:
    """Return the most that the configured delays can add to the fencing of the node, whatever runs there."""
    transition_s = seconds(facts.cib.option("transition-delay"))
    return fence_delays.possible_priority_delay_s(facts) + _device_delays_s(facts, node)[1] + transition_s


def fences_itself(facts: Facts, node: str) -> bool:
    """Return whether Pacemaker would leave it to sbd to reset the node, through a shared disk or a watchdog."""
    levels = _first_levels(facts, node)
    if not levels:
        return fence_devices.is_fenced_by_watchdog(facts, node)
    return all(any(device.agent in fence_agents.SBD for device in level) for level in levels)


def why_not_turned_off(facts: Facts, node: str) -> str:
    """Return why the node's fencing can succeed and leave it running by design, as with fence_scsi, or "".

    A drill would mistake that for a lie.
    """
    requested = fence_devices.requested_action(facts.cib)
    for level in _first_levels(facts, node):
        if all(fence_agents.leaves_running(device, requested) for device in level):
            return f"fencing through {', '.join(device.id for device in level)} does not cut {node}'s power"
    return ""


def _first_levels(facts: Facts, node: str) -> list[list[Resource]]:
    """Return the sets of devices that may be the first to turn the node off. Without levels, each device is one."""
    levels = [level for level in fence_devices.usable(facts, node) if not fence_devices.requires_kernel_crash(level)]
    return levels[:1] if fence_devices.has_levels(facts, node) else levels


def _device_delays_s(facts: Facts, node: str) -> tuple[float, float]:
    """Return the shortest and the longest time for which the fence devices themselves wait before they act."""
    return fence_delays.delay_range_of_any_s(_first_levels(facts, node), node)


# --- After a drill ---


def longest_pause_s(facts: Facts) -> float:
    """Return the longest pause that follows from the drills with the present delays, or 0 without any drill.

    A node without a drill is assumed to be as slow as the slowest that has had one.
    """
    results = filter(None, (current_result(facts, node) for node in facts.nodes))
    rests_s = [one.pause_s - one.delay_s for one in results if one.pause_s is not None and one.delay_s is not None]
    if not rests_s:
        return 0.0
    return max(rests_s) + max(longest_delay_s(facts, node) for node in facts.nodes) + _timer_range_s(facts)


def _timer_range_s(facts: Facts) -> float:
    """Return by how much a pause depends on the moment at which the node is lost."""
    totem = Totem.of(facts.corosync)
    token_s = (1 - TOKEN_LEFT_MIN) * totem.token_ms / 1000 if totem else 0.0
    return max(token_s, HEARTBEAT_SHARE * facts.quorum_device_timeout_s)


def device_times_s(facts: Facts) -> dict[str, tuple[float, float]]:
    """Return how long each node's fence device took to turn it off and to report that, if its drill passed.

    A drill cannot see when a quorum device has voted, so the longest wait for that is deducted. Too short a time does
    no harm then: there is no fence race, and `longest_pause_s` covers the whole measured pause.
    """
    times = {}
    for node in facts.nodes:
        result = current_result(facts, node)
        if result and result.device_s is not None and result.off_s is not None and result.reported_s is not None:
            device_s = max(result.device_s - longest_vote_wait_s(facts), 0.0)
            times[node] = device_s, device_s + max(result.reported_s - result.off_s, 0.0)
    return times


def why_race_is_unsafe(facts: Facts) -> str:
    """Return why a fence race could turn both of two nodes off, going by the drills and --fence-s, or ""."""
    known_times = [(off_s, f"took {off_s:.1f} s in a drill") for off_s, _ in device_times_s(facts).values()]
    if given_s := fence_delays.remembered_power_off_s(facts):
        known_times.append((given_s, f"takes {given_s:g} s according to --fence-s"))
    if not known_times or not facts.foods or not fence_delays.can_race(facts):
        return ""
    ranges = [_device_delays_s(facts, node) for node in facts.nodes]
    lead_s = fence_delays.certain_lead_s(ranges)
    if priority_s := fence_delays.possible_priority_delay_s(facts):
        by_priority_s = max(priority_s - fence_delays.greatest_lead_s(ranges), lead_s - priority_s, 0.0)
        lead_s = (
            min(lead_s, by_priority_s) if fence_delays.tie_causes(facts, facts.foods[0].resource) else by_priority_s
        )
    off_s, evidence = max(known_times)
    if lead_s > off_s:
        return ""
    return (
        f"the winner of a fence race has a head start of {lead_s:g} s, but the fence device {evidence}, so a broken "
        "link can turn both nodes off"
    )


def can_drill(facts: Facts, node: str) -> bool:
    """Return whether a drill of the node is possible: it can become the primary, and its fencing cuts the power.

    While food does not answer, its members are unknown, and the node is assumed to be one of them.
    """
    if why_not_turned_off(facts, node):
        return False
    known = [food for food in facts.foods if food.members]
    return not known or any(_can_fail_over(facts, food, node) for food in known)


def _can_fail_over(facts: Facts, food: FoodResource, node: str) -> bool:
    is_banned = any(one.score == -INFINITY for one in locations.locations(facts, food.resource, node))
    return node in food.members and len(food.members) > 1 and not is_banned

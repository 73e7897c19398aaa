"""Derive from the drills' results what the cluster's settings must allow for. This module does no I/O.

A result records how much of its times the configured fencing delays account for. So it stays valid when `foodctl setup`
changes those delays.
"""

from __future__ import annotations

import hashlib
import json

from food.foodctl.facts import fence_agents, fence_delays, fence_devices
from food.foodctl.facts.drill_result import Result, stored_result
from food.foodctl.facts.model import Facts, Totem
from food.foodctl.pacemaker.cib import Resource, seconds

# The digest covers passwords, and crm_mon shows it. This is enough to notice a change, but not to verify a guess.
DIGEST_CHARS = 4
UNMEASURED_PARAMETERS = {*fence_delays.DELAYS, "pcmk_host_list"}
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
    levels = fence_devices.fencing_methods(facts, node) if fence_devices.has_levels(facts, node) else []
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


def shortest_delay_s(facts: Facts, node: str) -> float:
    """Return the least that the configured delays would add to the fencing of the node, if it were lost now."""
    # Pacemaker drops the priority's delay when it passes to a level above 1, even if there is no level 1.
    has_priority = facts.forecast and "1" in fence_devices.usable_by_level(facts, node)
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


def _first_levels(facts: Facts, node: str) -> list[list[Resource]]:
    """Return the sets of devices that may be the first to turn the node off. Without levels, each device is one."""
    levels = [level for level in fence_devices.usable(facts, node) if not fence_devices.requires_kernel_crash(level)]
    return levels[:1] if fence_devices.has_levels(facts, node) else levels


def _device_delays_s(facts: Facts, node: str) -> tuple[float, float]:
    """Return the shortest and the longest time for which the fence devices themselves wait before they act."""
    ranges = [fence_delays.delay_range_s(level, node) for level in _first_levels(facts, node)] or [(0.0, 0.0)]
    return min(least for least, _ in ranges), max(most for _, most in ranges)


# --- After a drill ---


def pause_s(facts: Facts, node: str, result: Result) -> float | None:
    """Return the drill's pause as it would be with the longest of the node's present delays, or None if unknown."""
    if result.pause_s is None or result.delay_s is None:
        return None
    return result.pause_s - result.delay_s + longest_delay_s(facts, node)


def head_start_s(facts: Facts, loser: str) -> float | None:
    """Return how much sooner the peer begins to fence `loser` in a fence race, or None if `loser` never loses one."""
    if not fence_delays.can_race(facts):
        return None
    (winner,) = (node for node in facts.nodes if node != loser)
    (least_s, most_s), (winner_least_s, winner_most_s) = (_device_delays_s(facts, node) for node in (loser, winner))
    priority_s = fence_delays.possible_priority_delay_s(facts)
    if least_s > priority_s + winner_most_s:
        return None
    return max(priority_s + winner_least_s - most_s, 0.0)

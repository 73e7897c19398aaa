"""The fencing delay with which one of two nodes wins a fence race.

Both nodes keep their quorum when the link between them breaks, and each fences the other. The one that waits must be
off before its wait ends. So the difference between the two waits must exceed the time that the fence device takes.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from food.foodctl.doctor.estimate.failover_time import FENCE_DEVICE_S
from food.foodctl.facts import fence_agents, fence_delays, fence_devices
from food.foodctl.facts.fence_delays import PRIORITY_DELAY, PRIORITY_DELAY_S, TIE_DELAY_S, can_race
from food.foodctl.facts.model import Facts
from food.foodctl.pacemaker.cib import Resource, score
from food.foodctl.setup.plan import Change
from food.foodctl.setup.request import Request

# A fence device is assumed to cut the power within this time. It then verifies that, and reports after FENCE_DEVICE_S.
POWER_OFF_S = 3


def device_delays(facts: Facts, request: Request) -> Iterator[Change]:
    """Yield the changes to the fence devices' own delays: a small one that breaks a tie, and no others."""
    ranges = _ranges(facts)
    if not ranges:
        return
    if max(most for _, most in ranges) > _tie_s(facts):
        if not request.shorten_delay:
            return
    elif fence_delays.greatest_lead_s(ranges) == _tie_s(facts):
        return
    text, base = "Remove a fence device's own delay, because quorum decides which nodes may fence", {}
    if can_race(facts):
        winner = fence_delays.tie_winner(facts)
        text = f"Let {winner} win a fence race between nodes of equal priority"
        base = {level[0].id: f"{winner}:{TIE_DELAY_S}s" for level in _first_levels(facts, winner)}
    levels = [level for node in facts.nodes for level in _first_levels(facts, node)]
    commands = fence_delays.device_delay_commands(facts, levels, base)
    if all(commands):  # otherwise a change could restart every resource, and the doctor's finding remains
        yield from (Change(text, command, whole_cluster=True) for command in commands)


def priority_delay(facts: Facts, request: Request) -> Iterator[Change]:
    """Yield the changes that let the primary's node win a fence race, given the devices' own delays."""
    ranges, current_s = _ranges(facts), fence_delays.priority_delay_s(facts.cib)
    if not ranges or len(facts.nodes) != 2:
        return
    if not can_race(facts):
        if current_s and request.shorten_delay:
            text = "Remove the fencing delay, because the quorum device decides which node may fence"
            yield Change(text, facts.commands.option(PRIORITY_DELAY, ""), whole_cluster=True)
        return
    (least, most), (other_least, other_most) = ranges
    if not current_s and max(least - other_most, other_least - most) > _power_off_s(facts, request):
        return  # the operator has chosen a node that always wins
    needed_s = _needed_s(facts, request, fence_delays.greatest_lead_s(ranges))
    if current_s < needed_s or (current_s > needed_s and request.shorten_delay):
        text = f"In a fence race, wait {needed_s} s before fencing the node with the higher priority"
        yield Change(text, facts.commands.option(PRIORITY_DELAY, f"{needed_s}s"), whole_cluster=True)
    resource = facts.foods[0].resource
    if not score(resource.option("priority")):
        text = "Give the primary's node the higher priority"
        yield Change(text, facts.commands.meta(resource.id, "priority", "1"))


def notes(facts: Facts, request: Request) -> Iterator[str]:
    """Yield what is assumed about the fence device, and by how much the delays are longer than necessary."""
    if not (ranges := _ranges(facts)):
        return
    if request.fence_s is None and not _has_only_sbd(facts):
        power_off = f"turn a node off within {POWER_OFF_S} s, and to " if can_race(facts) else ""
        yield (
            f"The fence device is assumed to {power_off}report success within {FENCE_DEVICE_S} s. If yours is slower, "
            "add --fence-s SECONDS."
        )
    elif request.fence_s is None and can_race(facts):
        yield f"sbd is assumed to turn a node off within {_power_off_s(facts, request):g} s, going by its msgwait."
    lead_s = fence_delays.greatest_lead_s(ranges)
    if can_race(facts) and fence_delays.can_priorities_tie(facts.cib) and lead_s <= _power_off_s(facts, request):
        yield (
            "Both nodes can have the same priority, as with two clones whose primaries are on different nodes. Only "
            f"{lead_s:g} s then decide a fence race, so a slower fence device can turn both nodes off."
        )
    longest_s = fence_delays.possible_priority_delay_s(facts) + max(most for _, most in ranges)
    enough_s = _needed_s(facts, request, TIE_DELAY_S) + TIE_DELAY_S if can_race(facts) else 0
    if longest_s > enough_s and not request.shorten_delay:
        enough = "No delay is needed, because quorum decides which nodes may fence"
        if enough_s:
            enough = f"If the device turns a node off within {_power_off_s(facts, request):g} s, {enough_s} s would do"
        yield (
            f"The fencing of a lost node can be delayed by {longest_s:g} s, which lengthens every failover, and the "
            f"clients' timeout and TTL. {enough}: add --shorten-delay."
        )


def _tie_s(facts: Facts) -> int:
    return TIE_DELAY_S if can_race(facts) else 0


def _first_levels(facts: Facts, node: str) -> list[list[Resource]]:
    """Return the sets of devices that Pacemaker may try first against the node. Without levels, each device is one."""
    if fence_devices.has_levels(facts, node):
        return [level] if (level := fence_delays.first_level(facts, node)) else []
    return [level for level in fence_devices.usable(facts, node) if not fence_devices.requires_kernel_crash(level)]


def _ranges(facts: Facts) -> list[tuple[float, float]]:
    """Return the devices' shortest and longest delay for each node, or [] if some node has no fence device."""
    by_node = []
    for node in facts.nodes:
        if not (ranges := [fence_delays.delay_range_s(level, node) for level in _first_levels(facts, node)]):
            return []
        by_node.append((min(least for least, _ in ranges), max(most for _, most in ranges)))
    return by_node


def _first_devices(facts: Facts) -> list[Resource]:
    return [device for node in facts.nodes for level in _first_levels(facts, node) for device in level]


def _has_only_sbd(facts: Facts) -> bool:
    return all(one.agent in fence_agents.SBD and one.id in facts.sbd.msgwait_s for one in _first_devices(facts))


def _power_off_s(facts: Facts, request: Request) -> float:
    """Return how long the slowest fence device takes to turn a node off."""
    return request.fence_s or max(facts.sbd.msgwait_s.get(device.id, POWER_OFF_S) for device in _first_devices(facts))


def _needed_s(facts: Facts, request: Request, lead_s: float) -> int:
    """Return the shortest safe priority-fencing-delay, if the devices' own delays favor a node by up to `lead_s`.

    Pacemaker's manual asks for twice that lead.
    """
    return max(PRIORITY_DELAY_S, math.floor(lead_s + _power_off_s(facts, request)) + 1, math.ceil(2 * lead_s))

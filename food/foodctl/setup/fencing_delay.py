"""The changes to the fencing delays with which one of two nodes wins a fence race, and to the timeouts that they need.

food/pacemaker/facts/fence_race.py has the formula.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from food.foodctl.setup.plan import Change
from food.foodctl.setup.request import Request
from food.pacemaker.cib import score
from food.pacemaker.facts import fence_agents, fence_delays, fence_race, fence_timeouts
from food.pacemaker.facts.fence_delays import PRIORITY_DELAY, can_race, first_devices, possible_first_levels
from food.pacemaker.facts.fence_times import FENCE_DEVICE_S, POWER_OFF_S, device_report_s, planned_power_off_s
from food.pacemaker.facts.model import Facts


def delays(facts: Facts, request: Request) -> Iterator[Change]:
    """Yield the changes to priority-fencing-delay, to food's priority, and to the fence devices' own delays."""
    if not (ranges := _ranges(facts)):
        return
    if can_race(facts):
        yield from _decide_race(facts, request, ranges)
    elif request.shorten_delay:
        if any(most for _, most in ranges):
            text = "Remove a fence device's own delay, because quorum decides which nodes may fence"
            changes = _device_changes(facts, text, 0, may_unfence=True)
            yield from changes if all(change.command for change in changes) else ()
        if len(facts.nodes) == 2 and fence_delays.priority_delay_s(facts.cib):
            text = "Remove the fencing delay, because the quorum device decides which node may fence"
            yield Change(text, facts.commands.option(PRIORITY_DELAY, ""), whole_cluster=True)


def _decide_race(facts: Facts, request: Request, ranges: list[tuple[float, float]]) -> Iterator[Change]:
    """Yield the changes after which one of two nodes wins every fence race."""
    current_s, lead_s = fence_delays.priority_delay_s(facts.cib), fence_delays.greatest_lead_s(ranges)
    is_fixed_lead_enough = fence_delays.certain_lead_s(ranges) >= _safe_lead_s(facts, request)
    if not current_s and is_fixed_lead_enough and not request.shorten_delay:
        return  # the operator has chosen a node that always wins
    has_unsafe_tie = bool(_tie_causes(facts)) and not is_fixed_lead_enough
    is_decided = lead_s and not has_unsafe_tie and current_s >= _needed_s(facts, request, lead_s)
    tie_s, kept_s = _tie_s(facts, request), 0 if request.shorten_delay else current_s
    if _tie_causes(facts) and not request.shorten_delay:
        # If the device's speed is unknown, the present delays are the best evidence of it.
        margins = (fence_delays.certain_lead_s(ranges),) if request.fence_times else (lead_s, current_s - lead_s)
        tie_s = math.ceil(max(tie_s, *margins))
    if (request.shorten_delay or not is_decided) and not fence_delays.is_tie_break(ranges, tie_s):
        text = f"Let {fence_delays.tie_winner(facts)} win a fence race between nodes of equal priority by {tie_s} s"
        may_unfence = has_unsafe_tie or (request.shorten_delay and max(most for _, most in ranges) > tie_s)
        changes = _device_changes(facts, text, tie_s, may_unfence=may_unfence)
        if has_unsafe_tie or all(change.command for change in changes):
            yield from changes
            if not request.shorten_delay:  # the priority's delay takes over the margin that the devices gave
                kept_s = max(kept_s, math.ceil(lead_s))
            lead_s = tie_s
    if (wanted_s := max(kept_s, _needed_s(facts, request, lead_s))) != current_s:
        text = f"In a fence race, wait {wanted_s} s before fencing the node with the higher priority"
        yield Change(text, facts.commands.option(PRIORITY_DELAY, f"{wanted_s}s"), whole_cluster=True)
    resource = facts.foods[0].resource
    if not score(resource.option("priority")):
        yield Change("Give the primary's node the higher priority", facts.commands.meta(resource.id, "priority", "1"))


def _device_changes(facts: Facts, text: str, tie_s: int, *, may_unfence: bool) -> list[Change]:
    """Return the changes that replace the devices' own delays with one of `tie_s` for the winner of a tie, if any.

    In a cluster with unfencing, they restart other resources, and have no commands unless `may_unfence` is set.
    """
    base = {}
    if tie_s:
        winner = fence_delays.tie_winner(facts)
        base = {level[0].id: f"{winner}:{tie_s}s" for level in possible_first_levels(facts, winner)}
    levels = [level for node in facts.nodes for level in possible_first_levels(facts, node)]
    commands = fence_delays.device_delay_commands(facts.commands._replace(may_unfence=may_unfence), levels, base)
    return [Change(text, command, whole_cluster=True) for command in commands]


def timeouts(facts: Facts, request: Request) -> Iterator[Change]:
    """Yield the changes that raise each fencing timeout which would expire before the device reports success."""
    raised: dict[str, tuple[int, fence_timeouts.Timeout]] = {}
    for timeout in fence_timeouts.first_timeouts(facts) if len(facts.nodes) > 1 else ():
        device_s = device_report_s(facts, request.fence_times, timeout.device)
        name = timeout.name(facts.cib)
        if timeout.delay_s + device_s >= timeout.limit_s:
            # The device keeps the time that it had, because it may be slower than assumed.
            needed_s = math.ceil(timeout.delay_s + max(device_s * fence_timeouts.GRACE_FACTOR, timeout.limit_s))
            if name not in raised or needed_s > raised[name][0]:
                raised[name] = needed_s, timeout
    for name, (needed_s, timeout) in raised.items():
        reason = "the fencing delay counts against it" if timeout.delay_s else "the fence device takes longer"
        command = timeout.command(facts.commands._replace(may_unfence=True), needed_s)
        yield Change(f"Raise {name} to {needed_s} s, because {reason}", command, whole_cluster=True)


def notes(facts: Facts, request: Request) -> Iterator[str]:
    """Yield what is assumed about the fence device, and by how much the delays are longer than necessary."""
    if not (ranges := _ranges(facts)):
        return
    if request.fence_times is None and not _has_only_sbd(facts):
        power_off = f"turn a node off within {POWER_OFF_S} s, and to " if can_race(facts) else ""
        yield (
            f"The fence device is assumed to {power_off}report success within {FENCE_DEVICE_S} s. `foodctl drill` "
            "measures that. If you cannot have a drill, and the device is slower, add --fence-s SECONDS."
        )
    elif request.fence_times is None and can_race(facts):
        yield f"sbd is assumed to turn a node off within {_power_off_s(facts, request):g} s, going by its msgwait."
    enough_s = 0
    if can_race(facts):
        enough_s = _needed_s(facts, request, _tie_s(facts, request)) + _tie_s(facts, request)
        if fence_delays.priority_delay_s(facts.cib) and (causes := _tie_causes(facts)):
            yield f"The fencing delays are longer than usual, because {' and '.join(causes)}."
    longest_s = fence_delays.possible_priority_delay_s(facts) + max(most for _, most in ranges)
    if longest_s > enough_s and not request.shorten_delay:
        enough = "No delay is needed, because quorum decides which nodes may fence"
        if enough_s:
            enough = f"If the device turns a node off within {_power_off_s(facts, request):g} s, {enough_s} s would do"
        yield (
            f"The fencing of a lost node can be delayed by {longest_s:g} s, which lengthens every failover, and the "
            f"clients' timeout and TTL. {enough}: add --shorten-delay."
        )


def _tie_causes(facts: Facts) -> list[str]:
    return fence_delays.tie_causes(facts, facts.foods[0].resource)


def _tie_s(facts: Facts, request: Request) -> int:
    return fence_race.shortest_tie_delay_s(_power_off_s(facts, request), can_tie=bool(_tie_causes(facts)))


def _safe_lead_s(facts: Facts, request: Request) -> int:
    return fence_race.safe_lead_s(_power_off_s(facts, request))


def _ranges(facts: Facts) -> list[tuple[float, float]]:
    """Return the devices' shortest and longest delay for each node, or [] if some node has no fence device."""
    by_node = []
    for node in facts.nodes:
        if not (levels := possible_first_levels(facts, node)):
            return []
        by_node.append(fence_delays.delay_range_of_any_s(levels, node))
    return by_node


def _has_only_sbd(facts: Facts) -> bool:
    return all(one.agent in fence_agents.SBD and one.id in facts.sbd.msgwait_s for one in first_devices(facts))


def _power_off_s(facts: Facts, request: Request) -> float:
    """Return how long the slowest fence device takes to turn a node off."""
    return planned_power_off_s(facts, request.fence_times, first_devices(facts))


def _needed_s(facts: Facts, request: Request, lead_s: float) -> int:
    return fence_race.shortest_priority_delay_s(_power_off_s(facts, request), lead_s)

"""Findings about which side continues after a network partition: quorum, and the fence race of two nodes."""

from __future__ import annotations

from collections.abc import Iterator

from food.pacemaker import instances
from food.pacemaker.checks import false_fencing, sbd_quorum
from food.pacemaker.checks.finding import DANGER, NOTE, WARNING, Finding
from food.pacemaker.cib import Resource, is_false, score
from food.pacemaker.commands import join_commands
from food.pacemaker.facts import fence_delays, fence_devices, fence_race
from food.pacemaker.facts.fence_delays import PRIORITY_DELAY
from food.pacemaker.facts.fence_race import PRIORITY_DELAY_S, TIE_DELAY_S
from food.pacemaker.facts.fence_times import standing_power_off_s
from food.pacemaker.facts.locations import is_pair
from food.pacemaker.facts.model import Facts, food_resources

# A longer delay before fencing is reported. The remedy leaves SLOW_DEVICE_S, because the device's speed is unknown.
DELAY_S_MAX, SLOW_DEVICE_S = 20, 15


def examine(facts: Facts) -> Iterator[Finding]:
    has_two_nodes = len(facts.nodes) == 2
    if facts.cib.option("no-quorum-policy") == "ignore" and len(facts.nodes) > 1:
        text = "no-quorum-policy is ignore, so a node that is cut off or boots alone fences the healthy ones"
        if _depends_on_ignoring_quorum(facts):
            yield Finding(DANGER, "quorum-ignored", text, "Fix the other finding about quorum first, and then unset it")
        else:
            yield Finding(DANGER, "quorum-ignored", text, "Unset it", facts.commands.option("no-quorum-policy", ""))
    yield from _long_delay(facts)
    if facts.has_quorum_device:
        yield from examine_device(facts)
    elif has_two_nodes and fence_devices.has_diskless_sbd(facts.cib):
        yield sbd_quorum.watchdog_only(facts)
    elif has_two_nodes:
        yield from _two_node(facts)
        if not is_false(facts.cib.option("stonith-enabled")):
            yield from _race(facts)
    pair = has_two_nodes or any(is_pair(facts, food) for food in facts.foods)
    if pair and fence_devices.has_sbd_disk(facts.cib) and fence_devices.trusts_watchdog(facts.cib):
        name = facts.cib.options.name_in_effect("stonith-watchdog-timeout")
        text = f"with {name}, a node that is cut off counts as fenced although sbd's disk keeps it running"
        command = facts.commands.option("stonith-watchdog-timeout", "")
        level, harm = false_fencing.harm(facts)
        yield Finding(level, "watchdog-trusted", f"{text}, {harm}", "Unset it", command)


def examine_device(facts: Facts) -> Iterator[Finding]:
    """Yield the reasons why a quorum device, if there is one, would not keep the quorum after the loss of a node."""
    if not facts.has_quorum_device:
        return
    has_two_nodes = len(facts.nodes) == 2
    resets_without_quorum = has_two_nodes and fence_devices.has_diskless_sbd(facts.cib)
    if text := _two_node_conflict(facts, resets_without_quorum):
        yield Finding(
            DANGER,
            "two-node-and-device",
            text,
            "In the quorum section of corosync.conf on every node, set `two_node: 0`, and run `corosync-cfgtool -R` on"
            " one node",
        )
    if voteless := ", ".join(facts.voteless_peers if facts.device_votes else [facts.local, *facts.voteless_peers]):
        harm = "there is no failover" if has_two_nodes else "the cluster survives the loss of fewer nodes"
        if resets_without_quorum:
            harm = "the loss of one node can reset the other"
        yield Finding(
            DANGER if has_two_nodes else WARNING,
            "quorum-device-silent",
            f"the quorum device gives {voteless} no vote, so {harm}",
            "Check that corosync-qnetd runs on its host and can be reached, and run on every node",
            "systemctl enable --now corosync-qdevice",
        )
    if resets_without_quorum:
        yield from sbd_quorum.examine_vote_wait(facts)
        yield from sbd_quorum.examine_reaction(facts)


def _two_node_conflict(facts: Facts, resets_without_quorum: bool) -> str:
    """Return the harm that `two_node` does beside a quorum device, or "". Only a reload can cause either case."""
    reset = "resets a node that loses its peer"
    if facts.corosync.get("quorum.two_node") == "1":
        harm = f", and sbd {reset}" if resets_without_quorum else ""
        return f"Corosync has both two_node and a quorum device, so it will not start again{harm}"
    # sbd 1.5.2 notices a new value of this key, but not its deletion (sbd_cmap_notify_fn in src/sbd-cluster.c).
    if resets_without_quorum and facts.is_two_node_deleted:
        return f"two_node was removed from the running cluster, which sbd does not notice, so it still {reset}"
    return ""


def _depends_on_ignoring_quorum(facts: Facts) -> bool:
    """Return whether the default no-quorum-policy would stop all resources now, or when one of two nodes dies."""
    has_spare_vote = facts.device_votes if facts.has_quorum_device else facts.has_two_node_quorum
    return instances.lacks_quorum(facts.cib) or (len(facts.nodes) == 2 and not has_spare_vote)


def _two_node(facts: Facts) -> Iterator[Finding]:
    """Yield a finding if Corosync's quorum options do not suit two nodes without a quorum device.

    There is no command: it would stop every resource, and leave them stopped if a later step failed.
    """
    remedy = (
        "In the quorum section of corosync.conf on both nodes, set `two_node: 1`, and remove auto_tie_breaker and "
        "wait_for_all. Then stop the cluster on both nodes, which stops all resources, and start it again"
    )
    if facts.corosync.get("quorum.auto_tie_breaker") == "1":
        text = "with auto_tie_breaker, only one of the two nodes can continue alone"
        yield Finding(DANGER, "no-two-node", text, remedy)
    elif facts.corosync.get("quorum.two_node") != "1":
        text = "Corosync has neither two_node nor a quorum device, so one node alone has no quorum"
        yield Finding(DANGER, "no-two-node", text, remedy)
    elif facts.corosync.get("quorum.wait_for_all") == "0":
        text = "wait_for_all is 0, so a node that boots without seeing the other one has quorum and fences it"
        yield Finding(DANGER, "no-wait-for-all", text, remedy)


def _race(facts: Facts) -> Iterator[Finding]:
    """Yield findings about the fencing delays of a two-node cluster.

    Both nodes keep quorum in a partition, so one must wait before it fences the other. Two delays can decide that race:
    the fence devices' own, and priority-fencing-delay, which protects the node with the higher resource priority.
    """
    first_levels = [fence_delays.first_level(facts, node) for node in facts.nodes]  # the devices that are tried first
    if not all(first_levels) or not facts.foods:  # a node cannot be fenced, or there is no food resource
        return
    # The greatest head start that the devices' own delays can give a node.
    devices_lead_s = fence_delays.greatest_lead_s(fence_delays.first_level_ranges(facts))
    priority_s = fence_delays.priority_delay_s(facts.cib)
    resource_priorities = fence_delays.priority_weights(facts.cib)
    has_priority_delay = bool(priority_s and resource_priorities)

    # Find out whether priority-fencing-delay makes one node wait. The forecast, a simulation with Pacemaker's
    # scheduler, tells how long the fencing of each node would be delayed.
    if facts.forecast and not any(facts.forecast.outages.values()):
        delays_differ = len({*facts.forecast.fencing_delays_s.values()}) > 1
    else:  # there is no forecast, or food does not run as it should: judge by the configuration
        delays_differ = has_priority_delay
    # Pacemaker drops that delay for a node that has no usable fencing level 1.
    one_waits = delays_differ and all(fence_devices.serves_priority_delay(facts, node) for node in facts.nodes)

    delay_commands = _recommended_delay_commands(facts, first_levels, priority_s)
    # Prefer a food resource that has a priority.
    food = max(food_resources(facts.cib), key=lambda one: bool(score(one.option("priority"))))
    # What can keep the priorities from deciding a race, which leaves it to the devices' delays.
    tie_causes = fence_delays.tie_causes(facts, food) if has_priority_delay else ["no priority delays a fencing"]
    if not devices_lead_s and not one_waits:
        text = "neither node waits before it fences the other, so a broken link can turn both off"
        yield Finding(
            DANGER, "no-fencing-delay", text, "Add a fencing delay, so that one node wins a fence race", delay_commands
        )
    elif devices_lead_s <= TIE_DELAY_S and tie_causes and food.promotable:
        # The priorities can tie, and the devices' head start is then too short for a slow device.
        text = f"{tie_causes[0]}, so a fence race can be decided by only {devices_lead_s:g} s, and turn both nodes off"
        remedy = "Let one node wait longer than your fence device takes, with `foodctl setup --fence-s SECONDS`"
        yield Finding(
            WARNING,
            "no-fencing-delay",
            text,
            f"{remedy}{' or, for a fast device' if delay_commands else ''}",
            delay_commands,
        )
    elif has_priority_delay and priority_s < fence_race.outweighing_delay_s(devices_lead_s):
        # Pacemaker's manual asks for a priority-fencing-delay of twice the devices' head start.
        text = f"the fence devices' own delays are added to {PRIORITY_DELAY}, so the primary may lose a fence race"
        remedy = "Reduce the fence device's own delay, so that priority-fencing-delay decides a fence race"
        yield Finding(WARNING, "competing-delays", text, remedy, delay_commands)


def _long_delay(facts: Facts) -> Iterator[Finding]:
    """Yield a finding if the fencing of a lost node, and so the failover, can be delayed by more than DELAY_S_MAX."""
    if not facts.foods or len(facts.nodes) < 2 or is_false(facts.cib.option("stonith-enabled")):
        return
    first_levels = [fence_delays.first_level(facts, node) for node in facts.nodes]
    if not all(first_levels):  # some node cannot be fenced at all, which is another finding
        return
    priority_s = fence_delays.possible_priority_delay_s(facts)
    devices_s = max(longest_s for _, longest_s in fence_delays.first_level_ranges(facts))
    total_s = priority_s + devices_s
    if total_s <= DELAY_S_MAX:
        return
    text = f"fencing can be delayed by {total_s:g} s, and the loss of a node stops writes for that much longer"
    if not fence_delays.can_race(facts):
        commands = fence_delays.device_delay_commands(facts.commands, first_levels)
        if priority_s:
            commands.insert(0, facts.commands.option(PRIORITY_DELAY, ""))
        remedy = "Remove the delays, because quorum decides which nodes may fence"
        yield Finding(WARNING, "long-fencing-delay", text, remedy, join_commands(*commands))
    elif not _may_race_need(facts, priority_s, devices_s):
        yield _shorter_delays_finding(facts, first_levels, priority_s, text)


def _may_race_need(facts: Facts, priority_s: int, devices_s: float) -> bool:
    """Return whether a fence race may need this priority-fencing-delay, and this longest delay of the devices.

    Delays of the form that `foodctl setup` gives them are accepted at any length: a slow fence device needs them.
    """
    if priority_s + devices_s <= _generous_priority_delay_s(facts) + TIE_DELAY_S:
        return True
    if devices_s <= TIE_DELAY_S:
        return True
    is_tie_break = fence_delays.is_tie_break(fence_delays.first_level_ranges(facts), devices_s)
    return is_tie_break and priority_s >= fence_race.outweighing_delay_s(devices_s)


def _shorter_delays_finding(facts: Facts, first_levels: list[list[Resource]], priority_s: int, text: str) -> Finding:
    """Return the finding that replaces long delays of two nodes with the recommended ones."""
    generous_s = _generous_priority_delay_s(facts)
    if not _shortest_priority_delay_s(facts) <= priority_s <= generous_s:
        priority_s = generous_s
    remedy = (
        f"Shorten the delays, but keep {PRIORITY_DELAY} longer than your fence device takes to switch a node off "
        f"({PRIORITY_DELAY_S} s is enough for a fast one)"
    )
    # If no command can remove the devices' delays, setup keeps them too, and must outweigh them.
    can_remove_delays = all(fence_delays.device_delay_commands(facts.commands, first_levels))
    command = _recommended_delay_commands(facts, first_levels, priority_s)
    return Finding(WARNING if can_remove_delays else NOTE, "long-fencing-delay", text, remedy, command)


def _shortest_priority_delay_s(facts: Facts) -> int:
    """Return the priority-fencing-delay that `foodctl setup` would set if the nodes' priorities cannot be equal."""
    return fence_race.shortest_priority_delay_s(standing_power_off_s(facts), TIE_DELAY_S)


def _generous_priority_delay_s(facts: Facts) -> int:
    return max(SLOW_DEVICE_S, _shortest_priority_delay_s(facts))


def _recommended_delay_commands(facts: Facts, first: list[list[Resource]], priority_s: int) -> str:
    """Return the shell commands that set the fencing delays recommended for two nodes.

    With them the primary wins a fence race, or one fixed node if the priorities are equal. `first` holds the devices
    that are tried first against each node, and `priority_s` is a `priority-fencing-delay` whose margin is to be kept.
    """
    food = facts.foods[0].resource
    power_off_s = standing_power_off_s(facts)
    can_tie = bool(fence_delays.tie_causes(facts, food))
    tie_s = fence_race.shortest_tie_delay_s(power_off_s, can_tie=can_tie)
    if can_tie:  # the tie needs the same margin as the priority
        tie_s = max(tie_s, max(priority_s, PRIORITY_DELAY_S) - TIE_DELAY_S)
    priority_s = max(priority_s, fence_race.shortest_priority_delay_s(power_off_s, tie_s))
    commands = []
    if priority_s != fence_delays.priority_delay_s(facts.cib):
        commands.append(facts.commands.option(PRIORITY_DELAY, f"{priority_s}s"))
    if not score(food.option("priority")):
        commands.append(facts.commands.meta(food.id, "priority", "1"))
    winner = fence_delays.tie_winner(facts)
    tie = {first[facts.nodes.index(winner)][0].id: f"{winner}:{tie_s}s"}
    return join_commands(*commands, *fence_delays.device_delay_commands(facts.commands, first, tie))

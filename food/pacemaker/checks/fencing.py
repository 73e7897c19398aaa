"""Findings about fencing: whether every node can be fenced, and whether a reported fencing has really stopped food.

With three or more members, a majority protects the writes whatever a fence agent reports. With two, the survivor
continues alone on the strength of that report, unless a witness protects the writes.
"""

from __future__ import annotations

from collections.abc import Iterator

from food.pacemaker.checks import false_fencing
from food.pacemaker.checks.finding import DANGER, LOSS, NOTE, WARNING, Finding
from food.pacemaker.cib import Resource, is_false
from food.pacemaker.commands import join_commands
from food.pacemaker.facts import fence_agents, fence_devices, fence_gate, sbd_config
from food.pacemaker.facts.locations import has_witnesses, locations, removal_command
from food.pacemaker.facts.model import Facts

HARMLESS = "which is safe for food unless it has exactly two members"
PACEMAKER_2_1_5, PACEMAKER_3_0_1 = (3, 16, 1), (3, 20, 1)  # their feature sets


def examine(facts: Facts, pair: bool) -> Iterator[Finding]:
    device_findings = list(_device_findings(facts, pair))
    if is_false(facts.cib.option("stonith-enabled")):
        harm = (
            "if one of the two nodes dies, writes wait" if pair else "a node that cannot stop food blocks the failover"
        )
        # With fencing and no device, Pacemaker stops managing every resource. With an unsafe one, writes can be lost.
        can_fence = fence_devices.devices(facts.cib) or fence_devices.trusts_watchdog(facts.cib)
        is_ready = can_fence and all(finding.level == NOTE for finding in device_findings)
        yield Finding(
            DANGER,
            "fencing-off",
            f"fencing is off: {harm}",
            "Once every node has a working fence device, turn fencing on, which fences any node that is lost now",
            facts.commands.option("stonith-enabled", "true") if is_ready else "",
        )
    yield from device_findings
    for node in facts.nodes:
        yield from _unfencing_in_no_level(facts, node)


def _device_findings(facts: Facts, pair: bool) -> Iterator[Finding]:
    in_use: dict[str, Resource] = {}
    for node in facts.nodes if len(facts.nodes) > 1 else ():
        methods = fence_devices.usable(facts, node)
        in_use |= {device.id: device for method in methods for device in method}
        yield from missing_device(facts, node, pair)
        yield from _left_running(facts, node, pair)
    for device in in_use.values():
        yield from _unchecked(facts, device, pair)
    if virtual := [device for device in in_use.values() if device.agent in fence_agents.VIRTUAL]:
        yield _virtual_machines_finding(facts, virtual, pair)


def missing_device(facts: Facts, node: str, pair: bool) -> Iterator[Finding]:
    """Yield a finding if Pacemaker has no way to fence the node."""
    has_device = any(not fence_devices.requires_kernel_crash(method) for method in fence_devices.usable(facts, node))
    if not has_device and not fence_devices.is_fenced_by_watchdog(facts, node):
        yield _no_device_finding(facts, node, pair)


def _unfencing_in_no_level(facts: Facts, node: str) -> Iterator[Finding]:
    """Yield a finding if a device that unfences the node is missing from the node's fencing levels.

    From Pacemaker 2.1.5 to 3.0.0, such a device can send get_op_total_timeout (fenced_remote.c) into an endless loop.
    """
    is_affected = PACEMAKER_2_1_5 <= facts.cib.options.feature_set < PACEMAKER_3_0_1
    if not is_affected or not fence_devices.has_levels(facts, node):
        return
    in_levels = {name for level in fence_devices.fencing_methods(facts, node) for name in level.ids}
    unfencing = (one for one in fence_devices.devices(facts.cib) if fence_agents.unfences(one))
    active = (one for one in unfencing if fence_devices.is_enabled(one) and fence_devices.can_target(facts, one, node))
    if missing := [device.id for device in active if device.id not in in_levels]:
        yield Finding(
            WARNING,
            "unfencing-in-no-level",
            f"no fencing level of {node} has {', '.join(missing)}, so Pacemaker's fencer can hang when it unfences "
            f"{node}",
            f"Upgrade to Pacemaker 3.0.1, or add a last level with that and a device that turns {node} off",
            _last_level_command(facts, node, missing),
        )


def _last_level_command(facts: Facts, node: str, added: list[str]) -> str:
    """Return the commands that append a level of these devices and those that turn the node off, or "" if none do."""
    requested = fence_devices.requested_action(facts.cib)
    candidates = (
        level for level in fence_devices.usable(facts, node) if not fence_devices.requires_kernel_crash(level)
    )
    strong = [device.id for device in next(candidates, []) if not fence_agents.leaves_running(device, requested)]
    methods = fence_devices.fencing_methods(facts, node)
    number = int(methods[-1].number) + 1
    if not strong or number > fence_gate.LEVELS_MAX:
        return ""
    # A level that names the node hides those for a pattern or an attribute, so these need a copy that names it too.
    copies = [facts.commands.level(node, method.number, method.ids) for method in methods if not method.own_id]
    return join_commands(*copies, facts.commands.level(node, str(number), [*added, *strong]))


def _virtual_machines_finding(facts: Facts, devices: list[Resource], pair: bool) -> Finding:
    harm = f"a disk reverted to a snapshot lacks writes that the node acknowledged, {LOSS}"
    remedy = "Never suspend, save or revert one of the two nodes"
    if pair and not has_witnesses(facts):
        harm = f"a suspended machine can count as fenced, {LOSS}"
    elif false_fencing.has_fenced_leases(facts):
        harm = f"a suspended machine can count as fenced, so with fenced_leases a lock can have two holders, and {harm}"
    else:
        remedy = "Never revert a node to a snapshot"
    return Finding(NOTE, "virtual-machines", f"the nodes are virtual machines ({_listed(devices)}): {harm}", remedy)


def _listed(devices: list[Resource]) -> str:
    return ", ".join(f"{device.id}: {device.agent}" for device in devices)


def _no_device_finding(facts: Facts, node: str, pair: bool) -> Finding:
    """Return the doctor's finding for a node that cannot be fenced, with the remedy for the most specific cause."""

    def finding(why: str, remedy: str, command: str = "") -> Finding:
        return Finding(DANGER, "no-fence-device", f"{why}, so there is no failover if {node} dies", remedy, command)

    def is_unsafe(device: Resource) -> bool:
        """Return whether using the device would replace a missing failover with a risk of losing writes."""
        is_weak = fence_agents.leaves_running(device, fence_devices.requested_action(facts.cib))
        return pair and (is_weak or any(finding.level != NOTE for finding in _unchecked(facts, device, pair)))

    candidates = [
        device
        for device in fence_devices.devices(facts.cib)
        if device.agent != fence_agents.KDUMP and fence_devices.can_target(facts, device, node)
    ]
    for device in sorted(candidates, key=is_unsafe):
        if not fence_devices.is_enabled(device):
            why, remedy = f"the fence device {device.id} is disabled", "Enable it"
            command = facts.commands.enable_device(device)
        elif not fence_devices.others_may_use(facts, device, node):
            why, remedy = f"no other node may use the fence device {device.id} against {node}", "Allow it"
            command = _allow_command(facts, device, node)
        else:
            continue
        if is_unsafe(device):
            return finding(why, f"It can report success while {node} still runs, so correct it or add another device")
        return finding(why, remedy, command)
    usable = fence_devices.usable_devices(facts, node).values()
    if any(device.agent != fence_agents.KDUMP for device in usable):  # so it has levels
        # No command: one device may not be enough, and a level for the node would hide those for a pattern.
        return finding(
            f"no fencing level of {node} has only devices that can turn it off",
            "Repair a level, or add one with all devices that it takes to turn the node off, such as both power feeds",
        )
    if facts.sbd.config and not facts.sbd.config.disks and not fence_devices.trusts_watchdog(facts.cib):
        guide = sbd_config.GUIDE if len(facts.nodes) == 2 else "handbook/guides/layouts.md#set-up-the-cluster"
        return finding(
            f"no fence device can turn {node} off, and Pacemaker does not rely on sbd's watchdog",
            f"Add a device, or enable watchdog fencing ({guide})",
        )
    return finding(
        f"no fence device can turn {node} off",
        "Add one (`stonith_admin --list-installed` shows the agents)",
        facts.commands.create_device(node),
    )


def _allow_command(facts: Facts, device: Resource, node: str) -> str:
    """Return the command that lets another node use the device against `node`, or "" if one change is not enough."""
    others = [other for other in facts.nodes if other != node]
    if any(location.exclusive for location in locations(facts, device, *facts.nodes)):
        return ""
    bans = [location for location in locations(facts, device, *others) if location.score < 0]
    bans.sort(key=lambda location: not location.is_from_move)
    return removal_command(facts, device, bans[0]) if bans else facts.commands.allow(device.top, others[0])


def _left_running(facts: Facts, node: str, pair: bool) -> Iterator[Finding]:
    """Yield a finding if a fencing level can succeed while the node keeps running.

    Fencing ends at the first level that succeeds, so every level needs a device that stops food.
    """
    requested, working = fence_devices.requested_action(facts.cib), fence_devices.usable_by_level(facts, node)
    weak = {
        index: method
        for index, method in working.items()
        if all(fence_agents.leaves_running(device, requested) for device in method)
    }
    if not weak:
        return
    weak_devices = [device for method in weak.values() for device in method]
    text = f"{node} can count as fenced while it still runs ({_listed(weak_devices)})"
    if not pair:
        yield Finding(
            NOTE,
            "node-left-running",
            f"{text}, {HARMLESS}",
            "Add power fencing before you shrink the cluster to two members",
        )
        return
    others = (method for index, method in working.items() if index not in weak)
    strong = next((method for method in others if not fence_devices.requires_kernel_crash(method)), None)
    if strong is None:
        remedy = "Add a device that turns it off, then run the doctor again"
        command = facts.commands.create_device(node)
    else:
        added = [device.id for device in strong if not fence_agents.leaves_running(device, requested)]
        remedy, command = f"Let {', '.join(added)} turn it off as well", _with_devices(facts, node, [*weak], added)
    level, harm = false_fencing.harm(facts)
    yield Finding(level, "node-left-running", f"{text}, {harm}", remedy, command)


def _with_devices(facts: Facts, node: str, indexes: list[str], added: list[str]) -> str:
    """Return the commands that add devices to the node's fencing levels with these indexes.

    The existing devices stay, because other resources may need them to protect shared storage.
    """
    commands = (
        facts.commands.level(
            node, method.number, method.ids + (added if method.number in indexes else []), method.own_id
        )
        for method in fence_devices.fencing_methods(facts, node)
        if not method.own_id or method.number in indexes
    )
    return join_commands(*commands)


def _unchecked(facts: Facts, device: Resource, pair: bool) -> Iterator[Finding]:
    """Yield findings for device settings that report success without verifying that the node is off."""
    level, harm = false_fencing.harm(facts) if pair else (NOTE, HARMLESS)
    requested = fence_devices.requested_action(facts.cib)
    if fence_agents.cycles(device, requested) and not fence_agents.leaves_running(device, requested):
        text = f"the fence device {device.id} uses method=cycle and does not check that the node has gone off, {harm}"
        remedy = "Set method=onoff, which takes longer, and then test the fencing of each node"
        if device.agent in fence_agents.CYCLE_BY_DEFAULT:  # stopping a cloud instance may outlast the fencing timeout
            yield Finding(level, "method-cycle", text, f"{remedy}. It may need a longer pcmk_reboot_timeout")
        else:
            yield Finding(level, "method-cycle", text, remedy, facts.commands.parameters(device, method="onoff"))
    text = f"the fence device {device.id} reports success for a machine that it cannot find, {harm}"
    if device.agent in fence_agents.ALWAYS_MISSING_AS_OFF:
        remedy = (
            f"{device.agent} always behaves this way: test the fencing of each node, and again whenever a "
            "machine is renamed"
        )
        yield Finding(NOTE, "missing-as-off", text, remedy)
    elif names := [name for name in fence_agents.MISSING_AS_OFF if name in device.parameters]:
        unset = facts.commands.parameters(device, **dict.fromkeys(names, ""))
        yield Finding(level, "missing-as-off", text, f"Unset {names[0]}, because even `false` can turn it on", unset)

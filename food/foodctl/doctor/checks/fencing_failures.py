"""Findings about fence devices that are configured, but with which a fencing would fail."""

from __future__ import annotations

import math
from collections.abc import Iterator

from food.foodctl.doctor.estimate.failover_time import FENCE_DEVICE_S
from food.foodctl.doctor.finding import DANGER, WARNING, Finding
from food.foodctl.facts import fence_delays, fence_devices, fence_timeouts
from food.foodctl.facts.locations import may_run
from food.foodctl.facts.model import Facts
from food.foodctl.pacemaker import instances
from food.foodctl.pacemaker.cib import Resource
from food.foodctl.pacemaker.commands import crm_resource


def examine(facts: Facts) -> Iterator[Finding]:
    if len(facts.nodes) > 1:
        for node in facts.nodes:
            yield from _failed_devices(facts, node)
        yield from _timeouts(facts)


def _failed_devices(facts: Facts, node: str) -> Iterator[Finding]:
    """Yield a finding for each device that has failed on all nodes that could use it against this one.

    Pacemaker would still try such a device, so the other checks count it as usable.
    """

    def users(device: Resource) -> list[str]:
        return [other for other in facts.nodes if other != node and may_run(facts, device, other)]

    levels = fence_devices.usable(facts, node)
    failed = {
        device.id: device
        for level in levels
        for device in level
        if all(instances.has_failed(facts.cib, device, other) for other in users(device))
    }
    working = (level for level in levels if not any(device.id in failed for device in level))
    has_another = any(not fence_devices.requires_kernel_crash(level) for level in working)
    if has_another or fence_devices.is_fenced_by_watchdog(facts, node):
        severity, harm = WARNING, f"fencing {node} depends on another method"
    else:
        severity, harm = DANGER, f"there is no failover if {node} dies"
    for device in failed.values():
        text = f"the fence device {device.id} has failed on {', '.join(users(device))}, so {harm}"
        remedy = (
            f"Fix the cause, which `crm_mon -1f` and Pacemaker's log show, such as a wrong address or a program that "
            f"{device.agent} needs, and then"
        )
        yield Finding(severity, "fence-device-failed", text, remedy, crm_resource(device.id, "--cleanup"))


def _timeouts(facts: Facts) -> Iterator[Finding]:
    """Yield a finding for each timeout that expires within the delays plus sbd's msgwait or the time of --fence-s."""
    given_s = fence_delays.remembered_power_off_s(facts)
    timeouts = sorted(fence_timeouts.first_timeouts(facts), key=lambda one: one.delay_s)
    findings = {}
    for timeout in timeouts:  # of those that share a setting, the one with the longest delay remains
        device_s, name = facts.sbd.msgwait_s.get(timeout.device.id, given_s), timeout.name(facts.cib)
        if (least_s := timeout.delay_s + device_s) < fence_timeouts.GRACE_FACTOR * timeout.limit_s:
            continue
        text = f"fencing {timeout.node} can take {least_s:g} s, and then fails, because {name} is {timeout.limit_s:g} s"
        if timeout.delay_s:
            text += " and Pacemaker before 2.1.6 counts the fencing delays against it"
        command = timeout.command(facts.commands, math.ceil(least_s + FENCE_DEVICE_S + timeout.limit_s))
        findings[name] = Finding(DANGER, "fencing-timeout", text, "Raise the timeout", command)
    yield from findings.values()

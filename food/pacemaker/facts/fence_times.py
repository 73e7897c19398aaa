"""Compute how long a fence device takes.

There are four sources: a drill's measurement, `foodctl setup --fence-s`, sbd's msgwait, and the assumed times below.
A setting must allow for the longest time that is plausible, whereas the doctor reports a fault only for a known time.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

from food.pacemaker.cib import Resource
from food.pacemaker.facts import drill_times
from food.pacemaker.facts.fence_delays import first_devices, remembered_power_off_s
from food.pacemaker.facts.model import Facts

POWER_OFF_S = 3  # a fence device is assumed to cut the power within this time
VERIFY_S = 2  # and to need this much longer to verify that the node is off
FENCE_DEVICE_S = POWER_OFF_S + VERIFY_S  # until it reports success
MARGIN_FACTOR = 1.25  # a drill is a single sample


class FenceTimes(NamedTuple):
    """How long a fence device takes, counted from the start of its agent, after all fencing delays."""

    power_off_s: float  # until the node is off: determines the fencing delays
    report_s: float  # until the device reports success: determines failover_s and the fencing timeout

    @classmethod
    def from_power_off(cls, power_off_s: float) -> FenceTimes:
        """Return the times of a device that needs as long as the assumed one to verify that the node is off."""
        return cls(power_off_s, power_off_s + VERIFY_S)


def planned_times(facts: Facts, devices: Iterable[Resource], *, is_newly_given: bool) -> FenceTimes | None:
    """Return the longest of the measured times, with a margin, and of --fence-s. Without either, return None.

    `devices` are those that Pacemaker may try first.
    Without --fence-s, and while some node has had no drill, the result is no shorter than what is assumed without one.
    sbd guarantees only its msgwait, however fast it was in a drill.
    """
    measured, given_s = drill_times.device_times_s(facts), remembered_power_off_s(facts)
    if not measured and not given_s:
        return None
    times = [FenceTimes(*(math.ceil(MARGIN_FACTOR * seconds) for seconds in pair)) for pair in measured.values()]
    by_sbd = {device: FenceTimes(msgwait_s, msgwait_s) for device, msgwait_s in facts.sbd.msgwait_s.items()}
    if given_s:
        times.append(FenceTimes.from_power_off(given_s))
        if not is_newly_given:  # a remembered value may be for a faster device, which sbd has replaced
            times += [by_sbd[device.id] for device in devices if device.id in by_sbd]
    else:
        times += by_sbd.values()
        if measured.keys() != {*facts.nodes}:
            times.append(FenceTimes.from_power_off(POWER_OFF_S))
    return FenceTimes(max(one.power_off_s for one in times), max(one.report_s for one in times))


def planned_power_off_s(facts: Facts, planned: FenceTimes | None, devices: Iterable[Resource]) -> float:
    """Return how long the slowest of these devices takes to turn a node off. `planned` is from `planned_times`."""
    if planned:
        return planned.power_off_s
    return max((facts.sbd.msgwait_s.get(device.id, POWER_OFF_S) for device in devices), default=POWER_OFF_S)


def standing_power_off_s(facts: Facts) -> float:
    """Return the time to turn a node off with which `foodctl setup` would plan now, without a new --fence-s."""
    devices = first_devices(facts)
    return planned_power_off_s(facts, planned_times(facts, devices, is_newly_given=False), devices)


def planned_report_s(planned: FenceTimes | None) -> float:
    """Return the time to plan with until a fence device reports success. `planned` is from `planned_times`."""
    return planned.report_s if planned else FENCE_DEVICE_S


def device_report_s(facts: Facts, planned: FenceTimes | None, device: Resource) -> float:
    """Return the time to plan with until this device reports success, which is no shorter than its msgwait."""
    return max(planned_report_s(planned), facts.sbd.msgwait_s.get(device.id, 0))


def assumed_report_s(facts: Facts) -> float:
    """Return how long a fence device is assumed to take until it reports success, going by an earlier --fence-s."""
    return FenceTimes.from_power_off(remembered_power_off_s(facts) or POWER_OFF_S).report_s


def known_time_s(facts: Facts, device: Resource) -> float:
    """Return the time that a device is known to take: its msgwait, or else --fence-s, or else 0."""
    return facts.sbd.msgwait_s.get(device.id, remembered_power_off_s(facts))


def longest_power_off_s(facts: Facts) -> float:
    """Return the longest time to turn a node off that any of the four sources gives."""
    measured_s = (off_s for off_s, _ in drill_times.device_times_s(facts).values())
    return max(POWER_OFF_S, *facts.sbd.msgwait_s.values(), remembered_power_off_s(facts), *measured_s)

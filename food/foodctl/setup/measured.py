"""Choose the fence device's times that `foodctl setup` plans with, from the drills and from --fence-s."""

from __future__ import annotations

import math
from collections.abc import Iterator

from food.foodctl.facts import drill_times
from food.foodctl.facts.fence_delays import POWER_OFF_S
from food.foodctl.facts.model import Facts
from food.foodctl.setup.request import FenceTimes

MARGIN_FACTOR = 1.25  # a drill is a single sample


def fence_times(facts: Facts, given: FenceTimes | None) -> FenceTimes | None:
    """Return the longest of the measured times, with a margin, and of the given ones. Without a drill, return `given`.

    While some node has had no drill, the result is no shorter than what is assumed without one. sbd guarantees only its
    msgwait, however fast it was in a drill.
    """
    measured = drill_times.device_times_s(facts)
    if not measured:
        return given
    times = [FenceTimes(*(math.ceil(MARGIN_FACTOR * seconds) for seconds in pair)) for pair in measured.values()]
    if given:
        times.append(given)
    else:
        times += [FenceTimes(msgwait_s, msgwait_s) for msgwait_s in facts.sbd.msgwait_s.values()]
        if measured.keys() != {*facts.nodes}:
            times.append(FenceTimes.from_power_off(POWER_OFF_S))
    return FenceTimes(max(one.power_off_s for one in times), max(one.report_s for one in times))


def notes(facts: Facts, times: FenceTimes | None) -> Iterator[str]:
    if times and (measured := drill_times.device_times_s(facts)):
        took = ", ".join(f"{node} in {off_s:.1f} s" for node, (off_s, _) in measured.items())
        yield f"In a drill, the fence device turned off {took}. The settings allow for {times.power_off_s:g} s."

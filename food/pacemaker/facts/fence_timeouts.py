"""Determine how long Pacemaker lets a fencing take, and how much of that time the fencing delays use up."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from food.pacemaker.cib import Cib, Resource, seconds
from food.pacemaker.commands import Commands
from food.pacemaker.facts import fence_agents, fence_delays, fence_devices
from food.pacemaker.facts.model import Facts

PACEMAKER_2_1_6 = (3, 17, 4)  # its feature set
GRACE_FACTOR = 1.2  # the fencer gives up after this multiple of the timeout


class Timeout(NamedTuple):
    """The timeout of the first device that Pacemaker uses against a node."""

    node: str
    device: Resource
    parameter: str  # the device's parameter that sets it; "" if stonith-timeout does
    limit_s: float
    delay_s: float  # the part of the fencing delays that counts against it

    def name(self, cib: Cib) -> str:
        if self.parameter:
            return f"{self.parameter} of {self.device.id}"
        return cib.options.name_in_effect("stonith-timeout")

    def command(self, commands: Commands, limit_s: int) -> str:
        """Return the command that sets this timeout, or "" if there is none."""
        if self.parameter:
            return commands.parameters(self.device, **{self.parameter: f"{limit_s}s"})
        return commands.option("stonith-timeout", f"{limit_s}s")


def first_timeouts(facts: Facts) -> Iterator[Timeout]:
    """Yield the timeout of each device with which Pacemaker may begin to turn a node off.

    Before 2.1.6, the timer runs during priority-fencing-delay and pcmk_delay_base. Only pcmk_delay_max extends it.
    """
    cib = facts.cib
    for node in facts.nodes:
        is_ordered = fence_devices.has_levels(facts, node)
        for number, level in fence_devices.usable_by_level(facts, node).items():
            if fence_devices.requires_kernel_crash(level):
                continue
            device, delay_s = level[0], 0.0
            if cib.options.feature_set < PACEMAKER_2_1_6:
                if number == "1" or not is_ordered:
                    delay_s += fence_delays.possible_priority_delay_s(facts)
                if "pcmk_delay_max" not in device.parameters:
                    delay_s += fence_delays.delay_range_s([device], node)[1]
            parameter = _parameter(cib, device, level)
            yield Timeout(node, device, parameter, limit_s(cib, device, level), delay_s)
            if is_ordered:
                break


def limit_s(cib: Cib, device: Resource, level: list[Resource]) -> float:
    """Return how long Pacemaker lets the agent of a device in this fencing level run."""
    return seconds(device.parameters.get(_parameter(cib, device, level))) or fence_devices.fencing_timeout_s(cib)


def _parameter(cib: Cib, device: Resource, level: list[Resource]) -> str:
    """Return the name of the device's parameter that overrides stonith-timeout, or "" if it has none.

    Pacemaker turns a reboot into "off" for a level of several devices, and for an agent that cannot reboot.
    """
    is_remapped = len(level) > 1 or device.agent == fence_agents.KDUMP
    name = f"pcmk_{'off' if is_remapped else fence_devices.requested_action(cib)}_timeout"
    return name if seconds(device.parameters.get(name)) else ""

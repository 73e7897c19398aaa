"""Choose the fence device's times that `foodctl setup` plans with, from the drills and from --fence-s."""

from __future__ import annotations

from collections.abc import Iterator

from food.client.errors import Refused
from food.foodctl.setup.plan import Change
from food.foodctl.setup.request import Request
from food.pacemaker.commands import join_commands
from food.pacemaker.facts import drill_times
from food.pacemaker.facts.fence_delays import FENCE_S_ATTRIBUTE, first_devices, remembered_power_off_s
from food.pacemaker.facts.fence_times import FenceTimes, planned_times
from food.pacemaker.facts.limits import FENCE_S_MAX
from food.pacemaker.facts.model import Facts


def remember(facts: Facts, request: Request) -> Iterator[Change]:
    """Yield the change after which every node, also a new one, stores the latest value of --fence-s."""
    fence_s = remembered_power_off_s(facts) if request.fence_s is None else request.fence_s
    if request.fence_s is None and not fence_s:
        _check_nothing_is_stored(facts)
    value = f"{fence_s:g}" if fence_s else ""
    commands = [
        facts.commands.node_attribute(node, FENCE_S_ATTRIBUTE, value)
        for node in facts.nodes
        if node in facts.cib.permanent and facts.cib.permanent[node].get(FENCE_S_ATTRIBUTE, "") != value
    ]
    if commands:
        text = f"Remember --fence-s {value}" if value else "Forget --fence-s"
        yield Change(text, join_commands(*commands))


def _check_nothing_is_stored(facts: Facts) -> None:
    """Raise Refused for an unusable value, such as 30s. A plan without it could make the fencing delay too short."""
    for node in facts.nodes:
        stored = facts.cib.permanent.get(node, {}).get(FENCE_S_ATTRIBUTE, "")
        if stored not in ("", "0"):
            raise Refused(
                f"nothing was changed: the node attribute {FENCE_S_ATTRIBUTE} of {node} is {stored!r}, but must be a "
                f"number of seconds up to {FENCE_S_MAX}, without a unit. Replace it with `foodctl setup --fence-s "
                "SECONDS`, or give 0 to forget it"
            )


def fence_times(facts: Facts, request: Request) -> FenceTimes | None:
    """Return the times to plan with, or None if they are unknown. `facts` must show the result of `remember`."""
    return planned_times(facts, first_devices(facts), is_newly_given=request.fence_s is not None)


def notes(facts: Facts, request: Request) -> Iterator[str]:
    """Yield where the fence device's times come from, unless only this command gives them."""
    if request.fence_s is None and (given_s := remembered_power_off_s(facts)):
        yield f"The earlier --fence-s {given_s:g} still applies. To change it, give another value, or 0 to forget it."
    if (times := request.fence_times) and (measured := drill_times.device_times_s(facts)):
        took = ", ".join(f"{node} in {off_s:.1f} s" for node, (off_s, _) in measured.items())
        yield f"In a drill, the fence device turned off {took}. The settings allow for {times.power_off_s:g} s."

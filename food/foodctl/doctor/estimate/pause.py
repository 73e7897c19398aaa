"""Estimate how long the loss of each node would stop writes, and name the settings that would shorten that.

This module takes the inputs of pause_model.py from the cluster's facts.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext, suppress
from typing import Any, NamedTuple

from food import PREVIOUS_RELEASE
from food.conditions.catalog import Code
from food.conditions.entry import Trait
from food.foodctl.doctor.estimate.pause_model import (
    TERM_MEANINGS,
    TRANSITION_DELAY,
    UPDATES_PENDING_S,
    Fencing,
    Settings,
    pause_terms,
    takeover_terms,
    verdict_s,
)
from food.pacemaker.cib import Cib, Resource, is_false, seconds
from food.pacemaker.facts import (
    drill_times,
    fence_agents,
    fence_delays,
    fence_devices,
    fence_gate,
    fence_timeouts,
    locations,
)
from food.pacemaker.facts.model import Facts, FoodResource, Sbd, Totem
from food.pacemaker.rule_attributes import tested_attributes

KDUMP_TIMEOUT_S = 60.0  # the default of fence_kdump's `timeout`
PING_ATTRIBUTE = "pingd"  # the default of ocf:pacemaker:ping's `name`


class NoEstimate(Exception):
    """The time for which a node's loss would stop writes is unknown or unlimited. The message says why."""


class Estimate(NamedTuple):
    """An estimate of how long writes to one food resource would stop if one node lost power now."""

    resource: str
    node: str
    primary: bool
    terms: dict[str, float]
    plus_fence_device: bool = False  # the time that a fence device takes is not known, and comes on top
    unknown: str = ""  # why there is no estimate
    without_takeover: Estimate | None = None  # if a takeover would end the pause: the failover through Pacemaker
    no_takeover: str = ""  # why none would, although takeover_ms is set

    @property
    def seconds(self) -> float | None:
        return None if self.unknown else round(sum(self.terms.values(), 0.0), 1)

    def as_json(self) -> dict[str, Any]:
        terms = [{"name": name, "seconds": value} for name, value in self.terms.items()]
        without = self.without_takeover.as_json() if self.without_takeover else None
        return self._asdict() | {"seconds": self.seconds, "terms": terms, "without_takeover": without}

    def lines(self) -> list[str]:
        loss = f"{self.resource}: losing {self.node}{' (the primary)' if self.primary else ''}"
        if self.without_takeover:
            first = f"{loss} would stop writes for about {self.seconds:.1f} s, until the takeover."
            fallback = self.without_takeover._describe("Without a takeover, that loss")
            return [first, self._terms_line(), *(f"  {line}" for line in fallback)]
        reason = [f"  No takeover would shorten that now: {self.no_takeover}."] if self.no_takeover else []
        return [*self._describe(loss), *reason]

    def _describe(self, loss: str) -> list[str]:
        if self.unknown:
            return [f"{loss}: no estimate, because {self.unknown}."]
        if not self.terms:
            return [f"{loss} would not stop writes."]
        device = ", plus your fence device's run time" if self.plus_fence_device else ""
        return [f"{loss} would stop writes for about {self.seconds:.0f} s{device}.", self._terms_line()]

    def _terms_line(self) -> str:
        return "  " + " + ".join(f"{name} {value:g}" for name, value in self.terms.items())


class Advice(NamedTuple):
    """A recommended change of a cluster setting that would shorten the time for which a node's loss stops writes."""

    setting: str
    saves_seconds: float
    text: str
    command: str  # empty if there is none

    def line(self) -> str:
        end = f": {self.command}" if self.command else "."
        return f"{self.setting} would save about {self.saves_seconds:g} s. {self.text}{end}"


class Pause(NamedTuple):
    estimates: list[Estimate]
    advice: list[Advice]

    def as_json(self) -> dict[str, Any]:
        return {
            "estimates": [estimate.as_json() for estimate in self.estimates],
            "advice": [advice._asdict() for advice in self.advice],
        }

    def lines(self) -> list[str]:
        estimates = [line for estimate in self.estimates for line in estimate.lines()]
        return [*estimates, *self._legend(), *(advice.line() for advice in self.advice)]

    def _legend(self) -> list[str]:
        """Return the lines that explain the terms which the estimates use."""
        fallbacks = [estimate.without_takeover for estimate in self.estimates if estimate.without_takeover]
        used = {name for estimate in (*self.estimates, *fallbacks) for name in estimate.terms}
        lines = [f"  {name}: {meaning}" for name, meaning in TERM_MEANINGS.items() if name in used]
        return ["The terms are in seconds:", *lines] if lines else []


def estimate_pause(facts: Facts) -> Pause:
    """Estimate how long the loss of each node would stop writes to each food resource, and suggest faster settings."""
    estimates = [_estimate(facts, food, node) for food in facts.foods for node in facts.nodes]
    waits_for_pacemaker = any((estimate.without_takeover or estimate).terms for estimate in estimates)
    return Pause(estimates, list(_advice(facts)) if waits_for_pacemaker else [])


def _estimate(facts: Facts, food: FoodResource, node: str) -> Estimate:
    estimate = Estimate(food.resource.id, node, node == food.primary, {})
    try:
        _check_failover(facts, food, node)
    except NoEstimate as error:
        return estimate._replace(unknown=str(error))
    if node != food.primary and not (node in food.members and locations.is_pair(facts, food)):
        return estimate
    try:
        waits, has_device = _fencing(facts, food, node)
        estimate = estimate._replace(terms=pause_terms(_settings(facts), waits), plus_fence_device=has_device)
    except NoEstimate as error:
        estimate = estimate._replace(unknown=str(error))
    return _with_takeover(food, estimate) if food.takeover_ms else estimate


def _with_takeover(food: FoodResource, failover: Estimate) -> Estimate:
    """Return the estimate for a resource with takeover_ms, given the one for a failover through Pacemaker."""
    blocker = food.failover_blockers.get(failover.node)
    if blocker and not blocker.code.has(Trait.ALLOWS_TAKEOVER):
        return failover._replace(terms={}, plus_fence_device=False, unknown=blocker.text)
    blocker = food.takeover_blocker
    # To continue without its backup node, the primary needs no candidate.
    if blocker and (failover.primary or blocker.code is not Code.TAKEOVER_NO_CANDIDATE):
        return failover._replace(no_takeover=blocker.text)
    silence_s = verdict_s(food.takeover_ms)
    if PREVIOUS_RELEASE in food.versions.values():  # compat: 0.11 neither probes nor is probed
        factor = fence_gate.BACKUP_FACTOR if failover.primary and len(food.members) == 2 else 1
        silence_s = factor * food.takeover_ms / 1000
    terms = takeover_terms(silence_s)
    if failover.seconds is not None and failover.seconds <= sum(terms.values()):
        return failover._replace(no_takeover=f"{fence_gate.PARAMETER}={food.takeover_ms} is too long")
    return Estimate(failover.resource, failover.node, failover.primary, terms, without_takeover=failover)


def longest_pause_s(facts: Facts, food: FoodResource, fence_device_s: float) -> float:
    """Return the longest time for which the loss of a member can stop writes, whichever node is the primary by then.

    Each random wait counts with its maximum, and a fence device other than sbd with `fence_device_s`. A drill's
    measurement counts if it is longer. Without one, raise NoEstimate if the time is unknown for any member.
    """
    pauses_s = [measured_s := drill_times.longest_pause_s(facts)]
    for node in food.members or facts.nodes:
        with suppress(NoEstimate) if measured_s else nullcontext():
            _check_failover(facts, food, node)
            waits, has_device = _fencing(facts, food, node, longest=True)
            terms = pause_terms(_settings(facts), waits, longest=True)
            pauses_s.append(sum(terms.values()) + (fence_device_s if has_device else 0))
    return round(max(pauses_s), 2)


def _check_failover(facts: Facts, food: FoodResource, node: str) -> None:
    """Raise NoEstimate unless food serves with all its members, and would recover from the loss of the node."""
    if not food.primary or food.outage_reason:
        raise NoEstimate("no primary is acknowledging writes now")
    if food.silent:
        raise NoEstimate(f"the member {food.silent[0]} does not answer")
    if list(food.members) == [node]:
        raise NoEstimate("the node is the only member, so writes would wait until it returns")
    if len(facts.nodes) == 2 and (name := _lone_quorum_obstacle(facts)):
        raise NoEstimate(f"the other node may not be able to continue alone (see the doctor's finding {name})")
    if facts.forecast is None:
        raise NoEstimate("Pacemaker's scheduler could not be queried to simulate the loss of the node")
    for outage in facts.forecast.outages[food.resource.id]:
        if tuple(outage.event) in ((), ("--node-fail", node)) and not _waits_for_attribute(facts, food, node):
            raise NoEstimate(outage.text)


def _waits_for_attribute(facts: Facts, food: FoodResource, node: str) -> bool:
    """Return whether, after the loss of a node, a promote may depend on an attribute that another resource moves.

    The scheduler cannot foresee that promote, so food declines the takeover. A ping attribute does not move.
    """
    outages = facts.forecast.outages[food.resource.id] if facts.forecast else ()
    if all(tuple(outage.event) != ("--node-fail", node) for outage in outages):
        return False
    cib = facts.cib
    tested = {name for constraint in cib.constraints for name in tested_attributes(constraint)}
    pinged = {one.parameters.get("name", PING_ATTRIBUTE) for one in cib.resources if one.agent == "ping"}
    return any(len({cib.transient.get(one, {}).get(name) for one in facts.nodes}) > 1 for name in tested - pinged)


def _has_takeover(facts: Facts, food: FoodResource, node: str, *, longest: bool) -> bool:
    """Return whether the peer of a lost node would claim. With `longest`, a passing obstacle does not count."""
    if _waits_for_attribute(facts, food, node):
        return False
    blocker = food.takeover_blocker
    lacks_candidate = blocker is not None and blocker.code is Code.TAKEOVER_NO_CANDIDATE
    return longest or node != food.primary or not lacks_candidate


def _lone_quorum_obstacle(facts: Facts) -> str:
    """Return the name of the finding that says why one node of two may have no quorum alone, or ""."""
    if facts.has_quorum_device:
        return "" if facts.device_votes else "quorum-device-silent"
    if fence_devices.has_diskless_sbd(facts.cib):
        return "watchdog-only"
    return "" if facts.has_two_node_quorum else "no-two-node"


def _settings(facts: Facts) -> Settings:
    totem = Totem.of(facts.corosync)
    if totem is None:
        raise NoEstimate("the token and consensus timeouts could not be read from Corosync")
    return Settings(
        totem.token_ms / 1000,
        totem.consensus_ms / 1000,
        facts.quorum_device_timeout_s,
        seconds(facts.cib.option("transition-delay")),
        fence_gate.heuristic_window_s(facts),
    )


# --- Fencing ---


def _fencing(facts: Facts, food: FoodResource, node: str, *, longest: bool = False) -> tuple[Fencing, bool]:
    """Return the delays that fencing the node would involve, and whether a fence device's own run time comes on top.

    That run time, such as a power switch's, is unknown. With `longest`, the delays are the longest that the node can
    get in any role. Raise NoEstimate if they cannot be determined.
    """
    if is_false(facts.cib.option("stonith-enabled")):
        if locations.is_pair(facts, food):
            raise NoEstimate("fencing is off, so writes would wait until the lost node returns")
        return Fencing(), False
    levels = fence_devices.usable_by_level(facts, node)
    is_ordered = fence_devices.has_levels(facts, node)
    if not is_ordered and len({_waits(facts, method, node, longest) for method in levels.values()}) > 1:
        raise NoEstimate("the node's fence devices differ in how long they take, and no fencing levels set their order")
    now_s = facts.forecast.fencing_delays_s.get(node, 0) if facts.forecast else 0
    priority_s = max(now_s, fence_delays.possible_priority_delay_s(facts)) if longest else now_s
    priority_s = priority_s if fence_devices.serves_priority_delay(facts, node) else 0
    has_takeover = _has_takeover(facts, food, node, longest=longest)
    gate_s = fence_gate.wait_s(facts, node, priority_s, has_takeover=has_takeover)
    tried = [Fencing(priority_fencing_delay=priority_s, fence_gate=gate_s)]
    for method in levels.values():
        tried.append(_waits(facts, method, node, longest))
        if not fence_devices.requires_kernel_crash(method):
            has_device = any(device.agent not in fence_agents.SBD for device in method)
            break
    else:
        if not fence_devices.is_fenced_by_watchdog(facts, node):
            raise NoEstimate("no usable fence device can fence the node")
        tried.append(Fencing(watchdog_timeout=_watchdog_timeout_s(facts.cib, facts.sbd)))
        has_device = False
    return Fencing(*map(sum, zip(*tried, strict=True))), has_device


def _waits(facts: Facts, method: list[Resource], node: str, longest: bool) -> Fencing:
    """Return the delays of one fencing level against the node: device delays, sbd's msgwait and kdump's timeout.

    The devices in `method` run in turn. fence_kdump fails for a node without power, which ends the level. A random
    delay counts with its median, or with its maximum if `longest` is set.
    """
    kdump_s = msgwait_s = delay_s = 0.0
    for device in method:
        least_s, most_s = fence_delays.delay_range_s([device], node)
        delay_s += most_s if longest else (least_s + most_s) / 2
        if device.agent == fence_agents.KDUMP:
            kdump_s = _kdump_timeout_s(facts.cib, device)
            break
        if device.agent in fence_agents.SBD:
            if device.id not in facts.sbd.msgwait_s:
                raise NoEstimate(
                    f"`sbd dump` cannot read the msgwait timeout from the disks of the fence device {device.id}"
                )
            msgwait_s += facts.sbd.msgwait_s[device.id]
    return Fencing(kdump=kdump_s, device_delay=delay_s, sbd_msgwait=msgwait_s)


def _kdump_timeout_s(cib: Cib, device: Resource) -> float:
    """Return how long fence_kdump waits. If it fails within 70% of Pacemaker's timeout, it runs again 1 s later."""
    limit_s = fence_timeouts.limit_s(cib, device, [device])
    once_s = seconds(device.parameters.get("timeout")) or KDUMP_TIMEOUT_S
    return min(2 * once_s + 1 if once_s < 0.7 * limit_s else once_s, limit_s)


def _watchdog_timeout_s(cib: Cib, sbd: Sbd) -> float:
    """Return stonith-watchdog-timeout. For a negative value, Pacemaker takes twice SBD_WATCHDOG_TIMEOUT."""
    timeout_s = seconds(cib.option("stonith-watchdog-timeout"))
    if timeout_s < 0 and not sbd.watchdog_s:
        name = cib.options.name_in_effect("stonith-watchdog-timeout")
        raise NoEstimate(
            f"{name} is negative, so the fencing time depends on SBD_WATCHDOG_TIMEOUT,"
            " which was not found in this node's sbd configuration"
        )
    return timeout_s if timeout_s > 0 else 2 * sbd.watchdog_s


# --- Advice ---


def _advice(facts: Facts) -> Iterator[Advice]:
    """Yield the recommended change to Pacemaker's `transition-delay`, with the seconds that it would save.

    Shorter Corosync timeouts are never suggested, because a brief network outage would then get a node fenced. Nor is a
    shorter fencing delay: its margin keeps two nodes from turning each other off.
    """
    now = _settings(facts)
    changed = now._replace(transition_delay_s=UPDATES_PENDING_S)
    before_s, after_s = (sum(pause_terms(settings, Fencing()).values()) for settings in (now, changed))
    saved_s = round(before_s - after_s, 1)
    if now.transition_delay_s < UPDATES_PENDING_S:  # a longer one was set for the sake of other resources
        text = f"It also delays every other recovery in the cluster by {TRANSITION_DELAY}"
        # pcs 0.11 refuses a value in milliseconds.
        command = f"crm_attribute --name transition-delay --update {TRANSITION_DELAY}"
        yield Advice("transition-delay", saved_s, text, command)

"""Findings from measurements: the drills' results, and the pauses after real losses of a node."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from contextlib import suppress

from food.client.defaults import FAILOVER_S_MAX
from food.foodctl.doctor.estimate.failover_time import MARGIN_S, failover_s_in_effect, is_in_args
from food.pacemaker.checks import false_fencing
from food.pacemaker.checks.finding import DANGER, WARNING, Finding
from food.pacemaker.facts import drill_times
from food.pacemaker.facts.drill_result import JOURNAL_FILE, POWER_BUTTON_REMEDY, Verdict, stored_result, unread_drill
from food.pacemaker.facts.model import Facts, FoodResource

LOST = ("fenced", "no answer")  # what the promotion history says of a former primary whose node was lost


def examine(facts: Facts) -> Iterator[Finding]:
    for node in facts.nodes:
        yield from _examine_result(facts, node)
        if unread_drill(facts.cib, node) is not None:
            text = f"a drill has begun on {node}, and only that node knows whether its fence device has worked"
            yield Finding(WARNING, "drill-unread", text, f"When it is back, run on {node}", "foodctl drill --result")
    if text := drill_times.why_race_is_unsafe(facts):
        yield Finding(WARNING, "short-fencing-delay", text, "Raise the fencing delay", "foodctl setup")


def _examine_result(facts: Facts, node: str) -> Iterator[Finding]:
    """Yield the findings about a node's last drill. A failure outlasts a change of the device, which proves nothing."""
    result = stored_result(facts.cib, node)
    if result is None:
        return
    can_repeat = drill_times.can_drill(facts, node)
    if can_repeat:
        remedy, command = f"Repair the fence device, and pass a drill on {node}", "foodctl drill"
    else:
        remedy = f"{node} cannot have another drill. Test its fencing in another way, and then run there"
        command = "foodctl drill --clear"
    if result.lied:
        yield _lied(facts, node, remedy, command)
    if result.has_failed:
        if result.verdict is Verdict.SHUTDOWN and can_repeat:
            remedy = f"{POWER_BUTTON_REMEDY}. Then pass a drill on {node}"
        yield Finding(DANGER, "drill-failed", f"in the last drill of {node}, {result.verdict.text}", remedy, command)
    if result.verdict is Verdict.PASSED and can_repeat and not drill_times.current_result(facts, node):
        text = f"the fence devices of {node} or Corosync's timeouts have changed since its drill"
        yield Finding(WARNING, "drill-outdated", text, f"Repeat the drill on {node}", "foodctl drill")


def examine_host(facts: Facts) -> Iterator[Finding]:
    """Yield a finding if this node's journal records a lie that the other nodes have not been told of."""
    if unread_drill(facts.cib, facts.local) is not None:
        with suppress(OSError, ValueError, KeyError, TypeError), open(JOURNAL_FILE, "rb") as journal:
            if json.loads(journal.readline())["verdict"] == Verdict.LIED:
                yield _lied(facts, facts.local, "Repair the device, and tell the other nodes", "foodctl drill --result")


def _lied(facts: Facts, node: str, remedy: str, command: str) -> Finding:
    harm = false_fencing.harm(facts)[1] if len(facts.nodes) == 2 else "so resources can run twice"
    text = f"in a drill, the fence device reported {node} as off while it was still running, {harm}"
    return Finding(DANGER, "fence-device-lied", text, remedy, command)


def examine_losses(facts: Facts, food: FoodResource) -> Iterator[Finding]:
    """Yield a finding if the latest loss of some node has stopped writes for longer than failover_s.

    A drill replaces the earlier losses of its node, and its own pause is judged with the present fencing delays.
    """
    latest = {one.former: one for one in food.promotions if one.why in LOST and one.former in facts.nodes}
    drills = {node: stored_result(facts.cib, node) for node in latest}
    real = [one for node, one in latest.items() if not (drill := drills[node]) or one.at_ms > drill.promoted_ms]
    failover_s, worst = failover_s_in_effect(food), max(real, key=lambda one: one.unserved_ms, default=None)
    if worst is None or not 0 < failover_s < min(worst.unserved_ms / 1000, FAILOVER_S_MAX):
        return
    pause_s = math.ceil(worst.unserved_ms / 1000)
    needed_s = min(pause_s + MARGIN_S, FAILOVER_S_MAX)
    text = (
        f"failover_s of {food.resource.id} is {failover_s}, but the last loss of {worst.former} stopped writes for "
        f"{pause_s} s"
    )
    remedy = "Raise it"
    if drill_times.can_drill(facts, worst.former):
        remedy = f"If you have removed the cause, measure with `foodctl drill` on {worst.former}. Otherwise raise it"
    command = "" if is_in_args(food) else facts.commands.parameters(food.resource, failover_s=str(needed_s))
    yield Finding(WARNING, "slow-failover", text, f"{remedy} to {needed_s}", command)

"""`foodctl drill --result`: judge this node's last drill, store the result in the CIB, and print it."""

from __future__ import annotations

import argparse
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple
from xml.etree import ElementTree

from food.client.errors import FoodError, Unavailable
from food.foodctl.doctor.estimate.failover_time import failover_s_in_effect
from food.foodctl.drill.journal import has_rebooted, read_journal
from food.foodctl.drill.processes import is_frozen
from food.foodctl.drill.verdict import Fencing, Journal, judge, local_verdict
from food.foodctl.endpoints import node_target
from food.foodctl.facts import gather
from food.foodctl.interface import OperatorClient, print_result
from food.foodctl.messages import warn
from food.foodctl.setup import refusals
from food.pacemaker import cli, instances
from food.pacemaker.facts import drill_times, queries
from food.pacemaker.facts.drill_result import (
    POWER_BUTTON_REMEDY,
    Result,
    Verdict,
    parse_result,
    stored_result,
    unread_drill,
)
from food.pacemaker.facts.locations import has_witnesses
from food.pacemaker.facts.model import Facts, food_resources
from food.pacemaker.fencing_history import HISTORY_COMMAND, FencingHistory, completed_at
from food.shared.cluster.drill_attributes import RECORD_ATTRIBUTE, RESULT_ATTRIBUTE, STARTED_ATTRIBUTE

FAILED = 1
RESULT_S = 60.0  # for a node that has just booted to rejoin the cluster
RETRY_EVERY_S = 0.5
HISTORY_SYNC_S = 15.0  # a node that has just joined learns the fencing history after about 5 s
MANUAL_DELEGATE = "a human"  # Pacemaker's name for `stonith_admin --confirm`
REMEDIES = {
    Verdict.NOT_FENCED: "Repair the fence device, check that it points at {node}, and repeat the drill.",
    Verdict.SHUTDOWN: f"{POWER_BUTTON_REMEDY}. Then repeat the drill.",
    Verdict.UNVERIFIED: "To test the fence device alone, run `pcs stonith fence {node}`, and see that {node} goes off.",
    Verdict.NO_RECORD: "Run `foodctl drill --result` there again in a minute. If nothing changes, repeat the drill.",
    Verdict.INTERRUPTED: "Nothing was measured. Repeat the drill.",
}


class Reported(NamedTuple):
    """The outcome of `foodctl drill --result`."""

    exit_code: int
    resources: Sequence[str] = ()  # the food resources whose settings may depend on a drill that has passed


def print_drill_result(options: argparse.Namespace, lock: int) -> Reported:
    journal = read_journal()
    try:
        if journal and not has_rebooted(lock, journal.setting) and is_frozen():
            raise Unavailable("this node is still frozen, so cut its power at once, and boot it again")
        facts = _wait_and_store(journal, lock, options.timeout or RESULT_S)
    except Unavailable as error:
        verdict = journal and local_verdict(journal, has_rebooted=has_rebooted(lock, journal.setting))
        node = journal.setting.node if journal else None
        lines = [f"{node}: the drill failed: {verdict.text}."] if verdict else []
        remedy = " Once the cluster runs here, repeat this command." if cli.is_installed("cibadmin") else ""
        lines.append(f"The result cannot be completed: {error}.{remedy}")
        print_result(options, lines, result_fields(node, None) | {"verdict": verdict, "error": str(error)})
        return Reported(FAILED)
    _reword_visible_record(facts)
    node = facts.local
    result = stored_result(facts.cib, node)
    counts = drill_times.current_result(facts, node) is not None
    gaps = list(_uncovered(facts)) if result and counts else []
    lines = [*_describe(facts, node), *_times(result), *(f"Not covered: {gap}." for gap in gaps)]
    has_passed = result is not None and result.verdict is Verdict.PASSED and counts
    is_good = has_passed and not gaps
    if result and journal and journal.setting.started > result.started and result.has_failed:
        lines.append("A later drill has shown nothing about the fence device, so this result stands.")
    if gaps:
        lines.append("To raise the settings, run: foodctl setup")
    elif is_good:
        lines.append("The cluster's settings cover these times.")
    others = [other for other in facts.nodes if other != node]
    lines += [line for other in others for line in _describe(facts, other)]
    fields = _node_fields(facts, node) | {"covered": is_good, "others": [_node_fields(facts, one) for one in others]}
    print_result(options, lines, fields)
    return Reported(0 if is_good else FAILED, [food.resource.id for food in facts.foods if has_passed])


def do_clear(options: argparse.Namespace) -> int:
    facts = queries.read_cluster_or_explain()
    refusals.check_quorum(facts)
    node = facts.local
    for name in (STARTED_ATTRIBUTE, RECORD_ATTRIBUTE, RESULT_ATTRIBUTE):
        set_attribute(node, name, None)
    text = f"{node} has no drill result now. `foodctl check` may need half a minute to show that."
    print_result(options, text, result_fields(node, None))
    return 0


# --- Storing the result ---


def _wait_and_store(journal: Journal | None, lock: int, wait_s: float) -> Facts:
    """Wait until this node is back in the cluster, store the result, and return the facts. Raises Unavailable."""
    began = time.monotonic()
    joined_at: float | None = None
    has_warned = False
    while True:
        try:
            facts = queries.read_cluster()
            if not (instances.has_dc(facts.cib) and instances.is_online(facts.cib, facts.local)):
                raise Unavailable("this node has not joined the cluster yet")
            joined_at = joined_at or time.monotonic()
            is_late = time.monotonic() > min(joined_at + HISTORY_SYNC_S, began + wait_s)
            store_result(facts, journal, lock, needs_record=not is_late)
            return _read_facts(journal)
        except (FoodError, ElementTree.ParseError) as error:
            if time.monotonic() - began > wait_s or not cli.is_installed("cibadmin"):
                raise Unavailable(str(error)) from None
            if not has_warned:
                has_warned = True
                warn(f"waiting for up to {wait_s:g} s: {error}")
        time.sleep(RETRY_EVERY_S)


def store_result(facts: Facts, journal: Journal | None, lock: int, *, needs_record: bool = False) -> None:
    """Judge the journal and store its result, unless that is done already. Raises FoodError.

    With `needs_record`, raise Unavailable instead of storing that the cluster has no record of the drill.
    """
    node = facts.local
    previous, unread = stored_result(facts.cib, node), unread_drill(facts.cib, node)
    if unread is not None:
        started = unread
    elif previous and journal and _may_lack_record(previous, journal):
        started = journal.setting.started  # the record may have arrived since
    else:
        return
    if journal and journal.setting.started == started:
        result = _judge(facts, journal, has_rebooted(lock, journal.setting))
    else:
        result = Result(Verdict.INTERRUPTED, started)
    if result.verdict is Verdict.NO_RECORD and needs_record:
        raise Unavailable(result.verdict.text)
    if (result := result.following(previous)) != previous:
        _write_result(facts, result)
    if unread is not None:
        set_attribute(node, STARTED_ATTRIBUTE, None)


def _write_result(facts: Facts, result: Result) -> None:
    node = facts.local
    if _may_have_older_member(facts):  # compat: 0.11
        set_attribute(node, RESULT_ATTRIBUTE, result.format())
        return
    set_attribute(node, RECORD_ATTRIBUTE, result.format())  # first, because the words may replace the only record
    set_attribute(node, RESULT_ATTRIBUTE, result.describe())


def _reword_visible_record(facts: Facts) -> None:  # compat: 0.11
    """Replace this node's record by words, if it is still where crm_mon shows it and no member needs it there."""
    result = parse_result(facts.cib.permanent.get(facts.local, {}).get(RESULT_ATTRIBUTE, ""))
    if result and not _may_have_older_member(facts):
        with suppress(Unavailable):  # the record stays valid, and the operator has asked to read it
            _write_result(facts, result)


def _may_have_older_member(facts: Facts) -> bool:  # compat: 0.11
    try:
        for resource in food_resources(facts.cib):
            with OperatorClient._for_target(node_target(resource.id), gather.DAEMONS_S) as client:
                if not any(daemon.audits for daemon in client.status().nodes.values()):
                    return True
    except FoodError:
        return True
    return not food_resources(facts.cib)


def _may_lack_record(stored: Result, journal: Journal) -> bool:
    """Return whether the journal's drill may have been judged before the cluster's record of it had arrived."""
    if stored.has_failed:  # such a verdict has not replaced the failure
        return journal.setting.started > stored.started
    return stored.verdict is Verdict.NO_RECORD and journal.setting.started == stored.started


def set_attribute(node: str, name: str, value: str | None) -> None:
    """Set a permanent node attribute, or delete it if `value` is None."""
    change = "--delete" if value is None else f"--update={value}"
    cli.run("crm_attribute", f"--node={node}", "--lifetime=forever", f"--name={name}", change)


def _judge(facts: Facts, journal: Journal, is_rebooted: bool) -> Result:
    setting = journal.setting
    if not is_rebooted or not food_resources(facts.cib, setting.resource):
        return judge(journal, (), (), {}, has_rebooted=is_rebooted)
    try:
        with OperatorClient._for_target(node_target(setting.resource), gather.DAEMONS_S) as client:
            promotions = client.history(stale=True)
            daemons = [*client.status(everybody=True).nodes.values()]
    except FoodError:
        if journal.verdict is not Verdict.LIED:  # the other nodes must learn of a lie even if food is down
            raise
        promotions, daemons = [], []
    confirmed_at_ms = {one.node: one.confirmed_at_ms for one in daemons if one.node and one.confirmed_at_ms}
    history = cli.run(*HISTORY_COMMAND)
    return judge(journal, promotions, parse_fencings(history, setting.node), confirmed_at_ms, has_rebooted=True)


def parse_fencings(history: str, node: str) -> list[Fencing]:
    """Return the successful fencings of the node in the XML output of `stonith_admin --history`."""
    fencings = []
    for event in FencingHistory(ElementTree.fromstring(history)).events_of(node):
        if event.get("status") == "success":
            with suppress(ValueError):
                completed = completed_at(event)
                # Pacemaker 2.1.5 drops the fraction. Rounding up never accuses an honest device.
                rounded_up = completed.timestamp() + (0 if completed.microsecond else 1)
                fencings.append(Fencing(rounded_up, event.get("delegate") == MANUAL_DELEGATE))
    return fencings


def _read_facts(journal: Journal | None) -> Facts:
    facts = gather.add_surroundings(queries.read_cluster())
    foods = food_resources(facts.cib, journal.setting.resource if journal else None)
    return replace(facts, foods=[gather.ask_daemons(food, gather.DAEMONS_S) for food in foods])


# --- Printing it ---


def result_fields(node: str | None, result: Result | None) -> dict[str, Any]:
    """Return the JSON fields that every output of the command has."""
    times = {name: getattr(result, name, None) for name in ("started", "off_s", "reported_s")}
    times["pause_s"] = result.write_pause_s if result else None
    times["promoted_s"] = result.pause_s if result else None
    passed = result is not None and result.verdict is Verdict.PASSED
    return {"node": node, "passed": passed, "verdict": result.verdict if result else None, **times}


def _node_fields(facts: Facts, node: str) -> dict[str, Any]:
    result = stored_result(facts.cib, node)
    is_outdated = result is not None and drill_times.current_result(facts, node) is None
    return result_fields(node, result) | {"outdated": is_outdated}


def _describe(facts: Facts, node: str) -> Iterator[str]:
    result = stored_result(facts.cib, node)
    if unread_drill(facts.cib, node) is not None:
        yield f"{node}: a drill has begun. Run `foodctl drill --result` there."
        return
    if result is None:
        can_drill = drill_times.can_drill(facts, node)
        yield f"{node}: no drill yet. Run `foodctl drill` there." if can_drill else f"{node}: it cannot have a drill."
        return
    yield f"{node}: {result.describe()}."
    if result.lied:
        harm = "resources can run twice" if has_witnesses(facts) else "a failover can lose writes"
        yield f"  Until a drill passes, {harm}. Repair the fence device, and repeat the drill."
    elif result.verdict is Verdict.PASSED and drill_times.current_result(facts, node) is None:
        yield "  It no longer counts, because the fence devices or Corosync's timeouts have changed. Repeat the drill."
    elif result.verdict in REMEDIES:
        yield f"  {REMEDIES[result.verdict].format(node=node)}"


def _times(result: Result | None) -> Iterator[str]:
    if result is None:
        return
    has_takeover = result.takeover_s is not None
    for text, seconds in (
        ("A takeover resumed writes after", result.takeover_s),
        ("The node went off after", result.off_s),
        ("The fencing was reported after", result.reported_s),
        ("Without a takeover, writes would have paused for" if has_takeover else "Writes paused for", result.pause_s),
    ):
        if seconds is not None:
            yield f"  {text} {seconds:.1f} s."


def _uncovered(facts: Facts) -> Iterator[str]:
    """Yield a text for each setting that is too short for the times that the drills have measured."""
    pause_s = drill_times.longest_pause_s(facts)
    for food in facts.foods:
        if (failover_s := failover_s_in_effect(food)) < pause_s:
            value = f"is {failover_s}" if failover_s else "is not set"
            yield f"failover_s of {food.resource.id} {value}, but a failover can take {math.ceil(pause_s)} s"
    if text := drill_times.why_race_is_unsafe(facts):
        yield text

"""The command `foodctl drill`: check the cluster, ask, move the primary here, and start the worker."""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple
from xml.etree import ElementTree

from food.client.client import Client
from food.client.errors import FoodError, OutcomeUnknown, Refused, Unavailable
from food.client.status import NodeStatus
from food.client.target import Target
from food.conditions import timeline
from food.conditions.entry import Trait
from food.foodctl.cluster.ban_check import restart_on, side_effects
from food.foodctl.cluster.observer import Observer, wait_until
from food.foodctl.cluster.view import ClusterView
from food.foodctl.doctor.checks.run import run_checks
from food.foodctl.doctor.estimate.pause import estimate_pause
from food.foodctl.drill import procedure
from food.foodctl.drill.journal import locked, read_journal
from food.foodctl.drill.limits import fencing_limits
from food.foodctl.drill.procedure import Limits
from food.foodctl.drill.processes import has_armed_watchdog
from food.foodctl.drill.report import FAILED, do_clear, print_drill_result, result_fields, set_attribute, store_result
from food.foodctl.drill.verdict import Setting
from food.foodctl.drill.worker import STATUS_S, LocalMachine, log_critical, run_detached
from food.foodctl.facts import gather
from food.foodctl.health.evaluation import probe
from food.foodctl.health.status_text import describe_failover_blockers
from food.foodctl.interface import (
    OUTCOME_UNKNOWN,
    SWITCHOVER_S,
    confirm,
    is_interactive,
    make_client,
    print_result,
    report_error,
)
from food.foodctl.messages import warn
from food.foodctl.notices import announce
from food.foodctl.pacemaker.temporary_constraints import Purpose, delete_leftovers
from food.foodctl.promoted_role import choose_target, move, read_clone
from food.foodctl.setup.command import offer_plan
from food.pacemaker import cli, instances
from food.pacemaker.checks.finding import DANGER
from food.pacemaker.cib import Resource, is_false
from food.pacemaker.facts import drill_times, fence_devices, fence_gate, queries
from food.pacemaker.facts.drill_result import POWER_BUTTON_REMEDY, Result, Verdict
from food.pacemaker.facts.model import Facts
from food.pacemaker.facts.scheduler import Scheduler
from food.pacemaker.instances import Instance
from food.shared.cluster.drill_attributes import STARTED_ATTRIBUTE

READY_S = 30.0  # for the cluster to settle, before and after the switchover
LAST_CHECK_S = 15.0  # a peer forgets an earlier drill at its next poll of Pacemaker
NOTICE_S = LAST_CHECK_S + 30.0  # the freeze follows its notice within this time
SERVE_S = 60.0  # for food to serve again after the processes have continued
LOCK_S = 15.0  # food holds the lock for a moment when it stores a result at its start
# The doctor's dangers that leave the fencing of a frozen node, and the failover, intact. A drill may help to fix them.
TOLERATED = frozenset(
    {
        "certificate",
        "competing-delays",
        "drill-failed",
        "fence-device-lied",
        "fenced-leases",
        "method-cycle",
        "missing-as-off",
        "no-fencing-delay",
        "shared-is-root",
    }
)


class Cluster(NamedTuple):
    """A cluster that is ready for a drill of this node."""

    facts: Facts
    primary: NodeStatus
    view: ClusterView

    @property
    def peers(self) -> dict[str, str]:
        """The client endpoint of each other member, by node."""
        members = (member for member in self.primary.stores if member.voting and member.node != self.facts.local)
        return {member.node: member.endpoint or "" for member in members}


def do_drill(options: argparse.Namespace) -> int:
    if os.geteuid() != 0:
        raise Refused("only root can run a drill or read its result: run `sudo foodctl drill` on a node")
    with locked(LOCK_S) as lock:
        if options.clear:
            return do_clear(options)
        if not options.result:
            return _drill(options, lock)
        reported = print_drill_result(options, lock)
    # The question may wait for hours, so it must not hold the lock. A script gets neither a plan nor a question.
    if options.output == "text" and is_interactive():
        for resource in reported.resources:
            offer_plan(resource)
    return reported.exit_code


def _drill(options: argparse.Namespace, lock: int) -> int:
    facts, resource = read_clone(options, Purpose.SWITCHOVER)
    node, timeout_s = facts.local, options.timeout
    options.id, options.timeout = resource.id, None
    with make_client(options) as client:
        cluster = _inspect(client, resource)
        limits = fencing_limits(cluster.facts, timeout_s)
        for line in _describe(cluster, resource, limits.overdue_s):
            warn(line)
        confirm(options, f"Turn {node} off?")
        if not options.yes:  # the question may have waited for hours
            cluster = _inspect(client, resource)
        store_result(cluster.facts, read_journal(), lock)  # the new journal must not replace the only record of a lie
        started = int(time.time())
        try:
            if (source := cluster.primary.node or "") != node:
                warn(f"moving the primary from {source} to {node}")
                delete_leftovers(cluster.facts.cib, resource)
                move(client, cluster.facts, resource, timeline.Purpose.DRILL, source, node, SWITCHOVER_S)
            with suppress(Unavailable):  # it only limits the damage to other programs' files
                cli.run("sync")
            set_attribute(node, STARTED_ATTRIBUTE, str(started))
            cluster = _inspect(client, resource)
            setting = _setting(cluster, started)
            announce(client, timeline.Purpose.FREEZE, node, NOTICE_S)
        except (FoodError, KeyboardInterrupt) as error:
            return _give_up(options, node, str(error) or "interrupted")
    code = run_detached(lambda: _work(options, cluster, setting, limits, lock))
    if code is None:
        raise OutcomeUnknown(f"the drill was killed. If {node} is frozen and is not fenced: {_way_out(cluster)}")
    return code


def _give_up(options: argparse.Namespace, node: str, why: str) -> int:
    with suppress(FoodError), make_client(options) as client:  # or a real loss of this node would pass for the drill
        announce(client, timeline.Purpose.FREEZE, node, 0)
    with suppress(Unavailable):
        set_attribute(node, STARTED_ATTRIBUTE, None)
    return report_error(options, f"{why}. Nothing was frozen, but the primary may have moved", OUTCOME_UNKNOWN)


# --- Before the freeze ---


def _inspect(client: Client, resource: Resource) -> Cluster:
    """Wait briefly for the cluster to settle. Raise Refused unless it would fence this node, and fail over."""
    facts = gather.gather_facts(resource.id)
    node, food = facts.local, facts.foods[0]
    if is_false(facts.cib.option("stonith-enabled")):
        raise Refused("fencing is disabled, so nobody would turn this node off: see foodctl doctor")
    if why := drill_times.why_not_turned_off(facts, node):
        raise Refused(f"a drill tests only fencing that turns the node off, but {why}: use `pcs stonith fence {node}`")
    if dangers := [one for one in run_checks(facts) if one.level == DANGER and one.name not in TOLERATED]:
        raise Refused(f"a failover might not work, so fix this first: {dangers[0].line()}")
    if node not in food.members or len(food.members) < 2:
        members = ", ".join(food.members) or "unknown"
        raise Refused(f"a drill needs a failover from {node} to another member, but the members are {members}")
    if not fence_devices.usable(facts, node) and not fence_devices.is_fenced_by_watchdog(facts, node):
        raise Refused(f"no other node can fence {node}: see foodctl doctor")
    observer = Observer(client, facts, resource)
    view = observer.wait(observer.why_not_ready, READY_S, asks_dc=True, hint="")
    primary = view.status.primary
    assert primary
    # A restart can do without a usable witness, but a drill cannot.
    if blockers := describe_failover_blockers(primary, ignored=Trait.ENDS_BY_DRILL):
        raise Refused(f"a failover would not work, so fix this first: {blockers[0]}")
    if primary.node != node:
        try:
            choose_target(view.facts_with_food, resource, primary, node)
        except Refused as error:
            raise Refused(f"a drill must first make {node} the primary: {error}") from None
    return Cluster(facts, primary, view)


def _has_watchdog(facts: Facts) -> bool:
    return fence_devices.has_sbd(facts.cib) or has_armed_watchdog()


def _describe(cluster: Cluster, resource: Resource, limit_s: float) -> Iterator[str]:
    """Yield what the drill will do, and what the operator must do if it cannot finish."""
    facts, node = cluster.facts, cluster.facts.local
    has_device = bool(fence_devices.usable(facts, node))
    method = "fence device" if has_device else "watchdog"
    yield f"{node} WILL BE TURNED OFF by its {method}, without a shutdown. Every program on it will crash."
    if has_device:
        yield "If the device points at the wrong machine, that one goes off instead. Check its address and plug first."
    if cluster.primary.node != node:
        yield f"The primary first moves from {cluster.primary.node} to {node}, with the resources that follow it."
    until = "a peer takes over" if cluster.primary.takeover_ready else f"{node} has been fenced"
    yield f"The drill freezes Corosync, Pacemaker and food here. Writes pause until {until}."
    others = [
        other.id
        for other in facts.cib.resources
        if other.id != resource.id
        and other.standard != "stonith"
        and instances.instance(facts.cib, other, node) is not Instance.STOPPED
    ]
    others += sorted(
        {bundle.get("id", "") + " (if it runs here)" for bundle in facts.cib.root.iterfind("configuration//bundle")}
    )
    yield f"Other resources on {node}: {', '.join(others) or 'none'}."
    stop = restart_on(resource, node)
    yield from side_effects(cluster.view, stop, stop(Scheduler(cluster.view.facts_with_food))).describe()
    if _has_watchdog(facts) and not drill_times.fences_itself(facts, node):
        yield "A watchdog is armed and may reset the node first, so the drill will leave the fence device unverified."
    yield f"After the reboot, start the cluster on {node}, and run there: foodctl drill --result"
    yield f"If {node} is still on after {limit_s:g} s and nothing else was printed: {_way_out(cluster)}"


def _way_out(cluster: Cluster) -> str:
    node = cluster.facts.local
    command = cluster.facts.commands.confirm_fencing(node)
    return f"cut {node}'s power yourself. Only then, if writes still wait, run on {min(cluster.peers)}: {command}"


def _setting(cluster: Cluster, started: int) -> Setting:
    facts, node = cluster.facts, cluster.facts.local
    estimate = next(one for one in estimate_pause(facts).estimates if one.node == node)
    return Setting(
        node,
        facts.foods[0].resource.id,
        cluster.primary.epoch or 0,
        started,
        drill_times.config_digest(facts, node),
        has_one_peer=len(facts.nodes) == 2,
        detection_s=drill_times.detection_s(facts),
        delay_s=drill_times.shortest_delay_s(facts, node),
        kdump_s=(estimate.without_takeover or estimate).terms.get("kdump", 0.0),
        fences_itself=drill_times.fences_itself(facts, node),
        has_watchdog=_has_watchdog(facts),
    )


# --- In the worker ---


def _work(options: argparse.Namespace, cluster: Cluster, setting: Setting, limits: Limits, lock: int) -> int:
    """Run the drill, and return the exit code if the machine is still on at its end."""
    node = setting.node
    try:
        # Its first query fetches the encryption keys from this node's daemon, which is about to be frozen.
        client = Client._for_target(Target([*cluster.peers.values()], setting.resource), STATUS_S)
        machine = LocalMachine(setting, client, cluster.peers, lock, _way_out(cluster))
        warn(f"freezing {node}. From now on, neither Ctrl-C nor the loss of this terminal stops the drill")
        wait_until(machine.why_not_ready, LAST_CHECK_S)
    except (FoodError, OSError, ValueError) as error:
        return _give_up(options, node, str(error))
    outcome = procedure.run(machine, limits)
    if outcome.verdict is Verdict.LIED:
        advice = (
            f"TURN {node} OFF AT ONCE, by cutting its power: the cluster has continued without it, so other resources "
            "may now run twice. Do not let the frozen processes continue"
        )
    elif outcome.is_frozen:
        advice = f"{node} stays frozen, because its fencing may still be pending. Now {_way_out(cluster)}"
    else:
        advice = _after_resume(options, cluster.facts, lock)
    lines = [f"{node}: the drill failed: {outcome.verdict.text}.", f"{advice}."]
    if outcome.verdict is Verdict.SHUTDOWN:
        lines.append(f"{POWER_BUTTON_REMEDY}.")
    if outcome.is_frozen:
        lines.append(f"After the reboot, start the cluster on {node}, and run there: foodctl drill --result")
    log_critical(" ".join(lines))
    fields = result_fields(node, Result(outcome.verdict, setting.started))
    with suppress(OutcomeUnknown):
        print_result(options, lines, fields | {"frozen": outcome.is_frozen, "text": " ".join(lines)})
    return FAILED


def _why_not_back(options: argparse.Namespace, node: str) -> str:
    """Return what is still missing after the node's processes have continued, or ""."""
    health = probe(lambda: make_client(options), everybody=True)
    primary = health.status.primary if health.status else None
    if not health.serves or primary is None:
        return "food does not serve yet"
    # An interim primary has served all along, so that shows nothing about this node.
    has_rejoined = any(member.node == node and member.voting and member.in_sync for member in primary.stores)
    if primary.node != node and not has_rejoined:
        return f"food serves, but {node} has not rejoined yet"
    return f"{primary.node} is still the interim primary" if primary.interim else ""


def _after_resume(options: argparse.Namespace, facts: Facts, lock: int) -> str:
    """Wait for food to serve again with this node, store the result, and return what to tell the operator."""
    node = facts.local
    # A peer that has passed the fence gate does not readmit this node until the gate's bound is over (O9).
    wait_s = SERVE_S + fence_gate.longest_wait_s(facts, node)
    state = "food serves again"
    try:
        wait_until(lambda: _why_not_back(options, node), wait_s)
    except Refused as error:
        state = f"this command {error}: see foodctl status"
    with suppress(FoodError, ElementTree.ParseError):  # `foodctl drill --result` can do it later
        store_result(queries.read_cluster(), read_journal(), lock)
    return (
        f"Pacemaker has given up, so the processes here were continued, and {state}. No failover from this node can "
        "work until you repair its fence device. `stonith_admin --history '*'` shows the failed attempts. Then repeat "
        "the drill"
    )

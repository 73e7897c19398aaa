"""Findings about the resource's definition, and about states in which Pacemaker does not manage it."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from food.conditions.catalog import Code
from food.foodctl.doctor.checks import failover
from food.foodctl.facts import causes
from food.pacemaker.checks import false_fencing
from food.pacemaker.checks.finding import DANGER, WARNING, Finding
from food.pacemaker.cib import Resource, is_true, seconds
from food.pacemaker.commands import pcs
from food.pacemaker.facts import fence_devices
from food.pacemaker.facts.locations import hosts, is_pair
from food.pacemaker.facts.model import Facts, FoodResource
from food.pacemaker.parameters import is_external

THRESHOLD_MIN = 5  # one failure can add two to the fail count
# The cluster options that decide whether a failover is safe and possible.
DECISIVE_OPTIONS = (
    "stonith-enabled",
    "stonith-action",
    "stonith-watchdog-timeout",
    "priority-fencing-delay",
    "no-quorum-policy",
    "maintenance-mode",
)


def examine_cluster(facts: Facts) -> Iterator[Finding]:
    if is_true(facts.cib.option("maintenance-mode")):
        text = "the cluster is in maintenance mode, so Pacemaker neither promotes nor fences"
        yield _maintenance(text, facts.commands.option("maintenance-mode", "false"))
    for name in DECISIVE_OPTIONS:
        for owner, value in facts.cib.options.overrides_by_rule(name).items():
            text = f"the set {owner} has {name}={value} while its rule applies, and the doctor does not evaluate rules"
            remedy = "Check that the rule applies only when you intend it to"
            yield Finding(WARNING, "option-by-rule", text, remedy, "cibadmin --query --scope crm_config")
    if not facts.foods:
        command = facts.commands.create_food()
        yield Finding(
            DANGER, "no-resource", "the cluster has no resource of ocf:food:food", "Create the resource", command
        )


def examine(facts: Facts, food: FoodResource) -> Iterator[Finding]:
    resource = food.resource
    if not resource.promotable:
        text = f"{resource.top} is not a promotable clone, so no node becomes the primary"
        if any(other.top == resource.top and other.id != resource.id for other in facts.cib.resources):
            # Cloning the group would start its other members, such as an address or a file system, on every node.
            remedy, command = f"Take {resource.id} out of its group, and make it a promotable clone of its own", ""
        else:
            wrap = pcs("resource", "promotable", resource.top) if facts.has_pcs else ""  # no other tool can
            remedy = "Make the resource a promotable clone"
            command = facts.commands.meta(resource.clone, "promotable", "true") if resource.clone else wrap
        yield Finding(DANGER, "not-promotable", text, remedy, command)
    yield from _options(facts, resource)
    yield from _monitors(facts, resource)
    yield from _nodes(facts, food)
    if food.hidden_failures is None:
        text = "attrd_updater or cibadmin failed or timed out, so hidden fail counts were not checked"
        show = shlex.join(["attrd_updater", "--query", "--all", "--name", f"{resource.id}-state"])
        yield Finding(WARNING, "no-forecast", text, "To see why the node attribute query fails", show)
    for node, name in food.hidden_failures or ():
        text = (
            f"attrd has the fail count {name} for {node} that crm_mon does not show, and that can stop "
            f"{resource.id} there"
        )
        delete = shlex.join(["attrd_updater", "--node", node, "--name", name, "--delete"])
        yield Finding(
            DANGER, "hidden-failure", f"{text} when another node leaves or joins", "Delete the fail count", delete
        )
    if is_external(resource.parameters) and is_pair(facts, food):
        yield _external(facts, resource)


def _maintenance(text: str, command: str) -> Finding:
    return Finding(DANGER, "maintenance", text, "When the maintenance is done, return control to Pacemaker", command)


def _options(facts: Facts, resource: Resource) -> Iterator[Finding]:
    unset = facts.commands.unset_meta
    for name, default in resource.unmanaged_by():
        text = f"Pacemaker does not manage {resource.id} ({name}={resource.option(name)}), so there is no failover"
        yield _maintenance(text, unset(resource, name, default))
    if resource.is_disabled:
        text = f"{resource.id} has target-role={resource.option('target-role')}, so no node becomes the primary"
        yield Finding(DANGER, "disabled", text, "Enable it", unset(resource, "target-role", "Promoted"))
    if (threshold := resource.migration_threshold) < THRESHOLD_MIN:
        text = (
            f"with migration-threshold={threshold}, one or two failures keep {resource.id} off a node until a cleanup"
        )
        yield Finding(
            WARNING,
            "migration-threshold",
            text,
            "Remove the migration threshold",
            unset(resource, "migration-threshold", "INFINITY"),
        )


def _monitors(facts: Facts, resource: Resource) -> Iterator[Finding]:
    """Yield a finding for each role that has no enabled monitor."""
    taken = {seconds(op.get("interval")) for op in resource.operations}  # each monitor needs a unique interval
    for role, promoted in (("Promoted", True), ("Unpromoted", False)):
        if resource.monitor_s(promoted):
            continue
        if disabled := resource.monitors(promoted):  # it keeps the operator's interval, timeout and on-fail
            remedy, command = "Enable it", facts.commands.update_operation(disabled[0].get("id", ""), "enabled", "true")
        else:
            interval = min({*range(10, 11 + len(taken))} - taken)
            taken.add(interval)
            remedy, command = "Add one", facts.commands.add_monitor(resource.id, role, interval)
        text = f"{resource.id} has no enabled monitor for the role {role}, so Pacemaker can miss a failure"
        yield Finding(DANGER, "no-monitor", text, remedy, command)


def _nodes(facts: Facts, food: FoodResource) -> Iterator[Finding]:
    """Yield findings for the resource's nodes that are in maintenance or standby, or on which it has failed."""
    resource = food.resource
    level = failover.level(facts, resource)
    for node in hosts(facts, resource):
        attributes = facts.cib.attributes(node)
        if is_true(attributes.get("maintenance")):
            text = f"{node} is in maintenance mode, so Pacemaker neither promotes nor demotes {resource.id} there"
            yield _maintenance(text, facts.commands.end_mode(node, "maintenance"))
        if is_true(attributes.get("standby")):
            text = f"{node} is in standby, so {resource.id} has one copy less and cannot fail over to it"
            remedy = "When the maintenance is done, end the standby"
            if food.members and not food.primary:
                text = f"{node} is in standby, and no node is primary: nothing can be written"
                remedy = "End the standby"
            yield Finding(level, "standby", text, remedy, facts.commands.end_mode(node, "standby"))
        if failure := causes.failure(facts, resource, node):
            text = f"{resource.id} has failed on {node}, and Pacemaker does not start it there again"
            remedy = "Fix the cause, which `crm_mon -1f` shows, and then"
            if failure.code is Code.NOT_INSTALLED:
                text = f"Pacemaker found {resource.id} not installed on {node}, and does not try again"
                remedy = "Install what `crm_mon -1f` shows as missing, unless you have already, and then"
            yield Finding(level, "failed", text, remedy, facts.commands.cleanup(resource.id, node))


def _external(facts: Facts, resource: Resource) -> Finding:
    """Return the doctor's finding for a two-member resource whose daemons systemd starts (external=true).

    Such a daemon keeps running after Pacemaker stops on its node, and fencing then no longer covers it.
    """
    if fence_devices.has_sbd(facts.cib):
        level, consequence = false_fencing.harm(facts)
        harm = f"sbd stops with the cluster while food keeps running, and then fencing resets nothing, {consequence}"
    else:
        level = WARNING
        harm = "Pacemaker does not fence a node whose cluster is stopped, so writes wait if that node dies"
    return Finding(
        level,
        "external",
        f"{resource.id} is started by systemd (external=true), which is risky with two members: {harm}",
        "Let Pacemaker start it instead, which needs a stop of food on both nodes: see "
        "handbook/guides/install.md#start-food-outside-pacemaker",
    )

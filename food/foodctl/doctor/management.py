"""Findings about food's resource, and about states in which Pacemaker does not look after it."""

from __future__ import annotations

from collections.abc import Iterator

from food.foodctl.doctor import fencing
from food.foodctl.doctor.cib import INFINITY, PROMOTED, Resource, is_false, is_true, score, seconds
from food.foodctl.doctor.facts import Facts, Food
from food.foodctl.doctor.finding import DANGER, WARNING, Finding, in_turn, pcs
from food.foodctl.doctor.locations import hosts, is_pair

THRESHOLD_MIN = 5  # one failure can add two to the fail count


def examine_cluster(facts: Facts) -> Iterator[Finding]:
    if is_true(facts.cib.option("maintenance-mode")):
        text = "the cluster is in maintenance mode, so Pacemaker neither promotes nor fences"
        yield Finding(
            DANGER, "maintenance", text, "When the work is done", facts.cib.command_to_set("maintenance-mode", "false")
        )
    if not facts.foods:
        command = pcs("resource", "create", "food", "ocf:food:food", "promotable")
        yield Finding(DANGER, "no-resource", "the cluster has no resource of ocf:food:food", "Create it", command)


def examine(facts: Facts, food: Food) -> Iterator[Finding]:
    resource = food.resource
    if not resource.promotable:
        make = ("meta", resource.clone, "promotable=true") if resource.clone else ("promotable", resource.top)
        text = f"{resource.top} is not a promotable clone, so no node becomes the primary"
        yield Finding(DANGER, "not-promotable", text, "Make it one", pcs("resource", *make))
    yield from _options(resource)
    yield from _monitors(resource)
    yield from _nodes(facts, resource)
    if is_true(resource.parameters.get("external")) and is_pair(facts, food):
        yield _external(resource, fencing.has_sbd(facts.cib))


def _unset(resource: Resource, name: str, default: str) -> str:
    """A value from rsc_defaults may be meant for other resources, so it is overridden and not removed."""
    owner = resource.meta[name][1]
    return (
        pcs("resource", "meta", owner, f"{name}=")
        if owner
        else pcs("resource", "meta", resource.top, f"{name}={default}")
    )


def _options(resource: Resource) -> Iterator[Finding]:
    for name, default, is_set in (("is-managed", "true", is_false), ("maintenance", "false", is_true)):
        if is_set(resource.option(name)):
            text = f"Pacemaker does not manage {resource.id} ({name}={resource.option(name)}), so there is no failover"
            yield Finding(DANGER, "maintenance", text, "When the work is done", _unset(resource, name, default))
    if (role := resource.option("target-role")).lower() in ("stopped", "unpromoted", "slave"):
        text = f"{resource.id} has target-role={role}, so no node becomes the primary"
        yield Finding(DANGER, "disabled", text, "Enable it", _unset(resource, "target-role", "Promoted"))
    if 0 < (threshold := score(resource.option("migration-threshold"))) < THRESHOLD_MIN:
        text = (
            f"with migration-threshold={threshold}, one or two failures keep {resource.id} off a node until a cleanup"
        )
        yield Finding(
            WARNING, "migration-threshold", text, "Lift it", _unset(resource, "migration-threshold", "INFINITY")
        )


def _monitors(resource: Resource) -> Iterator[Finding]:
    monitors = [one for one in resource.operations if one.get("name") == "monitor" and seconds(one.get("interval"))]
    taken = {seconds(one.get("interval")) for one in monitors}  # Pacemaker tells monitors apart by their intervals
    for role in ("Promoted", "Unpromoted"):
        found = [one for one in monitors if (one.get("role") in PROMOTED) == (role == "Promoted")]
        if any(not is_false(one.get("enabled")) for one in found):
            continue
        interval = min({*range(10, 11 + len(taken))} - taken)
        taken.add(interval)
        commands = [pcs("resource", "op", "delete", one.get("id", "")) for one in found]
        commands.append(
            pcs("resource", "op", "add", resource.id, "monitor", f"interval={interval}s", "timeout=20s", f"role={role}")
        )
        text = f"{resource.id} has no enabled monitor for the role {role}, so Pacemaker can miss a failure"
        yield Finding(DANGER, "no-monitor", text, "Add one", in_turn(*commands))


def _nodes(facts: Facts, resource: Resource) -> Iterator[Finding]:
    nodes, limit = hosts(facts, resource), score(resource.option("migration-threshold")) or INFINITY
    for node in nodes:
        permanent, transient = facts.cib.permanent.get(node, {}), facts.cib.transient.get(node, {})
        if is_true(permanent.get("maintenance")):
            text = f"{node} is in maintenance mode, so Pacemaker neither promotes nor demotes {resource.id} there"
            yield Finding(DANGER, "maintenance", text, "When the work is done", pcs("node", "unmaintenance", node))
        # Without this node, the others must still be a majority after one more failure.
        level = DANGER if len(nodes) - 2 <= len(nodes) // 2 else WARNING
        if is_true(permanent.get("standby")):
            text = f"{node} is in standby, so {resource.id} has one copy less and cannot fail over to it"
            yield Finding(level, "standby", text, "When the work is done", pcs("node", "unstandby", node))
        counts = (value for name, value in transient.items() if name.startswith(f"fail-count-{resource.id}#"))
        if sum(map(score, counts)) >= limit:
            text = f"{resource.id} has failed on {node}, and Pacemaker does not start it there again"
            command = pcs("resource", "cleanup", resource.id, f"node={node}")
            yield Finding(level, "failed", text, "Fix the cause, which `crm_mon -1f` shows, and then", command)


def _external(resource: Resource, sbd: bool) -> Finding:
    unit = f"food@{resource.id}"
    if sbd:
        harm = f"sbd stops with the cluster while food keeps running, and then fencing resets nothing, {fencing.LOSS}"
    else:
        harm = "Pacemaker does not fence a node whose cluster is stopped, so writes wait if that node dies"
    return Finding(
        DANGER if sbd else WARNING,
        "external",
        f"{resource.id} has external=true and two members: {harm}",
        f"Run `{pcs('resource', 'disable', resource.top, '--wait')}`, then `systemctl disable --now {unit}` on "
        f"both nodes. Give the resource the options from /etc/default/{unit}, if any, and then",
        in_turn(pcs("resource", "update", resource.id, "external="), pcs("resource", "enable", resource.top)),
    )

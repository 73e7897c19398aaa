"""The texts of `foodctl setup`: the plan, and what is left for a person afterwards."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence

from food.foodctl.setup.plan import Plan
from food.pacemaker.checks.finding import DANGER, Finding
from food.pacemaker.facts import drill_times
from food.pacemaker.facts.model import Facts, food_resources
from food.pacemaker.parameters import parameters_of
from food.shared.files.backup_status import SYSTEMD_RUNS, has_own_schedule


def plan_lines(plan: Plan, *, with_commands: bool) -> list[str]:
    """Return the plan's steps, and what the operator should know before agreeing to them."""
    name, nodes = plan.facts.foods[0].resource.id, ", ".join(plan.facts.nodes)
    lines = [f"Plan for {name} on {nodes}:" if plan.changes else f"{name} on {nodes} needs no change."]
    for number, change in enumerate(plan.changes, 1):
        restart = f" [restarts food on {plan.describe_nodes(change.restarts)}]" if change.restarts else ""
        marks = f" [whole cluster]{restart}" if change.whole_cluster else restart
        lines.append(f"{number:3}. {change.text}.{marks}")
        if with_commands:
            lines.append(f"     {change.command}")
    if plan.changes and not with_commands:
        lines.append("With --dry-run, `foodctl setup` shows the command for each step.")
    if text := disruption(plan):
        lines.append(f"The plan {text}.")
    return [*lines, *plan.notes, *restart_advice(plan)]


def disruption(plan: Plan) -> str:
    """Return what the plan does to running resources, as the rest of a sentence that begins "The plan", or ""."""
    parts = []
    if plan.restarts:
        at_once = " at once" if len(plan.restarts) > 1 else ""
        parts.append(f"restarts food on {plan.describe_nodes(plan.restarts)}{at_once}")
    if others := [f"{name} on {', '.join(nodes)}" for name, nodes in plan.other_stops.items()]:
        parts.append(f"stops, restarts or moves {'; '.join(others)}")
    if plan.stops is None:
        parts.append("may restart any resource, because crm_simulate failed to simulate it")
    return ", and ".join(parts)


def restart_advice(plan: Plan) -> Iterator[str]:
    """Yield how to do without the plan's restart, if only Pacemaker's operation history causes it."""
    restarting = [change for change in plan.changes if change.restarts]
    if restarting and all(change.avoid_restart for change in restarting):
        yield (
            "After a cleanup or a refresh, Pacemaker may restart food instead of reloading it. To keep food serving, "
            f"first run: {restarting[0].avoid_restart}"
        )


def endangered(plan: Plan, findings: Sequence[Finding]) -> str:
    """Return why the command exits with 1, although it has done its work."""
    names = ", ".join(dict.fromkeys(finding.name for finding in findings if finding.level == DANGER))
    done = "The plan is applied" if plan.changes else "No change was needed"
    return f"{done}. The exit code is 1 only because of the DANGER above ({names})."


def remaining_steps(facts: Facts, *, has_authentication: bool = False) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each step that this command can neither take nor verify."""
    resource = facts.foods[0].resource
    name, others = resource.id, [node for node in facts.nodes if node != facts.local]
    if others:
        text = f"On {', '.join(others)}, check the settings that cannot be seen from here, such as a firewall's"
        yield "other-nodes", f"{text}: foodctl doctor"
    parameters = parameters_of(resource)
    if "etcd_port" in parameters and parameters.get("etcd_cert") == "auto":
        if not has_authentication:
            foodctl = "foodctl" if len(food_resources(facts.cib)) == 1 else f"foodctl --id {name}"
            command = f"{foodctl} user add NAME --readwrite PREFIX --credentials DIR"
            yield "applications", f"Give each application a user and its credentials: {command}"
            yield "authentication", f"Then shut out all clients without a user: {foodctl} auth enable"
    elif "etcd_port" in parameters and parameters.get("etcd_local", "group") == "group":
        yield "etcd-group", "On every node, let the users of etcd's clients in: usermod --append --groups food USER"
    if others and (text := _fencing_test(facts)):
        yield "fencing-test", text
    if not os.path.isdir(SYSTEMD_RUNS) and not has_own_schedule(name):
        page = "handbook/guides/backup.md#schedule-backups"
        yield "backups", f"Without systemd, this node makes no backups: schedule them ({page})"


def _fencing_test(facts: Facts) -> str:
    """Return how to test the fencing of the nodes that have not passed a drill, or "" if there is none to drill."""
    passed = drill_times.device_times_s(facts)
    nodes = [node for node in facts.nodes if node not in passed and drill_times.can_drill(facts, node)]
    if not nodes or len(facts.foods[0].members) < 2:
        return ""
    return (
        f"Test and measure the fencing of {', '.join(nodes)}, one node at a time. "
        "This turns off the node on which you run it: foodctl drill"
    )

"""Findings for failovers that Pacemaker's scheduler would not perform.

The simulation decides what the scheduler would do. The settings that this module knows only select the remedy.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from food.foodctl.facts import causes
from food.pacemaker.checks.finding import DANGER, WARNING, Finding
from food.pacemaker.cib import Resource, is_true, score
from food.pacemaker.commands import crm_resource
from food.pacemaker.facts.locations import hosts
from food.pacemaker.facts.model import Facts, FoodResource

# Other findings that already explain a failed simulation, and have their own remedies.
EXPLAINING = frozenset(
    {"ban", "colocation", "disabled", "failed", "left-by-move", "maintenance", "no-fence-device", "not-promotable"}
    | {"preference", "standby"}
)
# The clone's options that limit its instances, with the minimum that food needs.
LIMITS = {"promoted-max": 1, "promoted-node-max": 1, "master-max": 1, "master-node-max": 1, "clone-node-max": 1}


def level(facts: Facts, resource: Resource) -> str:
    """Return the severity for a problem that keeps the resource off one node, such as a standby or a ban.

    It is WARNING if the simulation of Pacemaker's scheduler shows that every failover still works, and otherwise
    DANGER.
    """
    return WARNING if facts.forecast and not facts.forecast.outages[resource.id] else DANGER


def examine(facts: Facts, food: FoodResource, others: Sequence[Finding]) -> Iterator[Finding]:
    if len(food.members) == 1 and len(food.versions) > 1:  # the forecast assumes that a single member is intended
        name, learner = food.resource.id, min(food.versions.keys() - {food.primary or food.members[0]})
        text = f"{food.members[0]} is the only member of {name}, so there is no failover to {learner}"
        add = shlex.join(["foodctl", "--id", name, "member", "add", learner])
        if food.primary:
            yield Finding(DANGER, "one-member", text, "Add that node as a voting member", add)
        else:
            yield Finding(DANGER, "one-member", text, "Add that node as a voting member once there is a primary")
    elif len(food.members) == 1 and food.primary:
        others_in_corosync = (node for node in facts.nodes if node != food.primary)
        for cause in causes.of_running_nodes(facts, food, others_in_corosync):
            text = f"{food.primary} is the only member of {food.resource.id}, so there is no failover: {cause}"
            add = shlex.join(["foodctl", "--id", food.resource.id, "member", "add", "NODE"])
            yield Finding(DANGER, "one-member", text, "Once the node answers, add it as a voting member", add)
    if facts.locations is None:
        text = "crm_resource failed or timed out, so the location constraints were not checked"
        show = crm_resource(food.resource.top, "--constraints")
        yield Finding(WARNING, "no-forecast", text, "To see why crm_resource fails", show)
    if facts.forecast is None:
        text = "crm_simulate failed or timed out, so the failover was not checked"
        yield Finding(WARNING, "no-forecast", text, "To see why crm_simulate fails", "crm_simulate --live-check --run")
        return
    for text, event in facts.forecast.outages[food.resource.id][:1]:
        remedies = list(_remedies(facts, food))
        if not remedies and not any(finding.level == DANGER and finding.name in EXPLAINING for finding in others):
            show = shlex.join(["crm_simulate", "--live-check", "--run", "--show-scores", *event])
            remedies = [("Look for the cause in the scheduler's plan", show)]
        yield from (Finding(DANGER, "no-failover", text, *remedy) for remedy in remedies)


def _remedies(facts: Facts, food: FoodResource) -> Iterator[tuple[str, str]]:
    resource, cib, commands = food.resource, facts.cib, facts.commands
    for op in resource.operations:
        if op.get("name") == "monitor" and op.get("on-fail") in ("block", "ignore", "stop"):
            restart = commands.update_operation(op.get("id", ""), "on-fail", "restart")
            yield f"Replace on-fail={op['on-fail']} of the monitor {op.get('id')}", restart
    for name, least in (LIMITS | {"clone-max": len(food.members)}).items():
        if resource.option(name) and score(resource.option(name)) < max(least, 1):
            # Without clone-max, food would also start on the nodes that the operator has left out.
            enough = str(least or len(hosts(facts, resource)))
            raised = commands.meta(resource.meta[name][1] or resource.top, name, enough)
            yield f"Raise {name} from {resource.option(name)} to {enough}", raised
    if is_true(cib.option("stop-all-resources")):
        yield (
            "Unset stop-all-resources, which starts the cluster's other resources too",
            commands.option("stop-all-resources", ""),
        )
    if cib.option("node-health-strategy") not in ("", "none") and not is_true(resource.option("allow-unhealthy-nodes")):
        for node in facts.nodes:
            for name, value in cib.attributes(node).items():
                if name.startswith("#health") and (value.lower() in ("red", "yellow") or score(value) < 0):
                    allow = commands.meta(resource.top, "allow-unhealthy-nodes", "true")
                    yield f"Fix the cause of {name}={value} on {node}, or let {resource.id} run there anyway", allow

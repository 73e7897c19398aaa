"""The reasons for which `foodctl setup` leaves a cluster as it is."""

from __future__ import annotations

from collections.abc import Sequence

from food import PREVIOUS_RELEASE
from food.client.errors import Refused, Unavailable
from food.conditions.catalog import Code
from food.foodctl.doctor.checks.run import run_checks
from food.foodctl.facts import causes
from food.foodctl.setup.plan import Plan
from food.pacemaker import instances
from food.pacemaker.checks.finding import DANGER, Finding
from food.pacemaker.facts import locations
from food.pacemaker.facts.model import Facts, FoodResource
from food.pacemaker.parameters import parameters_of, resolve
from food.shared.parameters import AUTO


class Unsafe(Refused):
    """The doctor would find these dangers even after the plan's changes."""

    def __init__(self, findings: Sequence[Finding]) -> None:
        names = ", ".join(dict.fromkeys(finding.name for finding in findings))
        super().__init__(f"nothing was changed: fix the doctor's findings ({names}), and run this command again")
        self.findings = findings


def check_quorum(facts: Facts) -> None:
    """Raise Unavailable without a DC or without quorum: this node's CIB may then not be the one that prevails."""
    if cause := causes.no_quorum(facts) if instances.has_dc(facts.cib) else Code.PACEMAKER_STARTING():
        raise Unavailable(f"nothing was changed: {cause}. Then run this command again")


def check_releases(planned: FoodResource, running: FoodResource | None) -> None:  # compat: 0.11
    """Raise Refused if a node runs a release that would not start with the planned parameters."""
    if not running or parameters_of(planned.resource).get("etcd_cert") != AUTO:
        return
    if outdated := [node for node, version in running.versions.items() if version == PREVIOUS_RELEASE]:
        raise Refused(
            f"nothing was changed: {min(outdated)} runs food {PREVIOUS_RELEASE}, which does not start with "
            f"etcd_cert={AUTO}. Finish the upgrade first (handbook/guides/upgrade.md)"
        )


def check_plan(plan: Plan, *, creates: bool) -> None:
    """Raise Refused unless the plan leads to a safe cluster, on which food can start."""
    facts, food = plan.facts, plan.facts.foods[0]
    resolved = resolve(food.resource.id, food.resource.parameters)
    if errors := [*resolved.fatal, *resolved.replaced]:  # each node may run with another substitute
        raise Refused(f"nothing was changed: food rejects a setting, so correct that first: {errors[0]}")
    hosts = locations.hosts(facts, food.resource)
    if creates and hosts != facts.nodes:
        raise Refused(
            f"nothing was changed: symmetric-cluster=false or a constraint would keep {food.resource.id} off some "
            "nodes. Create the clone and its constraints yourself (handbook/guides/configure.md), and then run "
            "this command"
        )
    # A cleanup alone would repeat a start that failed because of a parameter, such as a port that is in use.
    failures = [failure for node in hosts if (failure := causes.failure(facts, food.resource, node))]
    if failures and (command := next((change.command for change in plan.changes if change.restarts), "")):
        raise Refused(
            f"nothing was changed: {causes.joined(failures)}. If the old parameters are the cause, first change "
            f"them yourself, which restarts food on {plan.describe_nodes(plan.restarts)}: {command}"
        )
    if dangers := [finding for finding in run_checks(facts, include_host=True) if finding.level == DANGER]:
        raise Unsafe(dangers)
    if (creates or plan.restarts) and (absent := causes.against_start(facts, food.resource, food.members or hosts)):
        start = "the first start" if creates else "a restart"
        raise Refused(f"nothing was changed: {start} of {food.resource.id} needs every node: {causes.joined(absent)}")

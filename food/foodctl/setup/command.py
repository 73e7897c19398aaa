"""The command `foodctl setup`: plan, ask, commit, wait, and report."""

from __future__ import annotations

import argparse
import os
import sys
from contextlib import suppress
from typing import Any

from food.client.errors import FoodError, Refused, Unavailable
from food.client.text import escape_line
from food.foodctl.cluster.baseline import Baseline
from food.foodctl.doctor.checks.run import run_checks
from food.foodctl.doctor.checks.suggestions import suggestions
from food.foodctl.doctor.command import ENDANGERED
from food.foodctl.doctor.estimate.failover_time import failover_s_in_effect
from food.foodctl.facts import gather
from food.foodctl.interface import (
    OUTCOME_UNKNOWN,
    REFUSED,
    SETUP_S,
    UNAVAILABLE,
    confirm,
    print_result,
    report_error,
)
from food.foodctl.messages import warn
from food.foodctl.setup import defaults, mail, refusals, report
from food.foodctl.setup.draft import Draft, scratch_directory
from food.foodctl.setup.plan import Plan
from food.foodctl.setup.readiness import Ineffective, Readiness
from food.foodctl.setup.request import Request, choose_name, parse_parameters, read_declarations
from food.pacemaker.checks.finding import DANGER
from food.pacemaker.facts import queries
from food.pacemaker.facts.fence_gate import PARAMETER as TAKEOVER
from food.pacemaker.facts.model import Facts, food_resources

PLANS_MAX = 5  # a new one is made if the cluster changes first. food itself changes the CIB once per node


def do_setup(options: argparse.Namespace) -> int:
    if os.geteuid() != 0:
        raise Refused("only root can configure the cluster: run `sudo foodctl setup` on a node")
    with scratch_directory() as directory:
        try:
            plan, baseline = _plan_and_commit(options, directory)
        except refusals.Unsafe as error:
            for finding in error.findings if options.output == "text" else ():
                warn(finding.line())
            findings = [finding._asdict() for finding in error.findings]
            return report_error(options, str(error), REFUSED, changed=False, findings=findings)
        changed = bool(plan.changes) and not options.dry_run
        fields = _json_fields(plan, changed)
        if options.dry_run:
            print_result(options, "Nothing was changed, because of --dry-run.", fields)
            return 0
        try:
            try:
                return _wait_and_report(options, plan, baseline, fields)
            except Ineffective as error:
                plan, baseline = _withdraw_takeover(options, plan, error, directory)
            fields = _json_fields(plan, changed)
            return _wait_and_report(options, plan, baseline, fields)
        except (FoodError, OSError, ValueError) as error:  # from now on, no other exit code may claim "unchanged"
            so_far = "The plan was applied" if changed else "Nothing was changed"
            text = f"{error}. {so_far}; run this command again to go on waiting"
            return report_error(options, text, OUTCOME_UNKNOWN if changed else UNAVAILABLE, **fields)


def _json_fields(plan: Plan, changed: bool) -> dict[str, Any]:
    food = plan.facts.foods[0]
    return {
        "resource": food.resource.id,
        "changed": changed,
        "changes": [change._asdict() for change in plan.changes],
        "notes": plan.notes,
        "stops": plan.stops,
        "failover_s": failover_s_in_effect(food) or None,
    }


def _withdraw_takeover(
    options: argparse.Namespace, first: Plan, error: Ineffective, directory: str
) -> tuple[Plan, Baseline]:
    """Unset the default takeover with a second plan if it causes `error`, or else fail.

    Return that plan with the changes of both, and what worked just before it was applied.
    """
    if error.parameter not in first.defaults:
        raise error
    if error.parameter != TAKEOVER:
        raise Unavailable(defaults.ineffective_witness(first, str(error)))
    notes = defaults.withdrawal_notes(first, str(error))
    _show(options, notes)
    arguments = {"id": first.facts.foods[0].resource.id, "parameters": [f"{TAKEOVER}="]}
    try:
        second, baseline = _plan_and_commit(argparse.Namespace(**vars(options) | arguments), directory)
    except (Refused, Unavailable) as refusal:
        warn(f"cannot unset {TAKEOVER}: {refusal}")
        raise error from None
    return second._replace(changes=[*first.changes, *second.changes], notes=[*second.notes, *notes]), baseline


def offer_plan(resource: str, reason: str = "allows for a margin") -> None:
    """Run `foodctl setup` for this resource, with its question, if it would change anything.

    A refusal or an error is only printed, because the caller's exit code is about the caller's own task.
    """
    options = argparse.Namespace(id=resource, timeout=None, output="text", parameters=[])
    vars(options).update(yes=False, dry_run=False, allow_restart=False, fence_s=None, shorten_delay=False, mail=[])
    try:
        with scratch_directory() as directory:
            plan, _ = _make_plan(queries.read_cluster_or_explain(), _parse_request(options), resource, directory)
        if plan.changes:
            _show(options, ["", f"`foodctl setup` {reason}, and would make these changes now."])
            do_setup(options)
    except (FoodError, OSError, ValueError) as error:
        warn(f"setup: {error}")


def _parse_request(options: argparse.Namespace) -> Request:
    """Return the request, whose resource `_make_plan` chooses. Raises ValueError and Refused."""
    declared = read_declarations()
    parameters = parse_parameters(options.parameters, declared)
    may_disrupt = options.allow_restart or not options.yes
    recipients = mail.parse_recipients(options.mail)
    return Request("", parameters, declared, options.fence_s, options.shorten_delay, may_disrupt, recipients)


def _make_plan(facts: Facts, request: Request, given_id: str | None, directory: str) -> tuple[Plan, Draft]:
    """Return the plan for this cluster, and the draft that holds its result."""
    request = request._replace(name=choose_name(facts.cib, given_id))
    refusals.check_quorum(facts)
    return defaults.make_plan(facts, request, directory)


def _plan_and_commit(options: argparse.Namespace, directory: str) -> tuple[Plan, Baseline]:
    """Show the plan and, unless this is a dry run, ask and apply it. Plan again if the cluster changes first.

    Return the plan, and what worked just before it was applied.
    """
    request = _parse_request(options)
    confirmed: Plan | None = None
    for _ in range(PLANS_MAX):
        facts = queries.read_cluster_or_explain()
        plan, draft = _make_plan(facts, request, options.id, directory)
        if not confirmed or (plan.changes, plan.stops) != (confirmed.changes, confirmed.stops):
            if confirmed:
                warn("the cluster has changed meanwhile, so the plan has changed, too")
            _show(options, report.plan_lines(plan, with_commands=options.dry_run))
            if options.dry_run or not plan.changes:
                return plan, Baseline(facts.cib, None)
            _ask(options, plan)
            confirmed = plan
        name = plan.facts.foods[0].resource.id
        existing = next((resource for resource in food_resources(facts.cib) if resource.id == name), None)
        food = gather.ask_daemons(existing, gather.DAEMONS_S) if existing else None
        baseline = Baseline(queries.read_cib(), food)
        if draft.commit():
            return plan, baseline
    raise Unavailable(
        "nothing was changed: someone else keeps changing the configuration. Run this command again later"
    )


def _ask(options: argparse.Namespace, plan: Plan) -> None:
    disruption = report.disruption(plan)
    if disruption and options.yes and not options.allow_restart:
        advice = "".join(f". {line}" for line in report.restart_advice(plan))
        raise Refused(f"nothing was changed: the plan {disruption}. Add --allow-restart to permit that{advice}")
    confirm(options, "Apply the plan, with these restarts?" if disruption else "Apply the plan?")


def _wait_and_report(options: argparse.Namespace, plan: Plan, baseline: Baseline, fields: dict[str, Any]) -> int:
    food = plan.facts.foods[0]
    if plan.changes:
        _show(options, ["The plan is applied. Waiting until a failover would work."])
    with mail.requesting_test(plan.facts, options.mail) as test:
        health = Readiness(food, baseline, plan.witness, plan.takeover_ms).wait(options.timeout or SETUP_S)
        if test:
            senders = ", ".join(mail.await_test(plan.facts, options.mail, test))
            sent = f"Each of these nodes has sent a test mail to {', '.join(options.mail)}: {senders}."
            _show(options, [f"{sent} Check that all arrive."])
    facts = gather.gather_facts(food.resource.id)
    primary = health.status.primary if health.status else None
    findings = run_checks(facts, include_host=True)
    steps = list(report.remaining_steps(facts, has_authentication=bool(primary and primary.users_on)))
    suggested, is_safe = list(suggestions(facts)), all(finding.level != DANGER for finding in findings)
    state = f"{health.text}. Failover: ready." if primary and primary.failover_ready else f"{health.text}."
    left = [*(finding.line() for finding in [*findings, *suggested]), *(text for _, text in steps)]
    fields = fields | {
        "safe": is_safe,
        "findings": [finding._asdict() for finding in findings],
        "suggestions": [finding._asdict() for finding in suggested],
        "steps": [{"name": name, "text": text} for name, text in steps],
    }
    lines = [state, "Left for you:", *(f"  - {line}" for line in left)] if left else [state]
    if not is_safe:
        lines.append(report.endangered(plan, findings))
    print_result(options, lines, fields)
    return 0 if is_safe else ENDANGERED


def _show(options: argparse.Namespace, lines: list[str]) -> None:
    """Print lines before the result. With -w json, they go to standard error, where the question is asked."""
    with suppress(OSError):  # a closed pipe must not abort the command halfway
        print("\n".join(map(escape_line, lines)), file=sys.stderr if options.output == "json" else None, flush=True)

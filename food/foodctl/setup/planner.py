"""Make the plan of `foodctl setup`: run each step's commands on a draft of the CIB, and examine the result."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from food.client.errors import Refused
from food.foodctl.facts import gather, scheduler
from food.foodctl.facts.model import Facts, FoodResource, food_resources
from food.foodctl.pacemaker.cib import Resource, score
from food.foodctl.setup import fencing_delay, measured, plan, refusals
from food.foodctl.setup.draft import Draft
from food.foodctl.setup.plan import Change, Plan
from food.foodctl.setup.request import Request, validate

Step = Callable[[Facts, Request], Iterable[Change]]
# In order: the fencing timeouts depend on the delays.
SETTINGS: tuple[Step, ...] = (
    plan.completions,
    fencing_delay.delays,
    fencing_delay.timeouts,
    plan.transition_delay,
)


class Planner:
    """The facts that a cluster will have once the changes so far are applied, and food serves on all its members."""

    def __init__(self, facts: Facts, request: Request, draft: Draft) -> None:
        self._request, self._draft = request, draft
        self._changes: list[Change] = []
        existing = self._resource()
        self._members = gather.ask_daemons(existing, gather.DAEMONS_S).members if existing else ()
        self._facts = facts
        self._read_draft()

    def make_plan(self) -> Plan:
        """Return the plan, whose result the draft then holds. Raises ValueError for invalid parameters, and Refused."""
        before, creates = self._facts, not self._facts.foods
        self._apply(plan.clone)
        if creates or self._request.parameters:
            validate(self._facts.cib, self._facts.foods[0].resource)
        self._facts = gather.add_surroundings(self._facts)
        self._request = self._request._replace(fence_times=measured.fence_times(self._facts, self._request.fence_times))
        examined = self._draft.cib
        for step in SETTINGS:
            self._apply(step)
        if self._draft.cib is not examined:
            self._facts = scheduler.add_forecast(replace(self._facts, locations=None, forecast=None))
        self._apply(plan.failover_s)
        facts, request = self._facts, self._request
        notes = [*measured.notes(facts, request.fence_times), *fencing_delay.notes(facts, request)]
        notes += [*plan.failover_notes(facts, request), *plan.fenced_leases_notes(facts, request)]
        result = Plan(facts, self._changes, notes, scheduler.stops_of_change(before, facts) if self._changes else {})
        refusals.check_plan(result, creates=creates)
        for step in (plan.clone, *SETTINGS, plan.failover_s):
            for change in step(facts, request):
                raise Refused(
                    f"nothing was changed: `{change.command}` would have no effect, because another setting overrides "
                    "it. Remove that setting, and run this command again"
                )
        return result

    def _apply(self, step: Step) -> None:
        """Run a step's changes on the draft with Pacemaker's own tools, and record them in the operator's."""
        shown = list(step(self._facts, self._request))
        for change in step(replace(self._facts, has_pcs=False), self._request):
            if not change.command:
                raise Refused(
                    "nothing was changed: a resource's settings are in a template, a reference or a "
                    f"set with a rule. Make this change yourself, and run the command again: {change.text}"
                )
            self._draft.run(change.command)
        self._changes += shown
        self._read_draft()

    def _resource(self) -> Resource | None:
        return next((one for one in food_resources(self._draft.cib) if one.id == self._request.name), None)

    def _read_draft(self) -> None:
        foods = []
        if resource := self._resource():
            failover_s = score(gather.parameters_of(resource).get("failover_s"))
            # No check or estimate that the plan uses depends on which node is the primary.
            foods.append(FoodResource(resource, {}, self._members, primary=self._facts.local, failover_s=failover_s))
        self._facts = replace(self._facts, cib=self._draft.cib, foods=foods)

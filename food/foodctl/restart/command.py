"""Run the steps of `foodctl restart`. Each step is chosen from the cluster's present state, not from the plan."""

from __future__ import annotations

import argparse
import time
from collections import Counter
from collections.abc import Collection
from contextlib import suppress

from food.client.errors import FoodError, OutcomeUnknown, Refused
from food.conditions import timeline
from food.conditions.catalog import Code
from food.foodctl.cluster.baseline import Baseline
from food.foodctl.cluster.observer import Observer
from food.foodctl.cluster.view import ClusterView
from food.foodctl.interface import RESTART_S, SWITCHOVER_S, confirm, make_client, print_result
from food.foodctl.messages import warn
from food.foodctl.notices import announcing
from food.foodctl.pacemaker import agent
from food.foodctl.pacemaker.temporary_constraints import (
    ConstraintExists,
    Purpose,
    ban,
    holding,
    is_in_effect,
)
from food.foodctl.promoted_role import move, read_clone
from food.foodctl.restart import plan
from food.pacemaker.facts.model import Facts
from food.pacemaker.parameters import is_external

# gRPC's delay between attempts to connect begins at 1 s, and grows by 60% each time, up to 120 s.
GRPC_FIRST_DELAY_S, GRPC_DELAY_GROWTH, GRPC_DELAY_S_MAX = 1.0, 0.6, 120.0
STEPS_PER_NODE_MAX = 6  # a switchover and a stop, which a failover or another foodctl may each undo


def do_restart(options: argparse.Namespace) -> int:
    facts, resource = read_clone(options, Purpose.RESTART)
    if is_external(resource.parameters):
        raise Refused(
            f"with external=true, Pacemaker cannot restart {resource.id}: restart food@{resource.id} on one node at a"
            " time, as in handbook/guides/install.md#start-food-outside-pacemaker"
        )
    named = {_node_name(facts, name) for name in options.nodes}
    timeout_s, options.id, options.timeout = options.timeout, resource.id, None
    with make_client(options) as client:
        restart = RollingRestart(Observer(client, facts, resource), timeout_s)
        view = restart.wait_until_ready()
        if others := sorted(named - {*view.nodes}):
            raise Refused(f"{resource.id} does not run on {', '.join(others)}, but on {', '.join(view.nodes)}")
        plan.check_would_start(view, named or view.nodes)
        _validate_here(view, named or view.nodes)
        planned = plan.make_plan(view, named or view.nodes)
        for line in plan.describe(view, planned):
            warn(line)
        confirm(options, f"Restart {resource.id}?")
        view = restart.run({node: view.process(node) for node in planned.nodes}, Baseline(view.facts.cib, view.food))
    fields = {"restarted": restart.restarted, "primary": view.food.primary, "dependents": planned.effects.dependents}
    if planned.effects.outages:
        fields["outages"] = planned.effects.outages
    text = f"restarted {resource.id} on {', '.join(restart.restarted)}; {view.food.primary} is the primary"
    print_result(options, text, fields)
    return 0


def _node_name(facts: Facts, name: str) -> str:
    """Return the cluster's spelling of a node's name, or raise ValueError."""
    for node in facts.nodes:
        if node.lower() == name.lower():
            return node
    raise ValueError(f"{name} is not a node of this cluster: choose among {', '.join(facts.nodes)}")


def _validate_here(view: ClusterView, nodes: Collection[str]) -> None:
    """Raise Refused if this node is to restart, and the installed agent rejects its parameters or files.

    The nodes' own checks run only periodically, so they miss a file that has just been replaced.
    """
    here, resource = view.facts.local, view.resource
    # The agent rejects every invalid value, even one that a start would replace with the last good one.
    has_fallback = any(node == here and one.code is Code.SETTING_REPLACED for node, one in view.food.conditions)
    rules = view.facts.cib.root.iterfind(f"configuration/resources//*[@id='{resource.id}']/instance_attributes/rule")
    if here not in nodes or has_fallback or any(True for _ in rules):  # only Pacemaker can evaluate a rule
        return
    try:
        agent.validate(resource)
    except ValueError as error:
        raise Refused(f"nothing was restarted, because food would not work on {here} afterwards: {error}") from None


class RollingRestart:
    """One run of the command. `timeout_s` limits each wait; None selects the defaults."""

    def __init__(self, observer: Observer, timeout_s: float | None) -> None:
        self._observer = observer
        self._wait_s, self._move_s = timeout_s or RESTART_S, timeout_s or SWITCHOVER_S
        self._nodes: set[str] = set()  # where food ran whenever the cluster was ready, and so must run again
        self._old_processes: dict[str, str] = {}  # by node: the processes to replace
        self._baseline: Baseline | None = None
        self._stopped_at: dict[str, float] = {}  # by node, until its clients have had time to reconnect
        self.restarted: list[str] = []

    def run(self, old_processes: dict[str, str], baseline: Baseline) -> ClusterView:
        """Replace the given process on each node, and return the final state. No step follows a regression.

        An error after the first step is raised as OutcomeUnknown, because the others promise that nothing was changed.
        """
        self._old_processes, self._baseline = old_processes, baseline
        steps: Counter[str] = Counter()
        try:
            while pending := self._pending(view := self._wait_for_clients(self.wait_until_ready())):
                plan.check_would_start(view, pending)
                node = plan.in_order(view, pending)[0]
                if steps[node] == STEPS_PER_NODE_MAX:
                    raise Refused(f"{node} still runs its old process after {steps[node]} attempts: see crm_mon -A1")
                steps[node] += 1
                with suppress(ConstraintExists):  # another run was faster, so wait for its step
                    self._step(view, node)
        except (FoodError, OSError) as error:
            if not steps:
                raise
            left = " ".join(node for node in old_processes if node not in self.restarted)
            command = f"foodctl --id {view.resource.id} restart {left}"
            raise OutcomeUnknown(f"{error}. The restart is unfinished; to continue it, run {command}") from None
        return view

    def _pending(self, view: ClusterView) -> list[str]:
        """Record and report the nodes that have a new process, and return the others."""
        for node, old in self._old_processes.items():
            if node not in self.restarted and view.process(node) != old:
                self.restarted.append(node)
                warn(f"{node} is back, and runs version {view.food.versions[node]}")
        return [node for node in self._old_processes if node not in self.restarted]

    def _wait_for_clients(self, view: ClusterView) -> ClusterView:
        """Give gRPC's clients time to return to an etcd port that a restart has closed, and return the new state.

        Otherwise a client could still be waiting to reconnect to that node when the next one stops. After the last of
        all nodes, there is no next one.
        """
        self._pending(view)
        is_last = {*self.restarted} >= {*view.nodes}
        for node in [node for node in self._stopped_at if node in self.restarted]:
            closed_s = time.monotonic() - self._stopped_at.pop(node)
            if plan.has_etcd_port(view) and not view.daemons[node].port_kept and not is_last:
                pause_s = min(GRPC_FIRST_DELAY_S + GRPC_DELAY_GROWTH * closed_s, GRPC_DELAY_S_MAX)
                warn(f"waiting {pause_s:.0f} s for etcd's clients to reconnect to {node}, whose port was closed")
                time.sleep(pause_s)
                view = self.wait_until_ready()
        return view

    def _step(self, view: ClusterView, node: str) -> None:
        client = self._observer.client
        if plan.needs_switchover(view, node):
            successor = plan.choose_successor(view)
            warn(f"moving the primary from {node} to {successor}")
            move(client, view.facts, view.resource, timeline.Purpose.RESTART, node, successor, self._move_s)
            return
        assert node != view.food.primary or view.food.members == [node]
        warn(f"restarting {node}")
        self._stopped_at[node] = time.monotonic()
        constraint = ban(view.resource, node, plan.ban_attributes(view, node), self._wait_s)
        with announcing(client, timeline.Purpose.RESTART, node, self._wait_s), holding(constraint):
            self._observer.wait(lambda view: self._why_ban_is_needed(view, node), self._wait_s)

    def _why_ban_is_needed(self, view: ClusterView, node: str) -> str:
        view.check_lasting_obstacles(self._nodes)
        if view.is_started(node) and is_in_effect(view.facts.cib, view.resource, Purpose.RESTART):
            return f"Pacemaker has not stopped food on {node}: see crm_mon -A1"
        return ""

    def wait_until_ready(self) -> ClusterView:
        """Wait until a step may begin, and return the cluster's state. Raise Refused if it does not get there."""
        view = self._observer.wait(self._why_not_ready, self._wait_s, asks_dc=True)
        self._nodes.update(view.nodes)
        return view

    def _why_not_ready(self, view: ClusterView) -> str:
        if why := self._observer.why_not_ready(view, self._nodes) or plan.why_not_back(view, self._old_processes):
            return why
        return "; ".join(self._baseline.regressions(view.facts.cib, view.food)) if self._baseline else ""

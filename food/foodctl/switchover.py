"""`foodctl switchover`: move the Promoted role with a location constraint that lasts as long as the command."""

from __future__ import annotations

import argparse
import math
import time
from dataclasses import replace

from food.client.client import Client
from food.client.errors import Refused, Unavailable
from food.conditions import timeline
from food.conditions.catalog import Code
from food.foodctl.cluster.observer import Observer, end_probation, has_probation
from food.foodctl.cluster.view import ClusterView
from food.foodctl.facts import causes
from food.foodctl.facts.causes import joined
from food.foodctl.health.stop import describe_interim
from food.foodctl.interface import SWITCHOVER_S, make_client, print_result
from food.foodctl.pacemaker.temporary_constraints import Purpose, command_in_progress, delete_leftovers
from food.foodctl.promoted_role import CatchingUp, NotAnswering, choose_target, move, read_clone
from food.foodctl.wait import wait_for

LATE_REPLY_S_MAX = 5.0  # a target that is catching up on a slow disk may be silent for this long


def do_switchover(options: argparse.Namespace) -> int:
    facts, resource = read_clone(options, Purpose.SWITCHOVER)
    wait_s = options.timeout or SWITCHOVER_S
    deadline = time.monotonic() + wait_s
    options.id, options.timeout = resource.id, None
    with make_client(options) as client:
        view, target = _wait_for_target(Observer(client, facts, resource), options.node, wait_s)
        source = view.food.primary
        if target != source:
            left_s = min(wait_s, math.ceil(max(deadline - time.monotonic(), 1)))
            move(client, view.facts, resource, timeline.Purpose.SWITCHOVER, source, target, left_s)
    text = f"{source} is the primary already" if target == source else f"{target} is the primary, in place of {source}"
    print_result(options, text, {"primary": target, "former": source})
    return 0


def _wait_for_target(observer: Observer, named: str | None, wait_s: float) -> tuple[ClusterView, str]:
    """Return the cluster's state and the node to promote, once that node has caught up."""
    reply_due_at = -math.inf
    is_silent = False

    def attempt() -> tuple[ClusterView, str] | str:
        nonlocal reply_due_at, is_silent
        try:
            view = observer.read()
            if delete_leftovers(view.facts.cib, view.resource):
                view = observer.read()
            return view, _choose_node(observer.client, view, named)
        except NotAnswering as error:
            if time.monotonic() >= reply_due_at:
                raise
            is_silent = True
            return str(error)
        except CatchingUp as error:
            is_silent = False
            reply_due_at = time.monotonic() + LATE_REPLY_S_MAX
            return str(error)

    hint = " (--timeout), and moved nothing"
    return wait_for(attempt, wait_s, hint, quiet_s=0, gives_up_at=lambda: reply_due_at if is_silent else math.inf)


def _choose_node(client: Client, view: ClusterView, named: str | None) -> str:
    """Return the node to promote, which is the primary itself if that is `named`."""
    facts, resource, status = view.facts, view.resource, view.status
    primary = status.primary
    if primary is None or primary.node is None:
        reasons = causes.of_outage(facts, view.food)
        raise Unavailable(f"there is no primary to move: {joined(reasons) or 'foodctl status says why'}")
    source = primary.node
    if primary.interim:  # the role may return to the promoted node at any moment, even if `source` was asked for
        raise Refused(f"{describe_interim(source)}. Nothing was moved: wait until it has promoted a node")
    if (named or "").lower() == source.lower():
        return source
    if broken := [one for one in status.conditions.get(source, ()) if one.code is Code.AGENT_BROKEN]:
        raise Refused(f"the demote would fail, and Pacemaker would stop food on {source}: {joined(broken)}")
    if other := command_in_progress(facts.cib, resource):
        raise Refused(f"{other}: wait for it")
    end_probation(client, status)
    food = view.food._replace(members=[member.node for member in primary.stores if member.voting])
    try:
        return choose_target(replace(facts, foods=[food]), resource, primary, named)
    except NotAnswering as error:
        if has_probation(status):  # such a node runs, but often replies late
            raise CatchingUp(str(error)) from None
        raise

"""`foodctl switchover`: move the Promoted role with a location constraint that lasts as long as the command."""

from __future__ import annotations

import argparse
from dataclasses import replace

from food.client.errors import Refused, Unavailable
from food.conditions.catalog import Code
from food.foodctl.facts import causes
from food.foodctl.facts.causes import joined
from food.foodctl.facts.gather import from_status
from food.foodctl.interface import SWITCHOVER_S, make_client, print_result
from food.foodctl.pacemaker.temporary_constraints import Purpose, command_in_progress, delete_leftovers
from food.foodctl.promoted_role import choose_target, describe_interim, move, read_clone
from food.pacemaker.facts.queries import read_cluster


def do_switchover(options: argparse.Namespace) -> int:
    facts, resource = read_clone(options, Purpose.SWITCHOVER)
    wait_s = options.timeout or SWITCHOVER_S
    options.id, options.timeout = resource.id, None
    with make_client(options) as client:
        status = client.status(everybody=True)
        primary, food = status.primary, from_status(resource, status)
        if primary is None or primary.node is None:
            reasons = causes.of_outage(read_cluster(), food)
            raise Unavailable(f"there is no primary to move: {joined(reasons) or 'foodctl status says why'}")
        source = primary.node
        if primary.interim:  # the role may return to the promoted node at any moment, even if `source` was asked for
            raise Refused(f"{describe_interim(source)}. Nothing was moved: wait until it has promoted a node")
        if (options.node or "").lower() == source.lower():
            print_result(options, f"{source} is the primary already", {"primary": source, "former": source})
            return 0
        if broken := [one for one in status.conditions.get(source, ()) if one.code is Code.AGENT_BROKEN]:
            raise Refused(f"the demote would fail, and Pacemaker would stop food on {source}: {joined(broken)}")
        if other := command_in_progress(facts.cib, resource):
            raise Refused(f"{other}: wait for it")
        delete_leftovers(facts.cib, resource)
        food = food._replace(members=[member.node for member in primary.stores if member.voting])
        target = choose_target(replace(read_cluster(), foods=[food]), resource, primary, options.node)
        move(client, resource, Purpose.SWITCHOVER, source, target, wait_s)
    print_result(options, f"{target} is the primary, in place of {source}", {"primary": target, "former": source})
    return 0

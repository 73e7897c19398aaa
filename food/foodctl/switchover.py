"""`foodctl switchover`: move the Promoted role with a location constraint that lasts as long as the command.

The constraint prefers the target and bans no node. It cannot block a failover, because a node without a promotion score
is never promoted (food/guardian/controllers/default_score.py).
"""

from __future__ import annotations

import argparse
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from subprocess import PIPE, STDOUT
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

from food.client.client import Client
from food.client.errors import OutcomeUnknown, Refused, Unavailable
from food.client.status import MemberStatus, NodeStatus
from food.conditions.catalog import Code, Condition
from food.foodctl.doctor import causes, cli
from food.foodctl.doctor.cib import Cib, Resource, score
from food.foodctl.doctor.commands import join_commands
from food.foodctl.doctor.facts import Facts, food_resources
from food.foodctl.doctor.gather import from_status, read_cib, read_cluster
from food.foodctl.doctor.locations import locations, removal_command
from food.foodctl.doctor.placement import IN_SYNC, PRIMARY
from food.foodctl.doctor.scheduler import Scheduler
from food.foodctl.interface import SWITCHOVER_S, make_client, print_result

CHECK_EVERY_S = 0.1
# This script creates the constraint and deletes it when its stdin closes, even if foodctl is killed. A failed create
# may still have taken effect, except with exit code 108: then the constraint belongs to another foodctl.
HOLDER = """trap '' HUP INT PIPE TERM
cibadmin --create --scope constraints --xml-text "$CONSTRAINT" >/dev/null
case $? in
    0) echo created; read -r _ ;;
    108) exit 1 ;;
esac
exec cibadmin --delete --scope constraints --xml-text "$REFERENCE" >/dev/null"""


def do_switchover(options: argparse.Namespace) -> int:
    if options.endpoints or options.key_file:
        raise ValueError(
            "switchover uses this machine's Pacemaker: run it on a node, without --endpoints and --key-file"
        )
    if os.geteuid() != 0:
        raise Refused("only root can move the Promoted role: run `sudo foodctl switchover` on a node")
    cib, wait_s = read_cib(), options.timeout or SWITCHOVER_S
    resource = _resource(cib, options.id)
    options.id, options.timeout = resource.id, None
    with make_client(options) as client:
        status = client.status(everybody=True)
        primary, food = status.primary, from_status(resource, status)
        if primary is None or primary.node is None:
            found = causes.of_outage(read_cluster(), food)
            raise Unavailable(f"there is no primary to move: {_joined(found) or 'foodctl status says why'}")
        source = primary.node
        if (options.node or "").lower() == source.lower():
            print_result(options, f"{source} is the primary already", {"primary": source, "former": source})
            return 0
        if broken := [one for one in status.conditions.get(source, ()) if one.code is Code.AGENT_BROKEN]:
            raise Refused(f"the demote would fail, and Pacemaker would stop food on {source}: {_joined(broken)}")
        _delete_leftover(cib, resource)
        food = food._replace(members=[one.node for one in primary.stores if one.voting])
        target = _target(replace(read_cluster(), foods=[food]), resource, primary, options.node)
        until = time.monotonic() + wait_s
        with _temporary_constraint(_preference(resource, target, wait_s)):
            while not _has_moved(client, resource, source, target):
                if time.monotonic() > until:
                    raise OutcomeUnknown(f"{target} has not become the primary within {wait_s:g} s: see crm_mon -A1")
                time.sleep(CHECK_EVERY_S)
    print_result(options, f"{target} is the primary, in place of {source}", {"primary": target, "former": source})
    return 0


def _resource(cib: Cib, name: str | None) -> Resource:
    clones = [one for one in food_resources(cib) if one.promotable]
    chosen = [one for one in clones if name is None or name in one.family]
    if len(chosen) != 1:
        raise ValueError(
            "choose one promotable food clone with --id; the cluster's food clones are:"
            f" {', '.join(c.id for c in clones) or 'none'}"
        )
    return chosen[0]


def _has_moved(client: Client, resource: Resource, source: str, target: str) -> bool:
    """Return whether `target` has become the primary, and the CIB's promotion scores favor it over `source`.

    A demoted node keeps its score for a moment, so removing the switchover's constraint earlier could move the role
    back. Return False if the cluster cannot be queried.
    """
    try:
        primary = client.status(everybody=True).primary
        if primary is None or primary.node != target:
            return False
        cib = read_cib()
    except Unavailable:  # if propagated, this would wrongly say that nothing was changed
        return False
    old, new = (score(cib.attributes(node).get(f"master-{resource.id}")) for node in (source, target))
    return old <= IN_SYNC and new >= PRIMARY


# --- Choosing the target ---


def _target(facts: Facts, resource: Resource, primary: NodeStatus, named: str | None) -> str:
    """Return the node to promote: `named`, or else the eligible member with the least lag.

    A node is eligible if it is in sync and a simulation shows that Pacemaker would keep it promoted. Raise Refused,
    with the reasons, if the named node is not eligible, or if no member is.
    """
    others = [one for one in primary.stores if (one.voting or one.away) and one.node != primary.node]
    chosen = [one for one in others if named is None or one.node.lower() == named.lower()]
    if not chosen:
        names = ", ".join(one.node for one in others)
        choice = f"{primary.node} is " + (f"primary, and can hand over to {names}" if names else "the only member")
        raise Refused(f"{named} is not a member: {choice}" if named else choice)
    reasons = []
    for member in sorted(chosen, key=lambda one: (one.lag or 0, one.node)):
        if not (why := _readiness_blocker(member) or _promotion_blocker(facts, resource, primary, member.node)):
            return member.node
        reasons.append(_joined(causes.of_node(facts, resource, member.node)) or why)
    raise Refused(_joined(causes.against_any_move(facts, resource, primary.node or "")) or "; ".join(reasons))


def _joined(conditions: list[Condition]) -> str:
    return "; ".join(map(str, conditions))


def _readiness_blocker(member: MemberStatus) -> str:
    """Return why a member is not ready to become primary, or "" if it is."""
    if not member.answers:
        return f"{member.node} does not answer, although Pacemaker runs food there: check the network, and its log"
    if not (member.voting and member.in_sync):
        return f"{member.node} is not in sync ({member.state}): wait until foodctl status shows it in sync"
    return (
        f"{member.node} has no promotion score: its food-state attribute in crm_mon -A1 says why"
        if member.score is None
        else ""
    )


def _promotion_blocker(facts: Facts, resource: Resource, primary: NodeStatus, node: str) -> str:
    """Simulate a switchover to `node`, and return why Pacemaker would not promote it or keep it promoted, or ""."""
    with tempfile.TemporaryDirectory(prefix="foodctl-switchover-") as directory:
        scheduler = Scheduler(facts, directory)
        moves, stays = scheduler.move(resource, _preference(resource, node, SWITCHOVER_S), primary.node or "", node)
        if moves and stays:
            return ""
        facts = replace(facts, locations=Scheduler(facts, directory).locations())
    text = (
        f"Pacemaker would take the role from {node} again at once" if moves else f"Pacemaker would not promote {node}"
    )
    # Constraints that count against this node, or for another one.
    found = (one for one in locations(facts, resource, *facts.nodes) if one.score)
    if against := {one.id: one for one in sorted(found) if (one.score < 0) == (one.node == node)}:
        remove = join_commands(*(removal_command(facts, resource, one) for one in against.values()))
        return f"{text} because of the constraint {', '.join(against)}; unless you need it, {remove or 'change it'}"
    return f"{text}: foodctl doctor examines the constraints, the clone's limits and the node's health"


# --- The constraint ---


def _name(resource: Resource) -> str:
    return f"{resource.top}-switchover"


def _date(from_now_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(time.time() + from_now_s))


def _preference(resource: Resource, node: str, lifetime_s: float) -> Element:
    """Build a location constraint that prefers `node` for promotion.

    Its rule expires after `lifetime_s`, in case this machine dies before it deletes the constraint.
    """
    name = _name(resource)
    constraint = Element("rsc_location", id=name, rsc=resource.top)
    rule = SubElement(constraint, "rule", id=f"{name}-rule", role="Promoted", score="INFINITY")
    SubElement(rule, "expression", id=f"{name}-node", attribute="#uname", operation="eq", value=node)
    SubElement(rule, "date_expression", id=f"{name}-end", operation="lt", end=_date(lifetime_s + 1))
    return constraint


def _reference(name: str) -> str:
    return ElementTree.tostring(Element("rsc_location", id=name), "unicode")


def _delete_leftover(cib: Cib, resource: Resource) -> None:
    """Delete the expired location constraint of an earlier switchover. Raise Refused if it is still in effect."""
    name = _name(resource)
    found = cib.root.find(f"configuration/constraints//date_expression[@id='{name}-end']")
    if found is None:
        return
    if found.get("end", "") > _date(0):
        raise Refused(f"another switchover is in progress, until {found.get('end')} at the latest: wait for it")
    cli.run("cibadmin", "--delete", "--scope", "constraints", "--xml-text", _reference(name))


@contextmanager
def _temporary_constraint(constraint: Element) -> Iterator[None]:
    """Keep the constraint in the CIB during the block.

    A child process creates and deletes it, so that it is deleted even if foodctl is killed.
    """
    name = constraint.get("id", "")
    # Pass these in the environment, so that `pkill -f switchover` does not match the helper process.
    texts = {"CONSTRAINT": ElementTree.tostring(constraint, "unicode"), "REFERENCE": _reference(name)}
    env = cli.environment() | texts
    with subprocess.Popen(
        ["sh", "-c", HOLDER], stdin=PIPE, stdout=PIPE, stderr=STDOUT, text=True, env=env, start_new_session=True
    ) as holder:
        assert holder.stdout
        output: list[str] = []
        while (line := holder.stdout.readline()) != "created\n":
            if not line:
                raise Refused(f"Pacemaker did not accept the constraint {name}: {' '.join(output)}")
            output.append(line.strip())
        try:
            yield
        finally:
            why, _ = holder.communicate()
            if holder.returncode:
                raise OutcomeUnknown(
                    f"the constraint {name} could not be deleted ({why.strip()}): run pcs constraint delete {name}"
                )

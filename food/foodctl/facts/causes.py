"""Explain why Pacemaker does not run or promote food. A daemon that is not running cannot report that itself.

The doctor, `check`, `status` and `switchover` all use these conditions, so they name the same causes.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator

from food.client.text import printable
from food.conditions.catalog import Code, Condition
from food.conditions.entry import Kind, Trait
from food.pacemaker import instances
from food.pacemaker.cib import PROMOTED, Resource, is_true
from food.pacemaker.facts.locations import hosts
from food.pacemaker.facts.model import Facts, FoodResource, food_resources
from food.pacemaker.instances import Instance
from food.pacemaker.parameters import resolve

REASON_CHARS_MAX = 300
PLAINTEXT = "PLAINTEXT"
UNSET = "remove that setting"  # if no command can


def is_down(facts: Facts, food: FoodResource) -> bool:
    """Return whether no primary serves requests.

    If this node cannot query the daemons, food counts as down only if Pacemaker shows no promoted instance.
    """
    return bool(food.outage_reason) and not (food.unreachable and promoted_nodes(facts, food.resource))


def should_serve(facts: Facts, food: FoodResource) -> bool:
    """Return whether food is expected to be serving: it has run before, and no operator has disabled it.

    It has run if any node is known to have held data. A reinstalled node no longer knows that, so it also counts if a
    node that does not answer has the permanent promotion score that food sets wherever it runs.
    """
    silent = (node for node in facts.nodes if node not in food.versions)
    has_score = any(food.resource.score_attribute in facts.cib.permanent.get(node, {}) for node in silent)
    return (food.had_data or has_score) and not disabled(facts, food.resource)


def may_be_failing_over(facts: Facts, food: FoodResource) -> bool:
    """Return whether food does not serve now, but may do so in a moment without an operator."""
    is_stuck = instances.lacks_quorum(facts.cib) or disabled(facts, food.resource) or keys_differ(facts, food.resource)
    return is_down(facts, food) and should_serve(facts, food) and not is_stuck


def of_outage(facts: Facts, food: FoodResource) -> list[Condition]:
    """Return the reasons, as Pacemaker shows them, why food does not serve. Those with risky remedies come last."""
    cib, resource = facts.cib, food.resource
    if not instances.has_dc(cib):
        return [Code.PACEMAKER_STARTING()]
    if cause := no_quorum(facts) or disabled(facts, resource):
        return [cause]
    causes = [*unmanaged(facts, resource)]
    is_renamed = not {*food.members} <= {*facts.nodes}  # then any node may hold that member's store
    for node in food.members if food.members and not is_renamed else hosts(facts, resource):
        if node not in _must_stay_off(food):
            causes += _of_node_with_bans(facts, resource, node)
    if keys_differ(facts, resource):
        causes.append(Code.KEYS_DIFFER())
    elif not food.unreachable:
        silent = [node for node in promoted_nodes(facts, resource) if node not in food.versions]
        causes += (Code.PRIMARY_UNREACHABLE(node=node) for node in silent)
        causes += of_running_nodes(facts, food, (node for node in food.unheard if node not in silent))
    causes += unfenced(facts)
    return causes + _last_running_store(facts, food, causes)


def _last_running_store(facts: Facts, food: FoodResource, others: list[Condition]) -> list[Condition]:
    """Return a condition that suggests `foodctl member survive` (continue without the other nodes), or [].

    It applies if exactly one running node has data, it waits for its peers, and the other causes of the outage
    (`others`) are all offline nodes, or bans.
    """
    codes = {cause.code for cause in others} - {Code.NODE_BANNED, Code.BLOCKED_BANNED}
    if len(food.with_data) != 1 or codes != {Code.NODE_OFFLINE}:
        return []
    (here,) = food.with_data
    online = {node for node in facts.nodes if instances.is_online(facts.cib, node)}
    waits = any(node == here and condition.code.has(Trait.AWAITS_PEERS) for node, condition in food.conditions)
    if not waits or not online <= food.versions.keys():
        return []
    command = shlex.join(["foodctl", "--id", food.resource.id, "member", "survive"])
    nodes = ", ".join(node for node in facts.nodes if node != here)
    return [Code.LAST_RUNNING_STORE(here=here, nodes=nodes, command=command)]


def of_silent_members(facts: Facts, food: FoodResource) -> list[Condition]:
    """Return the reasons, as Pacemaker shows them, why some members are down while the primary still serves."""
    if quorum_lost := no_quorum(facts):
        return [quorum_lost]
    silent = [node for node in food.silent if node not in _must_stay_off(food)]
    causes = [cause for node in silent for cause in _of_node_with_bans(facts, food.resource, node)]
    return causes + of_running_nodes(facts, food, silent)


def _of_node_with_bans(facts: Facts, resource: Resource, node: str) -> list[Condition]:
    """Return the causes of `of_node`, and the bans that `pcs resource ban` or a move has left on that node.

    Only the scheduler could evaluate other constraints, which takes too long for `foodctl check`.
    """
    causes = of_node(facts, resource, node)
    bans = []
    for constraint in facts.cib.constraints:
        name = constraint.get("id", "")
        if name.startswith("cli-ban-") and constraint.get("rsc") in resource.family and constraint.get("node") == node:
            code = Code.BLOCKED_BANNED if constraint.get("role") in PROMOTED else Code.NODE_BANNED
            ban = code(constraint=name, node=node, command=facts.commands.delete_location(name))
            bans.append(Condition(code, ban.text, Kind.CLUSTER))
    if any(ban.code is Code.NODE_BANNED for ban in bans):  # it is why food has not been started
        causes = [cause for cause in causes if cause.code is not Code.INSTANCE_STOPPED]
    return causes + bans


def _must_stay_off(food: FoodResource) -> list[str]:
    """Return the nodes that `foodctl member survive` has abandoned, while the witness may still let them lead.

    Whatever keeps such a node from running food is no fault, and its remedy would let both nodes write.
    """
    is_record_open = any(condition.code is Code.WITNESS_RECORD_OPEN for _, condition in food.conditions)
    return [*food.silent] if is_record_open else []


def of_running_nodes(facts: Facts, food: FoodResource, silent: Iterable[str]) -> list[Condition]:
    """Return a condition for those of the `silent` nodes on which Pacemaker runs food, or [] if there are none."""
    is_foreign = any(condition.code is Code.FOREIGN_STORE for _, condition in food.conditions)
    if is_foreign or keys_differ(facts, food.resource):  # then the daemons ignore each other
        return []
    nodes = [node for node in silent if instances.instance(facts.cib, food.resource, node) is not Instance.STOPPED]
    return [ports_unreachable(food, nodes)] if nodes else []


def ports_unreachable(food: FoodResource, nodes: Iterable[str]) -> Condition:
    ports = f"TCP ports {food.client_port - 2} to {food.client_port}" if food.client_port else "TCP ports"
    return Code.PORTS_UNREACHABLE(nodes=", ".join(nodes), ports=ports)


def against_any_move(facts: Facts, resource: Resource, primary: str) -> list[Condition]:
    """Return what keeps Pacemaker from moving the promoted role away from the primary, whatever the target."""
    if cause := no_quorum(facts) or disabled(facts, resource):
        return [cause]
    own = (cause for cause in of_node(facts, resource, primary) if cause.code is Code.NODE_MAINTENANCE)
    return [*unmanaged(facts, resource), *own, *unfenced(facts)]


def against_start(facts: Facts, resource: Resource, nodes: Iterable[str]) -> list[Condition]:
    """Return what would keep Pacemaker from starting the resource on these nodes, whether it runs there now or not."""
    causes = (cause for node in nodes for cause in of_node(facts, resource, node))
    return [cause for cause in causes if cause.code is not Code.INSTANCE_STOPPED]


def no_quorum(facts: Facts) -> Condition | None:
    """Return a health condition that describes the lost quorum and its remedy, or None unless quorum is lost.

    `pcs quorum unblock` is suggested only with Corosync's `two_node`, because it works only there.
    """
    if not instances.lacks_quorum(facts.cib):
        return None
    offline = [node for node in facts.nodes if not instances.is_online(facts.cib, node)]
    if len(offline) == 1 and facts.corosync.get("quorum.two_node") == "1" and not facts.has_quorum_device:
        command = facts.commands.unblock_quorum(offline[0])
        return Code.NO_QUORUM_OF_TWO(node=offline[0], command=command, has_witness=_is_witnessed(facts))
    absent = [*offline, "the quorum device"] if facts.has_quorum_device and facts.device_votes is False else offline
    cause = Code.NO_QUORUM(nodes=", ".join(absent) or "the other nodes")
    if facts.has_quorum_device or not 1 < len(offline) < len(facts.nodes):
        return cause
    command = facts.commands.expect_votes(len(facts.nodes) - len(offline))
    return cause.followed_by(Code.QUORUM_CAN_BE_FORCED(nodes=", ".join(offline), command=command), separator=". ")


def disabled(facts: Facts, resource: Resource) -> Condition | None:
    """Return a health condition if target-role or stop-all-resources disables the resource, and otherwise None."""
    if resource.is_disabled:
        setting = f"target-role={resource.option('target-role')}"
        command = facts.commands.unset_meta(resource, "target-role", "Promoted")
    elif is_true(facts.cib.option("stop-all-resources")):
        setting, command = "stop-all-resources", facts.commands.option("stop-all-resources", "")
    else:
        return None
    return Code.CLONE_DISABLED(clone=resource.top, setting=setting, command=command or UNSET)


def unmanaged(facts: Facts, resource: Resource) -> Iterator[Condition]:
    """Yield the settings that keep Pacemaker from acting on the resource on any node."""
    if is_true(facts.cib.option("maintenance-mode")):
        yield Code.CLUSTER_MAINTENANCE(command=facts.commands.option("maintenance-mode", "false"))
    for name, default in resource.unmanaged_by():
        command = facts.commands.unset_meta(resource, name, default)
        yield Code.CLONE_UNMANAGED(
            clone=resource.top, setting=f"{name}={resource.option(name)}", command=command or UNSET
        )


def unfenced(facts: Facts) -> list[Condition]:
    """Return a condition for each node that awaits fencing. It has no remedy while the fencing takes its course."""
    return [
        Code.NODE_UNFENCED(
            node=node,
            command=facts.commands.confirm_fencing(node),
            with_remedy=node not in facts.being_fenced,
            has_witness=_is_witnessed(facts),
        )
        for node in facts.nodes
        if instances.awaits_fencing(facts.cib, node)
    ]


def _is_witnessed(facts: Facts) -> bool:
    """Return whether each food resource is a pair with a witness, by its daemons' word or else by its parameter."""
    reported = {food.resource.id: len(food.members) == 2 and food.witness for food in facts.foods if food.members}
    found = [
        reported.get(
            resource.id, len(facts.nodes) == 2 and "witness" in resolve(resource.id, resource.parameters).values
        )
        for resource in food_resources(facts.cib)
    ]
    return bool(found) and all(found)


def of_node(facts: Facts, resource: Resource, node: str) -> list[Condition]:
    """Return what keeps Pacemaker from running or promoting the resource on one node."""
    if node not in facts.nodes:  # it has left Corosync, which its daemon's peers report
        return []
    cib, causes = facts.cib, []
    if not instances.is_online(cib, node):
        causes.append(Code.NODE_OFFLINE(node=node))
    for mode, code in (("standby", Code.NODE_STANDBY), ("maintenance", Code.NODE_MAINTENANCE)):
        if is_true(cib.attributes(node).get(mode)):
            causes.append(code(node=node, command=facts.commands.end_mode(node, mode)))
    if cause := failure(facts, resource, node):
        causes.append(cause)
    if not causes and instances.instance(cib, resource, node) is Instance.STOPPED:
        causes.append(Code.INSTANCE_STOPPED(node=node))
    return causes


def failure(facts: Facts, resource: Resource, node: str) -> Condition | None:
    """Return a health condition for a failure that keeps the resource off the node until a cleanup, or None."""
    if not instances.needs_cleanup(facts.cib, resource, node):
        return None
    hard = instances.hard_failure(facts.cib, resource, node)
    reason = printable(instances.exit_reason(facts.cib, resource, node), REASON_CHARS_MAX)
    is_missing = hard is not None and hard.get("rc-code") == instances.OCF_ERR_INSTALLED
    code = Code.NOT_INSTALLED if is_missing else Code.INSTANCE_FAILED
    command = facts.commands.cleanup(resource.id, node)
    return code(node=node, reason=f" ({reason})" if reason else "", command=command)


def promoted_nodes(facts: Facts, resource: Resource) -> list[str]:
    return [node for node in facts.nodes if instances.instance(facts.cib, resource, node) is Instance.PROMOTED]


def keys_in_use(facts: Facts, resource: Resource) -> tuple[dict[str, str], dict[str, str]]:
    """Return two dictionaries by node: the ID of its encryption keys, and the file that they come from.

    Both are read from the CIB, because a daemon with different keys does not reply to this node.
    """
    names, files = {}, {}
    for node in facts.nodes:
        text = facts.cib.attributes(node).get(f"{resource.id}-keys", "")
        if match := re.fullmatch(r"keys (\w+) from (.+)", text):
            names[node], files[node] = match[1], match[2]
        elif text.startswith(PLAINTEXT):
            names[node] = PLAINTEXT
    return names, files


def keys_differ(facts: Facts, resource: Resource) -> bool:
    return len({*keys_in_use(facts, resource)[0].values()}) > 1


def joined(conditions: Iterable[Condition]) -> str:
    return "; ".join(map(str, conditions))

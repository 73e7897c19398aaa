"""Explains why Pacemaker does not run or promote food. A daemon that is not running cannot report that itself.

The doctor, `check`, `status`, `member` and `switchover` all use these conditions, so they name the same causes.
"""

from __future__ import annotations

from collections.abc import Iterator

from food.client.text import printable
from food.conditions.catalog import Code, Condition
from food.foodctl.doctor import installation, instances
from food.foodctl.doctor.cib import Resource, is_false, is_true
from food.foodctl.doctor.facts import Facts, Food
from food.foodctl.doctor.instances import Instance
from food.foodctl.doctor.locations import hosts

REASON_CHARS_MAX = 300


def of_outage(facts: Facts, food: Food) -> list[Condition]:
    """Return what keeps food from serving. Causes whose remedies can lose writes come last."""
    cib, resource = facts.cib, food.resource
    if not instances.has_dc(cib):
        return [Code.PACEMAKER_STARTING()]
    if found := no_quorum(facts) or disabled(facts, resource):
        return [found]
    causes = [*unmanaged(facts, resource)]
    for node in food.members or hosts(facts, resource):
        causes += of_node(facts, resource, node)
    if installation.keys_differ(facts, resource):
        causes.append(Code.KEYS_DIFFER())
    elif not food.unreachable:
        silent = (node for node in promoted_nodes(facts, resource) if node not in food.versions)
        causes += (Code.PRIMARY_UNREACHABLE(node=node) for node in silent)
    return causes + unfenced(facts)


def of_silent_members(facts: Facts, food: Food) -> list[Condition]:
    """Return why Pacemaker does not run the members that do not answer a working primary."""
    if found := no_quorum(facts):
        return [found]
    return [cause for node in food.silent for cause in of_node(facts, food.resource, node)]


def against_any_move(facts: Facts, resource: Resource, primary: str) -> list[Condition]:
    """Return what keeps Pacemaker from moving the promoted role away from the primary, whatever the target."""
    if found := no_quorum(facts) or disabled(facts, resource):
        return [found]
    own = (one for one in of_node(facts, resource, primary) if one.code is Code.NODE_MAINTENANCE)
    return [*unmanaged(facts, resource), *own, *unfenced(facts)]


def no_quorum(facts: Facts) -> Condition | None:
    """Return the condition for a partition without quorum. Unblocking works only with Corosync's `two_node`."""
    if not instances.lacks_quorum(facts.cib):
        return None
    offline = [node for node in facts.nodes if not instances.is_online(facts.cib, node)]
    if len(offline) == 1 and facts.corosync.get("quorum.two_node") == "1" and not facts.has_quorum_device:
        return Code.NO_QUORUM_OF_TWO(node=offline[0], command=facts.commands.unblock_quorum(offline[0]))
    absent = offline + ["the quorum device"] * (facts.has_quorum_device and not facts.device_votes)
    return Code.NO_QUORUM(nodes=", ".join(absent) or "the other nodes")


def disabled(facts: Facts, resource: Resource) -> Condition | None:
    """Return the condition for a clone that an operator has stopped on purpose."""
    if resource.is_disabled:
        setting = f"target-role={resource.option('target-role')}"
        command = facts.commands.unset_meta(resource, "target-role", "Promoted")
    elif is_true(facts.cib.option("stop-all-resources")):
        setting, command = "stop-all-resources", facts.commands.option("stop-all-resources", "")
    else:
        return None
    return Code.CLONE_DISABLED(clone=resource.top, setting=setting, command=command)


def unmanaged(facts: Facts, resource: Resource) -> Iterator[Condition]:
    """Yield the settings that keep Pacemaker from acting on the resource on any node."""
    if is_true(facts.cib.option("maintenance-mode")):
        yield Code.CLUSTER_MAINTENANCE(command=facts.commands.option("maintenance-mode", "false"))
    for name, default, is_set in (("is-managed", "true", is_false), ("maintenance", "false", is_true)):
        if is_set(resource.option(name)):
            command = facts.commands.unset_meta(resource, name, default)
            yield Code.CLONE_UNMANAGED(clone=resource.top, setting=f"{name}={resource.option(name)}", command=command)


def unfenced(facts: Facts) -> list[Condition]:
    nodes = (node for node in facts.nodes if instances.awaits_fencing(facts.cib, node))
    return [Code.NODE_UNFENCED(node=node, command=facts.commands.confirm_fencing(node)) for node in nodes]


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
    if found := failure(facts, resource, node):
        causes.append(found)
    if not causes and instances.instance(cib, resource, node) is Instance.STOPPED:
        causes.append(Code.INSTANCE_STOPPED(node=node))
    return causes


def failure(facts: Facts, resource: Resource, node: str) -> Condition | None:
    """Return the failure that keeps the resource off the node until a cleanup."""
    hard = instances.hard_failure(facts.cib, resource, node)
    if hard is None and not instances.reached_fail_limit(facts.cib, resource, node):
        return None
    reason = printable(instances.exit_reason(facts.cib, resource, node), REASON_CHARS_MAX)
    is_missing = hard is not None and hard.get("rc-code") == instances.OCF_ERR_INSTALLED
    code = Code.NOT_INSTALLED if is_missing else Code.INSTANCE_FAILED
    command = facts.commands.cleanup(resource.id, node)
    return code(node=node, reason=f" ({reason})" if reason else "", command=command)


def promoted_nodes(facts: Facts, resource: Resource) -> list[str]:
    return [node for node in facts.nodes if instances.instance(facts.cib, resource, node) is Instance.PROMOTED]

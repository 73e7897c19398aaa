"""Query Pacemaker, Corosync and the fence agents for the facts. Nothing is changed."""

from __future__ import annotations

import dataclasses
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from xml.etree import ElementTree

from food import __version__
from food.pacemaker import instances
from food.pacemaker.cib import Cib, Resource, score
from food.pacemaker.cli import is_installed, run
from food.pacemaker.facts import fence_agents, fence_devices, sbd_config
from food.pacemaker.facts.model import WAIT_FOR_ALL_STATUS, Facts
from food.pacemaker.facts.sbd_config import read_sbd
from food.pacemaker.fencing_history import HISTORY_COMMAND, FencingHistory
from food.shared.cluster.cmap import parse_cmap
from food.shared.cluster.pause_threshold import CMAP_PREFIXES
from food.shared.errors import Unavailable

# attrd_updater's exit codes for an attribute that no node has (78 in Pacemaker 2.1.5)
NO_SUCH_ATTRIBUTE_CODES = (1, 78, 105)


def read_cluster(timeout_s: float | None = None) -> Facts:
    """Read the CIB and Corosync's runtime configuration, with a timeout of `timeout_s` seconds for each.

    food's daemons are not queried, so the result lists no food resources yet.
    """
    cib = read_cib(timeout_s)
    prefixes = "quorum.", "nodelist.", WAIT_FOR_ALL_STATUS, *CMAP_PREFIXES
    corosync = parse_cmap(run("corosync-cmapctl", *prefixes, timeout_s=timeout_s))
    facts = Facts(cib, corosync, (), time.time(), __version__, has_pcs=is_installed("pcs"))
    if lost := [node for node in facts.nodes if instances.awaits_fencing(cib, node)]:
        # Without the history, no node counts as being fenced, so the advice includes the remedy.
        with suppress(Unavailable, ElementTree.ParseError, ValueError):
            history = FencingHistory(ElementTree.fromstring(run(*HISTORY_COMMAND, timeout_s=timeout_s)))
            return dataclasses.replace(facts, being_fenced=[node for node in lost if _is_being_fenced(node, history)])
    return facts


def read_cluster_or_explain() -> Facts:
    """Call `read_cluster`, and add a remedy to its error."""
    try:
        return read_cluster()
    except (Unavailable, ElementTree.ParseError) as error:
        raise explain_unreadable_cluster(error) from None


def explain_unreadable_cluster(error: Exception) -> Unavailable:
    """Return an error of `read_cluster` with its remedy."""
    remedy = "Run this on a node where Pacemaker runs, or start the cluster here"
    with suppress(Unavailable):
        remedy = sbd_config.explain_failed_start(parse_cmap(run("corosync-cmapctl", "quorum."))) or remedy
    return Unavailable(f"the cluster's configuration cannot be read ({error}). {remedy}")


def _is_being_fenced(node: str, history: FencingHistory) -> bool:
    """Return whether a fencing of the node is pending or has succeeded, and the last completed one has not failed.

    Pacemaker repeats a failed attempt, so a pending one alone says nothing. The CIB shows a success a moment later.
    """
    record = history.record_of(node)
    return record.attempts > 0 and not record.failed_at


def read_cib(timeout_s: float | None = None) -> Cib:
    return Cib(ElementTree.fromstring(run("cibadmin", "--query", timeout_s=timeout_s)))


def add_votes(facts: Facts) -> Facts:
    """Add which nodes get the quorum device's vote."""
    if not facts.has_quorum_device:
        return dataclasses.replace(facts, device_votes=False)
    output = run("corosync-quorumtool", "-s", accepted=(0, 2))  # 2: no quorum
    names = (facts.cib.names.get(node_id, f"node {node_id}") for node_id in voteless_node_ids(output))
    peers = [name for name in names if name != facts.local]
    return dataclasses.replace(facts, device_votes=device_votes(output), voteless_peers=peers)


def device_votes(output: str) -> bool:
    """Return whether corosync-quorumtool's output shows a vote from the quorum device, which it lists as node 0."""
    return re.search(r"^\s*(?:0x)?0+\s+[1-9]\d*\s+Qdevice", output, re.M) is not None


def voteless_node_ids(output: str) -> list[str]:
    """Return the nodes whose flags in corosync-quorumtool's output say "not registered" or "no vote"."""
    return re.findall(r"^\s*(\d+)\s+\d+\s+(?:NR|N?A,NV,N?MW) ", output, re.M)


def add_device_facts(facts: Facts) -> Facts:
    """Add what the fencer, the fence agents and sbd say about the fence devices."""
    lacking = [device.id for device in fence_devices.devices(facts.cib) if _lacks_action(facts.cib, device)]
    return dataclasses.replace(facts, sbd=read_sbd(facts.cib), fencer=dict(ask_fencer(facts)), lacking_action=lacking)


def _lacks_action(cib: Cib, device: Resource) -> bool:
    action = fence_agents.action_of(device, fence_devices.requested_action(cib))
    if action in ("off", "reboot"):
        return False
    try:
        metadata = ElementTree.fromstring(run("stonith_admin", "--metadata", f"--agent={device.agent}"))
    except (Unavailable, ElementTree.ParseError):
        return False
    return all(one.get("name", "").lower() != action for one in metadata.iter("action"))


def ask_fencer(facts: Facts) -> Iterator[tuple[str, frozenset[str]]]:
    """Yield each other node with the IDs of the devices that the local fencer would use against it.

    The fencer queries devices that have no static host list. It does not report which ones can fence its own node.
    """
    if all(map(fence_devices.has_host_list, fence_devices.devices(facts.cib))):
        return
    for node in facts.nodes:
        if node != facts.local:
            try:
                answer = ElementTree.fromstring(run("stonith_admin", f"--list={node}", "--output-as=xml"))
            except (Unavailable, ElementTree.ParseError):
                return  # then the devices are given the benefit of the doubt
            yield node, frozenset(item.text or "" for item in answer.iter("item"))


def hidden_failures(cib: Cib, resource: Resource) -> list[tuple[str, str]] | None:
    """Return (node, attribute) for each fail count that attrd has and the CIB lacks, or None if a query fails.

    The CIB loses a node's attributes when its controller exits. attrd keeps them, and writes them again later.
    """
    intervals_ms = (round(resource.monitor_s(promoted) * 1000) for promoted in (True, False))
    actions = {"start_0", "stop_0", "promote_0", "demote_0", "asyncmon_0", "monitor_0"}
    counts: dict[tuple[str, str], int] = {}
    try:
        for action in sorted(actions | {f"monitor_{interval_ms}" for interval_ms in intervals_ms}):
            name = f"fail-count-{resource.id}#{action}"
            answer = run("attrd_updater", "--query", "--all", "--name", name, accepted=(0, *NO_SUCH_ATTRIBUTE_CODES))
            counts |= {(node, name): score(value) for node, value in re.findall(r'host="(.*?)" value="(.*?)"', answer)}

        def lacking(cib: Cib) -> set[tuple[str, str]]:
            return {
                (node, name) for (node, name), count in counts.items() if count > score(cib.attributes(node).get(name))
            }

        # The first CIB is older than attrd's answer, so it also lacks a failure that has just happened.
        return sorted(lacking(cib) and lacking(cib) & lacking(read_cib()))
    except (Unavailable, ElementTree.ParseError):
        return None

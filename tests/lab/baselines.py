"""Measure Pacemaker's share of a failover, using an agent that does nothing (ocf:pacemaker:Stateful).

Times are wall-clock milliseconds. A failover ends when a promote action succeeds, according to the agent's action log
(guest/Stateful) rather than to polling Pacemaker.
"""

from __future__ import annotations

import statistics
import time
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from lab.cluster import Lab
from lab.errors import LabError

AGENT = "ocf:lab:Stateful"
RESOURCE = "floor"  # the default ID of the baseline clone
ACTIONS_LOG = "/var/log/actions.log"
PROMOTED_TIMEOUT_S = 30.0
SETTLE_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class Event:
    """One line of a node's action log: the start or end of an action."""

    node: str
    resource: str
    action: str  # start, promote, pre-demote (a notify), ...
    edge: str  # begin or end
    at_ms: int
    code: int | None = None  # the exit code, at the end


@dataclass(frozen=True)
class Baseline:
    """The duration of one failover until the promote action ends.

    `ms` counts from the trigger, and `actions_ms` from the first action that the trigger caused.
    """

    ms: int
    actions_ms: int
    promoted: str


def create(lab: Lab, resource: str = RESOURCE) -> None:
    """Create a promotable clone of the recording agent, and wait until it is promoted."""
    lab.run(lab.nodes[0], ["pcs", "resource", "create", resource, AGENT, "promotable"])
    settle(lab, resource)


def events(lab: Lab, resource: str, since_ms: int = 0) -> list[Event]:
    """Return the actions logged for `resource` on all nodes at or after `since_ms`, oldest first."""
    found = []
    for node in lab.nodes:
        path = lab.path(node, ACTIONS_LOG)
        lines = path.read_text().splitlines() if path.exists() else []
        for line in lines:
            fields = line.split()
            if len(fields) < 4 or fields[0] != resource or int(fields[3]) < since_ms:
                continue
            code = int(fields[4]) if len(fields) > 4 else None
            found.append(Event(node, fields[0], fields[1], fields[2], int(fields[3]), code))
    return sorted(found, key=lambda event: event.at_ms)


def promoted_node(lab: Lab, resource: str, from_node: str | None = None) -> str | None:
    """Return the node on which crm_mon shows the clone as promoted, or None."""
    tree = lab.crm_mon(from_node)
    return None if tree is None else promoted_in(tree, resource)


def promoted_in(tree: ElementTree.Element, resource: str) -> str | None:
    for instance in tree.iter("resource"):
        node = instance.find("node")
        if instance.get("id") == resource and instance.get("role") in ("Promoted", "Master") and node is not None:
            return node.get("name")
    return None


def settle(lab: Lab, resource: str) -> str:
    """Wait until all nodes are online, Pacemaker is idle and the clone is promoted; return the promoted node."""
    lab.wait_online()
    lab.run(lab.nodes[0], ["crm_resource", "--wait", f"--timeout={SETTLE_TIMEOUT_S:.0f}"], timeout_s=SETTLE_TIMEOUT_S)
    lab.wait(lambda: promoted_node(lab, resource), PROMOTED_TIMEOUT_S, f"a promoted {resource}")
    node = promoted_node(lab, resource)
    if node is None:
        raise LabError(f"{resource} lost its promoted instance although no fault was injected")
    return node


def measure_move(lab: Lab, resource: str = RESOURCE) -> Baseline:
    """Time `pcs resource move --promoted`.

    pcs takes half a second to start, which counts in `ms` but not in `actions_ms`.
    """
    old = settle(lab, resource)
    return time_promotion(
        lab,
        resource,
        [node for node in lab.nodes if node != old],
        lambda: lab.run(old, ["pcs", "resource", "move", f"{resource}-clone", "--promoted"]),
    )


def measure_score_deleted(lab: Lab, resource: str = RESOURCE) -> Baseline:
    """Time the failover after deleting the promoted node's score, as food's guardian does when the daemon dies.

    Stateful's demote sets a score again, so the same node may be promoted. The actions and their duration are the same.
    """
    old = settle(lab, resource)
    argv = ["attrd_updater", "--name", f"master-{resource}", "--delete", "--node", old]
    return time_promotion(lab, resource, lab.nodes, lambda: lab.run(old, argv))


def measure_power_off(lab: Lab, resource: str = RESOURCE) -> Baseline:
    """Time the failover after the promoted node loses power, then boot it and wait for the cluster to settle."""
    old = settle(lab, resource)
    baseline = time_promotion(lab, resource, [node for node in lab.nodes if node != old], lambda: lab.kill(old))
    lab.wait_fenced(old)
    lab.start(old)
    settle(lab, resource)
    return baseline


def measure_all_off(lab: Lab, resource: str = RESOURCE) -> Baseline:
    """Time the first promotion after all nodes lose power at once and boot again."""
    settle(lab, resource)

    def cycle() -> None:
        lab.kill(*lab.nodes)
        lab.start(*lab.nodes)

    baseline = time_promotion(lab, resource, lab.nodes, cycle)
    settle(lab, resource)
    return baseline


BASELINES: dict[str, Callable[[Lab, str], Baseline]] = {
    "move": measure_move,
    "kill": measure_score_deleted,
    "power_off": measure_power_off,
    "all_off": measure_all_off,
}


def measure_all(
    lab: Lab, resource: str = RESOURCE, rounds: int = 5, names: Collection[str] = tuple(BASELINES)
) -> dict[str, list[Baseline]]:
    """Measure each named baseline `rounds` times, creating the clone if necessary."""
    if lab.run(lab.nodes[0], ["crm_resource", "--resource", resource, "--query-xml"], check=False).returncode:
        create(lab, resource)
    return {
        name: [measure(lab, resource) for _ in range(rounds)] for name, measure in BASELINES.items() if name in names
    }


def table(measured: dict[str, list[Baseline]]) -> str:
    """Format the medians and ranges as a Markdown table, in milliseconds."""
    lines = ["| event | from the trigger, ms | from the first action, ms |", "|---|---|---|"]
    for name, samples in measured.items():
        cells = (
            _summary([baseline.ms for baseline in samples]),
            _summary([baseline.actions_ms for baseline in samples]),
        )
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return "\n".join(lines)


def _summary(values: Sequence[int]) -> str:
    return f"{statistics.median(values):.0f} ({min(values)} to {max(values)})"


def time_promotion(lab: Lab, resource: str, candidates: Sequence[str], trigger: Callable[[], object]) -> Baseline:
    """Call `trigger`, and return the time until one of the candidates is promoted."""
    began_ms = time.time_ns() // 1_000_000
    trigger()

    def done() -> list[Event]:
        return [
            event
            for event in events(lab, resource, began_ms)
            if (event.node in candidates and (event.action, event.edge, event.code) == ("promote", "end", 0))
        ]

    lab.wait(done, PROMOTED_TIMEOUT_S, f"the promotion of {resource} on {', '.join(candidates)}")
    end = done()[0]
    first = next(event for event in events(lab, resource, began_ms) if event.action != "monitor")
    return Baseline(end.at_ms - began_ms, end.at_ms - first.at_ms, end.node)

"""Find the settings that keep Pacemaker from doing something, by simulating the cluster without them."""

from __future__ import annotations

import copy
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from typing import NamedTuple
from xml.etree.ElementTree import Element

from food.pacemaker.cib import Cib
from food.pacemaker.facts.model import Facts
from food.pacemaker.facts.scheduler import FAILED

CULPRITS_MAX = 4  # each one takes about log2(settings) simulations
NODE_ATTRIBUTES = ("standby", "maintenance", "#health", "fail-count-")  # prefixes of names
CLUSTER_OPTIONS = ("maintenance-mode", "node-health-strategy", "placement-strategy", "symmetric-cluster")
# Without one of these, a resource would be of another kind, and its history and constraints would be invalid.
STRUCTURAL_META = ("promotable", "globally-unique", "remote-node")
CONSTRAINT_MEMBERS = ("rsc", "rsc-pattern", "with-rsc", "first", "then")


class Setting(NamedTuple):
    """A constraint or an nvpair of the CIB."""

    id: str
    text: str


def find_culprits(facts: Facts, would_work: Callable[[Facts], bool]) -> list[Setting]:
    """Return settings without which `would_work` is true, although it is false for `facts`. Each one is necessary.

    The list is empty if no such settings are found.
    """

    def works_without(settings: Collection[Setting]) -> bool:
        try:
            return would_work(_without(facts, {setting.id for setting in settings}))
        except FAILED:
            return False

    culprits, suspects = list[Setting](), [setting for setting in _settings(facts.cib) if setting.id]
    if not works_without(suspects):
        return []
    while suspects and len(culprits) < CULPRITS_MAX:
        # Find the shortest prefix of the suspects whose removal helps. Its last one is a culprit.
        last = bisect_left(range(len(suspects) - 1), True, key=lambda n: works_without(culprits + suspects[: n + 1]))
        culprits.append(suspects[last])
        del suspects[last:]
        if works_without(culprits):
            return culprits
    return []


def blame(culprits: Collection[Setting]) -> str:
    """Return the end of a sentence that says what Pacemaker would not do."""
    if not culprits:
        return ", and no single constraint or setting explains that: crm_simulate --live-check --show-scores shows why"
    return f" because of {' and '.join(setting.text for setting in culprits)}"


def _settings(cib: Cib) -> Iterator[Setting]:
    """Yield the settings that can affect placement. If several would do as the culprit, the earliest one is named."""
    for node in (*cib.root.iterfind("configuration/nodes/node"), *cib.root.iterfind("status/node_state")):
        for pair in node.iterfind(".//instance_attributes/nvpair"):
            if pair.get("name", "").startswith(NODE_ATTRIBUTES):
                yield _pair(pair, "the node attribute", f"of {node.get('uname')}")
    for constraint in cib.constraints:
        if constraint.tag == "rsc_location":
            yield _constraint(constraint)
    owners = cib.root.iterfind("configuration/resources//meta_attributes/..")
    for owner in (*owners, *cib.root.iterfind("configuration/rsc_defaults")):
        for pair in owner.iterfind("meta_attributes/nvpair"):
            if pair.get("name") not in STRUCTURAL_META:
                yield _pair(pair, "the meta attribute", f"of {owner.get('id', 'the resource defaults')}")
    for pair in cib.root.iterfind("configuration/crm_config/cluster_property_set/nvpair"):
        if pair.get("name") in CLUSTER_OPTIONS:
            yield _pair(pair, "the property", "of the cluster")
    for constraint in cib.constraints:
        if constraint.tag != "rsc_location":
            yield _constraint(constraint)


def _pair(pair: Element, kind: str, owner: str) -> Setting:
    return Setting(pair.get("id", ""), f"{kind} {pair.get('name')}={pair.get('value')} {owner}")


def _constraint(constraint: Element) -> Setting:
    members = [*map(constraint.get, CONSTRAINT_MEMBERS), *(one.get("id") for one in constraint.iter("resource_ref"))]
    name = constraint.get("id", "")
    return Setting(name, f"the constraint {name} on {', '.join(filter(None, members))}")


def _without(facts: Facts, ids: Collection[str]) -> Facts:
    root = copy.deepcopy(facts.cib.root)
    for parent in (*root.iterfind("configuration/constraints"), *root.iterfind(".//nvpair/..")):
        parent[:] = [child for child in parent if child.get("id") not in ids]
    return replace(facts, cib=Cib(root))

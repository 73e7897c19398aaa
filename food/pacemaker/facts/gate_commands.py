"""Build the shell commands that create the fence gate, put it into the fencing levels, and remove it.

All levels are replaced in one step, so that each node can be fenced at every moment. That step always creates or
deletes a level: only then does the fencer read all levels again. If just an index changes, it keeps the old one too.
"""

from __future__ import annotations

import itertools
import shlex
from collections.abc import Mapping
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from food.pacemaker.cib import is_false
from food.pacemaker.commands import join_commands, modify, nvset_xml
from food.pacemaker.facts import fence_agents, fence_devices, fence_gate
from food.pacemaker.facts.fence_devices import SETUP_LEVEL_PREFIX, FencingMethod
from food.pacemaker.facts.model import Facts

# rsc_defaults must neither stop the gate, nor let it raise its node's priority in a fence race.
META_ATTRIBUTES = {"priority": "0", "target-role": "Started"}


def unused_id(facts: Facts, name: str) -> str:
    candidates = itertools.chain([name], (f"{name}_{number}" for number in itertools.count(2)))
    return next(one for one in candidates if not facts.cib.element(one).get("id"))


def create(facts: Facts, name: str, parameters: Mapping[str, str]) -> str:
    """Return the command that creates the gate. It has no monitor, because it has no state that could fail."""
    given = {key: value for key, value in parameters.items() if value}
    sets = nvset_xml("instance_attributes", name, given) + nvset_xml("meta_attributes", name, META_ATTRIBUTES)
    xml = f'<resources><primitive id="{name}" class="stonith" type="{fence_agents.GATE}">{sets}</primitive></resources>'
    opt_in_nodes = facts.nodes if is_false(facts.cib.option("symmetric-cluster")) else []
    return join_commands(modify(xml), *(facts.commands.allow(name, node) for node in opt_in_nodes))


def set_levels(facts: Facts, gate: str) -> str:
    """Return the command that makes the gate level 1 of both nodes, or "" if the levels are right."""
    wanted = _restored_levels(facts)
    for node in facts.nodes:
        levels = [FencingMethod("1", [gate], ""), *fence_gate.levels_behind(facts, node)]
        present = fence_devices.named_levels(facts, node)
        if [one.ids for one in present] == [one.ids for one in levels] and present[0].number == "1":
            wanted.pop(node.lower(), None)
        else:
            wanted[node.lower()] = _numbered(facts, node, levels)
    return _replace_levels(facts, wanted)


def remove(facts: Facts) -> str:
    """Return the command that removes every gate and the levels that were added with it, or "" if there is none."""
    commands = [command] if (command := _replace_levels(facts, _restored_levels(facts))) else []
    for gate in fence_devices.gates(facts.cib):
        own = (
            one.get("id", "")
            for one in facts.cib.constraints
            if one.tag == "rsc_location" and one.get("rsc") == gate.top
        )
        commands += map(facts.commands.delete_location, own)
        outermost = f'<{facts.cib.element(gate.top).tag} id="{gate.top}"/>'
        alone = len([one for one in facts.cib.resources if one.top == gate.top]) == 1
        commands.append(_cibadmin("--delete", outermost if alone else f'<primitive id="{gate.id}"/>'))
    return " && ".join(commands)


def _restored_levels(facts: Facts) -> dict[str, list[Element]]:
    """Return, by target, the levels without the gate, for each target whose levels the gate has changed."""
    restored: dict[str, list[Element]] = {}
    for target in {level.get("target", "") for level in facts.cib.levels} - {""}:
        levels = fence_devices.levels_of_operator(facts, target)
        if levels != fence_devices.named_levels(facts, target):
            restored[target.lower()] = _numbered(facts, target, levels)
    return restored


def _numbered(facts: Facts, node: str, levels: list[FencingMethod]) -> list[Element]:
    """Return the elements of these levels, numbered from 1. Existing levels keep their IDs."""
    return [
        Element(
            "fencing-level",
            id=level.own_id or unused_id(facts, f"{SETUP_LEVEL_PREFIX}{node}-{index}"),
            target=node,
            index=str(index),
            devices=",".join(level.ids),
        )
        for index, level in enumerate(levels, 1)
    ]


def _replace_levels(facts: Facts, by_target: Mapping[str, list[Element]]) -> str:
    if not by_target:
        return ""
    topology = Element("fencing-topology")
    kept = (level for level in facts.cib.levels if level.get("target", "").lower() not in by_target)
    topology.extend(Element(level.tag, level.attrib) for level in kept)
    topology.extend(level for target in sorted(by_target) for level in by_target[target])
    xml = ElementTree.tostring(topology, "unicode")
    if facts.cib.root.find("configuration/fencing-topology") is None:
        return modify(f"<configuration>{xml}</configuration>")
    return _cibadmin("--replace", xml)


def _cibadmin(action: str, xml: str) -> str:
    return shlex.join(["cibadmin", action, "--xml-text", xml])

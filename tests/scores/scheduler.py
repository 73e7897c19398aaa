"""Pacemaker's real scheduler, run by crm_simulate on a saved CIB.

The saved CIBs (tests/scores/*.xml) come from an idle lab: food's clone runs on all nodes, n1 is promoted, and no node
has a score. Tests set scores with the same command lines that the guardian would run.
"""

from __future__ import annotations

import os
import subprocess
import xml.etree.ElementTree as ET
from pathlib import Path
from typing import NamedTuple

SAVED = Path(__file__).resolve().parent
RESOURCE, CLONE = "food", "food-clone"
SCORE = f"master-{RESOURCE}"
NO_SUCH = 105  # the CLI tools' exit status for a missing attribute
LIMIT_S = 120.0  # crm_simulate takes a tenth of a second, but far longer on a busy machine
DEGRADED = (190, 191)
LISTED_ACTIONS = ("promote", "demote", "start", "stop")  # the actions on food's instances that a Plan lists


class InvalidTransition(AssertionError):
    """The actions of a transition wait for each other, because the constraints contradict each other."""


class Plan(NamedTuple):
    """A transition: its `steps` in execution order, such as "demote n1", and the nodes promoted afterwards."""

    steps: tuple[str, ...]
    promoted: tuple[str, ...]

    def __str__(self) -> str:
        return ", ".join(self.steps)


class Scheduler:
    def __init__(self, size: int, scratch: Path):
        self._scratch = scratch
        self.root = ET.parse(SAVED / f"{size}.xml").getroot()
        self.nodes = [node.get("uname") or "" for node in self.root.iter("node")]
        self.injected: list[str] = []  # crm_simulate's options, until the next plan

    # --- What food's guardian runs ---

    def run(self, argv: list[str]) -> tuple[int, str]:
        """Apply a command line to the CIB as the real tool would, and return (exit status, output)."""
        match argv:
            case ["crm_master", "-r", "food", "-N", node, "-l", "reboot", "-v", value]:
                self.set_score(node, int(value))
            case ["crm_master", "-r", "food", "-N", node, "-l", "reboot", "-D"]:
                self.set_score(node, None)
            case ["crm_attribute", "--promotion=food", "-N", node, "-l", "reboot", "-G", "-q"]:
                score = self.score(node)
                return (NO_SUCH, "") if score is None else (0, f"{score}\n")
            case ["crm_attribute", "--promotion=food", "-N", node, "-l", "forever", "-G", "-q"]:
                pair = self._node(node).find(f"instance_attributes/nvpair[@name='{SCORE}']")
                return (NO_SUCH, "") if pair is None else (0, f"{pair.get('value')}\n")
            case ["crm_attribute", "--promotion=food", "-N", node, "-l", "forever", "--update=-INFINITY"]:
                self._set_permanent(node, SCORE, "-INFINITY")
            case ["cibadmin", "--query", "--xpath", path] if "//lrm_resource[@id='food']" in path:
                return (NO_SUCH if self.root.find(f".{path.partition('[not(')[0]}") is None else 0), ""
            case ["cibadmin", "--query", "--xpath", path] if "self::clone" in path:
                return 0, ET.tostring(self.root.find(".//primitive[@id='food']/.."), "unicode")
            case ["crm_resource", "--resource", clone, "--meta", name, value]:
                value = value.removeprefix("--parameter-value=")
                name = name.removeprefix("--set-parameter=")
                pairs = self.root.find(f".//clone[@id='{clone}']/meta_attributes")
                ET.SubElement(pairs, "nvpair", id=f"{clone}-{name}", name=name, value=value)
            case ["attrd_updater", "--refresh"]:
                pass  # here, the CIB always has what attrd has
            case ["crm_resource", "--fail", "--resource", "food", "--node", node]:
                self.result(node, "asyncmon", 0, 1)
            case _:
                raise AssertionError(f"this command is not simulated: {argv}")
        return 0, ""

    # --- The cluster's state ---

    def score(self, node: str) -> int | None:
        value = next((pair.get("value") for pair in self._attributes(node) if pair.get("name") == SCORE), None)
        return None if value is None else int(value)

    def node_state(self, node: str) -> str:
        return ET.tostring(
            next(found for found in self.root.iter("node_state") if found.get("uname") == node), "unicode"
        )

    def set_score(self, node: str, score: int | None) -> None:
        attributes = self._attributes(node)
        for pair in [pair for pair in attributes if pair.get("name") == SCORE]:
            attributes.remove(pair)
        if score is not None:
            ET.SubElement(attributes, "nvpair", id=f"{SCORE}-{node}", name=SCORE, value=str(score))

    def result(self, node: str, action: str, interval_ms: int, code: int) -> None:
        """Record that an action of food's agent on this node exited with `code`."""
        if code in DEGRADED:  # an injected result would be reported as an unexpected role
            return self._recorded(node, f"{RESOURCE}_{action}_{interval_ms}", code)
        self.injected += ["--op-inject", f"{RESOURCE}_{action}_{interval_ms}@{node}={code}"]
        return None

    def _recorded(self, node: str, operation: str, code: int) -> None:
        """Record the latest result of a recurring action, as Pacemaker's controller does."""
        state = next(found for found in self.root.iter("node_state") if found.get("uname") == node)
        found = next(found for found in state.iter("lrm_rsc_op") if found.get("id") == operation)
        status, _, key = (found.get("transition-magic") or "").partition(";")
        found.set("rc-code", str(code))
        found.set("transition-magic", f"{status.partition(':')[0]}:{code};{key}")

    def fail_node(self, node: str) -> None:
        """Inject a failure of the node, as after a power loss."""
        self.injected += ["--node-fail", node]

    def restore_node(self, node: str) -> None:
        self.injected += ["--node-up", node]

    def standby(self, node: str, on: bool = True) -> None:
        self._set_permanent(node, "standby", "on" if on else None)

    def remove_default_scores(self) -> None:
        """Remove all default scores, as pushing a configuration without them does."""
        for node in self.nodes:
            self._set_permanent(node, SCORE, None)

    def _node(self, node: str) -> ET.Element:
        return next(found for found in self.root.iter("node") if found.get("uname") == node)

    def _set_permanent(self, node: str, name: str, value: str | None) -> None:
        element, identity = self._node(node), f"nodes-{node}-{name}"
        for found in element.findall(f"instance_attributes[@id='{identity}']"):
            element.remove(found)
        if value is not None:
            attributes = ET.SubElement(element, "instance_attributes", id=identity)
            ET.SubElement(attributes, "nvpair", id=f"{identity}-value", name=name, value=value)

    def property(self, name: str, value: str) -> None:
        properties = next(self.root.iter("cluster_property_set"))
        for pair in [pair for pair in properties if pair.get("name") == name]:
            properties.remove(pair)
        ET.SubElement(properties, "nvpair", id=f"test-{name}", name=name, value=value)

    def disable(self, on: bool = True) -> None:
        """Disable the clone as `pcs resource disable food-clone` does, or enable it again."""
        meta = next(one for one in self.root.iter("clone") if one.get("id") == CLONE).find("meta_attributes")
        assert meta is not None
        for pair in [pair for pair in meta if pair.get("name") == "target-role"]:
            meta.remove(pair)
        if on:
            ET.SubElement(meta, "nvpair", id="test-target-role", name="target-role", value="Stopped")

    def prefer(self, node: str, score: int | str, *, others: bool = False) -> None:
        """Add a location rule for the promoted role, as pcs does. With `others`, it applies to all other nodes."""
        constraints = next(self.root.iter("constraints"))
        name = f"test-{len(constraints)}"
        location = ET.SubElement(constraints, "rsc_location", id=name, rsc=CLONE)
        rule = ET.SubElement(location, "rule", id=f"{name}-rule", role="Promoted", score=str(score))
        operation = "ne" if others else "eq"
        ET.SubElement(rule, "expression", id=f"{name}-x", attribute="#uname", operation=operation, value=node)

    def remove_preferences(self) -> None:
        constraints = next(self.root.iter("constraints"))
        for element in list(constraints):
            constraints.remove(element)

    def _attributes(self, node: str) -> ET.Element:
        state = next(found for found in self.root.iter("node_state") if found.get("uname") == node)
        transient = state.find("transient_attributes")
        if transient is None:
            transient = ET.SubElement(state, "transient_attributes", id=state.get("id") or "")
        attributes = transient.find("instance_attributes")
        if attributes is None:
            attributes = ET.SubElement(transient, "instance_attributes", id=f"status-{state.get('id')}")
        return attributes

    # --- Scheduling ---

    def fingerprint(self) -> list[object]:
        """Return a value that changes whenever the scheduler's input does."""
        return [*((element.tag, element.items(), len(element)) for element in self.root.iter()), *self.injected]

    def plan(self) -> Plan:
        """Plan the next transition, and apply it to the saved CIB."""
        before, after = self._scratch / "before.xml", self._scratch / "after.xml"
        ET.ElementTree(self.root).write(before)
        if self.injected:  # a separate run: in a combined one, Pacemaker 3.0.0's XML output ends after the injection
            injected = self._scratch / "injected.xml"
            self._simulate("-x", str(before), "-I", str(injected), *self.injected)
            before = injected
        output = self._simulate("-x", str(before), "-S", "-O", str(after), "--output-as", "xml")
        self.injected = []
        self.root = ET.parse(after).getroot()
        found = ET.fromstring(output)
        steps: list[str] = []
        for action in found.iterfind("transition/*"):
            if action.tag == "fencing_action":
                steps.append(f"fence {action.get('target')}")
            elif (
                action.tag == "rsc_action" and action.get("resource") == RESOURCE and action.get("op") in LISTED_ACTIONS
            ):
                steps.append(f"{action.get('op')} {action.get('node')}")
        status = found.find("revised_cluster_status")
        if status is None:
            status = found.find("cluster_status")
        assert status is not None
        return Plan(tuple(steps), tuple(sorted(self._promoted(status))))

    def _simulate(self, *options: str) -> str:
        environment = {**os.environ, "CIB_shadow_dir": str(self._scratch)}
        argv = ["crm_simulate", *options]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=LIMIT_S, env=environment)
        if "An invalid transition was produced" in done.stdout + done.stderr:
            raise InvalidTransition(" ".join(argv))
        assert done.returncode == 0, f"{' '.join(argv)}: {done.stderr}"
        return done.stdout

    @staticmethod
    def _promoted(status: ET.Element) -> list[str]:
        instances = [one for one in status.iter("resource") if one.get("id", "").partition(":")[0] == RESOURCE]
        promoted = [one for one in instances if one.get("role") == "Promoted"]
        return [node.get("name") or "" for one in promoted for node in one.iter("node")]

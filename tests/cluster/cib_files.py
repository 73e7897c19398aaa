"""Runs pcs, crmsh and Pacemaker's tools on a CIB file instead of a cluster, in a private mount namespace.

No fence agent is run for more than its metadata.
"""

from __future__ import annotations

import dataclasses
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from cluster import recipes
from lab import initial_files, layout
from support.misconfigurations import facts_of
from support.paths import AGENT
from support.scratch import in_scratch

from food.foodctl.doctor.checks.run import run_checks
from food.pacemaker.checks.finding import Finding
from food.pacemaker.cib_copy import set_attribute
from food.pacemaker.facts.locations import IN_SYNC, PRIMARY
from food.pacemaker.facts.model import Facts

# pcs wants the agents' metadata. Pacemaker's own tools work on the file that CIB_file names.
ON_A_FILE = f"""
mkdir -p /var/log/crmsh /usr/lib/ocf/resource.d/food && ln -sf {AGENT} /usr/lib/ocf/resource.d/food/food
install {layout.PACKAGE}/guest/fence_lab /usr/sbin
export CIB_file=/run/cib.xml
pcs() {{ command pcs -f $CIB_file "$@"; }}
crm_node() {{ echo n1; }}
"""


class Outcome(NamedTuple):
    actions: set[str]  # each fencing, and each stop and demote of food, as "ACTION NODE"
    roles: dict[str, str]  # food's final role on each node
    warnings: str  # from crm_verify


class CibFiles:
    """Changes CIBs, which are passed around as text. `directory` holds the temporary files."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._after_recipes: dict[int, str] = {}

    def run(self, cib: str, commands: str) -> str:
        """Run the commands on a CIB, and return the resulting CIB."""
        path = self.directory / "cib.xml"
        path.write_text(cib)
        steps = [f"cp {path} $CIB_file", *filter(None, re.split(r"; (?!do)", commands)), f"cp $CIB_file {path}"]
        done = in_scratch(self.directory, ON_A_FILE + " && ".join(steps))
        assert done.returncode == 0, f"{commands}: {done.stdout}{done.stderr}"
        return path.read_text()

    def after_recipes(self, nodes: int) -> str:
        """Return the lab's CIB with food, as the recipes for pcs create it."""
        if nodes not in self._after_recipes:
            lines = recipes.shell("food.pcs.sh") + (recipes.shell("two-nodes.pcs.sh") if nodes == 2 else [])
            empty = initial_files.cib_xml(layout.Settings("lab", nodes))
            # Without a feature set, pcs makes patches of an old format, and cannot apply them.
            empty = empty.replace("<cib ", '<cib crm_feature_set="3.16.1" ')
            self._after_recipes[nodes] = self.run(empty, " && ".join(lines))
        return self._after_recipes[nodes]

    def simulate(self, *cibs: str) -> Outcome:
        """Start two nodes on the first CIB, with n1 as the primary, and let the scheduler act on each of the others."""
        path, graph = self.directory / "simulated.xml", self.directory / "graph.xml"
        status, actions = ElementTree.Element("status"), set()
        events = ["--quorum=true", "--node-up=n1", "--node-up=n2"]
        for number, cib in enumerate(cibs):
            root = ElementTree.fromstring(cib)
            root.find("status")[:] = status
            root.set("have-quorum", "1")
            for node, score in (("n1", PRIMARY), ("n2", IN_SYNC)):
                set_attribute(root, node, "master-food", str(score))
            ElementTree.ElementTree(root).write(path)
            for _ in range(2):  # a promote may follow a probe or a restart only in the next transition
                argv = ["crm_simulate", "-S", "-x", path, "-O", path, "-G", graph, "--output-as=xml", *events]
                output = subprocess.check_output(argv, env={"PATH": "/usr/sbin", "CIB_shadow_dir": self.directory})
                events = []
                actions |= _disruptive_actions(ElementTree.parse(graph).getroot()) if number else set()
            status = ElementTree.parse(path).find("status")
        final = ElementTree.fromstring(output).find("revised_cluster_status")
        instances = (one for one in final.iter("resource") if one.get("id").partition(":")[0] == "food")
        roles = {node.get("name"): one.get("role") for one in instances for node in one.iter("node")}
        verified = subprocess.run(["/usr/sbin/crm_verify", "-V", "-x", path], capture_output=True, text=True)
        return Outcome(actions, roles, verified.stdout + verified.stderr)


def _disruptive_actions(graph: ElementTree.Element) -> set[str]:
    return {
        f"{action.get('operation')} {action.get('on_node')}"
        for action in graph.iterfind("synapse/action_set/*")
        if action.get("operation") == "stonith"
        or (action.get("operation") in ("stop", "demote") and action.find("primitive[@provider='food']") is not None)
    }


def examine(cib: str, nodes: int = 2, members: Sequence[str] = ()) -> Facts:
    return facts_of(ElementTree.fromstring(cib), nodes, forecast=True, members=members)


def findings(facts: Facts, has_pcs: bool = True) -> list[Finding]:
    return run_checks(dataclasses.replace(facts, has_pcs=has_pcs))

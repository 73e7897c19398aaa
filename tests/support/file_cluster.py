"""A cluster that is only a CIB file, on which `foodctl setup` runs in this process with Pacemaker's real tools.

No daemon runs, so the command ends once it has committed its plan. The agent accepts every parameter.
"""

from __future__ import annotations

import dataclasses
import os
import re
import subprocess
import time
from pathlib import Path
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

import pytest
from support.cib_file import use_cib_file
from support.foodctl import Foodctl, Result
from support.paths import AGENT

from food import __version__
from food.foodctl.doctor.checks import run
from food.foodctl.facts import gather
from food.foodctl.interface import print_result
from food.foodctl.setup import command, defaults, draft
from food.pacemaker import cli
from food.pacemaker.cib import Cib, Resource
from food.pacemaker.facts import fence_delays, queries, scheduler
from food.pacemaker.facts.model import Facts, FoodResource, Forecast, Sbd, food_resources


class FileCluster:
    """`quorum` holds Corosync's keys below `quorum.`, and `msgwait_s` what sbd's disks say, by fence device."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.path, self.nodes, self.has_pcs = directory / "live.xml", ["n1", "n2"], True
        self.quorum: dict[str, str] = {}
        self.votes = "0 1 Qdevice"  # corosync-quorumtool's table
        self.msgwait_s: dict[str, float] = {}
        self.witness_file = directory / "witness"  # the default one, which does not exist until a test writes it
        self.declines_witness = True
        self._monkeypatch = monkeypatch
        agent = directory / "agent"
        agent.write_text(f'#!/bin/sh\n[ "$1" = validate-all ] || exec {AGENT} "$1"\n')
        agent.chmod(0o755)
        use_cib_file(monkeypatch, self.path)
        monkeypatch.setattr(os, "geteuid", lambda: 0)
        monkeypatch.setattr("food.foodctl.pacemaker.agent.AGENT", str(agent))
        monkeypatch.setattr(draft, "SCRATCH_PREFIX", f"{directory}/scratch-")
        monkeypatch.setattr(defaults, "DEFAULT_PATH", str(self.witness_file))
        monkeypatch.setattr(queries, "read_cluster", self.facts)
        monkeypatch.setattr(gather, "ask_daemons", lambda resource, _: FoodResource(resource, {}))
        monkeypatch.setattr(run, "examine_host", lambda _: ())
        monkeypatch.setattr(queries, "ask_fencer", lambda _: ())
        monkeypatch.setattr(queries, "read_sbd", lambda _: Sbd(self.msgwait_s))
        monkeypatch.setattr(queries, "run", self._run)
        monkeypatch.setattr(
            command, "_wait_and_report", lambda options, *others: int(not print_result(options, "", others[-1]))
        )

    def skip_simulations(self, *, of_plans: bool = True) -> None:
        """Assume that this node is the primary, every failover works and no plan stops anything, to save time."""

        def add_forecast(facts: Facts) -> Facts:
            delays_s = dict.fromkeys(facts.nodes, 0) | {facts.local: fence_delays.possible_priority_delay_s(facts)}
            forecast = Forecast({food.resource.id: [] for food in facts.foods}, delays_s)
            return dataclasses.replace(facts, forecast=forecast)

        self._monkeypatch.setattr(scheduler, "add_forecast", add_forecast)
        if of_plans:
            self._monkeypatch.setattr(scheduler, "stops_of_change", lambda before, after: {})

    def load(self, root: Element) -> None:
        """Make this the cluster's CIB, with a DC, quorum and all its nodes online."""
        root.attrib |= {"dc-uuid": "1", "have-quorum": "1", "crm_feature_set": "3.16.1"}
        status, nodes = root.find("status"), root.findall("configuration/nodes/node")
        online = {"in_ccm": "true", "crmd": "online", "join": "member", "expected": "member"}
        for node in nodes:
            SubElement(status, "node_state", node.attrib | online)
        self.nodes = [node.get("uname") for node in nodes]
        self.quorum = {"two_node": str(int(len(nodes) == 2))}
        self.path.write_bytes(ElementTree.tostring(root))

    def facts(self) -> Facts:
        keys = {f"nodelist.node.{place}.name": name for place, name in enumerate(self.nodes)}
        keys |= {f"quorum.{key}": value for key, value in self.quorum.items()} | {"nodelist.local_node_pos": "0"}
        keys |= {"runtime.config.totem.token": "3000", "runtime.config.totem.consensus": "3600"}
        return Facts(self.cib, keys, (), time.time(), __version__, has_pcs=self.has_pcs)

    @property
    def cib(self) -> Cib:
        return Cib(ElementTree.parse(self.path).getroot())

    def resource(self, name: str = "food") -> Resource:
        return next(one for one in self.cib.resources if one.id == name)

    def sh(self, script: str) -> None:
        """Run Pacemaker's tools on the cluster, as another administrator would."""
        subprocess.run(["sh", "-ec", script], env=cli.environment(), check=True, capture_output=True)

    def setup(self, *words: object, code: int | None = 0) -> Result:
        """Run `foodctl setup` with JSON output. Assert that only a run that reports a change has made one.

        With `declines_witness`, add `witness=` to a command that creates a clone and names no witness.
        """
        before = self.path.read_text()
        if self.declines_witness and self._creates_without_witness(" ".join(map(str, words))):
            words = (*words, "witness=")
        result = Foodctl()("--output=json", "setup", *words, code=code)
        assert result.json().get("changed", False) == (self.path.read_text() != before), result
        return result

    def _creates_without_witness(self, arguments: str) -> bool:
        named = re.search(r"--id[= ](\S+)", arguments)
        return "witness" not in arguments and not food_resources(self.cib, named and named[1])

    def _run(self, *argv: str, **options: object) -> str:
        return self.votes if argv[0] == "corosync-quorumtool" else cli.run(*argv, **options)


def settings(root: Element) -> set[tuple[str, ...]]:
    """Return the cluster's properties, and the resources' attributes and operations, without the nvpairs' IDs."""
    found = {("cluster", pair.get("name"), pair.get("value")) for pair in root.iterfind(".//crm_config//nvpair")}
    for resource in (*root.iter("clone"), *root.iter("primitive")):
        found |= {(resource.get("id"), one.get("name"), one.get("value")) for one in resource.iterfind("*/nvpair")}
    for operation in root.iterfind(".//primitive[@provider='food']//op"):
        found.add(tuple(operation.get(name, "").removesuffix("s") for name in ("name", "role", "interval", "timeout")))
    return found

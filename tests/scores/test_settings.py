"""The guardian and the doctor read settings as Pacemaker does, and their remedies change the setting in effect.

The oracle is the installed Pacemaker, whose tools work on a saved CIB.
"""

from __future__ import annotations

import os
import random
import re
import shlex
import subprocess
import xml.etree.ElementTree as ET
from pathlib import Path

import pytest
from scores.scheduler import LIMIT_S, SAVED
from support.long import SEED, size
from support.marks import plain_cases
from support.misconfigurations import facts_of, recorded

from food.foodctl.doctor.checks.run import run_checks
from food.pacemaker.checks.sbd_quorum import examine_reaction
from food.pacemaker.cib import Cib, is_false, is_true, seconds
from food.pacemaker.facts.model import food_resources
from food.pacemaker.node_state import NodeState, get_node_state, parse_node_state
from food.pacemaker.tools import Instance
from food.shared.cluster.cluster_options import NEW_NAMES, ClusterOptions

BOOLEANS = ("true", "false", "Off", "N", "0", "yes", "disabled", "")
DURATIONS = ("7", "90s", "1.5m", "2minutes", "3000MS", "4 sec", "PT1M5S", "pt9s", "-5", "1h", "soon", "")
VALUES = {
    "stonith-enabled": BOOLEANS,
    "fencing-enabled": BOOLEANS,
    "maintenance-mode": BOOLEANS,
    "no-quorum-policy": ("ignore", "IGNORE", "stop", "never"),
    "priority-fencing-delay": DURATIONS,
}
OLD, NEW = "3.20.1", "3.20.5"  # the feature sets of Pacemaker 3.0.1 and 3.0.2
SET_NEW = "crm_attribute --name fencing-{0} --update {1} && crm_attribute --name {2} --delete".format
NEVER = '<rule id="{0}-rule" score="0"><date_expression id="{0}-date" operation="lt" end="2001-01-01"/></rule>'


def nvset(name: str, values: dict[str, str], more: str = "", inner: str = "", tag="cluster_property_set") -> str:
    pairs = "".join(f'<nvpair id="{name}-{key}" name="{key}" value="{value}"/>' for key, value in values.items())
    return f'<{tag} id="{name}" {more}>{inner}{pairs}</{tag}>'


class SavedCib:
    """A CIB of two nodes in a file, as the installed Pacemaker would have written it."""

    def __init__(self, path: Path, sets: list[str], clone: str = "") -> None:
        self.path, root = path, ET.parse(SAVED / "2.xml").getroot()
        root.find(".//crm_config")[:] = map(ET.fromstring, sets)
        root.find(".//clone").extend([ET.fromstring(clone)] if clone else [])
        root.set("crm_feature_set", re.search(r"Supporting v([\d.]+)", self.run("pacemakerd --features"))[1])
        ET.ElementTree(root).write(path)

    def run(self, command: str) -> str:
        env = os.environ | {"CIB_file": str(self.path), "PATH": f"{os.environ['PATH']}:/usr/sbin"}
        done = subprocess.run(
            ["sh", "-c", command], env=env, capture_output=True, text=True, timeout=LIMIT_S, check=False
        )
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    def by_pacemaker(self, path: str = "summary/cluster_options") -> dict[str, str]:
        return ET.fromstring(self.run("crm_mon --output-as=xml")).find(path).attrib

    def by_doctor(self) -> Cib:
        return Cib(ET.parse(self.path).getroot())

    def by_guardian(self) -> NodeState:
        return parse_node_state(0, self.run(shlex.join(get_node_state(Instance("food", "n1"), "n2"))))[1]


@pytest.mark.parametrize("seed", range(SEED, SEED + size(1, 60, 60)))
def test_cluster_options_are_read_as_pacemaker_reads_them(seed: int, tmp_path: Path) -> None:
    rng, sets = random.Random(seed), []
    for name in rng.sample(["cib-bootstrap-options", "first", "second"], rng.randint(1, 3)):
        values = {key: rng.choice(choices) for key, choices in VALUES.items() if rng.random() < 0.7}
        sets.append(nvset(name, values, rng.choice(["", 'score="10"', 'score="INFINITY"', 'score="-1"'])))
    saved = SavedCib(tmp_path / "cib.xml", sets)
    real, cib, state = saved.by_pacemaker(), saved.by_doctor(), saved.by_guardian()
    is_off = real["stonith-enabled"] == "false"
    assert is_false(cib.option("stonith-enabled")) == state.fencing_disabled == is_off, sets
    assert is_true(cib.option("maintenance-mode")) == state.maintenance == (real["maintenance-mode"] == "true"), sets
    assert (cib.option("no-quorum-policy") == "ignore") == (real["no-quorum-policy"] == "ignore"), sets
    assert seconds(cib.option("priority-fencing-delay")) * 1000 == int(real["priority-fencing-delay-ms"]), sets
    assert state.fencing_remedy == cib.options.command("stonith-enabled", "true")

    saved.run(cib.options.command("stonith-enabled", "true" if is_off else "false", has_pcs=False))
    saved.run(cib.options.command("priority-fencing-delay", "", has_pcs=False))
    real = saved.by_pacemaker()
    assert (real["stonith-enabled"] == "true", real["priority-fencing-delay-ms"]) == (is_off, "0"), sets


@pytest.mark.parametrize("value", size(["off", "never"], *[[*BOOLEANS, "default", "#default"]] * 2))
def test_is_managed_is_read_as_pacemaker_reads_it(value: str, tmp_path: Path) -> None:
    saved = SavedCib(tmp_path / "cib.xml", [], nvset("more", {"is-managed": value}, tag="meta_attributes"))
    [food] = food_resources(saved.by_doctor())
    assert bool([*food.unmanaged_by()]) == (saved.by_pacemaker(".//clone/resource")["managed"] == "false")


def test_the_last_of_two_equal_sets_counts(tmp_path: Path) -> None:
    sets = [nvset(name, {"stonith-enabled": value}) for name, value in (("first", "true"), ("last", "false"))]
    saved = SavedCib(tmp_path / "cib.xml", sets)
    assert saved.by_pacemaker()["stonith-enabled"] == saved.by_doctor().option("stonith-enabled") == "false"
    assert saved.by_guardian().fencing_disabled


def test_parameters_are_inherited_from_the_clone(tmp_path: Path) -> None:
    saved = SavedCib(tmp_path / "cib.xml", [], nvset("more", {"port": "7000"}, tag="instance_attributes"))
    [food] = food_resources(saved.by_doctor())
    assert food.parameters["port"] == saved.run("crm_resource -r food --get-parameter port").strip() == "7000"


def test_a_rule_that_turns_fencing_off_is_reported(tmp_path: Path) -> None:
    window = nvset("window", {"stonith-enabled": "false"}, 'score="1"', NEVER.format("window"))
    saved = SavedCib(tmp_path / "cib.xml", [nvset("usual", {"stonith-enabled": "true"}), window])
    assert saved.by_guardian().fencing_disabled
    assert "option-by-rule" in [one.name for one in run_checks(facts_of(saved.by_doctor().root))]


# --- Versions other than the installed one, according to their sources ---


def findings(feature_set: str, values: dict[str, str]) -> dict[str, str]:
    """Return the commands by finding for two nodes with sbd and a shared disk."""
    root = recorded("sbd with a disk")
    root.set("crm_feature_set", feature_set)
    root.find(".//crm_config")[:] = [ET.fromstring(nvset("options", values))]
    return {one.name: one.command for one in run_checks(facts_of(root))}


@pytest.mark.parametrize(
    ("feature_set", "old", "new", "remedy"),
    [
        (OLD, "false", "true", "pcs property set stonith-enabled=true"),
        (OLD, "true", "false", None),
        (NEW, "false", "true", None),
        (NEW, "true", "false", SET_NEW("enabled", "true", "stonith-enabled")),
        ("3.21.0", "false", "false", SET_NEW("enabled", "true", "stonith-enabled")),
    ],
)
def test_new_names_count_from_3_0_2_on(feature_set: str, old: str, new: str, remedy: str | None) -> None:
    values = {"stonith-enabled": old, "fencing-enabled": new}
    assert findings(feature_set, values).get("fencing-off") == remedy
    _, state = parse_node_state(0, f'<cib crm_feature_set="{feature_set}">{nvset("options", values)}</cib>')
    assert (state.fencing_remedy if state.fencing_disabled else None) == remedy


@plain_cases(1)
@pytest.mark.parametrize("old", NEW_NAMES)
def test_commands_leave_only_the_name_that_the_feature_set_prefers(old: str, tmp_path: Path) -> None:
    """crm_attribute stores any name, so the installed one can run the commands for a later version."""
    new = NEW_NAMES[old]

    def options(feature_set: str, root: ET.Element) -> ClusterOptions:
        root.set("crm_feature_set", feature_set)
        return Cib(root).options

    unset = SavedCib(tmp_path / "cib.xml", []).by_doctor().root
    assert options(OLD, unset).command(old, "1") == f"pcs property set {old}=1"
    assert options(NEW, unset).command(old, "1") == f"pcs property set {new}=1"
    assert options(NEW, unset).name_in_effect(old) == new

    saved = SavedCib(tmp_path / "cib.xml", [nvset(name, {old: "0"}) for name in ("first", "second")])
    saved.run(options(NEW, saved.by_doctor().root).command(old, "1"))
    pairs = saved.by_doctor().root.iterfind(".//crm_config//nvpair")
    assert [(pair.get("name"), pair.get("value")) for pair in pairs] == [(new, "1")]


@pytest.mark.parametrize(
    ("feature_set", "old", "new", "unset"),
    [
        (OLD, "10", "0", ["stonith"]),
        (OLD, "0", "10", []),
        (OLD, "auto", "0", ["stonith"]),
        (NEW, "10", "0", []),
        (NEW, "10", "10", ["stonith", "fencing"]),
    ],
)
def test_a_trusted_watchdog_is_found_and_unset(feature_set: str, old: str, new: str, unset: list[str]) -> None:
    found = findings(feature_set, {"stonith-watchdog-timeout": old, "fencing-watchdog-timeout": new})
    assert re.findall(r"(\w+)-watchdog-timeout", found.get("watchdog-trusted", "")) == unset


@pytest.mark.parametrize(
    ("feature_set", "old", "new", "remedy"),
    [
        (OLD, "stop", "panic", "pcs property set fence-reaction=panic"),
        (OLD, "panic", "stop", None),
        (NEW, "stop", "panic", None),
        (NEW, "panic", "stop", SET_NEW("reaction", "panic", "fence-reaction")),
    ],
)
def test_the_reaction_to_a_fencing_is_read_and_set_under_the_name_in_effect(
    feature_set: str, old: str, new: str, remedy: str | None
) -> None:
    root = recorded("sbd without a disk")
    root.set("crm_feature_set", feature_set)
    root.find(".//crm_config/*").extend(ET.fromstring(nvset("more", {"fence-reaction": old, "fencing-reaction": new})))
    assert next((one.command for one in examine_reaction(facts_of(root))), None) == remedy

"""Tests that the doctor prints words, and no ready command, wherever its usual command would make things worse.

tests/cluster/test_remedies.py runs the commands that it does print.
"""

from __future__ import annotations

import dataclasses
from xml.etree import ElementTree

import pytest
from support.misconfigurations import CASES, facts_of, recorded

from food.foodctl.doctor.checks.host import firewall
from food.foodctl.doctor.checks.run import run_checks
from food.foodctl.facts import causes
from food.pacemaker.checks.finding import DANGER, Finding
from food.pacemaker.facts.model import Facts
from food.shared.host import fapolicyd

TWO, THREE = "the recipes for two nodes", "the recipe for three nodes"
FOOD, DEVICE = ".//primitive[@id='food']", ".//primitive[@id='fencing']"


def facts(name: str, *additions: tuple[str, str], without: str = "", **quorum: str) -> Facts:
    """Return the facts for a recorded case with XML added below these paths, and without the resource `without`."""
    root = recorded(name)
    root.find(".//resources")[:] = [one for one in root.find(".//resources") if one.get("id") != without]
    for path, xml in additions:
        root.find(path).extend(ElementTree.fromstring(f"<all>{xml}</all>"))
    return facts_of(root, CASES[name].nodes, **quorum)


def commands(found: Facts, finding: str) -> list[str]:
    """Return the commands of all findings of this name, with pcs and without it."""
    both = (run_checks(dataclasses.replace(found, has_pcs=has_pcs)) for has_pcs in (True, False))
    printed = [one.command for findings in both for one in findings if one.name == finding]
    assert printed, f"there is no finding {finding}"
    return printed


def pairs(tag: str, name: str, rule: str = "", **values: str) -> str:
    inner = "".join(f'<nvpair id="{name}-{key}" name="{key}" value="{value}"/>' for key, value in values.items())
    return f'<{tag} id="{name}">{rule}{inner}</{tag}>'


def location(name: str, node: str, score: str, target: str = 'rsc="food-clone"', more: str = "") -> tuple[str, str]:
    return ".//constraints", f'<rsc_location id="{name}" {target} node="{node}" score="{score}" {more}/>'


def option(name: str, value: str) -> tuple[str, str]:
    return ".//cluster_property_set", f'<nvpair id="{name}" name="{name}" value="{value}"/>'


ON_N1 = '<rule id="r" score="INFINITY"><expression id="e" attribute="#uname" operation="eq" value="n1"/></rule>'
CYCLE = pairs("instance_attributes", "cycle", method="cycle")
TEMPLATE = f'<template id="t" class="stonith" type="fence_ipmilan">{CYCLE}</template><primitive id="p" template="t"/>'
GROUP = (
    '<group id="g"><primitive id="disk" class="ocf" provider="heartbeat" type="Filesystem"/>'
    '<primitive id="food" class="ocf" provider="food" type="food"/></group>'
)
OTHER_FOOD = '<primitive id="food" class="ocf" provider="pacemaker" type="Dummy"/>'
OPT_IN = option("symmetric-cluster", "false"), location("a", "n1", "100"), location("b", "n2", "0")
EXCLUSIVE = location("a", "n1", "0", 'rsc="fencing"', 'resource-discovery="exclusive"')
# What the usual command would do, the finding, and how to get it.
HARMS = {
    "unmanage every resource": ("fencing-off", lambda: facts("fencing off, three nodes", without="fencing")),
    "trust method=cycle": ("fencing-off", lambda: facts("fencing off", (DEVICE, CYCLE))),
    "enable an unsafe device": ("no-fence-device", lambda: facts("a disabled device", (DEVICE, CYCLE))),
    "cut only one power feed": ("no-fence-device", lambda: facts("only kdump in the levels")),
    "not override an exclusive constraint": ("no-fence-device", lambda: facts(TWO, EXCLUSIVE)),
    "outlast the fencing timeout": ("method-cycle", lambda: facts("method=cycle by default")),
    "not change the template": ("method-cycle", lambda: facts(TWO, (".//resources", TEMPLATE))),
    "change one node only": (
        "method-cycle",
        lambda: facts(TWO, (DEVICE, CYCLE + pairs("instance_attributes", "ruled", ON_N1, delay="0"))),
    ),
    "restart every resource": (
        "method-cycle",
        lambda: facts(TWO, (DEVICE, CYCLE + pairs("meta_attributes", "m", provides="unfencing"))),
    ),
    "end the survivor's resources": ("quorum-ignored", lambda: facts("quorum is ignored", two_node="0")),
    "leave the cluster stopped": ("no-two-node", lambda: facts(TWO, two_node="0")),
    "stop food in an opt-in cluster": ("preference", lambda: facts(TWO, *OPT_IN)),
    "move other resources": ("preference", lambda: facts("a small preference by a pattern")),
    "drop a rule for all nodes": ("ban", lambda: facts("only one node may be promoted")),
    "promote the small machine": (
        "ban",
        lambda: facts(THREE, location("food-never-leads", "n3", "-INFINITY", more='role="Promoted"')),
    ),
    "separate the primary from its address": ("colocation", lambda: facts("food follows a resource")),
    "mount a file system twice": ("not-promotable", lambda: facts(TWO, (".//resources", GROUP), without="food-clone")),
    "overwrite another resource": ("no-resource", lambda: facts("no food", (".//resources", OTHER_FOOD))),
    "start food beside the unit's": ("external", lambda: facts("external")),
}


@pytest.mark.parametrize("harm", HARMS)
def test_no_command_is_printed_if_it_would(harm: str) -> None:
    finding, make = HARMS[harm]
    assert not any(commands(make(), finding))


def test_a_plain_clone_of_food_alone_is_made_promotable() -> None:
    reread = dataclasses.replace(facts("a plain clone"), cib=facts("a plain clone").cib)  # as during an outage
    assert all(commands(reread, "not-promotable"))


def test_quorum_stays_ignored_while_there_is_none() -> None:
    found = facts("quorum is ignored")
    assert all(commands(found, "quorum-ignored"))
    found.cib.root.attrib |= {"dc-uuid": "1", "have-quorum": "0"}
    assert not any(commands(found, "quorum-ignored"))


def test_no_command_copies_a_secret_or_demands_one() -> None:
    found = facts(TWO)
    found.cib.transient.update(n1={"food-keys": "keys 1 from /etc/key"}, n2={"food-keys": "PLAINTEXT"})
    assert not any(commands(found, "plaintext"))
    assert not any("/etc/key" in command for command in commands(found, "keys-differ"))


def test_a_cause_without_a_command_still_has_a_remedy() -> None:
    found = facts(TWO, (FOOD, pairs("meta_attributes", "m", **{"target-role": "Stopped"})))
    ElementTree.SubElement(found.cib.element("food"), "meta_attributes", {"id-ref": "m"})
    assert causes.disabled(found, found.foods[0].resource).text.endswith(causes.UNSET)


@pytest.mark.parametrize("name", ["missing_as_off", "missing-as-off"])
@pytest.mark.parametrize("value", ["true", "false", "0"])
def test_missing_as_off_counts_whatever_its_value(name: str, value: str) -> None:
    found = facts(TWO, (DEVICE, pairs("instance_attributes", "more", **{name: value})))
    assert all(command.endswith(f"--delete-parameter {name}") for command in commands(found, "missing-as-off"))


def test_a_fencing_level_is_changed_in_one_step() -> None:
    assert not any("&&" in one for one in commands(facts("a fabric agent as the second level"), "node-left-running"))


def test_clone_max_is_raised_only_to_the_number_of_members() -> None:
    found = facts_of(recorded("nobody may be promoted"), forecast=True, members=["n1", "n2"])
    found.foods[0].resource.meta["clone-max"] = ("1", "food-clone")
    assert "pcs resource meta food-clone clone-max=2" in commands(found, "no-failover")


def test_no_command_opens_the_firewall_for_an_unencrypted_store(monkeypatch: pytest.MonkeyPatch) -> None:
    blocked, found = Finding(DANGER, "firewall", "blocked", "Open the ports", "firewall-cmd"), facts(TWO)
    monkeypatch.setattr(firewall, "_blocked_ports", lambda *_: [blocked])
    for plaintext, command in (("no", blocked.command), ("insecure-no-keys", "")):
        assert [one.command for one in firewall.examine(found, found.foods[0], {"plaintext": plaintext})] == [command]


def test_trusting_one_library_keeps_the_trust_in_another(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    earlier, denied = tmp_path / "zmq", tmp_path / "msgpack"
    for directory in (earlier / "backend", denied):
        directory.mkdir(parents=True)
    lines = (f"{path}/__init__.py 12 {'ab' * 32}\n" for path in (earlier / "backend", earlier, tmp_path / "removed"))
    (tmp_path / "food").write_text("# AUTOGENERATED FILE VERSION 2\n" + "".join(lines))
    monkeypatch.setattr(fapolicyd, "TRUST_FILE", str(tmp_path / "food"))
    monkeypatch.setattr(fapolicyd, "INSTALLED", ())
    assert f"for path in {earlier} {denied}; do" in fapolicyd.command_to_trust("/usr/bin/python3", [str(denied)])

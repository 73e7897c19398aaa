"""The guardian and the doctor name the followers of the primary that a failover would leave stopped, and no others.

The oracle plays the loss of the primary's node with crm_simulate until nothing changes.
"""

from __future__ import annotations

import copy
import dataclasses
import os
import subprocess
import xml.etree.ElementTree as ET
from random import Random

import pytest
from scores.scheduler import Scheduler
from support.long import SEED, size
from support.marks import only_long
from support.misconfigurations import facts_of

from food.foodctl.doctor.checks.run import run_checks
from food.pacemaker.promotion import simulation
from food.shared.cluster.cluster_options import INFINITY

LOSS = {"scores": {"n1": -INFINITY, "n2": 1000}, "lost": ["n1"]}
TRANSITIONS = 3


def dummy(name, meta=""):
    return f'<primitive id="{name}" class="ocf" provider="pacemaker" type="Dummy">{meta}</primitive>'


def colocation(follower, leader="food-clone", score="INFINITY", role="Promoted"):
    with_role = f'with-rsc-role="{role}"' if leader == "food-clone" and role else ""
    return f'<rsc_colocation id="{follower}-with" rsc="{follower}" with-rsc="{leader}" {with_role} score="{score}"/>'


def ban(name, prefix="ban"):
    return f'<rsc_location id="{prefix}-{name}" rsc="{name}" node="n2" score="-INFINITY"/>'


def meta(name, value):
    return f'<meta_attributes id="meta"><nvpair id="pair" name="{name}" value="{value}"/></meta_attributes>'


GROUP = f'<group id="group">{dummy("a")}{dummy("b")}{dummy("c")}</group>'
THREE = dummy("a") + dummy("b") + dummy("c")
SETS = """<rsc_colocation id="sets" score="INFINITY">
<resource_set id="followers"><resource_ref id="a"/><resource_ref id="b"/></resource_set>
<resource_set id="leader" role="Promoted"><resource_ref id="food-clone"/></resource_set></rsc_colocation>"""
# The resources, their constraints, and which of them follow the primary.
LAYOUTS = {
    "one": (THREE, colocation("a"), "a"),
    "group": (GROUP, colocation("group"), "abc"),
    "member of a group": (GROUP, colocation("a"), "abc"),
    "chain": (THREE, colocation("a") + colocation("b", "a") + colocation("c", "b"), "abc"),
    "sets": (THREE, SETS, "ab"),
    "optional": (THREE, colocation("a", score="100") + colocation("b", "a"), "ab"),
    "clone": (f'<clone id="all">{dummy("a")}</clone>{dummy("b")}{dummy("c")}', colocation("all", score="100"), "a"),
    "any role": (THREE, colocation("a", role=""), ""),
    "apart": (THREE, colocation("a", score="-100"), ""),
}


def cluster_with(resources, constraints, scratch):
    cluster = Scheduler(2, scratch)
    cluster.set_score("n1", 1000)
    cluster.set_score("n2", 100)
    add(cluster, "resources", resources)
    add(cluster, "constraints", constraints)
    settle(cluster)
    return cluster


def add(cluster, tag, xml):
    next(cluster.root.iter(tag)).extend(ET.fromstring(f"<all>{xml}</all>"))


def settle(cluster):
    for _ in range(TRANSITIONS):
        cluster.plan()


def fail_on(cluster, node, name):
    pair = ET.Element("nvpair", id=f"failed-{name}-{node}", name=f"fail-count-{name}#start_0", value="INFINITY")
    cluster.root.find(f".//node_state[@uname='{node}']/transient_attributes/instance_attributes").append(pair)


def run_tool(cluster, scratch, command):
    path = scratch / "tool.xml"
    ET.ElementTree(cluster.root).write(path)
    output = subprocess.check_output(command, shell=True, env=os.environ | {"CIB_file": str(path)})
    cluster.root = ET.parse(path).getroot()
    return output


def running(cluster, scratch):
    status = ET.fromstring(run_tool(cluster, scratch, "crm_mon --output-as=xml"))
    return {one.get("id").partition(":")[0] for one in status.iter("resource") if one.get("active") == "true"}


def by_guardian(cluster):
    plan = simulation.simulate(copy.deepcopy(cluster.root), "food", "n2", LOSS)
    assert plan["promoted"] == ["n2"]
    return plan.get("stranded", [])


def facts(cluster):
    return dataclasses.replace(
        facts_of(copy.deepcopy(cluster.root), 2, forecast=True, members=cluster.nodes), has_pcs=False
    )


def by_doctor(cluster):
    stranded = facts(cluster).forecast.stranded
    return stranded["food"].resources if stranded else []


def findings(cluster):
    return [one for one in run_checks(facts(cluster)) if one.name in ("follower-stranded", "left-by-move")]


CASES = [(layout, victim, cause) for layout in LAYOUTS for victim in "abc" for cause in ("ban", "failure")]


@pytest.mark.parametrize(("layout", "victim", "cause"), Random(SEED).sample(CASES, size(1, len(CASES), len(CASES))))
def test_exactly_the_followers_that_stay_stopped_are_named(layout, victim, cause, tmp_path, monkeypatch):
    resources, constraints, followers = LAYOUTS[layout]
    cluster = cluster_with(resources, constraints, tmp_path)
    if cause == "ban":
        add(cluster, "constraints", ban(victim))
    else:
        fail_on(cluster, "n2", victim)
    settle(cluster)
    lost = copy.deepcopy(cluster)
    lost.fail_node("n1")
    lost.set_score("n1", None)
    settle(lost)
    expected = sorted({*followers} & running(cluster, tmp_path) - running(lost, tmp_path))
    assert (victim in expected) == (victim in followers)
    assert by_guardian(cluster) == by_doctor(cluster) == expected
    monkeypatch.setattr(simulation, "_first_plan", lambda *_: None)
    assert by_guardian(cluster) == expected


@only_long
@pytest.mark.parametrize("setting", [("target-role", "Stopped"), ("is-managed", "false"), ("maintenance", "true")])
def test_a_follower_that_is_disabled_or_unmanaged_is_not_named(setting, tmp_path):
    cluster = cluster_with(dummy("a"), colocation("a") + ban("a"), tmp_path)
    assert by_guardian(cluster) == ["a"]
    cluster.root.find(".//primitive[@id='a']").append(ET.fromstring(meta(*setting)))
    assert by_guardian(cluster) == by_doctor(cluster) == []


@only_long
def test_the_warning_stays_when_the_follower_fails_on_the_primary_too(tmp_path):
    cluster = cluster_with(dummy("a"), colocation("a"), tmp_path)
    for node in ("n2", "n1"):
        fail_on(cluster, node, "a")
        settle(cluster)
        assert by_guardian(cluster) == by_doctor(cluster) == ["a"]
    assert "a" not in running(cluster, tmp_path)
    [finding] = findings(cluster)
    assert "a runs on no node" in finding.text
    cluster.root.find(".//primitive[@id='a']").append(ET.fromstring(meta("is-managed", "false")))
    assert by_guardian(cluster) == by_doctor(cluster) == []


@only_long
@pytest.mark.parametrize(("banned", "prefix"), [("b", "ban"), ("a", "cli-ban")])
def test_a_ban_has_one_finding_whose_command_lifts_it(banned, prefix, tmp_path):
    cluster = cluster_with(THREE, LAYOUTS["chain"][1] + ban(banned, prefix), tmp_path)
    [finding] = findings(cluster)
    run_tool(cluster, tmp_path, finding.command)
    assert by_guardian(cluster) == findings(cluster) == []


@only_long
def test_a_ban_for_lost_connectivity_points_to_the_attribute_and_not_to_the_rule(tmp_path):
    rule = """<rsc_location id="connected" rsc="a"><rule id="rule" score="-INFINITY">
    <expression id="test" attribute="pingd" operation="eq" value="0"/></rule></rsc_location>"""
    cluster = cluster_with(dummy("a"), colocation("a") + rule, tmp_path)
    run_tool(cluster, tmp_path, "crm_attribute --node n2 --name pingd --update 0")
    [finding] = findings(cluster)
    assert "pingd is 0 on n2" in finding.remedy and not finding.command
    cluster.root.find(".//node_state[@uname='n2']").attrib |= {"in_ccm": "false", "crmd": "offline", "expected": "down"}
    assert findings(cluster) == []


def test_an_unmanaged_resource_that_strands_others_is_named_and_its_command_helps(tmp_path):
    cluster = cluster_with(THREE, LAYOUTS["chain"][1], tmp_path)
    cluster.root.find(".//primitive[@id='a']").append(ET.fromstring(meta("is-managed", "false")))
    [finding] = findings(cluster)
    assert "a (is-managed=false)" in finding.text
    run_tool(cluster, tmp_path, finding.command)
    assert by_guardian(cluster) == findings(cluster) == []

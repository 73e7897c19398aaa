"""Pacemaker's real scheduler acts on the ban of `foodctl restart` as intended, and the plan says what it would do."""

import os
import xml.etree.ElementTree as ET
from contextlib import nullcontext
from unittest.mock import patch

import pytest
from scores.scheduler import Scheduler
from support.marks import only_long
from support.waiting import HOUR_S

from agent import lingering
from food.client.errors import Refused
from food.client.status import MemberStatus, NodeStatus, Status
from food.conditions.catalog import Code
from food.foodctl.cluster.ban_check import SideEffects, check_bans, restart_on
from food.foodctl.cluster.view import ClusterView
from food.foodctl.pacemaker.temporary_constraints import Purpose, ban, is_in_effect, preference
from food.foodctl.restart.plan import Plan, ban_attributes, describe, make_plan
from food.pacemaker.cib import Cib
from food.pacemaker.cib_copy import set_attribute
from food.pacemaker.facts.model import Facts, food_resources
from food.shared.wire.schema import to_wire

OTHER = '<primitive id="other" class="ocf" provider="pacemaker" type="Dummy"/>'
ON_N2 = '<rsc_location id="on-n2" rsc="other" node="n2" score="INFINITY"/>'
AFTER_FOOD = '<rsc_order id="after" first="food-clone" then="other"/>'
WITH_FOOD = '<rsc_colocation id="with" rsc="other" with-rsc="food-clone" score="INFINITY"/>'
WITH_PRIMARY = WITH_FOOD.replace("score", 'with-rsc-role="Promoted" score')
NEVER_LEADS = '<rsc_location id="n2-never-leads" rsc="food-clone" role="Promoted" node="n2" score="-INFINITY"/>'
PREFERRED = '<rsc_location id="preferred" rsc="food-clone" role="Promoted" node="n1" score="5000"/>'


def meta(name, value):
    return f'<meta_attributes id="{name}-set"><nvpair id="{name}" name="{name}" value="{value}"/></meta_attributes>'


def cluster(tmp_path, nodes, *constraints, other=OTHER):
    scheduler = Scheduler(nodes, tmp_path)
    for node in scheduler.nodes:
        scheduler.set_score(node, 1000 if node == "n1" else 100)
        set_attribute(scheduler.root, node, "food-store", f"{node}, start 1")
        set_attribute(scheduler.root, node, "food-state", "in sync")
    if any("other" in one for one in constraints):
        scheduler.root.find(".//resources").append(ET.fromstring(other))
    scheduler.root.find(".//constraints").extend(map(ET.fromstring, constraints))
    scheduler.plan()
    return scheduler


def view_of(scheduler, members=()):
    """Return the view of a cluster in which n1 is the primary."""
    cib, members = Cib(scheduler.root), members or scheduler.nodes
    names = {f"nodelist.node.{place}.name": name for place, name in enumerate(scheduler.nodes)}
    rows = [MemberStatus(node=one, voting=True, answers=True, score=100, state_code=Code.IN_SYNC) for one in members]
    status = Status("n1", {node: to_wire(NodeStatus(node=node, members=tuple(rows))) for node in members})
    return ClusterView(Facts(cib, names, (), 0, ""), *food_resources(cib), True, status)


@pytest.mark.parametrize(
    ("change", "lifetime_s", "stops"),
    [
        ({}, 3600, True),
        ({"food-store": "n2, start 2"}, 3600, False),
        ({"food-state": "x"}, 3600, False),
        ({}, -9, False),
    ],
)
def test_a_ban_applies_only_to_the_same_process_in_the_same_state(tmp_path, change, lifetime_s, stops):
    scheduler = cluster(tmp_path, 2)
    view = view_of(scheduler)
    scheduler.root.find(".//constraints").append(ban(view.resource, "n2", ban_attributes(view, "n2"), lifetime_s))
    for name, value in change.items():
        set_attribute(scheduler.root, "n2", name, value)
    assert is_in_effect(Cib(scheduler.root), view.resource, Purpose.RESTART) == stops
    assert scheduler.plan().steps == ("stop n2",) * stops


@only_long
@pytest.mark.parametrize(
    ("constraints", "nodes", "dependents"),
    [
        ([ON_N2], ["n1", "n2"], []),
        ([WITH_PRIMARY], ["n2"], []),
        ([WITH_PRIMARY], ["n1"], ["other"]),
        ([ON_N2, WITH_FOOD, AFTER_FOOD], ["n2"], ["other"]),
    ],
)
def test_the_plan_names_the_resources_that_move_or_restart(tmp_path, constraints, nodes, dependents):
    assert make_plan(view_of(cluster(tmp_path, 2, *constraints)), nodes).effects.dependents == dependents


@pytest.mark.parametrize(
    ("options", "order", "outages", "has_remedy"),
    [
        ("", AFTER_FOOD, ["other"], True),
        pytest.param(meta("interleave", "false"), AFTER_FOOD, ["other"], True, marks=only_long),
        pytest.param(meta("interleave", "true"), AFTER_FOOD, [], False, marks=only_long),
        pytest.param("", AFTER_FOOD.replace("/>", ' kind="Optional"/>'), [], False, marks=only_long),
    ],
    ids=["defaults", "not interleaved", "interleaved", "optional"],
)
def test_the_plan_names_a_clone_that_stops_on_all_nodes_at_once(tmp_path, options, order, outages, has_remedy):
    clone = f'<clone id="other-clone">{options}{OTHER}</clone>'
    view = view_of(cluster(tmp_path, 2, order.replace('"other"', '"other-clone"'), other=clone))
    plan = make_plan(view, ["n2"])
    assert check_bans(view, restart_on(view.resource, "n2")) == plan.effects, "reinit says the same"
    assert plan.effects.outages == outages
    assert plan.effects.outage_remedy == ("pcs resource meta other-clone interleave=true" if has_remedy else "")


def add(path, xml):
    return lambda scheduler: scheduler.root.find(path).append(ET.fromstring(xml))


def unhealthy(scheduler):
    set_attribute(scheduler.root, "n2", "#health-disk", "red")
    add(".//cluster_property_set", '<nvpair id="h" name="node-health-strategy" value="migrate-on-red"/>')(scheduler)


OFF_N2 = ON_N2.replace("on-n2", "off-n2").replace("INFINITY", "-INFINITY")
ON_N1 = ON_N2.replace("n2", "n1")
FOLLOWS_OTHER = '<rsc_colocation id="lead" rsc="food-clone" rsc-role="Promoted" with-rsc="other" score="INFINITY"/>'
BEFORE_FOOD = '<rsc_order id="before" first="other" then="food-clone"/>'
HARMLESS = NEVER_LEADS.replace("n2-never-leads", "harmless").replace("-INFINITY", "-5")
OTHER_PATH = ".//primitive[@id='other']"
OBSTACLES = {  # the constraints, a later change, and what the refusal must name
    "a ban": ([NEVER_LEADS], None, "constraint n2-never-leads;"),
    "a follower that is banned": ([WITH_PRIMARY, OFF_N2], None, "constraint off-n2 on other"),
    "a follower that is tied": ([WITH_PRIMARY, ON_N1], None, "constraint on-n1 on other"),
    "an unmanaged follower": ([WITH_PRIMARY], add(OTHER_PATH, meta("is-managed", "false")), "=false of other"),
    "a leader": ([FOLLOWS_OTHER, OFF_N2], None, "constraint off-n2 on other"),
    "a prerequisite that moves": ([BEFORE_FOOD, WITH_FOOD], None, "constraint (before|with) on other"),
    "a disabled prerequisite": ([BEFORE_FOOD], add(OTHER_PATH, meta("target-role", "Stopped")), "=Stopped of other"),
    "an unhealthy node": ([], unhealthy, "#health-disk=red of n2"),
}


@pytest.mark.parametrize(
    "obstacle", [name if name == "a ban" else pytest.param(name, marks=only_long) for name in OBSTACLES]
)
def test_a_refusal_names_its_cause_and_no_harmless_constraint(tmp_path, obstacle):
    constraints, change, cause = OBSTACLES[obstacle]
    scheduler = cluster(tmp_path, 2, HARMLESS, *constraints)
    if change:
        change(scheduler)
    with pytest.raises(Refused, match=cause) as refusal:
        make_plan(view_of(scheduler), ["n1", "n2"])
    assert "harmless" not in str(refusal.value)


@only_long
@pytest.mark.parametrize("is_harmful", [True, pytest.param(False, marks=only_long)])
def test_reinit_refuses_a_ban_that_would_stop_the_primary(tmp_path, is_harmful):
    rather_on_n2 = ON_N2.replace("INFINITY", "100")
    view = view_of(cluster(tmp_path, 2, rather_on_n2, WITH_FOOD, BEFORE_FOOD if is_harmful else AFTER_FOOD))
    with pytest.raises(Refused, match="also stop it on n1 because of") if is_harmful else nullcontext():
        assert check_bans(view, restart_on(view.resource, "n2")).dependents == ["other"]


@only_long
def test_a_third_machine_restarts_but_is_not_promoted(tmp_path):
    view = view_of(cluster(tmp_path, 3, NEVER_LEADS))
    assert make_plan(view, view.nodes) == Plan(["n2", "n3", "n1"], "n3", SideEffects([], []))


@only_long
def test_a_primary_that_cannot_hand_over_is_refused_before_any_restart(tmp_path):
    view = view_of(cluster(tmp_path, 2, PREFERRED))
    with pytest.raises(Refused):
        make_plan(view, view.nodes)
    assert make_plan(view, ["n2"]).nodes == ["n2"]


@only_long
def test_an_instance_that_would_move_to_a_spare_node_is_refused(tmp_path):
    scheduler = cluster(tmp_path, 3)
    ET.SubElement(scheduler.root.find(".//clone/meta_attributes"), "nvpair", id="two", name="clone-max", value="2")
    (stop,) = scheduler.plan().steps
    spare = stop.removeprefix("stop ")
    (backup,) = {"n2", "n3"} - {spare}
    with pytest.raises(Refused, match=f"--ban --node {spare}"):
        make_plan(view_of(scheduler, ["n1", backup]), [backup])
    xml = f'<rsc_location id="off" rsc="food-clone" node="{spare}" score="-INFINITY"/>'
    scheduler.root.find(".//constraints").append(ET.fromstring(xml))
    assert make_plan(view_of(scheduler, ["n1", backup]), [backup]).nodes == [backup]


@only_long
@pytest.mark.parametrize(
    ("nodes", "members", "constraints"),
    [(2, ["n1"], []), (3, [], [PREFERRED.replace('"n1" score="5000"', '"n2" score="5"')])],
    ids=["the only member", "a preferred backup"],
)
def test_a_node_returns_without_a_score_and_so_displaces_no_instance(tmp_path, nodes, members, constraints):
    view = view_of(cluster(tmp_path, nodes, *constraints), members)
    assert make_plan(view, view.nodes).nodes[-1] == "n1"


@only_long
def test_parameters_that_changed_since_a_demote_cause_no_further_restart(tmp_path):
    scheduler = cluster(tmp_path, 2)
    (entry,) = scheduler.root.iterfind(".//node_state[@uname='n2']//lrm_rsc_op[@id='food_last_0']")
    entry.attrib |= {"operation": "demote", "operation_key": "food_demote_0"}
    entry.attrib |= {"op-force-restart": " etcd_port ", "op-restart-digest": "0" * 32, "op-secure-digest": "0" * 32}
    assert make_plan(view_of(scheduler), ["n1", "n2"]) == Plan(["n2", "n1"], "n2", SideEffects([], []))


def test_the_agent_takes_only_an_unexpired_ban_of_its_own_daemon_for_a_restart(tmp_path, monkeypatch):
    scheduler = cluster(tmp_path, 2)
    view, constraints = view_of(scheduler), scheduler.root.find(".//constraints")
    monkeypatch.setenv("CIB_file", str(tmp_path / "stop.xml"))
    monkeypatch.setenv("OCF_RESOURCE_INSTANCE", "food")
    monkeypatch.setenv("PATH", os.environ["PATH"])  # the agent extends it
    monkeypatch.setattr(lingering, "QUERY_S_MAX", HOUR_S)
    monkeypatch.setattr(lingering.timer, "remaining_s", lambda: HOUR_S)

    for node in scheduler.nodes:
        state = scheduler.root.find(f".//node_state[@uname='{node}']")
        transient = ET.SubElement(state, "transient_attributes", id=f"stop-{node}")
        pairs = ET.SubElement(transient, "instance_attributes", id=f"stop-{node}-pairs")
        store = ET.SubElement(pairs, "nvpair", id=f"stop-{node}-store", name="food-store", value=f"{node}, start 1")

    def restarting(*bans):
        constraints[:] = bans
        ET.ElementTree(scheduler.root).write(tmp_path / "stop.xml")
        return [node for node in scheduler.nodes if is_banned(node)]

    def is_banned(node):
        monkeypatch.setenv("OCF_RESKEY_CRM_meta_on_node", node)
        return lingering.is_banned_for_restart()

    current = ban(view.resource, "n2", ban_attributes(view, "n2"), HOUR_S)
    assert restarting(current) == ["n2"]
    assert restarting(ban(view.resource, "n2", ban_attributes(view, "n2"), -5)) == []
    assert restarting(preference(view.resource, Purpose.RESTART, "n2", HOUR_S)) == []
    store.set("value", "n2, start 2")
    assert restarting(current) == []


@pytest.mark.parametrize(
    ("state", "may_start"),
    [
        ("stopped", True),
        ("standby", False),
        *(pytest.param(state, True, marks=only_long) for state in ("stopping", "still banned", "starting")),
        *(pytest.param(state, False, marks=only_long) for state in ("disabled", "shutting down", "no cluster")),
    ],
)
def test_the_agent_knows_whether_a_start_may_follow_its_stop(tmp_path, monkeypatch, state, may_start):
    scheduler = cluster(tmp_path, 2)
    if state != "stopping":
        scheduler.standby("n2")
        assert scheduler.plan().steps == ("stop n2",)
        scheduler.standby("n2", on=state == "standby")
    (last,) = scheduler.root.iterfind(".//node_state[@uname='n2']//lrm_rsc_op[@id='food_last_0']")
    if operation := {"stopping": "stop", "starting": "start"}.get(state):
        last.attrib |= {"operation": operation, "call-id": "-1", "rc-code": "193", "op-status": "-1"}
    if state == "still banned":
        view = view_of(scheduler)
        scheduler.root.find(".//constraints").append(ban(view.resource, "n2", ban_attributes(view, "n2"), HOUR_S))
        pairs = scheduler.root.find(".//node_state[@uname='n2']/transient_attributes/instance_attributes")
        ET.SubElement(pairs, "nvpair", id="late", name="food-store", value="n2, start 1")
    if state == "shutting down":
        set_attribute(scheduler.root, "n2", "shutdown", "1")
    scheduler.disable(on=state == "disabled")
    name = 'n2\'s "name"'  # which an XPath must quote
    for element in scheduler.root.iter():
        element.attrib |= {key: name for key in ("uname", "on_node") if element.get(key) == "n2"}
    if state != "no cluster":
        ET.ElementTree(scheduler.root).write(tmp_path / "stop.xml")
    environment = {"OCF_RESOURCE_INSTANCE": "food", "OCF_RESKEY_CRM_meta_on_node": name}
    monkeypatch.setattr(lingering, "RUN_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(lingering, "START_CHECK_S_MAX", HOUR_S)
    with patch.dict(os.environ, environment, CIB_file=str(tmp_path / "stop.xml")):
        assert lingering.may_start_follow() is may_start


@pytest.mark.parametrize(("members", "needs_pause"), [((), False), (["n1"], True)])
def test_patroni_needs_a_pause_only_where_the_port_cannot_serve(tmp_path, monkeypatch, members, needs_pause):
    view = view_of(cluster(tmp_path, 2), members)
    monkeypatch.setattr("food.foodctl.restart.plan.has_etcd_port", lambda _: True)
    assert (
        any("patronictl pause" in line for line in describe(view, Plan(["n2", "n1"], "", SideEffects()))) == needs_pause
    )

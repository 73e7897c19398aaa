"""Pacemaker's real scheduler acts on the ban of `foodctl restart` as intended, and the plan says what it would do."""

import xml.etree.ElementTree as ET

import pytest
from scores.scheduler import Scheduler
from support.marks import only_long

from food.client.errors import Refused
from food.client.status import MemberStatus, NodeStatus, Status
from food.conditions.catalog import Code
from food.foodctl.facts.model import Facts, food_resources
from food.foodctl.facts.scheduler import set_attribute
from food.foodctl.pacemaker.cib import Cib
from food.foodctl.pacemaker.temporary_constraints import Purpose, ban, is_in_effect
from food.foodctl.restart.plan import make_plan
from food.foodctl.restart.view import View
from food.shared.wire.schema import to_wire

OTHER = '<primitive id="other" class="ocf" provider="pacemaker" type="Dummy"/>'
ON_N2 = '<rsc_location id="on-n2" rsc="other" node="n2" score="INFINITY"/>'
AFTER_FOOD = '<rsc_order id="after" first="food-clone" then="other"/>'
WITH_FOOD = '<rsc_colocation id="with" rsc="other" with-rsc="food-clone" score="INFINITY"/>'
WITH_PRIMARY = WITH_FOOD.replace("score", 'with-rsc-role="Promoted" score')
NEVER_LEADS = '<rsc_location id="n2-never-leads" rsc="food-clone" role="Promoted" node="n2" score="-INFINITY"/>'
PREFERRED = '<rsc_location id="preferred" rsc="food-clone" role="Promoted" node="n1" score="5000"/>'


def cluster(tmp_path, nodes, *constraints):
    scheduler = Scheduler(nodes, tmp_path)
    for node in scheduler.nodes:
        scheduler.set_score(node, 1000 if node == "n1" else 100)
        set_attribute(scheduler.root, node, "food-store", f"{node}, start 1")
        set_attribute(scheduler.root, node, "food-state", "in sync")
    if any("other" in one for one in constraints):
        scheduler.root.find(".//resources").append(ET.fromstring(OTHER))
    scheduler.root.find(".//constraints").extend(map(ET.fromstring, constraints))
    scheduler.plan()
    return scheduler


def view_of(scheduler, members=()):
    """Return the view of a cluster in which n1 is the primary."""
    cib, members = Cib(scheduler.root), members or scheduler.nodes
    names = {f"nodelist.node.{place}.name": name for place, name in enumerate(scheduler.nodes)}
    rows = [MemberStatus(node=one, voting=True, answers=True, score=100, state_code=Code.IN_SYNC) for one in members]
    status = Status("n1", {node: to_wire(NodeStatus(node=node, members=tuple(rows))) for node in members})
    return View(Facts(cib, names, (), 0, ""), *food_resources(cib), True, status)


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
    scheduler.root.find(".//constraints").append(ban(view.resource, "n2", view.ban_attributes("n2"), lifetime_s))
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
    assert make_plan(view_of(cluster(tmp_path, 2, *constraints)), nodes).dependents == dependents


@only_long
def test_a_third_machine_restarts_but_is_not_promoted(tmp_path):
    view = view_of(cluster(tmp_path, 3, NEVER_LEADS))
    assert make_plan(view, view.nodes) == (["n2", "n3", "n1"], "n3", [])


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

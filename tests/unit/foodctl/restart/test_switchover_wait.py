"""`foodctl switchover` to a node that is catching up, or on which a resource that follows the primary fails."""

from __future__ import annotations

import re
from dataclasses import replace
from unittest.mock import Mock
from xml.etree import ElementTree

import pytest
from support.foodctl import Foodctl
from unit.foodctl.restart.model import Model

from food.client.errors import Unavailable
from food.conditions.catalog import Code
from food.foodctl.interface import OUTCOME_UNKNOWN, REFUSED
from food.foodctl.switchover import LATE_REPLY_S_MAX
from food.pacemaker.cib import Cib
from food.pacemaker.cib_copy import set_attribute

DIRECT = ['<rsc_colocation rsc="app" with-rsc="food-clone" with-rsc-role="Promoted" score="INFINITY"/>']
OPTIONAL = [DIRECT[0].replace("INFINITY", "5000")]
INDIRECT = [DIRECT[0].replace("app", "vip"), '<rsc_colocation rsc="app" with-rsc="vip" score="INFINITY"/>']


@pytest.mark.parametrize("named", [(), ("n2",)])
def test_it_waits_until_the_target_has_caught_up(monkeypatch, named):
    model = Model(monkeypatch, 2)
    model.nodes["n2"].behind = 30
    Foodctl()("switchover", *named, "--timeout=60", code=0)
    assert model.primary == "n2"


@pytest.mark.parametrize(
    "condition", [Code.REJOINING(), Code.PEER_ON_PROBATION(node="n2", time="5 s"), Code.REJOIN_HELD(node="n2")]
)
def test_it_waits_for_the_score_of_a_target_that_has_just_rejoined(monkeypatch, condition):
    model = Model(monkeypatch, 2)
    row = model._row

    def row_before_score(name):
        has_score = name != "n2" or model.point >= 30
        model.nodes[name].condition = None if has_score else condition
        return row(name) if has_score else replace(row(name), score=None)

    model._row = row_before_score
    Foodctl()("switchover", "--timeout=60", code=0)
    assert model.primary == "n2"


def test_it_prefers_a_member_that_is_in_sync_to_waiting(monkeypatch):
    model = Model(monkeypatch, 3)
    model.nodes["n2"].behind = 1_000
    Foodctl()("switchover", "--timeout=60", code=0)
    assert model.primary == "n3"


def test_nothing_is_moved_if_the_timeout_ends_first(monkeypatch):
    model = Model(monkeypatch, 2)
    model.nodes["n2"].behind = 1_000
    Foodctl()("switchover", "n2", "--timeout=60", code=REFUSED)
    assert (model.primary, model.constraints) == ("n1", {})
    assert 60 <= model.point < 70


@pytest.mark.parametrize("state", [{"is_on": False, "runs": False}, {"condition": Code.FOREIGN_STORE(nodes="n1")}])
def test_it_does_not_wait_for_a_node_that_cannot_catch_up(monkeypatch, state):
    model = Model(monkeypatch, 3)
    vars(model.nodes["n2"]).update(state, behind=1_000)
    Foodctl()("switchover", "n2", "--timeout=60", code=REFUSED)
    assert model.point < 10


@pytest.mark.parametrize(("silent_points", "code"), [(range(15, 18), 0), (range(15, 1_000), REFUSED)])
def test_it_waits_only_briefly_for_a_target_that_falls_silent_while_it_catches_up(monkeypatch, silent_points, code):
    model = Model(monkeypatch, 2)
    model.nodes["n2"].behind = 30
    row = model._row
    model._row = lambda name: replace(row(name), answers=name != "n2" or model.point not in silent_points)
    monkeypatch.setattr("food.foodctl.wait.REPORT_EVERY_S", 0)
    announced = re.findall(r"up to (\d+) s more", Foodctl()("switchover", "--timeout=600", code=code).err)
    assert model.point < 100
    assert not code or int(announced[-1]) <= LATE_REPLY_S_MAX


def test_a_restart_announces_each_step_before_its_constraint(monkeypatch):
    model = Model(monkeypatch, 2)
    Foodctl()("restart", "--yes", code=0)
    assert model.notices == [("restart", node, True, False) for node in ("n2", "n1", "n1")]


def test_a_switchover_that_fails_withdraws_its_notice(monkeypatch):
    model = Model(monkeypatch, 2)
    model.action_points = 1_000
    Foodctl()("switchover", "--timeout=60", code=OUTCOME_UNKNOWN)
    assert model.notices == [("switchover", "n1", True, False), ("switchover", "n1", False, False)]


def test_it_works_although_its_notice_fails(monkeypatch):
    model = Model(monkeypatch, 2)
    model._run = Mock(side_effect=Unavailable("no primary has answered"))
    Foodctl()("switchover", code=0)
    assert model.primary == "n2" and model._run.called


class ModelWithFollower(Model):
    """A cluster in which `app` follows the primary, and fails on n2 a while after that node's promotion."""

    START_POINTS = 20

    def __init__(self, monkeypatch, drives_role_back):
        super().__init__(monkeypatch, 2)
        self.colocations = DIRECT
        self.drives_role_back, self.has_app_failed = drives_role_back, False
        self.application = lambda: "start" if self.primary == "n1" else "stop"

    def _next_action(self):
        if self.primary == "n2" and not self.has_app_failed:
            self.action_points = self.START_POINTS
            return "fail", "n2"
        if self.has_app_failed and self.drives_role_back:
            return ("promote", "n1") if self.primary == "n2" else None
        return super()._next_action()

    def _finish(self, action, name):
        self.has_app_failed |= action == "fail"
        super()._finish(action, name)

    def _read_cib(self):
        root = super()._read_cib().root
        root.find("configuration/constraints").extend(map(ElementTree.fromstring, self.colocations))
        root.set("num_updates", f"{self.epoch}{self.has_app_failed:d}")
        if self.has_app_failed:
            set_attribute(root, "n2", "fail-count-app#start_0", "INFINITY")
        return Cib(root)


@pytest.mark.parametrize(("drives_role_back", "code", "primary"), [(True, OUTCOME_UNKNOWN, "n1"), (False, 0, "n2")])
@pytest.mark.parametrize("colocations", [DIRECT, OPTIONAL, INDIRECT])
def test_it_names_a_follower_that_fails_on_the_target(monkeypatch, drives_role_back, code, primary, colocations):
    model = ModelWithFollower(monkeypatch, drives_role_back)
    model.colocations = colocations
    assert "--resource app --node n2" in Foodctl()("switchover", "n2", "--timeout=3600", code=code).err
    assert (model.primary, model.constraints) == (primary, {})
    assert model.point < 100


def test_it_waits_for_a_follower_that_has_started_while_the_target_was_catching_up(monkeypatch):
    model = ModelWithFollower(monkeypatch, drives_role_back=True)
    model.application = lambda: "start" if model.primary == "n1" and model.point > 10 else "stop"
    model.nodes["n2"].behind = 30
    assert "--resource app --node n2" in Foodctl()("switchover", "n2", "--timeout=3600", code=OUTCOME_UNKNOWN).err

"""`foodctl restart`, `switchover` and `setup` while food's primary is not the node that Pacemaker has promoted."""

import pytest
from support.foodctl import Foodctl
from unit.foodctl.restart.model import ACTION_POINTS, Model

from food.foodctl.cluster.baseline import Baseline
from food.foodctl.facts.gather import from_status
from food.foodctl.health.evaluation import OK, Health
from food.foodctl.interface import REFUSED
from food.foodctl.setup import readiness
from food.pacemaker.facts.model import food_resources


@pytest.mark.parametrize(
    "words", [("switchover",), ("switchover", "n1"), ("switchover", "n2"), ("restart", "--yes", "--timeout=20")]
)
def test_nothing_is_moved_or_stopped_under_an_interim_primary(monkeypatch, words):
    model = Model(monkeypatch, 3)
    model.interim = "n2"
    assert "n2 is only the interim primary" in Foodctl()(*words, code=REFUSED).err
    assert (model.primary, model.stops, model.constraints) == ("n1", [], {})


def test_a_switchover_waits_for_the_promote_if_its_target_takes_over_meanwhile(monkeypatch):
    model = Model(monkeypatch, 3)
    model.action_points = 5 * ACTION_POINTS
    model.faults[6] = lambda: setattr(model, "interim", "n2")
    Foodctl()("switchover", "n2", code=0)
    assert (model.primary, model.interim, model.faults) == ("n2", None, {})


def test_a_switchover_keeps_its_constraint_while_a_former_interim_primary_has_the_best_score(monkeypatch):
    model, until_point = Model(monkeypatch, 3), 40
    attributes = model._attributes

    def with_late_score(name):
        is_late = name == "n3" and model.primary == "n2" and model.point < until_point
        return attributes(name) | ({"master-food": "2000"} if is_late else {})

    monkeypatch.setattr(model, "_attributes", with_late_score)
    Foodctl()("switchover", "n2", code=0)
    assert model.point >= until_point


@pytest.mark.parametrize("interim", [None, "n2"])
def test_setup_waits_for_the_end_of_a_takeover_that_began_before_it(monkeypatch, interim):
    model = Model(monkeypatch, 3)
    model.interim = interim
    facts, status = model._read_cluster(), model.status(everybody=True)
    food = from_status(food_resources(facts.cib)[0], status)
    monkeypatch.setattr(readiness, "probe", lambda *_, **__: Health(OK, "")._replace(status=status, serves=True))
    monkeypatch.setattr(readiness.queries, "read_cluster", lambda: facts)
    monkeypatch.setattr(readiness.Readiness, "_is_pacemaker_busy", lambda _: False)
    reading = readiness.Readiness(food, Baseline(facts.cib, food))._read()
    assert not reading.reasons and bool(reading.health) == (not interim)

"""`foodctl switchover` to a node that is catching up."""

from __future__ import annotations

import pytest
from support.foodctl import Foodctl
from unit.foodctl.restart.model import Model

from food.conditions.catalog import Code
from food.foodctl.interface import REFUSED


@pytest.mark.parametrize("named", [(), ("n2",)])
def test_it_waits_until_the_target_has_caught_up(monkeypatch, named):
    model = Model(monkeypatch, 2)
    model.nodes["n2"].behind = 30
    Foodctl()("switchover", *named, "--timeout=60", code=0)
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

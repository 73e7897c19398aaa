"""Tests that the guardian restores the node attributes that the CIB has lost (food/guardian/controllers/refresh.py)."""

from itertools import pairwise

import pytest
from simulator.shell.cli import SCORE
from support.marks import only_long
from unit.guardian.guardians import Guardians

from food.guardian.controllers.attributes import CHECK_S
from food.guardian.controllers.refresh import CALM_S, PAUSE_FIRST_S, PAUSE_S_MAX

OWN = {SCORE: "1000", "food-store": "a, start 1"}


@pytest.fixture
def guardians():
    guardians = Guardians(1)
    guardians.of["n1"].request_attributes(2, {"food-store": OWN["food-store"]})
    guardians.cib["n1"].set_attribute("pingd", "1")
    assert not guardians.run(5.0).ran("refresh")
    guardians.jobs.clear()
    return guardians


@pytest.mark.parametrize(
    ("lost", "within_s"), [([SCORE, "food-store"], 2.5), ([SCORE], 2.5), (["food-store"], CHECK_S)]
)
def test_one_refresh_also_restores_the_attributes_of_other_resources(guardians, lost, within_s):
    for name in [*lost, "pingd"]:
        del guardians.cib["n1"].attributes[name]
    assert guardians.run(within_s).cib["n1"].attributes == OWN | {"pingd": "1"}
    assert len(guardians.run(2 * CHECK_S).ran("refresh")) == 1
    assert not guardians.ran("delete"), "that would demote the primary, or let a false report count as proof"


def test_what_attrd_has_lost_too_is_set_again(guardians):
    guardians.cib["n1"].attributes.clear()
    guardians.cib["n1"].attrd.clear()
    assert guardians.run(5.0).cib["n1"].attributes == OWN


def test_a_score_that_only_the_cib_has_is_removed(guardians):
    guardians.of["n1"].request_score(3, None, "catching up", False, guardians.now)
    guardians.run(1.0).cib["n1"].attributes[SCORE] = "1000"  # as after a push of an old CIB
    assert guardians.run(20.0).scores == {"n1": None}


def test_a_lagging_cib_does_not_cost_the_score(guardians):
    guardians.lag_s = 12.0
    guardians.of["n1"].request_score(3, 2000, "interim primary", False, guardians.now)
    assert guardians.run(30.0).scores == {"n1": 2000} and not guardians.ran("delete")


@only_long
def test_refreshes_that_do_not_help_become_rare_and_a_later_loss_is_repaired_at_once(guardians):
    for _ in range(1200):
        guardians.cib["n1"].attributes.clear()
        guardians.run(0.1)
    pauses = [later[0] - earlier[0] for earlier, later in pairwise(guardians.ran("refresh"))]
    assert all(pause >= min(PAUSE_FIRST_S * 2**number, PAUSE_S_MAX) for number, pause in enumerate(pauses))
    assert PAUSE_S_MAX <= max(pauses) < PAUSE_S_MAX + 1
    guardians.run(PAUSE_S_MAX + CALM_S)
    for _ in range(2):
        guardians.cib["n1"].attributes.clear()
        assert guardians.run(3.0).scores == {"n1": 1000}


def test_a_failing_refresh_is_reported_and_repeated(guardians):
    guardians.failing = {"refresh_attributes"}
    guardians.cib["n1"].attributes.clear()
    assert "refreshing" in guardians.run(8.0).of["n1"].cib_update_error()
    guardians.failing = set()
    assert guardians.run(8.0).scores == {"n1": 1000} and not guardians.of["n1"].cib_update_error()


@pytest.mark.parametrize(("name", "is_essential"), [("food-state", False), ("food-store", True)])
def test_a_failing_refresh_blocks_a_takeover_only_if_that_needs_the_lost_attribute(guardians, name, is_essential):
    reconciler = guardians.of["n1"]
    reconciler.request_attributes(3, {"food-state": "primary"})
    guardians.run(3.0).failing = {"refresh_attributes"}
    del guardians.cib["n1"].attributes[name]
    guardians.run(CHECK_S + 8)
    assert bool(reconciler.cib_update_error()) == is_essential
    assert "refreshing" in reconciler.attributes.persistent_error(essential=is_essential)


def test_no_refresh_runs_beside_the_deletions_of_a_stop(guardians):
    reconciler = guardians.of["n1"]
    reconciler.refresh.request(essential=True)
    while (job := reconciler.next_job(guardians.now)).kind != "refresh_attributes":
        pass
    reconciler.stop(guardians.now)
    assert reconciler.is_obsolete(job, guardians.now)
    reconciler.on_job_cancelled(job)
    assert not guardians.run(5.0).ran("refresh")

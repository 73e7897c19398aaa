"""Tests that an idle guardian reads only the CIB's version, and still notices each change in time."""

import pytest
from simulator.shell.cli import SCORE
from support.marks import plain_cases
from unit.guardian.guardians import Guardians

from food.guardian.controllers.cib_version import OVERDUE_S, POLL_S

TOOLS_S = 0.3  # a query of the version, one of the value, a deletion and a write


def settled():
    guardians = Guardians(1)
    guardians.of["n1"].request_attributes(2, {"food-state": "primary"})
    return guardians.run(20.0)


def test_nothing_else_is_read_while_the_cib_does_not_change():
    guardians = settled()
    guardians.jobs.clear()
    guardians.run(20.0)
    assert {job for _, _, job in guardians.jobs} == {"get_cib_version", "list_nodes"}


@plain_cases(1)
@pytest.mark.parametrize("delay_s", [0.0, 0.5, 1.0, 1.5])
@pytest.mark.parametrize("poll", ["works", "fails", "hangs"])
def test_a_lost_score_and_a_lost_attribute_are_restored(poll, delay_s):
    guardians = settled().run(delay_s)
    guardians.failing = {"get_cib_version"} if poll == "fails" else set()
    guardians.hanging = {"get_cib_version"} if poll == "hangs" else set()
    guardians.cib["n1"].attributes.clear()
    guardians.run(POLL_S + TOOLS_S + (2 * OVERDUE_S if poll == "hangs" else 0))
    assert guardians.cib["n1"].attributes[SCORE] == "1000"
    assert guardians.run(3.0).attributes == {("n1", "food-state"): "primary"}


def test_a_write_that_does_not_reach_the_cib_is_noticed_although_the_version_stays():
    guardians = settled()
    guardians.lag_s = 1000.0
    guardians.of["n1"].request_score(3, 100, "demoted", False, guardians.now)
    assert guardians.run(1.0).logged("n1", "correcting the CIB")

"""Tests for the default promotion score (food/guardian/controllers/default_score.py).

tests/scores shows how Pacemaker uses it.
"""

from __future__ import annotations

from support.marks import only_long
from unit.guardian.guardians import Guardians

from food.guardian.controllers.attributes import DEFER_S_MAX, QUIET_S
from food.guardian.controllers.default_score import CHECK_S
from food.guardian.reconciler import Reconciler
from food.pacemaker.tools import Instance

ALL = dict.fromkeys(("n1", "n2", "n3"), "-INFINITY")


@only_long
def test_default_score_is_written_only_where_it_is_missing():
    """Each write is a change of the cluster's configuration."""
    guardians = Guardians(3).run(5.0)
    assert guardians.default_scores == ALL
    guardians.jobs.clear()
    guardians.run(2 * CHECK_S)
    assert not guardians.ran("set_default_score") and len(guardians.ran("get_default_score")) == 2 * (3 + 1 + 1)


@only_long
def test_deleted_or_changed_default_score_is_restored():
    guardians = Guardians(3).run(5.0)
    for name, node in guardians.cib.items():
        node.default_score = "1000" if name == "n1" else ""
    assert guardians.run(CHECK_S).default_scores == ALL


def test_write_waits_while_the_role_may_be_moving():
    guardians = Guardians(1)
    for _ in range(5):
        guardians.of["n1"].role_changed("candidate", guardians.now)
        assert not guardians.run(QUIET_S - 0.1).default_scores
    assert guardians.run(0.5).default_scores


def test_write_does_not_wait_for_a_role_that_never_settles():
    """Pacemaker promotes a preferred node without any score again and again."""
    guardians = Guardians(1)
    for _ in range(int(DEFER_S_MAX) + 1):
        guardians.of["n1"].role_changed("candidate", guardians.now)
        guardians.run(1.0)
    assert guardians.default_scores == {"n1": "-INFINITY"}


def test_primary_maintains_default_scores_for_members_that_cannot():
    """n2 is away, n3 runs no guardian, and n4 is not a member. n9 has left Corosync."""
    guardians = Guardians(4)
    guardians.of = {"n1": guardians.of["n1"]}
    guardians.of["n1"].members_changed(["n3"], 1, ["n2", "n9"])
    assert guardians.run(5.0).default_scores == ALL


def test_failed_write_is_retried_and_blocks_no_other():
    guardians = Guardians(3)
    guardians.of = {"n1": guardians.of["n1"]}
    guardians.failing = {"set_default_score n2"}
    assert [*guardians.run(60.0).default_scores] == ["n1", "n3"]
    assert guardians.logged("n1", "failed") == 1
    assert len(guardians.ran("set_default_score n2")) < 15
    guardians.failing = set()
    assert guardians.run(11.0).default_scores == ALL
    assert guardians.logged("n1", "works again") == 1


def test_hanging_write_does_not_delay_the_promotion_score():
    guardians = Guardians(1)
    guardians.hanging = {"set_default_score"}
    assert guardians.run(2.0).ran("set_default_score")
    guardians.of["n1"].request_score(2, 100, "demoted", False, guardians.now)
    assert guardians.run(0.1).scores == {"n1": 100}


def test_stop_keeps_the_default_score():
    guardians = Guardians(1).run(5.0)
    guardians.of["n1"].stop(guardians.now)
    guardians.run(1.0)
    assert (guardians.scores, guardians.default_scores) == ({"n1": None}, {"n1": "-INFINITY"})


def test_external_daemon_writes_the_default_score_at_each_adoption():
    guardians = Guardians(1)
    reconciler = guardians.of["n1"] = Reconciler(0.0, 1500, Instance("food", "n1"), external=True)
    reconciler.role_changed("backup", 0.0)
    for order in (1, 2):
        guardians.cib["n1"].default_score = ""
        assert not guardians.run(5.0).default_scores
        reconciler.adopt()
        assert guardians.run(5.0).default_scores == {"n1": "-INFINITY"}
        reconciler.request_release(order, guardians.now)
        assert reconciler.finish_release(guardians.run(0.5).now)

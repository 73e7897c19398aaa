"""Tests that a quiet cluster is queried rarely, and that a change is still noticed as soon as with polling."""

import random
from collections import Counter

import pytest
from simulator.shell.cli import SCORE, NodeState
from support.marks import plain_cases
from unit.guardian.guardians import Guardians

from food.guardian.controllers.cib_version import POLL_S
from food.guardian.controllers.corosync import READ_AGAIN_S
from food.guardian.controllers.quiet_period import POSTPONE_S_MAX, SETTLE_S

TOOLS_S = 0.3  # a query of the version, one of the value, a deletion and a write


def quiet_for(seconds):
    guardians = Guardians(1).run(20.0)
    guardians.of["n1"].nodes.addresses = {"n1": "10.0.0.1"}
    guardians.of["n1"].quiet.begin(guardians.now)
    return guardians.run(seconds)


def test_a_quiet_cluster_is_queried_only_at_the_limit():
    guardians = quiet_for(10.0)
    guardians.jobs.clear()
    guardians.run(2 * POSTPONE_S_MAX)
    counts = Counter(job for _, _, job in guardians.jobs if "default_score" not in job)
    assert counts == {"get_cib_version": 2, "list_nodes": 2}


@plain_cases(1)
@pytest.mark.parametrize("seed", range(20))
def test_a_lost_score_is_restored_as_soon_as_with_polling(seed):
    rng = random.Random(seed)
    guardians = quiet_for(rng.uniform(0, 30))
    quiet = guardians.of["n1"].quiet
    quiet.end(guardians.now)
    if rng.random() < 0.5:  # the next quiet period begins before Pacemaker has applied the message
        quiet.begin(guardians.now)
    guardians.run(rng.uniform(0, SETTLE_S - 0.1))
    guardians.cib["n1"].attributes.clear()
    assert guardians.run(POLL_S + TOOLS_S).cib["n1"].attributes[SCORE] == "1000"


def test_a_change_that_corosync_does_not_report_is_noticed_at_the_limit_and_resumes_the_polling():
    guardians = quiet_for(10.0)
    guardians.cib["n1"].attributes.clear()
    assert guardians.run(POSTPONE_S_MAX + TOOLS_S).cib["n1"].attributes[SCORE] == "1000"
    guardians.cib["n1"].attributes.clear()
    assert guardians.run(POLL_S + TOOLS_S).cib["n1"].attributes[SCORE] == "1000"


def test_a_node_that_corosync_does_not_report_is_noticed_at_the_limit_and_resumes_the_polling():
    guardians = quiet_for(10.0)
    reconciler = guardians.of["n1"]
    guardians.failing = {"get_cib_version"}  # so that only the node list can end the quiet period
    assert not reconciler.quiet.has_ended
    guardians.cib["n2"] = NodeState(role="backup")
    guardians.run(POSTPONE_S_MAX + TOOLS_S)
    assert reconciler.nodes.peer_names() == ["n2"]
    guardians.cib["n3"] = NodeState(role="backup")
    guardians.run(READ_AGAIN_S + TOOLS_S)
    assert reconciler.nodes.peer_names() == ["n2", "n3"]
    assert reconciler.quiet.has_ended


def test_a_message_that_leaves_the_cib_unchanged_causes_no_other_reading_of_it():
    guardians = quiet_for(15.0)
    guardians.jobs.clear()
    guardians.of["n1"].quiet.end(guardians.now)
    assert {job for _, _, job in guardians.run(1.0).jobs} == {"get_cib_version", "list_nodes"}


@pytest.mark.parametrize("kind", ["get_cib_version", "list_nodes"])
def test_a_failed_query_is_not_postponed(kind):
    guardians = quiet_for(10.0)
    guardians.failing = {kind}
    guardians.run(POSTPONE_S_MAX).jobs.clear()
    assert guardians.run(POSTPONE_S_MAX / 2 + 1).ran(kind)
    assert len(guardians.run(POSTPONE_S_MAX).ran(kind)) >= 3

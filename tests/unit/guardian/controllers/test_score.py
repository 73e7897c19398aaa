"""Tests for the checks of the promotion score, and for late results. test_reconciler.py covers its correction."""

import pytest
from support.marks import plain_cases
from unit.guardian.guardians import Guardians

from food.guardian.controllers.base import Job, JobResult


@plain_cases(1)
@pytest.mark.parametrize(("tool_s", "least", "most"), [(0.03, 28, 30), (1.0, 8, 12), (2.5, 3, 5)])
@pytest.mark.parametrize("kind", ["get_cib_version", "get_score"])
def test_checks_take_at_most_a_fifth_of_the_time(kind, tool_s, least, most):
    guardians = Guardians(1)
    guardians.failing = {"get_cib_version"} - {kind}
    guardians.cli_s = tool_s
    guardians.run(30.0).jobs.clear()
    assert least <= len(guardians.run(60.0).ran(kind)) <= most


def test_a_check_that_ends_after_the_release_writes_no_score():
    guardians = Guardians(1).run(1.0)
    score = guardians.of["n1"].score
    score.reset()
    guardians.of["n1"].outbox.lines.clear()
    score.on_checked(Job("get_score"), JobResult(True, None, 0, ""), 2.0)
    assert not [*score.writes(2.0)] and not guardians.of["n1"].outbox.lines


def test_late_results_about_a_peer_do_not_delete_a_score_that_was_requested_again():
    guardians = Guardians(2).run(1.0)
    score = guardians.of["n1"].score
    score.request_clear_if_replaceable(2, "isolated", 1.0)
    query = next(score.jobs(1.0))
    score.request_clear_if_replaceable(3, "isolated", 1.0)
    score.on_peer_score(query, JobResult(True, 100, 0, ""), 1.0)
    assert next(score.jobs(1.0)).kind == query.kind == "get_other_score"
    score.on_peer_score(query, JobResult(True, 100, 0, ""), 1.0)
    query = next(score.jobs(1.0))
    score.request(4, 1000, "primary", 1.0)
    score.on_successor_plan(query, JobResult(True, {"promoted": ["n2"]}, 0, ""), 1.0)
    assert query.kind == "get_successor" and guardians.run(1.0).scores["n1"] == 1000

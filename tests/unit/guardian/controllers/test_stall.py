"""Tests for stall handling (food/guardian/controllers/stall.py).

A stalled daemon is killed early only if that lets the other nodes continue.
"""

from __future__ import annotations

import pytest
from support.long import size
from support.marks import plain_cases
from unit.guardian.guardians import Guardians

from food.core.failover.promotion_score import SCORE_ELIGIBLE, SCORE_IN_SYNC, SCORE_PRIMARY
from food.guardian.controllers.base import JobResult
from food.guardian.controllers.score import has_stall_mark
from food.guardian.controllers.stall import RESUME_GRACE_S, StallController
from food.guardian.controllers.watchdog import EXTENDED_TIMEOUT_S

BEGIN_S = 5.0
LIMIT_S = 1.5


def killed_after(guardians):
    return {name: pytest.approx(at - BEGIN_S, abs=0.03) for name, at in guardians.killed.items()}


def test_every_score_of_the_daemons_can_be_marked():
    for score in (SCORE_PRIMARY, SCORE_IN_SYNC, SCORE_ELIGIBLE):
        assert has_stall_mark(score - 1) and not has_stall_mark(score)


@plain_cases(1)
@pytest.mark.parametrize("nodes", [2, 3, 7])
@pytest.mark.parametrize("name", ["n1", "n2"])
def test_one_daemon_is_killed_at_watchdog_ms(nodes, name):
    guardians = Guardians(nodes).run(BEGIN_S)
    guardians.stall(4.0, name)
    assert killed_after(guardians.run(6.0)) == {name: LIMIT_S}
    assert guardians.scores[name] is None
    assert not guardians.logged(name, "killed only after")


@plain_cases(2)
@pytest.mark.parametrize(("nodes", "names"), [(1, "n1"), (2, "n1 n2"), (3, "n1 n3"), (3, "n2 n3"), (5, "n1 n2 n4")])
def test_nobody_is_killed_if_too_few_would_be_left(nodes, names):
    guardians = Guardians(nodes).run(BEGIN_S)
    scores = dict(guardians.scores)
    guardians.stall(9.0, *names.split())
    guardians.run(8.0)
    assert [name for name, score in guardians.scores.items() if has_stall_mark(score)] == names.split()
    guardians.run(10.0)
    assert not guardians.killed and guardians.scores == scores
    for name in names.split():
        assert guardians.logged(name, "killed only after") == guardians.logged(name, "recovered") == 1
        assert not guardians.logged(name, "restoring")
        assert not guardians.logged(name, "correcting the CIB")


@pytest.mark.parametrize(("watchdog_ms", "after_s"), [(1500, EXTENDED_TIMEOUT_S), (30_000, 30.0)])
def test_a_daemon_that_hangs_for_good_is_killed_in_any_case(watchdog_ms, after_s):
    guardians = Guardians(2, watchdog_ms=watchdog_ms).run(BEGIN_S)
    guardians.stall(60.0, "n1", "n2")
    assert killed_after(guardians.run(32.0)) == {"n1": after_s, "n2": after_s}
    assert bool(guardians.ran("get_stall_score")) == (watchdog_ms == 1500), "it asks only if the answer matters"


def test_an_indispensable_daemon_is_spared_although_its_peer_has_a_score():
    guardians = Guardians(2).run(BEGIN_S)
    guardians.of["n1"].stalls.is_indispensable = True
    guardians.stall(60.0, "n1")
    assert killed_after(guardians.run(12.0)) == {"n1": EXTENDED_TIMEOUT_S}


@pytest.mark.parametrize(("name", "after_s"), [("n1", LIMIT_S), ("n2", EXTENDED_TIMEOUT_S)])
def test_a_backup_node_is_spared_if_the_primary_continues_without_it(name, after_s):
    guardians = Guardians(2).run(BEGIN_S)
    assert guardians.of[name].stalls.is_primary == (name == "n1")
    guardians.of[name].stalls.is_bypassable = True  # in a primary, this is left over from before its promotion
    guardians.stall(60.0, name)
    assert killed_after(guardians.run(12.0)) == {name: after_s}


def test_daemons_need_not_wake_at_the_same_moment():
    guardians = Guardians(2).run(BEGIN_S)
    guardians.stall(4.0, "n1")
    guardians.stall(3.2, "n2")
    assert not guardians.run(8.0).killed


def test_a_daemon_that_does_not_wake_with_the_peer_is_killed():
    guardians = Guardians(2).run(BEGIN_S)
    guardians.stall(60.0, "n1")
    guardians.stall(3.0, "n2")
    guardians.run(8.0)
    assert guardians.killed == {"n1": pytest.approx(BEGIN_S + 3.0 + RESUME_GRACE_S, abs=0.25)}


def test_only_members_count():
    """With two members among five nodes, only the other member decides whether the daemon is killed."""
    guardians = Guardians(5, voters=2).run(BEGIN_S)
    guardians.stall(4.0, "n1")
    assert killed_after(guardians.run(5.0)) == {"n1": LIMIT_S}
    guardians = Guardians(5, voters=2).run(BEGIN_S)
    for name in ("n3", "n4", "n5"):
        guardians.of[name].request_score(2, 100, "a score that lies", False, guardians.now)
    guardians.stall(4.0, "n1", "n2")
    assert not guardians.run(5.0).killed


def test_a_daemon_without_a_score_needs_no_mark():
    guardians = Guardians(3, voters=2).run(BEGIN_S)
    guardians.stall(4.0, "n3")
    assert killed_after(guardians.run(5.0)) == {"n3": LIMIT_S}


def test_a_member_without_a_score_does_not_count_as_healthy():
    guardians = Guardians(2).run(BEGIN_S)
    guardians.of["n2"].request_score(2, None, "isolated", False, guardians.now)
    guardians.stall(4.0, "n1")
    assert not guardians.run(5.0).killed


@pytest.mark.parametrize(
    ("unpromotable", "nodes", "name", "killed"),
    [
        ("n2 n3", 3, "n1", False),
        ("n1 n2", 2, "n2", True),  # the primary continues alone
        ("n2", 2, "n1", False),
        ("n2", 3, "n1", True),
    ],
)
def test_a_primary_is_spared_if_pacemaker_would_promote_nobody(unpromotable, nodes, name, killed):
    guardians = Guardians(nodes).run(BEGIN_S)
    guardians.unpromotable = set(unpromotable.split())
    guardians.stall(4.0, name)
    assert killed_after(guardians.run(5.0)) == ({name: LIMIT_S} if killed else {})


@pytest.mark.parametrize(("nodes", "failing", "score"), [(2, "", 1000), (3, "", None), (2, "get_successor", None)])
def test_an_isolated_primary_keeps_its_score_if_only_a_banned_node_shows_one(nodes, failing, score):
    guardians = Guardians(nodes).run(BEGIN_S)
    guardians.unpromotable = {"n2"}
    guardians.failing = {failing}
    guardians.of["n1"].request_score(2, None, "isolated", True, guardians.now)
    assert guardians.run(5.0).scores["n1"] == score


@plain_cases(2)
@pytest.mark.parametrize("stalled", ["n2 n3", "n2", "n3", ""])
@pytest.mark.parametrize(("watchdog_ms", "isolation_ms"), [(1500, 1500), (8000, 1500), (60_000, 600), (1500, 4000)])
def test_an_isolated_primary_yields_only_to_a_peer_that_is_not_stalled(watchdog_ms, isolation_ms, stalled):
    guardians = Guardians(3, watchdog_ms=watchdog_ms, isolation_ms=isolation_ms).run(BEGIN_S)
    guardians.stall(9.0, *stalled.split())
    guardians.run(isolation_ms / 1000).of["n1"].request_score(2, None, "isolated", True, guardians.now)
    assert guardians.run(4.0).scores["n1"] == (1000 if stalled == "n2 n3" else None)


@pytest.mark.parametrize("banned", ["n2", "n7"])
@pytest.mark.parametrize("score", size([9, 10], *[[None, -1, 9, 10, 99, 100]] * 2))
def test_a_stalled_and_an_isolated_primary_judge_their_peer_alike(banned, score):
    stalled, isolated = Guardians(2).run(BEGIN_S), Guardians(2).run(BEGIN_S)
    for guardians in (stalled, isolated):
        guardians.unpromotable = {banned}
        guardians.of["n2"].request_score(2, score, "test", False, guardians.now)
        guardians.run(0.5)
    stalled.stall(4.0, "n1")
    isolated.of["n1"].request_score(2, None, "isolated", True, isolated.now)
    replaceable = banned == "n7" and score in (10, 100)
    assert ("n1" in stalled.run(3.0).killed) == (isolated.run(3.0).scores["n1"] is None) == replaceable


def test_an_early_mark_does_not_bring_the_queries_or_the_kill_forward():
    guardians = Guardians(2, watchdog_ms=8000).run(BEGIN_S)
    guardians.stall(9.0, "n1")
    assert guardians.run(3.9).scores["n1"] == 999 and not guardians.ran("get_stall_score")
    assert killed_after(guardians.run(5.0)) == {"n1": 8.0}


def test_without_the_scheduler_the_scores_decide():
    guardians = Guardians(2).run(BEGIN_S)
    guardians.failing = {"get_stall_successor"}
    guardians.stall(4.0, "n1")
    assert killed_after(guardians.run(5.0)) == {"n1": LIMIT_S}


def test_a_node_that_fails_to_mark_its_score_counts_as_running():
    guardians = Guardians(2).run(BEGIN_S)
    guardians.of["n2"].score.set_stall_mark = lambda stalled: None
    guardians.stall(4.0, "n1", "n2")
    assert killed_after(guardians.run(2.0)) == {"n1": LIMIT_S}


@plain_cases(1)
@pytest.mark.parametrize(("tool_s", "lag_s"), [(0.03, 1.5), (0.8, 0.02), (0.6, 0.6)])
def test_on_a_busy_cluster_the_kill_waits_for_the_marks(tool_s, lag_s):
    for names, killed in ((("n1", "n2"), []), (("n1",), ["n1"])):
        guardians = Guardians(2).run(BEGIN_S)
        guardians.cli_s, guardians.lag_s = tool_s, lag_s
        guardians.stall(6.0, *names)
        assert [*guardians.run(9.0).killed] == killed


@pytest.mark.parametrize("kind", ["get_stall_score n2", "get_stall_score n1", "set_score"])
def test_failing_cli_prevents_the_early_kill(kind):
    guardians = Guardians(2).run(BEGIN_S)
    guardians.failing = {kind}
    guardians.stall(60.0, "n1")
    assert killed_after(guardians.run(11.0)) == {"n1": EXTENDED_TIMEOUT_S}


def test_stale_result_does_not_trigger_a_kill():
    guardians = Guardians(2, watchdog_ms=4000).run(BEGIN_S)
    guardians.stall(5.0, "n1")
    guardians.run(2.5)
    assert any(job == "get_stall_score n2" for _, _, job in guardians.jobs)
    guardians.hanging = {"get_stall_score"}
    assert not guardians.run(5.0).killed


def test_another_cli_tool_that_hangs_does_not_delay_the_kill():
    guardians = Guardians(2).run(BEGIN_S)
    guardians.hanging = {"set_attribute"}
    guardians.of["n1"].request_attributes(2, {"food-state": "primary"})
    guardians.stall(4.0, "n1")
    assert killed_after(guardians.run(2.0)) == {"n1": LIMIT_S}


def test_mark_survives_a_guardian_pause():
    guardians = Guardians(2).run(BEGIN_S)
    guardians.stall(4.0, "n1", "n2")
    guardians.run(1.0).of["n1"].watchdog.on_guardian_pause(0.3, guardians.now)
    assert guardians.run(0.5).scores == {"n1": 999, "n2": 99}


def test_score_requested_during_a_stall_is_marked_too():
    """The guardian may read the daemon's last request late."""
    guardians = Guardians(2).run(BEGIN_S)
    guardians.stall(3.0, "n1", "n2")
    guardians.run(1.0).of["n2"].request_score(2, 10, "catching up", False, guardians.now)
    assert guardians.run(1.0).scores["n2"] == 9
    assert guardians.run(2.0).scores["n2"] == 10


def test_the_guardian_wakes_for_the_mark():
    reconciler = Guardians(2).run(BEGIN_S).of["n1"]
    assert reconciler.wake_at(BEGIN_S + 0.7) <= BEGIN_S + 0.751


def test_a_cancelled_query_of_the_bans_is_repeated_and_its_late_result_ignored():
    reconciler = Guardians(2).run(BEGIN_S).of["n1"]
    stall, now = next(one for one in reconciler._controllers if type(one) is StallController), BEGIN_S + LIMIT_S
    stall.set_stalled(True, now)
    (query,) = stall.jobs(now)
    stall.on_job_started(query, now)
    assert not [*stall.jobs(now)]
    stall.on_job_cancelled(query)
    stall.on_successor_plan(query, JobResult(True, {"promoted": []}, 0, ""), now)
    assert [query.kind, *(job.kind for job in stall.jobs(now))] == ["get_stall_successor"] * 2


def test_a_scheduler_that_times_out_is_asked_again():
    reconciler = Guardians(2).run(BEGIN_S).of["n1"]
    stall, now = next(one for one in reconciler._controllers if type(one) is StallController), BEGIN_S + LIMIT_S
    stall.set_stalled(True, now)
    for result in (JobResult(False, None, -9, "timed out"), JobResult(True, {"promoted": []}, 0, "")):
        (query,) = stall.jobs(now)
        assert query.kind == "get_stall_successor"
        stall.on_job_started(query, now)
        stall.on_successor_plan(query, result, now)
    assert not [*stall.jobs(now)] and not stall.may_kill(now + LIMIT_S)

"""Tests for the guardian's decisions (food/guardian/reconciler.py and its controllers).

The tests supply the time, and no subprocess runs.
"""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from food.daemon.control.successor_wait import INTERIM_STOP_MS_MAX
from food.daemon.storage.sync_progress import SYNC_LIMIT_S
from food.guardian.adaptive_timeout import BASE_TIMEOUT_S
from food.guardian.controllers.base import Job
from food.guardian.controllers.failure_report import HISTORY_RETRY_S, REPEAT_FIRST_S, ROLE_MOVE_LIMIT_S
from food.guardian.controllers.score import CIB_LAG_S
from food.guardian.controllers.watchdog import START_LIMIT_S, STOP_DELAY_S_MAX, STOP_LIMIT_S
from food.guardian.reconciler import CLEANUP_TIMEOUT_S, EXIT_DELAY_S, Reconciler
from food.pacemaker.tools import EXIT_NO_SUCH, Instance

NODES = "".join(
    f"nodelist.node.{n}.name (str) = n{n}\nnodelist.node.{n}.ring0_addr (str) = 10.0.0.{n}\n" for n in (1, 2, 3)
)
EXITED = "the daemon has exited"
DELETE_AFTER_DEATH = f"delete_score {EXITED}"


def new(*, external: bool = False) -> Reconciler:
    return Reconciler(0.0, 1500, Instance("food", "n1"), external=external)


def up(role: str = "backup", score: int | None = 100) -> Reconciler:
    """Return a reconciler whose daemon is up at time 1, with its score written."""
    reconciler = new()
    reconciler.watchdog.on_heartbeat(1.0)
    reconciler.members_changed(["n2", "n3"], 2, [])
    reconciler.role_changed(role, 1.0)
    reconciler.request_score(1, score, "in sync", False, 1.0)
    run(reconciler, 1.0)
    reconciler.outbox.replies.clear()
    return reconciler


def run(reconciler: Reconciler, now: float, found: dict[str, Any] | None = None, fails: str = "") -> list[str]:
    """Run all jobs that are due, and return their descriptions.

    `found` holds the results of queries, with None for "not set". A query without an entry finds the desired value.
    """
    done: list[str] = []
    while (job := reconciler.next_job(now)) is not None:
        done.append(job.kind if job.kind == "get_history" else repr(job)[4:-1])
        usual = True if job.kind == "get_history" else reconciler.score.desired
        end(reconciler, job, now, (found or {}).get(job.kind + job.name, usual), fails=job.kind == fails)
        assert len(done) < 50
    routine = ("list_nodes", "get_cib_version", "get_clone")
    return [name for name in done if name not in routine and "_default_score" not in name]


def first_job_after_the_version(reconciler: Reconciler, now: float) -> Job | None:
    """Begin the queries of the CIB's version and of the clone, which delay no other job, and return the next job."""
    assert reconciler.next_job(now).kind == "get_cib_version"
    job = reconciler.next_job(now)
    return reconciler.next_job(now) if job and job.kind == "get_clone" else job


def others_run(reconciler: Reconciler, now: float) -> None:
    """Let the guardian find that the other nodes could continue without its stalled daemon."""
    assert not reconciler.decide_kill(now)
    assert "get_stall_score n3" in run(reconciler, now, {"get_stall_scoren2": 100, "get_stall_scoren3": 100})


def end(reconciler: Reconciler, job: Job, now: float, found: Any = "", *, fails: bool = False) -> None:
    """Complete a job as if its CLI tool had exited with the result `found`, or had failed."""
    if fails:
        reconciler.on_job_done(job, 1, "", "tool: broken", now)
    elif job.kind == "list_nodes":
        reconciler.on_job_done(job, 0, NODES, "", now)
    elif found is None or found is False or job.kind == "get_clone":
        reconciler.on_job_done(job, EXIT_NO_SUCH if "get" in job.kind else 0, "", "", now)
    else:
        reconciler.on_job_done(job, 0, f"{found}\n", "", now)


def begin_report(reconciler: Reconciler, now: float) -> Job:
    """Complete the query whether Pacemaker knows the instance, and return the failure report job that follows."""
    job = reconciler.next_job(now)
    assert job is not None and job.kind == "get_history"
    end(reconciler, job, now)
    job = reconciler.next_job(now)
    assert job is not None and job.kind == "fail"
    return job


def answers(reconciler: Reconciler) -> list[tuple[int, str | None]]:
    return reconciler.outbox.replies


def refused(reconciler: Reconciler, cause: str) -> list[int]:
    """Assert that every reply so far is an error that names `cause`, and return the requests' numbers."""
    assert all(cause in (error or "") for _, error in answers(reconciler))
    return [number for number, _ in answers(reconciler)]


def logged(reconciler: Reconciler, words: str) -> int:
    return len([text for _, text in reconciler.outbox.lines if words in text])


def test_score_is_written_once_and_the_request_confirmed() -> None:
    reconciler = new()
    reconciler.request_score(7, 100, "in sync", False, 1.0)
    assert answers(reconciler) == []
    assert run(reconciler, 1.0) == ["set_score 100"]
    assert answers(reconciler) == [(7, None)]
    reconciler.request_score(8, 100, "still in sync", False, 1.1)
    assert run(reconciler, 1.1) == []
    assert answers(reconciler)[1:] == [(8, None)]


def test_only_the_newest_score_request_counts() -> None:
    reconciler = new()
    reconciler.request_score(1, 10, "catching up", False, 1.0)
    reconciler.request_score(2, 100, "in sync", False, 1.0)
    assert answers(reconciler) == [(1, None)]
    assert run(reconciler, 1.0) == ["set_score 100"]
    assert answers(reconciler) == [(1, None), (2, None)]


def test_a_score_overtaken_while_its_cli_tool_runs_is_written_after_it() -> None:
    reconciler = new()
    reconciler.request_score(1, 10, "catching up", False, 1.0)
    job = reconciler.next_job(1.0)
    assert job is not None
    reconciler.request_score(2, 100, "in sync", False, 1.01)
    end(reconciler, job, 1.02)
    assert answers(reconciler) == [(1, None)]
    assert run(reconciler, 1.02) == ["set_score 100"]


def test_a_failing_cli_tool_is_tried_again_later_and_logged_once() -> None:
    reconciler = new()
    reconciler.request_score(1, 100, "in sync", False, 1.0)
    now, tries = 1.0, 0
    for _ in range(200):
        tries += run(reconciler, now, fails="set_score").count("set_score 100")
        now += 0.1
    assert 5 <= tries <= 10
    assert answers(reconciler) == [(1, "tool: broken")], (
        "the daemon gets the error after some tries, and the tries go on"
    )
    assert logged(reconciler, "failed") == 1
    assert run(reconciler, now + 20) == ["set_score 100"]
    assert logged(reconciler, "works again")


@pytest.mark.parametrize("score", [100, 1000, None])
def test_a_failing_cli_tool_is_reported_until_it_succeeds_whatever_the_daemon_requests(score) -> None:
    """The daemon repeats its request after each error."""
    reconciler = new()
    reconciler.request_score(1, 100, "in sync", False, 1.0)
    for now in (1.0, 2.0, 3.0):
        run(reconciler, now, fails="set_score")
    assert answers(reconciler) == [(1, "tool: broken")]
    kind = "delete_score" if score is None else "set_score"
    reconciler.request_score(2, score, "again", False, 3.1)
    assert reconciler.score.persistent_error
    assert run(reconciler, 3.1, fails=kind)[0].startswith(kind), "a request does not wait for the next retry"
    assert reconciler.score.persistent_error and logged(reconciler, "failed") == 1
    reconciler.request_score(3, score, "again", False, 3.2)
    run(reconciler, 3.2)
    assert not reconciler.score.persistent_error and logged(reconciler, "works again") == 1


def test_a_lost_score_is_set_and_refreshed() -> None:
    reconciler = up()
    assert run(reconciler, 2.0, {"get_score": None}) == ["get_score", "set_score 100", "refresh_attributes"]
    assert logged(reconciler, "correcting the CIB")


def test_another_value_is_overwritten_without_deleting_which_would_demote() -> None:
    reconciler = up("primary", 1000)
    assert run(reconciler, 2.0, {"get_score": 5}) == ["get_score", "set_score 1000"]
    for now in (2.6, 3.2, 6.9):  # a busy cluster's CIB lags behind
        assert run(reconciler, now, {"get_score": 5}) == ["get_score"]
    now = 2.0 + CIB_LAG_S
    assert run(reconciler, now + 0.5, {"get_score": 5}) == ["get_score", "set_score 1000", "refresh_attributes"]


def test_stale_score_in_the_cib_after_a_new_request_is_not_treated_as_lost() -> None:
    reconciler = up("backup", 100)
    assert run(reconciler, 2.0, {"get_score": 10}) == ["get_score", "set_score 100"]
    reconciler.request_score(2, 1000, "primary", False, 2.1)
    assert run(reconciler, 2.1) == ["set_score 1000"]
    assert run(reconciler, 2.7, {"get_score": 100}) == ["get_score", "set_score 1000"]


def test_the_score_is_checked_about_every_two_seconds_while_the_version_of_the_cib_is_unknown() -> None:
    reconciler = up()
    checks = sum(run(reconciler, 2.0 + step / 10).count("get_score") for step in range(200))
    assert 9 <= checks <= 11


def test_repeated_score_request_is_checked_at_once() -> None:
    """A probe repeats the request: Pacemaker has just lost its state, and demotes a primary without a score."""
    reconciler = up("primary", 1000)
    run(reconciler, 2.0)
    reconciler.request_score(2, 1000, "primary", False, 2.1)
    assert run(reconciler, 2.1, {"get_score": None}) == ["get_score", "set_score 1000", "refresh_attributes"]
    reconciler.request_score(3, 1000, "primary", False, 2.2)
    assert run(reconciler, 2.2) == [], "the CIB may not show yet what was just written"


def test_failed_query_changes_nothing() -> None:
    reconciler = up()
    assert run(reconciler, 2.0, fails="get_score") == ["get_score"]


def test_a_dead_primary_loses_its_score_at_once_even_beside_a_running_cli_tool() -> None:
    reconciler = up("primary", 1000)
    running = first_job_after_the_version(reconciler, 4.9)
    assert running is not None and running.kind == "get_score"
    reconciler.daemon_died("killed by signal 9", 5.0)
    assert not reconciler.may_outlive_daemon(running)
    job = reconciler.next_job(5.0)
    assert job is not None and job.kind == "delete_score"
    assert reconciler.next_job(5.0) is None, "nothing else runs beside that tool"
    reconciler.on_job_cancelled(running)
    end(reconciler, job, 5.03)
    assert run(reconciler, 5.1) == [], "no failure is reported while the role may still move"
    reconciler.on_demoted(5.2)
    assert not reconciler.awaits_demote()
    assert "fail" not in " ".join(run(reconciler, 5.1 + ROLE_MOVE_LIMIT_S))
    assert "fail" in " ".join(run(reconciler, 5.3 + ROLE_MOVE_LIMIT_S)), "no monitor has found it"


@pytest.mark.parametrize("is_stopped", [False, True])
def test_an_indispensable_primary_is_reported_before_it_loses_its_score(is_stopped: bool) -> None:
    reconciler = up("primary", 1000)
    reconciler.stalls.is_indispensable = True
    reconciler.daemon_died("killed", 5.0)
    assert run(reconciler, 5.0) == ["get_history", "fail killed"]
    assert not reconciler.awaits_demote(), "the monitor must not hide the failure"
    if is_stopped:
        reconciler.stop(5.1)
    assert DELETE_AFTER_DEATH in run(reconciler, 5.1 if is_stopped else 5.0 + ROLE_MOVE_LIMIT_S)


def test_a_dead_primary_whose_role_does_not_move_is_reported() -> None:
    reconciler = up("primary", 1000)
    reconciler.daemon_died("killed by signal 9", 5.0)
    run(reconciler, 5.0)
    assert "fail killed by signal 9" in run(reconciler, 5.01 + ROLE_MOVE_LIMIT_S)


def test_dead_backup_is_reported_at_once_and_again_with_backoff() -> None:
    reconciler = up()
    reconciler.daemon_died("exit status 1", 5.0)
    assert run(reconciler, 5.0) == [DELETE_AFTER_DEATH, "get_history", "fail exit status 1"]
    times = []
    for tick in range(3000):
        now = 6.0 + tick
        if "fail exit status 1" in run(reconciler, now, {"get_history": True}):
            times.append(now)
    pauses = [after - before for before, after in itertools.pairwise(times)]
    assert pauses == sorted(pauses) and pauses[0] >= 10 and pauses[-1] <= 301


def test_nothing_is_reported_again_while_pacemaker_has_forgotten_the_node() -> None:
    """A failure reported between a cleanup and the next probe would stay the newest result forever."""
    reconciler = up()
    reconciler.daemon_died("exit status 1", 5.0)
    run(reconciler, 5.0)
    again = 5.1 + REPEAT_FIRST_S

    def reports(now: float, remembers: bool, fails: str = "") -> list[str]:
        done = run(reconciler, now, {"get_history": remembers}, fails)
        return [name for name in done if name in ("get_history", "fail exit status 1")]

    assert reports(again, False) == ["get_history"]
    assert reports(again + 0.5, True) == []
    assert reports(again + HISTORY_RETRY_S, True, fails="get_history") == ["get_history"]
    assert reports(again + 2 * HISTORY_RETRY_S, True) == ["get_history", "fail exit status 1"]
    third = again + 5 * REPEAT_FIRST_S
    assert reports(third, False) == ["get_history"], "each time anew"
    job = reconciler.next_job(third + HISTORY_RETRY_S)
    assert job is not None and job.kind == "get_history"
    reconciler.stop(third + 2)
    end(reconciler, job, third + 2)
    assert "fail" not in " ".join(run(reconciler, third + 2)), "a stop came meanwhile"


def test_a_failure_is_not_reported_to_a_pacemaker_that_has_not_probed_the_node_yet() -> None:
    """Pacemaker was not running when the daemon died, and has just started."""
    reconciler = up()
    reconciler.daemon_died("exit status 1", 5.0)
    assert "fail exit status 1" not in run(reconciler, 5.0, fails="get_history")
    assert "fail exit status 1" not in run(reconciler, 7.0, {"get_history": False})
    assert "fail exit status 1" in run(reconciler, 9.0)


def test_a_stop_cancels_the_report() -> None:
    reconciler = up("primary", 1000)
    reconciler.daemon_died("killed by signal 9", 5.0)
    run(reconciler, 5.0)
    reconciler.stop(6.0)
    assert "fail" not in " ".join(run(reconciler, 9.0))
    assert reconciler.may_exit(9.0)


def test_a_daemon_that_never_came_up_ends_the_guardian_without_a_report() -> None:
    reconciler = new()
    reconciler.daemon_died("exit status 1", 1.0)
    assert reconciler.reason == "exit status 1"
    assert run(reconciler, 1.0) == ["delete_score"]
    assert reconciler.may_exit(1.1)


def test_daemons_own_exit_reason_is_used() -> None:
    reconciler = up()
    reconciler.set_exit_reason("disk full")
    reconciler.daemon_died("exit status 1", 5.0)
    assert reconciler.reason == "disk full"


def test_a_start_is_not_killed_while_its_load_makes_progress() -> None:
    reconciler = new()
    reconciler.watchdog.on_load_progress(1_000.0)
    assert not reconciler.decide_kill(1_000.0 + START_LIMIT_S - 1)
    assert reconciler.decide_kill(1_000.0 + START_LIMIT_S)


def test_watchdog_counts_from_the_first_beat() -> None:
    reconciler = new()
    assert not reconciler.decide_kill(START_LIMIT_S - 1)
    assert new().decide_kill(START_LIMIT_S)
    reconciler.watchdog.on_heartbeat(20.0)
    assert not reconciler.decide_kill(21.4)
    assert reconciler.decide_kill(21.5)
    assert "1500 ms" in reconciler.reason
    assert not reconciler.decide_kill(21.6), "once is enough"


def test_killed_daemon_that_does_not_exit_loses_its_score_and_gets_exit_attributes() -> None:
    """With a dead disk, it hangs in the kernel until the disk returns. The peer in a pair is waiting meanwhile."""
    reconciler = up("primary", 1000)
    reconciler.request_attributes(5, {"food-store": "a, start 3"}, {"food-store": "a, start 3, ended"})
    others_run(reconciler, 2.4)
    assert reconciler.decide_kill(2.6)
    reconciler.request_attributes(6, {"food-store": "a, start 3"}, {})
    reconciler.request_score(7, 1000, "primary", False, 2.6)
    assert answers(reconciler)[1:] == [(6, EXITED), (7, EXITED)]
    assert run(reconciler, 2.6)[:2] == [
        DELETE_AFTER_DEATH,
        "set_attribute food-store a, start 3, ended",
    ]


def test_a_paused_machine_is_not_the_daemons_fault() -> None:
    reconciler = up()
    reconciler.watchdog.on_guardian_pause(60.0, 62.4)
    assert not reconciler.decide_kill(63.8)
    reconciler.watchdog.on_guardian_pause(1.0, 64.8)
    others_run(reconciler, 64.8)
    assert not reconciler.decide_kill(64.8)
    assert reconciler.decide_kill(64.9), "on a busy machine, it gets no more than the time that the guardian missed"


def test_an_isolated_primary_clears_its_score_only_while_another_node_shows_one() -> None:
    reconciler = up("primary", 1000)
    reconciler.request_score(2, None, "no majority", True, 5.0)
    assert answers(reconciler) == [(2, None)]
    alone = {"get_other_scoren2": None, "get_other_scoren3": -1}
    assert [job for job in run(reconciler, 5.0, alone) if job.startswith(("get_other_score", "delete"))] == [
        "get_other_score n2",
        "get_other_score n3",
    ]
    assert "delete_score no majority" in run(reconciler, 5.6, {"get_other_scoren2": None, "get_other_scoren3": 10})
    reconciler.request_score(3, 1000, "majority again", False, 6.0)
    assert run(reconciler, 6.0) == ["set_score 1000"]


def test_new_request_lets_an_isolated_primary_keep_its_score() -> None:
    reconciler = up("primary", 1000)
    reconciler.request_score(2, None, "no majority", True, 5.0)
    reconciler.request_score(3, 1000, "majority again", False, 5.1)
    assert not [
        job for job in run(reconciler, 7.0, {"get_other_scoren2": 10}) if job.startswith(("get_other_score", "delete"))
    ]


def test_exit_attributes_are_written_as_soon_as_the_daemon_has_died() -> None:
    """The peer in a pair waits for them. The score comes first, because Pacemaker waits for that."""
    reconciler = up("primary", 1000)
    texts: dict[str, str | None] = {"food-state": "in sync", "food-store": "a, start 3"}
    reconciler.request_attributes(5, texts, {"food-store": "a, start 3, ended"})
    assert set(run(reconciler, 20.0)) >= {"set_attribute food-store a, start 3"}
    reconciler.daemon_died("killed", 21.0)
    assert run(reconciler, 21.0) == [DELETE_AFTER_DEATH, "set_attribute food-store a, start 3, ended"]
    reconciler.stop(22.0)
    assert "delete_attribute food-store" in run(reconciler, 22.0)


def test_the_health_of_a_dead_daemon_is_deleted_if_no_stop_follows() -> None:
    reconciler = up()
    reconciler.request_attributes(5, {"food-health": "ok"})
    in_cib = {"get_attributefood-health": "ok"}
    run(reconciler, 20.0, in_cib)
    reconciler.daemon_died("killed", 21.0)
    assert not [job for now in (21.0, 50.0) for job in run(reconciler, now, in_cib) if "delete_attribute" in job]
    assert [job for job in run(reconciler, 51.0, in_cib) if "attribute" in job] == ["delete_attribute food-health"]


def test_a_hanging_attrd_does_not_delay_the_report_of_a_dead_primary() -> None:
    """Until the report, the agent's monitor hides the death. Each attrd command hangs until it is killed after 3 s."""
    reconciler = up("primary", 1000)
    reconciler.request_attributes(5, {}, {"food-store": "a, start 3, ended"})
    reconciler.daemon_died("killed", 10.0)
    running: list[tuple[float, Job]] = []
    for now in (10 + tick / 10 for tick in range(300)):
        for ends, job in [found for found in running if found[0] <= now]:
            running.remove((ends, job))
            end(reconciler, job, now, fails=True)
        while begun := reconciler.next_job(now):
            if begun.kind == "fail":
                assert now < 10.5 + ROLE_MOVE_LIMIT_S
                return
            if begun.kind == "get_history":
                end(reconciler, begun, now)
            else:
                running.append((now + 3, begun))
    raise AssertionError("never reported")


def test_attributes_wait_until_the_role_has_settled_but_not_forever() -> None:
    reconciler = up()
    reconciler.request_attributes(5, {"food-state": "in sync"})
    assert answers(reconciler) == [(5, None)]
    assert "set_attribute food-state in sync" not in run(reconciler, 1.2)
    assert "set_attribute food-state in sync" in run(reconciler, 3.0)
    now, written = 10.0, 0
    reconciler.request_attributes(6, {"food-state": "catching up"})
    for step in range(150):
        reconciler.role_changed("backup", now + step / 10)
        written += run(reconciler, now + step / 10).count("set_attribute food-state catching up")
    assert written == 1


def test_lost_attributes_are_restored() -> None:
    reconciler = up()
    reconciler.request_attributes(5, {"food-state": "in sync"})
    run(reconciler, 5.0)
    jobs = run(reconciler, 30.0, {"get_attributefood-state": None})
    wanted = ["get_attribute food-state", "refresh_attributes", "set_attribute food-state in sync"]
    assert [job for job in jobs if "attribute" in job] == wanted


def test_a_stop_removes_score_and_attributes_and_waits_for_the_daemon() -> None:
    reconciler = up()
    reconciler.request_attributes(5, {"food-state": "in sync"})
    run(reconciler, 5.0)
    reconciler.stop(6.0)
    assert run(reconciler, 6.0) == ["delete_score in sync", "delete_attribute food-state"]
    assert not reconciler.may_exit(6.1)
    reconciler.daemon_died("exit status 0", 6.1)
    assert reconciler.may_exit(6.1)


def test_hanging_cli_delays_a_deletion_only_for_the_base_timeout() -> None:
    reconciler = up()
    reconciler.timeouts.record_duration("set_score", 30.0, succeeded=False)
    reconciler.request_score(2, 1000, "primary", False, 2.0)
    hanging = reconciler.next_job(2.0)
    reconciler.request_score(3, None, "isolated", False, 3.0)
    assert not reconciler.is_obsolete(hanging, 3.0) and reconciler.is_obsolete(hanging, 2.0 + BASE_TIMEOUT_S)
    assert "delete_score isolated" not in run(reconciler, 2.0 + BASE_TIMEOUT_S), "beside the tool that sets it"
    reconciler.on_job_cancelled(hanging)
    assert "delete_score isolated" in run(reconciler, 2.0 + BASE_TIMEOUT_S)


def test_the_proof_of_a_backups_death_outlives_the_stop() -> None:
    reconciler = up()
    will = {"food-store": "a, start 3, ended", "food-ended": "a, start 3"}
    reconciler.request_attributes(2, {}, will)
    reconciler.daemon_died("killed", 5.0)
    assert "set_attribute food-ended a, start 3" in run(reconciler, 5.0)
    reconciler.stop(6.0)
    assert run(reconciler, 6.0) == ["delete_attribute food-store"] and reconciler.may_exit(6.0)


def test_a_stop_kills_the_cli_tool_that_sets_what_is_to_be_deleted() -> None:
    """If both ran at once, the write could take effect last, and the guardian would consider the score deleted."""
    reconciler = up(score=None)
    reconciler.request_attributes(5, {"food-state": "in sync"})
    reconciler.request_score(6, 100, "in sync", False, 5.9)
    job = reconciler.next_job(5.9)
    assert job is not None and job.kind == "set_score" and not reconciler.is_obsolete(job, 5.0)
    reconciler.stop(6.0)
    assert reconciler.is_obsolete(job, 5.0)
    reconciler.on_job_cancelled(job)
    reconciler.daemon_died("exit status 0", 6.0)
    assert not reconciler.may_exit(6.0)
    assert run(reconciler, 6.0) == ["delete_score in sync", "delete_attribute food-state"]
    assert reconciler.may_exit(6.0)


def test_requests_after_a_stop_began_are_refused() -> None:
    """The daemon sends them before it learns of the stop, and nothing would delete what they set."""
    reconciler = up(score=10)
    reconciler.stop(6.0)
    reconciler.request_score(6, 100, "in sync", False, 6.0)
    reconciler.request_score(7, None, "isolated", True, 6.0)
    reconciler.request_attributes(8, {"food-state": "in sync"})
    reconciler.request_failure_report(9, "its disk", 6.0)
    assert refused(reconciler, "stopped") == [6, 7, 8, 9]
    reconciler.daemon_died("exit status 0", 6.1)
    assert run(reconciler, 6.1) == ["delete_score in sync"]
    assert reconciler.may_exit(6.1)


def test_a_stop_tries_at_once_although_a_cli_tool_failed_before_it() -> None:
    reconciler = up(score=None)
    reconciler.request_score(2, 100, "in sync", False, 1.0)
    for now in range(1, 60):
        run(reconciler, now, fails="set_score")
    reconciler.stop(60.0)
    assert run(reconciler, 60.0, fails="delete_score") == ["delete_score in sync"]
    assert run(reconciler, 60.3) == ["delete_score in sync"]


def test_stop_waits_for_no_query() -> None:
    reconciler = up(score=None)
    job = first_job_after_the_version(reconciler, 20.0)
    assert job is not None and job.kind == "list_nodes"
    reconciler.stop(20.0)
    run(reconciler, 20.0)
    reconciler.daemon_died("exit status 0", 20.1)
    assert reconciler.may_exit(20.1)


def test_a_report_does_not_outlive_its_cause() -> None:
    reconciler = up("primary", 1000)
    reconciler.request_failure_report(5, "another node is primary", 2.0)
    run(reconciler, 2.0, fails="fail")
    reconciler.request_score(6, 100, "in sync", False, 2.1)
    assert "fail" not in " ".join(run(reconciler, 30.0))
    reconciler.request_failure_report(7, "another node is primary", 31.0)
    job = begin_report(reconciler, 31.0)
    reconciler.stop(31.1)
    assert reconciler.is_obsolete(job, 5.0), "nobody fails what is being stopped"
    reconciler.on_job_cancelled(job)
    assert "fail" not in " ".join(run(reconciler, 31.1))


def test_request_of_a_dead_daemon_is_refused() -> None:
    reconciler = up("backup", 100)
    reconciler.daemon_died("killed by signal 9", 2.0)
    reconciler.request_score(6, 1000, "primary", False, 2.0)
    assert answers(reconciler) == [(6, EXITED)]
    assert "set_score" not in " ".join(run(reconciler, 2.0))


def test_a_stop_ends_although_the_cli_tools_do_not_work() -> None:
    reconciler = up()
    reconciler.stop(6.0)
    reconciler.daemon_died("exit status 0", 6.1)
    run(reconciler, 6.1, fails="delete_score")
    assert not reconciler.may_exit(6.2)
    assert reconciler.may_exit(6.0 + CLEANUP_TIMEOUT_S)


def test_stop_kills_a_daemon_that_does_not_exit() -> None:
    reconciler = up()
    reconciler.stop(6.0)
    assert not reconciler.decide_kill(6.1)
    assert reconciler.decide_kill(6.0 + STOP_LIMIT_S)


def test_heartbeats_extend_a_stop_for_a_handover_and_slow_syncs_but_not_forever() -> None:
    assert INTERIM_STOP_MS_MAX / 1000 + 12 * SYNC_LIMIT_S <= STOP_DELAY_S_MAX
    reconciler, deadline = up(), 6.0 + STOP_DELAY_S_MAX + STOP_LIMIT_S
    reconciler.stop(6.0)
    for now in range(6, int(deadline)):
        assert not reconciler.decide_kill(now)
        reconciler.watchdog.on_heartbeat(now)
    assert reconciler.decide_kill(deadline)


def test_a_living_daemons_report_is_carried_out_and_answered() -> None:
    reconciler = up()
    reconciler.request_failure_report(9, "role did not move", 5.0)
    assert "fail role did not move" in run(reconciler, 5.0)
    assert answers(reconciler) == [(9, None)]
    assert "fail" not in " ".join(run(reconciler, 60.0)), "once: only a dead daemon's is repeated"


def test_a_candidates_death_is_left_to_the_failing_promote_first() -> None:
    reconciler = up("candidate")
    reconciler.daemon_died("killed by signal 9", 5.0)
    assert run(reconciler, 5.1) == [DELETE_AFTER_DEATH]
    assert "fail killed by signal 9" in run(reconciler, 5.6)


def test_one_cli_tool_at_a_time() -> None:
    reconciler = up()
    job = first_job_after_the_version(reconciler, 5.0)
    assert job is not None
    reconciler.request_score(2, 10, "catching up", False, 5.0)
    assert reconciler.next_job(5.0) is None
    end(reconciler, job, 5.1)
    assert "set_score 10" in run(reconciler, 5.1)


def test_a_cli_tool_killed_for_something_more_pressing_is_run_again() -> None:
    reconciler = up()
    reconciler.daemon_died("exit status 1", 5.0)
    job = reconciler.next_job(5.0)
    assert job is not None and job.kind == "delete_score"
    end(reconciler, job, 5.0)
    reconciler.on_job_cancelled(begin_report(reconciler, 5.0))
    assert "fail exit status 1" in run(reconciler, 5.1)


def test_wake_times_are_in_the_future() -> None:
    reconciler = up()
    for step in range(100):
        now = 1.0 + step / 7
        run(reconciler, now)
        assert now < reconciler.wake_at(now) <= now + 1.0


# Started outside Pacemaker


def adopted(role: str = "backup", score: int | None = 100) -> Reconciler:
    reconciler = new(external=True)
    reconciler.watchdog.on_heartbeat(1.0)
    reconciler.role_changed(role, 1.0)
    reconciler.adopt()
    reconciler.request_score(1, score, "in sync", False, 1.0)
    reconciler.request_attributes(2, {"food-state": "in sync"})
    run(reconciler, 5.0)
    answers(reconciler).clear()
    return reconciler


def test_before_its_adoption_pacemaker_is_told_nothing() -> None:
    reconciler = new(external=True)
    reconciler.watchdog.on_heartbeat(1.0)
    reconciler.role_changed("backup", 1.0)
    reconciler.request_score(1, 100, "in sync", False, 1.0)
    reconciler.request_attributes(2, {"food-state": "in sync"})
    reconciler.request_failure_report(3, "role did not move", 1.0)
    assert refused(reconciler, "adopted") == [1, 2, 3]
    reconciler.request_release(4, 2.0)
    assert answers(reconciler)[3:] == [(4, None)]
    assert run(reconciler, 60.0) == []
    reconciler.daemon_died("killed by signal 9", 61.0)
    assert run(reconciler, 61.0) == [] and reconciler.may_exit(61.0)


def test_a_release_is_answered_when_score_and_attributes_are_gone() -> None:
    reconciler = adopted()
    reconciler.request_release(9, 6.0)
    assert not reconciler.finish_release(6.0) and answers(reconciler) == []
    assert run(reconciler, 6.0) == ["delete_score in sync", "delete_attribute food-state"]
    assert reconciler.finish_release(6.1) and answers(reconciler) == [(9, None)]
    assert not reconciler.finish_release(6.1), "once"
    assert run(reconciler, 60.0) == []
    reconciler.adopt()
    reconciler.request_score(10, 100, "in sync", False, 61.0)
    assert run(reconciler, 61.0) == ["set_score 100"]


def test_a_release_waits_for_a_cli_tool_that_may_still_write() -> None:
    reconciler = adopted()
    reconciler.request_score(3, 10, "catching up", False, 6.0)
    late = reconciler.next_job(6.0)
    assert late is not None and late.kind == "set_score"
    reconciler.request_release(9, 6.0)
    run(reconciler, 6.0)
    assert not reconciler.finish_release(6.1)
    end(reconciler, late, 6.2)
    assert not reconciler.finish_release(6.2)
    assert run(reconciler, 6.2) == ["delete_score catching up"]
    assert reconciler.finish_release(6.3)


def test_a_release_that_the_cli_tools_do_not_carry_out_is_refused_in_time() -> None:
    reconciler = adopted()
    reconciler.request_release(9, 6.0)
    run(reconciler, 6.0, fails="delete_score")
    assert not reconciler.finish_release(6.1)
    assert not reconciler.finish_release(6.0 + CLEANUP_TIMEOUT_S)
    assert refused(reconciler, "timed out") == [9]
    assert reconciler.adopted


def test_a_death_during_a_release_is_no_failure() -> None:
    reconciler = adopted()
    reconciler.request_release(9, 6.0)
    reconciler.daemon_died("killed by signal 9", 6.0)
    assert not [job for job in run(reconciler, 6.1) if job.startswith("fail")]
    reconciler.stop(6.2)
    run(reconciler, 6.2)
    assert reconciler.may_exit(6.2)


def test_guardian_reports_an_external_daemons_death_and_exits() -> None:
    reconciler = adopted("primary", 1000)
    reconciler.daemon_died("killed by signal 9", 10.0)
    assert run(reconciler, 10.0) == [DELETE_AFTER_DEATH]
    assert "fail killed by signal 9" in run(reconciler, 10.0 + ROLE_MOVE_LIMIT_S)
    reconciler.stop_if_exit_due(10.0 + EXIT_DELAY_S - 0.1)
    assert reconciler.phase == "dead"
    reconciler.stop_if_exit_due(10.0 + EXIT_DELAY_S)
    run(reconciler, 10.0 + EXIT_DELAY_S)
    assert reconciler.may_exit(10.0 + EXIT_DELAY_S)


def test_a_guardian_that_pacemaker_started_waits_for_its_stop() -> None:
    reconciler = up()
    reconciler.daemon_died("killed by signal 9", 10.0)
    reconciler.stop_if_exit_due(1000.0)
    assert reconciler.phase == "dead"

"""Scripted and random runs in which the nodes write the timeline."""

from unittest.mock import patch

import pytest
from simulator.limits import limited
from simulator.scripted import bootstrapped, paired
from simulator.timeline import recording, restart_after, rows_of
from simulator.witness import witnessed_pair
from support.marks import only_long, plain_cases

from food.conditions.catalog import Code
from food.conditions.timeline import FAILURE_LAG_S, ONGOING_MS, Cause, describe_cause, describe_pause, parse_attribute
from food.core.environment import Promotability
from food.core.failover.handover import Outlook
from food.core.raft.messages import Append, ExitReason, FetchReply, PollReply
from food.core.state.checked_rows import Unprepared
from food.core.state.commands import AUDIT_VERSION, TIMELINE_VERSION
from food.core.two_nodes.proof import ProcessId
from food.daemon.timeline.recorder import ANSWER_MS_MAX, ASK_AGAIN_MS, IDLE_ROWS_MAX
from food.pacemaker.demotion import Explanation


@pytest.fixture(autouse=True)
def clock_errors_ms():
    with recording() as errors_ms:
        yield errors_ms


def default_pair():
    sim = witnessed_pair()
    for node in sim.nodes:
        node.change_environment(takeover_ms=1_000, promotability=Promotability.ALLOWED)
    sim.run(1_500)
    return sim


def summary(sim):
    return [(row.kind, row.node, row.cause, row.subject) for row in rows_of(sim.nodes)]


def switch_over(sim):
    sim.demote("n1")
    sim.run(200)
    sim.promote("n2")
    sim.run(300)


def test_a_healthy_cluster_has_no_rows():
    sim = default_pair()
    sim.propose("n1", b"value")
    sim.run(3_000)
    assert summary(sim) == []


def test_a_crash_that_the_guardian_reports_is_no_stop():
    sim = paired()
    process = ProcessId("n1.1", sim.node("n1").disk.starts)
    sim.node("n1").crash()
    sim.run(700)
    sim.replica("n2").peer_checks.on_result(sim.peer_check("n1")._replace(process=process, ended=True), sim.now)
    sim.promote("n2")
    sim.run(200)
    (row,) = rows_of(sim.nodes)
    assert (row.why, describe_cause(row)) == ("stopped", "food crashed or was killed on n1")
    assert 700 <= row.pause_ms <= 900 and row.alone_ms == ONGOING_MS
    assert parse_attribute(sim.node("n2").health.timeline.attribute) == [row]


def test_a_stopped_backup_node_leaves_a_row_until_its_return():
    sim = paired()
    sim.node("n2").stop()
    stopped_ms = sim.now
    sim.flow()
    sim.run(2_000)
    restart_after(sim.node("n2"), Cause.STOPPED, stopped_ms)
    sim.power_on("n2", "n1")
    (row,) = rows_of(sim.nodes)
    assert summary(sim) == [("alone", "n1", "stopped", "n2")] and row.is_planned
    assert row.pause_ms < 300 and 2_000 <= row.alone_ms <= sim.now - stopped_ms
    assert [node.health.timeline.alone_count for node in sim.nodes] == [1, 0]
    assert not sim.node("n2").health.timeline.attribute


@pytest.mark.parametrize("size", [2, 3])
def test_a_node_that_catches_up_by_snapshot_gets_the_rows_that_it_has_missed(size):
    with limited(small=True):
        sim = paired() if size == 2 else bootstrapped(3)
        away = sim.nodes[-1]
        sim.power_off(away.name, "n1")
        for _ in range(2):
            sim.demote("n1")
            sim.run(1_500)
            sim.promote("n1")
            sim.run(300)
        missed = {row.key for row in rows_of(sim.nodes)}
        for number in range(40):
            sim.propose("n1", b"%d" % number)
            sim.run(50)
        assert len(missed) >= 2 and sim.replica("n1").local.log.base.index > away.disk.commit
        sim.power_on(away.name, "n1")
        sim.run(2_000)
    history = away.running.local.promotion_history
    assert history == sim.replica("n1").local.promotion_history and missed <= {row.key for row in history}


def test_a_takeover_learns_of_the_fencing_later():
    sim = default_pair()
    sim.node("n1").crash()
    sim.run(2_500)
    assert summary(sim) == [("promotion", "n2", "silent", "n1")]
    sim.show_terminated("n2", "n1")
    sim.run(200)
    assert summary(sim) == [("promotion", "n2", "fenced", "n1")]
    assert 1_500 <= rows_of(sim.nodes)[0].pause_ms <= 1_800


@pytest.mark.parametrize("end", [Cause.CRASHED, Cause.NODE_DOWN])
def test_a_node_that_returns_says_how_it_ended(end):
    sim = bootstrapped(3)
    sim.node("n1").crash()
    sim.run(1_000)
    sim.promote("n2")
    sim.run(200)
    restart_after(sim.node("n1"), end, 1)
    sim.run(600)
    assert summary(sim) == [("promotion", "n2", end, "n1")]


def test_a_promote_right_after_a_crash_is_no_demotion():
    sim = bootstrapped(3)
    sim.run(300)
    sim.node("n1").crash()
    sim.run(50)
    sim.promote("n2")
    sim.run(1_500)
    assert summary(sim) == [("promotion", "n2", "silent", "n1")]


def test_a_primary_without_space_gives_way():
    sim = default_pair()
    sim.node("n1").low_space_until_ms = sim.now + 10_000
    sim.node("n1").health.problems = (Code.NO_SPACE(),)
    sim.run(600)
    switch_over(sim)
    assert [*map(describe_cause, rows_of(sim.nodes))] == ["n1 had trouble writing (no_space), and gave way"]


def test_a_later_crash_is_not_the_cause_of_an_earlier_silence():
    sim = default_pair()
    sim.run(1_500, "n1")
    sim.run(600)
    sim.node("n2").crash()
    restart_after(sim.node("n2"), Cause.CRASHED, sim.now)
    sim.run(600)
    assert summary(sim) == [("alone", "n1", "silent", "n2")]


def test_a_peer_that_answers_but_gets_no_entries_holds_writes_up():
    sim = default_pair()
    sim.propose("n1", b"value")
    for _ in range(40):
        sim.drop(kind=Append | FetchReply)
        sim.tick()
        sim.flow_except(kind=Append | FetchReply)
    assert summary(sim) == [("alone", "n1", "slow", "n2")]


@pytest.mark.parametrize(("cut_ms", "expected"), [(600, []), (2_000, [("pause", "n1", "silent", "n2")])])
def test_a_pause_without_any_change_has_a_row_from_a_second_on(cut_ms, expected):
    sim = paired()
    sim.propose("n1", b"value")
    sim.run(cut_ms, "n1")
    sim.run(600)
    assert summary(sim) == expected
    assert all(cut_ms <= row.pause_ms <= cut_ms + 500 for row in rows_of(sim.nodes))


def test_saving_a_row_on_a_slow_disk_causes_no_endless_series_of_rows():
    sim = bootstrapped(1)
    for _ in range(50):
        sim.tick(ms=1_500)
    assert summary(sim) == [("pause", "n1", "stalled", "n1")] * IDLE_ROWS_MAX
    sim.tick(ms=20_000)
    sim.propose("n1", b"value")
    sim.tick(ms=1_500)
    assert [row.pause_ms for row in rows_of(sim.nodes)[IDLE_ROWS_MAX:]] == [20_000, 1_500]


@pytest.mark.parametrize(
    ("reasons", "text"),
    [
        ({}, "Pacemaker demoted n1"),
        ({"n2": Explanation("standby")}, "Pacemaker demoted n1"),
        ({"n1": Explanation("requested")}, "an operator moved the primary away from n1"),
        ({"n1": Explanation("resource_failed", "web")}, "the resource web failed on n1"),
    ],
)
def test_a_demote_gets_the_reason_that_pacemaker_shows(reasons, text):
    sim = paired()
    switch_over(sim)
    timeline = sim.node("n2").health.timeline
    assert timeline.start_due_question() and not timeline.start_due_question()
    timeline.on_reasons({"moved": reasons}, sim.now)
    sim.run(200)
    assert [*map(describe_cause, rows_of(sim.nodes))] == [text]


@pytest.mark.parametrize(
    ("end", "text", "pause"),
    [
        (Cause.STOPPED, "food was stopped on n1, n2 and n3", "100."),
        (Cause.NODE_DOWN, "n1, n2 and n3 lost power or rebooted without a shutdown", "up to 100."),
    ],
)
def test_a_restart_of_all_nodes_is_told_from_their_loss(end, text, pause):
    sim = bootstrapped(3)
    served_at_ms = sim.now
    for node in sim.nodes:
        node.crash()
    sim.now += 99_500
    for node in sim.nodes:
        restart_after(node, end, served_at_ms)
    sim.run(600)
    sim.promote("n2")
    sim.run(200)
    (row,) = rows_of(sim.nodes)
    assert describe_cause(row) == text and describe_pause(row).startswith(pause)
    assert row[2:4] == ("", "") and row.unserved_ms == -1


def test_a_time_on_one_disk_keeps_its_row_through_a_restart():
    sim = paired()
    sim.power_off("n2", "n1")
    sim.node("n1").crash()
    restart_after(sim.node("n1"), Cause.CRASHED, sim.now)
    sim.show_terminated("n1", "n2")
    sim.promote("n1")
    sim.show_terminated("n1", "n2")
    sim.run(500)
    sim.power_on("n2", "n1")
    assert summary(sim) == [("alone", "n1", "fenced", "n2"), ("promotion", "n1", "crashed", "n1")]
    assert [row.alone_ms > 500 for row in rows_of(sim.nodes)] == [True, False]


def test_the_beginning_of_an_outage_is_known_while_it_lasts():
    sim = paired()
    timeline = sim.node("n2").health.timeline
    crashed_ms = sim.now
    sim.node("n1").crash()
    sim.run(1_500)
    assert timeline.services.outage_since_ms == 0
    sim.run(1_000)
    services = timeline.services
    assert crashed_ms - 200 <= services.outage_since_ms == services.stopped_run().served_at_ms <= crashed_ms


def test_a_restarted_successor_learns_how_long_the_last_primary_has_served():
    sim = bootstrapped(3)
    crashed_ms = sim.now
    sim.node("n2").crash()
    sim.run(5_000)
    sim.demote("n1")
    sim.run(2_000)
    restart_after(sim.node("n2"), Cause.NODE_DOWN, crashed_ms)
    sim.run(600)
    sim.promote("n2")
    sim.run(200)
    assert summary(sim) == [("promotion", "n2", "moved", "n1")]
    assert 2_600 <= rows_of(sim.nodes)[0].pause_ms <= 2_900


@plain_cases(1)
@pytest.mark.parametrize("has_condition", [True, False])
def test_a_readmission_does_not_end_the_pause(has_condition):
    sim = paired()
    sim.power_off("n2", "n1")
    sim.run(3_000)
    sim.demote("n1")
    demoted_ms = sim.now
    sim.run(2_000)
    restart_after(sim.node("n2"), Cause.NODE_DOWN, demoted_ms - 4_000)
    for _ in range(300):
        if has_condition and sim.replica("n1").leadership.state.is_suspended:
            sim.node("n1").health.problems = (Code.INTERIM_SUSPENDED(),)
        sim.run(100)
        if len(sim.replica("n1").local.voters) == 2 and sim.role("n1") == "backup":
            break
    sim.run(600)
    sim.promote("n2")
    sim.run(200)
    row = rows_of(sim.nodes)[-1]
    assert (row.node, row.cause, row.subject) == ("n2", "moved", "n1") and abs(row.began_ms - demoted_ms) <= 200


def test_an_older_log_version_gets_only_the_short_rows():
    sim = bootstrapped(3, TIMELINE_VERSION - 1)
    switch_over(sim)
    sim.tick("n2", ms=2_000)
    sim.run(500)
    (row,) = rows_of(sim.nodes)
    assert not row.revision and describe_cause(row) == "n1: demoted"


def test_each_brief_cut_of_an_idle_cluster_has_a_row():
    sim = paired()
    for cut_ms in (2_000, 2_000, 1_500):
        sim.run(cut_ms, "n1")
        sim.run(600)
    assert summary(sim) == [("pause", "n1", "silent", "n2")] * 3


def test_a_node_that_is_down_is_not_said_to_have_answered():
    sim = bootstrapped(3)
    sim.node("n3").crash()
    sim.run(1_000)
    sim.propose("n1", b"value")
    for _ in range(30):
        sim.drop(kind=Append | FetchReply)
        sim.tick()
        sim.flow_except(kind=Append | FetchReply)
    sim.run(1_500)
    assert summary(sim) == [("pause", "n1", "slow", "n2")]


def test_a_command_that_takes_long_to_apply_is_no_fault_of_a_peer():
    sim = bootstrapped(3)
    sim.node("n3").stop()
    sim.run(500)
    with patch.object(sim.replica("n1").local.state, "apply", side_effect=Unprepared):
        sim.propose("n1", b"value")
        sim.run(1_500)
    sim.run(200)
    assert summary(sim) == [("pause", "n1", "stalled", "n1")]


def test_the_stop_of_a_backup_node_does_not_explain_a_later_outage(clock_errors_ms):
    sim = bootstrapped(3)
    clock_errors_ms |= dict.fromkeys(sim.names, 100_000)
    stopped_ms = sim.now + 100_000
    sim.node("n3").stop()
    sim.run(500)
    sim.node("n1").crash()
    restart_after(sim.node("n3"), Cause.STOPPED, stopped_ms)
    sim.run(1_000)
    sim.promote("n3")
    sim.run(500)
    row = rows_of(sim.nodes)[-1]
    assert (row.node, row.cause, row.is_upper_bound) == ("n3", "unknown", True)


@pytest.mark.parametrize("cut_ms", [0, 3_000])
def test_a_node_that_was_cut_off_does_not_know_when_the_pause_began(cut_ms):
    sim = bootstrapped(3)
    sim.run(cut_ms, "n1", "n2")
    sim.run(cut_ms, "n3")
    sim.node("n1").crash()
    sim.run(1_500)
    sim.promote("n3")
    sim.run(500)
    assert rows_of(sim.nodes)[-1].is_upper_bound == bool(cut_ms)


def test_a_primary_that_has_served_only_briefly_does_not_repeat_the_last_cause():
    sim = bootstrapped(5)
    sim.run(300)
    sim.node("n1").stop()
    sim.run(3_000)
    sim.promote("n2")
    for _ in range(3):
        sim.tick()
        sim.flow_except(source="n2", kind=PollReply)
    sim.node("n2").crash()
    sim.run(1_000)
    sim.promote("n3")
    sim.run(1_500)
    first, second = rows_of(sim.nodes)
    assert (first.subject, second.subject) == ("n1", "n2") and second.began_ms >= first.resumed_ms


@pytest.mark.parametrize("has_restarted", [False, True])
def test_a_survivor_does_not_know_for_how_long_its_peer_has_served(has_restarted):
    sim = paired()
    stopped_ms = sim.now
    if has_restarted:
        sim.node("n2").stop()
    sim.run(3_000, "n1")
    sim.node("n1").crash()
    if has_restarted:
        restart_after(sim.node("n2"), Cause.STOPPED, stopped_ms)
    sim.run(6_000)
    sim.replica("n2").survive("survive", sim.now)
    sim.promote("n2")
    sim.run(500)
    assert summary(sim) == [("promotion", "n2", "abandoned", "n1")]
    (row,) = rows_of(sim.nodes)
    assert row.is_upper_bound and row.alone_ms == ONGOING_MS


@pytest.mark.parametrize("step_ms", [-3_600_000, 3_600_000])
def test_a_step_of_the_clock_does_not_change_a_time_on_one_disk(clock_errors_ms, step_ms):
    clock_errors_ms["n1"] = 7_200_000
    sim = paired()
    sim.power_off("n2", "n1")
    clock_errors_ms["n1"] += step_ms
    sim.run(1_000)
    sim.power_on("n2", "n1")
    (row,) = rows_of(sim.nodes)
    assert 1_000 <= row.alone_ms <= 2_500


def test_a_clock_that_is_behind_after_a_boot_does_not_hide_the_pause():
    sim = bootstrapped(1)
    sim.node("n1").crash()
    restart_after(sim.node("n1"), Cause.STOPPED, sim.now + 3_600_000)
    sim.run(600)
    sim.promote("n1")
    sim.run(200)
    assert [*map(describe_pause, rows_of(sim.nodes))] == ["unknown"]


def offer_role(sim, successor):
    """Let a node accept the role that its primary offers."""
    handover = sim.replica(successor).handover
    for _ in range(20):
        sim.run(50)
        if handover.start_due_query():
            handover.on_outlook(Outlook(sim.now, is_promotable=True))
    assert sim.role(successor) == "primary"


def test_a_move_does_not_explain_a_stop():
    sim = paired()
    timeline = sim.node("n1").health.timeline
    timeline.on_reasons({"moved": {"n2": Explanation("requested")}, "stopped": {}}, sim.now)
    sim.node("n2").stop()
    sim.flow()
    sim.run(500)
    assert timeline.start_due_question()
    timeline.on_reasons(
        {"moved": {"n2": Explanation("requested")}, "stopped": {"n2": Explanation("resource_failed", "food")}}, sim.now
    )
    sim.run(200)
    assert summary(sim) == [("alone", "n1", "resource_failed", "n2")]


@plain_cases(1)
@pytest.mark.parametrize("successor", ["n1", "n2"])
def test_an_interim_primary_is_not_said_to_have_been_demoted(successor):
    sim = default_pair()
    sim.replica("n1").leadership.demote(sim.now, 200, 10_000)
    offer_role(sim, "n2")
    sim.node("n2").change_environment(promotability=Promotability.REFUSED)
    if successor == "n1":
        offer_role(sim, "n1")
    else:
        sim.run(4_000)
        sim.promote("n2")
        sim.run(500)
    assert summary(sim) == [("promotion", "n2", "moved", "n1"), ("promotion", successor, "interim_ended", "n2")]


def test_a_demoted_primary_that_has_offered_its_role_in_vain_was_still_demoted():
    sim = default_pair()
    sim.replica("n1").leadership.demote(sim.now, 200, 500)
    sim.run(2_000)
    sim.promote("n1")
    sim.run(500)
    assert summary(sim) == [("promotion", "n1", "moved", "n1")]


def test_a_crash_that_has_its_row_is_not_the_cause_of_the_next():
    sim = paired()
    first_ms = sim.now
    sim.power_off("n2", "n1")
    sim.run(2_000)
    sim.node("n1").crash()
    restart_after(sim.node("n1"), Cause.CRASHED, sim.now)
    restart_after(sim.node("n2"), Cause.CRASHED, first_ms)
    sim.run(600)
    sim.promote("n1")
    sim.run(1_000)
    assert summary(sim)[-1] == ("promotion", "n1", "crashed", "n1")


@only_long
def test_a_successor_that_has_missed_a_primary_does_not_repeat_its_row():
    sim = bootstrapped(5)
    sim.run(300)
    sim.node("n1").crash()
    sim.run(2_000)
    others = "n2", "n4", "n5"
    sim.promote("n2", *others)
    sim.run(3_000, *others)
    sim.node("n2").crash()
    sim.run(1_000)
    sim.promote("n3")
    sim.run(1_500)
    first, second = rows_of(sim.nodes)
    assert (second.cause, second.is_upper_bound) == ("unknown", True) and second.began_ms >= first.resumed_ms


def stop_and_start(sim, name):
    last_run = sim.node(name).health.timeline.services.stopped_run()
    sim.node(name).stop()
    sim.flow()
    sim.node(name).start()
    sim.node(name).health.timeline.services.last_run = last_run


@pytest.mark.parametrize(
    ("stopped", "successor", "after_ms", "expected"),
    [
        (["n1"], "n1", 200, ("stopped", "n1")),
        (["n1"], "n1", 2_000, ("moved", "n1")),
        (["n1"], "n2", 2_000, ("moved", "n1")),
        (["n1", "n2", "n3"], "n2", 2_000, ("stopped", "n1 n2 n3")),
    ],
)
def test_a_stop_long_after_a_demote_is_the_cause_only_if_all_nodes_stop(stopped, successor, after_ms, expected):
    sim = bootstrapped(3)
    sim.demote("n1")
    sim.run(after_ms)
    for name in stopped:
        stop_and_start(sim, name)
    sim.run(600)
    sim.promote(successor)
    sim.run(200)
    assert summary(sim) == [("promotion", successor, *expected)]


@plain_cases(1)
@pytest.mark.parametrize(("failed_s", "cause"), [(0, "resource_failed"), (-30, "stopped"), (30, "stopped")])
def test_a_restarted_primary_learns_of_a_failure_at_the_beginning_of_the_pause(clock_errors_ms, failed_s, cause):
    sim = bootstrapped(1)
    clock_errors_ms["n1"] = 100_000
    sim.run(200)
    failed_s += 100 + sim.now // 1000
    stop_and_start(sim, "n1")
    sim.run(40_000)
    sim.promote("n1")
    sim.run(200)
    timeline = sim.node("n1").health.timeline
    assert timeline.start_due_question()
    failure = Explanation("resource_failed", "food", failed_s - 10, failed_s + 10)
    timeline.on_reasons({"stopped": {"n1": failure}}, sim.node("n1").now)
    sim.run(200)
    assert summary(sim) == [("promotion", "n1", cause, "n1")]


@only_long
@pytest.mark.parametrize("learner", ["n1", "n2"])
@pytest.mark.parametrize(
    ("shown", "after_s", "cause"),
    [("resource_failed", 0, "resource_failed"), ("resource_failed", 4, "stopped"), ("standby", 0, "stopped")],
)
def test_a_late_answer_or_a_successor_still_finds_the_failure_before_a_stop(learner, shown, after_s, cause):
    sim = paired()
    from_s = sim.now // 1000 + after_s - FAILURE_LAG_S
    stopped_ms = sim.now
    sim.node("n2").stop()
    sim.flow()
    sim.run(500)
    restart_after(sim.node("n2"), Cause.STOPPED, stopped_ms)
    sim.power_on("n2", "n1")
    if learner == "n2":
        switch_over(sim)
    else:
        sim.run(ANSWER_MS_MAX + 1_000)
    timeline = sim.node(learner).health.timeline
    assert timeline.start_due_question()
    timeline.on_reasons({"stopped": {"n2": Explanation(shown, "", from_s, from_s + 20)}}, sim.node(learner).now)
    sim.run(200)
    assert summary(sim)[0] == ("alone", "n1", cause, "n2")


@pytest.mark.parametrize(
    ("shown", "expected"), [("resource_failed", ("resource_failed", "n2")), ("standby", ("stopped", "n1 n2 n3"))]
)
def test_a_failure_on_one_node_explains_a_stop_of_all(shown, expected):
    sim = bootstrapped(3)
    from_s = sim.now // 1000 - FAILURE_LAG_S
    for node in sim.nodes:
        stop_and_start(sim, node.name)
    sim.run(2_000)
    sim.promote("n1")
    sim.run(200)
    timeline = sim.node("n1").health.timeline
    assert timeline.start_due_question()
    timeline.on_reasons({"stopped": {"n2": Explanation(shown, "", from_s, from_s + 20)}}, sim.node("n1").now)
    sim.run(200)
    assert summary(sim) == [("promotion", "n1", *expected)]


@pytest.mark.parametrize("commit_after_ms", [10, 200])
def test_a_commit_between_ticks_does_not_split_the_pause_that_follows(commit_after_ms):
    sim = paired()
    sim.propose("n1", b"first")
    sim.tick(ms=commit_after_ms)
    sim.flow()
    assert sim.write_status(b"first") == 0
    sim.now += 800  # a slow save
    sim.propose("n1", b"second")
    sim.now += 800
    sim.flow()
    sim.run(200)
    (row,) = rows_of(sim.nodes)
    assert row.cause == "stalled" and 1_600 <= row.pause_ms <= 1_650


@pytest.mark.parametrize("is_answered", [False, True])
def test_a_question_without_an_answer_is_repeated(is_answered):
    sim = paired()
    switch_over(sim)
    timeline = sim.node("n2").health.timeline
    assert timeline.start_due_question()
    if is_answered:
        timeline.on_reasons({}, sim.now)
    sim.run(ASK_AGAIN_MS + 100)
    assert timeline.start_due_question() != is_answered


def test_a_heartbeat_that_has_waited_for_a_stalled_successor_does_not_shorten_the_pause():
    sim = paired()
    sim.tick("n1", ms=200)
    heartbeats = [*sim.wire]
    sim.demote("n1")
    demoted_ms = sim.now
    sim.run(4_000, "n1")
    for in_flight in heartbeats:
        sim.deliver_late(in_flight)
    sim.run(500)
    sim.promote("n2")
    sim.run(200)
    assert abs(rows_of(sim.nodes)[-1].began_ms - demoted_ms) <= 400


# --- Notices ---


def announce(sim, purpose, node, lifetime_ms=60_000):
    sim.replica("n1").local.origin_of = lambda _: (sim.now, "n1")
    request = sim.send("n1", "notice", purpose, node, lifetime_ms)
    sim.run(100)
    assert sim.status(request) == 0


def texts(sim):
    return [*map(describe_cause, rows_of(sim.nodes))]


@pytest.mark.parametrize(
    ("node", "lifetime_ms", "text"),
    [
        ("n1", 60_000, "an operator moved the primary away from n1 (foodctl restart)"),
        ("n2", 60_000, "Pacemaker demoted n1"),
        ("n1", 0, "Pacemaker demoted n1"),
    ],
)
def test_a_move_quotes_a_valid_notice_without_asking_pacemaker(node, lifetime_ms, text):
    sim = paired()
    announce(sim, "restart", node, lifetime_ms)
    sim.run(300)
    switch_over(sim)
    assert texts(sim) == [text]
    assert sim.node("n2").health.timeline.start_due_question() == ("foodctl" not in text)


def test_a_notice_explains_only_one_change_and_no_later_fencing():
    sim = paired()
    announce(sim, "reinit", "n2")
    for is_first in (True, False):
        sim.node("n2").stop()
        sim.flow()
        sim.run(ANSWER_MS_MAX + 200 if is_first else 200)
        if is_first:
            sim.show_terminated("n1", "n2")
            sim.run(100)
            restart_after(sim.node("n2"), Cause.STOPPED, sim.now)
            sim.power_on("n2", "n1")
    assert texts(sim) == ["food was stopped on n2 (foodctl reinit)", "food was stopped on n2"]


@pytest.mark.parametrize(("purpose", "cause"), [("freeze", "drill"), ("drill", "fenced"), ("switchover", "fenced")])
def test_only_the_freeze_of_a_drill_explains_a_silence(purpose, cause):
    sim = default_pair()
    announce(sim, purpose, "n1")
    sim.node("n1").crash()
    sim.run(2_000)
    sim.show_terminated("n2", "n1")
    sim.run(200)
    assert summary(sim) == [("promotion", "n2", cause, "n1")]


# --- Exit reasons ---


@pytest.mark.parametrize("teller", ["the daemon", "its successor"])
def test_the_row_of_a_crash_quotes_the_exit_reason_despite_a_notice(teller):
    sim = paired()
    announce(sim, "switchover", "n1")
    local = sim.replica("n1").local
    process = ProcessId("n1.1", sim.node("n1").disk.starts)
    if teller == "the daemon":
        sim.replica("n2").step(local.member, ExitReason(local.incarnation, "no space, at all; free some"), sim.now)
    sim.node("n1").crash()
    sim.run(700)
    sim.replica("n2").peer_checks.on_result(sim.peer_check("n1")._replace(process=process, ended=True), sim.now)
    sim.promote("n2")
    sim.run(200)
    if teller == "its successor":
        restart_after(sim.node("n1"), Cause.CRASHED, 1)
        sim.node("n1").health.timeline.services.exit_reason = "no space, at all; free some"
        sim.run(600)
    assert texts(sim) == ["food crashed or was killed on n1: no space at all: free some"]
    assert parse_attribute(sim.node("n2").health.timeline.attribute) == rows_of(sim.nodes)


# --- Refusals ---


def refusals(sim):
    return [row for row in rows_of(sim.nodes) if row.kind == "refusal"]


def test_a_full_disk_keeps_its_length_and_its_cause_through_the_failover():
    sim = default_pair()
    began_ms = sim.now
    sim.node("n1").low_space_until_ms = sim.now + 60_000
    sim.node("n1").health.problems = (Code.NO_SPACE(),)
    sim.run(3_000)
    switch_over(sim)
    failure = Explanation("resource_failed", "food")
    sim.node("n2").health.timeline.on_reasons({"moved": {"n1": failure}}, sim.now)
    sim.run(200)
    assert summary(sim) == [("promotion", "n2", "unfit", "n1"), ("refusal", "n2", "disk_full", "n1")]
    (row,) = refusals(sim)
    assert abs(row.began_ms - began_ms) <= 300 and 2_600 <= row.pause_ms <= 3_300
    assert [row.kind for row in parse_attribute(sim.node("n2").health.timeline.attribute)] == ["promotion"]


def test_a_refusal_that_ends_while_the_role_is_offered_has_its_row():
    sim = default_pair()
    sim.node("n1").low_space_until_ms = sim.now + 2_000
    sim.run(1_700)
    sim.replica("n1").leadership.demote(sim.now, 200, 10_000)
    sim.run(1_000)
    offer_role(sim, "n2")
    sim.run(200)
    assert [(row.cause, row.subject) for row in refusals(sim)] == [("disk_full", "n1")]


@pytest.mark.parametrize("has_failover", [False, True])
def test_an_unfinished_restore_has_one_row_of_its_whole_length(has_failover):
    sim = paired()
    begin = sim.send("n1", "replace_begin", 0, False, "a", 0, 0, 9)
    sim.run(1_500)
    if has_failover:
        switch_over(sim)
    sim.run(1_000)
    began_ms = sim.now - 2_500 - 500 * has_failover
    sim.send("n2" if has_failover else "n1", "replace_give_up", sim.result(begin).value)
    sim.run(200)
    (row,) = refusals(sim)
    assert row.cause == "restore" and abs(row.began_ms - began_ms) <= 300 and abs(sim.now - row.resumed_ms) <= 400


def test_a_successor_does_not_repeat_the_row_of_a_refusal_whose_end_it_has_missed():
    sim = bootstrapped(3)
    sim.node("n1").low_space_until_ms = sim.now + 1_500
    sim.run(1_450)
    for _ in range(4):
        sim.tick()
        sim.flow_except(source="n1", kind=PollReply)
    sim.drop(source="n1")
    sim.node("n1").crash()
    sim.run(600)
    sim.promote("n2")
    sim.run(200)
    assert [row.node for row in refusals(sim)] == ["n1"]


@pytest.mark.parametrize(
    ("version", "length_ms", "causes"),
    [(AUDIT_VERSION, 1_500, ["quota", "certificate"]), (AUDIT_VERSION, 600, []), (AUDIT_VERSION - 1, 1_500, [])],
)
def test_the_quota_and_an_expired_certificate_have_a_row_each(version, length_ms, causes):
    sim = bootstrapped(1, version)
    tracker = sim.node("n1").health.timeline.refusals
    sim.propose("n1", b"value")
    sim.set_budget("n1", configured_quota=1)
    tracker.certificate_expiry_s = 0
    sim.run(length_ms)
    sim.set_budget("n1", configured_quota=2**20)
    tracker.certificate_expiry_s = 2**31
    sim.run(200)
    assert sorted(row.cause for row in refusals(sim)) == sorted(causes)
    assert all(abs(row.pause_ms - length_ms) <= 200 for row in refusals(sim))

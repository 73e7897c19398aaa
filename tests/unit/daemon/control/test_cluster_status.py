"""Tests for when a backup polls Pacemaker's cluster status, and what it reports to operators."""

from __future__ import annotations

import pytest
from simulator.scripted import ScriptedSimulation, bootstrapped, paired
from simulator.witness import witnessed_pair
from support.marks import only_long, plain_cases

from food.conditions.catalog import Code, Condition
from food.core.environment import Promotability
from food.core.failover.promotion_score import SCORE_IN_SYNC, SCORE_INTERIM, SCORE_PRIMARY
from food.core.failover.silence import LOSS_NOTICED_MS
from food.daemon.control import cluster_status, promotion_outlook
from food.daemon.control.cluster_status import FAST_INTERVAL_MS, ClusterStatusPoller
from food.daemon.control.promotion_outlook import ANSWER_AGE_MS_MAX
from food.shared.wire.guardian_packets import ClusterStatus

IDLE = ClusterStatus(clone="food-clone", managed=True, busy=False, quorum=True, promoted=False, ban="")
BANNED = IDLE | {"ban": "cli-ban-food-clone-on-n2"}

BAN = Code.BLOCKED_BANNED(constraint=BANNED["ban"], node="n2", command=f"pcs constraint delete {BANNED['ban']}")
UNMANAGED = Code.BLOCKED_UNMANAGED(clone="food-clone")
A_WHILE_MS = 8_000
IDLE_INTERVAL_MS, FAST_POLLING_MS = 2 * FAST_INTERVAL_MS, 6 * FAST_INTERVAL_MS  # a fraction of the real ones


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_status, "IDLE_INTERVAL_MS", IDLE_INTERVAL_MS)
    monkeypatch.setattr(cluster_status, "FAST_POLLING_MS", FAST_POLLING_MS)


class Watched:
    """The cluster status poller of one node in a simulation, with scripted results from Pacemaker."""

    def __init__(self, sim: ScriptedSimulation, name: str = "n2"):
        self.sim, self.node = sim, sim.node(name)
        self.surveys = ClusterStatusPoller(self.node.replica, self.node.health, self.node.now)
        self.said: set[Condition | None] = set()

    def run(self, ms: int, *answers: ClusterStatus | None) -> int:
        """Advance time, cycling through `answers` as poll results, and return the number of polls."""
        count = 0
        for _ in range(ms // 250):
            self.sim.run(250)
            if self.surveys.start_poll_if_due(self.node.now):
                answer = answers[count % len(answers)]
                if answer and self.surveys.question:
                    answer = answer | {"question": self.surveys.question}
                self.surveys.on_result(answer, self.node.now)
                count += 1
            self.said.add(self.surveys.unpromoted)
        return count


def without_primary() -> Watched:
    watched = Watched(bootstrapped(3))
    watched.sim.node("n1").crash()
    return watched


@plain_cases(1)
@pytest.mark.parametrize(
    ("survey", "why"),
    [
        (IDLE, Code.UNPROMOTED(clone="food-clone")),
        (BANNED, Code.UNPROMOTED_BLOCKED(cause=BAN)),
        (IDLE | {"quorum": False}, Code.UNPROMOTED_NO_QUORUM()),
        (IDLE | {"managed": False, "promoted": True, "busy": True}, Code.UNPROMOTED_BLOCKED(cause=UNMANAGED)),
    ],
)
def test_a_ready_node_says_why_nobody_is_promoted_until_somebody_is(survey: ClusterStatus, why: Condition) -> None:
    watched = without_primary()
    watched.run(A_WHILE_MS, survey)
    assert watched.surveys.unpromoted == why
    watched.sim.promote("n3")
    watched.run(500, survey)
    assert watched.surveys.unpromoted is None


def test_no_command_deletes_a_ban_that_may_concern_other_resources() -> None:
    watched = without_primary()
    watched.run(A_WHILE_MS, IDLE | {"ban": "mine"})
    why = watched.surveys.unpromoted
    assert why.code is Code.UNPROMOTED_BLOCKED and "mine" in why.text and "pcs constraint delete" not in why.text


def test_deliberate_ban_is_not_reported_as_a_problem() -> None:
    watched = without_primary()
    watched.run(A_WHILE_MS, IDLE | {"ban": "food-never-leads"})
    assert (watched.said, watched.surveys.promotion_blocker) == ({None}, Code.BLOCKED_NEVER_LEADS(node="n2"))


@plain_cases(1)
@pytest.mark.parametrize(
    "answers",
    [
        [BANNED | {"busy": True}],  # a fencing is awaited
        [BANNED | {"promoted": True}],  # the primary is only cut off, or its demote takes long
        [IDLE, IDLE | {"busy": True}],  # a slow failover
        [IDLE | {"clone": ""}],
        [None],
    ],
)
def test_nothing_is_said_while_pacemaker_may_still_act(answers: list[ClusterStatus | None]) -> None:
    watched = without_primary()
    assert watched.run(FAST_POLLING_MS, *answers) > 3
    assert watched.said == {None}


def test_ordinary_failover_causes_no_poll() -> None:
    watched = without_primary()
    count = watched.run(FAST_INTERVAL_MS, IDLE)
    watched.sim.promote("n2")
    assert count + watched.run(2 * IDLE_INTERVAL_MS, IDLE) == 0


def test_a_node_without_a_majority_is_not_ready() -> None:
    watched = without_primary()
    watched.sim.node("n3").crash()
    assert watched.run(A_WHILE_MS, BANNED) == 0 and watched.said == {None}


def test_member_of_two_is_ready_only_once_the_peers_termination_is_proven() -> None:
    watched = Watched(paired())
    watched.sim.node("n1").crash()
    watched.run(3 * IDLE_INTERVAL_MS, BANNED)
    assert watched.node.running.desired_score.score and watched.said == {None}
    watched.sim.show_terminated("n2", "n1")
    watched.run(A_WHILE_MS, BANNED)
    assert watched.surveys.unpromoted == Code.UNPROMOTED_BLOCKED(cause=BAN)


@only_long
def test_text_does_not_flap_and_polls_slow_down() -> None:
    """Other resources are started and stopped meanwhile."""
    watched = without_primary()
    watched.run(A_WHILE_MS, BANNED)
    watched.said.clear()
    watched.run(FAST_POLLING_MS, BANNED, BANNED | {"busy": True})
    assert watched.run(2 * IDLE_INTERVAL_MS, BANNED) == 2
    assert watched.said == {Code.UNPROMOTED_BLOCKED(cause=BAN)}


@pytest.mark.parametrize(("survey", "why"), [(BANNED, BAN), (IDLE | {"managed": False}, UNMANAGED)])
def test_a_backup_knows_beforehand_that_it_would_not_be_promoted(survey: ClusterStatus, why: Condition) -> None:
    watched = Watched(bootstrapped(3))
    assert watched.run(IDLE_INTERVAL_MS, survey | {"promoted": True}) == 1
    assert watched.surveys.promotion_blocker == why and watched.said == {None}
    assert watched.run(FAST_INTERVAL_MS, None) == 1
    assert watched.surveys.promotion_blocker == why, "a failing crm_mon must not make a failover look ready"
    watched.run(FAST_INTERVAL_MS, IDLE)
    assert watched.surveys.promotion_blocker is None


def test_a_node_that_never_leads_asks_rarely_from_the_start() -> None:
    assert Watched(bootstrapped(3)).run(3 * IDLE_INTERVAL_MS, IDLE | {"ban": "food-never-leads", "promoted": True}) == 3


@only_long
def test_intermittent_cli_failure_does_not_keep_polls_frequent() -> None:
    watched, answers = Watched(bootstrapped(3)), (BANNED | {"promoted": True}, None)
    watched.run(IDLE_INTERVAL_MS + FAST_POLLING_MS, *answers)
    assert watched.run(3 * IDLE_INTERVAL_MS, *answers) == 3


def test_slow_poll_is_followed_by_a_full_interval() -> None:
    watched = Watched(bootstrapped(3))
    watched.run(IDLE_INTERVAL_MS, IDLE)
    watched.sim.run(IDLE_INTERVAL_MS - 1_000)
    watched.surveys.on_result(IDLE, watched.node.now)
    assert watched.run(IDLE_INTERVAL_MS - 1_000, IDLE) == 0


def test_a_node_counts_as_unfenced_only_while_two_polls_in_a_row_find_the_same_attempts() -> None:
    watched = without_primary()
    polls = [{"n1": "1"}, {"n1": "2"}, {"n1": "2"}, None, {"n1": "2"}, {"n1": "2"}, {}]
    found = []
    for unfenced in polls:
        watched.surveys.on_result(None if unfenced is None else IDLE | {"unfenced": unfenced}, watched.node.now)
        found.append(watched.surveys.unfenced)
    assert found == [(), (), ("n1",), (), (), ("n1",), ()]


@pytest.mark.parametrize("running", [["n2"], ["n2", "N1"]])
def test_a_primary_names_a_silent_node_that_is_no_member_only_if_pacemaker_runs_food_there(running) -> None:
    sim = ScriptedSimulation(2)
    sim.node("n1").crash()
    sim.set_bootstrap_nodes("n2", "n2")
    sim.promote("n2")
    watched, survey = Watched(sim), IDLE | {"running": running}
    assert watched.run(IDLE_INTERVAL_MS + 500, survey) == 1 and not watched.surveys.unreachable_nodes
    watched.run(IDLE_INTERVAL_MS, survey)
    assert watched.surveys.unreachable_nodes == (("n1",) if len(running) == 2 else ())
    sim.start("n1")
    assert watched.run(IDLE_INTERVAL_MS + 500, survey) == 0 and not watched.surveys.unreachable_nodes


PROMOTES = IDLE | {"plan": {"promoted": ["N2"], "stopped": []}}
REFUSES = IDLE | {"plan": {"promoted": [], "stopped": []}}
FAILS = IDLE | {"scheduler_error": "crm_simulate: broken"}
BARRED = -1_000_000


def with_takeover(sim: ScriptedSimulation | None = None) -> Watched:
    watched = Watched(sim or bootstrapped(3))
    for node in watched.sim.nodes:
        node.change_environment(takeover_ms=1_000)
    watched.sim.run(500)
    return watched


def promotability(watched: Watched, later_ms: int = 0) -> Promotability:
    return watched.surveys.outlook.promotability(watched.node.now + later_ms)


@pytest.mark.parametrize("status", [PROMOTES, REFUSES, FAILS, IDLE | {"managed": False}, None])
def test_only_a_recent_plan_that_promotes_this_node_permits_a_takeover(status: ClusterStatus | None) -> None:
    watched = with_takeover()
    assert watched.run(1_000, status) == 1
    scenario = {"scores": {"n1": BARRED, "n2": 1000, "n3": BARRED}, "lost": ["n1"], "assumes_quorum": False}
    assert watched.surveys.question["scenario"] == scenario
    assert promotability(watched) is (Promotability.ALLOWED if status is PROMOTES else Promotability.UNKNOWN)
    assert promotability(watched, ANSWER_AGE_MS_MAX) is Promotability.UNKNOWN


def test_without_the_takeover_the_real_score_decides_whether_a_failover_is_ready() -> None:
    watched = Watched(bootstrapped(3))
    watched.run(IDLE_INTERVAL_MS, REFUSES)
    assert watched.surveys.question["scenario"]["scores"]["n2"] == 100
    assert watched.surveys.promotion_blocker == Code.BLOCKED_BY_SCHEDULER(node="n2")
    watched.run(FAST_INTERVAL_MS, PROMOTES)
    assert watched.surveys.promotion_blocker is None


def test_a_failing_scheduler_does_not_end_its_refusal() -> None:
    watched = Watched(bootstrapped(3))
    watched.run(IDLE_INTERVAL_MS, REFUSES)
    watched.surveys.on_result(FAILS | {"question": watched.surveys.question}, watched.node.now + ANSWER_AGE_MS_MAX + 1)
    assert watched.surveys.promotion_blocker == Code.BLOCKED_BY_SCHEDULER(node="n2")


@only_long
def test_a_stranded_follower_is_reported_from_an_idle_cluster_and_permits_a_takeover() -> None:
    watched = with_takeover()
    strands = PROMOTES | {"plan": PROMOTES["plan"] | {"stranded": ["vip"]}}
    for status, stranded in ((strands | {"busy": True}, ()), (strands, ("vip",)), (PROMOTES, ())):
        watched.run(IDLE_INTERVAL_MS, status)
        assert watched.surveys.outlook.stranded_followers(watched.node.now) == stranded
        assert (promotability(watched), watched.surveys.promotion_blocker) == (Promotability.ALLOWED, None)


@only_long
def test_a_follower_that_runs_nowhere_is_a_condition_of_its_own() -> None:
    watched = with_takeover()
    down = PROMOTES | {"plan": PROMOTES["plan"] | {"down": ["app"]}}
    for status, fault in ((down | {"busy": True}, None), (down, Code.FOLLOWER_DOWN(resources="app")), (PROMOTES, None)):
        watched.run(IDLE_INTERVAL_MS, status)
        assert watched.surveys.outlook.follower_fault(watched.node.now) == fault


@only_long
def test_the_warning_about_a_follower_begins_and_ends_although_the_cluster_stays_busy(monkeypatch) -> None:
    monkeypatch.setattr(promotion_outlook, "BUSY_MS_MAX", 2 * IDLE_INTERVAL_MS)
    watched = with_takeover()
    watched.run(IDLE_INTERVAL_MS, PROMOTES)
    for stranded in (("vip",), ()):
        watched.run(4 * IDLE_INTERVAL_MS, PROMOTES | {"busy": True, "plan": PROMOTES["plan"] | {"stranded": stranded}})
        assert watched.surveys.outlook.stranded_followers(watched.node.now) == stranded


@only_long
def test_a_failed_run_keeps_the_last_answer_and_the_second_one_is_a_warning() -> None:
    watched = with_takeover()
    watched.run(1_000, PROMOTES)
    for fault in (None, Code.SCHEDULER_UNUSABLE(detail="crm_simulate: broken")):
        assert watched.run(IDLE_INTERVAL_MS, FAILS) == 1
        assert (promotability(watched), watched.surveys.outlook.scheduler_fault) == (Promotability.ALLOWED, fault)
    watched.run(IDLE_INTERVAL_MS, PROMOTES)
    assert watched.surveys.outlook.scheduler_fault is None


def test_a_blocked_instance_prevents_a_takeover_whatever_the_plan() -> None:
    watched = with_takeover()
    watched.run(1_000, PROMOTES | {"managed": False})
    assert promotability(watched) is Promotability.UNKNOWN


def test_a_backup_asks_pacemaker_again_before_it_would_take_over() -> None:
    watched = with_takeover()
    watched.run(1_000, PROMOTES)
    watched.sim.node("n1").crash()
    assert watched.run(750, REFUSES) == 1
    assert promotability(watched) is Promotability.UNKNOWN


def test_an_answer_to_a_question_from_before_a_demote_permits_no_takeover() -> None:
    watched = with_takeover()
    watched.run(1_000, PROMOTES)
    late_answer = PROMOTES | {"question": watched.surveys.question}
    watched.sim.replica("n1").leadership.demote(watched.sim.now, 0)
    watched.run(750, None)
    watched.surveys.on_result(late_answer, watched.node.now)
    assert promotability(watched) is Promotability.UNKNOWN
    watched.run(IDLE_INTERVAL_MS, PROMOTES)
    assert watched.surveys.question["scenario"]["lost"] == [] and promotability(watched) is Promotability.ALLOWED


def test_an_answer_from_before_an_offer_permits_no_takeover() -> None:
    watched = with_takeover()
    watched.run(1_000, PROMOTES)
    watched.sim.replica("n1").leadership.demote(watched.sim.now, 0, 10_000)
    assert watched.run(250, REFUSES) == 1
    watched.sim.node("n1").crash()  # so its peers never see the demote end
    watched.run(1_000, None)
    assert promotability(watched) is Promotability.UNKNOWN


def test_an_interim_primary_that_has_lost_its_majority_and_score_still_learns_of_a_refusal() -> None:
    watched = with_takeover()
    watched.node.change_environment(promotability=Promotability.ALLOWED)
    watched.sim.node("n1").crash()
    watched.run(2_000, PROMOTES)
    watched.sim.node("n3").crash()
    watched.run(watched.node.running.environment.isolation_ms + 500, PROMOTES)
    assert watched.node.running.takeover.is_interim and watched.node.running.desired_score.score is None
    watched.run(2 * FAST_INTERVAL_MS + 500, REFUSES)
    assert promotability(watched) is Promotability.REFUSED


@only_long
def test_an_interim_primary_keeps_asking_and_only_two_refusals_in_a_row_stop_it() -> None:
    watched = with_takeover(witnessed_pair())
    watched.node.change_environment(promotability=Promotability.ALLOWED)
    watched.sim.node("n1").crash()
    watched.run(10_000, PROMOTES)
    assert watched.surveys.question["scenario"]["assumes_quorum"]
    watched.run(LOSS_NOTICED_MS, PROMOTES)
    question = watched.surveys.question
    assert question["ignores_bans"] and not question["scenario"]["assumes_quorum"]
    found = []
    for status in (REFUSES, PROMOTES, REFUSES, FAILS, REFUSES, IDLE | {"managed": False}):
        assert watched.run(FAST_INTERVAL_MS, status) == 1
        found.append(promotability(watched).name)
    assert found == ["UNKNOWN", "ALLOWED", "UNKNOWN", "UNKNOWN", "REFUSED", "UNKNOWN"]


@plain_cases(3)
@pytest.mark.parametrize(
    ("status", "leader"),
    [
        (PROMOTES, "n2"),
        (IDLE | {"plan": {"promoted": ["n3"], "stopped": []}}, "n1"),  # it still offers the role to n3
        (IDLE | {"plan": {"promoted": ["n2"], "stopped": ["n2"]}}, "n1"),
        (FAILS, "n1"),
        (None, "n1"),
        (REFUSES, None),
    ],
)
def test_an_offer_is_accepted_only_if_the_plan_promotes_this_node_without_a_restart(status, leader) -> None:
    watched = with_takeover()
    watched.run(1_500, REFUSES)
    watched.sim.replica("n1").leadership.demote(watched.sim.now, 0, 10_000)
    watched.run(250, status)
    assert watched.surveys.question["scenario"] == {"scores": {"n1": BARRED, "n2": 100}}
    watched.run(500, status)
    assert [node.name for node in watched.sim.nodes if node.running.primary] == ([leader] if leader else [])


@only_long
@pytest.mark.parametrize(
    ("plan", "score"),
    [
        ({"promoted": ["n2"], "scores": {"n2": SCORE_INTERIM}}, None),
        ({"promoted": ["n2"], "scores": {"n2": SCORE_IN_SYNC}}, SCORE_PRIMARY),
        ({"promoted": [], "scores": {"n2": SCORE_INTERIM}}, SCORE_PRIMARY),
        (None, SCORE_PRIMARY),
    ],
)
def test_an_isolated_primary_withdraws_its_score_only_for_an_interim_primary_that_would_be_promoted(plan, score):
    watched = Watched(with_takeover(witnessed_pair()).sim, "n1")
    assert watched.run(A_WHILE_MS, IDLE) == 0
    watched.sim.cut_from_witness = {"n1"}
    watched.sim.node("n2").crash()
    assert watched.run(A_WHILE_MS, IDLE | {"plan": plan})
    assert watched.surveys.question["scenario"] == {"scores": {"n1": BARRED}}
    assert watched.node.running.desired_score.score == score


def test_an_answer_is_current_only_while_corosync_would_report_a_change_and_has_reported_none() -> None:
    watched = with_takeover()
    outlook = watched.surveys.outlook
    assert watched.run(1_000, PROMOTES) == 1 and outlook.outdated_ms == watched.surveys.question["asked_ms"]
    assert watched.run(FAST_INTERVAL_MS, PROMOTES) == 0, "no answer could be current"
    outlook.on_activity(True, watched.node.now)
    assert watched.run(250, PROMOTES) == 1 and outlook.outdated_ms is None

    outlook.on_activity(True, banned_ms := watched.node.now)
    watched.run(250, REFUSES)
    outlook.on_activity(True, watched.node.now)
    assert outlook.outdated_ms == banned_ms
    assert watched.run(500, REFUSES) == 1 and promotability(watched) is Promotability.UNKNOWN

    outlook.on_activity(True, watched.node.now)  # during a poll
    watched.surveys.on_result(PROMOTES | {"question": watched.surveys.question}, watched.node.now)
    assert outlook.outdated_ms == watched.surveys.question["asked_ms"]
    assert watched.run(2 * FAST_INTERVAL_MS, None) == 1, "a failed poll is not repeated early"

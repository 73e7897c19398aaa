"""How Pacemaker reacts to food's scores and monitor codes, according to its real scheduler (crm_simulate).

A scenario is a list of events, each with the transitions that must follow until the cluster is stable. It shows
which node is promoted, and that nothing is restarted, fenced or moved unnecessarily.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
from scores.pacemaker_model import PacemakerModel
from simulator.node import NO_SPACE
from support.marks import only_long

from food.core.failover import promotion_score
from food.core.failover.promotion_score import SCORE_IN_SYNC, DesiredScore
from food.core.raft import quorum
from food.core.replica import Replica
from food.daemon.health.score_reason import explain
from food.guardian.controllers.base import Job
from food.guardian.controllers.default_score import DefaultScoreController
from food.guardian.reconciler import Reconciler
from food.pacemaker import tools
from food.pacemaker.tools import Instance

Event = Callable[[PacemakerModel], Any]
NOTHING: tuple[str, ...] = ()


class Scenario(NamedTuple):
    size: int
    events: tuple[tuple[Event, tuple[str, ...]], ...]
    scores: str  # the nodes' final scores, "-" for none


# --- Events ---


def kill(*nodes: str) -> Event:
    def event(model: PacemakerModel) -> None:
        for node in nodes:
            model.kill(node)

    return event


def cut(*nodes: str) -> Event:
    return lambda model: model.cut(*nodes)


def lag(*nodes: str) -> Event:
    return lambda model: model.lag(*nodes)


def power_off(node: str) -> Event:
    return lambda model: model.power_off(node)


def power_on(node: str) -> Event:
    return lambda model: model.power_on(node)


def standby(node: str, on: bool = True) -> Event:
    return lambda model: model.scheduler.standby(node, on)


def prefer(node: str, score: int | str, others: bool = False) -> Event:
    return lambda model: model.scheduler.prefer(node, score, others=others)


def monitored(node: str, interval_ms: int, code: int) -> Event:
    return lambda model: model.scheduler.result(node, "monitor", interval_ms, code)


def score_is(node: str, score: int | None) -> Event:
    return lambda model: model.scheduler.set_score(node, score)


def new_disk(node: str) -> Event:
    """Return an event that kills the daemon and empties its data directory."""

    def event(model: PacemakerModel) -> None:
        model.kill(node)
        model.sim.node(node).wipe()

    return event


def flip(node: str) -> Event:
    """Return an event that makes this node's state diverge from the others."""

    def event(model: PacemakerModel) -> None:
        model.write()
        model.sim.diverge(node)

    return event


def superseded(model: PacemakerModel) -> None:
    """Make another member primary in a newer epoch without Pacemaker's knowledge, and demote it again."""
    model.sim.node("n3").running.leadership.promote(model.sim.now, model.sim.now + 5_000)
    model.run(200)
    model.sim.node("n3").running.leadership.demote(model.sim.now, 0)


def cut_as_it_is_promoted(model: PacemakerModel) -> None:
    """Kill the primary, and at the same moment isolate the node that Pacemaker will choose."""
    model.kill("n1")
    model.cut("n3")


def dies_while_backup_lags(model: PacemakerModel) -> None:
    """Kill the primary while n3 still has the score of a lagging backup."""
    model.sim.lagging = frozenset()
    model.kill("n1")


def degraded(model: PacemakerModel) -> None:
    for instance in model.instances.values():
        instance.agent_requests.use_degraded = True
    model.cut("n2")


def no_space(model: PacemakerModel) -> None:
    model.sim.node("n1").change_environment(no_space=NO_SPACE)


def dies_as_its_node_goes_on_standby(model: PacemakerModel) -> None:
    model.kill("n1")
    model.scheduler.standby("n1")


def all_scores_lost(model: PacemakerModel) -> None:
    for node in model.sim.names:
        model.scheduler.set_score(node, None)


def remove_preferences(model: PacemakerModel) -> None:
    model.scheduler.remove_preferences()


def remove_default_scores(model: PacemakerModel) -> None:
    model.scheduler.remove_default_scores()


def a_minute_passes(model: PacemakerModel) -> None:
    model.run(60_000)


def maintenance(on: bool) -> Event:
    return lambda model: model.scheduler.property("maintenance-mode", "true" if on else "false")


def disable(on: bool) -> Event:
    return lambda model: model.scheduler.disable(on)


# --- Scenarios ---

N1, N2, N3 = "n1 1000, n2 100, n3 100", "n1 100, n2 1000, n3 100", "n1 100, n2 100, n3 1000"

SCENARIOS: dict[str, Scenario] = {
    "a backup lags": Scenario(3, ((lag("n3"), NOTHING), (lag(), NOTHING)), N1),
    "a backup that lags is not chosen": Scenario(
        3,
        ((lag("n3"), NOTHING), (dies_while_backup_lags, ("demote n1, promote n2", "stop n1, start n1"))),
        N2,
    ),
    "a backup is cut off": Scenario(3, ((cut("n2"), NOTHING), (cut(), NOTHING)), N1),
    "a backup that is cut off is not chosen": Scenario(
        3, ((cut("n3"), NOTHING), (prefer("n1", "-INFINITY"), ("demote n1, promote n2",))), "n1 100, n2 1000, n3 -"
    ),
    "the primary is cut off": Scenario(3, ((cut("n1"), ("demote n1, promote n3",)), (cut(), NOTHING)), N3),
    "everybody is cut off": Scenario(3, ((cut("n1", "n3", "n2"), NOTHING), (cut(), NOTHING)), N1),
    "the primary's daemon dies": Scenario(3, ((kill("n1"), ("demote n1, promote n3", "stop n1, start n1")),), N3),
    "a backup's daemon dies": Scenario(3, ((kill("n3"), ("stop n3, start n3",)),), N1),
    "a primary and a backup die": Scenario(
        3, ((kill("n1", "n3"), ("demote n1, stop n3, start n3, promote n2", "stop n1, start n1")),), N2
    ),
    "the primary's node loses its power": Scenario(
        3, ((power_off("n1"), ("fence n1, promote n3",)), (power_on("n1"), ("start n1",))), N3
    ),
    "a backup's node loses its power": Scenario(
        3, ((power_off("n3"), ("fence n3",)), (power_on("n3"), ("start n3",))), N1
    ),
    "the primary's node on standby": Scenario(
        3, ((standby("n1"), ("demote n1, stop n1, promote n3",)),), "n1 -, n2 100, n3 1000"
    ),
    "the primary's node on standby and back": Scenario(
        3, ((standby("n1"), ("demote n1, stop n1, promote n3",)), (standby("n1", False), ("start n1",))), N3
    ),
    "a backup's node on standby and back": Scenario(
        3, ((standby("n3"), ("stop n3",)), (standby("n3", False), ("start n3",))), N1
    ),
    "moved away, the ban lifted": Scenario(
        3, ((prefer("n1", "-INFINITY"), ("demote n1, promote n3",)), (remove_preferences, NOTHING)), N3
    ),
    "moved to a node of choice, the preference lifted": Scenario(
        3, ((prefer("n2", "INFINITY"), ("demote n1, promote n2",)), (remove_preferences, NOTHING)), N2
    ),
    "disabled and enabled": Scenario(
        3,
        (
            (disable(True), ("demote n1, stop n1, stop n3, stop n2",)),
            (disable(False), ("start n2, start n3, start n1", "promote n1")),
        ),
        N1,
    ),
    "a promote fails: another node is promoted": Scenario(
        3,
        (
            (
                cut_as_it_is_promoted,
                ("demote n1, promote n3", "demote n3, stop n1, stop n3, start n1, start n3", "promote n1"),
            ),
        ),
        "n1 1000, n2 100, n3 -",
    ),
    "deposed: the score goes at once": Scenario(3, ((superseded, ("demote n1, promote n3",)),), N3),
    "deposed, and preferred: the role leaves until the node may lead again": Scenario(
        3,
        ((prefer("n1", "INFINITY"), NOTHING), (superseded, ("demote n1, promote n3", "demote n3, promote n1"))),
        N1,
    ),
    "deposed, and the role is pinned there without a default score: reported": Scenario(
        3,
        (
            (prefer("n1", "INFINITY"), NOTHING),
            (remove_default_scores, NOTHING),
            (superseded, ("demote n1, stop n1, start n1, promote n1",)),
        ),
        N1,
    ),
    "a preferred learner is not promoted": Scenario(
        3, ((new_disk("n3"), ("stop n3, start n3",)), (prefer("n3", "INFINITY"), NOTHING)), "n1 1000, n2 100, n3 -"
    ),
    "default scores that a pushed configuration dropped are restored": Scenario(
        3,
        (
            (new_disk("n3"), ("stop n3, start n3",)),
            (remove_default_scores, NOTHING),
            (a_minute_passes, NOTHING),
            (prefer("n3", "INFINITY"), NOTHING),
        ),
        "n1 1000, n2 100, n3 -",
    ),
    "monitor 9 of a primary": Scenario(
        3, ((monitored("n1", 10_000, 9), ("demote n1, stop n1, start n1, promote n1",)),), N1
    ),
    "monitor 1 of a primary": Scenario(
        3, ((monitored("n1", 10_000, 1), ("demote n1, stop n1, start n1, promote n1",)),), N1
    ),
    "monitor 7 of a backup": Scenario(3, ((monitored("n3", 11_000, 7), ("stop n3, start n3",)),), N1),
    "monitor 8 of a backup": Scenario(3, ((monitored("n3", 11_000, 8), ("demote n3, stop n3, start n3",)),), N1),
    "monitors 190 and 191: nobody is disturbed": Scenario(3, ((degraded, NOTHING),), "n1 1000, n2 -, n3 100"),
    "no space": Scenario(3, ((no_space, NOTHING),), N1),
    "a learner beside a primary that dies: one of two is no majority": Scenario(
        3,
        (
            (new_disk("n3"), ("stop n3, start n3",)),
            (
                kill("n1"),
                ("demote n1, promote n2", "demote n2, stop n1, stop n2, start n1, start n2", "promote n1"),
            ),
        ),
        "n1 1000, n2 100, n3 -",
    ),
    "a learner is not chosen": Scenario(
        3,
        ((new_disk("n3"), ("stop n3, start n3",)), (prefer("n1", "-INFINITY"), ("demote n1, promote n2",))),
        "n1 100, n2 1000, n3 -",
    ),
    "a backup's state differs: quarantined": Scenario(
        3, ((flip("n3"), ("stop n3, start n3",)),), "n1 1000, n2 100, n3 -"
    ),
    "the primary's state differs: quarantined": Scenario(
        3, ((flip("n1"), ("demote n1, promote n3", "stop n1, start n1")),), "n1 -, n2 100, n3 1000"
    ),
    "the score is lost": Scenario(3, ((score_is("n1", None), ("demote n1, promote n3",)),), N3),
    "all scores are lost": Scenario(3, ((all_scores_lost, ("demote n1", "promote n3")),), N3),
    "dies in maintenance": Scenario(
        3,
        (
            (maintenance(True), NOTHING),
            (kill("n1"), NOTHING),
            (maintenance(False), ("demote n1, stop n1, start n1, promote n3",)),
        ),
        N3,
    ),
    "dies as its node goes on standby": Scenario(
        3, ((dies_as_its_node_goes_on_standby, ("demote n1, stop n1, promote n3",)),), "n1 -, n2 100, n3 1000"
    ),
    "some points from the others: a preferred primary": Scenario(
        3,
        (
            (prefer("n2", -5, others=True), NOTHING),
            (kill("n1"), ("demote n1, promote n2", "stop n1, start n1")),
            (remove_preferences, NOTHING),
        ),
        N2,
    ),
    "too many points from the others: none of them is ever promoted": Scenario(
        3,
        (
            (prefer("n1", -101, others=True), NOTHING),
            (kill("n1"), ("demote n1", "stop n1, start n1", "promote n1")),
        ),
        N1,
    ),
    "two: a backup's node loses its power": Scenario(
        2, ((power_off("n2"), ("fence n2",)), (power_on("n2"), ("start n2",))), "n1 1000, n2 100"
    ),
    "two: the primary's node loses its power": Scenario(
        2, ((power_off("n1"), ("fence n1, promote n2",)), (power_on("n1"), ("start n1",))), "n1 100, n2 1000"
    ),
    "two: the preferred node loses its power, and gets the role back once it is a member": Scenario(
        2,
        (
            (prefer("n1", "INFINITY"), NOTHING),
            (power_off("n1"), ("fence n1, promote n2",)),
            (power_on("n1"), ("start n1", "demote n2, promote n1")),
        ),
        "n1 1000, n2 100",
    ),
    "two: the preferred primary's daemon dies": Scenario(
        2,
        (
            (prefer("n1", "INFINITY"), NOTHING),
            (kill("n1"), ("demote n1, promote n2", "stop n1, start n1", "demote n2, promote n1")),
        ),
        "n1 1000, n2 100",
    ),
    "two: a backup's daemon dies": Scenario(2, ((kill("n2"), ("stop n2, start n2",)),), "n1 1000, n2 100"),
    "two: the primary's daemon dies": Scenario(
        2, ((kill("n1"), ("demote n1, promote n2", "stop n1, start n1")),), "n1 100, n2 1000"
    ),
    "two: cut": Scenario(2, ((cut("n1"), NOTHING), (cut(), NOTHING)), "n1 1000, n2 100"),
    "two: the states differ": Scenario(2, ((flip("n2"), NOTHING),), "n1 1000, n2 -"),
}


def play(scenario: Scenario, scratch: Path) -> None:
    model = PacemakerModel(scenario.size, scratch)
    assert model.settle() == [], "the saved cluster must be stable"
    for number, (event, expected) in enumerate(scenario.events, 1):
        event(model)
        assert model.settle() == list(expected), f"event {number}"
    shown = {node: model.score(node) for node in model.sim.names}
    assert ", ".join(f"{node} {'-' if score is None else score}" for node, score in shown.items()) == scenario.scores
    promoted_nodes = [node for node in model.sim.names if model.sim.node(node).up and model.sim.role(node) == "primary"]
    assert model.promoted_nodes == set(promoted_nodes), "Pacemaker must consider exactly the primaries promoted"


# The plain test run plays all scenarios that a defect below needs, and one of each kind that its cluster tests lack.
PLAIN_RUN = {
    "a backup that lags is not chosen",
    "everybody is cut off",
    "the primary's node on standby",
    "a promote fails: another node is promoted",
    "deposed: the score goes at once",
    "a learner is not chosen",
    "the primary's state differs: quarantined",
    "dies as its node goes on standby",
    "two: a backup's node loses its power",
    "two: the preferred node loses its power, and gets the role back once it is a member",
    "two: the primary's daemon dies",
}


@pytest.mark.parametrize(
    "name", [name if name in PLAIN_RUN else pytest.param(name, marks=only_long) for name in SCENARIOS]
)
def test_scenario_causes_the_expected_transitions(name: str, tmp_path: Path) -> None:
    play(SCENARIOS[name], tmp_path)


@only_long
@patch.object(DefaultScoreController, "jobs", lambda self, now: ())
def test_role_flaps_if_preferred_node_has_no_score_and_no_default_score(tmp_path: Path) -> None:
    """A positive location preference ranks a node without any score above the healthy primary."""
    model = PacemakerModel(3, tmp_path)
    new_disk("n3")(model)
    assert model.settle() == ["stop n3, start n3"]
    model.scheduler.prefer("n3", 5)
    assert model.settle() == [], "a small one does no harm while there is a primary"
    model.scheduler.prefer("n3", 5_000)
    with pytest.raises(AssertionError, match="does not become stable"):
        model.settle()
    assert model.transitions[1:3] == ["demote n1, promote n3", "demote n3, stop n3, start n3, promote n1"]


def test_stall_mark_in_the_score_moves_no_role(tmp_path: Path) -> None:
    model = PacemakerModel(3, tmp_path)
    for scores in ((999, 100, 100), (999, 99, 99), (1000, 9, 99)):
        for node, score in zip(model.sim.names, scores, strict=True):
            model.scheduler.set_score(node, score)
        assert model.scheduler.plan() == ((), ("n1",))


# --- Defects: each patches the product's code, and the scenario listed with it must fail ---

Defect = Callable[[], Any]


@contextmanager
def score_0_instead_of_deleted() -> Iterator[None]:
    """Set the score to 0 instead of deleting it.

    Pacemaker promotes a node with score 0, but not one with -1 or without a score.
    """

    def zero(instance: Instance) -> list[str]:
        return tools.set_score(instance, 0)

    with patch.object(tools, "delete_score", zero):
        yield


@contextmanager
def no_default_score() -> Iterator[None]:
    with patch.object(DefaultScoreController, "jobs", lambda self, now: ()):
        yield


@contextmanager
def failure_injected_first() -> Iterator[None]:
    """Report the failure before deleting the score, so that Pacemaker restarts this instance before it promotes."""
    jobs, died = Reconciler._due_jobs, Reconciler.daemon_died

    def failure_first(self: Reconciler, now: float) -> Iterator[Job]:
        found = list(jobs(self, now))
        yield from sorted(found, key=lambda job: job.kind != "fail")

    def at_once(self: Reconciler, text: str, now: float) -> None:
        died(self, text, now)
        if self.phase == "dead":
            self.failure_report.report_at = now

    with patch.object(Reconciler, "_due_jobs", failure_first), patch.object(Reconciler, "daemon_died", at_once):
        yield


@contextmanager
def stop_does_not_cancel_a_failure() -> Iterator[None]:
    jobs, clear = Reconciler._due_jobs, Reconciler._clear

    def keeping(self: Reconciler, now: float, limit_s: float = 0.0) -> None:
        pending = self.failure_report.report_at
        clear(self, now)
        self.failure_report.report_at = pending and 0.0

    def failing(self: Reconciler, now: float) -> Iterator[Job]:
        if self.phase == "stopping" and self.failure_report.report_at is not None:
            yield Job("fail", why="pending")
        yield from jobs(self, now)

    with patch.object(Reconciler, "_clear", keeping), patch.object(Reconciler, "_due_jobs", failing):
        yield


@contextmanager
def stop_leaves_its_score() -> Iterator[None]:
    def leaving(self: Reconciler, now: float, limit_s: float = 0.0) -> None:
        self.failure_report.clear()
        self.score.desired = self.score.observed

    with patch.object(Reconciler, "_clear", leaving):
        yield


@contextmanager
def score_cleared_without_successor() -> Iterator[None]:
    original = Reconciler.request_score

    def at_once(self: Reconciler, number: int, score: int | None, why: str, if_replaceable: bool, now: float) -> None:
        original(self, number, score, why, False, now)

    with patch.object(Reconciler, "request_score", at_once):
        yield


@contextmanager
def deposed_keeps_its_score() -> Iterator[None]:
    update = Replica._update_score

    def unmoved(self: Replica, now_ms: int, role_changed: bool) -> None:
        if not self.leadership.deposed:
            update(self, now_ms, role_changed)

    with patch.object(Replica, "_update_score", unmoved):
        yield


@contextmanager
def lagging_is_as_good_as_in_sync() -> Iterator[None]:
    with patch.object(promotion_score, "SCORE_ELIGIBLE", SCORE_IN_SYNC):
        yield


@contextmanager
def in_sync_although(word: str) -> Iterator[None]:
    original = promotion_score.backup_score

    def generous(*args: Any) -> DesiredScore:
        found = original(*args)
        return DesiredScore(SCORE_IN_SYNC, found.reason) if word in explain(found.reason, "").text else found

    with patch.object(promotion_score, "backup_score", generous):
        yield


def a_learner_has_a_score() -> AbstractContextManager[None]:
    return in_sync_although("learner")


def cut_off_keeps_its_score() -> AbstractContextManager[None]:
    return in_sync_although("isolated")


@contextmanager
def primary_of_two_yields_to_dead_peer() -> Iterator[None]:
    with patch.object(
        promotion_score, "quorum", SimpleNamespace(has_majority=quorum.has_majority, majority=lambda stores: 0)
    ):
        yield


@contextmanager
def death_reported_before_role_moves() -> Iterator[None]:
    """Make the monitor return 7 immediately, which has the same effect as reporting the failure first."""
    with (
        patch.object(Reconciler, "awaits_demote", lambda self: False),
        patch.object(PacemakerModel, "settle", _monitor_first),
    ):
        yield


def _monitor_first(self: PacemakerModel) -> list[str]:
    self.monitor(self.instances)
    return _settle(self)


_settle = PacemakerModel.settle

DEFECTS: tuple[tuple[Defect, str], ...] = (
    (score_0_instead_of_deleted, "a learner is not chosen"),
    (no_default_score, "two: the preferred node loses its power, and gets the role back once it is a member"),
    (failure_injected_first, "the primary's daemon dies"),
    (stop_does_not_cancel_a_failure, "dies as its node goes on standby"),
    (stop_leaves_its_score, "the primary's node on standby"),
    (score_cleared_without_successor, "everybody is cut off"),
    (deposed_keeps_its_score, "deposed: the score goes at once"),
    (lagging_is_as_good_as_in_sync, "a backup that lags is not chosen"),
    (a_learner_has_a_score, "a learner is not chosen"),
    (cut_off_keeps_its_score, "a backup that is cut off is not chosen"),
    (primary_of_two_yields_to_dead_peer, "two: a backup's node loses its power"),
    (death_reported_before_role_moves, "the primary's daemon dies"),
)


@only_long
@pytest.mark.parametrize(("defect", "scenario"), DEFECTS, ids=[defect.__name__ for defect, _ in DEFECTS])
def test_scenario_detects_seeded_defect(defect: Defect, scenario: str, tmp_path: Path) -> None:
    assert scenario in PLAIN_RUN, "or the plain run would not notice"
    with defect(), pytest.raises(AssertionError) as caught:
        play(SCENARIOS[scenario], tmp_path)
    print(caught.value)

"""Tests for parsing crm_mon's XML. The sample files are the output of Pacemaker 2.1.5 on n2, which is banned."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from food.guardian.controllers.base import Job
from food.guardian.controllers.cib_version import POLL_S, READING_AGE_S_MAX
from food.guardian.controllers.cluster_status import HISTORY_WAIT_S
from food.guardian.reconciler import Reconciler
from food.pacemaker.tools import Instance
from food.shared.wire.guardian_packets import ClusterStatus

BAN = "cli-ban-food-clone-on-n2"
IDLE = ClusterStatus(
    clone="food-clone",
    managed=True,
    busy=False,
    quorum=True,
    promoted=False,
    ban=BAN,
    running=["n2"],
)
BOTH_RUN = {"running": ["n1", "n2"]}


def printed(name: str) -> str:
    return (Path(__file__).parent / "cib" / f"overview-{name}.xml").read_text()


def asking(node: str = "n2") -> tuple[Reconciler, Job]:
    reconciler = Reconciler(0.0, 1500, Instance("food", node))
    reconciler.request_cluster_status(7)
    assert reconciler.outbox.replies == [(7, None)]
    (job,) = (job for job in iter(lambda: reconciler.next_job(0.0), None) if job.kind == "get_crm_mon")
    assert reconciler.command(job)[0] == "crm_mon"
    return reconciler, job


def surveyed(output: str, node: str = "n2") -> ClusterStatus:
    reconciler, job = asking(node)
    reconciler.on_job_done(job, 0, output, "", 0.1)
    (found,) = reconciler.outbox.cluster_statuses
    return found


@pytest.mark.parametrize(
    ("name", "survey"),
    [
        ("banned", IDLE),
        ("promoted", IDLE | BOTH_RUN | {"promoted": True}),
        ("maintenance", IDLE | BOTH_RUN | {"promoted": True, "managed": False}),
    ],
)
def test_recorded_output_is_parsed(name: str, survey: ClusterStatus) -> None:
    assert surveyed(printed(name)) == survey


@pytest.mark.parametrize(
    ("old", "new", "change"),
    [
        ('id="fencing"', 'id="fencing" pending="Monitoring"', {"busy": True}),
        ('pending="false"', 'pending="true"', {"busy": True}),
        ('present="true"', 'present="false"', {"busy": True}),
        ('with_quorum="true"', 'with_quorum="false"', {"quorum": False}),
        ('role="Unpromoted"', 'role="Master"', {"promoted": True}),
        ('multi_state="true"', 'multi_state="false"', {"clone": ""}),
        ('resource="food-clone"', 'resource="database-clone"', {"ban": ""}),
        ('node="n2"', 'node="n1"', {"ban": ""}),
        ('weight="-1000000"', 'weight="-5"', {"ban": ""}),
        ('id="food"', 'id="food:0"', {}),
        ('"n2"', '"N2"', {"running": ["N2"]}),
        ('role="Unpromoted"', 'role="Starting"', {"busy": True, "running": []}),
    ],
)
def test_each_xml_attribute_affects_the_status(old: str, new: str, change: dict[str, object]) -> None:
    assert old in printed("banned")
    assert surveyed(printed("banned").replace(old, new)) == IDLE | change


def with_unclean_node(*events: tuple[str, str], status: int = 0, action: str = "reboot") -> ClusterStatus:
    """Return the result of a poll that finds n1 unclean, and these (target, status) pairs in the fencing history.

    The clocks are set back after the first event.
    """
    reconciler, job = asking()
    reconciler.on_job_done(job, 0, printed("unclean"), "", 0.1)
    job = reconciler.next_job(0.1)
    assert reconciler.command(job)[0] == "stonith_admin"
    event = '<fence_event target="{}" status="{}" action="{}" completed="2026-10-25 {}"/>'
    times = ("02:59:59 +02:00", "02:00:01 +01:00", "02:00:02 +01:00")
    history = "".join(event.format(*one, action, time) for one, time in zip(events, times, strict=False))
    reconciler.on_job_done(job, status, f"<fence_history>{history}</fence_history>", "", 0.2)
    (found,) = reconciler.outbox.cluster_statuses
    assert reconciler.next_job(0.3) is None
    return found


def test_an_unclean_node_is_unfenced_only_if_the_history_ends_with_a_failed_fencing() -> None:
    assert with_unclean_node(status=102) == IDLE | BOTH_RUN | {"promoted": True, "busy": True}
    assert with_unclean_node(("n1", "failed"), ("N1", "pending"))["unfenced"] == {}
    assert with_unclean_node()["unfenced"] == with_unclean_node(("n1", "failed"), ("n1", "success"))["unfenced"] == {}
    assert "n1" in with_unclean_node(("n1", "success"), ("n1", "failed"))["unfenced"]
    assert with_unclean_node(("n1", "failed"), action="on")["unfenced"] == {}
    once, twice = (with_unclean_node(("n3", "pending"), *[("n1", "failed")] * count)["unfenced"] for count in (1, 2))
    assert once.keys() == twice.keys() == {"n1"}
    assert once != twice


QUESTION = {"scenario": {"scores": {"n2": 100}}, "ignores_bans": False, "purpose": "offer", "asked_ms": 1234}
PLAN = {"promoted": ["n2"], "stopped": []}


@pytest.mark.parametrize(
    ("status", "output", "answer"),
    [(0, json.dumps(PLAN), {"plan": PLAN}), (1, "", {"scheduler_error": "why"}), (0, "{", {"scheduler_error": "why"})],
)
def test_a_question_is_answered_by_a_poll_that_began_after_it(status, output, answer) -> None:
    reconciler, job = asking()
    reconciler.request_cluster_status(8, QUESTION)
    for tool_status, tool_output in ((0, printed("banned")), (0, printed("banned")), (status, output)):
        reconciler.on_job_done(job, tool_status, tool_output, "why", 0.1)
        job = reconciler.next_job(0.1)
    assert job is None
    assert reconciler.outbox.cluster_statuses == [IDLE, IDLE | {"question": QUESTION} | answer]


class Poller:
    """A guardian whose tools end at once. The CIB has the version `updates`, or cannot be read if that is None."""

    def __init__(self, overview="banned", plan=PLAN):
        self.reconciler = Reconciler(0.0, 1500, Instance("food", "n2"))
        self.reconciler.role_changed("backup", 0.0)
        self.outputs = {"get_crm_mon": printed(overview), "get_plan": json.dumps(plan)}
        self.now, self.updates = 0.0, 1
        self.run()
        assert self.ask(QUESTION) >= {"get_crm_mon", "get_plan"}

    def finish(self, job):
        version = f'<cib num_updates="{self.updates}"/>' if self.updates else ""
        self.reconciler.on_job_done(job, 0, self.outputs.get(job.kind, version), "", self.now)

    def run(self):
        kinds = set()
        while job := self.reconciler.next_job(self.now):
            kinds.add(job.kind)
            self.finish(job)
        return kinds

    def ask(self, question):
        """Return the kinds of the jobs that were needed for the answer."""
        self.reconciler.outbox.clear()
        self.reconciler.request_cluster_status(1, question)
        kinds = self.run()
        (status,) = self.reconciler.outbox.cluster_statuses
        assert status["question"] == question and status["plan"]["promoted"] == ["n2"]
        return kinds


def test_a_repeated_question_costs_only_a_query_of_the_version() -> None:
    assert Poller().ask(QUESTION | {"asked_ms": 5678}) == {"get_cib_version"}


@pytest.mark.parametrize("why", ["changed CIB", "unreadable CIB", "other question", "date rule", "busy", "old answer"])
def test_the_scheduler_is_asked_again(why) -> None:
    poller = Poller("unclean" if why == "busy" else "banned", PLAN | {"depends_on_time": why == "date rule"})
    poller.updates = {"changed CIB": 2, "unreadable CIB": None}.get(why, 1)
    poller.now += READING_AGE_S_MAX if why == "old answer" else 0
    assert "get_plan" in poller.ask(QUESTION | {"ignores_bans": why == "other question"})


def test_a_version_from_before_the_question_does_not_confirm_the_last_answer() -> None:
    poller = Poller()
    poller.now += POLL_S
    jobs = [*iter(lambda: poller.reconciler.next_job(poller.now), None)]
    assert "get_cib_version" in [job.kind for job in jobs]
    poller.reconciler.outbox.clear()
    poller.reconciler.request_cluster_status(1, QUESTION)
    for job in jobs:
        poller.finish(job)
    poller.updates += 1
    assert not poller.reconciler.outbox.cluster_statuses and "get_plan" in poller.run()


def job_after(overview: str, question: dict) -> Job | None:
    reconciler, job = asking()
    reconciler.request_cluster_status(8, question)
    for _ in range(2):
        reconciler.on_job_done(job, 0, printed(overview), "", 0.1)
        job = reconciler.next_job(0.1)
    return job


@pytest.mark.parametrize(("ignores_bans", "ids"), [(False, []), (True, [BAN])])
def test_the_scheduler_ignores_only_the_bans_that_crm_mon_shows_and_only_on_request(ignores_bans, ids) -> None:
    question = QUESTION | {"ignores_bans": ignores_bans, "scenario": {"scores": {}, "ignored_bans": ["other"]}}
    assert json.loads(job_after("banned", question).value) == {"scores": {}, "ignored_bans": ids}


def test_the_scheduler_is_not_asked_during_maintenance() -> None:
    assert job_after("maintenance", QUESTION) is None


def test_the_scheduler_is_asked_while_an_instance_is_blocked() -> None:
    reconciler, job = asking()
    reconciler.request_cluster_status(8, QUESTION)
    for _ in range(2):
        reconciler.on_job_done(job, 0, printed("maintenance").replace('blocked="false"', 'blocked="true"'), "", 0.1)
        job = reconciler.next_job(0.1)
    assert job.kind == "get_plan"


def test_a_slow_fencing_history_does_not_hold_back_the_status_and_serves_the_next_poll_once() -> None:
    reconciler, job = asking()
    failed = '<fence_event target="n1" status="failed" action="reboot" completed="2026-10-25 02:00:00 +01:00"/>'
    for now in (0.0, 10.0, 20.0):
        reconciler.on_job_done(job, 0, printed("unclean"), "", now)
        history = reconciler.next_job(now)
        assert history.kind == "get_fence_events" and reconciler.wake_at(now + 1.5) == now + HISTORY_WAIT_S
        reconciler.request_cluster_status(8)
        job = reconciler.next_job(now + HISTORY_WAIT_S)
        reconciler.on_job_done(history, 0 if now == 0.0 else -9, f"<history>{failed}</history>", "", now + 3)
    assert [[*status.get("unfenced", {})] for status in reconciler.outbox.cluster_statuses] == [[], ["n1"], []]


def test_another_promoted_resource_is_not_food() -> None:
    other = (
        '<clone id="db-clone" multi_state="true"><resource id="db" role="Promoted"><node name="n2"/></resource></clone>'
    )
    assert surveyed(printed("banned").replace("</resources>", f"{other}</resources>")) == IDLE


def test_maintenance_of_the_promoted_instance_alone_counts() -> None:
    output = printed("maintenance").split('role="Unpromoted"')
    output[1] = output[1].replace('managed="false"', 'managed="true"')
    assert not surveyed('role="Unpromoted"'.join(output))["managed"]


def test_the_clone_is_found_even_if_this_nodes_instance_is_not_shown() -> None:
    assert surveyed(printed("banned"), "n1") == IDLE | {"ban": ""}


@pytest.mark.parametrize(("status", "output"), [(102, ""), (0, ""), (0, printed("banned")[:900])])
def test_failing_cli_yields_no_status(status: int, output: str) -> None:
    reconciler, job = asking()
    reconciler.on_job_done(job, status, output, "crm_mon: not connected", 0.1)
    assert reconciler.outbox.cluster_statuses == [None]
    assert "crm_mon: not connected" in reconciler.outbox.lines[-1][1]
    assert reconciler.next_job(0.2) is None, "the daemon asks again if it still wants to know"

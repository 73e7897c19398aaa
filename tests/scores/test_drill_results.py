"""What `foodctl setup` and the doctor make of the drills' results, on a CIB file."""

import dataclasses
import io
import itertools
import os
import sys
from argparse import Namespace
from contextlib import nullcontext
from xml.etree import ElementTree

import pytest
from lab import initial_files, layout
from support.file_cluster import FileCluster
from support.marks import only_long, plain_cases

from food.client.errors import Refused
from food.client.status import Promotion
from food.conditions.catalog import Code
from food.foodctl import interface
from food.foodctl.doctor.checks import drills, failover_s
from food.foodctl.drill import command, limits
from food.foodctl.drill import report as drill_report
from food.foodctl.interface import REFUSED
from food.foodctl.setup import report
from food.guardian.drill_watch import drill_conditions
from food.pacemaker.checks.finding import DANGER
from food.pacemaker.facts import drill_times, fence_delays, fence_race
from food.pacemaker.facts.drill_result import Result, Verdict
from food.pacemaker.facts.model import FoodResource
from food.shared.cluster.drill_attributes import RESULT_ATTRIBUTE

DEVICE = initial_files.FENCE_DEVICE
PROMOTED_MS = 1_000_000


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """Provide two nodes that `foodctl setup` has configured without any drill."""
    cluster, root = (
        FileCluster(tmp_path, monkeypatch),
        ElementTree.fromstring(initial_files.cib_xml(layout.Settings("lab", 2))),
    )
    cluster.load(root)
    cluster.skip_simulations()
    cluster.setup("--yes")
    return cluster


def drill(cluster, node, device_s, verdict=Verdict.PASSED):
    """Store the result of a drill with a fencing delay of 5 s, whose report follows 2 s after the power has gone."""
    off_s, digest = 6 + 5 + device_s, drill_times.config_digest(cluster.facts(), node)
    result = Result(verdict, 1, digest, verdict is Verdict.LIED, PROMOTED_MS)
    if verdict is Verdict.PASSED:
        result = result._replace(off_s=off_s, reported_s=off_s + 2, pause_s=off_s + 3, delay_s=5, device_s=device_s)
    cluster.sh(f"crm_attribute --type nodes --node {node} --name {RESULT_ATTRIBUTE} --update '{result.format()}'")


def facts_of(cluster, *promotions):
    food = FoodResource(cluster.resource(), {}, cluster.nodes, "n1", promotions=promotions)
    return dataclasses.replace(cluster.facts(), foods=[food])


def findings(cluster, *promotions):
    facts = facts_of(cluster, *promotions)
    food = facts.foods[0]
    return {
        one.name: one
        for one in (*drills.examine(facts), *failover_s.examine(facts, food), *drills.examine_losses(facts, food))
    }


def settings(cluster):
    return fence_delays.priority_delay_s(cluster.cib), int(cluster.resource().parameters["failover_s"])


@only_long
def test_setup_raises_its_settings_for_a_slow_device_and_lowers_them_only_on_request(cluster):
    assumed = settings(cluster)
    drill(cluster, "n2", 20)
    assert findings(cluster).keys() == {"short-failover-s", "short-fencing-delay"}
    cluster.setup("--yes", "--fence-s=2")  # a guess does not override a measurement
    delay_s, pause_s = slow = settings(cluster)
    assert delay_s - fence_race.TIE_DELAY_S > 20 and pause_s > 6 + delay_s + 20 + 3
    assert not findings(cluster)
    assert "of n1, one" in dict(report.remaining_steps(facts_of(cluster)))["fencing-test"]
    for node in cluster.nodes:
        drill(cluster, node, 0.5)
    assert not cluster.setup("--yes").json()["changes"] and settings(cluster) == slow
    assert "fencing-test" not in dict(report.remaining_steps(facts_of(cluster)))
    cluster.setup("--yes", "--shorten-delay")
    assert settings(cluster) <= assumed and not findings(cluster)


@plain_cases(1)
@pytest.mark.parametrize(
    "answer, output, terminals, is_raised",
    [
        ("y", "text", ("stdin", "stdout", "stderr"), True),
        pytest.param("n", "text", ("stdin", "stdout", "stderr"), False, marks=only_long),
        pytest.param("y", "json", ("stdin", "stdout", "stderr"), False, marks=only_long),
        pytest.param("y", "text", ("stdin", "stderr"), False, marks=only_long),
        ("y", "text", ("stdout", "stderr"), False),
    ],
)
def test_the_result_offers_the_plan_only_on_a_terminal(
    cluster, monkeypatch, capsys, answer, output, terminals, is_raised
):
    def show_result():
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(f"{answer}\n".encode())))
        monkeypatch.setattr(sys.stdin, "fileno", lambda: -1)  # not the controlling terminal
        for name in terminals:
            monkeypatch.setattr(getattr(sys, name), "isatty", lambda: True)
        options = Namespace(endpoints=None, key_file=None, clear=False, result=True, timeout=None, output=output)
        return command.do_drill(options), "Plan for food" in capsys.readouterr().out

    monkeypatch.setattr(command, "locked", lambda _: nullcontext(-1))
    monkeypatch.setattr(drill_report, "read_journal", lambda: None)
    drill(cluster, "n1", 20)
    assert show_result() == (1, output == "text" and len(terminals) == 3)
    assert findings(cluster).keys() == (set() if is_raised else {"short-failover-s", "short-fencing-delay"})
    if is_raised:
        assert show_result() == (0, False)


@pytest.mark.parametrize("is_foreground", [False, pytest.param(True, marks=only_long)])
def test_the_result_offers_the_plan_only_in_the_foreground(monkeypatch, is_foreground):
    offered = []
    monkeypatch.setattr(command, "locked", lambda _: nullcontext(-1))
    monkeypatch.setattr(command, "print_drill_result", lambda *_: drill_report.Reported(0, ["food"]))
    monkeypatch.setattr(command, "offer_plan", offered.append)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(os, "tcgetpgrp", lambda _: os.getpgrp() if is_foreground else os.getpgrp() + 1)
    terminal = Namespace(isatty=lambda: True, fileno=lambda: 0)
    monkeypatch.setattr(interface, "sys", Namespace(stdin=terminal, stdout=terminal, stderr=terminal))
    assert command.do_drill(Namespace(endpoints=None, key_file=None, clear=False, result=True, output="text")) == 0
    assert bool(offered) == is_foreground


@only_long
@pytest.mark.parametrize("device_s", [0.2, 2.9, 3.0, 4.0, 7.5, 45, 130])
@pytest.mark.parametrize("options", [(), ("--shorten-delay",)])
@pytest.mark.parametrize("priority", [0, 1])
def test_the_doctor_accepts_what_setup_makes_of_any_drill(cluster, device_s, options, priority):
    cluster.sh(f"crm_resource --resource {DEVICE} --meta --set-parameter priority --parameter-value {priority}")
    for node in cluster.nodes:
        drill(cluster, node, device_s)
    cluster.setup("--yes", *options)
    assert drill_times.device_times_s(cluster.facts()).keys() == {"n1", "n2"}, "setup has outdated the results"
    assert not findings(cluster)
    assert not cluster.setup("--yes", *options).json()["changes"]


@only_long
def test_a_result_stops_counting_when_its_device_or_the_timeouts_change_but_a_lie_does_not(cluster):
    drill(cluster, "n1", 20)
    drill(cluster, "n2", 0, Verdict.LIED)
    facts = cluster.facts()
    assert drill_times.current_result(facts, "n1")
    slower = dataclasses.replace(facts, corosync={**facts.corosync, "runtime.config.totem.token": "5000"})
    assert not drill_times.current_result(slower, "n1")
    cluster.sh(f"crm_resource --resource {DEVICE} --set-parameter power_wait --parameter-value 10")
    assert not drill_times.longest_pause_s(cluster.facts())
    assert "n1" in findings(cluster)["drill-outdated"].text
    assert findings(cluster)["fence-device-lied"].level == DANGER
    cluster.setup("--yes", code=REFUSED)


@only_long
def test_only_the_latest_real_loss_of_a_node_counts(cluster):
    slow = Promotion(5, "n1", "n2", "fenced", PROMOTED_MS - 1, 40_000)
    assert "failover_s=43" in findings(cluster, slow)["slow-failover"].command
    assert not findings(cluster, slow._replace(why="demoted"))
    assert not findings(cluster, slow, slow._replace(epoch=7, unserved_ms=9_000))
    assert findings(cluster, slow, slow._replace(epoch=7, why="taken over", unserved_ms=1_000))
    drill(cluster, "n2", 1)
    assert not findings(cluster, slow)
    assert findings(cluster, slow._replace(at_ms=PROMOTED_MS + 1)).keys() == {"slow-failover"}


def test_the_doctor_and_the_nodes_agree_on_every_result_even_after_the_device_has_changed(cluster):
    names = {Code.DRILL_FAILED: "drill-failed", Code.DRILL_LIED: "fence-device-lied"}
    facts = facts_of(cluster)
    for earlier, verdict in itertools.product(Verdict, repeat=2):
        result = Result(verdict, 2, "other").following(Result(earlier, 1).following(None))
        facts.cib.permanent["n1"] = attributes = {RESULT_ATTRIBUTE: result.format()}
        dangers = {one.name: one for one in drills.examine(facts) if one.level == DANGER}
        assert dangers.keys() == {names[one.code] for one in drill_conditions("n1", attributes)}
        assert dangers.keys() <= command.TOLERATED, "the drill could not be repeated"
        is_inconclusive = verdict in (Verdict.INTERRUPTED, Verdict.NO_RECORD)
        last_evidence = earlier if is_inconclusive else verdict
        assert ("drill-failed" in dangers) == (last_evidence in (Verdict.NOT_FENCED, Verdict.SHUTDOWN))
        if last_evidence is Verdict.SHUTDOWN:
            assert "HandlePowerKey=ignore" in dangers["drill-failed"].remedy


def test_no_drill_is_recommended_or_run_for_a_device_that_never_cuts_the_power(cluster, monkeypatch):
    drill(cluster, "n1", 0, Verdict.LIED)
    assert findings(cluster)["fence-device-lied"].command == "foodctl drill"
    cluster.sh(f"""cibadmin --modify --xml-text '<primitive id="{DEVICE}" type="fence_scsi"/>'""")
    facts = facts_of(cluster)
    assert "fencing-test" not in dict(report.remaining_steps(facts))
    assert findings(cluster)["fence-device-lied"].command == "foodctl drill --clear"
    monkeypatch.setattr(command.gather, "gather_facts", lambda _: facts)
    with pytest.raises(Refused, match="does not cut n1's power"):
        command._inspect(None, cluster.resource())


@only_long
def test_the_wait_for_a_quorum_devices_vote_is_not_the_fence_devices_time(cluster):
    facts = facts_of(cluster)
    facts = dataclasses.replace(facts, corosync={**facts.corosync, "quorum.device.model": "net"})
    assert facts.quorum_device_timeout_s == 10  # so the vote comes 4 to 12 s after the freeze
    for vote_s in (4, 8, 12):
        detection_s = drill_times.detection_s(facts)
        off_s = max(vote_s, detection_s) + 1
        times = {"off_s": off_s, "reported_s": off_s, "pause_s": off_s, "delay_s": 0, "device_s": off_s - detection_s}
        result = Result(Verdict.PASSED, 1, drill_times.config_digest(facts, "n1"), **times)
        facts.cib.permanent["n1"] = {RESULT_ATTRIBUTE: result.format()}
        assert drill_times.device_times_s(facts)["n1"][0] == pytest.approx(1 if vote_s == 12 else 0)
        assert drill_times.longest_pause_s(facts) >= 12 + 1


def test_a_drill_watches_until_all_of_pacemakers_attempts_have_timed_out(cluster):
    attempt_s = 1.2 * 60 + fence_delays.priority_delay_s(cluster.cib)
    overdue_s, watch_s = limits.fencing_limits(cluster.facts(), None)
    assert attempt_s < overdue_s < 2 * attempt_s and watch_s > 10 * attempt_s
    cluster.sh("crm_attribute --name stonith-max-attempts --update 20")
    assert limits.fencing_limits(cluster.facts(), None).watch_s > 20 * attempt_s
    assert limits.fencing_limits(cluster.facts(), 15) == (15, 15)

"""Tests when the guardian runs the doctor's checks of the fencing, with shell commands in place of the real ones."""

import os

import pytest
from support.marks import only_long, plain_cases

from food.conditions.catalog import Code
from food.guardian import fencing_watch
from food.guardian.controllers.base import Outbox
from food.guardian.controllers.cib_version import CibReading, CibVersionController
from food.guardian.controllers.quiet_period import QuietPeriod
from food.guardian.fencing_watch import EVERY_S, FAILURES_MAX, RESULT_AGE_S_MAX, ROUND_S_MAX, FencingWatch
from food.pacemaker.tools import Instance

FAULT = '[["fence_race_unsafe", "why"]]'


class Node:
    def __init__(self, directory):
        self.directory, self.now, self.peers = directory, 0.0, ["n2"]
        self.version = CibVersionController(Outbox(), QuietPeriod())  # unconfirmed, unless a test changes that
        self.watch = FencingWatch(Instance("food", "n1"), CibReading(self.version), self.now)

    def poll(self, after_s=EVERY_S, **outputs):
        """Change the commands' outputs, play one round, and return the codes of the conditions."""
        for name, text in outputs.items():
            (self.directory / name).write_text(text)
        self.now += after_s
        self.watch.begin_if_due(self.peers, {}, self.now)
        while pid := self.watch._task._pid:
            os.waitpid(pid, 0)
            assert self.watch.on_child_exit(pid, self.now)
        return [condition.code for condition in self.watch.conditions]


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(fencing_watch, "QUERY_CIB", ["cat", f"{tmp_path}/cib"])
    monkeypatch.setattr(fencing_watch, "QUERY_COROSYNC", ["cat", f"{tmp_path}/corosync"])
    monkeypatch.setattr(fencing_watch, "QUERY_VOTES", ["cat", f"{tmp_path}/votes"])
    monkeypatch.setattr(fencing_watch, "package_command", lambda _: ["sh", "-c", f"cat {tmp_path}/result"])
    node = Node(tmp_path)
    assert node.poll(cib='<cib epoch="1" num_updates="1"/>', corosync="", result="[]") == []
    return node


@plain_cases(1)
@pytest.mark.parametrize(
    "change",
    [
        {"cib": '<cib epoch="2"/>'},
        {"cib": '<xpath-query><cib epoch="1"/><lrm_rsc_op id="ipmi_last_0" rc-code="1"/></xpath-query>'},
        {"corosync": "quorum.device.heuristics.mode (str) = off"},
        {"after_s": RESULT_AGE_S_MAX},
    ],
)
def test_the_checks_run_only_after_a_change_or_once_their_result_has_expired(node, change):
    assert node.poll(cib='<cib epoch="1" num_updates="2"/>', result=FAULT) == []
    assert node.poll(**change) == [Code.FENCE_RACE_UNSAFE]


def test_an_unchanged_cib_is_not_read_and_its_next_change_is_read_at_once(node):
    node.version.is_confirmed = lambda now: True
    assert node.poll(cib='<cib epoch="2"/>', result=FAULT) == []
    node.version.generation += 1
    assert node.poll(0.1) == [Code.FENCE_RACE_UNSAFE]
    assert node.poll(corosync="totem.token (u32) = 5000", result="[]") == []


@only_long
def test_the_votes_count_as_a_change_only_with_a_quorum_device(node):
    assert node.poll(votes="A,V,NMW", result=FAULT) == []
    assert node.poll(corosync="quorum.device.model (str) = net", result="[]") == node.poll(result=FAULT) == []
    assert node.poll(votes="A,NV,NMW") == [Code.FENCE_RACE_UNSAFE]


def test_a_repair_is_noticed_sooner_than_a_fault(node):
    assert node.poll(cib='<cib epoch="2"/>', result=FAULT) == [Code.FENCE_RACE_UNSAFE]
    assert node.poll(fencing_watch.FAULT_EVERY_S, cib='<cib epoch="3"/>', result="[]") == []


@only_long
def test_an_overdue_backup_does_not_make_the_checks_run_more_often(node):
    assert node.poll(cib='<cib epoch="2"/>', result='[["backup_overdue", "n2"]]') == [Code.BACKUP_OVERDUE]
    assert node.poll(2 * fencing_watch.FAULT_AGE_S_MAX, result="[]") == [Code.BACKUP_OVERDUE]
    assert node.poll(cib='<cib epoch="3"/>') == []


@only_long
def test_a_failed_command_ends_no_warning_and_lasting_failures_are_reported(node):
    node.peers = ["n2", "n3"]
    assert node.poll(result=FAULT) == node.poll(cib="") == [Code.FENCE_RACE_UNSAFE]
    for _ in range(FAILURES_MAX - 1):
        assert node.poll(cib='<cib epoch="2"/>', result="") == [Code.FENCE_RACE_UNSAFE]
    assert node.poll() == [Code.FENCE_RACE_UNSAFE, Code.FENCING_UNCHECKED]
    assert node.poll(3 * EVERY_S, result="[]") == []


@plain_cases(1)
@pytest.mark.parametrize("cib", ['<cib epoch="1"/>', '<cib epoch="2"/>', ""], ids=["unchanged", "changed", "failed"])
def test_an_overdue_round_is_reported_until_the_checks_succeed(node, cib):
    (node.directory / "cib").write_text(cib)
    for after_s, expected in (EVERY_S, []), (ROUND_S_MAX - 1, []), (1, [Code.FENCING_UNCHECKED()]):
        node.now += after_s
        node.watch.begin_if_due(node.peers, {}, node.now)  # the first command's exit is not reported yet
        assert node.watch.conditions == expected
    assert node.poll() == ([] if cib else [Code.FENCING_UNCHECKED])
    assert node.poll(cib='<cib epoch="1"/>') == []

"""Tests when the lab considers a clone settled, on given output of crm_mon and in virtual time."""

import xml.etree.ElementTree as ElementTree
from types import SimpleNamespace

import pytest
from lab import LabError, clone

from food.conditions.catalog import Code

PRIMARY, BACKUP = "primary, epoch 1, 2 of 2 in sync", "backup, epoch 1, in sync"
WARNING = f"{BACKUP}; {Code.GATEWAY_STARTING()}"


class IdlePair:
    """An idle lab in which n1 is promoted, and n2's state is `backup_state(seconds)`."""

    nodes = ("n1", "n2")

    def __init__(self, backup_state):
        self.now_s = 0
        self._backup_state = backup_state

    def on(self, node):
        return True

    def run(self, node, argv, check=True):
        return SimpleNamespace(stdout="S_IDLE")

    def crm_mon(self, node):
        return ElementTree.fromstring(f"""<result><summary><current_dc name="n1"/></summary>
            <resource id="food" role="Promoted"><node name="n1"/></resource><node_attributes>
            <node name="n1"><attribute name="food-state" value="{PRIMARY}"/></node>
            <node name="n2"><attribute name="food-state" value="{self._backup_state(self.now_s)}"/></node>
            </node_attributes></result>""")

    def wait(self, predicate, timeout_s, what):
        while not predicate():
            self.now_s += 1
            if self.now_s > timeout_s:
                raise LabError(what)


def settle(monkeypatch, backup_state):
    """Return after how many seconds the pair has settled, and whether it is healthy then."""
    lab = IdlePair(backup_state)
    monkeypatch.setattr(clone, "time", SimpleNamespace(monotonic=lambda: lab.now_s))
    operator = clone.Operator(lab)
    operator.settle()
    return lab.now_s, operator.healthy()


def test_settle_waits_for_the_end_of_a_brief_warning(monkeypatch):
    assert settle(monkeypatch, lambda now_s: WARNING if now_s < 5 else BACKUP) == (5, True)


def test_a_cluster_with_a_lasting_warning_settles_but_is_not_healthy(monkeypatch):
    assert settle(monkeypatch, lambda _: WARNING) == (clone.LASTING_WARNING_S, False)


def test_a_cluster_with_a_node_that_is_not_in_sync_never_settles(monkeypatch):
    with pytest.raises(LabError):
        settle(monkeypatch, lambda _: "backup, epoch 1, catching up")

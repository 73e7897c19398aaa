"""Tests when the guardian reads and stores the result of a drill, with shell commands in place of the real ones."""

import os

import pytest
from support.marks import only_long

from food.conditions.catalog import Code
from food.guardian import drill_watch
from food.guardian.controllers.base import Outbox
from food.guardian.controllers.cib_version import CibReading, CibVersionController
from food.guardian.controllers.quiet_period import QuietPeriod
from food.guardian.drill_watch import EVERY_S, RETRIES_MAX, DrillWatch
from food.pacemaker.tools import Instance

STARTED = '<node><nvpair name="food-drill-started" value="5"/></node>'
LIED = '<node><nvpair name="food-drill" value="lied started=5 lied=1"/></node>'


class Node:
    """A node whose CIB is the file `cib`. Storing a result replaces that with the file `result`, if it exists."""

    def __init__(self, directory):
        self.cib, self.result, self.attempts = (directory / name for name in ("cib", "result", "attempts"))
        self.attempts.touch()
        self.now, self.lines = 0.0, []
        self.version = CibVersionController(Outbox(), QuietPeriod())
        self.version.is_confirmed = lambda now: True
        self._content = None
        self.watch = DrillWatch(Instance("food", "n1"), CibReading(self.version), lambda *line: self.lines.append(line))

    def run(self, seconds):
        """Let the time pass, and return the codes of the conditions."""
        end = self.now + seconds
        while self.now < end:
            content = self.cib.exists() and self.cib.read_text()
            self.version.generation += content != self._content
            self._content = content
            self.watch.begin_if_due(self.now)
            if pid := self.watch._task._pid:
                os.waitpid(pid, 0)
                assert self.watch.on_child_exit(pid, self.now)
            self.now += 0.5
        return [condition.code for condition in self.watch.conditions]


@pytest.fixture
def node(tmp_path, monkeypatch):
    store = f"cd {tmp_path}; printf x >>attempts; mv result cib || echo no record"
    monkeypatch.setattr(drill_watch, "_query", lambda _: ["cat", str(tmp_path / "cib")])
    monkeypatch.setattr(drill_watch, "package_command", lambda _: ["sh", "-c", store])
    return Node(tmp_path)


def test_the_result_of_a_drill_that_has_rebooted_the_node_is_stored_once_it_is_known(node):
    node.cib.write_text(STARTED)
    assert node.run(5) == [Code.DRILL_UNREAD]
    node.result.write_text(LIED)
    assert node.run(5) == [Code.DRILL_LIED]
    attempts = node.attempts.read_text()
    node.cib.unlink()
    assert node.run(2 * EVERY_S) == [Code.DRILL_LIED], "a failed query must not end the warning"
    node.cib.write_text("<node/>")
    assert node.run(EVERY_S) == []
    assert node.attempts.read_text() == attempts and not node.lines


@only_long
def test_the_attempts_to_store_a_result_are_limited(node):
    node.cib.write_text(STARTED)
    assert node.run(10 * EVERY_S) == [Code.DRILL_UNREAD]
    assert len(node.attempts.read_text()) == RETRIES_MAX
    assert [level for level, _ in node.lines] == ["warning"]


def test_a_drill_that_begins_while_food_runs_is_left_to_its_worker(node):
    node.cib.write_text("<node/>")
    assert node.run(1) == []
    node.cib.write_text(STARTED)
    assert node.run(EVERY_S) == [Code.DRILL_UNREAD]
    node.cib.write_text(LIED)
    assert node.run(2.5) == [Code.DRILL_LIED]
    assert not node.attempts.read_text()

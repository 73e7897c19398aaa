"""Tests for the process that reports Corosync's activity, with shell scripts in place of corosync-cmapctl."""

import os
import select

import pytest

from food.guardian import activity_watch
from food.guardian.activity_watch import RESTART_S, ActivityWatch
from food.guardian.controllers.quiet_period import SETTLE_S, QuietPeriod

UNTIL_END_OF_INPUT = "cat >/dev/null"


class Watched:
    def __init__(self):
        self.now, self.quiet, self.poller = RESTART_S, QuietPeriod(), select.poll()
        self.watch = ActivityWatch(self.quiet, self.poller, 0.0)
        self.watch.begin_if_due(self.now)
        self.pid = self.watch._task._pid

    def read(self):
        assert self.poller.poll(60_000)
        assert self.watch.read(self.now)

    def reap(self):
        os.waitpid(self.pid, 0)
        assert self.watch.on_child_exit(self.pid, self.now)

    @property
    def is_quiet(self):
        later = self.now + SETTLE_S
        return self.quiet.postpone(later, later) > later


@pytest.fixture
def start(monkeypatch):
    def start(*argv):
        monkeypatch.setattr(activity_watch, "TRACK_KEYS", [*argv])
        return Watched()

    return start


@pytest.mark.parametrize("activity", [f"echo changed; {UNTIL_END_OF_INPUT}", "exit 1"])
def test_the_quiet_lasts_from_the_first_line_until_the_next_or_the_exit(start, tmp_path, activity):
    os.mkfifo(signal := tmp_path / "signal")
    watched = start("sh", "-c", f"echo tracking; read line <{signal}; {activity}")
    assert not watched.is_quiet
    watched.read()
    assert watched.is_quiet
    signal.write_text("\n")
    watched.read()
    assert not watched.is_quiet
    watched.reap()


@pytest.mark.parametrize(
    "argv", [["no-such-program"], ["sh", "-c", "echo failed >&2"], ["sh", "-c", "printf 'tracking\\nchanged\\n'; cat"]]
)
def test_a_tool_that_fails_or_reports_a_change_at_once_begins_no_quiet_period(start, argv):
    watched = start(*argv)
    watched.read()
    assert not watched.is_quiet
    watched.reap()


def test_the_next_tool_starts_only_after_a_pause_and_after_the_last_has_exited(start):
    watched = start("sh", "-c", "exit 1")
    watched.read()
    watched.watch.begin_if_due(watched.now + 10 * RESTART_S)
    assert watched.watch._task._pid == watched.pid
    watched.reap()
    watched.watch.begin_if_due(watched.now + RESTART_S - 0.1)
    assert not watched.watch._task.is_running
    watched.watch.begin_if_due(watched.now + RESTART_S)
    watched.pid = watched.watch._task._pid
    watched.reap()

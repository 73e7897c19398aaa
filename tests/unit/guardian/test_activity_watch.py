"""Tests for the process that reports Corosync's activity, with shell scripts in place of corosync-cmapctl."""

import os
import select

import pytest

from food.guardian import activity_watch
from food.guardian.activity_watch import PAUSE_S, START_DELAY_S, SUSPEND_S, ActivityWatch
from food.guardian.controllers.quiet_period import SETTLE_S, QuietPeriod


class Watched:
    def __init__(self):
        self.now, self.quiet, self.poller = 0.0, QuietPeriod(), select.poll()
        self.reports = []
        self.watch = ActivityWatch(self.quiet, self.poller, self.reports.append, self.now)
        assert self.wait(0).pid, "a node that has just started could give no verdict"

    def wait(self, seconds):
        self.now += seconds
        self.watch.begin_if_due(self.now)
        return self

    def read(self):
        assert self.poller.poll(60_000)
        return self.watch.read(self.now)

    def reap(self):
        pid, _ = os.waitpid(self.pid, 0)
        assert self.watch.on_child_exit(pid, self.now)

    @property
    def pid(self):
        return self.watch._task._pid

    @property
    def is_quiet(self):
        later = self.now + SETTLE_S
        return self.quiet.postpone(later, later) > later


@pytest.fixture
def start(monkeypatch):
    started = []

    def start(*argv):
        monkeypatch.setattr(activity_watch, "TRACK_KEYS", [*argv])
        started.append(Watched())
        return started[-1]

    yield start
    for watched in started:
        if watched.pid:
            watched.watch._task.kill()
            watched.reap()


def test_each_pause_in_the_output_is_a_quiet_period(start, tmp_path):
    os.mkfifo(signal := tmp_path / "signal")
    watched = start("sh", "-c", f"echo tracking; read line <{signal}; echo changed; exec cat")
    pid = watched.pid
    assert not watched.wait(10 * PAUSE_S).is_quiet, "the tool may not be tracking yet"
    assert not watched.read()
    assert watched.wait(PAUSE_S).is_quiet
    signal.write_text("\n")
    assert watched.read()
    assert not watched.wait(PAUSE_S / 2).is_quiet
    assert watched.wait(PAUSE_S / 2).is_quiet
    assert watched.pid == pid
    watched.watch._task.kill()
    watched.reap()
    assert watched.reports == [True, True, False]


def test_the_tools_exit_ends_the_quiet_period(start):
    watched = start("sh", "-c", "echo tracking; exec cat")
    watched.read()
    assert watched.wait(PAUSE_S).is_quiet
    watched.watch._task.kill()
    assert watched.read()
    assert not watched.wait(10 * PAUSE_S).is_quiet


@pytest.mark.parametrize("argv", [["no-such-program"], ["sh", "-c", "echo failed >&2"]])
def test_a_tool_that_fails_is_started_again_only_after_a_pause_and_its_exit(start, argv):
    watched = start(*argv)
    pid = watched.pid
    watched.read()
    assert watched.wait(START_DELAY_S / 2).pid == pid
    assert not watched.is_quiet
    watched.reap()
    assert not watched.wait(START_DELAY_S / 4).pid
    assert watched.wait(START_DELAY_S / 4).pid


@pytest.mark.parametrize("fault", ["too much output", "a missed change"])
def test_a_tool_that_is_of_no_use_is_killed_and_suspended(start, fault):
    if fault == "too much output":
        watched = start("yes", "changed")
        while watched.watch._socket:
            watched.read()
    else:
        watched = start("sh", "-c", "echo tracking; exec sleep 3600")
        watched.read()
        watched.wait(PAUSE_S).quiet.end(watched.now)
        watched.wait(0)
    watched.reap()
    assert not watched.wait(SUSPEND_S - 1).pid
    assert not watched.is_quiet
    assert watched.wait(1).pid

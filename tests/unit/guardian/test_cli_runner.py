"""Tests that no CLI tool can occupy the guardian's loop or mislead it (food/guardian/cli_runner.py)."""

import os
import select
import signal
import time

import pytest
from support.marks import plain_cases
from support.waiting import HANG_TIMEOUT_S, HOUR_S
from unit.guardian.guardians import Guardians

from food.guardian import cli_runner
from food.guardian.adaptive_timeout import AdaptiveTimeout
from food.guardian.cli_runner import OUTPUT_BYTES_MAX, WAKEUPS_MAX, CliRunner
from food.guardian.controllers.base import Job


class Script:
    """A stand-in for the reconciler that runs one command, and counts how often its pipes wake the loop."""

    timeouts = AdaptiveTimeout()

    def __init__(self, *argv):
        self.argv, self.result, self.wakeups = argv, None, 0

    def command(self, job):
        return self.argv

    def on_job_done(self, job, status, output, error, now):
        self.result = status, output, error

    def run(self, iterations=None):
        poller, deadline = select.poll(), time.monotonic() + HANG_TIMEOUT_S
        runner = CliRunner(self, poller)
        runner.start(Job("get_score"), 0.0)
        pid = runner._running[0][1].pid
        while not self.result:
            assert time.monotonic() < deadline
            self.wakeups += bool(poller.poll(1))
            runner.read()
            if iterations is not None and (iterations := iterations - 1) == 0:
                runner.kill_all()
            if (found := os.waitpid(pid, os.WNOHANG))[0]:
                runner.on_child_exit(*found, 0.0)
        return self.result


@pytest.mark.parametrize(
    "script",
    ["yes >&2", "yes", "while :; do echo >&2; done", "while :; do echo; done", f"exec sleep {HOUR_S} >&- 2>&-"],
)
def test_a_tool_wakes_the_loop_a_bounded_number_of_times(script):
    tool, before = Script("sh", "-c", script), os.listdir("/proc/self/fd")
    status, _, error = tool.run(iterations=3 * WAKEUPS_MAX)
    assert tool.wakeups <= WAKEUPS_MAX + 2 and status in (-signal.SIGKILL, cli_runner.EXIT_FAILED) and error
    assert {*os.listdir("/proc/self/fd")} <= {*before}


def test_long_errors_do_not_fail_a_tool_and_do_not_fill_a_packet():
    status, output, error = Script("sh", "-c", "head -c 5000000 /dev/zero | tr '\\0' x >&2; echo 100").run()
    assert (status, output) == (0, "100\n") and len(error) < 1000


@pytest.mark.parametrize("extra", [0, 1, OUTPUT_BYTES_MAX])
def test_output_is_complete_or_the_tool_has_failed(extra):
    status, output, _ = Script("head", "-c", str(OUTPUT_BYTES_MAX + extra), "/dev/zero").run()
    assert (status, len(output)) == ((cli_runner.EXIT_FAILED, 0) if extra else (0, OUTPUT_BYTES_MAX))


def test_a_tool_that_cannot_be_run_fails_with_the_matching_status(tmp_path, monkeypatch):
    (tmp_path / "not-executable").touch()
    monkeypatch.setenv("PATH", str(tmp_path))
    assert Script("not-installed").run()[0] == cli_runner.EXIT_NOT_FOUND
    assert Script("not-executable").run()[0] == cli_runner.EXIT_FAILED


@plain_cases(1)
@pytest.mark.parametrize("state", ["up", "isolated", "stalled", "dead", "stopping"])
def test_tools_that_fail_at_once_are_not_retried_at_once(state):
    """If no process can be forked, a job ends in the iteration that started it."""
    guardians = Guardians(3).run(5.0)
    reconciler, now, started = guardians.of["n1"], guardians.now, 0
    reconciler.request_attributes(2, {"food-state": "primary"}, {"food-store": "ended"})
    reconciler.request_peer_check(3, "n2")
    reconciler.request_cluster_status(4)
    if state == "isolated":
        reconciler.request_score(5, None, "isolated", True, now)
    elif state == "dead":
        reconciler.daemon_died("killed", now)
    elif state == "stopping":
        reconciler.stop(now)
    for _ in range(3000):
        now += 0.01
        if state != "stalled":
            reconciler.watchdog.on_heartbeat(now)
        reconciler.decide_kill(now)
        while job := reconciler.next_job(now):
            started += 1
            assert started < 300, job
            reconciler.on_job_done(job, 1, "", "tool: broken", now)
    assert started

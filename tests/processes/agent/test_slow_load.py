"""A store that takes longer to load than the actions' timeouts: one node with a real agent, guardian and daemon."""

from contextlib import closing

import pytest
from support.agent_node import RECURRING
from support.external_node import ExternalNode
from support.marks import only_long
from support.waiting import eventually

from food.guardian import locks

# The load goes on for as long as the file `slow` exists, and makes no progress while the file `hung` does.
SLOW_LOAD = """
import os, time
from food.daemon.storage.segments import Segments
def recover(self, recover=Segments.recover):
    while os.path.exists("{directory}/slow"):
        time.sleep(0.01)
        if not os.path.exists("{directory}/hung"):
            self._db.feed_watchdog()
    return recover(self)
Segments.recover = recover
"""


def slow_down(node):
    (node.directory / "slow").touch()
    constants = {"food.daemon.control.load_progress.REPORT_INTERVAL_MS": 20}
    node.set_daemon_constants(constants, SLOW_LOAD.format(directory=node.directory))


def begin_slow_external_load(node):
    slow_down(node)
    node.options += f" --daemon {node.environment.pop('OCF_RESKEY_daemon')}"
    (node.directory / "slow").unlink()
    node.enable()
    (node.directory / "slow").touch()
    node.kill(locks.DAEMON_LOCK)
    eventually("the load", (node.run_dir / "daemon-loading").exists)


def start_early(node):
    """Start with the shortest timeout within which the load begins on this machine."""
    for timeout_s in (2, 5, 15, 45):
        if node("start", OCF_RESKEY_CRM_meta_timeout=f"{timeout_s}000") == 0:
            return
        assert node("stop") == 0
    pytest.fail(node.errors)


def finish_load_and_serve(node):
    daemon = node.pid(locks.DAEMON_LOCK)
    assert node("monitor", **RECURRING) == 0 and node.cli.score is None
    (node.directory / "slow").unlink()
    eventually("a score", lambda: node("monitor", **RECURRING) == 0 and node.cli.score)
    assert node("promote") == 0 and node.pid(locks.DAEMON_LOCK) == daemon
    with node.client() as client:
        assert client.put("key", "value")


def test_a_load_counts_as_running_only_while_it_makes_progress(real):
    slow_down(real)
    start_early(real)
    (real.directory / "hung").touch()
    eventually("a failed monitor", lambda: real("monitor", OCF_RESKEY_CRM_meta_timeout="400") == 1)
    (real.directory / "hung").unlink()
    finish_load_and_serve(real)


@only_long
def test_the_guardian_waits_for_a_load_until_it_hangs(real):
    slow_down(real)
    real.set_constants({"controllers.watchdog.START_LIMIT_S": 12.0})
    assert real("start", OCF_RESKEY_CRM_meta_timeout="22000") == 0, real.errors
    assert real("monitor") == 0
    (real.directory / "hung").touch()
    eventually("the daemon is killed", lambda: not real.pid(locks.DAEMON_LOCK))
    eventually("the reason", lambda: real("monitor", **RECURRING) == 7 and "no progress" in real.reason)


@only_long
def test_an_external_daemon_is_adopted_after_its_load(tmp_path):
    with closing(ExternalNode(tmp_path)) as node:
        begin_slow_external_load(node)
        start_early(node)
        finish_load_and_serve(node)


def test_a_monitor_does_not_repeat_an_adoption(tmp_path):
    """An adoption demotes. A start asks for it twice if the first reply comes late."""
    with closing(ExternalNode(tmp_path)) as node:
        node.enable()
        assert node("start") == 0
        node.promoted()
        assert node("monitor", **RECURRING) == 8 and not (node.run_dir / "adopting").exists()
        (node.run_dir / "adopting").write_text("food\n\n")  # as a start of 0.11.0 may have left it
        assert node("monitor", **RECURRING) == 8


@only_long
def test_a_load_that_fails_after_the_start_is_tried_only_twice(real):
    slow_down(real)
    for _ in range(2):
        start_early(real)
        real.kill(locks.DAEMON_LOCK)
        eventually("the guardian exits", lambda: not real.pid(locks.GUARDIAN_LOCK))
        assert real("monitor", **RECURRING) == 7 and real("stop") == 0
    assert real("start", OCF_RESKEY_CRM_meta_timeout="15000") == 1
    assert "load of the store has failed twice" in real.reason and "SIGKILL" in real.reason
    assert real("stop") == 0
    start_early(real)  # after the operator's cleanup
    finish_load_and_serve(real)


@only_long
def test_monitors_report_an_external_daemon_whose_loads_keep_failing(tmp_path):
    with closing(ExternalNode(tmp_path)) as node:
        begin_slow_external_load(node)
        start_early(node)
        for name in "load-failed", "load-failed-again":
            eventually("a load", lambda: node("monitor", **RECURRING) == 0)
            node.kill(locks.DAEMON_LOCK)
            eventually("the record", (node.run_dir / name).exists)
        eventually("the reason", lambda: node("monitor", **RECURRING) == 1 and "failed twice" in node.reason)
        (tmp_path / "slow").unlink()
        eventually("a load that succeeds", lambda: not (node.run_dir / "load-failed").exists())

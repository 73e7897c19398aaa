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
        slow_down(node)
        node.options += f" --daemon {node.environment.pop('OCF_RESKEY_daemon')}"
        (tmp_path / "slow").unlink()
        node.enable()
        (tmp_path / "slow").touch()
        node.kill(locks.DAEMON_LOCK)
        eventually("the load", (node.run_dir / "daemon-loading").exists)
        start_early(node)
        finish_load_and_serve(node)

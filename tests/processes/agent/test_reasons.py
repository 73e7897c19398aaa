"""Manual agent invocations, and the reasons reported for a terminated daemon. Agent and guardian are real."""

from __future__ import annotations

import os
import re
import shutil

import pytest
from support.agent_node import RECURRING
from support.marks import only_long
from support.waiting import eventually

from food.guardian import locks

BY_HAND = {"OCF_RESKEY_CRM_meta_on_node": ""}


def test_manual_start_leaves_a_primary_alone_and_the_log_names_each_requester(real):
    real.up()
    assert real("start", **BY_HAND) == 0
    assert real("monitor") == 8 and "demote requested" not in real.log
    assert real("demote", **BY_HAND) == 0
    assert "promote requested by Pacemaker" in real.log and "demote requested manually" in real.log


@only_long
def test_manual_start_does_not_restart_a_slow_daemon(node):
    assert node("start") == 0
    pid = node.pid(locks.DAEMON_LOCK)
    node.replies(monitor=None)
    assert node("start", OCF_RESKEY_CRM_meta_timeout="400", **BY_HAND) == 1
    assert "already runs" in node.reason and node.pid(locks.DAEMON_LOCK) == pid


def test_manual_stop_is_not_mistaken_for_a_kill(node):
    assert node("start") == 0 and node("stop", **BY_HAND) == 0
    assert node("monitor", **RECURRING) == 7 and "not by the cluster" in node.reason
    assert node("monitor") == 7 and not node.reason, "for a probe that is no failure"
    shutil.rmtree(node.run_dir)
    assert node("monitor", **RECURRING) == 7 and node.reason.endswith(str(node.run_dir))


@pytest.mark.parametrize("lock", [locks.DAEMON_LOCK, pytest.param(locks.GUARDIAN_LOCK, marks=only_long)])
def test_a_lock_file_that_was_removed_is_named(node, lock):
    assert node("start") == 0
    node.take_role("backup")
    pid = node.pid(locks.DAEMON_LOCK)
    (node.run_dir / lock).unlink()
    eventually("the daemon's end", lambda: not os.path.exists(f"/proc/{pid}") and (node.run_dir / "reason").exists())
    assert node("monitor", **RECURRING) == 7 and node.reason.endswith(str(node.run_dir / lock))


@only_long
def test_after_the_restart_an_attribute_says_when_and_why_food_failed(real):
    state, failure = (real.cli.directory / f"attribute.food-{name}" for name in ("state", "last-failure"))
    assert real("start") == 0
    eventually("the attributes", state.exists)
    real.kill(locks.DAEMON_LOCK)
    eventually("the report", lambda: real.cli.calls("crm_resource --fail"))
    assert not failure.exists(), "it would abort the transition that recovers food"
    assert real("stop") == 0 and real("start") == 0
    text = eventually("the reason", lambda: failure.exists() and failure.read_text())
    assert re.fullmatch(r"[\d-]{10} [\d:]{8} killed by signal 9 \(SIGKILL\)\n", text)
    assert real("monitor", **RECURRING) == 0
    assert real("stop") == 0 and not failure.exists()

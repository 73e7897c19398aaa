"""The crash reporter takes over from a killed guardian. The daemon and the Pacemaker CLI tools are fakes."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.agent_node import HOUR, PROMOTED_MONITOR, RECURRING, AgentNode
from support.marks import only_long
from support.paths import SUPPORT
from support.waiting import HOUR_S, eventually, exited

from food.guardian import locks

GUARDIAN_KILLED = "guardian was killed"
CAP_SYS_RESOURCE = 24
WILL = {"food-store": "a1, start 3, ended"}
WAITS = (
    "controllers.failure_report.ROLE_MOVE_LIMIT_S",
    "controllers.failure_report.CANDIDATE_DELAY_S",
    "cleanup.ORPHANS_LIMIT_S",
)
# Stalls the guardian, but not its crash reporter, as soon as it has started the tool that sets an attribute.
STALL_AFTER_ATTRIBUTE = """
import time
from food.guardian.guardian import Guardian
def run_tools(self, now, run=Guardian.run_tools):
    run(self, now)
    if self.crash_reporter.pid and self.reconciler.attributes.exit_attributes:
        time.sleep(1)
Guardian.run_tools = run_tools
"""


@pytest.fixture
def node(tmp_path: Path) -> Iterator[AgentNode]:
    """Provide a node with very long timeouts, so that no failure is reported merely because a wait expired."""
    found = AgentNode(tmp_path)
    found.set_constants(dict.fromkeys(WAITS, HOUR_S))
    yield found
    found.close()


def up(node: AgentNode, role: str, score: int) -> int:
    """Start food in this role, and return the guardian's PID."""
    assert node("start") == 0, node.errors
    node.send_from_daemon({"role": role})
    node.take_score(score)
    guardian = node.pid(locks.GUARDIAN_LOCK)
    assert guardian
    eventually("a successor", node.crash_reporters)
    return guardian


def test_a_killed_guardians_primary_loses_its_score_at_once_and_its_role_moves_first(node: AgentNode) -> None:
    guardian = up(node, "primary", 1000)
    os.kill(guardian, signal.SIGKILL)
    eventually("score gone", lambda: node.cli.score is None)
    assert node("monitor", **PROMOTED_MONITOR) == 8, "the role is being moved"
    assert node("demote") == 0
    assert not node.cli.calls("--fail")
    node.count_waits()
    assert node("monitor", **RECURRING) == 7
    assert GUARDIAN_KILLED in node.reason


@only_long
def test_stop_terminates_the_crash_reporter_and_leaves_nothing(node: AgentNode) -> None:
    guardian = up(node, "backup", 100)
    [successor] = node.crash_reporters()
    node.set_attribute("food-state", "in sync")
    os.kill(guardian, signal.SIGKILL)
    eventually("its successor", lambda: node.pid(locks.GUARDIAN_LOCK) == successor)
    assert node("stop", **HOUR) == 0, node.errors
    eventually("the successor's end", exited(successor))
    assert node.cli.score is None and not list(node.cli.directory.glob("attribute.*"))
    assert node.pid(locks.GUARDIAN_LOCK) is None
    assert node("start") == 0, node.errors


@only_long
def test_start_replaces_the_crash_reporter(node: AgentNode) -> None:
    guardian = up(node, "backup", 100)
    [successor] = node.crash_reporters()
    os.kill(guardian, signal.SIGKILL)
    assert node("start") == 0, node.errors
    eventually("the successor's end", exited(successor))
    assert node("monitor") == 0


def test_crash_reporter_exits_when_the_guardian_exits_cleanly(node: AgentNode) -> None:
    up(node, "backup", 100)
    [successor] = node.crash_reporters()
    assert node("stop") == 0
    eventually("the successor's end", exited(successor))
    assert not node.cli.calls("--fail")


@only_long
def test_killed_crash_reporter_is_replaced_and_reports_a_backup_at_once(node: AgentNode) -> None:
    guardian = up(node, "backup", 100)
    [first] = node.crash_reporters()
    os.kill(first, signal.SIGKILL)
    eventually("another", lambda: node.crash_reporters() not in (set(), {first}))
    assert node.cli.score == "100" and node("monitor") == 0
    os.kill(guardian, signal.SIGKILL)
    eventually("failure", lambda: node.cli.calls("crm_resource --fail --resource food --node n1"))
    assert node.cli.score is None
    assert node("monitor") == 7 and GUARDIAN_KILLED in node.reason


def test_termination_proof_is_written_only_after_the_daemon_exits(node: AgentNode, tmp_path: Path) -> None:
    """One of two members may continue alone only after that proof (food/core/two_nodes/pair.py).

    Here the daemon's exit is delayed, because one of its children still holds its lock.
    """
    node.set_constants(dict.fromkeys(WAITS, HOUR_S), STALL_AFTER_ATTRIBUTE)
    program, gone = tmp_path / "slow-to-end", tmp_path / "gone"
    lines = [f"while [ ! -e {gone} ]; do sleep 0.05; done &", f'exec {sys.executable} {SUPPORT}/fake_daemon.py "$@"']
    program.write_text("\n".join(["#!/bin/sh", *lines]))
    program.chmod(0o755)
    node.environment["OCF_RESKEY_daemon"] = str(program)
    guardian = up(node, "primary", 1000)
    node.send_from_daemon({"order": 2, "attributes": {"food-store": "a1, start 3"}, "will": WILL})
    path = node.cli.directory / "attribute.food-store"
    eventually("attribute", path.exists)
    os.kill(guardian, signal.SIGKILL)
    eventually("the successor is at work", lambda: node.pid(locks.GUARDIAN_LOCK) not in (None, guardian))
    time.sleep(0.5)
    shown = path.read_text().strip()
    gone.touch()  # before the check, because the daemon's child waits for it
    assert shown == "a1, start 3"
    eventually("the will", lambda: path.read_text().strip() == WILL["food-store"])


@only_long
def test_orphaned_cli_process_does_not_undo_the_stops_cleanup(node: AgentNode) -> None:
    guardian = up(node, "backup", 100)
    slow = node.cli.directory / "slow.crm_master"
    slow.touch()
    node.send_from_daemon({"order": 2, "score": 20, "why": "test"})
    eventually("the tool at work", lambda: node.cli.calls("crm_master", "-v 20"))
    os.kill(guardian, signal.SIGKILL)
    slow.unlink()
    eventually("failure", lambda: node.cli.calls("crm_resource --fail"))
    assert node("stop") == 0
    eventually("the tool's end", lambda: not node.running("crm_master"))
    assert node.cli.score is None


def may_lower_scores() -> bool:
    """Return whether this process may lower OOM scores. Root may, but not in every container."""
    [line] = [line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith("CapEff")]
    return bool(int(line.split()[1], 16) >> CAP_SYS_RESOURCE & 1)


def test_when_memory_is_short_the_kernel_kills_the_daemon_and_spares_the_others(node: AgentNode) -> None:
    node.program = ["sh", "-c", 'echo 300 >/proc/self/oom_score_adj; exec "$@"', "sh", *node.program]
    guardian = up(node, "backup", 100)
    pids = [guardian, *node.crash_reporters(), node.pid(locks.DAEMON_LOCK)]
    scores = [int(Path(f"/proc/{pid}/oom_score_adj").read_text()) for pid in pids]
    spared = -1000 if may_lower_scores() else 300
    assert scores == [spared, spared, 0]

"""food started outside Pacemaker (external=true): one node with real agent, guardian and daemon."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.agent_node import PROMOTED_MONITOR, PYTHON, RECURRING, AgentNode, parameters
from support.external_node import UNIT, ExternalNode
from support.marks import only_long
from support.paths import AGENT
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually

from food.conditions.catalog import Code
from food.guardian import locks


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ExternalNode]:
    with closing(ExternalNode(tmp_path)) as found:
        yield found


@pytest.fixture
def unit(node: ExternalNode) -> ExternalNode:
    node.enable()
    return node


# --- Adopting and releasing ---


def test_without_a_daemon_start_names_the_unit_and_the_command(node: ExternalNode) -> None:
    assert node("monitor") == 7
    assert node("start", OCF_RESKEY_CRM_meta_timeout="400") == 1
    assert "systemctl enable --now food@food.service" in node.reason
    assert node("stop") == 0


@only_long
def test_start_waits_for_a_unit_that_is_being_started(node: ExternalNode) -> None:
    process = subprocess.Popen([*PYTHON, str(AGENT), "start"], env=node.environment)
    time.sleep(0.5)
    node.enable()
    assert process.wait(HANG_TIMEOUT_S) == 0
    assert node("monitor") == 0


@only_long
def test_unadopted_daemon_reports_nothing_to_pacemaker(unit: ExternalNode) -> None:
    assert unit("monitor") == 7
    assert unit("monitor", **RECURRING) == 7 and "not adopted" in unit.reason
    assert unit("promote") == 7 and "not adopted" in unit.reason
    assert unit("demote") == 0 and unit("notify") == 0 and unit("stop") == 0
    before = unit.pid(locks.DAEMON_LOCK)
    unit.kill(locks.DAEMON_LOCK)
    unit.wait_for_daemon(before)
    assert not unit.cli.calls("crm_master") and not unit.cli.calls("attrd_updater")
    assert not unit.cli.calls("crm_resource")


def test_daemon_is_adopted_released_and_adopted_again(node: ExternalNode) -> None:
    intervals = "score.CHECK_S", "score.CHECK_IDLE_S", "attributes.CHECK_S", "corosync.READ_AGAIN_S"
    node.set_constants({f"controllers.{name}": 0.2 for name in intervals})
    node.enable()
    pids = node.pids()
    node.promoted()
    assert node("monitor", **RECURRING) == 8
    with node.client() as client:
        client.put(b"k", b"v")
    eventually("attributes", lambda: node.cli.calls("attrd_updater", "food-state", "-U"))
    assert node("stop") == 0, "without a demote before it"
    assert node.cli.score is None and node.cli.calls("attrd_updater", "food-state", "-D")
    assert node("monitor") == 7 and node("stop") == 0
    assert node.pids() == pids, "the daemon goes on"
    with node.client() as client:
        row = client.get(b"k", stale=True)
        assert row and row.value == b"v"
    calls = len(node.cli.calls())
    eventually("three rounds of checks", lambda: len(node.cli.calls()) >= calls + 3)
    assert all("cmapctl" in call for call in node.cli.calls()[calls:]), "a released daemon tells Pacemaker nothing"
    node.promoted()
    assert node("start") == 0 and node("monitor") == 0, "a second start succeeds, and demotes"
    assert node.pids() == pids


@only_long
def test_an_adopted_daemon_has_the_resources_reloadable_parameters(node: ExternalNode) -> None:
    node.options += " --watchdog-ms 600000 --log-level warning"
    node.enable()
    live = {"OCF_RESKEY_watchdog_ms": "500"}
    assert node("start", OCF_RESKEY_watchdog_ms="500000") == 0, node.errors
    assert node("reload-agent", **live) == 0 and not node.reason, node.reason
    before = node.pid(locks.DAEMON_LOCK)
    eventually("a score", lambda: node.cli.score)
    node.kill(locks.DAEMON_LOCK, signal.SIGSTOP)
    eventually("the mark, after half of watchdog_ms", lambda: (node.cli.score or "").endswith("9"))
    eventually("killed", lambda: node.pid(locks.DAEMON_LOCK) != before)  # there is no other node
    assert node("stop", **live) == 0
    node.wait_for_daemon(before)
    assert node("start", **live) == 0 and node("stop", **live) == 0
    before = node.pid(locks.DAEMON_LOCK)
    node.kill(locks.DAEMON_LOCK, signal.SIGSTOP)
    time.sleep(1.5)
    assert node.pid(locks.DAEMON_LOCK) == before, "a released daemon has the limit of the unit's command line again"
    node.kill(locks.DAEMON_LOCK, signal.SIGCONT)


# --- Deaths ---


@only_long
def test_dead_primarys_role_moves_and_the_next_start_adopts_the_new_daemon(node: ExternalNode) -> None:
    node.set_constants({"controllers.failure_report.ROLE_MOVE_LIMIT_S": HOUR_S, "reconciler.EXIT_DELAY_S": HOUR_S})
    node.enable()
    node.promoted()
    guardian, daemon = node.pids()
    node.kill(locks.DAEMON_LOCK)
    eventually("the score is gone", lambda: node.cli.score is None)
    assert node("monitor", **PROMOTED_MONITOR) == 8, "the role is being moved"
    assert node("demote") == 0
    assert node("monitor", **RECURRING) == 7
    assert node("stop") == 0
    assert node.pid(locks.GUARDIAN_LOCK) != guardian, "the stop ends it, so that the unit starts another"
    assert node("start") == 0, node.errors
    assert node.pid(locks.DAEMON_LOCK) != daemon and node("monitor") == 0
    assert not node.cli.calls("--fail")


@only_long
def test_dead_backup_is_reported_and_a_start_without_a_stop_adopts_the_new_daemon(unit: ExternalNode) -> None:
    assert unit("start") == 0
    before = unit.pids()
    unit.kill(locks.DAEMON_LOCK)
    eventually("reported", lambda: unit.cli.calls("crm_resource --fail --resource food --node n1"))
    assert unit("start") == 0, unit.errors
    assert not set(before) & set(unit.pids())


@only_long
def test_a_suspended_daemon_does_not_delay_a_stop(node: ExternalNode) -> None:
    node.options += " --watchdog-ms 60000"
    node.enable()
    assert node("start", OCF_RESKEY_watchdog_ms="60000") == 0
    before = node.pid(locks.DAEMON_LOCK)
    node.kill(locks.DAEMON_LOCK, signal.SIGSTOP)
    node.count_waits()
    assert node("stop", OCF_RESKEY_CRM_meta_timeout="6000") == 0
    assert node.waited_s < 6
    node.wait_for_daemon(before)
    assert node("monitor") == 7 and node.cli.score is None


@only_long
def test_a_killed_guardians_score_is_gone_before_the_unit_starts_another(unit: ExternalNode) -> None:
    """Pacemaker promotes another node only then, so writes wait for it."""
    unit.promoted()
    before, successors = unit.pids(), eventually("a successor", unit.crash_reporters)
    guardian = before[0]
    assert guardian
    unit.hold(True)
    os.kill(guardian, signal.SIGKILL)
    eventually("the score is gone", lambda: unit.cli.score is None)
    assert unit.pid(locks.GUARDIAN_LOCK) in (None, *successors)
    unit.hold(False)
    unit.wait_for_daemon(*before)
    assert unit("monitor") == 7
    assert unit("demote") == 0 and unit("stop") == 0 and unit("start") == 0, unit.errors
    assert unit("monitor", **RECURRING) == 0


@only_long
def test_start_waits_for_a_guardian_that_is_still_cleaning_up(unit: ExternalNode) -> None:
    """Pacemaker starts the instance at once, without a stop. The new guardian first removes the score, and only then
    starts its daemon."""
    unit.promoted()
    slow = unit.cli.directory / "slow.crm_master"
    slow.touch()
    guardian = unit.pid(locks.GUARDIAN_LOCK)
    assert guardian
    os.kill(guardian, signal.SIGKILL)
    assert unit("start") == 0, unit.errors
    assert unit("monitor") == 0


@only_long
def test_a_stop_removes_the_score_before_the_unit_starts_another_guardian(unit: ExternalNode) -> None:
    unit.promoted()
    unit.disable(signal.SIGKILL)
    assert unit.cli.score == "1000"
    assert unit("monitor") == 7 and "probably killed" in unit.reason
    assert unit("stop") == 0
    assert unit.cli.score is None
    unit.enable()
    assert unit("monitor") == 7


@only_long
def test_a_reboot_forgets_the_adoption(unit: ExternalNode) -> None:
    unit.promoted()
    unit.disable(signal.SIGKILL)
    shutil.rmtree(unit.run_dir)
    (unit.cli.directory / "score").unlink()
    unit.enable()
    assert unit("monitor") == 7 and unit.cli.score is None
    unit.promoted()


@only_long
def test_the_request_of_a_killed_start_does_not_count_after_a_stop(unit: ExternalNode) -> None:
    """The guardian is suspended and reads the request to adopt its daemon only after the stop."""
    unit.kill(locks.GUARDIAN_LOCK, signal.SIGSTOP)
    process = subprocess.Popen([*PYTHON, str(AGENT), "start"], env=unit.environment)
    eventually("the request", (unit.run_dir / "adopting").exists)
    time.sleep(0.5)
    process.kill()
    process.wait()
    assert unit("stop") == 0
    unit.kill(locks.GUARDIAN_LOCK, signal.SIGCONT)
    time.sleep(1)
    assert unit("monitor") == 7 and unit.cli.score is None
    assert not (unit.run_dir / "adopted").exists()
    assert unit("start") == 0, unit.errors


@only_long
def test_a_unit_that_is_stopped_under_a_resource_takes_its_score_away(unit: ExternalNode) -> None:
    unit.promoted()
    unit.disable()
    assert unit.cli.score is None
    assert unit("monitor", **RECURRING) == 7 and "outside Pacemaker" in unit.reason
    assert unit("stop") == 0


# --- Invalid configurations ---


@only_long
def test_a_resource_that_is_not_external_leaves_a_units_daemon_alone(unit: ExternalNode) -> None:
    before = unit.pids()
    plain = {"OCF_RESKEY_external": ""}
    assert unit("monitor", **plain) == 7
    assert unit("start", **plain) == 2
    assert "systemctl disable --now food@food.service" in unit.reason
    assert unit("stop", **plain) == 0
    assert unit("start") == 0
    assert unit("monitor", **plain, **RECURRING) == 1 and "food@food.service" in unit.reason
    assert unit("stop", **plain) == 0 and unit("monitor") == 7
    assert unit.pids() == before


def test_an_external_resource_does_not_take_what_pacemaker_started(tmp_path: Path) -> None:
    with closing(AgentNode(tmp_path)) as plain:
        assert plain("start") == 0
        more = parameters(external="true", data_dir="", user="", daemon="", key_file="")
        assert plain("start", **more) == 2
        assert "systemctl enable --now food@food.service" in plain.reason
        assert plain("monitor", **more, **RECURRING) == 1 and "external=false" in plain.reason
        assert plain("stop", **more) == 0 and plain.pid(locks.GUARDIAN_LOCK) is None


def test_parameters_that_belong_to_the_unit_are_refused_at_the_resource(node: ExternalNode) -> None:
    for action in ("validate-all", "start"):
        for name, value in (("port", "10002"), ("key_file", "/secret"), ("plaintext", "insecure-no-keys")):
            assert node(action, **{f"OCF_RESKEY_{name}": value}) == 2
            assert name in node.reason and "/etc/default/food@food" in node.reason
    assert node("validate-all", OCF_RESKEY_external="perhaps") == 2
    assert "'perhaps'" in node.reason


# --- The unit ---


def test_the_unit_restarts_always_and_starts_before_pacemaker() -> None:
    text = UNIT.read_text()
    for line in ("Restart=always", "StartLimitIntervalSec=0", "Before=pacemaker.service", "KillMode=process"):
        assert line in text.splitlines()
    assert "ExecStart=/usr/local/bin/food --id %i --external true $FOOD_OPTIONS" in text.splitlines()


@only_long
def test_key_file_set_on_a_running_resource_is_reported_before_the_next_start_fails(unit: ExternalNode) -> None:
    unit.promoted()
    before = unit.pids()
    assert unit("reload-agent", OCF_RESKEY_key_file="/secret") == 0
    (text,) = eventually("a warning", lambda: unit.conditions(Code.RESOURCE_MISCONFIGURED))
    assert "key_file" in text
    eventually("food-state shows it", lambda: text in unit.cli.attribute("food-state"))
    assert unit.pids() == before


@only_long
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a systemd of its own")
def test_systemctl_start_returns_once_the_daemon_responds(node: ExternalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node, "wait_for_daemon", lambda: None)  # which would wait for the daemon
    node.enable()
    assert (node.run_dir / "control.sock").exists()


@only_long
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a systemd of its own")
def test_unit_start_fails_fast_and_food_starts_automatically_with_corosync(node: ExternalNode) -> None:
    """Once the start has failed, it no longer delays the boot."""
    down = node.cli.directory / "fail.corosync-cmapctl"
    down.write_text("Failed to initialize the cmap API. Error CS_ERR_LIBRARY\n")
    with pytest.raises(AssertionError, match=r"food@food\.service failed because the control process exited"):
        node.enable()
    assert not node.pid(locks.GUARDIAN_LOCK)
    down.unlink()
    node.wait_for_daemon()
    node.promoted()

"""Tests for single steps of the guardian's loop (food/guardian/guardian.py).

tests/processes/guardian runs the whole loop.
"""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

from food.conditions.catalog import Code
from food.guardian import guardian as module
from food.guardian import locks
from food.guardian.daemon_process import UNSENT_MAX
from food.guardian.guardian import Guardian
from food.guardian.processes import notify_systemd_ready_once
from food.shared.security.encryption_keys import INSECURE


def new(directory: Path) -> Guardian:
    user = pwd.getpwuid(os.geteuid()).pw_name
    given = {"id": "food", "node": "n1", "user": user, "plaintext": INSECURE, "run_dir": str(directory)}
    return Guardian(given, foreground=True)


def test_a_large_store_may_take_as_long_as_the_start_actions_timeout_allows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OCF_RESKEY_CRM_meta_timeout", "300000")
    guardian, now = new(tmp_path), time.monotonic()
    assert not guardian.reconciler.decide_kill(now + 289)
    assert guardian.reconciler.decide_kill(now + 291)
    assert "290 s" in guardian.reconciler.reason


def test_node_list_arriving_at_the_daemons_death_keeps_the_exit_reason(tmp_path: Path) -> None:
    guardian = new(tmp_path)
    guardian.reconciler.nodes.addresses = {"n1": "10.0.0.1"}
    guardian.daemon_died(256, 1.0)
    guardian.send_hello()
    assert (tmp_path / "reason").read_text() == "exit status 1"


def test_activity_is_reported_in_order_to_a_daemon_that_has_yet_to_read_earlier_packets(tmp_path: Path) -> None:
    """Otherwise, an answer of the scheduler from before a ban would count as current."""
    guardian = new(tmp_path)
    own_end, daemon_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with own_end, daemon_end:
        guardian.daemon._socket = own_end
        guardian.poller.register(own_end)
        while not guardian.daemon.has_unsent_packets:
            guardian.daemon.send({"failures": 1})
            guardian.daemon.flush()
        guardian.report_activity(True)
        guardian.daemon.send({"failures": 2})
        for is_watching in [True, False] * UNSENT_MAX + [True]:
            guardian.report_activity(is_watching)
        packets = []
        with contextlib.suppress(BlockingIOError):
            while True:
                packets.append(json.loads(daemon_end.recv(100)))
                guardian.daemon.flush()
    assert packets[-5:] == [{"activity": True}, {"failures": 2}, *[{"activity": False}] * 2, {"activity": True}]


def test_guardian_exits_if_its_run_directory_was_removed(tmp_path: Path) -> None:
    """The agent would report it as stopped, and every start would fail because the store is in use."""
    guardian, path = new(tmp_path), tmp_path / locks.GUARDIAN_LOCK
    guardian.lock = locks.acquire(str(path))
    guardian.stop_if_lock_file_removed(1.0)
    assert not guardian.stop_requested
    path.unlink()
    path.touch()  # another guardian's
    guardian.stop_if_lock_file_removed(2.0)
    assert guardian.stop_requested
    os.close(guardian.lock)


def test_food_state_names_a_node_list_with_which_food_would_not_start_again(tmp_path: Path) -> None:
    guardian = new(tmp_path)
    guardian.reconciler.nodes.address_error = "this node, n1, is not in Corosync's node list (n7)"
    assert guardian.conditions() == [
        Code.START_WOULD_FAIL(detail=guardian.reconciler.nodes.address_error),
    ]


def test_the_gateway_is_told_every_link(tmp_path: Path) -> None:
    guardian, own = new(tmp_path), f"{tmp_path}/client.sock"
    guardian.gateway_settings.configure(guardian.parameters | {"etcd_port": 2379})
    guardian.daemon.pid, guardian.reconciler.phase = 1, "up"
    guardian.daemon_link.addresses = {"n1": "10.0.0.1,fd00::1", "n2": "10.0.0.2,fd00::2"}
    assert {f"{own},10.0.0.2:10001,[fd00::2]:10001", "10.0.0.1,fd00::1"} <= {*guardian.gateway_command()}
    guardian.daemon_link.addresses = {"n1": "10.0.0.1"}
    assert own in guardian.gateway_command(), "there is no other node"


@pytest.mark.parametrize("was_stopping", [False, True])
def test_the_crash_reporter_continues_a_stop_that_the_killed_guardian_began(tmp_path: Path, was_stopping: bool) -> None:
    guardian = new(tmp_path)
    guardian.lock = locks.acquire(str(tmp_path / locks.GUARDIAN_LOCK))
    guardian.replace_killed_guardian(json.dumps(["backup", "", {}, was_stopping, False]).encode())
    os.close(guardian.lock)
    assert guardian.stop_requested == (guardian.reconciler.phase == "stopping") == was_stopping


def test_a_killed_daemon_that_cannot_exit_does_not_hold_up_the_crash_reporter(tmp_path, monkeypatch) -> None:
    """A zombie stands for the daemon: like a process that waits for a hung disk, it shows its pending SIGKILL."""
    monkeypatch.setattr(module, "DAEMON_EXIT_S_MAX", 0)
    guardian, lock = new(tmp_path), locks.acquire(str(tmp_path / locks.DAEMON_LOCK))
    with subprocess.Popen(["sleep", "60"]) as daemon:
        locks.write_holder(lock, daemon.pid)
        waits = iter([lambda: None, lambda: os.kill(daemon.pid, signal.SIGKILL)])
        monkeypatch.setattr(module.time, "sleep", lambda _: next(waits)())
        guardian.wait_for_daemon_death()
        assert not [*waits], "it must wait for as long as the daemon may still run"
    os.close(lock)


def test_a_full_socket_only_delays_the_notification_of_systemd(tmp_path, monkeypatch) -> None:
    path = str(tmp_path / "notify")
    monkeypatch.setenv("NOTIFY_SOCKET", path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as systemd:
        systemd.bind(path)
        with contextlib.suppress(BlockingIOError):
            while True:
                with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as other:
                    other.sendto(b"other", path)
        notify_systemd_ready_once()
        received = []
        for _ in range(3):
            with contextlib.suppress(BlockingIOError):
                while True:
                    received.append(systemd.recv(100))
            notify_systemd_ready_once()
    assert received.count(b"READY=1") == 1


def test_an_instance_that_systemd_started_does_not_know_whether_its_resource_has_a_witness(tmp_path: Path) -> None:
    assert new(tmp_path).witness_watch.witness is None
    external = Guardian({**new(tmp_path).arguments, "external": "true"}, foreground=True)
    assert external.witness_watch.witness == {"file": "", "addresses": []}

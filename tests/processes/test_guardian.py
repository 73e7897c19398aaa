"""The guardian as a process, with a real fork, pipe, locks and signals. The daemon and Pacemaker's CLI are fakes."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import pwd
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from faults.disk import shim
from support.agent_node import override_constants
from support.fake_cli import FakeCli, write_secret
from support.marks import only_long
from support.paths import ROOT, SUPPORT
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually, exited

from food.guardian import locks
from food.guardian.gateway_process import HEARTBEAT_TIMEOUT_S
from food.shared.encryption_keys import INSECURE, derive

DAEMON = SUPPORT / "fake_daemon.py"


class Guarded:
    """A guardian process and its directory."""

    def __init__(self, directory: Path) -> None:
        self.tools = FakeCli(directory / "tools")
        self.run_dir = directory / "run"
        self.arguments = ["--id", "food", "--run-dir", str(self.run_dir), "--data-dir", str(directory / "data")]
        self.secret = write_secret(directory / "secret")
        self.arguments += ["--key-file", str(self.secret)]
        self.arguments += ["--user", pwd.getpwuid(os.geteuid()).pw_name, "--daemon", str(DAEMON)]
        self.directory = directory
        self.environment = {**os.environ, **self.tools.environment(), "PYTHONPATH": str(ROOT)}
        self.constants: dict[str, float] = {}  # the guardian's constants, in the form that `override_constants` takes
        self.prelude = ""  # Python code that the guardian's process runs first
        self.process: subprocess.Popen[str] | None = None

    def start(self, *more: str, **environment: str) -> subprocess.Popen[str]:
        overrides = override_constants(self.constants)
        program = f"{overrides}\n{self.prelude}\nimport runpy; runpy.run_module('food.guardian', run_name='__main__')"
        argv = [sys.executable, "-c", program, *self.arguments, *more]
        self.process = subprocess.Popen(
            argv,
            env={**self.environment, **environment},
            stderr=subprocess.PIPE,
            text=True,
            cwd=self.directory,
            start_new_session=True,  # so that `close` can kill the guardian together with its crash reporter
        )
        return self.process

    def up(self, role: str = "backup", score: int | None = 100, *more: str) -> Guarded:
        self.start(*more)
        eventually("hello", self.heard)
        self.send_from_daemon(self.tools.make_n2_promotable())
        self.send_from_daemon({"role": role}, {"order": 1, "score": score, "why": "test", "if_replaceable": False})
        eventually("score", lambda: self.tools.score == (None if score is None else str(score)))
        eventually("order answered", lambda: {"done": 1, "error": None} in self.heard())
        return self

    def send_from_daemon(self, *packets: dict[str, Any]) -> None:
        with (self.run_dir / "say").open("a") as file:
            file.write("".join(json.dumps(packet) + "\n" for packet in packets))

    def heard(self) -> list[dict[str, Any]]:
        path = self.run_dir / "heard"
        return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []

    def pid(self, lock: str) -> int | None:
        return locks.holder(str(self.run_dir / lock))

    @property
    def guardian_pid(self) -> int:
        assert self.process
        return self.process.pid

    @property
    def daemon_pid(self) -> int:
        pid = self.pid(locks.DAEMON_LOCK)
        assert pid
        return pid

    @property
    def reason(self) -> str:
        path = self.run_dir / "reason"
        return path.read_text() if path.exists() else ""

    def stop(self) -> int:
        assert self.process is not None
        self.process.terminate()
        return self.process.wait(HANG_TIMEOUT_S)

    def close(self) -> None:
        if self.process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
            assert self.process.stderr is not None
            self.process.stderr.close()
            eventually("no orphan", lambda: self.pid(locks.DAEMON_LOCK) is None)


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[Guarded]:
    found = Guarded(tmp_path)
    yield found
    found.close()


def test_hello_carries_settings_and_nodes(guarded: Guarded) -> None:
    guarded.start("--port", "7000", "--watchdog-ms", "2000")
    hello = eventually("hello", guarded.heard)[0]["hello"]
    assert (hello["node"], hello["nodes"]) == ("n1", {"n1": "10.0.0.1", "n2": "10.0.0.2"})
    assert (hello["settings"]["port"], hello["settings"]["watchdog_ms"]) == (7000, 2000)
    assert guarded.pid(locks.GUARDIAN_LOCK) == guarded.guardian_pid
    assert exited(guarded.daemon_pid)() is False


def test_own_address_replaces_only_this_nodes(guarded: Guarded) -> None:
    guarded.start("--address", "192.168.7.1")
    assert eventually("hello", guarded.heard)[0]["hello"]["nodes"] == {"n1": "192.168.7.1", "n2": "10.0.0.2"}


def test_daemon_is_notified_of_a_changed_node_list(guarded: Guarded) -> None:
    guarded.constants["controllers.corosync.READ_AGAIN_S"] = 0.2
    guarded.up()
    nodes = guarded.tools.directory / "nodelist"
    more = "nodelist.node.2.name (str) = n3\nnodelist.node.2.ring0_addr (str) = 10.0.0.3\n"
    nodes.write_text(nodes.read_text() + more)
    eventually("new list", lambda: any("n3" in packet.get("nodes", {}) for packet in guarded.heard()))


def test_stop_terminates_all_processes_and_clears_the_score(guarded: Guarded) -> None:
    guarded.up()
    guarded.send_from_daemon({"order": 2, "attributes": {"food-state": "in sync"}})
    eventually("attribute", lambda: guarded.tools.calls("attrd_updater", "food-state", "-U"))
    assert guarded.stop() == 0
    assert guarded.tools.score is None
    assert guarded.tools.calls("attrd_updater", "food-state", "-D")
    assert guarded.pid(locks.GUARDIAN_LOCK) is None and guarded.pid(locks.DAEMON_LOCK) is None
    assert not guarded.tools.calls("--fail")


def test_daemon_requests_during_a_stop_leave_nothing_behind(guarded: Guarded) -> None:
    guarded.up()
    orders = [{"order": 2, "score": 1000}, {"order": 3, "attributes": {"food-state": "in sync"}}]
    (guarded.run_dir / "last").write_text("".join(f"{json.dumps(order)}\n" for order in orders))
    assert guarded.stop() == 0
    assert guarded.tools.score is None and not guarded.tools.calls("-v 1000")
    assert not list(guarded.tools.directory.glob("attribute.*"))


def test_a_daemon_that_is_being_stopped_is_not_adopted(guarded: Guarded) -> None:
    guarded.start("--external", "true")
    eventually("hello", guarded.heard)
    ticket = guarded.run_dir / "adopting"
    ticket.write_text("food\nn1\n")
    (guarded.run_dir / "last").write_text('{"order": 1, "adopt": {}}\n')
    assert guarded.stop() == 0
    assert ticket.exists() and not (guarded.run_dir / "adopted").exists()


def test_a_killed_primary_loses_its_score_before_it_is_reported(guarded: Guarded) -> None:
    guarded.constants["controllers.failure_report.ROLE_MOVE_LIMIT_S"] = HOUR_S
    guarded.up("primary", 1000)
    os.kill(guarded.daemon_pid, signal.SIGKILL)
    eventually("score gone", lambda: guarded.tools.score is None)
    assert eventually("the reason", lambda: guarded.reason) == "killed by signal 9 (SIGKILL)"
    assert guarded.pid(locks.DAEMON_LOCK) is None, "the guardian keeps no copy of the daemon's lock"
    assert guarded.pid(locks.GUARDIAN_LOCK) == guarded.guardian_pid
    assert guarded.stop() == 0 and not guarded.tools.calls("--fail")


@pytest.mark.parametrize("demoted", [False, True])
def test_a_killed_primary_is_reported_after_another_has_had_time_to_be_promoted(
    guarded: Guarded, demoted: bool
) -> None:
    guarded.up("primary", 1000)
    killed = time.monotonic()
    os.kill(guarded.daemon_pid, signal.SIGKILL)
    if demoted:
        eventually("score gone", lambda: guarded.tools.score is None)
        (guarded.run_dir / "demoted").touch()
    eventually("failure", lambda: guarded.tools.calls("crm_resource --fail --resource food --node n1"))
    assert time.monotonic() - killed > 2.5


def test_a_killed_backup_is_reported_at_once(guarded: Guarded) -> None:
    limits = "ROLE_MOVE_LIMIT_S", "CANDIDATE_DELAY_S"
    guarded.constants = {f"controllers.failure_report.{name}": HOUR_S for name in limits}
    guarded.up()
    os.kill(guarded.daemon_pid, signal.SIGKILL)
    eventually("failure", lambda: guarded.tools.calls("crm_resource --fail"))
    assert guarded.tools.score is None


def test_failure_count_survives_restarts(guarded: Guarded) -> None:
    guarded.up()
    assert guarded.heard()[0]["hello"]["failures"] == 0
    os.kill(guarded.daemon_pid, signal.SIGKILL)
    eventually("failure", lambda: guarded.tools.calls("crm_resource --fail"))
    assert guarded.stop() == 0
    guarded.close()
    (guarded.run_dir / "say").unlink()
    (guarded.run_dir / "heard").unlink()
    guarded.up()
    assert guarded.heard()[0]["hello"]["failures"] == 1
    guarded.send_from_daemon({"order": 2, "fail": "the role did not move"})
    eventually("the daemon is told", lambda: {"failures": 2} in guarded.heard())
    assert guarded.stop() == 0


def test_exit_attributes_are_written_even_if_no_attribute_was_set_before(guarded: Guarded) -> None:
    """The daemon dies right after it starts, while its peer in a two-node cluster waits for the proof."""
    guarded.up()
    guarded.send_from_daemon({"order": 2, "attributes": {}, "will": {"food-store": "a, start 1, ended"}})
    eventually("order answered", lambda: {"done": 2, "error": None} in guarded.heard())
    assert not guarded.tools.calls("attrd_updater", "food-store")
    os.kill(guarded.daemon_pid, signal.SIGKILL)
    eventually("the will", lambda: guarded.tools.calls("attrd_updater", "food-store", "a, start 1, ended"))
    assert guarded.stop() == 0
    assert guarded.tools.calls("attrd_updater", "food-store", "-D")


def test_a_suspended_daemon_is_killed_and_the_reason_says_why(guarded: Guarded) -> None:
    # The extended timeout applies to a daemon that no other can replace.
    guarded.constants["controllers.stall.EXTENDED_TIMEOUT_S"] = HOUR_S
    guarded.up("backup", 100, "--watchdog-ms", "500")
    os.kill(guarded.daemon_pid, signal.SIGSTOP)
    eventually("failure", lambda: guarded.tools.calls("crm_resource --fail"))
    assert "loop stalled" in guarded.reason


def test_suspended_daemon_is_spared_while_its_peer_is_paused_too(guarded: Guarded) -> None:
    guarded.constants["controllers.stall.EXTENDED_TIMEOUT_S"] = HOUR_S
    guarded.up("primary", 1000, "--watchdog-ms", "500")
    (guarded.tools.directory / "score.n2").write_text("99\n")
    pid = guarded.daemon_pid
    os.kill(pid, signal.SIGSTOP)
    eventually("a second of questions", lambda: len(guarded.tools.calls("-N n2 -l reboot -G")) > 5)
    assert guarded.tools.score == "999"
    os.kill(pid, signal.SIGCONT)
    eventually("the score without its mark", lambda: guarded.tools.score == "1000")
    assert guarded.daemon_pid == pid and not guarded.tools.calls("--fail")


def test_default_score_is_written_and_survives_a_stop(guarded: Guarded) -> None:
    guarded.up("primary", 1000)
    floors = [guarded.tools.directory / name for name in ("floor", "floor.n2")]
    eventually("the floors", lambda: all(path.exists() and path.read_text() == "-INFINITY\n" for path in floors))
    assert guarded.tools.score == "1000"
    assert guarded.stop() == 0
    assert all(path.exists() for path in floors)


def test_attributes_are_set_only_once_their_names_can_be_persisted(guarded: Guarded) -> None:
    guarded.up()
    obstacle = guarded.run_dir / "attributes.new"
    obstacle.mkdir()
    guarded.send_from_daemon({"order": 2, "attributes": {"food-state": "in sync"}})
    (told,) = eventually("why not", lambda: [p["unreported"] for p in guarded.heard() if "unreported" in p])
    assert told.startswith(f"recording the node attribute names fails: {guarded.run_dir}/attributes: ")
    assert not guarded.tools.calls("attrd_updater")
    obstacle.rmdir()
    eventually("the attribute", lambda: guarded.tools.calls("attrd_updater", "food-state", "-U"))
    eventually("the daemon is told", lambda: {"unreported": ""} in guarded.heard())
    assert (guarded.run_dir / "attributes").read_text() == "food-state"


def test_hung_cli_command_blocks_nothing(guarded: Guarded) -> None:
    guarded.constants["adaptive_timeout.BASE_TIMEOUT_S"] = HOUR_S
    guarded.up("primary", 1000, "--watchdog-ms", "500")
    (guarded.tools.directory / "hang.attrd_updater").touch()
    guarded.send_from_daemon({"order": 2, "attributes": {"food-state": "primary"}})
    eventually("hanging", lambda: guarded.tools.calls("attrd_updater"))
    os.kill(guarded.daemon_pid, signal.SIGSTOP)
    eventually("score gone", lambda: guarded.tools.score is None)


def test_hung_cli_command_is_killed_and_retried(guarded: Guarded) -> None:
    hang = guarded.tools.directory / "hang.crm_master"
    guarded.up()
    hang.touch()
    guarded.send_from_daemon({"order": 2, "score": 10, "why": "test"})
    eventually("hanging", lambda: guarded.tools.calls("crm_master", "10"))
    hang.unlink()
    eventually("second try", lambda: guarded.tools.score == "10")


def test_replacement_for_crm_master_is_used_if_it_is_missing(guarded: Guarded) -> None:
    (guarded.tools.bin / "crm_master").write_text("#!/bin/sh\nexit 127\n")
    guarded.up()
    assert guarded.tools.calls("crm_attribute --promotion=food -N n1 -l reboot -v 100")


def test_a_lost_score_is_restored(guarded: Guarded) -> None:
    guarded.up("primary", 1000)
    (guarded.tools.directory / "score").unlink()
    eventually("restored", lambda: guarded.tools.score == "1000")
    assert guarded.tools.calls("crm_master", "-D")


def test_no_orphan_when_the_guardian_is_killed(guarded: Guarded) -> None:
    guarded.up()
    pid = guarded.daemon_pid
    os.kill(guarded.guardian_pid, signal.SIGKILL)
    eventually("the daemon follows", exited(pid))


def test_killed_guardians_leftovers_are_cleaned_up(guarded: Guarded) -> None:
    guarded.up()
    guarded.send_from_daemon({"order": 2, "attributes": {"food-state": "in sync"}})
    eventually("attribute", lambda: guarded.tools.calls("attrd_updater", "food-state", "-U"))
    guarded.close()
    assert guarded.tools.score == "100"
    assert guarded.start("--clear", "--node", "n1", "--port", "nonsense").wait(HANG_TIMEOUT_S) == 0
    assert guarded.tools.score is None
    assert guarded.tools.calls("attrd_updater", "food-state", "-D")
    assert not (guarded.run_dir / "attributes").exists()


def test_missing_attribute_counts_as_cleaned_up(guarded: Guarded) -> None:
    for tool in ("crm_master", "attrd_updater"):
        (guarded.tools.bin / tool).write_text("#!/bin/sh\nexit 105\n")
    guarded.run_dir.mkdir()
    (guarded.run_dir / "attributes").write_text("food-state")
    assert guarded.start("--clear", "--node", "n1").wait(HANG_TIMEOUT_S) == 0
    assert not (guarded.run_dir / "attributes").exists()


def test_orphaned_cli_process_does_not_undo_the_cleanup(guarded: Guarded) -> None:
    guarded.constants["cleanup.ORPHANS_LIMIT_S"] = HOUR_S
    slow = guarded.tools.directory / "slow.crm_master"
    guarded.up()
    slow.touch()
    guarded.send_from_daemon({"order": 2, "score": 20, "why": "test"})
    eventually("the tool at work", lambda: guarded.tools.calls("crm_master", "-v 20"))
    guarded.close()
    slow.unlink()
    assert guarded.start("--clear", "--node", "n1").wait(HANG_TIMEOUT_S) == 0
    time.sleep(1.4)
    assert guarded.tools.score is None


@only_long
def test_failed_cleanup_is_completed_by_the_next_attempt(guarded: Guarded) -> None:
    """The file `attributes` remains until then, whether the guardian or --clear failed to delete the attributes."""
    guarded.up()
    guarded.send_from_daemon({"order": 2, "attributes": {"food-state": "in sync"}})
    eventually("attribute", lambda: guarded.tools.calls("attrd_updater", "food-state", "-U"))
    broken = guarded.tools.directory / "fail.attrd_updater"
    broken.write_text("attrd does not answer")
    assert guarded.process
    guarded.process.terminate()
    assert guarded.process.wait(HANG_TIMEOUT_S) == 0
    guarded.close()
    assert (guarded.run_dir / "attributes").read_text() == "food-state"
    assert guarded.start("--clear", "--node", "n1").wait(HANG_TIMEOUT_S) == 1
    guarded.close()
    assert (guarded.run_dir / "attributes").exists()
    broken.unlink()
    assert guarded.start("--clear", "--node", "n1").wait(HANG_TIMEOUT_S) == 0
    assert guarded.tools.calls("attrd_updater", "food-state", "-D")
    assert not (guarded.run_dir / "attributes").exists()


def test_guardian_exits_with_the_reason_if_its_daemon_fails_to_start(guarded: Guarded) -> None:
    assert guarded.start(FAKE_DAEMON="dies").wait(HANG_TIMEOUT_S) == 1
    assert "made of cheese" in guarded.reason
    assert not guarded.tools.calls("--fail")


def test_guardian_keeps_polling_for_a_missing_node_list(guarded: Guarded) -> None:
    broken = guarded.tools.directory / "fail.corosync-cmapctl"
    broken.write_text("Failed to initialize the cmap API")
    guarded.start()
    eventually("asking again", lambda: len(guarded.tools.calls("corosync-cmapctl")) > 1)
    broken.unlink()
    eventually("hello", guarded.heard)


def test_the_daemon_is_told_the_reloaded_parameters(guarded: Guarded) -> None:
    config = guarded.directory / "food.toml"
    config.write_text("isolation_ms = 2500\n")
    guarded.up("backup", 100, "--config", str(config), "--isolation-ms", "3000", "--watchdog-ms", "600000")
    more = {"watchdog_ms": "700", "isolation_ms": None, "degraded": "true", "log_level": None}
    guarded.send_from_daemon({"reload": more | {"key_file": str(guarded.secret)}})
    told = eventually("settings", lambda: [p["settings"] for p in guarded.heard() if "settings" in p])[0]
    assert (told["watchdog_ms"], told["isolation_ms"], told["degraded"]) == (700, 2500, True)
    os.kill(guarded.daemon_pid, signal.SIGSTOP)
    eventually("new limit", lambda: "stalled" in guarded.reason)


def test_configuration_file_on_a_hung_disk_blocks_nothing(guarded: Guarded) -> None:
    config = guarded.directory / "food.toml"
    config.touch()
    switch = hang_on(guarded, config)
    guarded.up("backup", 100, "--config", str(config))
    switch.write_text(f"{shim.ALL} {shim.HANG}")

    guarded.send_from_daemon({"reload": {"key_file": str(guarded.secret)}})
    eventually("settings", lambda: [p for p in guarded.heard() if "settings" in p])
    guarded.send_from_daemon({"order": 2, "score": 10, "why": "test"})
    eventually("next order", lambda: guarded.tools.score == "10")
    assert guarded.stop() == 0
    assert guarded.pid(locks.GUARDIAN_LOCK) is None and guarded.pid(locks.DAEMON_LOCK) is None

    def is_left(environment):
        with contextlib.suppress(OSError):
            return bytes(switch) in environment.read_bytes()

    left = [*filter(is_left, Path("/proc").glob("[0-9]*/environ"))]
    switch.unlink()
    assert left, "no process waited for the file"
    eventually("their end", lambda: not any(map(is_left, left)))


def hang_on(guarded: Guarded, path: Path) -> Path:
    """Prepare for all I/O on `path` to hang while the returned file says so."""
    switch = guarded.directory / "switch"
    guarded.environment |= {"LD_PRELOAD": str(shim.build(guarded.directory)), "SHIM_SWITCH": str(switch)}
    guarded.environment["SHIM_ROOT"] = str(path)
    return switch


@only_long
def test_key_file_on_a_hung_disk_delays_only_the_reload(guarded: Guarded) -> None:
    switch = hang_on(guarded, guarded.secret)
    guarded.constants["reload.SLOW_S"] = 0.1
    guarded.up()
    switch.write_text(f"{shim.ALL} {shim.HANG}")
    guarded.send_from_daemon({"reload": {"key_file": str(guarded.secret), "isolation_ms": "2500"}})
    guarded.send_from_daemon({"order": 2, "score": 10, "why": "test"})
    eventually("next order", lambda: guarded.tools.score == "10")
    eventually("a warning", lambda: complaints(guarded))
    switch.unlink()
    told = eventually("settings", lambda: [p["settings"] for p in guarded.heard() if "settings" in p])
    assert told[0]["isolation_ms"] == 2500
    eventually("no warning", lambda: not complaints(guarded))


@only_long
def test_a_reload_whose_child_dies_is_repeated(guarded: Guarded) -> None:
    died = guarded.directory / "died"
    guarded.prelude = (
        "import os; from food.guardian.reload import Reload; resolve = Reload._resolve\n"
        f"Reload._resolve = lambda *a: resolve(*a) if os.path.exists('{died}') else os._exit(os.mkdir('{died}') or 1)"
    )
    guarded.up()
    guarded.send_from_daemon({"reload": {"key_file": str(guarded.secret), "isolation_ms": "2500"}})
    told = eventually("settings", lambda: [p["settings"] for p in guarded.heard() if "settings" in p])
    assert died.exists() and told[0]["isolation_ms"] == 2500


@only_long
def test_log_that_nobody_reads_does_not_keep_a_dead_primarys_score(guarded: Guarded) -> None:
    guarded.up("primary", 1000, "--foreground")
    assert guarded.process and guarded.process.stderr
    fcntl.fcntl(guarded.process.stderr, fcntl.F_SETPIPE_SZ, 4096)
    guarded.send_from_daemon(*[{"order": "x" * 200}] * 100, {"order": 2, "score": 10, "why": "test"})
    eventually("next order", lambda: guarded.tools.score == "10")
    os.kill(guarded.daemon_pid, signal.SIGKILL)
    eventually("score gone", lambda: guarded.tools.score is None)
    assert guarded.stop() == 0 and guarded.pid(locks.GUARDIAN_LOCK) is None


# Records the calls that may wait for a disk or for another program, in the guardian itself and once its daemon is up.
AUDIT = """
import os, sys
from food.guardian.guardian import Guardian
record, pid, loop = os.open({record!r}, os.O_WRONLY | os.O_CREAT), os.getpid(), Guardian.loop
def audited_loop(guardian):
    def audit(event, arguments):
        if event in ("open", "import", "os.listdir", "os.rename", "os.remove", "os.posix_spawn", "subprocess.Popen"):
            if os.getpid() == pid and guardian.reconciler.phase != "starting":
                os.write(record, f"{{arguments[0]}}\\n".encode())
    sys.addaudithook(audit)
    loop(guardian)
Guardian.loop = audited_loop
"""


def test_the_loop_touches_no_disk_and_loads_no_program(guarded: Guarded) -> None:
    record = guarded.directory / "record"
    guarded.prelude = AUDIT.format(record=str(record))
    guarded.up("primary", 1000)
    guarded.send_from_daemon(
        {"had_store": True},
        {"reload": {"key_file": str(guarded.secret), "log_level": "debug"}},
        {"order": 2, "survey": True},
        {"order": 3, "look": "n2"},
        {"order": 4, "attributes": {"food-state": "primary"}},
    )
    for field in ("settings", "survey", "look"):
        eventually(field, lambda field=field: [packet for packet in guarded.heard() if field in packet])
    os.kill(guarded.daemon_pid, signal.SIGKILL)
    eventually("score gone", lambda: guarded.tools.score is None)
    assert guarded.stop() == 0
    paths = record.read_text().splitlines()
    assert paths and [path for path in paths if not path.startswith((f"{guarded.run_dir}/", "/proc/", "/sys/"))] == []


# Keys


def test_hello_carries_the_keys_and_nothing_else_does(guarded: Guarded) -> None:
    guarded.start()
    hello = eventually("hello", guarded.heard)[0]["hello"]
    assert hello["keys"] == derive(bytes(range(64)), "food", str(guarded.secret)).packet()
    for secret in (hello["keys"]["node"], hello["keys"]["client"]):
        assert secret not in json.dumps(hello["settings"])
        for pid in (guarded.guardian_pid, guarded.daemon_pid):
            for file in ("cmdline", "environ"):
                assert secret.encode() not in Path(f"/proc/{pid}/{file}").read_bytes()


def test_a_reload_reads_the_key_file_again(guarded: Guarded) -> None:
    guarded.up()
    other = write_secret(guarded.directory / "other", bytes(range(100, 164)))

    def told(number: int) -> dict[str, Any]:
        packets = eventually("settings", lambda: [p for p in guarded.heard() if "settings" in p][number - 1 :])
        return dict(packets[0])

    guarded.send_from_daemon({"reload": {"key_file": str(guarded.secret)}})
    assert "keys" not in told(1), "the keys are the same, so no connection has to be cut"
    guarded.send_from_daemon({"reload": {"key_file": str(other)}})
    assert told(2)["keys"] == derive(bytes(range(100, 164)), "food", str(other)).packet()
    write_secret(other, bytes(range(64)))
    guarded.send_from_daemon({"reload": {"key_file": str(other)}})
    assert told(3)["keys"]["name"] == derive(bytes(range(64)), "food", "").name
    guarded.send_from_daemon({"reload": {"key_file": f"{other}.gone"}})
    assert "keys" not in told(4), "it cannot be read: the keys in use stay"

    def complained() -> bool:
        found = [packet["complaints"] for packet in guarded.heard() if packet.get("complaints")]
        return any(each[0].endswith(f"; using key_file={other}") for each in found)

    eventually("the complaint", complained)
    guarded.send_from_daemon({"reload": {"plaintext": INSECURE}})
    assert told(5)["keys"] is None


def wrong_secret(guarded: Guarded, fault: str) -> None:
    path = guarded.secret
    match fault:
        case "gone":
            path.unlink()
        case "short":
            write_secret(path, bytes(31))
        case "long":
            write_secret(path, bytes(65537))
        case "readable":
            write_secret(path, mode=0o444)
        case "of a group":
            write_secret(path, mode=0o440)
            os.chown(path, -1, 12345)
        case "writable":
            write_secret(path, mode=0o620)
        case "another's":
            os.chown(path, 12345, -1)
        case "directory":
            path.unlink()
            path.mkdir()
        case "pipe":
            path.unlink()
            os.mkfifo(path, 0o400)


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        ("gone", "does not exist: put the same file on every node, or unset key_file"),
        ("short", "has 31 bytes: must have 32 to 65536 random bytes"),
        ("long", "has more bytes: must have 32 to 65536"),
        ("readable", "has mode 0444, open to others: run chmod 0400"),
        ("writable", "has mode 0620, open to others: run chmod 0400"),
        ("directory", "is not a regular file"),
        ("pipe", "is not a regular file"),
        *(
            [("of a group", "has mode 0440"), ("another's", "belongs to another user: run chown root")]
            * (os.geteuid() == 0)
        ),
    ],
)
@pytest.mark.parametrize("switch", [(), pytest.param(("--check",), marks=only_long)])
def test_a_key_file_that_is_not_safe_is_refused(
    guarded: Guarded, fault: str, words: str, switch: tuple[str, ...]
) -> None:
    wrong_secret(guarded, fault)
    refused = guarded.start(*switch)
    assert refused.wait(HANG_TIMEOUT_S) == 2
    assert refused.stderr
    text = refused.stderr.read()
    assert words in text and str(guarded.secret) in text
    assert not guarded.heard()


def test_plaintext_needs_an_explicit_parameter(guarded: Guarded) -> None:
    guarded.arguments.remove("--key-file")
    guarded.arguments.remove(str(guarded.secret))
    guarded.start("--plaintext", "insecure-no-keys")
    assert eventually("hello", guarded.heard)[0]["hello"]["keys"] is None


def test_malformed_packets_do_no_harm(guarded: Guarded) -> None:
    guarded.up()
    guarded.send_from_daemon(
        {"order": "x", "score": 1}, {"order": 3}, {"order": 4, "attributes": 5}, {"order": 5, "score": "a"}
    )
    with (guarded.run_dir / "say").open("a") as file:
        file.write("not json\n[]\n7\n" + "[" * 60_000 + "\n")
    guarded.send_from_daemon(
        {"order": 7, "score": 10**4_000}, {"order": 8, "attributes": {"maintenance": "true", "food-x": "1"}}
    )
    guarded.send_from_daemon({"order": 9, "attributes": {f"food-{n}": "x" for n in range(65)}})
    guarded.send_from_daemon({"order": 10, "attributes": {"food-state": "in \0 sync \ud800"}})
    guarded.send_from_daemon({"order": 6, "score": 10, "why": "test"})
    eventually("next order", lambda: guarded.tools.score == "10")
    eventually("attribute", lambda: guarded.tools.calls("attrd_updater", r"in \x00 sync \ud800"))
    assert guarded.tools.calls("attrd_updater") == guarded.tools.calls("food-state"), "not food's to set, or too many"
    assert (guarded.run_dir / "attributes").read_text() == "food-state"


def test_a_second_guardian_is_refused(guarded: Guarded, tmp_path: Path) -> None:
    guarded.up()
    second = Guarded(tmp_path)
    assert second.start().wait(HANG_TIMEOUT_S) == 1
    assert second.process is not None and second.process.stderr is not None
    assert "already running" in second.process.stderr.read()
    second.process.stderr.close()


def test_refuses_python_without_assertions(guarded: Guarded) -> None:
    argv = [sys.executable, "-O", "-m", "food.guardian", "--id", "food"]
    done = subprocess.run(argv, env=guarded.environment, capture_output=True, text=True, check=False)
    assert done.returncode == 1 and "-O" in done.stderr


def test_a_host_name_is_looked_up_again_if_that_failed(guarded: Guarded) -> None:
    nodes, tool = guarded.tools.directory / "nodelist", guarded.tools.bin / "getent"
    nodes.write_text(nodes.read_text().replace("10.0.0.2", "host2"))
    tool.write_text("no program")
    process = guarded.start()
    eventually("the list", lambda: guarded.tools.calls("corosync-cmapctl"))
    time.sleep(0.5)

    def ticks() -> int:
        return sum(map(int, Path(f"/proc/{process.pid}/stat").read_text().split()[13:15]))

    before = ticks()
    time.sleep(0.5)
    assert ticks() - before < 20, "it asks without a pause"
    tool.unlink()
    tool.write_text("#!/bin/sh\necho 10.0.0.9 STREAM host2\n")
    tool.chmod(0o755)
    assert eventually("hello", guarded.heard)[0]["hello"]["nodes"]["n2"] == "10.0.0.9"


def test_foreign_files_in_place_of_the_guardians_own_do_no_harm(guarded: Guarded) -> None:
    guarded.run_dir.mkdir(parents=True, exist_ok=True)
    for name in ("attributes", "adopting", "adopted"):
        os.mkfifo(guarded.run_dir / name)
    assert guarded.start("--clear", "--node", "n1").wait(HANG_TIMEOUT_S) == 0
    guarded.close()
    attributes = guarded.run_dir / "attributes"
    attributes.write_bytes(b"\xff\nfood-state\nsomebody-elses")
    assert guarded.start("--clear", "--node", "n1").wait(HANG_TIMEOUT_S) == 0
    assert guarded.tools.calls("attrd_updater", "food-state", "-D")
    assert not guarded.tools.calls("somebody")


# --- The gateway for clients of etcd ---


def gateway_pid(guarded: Guarded) -> int | None:
    """Return the PID of the guardian's gateway child, or None."""
    with contextlib.suppress(OSError):
        for pid in Path(f"/proc/{guarded.guardian_pid}/task/{guarded.guardian_pid}/children").read_text().split():
            if b"food.gateway" in Path(f"/proc/{pid}/cmdline").read_bytes():
                return int(pid)
    return None


def looping_gateway(guarded: Guarded) -> int | None:
    """Return the gateway's PID once it has created its event loop, or None."""
    pid = gateway_pid(guarded)
    with contextlib.suppress(OSError):
        if any("eventpoll" in os.readlink(link) for link in Path(f"/proc/{pid}/fd").iterdir()):
            return pid
    return None


def complaints(guarded: Guarded) -> str:
    """Return the guardian's latest warnings, which the daemon shows in food-state."""
    return "; ".join(next((packet["complaints"] for packet in reversed(guarded.heard()) if "complaints" in packet), []))


@pytest.mark.parametrize("number", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=only_long)])
def test_dead_or_hung_gateway_is_restarted(guarded: Guarded, number: int) -> None:
    assert HEARTBEAT_TIMEOUT_S < 5, "deploy/handbook/reference/etcd-api.md promises that its streams end by then"
    guarded.up("backup", 100, "--etcd-port", "23799")
    first = eventually("a gateway", lambda: looping_gateway(guarded))
    time.sleep(1.5)  # now it has told the guardian so
    os.kill(first, number)
    second = eventually("another gateway", lambda: (pid := gateway_pid(guarded)) != first and pid)
    assert second and exited(first)()
    eventually("food-state tells it", lambda: "the etcd gateway is down: killed by signal 9" in complaints(guarded))
    assert not guarded.tools.calls("--fail") and guarded.tools.score == "100"
    assert guarded.stop() == 0
    eventually("the gateway has ended, too", exited(second))


def test_without_an_etcd_port_there_is_no_gateway(guarded: Guarded) -> None:
    guarded.up()
    time.sleep(0.3)
    assert gateway_pid(guarded) is None

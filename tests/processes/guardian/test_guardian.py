"""The guardian as a process, with a real fork, pipe, locks and signals. The daemon and Pacemaker's CLI are fakes."""

from __future__ import annotations

import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from faults.disk import shim
from support.fake_cli import NODES, write_atomically, write_secret
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually, exited

from food.conditions.catalog import Code
from food.guardian import locks
from food.guardian.gateway_process import HEARTBEAT_TIMEOUT_S
from food.shared.parameters import RELOADABLE
from food.shared.security.encryption_keys import INSECURE, derive


def test_hello_carries_settings_nodes_and_keys_and_nothing_else_has_the_keys(node):
    guardian = node.start("--port", "7000", "--watchdog-ms", "2000", "--address", "127.0.7.1")
    hello = node.hello()
    assert (hello["node"], hello["nodes"]) == ("n1", NODES | {"n1": "127.0.7.1"})
    assert (hello["settings"]["port"], hello["settings"]["watchdog_ms"]) == (7000, 2000)
    assert node.pid(locks.GUARDIAN_LOCK) == guardian.pid
    assert hello["keys"] == derive(bytes(range(64)), "food", str(node.secret)).packet()
    for secret in (hello["keys"]["node"], hello["keys"]["client"]):
        assert secret not in json.dumps(hello["settings"])
        for pid in (guardian.pid, node.pid(locks.DAEMON_LOCK)):
            for file in ("cmdline", "environ"):
                assert secret.encode() not in Path(f"/proc/{pid}/{file}").read_bytes()


def test_a_second_guardian_is_refused_and_a_killed_one_leaves_no_orphan(node):
    node.up()
    daemon, (first,) = node.pid(locks.DAEMON_LOCK), node.guardians
    second = node.start()
    assert second.wait(HANG_TIMEOUT_S) == 1 and "already running" in second.stderr.read()
    first.kill()
    eventually("the daemon follows", exited(daemon))


def test_daemon_is_notified_of_a_changed_node_list(node):
    node.set_constants({"controllers.corosync.READ_AGAIN_S": 0.2})
    node.up()
    assert node.hello()["nodes"] == NODES
    more = NODES | {"n3": "127.0.2.3"}
    node.cli.list_nodes(more)
    eventually("the new list", lambda: more in node.heard("nodes"))


def test_stop_terminates_all_processes_and_clears_all_but_the_default_scores(node):
    node.up("primary", 1000)
    node.set_attribute("food-state", "in sync")
    eventually("the default scores", lambda: node.cli.read("floor") == node.cli.read("floor.n2") == "-INFINITY")
    assert node.cli.score == "1000"
    assert not node.running("food.gateway"), "there is no etcd port"
    assert node.stop() == 0
    assert node.cli.score is None and node.cli.read("floor") and node.cli.read("floor.n2")
    assert node.cli.calls("attrd_updater", "food-state", "-D")
    assert node.is_stopped()
    assert not node.cli.calls("--fail")


@only_long
def test_daemon_requests_during_a_stop_leave_nothing_behind(node):
    node.up()
    orders = [{"order": 2, "score": 1000}, {"order": 3, "attributes": {"food-state": "in sync"}}]
    (node.run_dir / "last").write_text("".join(f"{json.dumps(order)}\n" for order in orders))
    assert node.stop() == 0
    assert node.cli.score is None and not node.cli.calls("-v 1000")
    assert not list(node.cli.directory.glob("attribute.*"))


def test_a_daemon_that_is_being_stopped_is_not_adopted(node):
    node.start("--external", "true")
    node.hello()
    ticket = node.run_dir / "adopting"
    ticket.write_text("food\nn1\n")
    (node.run_dir / "last").write_text('{"order": 1, "adopt": {}}\n')
    assert node.stop() == 0
    assert ticket.exists() and not (node.run_dir / "adopted").exists()


def test_a_killed_primary_loses_its_score_before_it_is_reported(node):
    node.set_constants({"controllers.failure_report.ROLE_MOVE_LIMIT_S": HOUR_S})
    node.up("primary", 1000)
    node.kill(locks.DAEMON_LOCK)
    eventually("score gone", lambda: node.cli.score is None)
    assert "SIGKILL" in eventually("the reason", lambda: node.recorded_reason)
    assert node.pid(locks.DAEMON_LOCK) is None, "the guardian keeps no copy of the daemon's lock"
    assert node.pid(locks.GUARDIAN_LOCK) == node.guardians[-1].pid
    assert node.stop() == 0 and not node.cli.calls("--fail")


@only_long
@pytest.mark.parametrize("demoted", [False, True])
def test_a_killed_primary_is_reported_after_another_has_had_time_to_be_promoted(node, demoted):
    node.up("primary", 1000)
    killed = time.monotonic()
    node.kill(locks.DAEMON_LOCK)
    if demoted:
        eventually("score gone", lambda: node.cli.score is None)
        (node.run_dir / "demoted").touch()
    eventually("failure", lambda: node.cli.calls("crm_resource --fail --resource food --node n1"))
    assert time.monotonic() - killed > 2.5


def test_a_killed_backup_is_reported_at_once(node):
    limits = "ROLE_MOVE_LIMIT_S", "CANDIDATE_DELAY_S"
    node.set_constants({f"controllers.failure_report.{name}": HOUR_S for name in limits})
    node.up()
    node.kill(locks.DAEMON_LOCK)
    eventually("failure", lambda: node.cli.calls("crm_resource --fail"))
    assert node.cli.score is None


@only_long
def test_failure_count_survives_restarts(node):
    node.up()
    assert node.hello()["failures"] == 0
    node.kill(locks.DAEMON_LOCK)
    eventually("failure", lambda: node.cli.calls("crm_resource --fail"))
    assert node.stop() == 0
    node.close()
    (node.run_dir / "say").unlink()
    (node.run_dir / "heard").unlink()
    node.up()
    assert node.hello()["failures"] == 1
    node.send_from_daemon({"order": 2, "fail": "the role did not move"})
    eventually("the daemon is told", lambda: 2 in node.heard("failures"))
    assert node.stop() == 0


def test_exit_attributes_are_written_even_if_no_attribute_was_set_before(node):
    """The daemon dies right after it starts, while its peer in a two-node cluster waits for the proof."""
    node.up()
    node.send_from_daemon({"order": 2, "attributes": {}, "will": {"food-store": "a, start 1, ended"}})
    eventually("order answered", lambda: 2 in node.heard("done"))
    assert not node.cli.calls("attrd_updater", "food-store")
    node.kill(locks.DAEMON_LOCK)
    eventually("the will", lambda: node.cli.calls("attrd_updater", "food-store", "a, start 1, ended"))
    assert node.stop() == 0
    assert node.cli.calls("attrd_updater", "food-store", "-D")


def test_a_suspended_daemon_is_killed_and_the_reason_says_why(node):
    # The extended timeout applies to a daemon that no other can replace.
    node.set_constants({"controllers.stall.EXTENDED_TIMEOUT_S": HOUR_S})
    node.up("backup", 100, "--watchdog-ms", "500")
    node.kill(locks.DAEMON_LOCK, signal.SIGSTOP)
    eventually("failure", lambda: node.cli.calls("crm_resource --fail"))
    assert "stalled" in node.recorded_reason


@only_long
def test_suspended_daemon_is_spared_while_its_peer_is_paused_too(node):
    node.set_constants({"controllers.stall.EXTENDED_TIMEOUT_S": HOUR_S})
    node.up("primary", 1000, "--watchdog-ms", "500")
    write_atomically(node.cli.directory / "score.n2", "99\n")
    pid = node.pid(locks.DAEMON_LOCK)
    os.kill(pid, signal.SIGSTOP)
    eventually("a second of questions", lambda: len(node.cli.calls("-N n2 -l reboot -G")) > 5)
    assert node.cli.score == "999"
    os.kill(pid, signal.SIGCONT)
    eventually("the score without its mark", lambda: node.cli.score == "1000")
    assert node.pid(locks.DAEMON_LOCK) == pid and not node.cli.calls("--fail")


def test_attributes_are_set_only_once_their_names_can_be_persisted(node):
    node.up()
    obstacle = node.run_dir / "attributes.new"
    obstacle.mkdir()
    node.send_from_daemon({"order": 2, "attributes": {"food-state": "in sync", "food-store": "a"}})
    (told,) = eventually("why not", lambda: node.heard("unreported"))
    assert f"{node.run_dir}/attributes" in told
    assert not node.cli.calls("attrd_updater")
    obstacle.rmdir()
    eventually("the attribute", lambda: node.cli.calls("attrd_updater", "food-state", "-U"))
    eventually("the daemon is told", lambda: "" in node.heard("unreported"))
    assert (node.run_dir / "attributes").read_text() == "food-state\nfood-store"


@only_long
def test_a_refused_state_is_reported_without_its_value_and_blocks_nothing(node):
    node.up()
    (node.cli.directory / "refuse.food-state").touch()
    node.send_from_daemon({"order": 2, "attributes": {"food-state": "\U0001f600 in sync" * 200}})
    text = eventually("the warning", lambda: node.complaints().get(Code.PACEMAKER_TOOL_FAILS))
    assert text.endswith("Could not update food-state: Transport endpoint is not connected (-107)")
    assert not node.heard("unreported")
    (node.cli.directory / "refuse.food-state").unlink()
    eventually("the warning ends", lambda: Code.PACEMAKER_TOOL_FAILS not in node.complaints())


def test_hung_cli_command_blocks_nothing(node):
    node.set_constants({"adaptive_timeout.BASE_TIMEOUT_S": HOUR_S})
    node.up("primary", 1000, "--watchdog-ms", "500")
    (node.cli.directory / "hang.attrd_updater").touch()
    node.send_from_daemon({"order": 2, "attributes": {"food-state": "primary"}})
    eventually("hanging", lambda: node.cli.calls("attrd_updater"))
    node.kill(locks.DAEMON_LOCK, signal.SIGSTOP)
    eventually("score gone", lambda: node.cli.score is None)


def test_hung_cli_command_is_killed_and_retried(node):
    node.set_constants({"adaptive_timeout.BASE_TIMEOUT_S": 0.5})
    hang = node.cli.directory / "hang.crm_master"
    node.up()
    hang.touch()
    node.send_from_daemon({"order": 2, "score": 10, "why": "test"})
    eventually("hanging", lambda: node.cli.calls("crm_master", "10"))
    hang.unlink()
    eventually("second try", lambda: node.cli.score == "10")


def test_replacement_for_crm_master_is_used_if_it_is_missing(node):
    (node.cli.bin / "crm_master").write_text("#!/bin/sh\nexit 127\n")
    node.up()
    assert node.cli.calls("crm_attribute --promotion=food -N n1 -l reboot -v 100")


def test_a_lost_score_is_restored(node):
    node.up("primary", 1000)
    (node.cli.directory / "score").unlink()
    eventually("restored", lambda: node.cli.score == "1000")
    eventually("a refresh", lambda: node.cli.calls("attrd_updater --refresh"))
    assert not node.cli.calls("crm_master", "-D")


def test_killed_guardians_leftovers_are_cleaned_up(node):
    node.up()
    node.set_attribute("food-state", "in sync")
    node.close()
    assert node.cli.score == "100"
    assert node.clear("--port", "nonsense") == 0
    assert node.cli.score is None
    assert node.cli.calls("attrd_updater", "food-state", "-D")
    assert not (node.run_dir / "attributes").exists()


def test_missing_attribute_counts_as_cleaned_up(node):
    for tool in ("crm_master", "attrd_updater"):
        (node.cli.bin / tool).write_text("#!/bin/sh\nexit 105\n")
    node.run_dir.mkdir(parents=True)
    (node.run_dir / "attributes").write_text("food-state")
    assert node.clear() == 0
    assert not (node.run_dir / "attributes").exists()


@only_long
def test_orphaned_cli_process_does_not_undo_the_cleanup(node):
    node.set_constants({"cleanup.ORPHANS_LIMIT_S": HOUR_S})
    slow = node.cli.directory / "slow.crm_master"
    node.up()
    slow.touch()
    node.send_from_daemon({"order": 2, "score": 20, "why": "test"})
    eventually("the tool at work", lambda: node.cli.calls("crm_master", "-v 20"))
    node.kill(locks.GUARDIAN_LOCK)
    slow.unlink()
    assert node.clear() == 0
    eventually("the tool's end", lambda: not node.processes())
    assert node.cli.score is None


@only_long
def test_failed_cleanup_is_completed_by_the_next_attempt(node):
    """The file `attributes` remains until then, whether the guardian or --clear failed to delete the attributes."""
    node.up()
    node.set_attribute("food-state", "in sync")
    broken = node.cli.directory / "fail.attrd_updater"
    broken.write_text("attrd does not answer")
    assert node.stop() == 0
    assert (node.run_dir / "attributes").read_text() == "food-state"
    assert node.clear() == 1
    assert (node.run_dir / "attributes").exists()
    broken.unlink()
    assert node.clear() == 0
    assert node.cli.calls("attrd_updater", "food-state", "-D")
    assert not (node.run_dir / "attributes").exists()


def test_guardian_keeps_polling_for_a_missing_node_list(node):
    broken = node.cli.directory / "fail.corosync-cmapctl"
    broken.write_text("Failed to initialize the cmap API")
    node.start()
    eventually("asking again", lambda: len(node.cli.calls("corosync-cmapctl")) > 1)
    assert not node.heard("hello"), "the daemon was started without a node list"
    broken.unlink()
    assert node.hello()


# --- Reloads, and disks that hang ---


def test_the_daemon_is_told_the_reloaded_parameters(node):
    config = node.directory / "food.toml"
    config.write_text("isolation_ms = 2500\n")
    node.up("backup", 100, "--config", str(config), "--isolation-ms", "3000", "--watchdog-ms", "600000")
    more = {"watchdog_ms": "700", "isolation_ms": None, "degraded": "true", "log_level": None}
    node.send_from_daemon({"reload": more | {"key_file": str(node.secret)}})
    told = eventually("settings", lambda: node.heard("settings"))[0]
    assert (told["watchdog_ms"], told["isolation_ms"], told["degraded"]) == (700, 2500, True)
    node.kill(locks.DAEMON_LOCK, signal.SIGSTOP)
    eventually("new limit", lambda: "stalled" in node.recorded_reason)


@only_long
def test_configuration_file_on_a_hung_disk_blocks_nothing(node):
    config = node.directory / "food.toml"
    config.touch()
    switch = node.prepare_hang(config)
    node.up("backup", 100, "--config", str(config))
    shim.fail(switch, shim.ALL, shim.HANG)

    node.send_from_daemon({"reload": dict.fromkeys(RELOADABLE) | {"key_file": str(node.secret)}})
    eventually("settings", lambda: node.heard("settings"))
    node.take_score(10)
    assert node.stop() == 0
    assert node.is_stopped()
    assert node.processes(), "no process waited for the file"
    switch.unlink()
    eventually("their end", lambda: not node.processes())


@only_long
def test_key_file_on_a_hung_disk_delays_only_the_reload(node):
    switch = node.prepare_hang(node.secret)
    node.set_constants({"reload.SLOW_S": 0.1})
    node.up()
    shim.fail(switch, shim.ALL, shim.HANG)
    node.send_from_daemon({"reload": {"key_file": str(node.secret), "isolation_ms": "2500"}})
    node.take_score(10)
    eventually("a warning", lambda: node.complaints())
    switch.unlink()
    told = eventually("settings", lambda: node.heard("settings"))
    assert told[0]["isolation_ms"] == 2500
    eventually("no warning", lambda: not node.complaints())


@only_long
def test_a_reload_whose_child_dies_is_repeated(node):
    died = node.directory / "died"
    prelude = (
        "import os; from food.guardian.reload import Reload; resolve = Reload._resolve\n"
        f"Reload._resolve = lambda *a: resolve(*a) if os.path.exists('{died}') else os._exit(os.mkdir('{died}') or 1)"
    )
    node.set_constants({}, prelude)
    node.up()
    node.send_from_daemon({"reload": {"key_file": str(node.secret), "isolation_ms": "2500"}})
    told = eventually("settings", lambda: node.heard("settings"))
    assert died.exists() and told[0]["isolation_ms"] == 2500


@only_long
def test_log_that_nobody_reads_does_not_keep_a_dead_primarys_score(node):
    node.up("primary", 1000, "--foreground")
    fcntl.fcntl(node.guardians[-1].stderr, fcntl.F_SETPIPE_SZ, 4096)
    node.send_from_daemon(*[{"order": "x" * 200}] * 100, {"order": 2, "score": 10, "why": "test"})
    eventually("next order", lambda: node.cli.score == "10")
    node.kill(locks.DAEMON_LOCK)
    eventually("score gone", lambda: node.cli.score is None)
    assert node.stop() == 0 and node.pid(locks.GUARDIAN_LOCK) is None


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


def test_the_loop_touches_no_disk_and_loads_no_program(node):
    record = node.directory / "record"
    node.set_constants({}, AUDIT.format(record=str(record)))
    node.up("primary", 1000)
    node.send_from_daemon(
        {"had_store": True},
        {"reload": {"key_file": str(node.secret), "log_level": "debug"}},
        {"order": 2, "survey": True},
        {"order": 3, "look": "n2"},
        {"order": 4, "attributes": {"food-state": "primary"}},
    )
    for field in ("settings", "survey", "look"):
        eventually(field, lambda field=field: node.heard(field))
    node.kill(locks.DAEMON_LOCK)
    eventually("score gone", lambda: node.cli.score is None)
    assert node.stop() == 0
    paths = record.read_text().splitlines()
    assert paths and [path for path in paths if not path.startswith((f"{node.run_dir}/", "/proc/", "/sys/"))] == []


# --- Keys ---


def test_a_new_secret_is_shown_and_saved_before_it_is_used(node):
    node.set_constants({"startup.start_check.EVERY_S": 0.1})
    copy = Path(f"{node.options['data_dir']}.secret-in-use")
    node.up()
    eventually("the copy", copy.exists)
    old = node.hello()["keys"]
    other = write_secret(node.directory / "other", bytes(range(100, 164)))

    def keys_sent_after(**settings):
        reloads, keys = len(node.heard("settings")), len(node.heard("keys"))
        node.send_from_daemon({"reload": dict.fromkeys(RELOADABLE) | settings})
        eventually("settings", lambda: len(node.heard("settings")) > reloads)
        return node.heard("keys")[keys:]

    assert not keys_sent_after(key_file=str(node.secret)), "the keys are the same, so no connection has to be cut"
    assert not keys_sent_after(key_file=str(other))
    eventually("the warning", lambda: "waits for n2" in node.complaints().get(Code.SECRET_PENDING, ""))
    write_secret(other, bytes(range(1, 65)))
    new = derive(bytes(range(1, 65)), "food", str(other)).packet()
    eventually("its name", lambda: node.cli.attribute("#food-next-keys").startswith(f"{old['name']} {new['name']} 1 "))
    node.cli.force_secret(new["name"])
    eventually("the switch", lambda: node.heard("keys") == [new])
    assert copy.read_bytes().endswith(bytes(range(1, 65)))
    assert not keys_sent_after(key_file=f"{other}.gone"), "it cannot be read: the keys in use stay"
    eventually("the warning", lambda: node.complaints().get(Code.SETTING_REPLACED, "").endswith(f"from {other}"))
    assert keys_sent_after(key_file="", plaintext=INSECURE) == [None]
    eventually("no copy", lambda: not copy.exists())


# How each key file is made in place of the good one, and what its refusal names.
UNSAFE_KEY_FILES = {
    "gone": (lambda path: None, "does not exist"),
    "short": (lambda path: write_secret(path, bytes(31)), "31 bytes"),
    "long": (lambda path: write_secret(path, bytes(65537)), "65536"),
    "readable": (lambda path: write_secret(path, mode=0o444), "chmod 0400"),
    "writable": (lambda path: write_secret(path, mode=0o620), "0620"),
    "directory": (Path.mkdir, "regular file"),
    "pipe": (lambda path: os.mkfifo(path, 0o400), "regular file"),
}
if os.geteuid() == 0:
    UNSAFE_KEY_FILES["of a group"] = lambda path: os.chown(write_secret(path, mode=0o440), -1, 12345), "0440"
    UNSAFE_KEY_FILES["another's"] = lambda path: os.chown(write_secret(path), 12345, -1), "chown root"


@pytest.mark.parametrize("fault", UNSAFE_KEY_FILES)
@pytest.mark.parametrize("switch", [(), pytest.param(("--check",), marks=only_long)])
def test_a_key_file_that_is_not_safe_is_refused(node, fault, switch):
    make, words = UNSAFE_KEY_FILES[fault]
    node.secret.unlink()
    make(node.secret)
    refused = node.start(*switch)
    assert refused.wait(HANG_TIMEOUT_S) == 2
    text = refused.stderr.read()
    assert words in text and str(node.secret) in text
    assert not node.heard("hello")


def test_plaintext_needs_an_explicit_parameter(node):
    del node.options["key_file"]
    node.start("--plaintext", "insecure-no-keys")
    assert node.hello()["keys"] is None


# --- Invalid input ---


def test_malformed_packets_do_no_harm(node):
    node.up()
    node.send_from_daemon(
        {"order": "x", "score": 1}, {"order": 3}, {"order": 4, "attributes": 5}, {"order": 5, "score": "a"}
    )
    with (node.run_dir / "say").open("a") as file:
        file.write("not json\n[]\n7\n" + "[" * 60_000 + "\n")
    node.send_from_daemon(
        {"order": 7, "score": 10**4_000}, {"order": 8, "attributes": {"maintenance": "true", "food-x": "1"}}
    )
    node.send_from_daemon({"order": 9, "attributes": {f"food-{n}": "x" for n in range(65)}})
    node.send_from_daemon({"order": 10, "attributes": {"food-state": "in \0 sync \ud800"}})
    node.take_score(10)
    eventually("attribute", lambda: node.cli.calls("attrd_updater", r"in \x00 sync \ud800"))
    assert node.cli.calls("attrd_updater") == node.cli.calls("food-state"), "not food's to set, or too many"
    assert (node.run_dir / "attributes").read_text() == "food-state"


def test_refuses_python_without_assertions(node):
    argv = [sys.executable, "-O", "-m", "food.guardian", "--id", "food"]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1 and "-O" in done.stderr


@only_long
def test_a_host_name_is_looked_up_again_if_that_failed(node):
    tool = node.cli.bin / "getent"
    node.cli.list_nodes(NODES | {"n2": "host2"})
    tool.write_text("no program")
    process = node.start()
    eventually("the list", lambda: node.cli.calls("corosync-cmapctl"))

    def ticks() -> int:
        return sum(map(int, Path(f"/proc/{process.pid}/stat").read_text().split()[13:15]))

    before = ticks()
    time.sleep(0.5)
    assert ticks() - before < 20, "it asks without a pause"
    (node.cli.directory / "output.getent").write_text("127.0.2.9 STREAM host2\n")
    (node.cli.bin / "cibadmin").rename(tool)  # a fake that works
    assert node.hello()["nodes"]["n2"] == "127.0.2.9"


def test_foreign_files_in_place_of_the_guardians_own_do_no_harm(node):
    node.run_dir.mkdir(parents=True, exist_ok=True)
    for name in ("attributes", "adopting", "adopted"):
        os.mkfifo(node.run_dir / name)
    assert node.clear() == 0
    attributes = node.run_dir / "attributes"
    attributes.write_bytes(b"\xff\nfood-state\nsomebody-elses")
    assert node.clear() == 0
    assert node.cli.calls("attrd_updater", "food-state", "-D")
    assert not node.cli.calls("somebody")


# --- The gateway for clients of etcd ---


# Creates a file once the guardian has read a heartbeat of the gateway, which shortens the deadline for the next one.
NOTE_HEARTBEAT = """
from food.guardian.gateway_process import GatewayProcess
def read_errors(gateway, now, read=GatewayProcess._read_stderr):
    before = gateway._heartbeat_deadline
    read(gateway, now)
    if gateway._heartbeat_deadline < before:
        open({!r}, "w").close()
GatewayProcess._read_stderr = read_errors
"""


@pytest.mark.parametrize("number", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=only_long)])
def test_dead_or_hung_gateway_is_restarted(node, number):
    assert HEARTBEAT_TIMEOUT_S < 5, "deploy/handbook/reference/etcd-api.md promises that its streams end by then"
    heartbeat = node.directory / "heartbeat"
    node.set_constants({}, NOTE_HEARTBEAT.format(str(heartbeat)))
    node.up("backup", 100, "--etcd-port", "23799")
    eventually("a gateway", heartbeat.exists)
    (first,) = node.running("food.gateway")
    os.kill(first, number)
    (second,) = eventually("another gateway", lambda: {*node.running("food.gateway")} - {first})
    assert exited(first)()
    eventually("the warning", lambda: "SIGKILL" in node.complaints().get(Code.GATEWAY_DOWN, ""))
    assert not node.cli.calls("--fail") and node.cli.score == "100"
    assert node.stop() == 0
    eventually("the gateway has ended, too", exited(second))

"""Tests of the agent's modules in this process. tests/processes/agent runs its actions."""

from __future__ import annotations

import io
import json
import os
import signal
from pathlib import Path
from unittest import mock
from xml.etree import ElementTree
from xml.sax.saxutils import quoteattr

import msgpack
import pytest
from support.paths import SUPPORT

from agent import (
    command_line,
    daemon_client,
    diagnosis,
    late_mount,
    ocf,
    parameters,
    processes,
    run_directory,
    startup,
    workarounds,
)
from food.shared import parameters as settings


@pytest.mark.parametrize("frame", ["", "c1", "80", "a178", "81a27263a178", "82a2726300a6726561736f6ec0"])
def test_malformed_reply_is_an_error(frame: str) -> None:
    with pytest.raises(daemon_client.NotReady) as caught:
        daemon_client.parse_reply("monitor", msgpack.unpackb, bytes.fromhex(frame))
    assert caught.value.code == ocf.OCF_ERR_GENERIC


def test_replies_of_the_golden_file_are_understood() -> None:
    for name, golden in json.loads((SUPPORT / "agent_requests.json").read_text())["replies"].items():
        assert msgpack.packb(golden["reply"]).hex() == golden["hex"], name
        code, reason = daemon_client.parse_reply("monitor", msgpack.unpackb, bytes.fromhex(golden["hex"]))
        assert (code, reason) == (golden["reply"]["rc"], golden["reply"]["reason"]) and code in ocf.MONITOR_CODES, name


@pytest.mark.parametrize("suffix", ["", "'s \"]"], ids=["plain", "quotes"])
@pytest.mark.parametrize(
    ("node", "score", "last_action", "expected"),
    [
        ("n2", "100", "start", True),
        ("n2", "100", "demote", True),
        ("n2", "100", "promote", False),
        ("n2", "-INFINITY", "start", False),
        ("n1", "1000", "demote", False),
    ],
)
def test_real_cibadmin_shows_whether_a_promotion_is_pending(
    node: str, score: str, last_action: str, expected: bool, suffix: str, tmp_path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cib.xml").write_text(
        f"""<cib validate-with="pacemaker-3.0" epoch="1" num_updates="0" admin_epoch="0">
        <configuration><crm_config/><nodes/><resources/><constraints/></configuration>
        <status><node_state id="1" uname={quoteattr(node + suffix)}>
          <transient_attributes id="1"><instance_attributes id="a">
            <nvpair id="b" name="master-food" value="{score}"/>
          </instance_attributes></transient_attributes>
          <lrm id="1"><lrm_resources><lrm_resource id="food">
            <lrm_rsc_op id="food_last_0" operation="{last_action}"/>
          </lrm_resource></lrm_resources></lrm>
        </node_state></status></cib>"""
    )
    monkeypatch.setenv("CIB_file", str(tmp_path / "cib.xml"))
    monkeypatch.setenv("OCF_RESOURCE_INSTANCE", "food")
    monkeypatch.setenv("OCF_RESKEY_CRM_meta_on_node", f"n1{suffix}")
    monkeypatch.setenv("OCF_RESKEY_CRM_meta_timeout", "300000")
    monkeypatch.setenv("PATH", os.environ["PATH"])  # the agent extends it
    monkeypatch.setattr(workarounds, "CIB_QUERY_TIMEOUT_S", 120.0)
    monkeypatch.setattr(workarounds, "timer", ocf.ActionTimer())
    workarounds.timer.reset()
    assert workarounds.is_promote_pending() == expected


def test_a_stop_deletes_only_its_own_nodes_history_whatever_its_name(tmp_path: Path) -> None:
    own, other = """x" or "'"!="y""", "n2"
    history = """<lrm><lrm_resources><lrm_resource id="food">
        <lrm_rsc_op id="food_monitor_10000" interval="10000" rc-code="193"/></lrm_resource></lrm_resources></lrm>"""
    states = (f"<node_state id='{len(node)}' uname={quoteattr(node)}>{history}</node_state>" for node in (own, other))
    (cib := tmp_path / "cib.xml").write_text(
        f"""<cib validate-with="pacemaker-3.0" epoch="1" num_updates="0" admin_epoch="0">
        <configuration><crm_config/><nodes/><resources/><constraints/></configuration>
        <status>{"".join(states)}</status></cib>"""
    )
    with mock.patch.dict(os.environ, CIB_file=str(cib), OCF_RESOURCE_INSTANCE="food"):
        workarounds.delete_stale_history(own)
    left = [state.get("uname") for state in ElementTree.parse(cib).iter("node_state") if state.findall(".//lrm_rsc_op")]
    assert left == [other]


def test_reading_a_tool_that_prints_without_end_times_out() -> None:
    with open("/dev/zero", "rb") as endless:
        assert processes.read_until_eof(endless.fileno(), 0.01)


def test_root_kills_only_processes_of_the_daemons_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That user can write any number into daemon.lock."""
    monkeypatch.setattr(processes, "run_path", lambda name: str(tmp_path / name))
    assert processes.belongs_to_food("daemon.lock", os.getpid())
    if os.geteuid() == 0:
        os.chown(tmp_path, 12345, 12345)
        assert not processes.belongs_to_food("daemon.lock", os.getpid())


def test_a_reload_keeps_what_args_sets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OCF_RESKEY_log_level", "debug")
    monkeypatch.setenv("OCF_RESKEY_args", "--watchdog_ms 5000 --isolation-ms=4000")
    settings = command_line.reloadable_settings()
    assert (settings["log_level"], settings["watchdog_ms"], settings["isolation_ms"]) == ("debug", "5000", "4000")
    assert settings["degraded"] is None


def test_metadata_and_settings_agree() -> None:
    for name, _, default, _, reloadable, *_ in parameters.PARAMETERS:
        if name == "args":
            continue
        parameter = settings.BY_NAME[name]
        assert reloadable == parameter.reloadable, name
        assert default == ("" if parameter.default is None else str(parameter.default).lower()), name
    assert set(parameters.RELOADABLE) == set(settings.RELOADABLE)


@pytest.fixture
def run_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the empty run directory of the resource `food`, in an action that the cluster runs on n1."""
    monkeypatch.setattr(run_directory, "RUN_DIRECTORY", str(tmp_path))
    monkeypatch.setenv("OCF_RESOURCE_INSTANCE", "food")
    monkeypatch.setenv("OCF_RESKEY_CRM_meta_on_node", "n1")
    (tmp_path / "food").mkdir()
    return tmp_path / "food"


@pytest.mark.usefixtures("run_dir")
def test_a_running_instance_warns_of_a_second_primary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OCF_RESKEY_CRM_meta_promoted_max", "2")
    assert daemon_client.configuration_warning() == ocf.MULTIPLE_PRIMARIES


@pytest.mark.usefixtures("run_dir")
def test_an_external_instance_that_left_no_reason_refers_to_its_unit(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "food@food.service" not in diagnosis.inferred_reason()
    monkeypatch.setenv("OCF_RESKEY_external", "true")
    assert "food@food.service" in diagnosis.inferred_reason()


def test_the_guardian_of_a_dead_adopted_daemon_is_terminated_once(run_dir, monkeypatch) -> None:
    (run_dir / "adopted").touch()
    monkeypatch.setattr(startup, "lock_fields", lambda _: ["7", "external"])
    monkeypatch.setattr(startup, "signal_holder", send := mock.Mock())
    guardian = startup.ExternalGuardian()
    assert guardian.check(False) and guardian.check(False)
    send.assert_called_once_with(run_directory.GUARDIAN_LOCK, 7, signal.SIGTERM)


def test_an_adoption_that_is_refused_or_cannot_be_requested_may_be_retried(run_dir, monkeypatch) -> None:
    monkeypatch.setattr(startup, "request", mock.Mock(return_value=(ocf.OCF_ERR_GENERIC, "its reason")))
    with pytest.raises(daemon_client.NotReady, match="its reason"):
        startup.request_adoption(1.0)
    (run_dir / "adopting").unlink()
    run_dir.rmdir()
    with pytest.raises(daemon_client.NotReady, match="adopting"):
        startup.request_adoption(1.0)


def test_a_start_that_times_out_reports_the_daemons_last_reply(run_dir, monkeypatch) -> None:
    (run_dir / "control.sock").touch()
    monkeypatch.setattr(startup, "is_daemon_running", lambda: True)
    monkeypatch.setattr(startup.timer, "remaining_s", lambda: 1.0)
    errors = [daemon_client.NotReady(1, "its reply"), daemon_client.RequestTimeout(1, "a timeout")]
    assert (
        startup.wait_until_ready(mock.Mock(side_effect=[True, True, False]), mock.Mock(side_effect=errors))
        == "its reply"
    )


@pytest.mark.parametrize(
    ("problem", "is_running", "cause"),
    [("its reply", True, "its reply"), ("its reply", False, "recorded"), (startup.NOT_UP, True, "recorded")],
)
def test_an_adoption_that_times_out_reports_the_current_cause(run_dir, monkeypatch, problem, is_running, cause) -> None:
    """A daemon that systemd runs outlives a stop, and so does the reason of a failure that it reported."""
    (run_dir / "reason").write_text("recorded")
    monkeypatch.setattr(startup, "wait_until_ready", lambda *_: problem)
    monkeypatch.setattr(startup, "is_guardian_running", lambda: True)
    monkeypatch.setattr(startup, "is_daemon_running", lambda: is_running)
    with pytest.raises(ocf.OcfError) as caught:
        startup.adopt_instance()
    assert (caught.value.code, str(caught.value)) == (ocf.OCF_ERR_GENERIC, startup.START_TIMED_OUT + cause)


def test_a_daemon_that_does_not_reply_is_not_taken_for_started(monkeypatch) -> None:
    monkeypatch.setattr(startup, "is_daemon_running", lambda: True)
    monkeypatch.setattr(startup, "confirm_ready", mock.Mock(side_effect=daemon_client.RequestTimeout(1, "")))
    assert not startup.is_already_ready()


@pytest.mark.usefixtures("run_dir")
def test_the_agent_does_not_wait_for_a_killed_daemon_that_cannot_exit(monkeypatch) -> None:
    monkeypatch.setattr(daemon_client, "is_daemon_running", lambda: True)
    with pytest.raises(daemon_client.DaemonKilled):
        daemon_client.wait_for_reply("monitor", lambda _: False, 0.0, lambda: True)


@pytest.mark.parametrize(("role", "code"), [("Promoted", 8), ("Master", 8), ("Unpromoted", 0), ("Slave", 0), ("", 0)])
def test_a_killed_primary_that_cannot_exit_is_reported_in_the_monitors_role(monkeypatch, role, code) -> None:
    monkeypatch.setenv("OCF_RESKEY_CRM_meta_role", role)
    assert workarounds.masked_code_of_killed_primary() == code


@pytest.mark.parametrize(
    ("path", "field"),
    [
        ("/mnt/a b", rb"/mnt/a\040b"),
        ("/mnt/a\tb\nc", rb"/mnt/a\011b\012c"),
        (r"/mnt/a\040b", rb"/mnt/a\134040b"),
        ("/mnt/a\rb\udcff", b"/mnt/a\rb\xff"),  # the kernel escapes neither
    ],
)
def test_mount_point_with_special_characters_is_recognized(monkeypatch, path: str, field: bytes) -> None:
    mountinfo = b"21 1 8:1 / / rw - ext4 /dev/sda1 rw\n22 21 8:2 / %b rw - ext4 /dev/sda2 rw\n" % field
    monkeypatch.setattr(late_mount, "open", lambda *_: io.BytesIO(mountinfo), raising=False)
    assert late_mount.is_mounted(path)
    assert not late_mount.is_mounted("/mnt/a")
    assert late_mount.is_mounted("/mnt/a b") == (path == "/mnt/a b")

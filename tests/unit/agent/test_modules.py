"""Tests of the agent's modules in this process. tests/processes/agent runs its actions."""

from __future__ import annotations

import json
import os
from pathlib import Path

import msgpack
import pytest
from support.paths import SUPPORT

from agent import command_line, daemon_client, ocf, parameters, processes, workarounds
from food.guardian import parameters as settings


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
    node: str, score: str, last_action: str, expected: bool, tmp_path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cib.xml").write_text(
        f"""<cib validate-with="pacemaker-3.0" epoch="1" num_updates="0" admin_epoch="0">
        <configuration><crm_config/><nodes/><resources/><constraints/></configuration>
        <status><node_state id="1" uname="{node}">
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
    monkeypatch.setenv("OCF_RESKEY_CRM_meta_on_node", "n1")
    monkeypatch.setenv("OCF_RESKEY_CRM_meta_timeout", "300000")
    monkeypatch.setenv("PATH", os.environ["PATH"])  # the agent extends it
    monkeypatch.setattr(workarounds, "CIB_QUERY_TIMEOUT_S", 120.0)
    monkeypatch.setattr(workarounds, "timer", ocf.ActionTimer())
    workarounds.timer.reset()
    assert workarounds.is_promote_pending() == expected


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

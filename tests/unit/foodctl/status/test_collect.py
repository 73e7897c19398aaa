"""Tests that foodctl collect includes what a bug report needs, but no secrets."""

from __future__ import annotations

from pathlib import Path

import pytest

from food.foodctl.doctor import command
from food.foodctl.status import collect

PACEMAKER_LOG = """\
n1 pacemaker-controld [50] (tengine_stonith_notify) notice: Peer n2 was terminated (reboot) by n1: OK
n1 pacemaker-controld [50] (log_executor_event) notice: Result of promote operation for kv on n1: ok
n1 pacemaker-based [45] (cib_perform_op) info: ++ <nvpair id="f-p" name="password" value="SECRET"/>
n1 pacemaker-based [45] (cib_perform_op) info: +  /cib/configuration/resources/primitive: @value=SECRET
n1 pacemaker-fenced [46] (xml_patch_version_check) info: OldPatch  <change-attr name="value" value="SECRET"/>
n1 pacemaker-fenced [46] (log_action) warning: fence_x[7] stderr: [ --password SECRET ]
"""
COROSYNC_CONF = "totem {\n\tcluster_name: lab\n\tkey: SECRET\n}\n"
CIB = """<cib><primitive id="kv" provider="food" type="food"><instance_attributes id="i">
<nvpair id="c" name="config" value="{}"/></instance_attributes></primitive></cib>"""


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create the log and configuration files of a node whose clone is named kv, and return their directory."""
    for name, text in {
        "PACEMAKER_LOG": PACEMAKER_LOG,
        "COROSYNC_CONF": COROSYNC_CONF,
        "PACEMAKER_CIB": CIB.format(tmp_path / "kv.toml"),
    }.items():
        (tmp_path / name).write_text(text)
        monkeypatch.setattr(collect, name, str(tmp_path / name))
    (tmp_path / "kv.toml").write_text('port=10002\nkey_file="/etc/kv-key"\npassword = "SECRET"\n')
    monkeypatch.setattr(collect, "COMMANDS", ())
    monkeypatch.setattr(command, "report", lambda: "no findings")
    return tmp_path


def test_files_are_taken_without_their_secrets(node: Path) -> None:
    found = dict(collect.collect())
    assert found[str(node / "PACEMAKER_LOG")].splitlines() == PACEMAKER_LOG.splitlines()[:2]
    assert found[str(node / "COROSYNC_CONF")] == "totem {\n\tcluster_name: lab\n}\n"
    assert found[str(node / "kv.toml")] == 'port=10002\nkey_file="/etc/kv-key"\n'


def test_long_log_is_truncated_to_last_complete_lines(node: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A partial first line might have lost the words that mark it as containing a secret."""
    monkeypatch.setattr(collect, "FILE_BYTES_MAX", 25)
    (node / "PACEMAKER_LOG").write_text("password of the device: SECRET\nthe last line\n")
    assert collect.last_lines(str(node / "PACEMAKER_LOG")) == "the last line\n"


def test_fence_devices_are_listed_without_their_agents_parameters(monkeypatch: pytest.MonkeyPatch) -> None:
    cib = """<cib><configuration><resources><primitive id="bmc" class="stonith" type="fence_ipmilan">
    <instance_attributes id="i"><nvpair id="a" name="pcmk_host_list" value="n1"/>
    <nvpair id="b" name="community" value="SECRET"/></instance_attributes></primitive>
    </resources></configuration></cib>"""
    monkeypatch.setattr(collect.cli, "run", lambda *_, **__: cib)
    assert collect.fence_devices() == "bmc fence_ipmilan pcmk_host_list=n1 community=..."

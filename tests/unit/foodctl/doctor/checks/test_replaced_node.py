"""The doctor names each safeguard that has ended with a node."""

from __future__ import annotations

import os
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest
from support.cib_file import use_cib_file
from support.marks import only_long
from support.paths import ROOT

from food.conditions.catalog import Code
from food.foodctl.doctor.checks import backups
from food.foodctl.doctor.checks.host import local_files
from food.foodctl.doctor.finding import MEANINGS
from food.pacemaker.checks import node_needs
from food.pacemaker.cib import Cib
from food.pacemaker.facts.drill_result import Result, Verdict
from food.pacemaker.facts.drill_times import config_digest
from food.pacemaker.facts.model import Facts, FoodResource, food_resources
from food.pacemaker.schedule_record import ScheduleRecord, overdue_conditions, read_schedule_records

MADE_S = 1_800_000_000
RECORD = f"clone=food node=n2 made={MADE_S} overdue_h=26 uploaded=1"  # later versions must keep reading this
CIB = """<cib><configuration>
<crm_config><cluster_property_set id="cib-bootstrap-options">
<nvpair id="record" name="food-backup-food-n2" value="{record}"/></cluster_property_set></crm_config>
<nodes><node id="2" uname="n2"><instance_attributes><nvpair name="food-drill" value="{drill}"/></instance_attributes>
</node></nodes>
<resources><clone id="food-clone"><primitive id="food" class="ocf" provider="food" type="food"/></clone>
<primitive id="power" class="stonith" type="fence_absent"><instance_attributes>
<nvpair name="pcmk_host_list" value="n1 n2"/><nvpair name="password_script" value="{directory}/password --quiet"/>
</instance_attributes></primitive></resources>
<alerts><alert id="mail" path="{directory}/alert"/></alerts></configuration></cib>"""
ATTRD_UPDATER = """#!/bin/sh
case $1 in
--private) echo "name=\\"$3\\" host=\\"n1\\" value=\\"$5\\"" >"$0.value" ;;
--query) cat "$0.value" ;;
esac
"""
FILES = {"alert": "no-alert-agent", "note": "backups-ended", "upload": "backups-ended", "drill": "drill-outdated"}
FILES |= {"password": "node-lacks"}


@pytest.fixture
def facts_with(monkeypatch, tmp_path):
    """Provide a function that returns the facts on n2, which has all its files."""
    for constant, name in (("BACKUP_STATUS_FILE", "note"), ("UPLOAD_PROGRAM", "upload"), ("JOURNAL_FILE", "drill")):
        monkeypatch.setattr(local_files, constant, str(tmp_path / name))
    monkeypatch.setattr(local_files, "NIGHTLY_STATUS_FILE", str(tmp_path / "nightly"))
    monkeypatch.setattr(local_files, "ALERT_USER", "root")  # no other user may enter tmp_path
    for name in FILES:
        (tmp_path / name).touch(0o755)

    def build(record=RECORD, drill=""):
        cib = Cib(ElementTree.fromstring(CIB.format(record=record, drill=drill, directory=tmp_path)))
        nodes = {"nodelist.node.0.name": "n1", "nodelist.node.1.name": "n2", "nodelist.local_node_pos": "1"}
        return Facts(cib, nodes, [FoodResource(food_resources(cib)[0], {}, ["n1", "n2"])], MADE_S + 60, "")

    return build


def names(facts):
    return [finding.name for finding in (*backups.examine(facts, facts.foods[0]), *local_files.examine(facts))]


@pytest.mark.parametrize("missing", FILES)
def test_each_missing_file_has_one_finding(facts_with, tmp_path, missing):
    facts = facts_with(drill=Result(Verdict.PASSED, 1, config_digest(facts_with(), "n2")).format())
    assert names(facts) == []
    (tmp_path / missing).unlink()
    assert names(facts) == [FILES[missing]]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize(("directory_mode", "mode"), [(0o755, 0o700), (0o755, 0o744), (0o755, 0o711), (0o700, 0o755)])
def test_an_alert_that_only_root_can_run_is_reported(facts_with, monkeypatch, directory_mode, mode):
    monkeypatch.setattr(local_files, "ALERT_USER", "nobody")
    facts = facts_with()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        program = Path(directory, "alert")
        facts.cib.root.find(".//alert").set("path", str(program))
        program.touch()
        for modes, expected in (((directory_mode, mode), ["no-alert-agent"]), ((0o755, 0o755), [])):
            program.parent.chmod(modes[0])
            program.chmod(modes[1])
            assert names(facts) == expected


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_an_alert_that_needs_a_supplementary_group_is_reported(facts_with, monkeypatch):
    monkeypatch.setattr(local_files, "ALERT_USER", "nobody")
    monkeypatch.setattr(os, "getgrouplist", lambda _, group: [group, 4711])
    facts = facts_with()
    with tempfile.NamedTemporaryFile(dir="/var/tmp") as program:
        facts.cib.root.find(".//alert").set("path", program.name)
        os.chown(program.name, 0, 4711)
        os.chmod(program.name, 0o750)
        assert names(facts) == ["no-alert-agent"]


def test_overdue_backups_are_reported_once(facts_with, tmp_path):
    facts = replace(facts_with(), now=MADE_S + 27 * 3600)
    (tmp_path / "note").unlink()
    assert names(facts) == ["backups-ended"]
    assert [one.code for one in overdue_conditions(facts.cib, "food", facts.now)] == [Code.BACKUP_OVERDUE]
    assert overdue_conditions(facts.cib, "food", MADE_S + 25 * 3600) == []


def test_a_nightly_backup_with_its_upload_is_no_ended_schedule(facts_with, tmp_path):
    (tmp_path / "note").rename(tmp_path / "nightly")
    assert names(facts_with()) == []
    assert names(facts_with(RECORD.replace("uploaded=1", "uploaded=0"))) == ["backups-ended"]


def test_the_backups_of_a_removed_node_are_reported_at_once(facts_with):
    assert names(facts_with(RECORD.replace("n2", "n3"))) == ["backups-ended"]


@pytest.mark.parametrize("change", [("=food", "=other"), ("=26", "=x"), ("made=", "made=99999"), ("made", "other")])
def test_an_invalid_record_and_that_of_another_clone_are_ignored(facts_with, change):
    assert names(facts_with(RECORD.replace("n2", "n3").replace(*change))) == []


@only_long
@pytest.mark.skipif(not shutil.which("crm_attribute"), reason="needs Pacemaker's tools")
def test_a_backup_without_an_upload_does_not_hide_that_the_uploads_have_ended(monkeypatch, tmp_path):
    path = shutil.copy(ROOT / "tests/scores/2.xml", tmp_path)
    use_cib_file(monkeypatch, path)
    for night, (is_uploaded, recorded_night) in enumerate([(False, 0), (True, 1), (False, 1), (False, 1), (True, 4)]):
        ScheduleRecord("food", "n2", MADE_S + night, 26, is_uploaded).store()
        [record] = read_schedule_records(Cib(ElementTree.parse(path).getroot()), "food")
        assert (record.made_s, record.is_uploaded) == (MADE_S + recorded_night, night > 0)


def test_each_need_names_a_finding_or_a_condition():
    assert {need.reported_as for need in node_needs.NEEDS} - {""} <= {*MEANINGS, *map(str, Code)}


@pytest.mark.parametrize(
    ("path", "text", "word"),
    [
        ("multi-user.target.wants/pacemaker.service", "", "unit:pacemaker.service"),
        ("nftables.conf", "tcp dport 10001 accept", "nftables:{}/nftables.conf"),
        ("tokens", '[{"token": "x"}]', "pcs-login:pcsd"),
        ("own.conf", "", "file:{}/own.conf"),
        ("fence_absent", "", "fence-agent:fence_absent"),
    ],
)
def test_what_only_a_peer_has_is_reported_until_it_is_here(facts_with, monkeypatch, tmp_path, path, text, word):
    """Later versions must keep reading these words."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(node_needs, "FILES", [f"{tmp_path}/own.*"])
    for constant, name in (("UNIT_DIRECTORY", ""), ("NFTABLES_CONF", "nftables.conf"), ("PCSD_TOKENS", "tokens")):
        monkeypatch.setattr(node_needs, constant, str(tmp_path / name))
    facts = replace(facts_with(), inventories={"n1": [word.format(tmp_path)]})
    assert names(facts) == ["node-lacks"]
    (tmp_path / path).parent.mkdir(exist_ok=True)
    (tmp_path / path).write_text(text)
    (tmp_path / path).chmod(0o755)
    assert names(facts) == []


@pytest.mark.parametrize(
    ("node", "word"),
    [("n1", "later:kind"), ("n1", "file:/a;b"), ("n1", "group:no-such-account"), ("n2", "file:/a"), ("n3", "file:/a")],
)
def test_what_does_not_apply_here_is_not_reported(facts_with, node, word):
    assert names(replace(facts_with(), inventories={node: [word]})) == []


def test_only_a_mount_point_is_a_file_system_of_its_own(facts_with, monkeypatch, tmp_path):
    for path, expected in (("/proc", []), (str(tmp_path), ["node-lacks"])):
        monkeypatch.setattr(node_needs, "DATA_ROOT", path)
        assert names(replace(facts_with(), inventories={"n1": [f"mount:{path}"]})) == expected


def test_a_published_inventory_is_read_back_and_is_private(facts_with, monkeypatch, tmp_path):
    (tmp_path / "attrd_updater").write_text(ATTRD_UPDATER)
    (tmp_path / "attrd_updater").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/bin")
    monkeypatch.setattr(node_needs, "DATA_ROOT", "/proc")
    assert node_needs.read_inventories() == {}
    node_needs.publish_inventory(facts_with().cib)
    assert "mount:/proc" in node_needs.read_inventories()["n1"]


def test_a_node_can_do_without_some_kinds(facts_with):
    facts = replace(facts_with(), inventories={"n1": ["mount:/a", "mail:absent", "file:/a"]})
    assert names(facts) == ["node-lacks"] * 3
    facts.cib.permanent["n2"]["food-does-without"] = "mount,mail"
    assert names(facts) == ["node-lacks"]

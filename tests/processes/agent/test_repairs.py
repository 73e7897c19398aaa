"""The agent's repairs to Pacemaker's records after a start or stop.

tests/cluster/test_commands.py covers them on real Pacemaker.
"""

from __future__ import annotations

import os
import subprocess

import pytest
from support.agent_node import HOUR, AgentNode
from support.marks import only_long
from support.paths import AGENT
from support.waiting import eventually

from food.guardian.startup.last_good import write_json

# The fake command exits only when the test allows it, however long that takes.
HELD = """#!/bin/sh
cd "$FAKE_TOOLS"
echo "${{0##*/}} $*" >>calls
case $* in *{question}*) while [ -e held ]; do sleep 0.02; done; echo '{answer}' ;; esac
"""


@pytest.fixture
def node(node: AgentNode) -> AgentNode:
    (node.cli.directory / "held").touch()
    return node


def hold(node: AgentNode, tool: str, question: str, answer: str) -> None:
    (node.cli.bin / tool).write_text(HELD.format(question=question, answer=answer))


def release(node: AgentNode) -> None:
    (node.cli.directory / "held").unlink(missing_ok=True)


def test_start_lifts_an_attrd_only_ban_in_the_background(node: AgentNode) -> None:
    hold(node, "attrd_updater", "-Q", 'name="fail-count-food#start_0" host="n1" value="INFINITY"')
    assert node("start", **HOUR) == 0
    release(node)
    eventually("the deletion", lambda: node.cli.calls("attrd_updater -N n1 -n fail-count-food#start_0 -D"))


def test_start_ends_only_once_the_node_has_its_permanent_score(node: AgentNode) -> None:
    assert node("start") == 0 and node.cli.read("floor") == "-INFINITY"
    writes = node.cli.calls("crm_attribute", "--update")
    assert node("start") == 0 and node.cli.calls("crm_attribute", "--update") == writes


@only_long
def test_start_succeeds_although_the_permanent_score_cannot_be_read(node: AgentNode) -> None:
    (node.cli.directory / "hang.crm_attribute").touch()
    assert node("start") == 0 and node.cli.read("floor") is None


def test_stop_deletes_stale_entries_in_the_background(node: AgentNode) -> None:
    hold(node, "cibadmin", "--query", '<lrm_rsc_op id="food_last_failure_0" call-id="999999999"/>')
    assert node("stop", **HOUR) == 0
    release(node)
    (deletion,) = eventually("the deletion", lambda: node.cli.calls("cibadmin --delete-all"))
    assert "food_last_0" not in deletion and not node.cli.calls("crm_resource --refresh")
    assert node("start") == 0
    eventually("the refresh, now that no start is near", lambda: node.cli.calls("crm_resource --refresh"))


@pytest.mark.parametrize(
    ("action", "tool", "query"),
    [("start", "attrd_updater", "-Q"), pytest.param("stop", "cibadmin", "--query", marks=only_long)],
)
def test_repeated_actions_share_one_job_that_runs_again_for_the_last(node: AgentNode, action, tool, query) -> None:
    hold(node, tool, query, "")
    assert node(action) == 0
    eventually("the first job", lambda: node.cli.calls(tool, query))
    for _ in range(3):
        assert node(action) == 0
    eventually("one job", lambda: len(node.running(AGENT)) == 1)
    release(node)
    eventually("no job", lambda: not node.running(AGENT))
    assert len(node.cli.calls(tool, query)) == 2


@only_long
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to mount")
def test_failed_starts_share_one_waiter_that_cleans_up_once_the_last_disk_is_mounted(node: AgentNode, tmp_path) -> None:
    disk, note = tmp_path / "late disk, which is not mounted", tmp_path / "food.place"
    disk.mkdir()
    node.set_constants({}, f"import food.guardian.startup.validation as v; v.location_file = lambda *_: {str(note)!r}")
    for mount in (tmp_path / "never mounted", disk, disk):
        write_json(str(note), {"data_dir": str(mount), "mount": str(mount)})
        assert node("start") == 2 and str(mount) in node.reason
    eventually("one waiter", lambda: len(node.running(AGENT)) == 1)
    assert not node.cli.calls("crm_resource")
    subprocess.run(["mount", "-t", "tmpfs", "late", disk], check=True)
    try:
        eventually("no waiter", lambda: not node.running(AGENT))
    finally:
        subprocess.run(["umount", disk], check=True)
    assert len(node.cli.calls("crm_resource --cleanup --resource food --node n1")) == 1

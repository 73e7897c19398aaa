"""What the agent mends in Pacemaker's records after a start or a stop. tests/cluster/test_commands.py has real ones."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.agent_node import HOUR, AgentNode
from support.waiting import eventually

from food.guardian.startup.last_good import write

# It ends only when the test lets it, however long that takes.
HELD = """#!/bin/sh
cd "$FAKE_TOOLS"
echo "${{0##*/}} $*" >>calls
case $* in *{question}*) while [ -e held ]; do sleep 0.02; done; echo '{answer}' ;; esac
"""


@pytest.fixture
def node(tmp_path: Path) -> Iterator[AgentNode]:
    found = AgentNode(tmp_path)
    (found.tools.directory / "held").touch()
    yield found
    release(found)
    found.close()


def hold(node: AgentNode, tool: str, question: str, answer: str) -> None:
    (node.tools.bin / tool).write_text(HELD.format(question=question, answer=answer))


def release(node: AgentNode) -> None:
    (node.tools.directory / "held").unlink(missing_ok=True)


def test_a_start_lifts_a_ban_that_only_attrd_knows_and_does_not_wait_for_that(node: AgentNode) -> None:
    hold(node, "attrd_updater", "-Q", 'name="fail-count-food#start_0" host="n1" value="INFINITY"')
    assert node("start", **HOUR) == 0
    release(node)
    eventually("the deletion", lambda: node.tools.calls("attrd_updater -N n1 -n fail-count-food#start_0 -D"))


def test_a_stop_deletes_untrue_entries_and_does_not_wait_for_that(node: AgentNode) -> None:
    hold(node, "cibadmin", "--query", '<lrm_rsc_op id="food_last_failure_0" call-id="999999999"/>')
    assert node("stop", **HOUR) == 0
    release(node)
    (deletion,) = eventually("the deletion", lambda: node.tools.calls("cibadmin --delete-all"))
    assert "food_last_0" not in deletion and not node.tools.calls("crm_resource --refresh")
    assert node("start") == 0
    eventually("the refresh, now that no start is near", lambda: node.tools.calls("crm_resource --refresh"))


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to mount")
def test_a_start_that_failed_for_a_late_mount_is_cleaned_up_once_that_is_there(node: AgentNode, tmp_path) -> None:
    disk, note = tmp_path / "late disk", tmp_path / "food.place"
    disk.mkdir()
    write(str(note), {"data_dir": str(disk), "mount": str(disk)})
    command = Path(node.environment["FOOD_COMMAND"])  # the real guardian, with its note outside /etc
    redirect = f"import food.guardian.startup.validation as v; v.path_of_note = lambda *_: {str(note)!r}\n"
    command.write_text(command.read_text().replace("sys.exit(", f"{redirect}sys.exit("))
    assert node("start") == 2 and "mount it" in node.reason
    assert not node.tools.calls("crm_resource")
    subprocess.run(["mount", "-t", "tmpfs", "late", disk], check=True)
    try:
        eventually("the cleanup", lambda: node.tools.calls("crm_resource --cleanup --resource food --node n1"))
    finally:
        subprocess.run(["umount", disk], check=True)

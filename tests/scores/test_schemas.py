"""The XML in the recipes and in foodctl's commands is valid in an old CIB schema and in the newest one."""

import os
import re
import shlex
import subprocess
import xml.etree.ElementTree as ET
from pathlib import Path

import pytest
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S

from food.foodctl.pacemaker import temporary_constraints
from food.pacemaker.cib import Cib
from food.pacemaker.commands import Commands

OLD = "3.5"  # lacks the role Promoted. A cluster keeps its schema when Pacemaker is upgraded
RECIPE = ROOT / "deploy/recipes/third-machine.pcs.sh"


def newest_schema():
    names = (re.fullmatch(r"pacemaker-(\d+)\.(\d+)\.rng", path.name) for path in Path("/usr/share/pacemaker").iterdir())
    return "{}.{}".format(*max((int(name[1]), int(name[2])) for name in names if name))


@pytest.mark.parametrize("schema", [OLD, "newest"])
def test_pacemaker_accepts_all_xml(tmp_path, schema):
    path, schema = tmp_path / "cib.xml", f"pacemaker-{newest_schema() if schema == 'newest' else schema}"
    path.write_text(
        f'<cib validate-with="{schema}" admin_epoch="0" epoch="1" num_updates="0">'
        "<configuration><crm_config/><nodes/><resources/><constraints/></configuration><status/></cib>"
    )

    def run(*commands):
        for command in commands:
            environment = os.environ | {"CIB_file": str(path)}
            done = subprocess.run(command, shell=True, env=environment, capture_output=True, timeout=HANG_TIMEOUT_S)
            assert done.returncode == 0, (command, done.stderr[-200:])
        return Cib(ET.parse(path).getroot())

    commands = Commands(run(), has_pcs=False)
    (food,) = run(commands.create_food()).resources
    temporary = (
        temporary_constraints.preference(food, temporary_constraints.Purpose.SWITCHOVER, "n2", 60),
        temporary_constraints.ban(food, "n2", {"food-state": "backup, <in> 'sync'"}, 60),
    )
    create = "cibadmin", "--create", "--scope", "constraints", "--xml-text"
    (ban,) = re.findall(r"^cibadmin .*", RECIPE.read_text(), re.M)
    assert ban in (ROOT / "deploy/handbook/guides/layouts.md").read_text()
    cib = run(
        ban,
        *(shlex.join([*create, ET.tostring(one, "unicode")]) for one in temporary),
        commands.add_monitor("food", "Promoted", 12),
        commands.add_monitor("food", "Unpromoted", 13),
        commands.meta("food-clone", "target-role", "Promoted"),
        commands.allow("food-clone", "n1"),
        commands.keep_on_cluster_nodes("food-clone"),
        commands.create_device("n1"),
        commands.level("n1", "1", ["NAME"]),
    )
    assert cib.root.get("validate-with") == schema and len(cib.constraints) == 5
    assert [len(cib.resources[0].monitors(promoted)) for promoted in (True, False)] == [2, 2]

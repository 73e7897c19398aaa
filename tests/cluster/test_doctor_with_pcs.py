"""Checks with real pcs the configurations that the doctor's unit tests read, and the commands that fix them.

It needs Debian's fence agents. test_remedies.py has the cases that --long runs, with the lab's agent alone.
"""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path
from xml.etree import ElementTree

import pytest
from cluster import recipes
from cluster.cib_files import CibFiles, examine, findings
from lab import packages
from support.marks import only_release
from support.misconfigurations import CASES, RECORDED, facts_of, filled_in, recorded

from food.foodctl.doctor.checks.run import run_checks
from food.pacemaker.checks.finding import NOTE
from food.pacemaker.facts import fence_agents

pytestmark = [pytest.mark.cluster, only_release]

ROUNDS_MAX = 3
REVERSED = "pcs constraint colocation add other with Promoted food-clone"
# What an operator types where the doctor has only words.
BY_HAND = {
    "only kdump in the levels": "pcs stonith level add 2 n1 fencing",
    # The doctor recommends `foodctl setup`, which needs a cluster. These are its delays for a fast device.
    "a fabric agent as a level for a pattern": "pcs stonith update fencing pcmk_delay_base=n1:4s; "
    "pcs property set priority-fencing-delay=8s",
    "method=cycle by default": "pcs stonith update gce method=onoff --force",
    "external": "pcs resource update food external=",
    "external with sbd": "pcs resource update food external=",
    "two clones can tie": "cibadmin --delete --xpath //rsc_colocation",
    "food follows a resource": f"cibadmin --delete --xpath //rsc_colocation; {REVERSED}",
    "food follows a resource, in a set": f"cibadmin --delete --xpath //rsc_colocation; {REVERSED}",
    "a small preference by a pattern": "cibadmin --delete --xpath //rsc_location",
    "only one node may be promoted": "cibadmin --delete --xpath //rsc_location",
    "one of three may not be promoted": "cibadmin --delete --xpath //rsc_location",
    "no clone": "pcs resource promotable food",  # only pcs can put a clone around a resource
}


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> CibFiles:
    packages.ensure(("fence-agents",))
    if not Path("/usr/sbin/fence_sbd").exists():  # Debian 13 has it in a package of its own
        packages.ensure(("fence-agents-sbd",))
    return CibFiles(tmp_path_factory.mktemp("pcs"))


def record(name: str, cib: str) -> None:
    """Save a case's configuration in RECORDED, which has one line per case."""
    known = {case.get("name"): case for case in (ElementTree.parse(RECORDED).getroot() if RECORDED.exists() else ())}
    known[name] = ElementTree.Element("case", name=name)
    ElementTree.SubElement(known[name], "cib").extend(ElementTree.fromstring(cib).findall("configuration"))
    lines = (
        re.sub(r">\s+<", "><", ElementTree.tostring(known[one], "unicode").strip()) for one in CASES if one in known
    )
    RECORDED.write_text("\n".join(["<cases>", *lines, "</cases>\n"]))


@pytest.mark.parametrize("name", CASES)
def test_printed_commands_fix_configurations_made_by_pcs(files: CibFiles, name: str) -> None:
    case = CASES[name]
    cib = files.run(files.after_recipes(case.nodes), case.typed)
    found = findings(examine(cib, case.nodes))
    assert ", ".join(f"{one.level} {one.name}" for one in found) == case.found
    if os.environ.get("FOOD_RECORD") == "yes":
        record(name, cib)
    else:
        assert found == run_checks(facts_of(recorded(name), case.nodes, forecast=True))
    for has_pcs in (True, False):
        assert_mended(files, cib, case.nodes, has_pcs, BY_HAND.get(name, ""))


def assert_mended(files: CibFiles, cib: str, nodes: int, has_pcs: bool, by_hand: str) -> None:
    found = findings(examine(cib, nodes), has_pcs)
    for _ in range(ROUNDS_MAX):
        assert has_pcs or not [one for one in found if "pcs " in one.line()]
        # The fix for the watchdog needs sbd: see tests/machines/test_diskless_sbd.py.
        left = [one for one in found if one.level != NOTE and one.name != "watchdog-only"]
        if not left:
            return
        assert left[0].command or by_hand, left[0].line()
        cib = files.run(cib, filled_in(left[0].command) or by_hand)
        found = findings(examine(cib, nodes), has_pcs)
        assert left[0] not in found
    assert [one for one in found if one.level != NOTE] == []


def test_the_rule_keeps_food_off_remote_and_guest_nodes(files: CibFiles) -> None:
    def started_on(cib: str) -> set[str]:
        simulate = "crm_simulate --run --xml-file $CIB_file --node-up n1 --node-up n2 --quorum true"
        files.run(cib, f"{simulate} >{files.directory}/plan")
        return set(re.findall(r"Start +food:\d +\( *(\w+)", (files.directory / "plan").read_text()))

    cib = files.run(files.after_recipes(2), CASES["a remote and a guest node"].typed)
    assert started_on(cib) == {"n1", "n2", "r1", "g1"}
    [finding] = findings(examine(cib))
    assert started_on(files.run(cib, finding.command)) == {"n1", "n2"}
    assert f"#   {finding.command}\n" in (recipes.RECIPES / "food.pcs.sh").read_text()
    [line] = re.findall(r"^#   (location .*)$", (recipes.RECIPES / "food.crm").read_text(), re.M)
    load = "crm --force configure load update /run/rule"
    by_crmsh = files.run(cib, f"echo '{line}' >/run/rule; {load}")
    assert started_on(by_crmsh) == {"n1", "n2"} and findings(examine(by_crmsh)) == []


@pytest.mark.usefixtures("files")
def test_the_table_of_fence_agents_agrees_with_their_metadata() -> None:
    """An agent that can turn on and off but not reboot works on a switch or a disk, not on the node."""
    cycling, fabric = set(), set()
    for path in Path("/usr/sbin").glob("fence_*"):
        if path.name not in ("fence_ack_manual", "fence_legacy"):  # these have no metadata
            metadata = ElementTree.fromstring(subprocess.check_output([path, "-o", "metadata"]))
            if metadata.find(".//parameter[@name='method']/content[@default='cycle']") is not None:
                cycling.add(path.name)
            if {"on", "off", "reboot"} & {action.get("name") for action in metadata.iter("action")} == {"on", "off"}:
                fabric.add(path.name)
    known = fence_agents.FABRIC | fence_agents.UNSURE
    assert cycling - known - fence_agents.SBD == fence_agents.CYCLE_BY_DEFAULT
    assert {"fence_scsi", "fence_brocade"} <= fabric <= known | {fence_agents.WATCHDOG}

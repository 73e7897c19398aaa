"""Runs the doctor's commands on a CIB file, with pcs and without it, and asks the scheduler what else they change.

Invariant: a command ends its finding, fences no node, and leaves a serving primary and the operator's settings alone.
test_doctor.py runs the commands whose effect shows only in a running cluster.
"""

from __future__ import annotations

from typing import NamedTuple
from xml.etree import ElementTree

import pytest
from cluster.cib_files import CibFiles, examine, findings
from support.marks import only_long
from support.misconfigurations import CASES, filled_in, recorded

pytestmark = [pytest.mark.cluster, only_long]

MEMBERS = ("n1", "n2")
ROUNDS_MAX = 3


class Mistake(NamedTuple):
    typed: str  # n1 is the primary
    finding: str
    disturbs: bool = False  # the mistake itself stops or moves food, so the remedy must start or move it
    keeps: str = ""  # a text in the configuration that the remedy must not remove
    case: str = ""  # the case of misconfigurations.xml that has the result of `typed`
    uncovers: str = ""  # a second finding, which shows only once the first has ended


def like(case: str, **fields) -> Mistake:
    typed, found, nodes, _ = CASES[case]
    return Mistake(typed, found.split()[-1], case=case if nodes == len(MEMBERS) else "", **fields)


def as_recorded(healthy: str, case: str) -> str:
    """Return the CIB with the configuration that pcs made for a case. test_doctor_with_pcs.py runs pcs itself."""
    cib = ElementTree.fromstring(healthy)
    cib.find("configuration")[:] = recorded(case).find("configuration")
    return ElementTree.tostring(cib, "unicode")


WEAK = "pcs stonith create weak fence_lab pcmk_host_list=n1 pcmk_reboot_action=status"
MISTAKES = {
    "fencing off": like("fencing off"),
    "no device": like("a node without a device"),
    "a disabled device": like("a disabled device"),
    "a device disabled by default": Mistake(
        "pcs resource meta food-clone target-role=Started; pcs resource defaults update target-role=Stopped",
        "no-fence-device",
    ),
    "a banned device": like("a device that only its target may use"),
    "an opt-in cluster": Mistake(
        "pcs constraint location food-clone prefers n1=0 n2=0; pcs property set symmetric-cluster=false",
        "no-fence-device",
    ),
    "a weak device": like("an action that turns nothing off"),
    "a weak level": Mistake(
        f"{WEAK}; pcs stonith level add 1 n1 fencing; pcs stonith level add 2 n1 weak",
        "node-left-running",
        keeps='devices="weak,fencing"',
    ),
    "method=cycle": like("method=cycle at the lab's device"),
    "missing_as_off": Mistake("pcs stonith update fencing missing_as_off=false --force", "missing-as-off"),
    "no fencing delay": like("no delay"),
    "competing delays": like("a random delay beside the priority"),
    "quorum ignored": like("quorum is ignored"),
    "a ban by pcs": like("a ban"),
    "a ban by crmsh, with a lifetime": Mistake("crm resource ban food-clone n2 PT1H", "left-by-move", disturbs=True),
    "a preference": Mistake("pcs constraint location food-clone prefers n2=5", "preference"),
    "a ban": Mistake("pcs constraint location food-clone avoids n2", "ban", disturbs=True),
    "a remote node": Mistake(
        "pcs property set startup-fencing=false; "  # r1 does not exist, and cannot be fenced
        "pcs resource create r1 ocf:pacemaker:remote server=127.0.0.1 --disabled --force",
        "remote-nodes",
    ),
    "maintenance mode by crmsh": Mistake("crm maintenance on", "maintenance"),
    "a node in maintenance by crmsh": Mistake("crm --force node maintenance n2", "maintenance"),
    "unmanaged by crmsh": Mistake("crm resource unmanage food-clone", "maintenance"),
    "maintenance by default": like("maintenance by default"),
    "standby": like("standby", disturbs=True),
    "stopped by crmsh": Mistake("crm resource stop food-clone", "disabled", disturbs=True),
    "crmsh's migration-threshold": Mistake(
        "crm configure rsc_defaults migration-threshold=3",
        "migration-threshold",
        keeps='name="migration-threshold" value="3"',
    ),
    "a disabled monitor": Mistake(
        "pcs resource update food op monitor role=Promoted interval=7s timeout=77s enabled=false",
        "no-monitor",
        keeps='timeout="77s"',
    ),
    "no monitor": Mistake("pcs resource op delete food-monitor-interval-10s", "no-monitor"),
    "on-fail": Mistake(
        "pcs resource update food op monitor role=Promoted interval=10s timeout=77s on-fail=block",
        "no-failover",
        keeps='timeout="77s"',
    ),
    "a red node": like("a red node", disturbs=True),
    "promoted-max": like("nobody may be promoted", disturbs=True),
    "stop-all-resources": like("all resources are stopped", disturbs=True),
    "a plain clone": like("a plain clone", disturbs=True),
    "no resource": like("no food", disturbs=True, uncovers="no-fencing-delay"),  # the priority is deleted, too
}


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> CibFiles:
    return CibFiles(tmp_path_factory.mktemp("remedies"))


@pytest.mark.parametrize("name", MISTAKES)
def test_command_ends_its_finding_and_disturbs_nothing(files: CibFiles, name: str) -> None:
    mistake, healthy = MISTAKES[name], files.after_recipes(2)
    broken = as_recorded(healthy, mistake.case) if mistake.case else files.run(healthy, mistake.typed)
    facts, names = examine(broken, members=MEMBERS), (mistake.finding, mistake.uncovers)
    has_two_forms = findings(facts, has_pcs=True) != findings(facts, has_pcs=False)
    for has_pcs in (True, False) if has_two_forms else (False,):
        cibs, found = [healthy, broken], findings(facts, has_pcs)
        assert any(one.name == mistake.finding for one in found), found
        for _ in range(ROUNDS_MAX):
            finding = next(one for one in found if one.name in names)
            assert finding.command and (has_pcs or "pcs " not in finding.command), finding.line()
            cibs.append(files.run(cibs[-1], filled_in(finding.command)))
            found = findings(examine(cibs[-1], members=MEMBERS), has_pcs)
            if all(one.name not in names for one in found):
                break
        assert found == []
        assert mistake.keeps in cibs[-1]
        actions, roles, warnings = files.simulate(*cibs)
        assert not warnings or "startup-fencing" in mistake.typed  # crm_verify warns about that option
        assert roles == {"n1": "Promoted", "n2": "Unpromoted"}
        assert not any(action.startswith("stonith") for action in actions)
        assert mistake.disturbs or not actions


def test_the_simulation_shows_a_restart_and_a_move(files: CibFiles) -> None:
    healthy = files.after_recipes(2)
    changed = files.run(healthy, "crm_resource --resource food --set-parameter port --parameter-value 10002")
    assert files.simulate(healthy, changed).actions == {"demote n1", "stop n1", "stop n2"}
    banned = files.run(healthy, "crm_resource --ban --promoted --resource food-clone --node n1")
    assert files.simulate(healthy, banned)[:2] == ({"demote n1"}, {"n1": "Unpromoted", "n2": "Promoted"})

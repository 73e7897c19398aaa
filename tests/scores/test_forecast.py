"""The doctor reports a danger whenever Pacemaker's scheduler would not fail over, whichever setting causes that.

The oracle simulates each failure on a saved CIB until the cluster is stable. It shares no code with the doctor.
"""

from __future__ import annotations

import copy
import dataclasses
import os
import random
import subprocess
import xml.etree.ElementTree as ET
from pathlib import Path

import pytest
from scores.scheduler import Scheduler
from support.long import SEED, size
from support.marks import only_long
from support.misconfigurations import facts_of

from food.foodctl.doctor.checks.run import run_checks
from food.pacemaker.checks.finding import DANGER, Finding

TRANSITIONS_MAX = 5
OPTIONS, CLONE, MONITOR = ".//cluster_property_set", ".//clone/meta_attributes", ".//op[@role='Promoted']"
CONSTRAINTS, RESOURCES = ".//constraints", ".//resources"
LAST = ".//node_state[last()]/transient_attributes/instance_attributes"


def pair(name: str, value: str) -> str:
    return f'<nvpair id="new-{name.strip("#")}" name="{name}" value="{value}"/>'


def other(name: str, inner: str = "") -> str:
    return f'<primitive id="{name}" class="ocf" provider="pacemaker" type="Dummy">{inner}</primitive>'


def meta(name: str, value: str) -> str:
    return f'<meta_attributes id="set-{name}">{pair(name, value)}</meta_attributes>'


def only_with(name: str, attribute: str) -> str:
    return (
        f'<rsc_location id="{name}" rsc="food-clone"><rule id="{name}-rule" role="Promoted" score="-INFINITY">'
        f'<expression id="{name}-is" attribute="{attribute}" operation="not_defined"/></rule></rsc_location>'
    )


# Each setting adds elements to the CIB. The doctor has a remedy for those in KNOWN, and no specific check for those in
# UNKNOWN. Those in HARMLESS do not prevent a failover.
KNOWN = {
    "standby until the reboot": {LAST: pair("standby", "on")},
    "a failed start": {LAST: pair("fail-count-food#start_0", "INFINITY")},
    "on-fail=block": {MONITOR: meta("on-fail", "block")},
    "a red node": {OPTIONS: pair("node-health-strategy", "migrate-on-red"), LAST: pair("#health-disk", "red")},
    "promoted-max=0": {CLONE: pair("promoted-max", "0")},
    "stop-all-resources": {OPTIONS: pair("stop-all-resources", "true")},
    "an attribute that no node has": {CONSTRAINTS: only_with("connected", "pingd")},
}
UNKNOWN = {
    "a ticket": {CONSTRAINTS: '<rsc_ticket id="ticket" rsc="food-clone" rsc-role="Promoted" ticket="site"/>'},
    "no capacity": {
        OPTIONS: pair("placement-strategy", "utilization"),
        ".//clone/primitive": f'<utilization id="needs">{pair("cpu", "1")}</utilization>',
    },
    "promoted after what is stopped": {
        RESOURCES: other("off", meta("target-role", "Stopped")),
        CONSTRAINTS: '<rsc_order id="order" first="off" then="food-clone" then-action="promote"/>',
    },
}
HARMLESS = {
    "stickiness": {CLONE: pair("resource-stickiness", "100")},
    "a rule about the score": {CONSTRAINTS: only_with("scored", "master-food")},
    "a follower": {
        RESOURCES: other("address"),
        CONSTRAINTS: '<rsc_colocation id="with" rsc="address" with-rsc="food-clone" with-rsc-role="Promoted" '
        'score="INFINITY"/>',
    },
    "after a clone": {
        RESOURCES: f'<clone id="disks">{other("disk")}</clone>',
        CONSTRAINTS: '<rsc_order id="after" first="disks" then="food-clone"/>',
    },
    "on-fail=fence": {".//op[@role='Unpromoted']": meta("on-fail", "fence").replace('id="', 'id="backup-')},
}
SETTINGS = KNOWN | UNKNOWN | HARMLESS


def cluster_with(names: list[str], nodes: int, scratch: Path) -> Scheduler:
    cluster = Scheduler(nodes, scratch)
    for node in cluster.nodes:
        cluster.set_score(node, 1000 if node == "n1" else 100)
    for path, xml in (part for name in names for part in SETTINGS[name].items()):
        cluster.root.find(path).append(ET.fromstring(xml))
    return cluster


def run_until_stable(cluster: Scheduler) -> tuple[tuple[str, ...], set[str]]:
    """Run the scheduler until the cluster is stable. Return the promoted nodes, and the nodes where food runs."""
    for _ in range(TRANSITIONS_MAX):
        plan = cluster.plan()
        if not plan.steps:
            status = run_cli(cluster, "crm_resource --resource food-clone --locate --quiet")
            return plan.promoted, {*status.split()} & {*cluster.nodes}
    raise AssertionError(f"the cluster does not become stable: {plan}")


def run_cli(cluster: Scheduler, command: str) -> str:
    path = cluster._scratch / "changed.xml"
    ET.ElementTree(cluster.root).write(path)
    env = {**os.environ, "CIB_file": str(path)}
    output = subprocess.run(command, shell=True, env=env, check=True, capture_output=True, text=True).stdout
    cluster.root = ET.parse(path).getroot()
    return output


def fails_over(cluster: Scheduler) -> bool:
    cluster = copy.deepcopy(cluster)
    promoted, _ = run_until_stable(cluster)
    for node, event in [(node, "node") for node in cluster.nodes] + [(node, "daemon") for node in promoted]:
        trial = copy.deepcopy(cluster)
        trial.set_score(node, None)
        trial.fail_node(node) if event == "node" else trial.result(node, "monitor", 10_000, 7)
        primaries, running = run_until_stable(trial)
        if not {*primaries} - {node} or len(running - {node}) < len(cluster.nodes) - 1:
            return False
    return bool(promoted)


def dangers(cluster: Scheduler) -> list[Finding]:
    """Return the doctor's danger findings for the cluster, after adding a parameter to food.

    The parameter changes no placement, but makes crm_simulate restart food in every transition.
    """
    root = copy.deepcopy(cluster.root)
    ET.SubElement(root.find(".//clone/primitive"), "instance_attributes", id="own").append(
        ET.fromstring(pair("port", "1"))
    )
    facts = facts_of(root, len(cluster.nodes), forecast=True, members=cluster.nodes)
    found = run_checks(dataclasses.replace(facts, has_pcs=False))
    return [one for one in found if one.level == DANGER and one.name != "no-fencing-delay"]


def test_doctor_reports_unknown_setting_that_prevents_failover(tmp_path: Path) -> None:
    [found] = dangers(cluster_with(["promoted after what is stopped"], 2, tmp_path))
    assert (found.name, found.command.split()[0]) == ("no-failover", "crm_simulate")


ODD_STATES = {
    "an ordering loop": [
        *((RESOURCES, other(name)) for name in "ab"),
        *((CONSTRAINTS, f'<rsc_order id="{one}{two}" first="{one}" then="{two}"/>') for one, two in ("ab", "ba")),
    ],
    "a node that has only joined Corosync": [
        (".//nodes", '<node id="3" uname="n3"/>'),
        ("status", '<node_state id="3" in_ccm="true" crmd="offline" join="down"/>'),
    ],
}


@only_long
@pytest.mark.parametrize("name", ODD_STATES)
def test_a_state_on_which_crm_simulate_fails_does_not_hide_the_forecast(name: str, tmp_path: Path) -> None:
    cluster = cluster_with([], 2, tmp_path)
    run_until_stable(cluster)
    for path, xml in ODD_STATES[name]:
        cluster.root.find(path).append(ET.fromstring(xml))
    assert facts_of(cluster.root, 2, forecast=True, members=cluster.nodes).forecast.outages == {"food": []}


@only_long
def test_no_failed_monitor_is_simulated_on_a_node_in_maintenance(tmp_path: Path) -> None:
    """crm_simulate would fail, and the doctor would have no forecast."""
    cluster = cluster_with([], 2, tmp_path)
    run_until_stable(cluster)
    cluster.root.find(LAST).append(ET.fromstring(pair("maintenance", "true")))
    found = {one.name for one in run_checks(facts_of(cluster.root, 2, forecast=True, members=cluster.nodes))}
    assert "maintenance" in found and "no-forecast" not in found


@pytest.mark.parametrize("name", [pytest.param(name, marks=[only_long] * (name != "a failed start")) for name in KNOWN])
def test_the_remedy_lets_pacemaker_fail_over(name: str, tmp_path: Path) -> None:
    cluster = cluster_with([name], 2, tmp_path)
    [found] = dangers(cluster)
    if name == "an attribute that no node has":  # a rule may have other purposes, so the remedy is only described
        assert (found.name, found.command) == ("ban", "")
        cluster.remove_preferences()
        assert dangers(cluster) == []
    elif "--cleanup" not in found.command:  # which needs a running cluster
        run_cli(cluster, found.command)
        assert dangers(cluster) == []


@only_long
@pytest.mark.parametrize("name", SETTINGS)
def test_only_harmless_settings_allow_failover_and_pass_the_doctor(name: str, tmp_path: Path) -> None:
    cluster = cluster_with([name], 2, tmp_path)
    assert fails_over(cluster) == (name in HARMLESS) == (not dangers(cluster))


@only_long
@pytest.mark.parametrize("seed", range(SEED, SEED + size(0, 12, 12)))
def test_the_doctor_agrees_with_the_scheduler(seed: int, tmp_path: Path) -> None:
    choice = random.Random(seed)
    names = choice.sample(sorted(HARMLESS), choice.randrange(4))
    names += choice.sample(sorted(KNOWN | UNKNOWN), choice.choice((0, 0, 1, 2)))
    cluster = cluster_with(names, choice.choice((2, 3)), tmp_path)
    assert fails_over(cluster) == (not dangers(cluster)), names

"""On real Pacemaker, neither inherited variables nor `food dev` lead a command away from the node's cluster."""

from __future__ import annotations

import json

import pytest
from cluster.operations import RESOURCE, Cluster
from support.marks import only_long

from food.foodctl.interface import USAGE

pytestmark = pytest.mark.cluster

COPY = "/run/copy.xml"
ELSEWHERE = {"FOOD_ENDPOINTS": "/run/no-such.sock", "FOOD_KEY_FILE": "/run/no-such.key"}


@only_long
def test_commands_about_the_node_use_its_live_cluster_whatever_they_inherit(settled_pair: Cluster) -> None:
    lab, node = settled_pair.lab, settled_pair.primary()
    lab.run(node, ["sh", "-c", f"cibadmin --empty >{COPY}"])
    for variables in ({"CIB_file": COPY}, {"CIB_shadow": "mine"}):
        for command in ("doctor", "switchover"):
            refused = lab.run(node, ["foodctl", command], env=variables, check=False)
            assert refused.returncode == USAGE and f"unset {min(variables)}" in refused.stderr
    report = json.loads(lab.run(node, ["foodctl", "-w", "json", "collect"], env=ELSEWHERE | {"CIB_file": COPY}).stdout)
    assert f"{RESOURCE}-clone" in report["crm_mon -A1f"] and f"{node} is primary" in report["foodctl status"]
    plain, inheriting = (lab.run(node, ["foodctl", "doctor"], env=env, check=False) for env in ({}, ELSEWHERE))
    assert (inheriting.returncode, inheriting.stdout) == (plain.returncode, plain.stdout)


@only_long
def test_food_dev_does_not_stand_in_for_a_stopped_clone(settled_pair: Cluster) -> None:
    lab, node = settled_pair.lab, settled_pair.backups()[0]
    start = "setsid food dev /run/dev-data >/dev/null 2>&1 </dev/null & echo $!"
    pid = lab.run(node, ["sh", "-c", start]).stdout.strip()
    settled_pair.standby(node)
    try:
        settled_pair.wait(lambda: not lab.pids_of(node, f"--id {RESOURCE}"), f"food is down on {node}")
        settled_pair.wait(
            lambda: lab.run(node, ["foodctl", "--id", "dev", "status"], check=False).returncode == 0, "food dev serves"
        )
        lab.run(node, ["foodctl", "put", "beside-dev", "1"])
        assert lab.run(settled_pair.primary(), ["foodctl", "get", "beside-dev"]).stdout == "1"
        assert lab.run(node, ["foodctl", "--id", "dev", "get", "beside-dev"], check=False).returncode == 1
    finally:
        lab.run(node, ["sh", "-c", f"kill {pid}"])
        settled_pair.standby(node, on=False)
    settled_pair.settle()

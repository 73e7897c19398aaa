"""The handbook's way back after all disks are lost: a new cluster, and a backup that was made under load."""

from __future__ import annotations

import shutil

import pytest
from cluster.operations import RESOURCE, Cluster
from support.marks import only_long

pytestmark = pytest.mark.cluster

FILE = "/var/lib/food/backup"  # beside the stores: it is on the node's own disk in the lab, too


@only_long
def test_all_disks_are_lost_and_a_backup_is_restored(settled: Cluster) -> None:
    lab, node = settled.lab, settled.lab.nodes[0]
    lab.path(node, FILE).unlink(missing_ok=True)
    settled.operator("foodctl", "put", "lamp", "on", node=node)
    with settled.load():
        settled.say(settled.operator("foodctl", "backup", FILE, node=node).strip())
    revision = settled.status(node)["revision"]
    keys = settled.operator("foodctl", "check-backup", FILE, node=node).split()[0]
    settled.operator("pcs", "resource", "disable", f"{RESOURCE}-clone", "--wait=60")
    for name in lab.nodes:
        shutil.rmtree(lab.path(name, f"/var/lib/food/{RESOURCE}"))
    settled.operator("pcs", "resource", "enable", f"{RESOURCE}-clone")
    settled.wait_state(node, "foodctl restore FILE")
    settled.operator("foodctl", "member", "found", *lab.nodes, "--yes", node=node)
    settled.settle()
    assert settled.operator("foodctl", "list", "--count", node=node) == "0\n"
    assert settled.operator("foodctl", "restore", FILE, node=node) == f"{keys} keys written\n"
    assert settled.operator("foodctl", "get", "lamp", node=node) == "on"
    assert settled.status(node)["revision"] > revision
    settled.assert_converged()

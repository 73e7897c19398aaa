"""Clusters of other sizes than three; fewer instances than nodes."""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster.operations import Cluster, assert_clean, new_cluster
from cluster.pairs import wait_served
from cluster.recipes import assert_sane
from support.marks import only_long, only_release

from food.conditions.catalog import Code

pytestmark = pytest.mark.cluster


FEW, FEW_PORT, INSTANCES = "few", 10010, 3


def most_may_die(cluster: Cluster) -> None:
    """Power off the largest possible minority at once, including the primary, and check that nothing is lost."""
    size = len(cluster.hosts)
    spare = (size - 1) // 2
    with cluster.load() as load:
        victims = [cluster.primary(), *cluster.backups()][:spare]
        cluster.lab.kill(*victims)
        cluster.wait_primary_not(*victims)
        wait_served(cluster, load)
        cluster.boot(*victims)
        cluster.settle()
    assert_clean(load)
    cluster.assert_converged()
    assert_sane(cluster)


def fewer_than_nodes(every: Cluster) -> Cluster:
    """Create a clone with fewer instances than nodes, and bootstrap it by naming the members."""
    cluster = Cluster(every.lab, resource=FEW, client_port=FEW_PORT + 2)
    cluster.directory = every.directory
    argv = ["ocf:food:food", f"port={FEW_PORT}", "promotable", f"clone-max={INSTANCES}"]
    cluster.operator("pcs", "resource", "create", FEW, *argv)
    cluster.wait(lambda: len(cluster.instances()) == INSTANCES, "the instances")
    cluster.hosts = sorted(cluster.instances())
    without = ", ".join(node for node in every.hosts if node not in cluster.hosts)
    for node in cluster.hosts:
        cluster.wait_state(node, Code.BOOTSTRAP_NEEDS_ALL(missing=without).text)
    cluster.operator("foodctl", "--id", FEW, "member", "bootstrap", *cluster.hosts, "--yes", node=cluster.hosts[0])
    cluster.settle()
    return cluster


def a_spare_takes_part(cluster: Cluster) -> None:
    """Put a member's node in standby, and let the spare instance replace it with `foodctl member add`. Fail over."""
    gone = cluster.backups()[0]
    left = [node for node in cluster.hosts if node != gone]
    with cluster.load(nodes=left) as load:
        cluster.standby(gone)
        cluster.wait(lambda: len(cluster.instances()) == INSTANCES and gone not in cluster.instances(), "a spare")
        (spare,) = set(cluster.instances()) - set(left)
        cluster.log(f"{spare} has the instance that {gone} had")
        primary = cluster.primary()
        cluster.operator("foodctl", "--id", FEW, "member", "add", spare, node=primary)
        cluster.operator("foodctl", "--id", FEW, "member", "remove", gone, node=primary)
        cluster.hosts = sorted([*left, spare])
        cluster.settle()
        cluster.standby(gone, on=False)
        cluster.settle()
        assert sorted(cluster.instances()) == cluster.hosts
        # Pacemaker would restart the failed instance on an idle node whose name sorts first, if there is one.
        idle = sorted(set(cluster.lab.nodes) - set(cluster.hosts))
        cluster.operator("pcs", "constraint", "location", f"{FEW}-clone", "avoids", *idle)
        pid = cluster.kill(primary)
        cluster.wait_primary_not(primary)
        cluster.wait_restarted(primary, pid)
        cluster.settle()
    assert_clean(load)


@only_long
def test_five_nodes(tmp_path: Path) -> None:
    with new_cluster("sizes", 5, tmp_path) as every:
        few = fewer_than_nodes(every)
        a_spare_takes_part(few)
        few.delete()
        every.create()
        most_may_die(every)


@only_release
@pytest.mark.parametrize("nodes", [4, 7])
def test_other_sizes(tmp_path: Path, nodes: int) -> None:
    with new_cluster("sizes", nodes, tmp_path) as cluster:
        cluster.create()
        most_may_die(cluster)

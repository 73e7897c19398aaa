"""Tests the loss of both data directories: no empty cluster forms, and the commands in food-state restore all keys."""

from __future__ import annotations

import re

import pytest
from cluster.operations import FOOD_LOG, RESOURCE, Cluster, assert_clean
from cluster.pairs import assert_writes_wait, times_logged, wait_served
from support.marks import only_long

pytestmark = [pytest.mark.cluster, only_long]

DATA = f"/var/lib/food/{RESOURCE}"
OLD = f"{DATA}.old"
NOTE = f"/etc/food/{RESOURCE}.founded"
WAITS = "once had data: not bootstrapping"
NO_HISTORY = "can no longer be watched here"


def commands(cluster: Cluster) -> list[str]:
    """Wait until every node refuses to bootstrap, and return the recovery commands in food-state."""
    for node in cluster.hosts:
        cluster.wait_state(node, f"no node has data, but {node} {WAITS}")
        assert WAITS in cluster.lab.path(node, FOOD_LOG).read_text()
        assert cluster.score(node) is None
    return re.findall(r"`(.*?)`", cluster.states()[cluster.hosts[0]])


def noted(cluster: Cluster) -> None:
    cluster.settle()
    notes = [cluster.lab.path(node, NOTE) for node in cluster.hosts]
    cluster.wait(lambda: all("true" in note.read_text() for note in notes), "the notes of the founding")


def test_both_data_directories_are_renamed_and_moved_back(two_nodes: Cluster) -> None:
    cluster = two_nodes
    noted(cluster)
    complaints = [times_logged(cluster, node, NO_HISTORY) for node in cluster.hosts]
    with cluster.load() as load:
        at_once = [cluster.lab.popen(node, ["mv", DATA, OLD]) for node in cluster.hosts]
        assert [command.wait() for command in at_once] == [0, 0]
        stop, move, start, *_ = commands(cluster)
        cluster.show()
        assert_writes_wait(cluster, load)
        checked = cluster.lab.run(cluster.hosts[0], ["foodctl", "check"], check=False)
        assert checked.returncode == 2 and WAITS in checked.stdout
        cluster.operator("sh", "-c", stop)
        for node in cluster.hosts:
            cluster.operator("sh", "-c", f"{move} && mv /OLD/changes-* .".replace("/OLD", OLD), node=node)
        cluster.operator("sh", "-c", start)
        wait_served(cluster, load)
    assert_clean(load)
    cluster.repair()
    cluster.assert_converged()
    assert [times_logged(cluster, node, NO_HISTORY) for node in cluster.hosts] == complaints
    for node in cluster.hosts:
        cluster.lab.run(node, ["rmdir", OLD])  # the page has named every file


def test_one_emptied_node_is_refilled_and_never_advised_to_bootstrap(two_nodes: Cluster) -> None:
    cluster = two_nodes
    noted(cluster)
    (backup,) = cluster.backups()
    told, pid = times_logged(cluster, backup, "member bootstrap"), cluster.daemon(backup)
    with cluster.load() as load:
        cluster.operator("sh", "-c", f"rm -r {DATA}/*", node=backup)
        cluster.wait_restarted(backup, pid)
        cluster.repair()
    assert_clean(load)
    cluster.assert_converged()
    assert times_logged(cluster, backup, "member bootstrap") == told


def test_resource_recreated_without_its_data_is_bootstrapped_by_command(two_nodes: Cluster) -> None:
    cluster = two_nodes
    noted(cluster)
    cluster.operator("foodctl", "put", "lamp", "on")
    cluster.operator("foodctl", "backup", "/run/backup")
    cluster.operator("pcs", "resource", "delete", RESOURCE)
    for node in cluster.hosts:
        cluster.operator("sh", "-c", f"rm -r /var/lib/food/* /run/food/{RESOURCE}", node=node)
    cluster.operator("pcs", "resource", "create", RESOURCE, "ocf:food:food", "promotable")
    *_, found, restore = commands(cluster)
    cluster.operator("sh", "-c", f"{found} --yes")
    cluster.operator("sh", "-c", restore.replace("FILE", "/run/backup"))
    assert cluster.operator("foodctl", "get", "lamp") == "on"
    cluster.repair()

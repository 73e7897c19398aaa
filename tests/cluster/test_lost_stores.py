"""Tests the loss of all data: no empty cluster forms, and the commands in food-state restore all keys."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest
from cluster import recipes, takeovers
from cluster.operations import CLONE, DATA, FOOD_LOG, RESOURCE, Cluster, assert_clean, new_cluster, pattern_of
from cluster.outside import Units
from cluster.pairs import assert_writes_wait, times_logged, wait_served
from lab import layout
from support.marks import only_long

from food.conditions.catalog import Code
from food.foodctl.interface import REFUSED
from food.shared.cluster.cluster_options import HAD_DATA, HAD_DATA_NAME, HAD_DATA_VALUE

pytestmark = pytest.mark.cluster

OLD = f"{DATA}.old"
NOTE = f"/etc/food/{RESOURCE}.founded"
WAITS = pattern_of(Code.ALL_STORES_LOST)
REINSTALL = f"rm -r {DATA} /etc/food/{RESOURCE}.* /run/food/{RESOURCE}"
NO_HISTORY = "can no longer be watched here"


def commands(cluster: Cluster) -> list[str]:
    """Wait until every node refuses to bootstrap, and return the recovery commands in food-state."""
    for node in cluster.hosts:
        cluster.wait_state(node, Code.ALL_STORES_LOST, node=node)
        assert re.search(WAITS, cluster.lab.path(node, FOOD_LOG).read_text())
        assert cluster.score(node) is None
    return re.findall(r"`(.*?)`", cluster.states()[cluster.hosts[0]])


def noted(cluster: Cluster) -> None:
    notes = [cluster.lab.path(node, NOTE) for node in cluster.hosts]
    cluster.wait(lambda: all("true" in note.read_text() for note in notes), "the notes of the founding")


def wait_for_clone_record(cluster: Cluster) -> None:
    record = f"//clone[@id='{CLONE}']/meta_attributes/nvpair[@value='{HAD_DATA_VALUE}']"
    query = ["cibadmin", "--query", "--xpath", record]
    cluster.wait(lambda: cluster.lab.run(cluster.on()[0], query, check=False).returncode == 0, "the clone's record")


def assert_nothing_is_served(cluster: Cluster, record: str, *nodes: str) -> None:
    for node in nodes:
        cluster.wait_state(node, Code.CLUSTER_HAD_DATA, record=record)
        assert cluster.score(node) is None
    assert "once had data" in cluster.foodctl("--timeout=2", "check", node=nodes[0], code=2).out
    cluster.foodctl("member", "bootstrap", *nodes, node=nodes[0], code=REFUSED)


def test_the_clone_records_that_it_has_had_data(settled_pair: Cluster) -> None:
    wait_for_clone_record(settled_pair)
    recipes.assert_sane(settled_pair)


@only_long
def test_the_default_setup_never_starts_empty_without_a_command(tmp_path: Path) -> None:
    with takeovers.cluster_for("pair", tmp_path) as cluster:
        cluster.operator("foodctl", "put", "lamp", "on")
        wait_for_clone_record(cluster)
        before = recipes.undisturbed(cluster)
        for delete in (
            f"pcs resource meta {CLONE} {HAD_DATA_NAME}=",
            f"crm resource meta {CLONE} delete {HAD_DATA_NAME}",
        ):
            cluster.sh("n1", delete)
            wait_for_clone_record(cluster)
        cluster.settle()
        assert recipes.undisturbed(cluster) == before
        assert HAD_DATA in cluster.operator("pcs", "resource", "config", CLONE)
        cluster.sh("n1", "crm configure show >/run/shown && crm configure load update /run/shown")
        cluster.sh("n1", "crm configure verify && pcs cluster verify --full")
        assert HAD_DATA_VALUE not in cluster.foodctl("doctor", code=0).out

        # Both nodes are reinstalled, and the configuration is written anew. Only the witness remembers.
        cluster.operator("pcs", "resource", "disable", RESOURCE, "--wait=60")
        for node in cluster.hosts:
            cluster.sh(node, REINSTALL)
        cluster.sh("n1", f"pcs resource meta {CLONE} {HAD_DATA_NAME}= && pcs resource enable {RESOURCE}")
        assert_nothing_is_served(cluster, "the witness's record", *cluster.hosts)
        cluster.operator("foodctl", "member", "bootstrap", *cluster.hosts, "--yes")
        cluster.wait_primary_not()
        cluster.operator("foodctl", "put", "lamp", "off")
        wait_for_clone_record(cluster)

        # n2 is reinstalled, and n1 is removed before n2 has the data.
        cluster.standby("n2")
        cluster.operator("crm_resource", "--wait")
        cluster.sh("n2", REINSTALL)
        cluster.lab.shut_down("n1")
        text = cluster.sh("n2", f"cat {layout.COROSYNC_CONF}")
        text = re.sub(r"node \{[^}]*name: n1\b[^}]*\}|two_node: 1", "", text)
        cluster.lab.run("n2", ["tee", layout.COROSYNC_CONF], input=text)
        cluster.sh("n2", "corosync-cfgtool -R")
        cluster.wait(lambda: "Quorate:          Yes" in cluster.sh("n2", "corosync-quorumtool || true"), "quorum")
        cluster.sh("n2", "crm_node --force --remove n1 && pcs node unstandby n2")
        assert_nothing_is_served(cluster, f"the clone's meta attribute {HAD_DATA}", "n2")
        cluster.operator("foodctl", "member", "bootstrap", "n2", "--yes", node="n2")
        cluster.wait(lambda: cluster.foodctl("put", "lamp", "new", node="n2").code == 0, "a write")


@only_long
def test_both_data_directories_are_renamed_and_moved_back(settled_pair: Cluster) -> None:
    cluster = settled_pair
    noted(cluster)
    complaints = [times_logged(cluster, node, NO_HISTORY) for node in cluster.hosts]
    with cluster.load() as load:
        at_once = [cluster.lab.popen(node, ["mv", DATA, OLD]) for node in cluster.hosts]
        assert [command.wait() for command in at_once] == [0, 0]
        stop, move, start, *_ = commands(cluster)
        assert_writes_wait(cluster, load)
        assert re.search(WAITS, cluster.foodctl("--timeout=2", "check", code=2).out)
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
        # The page has named every file except the scrubber's progress and the last run, which food writes again.
        cluster.sh(node, f"rm -f {OLD}/scrub.json {OLD}/last-run.json && rmdir {OLD}")


@only_long
def test_one_emptied_node_is_refilled_and_never_advised_to_bootstrap(settled_pair: Cluster) -> None:
    cluster = settled_pair
    noted(cluster)
    (backup,) = cluster.backups()
    told, pid = times_logged(cluster, backup, "member bootstrap"), cluster.daemon(backup)
    with cluster.load() as load:
        cluster.operator("sh", "-c", f"rm -r {DATA}/* || rm -rf {DATA}/*", node=backup)  # a save renames one file
        cluster.wait_restarted(backup, pid)
        cluster.repair()
    assert_clean(load)
    cluster.assert_converged()
    assert times_logged(cluster, backup, "member bootstrap") == told


@only_long
def test_resource_recreated_without_its_data_is_bootstrapped_by_command(settled_pair: Cluster) -> None:
    cluster = settled_pair
    noted(cluster)
    cluster.operator("foodctl", "put", "lamp", "on")
    cluster.operator("foodctl", "backup", "/run/backup")
    cluster.operator("pcs", "resource", "delete", RESOURCE)
    for node in cluster.hosts:
        cluster.operator("sh", "-c", f"rm -r /var/lib/food/* /run/food/{RESOURCE}", node=node)
    cluster.operator("pcs", "resource", "create", RESOURCE, "ocf:food:food", "promotable")
    *_, restore, _bootstrap = commands(cluster)
    cluster.operator("sh", "-c", restore.replace("FILE", "/run/backup --yes"))
    assert cluster.operator("foodctl", "get", "lamp") == "on"


@only_long
def test_data_of_an_external_resource_is_brought_back(tmp_path: Path) -> None:
    with new_cluster("lost-external", 2, tmp_path) as cluster, closing(Units(cluster.lab)) as units:
        for node in cluster.hosts:
            units.start(node)
        cluster.create("external=true")
        noted(cluster)
        cluster.operator("foodctl", "put", "lamp", "on")
        cluster.operator("pcs", "resource", "disable", RESOURCE, "--wait=60")
        for node in cluster.hosts:
            units.stop(node)
            cluster.sh(node, f"mv {DATA} {OLD}")
        for node in cluster.hosts:
            units.start(node)
        cluster.operator("pcs", "resource", "enable", RESOURCE)
        *steps, _restore, _bootstrap = commands(cluster)
        for step in steps:
            if "cleanup" in step:
                cluster.operator("crm_resource", "--wait")
                assert not any(cluster.states().values()), "Pacemaker has adopted food, so this step is needless"
            for node in cluster.hosts[: 1 if step.startswith("crm_resource") else None]:
                if step.startswith("systemctl"):
                    units.systemctl(node, *step.split()[1:])
                else:
                    cluster.sh(node, step.replace("/OLD", OLD))
            if "stop" in step:  # an operator is slower than Pacemaker's recovery
                cluster.wait(lambda: len({one.node for one in cluster.failures()}) == 2, "failures on both nodes")
                cluster.operator("crm_resource", "--wait")
        cluster.wait_primary_not()
        assert cluster.operator("foodctl", "get", "lamp") == "on"

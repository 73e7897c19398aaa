"""Two nodes as other tools configure them, with unusual names, or with a failed interface."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from cluster import doctor, recipes
from cluster.monitoring import conditions, wait_check
from cluster.operations import Cluster, assert_clean, new_cluster
from cluster.pairs import victim_and_survivor, wait_served
from lab import initial_files, layout
from support.marks import only_long

from food.conditions.catalog import Code
from food.foodctl.health.evaluation import CRITICAL, OK, WARNING

pytestmark = [pytest.mark.cluster, only_long]

PATIENT_S = 180.0
DEVICE = initial_files.FENCE_DEVICE


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide two nodes without `name:` in Corosync's node list, as crmsh 4.6 writes it."""
    with new_cluster("unusual-setups", 2, tmp_path_factory.mktemp("unusual"), token_ms=2000) as cluster:
        lab = cluster.lab
        lab.shut_down(*lab.nodes)
        conf = re.sub(r"(?m)^ *name: n\d\n", "", initial_files.corosync_conf(lab.settings, lab.nodes))
        for node in lab.nodes:
            layout.write(lab.path(node, layout.COROSYNC_CONF), conf)
        lab.start(*lab.nodes)
        lab.wait_online()
        assert ".name" not in lab.run("n1", ["corosync-cmapctl", "nodelist."]).stdout
        recipes.create_pair(cluster)
        yield cluster


def test_fencing_is_off_by_the_name_that_pacemaker_reads(pair: Cluster) -> None:
    for old, new in (("false", "true"), ("true", "false")):
        pair.set_property("stonith-enabled", old)
        pair.set_property("fencing-enabled", new)
        if pair.lab.crm_mon().find("summary/cluster_options").get("stonith-enabled") == "false":
            command = doctor.wait_finding(pair, "fencing-off").command
            wait_check(pair, "n1", WARNING, command)
            pair.operator("sh", "-ec", command)
            assert pair.lab.crm_mon().find("summary/cluster_options").get("stonith-enabled") == "true"
        wait_check(pair, "n1", OK)
        doctor.assert_silent(pair)
    pair.set_property("fencing-enabled", None)
    pair.set_property("stonith-enabled", None)


def test_the_primary_wins_a_fence_race_after_long_delays_were_shortened(pair: Cluster) -> None:
    pair.set_property("priority-fencing-delay", "60")
    pair.operator("pcs", "stonith", "update", DEVICE, "pcmk_delay_base=", "pcmk_delay_max=30")
    pair.operator("sh", "-ec", doctor.wait_finding(pair, "long-fencing-delay").command)
    doctor.assert_silent(pair)
    primary, backup = victim_and_survivor(pair, "primary")
    with pair.load(writers=2, readers=1) as load:
        pair.lab.cut(backup)
        pair.wait_alone(primary)
        assert pair.on() == [primary]
        wait_served(pair, load)
        # The survivor's own network works, so it is not reported.
        wait_check(pair, primary, WARNING, "ALONE")
        assert not conditions(pair, primary, Code.NETWORK_DOWN) + conditions(pair, primary, Code.NO_CARRIER)
        pair.repair()
    assert_clean(load)


def test_a_primary_without_its_address_is_critical_until_the_repair(pair: Cluster) -> None:
    pair.wait_failover_ready()
    primary, backup = victim_and_survivor(pair, "primary")
    address = pair.lab.address(primary)
    with pair.load(writers=2, readers=1) as load:
        pair.operator("sh", "-ec", "ip address flush dev eth0; ip link set eth0 down", node=primary)
        pair.wait_alone(primary)
        assert not pair.lab.on(backup)
        wait_check(pair, primary, CRITICAL, address)
        found = doctor.report(pair, node=primary).findings
        assert found[0].level == "danger" and address in found[0].text
        repair = f"ip address add {address}/{layout.PREFIX_LENGTH} dev eth0; ip link set eth0 up"
        pair.operator("sh", "-ec", repair, node=primary)
        wait_served(pair, load)
        wait_check(pair, primary, WARNING, "ALONE")
        pair.repair()
    assert_clean(load)


def test_nodes_without_names_fail_over(pair: Cluster) -> None:
    pair.set_property("priority-fencing-delay", "5s")
    primary, backup = victim_and_survivor(pair, "primary")
    wait_check(pair, backup, OK)
    with pair.load(writers=2, readers=1) as load:
        pair.lab.kill(primary)
        pair.wait_alone(backup)
        wait_served(pair, load)
        pair.repair()
    assert_clean(load)


def test_a_renamed_node_that_was_alone_serves_after_quorum_is_unblocked(pair: Cluster) -> None:
    """This leaves the nodes renamed, so it comes last."""
    lab = pair.lab
    pair.operator("foodctl", "put", "kept", "yes")
    lab.shut_down("n2")
    pair.wait_alone("n1")
    lab.shut_down("n1")
    lab.rename({"n1": "db", "n2": "db2"})
    lab.start("n1")
    wait_check(pair, "n1", CRITICAL, "quorum unblock")
    pair.operator("pcs", "quorum", "unblock", "--force")
    wait_check(pair, "n1", WARNING, "db is primary", "ALONE")
    assert pair.operator("foodctl", "get", "kept").strip() == "yes"

    # Before Pacemaker 3.0.2, a delay for db would also apply to db2.
    lab.start("n2")
    pair.wait(lambda: "db2" in pair.operator("crm_node", "--partition", node="n1"), "db2 to join", PATIENT_S)
    pair.operator("sh", "-ec", recipes.shell("two-nodes.pcs.sh")[-1], node="n1")
    assert pair.operator("crm_resource", "-r", DEVICE, "--get-parameter=pcmk_delay_base").strip() == "db2:1s"

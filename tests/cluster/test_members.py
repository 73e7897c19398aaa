"""foodctl member on a real cluster under load: replace a lost disk, add a node, remove one. No client sees an error.

Adding and removing nodes needs a lab of its own, because that of the other tests always has three.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from cluster.operations import CLONE, DATA, RESOURCE, WAIT_S, Cluster, Load, assert_clean, new_cluster
from cluster.pairs import wait_served
from support.marks import only_long

from food.conditions.catalog import Code
from food.foodctl.interface import UNAVAILABLE

pytestmark = pytest.mark.cluster


def without_errors(load: Load) -> None:
    """Assert that every write was acknowledged, and that the verdict is clean."""
    assert_clean(load)
    assert {write.outcome for write in load.history().writes} == {"ack"}


def listed(cluster: Cluster, node: str) -> Any:
    return cluster.foodctl("--output", "json", "member", "list", node=node, code=0).json()


def test_the_primary_loses_its_power_and_its_disk_and_is_replaced(settled: Cluster) -> None:
    lab, lost, others = settled.lab, settled.primary(), settled.backups()
    old = settled.wait_status(lost)["self"]["store"]
    with settled.load() as load:
        lab.kill(lost)
        primary = settled.wait_primary_not(lost)
        wait_served(settled, load)
        shutil.rmtree(lab.path(lost, DATA))
        settled.boot(lost)
        settled.wait_state(lost, f"foodctl member replace {lost}")
        settled.foodctl("member", "replace", lost, node=others[0], code=0)
        settled.settle()
        wait_served(settled, load)
    stores = listed(settled, lost)["stores"]
    assert [row["node"] for row in stores if row["voting"]] == lab.nodes and len(stores) == len(lab.nodes)
    assert old not in [row["store"] for row in stores]
    assert settled.primary() == primary
    without_errors(load)
    settled.assert_converged()


@only_long
def test_one_of_two_voters_continues_alone_beside_a_learner_and_adds_it(settled: Cluster) -> None:
    """The node that was away still becomes a member again by itself."""
    primary, (backup, learner) = settled.primary(), settled.backups()
    with settled.load() as load:
        settled.foodctl("member", "remove", learner, code=0)
        try:
            settled.wait_state(primary, "2 of 2 in sync")
            settled.wait_state(learner, "learner")
            settled.wait_failover_ready()
            settled.lab.kill(backup)
            settled.wait_alone(primary)
        finally:
            settled.foodctl("member", "add", learner, node=primary, code=0)
        assert {one["node"] for one in settled.wait_status(primary)["members"] if one["voting"]} == {primary, learner}
        wait_served(settled, load)
        settled.boot(backup)
        settled.settle()
    assert_clean(load)
    settled.assert_converged()


@only_long
@pytest.mark.parametrize("is_preferred_first", [True, False])
def test_a_preferred_learner_that_is_new_is_never_promoted(settled: Cluster, is_preferred_first: bool) -> None:
    """The node has no promotion score at all, like one that runs food for the first time."""
    learner = settled.backups()[0]
    move = ("crm_resource", "--resource", CLONE, "--move", "--promoted", "--node", learner)
    settled.foodctl("member", "remove", learner, code=0)
    try:
        settled.standby(learner)
        settled.operator("crm_resource", "--wait")
        settled.operator("crm_attribute", "--node", learner, "--name", f"master-{RESOURCE}", "--delete")
        mark = settled.mark()
        if is_preferred_first:
            settled.operator(*move)
        settled.standby(learner, on=False)
        settled.wait(lambda: settled.instances().get(learner) == "Unpromoted", "the learner's start")
        if not is_preferred_first:
            settled.operator(*move)
        settled.operator("crm_resource", "--wait", "--timeout=30s")
        assert not settled.failures()
        assert learner not in [action.node for action in settled.actions(mark, "promote")]
        assert is_preferred_first or not settled.actions(mark, "demote")
    finally:
        settled.operator("crm_resource", "--resource", CLONE, "--clear")
        settled.standby(learner, on=False)
        settled.wait_state(learner, f"foodctl member add {learner}")
        settled.foodctl("member", "add", learner, node=settled.wait_primary_not(learner), code=0)


@only_long
def test_a_majority_is_lost_for_good(tmp_path: Path) -> None:
    """Follow the handbook: force quorum on the remaining node, back up its store, and run `member survive`."""
    with new_cluster("majority-lost", 3, tmp_path) as cluster:
        cluster.create()
        cluster.operator("foodctl", "put", "before", "1")
        cluster.settle()
        *lost, left = cluster.hosts
        cluster.lab.kill(*lost)
        cluster.wait(lambda: not cluster.runs(left) and cluster.foodctl("status").code == UNAVAILABLE, "food's end")
        cluster.operator("pcs", "quorum", "expected-votes", "1", node=left)
        cluster.wait_state(left, Code.ISOLATED)
        cluster.operator("foodctl", "backup", "--stale", "/run/food.backup", node=left)
        cluster.operator("foodctl", "member", "survive", "--yes", node=left)
        cluster.wait_state(left, "primary")
        assert cluster.operator("foodctl", "get", "before", node=left) == "1"


@only_long
def test_a_store_is_replaced_and_the_plan_of_setup_is_offered_for_the_remaining_members(tmp_path: Path) -> None:
    def on_terminal(command: str) -> str:
        argv = ["script", "--quiet", "--return", "--command", command, "/dev/null"]
        print(output := cluster.lab.run("n1", argv, input="y\n", timeout_s=WAIT_S).stdout)
        return output

    def planned() -> list[Any]:
        return cluster.foodctl("--output", "json", "setup", "--dry-run", node="n1", code=0).json()["changes"]

    with new_cluster("offers", 3, tmp_path) as cluster:
        lab = cluster.lab
        cluster.foodctl("setup", "--yes", code=0)
        cluster.foodctl("switchover", "n1", code=0)
        cluster.foodctl("auth", "enable", code=0)
        old = cluster.wait_status("n2")["self"]["store"]
        cluster.foodctl("reinit", "n2", node="n2", code=0, timeout_s=WAIT_S)
        stores = listed(cluster, "n1")["stores"]
        assert [row["node"] for row in stores if row["voting"] and row["store"] != old] == lab.nodes

        lab.shut_down("n3")
        cluster.hosts = ["n1", "n2"]
        lab.list_nodes(*cluster.hosts)
        cluster.operator("crm_node", "-R", "n3", "--force", node="n1")
        cluster.wait_state("n1", Code.MEMBER_DEPARTED(node="n3").text)
        assert "The plan is applied" in on_terminal("foodctl member remove n3")
        assert not planned()
        assert "Plan for" not in on_terminal("foodctl member add n2")


@only_long
def test_a_node_is_added_and_one_is_removed(tmp_path: Path) -> None:
    with new_cluster("members", 4, tmp_path, spare=1) as cluster:
        lab = cluster.lab
        cluster.hosts = lab.settings.first_names
        cluster.create()
        primary, (stays, goes) = cluster.primary(), cluster.backups()
        with cluster.load() as load:
            lab.list_nodes(*lab.nodes)
            lab.start("n4")
            lab.wait_online()
            cluster.hosts = lab.nodes
            cluster.wait_state("n4", "foodctl member add n4")
            cluster.foodctl("member", "add", "n4", node=stays, code=0)
            cluster.settle()
            wait_served(cluster, load)
        without_errors(load)

        cluster.hosts = sorted((primary, stays, "n4"))
        with cluster.load() as load:
            lab.shut_down(goes)
            lab.list_nodes(*cluster.hosts)
            cluster.operator("crm_node", "-R", goes, "--force", node=primary)
            cluster.wait_state(primary, Code.MEMBER_DEPARTED(node=goes).text)
            cluster.foodctl("member", "remove", goes, node="n4", code=0)
            cluster.settle()
            wait_served(cluster, load)
        without_errors(load)
        found = listed(cluster, "n4")
        assert [row["node"] for row in found["stores"]] == cluster.hosts and found["number"] == 3

        lab.kill(primary)  # now the new node's vote is needed, and that of the removed one is not
        cluster.wait_primary_not(primary)
        cluster.foodctl("put", "k", "v", node="n4", code=0)

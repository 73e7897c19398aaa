"""foodctl member on a real cluster under load: replace a lost disk, add a node, remove one. No client sees an error.

Adding and removing nodes needs a lab of its own, because that of the other tests always has three.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster.operations import RESOURCE, Cluster, Load, assert_clean
from cluster.pairs import wait_served
from lab import Lab
from support.marks import only_long

pytestmark = pytest.mark.cluster

UNAVAILABLE = 3  # foodctl's exit code if nobody answers


@pytest.fixture
def growing(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Four nodes. Corosync knows only three of them, and n4 is off."""
    with Lab("cluster-members", 4, spare=1, install=True) as lab:
        found = Cluster(lab)
        found.directory = tmp_path_factory.mktemp("loads")
        yield found
        print(*found.diagnostics(), sep="\n")


def create(cluster: Cluster) -> None:
    cluster.operator("pcs", "resource", "create", RESOURCE, "ocf:food:food", "promotable")


def wait_for_members(cluster: Cluster, *nodes: str) -> None:
    """Wait until exactly these nodes vote, one of them is primary, and the others are in sync."""

    def so() -> bool:
        states = cluster.states()
        found = [states.get(node, "") for node in nodes]
        primaries = [state for state in found if state.startswith("primary")]
        in_sync = [state for state in found if state.startswith("backup") and state.endswith("in sync")]
        return len(in_sync) == len(nodes) - 1 and [*map(ends, primaries)] == [f"{len(nodes)} of {len(nodes)} in sync"]

    cluster.wait(so, f"{', '.join(nodes)} in sync, and nobody else")


def ends(state: str) -> str:
    return state.rpartition(", ")[2]


def state_says(cluster: Cluster, node: str, words: str) -> None:
    """Wait until the node attribute food-state contains these words, and print it."""
    cluster.wait(lambda: words in cluster.states().get(node, ""), f"{words!r} in the state of {node}")
    cluster.log(f"{node}: {cluster.states()[node]}")


def without_errors(load: Load) -> None:
    """Assert that every write was acknowledged, and that the verdict is clean."""
    assert_clean(load)
    assert {write.outcome for write in load.history().writes} == {"ack"}


def listed(cluster: Cluster, node: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(cluster.operator("foodctl", "--output", "json", "member", "list", node=node))
    return found


def test_a_disk_is_lost_and_replaced(settled: Cluster) -> None:
    lab, primary, (other, lost) = settled.lab, settled.primary(), settled.backups()
    old = settled.status(lost)["self"]["store"]
    with settled.load() as load:
        lab.kill(lost)
        lab.wait_fenced(lost)
        shutil.rmtree(lab.path(lost, f"/var/lib/food/{RESOURCE}"))
        lab.start(lost)
        state_says(settled, lost, f"foodctl member replace {lost}")
        settled.log(settled.operator("foodctl", "member", "replace", lost, node=other).strip())
        wait_for_members(settled, *lab.nodes)
        wait_served(settled, load)
    stores = listed(settled, lost)["stores"]
    assert [row["node"] for row in stores if row["voting"]] == lab.nodes and len(stores) == len(lab.nodes)
    assert old not in [row["store"] for row in stores]
    assert settled.primary() == primary
    without_errors(load)
    settled.assert_converged()


@only_long
def test_a_majority_is_lost_for_good(tmp_path: Path) -> None:
    """Follow the handbook: force quorum on the remaining node, back up its store, and run `member survive`."""
    with Lab("majority-lost", 3, install=True) as lab:
        cluster = Cluster(lab)
        cluster.directory = tmp_path
        cluster.create()
        cluster.operator("foodctl", "put", "before", "1")
        cluster.settle()
        *lost, left = lab.nodes
        for node in lost:
            lab.kill(node)
        cluster.wait(lambda: lab.run(left, ["foodctl", "status"], check=False).returncode == UNAVAILABLE, "food's end")
        cluster.operator("pcs", "quorum", "expected-votes", "1", node=left)
        cluster.wait_state(left, "no answer from")
        cluster.operator("foodctl", "backup", "--stale", "/run/food.backup", node=left)
        cluster.operator("foodctl", "member", "survive", "--yes", node=left)
        cluster.wait_state(left, "primary")
        assert cluster.operator("foodctl", "get", "before", node=left) == "1"


@only_long
def test_a_node_is_added_and_one_is_removed(growing: Cluster) -> None:
    lab = growing.lab
    create(growing)
    wait_for_members(growing, "n1", "n2", "n3")
    primary = growing.primary()
    stays, goes = (node for node in lab.settings.first_names if node != primary)
    left = sorted((primary, stays, "n4"))
    with growing.load(nodes=lab.settings.first_names) as load:
        growing.log("n4 is added to Corosync")
        lab.list_nodes("n1", "n2", "n3", "n4")
        lab.start("n4")
        lab.wait_online()
        state_says(growing, "n4", "foodctl member add n4")
        growing.log(growing.operator("foodctl", "member", "add", "n4", node=stays).strip())
        wait_for_members(growing, "n1", "n2", "n3", "n4")
        wait_served(growing, load)
    without_errors(load)
    with growing.load(nodes=left) as load:
        growing.log(f"{goes} is removed from Corosync")
        lab.shut_down(goes)
        lab.list_nodes(*left)
        growing.operator("crm_node", "-R", goes, "--force", node=primary)
        state_says(growing, primary, f"{goes} left Corosync, but is still a voter: foodctl member remove {goes}")
        growing.log(growing.operator("foodctl", "member", "remove", goes, node="n4").strip())
        wait_for_members(growing, *left)
        wait_served(growing, load)
    without_errors(load)
    found = listed(growing, "n4")
    assert [row["node"] for row in found["stores"]] == left and found["number"] == 3
    growing.log(f"{primary} loses its power: the new node's vote is needed, and that of {goes} is not")
    lab.kill(primary)
    lab.wait_fenced(primary)
    growing.wait_primary_not(primary)
    growing.operator("foodctl", "put", "k", "v", node="n4")


@only_long
def test_three_of_four_bootstrap_by_command_and_the_fourth_is_added(growing: Cluster) -> None:
    """n4 is in Corosync's list but has never run. The first start would wait for it; the operator does not want to."""
    lab = growing.lab
    lab.list_nodes("n1", "n2", "n3", "n4")
    create(growing)
    state_says(growing, "n1", "first start needs every node: waiting for n4")
    growing.log(growing.operator("foodctl", "member", "found", "n1", "n2", "n3", "--yes", node="n2").strip())
    wait_for_members(growing, "n1", "n2", "n3")
    with growing.load(nodes=["n1", "n2", "n3"]) as load:
        lab.start("n4")
        lab.wait_online()
        state_says(growing, "n4", "foodctl member add n4")
        growing.log(growing.operator("foodctl", "member", "add", "n4", node="n4").strip())
        wait_for_members(growing, "n1", "n2", "n3", "n4")
        wait_served(growing, load)
    without_errors(load)

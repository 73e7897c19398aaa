"""Tests membership changes during cut links and crashes, with two members and a third node that does not vote.

Either member may continue alone once its peer has terminated. So a change needs both, even with a majority otherwise.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import pytest
from cluster.nemesis.faults import Faults
from cluster.operations import Cluster, Load, assert_clean
from cluster.pairs import LEADS, assert_writes_wait, right_after, times_logged, wait_served
from lab import Lab
from support.marks import only_long

pytestmark = [pytest.mark.cluster, only_long]


class Scene(NamedTuple):
    """The cluster under load, and its nodes by the roles that they have when a test begins."""

    cluster: Cluster
    load: Load
    primary: str
    backup: str
    learner: str


@pytest.fixture(scope="module")
def three_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Lab("two-of-three", 3, install=True) as lab:
        cluster = Cluster(lab)
        cluster.directory = tmp_path_factory.mktemp("two-of-three")
        cluster.create()
        yield cluster


@pytest.fixture
def scene(three_nodes: Cluster) -> Iterator[Scene]:
    """Provide two voters and a learner under load. Afterwards all three become members, and must have equal data."""
    cluster, faults = three_nodes, Faults(three_nodes)
    faults.operator_helps = False
    cluster.repair()
    primary, (backup, learner) = cluster.primary(), cluster.backups()
    cluster.operator("foodctl", "member", "remove", learner)
    cluster.wait_state(primary, "2 of 2 in sync")
    cluster.wait_state(learner, "learner")
    with cluster.load() as load:
        yield Scene(cluster, load, primary, backup, learner)
        faults.recover(lambda: all(map(cluster.status, cluster.hosts)), "food on every node")
        wait_served(cluster, load)
        for node in cluster.hosts:
            cluster.operator("foodctl", "member", "add", node)
        cluster.settle()
    assert_clean(load)
    cluster.assert_converged()


def voters(cluster: Cluster, node: str) -> set[str]:
    """Return the voters in this node's newest membership."""
    return {member["node"] for member in cluster.status(node)["members"] if member["voting"]}


def pending(cluster: Cluster, node: str) -> bool:
    return bool(cluster.status(node)["self"]["member_list_pending"])


def begin_change(scene: Scene, op: str, *cut_off: str) -> None:
    """Cut these nodes off and, before the primary notices, ask it to add the learner or remove the backup."""
    cluster, load, primary, backup, learner = scene
    node = learner if op == "add" else backup
    number, store = cluster.status(primary)["self"]["member_list"], cluster.status(node)["self"]["store"]
    with right_after(cluster, primary, "change", str(number), op, node, store):
        for one in cut_off:
            cluster.lab.cut(one, links="food")
    assert_writes_wait(cluster, load, f"writes wait: {backup} is silent")
    assert pending(cluster, primary)


@pytest.mark.parametrize("learner_has_it", [True, False], ids=["the learner has the list", "only the primary has it"])
def test_primary_dies_while_it_adds_a_member_with_a_link_cut(scene: Scene, learner_has_it: bool) -> None:
    """The backup continues alone and dies too. The others are a majority of the new membership, but must not lead."""
    cluster, load, primary, backup, learner = scene
    begin_change(scene, "add", *([backup] if learner_has_it else [backup, learner]))
    assert (learner in voters(cluster, learner)) == learner_has_it
    cluster.lab.kill(primary)
    cluster.wait_alone(backup)
    wait_served(cluster, load)
    cluster.lab.wait_fenced(primary)
    cluster.lab.kill(backup)
    led = [times_logged(cluster, node, LEADS) for node in (primary, learner)]
    cluster.lab.heal()
    cluster.lab.start(primary)
    cluster.wait(lambda: cluster.status(primary), f"food on {primary}")
    cluster.lab.wait_fenced(backup)
    assert_writes_wait(cluster, load, f"no answer from {backup}")
    assert [times_logged(cluster, node, LEADS) for node in (primary, learner)] == led


@pytest.mark.parametrize("op", ["add", "remove"])
def test_primary_restarts_during_a_membership_change_with_a_link_cut(scene: Scene, op: str) -> None:
    """The backup continues alone with every acknowledged write. The restarted daemon has the change, and waits."""
    cluster, load, primary, backup, _ = scene
    begin_change(scene, op, backup)
    pid, led = cluster.daemon(primary), times_logged(cluster, primary, LEADS)
    cluster.operator("kill", "-KILL", str(pid), node=primary)
    cluster.wait_restarted(primary, pid)
    cluster.wait_alone(backup)
    wait_served(cluster, load)
    assert pending(cluster, primary)
    assert times_logged(cluster, primary, LEADS) == led


@pytest.mark.parametrize("op", ["add", "remove"])
def test_pending_change_is_committed_once_the_backup_is_fenced(scene: Scene, op: str) -> None:
    cluster, load, primary, backup, learner = scene
    begin_change(scene, op, backup)
    cluster.lab.kill(backup)
    wait_served(cluster, load)
    assert not pending(cluster, primary)
    assert voters(cluster, primary) == ({primary, backup, learner} if op == "add" else {primary})


def test_a_member_is_added_while_the_primary_is_alone(scene: Scene) -> None:
    """The node that was away still becomes a member again by itself."""
    cluster, load, primary, backup, learner = scene
    cluster.lab.kill(backup)
    cluster.wait_alone(primary)
    cluster.operator("foodctl", "member", "add", learner, node=primary)
    assert voters(cluster, primary) == {primary, learner}
    wait_served(cluster, load)
    cluster.lab.wait_fenced(backup)
    cluster.lab.start(backup)
    cluster.wait_state(primary, "3 of 3 in sync")

"""The recipes of deploy/recipes for crmsh, in a cluster that was set up without pcs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import recipes
from cluster.operations import CLONE, RESOURCE, Cluster, assert_clean, new_cluster
from lab import initial_files
from support.marks import only_long

pytestmark = pytest.mark.cluster


@pytest.fixture
def by_crmsh(tmp_path: Path) -> Iterator[Cluster]:
    """Provide a separate cluster that was set up without pcs."""
    with new_cluster("crmsh", 2, tmp_path) as cluster:
        yield cluster


@only_long
def test_crmsh_alone(by_crmsh: Cluster, tmp_path: Path) -> None:
    """The recipe creates the clone with both monitors, and the virtual IP follows when the role moves."""
    cluster = by_crmsh
    for command in recipes.crmsh("food.crm", tmp_path):
        cluster.operator("sh", "-ec", command)
    cluster.settle()
    recipes.assert_sane(cluster)
    text = cluster.operator("crm", "configure", "show", RESOURCE)
    assert "op monitor interval=10s role=Promoted" in text and "op monitor interval=11s role=Unpromoted" in text

    before = recipes.undisturbed(cluster)
    for command in recipes.crmsh("two-nodes.crm", tmp_path):
        cluster.operator("sh", "-ec", command)
    assert "priority=1" in cluster.operator("crm", "configure", "show", RESOURCE)
    assert ":1s" in cluster.operator("crm", "resource", "param", initial_files.FENCE_DEVICE, "show", "pcmk_delay_base")
    for command in recipes.crmsh("vip.crm", tmp_path):
        cluster.operator("sh", "-ec", command)
    recipes.wait_vip(cluster)
    recipes.wait_listening_on_vip(cluster)
    cluster.settle()
    assert recipes.undisturbed(cluster) == before, "the recipe disturbed the clone"
    recipes.assert_sane(cluster)

    with recipes.only_the_vip(cluster.lab), cluster.load(at=recipes.VIP) as load:
        old = cluster.primary()
        cluster.operator("crm_resource", "--ban", "--resource", CLONE, "--node", old, "--promoted")
        cluster.wait_primary_not(old)
        recipes.wait_vip(cluster)
        cluster.settle()
        cluster.operator("crm", "resource", "clear", CLONE)
        cluster.settle()
    assert_clean(load)

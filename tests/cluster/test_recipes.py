"""The recipes of deploy/recipes as they are written, with pcs; a virtual IP follows the primary."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from typing import Any

import pytest
from cluster import doctor, recipes
from cluster.operations import CLONE, RESOURCE, Cluster, assert_clean, now
from support.marks import only_long

pytestmark = pytest.mark.cluster

MOVES = 5
VIP_RESOURCE = "food-vip"
LONGEST_GAP_MS = 10_000


def move_gaps(cluster: Cluster, what: str, figures: Any, at: str = "") -> float:
    """The median write gap of some moves, for clients that know only the address `at`, or else the nodes' own."""
    gaps = []
    for _ in range(MOVES):
        with cluster.load(at=at) as load:
            began, _ = now()
            cluster.operator("pcs", "resource", "move", CLONE, "--promoted")
            cluster.settle()
        gaps.append(load.gap_ms(began))
        assert_clean(load)
    figures(f"move, clients at {what}: write gap", statistics.median(gaps))
    print(f"{what}: {gaps}")
    return statistics.median(gaps)


@pytest.fixture
def without_vip(settled: Cluster) -> Iterator[Cluster]:
    """There is no virtual IP before and after the test."""
    yield settled
    node = settled.on()[0]
    settled.lab.run(node, ["pcs", "resource", "delete", VIP_RESOURCE], check=False, timeout_s=90)
    settled.operator("pcs", "resource", "update", RESOURCE, "client_addresses=")


@only_long
def test_a_virtual_ip_follows_the_primary(without_vip: Cluster, figures: Any) -> None:
    cluster = without_vip
    plain = move_gaps(cluster, "the nodes' addresses, no virtual IP", figures)
    before = recipes.undisturbed(cluster)
    with cluster.load() as load:
        for line in recipes.shell("vip.pcs.sh"):
            cluster.operator("sh", "-ec", line)
        recipes.wait_vip(cluster)
        recipes.wait_heard_everywhere(cluster)
        cluster.settle()
        assert recipes.undisturbed(cluster) == before, "the recipe disturbed the clone"
    assert_clean(load)
    recipes.assert_sane(cluster)
    doctor.assert_silent(cluster)

    with recipes.only_the_vip(cluster.lab):
        gap = move_gaps(cluster, "the virtual IP alone", figures, recipes.VIP)
        recipes.wait_vip(cluster)
        old, pid = cluster.primary(), cluster.daemon(cluster.primary())
        with cluster.load(at=recipes.VIP) as load:
            at, _ = now()
            cluster.operator("kill", "-KILL", str(pid), node=old)
            cluster.wait_primary_not(old)
            recipes.wait_vip(cluster)
            cluster.settle()
    killed = load.gap_ms(at)
    figures("kill -9 of the primary, clients at the virtual IP alone: write gap", killed)
    assert max(gap, killed) < LONGEST_GAP_MS
    assert_clean(load)
    figures("what the virtual IP adds to a move", gap - plain)

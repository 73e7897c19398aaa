"""The primary is cut off from everything, and fencing is disabled on purpose: Pacemaker promotes a second node.

The old primary must neither acknowledge a write that the new one's log lacks, nor answer a linearizable read with old
data.
"""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
from cluster.operations import RESOURCE, Cluster, assert_clean
from lab import Lab, baselines
from support.marks import only_long, only_release

pytestmark = pytest.mark.cluster

# What Pacemaker does in the part without quorum: nothing, which is the worst case; stop everything; or freeze.
POLICIES = "ignore", pytest.param("stop", marks=only_long), pytest.param("freeze", marks=only_release)
ACKS = 100


@pytest.fixture(scope="module")
def unfenced(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Lab("cluster-cut-off", 3, fencing=False, install=True) as lab:
        found = Cluster(lab)
        found.directory = tmp_path_factory.mktemp("cut-off")
        found.create()
        yield found


@pytest.mark.parametrize("policy", POLICIES)
def test_unfenced_old_primary_serves_neither_writes_nor_linearizable_reads(unfenced: Cluster, policy: str) -> None:
    cluster = unfenced
    cluster.operator("pcs", "property", "set", f"no-quorum-policy={policy}")
    cluster.settle()
    old, rest = cluster.primary(), cluster.backups()
    with cluster.load("--shared", nodes=rest) as outside:
        counters = ("--read-counters", f"{outside.name}:4")
        with cluster.load("--shared", *counters, host=old, writers=2, readers=2) as inside:
            cluster.lab.cut(old)
            cut = time.monotonic()
            cluster.log(f"{old} is cut off from {' and '.join(rest)}, Corosync too; no-quorum-policy is {policy}")
            cluster.wait(
                lambda: baselines.promoted_node(cluster.lab, RESOURCE, rest[0]) in rest, "a primary among the others"
            )
            promoted = time.monotonic()
            new = baselines.promoted_node(cluster.lab, RESOURCE, rest[0])
            cluster.wait(lambda: outside.acknowledged(promoted) > ACKS, "writes of the majority")
            believed = baselines.promoted_node(cluster.lab, RESOURCE, old)
            cluster.log(f"promoted by the others' books: {new}; by {old}'s: {believed or 'nobody'}")
            asked = cluster.lab.run(old, ["foodctl", "--timeout", "2", "get", f"{outside.name}/first"], check=False)
            cluster.log(f"a linearizable read on {old}: exit code {asked.returncode}: {asked.stderr.strip()}")
            assert asked.returncode == 3, "the isolated node answered a linearizable read"
            healed = time.monotonic()
            cluster.lab.heal()
            cluster.settle()
    cluster.reasons()
    assert not inside.acknowledged(cut, healed), "acknowledged without a majority"
    assert_clean(outside, inside)
    cluster.assert_converged()

"""The primary is cut off from everything, and fencing is disabled on purpose: Pacemaker promotes a second node.

The old primary must neither acknowledge a write that the new one's log lacks, nor answer a linearizable read with old
data.
"""

from __future__ import annotations

import time

import pytest
from cluster.operations import RESOURCE, Cluster, assert_clean
from lab import baselines
from support.marks import only_long, only_release

from food.foodctl.interface import UNAVAILABLE

pytestmark = pytest.mark.cluster

# What Pacemaker does in the part without quorum: nothing, which is the worst case; stop everything; or freeze.
POLICIES = "ignore", pytest.param("stop", marks=only_release), pytest.param("freeze", marks=only_release)
ACKS = 20


@only_long
@pytest.mark.parametrize("policy", POLICIES)
def test_unfenced_old_primary_serves_neither_writes_nor_linearizable_reads(settled: Cluster, policy: str) -> None:
    old, rest = settled.primary(), settled.backups()
    with (
        settled.with_property("stonith-enabled", "false"),
        settled.with_property("no-quorum-policy", policy),
        settled.load("--shared", nodes=rest) as outside,
        settled.load("--shared", "--read-counters", f"{outside.name}:4", host=old, writers=2) as inside,
    ):
        settled.lab.cut(old)
        cut = time.monotonic()
        try:
            settled.wait(lambda: baselines.promoted_node(settled.lab, RESOURCE, rest[0]) in rest, "another primary")
            promoted = time.monotonic()
            settled.wait(lambda: outside.acknowledged(promoted) > ACKS, "writes of the majority")
            settled.foodctl("--timeout=2", "get", f"{outside.name}/first", node=old, code=UNAVAILABLE)
        finally:  # before fencing is enabled again, or each side would fence the other
            healed = time.monotonic()
            settled.lab.heal()
            settled.lab.wait_online()
            settled.settle()
    settled.reasons()
    assert not inside.acknowledged(cut, healed), "acknowledged without a majority"
    assert_clean(outside, inside)
    settled.assert_converged()

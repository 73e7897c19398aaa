"""A store that fills the default quota of a 4 GiB node with small keys, under Pacemaker's default timeouts."""

import time

import pytest
from cluster import takeovers
from cluster.operations import DATA
from support.large_store import fill_store
from support.marks import only_long, only_release

from food.core.memory_budget import MIB, MemoryBudget
from food.core.state.growth import KEY_BYTES

pytestmark = [pytest.mark.cluster, only_long, pytest.mark.timeout(1_800)]

MEMORY_BYTES = 4_096 * MIB
QUOTA_BYTES = MemoryBudget.of(MEMORY_BYTES).default_quota
KEYS = (QUOTA_BYTES - MIB) // (KEY_BYTES + 8)
LOAD_S = 1_500.0


def key_of(number):
    return b"%08x" % (number * 2_654_435_761 % 2**32)  # distinct, and in no order


def assert_serves(cluster, node):
    cluster.foodctl("put", "written", node, node=node, code=0)
    cluster.foodctl("get", key_of(KEYS - 1).decode(), node=node, code=0)
    assert cluster.wait_status(node)["keys"] == KEYS + 1
    peak_kib = cluster.sh(node, f"awk '/VmHWM/ {{print $2}}' /proc/{cluster.daemon(node)}/status")
    assert int(peak_kib) * 1_024 < MEMORY_BYTES * 7 // 8
    assert not cluster.failures()


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """Provide a pair in standby, of which n1 has the store and may serve alone."""
    parameters = takeovers.TAKEOVER, f"quota_mib={QUOTA_BYTES // MIB}"
    with takeovers.cluster_for("pair", tmp_path_factory.mktemp("large-store"), *parameters) as cluster:
        cluster.wait_failover_ready()
        cluster.standby("n2")
        cluster.wait_alone("n1")
        cluster.standby("n1")
        cluster.wait(lambda: not cluster.runs("n1") and cluster.idle(), "the stop")
        fill_store(cluster.lab.path("n1", DATA), "n1", ((key_of(number), b"") for number in range(KEYS)))
        cluster.sh("n1", f"chown -R food: {DATA}")
        cluster.standby("n1", on=False)
        yield cluster


def test_the_store_starts_and_serves(pair, figures):
    began = time.monotonic()
    pair.wait(lambda: pair.failures() or "Promoted" in pair.instances().values(), "the promotion", LOAD_S)
    figures(f"start with {KEYS:,} keys", round(time.monotonic() - began), "s")
    assert_serves(pair, "n1")


@only_release
def test_the_other_node_receives_it_and_takes_over(pair):
    pair.standby("n2", on=False)
    pair.wait(lambda: pair.failures() or pair.status("n2").get("keys") == KEYS + 1, "the snapshot", LOAD_S)
    pair.wait_failover_ready()
    pair.standby("n1")
    assert pair.wait_primary_not("n1") == "n2"
    assert_serves(pair, "n2")

"""Two nodes with the short consensus timeout lose each other, and each tries to fence the other with a slow device.

FOOD_RACES=N sets the number of races.
"""

import os

import pytest
from cluster import recipes
from cluster.operations import RESOURCE, assert_clean, new_cluster
from cluster.pairs import FENCE_CALLS, other, wait_served, wrap_fence_agent
from support.long import size
from support.marks import only_long

pytestmark = [pytest.mark.cluster, only_long]

RACES = int(os.environ.get("FOOD_RACES") or size(1, 1, 4))
# The survivor is the next DC. In this order, each node is the primary both as the DC and while it must elect itself.
PRIMARIES = ("n1", "n2", "n2", "n1")
FENCE_DEVICE_S = 2


def race(cluster, load, primary):
    lab, backup = cluster.lab, other(cluster, primary)
    recipes.move_role(lab, RESOURCE, primary)
    cluster.settle()
    cluster.wait_failover_ready()
    assert cluster.primary() == primary
    for node in lab.nodes:
        lab.run(node, ["truncate", "--size=0", FENCE_CALLS])
    lab.cut(primary)
    cluster.wait(lambda: cluster.on() != cluster.hosts, "the fencing")
    assert cluster.on() == [primary]
    # The lab's agent dies with its node, but a real device would carry out a request that it has accepted.
    assert not lab.path(backup, FENCE_CALLS).read_text(), "both nodes reached their fence device"
    assert lab.path(primary, FENCE_CALLS).read_text() == "called\n"
    wait_served(cluster, load)
    lab.heal()
    cluster.boot(backup)
    wrap_fence_agent(cluster, backup, takes_s=FENCE_DEVICE_S)
    cluster.settle()


@pytest.mark.timeout(300 + 120 * RACES)
def test_only_the_primary_survives_each_race(tmp_path):
    with new_cluster("race", 2, tmp_path, token_ms=recipes.DEFAULT_TOKEN_MS) as cluster:
        lab = cluster.lab
        wrap_fence_agent(cluster, *cluster.hosts, takes_s=FENCE_DEVICE_S)
        cluster.create()
        recipes.apply_recommended(lab)
        recipes.change_consensus(recipes.shell_runner(lab), lab.nodes)
        with cluster.load() as load:
            for number in range(RACES):
                race(cluster, load, PRIMARIES[number % len(PRIMARIES)])
        assert_clean(load)
        cluster.assert_converged()
        # The file has survived the reboots, and a reload alone undoes the setting.
        for node in lab.nodes:
            lab.run(node, ["sh", "-c", recipes.consensus_command("verify")])
        recipes.change_consensus(recipes.shell_runner(lab), lab.nodes, "unset")

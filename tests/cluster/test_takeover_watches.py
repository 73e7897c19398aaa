"""Watches of real clients on the recommended pair, whose primary loses its network.

tests/simulator/test_watches_in_outages.py has the other situations, and the exact bounds.
"""

import contextlib

import pytest
from cluster import takeovers
from cluster.pairs import wrap_fence_agent
from lab import layout
from support.marks import only_long

from food.gateway.backend.connectivity import FENCING_S

pytestmark = [pytest.mark.cluster, only_long]

KEY_FILE = "/run/client.key"
UNPLUG = """table inet unplugged {
    chain input { type filter hook input priority 0; iif eth0 drop; }
    chain output { type filter hook output priority 0; oif eth0 drop; }
}"""


def test_watches_follow_a_takeover_and_end_on_the_isolated_node_before_its_fencing(tmp_path):
    with (
        takeovers.cluster_for("pair", tmp_path, takeovers.TAKEOVER, "etcd_port=2379") as cluster,
        contextlib.ExitStack() as stack,
    ):
        takeovers.wait_takeover_ready(cluster)
        lab, old, (survivor,) = cluster.lab, cluster.primary(), cluster.backups()
        lab.run_client(["install", "-m", "600", "/dev/stdin", KEY_FILE], input=cluster.foodctl("client-key").out)

        def watch(name, host, *command):
            with (log := tmp_path / f"watch-{name}").open("w") as file:
                process = lab.popen(host, [*command, "watch", "k"], stdout=file, stderr=file)
            stack.callback(process.wait)
            stack.callback(process.kill)
            return log

        def watch_remotely(*nodes):
            endpoints = ",".join(f"{lab.address(node)}:10001" for node in nodes)
            return watch("-".join(nodes), layout.CLIENT, "foodctl", "--endpoints", endpoints, "--key-file", KEY_FILE)

        isolated = watch("isolated", old, "etcdctl")
        following = [watch("etcd", survivor, "etcdctl"), watch("local", survivor, "foodctl")]
        following += [watch_remotely(old), watch_remotely(old, survivor), watch_remotely(survivor, old)]

        def have_all_begun():
            cluster.foodctl("put", "k", "first-value", code=0)
            return all("first-value" in log.read_text() for log in (isolated, *following))

        cluster.wait(have_all_begun, "the start of the watches")
        wrap_fence_agent(cluster, survivor)
        cluster.sh(survivor, "touch /run/fence-hold")
        lab.run(old, ["nft", "-f", "-"], input=UNPLUG)
        cluster.wait(lambda: "no leader" in isolated.read_text(), "the end of the isolated watch", FENCING_S / 2)
        cluster.sh(survivor, "rm /run/fence-hold")
        cluster.foodctl("put", "k", "second-value", node=survivor, code=0)
        cluster.wait(lambda: all("second-value" in log.read_text() for log in following), "the new primary's write")
        cluster.wait(lambda: not lab.on(old), "the fencing")
        cluster.foodctl("put", "k", "third-value", node=survivor, code=0)
        cluster.wait(lambda: all("third-value" in log.read_text() for log in following), "a write after the fencing")
        assert [log.read_text().count("second-value") for log in following] == [1] * len(following)

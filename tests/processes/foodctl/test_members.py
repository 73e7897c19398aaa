"""foodctl member on real daemons under load: replace a disk, add or remove a node, bootstrap with two of three."""

from __future__ import annotations

import json
import signal
import subprocess
import time
from typing import Any

from support.daemons import (
    Cluster,
    Node,
    query_node,
    report,
    seen_by,
    wait_for_failover_readiness,
    wait_for_same_state,
    why,
)
from support.marks import only_long
from support.paths import ROOT
from support.waiting import eventually

from food.conditions.catalog import Code
from food.core.raft.membership import RESPONSIVE_MS

PORT = 19_960
ALL = {f"n{i}": f"127.0.1.{i}" for i in range(1, 5)}


def member(cluster: Cluster, *words: str, code: int = 0) -> Any:
    """Run `foodctl member` with only n2's endpoint, and return its JSON. A backup node names the primary."""
    return cluster["n2"].foodctl("--output", "json", "member", *words, code=code).json()


def changed(result: Any) -> tuple[int, list[str]]:
    """Return the new member list's version and nodes."""
    return result["number"], [node for node, _ in result["members"]]


def members(node: Node) -> list[str]:
    return sorted(row["node"] for row in report(node)["members"] if row["voting"])


def votes(primary: Node, name: str) -> list[bool]:
    """Return, for each store of that node that the primary knows, whether it votes."""
    return sorted(row["voting"] for row in report(primary)["members"] if row["node"] == name)


def wiped(node: Node) -> str:
    """Restart the node with an empty disk, and return the ID of the store that it lost."""
    store = str(report(node)["self"]["store"])
    node.wipe()
    node.start()
    return store


@only_long
def test_a_lost_disk_is_replaced_under_load(cluster: Cluster) -> None:
    n1, n2, n3 = cluster
    with cluster.load() as load:
        old = wiped(n3)
        eventually("the remedy is named", lambda: "foodctl member replace n3" in why(n3).text)
        eventually("the primary sees both stores", lambda: votes(n1, "n3") == [False, True])
        assert "foodctl member replace n3" in member(cluster, "add", "n3", code=6)["error"]
        with load.at_full_speed():
            assert changed(member(cluster, "replace", "n3")) == (3, ["n1", "n2", "n3"])
        assert "done" in member(cluster, "replace", "n3"), "nothing is left to do"
        listed = member(cluster, "list")
        assert listed["number"] == 3 and all(row["voting"] for row in listed["stores"])
        assert old not in [row["store"] for row in listed["stores"]]
        n2.kill()  # from now on every write needs the new disk
        load.stop_and_check()
    eventually("n3 is eligible", lambda: n3.score == 100)


@only_long
def test_a_node_is_added_and_one_removed_under_load() -> None:
    with Cluster(4, PORT) as cluster:
        n1, _, n3, n4 = cluster
        n4.kill()
        three = {name: at for name, at in ALL.items() if name != "n4"}
        for node in cluster:
            if node.alive:
                node.send(nodes=three)
        cluster.promote("n1")
        with cluster.load() as load:
            for node in cluster:
                if node.alive:
                    node.send(nodes=ALL)
            n4.start()
            eventually("it is a learner", lambda: "foodctl member add n4" in why(n4).text)
            with load.at_full_speed():
                assert changed(member(cluster, "add", "n4")) == (2, ["n1", "n2", "n3", "n4"])
            for node in cluster:
                node.send(nodes={name: at for name, at in ALL.items() if name != "n3"})
            n3.kill()
            left = "foodctl member remove n3"
            eventually("what is left over is named", lambda: left in n1.request("status")["status"])
            assert seen_by(n1, "n3")["state_code"] == "member_departed"
            with load.at_full_speed():
                assert changed(member(cluster, "remove", "n3")) == (3, ["n1", "n2", "n4"])
            assert left not in n1.request("status")["status"]
            assert "n3" not in [row["node"] for row in report(n1)["members"]]
            assert "2 of 3" in n1.foodctl("member", "list", code=0).out
            load.stop_and_check()
        wait_for_same_state(cluster, "n1", "n2", "n4")
        n1.kill()
        cluster.promote("n4")
        assert members(n4) == ["n1", "n2", "n4"]


@only_long
def test_two_of_three_bootstrap_and_the_third_is_added() -> None:
    with Cluster(3, PORT) as cluster:
        n1, n2, n3 = cluster
        n3.wipe()
        eventually("n1 and n2 know each other", lambda: why(n2).text == Code.BOOTSTRAP_NEEDS_ALL(missing="n3").text)
        assert "n9" in member(cluster, "bootstrap", "n1", "n9", code=6)["error"]
        assert "not bootstrapped" in n2.foodctl("member", "list", code=0).out

        def is_ready() -> bool:
            """The members are known, but Pacemaker has not promoted anybody yet."""
            done = n2.foodctl("--timeout", 1, "member", "bootstrap", "n1", "n2", "--yes")
            return done.code == 4 and Code.BOOTSTRAP_READY().text in done.err

        eventually("it is ready", is_ready)
        cluster.promote("n1")
        assert member(cluster, "bootstrap", "n1", "n2") == {"number": 1, "members": ["n1", "n2"]}, "done already"
        assert "n1, n2" in member(cluster, "bootstrap", "n1", code=6)["error"]
        assert query_node(n1, [0, "m", ["found", ["n1"]]])[1] == "refused"
        n3.start()
        eventually("it is a learner", lambda: "foodctl member add n3" in why(n3).text)
        n2.kill(signal.SIGSTOP)  # as if it were just starting
        eventually("n1 misses n2", lambda: why(n1).code is Code.PEER_SILENT)
        time.sleep(RESPONSIVE_MS / 1000)
        argv = n1.foodctl.argv("--output", "json", "member", "add", "n3")
        with subprocess.Popen(argv, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as adding:
            waits = adding.stderr.readline()
            n2.kill(signal.SIGCONT)
            assert "n2" in waits
            out, errors = adding.communicate()
        assert (adding.returncode, errors) == (0, "") and changed(json.loads(out)) == (2, ["n1", "n2", "n3"])
        cluster_id = report(n1)["cluster"]
        stores = [[row["node"], row["store"]] for row in report(n1)["members"]]
        repeated = query_node(n1, [0, "m", ["add", 1, *stores[2], False]])
        assert repeated == [0, 0, [2, cluster_id, stores]]
        assert query_node(n1, [1, "m", ["found", []]])[1] == "bad_request"
        assert query_node(n1, [2, "m", ["add", 1, "n1"]])[1] == "bad_request"
        assert query_node(n2, [3, "m", ["remove", 2, "n3", "s", False]])[1] == "not_primary"


@only_long
def test_survivor_of_two_continues_alone() -> None:
    """The survivor continues once its peer is known to have terminated.

    An operator may then prevent the peer from rejoining automatically.
    """
    with Cluster(2, PORT) as cluster:
        n1, n2 = cluster
        cluster.promote("n2")
        wait_for_failover_readiness(cluster)
        n1.kill()
        n2.foodctl("put", "k", "v", code=0)
        assert "primary" in member(cluster, "remove", "n2", code=6)["error"]
        assert changed(member(cluster, "remove", "n1")) == (3, ["n2"])
        assert "done" in member(cluster, "remove", "n1"), "nothing is left to do"


@only_long
def test_a_lost_disk_of_two_is_replaced_under_load() -> None:
    """The command never drops a store merely because it is silent.

    When it returns, the new store is a member, whether the command added it or it joined automatically.
    """
    with Cluster(2, PORT) as cluster:
        n1, n2 = cluster
        cluster.promote("n2")
        with cluster.load() as load:
            eventually("n1 is in sync", lambda: n1.score == 100)
            wait_for_failover_readiness(cluster)
            n1.kill(signal.SIGSTOP)
            eventually("n2 misses n1", lambda: why(n2).code is Code.PEER_SILENT)
            time.sleep(RESPONSIVE_MS / 1000)
            replace = "--timeout", 2, "member", "replace", "n1"
            eventually("the reason", lambda: "no new store" in n2.foodctl(*replace, code=3).err)
            assert members(n2) == ["n1", "n2"]
            n1.kill(signal.SIGCONT)
            old = wiped(n1)
            member(cluster, "replace", "n1")
            voting = {row["node"]: row["store"] for row in report(n2)["members"] if row["voting"]}
            assert voting.keys() == {"n1", "n2"} and voting["n1"] == report(n1)["self"]["store"] != old
            eventually("n1 is in sync with its new disk", lambda: n1.score == 100)
            wait_for_failover_readiness(cluster)
            with load.at_full_speed():
                n2.kill()  # from now on only the new disk has what was acknowledged
            cluster.promote("n1")
            load.stop_and_check()

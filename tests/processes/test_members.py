"""foodctl member on real daemons under load: replace a disk, add or remove a node, bootstrap with two of three."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
import time

import pytest
from support.daemons import Cluster, Node, query_node, report, wait_for_same_state
from support.marks import only_long
from support.paths import ROOT
from support.waiting import eventually

from food.core.membership import RESPONSIVE_MS
from food.foodctl.command_line import main
from food.foodctl.members import describe_fault_tolerance

PORT = 19_960
ALL = {f"n{i}": f"127.0.1.{i}" for i in range(1, 5)}


def foodctl(cluster: Cluster, *words: str, code: int = 0) -> None:
    """Run `foodctl member` with only n2's endpoint, and check the exit code. The backup node names the primary."""
    assert main(["--endpoints", cluster["n2"].endpoint, "--timeout", "60", "member", *words]) == code


def members(node: Node) -> list[str]:
    return sorted(row["node"] for row in report(node)["members"] if row["voting"])


def why(node: Node) -> str:
    """Return the reason for the node's score, or "" if it does not respond."""
    return str(report(node).get("self", {}).get("why", ""))


def votes(primary: Node, name: str) -> list[bool]:
    """Return, for each store of that node that the primary knows, whether it votes."""
    return sorted(row["voting"] for row in report(primary)["members"] if row["node"] == name)


def wiped(node: Node) -> str:
    """Restart the node with an empty disk, and return the ID of the store that it lost."""
    store = str(report(node)["self"]["store"])
    node.kill()
    shutil.rmtree(node.data_dir)
    node.data_dir.mkdir()
    node.start()
    return store


def test_a_lost_disk_is_replaced_under_load(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    n1, n2, n3 = cluster
    with cluster.load() as load:
        old = wiped(n3)
        eventually("the remedy is named", lambda: "foodctl member replace n3" in why(n3))
        eventually("the primary sees both stores", lambda: votes(n1, "n3") == [False, True])
        foodctl(cluster, "add", "n3", code=6)
        assert "former one is still listed as a voting member: run foodctl member replace n3" in capsys.readouterr().err
        foodctl(cluster, "replace", "n3")
        shown = capsys.readouterr()
        assert shown.out == "member list 3: n1, n2, n3; any 2 of 3 suffice for writes\n"
        assert "removed n3's former data directory from the member list (now version 2)" in shown.err
        foodctl(cluster, "replace", "n3")  # again: nothing to do
        assert capsys.readouterr().out == "n3 is already a member, with its current store\n"
        foodctl(cluster, "list", "--output", "json")
        listed = json.loads(capsys.readouterr().out)
        assert listed["number"] == 3 and all(row["voting"] for row in listed["stores"])
        assert old not in [row["store"] for row in listed["stores"]]
        n2.kill()  # from now on every write needs the new disk
        load.stop_and_check()
    eventually("n3 is eligible", lambda: n3.score == 100)


def test_a_node_is_added_and_one_removed_under_load(capsys: pytest.CaptureFixture[str]) -> None:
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
            eventually("it is a learner", lambda: "foodctl member add n4" in why(n4))
            foodctl(cluster, "add", "n4")
            assert capsys.readouterr().out == "member list 2: n1, n2, n3, n4; any 3 of 4 suffice for writes\n"
            for node in cluster:
                node.send(nodes={name: at for name, at in ALL.items() if name != "n3"})
            n3.kill()
            left = "n3 left Corosync, but is still a voter: foodctl member remove n3"
            eventually("what is left over is named", lambda: left in n1.request("status")["status"])
            assert next(row["state"] for row in report(n1)["members"] if row["node"] == "n3").endswith(left)
            foodctl(cluster, "remove", "n3")
            assert "member list 3: n1, n2, n4; any 2 of 3" in capsys.readouterr().out
            assert left not in n1.request("status")["status"]
            assert "n3" not in [row["node"] for row in report(n1)["members"]]
            foodctl(cluster, "list")
            assert "Member list 3: any 2 of 3 suffice for writes." in capsys.readouterr().out
            load.stop_and_check()
        wait_for_same_state(cluster, "n1", "n2", "n4")
        n1.kill()
        cluster.promote("n4")
        assert members(n4) == ["n1", "n2", "n4"]


def test_two_of_three_bootstrap_and_the_third_is_added(capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster(3, PORT) as cluster:
        n1, n2, n3 = cluster
        n3.kill()
        shutil.rmtree(n3.data_dir)
        n3.data_dir.mkdir()
        eventually("n1 and n2 know each other", lambda: "waiting for n3" in why(n2))
        foodctl(cluster, "found", "n1", "n9", code=6)
        assert "the address of n9 is not known" in capsys.readouterr().err
        foodctl(cluster, "list")
        assert capsys.readouterr().out == "No member list: the cluster is not bootstrapped yet, according to n2.\n"
        words = ["--endpoints", n2.endpoint, "--timeout", "2", "member", "found", "n1", "n2", "--yes"]
        # The members are known, but Pacemaker has not promoted anybody yet.
        eventually(
            "it is ready", lambda: main(words) == 4 and "ready for the cluster's first start" in capsys.readouterr().err
        )
        cluster.promote("n1")
        foodctl(cluster, "found", "n1", "n2")  # again: done already
        assert (
            capsys.readouterr().out
            == f"bootstrapped: member list 1: n1, n2; {describe_fault_tolerance(['n1', 'n2'])}\n"
        )
        foodctl(cluster, "found", "n1", code=6)
        assert "already bootstrapped: its members (member list version 1) are n1, n2" in capsys.readouterr().err
        refused = query_node(n1, [0, "m", ["found", ["n1"]]])
        assert refused == [0, "refused", {"text": "n1 has data: its cluster is already bootstrapped"}]
        n3.start()
        eventually("it is a learner", lambda: "foodctl member add n3" in why(n3))
        n2.kill(signal.SIGSTOP)  # as if it were just starting
        eventually("n1 misses n2", lambda: "n2 is silent" in why(n1))
        time.sleep(RESPONSIVE_MS / 1000)
        argv = [
            sys.executable,
            "-m",
            "food.foodctl",
            "--endpoints",
            n1.endpoint,
            "--timeout",
            "60",
            "member",
            "add",
            "n3",
        ]
        with subprocess.Popen(argv, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as adding:
            waits = adding.stderr.readline()
            n2.kill(signal.SIGCONT)
            assert waits == "foodctl: n2 does not answer\n"
            out, errors = adding.communicate()
        assert (adding.returncode, errors) == (0, "") and "member list 2: n1, n2, n3" in out
        cluster_id = report(n1)["cluster"]
        stores = [[row["node"], row["store"]] for row in report(n1)["members"]]
        assert query_node(n1, [0, "m", ["add", 1, *stores[2], False]]) == [
            0,
            0,
            [2, cluster_id, stores],
        ]  # done already
        assert query_node(n1, [1, "m", ["found", []]])[1] == "bad_request"
        assert query_node(n1, [2, "m", ["add", 1, "n1"]])[1] == "bad_request"
        assert query_node(n2, [3, "m", ["remove", 2, "n3", "s", False]])[1] == "not_primary"


def test_survivor_of_two_continues_alone(capsys: pytest.CaptureFixture[str]) -> None:
    """The survivor continues once its peer is known to have terminated.

    An operator may then prevent the peer from rejoining automatically.
    """
    with Cluster(2, PORT) as cluster:
        n1, n2 = cluster
        cluster.promote("n2")
        eventually("n1 is shown in Pacemaker", lambda: n1.peer_check_result()["process"])
        eventually("n2 asks whether n1 runs", lambda: [order for order in n2.guardian_requests if "look" in order])
        eventually("n2 has seen that n1 runs", lambda: _either_could_continue_alone(cluster))
        n1.kill()
        assert main(["--endpoints", n2.endpoint, "--timeout", "60", "put", "k", "v"]) == 0
        capsys.readouterr()
        foodctl(cluster, "remove", "n2", code=6)
        assert "n2 is the primary: move the role first" in capsys.readouterr().err
        foodctl(cluster, "remove", "n1")
        assert capsys.readouterr().out == "member list 3: n2; n2 is alone: what is written is on one disk only\n"
        foodctl(cluster, "remove", "n1")
        assert capsys.readouterr().out == "n1 is not a member\n"


@only_long
def test_a_lost_disk_of_two_is_replaced_under_load(capsys: pytest.CaptureFixture[str]) -> None:
    """The command never drops a store merely because it is silent.

    When it returns, the new store is a member, whether the command added it or it joined automatically.
    """
    with Cluster(2, PORT) as cluster:
        n1, n2 = cluster
        cluster.promote("n2")
        with cluster.load() as load:
            eventually("n1 is in sync", lambda: n1.score == 100)
            eventually("n2 has seen that n1 runs", lambda: _either_could_continue_alone(cluster))
            n1.kill(signal.SIGSTOP)
            eventually("n2 misses n1", lambda: "writes wait: n1 is silent" in why(n2))
            time.sleep(RESPONSIVE_MS / 1000)

            def refused() -> bool:
                assert main(["--endpoints", n2.endpoint, "--timeout", "2", "member", "replace", "n1"]) == 3
                return "n1 reports no new store to replace the lost one: food must run there" in capsys.readouterr().err

            eventually("the reason", refused)
            assert members(n2) == ["n1", "n2"]
            n1.kill(signal.SIGCONT)
            old = wiped(n1)
            foodctl(cluster, "replace", "n1")
            voting = {row["node"]: row["store"] for row in report(n2)["members"] if row["voting"]}
            assert voting.keys() == {"n1", "n2"} and voting["n1"] == report(n1)["self"]["store"] != old
            eventually("n1 is in sync with its new disk", lambda: n1.score == 100)
            eventually("n1 has seen that n2 runs", lambda: _either_could_continue_alone(cluster))
            n2.kill()  # from now on only the new disk has what was acknowledged
            cluster.promote("n1")
            load.stop_and_check()


def _either_could_continue_alone(cluster: Cluster) -> bool:
    """Return whether the primary reports that each of the two nodes could prove its peer's termination."""
    return any(report(node).get("failover") == {"n1": "", "n2": ""} for node in cluster)

"""Health is judged correctly throughout a rolling upgrade, by the current foodctl and by the released one.

Conditions travel with codes only between current versions. At every stage of the upgrade, each node in turn reports a
problem, under a primary of either version.
"""

import signal
from functools import partial

import pytest
from support.daemons import Cluster
from support.marks import only_long
from support.older_versions import install, source_tree
from support.paths import ROOT
from support.waiting import eventually

PORT = 20_460
PROBLEM = "scheduled backup failed: the share is gone"
REPORTS_CONDITIONS = "adb15033"  # older releases neither report nor relay them
HAS_CHECK = (REPORTS_CONDITIONS, "5bac40c")


def ask(tree, node, command):
    """Run a command with the foodctl of that source tree, and return its JSON."""
    run = node.foodctl if tree is ROOT else partial(node.foodctl.run, cwd=tree, env={"PYTHONPATH": str(tree)})
    return run("--output", "json", command).json()


def wait_for_check(tree, primary, level):
    def matches():
        result = ask(tree, primary, "check")
        return (result["level"], result["in_sync"], PROBLEM in result["text"]) == (level, 3, level == "WARNING")

    eventually(f"{level} from the foodctl in {tree}", matches)


def wait_for_only_condition(primary, expected):
    """Wait until `expected` is the only health condition.

    It must be listed exactly once at all times. Others, such as a backup node's lag, must clear.
    """

    def is_only_condition():
        conditions = ask(ROOT, primary, "status")["conditions"]
        print(conditions)
        assert [one for one in conditions if PROBLEM in one["text"]] == [expected]
        return conditions == [expected]

    eventually("no other condition", is_only_condition)


@only_long
@pytest.mark.parametrize("release", [*HAS_CHECK, "6071b96", "979db28"])
def test_each_nodes_problem_is_reported_while_versions_differ(release, tmp_path):
    released, cluster = source_tree(release, tmp_path), Cluster(3, PORT)
    foodctl_trees = [ROOT, released] if release in HAS_CHECK else [ROOT]
    reporting = {"n1", "n2", "n3", released, ROOT} if release == REPORTS_CONDITIONS else {ROOT}

    def check_each_node(primary):
        for node in (node for node in cluster if {node.name, primary.name} <= reporting):
            node.send(complaints=[PROBLEM])
            for tree in foodctl_trees:
                wait_for_check(tree, primary, "WARNING" if tree in reporting else "OK")
            expected = {"node": node.name, "code": "backup_failed", "severity": "warning", "text": PROBLEM}
            wait_for_only_condition(primary, expected)
            node.send(complaints=[])
            wait_for_check(ROOT, primary, "OK")
        for tree in foodctl_trees:
            wait_for_check(tree, primary, "OK")

    for node in cluster:
        install(node, released)
    with cluster:
        primary = cluster["n3"]
        cluster.promote(primary.name)
        with cluster.load("--writers", 1, "--readers", 1) as load:
            for name in cluster.nodes:
                cluster[name].kill(signal.SIGTERM)
                install(cluster[name], ROOT)
                cluster[name].start()
                reporting.add(name)
                for successor in dict.fromkeys((cluster[name], cluster["n3"])):  # n3 is the last one to be upgraded
                    assert primary.request("demote")["rc"] == 0
                    cluster.promote(successor.name)
                    primary = successor
                    check_each_node(primary)
            load.stop_and_check()

"""The recovery page's steps for a store that no longer fits into memory, typed as they are printed.

tests/processes/daemon/test_short_of_memory.py salvages a store that really is too large.
"""

from __future__ import annotations

import re

import pytest
from cluster.operations import RESOURCE, Cluster
from support.marks import only_long
from support.paths import ROOT

from food.conditions.catalog import Code

pytestmark = [pytest.mark.cluster, only_long]

PAGE = ROOT / "deploy" / "handbook" / "guides" / "recovery.md"
# For the parameter `daemon`: it fails to start until the old data directory has been moved away.
FAILING = """\
import os, sys
if not os.path.exists("/var/lib/food/food.full"):
    sys.exit("out of memory")
sys.path.insert(0, "/usr/local/lib/food")
from food.daemon.__main__ import main
sys.exit(main())
"""


def steps() -> list[tuple[bool, str]]:
    """Return (whether it runs on every node, command) for each of the page's commands."""
    text = PAGE.read_text().partition("### Rebuild the cluster without some keys")[2].partition("\n## ")[0]
    text = text.replace("/var/tmp/", "/var/lib/food/")  # the nodes of a lab share the former
    numbered = re.split(r"\n\d\. ", text)[1:]
    return [
        (step.startswith("On each node"), one)
        for step in numbered
        for one in re.findall(r"^ +((?:pcs|crm_resource|food|mv)\w* .*)$", step, re.M)
    ]


def test_the_cluster_is_rebuilt_without_a_prefix(settled: Cluster) -> None:
    cluster, nodes, failing = settled, settled.lab.nodes, "/var/lib/food/failing.py"
    cluster.empty_store()
    cluster.operator("foodctl", "put", "/dear/lamp", "on")
    cluster.operator("foodctl", "put", "/registry/events/1", "junk")
    cluster.operator("pcs", "resource", "disable", RESOURCE, "--wait")
    for node in nodes:
        cluster.lab.run(node, ["sh", "-c", f"cat > {failing}; chmod 644 {failing}"], input=FAILING)
    cluster.operator("pcs", "resource", "update", RESOURCE, f"daemon={failing}")
    try:
        cluster.operator("pcs", "resource", "enable", RESOURCE)
        cluster.wait(lambda: {one.node for one in cluster.failures()} == {*nodes}, "three failed starts")
        chosen, positions = nodes[0], {}
        for everywhere, command in steps():
            if "foodctl restore" in command:
                for node in nodes:
                    cluster.wait_state(node, Code.ALL_STORES_LOST)
            for node in nodes if everywhere else [chosen]:
                said = cluster.lab.run(node, ["sh", "-c", command], timeout_s=300).stdout
                if found := re.search(r"epoch (\d+), index (\d+)", said):
                    assert "/registry/events/" in said
                    positions[node] = int(found[1]), int(found[2])
            chosen = max(positions, key=positions.__getitem__, default=chosen)
        assert len(positions) == len(nodes)
        assert cluster.operator("foodctl", "list", "--count") == "1\n"
        assert cluster.operator("foodctl", "get", "/dear/lamp") == "on"
    finally:
        cluster.operator("pcs", "resource", "update", RESOURCE, "daemon=")
        cluster.wait(lambda: all(cluster.runs_with(node, "daemon") != failing for node in nodes), "the restarts")
        for node in nodes:
            cluster.lab.run(node, ["rm", "-rf", failing, "/var/lib/food/food.full", "/var/lib/food/food.backup"])
    cluster.repair()
    cluster.assert_converged()

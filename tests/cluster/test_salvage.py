"""The recovery page's steps for a store that no longer fits into memory, typed as they are printed."""

from __future__ import annotations

import re

import pytest
from cluster.operations import RESOURCE, Cluster
from support.marks import only_long
from support.paths import ROOT

pytestmark = [pytest.mark.cluster, only_long]

PAGE = ROOT / "deploy" / "handbook" / "guides" / "recovery.md"
# A daemon that runs under a limit on its data, for the parameter `daemon`.
LIMITED = """\
import resource, sys
resource.setrlimit(resource.RLIMIT_DATA, (150 << 20, 150 << 20))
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
        for one in re.findall(r"^ +((?:pcs|food|mv)\w* .*)$", step, re.M)
    ]


def test_the_cluster_is_rebuilt_without_a_prefix(settled: Cluster) -> None:
    cluster, nodes, limited = settled, settled.lab.nodes, "/var/lib/food/limited.py"
    cluster.empty_store()  # what earlier tests have written may not fit under the limit
    cluster.operator("foodctl", "put", "/dear/lamp", "on")
    fill = "for n in $(seq 130); do head -c 1048576 /dev/zero | tr '\\0' x | foodctl put /registry/events/$n -; done"
    cluster.lab.run(nodes[0], ["sh", "-c", fill], timeout_s=600)
    cluster.operator("pcs", "resource", "disable", RESOURCE, "--wait")
    for node in nodes:
        cluster.lab.run(node, ["sh", "-c", f"cat > {limited}; chmod 644 {limited}"], input=LIMITED)
    cluster.operator("pcs", "resource", "update", RESOURCE, f"daemon={limited}")
    try:
        cluster.operator("pcs", "resource", "enable", RESOURCE)
        status = ["crm_mon", "-1"]
        cluster.wait(
            lambda: cluster.lab.run(nodes[0], status).stdout.count("out of memory") >= 3, "three failed starts"
        )
        chosen, positions = nodes[0], {}
        for everywhere, command in steps():
            if "member bootstrap" in command:
                for node in nodes:
                    cluster.wait_state(node, "no node has data")
            for node in nodes if everywhere else [chosen]:
                said = cluster.lab.run(node, ["sh", "-c", command], timeout_s=300).stdout
                if found := re.search(r"EPOCH (\d+), POSITION (\d+)", said):
                    assert "130.0 MiB  /registry/events/" in said
                    positions[node] = int(found[1]), int(found[2])
            chosen = max(positions, key=positions.__getitem__, default=chosen)
        assert len(positions) == len(nodes) and "130 left out" in said
        assert cluster.operator("foodctl", "get", "/dear/lamp") == "on"
    finally:
        cluster.operator("pcs", "resource", "update", RESOURCE, "daemon=")
        for node in nodes:
            cluster.lab.run(node, ["rm", "-rf", limited, "/var/lib/food/food.full", "/var/lib/food/food.backup"])
    cluster.repair()
    cluster.assert_converged()

"""Tests food with cluster CLI tools that work but take seconds longer, as on a machine that swaps."""

import pytest
from cluster.operations import CLONE, RESOURCE, WAIT_S, new_cluster
from cluster.pairs import victim_and_survivor
from support.marks import only_long, only_release

pytestmark = [pytest.mark.cluster, only_long]

TOOLS = "crm_master crm_attribute attrd_updater crm_resource crm_mon cibadmin stonith_admin corosync-cmapctl"
# The delay applies only to processes that Pacemaker has started, and not again to what a tool calls.
WRAPPER = """#!/bin/sh
[ -z "$PCMK_service" ] || {{ touch /run/slowed; sleep {}; }}
PCMK_service= exec "/usr/sbin/${{0##*/}}" "$@"
"""
RAISED = "cibadmin -Q -o resources | sed -E 's/timeout=.[0-9]+s./timeout=\"120s\"/' | cibadmin -R -o resources -p"


@pytest.mark.parametrize("slower_s", [4, pytest.param(12, marks=only_release)])
def test_food_starts_fails_over_and_leads_alone_again(slower_s, tmp_path):
    with new_cluster("slow-tools", 2, tmp_path, token_ms=3000) as cluster:
        lab = cluster.lab
        for node in lab.nodes:
            install = f'cat >/run/slow; for tool in {TOOLS}; do install /run/slow "/usr/local/sbin/$tool"; done'
            lab.run(node, ["sh", "-c", install], input=WRAPPER.format(slower_s))
        cluster.operator("pcs", "resource", "create", RESOURCE, "ocf:food:food", "promotable", "--disabled")
        if slower_s > 4:
            cluster.operator("sh", "-c", RAISED)
        cluster.operator("pcs", "resource", "enable", CLONE, RESOURCE)
        written = []

        def wait(condition, what):
            cluster.wait(condition, what, WAIT_S + 20 * slower_s)

        def write(node):
            put = "--timeout=10", "put", f"key{len(written)}", node
            wait(lambda: not cluster.foodctl(*put, node=node).code, f"a write at {node}")
            written.append(node)

        def exists(node, path):
            return not lab.run(node, ["test", "-e", path], check=False).returncode

        def whole():
            return cluster.healthy() and not cluster.foodctl("check").code

        write("n1")
        wait(whole, "Failover: ready")
        assert not cluster.failures() and all(exists(node, "/run/slowed") for node in lab.nodes)

        victim, left = victim_and_survivor(cluster, "primary")
        cluster.kill(victim)
        write(left)
        wait(whole, "the killed daemon's return")

        victim, left = victim_and_survivor(cluster, "primary")
        lab.kill(victim)
        write(left)

        cluster.operator("pcs", "resource", "disable", CLONE)
        wait(lambda: not exists(left, f"/run/food/{RESOURCE}/attributes"), "the stop")
        wait(lambda: cluster.score(left) is None and not cluster.states().get(left), "the deletions in the CIB")
        cluster.operator("pcs", "resource", "enable", CLONE)
        write(left)
        assert [cluster.foodctl("get", f"key{number}").out for number in range(len(written))] == written

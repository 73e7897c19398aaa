"""Tests a resource that gets another name: no empty cluster forms, and the commands in food-state do as they say."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest
from cluster.operations import RESOURCE, Cluster, new_cluster
from cluster.outside import Units
from support.marks import only_long

from food.conditions.catalog import Code

pytestmark = [pytest.mark.cluster, only_long]


def offered_commands(cluster: Cluster) -> list[str]:
    """Wait until every node refuses to bootstrap, and return the commands in food-state."""
    for node in cluster.hosts:
        cluster.wait_state(node, Code.ORPHANED_STORE, node=node)
        assert cluster.score(node) is None
    commands = re.findall(r"`(.*?)`", cluster.states()[cluster.hosts[0]])
    assert commands[0] in cluster.foodctl("--timeout=2", "check", code=2).out
    return commands


def test_renamed_resource_waits_for_the_choice_of_its_data(tmp_path: Path) -> None:
    with new_cluster("rename", 2, tmp_path) as first:
        first.create()
        first.operator("foodctl", "put", "lamp", "on")

        first.operator("crm", "--wait", "resource", "stop", RESOURCE)
        first.operator("crm", "configure", "rename", RESOURCE, "kv")
        first.operator("crm", "resource", "start", "kv")
        renamed = Cluster(first.lab, resource="kv")
        use_data, _ = offered_commands(renamed)
        renamed.operator("sh", "-c", use_data)
        renamed.settle()
        assert renamed.operator("foodctl", "get", "lamp") == "on"

        # The first name's record is still there, but its store is in use.
        second = Cluster(first.lab, resource="second", client_port=10_004)
        second.create("port=10002")
        second.delete()

        renamed.operator("pcs", "resource", "delete", "kv")
        renamed.operator("pcs", "resource", "create", "fresh", "ocf:food:food", "promotable")
        fresh = Cluster(first.lab, resource="fresh")
        *_, begin_empty = offered_commands(fresh)
        fresh.operator("sh", "-c", f"{begin_empty} --yes")
        fresh.settle()
        fresh.foodctl("get", "lamp", code=1)
        for node in fresh.hosts:
            assert "1 key" in fresh.sh(node, f"food salvage /var/lib/food/{RESOURCE} /var/lib/food/old.backup")


@pytest.mark.parametrize("unit_first", [False, True])
def test_renamed_external_resource_waits_for_the_choice_of_its_data(tmp_path: Path, unit_first: bool) -> None:
    """The handbook starts a new clone's unit before it creates the resource, so an operator may do so here, too."""
    with new_cluster("rename", 2, tmp_path) as first, closing(Units(first.lab)) as units:

        def on_all_nodes(*words: str) -> None:
            for node in first.hosts:
                units.systemctl(node, *words)

        for node in first.hosts:
            units.start(node)
        first.create("external=true")
        first.operator("foodctl", "put", "lamp", "on")

        first.operator("crm", "--wait", "resource", "stop", RESOURCE)
        on_all_nodes("stop", f"food@{RESOURCE}")
        try:
            if unit_first:
                on_all_nodes("start", "food@kv")
            first.operator("crm", "configure", "rename", RESOURCE, "kv")
            on_all_nodes("start", "food@kv")
            first.operator("crm", "resource", "start", "kv")
            renamed = Cluster(first.lab, resource="kv")
            renamed.wait(lambda: re.search("primary|no node has", str(renamed.states())), "a verdict")
            assert "primary" not in str(renamed.states()), "an empty cluster serves"
            restart, _ = offered_commands(renamed)
            found = re.search(r"add (\S+) to (\w+) in (\S+),", renamed.states()[first.hosts[0]])
            assert found, renamed.states()
            option, variable, path = found.groups()
            for node in first.hosts:
                first.sh(node, f"echo '{variable}=\"{option}\"' >>{path}")
            on_all_nodes(*restart.split()[1:])
            renamed.wait_primary_not()
            assert renamed.operator("foodctl", "get", "lamp") == "on"

            for node in first.hosts:
                first.sh(node, f"echo '{variable}=\"--port 10002\"' >/etc/default/food@second")
            on_all_nodes("start", "food@second")
            Cluster(first.lab, resource="second", client_port=10_004).create("external=true")
        finally:
            on_all_nodes("stop", "food@kv", "food@second")

"""Follows members.md and install.md on the recommended setup, with the commands as they are printed.

The tests share one cluster, and each continues where the one before has left it: the pair gets a third node, is started
by systemd for a while, becomes a pair again, and is renamed. The lab has no pcsd, so it changes Corosync's node list
itself where the page runs `pcs cluster node add` or `remove`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing

import pytest
from cluster import takeovers
from cluster.operations import CLONE, DATA, WAIT_S, Cluster, assert_clean, new_cluster
from cluster.outside import HOME, Units
from cluster.page_reader import code_blocks
from cluster.pairs import wait_served
from lab import witness
from lab.initial_files import FENCE_DEVICE
from support import handbook
from support.marks import only_long

from food.conditions.catalog import Code
from food.foodctl.interface import SETUP_S

pytestmark = [pytest.mark.cluster, only_long]

MEMBERS = handbook.section("guides/members.md", "Add, remove or rename a node")
OUTSIDE = handbook.section("guides/install.md", "Start food outside Pacemaker")


@pytest.fixture(scope="module")
def grown(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide a pair with a witness and the takeover, and a spare node that is off."""
    with new_cluster("member-pages", 3, tmp_path_factory.mktemp("member-pages"), spare=1) as cluster:
        cluster.hosts = cluster.lab.settings.first_names
        witness.start(cluster.lab)
        witness.install_file(cluster.lab, witness.new_file(cluster.lab, "pages"), *cluster.hosts)
        takeovers.set_up(cluster)
        cluster.operator("foodctl", "put", "kept", "yes")
        yield cluster


def blocks(page: str, heading: str) -> list[str]:
    return [code for _, _, code in code_blocks(page, heading)]


def food_commands(heading: str) -> list[str]:
    """Return the foodctl commands in the code blocks of a section of members.md."""
    return re.findall(r"^(?:n1# )?(foodctl .*)", "\n".join(blocks(MEMBERS, heading)), re.M)


def on_terminal(cluster: Cluster, command: str, answer: str = "y") -> str:
    argv = ["script", "--quiet", "--return", "--command", command, "/dev/null"]
    output = cluster.lab.run("n1", argv, input=f"{answer}\n", timeout_s=SETUP_S + WAIT_S).stdout
    print(f"n1# {command}\n{output}")
    return output


def wait_status_shows(cluster: Cluster, pattern: str) -> None:
    try:
        cluster.wait(lambda: re.search(pattern, cluster.foodctl("status", node="n1").out), f"{pattern} in the status")
    finally:
        print(cluster.foodctl("status", node="n1").out)


def assert_ready_and_set_up(cluster: Cluster) -> None:
    wait_status_shows(cluster, "Failover: ready")
    assert not cluster.foodctl("--output", "json", "setup", "--dry-run", node="n1", code=0).json()["changes"]
    assert cluster.foodctl("get", "kept", node="n1", code=0).out.strip() == "yes"


def test_a_third_node_is_added(grown: Cluster) -> None:
    lab = grown.lab
    with grown.load() as load:
        lab.list_nodes(*lab.nodes)
        lab.start("n3")
        witness.install_file(lab, grown.sh("n1", f"cat {witness.FILE}"), "n3")
        lab.wait_online()
        grown.hosts = lab.nodes
        (add,) = food_commands("Add a node")
        assert "any 2 of 3 suffice" in on_terminal(grown, add)
        assert_ready_and_set_up(grown)
        wait_served(grown, load)
    assert_clean(load)


def test_a_store_is_replaced_while_systemd_starts_food(grown: Cluster) -> None:
    def run(script: str, *nodes: str) -> None:
        for node in nodes:
            print(f"{node}# {script}")
            users_systemctl = 'systemctl() { command systemctl --user "$@"; }'
            grown.sh(node, f"set -e; {users_systemctl}; {script}", env=HOME, timeout_s=WAIT_S)

    stop_clone, start_units, adopt = blocks(OUTSIDE, "Convert an existing clone")
    stop, move, start = blocks(OUTSIDE, "Replace one node's store")
    release, stop_units, start_clone = blocks(OUTSIDE, "Let Pacemaker start food again")
    with closing(Units(grown.lab)) as units:
        run(stop_clone, "n1")
        for node in grown.hosts:
            units.start(node)  # this also boots the node's systemd
        run(start_units, *grown.hosts)
        run(adopt, "n1")
        grown.settle()
        grown.foodctl("switchover", "n1", code=0)
        wait_status_shows(grown, "Failover: ready")
        old = grown.wait_status("n2")["self"]["store"]
        with grown.load() as load:
            for script in (stop, move, start):
                run(script, "n2")
            wait_status_shows(grown, r"(?m)^n2 .*learner")
            on_terminal(grown, re.findall(r"`(foodctl member replace n2)`", OUTSIDE)[0])
            wait_status_shows(grown, "Failover: ready")
            wait_served(grown, load)
        assert_clean(load)
        assert grown.wait_status("n2")["self"]["store"] != old
        assert "keys" in grown.sh("n2", f"food salvage {DATA}/old-* /var/lib/food/old.backup")
        run(release, "n1")
        run(stop_units, *grown.hosts)
        run(start_clone, "n1")
    grown.settle()
    assert_ready_and_set_up(grown)


def test_the_third_node_is_removed(grown: Cluster) -> None:
    grown.lab.shut_down("n3")
    grown.hosts = ["n1", "n2"]
    grown.lab.list_nodes(*grown.hosts)
    grown.operator("crm_node", "-R", "n3", "--force", node="n1")
    grown.wait_state(grown.primary(), Code.MEMBER_DEPARTED(node="n3").text)
    (remove,) = food_commands("Remove a node")
    on_terminal(grown, remove)
    assert_ready_and_set_up(grown)


def test_both_nodes_are_renamed(grown: Cluster) -> None:
    lab, names = grown.lab, {"n1": "east", "n2": "west"}
    remove, add = food_commands("Rename a node")
    (move,) = re.findall(rf"`(pcs resource move {CLONE} .*?)`", MEMBERS)

    def relist(node: str, answer: str) -> None:
        on_terminal(grown, remove.replace("OLD_NAME", node), "n")
        on_terminal(grown, add.replace("NEW_NAME", names[node]), answer)
        wait_status_shows(grown, rf"(?m)^{names[node]} .*in sync")

    grown.foodctl("switchover", "n1", code=0)
    lab.shut_down("n2")
    lab.shut_down("n1")
    lab.rename(names)
    lab.start("n1", "n2")
    wait_status_shows(grown, "former name")
    wait_status_shows(grown, r"(?m)^(n1|east) .*primary")
    grown.sh("n1", f"pcs stonith update {FENCE_DEVICE} pcmk_host_list='east west'")
    relist("n2", "n")
    on_terminal(grown, move)
    wait_status_shows(grown, r"(?m)^west .*primary")
    relist("n1", "y")
    print(grown.sh("n1", "pcs stonith config; crm_mon -A1; foodctl doctor || true"))
    assert_ready_and_set_up(grown)
    assert {*re.findall(r'<fencing-level .*target="(\w+)"', grown.sh("n1", "cibadmin --query"))} == {*names.values()}

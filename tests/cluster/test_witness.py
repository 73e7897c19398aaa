"""Tests two nodes with a witness, which runs on the lab's client host."""

import itertools
import json
import re
import time

import pytest
from cluster import witness_host
from cluster.operations import Cluster, assert_clean, check_loads, new_cluster
from cluster.page_reader import code_blocks
from cluster.pairs import (
    BLOCKED_WRITES_S,
    assert_writes_wait,
    boot_alone,
    times_logged,
    victim_and_survivor,
    wait_served,
    wrap_fence_agent,
)
from lab import layout, witness
from support import handbook
from support.marks import only_long
from support.paths import ROOT

from food.conditions.catalog import Code
from food.foodctl.interface import OUTCOME_UNKNOWN, REFUSED, UNAVAILABLE, USAGE

pytestmark = [pytest.mark.cluster, only_long]

GUIDES = ROOT / "deploy/handbook/guides"
SETUP = ("setup", "--yes", f"witness={witness.FILE}")
ALONE = "continuing ALONE"  # in food's log
NAMES = (f"cluster{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with new_cluster("witness", 2, tmp_path_factory.mktemp("witness")) as cluster:
        cluster.foodctl("setup", "--yes", "witness=", code=0)
        yield cluster


@pytest.fixture
def plain(running):
    """Provide a healthy pair without a witness."""
    if running.on() != running.hosts:
        running.repair()
    running.foodctl("setup", "--yes", "witness=", code=0)
    assert witnesses(running) == [None, None]
    return running


@pytest.fixture
def pair(running):
    """Provide a healthy pair with a witness."""
    witness.start(running.lab)
    running.repair()
    witness.add_cluster(running.lab, next(NAMES))
    running.foodctl(*SETUP, code=0)
    return running


def witnesses(cluster):
    return [status.get("witness") for status in cluster.statuses()]


def id_in(text):
    return re.search(r"witness-id (\w+)", text)[1]


def test_the_guide_adds_a_witness_under_load_without_a_pause(plain, figures):
    epoch, page = plain.epoch("n1"), (GUIDES / "members.md").read_text()
    add, *on_nodes = handbook.steps(handbook.section("guides/setup.md", "Start the witness"))
    ((_, _, setup),) = code_blocks(page, "Add a witness")
    ((_, _, show),) = code_blocks(page, "Move, replace or remove a witness")
    for host in (layout.CLIENT, *plain.hosts):
        plain.sh(host, "mkdir -p /run/home")

    def run(host, code, **options):
        return witness_host.run(plain, host, f"cd /run/home; {code}", **options)

    with witness_host.with_systemd(plain):
        run(layout.CLIENT, "systemctl enable --now food-witness")  # test_setup_guide.py installs the package instead
        run(layout.CLIENT, f"{add.command} >shop1.witness")
        text = run(layout.CLIENT, "cat shop1.witness")
        modes = run(layout.CLIENT, "stat -c '%a %U' shop1.witness /var/lib/food-witness/secret")
        assert modes.splitlines() == ["600 root", "600 food"]
        with plain.load() as load:
            for node, command, _ in on_nodes:
                run(node, f"rm -f {witness.FILE}; {command}", input=text)
            mark, began = plain.mark(), time.monotonic()
            print(run("n1", f"script --quiet --return --command '{setup}' /dev/null", input="y\n"))
            assert witnesses(plain) == [id_in(text)] * 2
            assert plain.epoch("n1") == epoch and not plain.actions(mark, "stop", "demote")
            load.wait_for_progress()
            figures("the longest write gap while a witness is added", load.gap_ms(began))
        assert not assert_clean(load).unknown
        assert text.split()[-1] not in plain.foodctl("collect", code=0).out
        plain.foodctl("setup", "--yes", "witness=", "takeover_ms=", code=0)
        assert plain.wait_status("n1")["cluster"] in run(layout.CLIENT, show)


def test_setup_refuses_an_unusable_witness_before_anything_changes(plain):
    lab = plain.lab
    witness.start(lab)
    text, removed = witness.new_file(lab, next(NAMES)), witness.new_file(lab, "removed")
    lab.run_client(["food", "witness", "remove", witness.DIRECTORY, "removed"])
    configuration = plain.configuration()
    address = f"{layout.CLIENT_ADDRESS}:10001"
    for content, code in (
        (text[:-9], USAGE),
        (removed, REFUSED),
        (text.replace(address, f"{layout.CLIENT_ADDRESS}:10005"), UNAVAILABLE),
        (text.replace(address, f"{lab.address('n2')}:10001"), REFUSED),
    ):
        witness.install_file(lab, content, "n1")
        print(plain.foodctl(*SETUP, code=code).err)
    print(plain.foodctl("setup", "--yes", "witness=/etc/food/missing", code=USAGE).err)
    assert plain.configuration() == configuration

    witness.install_file(lab, text, "n1")  # only n2 can tell that its file is missing
    plain.sh("n2", f"rm -f {witness.FILE}")
    assert f"n2: witness file {witness.FILE}" in plain.foodctl(*SETUP, code=OUTCOME_UNKNOWN).err
    assert witnesses(plain) == [None, None]
    witness.install_file(lab, text, "n2")
    plain.foodctl(*SETUP, code=0)
    plain.foodctl("--id", "second", *SETUP, "port=10002", code=REFUSED)  # the record is another cluster's


def test_a_deleted_resource_that_is_created_with_another_clusters_witness_file_does_not_use_it(pair):
    lab, second = pair.lab, ("--id", "second", "setup", "--yes", "port=10002", "takeover_ms=")
    pair.foodctl(*second, "witness=", code=0)
    pair.sh("n1", "pcs resource delete second")
    cluster_id = pair.wait_status("n1")["cluster"]
    assert "belongs to another cluster" in pair.foodctl(*second, f"witness={witness.FILE}", code=REFUSED).err
    recreated = Cluster(lab, resource="second", client_port=10_004)
    pair.sh("n1", f"pcs resource create second ocf:food:food port=10002 witness={witness.FILE} promotable")
    try:
        recreated.wait_primary_not()
        pair.operator("crm_resource", "--wait")
        pair.wait(lambda: any(recreated.shows(node, Code.WITNESS_RECORD_LOST) for node in pair.hosts), "the warning")
        assert witnesses(recreated) == [None, None]
        assert cluster_id in lab.run_client(["food", "witness", "list", witness.DIRECTORY]).stdout
        pair.foodctl("--id", "food", "check", code=0)

        text = witness.new_file(lab, next(NAMES))  # as the message advises
        for node in pair.hosts:
            pair.sh(node, f"install -m 0600 /dev/stdin {witness.FILE}2", input=text)
        pair.foodctl(*second, f"witness={witness.FILE}2", code=0)
    finally:
        pair.sh("n1", "pcs resource delete second")


def test_a_lost_witness_is_replaced_and_removed_under_load(pair):
    lab, epoch = pair.lab, pair.epoch("n1")
    with pair.load() as load:
        witness.stop(lab)
        lab.run_client(["rm", "-r", witness.DIRECTORY])
        witness.start(lab)
        pair.wait_state("n1", Code.WITNESS_UNREACHABLE)
        pair.foodctl("check", code=1)
        text = witness.new_file(lab, next(NAMES))
        witness.install_file(lab, text)
        pair.foodctl(*SETUP, code=0)
        assert witnesses(pair) == [id_in(text)] * 2
        witness.stop(lab)
        pair.foodctl("setup", "--yes", "witness=", code=0)
        assert witnesses(pair) == [None, None] and pair.epoch("n1") == epoch
        pair.foodctl("check", code=0)
    assert_clean(load)


def test_restart_switchover_and_standby_work_while_the_witness_is_down(pair):
    witness.stop(pair.lab)
    for node in pair.hosts:
        pair.wait_state(node, Code.WITNESS_UNREACHABLE)
    assert pair.foodctl("--output=json", "check", code=1).json()["only_witness"]
    assert "witness" in pair.foodctl("drill", "--yes", code=REFUSED).err
    with pair.load() as load:
        daemons = [*map(pair.daemon, pair.hosts)]
        pair.foodctl("restart", "--yes", code=0)
        assert all(pair.daemon(node) != old for node, old in zip(pair.hosts, daemons, strict=True))
        pair.foodctl("switchover", code=0)
        primary, backup = victim_and_survivor(pair, "primary")
        pair.standby(primary)
        pair.wait_alone(backup)
        wait_served(pair, load)
        pair.standby(primary, on=False)
        witness.start(pair.lab)
        pair.settle()
        pair.wait_failover_ready()
    assert_clean(load)


@pytest.mark.parametrize("role", ["primary", "backup"])
def test_after_both_lost_power_either_node_serves_alone_and_then_the_other_refuses(pair, role):
    first, second = victim_and_survivor(pair, role)
    with pair.load() as load:
        pair.lab.kill(*pair.hosts)
        boot_alone(pair, first)
        wait_served(pair, load)
        pair.lab.kill(first)
        boot_alone(pair, second)
        pair.wait_state(second, Code.WITNESS_REFUSES)
        print(pair.foodctl("status").out, pair.foodctl("member", "survive", code=REFUSED).err)
        assert_writes_wait(pair, load)
        pair.lab.start(first)
        wait_served(pair, load)
        pair.settle()
    assert_clean(load)
    pair.assert_converged()


def test_with_two_lying_fence_devices_and_a_cut_link_exactly_one_node_writes(pair):
    lab = pair.lab
    wrap_fence_agent(pair, *pair.hosts)
    for node in pair.hosts:
        pair.sh(node, "echo 0 >/run/fence-answer")
    before = {node: times_logged(pair, node, ALONE) for node in pair.hosts}
    with pair.load(nodes=["n1"]) as first, pair.load(nodes=["n2"]) as second:
        lab.cut("n1")
        for node in pair.hosts:
            pair.wait(lambda node=node: "fence-called" in pair.sh(node, "ls /run"), f"the lie of {node}'s agent")
        pair.wait(lambda: any(pair.shows(node, Code.WITNESS_REFUSES, node) for node in pair.hosts), "a refusal")
        time.sleep(BLOCKED_WRITES_S)
        (winner,) = (node for node in pair.hosts if times_logged(pair, node, ALONE) > before[node])
        puts = {node: pair.foodctl("--timeout=3", "put", node, "x", node=node).code for node in pair.hosts}
        assert [node for node, code in puts.items() if code == 0] == [winner]
        lab.kill(*pair.hosts)
        lab.heal()
        lab.start(*pair.hosts)
        pair.repair()
    verdict = check_loads(first, second)
    assert verdict.acknowledged and (verdict.lost, verdict.duplicated, verdict.stale) == (0, 0, 0), verdict.problems
    assert json.loads(pair.foodctl("--output=json", "status").out)["healthy"]
    assert pair.foodctl("get", winner, code=0).out == "x"


def test_with_a_quorum_device_a_node_that_starts_alone_needs_no_operator(pair):
    """This test comes last, because the device stays."""
    lab = pair.lab
    witness.add_quorum_device(lab)
    backup, _ = victim_and_survivor(pair, "backup")
    with pair.load() as load:
        lab.kill(*pair.hosts)
        lab.start(backup)
        witness.start_quorum_device(lab, backup)
        wait_served(pair, load)
    assert_clean(load)

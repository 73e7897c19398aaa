"""A pair and its witness upgrade from the previous release one at a time, and from an older one with a full stop."""

import itertools
import platform
import re

import pytest
from cluster.operations import WAIT_S, Cluster, assert_clean
from cluster.pairs import wait_served
from cluster.playbooks import NEWEST, Ansible
from cluster.recipes import DEFAULT_TOKEN_MS
from cluster.takeovers import set_up, wait_takeover_ready
from cluster.upgrading import (
    build_package,
    changing_nothing,
    install,
    refusal,
    restart,
    speed_up_apt,
    upgrade_command,
    versions,
)
from lab import Lab, layout, witness
from support import bundle
from support.marks import only_long
from support.older_versions import PREVIOUS, TOO_OLD, checkout
from support.paths import ROOT

from food import PREVIOUS_RELEASE, __version__

pytestmark = [pytest.mark.cluster, only_long]

WRITE = """
for number in range(300):
    food.put(f"key/{number}", bytes([number % 256]) * number)
food.put("large", bytes(range(256)) * 2000)
food.delete("key/7")
"""
READ = "print([(item.key, item.value, item.revision) for item in food.items('')])"


def releases(cluster):
    return {node: version.partition("+")[0] for node, version in versions(cluster).items()}


def set_up_with_witness(cluster):
    witness.start(cluster.lab)
    witness.add_cluster(cluster.lab, "pair")
    set_up(cluster)
    wait_takeover_ready(cluster)


def switch_over(cluster):
    """Move the role with the primary's own foodctl, and return the new primary. Assert that it has its peer's vote."""
    wait_takeover_ready(cluster)
    former = cluster.primary()
    membership = cluster.wait_status(former)["self"]["member_list"]
    cluster.foodctl("switchover", node=former, code=0)
    primary = cluster.wait_primary_not(former)
    assert cluster.wait_status(primary)["self"]["member_list"] == membership, "it has continued alone instead"
    return primary


def lose_primary(cluster):
    """Cut the primary's power, and wait until the other node is promoted."""
    wait_takeover_ready(cluster)
    primary = cluster.primary()
    cluster.lab.kill(primary)
    return cluster.wait_primary_not(primary)


def run_client(cluster, node, statements):
    """Run Python statements with the node's installed client as `food`, and return their output."""
    program = f"from food import Client\nfood = Client()\n{statements}"
    return cluster.lab.run(node, ["python3", "-P", "-c", program], env={"PYTHONPATH": "/usr/local/lib/food"}).stdout


def test_a_pair_and_its_witness_are_upgraded_one_at_a_time_under_load(readable_path):
    old = build_package(readable_path / "old", checkout(PREVIOUS, readable_path / "tree"))
    new = build_package(readable_path / "new")
    (old_witness,) = old.parent.glob("food-witness_*.deb")
    (new_witness,) = new.parent.glob("food-witness_*.deb")
    with Lab("window-previous", 2, token_ms=DEFAULT_TOKEN_MS) as lab:
        cluster = Cluster(lab)
        cluster.directory = readable_path
        speed_up_apt(lab)
        for node in lab.nodes:
            install(cluster, node, "apt", "install", str(old))
        install(cluster, layout.CLIENT, "apt", "install", str(old_witness))
        set_up_with_witness(cluster)

        last, (first,) = cluster.primary(), cluster.backups()
        with cluster.load(writers=2, readers=1) as load:
            install(cluster, first, "apt", "install", str(new))
            assert releases(cluster) == dict.fromkeys(lab.nodes, PREVIOUS_RELEASE)
            restart(cluster, first)

            # Each version needs the other's vote in a switchover, and the old witness's consent after a power loss.
            for elect, winner in itertools.product((switch_over, lose_primary), (first, last)):
                assert elect(cluster) == winner
                wait_served(cluster, load)
                assert not cluster.failures()
                cluster.repair()
                assert releases(cluster) == {first: __version__, last: PREVIOUS_RELEASE}

            wait_takeover_ready(cluster)
            speed_up_apt(lab)  # the nodes have lost that with their power
            install(cluster, last, "apt", "install", str(new))
            restart(cluster, last)
            assert releases(cluster) == dict.fromkeys(lab.nodes, __version__)
            wait_takeover_ready(cluster)
            wait_served(cluster, load)

            witness.stop(lab)
            install(
                cluster, layout.CLIENT, *upgrade_command("apt install ./food-w", "./food-witness_NEW.deb", new_witness)
            )
            wait_served(cluster, load)
            witness.start(lab)
            assert __version__ in lab.run_client(["food", "--version"]).stdout
            cluster.wait(lambda: not cluster.foodctl("check").code, "FOOD OK")
            assert not cluster.failures() and cluster.on() == cluster.hosts

            lose_primary(cluster)  # the other node may continue alone only if the witness has kept its record
            wait_served(cluster, load)
        assert_clean(load)


def test_an_older_release_is_refused_while_it_runs_and_its_data_opens_after_a_full_stop(readable_path):
    old = checkout(TOO_OLD, readable_path / "old")
    new_bundle = bundle.build(readable_path, bundle.SYSTEM_VERSION, platform.machine(), __version__)
    with Lab("window-older", 2, token_ms=DEFAULT_TOKEN_MS) as lab:
        cluster = Cluster(lab)
        ansible = Ansible(lab, readable_path, NEWEST)
        for host in (*lab.nodes, layout.CLIENT):
            install(cluster, host, f"{old}/deploy/install")
        set_up_with_witness(cluster)
        run_client(cluster, "n1", WRITE)
        cluster.sh("n1", "foodctl put leased x --lease $(foodctl lease grant 3600)")

        stop = " ".join(upgrade_command("pcs resource disable"))
        both_ways = f"runs on n1, n2.* {re.escape(PREVIOUS_RELEASE)} first, or .*: {stop}"
        with changing_nothing(cluster):
            for node in lab.nodes:
                assert len(re.findall(both_ways, refusal(cluster, node, f"{ROOT}/deploy/install"))) == 1
            run = ansible.play("upgrade.yml", food_bundle=new_bundle)
            assert not run.succeeded and re.search(both_ways, run.output)
        cluster.foodctl("put", "after the refusal", "x", code=0)
        cluster.foodctl("check", code=0)
        data = run_client(cluster, "n1", READ)
        assert all(key in data for key in ("key/299", "large", "leased", "after the refusal"))

        cluster.sh("n1", stop, timeout_s=WAIT_S)
        witness.stop(lab)
        for host in (*lab.nodes, layout.CLIENT):
            install(cluster, host, f"{ROOT}/deploy/install")
        witness.start(lab)
        cluster.sh("n1", " ".join(upgrade_command("pcs resource enable")), timeout_s=WAIT_S)
        cluster.settle()
        assert set(releases(cluster).values()) == {__version__} and not cluster.failures()
        cluster.assert_converged()
        assert run_client(cluster, "n1", READ) == data
        assert run_client(cluster, lose_primary(cluster), READ) == data

"""`foodctl reinit` on real Pacemaker, under load, and the handbook's procedures that use it."""

from __future__ import annotations

import re

import pytest
from cluster import takeovers
from cluster.operations import DATA, assert_clean
from cluster.pairs import wait_served
from support.marks import only_long
from support.paths import ROOT

from food.conditions.catalog import Code
from food.foodctl.interface import REFUSED, USAGE

pytestmark = [pytest.mark.cluster, only_long]

# Runs the installed foodctl, and kills it after its Nth step: the ban, the new directory, and the move of each file.
KILLED = """
import os, signal, sys
sys.path.insert(0, "/usr/local/lib/food")
from food.foodctl import command_line
from food.foodctl.reinit import command

left = int(sys.argv[1])

def counted(function, is_step):
    def call(*arguments, **options):
        global left
        result = function(*arguments, **options)
        if is_step(str(arguments[0]) + str(arguments[1:])):
            left -= 1
            if not left:
                os.kill(os.getpid(), signal.SIGKILL)
        return result
    return call

command.Reinit._why_not_move = counted(command.Reinit._why_not_move, lambda _, calls=iter([True]): next(calls, False))
os.mkdir = counted(os.mkdir, lambda path: "set-aside-" in path)
os.rename = counted(os.rename, lambda path: "set-aside-" in path)
sys.exit(command_line.main(sys.argv[2:]))
"""


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with takeovers.cluster_for("pair", tmp_path_factory.mktemp("reinit"), takeovers.TAKEOVER) as cluster:
        yield cluster


@pytest.fixture
def pair(running):
    """Provide the recommended pair, with a witness and the takeover."""
    running.repair()
    running.wait_failover_ready()
    return running


def store_of(cluster, node):
    return cluster.wait_status(node)["self"]["store"]


def set_aside(cluster, node):
    return cluster.sh(node, f"find {DATA} -path '*/set-aside-*' -name food.db -printf '%h\n' | sort").split()


def salvaged(cluster, node, directory):
    """Return what `food salvage` prints about a store, and the backup that it extracts."""
    return cluster.sh(node, f"rm -f /run/old; food salvage {directory} /run/old; cat /run/old")


def command_in(page, heading, node):
    """Return the reinit command of a section of the handbook, for this node."""
    text = (ROOT / "deploy/handbook/guides" / page).read_text().partition(f"# {heading}\n")[2]
    return re.sub("n2|NODE", node, re.search(r"^ *(?:n2# )?(foodctl reinit .*)", text, re.M)[1])


def test_a_run_that_is_killed_at_any_step_is_finished_by_the_next(pair):
    primary, (backup,) = pair.primary(), pair.backups()
    pair.foodctl("reinit", backup, node=primary, code=USAGE)
    pair.foodctl("reinit", primary, "--abandon-writes", node=primary, code=REFUSED)
    epoch, steps = pair.epoch(primary), 0
    with pair.load(writers=2, readers=1) as load:
        while True:
            steps += 1
            old, before = store_of(pair, backup), set_aside(pair, backup)
            committed = pair.wait_status(backup)["commit"]
            argv = ["python3", "-c", KILLED, str(steps), "reinit", backup]
            first = pair.lab.run(backup, argv, check=False, timeout_s=180)
            print(f"step {steps}: exit status {first.returncode}\n{first.stderr}")
            if first.returncode:
                assert first.returncode in (-9, 128 + 9), first
                pair.sh(backup, command_in("recovery.md", "Replace one node's store", backup), timeout_s=180)
            assert store_of(pair, backup) != old
            position = re.search(r"POSITION (\d+)", salvaged(pair, backup, set_aside(pair, backup)[len(before)]))
            assert int(position[1]) >= committed
            assert "reinit" not in pair.sh(primary, "cibadmin --query --scope constraints")
            if not first.returncode:
                break
        wait_served(pair, load)
    assert steps > 5
    assert_clean(load)
    assert (pair.primary(), pair.epoch(primary), pair.failures()) == (primary, epoch, [])
    pair.wait(lambda: pair.foodctl("check").code == 0, "a good check")


def test_a_store_in_standby_needs_the_flag_and_a_switchover_waits_for_the_new_one(pair):
    primary, (backup,) = pair.primary(), pair.backups()
    old = store_of(pair, backup)
    pair.operator("pcs", "node", "standby", backup, "--wait")
    pair.sh(backup, "rm -r /run/food")  # as after a reboot
    pair.foodctl("reinit", backup, node=backup, code=REFUSED)
    command = command_in("recovery.md", "A majority of the disks is lost for good", backup)
    (unstandby,) = re.findall(r"pcs node unstandby \w+", pair.sh(backup, command))
    pair.sh(backup, unstandby)
    pair.wait(lambda: pair.status(backup), "food's start")
    print(pair.foodctl("switchover", backup, node=primary, code=0).err)
    assert pair.primary() == backup and store_of(pair, backup) != old


def test_a_node_returns_after_its_peer_has_continued_without_its_writes(pair):
    lost, (survivor,) = pair.primary(), pair.backups()
    pair.operator("pcs", "node", "standby", survivor, "--wait")
    pair.foodctl("put", "only-on-the-lost-node", "value", node=lost, code=0)
    pair.operator("pcs", "node", "standby", lost, "--wait")
    pair.operator("pcs", "node", "unstandby", survivor, "--wait")
    pair.foodctl("member", "survive", "--yes", node=survivor, code=0)
    pair.operator("pcs", "node", "unstandby", lost, "--wait")
    pair.wait_state(lost, Code.FOREIGN_STORE)
    old = store_of(pair, lost)
    assert "--abandon-writes" in pair.foodctl("reinit", lost, node=lost, code=REFUSED).err
    assert store_of(pair, lost) == old
    pair.sh(lost, command_in("two-node-recovery.md", "If the other node cannot be started", lost), timeout_s=180)
    pair.settle()
    pair.assert_converged()
    pair.foodctl("get", "only-on-the-lost-node", code=1)
    assert "only-on-the-lost-node" in salvaged(pair, lost, set_aside(pair, lost)[-1])

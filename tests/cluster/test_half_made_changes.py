"""A half-made change of the secret or the witness neither stops the default pair nor removes its failover."""

import os
import re
from pathlib import Path

import pytest
from cluster.monitoring import wait_check, wait_condition
from cluster.operations import RESOURCE
from cluster.pairs import other, victim_and_survivor
from lab import witness
from support.marks import only_long, plain_cases
from support.paths import ROOT

from food.conditions.catalog import Code
from food.foodctl.health.evaluation import OK, WARNING
from food.shared.security.encryption_keys import CLUSTER_SECRET
from food.shared.security.witness_file import WitnessFile

pytestmark = pytest.mark.cluster

KEY_FILE = "/etc/food-key2"
GUIDE = Path(ROOT, "deploy/handbook/guides/security.md")


@pytest.fixture
def pair(ready_pair):
    """Provide the default pair. Afterward, it uses Corosync's authkey again, and both nodes have one witness file."""
    keys = keys_of(ready_pair)
    yield ready_pair
    start_lost_nodes(ready_pair)
    ready_pair.set_parameters(key_file="")
    for node in ready_pair.hosts:
        ready_pair.sh(node, f"rm -f {KEY_FILE}; cat /etc/food/{RESOURCE}.witness-in-use >{witness.FILE}")
    ready_pair.wait(lambda: keys_of(ready_pair) == keys, "the former keys")
    ready_pair.repair()
    wait_check(ready_pair, "n1", OK)


def start_lost_nodes(pair):
    """Start the nodes that are off. Unlike `repair`, do not wait for the warnings of a half-made change to end."""
    if not pair.on():
        pair.lab.start(*pair.hosts)
    if off := [node for node in pair.hosts if node not in pair.on()]:
        pair.boot(*off)
    pair.lab.wait_online()


def keys_of(pair):
    return {pair.wait_status(node)["self"]["keys"] for node in pair.on()}


def write_secret(pair, node, secret):
    pair.sh(node, f"umask 377; cat >{KEY_FILE}", input=secret)


def wait_new_secret(pair):
    pair.wait(lambda: [KEY_FILE in keys for keys in keys_of(pair)] == [True], "the new secret on every node")


def wait_write(pair, node):
    pair.wait(lambda: pair.foodctl("--timeout=3", "put", "changed", "half", node=node).code == 0, f"a write on {node}")


@plain_cases(1)
@pytest.mark.parametrize(
    ("role", "fault"),
    [("backup", "own restart"), ("primary", "own power"), ("primary", "peer's power"), ("backup", "all power")],
)
def test_one_node_has_a_new_secret_and_a_new_witness_file(pair, role, fault):
    changed, lacking = victim_and_survivor(pair, role)
    keys, former_witness = keys_of(pair), pair.status(changed)["witness"]
    witness.install_file(pair.lab, witness.new_file(pair.lab, os.urandom(4).hex()), changed)
    write_secret(pair, changed, os.urandom(32).hex())
    pair.set_parameters(key_file=KEY_FILE)
    wait_condition(pair, changed, Code.SECRET_PENDING, f"waits for {lacking}")
    if fault == "own restart":
        pair.wait_restarted(changed, pair.kill(changed))
    else:
        wait_condition(pair, changed, Code.WITNESS_DIFFERS)
        lost = {"own power": [changed], "peer's power": [lacking], "all power": pair.hosts}[fault]
        pair.lab.kill(*lost)
        if len(lost) == 1:
            wait_write(pair, other(pair, *lost))
    start_lost_nodes(pair)
    pair.wait_failover_ready()
    wait_write(pair, lacking)
    wait_check(pair, lacking, WARNING, f"waits for {lacking}", Code.WITNESS_DIFFERS(node=changed).text)
    assert keys_of(pair) == keys and pair.status(changed)["witness"] == former_witness
    assert "next-keys" not in pair.operator("crm_mon", "-A1")


@only_long
def test_both_changes_take_effect_once_the_other_node_has_the_files(pair):
    """Check has said whose keys end, and no node has taken the other for lost."""
    primary, backup = victim_and_survivor(pair, "primary")
    pair.sh(primary, "foodctl user add remote --no-password; foodctl client-key --user remote /run/remote.key")
    secret, file = os.urandom(32).hex(), witness.new_file(pair.lab, "second")
    witness.install_file(pair.lab, file, primary)
    write_secret(pair, primary, secret)
    pair.operator("pcs", "resource", "update", RESOURCE, f"key_file={KEY_FILE}")
    wait_check(pair, backup, WARNING, f"waits for {backup}", Code.SECRET_ENDS_KEYS(users="1 user").text)
    pair.foodctl("user", "delete", "remote", code=0)
    witness.install_file(pair.lab, file, backup)
    pair.wait(lambda: pair.status(backup)["witness"] == WitnessFile.parse(file).id, "the new witness")
    before = pair.epoch(primary), pair.status(primary)["self"]["member_list"]
    write_secret(pair, backup, secret)
    wait_new_secret(pair)
    wait_check(pair, backup, OK)
    assert (pair.epoch(primary), pair.status(primary)["self"]["member_list"]) == before


@only_long
def test_a_forced_switch_outlasts_a_power_loss_and_the_other_node_follows(pair):
    survivor, lost = victim_and_survivor(pair, "primary")
    for node in pair.hosts:
        write_secret(pair, node, "the same on both nodes, and long enough")
    pair.lab.kill(lost)
    pair.lab.wait_fenced(lost)
    pair.wait_alone(survivor)
    pair.set_parameters(key_file=KEY_FILE)
    name = re.search(r"secret (\w+) in", wait_condition(pair, survivor, Code.SECRET_PENDING, lost))[1]
    command = re.search(r"n1# (.*force-keys.*)", GUIDE.read_text())[1]
    pair.sh(survivor, command.replace("3f2a9c41", name))
    wait_new_secret(pair)
    pair.lab.kill(survivor)
    start_lost_nodes(pair)
    wait_new_secret(pair)
    wait_write(pair, lost)


@only_long
def test_a_node_that_restarts_with_an_overwritten_file_keeps_the_secret_in_use(pair):
    _, backup = victim_and_survivor(pair, "primary")
    keys = keys_of(pair)
    pair.sh(backup, f"cp -p {CLUSTER_SECRET} /run/authkey; echo >>{CLUSTER_SECRET}")
    try:
        pair.wait_restarted(backup, pair.kill(backup))
        pair.wait_failover_ready()
        wait_condition(pair, backup, Code.SECRET_PENDING, other(pair, backup))
        assert keys_of(pair) == keys
    finally:
        pair.sh(backup, f"cp -p /run/authkey {CLUSTER_SECRET}")

"""Encryption on a real cluster: the secret is changed under load, and nothing readable is on the network."""

from __future__ import annotations

import json
import subprocess
import time
from pathlib import Path

import pytest
from cluster import wiretap
from cluster.operations import RESOURCE, Cluster, assert_clean
from lab import packages
from support.marks import only_long

pytestmark = pytest.mark.cluster

SECRET = "/etc/food-key"
MAKE = f"umask 077; printf %s {'another secret ' * 4!r} > {SECRET}"
WRITES_MIN, SEEN_BYTES_MIN = 100, 25_000


def keys_of(cluster: Cluster) -> set[str]:
    return {str(status.get("self", {}).get("keys")) for status in cluster.statuses()}


def start_afresh(cluster: Cluster, **parameters: object) -> None:
    """Set parameters while the clone is stopped, and refresh the resource's history.

    After the cleanup of an earlier test's failure, Pacemaker sometimes restarts food instead of reloading it.
    """
    with cluster.with_meta("target-role", "Stopped"):
        cluster.operator("crm_resource", "--wait")
        cluster.set_parameters(**parameters)
        cluster.operator("crm_resource", "--refresh", "--resource", RESOURCE)
    cluster.operator("crm_resource", "--wait")
    cluster.settle()


@only_long
def test_keys_change_under_load_without_a_change_of_role(settled: Cluster, figures) -> None:
    """On a busy machine, the nodes reload further apart than the default isolation_ms."""
    lab = settled.lab
    start_afresh(settled, isolation_ms=60000)
    for node in lab.nodes:
        lab.run(node, ["sh", "-c", MAKE])
    before = settled.primary(), settled.epoch("n1"), [settled.daemon(node) for node in lab.nodes]
    old = keys_of(settled)
    assert len(old) == 1 and "/etc/corosync/authkey" in str(old)
    try:
        with settled.load(rate=10) as load:
            event = time.monotonic()
            settled.operator("pcs", "resource", "update", RESOURCE, f"key_file={SECRET}")
            settled.wait(lambda: all(SECRET in keys for keys in keys_of(settled)), "the new keys on every node")
            assert len(keys_of(settled)) == 1
            settled.client_env(settled.directory)  # the client on another host needs the new key
            replaced = time.monotonic()
            settled.wait(lambda: load.acknowledged(replaced + 1) > 50, "writes with the new keys")
            figures("keys changed under load: write gap", load.gap_ms(event))
        settled.settle()
        assert (settled.primary(), settled.epoch("n1"), [settled.daemon(node) for node in lab.nodes]) == before
        assert not settled.failures()
        assert_clean(load)
    finally:
        settled.set_parameters(key_file="", isolation_ms="")
    settled.wait(lambda: keys_of(settled) == old, "the cluster's own keys again")


@only_long
def test_nothing_readable_goes_over_the_wires(settled: Cluster) -> None:
    """Neither keys nor values, between nodes and to clients. Every new connection sends the name of its encryption
    mechanism in the clear. The search must find that name, which shows that the search works."""
    secret, port = "a value that nobody may read", settled.client_port - 2
    with settled.load(rate=20) as load:
        words = ["CURVE", "NULL", load.name, secret]
        argv = [packages.PYTHON, wiretap.__file__, str(port), *words]
        with settled.lab.popen_client(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as tap:
            assert tap.stdin and tap.stdout and tap.stdout.readline() == "listening\n"
            began = time.monotonic()
            put = ["foodctl", "--endpoints", f"{settled.lab.address('n1')}:{settled.client_port}", "put", "k", secret]
            settled.lab.run_client(put, env=settled.client_env(settled.directory))
            settled.wait(lambda: load.acknowledged(began) > WRITES_MIN, f"{WRITES_MIN} writes")
            tap.stdin.close()
            seen = json.loads(tap.stdout.readline())
    assert seen["bytes"] > SEEN_BYTES_MIN
    assert seen["found"].pop("CURVE") > 0
    assert seen["found"] == {"NULL": 0, load.name: 0, secret: 0}


@only_long
def test_a_node_without_the_secret_says_so(settled: Cluster) -> None:
    """The agent is run by hand, as Pacemaker would. The other nodes are not affected."""
    node = settled.backups()[0]
    lab, path = settled.lab, Path("/etc/corosync/authkey")
    env = {"OCF_RESOURCE_INSTANCE": "other", "OCF_RESKEY_port": "12000", "OCF_ROOT": "/usr/lib/ocf"}
    agent = ["/usr/lib/ocf/resource.d/food/food", "validate-all"]
    assert lab.run(node, agent, env=env).returncode == 0
    lab.run(node, ["mv", str(path), f"{path}.away"])
    try:
        refused = lab.run(node, agent, env=env, check=False)
    finally:
        lab.run(node, ["mv", f"{path}.away", str(path)])
    assert refused.returncode == 5 and str(path) in refused.stderr
    lab.run(node, ["chmod", "0444", str(path)])
    try:
        refused = lab.run(node, agent, env=env, check=False)
    finally:
        lab.run(node, ["chmod", "0400", str(path)])
    assert refused.returncode == 2 and f"chmod 0400 {path}" in refused.stderr

"""With the parameter fenced_leases, the locks of a fenced node pass on at once, and no others do."""

from __future__ import annotations

import json
import select
import subprocess
import time
from contextlib import ExitStack

import pytest
from cluster.operations import Cluster
from cluster.pairs import times_logged, victim_and_survivor
from lab import layout
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S

from food.foodctl.interface import USAGE

pytestmark = pytest.mark.cluster

TTL_S = 3_600  # no lease expires during the test
PYTHON = f"""
import subprocess, sys
from food import Client
with Client(timeout_s=600) as food, food.lease({TTL_S}) as lease, food.lock(sys.argv[1], lease):
    subprocess.run(sys.argv[2:])
"""
LOCKERS = {
    "foodctl": ["foodctl", "--timeout", "600", "lock", "--ttl", str(TTL_S)],
    "python": ["env", f"PYTHONPATH={ROOT}", "python3", "-c", PYTHON],
    "etcdctl": ["env", "ETCDCTL_API=3", "etcdctl", "lock", "--ttl", str(TTL_S)],
}
REPORT_AND_HOLD = ["--", "sh", "-c", "date +%s.%N; exec sleep 3600"]
PROBE = "read -r _; foodctl --timeout 600 put probe x >/dev/null; date +%s.%N"


def printed_time(process: subprocess.Popen) -> float:
    assert select.select([process.stdout], [], [], HANG_TIMEOUT_S)[0], f"no output from {process.args}"
    return float(process.stdout.readline())


@only_long
def test_an_invalid_value_changes_nothing(settled_pair: Cluster) -> None:
    before = settled_pair.configuration()
    assert "'/locks/*'" in settled_pair.foodctl("setup", "--yes", "fenced_leases=/locks/*", code=USAGE).err
    assert settled_pair.configuration() == before


@only_long
@pytest.mark.parametrize("role", ["primary", "backup"])
def test_only_the_locks_of_a_fenced_node_pass_on(settled_pair: Cluster, readable_path, figures, role: str) -> None:
    cluster, lab = settled_pair, settled_pair.lab
    with cluster.with_parameters(etcd_port=2379, fenced_leases="/locks/"), ExitStack() as stack:
        stack.callback(cluster.empty_store)
        stack.callback(cluster.repair)
        cluster.wait(cluster.has_gateways, "the gateways")
        cluster.settle()
        cluster.wait_failover_ready()
        victim, survivor = victim_and_survivor(cluster, role)

        def start(host, argv, **options):
            process = stack.enter_context(lab.popen(host, argv, stdout=subprocess.PIPE, text=True, **options))
            stack.callback(process.kill)
            return process

        def lock(host, locker, key, **options):
            return start(host, [*LOCKERS[locker], key, *REPORT_AND_HOLD[locker != "etcdctl" :]], **options)

        def keys():
            return {*cluster.sh(survivor, "ETCDCTL_API=3 etcdctl get --prefix --keys-only /").split()}

        remote = cluster.client_env(readable_path) | {"FOOD_ENDPOINTS": f"{lab.address(victim)}:{cluster.client_port}"}
        staying = [
            lock(victim, "foodctl", "/elsewhere"),
            lock(survivor, "foodctl", "/locks/survivor"),
            lock(layout.CLIENT, "foodctl", "/locks/remote", env=remote),
            lock(victim, "foodctl", "/locks/shared"),
        ]
        holders = [lock(victim, locker, f"/locks/{locker}") for locker in LOCKERS]
        assert all(map(printed_time, staying + holders))
        (shared,) = json.loads(cluster.sh(survivor, "ETCDCTL_API=3 etcdctl get -w json /locks/shared"))["kvs"]
        cluster.operator("foodctl", "lease", "renew", str(shared["lease"]), node=survivor)
        before = keys()

        # Neither a restart of food nor a failover without fencing ends a lease, or loses its owner.
        cluster.operator("foodctl", "restart", "--yes")
        cluster.operator("foodctl", "switchover", victim if role == "primary" else survivor)
        cluster.settle()
        cluster.wait_failover_ready()
        assert keys() == before
        ended_before = times_logged(cluster, survivor, "lease ended early")
        leases = len(cluster.operator("foodctl", "lease", "list").split())
        waiters = {locker: lock(survivor, locker, f"/locks/{locker}") for locker in LOCKERS}
        cluster.wait(lambda: len(cluster.operator("foodctl", "lease", "list").split()) == leases + 3, "the waiters")
        probe = start(survivor, ["sh", "-c", PROBE], stdin=subprocess.PIPE)
        time.sleep(1)  # etcdctl joins the lock's queue after it has its lease

        lab.kill(victim)
        served = float(probe.communicate("\n", 2 * HANG_TIMEOUT_S)[0])
        for locker, waiter in waiters.items():
            waited_ms = round(1000 * (printed_time(waiter) - served))
            figures(f"the {role} node loses power: {locker} gets the lock after food serves", waited_ms)
        assert keys() >= {"/elsewhere", "/locks/survivor", "/locks/remote", "/locks/shared"}
        assert times_logged(cluster, survivor, "lease ended early") - ended_before == len(LOCKERS)
        # The gateway takes its counters from the daemon once a second.
        counter = f"food_fenced_leases_ended_total {len(LOCKERS)}.0"
        cluster.wait(lambda: counter in cluster.sh(survivor, "curl -s http://127.0.0.1:2379/metrics"), counter)

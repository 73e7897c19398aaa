"""Tests everyday problems on two nodes: a leftover constraint, stalls, a full /run, and manual commands."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import signal
import time
from collections.abc import Iterator

import pytest
from cluster.monitoring import wait_check
from cluster.nemesis.faults import coordinator
from cluster.operations import CLONE, FOOD_LOG, REPORTED, RESOURCE, Cluster, assert_clean, new_cluster
from cluster.pairs import times_logged, wait_served
from cluster.stalls import SPARED, daemon_signaller
from support.marks import only_long

from food.foodctl.health.evaluation import OK, WARNING
from food.guardian.controllers.watchdog import EXTENDED_TIMEOUT_S

pytestmark = [pytest.mark.cluster, only_long]

STALL_S = 2.5


@pytest.fixture(scope="module")
def lab_of_two(tmp_path_factory) -> Iterator[Cluster]:
    with new_cluster("troubles", 2, tmp_path_factory.mktemp("troubles"), token_ms=3000) as cluster:
        cluster.create()
        yield cluster


@pytest.fixture
def loaded(lab_of_two):
    """Provide (cluster, load, primary, backup). After the test, both nodes must have equal data."""
    cluster = lab_of_two
    cluster.repair()
    cluster.wait_failover_ready()
    with cluster.load(writers=2, readers=1) as load:
        yield cluster, load, cluster.primary(), cluster.backups()[0]
        cluster.repair()
    assert_clean(load)
    cluster.assert_converged()


def daemons(cluster):
    return [cluster.daemon(node) for node in cluster.hosts]


def attribute(cluster, node, name, lifetime="reboot"):
    argv = ["crm_attribute", "--node", node, "--name", name, "--lifetime", lifetime, "--query", "--quiet"]
    return cluster.lab.run(cluster.on()[0], argv, check=False).stdout.strip()


def configuration_epoch(cluster):
    return re.search(r' epoch="(\d+)"', cluster.operator("cibadmin", "--query"))[1]


def wait_for_floors(cluster):
    def there():
        return all(attribute(cluster, node, f"master-{RESOURCE}", "forever") == "-INFINITY" for node in cluster.hosts)

    cluster.wait(there, "the permanent scores")


def wait_for_reason(cluster, node, words):
    """Wait until crm_mon shows these words in an exit reason, or in the attribute of a self-reported failure."""

    def shown():
        reasons = [failure.reason for failure in cluster.failures() if failure.node == node]
        last = cluster.lab.crm_mon().find(f"node_attributes/node[@name='{node}']/*[@name='{RESOURCE}-last-failure']")
        if REPORTED in reasons and last is not None:
            reasons.append(last.get("value"))
        return any(words in reason for reason in reasons)

    cluster.wait(shown, f"{words!r} in crm_mon")


# --- Constraints ---


def test_a_preferred_node_dies_and_returns(loaded):
    cluster, load, other, preferred = loaded
    wait_for_floors(cluster)
    cluster.operator("crm_resource", "--move", "--resource", CLONE, "--promoted", "--node", preferred)
    try:
        cluster.wait_primary_not(other)
        cluster.settle()
        cluster.lab.kill(preferred)
        cluster.lab.wait_fenced(preferred)
        cluster.wait_alone(other)
        wait_served(cluster, load)
        mark, pid = cluster.mark(), cluster.daemon(other)
        cluster.lab.start(preferred)
        cluster.lab.wait_online()
        cluster.wait_primary_not(other)
        cluster.settle()
    finally:
        cluster.operator("crm_resource", "--clear", "--resource", CLONE)
    actions = [(action.name, action.node) for action in cluster.actions(mark, "start", "stop", "promote", "demote")]
    assert actions == [("start", preferred), ("demote", other), ("promote", preferred)]
    assert not cluster.failures() and cluster.daemon(other) == pid


# --- Stalls ---


def test_neither_daemon_is_killed_if_both_stall(loaded):
    cluster, load, primary, backup = loaded
    pids, mark = daemons(cluster), cluster.mark()
    with daemon_signaller(cluster, primary) as first, daemon_signaller(cluster, backup) as second:
        for number in (signal.SIGSTOP, signal.SIGCONT):
            first(number)
            second(number)
            time.sleep(STALL_S)
    wait_served(cluster, load)
    cluster.wait(lambda: (cluster.score(primary), cluster.score(backup)) == (1000, 100), "scores without a mark")
    cluster.settle()
    assert daemons(cluster) == pids and not cluster.failures()
    assert not cluster.actions(mark, "demote", "stop")


@pytest.mark.parametrize("role", ["primary", "backup"])
def test_single_stalled_daemon_is_restarted(loaded, role):
    cluster, _, primary, backup = loaded
    node, other = (primary, backup) if role == "primary" else (backup, primary)
    pid, kept = cluster.daemon(node), cluster.daemon(other)
    with daemon_signaller(cluster, node) as send:
        send(signal.SIGSTOP)
    cluster.wait_restarted(node, pid)
    cluster.settle()
    assert (cluster.primary(), cluster.daemon(other)) == (other, kept)
    stood_ms = re.findall(r"stalled for (\d+) ms: killing", cluster.lab.path(node, FOOD_LOG).read_text())[-1]
    assert int(stood_ms) < EXTENDED_TIMEOUT_S * 1000, "it was not killed early"
    wait_for_reason(cluster, node, "stalled")


def test_stalled_primary_is_spared_in_maintenance_mode(loaded):
    """Pacemaker would neither promote the other node nor start food again."""
    cluster, load, primary, _ = loaded
    pids, spared = daemons(cluster), times_logged(cluster, primary, SPARED)
    with cluster.with_property("maintenance-mode", "true"):
        with daemon_signaller(cluster, primary) as send:
            send(signal.SIGSTOP)
            cluster.wait(lambda: times_logged(cluster, primary, SPARED) > spared, "the decision not to kill")
            send(signal.SIGCONT)
        wait_served(cluster, load)
    cluster.settle()
    assert daemons(cluster) == pids and not cluster.failures()


# --- A full /run ---


@contextlib.contextmanager
def run_is_full(cluster, node):
    """Keep /run full with a writer that takes every free block, like a runaway log."""
    cluster.lab.run(node, ["mount", "-o", "remount,size=8m", "/run"])
    script = "while :; do head -c 8M /dev/zero >>/run/filler 2>/dev/null; sleep 0.05; done"  # head may outlive sh
    with cluster.lab.popen(node, ["sh", "-c", script]) as filler:
        try:
            free = ["stat", "--file-system", "--format=%f", "/run"]
            cluster.wait(lambda: cluster.lab.run(node, free).stdout == "0\n", "a full /run")
            yield
        finally:
            filler.kill()
            filler.wait()
            cluster.lab.run(node, ["sh", "-c", "truncate --size=0 /run/filler; mount -o remount,size=50% /run"])


def test_run_is_full_while_food_starts(loaded):
    cluster, load, other, node = loaded
    cluster.standby(node)
    cluster.wait_alone(other)
    cluster.wait(lambda: not cluster.lab.pids_of(node, "food.daemon"), "the stop")
    with run_is_full(cluster, node):
        cluster.standby(node, on=False)
        cluster.wait_state(other, "2 of 2 in sync")
        wait_check(cluster, other, WARNING, os.strerror(errno.ENOSPC))
        assert not attribute(cluster, node, f"{RESOURCE}-store")
        pid = cluster.daemon(node)
    cluster.settle()
    wait_check(cluster, other, OK)
    assert ", start " in attribute(cluster, node, f"{RESOURCE}-store")
    assert cluster.daemon(node) == pid and not cluster.failures()
    cluster.lab.kill(node)
    cluster.wait_state(other, f"ALONE ({node} fenced)")
    wait_served(cluster, load)


def test_run_is_full_when_the_primary_dies(loaded):
    cluster, load, primary, _ = loaded
    with run_is_full(cluster, primary):
        pid = cluster.kill(primary)
        cluster.wait_primary_not(primary)
        wait_served(cluster, load)
        cluster.wait_restarted(primary, pid)
        assert not any("probably killed" in reason for reason in cluster.reasons())


# --- Commands by hand, and reasons ---


def test_the_agent_tells_the_debug_commands_of_pcs_from_pacemakers_actions(loaded):
    cluster, load, primary, _ = loaded
    before = daemons(cluster), cluster.epoch(primary), times_logged(cluster, primary, "demote requested")
    assert "already runs" in cluster.operator("pcs", "resource", "debug-start", RESOURCE, "--force", node=primary)
    assert cluster.wait_status(primary)["role"] == "primary"
    assert (daemons(cluster), cluster.epoch(primary), times_logged(cluster, primary, "demote requested")) == before

    cluster.operator("pcs", "resource", "debug-demote", RESOURCE, "--force", node=primary)
    assert times_logged(cluster, primary, "demote requested manually") == 1
    wait_served(cluster, load)
    cluster.repair()

    backup = cluster.backups()[0]
    cluster.operator("pcs", "resource", "debug-stop", RESOURCE, node=backup)
    wait_for_reason(cluster, backup, "not by the cluster")


def test_a_restart_shows_its_reason_keeps_the_configuration_and_lets_the_next_failover_work(loaded):
    """A new coordinator has to cancel the restarted backup's monitor, which the former one began.

    The permanent score stays, and is not written again.
    """
    cluster, load, primary, _ = loaded
    dc = coordinator(cluster.lab.crm_mon()).get("name")
    if primary != dc:
        cluster.operator("crm_resource", "--move", "--resource", CLONE, "--promoted", "--node", dc)
        cluster.wait_primary_not(primary)
        cluster.operator("crm_resource", "--clear", "--resource", CLONE)
        cluster.settle()
    wait_for_floors(cluster)
    backup = cluster.backups()[0]
    pid, epoch = cluster.daemon(backup), configuration_epoch(cluster)
    cluster.operator("kill", "-USR1", str(pid), node=backup)
    cluster.wait_restarted(backup, pid)
    wait_for_reason(cluster, backup, "(SIGUSR1)")
    cluster.settle()
    assert configuration_epoch(cluster) == epoch
    wait_for_floors(cluster)
    wait_check(cluster, dc, OK)
    cluster.lab.kill(dc)
    cluster.wait_alone(backup)
    wait_served(cluster, load)

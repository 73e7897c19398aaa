"""Tests everyday problems on two nodes: a leftover constraint, stalls, a full /run, and manual commands."""

from __future__ import annotations

import contextlib
import re
import signal
import time
from collections.abc import Iterator

import pytest
from cluster.nemesis.faults import coordinator
from cluster.operations import CLONE, FOOD_LOG, REPORTED, RESOURCE, Cluster, assert_clean
from cluster.pairs import times_logged, wait_served
from cluster.stalls import SPARED, daemon_signaller
from lab import Lab
from support.marks import only_long

from food.guardian.controllers.watchdog import EXTENDED_TIMEOUT_S

pytestmark = [pytest.mark.cluster, only_long]

RUN = f"/run/food/{RESOURCE}"
STALL_S = 2.5


@pytest.fixture(scope="module")
def lab_of_two(tmp_path_factory) -> Iterator[Cluster]:
    with Lab("troubles", 2, token_ms=3000, install=True) as lab:
        cluster = Cluster(lab)
        cluster.directory = tmp_path_factory.mktemp("troubles")
        cluster.create()
        yield cluster


@pytest.fixture
def loaded(lab_of_two):
    """Provide (cluster, load, primary, backup). After the test, both nodes must have equal data."""
    cluster = lab_of_two
    cluster.repair()
    with cluster.load() as load:
        yield cluster, load, cluster.primary(), cluster.backups()[0]
        cluster.repair()
    assert_clean(load)
    cluster.assert_converged()


def daemons(cluster):
    return [cluster.daemon(node) for node in cluster.hosts]


def attribute(cluster, node, name, lifetime="reboot"):
    argv = ["crm_attribute", "--node", node, "--name", name, "--lifetime", lifetime, "--query", "--quiet"]
    return cluster.lab.run(cluster.on()[0], argv, check=False).stdout.strip()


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


def check(cluster, node):
    return cluster.lab.run(node, ["foodctl", "check"], check=False)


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


def test_a_restart_does_not_change_the_configuration(loaded):
    """The permanent score stays, and is not written again."""
    cluster, _, _, backup = loaded
    wait_for_floors(cluster)

    def epoch():
        return re.search(r' epoch="(\d+)"', cluster.lab.run(backup, ["cibadmin", "--query"]).stdout)[1]

    before, pid = epoch(), cluster.daemon(backup)
    cluster.operator("kill", "-KILL", str(pid), node=backup)
    cluster.wait_restarted(backup, pid)
    cluster.settle()
    assert epoch() == before
    wait_for_floors(cluster)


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
    stood_ms = re.findall(r"stalled for (\d+) ms: killing the daemon", cluster.lab.path(node, FOOD_LOG).read_text())[-1]
    assert int(stood_ms) < EXTENDED_TIMEOUT_S * 1000, "it was not killed early"
    wait_for_reason(cluster, node, "stalled")


def test_stalled_primary_is_spared_in_maintenance_mode(loaded):
    """Pacemaker would neither promote the other node nor start food again."""
    cluster, load, primary, _ = loaded
    pids, spared = daemons(cluster), times_logged(cluster, primary, SPARED)
    mode = ("crm_attribute", "--type=crm_config", "--name=maintenance-mode")
    cluster.operator(*mode, "--update=true")
    try:
        with daemon_signaller(cluster, primary) as send:
            send(signal.SIGSTOP)
            cluster.wait(lambda: times_logged(cluster, primary, SPARED) > spared, "the decision not to kill")
            send(signal.SIGCONT)
        wait_served(cluster, load)
    finally:
        cluster.operator(*mode, "--delete")
    cluster.settle()
    assert daemons(cluster) == pids and not cluster.failures()


# --- A full /run ---


@contextlib.contextmanager
def run_is_full(cluster, node):
    """Keep /run full with a writer that takes every free block, like a runaway log."""
    cluster.lab.run(node, ["mount", "-o", "remount,size=8m", "/run"])
    script = "while :; do cat /dev/zero >>/run/filler 2>/dev/null; sleep 0.05; done"
    with cluster.lab.popen(node, ["sh", "-c", script]) as filler:
        try:
            free = ["stat", "--file-system", "--format=%f", "/run"]
            cluster.wait(lambda: cluster.lab.run(node, free).stdout == "0\n", "a full /run")
            yield
        finally:
            filler.kill()
    cluster.lab.run(node, ["sh", "-c", "truncate --size=0 /run/filler; mount -o remount,size=50% /run"])


def test_run_is_full_while_food_starts(loaded):
    cluster, load, other, node = loaded
    cluster.operator("crm_standby", "--node", node, "--update", "on")
    cluster.wait_alone(other)
    cluster.wait(lambda: not cluster.lab.pids_of(node, "food.daemon"), "the stop")
    with run_is_full(cluster, node):
        cluster.operator("crm_standby", "--node", node, "--delete")
        cluster.wait_state(other, "2 of 2 in sync")
        cluster.wait(lambda: "No space left on device" in check(cluster, other).stdout, "a warning of foodctl check")
        assert check(cluster, other).returncode == 1
        assert not attribute(cluster, node, f"{RESOURCE}-store")
        pid = cluster.daemon(node)
    cluster.settle()
    cluster.wait(lambda: check(cluster, other).returncode == 0, "foodctl check without a warning")
    assert ", start " in attribute(cluster, node, f"{RESOURCE}-store")
    assert cluster.daemon(node) == pid and not cluster.failures()
    cluster.lab.kill(node)
    cluster.wait_state(other, f"ALONE ({node} fenced)")
    wait_served(cluster, load)


def test_run_is_full_when_the_primary_dies(loaded):
    cluster, load, primary, _ = loaded
    pid = cluster.daemon(primary)
    with run_is_full(cluster, primary):
        cluster.operator("kill", "-KILL", str(pid), node=primary)
        cluster.wait_primary_not(primary)
        wait_served(cluster, load)
        cluster.wait_restarted(primary, pid)
        assert not any("probably killed" in reason for reason in cluster.reasons())


# --- Commands by hand, and reasons ---


def test_debug_start_leaves_a_running_primary_alone(loaded):
    cluster, _, primary, _ = loaded
    before = daemons(cluster), cluster.epoch(primary), times_logged(cluster, primary, "demote requested")
    said = cluster.operator("pcs", "resource", "debug-start", RESOURCE, "--force", node=primary)
    assert "already runs here as the primary" in said
    assert cluster.status(primary)["role"] == "primary"
    assert (daemons(cluster), cluster.epoch(primary), times_logged(cluster, primary, "demote requested")) == before


def test_debug_demote_is_logged_as_manual(loaded):
    cluster, load, primary, _ = loaded
    cluster.operator("pcs", "resource", "debug-demote", RESOURCE, "--force", node=primary)
    assert times_logged(cluster, primary, "demote requested manually, not by Pacemaker") == 1
    wait_served(cluster, load)


def test_debug_stop_is_not_reported_as_a_kill(loaded):
    cluster, _, _, backup = loaded
    cluster.operator("pcs", "resource", "debug-stop", RESOURCE, node=backup)
    wait_for_reason(cluster, backup, "it was stopped, but not by the cluster")


def test_a_lock_file_is_removed(loaded):
    cluster, _, primary, _ = loaded
    cluster.operator("rm", f"{RUN}/daemon.lock", node=primary)
    cluster.wait_primary_not(primary)
    wait_for_reason(cluster, primary, f"somebody removed {RUN}/daemon.lock")


def test_crm_mon_shows_why_food_reported_a_failure_and_the_next_failover_works(loaded):
    """A new coordinator has to cancel the restarted backup's monitor, which the former one began."""
    cluster, load, primary, _ = loaded
    dc = coordinator(cluster.lab.crm_mon()).get("name")
    if primary != dc:
        cluster.operator("crm_resource", "--move", "--resource", CLONE, "--promoted", "--node", dc)
        cluster.wait_primary_not(primary)
        cluster.operator("crm_resource", "--clear", "--resource", CLONE)
        cluster.settle()
    backup = cluster.backups()[0]
    pid = cluster.daemon(backup)
    cluster.operator("kill", "-USR1", str(pid), node=backup)
    cluster.wait_restarted(backup, pid)
    wait_for_reason(cluster, backup, "(SIGUSR1)")
    cluster.settle()
    cluster.show()
    cluster.wait(lambda: check(cluster, dc).returncode == 0, "foodctl check without a warning")
    cluster.lab.kill(dc)
    cluster.wait_alone(backup)
    wait_served(cluster, load)

"""Tests that everyday commands do no harm, each at its worst moment, on two nodes.

The commands are Pacemaker's own tools, which pcs calls. test_impatient.py has random moments.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator

import pytest
from cluster.gates import Gates
from cluster.impatience.plan import HARD, hard_value
from cluster.impatience.timeline import Timeline
from cluster.monitoring import wait_check
from cluster.nemesis.faults import coordinator
from cluster.operations import CLONE, RESOURCE, Cluster, assert_clean, new_cluster
from cluster.pairs import other, times_logged, wait_served
from support.marks import only_long

from food.foodctl.health.evaluation import OK
from food.guardian.controllers.failure_report import ROLE_MOVE_LIMIT_S

pytestmark = [pytest.mark.cluster, only_long]

VALUES = map(hard_value, itertools.count(1))
HOUR_FOR_EACH_ACTION = (
    """cibadmin -Q -o resources | sed -E 's/timeout="[0-9]+s"/timeout="1h"/' | cibadmin -Rpo resources"""
)
SCHEDULER = "^/usr/lib(exec)?/pacemaker/pacemaker-schedulerd"
UNDO = "//rsc_location | //nvpair[@name='standby' or @name='is-managed']"


@pytest.fixture(scope="module")
def gated(tmp_path_factory) -> Iterator[tuple[Cluster, Gates]]:
    # Raise load-threshold: under load, Pacemaker would run nothing beside an action that is blocked at a gate.
    with new_cluster(
        "commands", 2, tmp_path_factory.mktemp("commands"), token_ms=3000, properties={"load-threshold": "100000%"}
    ) as cluster:
        gates = Gates(cluster, "stonith_admin")
        cluster.create("watchdog_ms=15000", "isolation_ms=15000")
        cluster.operator("sh", "-c", HOUR_FOR_EACH_ACTION)
        yield cluster, gates


@pytest.fixture
def gates(gated) -> Gates:
    return gated[1]


@pytest.fixture
def pair(gated) -> Cluster:
    return gated[0]


@pytest.fixture(autouse=True)
def load(pair, gates):
    pair.settle()
    wait_check(pair, "n1", OK)
    with pair.load(writers=2, readers=1) as running:
        try:
            yield running
        finally:
            gates.open_all()
            pair.lab.run(pair.on()[0], ["cibadmin", "--delete-all", "--force", "--xpath", UNDO], check=False)
            pair.repair()
    assert_clean(running)


def roles(pair):
    return pair.primary(), pair.backups()[0]


def wait_stopped(pair, node):
    pair.wait(lambda: not pair.runs(node) and pair.idle(), f"the stop on {node}")


def resource(pair, *words, node=None):
    pair.operator("crm_resource", "--resource", RESOURCE, *words, node=node)


def update(pair) -> str:
    value = next(VALUES)
    resource(pair, "-p", HARD, "-v", value)
    return value


def assert_applied(pair, value):
    pair.wait(lambda: all(pair.runs_with(node, HARD) == value for node in pair.hosts), "the new value everywhere")
    pair.settle()
    assert not pair.failures()
    assert_wait_returns(pair)


def assert_wait_returns(pair):
    """Check that `crm_resource --wait` returns. Only Pacemaker 2.1.7 to 3.0.1 waits for pending actions itself."""
    pair.wait(lambda: not pair.pending(), "the end of what is pending")
    pair.operator("crm_resource", "--wait")


# --- One node returns while its peer is stopped ---


def test_demote_first_lets_a_returning_node_rejoin(pair, gates, load):
    """The backup comes back from standby. The primary's standby takes effect when that start has ended."""
    primary, backup = roles(pair)
    pair.standby(backup)
    wait_stopped(pair, backup)
    pair.wait_alone(primary)
    gates.close(backup, "start.in")
    pair.standby(backup, on=False)
    gates.wait_reached(backup, "start.in")
    pair.standby(primary)
    gates.open_all()
    pair.wait_primary_not(primary)
    wait_stopped(pair, primary)
    wait_served(pair, load)
    assert not pair.failures()


def test_restart_of_a_dead_backup_does_not_block_writes(pair, gates, load):
    """Pacemaker begins a slow restart of the backup before the primary's peer check has run."""
    primary, backup = roles(pair)
    gates.close(primary, "stonith_admin.in")
    gates.close(backup, "start.in")
    pair.kill(backup)
    gates.wait_reached(backup, "start.in")
    gates.open(primary, "stonith_admin.in")
    wait_served(pair, load)


# --- Parameters ---


def test_a_change_of_a_parameter_after_a_move_is_no_failed_action(pair):
    """Pacemaker skips the restart of an instance whose last action was a demote."""
    pair.operator("pcs", "resource", "move", CLONE, "--promoted")
    pair.settle()
    assert_applied(pair, update(pair))


def test_a_parameter_changes_while_the_other_node_returns(pair, gates):
    primary, backup = roles(pair)
    pair.standby(backup)
    wait_stopped(pair, backup)
    gates.close(backup, "start.in")
    pair.standby(backup, on=False)
    gates.wait_reached(backup, "start.in")
    stops = times_logged(pair, primary, "daemon: stopped")
    value = update(pair)
    gates.open_all()
    assert_applied(pair, value)
    assert times_logged(pair, primary, "daemon: stopped") > stops, "it was killed, without its last message"


def test_an_unmanaged_instance_keeps_its_parameters_until_it_is_managed(pair, gates):
    daemons = [pair.daemon(node) for node in pair.hosts]
    resource(pair, "--meta", "-p", "is-managed", "-v", "false")
    timeline = Timeline(pair.lab)
    value = update(pair)
    monitored = rf"Result of monitor operation for {RESOURCE} on (\w+): (?!Cancelled)"
    pair.wait(lambda: timeline.found(monitored) == {*pair.hosts}, "monitors with the new value")
    assert [pair.daemon(node) for node in pair.hosts] == daemons and not pair.failures()
    resource(pair, "--meta", "-d", "is-managed")
    assert_applied(pair, value)


# --- Crashes, and what they leave in Pacemaker ---


def test_wait_returns_after_a_dead_primary_was_put_into_standby(pair, gates):
    """The monitor after the demote fails at its first run, and never runs again."""
    primary, _ = roles(pair)
    gates.close(primary, "stop.in")
    pair.kill(primary)
    gates.wait_reached(primary, "stop.in")
    pair.standby(primary)
    gates.open_all()
    wait_stopped(pair, primary)
    assert_wait_returns(pair)
    last = f"//node_state[@uname='{primary}']//lrm_rsc_op[@id='{RESOURCE}_last_0'][@operation='stop']"
    assert pair.operator("cibadmin", "--query", "--xpath", last), "the proof of the stop"


def test_a_primary_that_dies_during_a_reload_is_replaced_before_it_is_restarted(pair, gates):
    """Pacemaker records the reload as a start, so it runs the monitor for the Unpromoted role without a demote."""
    # After an earlier test's cleanup, Pacemaker would restart an instance instead of reloading it.
    resource(pair, "--meta", "-p", "target-role", "-v", "Stopped")
    for node in pair.hosts:
        wait_stopped(pair, node)
    resource(pair, "--meta", "-d", "target-role")
    pair.settle()
    wait_check(pair, "n1", OK)
    primary, backup = roles(pair)
    score = f"//node_state[@uname='{primary}']//nvpair[@name='master-{RESOURCE}']"
    mark = pair.mark()
    gates.close(primary, "reload-agent.out")
    resource(pair, "-p", "quota_mib", "-v", "64")
    gates.wait_reached(primary, "reload-agent.out")
    pid = pair.kill(primary)
    pair.wait(lambda: pair.lab.run(backup, ["cibadmin", "-Q", "--xpath", score], check=False).returncode, "no score")
    gates.open_all()
    pair.wait_restarted(primary, pid)
    pair.settle()
    assert [action.name for action in pair.actions(mark, "promote", "stop")] == ["promote", "stop"]
    assert pair.primary() == backup
    pair.assert_died(primary, "SIGKILL")  # and not that a monitor found it promoted


def test_a_death_that_a_monitor_has_found_is_not_reported_again(pair, gates):
    """The stop begins late, as it does behind a service that depends on food."""
    primary, _ = roles(pair)
    gates.close(primary, "stop.in")
    pair.kill(primary)
    gates.wait_reached(primary, "stop.in")
    timeline = Timeline(pair.lab)
    time.sleep(2 * ROLE_MOVE_LIMIT_S)  # a report would be due by then
    gates.open_all()
    pair.settle()
    assert not timeline.found(f"Failing resource ({RESOURCE})")


def test_a_failure_that_is_reported_just_after_a_refresh_restarts_food_once(pair):
    """It must not restart in a loop, nor at the next DC election, when the controller records its history."""
    dc = coordinator(pair.lab.crm_mon()).get("name")
    node, timeline = other(pair, dc), Timeline(pair.lab)
    pid = pair.daemon(node)
    pair.lab.signal(dc, SCHEDULER, "STOP")  # so that no probe comes in between
    try:
        resource(pair, "--refresh", "--node", node)
        resource(pair, "--fail", "--node", node)
    finally:
        pair.lab.signal(dc, SCHEDULER, "CONT")
    pair.wait(lambda: timeline.found("call=(999999999)"), "the report's call number")
    pair.wait_restarted(node, pid)
    pair.settle()
    pid = pair.daemon(node)
    pair.lab.shut_down(dc)
    pair.wait_alone(node)
    pair.wait(pair.idle, "the new coordinator's first transition")
    assert pair.daemon(node) == pid and not pair.failures()


def test_a_start_lifts_a_ban_that_only_attrd_knows(pair):
    """A controller crash leaves such a fail count behind (see controller-crash)."""
    _, backup = roles(pair)
    name = f"fail-count-{RESOURCE}#start_0"
    count = ["attrd_updater", "-N", backup, "-n", name]
    pair.operator(*count, "-U", "INFINITY")
    wait_stopped(pair, backup)
    pair.operator("cibadmin", "--delete", "--xpath", f"//nvpair[@name='{name}']")
    pair.settle()
    pair.wait(lambda: "INFINITY" not in pair.lab.run(backup, [*count, "-Q"], check=False).stdout, "attrd without it")


# --- Refreshes ---


def test_a_refresh_in_every_action(pair, gates):
    primary, backup = roles(pair)
    steps = (
        (primary, "demote.in", ["--ban", "--promoted", "--node", primary]),
        (backup, "promote.out", []),
        (primary, "stop.in", ["--ban", "--node", primary]),
        (primary, "start.out", ["--clear"]),
    )
    for node, gate, _ in steps:
        gates.close(node, gate)
    for node, gate, words in steps:
        if words:
            pair.operator("crm_resource", "--resource", CLONE, *words)
        gates.wait_reached(node, gate)
        timeline = Timeline(pair.lab)
        with pair.lab.popen(node, ["crm_resource", "--refresh", "--resource", RESOURCE, "--node", node]):
            pair.wait(lambda timeline=timeline: timeline.found(f"Removing resource ({RESOURCE})"), "the refresh")
            gates.open(node, gate)
    pair.settle()
    assert not pair.failures()
    assert_wait_returns(pair)

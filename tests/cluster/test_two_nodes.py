"""Tests two nodes with fencing: either continues alone once its peer has provably terminated, and never before.

Every test begins and ends with both nodes in sync. The random form is `tests/cluster/soak --nodes 2`.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import sqlite3
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import msgpack
import pytest
from cluster import on_node, recipes
from cluster.nemesis import plan
from cluster.nemesis.faults import PACEMAKER_START, Faults, coordinator, named
from cluster.nemesis.soak import Soak, text
from cluster.operations import AGENT, CLONE, RESOURCE, Cluster, Load, assert_clean
from cluster.outside import started_outside
from cluster.pairs import (
    BLOCKED_WRITES_S,
    LEADS,
    assert_writes_wait,
    other,
    right_after,
    times_logged,
    victim_and_survivor,
    wait_served,
)
from lab import initial_files, packages
from lab.demo import FENCE_DEVICE, broken_fencing
from support.long import SEED, size
from support.marks import only_long, only_release

from food.core.replica_state import KEEP_BYTES
from food.core.state.commands import VALUE_BYTES_MAX

pytestmark = pytest.mark.cluster

ROUNDS = size(1, 1, 3)
TRIES = 5
DATA = f"/var/lib/food/{RESOURCE}"
BY_HAND = {"OCF_RESOURCE_INSTANCE": RESOURCE, "OCF_ROOT": "/usr/lib/ocf"}  # the environment of the agent
ALONE_FOR_S = 1.0
NO_SUCH_OBJECT = 105  # an exit code of Pacemaker's tools


@pytest.fixture
def loaded(two_nodes: Cluster) -> Iterator[tuple[Cluster, Load]]:
    """The cluster under load. After the test both nodes must be in sync again by themselves, with equal data."""
    two_nodes.settle()
    with two_nodes.load() as load:
        yield two_nodes, load
        faults = Faults(two_nodes)
        faults.operator_helps = False
        faults.recover()
    assert_clean(load)
    two_nodes.assert_converged()


def maintenance_mode(cluster: Cluster, value: str, node: str | None = None) -> None:
    """Set maintenance-mode with crm_attribute, because pcs takes seconds to start on a busy machine."""
    cluster.operator("crm_attribute", "--type=crm_config", "--name=maintenance-mode", f"--update={value}", node=node)


# --- One node dies ---


def test_either_node_continues_alone(loaded: tuple[Cluster, Load]) -> None:
    """Each in turn loses its power, and becomes a member again by itself once it is back."""
    cluster, load = loaded
    for role in ("primary", "backup"):
        victim, left = victim_and_survivor(cluster, role)
        cluster.lab.kill(victim)
        cluster.lab.wait_fenced(victim)
        cluster.wait_state(left, f"ALONE ({victim} fenced): new writes are on one disk only")
        wait_served(cluster, load)
        kept = cluster.primary(), cluster.daemon(left)
        cluster.lab.start(victim)
        cluster.lab.wait_online()
        cluster.settle()  # 2 of 2 in sync
        assert (cluster.primary(), cluster.daemon(left)) == kept, "the return disturbed the primary"


@only_long
@pytest.mark.parametrize("role", ["primary", "backup"])
@pytest.mark.parametrize("how", ["standby", "shutdown", "kill", "kill the guardian"])
def test_writes_survive_a_clean_stop_or_a_kill(loaded: tuple[Cluster, Load], role: str, how: str) -> None:
    cluster, load = loaded
    victim, left = victim_and_survivor(cluster, role)
    if how.startswith("kill"):
        pid = cluster.daemon(victim) if how == "kill" else cluster.guardian(victim)
        daemon = cluster.daemon(victim)
        cluster.operator("kill", "-KILL", str(pid), node=victim)
        cluster.wait_restarted(victim, daemon)
        cluster.settle()
    elif how == "shutdown":
        cluster.lab.shut_down(victim)
        cluster.wait_alone(left)
    else:
        cluster.operator("pcs", "node", "standby", victim)
        cluster.wait_alone(left)
        # The survivor's food restarts, and leads as the sole voter, because its peer was stopped cleanly.
        cluster.operator("kill", "-KILL", str(cluster.daemon(left)), node=left)
        wait_served(cluster, load)
        cluster.operator("pcs", "node", "unstandby", victim)
    wait_served(cluster, load)


@only_long
def test_the_primary_is_alone_until_the_backups_killed_daemon_is_back(loaded: tuple[Cluster, Load]) -> None:
    """The clone is not managed meanwhile, or Pacemaker might restart the daemon before the primary has missed it."""
    cluster, load = loaded
    backup, primary = victim_and_survivor(cluster, "backup")
    kept = primary, cluster.daemon(primary)
    cluster.operator("pcs", "resource", "unmanage", CLONE)
    try:
        cluster.operator("kill", "-KILL", str(cluster.daemon(backup)), node=backup)
        cluster.wait_state(primary, f"ALONE ({backup} stopped): new writes are on one disk only")
        wait_served(cluster, load)
    finally:
        cluster.operator("pcs", "resource", "manage", CLONE)
    cluster.settle()
    assert (cluster.primary(), cluster.daemon(primary)) == kept, "the return disturbed the primary"


@only_long
def test_the_backups_node_is_restarted_in_maintenance_mode(loaded: tuple[Cluster, Load]) -> None:
    """Pacemaker neither fences the node nor starts anything there. But it probes for food, and finds none."""
    cluster, load = loaded
    backup, primary = victim_and_survivor(cluster, "backup")
    maintenance_mode(cluster, "true")
    try:
        cluster.lab.kill(backup)
        assert_writes_wait(cluster, load)
        cluster.lab.start(backup)
        cluster.lab.wait_online()
        cluster.wait_alone(primary)
        wait_served(cluster, load)
    finally:
        maintenance_mode(cluster, "false")


# --- The proof of the peer's termination comes late, or never ---


@contextlib.contextmanager
def without_proof(cluster: Cluster, node: str) -> Iterator[None]:
    """Make the fencing history unreadable on this node, so that every peer check fails."""
    tool = "/usr/sbin/stonith_admin"
    cluster.lab.run(node, ["mount", "--bind", "/bin/false", tool])
    try:
        yield
    finally:
        cluster.lab.run(node, ["umount", "--lazy", tool])


@only_long
def test_proof_arrives_seconds_after_the_promote_action_begins(loaded: tuple[Cluster, Load]) -> None:
    """The promote waits for it, and does not fail."""
    cluster, load = loaded
    primary, backup = victim_and_survivor(cluster, "primary")
    pid, mark = cluster.daemon(backup), cluster.mark()
    with without_proof(cluster, backup):
        cluster.lab.kill(primary)
        cluster.wait(lambda: cluster.actions(mark, "promote"), "the promote order")
        assert_writes_wait(cluster, load)
    cluster.wait_alone(backup)
    wait_served(cluster, load)
    assert (len(cluster.actions(mark, "promote")), cluster.daemon(backup)) == (1, pid)


def compacted_up_to(cluster: Cluster, node: str, scratch: Path) -> int:
    """Return the last index compacted out of the node's log. Read a copy: the daemon locks its database."""
    for name in ("food.db", "food.db-wal"):
        shutil.copy(cluster.lab.path(node, f"{DATA}/{name}"), scratch)
    with contextlib.closing(sqlite3.connect(scratch / "food.db")) as database:
        (packed,) = database.execute("SELECT value FROM meta WHERE name = 'base'").fetchone()
    (_, index), _ = msgpack.unpackb(packed)
    return int(index)


@only_long
def test_the_log_is_compacted_past_the_backups_last_answer(two_nodes: Cluster, tmp_path: Path) -> None:
    """Writes that wait for the proof push every committed entry out of the log. The primary still continues alone."""
    cluster = two_nodes
    cluster.settle()
    backup, primary = victim_and_survivor(cluster, "backup")
    with cluster.load("--shared") as load, contextlib.ExitStack() as afterwards:
        afterwards.callback(cluster.repair)
        with without_proof(cluster, primary):
            with right_after(cluster, primary, "flood", str(KEEP_BYTES // VALUE_BYTES_MAX + 1)):
                cluster.lab.kill(backup)
            commit = cluster.status(primary)["commit"]
            cluster.wait(lambda: compacted_up_to(cluster, primary, tmp_path) == commit, "the compaction")
        cluster.wait_alone(primary)
        wait_served(cluster, load)
        cluster.operator("foodctl", "del", "flood")
    assert_clean(load)
    cluster.assert_converged()


@only_long
def test_the_backup_is_back_at_once_with_an_empty_store(loaded: tuple[Cluster, Load]) -> None:
    """A node runs one food at a time, so the new store is proof enough. It becomes a member, and is then needed."""
    cluster, load = loaded
    backup, primary = victim_and_survivor(cluster, "backup")
    pid, store = cluster.daemon(backup), cluster.status(backup)["self"]["store"]
    with without_proof(cluster, primary):
        cluster.operator("sh", "-c", f"kill -STOP {pid}; rm -r {DATA}; kill -KILL {pid}", node=backup)
        cluster.wait_restarted(backup, pid)
        wait_served(cluster, load)
    cluster.settle()
    assert cluster.status(backup)["self"]["store"] != store
    cluster.lab.cut(backup, links="food")
    assert_writes_wait(cluster, load, f"writes wait: {backup} is silent, not known to be down")


@only_long
def test_late_poll_from_the_former_primary_does_not_let_the_backup_lead(loaded: tuple[Cluster, Load]) -> None:
    """The backup has proof of the primary's termination, and then a poll from the next process there, but no reply.

    A late poll from the former process must not make it forget the new one and continue alone.
    """
    cluster, load = loaded
    primary, backup = victim_and_survivor(cluster, "primary")
    former, led = cluster.status(primary), times_logged(cluster, backup, LEADS)
    port = cluster.client_port - 1  # for messages between nodes
    deaf = f"table inet deaf {{ chain input {{ type filter hook input priority 0; tcp dport {port} drop; }}; }}"
    cluster.operator("pcs", "resource", "unmanage", CLONE)
    cluster.lab.run(primary, ["nft", deaf])
    try:
        cluster.operator("kill", "-KILL", str(cluster.daemon(primary)), node=primary)
        cluster.wait_state(backup, f"in sync; its peer {primary} is silent")
        time.sleep(BLOCKED_WRITES_S)
        for action in ("stop", "start"):
            cluster.lab.run(primary, [AGENT, action], env=BY_HAND)
        why = f"no answer from {primary}, which may have accepted writes alone"
        cluster.wait_state(backup, why)
        cluster.lab.cut(primary, links="food")
        sender = former["cluster"], primary, former["self"]["store"], str(former["self"]["starts"])
        endpoint = f"{cluster.lab.address(backup)}:{port}"
        cluster.lab.run(backup, [packages.PYTHON, on_node.__file__, "send_poll", endpoint, RESOURCE, *sender])
        assert_writes_wait(cluster, load, why)
    finally:
        cluster.lab.run(primary, ["nft", "delete table inet deaf"])
        cluster.operator("pcs", "resource", "manage", CLONE)
    assert_writes_wait(cluster, load, why)
    assert times_logged(cluster, backup, LEADS) == led


# --- Fencing does not work ---


@only_long
@pytest.mark.parametrize("role", ["primary", "backup"])
def test_fencing_fails_and_is_confirmed_by_hand(loaded: tuple[Cluster, Load], role: str) -> None:
    cluster, load = loaded
    victim, left = victim_and_survivor(cluster, role)
    with broken_fencing(cluster.lab, left):
        cluster.lab.kill(victim)
        cluster.wait_state(left, f"its fencing failed: make sure it is off, then pcs stonith confirm {victim}")
        assert_writes_wait(cluster, load)
        cluster.operator("pcs", "stonith", "confirm", victim, "--force", node=left)
        cluster.wait_alone(left)
        wait_served(cluster, load)


@only_long
@pytest.mark.parametrize("role", ["primary", "backup"])
def test_fencing_is_disabled(loaded: tuple[Cluster, Load], role: str) -> None:
    cluster, load = loaded
    cluster.operator("crm_resource", "--cleanup")  # no failure of an earlier test is shown, nor of its fence device
    cluster.repair()
    victim, left = victim_and_survivor(cluster, role)

    def says_why() -> bool:
        """Return whether the state or an exit reason names the cause.

        If Pacemaker promotes a backup before its score is gone, the promote fails, and food restarts.
        """
        exit_reasons = cluster.reasons() if role == "primary" else []
        return any("fencing is disabled" in said for said in (cluster.states().get(left, ""), *exit_reasons))

    cluster.operator("pcs", "property", "set", "stonith-enabled=false")
    try:
        cluster.lab.kill(victim)
        cluster.wait(says_why, f"'fencing is disabled' in the state of {left} or in an exit reason")
        assert_writes_wait(cluster, load)
        cluster.lab.start(victim)
        cluster.lab.wait_online()
        wait_served(cluster, load)
    finally:
        cluster.operator("pcs", "property", "set", "stonith-enabled=true")


# --- The other node lives ---


@only_long
def test_either_link_fails(two_nodes: Cluster) -> None:
    """Corosync uses the other link, so nobody is fenced. food and its local clients have to switch links."""
    cluster = two_nodes
    cluster.settle()
    backup, pids = cluster.backups()[0], [cluster.daemon(node) for node in cluster.hosts]
    with cluster.load() as outside, cluster.load(host=backup, at="127.0.0.1") as local:
        for link in (0, 1):
            cluster.lab.cut(backup, link=link)
            for load in (outside, local):
                wait_served(cluster, load)
            cluster.lab.heal(backup)
            cluster.wait(lambda: "disconnected" not in cluster.operator("corosync-cfgtool", "-s"), "both links")
    assert_clean(outside, local)
    cluster.assert_converged()
    assert [cluster.daemon(node) for node in cluster.hosts] == pids, "a node was fenced, or a daemon restarted"


def test_only_foods_links_are_cut(loaded: tuple[Cluster, Load]) -> None:
    """Pacemaker fences nobody, so nobody may write."""
    cluster, load = loaded
    primary, pids = cluster.primary(), [cluster.daemon(node) for node in cluster.hosts]
    cluster.lab.cut(primary, links="food")
    assert_writes_wait(cluster, load, f"writes wait: {other(cluster, primary)} is silent, not known to be down")
    cluster.lab.heal()
    wait_served(cluster, load)
    assert (cluster.primary(), [cluster.daemon(node) for node in cluster.hosts]) == (primary, pids)


@contextlib.contextmanager
def pacemaker_stopped(cluster: Cluster, node: str) -> Iterator[None]:
    """Stop Pacemaker on a node in maintenance mode, so that food keeps running. Heal cut links on exit."""
    maintenance_mode(cluster, "true")
    try:
        cluster.lab.signal(node, "^pacemakerd", "TERM")
        cluster.wait(lambda: not cluster.lab.pids_of(node, "^pacemakerd"), f"the end of {node}'s Pacemaker")
        yield
    finally:
        cluster.lab.heal()
        cluster.lab.run(node, ["sh", "-c", PACEMAKER_START])
        online = {"online": "true", "pending": "false"}
        cluster.wait(lambda: len(named(cluster.lab.crm_mon(node), **online)) == 2, f"{node}'s Pacemaker")
        maintenance_mode(cluster, "false")
        cluster.lab.wait_online()  # not before: if the fence device ran there, maintenance mode kept it stopped
        cluster.wait(lambda: names_a_process(cluster, node), f"the attribute that names {node}'s food")


@contextlib.contextmanager
def suspended(cluster: Cluster, node: str, pid: int) -> Iterator[None]:
    cluster.operator("kill", "-STOP", str(pid), node=node)
    try:
        yield
    finally:
        cluster.operator("kill", "-CONT", str(pid), node=node)


def store_attribute(node: str) -> list[str]:
    return ["crm_attribute", "--name", f"{RESOURCE}-store", "--node", node, "--lifetime", "reboot"]


def names_a_process(cluster: Cluster, node: str) -> bool:
    """Return whether the peer's Pacemaker shows which food process runs on this node."""
    done = cluster.lab.run(other(cluster, node), [*store_attribute(node), "--query"], check=False)
    assert done.returncode in (0, NO_SUCH_OBJECT), done.stderr
    return ", start " in done.stdout


def power_cycle(cluster: Cluster, node: str) -> None:
    cluster.lab.kill(node)
    cluster.wait_alone(other(cluster, node))
    cluster.lab.wait_fenced(node)
    cluster.lab.start(node)
    cluster.lab.wait_online()
    cluster.settle()


@only_long
@pytest.mark.parametrize("fenced_before", [False, True])
def test_pacemaker_is_stopped_under_a_running_food(loaded: tuple[Cluster, Load], fenced_before: bool) -> None:
    """The fencing of an earlier process proves nothing."""
    cluster, load = loaded
    backup = cluster.backups()[0]
    if fenced_before:
        power_cycle(cluster, backup)
    with pacemaker_stopped(cluster, backup):
        cluster.lab.cut(backup, links="food")
        assert_writes_wait(cluster, load)
    wait_served(cluster, load)


def boot_beside_a_primary_that_was_fenced(cluster: Cluster) -> tuple[str, str]:
    """Fence both nodes in turn. Return (booted node, primary) once Pacemaker begins to start food on the former.

    Its fencing history is empty until the primary's controller sends it, five seconds after the node has joined.
    """
    booted, primary = victim_and_survivor(cluster, "primary")
    power_cycle(cluster, primary)
    assert knows_of_fencing(cluster, booted, primary)
    cluster.lab.kill(booted)
    cluster.wait_alone(primary)
    cluster.lab.wait_fenced(booted)
    mark = cluster.mark()
    cluster.lab.start(booted)
    cluster.wait(lambda: cluster.actions(mark, "start"), f"the order to start food on {booted}")
    return booted, primary


def knows_of_fencing(cluster: Cluster, node: str, fenced: str) -> bool:
    history = cluster.lab.run(node, ["stonith_admin", f"--history={fenced}", "--verbose", "--output-as=xml"])
    return 'status="success"' in history.stdout


def an_old_fencing_arrives_late(cluster: Cluster, load: Load) -> bool:
    """Deliver an old fencing record so late that it seems to concern the running primary.

    Pacemaker even requests a promote.

    The primary's controller is suspended until the node is in sync, so that it has seen the primary's process first.
    """
    booted, primary = boot_beside_a_primary_that_was_fenced(cluster)
    with suspended(cluster, primary, cluster.lab.pid_of(primary, "pacemaker-controld")):
        # On the primary, crm_mon may hang while the controller is suspended.
        cluster.wait(lambda: "in sync" in cluster.states(from_node=booted).get(booted, ""), f"{booted} in sync")
        in_time = not knows_of_fencing(cluster, booted, primary)
    cluster.wait(lambda: knows_of_fencing(cluster, booted, primary), f"the old fencing in the history of {booted}")
    cluster.settle()
    with pacemaker_stopped(cluster, primary):
        cluster.lab.cut(primary, links="food")
        mark = cluster.mark()
        maintenance_mode(cluster, "false", booted)
        cluster.wait(lambda: cluster.actions(mark, "promote"), f"the order to promote {booted}")
        assert_writes_wait(cluster, load)
    return in_time


def pacemaker_stops_on_the_primary(cluster: Cluster, load: Load) -> bool:
    """Stop Pacemaker on the primary while the peer's fencing history is empty.

    Cut food's links once the peer is in sync.
    """
    booted, primary = boot_beside_a_primary_that_was_fenced(cluster)
    with pacemaker_stopped(cluster, primary):
        # On a busy machine the history comes first. No other node is left to send it again.
        cluster.operator("stonith_admin", "--cleanup", f"--history={primary}", node=booted)
        in_time = not knows_of_fencing(cluster, booted, primary)
        cluster.wait(lambda: "in sync" in cluster.status(booted).get("self", {}).get("why", ""), f"{booted} in sync")
        cluster.lab.cut(primary, links="food")
        maintenance_mode(cluster, "false", booted)
        assert_writes_wait(cluster, load)
    return in_time


@only_long
@pytest.mark.parametrize("schedule", [an_old_fencing_arrives_late, pacemaker_stops_on_the_primary])
def test_a_node_has_just_booted(loaded: tuple[Cluster, Load], schedule: Callable[[Cluster, Load], bool]) -> None:
    """A schedule returns whether it ran before the fencing history arrived. A slow machine may need another try."""
    cluster, load = loaded
    for _ in range(TRIES):
        in_time = schedule(cluster, load)
        wait_served(cluster, load)
        if in_time:
            return
        cluster.settle()
    pytest.fail("the fencing history always arrived first")


@only_long
def test_food_was_started_by_hand(loaded: tuple[Cluster, Load]) -> None:
    """Pacemaker's last operation there is a stop, and no attribute names the process: still it lives."""
    cluster, load = loaded
    backup, primary = victim_and_survivor(cluster, "backup")

    def stopped() -> bool:
        last = f"//node_state[@uname='{backup}']//lrm_rsc_op[@id='{RESOURCE}_last_0']"
        query = ["cibadmin", "--query", "--xpath", f"{last}[@operation='stop'][@rc-code='0']"]
        return cluster.lab.run(primary, query, check=False).returncode == 0

    cluster.operator("pcs", "node", "standby", backup)
    try:
        cluster.wait(stopped, f"the stop on {backup}")
        cluster.wait_alone(primary)
        cluster.operator("pcs", "resource", "unmanage", CLONE)
        cluster.lab.run(backup, [AGENT, "start"], env=BY_HAND)
        cluster.wait_state(primary, "2 of 2 in sync")  # until then it is correct to run alone
        cluster.wait_state(backup, "in sync")
        cluster.lab.cut(backup, links="food")
        cluster.wait_state(backup, f"{primary} is silent")
        with suspended(cluster, backup, cluster.guardian(backup)):  # it would write the attribute again
            cluster.lab.run(backup, [*store_attribute(backup), "--delete"])
            cluster.wait(lambda: not names_a_process(cluster, backup), "the end of the attribute")
            assert_writes_wait(cluster, load, f"writes wait: {backup} is silent, not known to be down")
            assert stopped() and not names_a_process(cluster, backup)
            assert cluster.status(backup), "food does not live any more"
    finally:
        cluster.lab.heal()
        cluster.operator("pcs", "node", "unstandby", backup)
        cluster.operator("pcs", "resource", "manage", CLONE)
    cluster.wait(lambda: names_a_process(cluster, backup), "the return of the attribute")
    wait_served(cluster, load)


@only_long
def test_food_is_started_outside_pacemaker(two_nodes: Cluster) -> None:
    """With external=true a stop only releases the backup, so it proves nothing. Fencing does."""
    cluster = two_nodes
    with started_outside(cluster) as systemd:
        cluster.settle()
        primary = cluster.primary()
        backup = other(cluster, primary)
        with cluster.load() as load:
            cluster.operator("pcs", "node", "standby", backup)
            cluster.wait(lambda: cluster.score(backup) is None, f"the release on {backup}")
            wait_served(cluster, load)
            cluster.lab.cut(primary, links="food")
            assert_writes_wait(cluster, load, f"writes wait: {backup} is silent, not known to be down")
            cluster.lab.heal()
            cluster.operator("pcs", "node", "unstandby", backup)
            cluster.settle()
            cluster.lab.kill(backup)
            systemd.powered_off(backup)
            cluster.wait_alone(primary)
            wait_served(cluster, load)
            cluster.lab.start(backup)
            systemd.start(backup)
            cluster.lab.wait_online()
            cluster.settle()
        assert_clean(load)
    cluster.assert_converged()


def test_the_primary_wins_the_fence_race(loaded: tuple[Cluster, Load]) -> None:
    """With deploy/recipes/two-nodes.pcs.sh, but with a delay that no busy machine uses up.

    Without the recipe either one is fenced, or both: see the rounds below.
    """
    cluster, load = loaded
    for line in recipes.shell("two-nodes.pcs.sh"):
        cluster.operator("sh", "-ec", re.sub(r"delay=\d+s", "delay=1h", line))
    try:
        cluster.settle()
        backup, primary = victim_and_survivor(cluster, "backup")
        cluster.lab.cut(primary)
        cluster.wait(lambda: cluster.on() != cluster.hosts, "the fencing")
        assert cluster.on() == [primary]
        cluster.wait_state(primary, f"ALONE ({backup} fenced)")
        wait_served(cluster, load)
    finally:
        cluster.operator("crm_attribute", "--name=priority-fencing-delay", "--delete")
        cluster.operator("crm_resource", "--resource", RESOURCE, "--meta", "--delete-parameter=priority")
        cluster.operator("crm_resource", "--resource", initial_files.FENCE_DEVICE, "--delete-parameter=pcmk_delay_base")


# --- Both die, or the one that was alone ---


@only_long
@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(kind, marks=() if kind == "fence_race" else only_release)
        for kind, found in plan.KINDS.items()
        if found.nodes == 2
    ],
)
def test_repeated_two_node_faults_lose_nothing(two_nodes: Cluster, kind: str) -> None:
    """Afterwards both nodes are in sync by themselves. Long: tests/cluster/soak --nodes 2 --only KIND --rounds N"""
    report = Soak(two_nodes, SEED, [kind]).run(rounds=ROUNDS)
    print(text(report))
    assert report.clean


@only_long
def test_stale_node_that_returns_first_waits_for_its_peer(loaded: tuple[Cluster, Load]) -> None:
    """The stale node names the peer that it waits for, and serves its old data only with --stale."""
    cluster, load = loaded
    survivor = cluster.primary()
    stale = other(cluster, survivor)
    faults = Faults(cluster)
    cluster.lab.kill(stale)
    cluster.wait_alone(survivor)
    wait_served(cluster, load)
    cluster.lab.kill(survivor)
    faults.start_without_quorum(stale)
    cluster.wait_state(stale, f"no answer from {survivor}, which may have accepted writes alone")
    assert_writes_wait(cluster, load)
    key = f"{load.name}/first"
    assert cluster.lab.run(stale, ["foodctl", "--timeout", "2", "get", key], check=False).returncode == 3
    assert cluster.lab.run(stale, ["foodctl", "get", "--stale", key]).stdout


@only_long
def test_both_are_shut_down_and_the_former_primary_returns_first(loaded: tuple[Cluster, Load]) -> None:
    """It stopped first, so it lacks what its peer wrote alone. It waits, and names that peer."""
    cluster, load = loaded
    first, last = victim_and_survivor(cluster, "primary")
    cluster.lab.shut_down(first)
    cluster.wait_alone(last)
    wait_served(cluster, load)
    cluster.lab.shut_down(last)
    Faults(cluster).start_without_quorum(first)
    why = f"no answer from {last}, which may have accepted writes alone"
    cluster.wait_state(first, why)
    assert_writes_wait(cluster, load, why)


@only_long
def test_both_nodes_lose_power_during_a_partition(loaded: tuple[Cluster, Load]) -> None:
    """Neither wrote alone. But the node that returns first cannot know that, so it waits for its peer."""
    cluster, load = loaded
    primary, backup = victim_and_survivor(cluster, "primary")
    for node in cluster.hosts:  # Neither one wins the race. The mount ends with the node's power.
        cluster.lab.run(node, ["mount", "--bind", "/dev/null", FENCE_DEVICE])
    cluster.lab.cut(primary)
    for node, lost in ((primary, backup), (backup, primary)):
        cluster.wait(partial(holds_for_unclean, cluster, node, lost), f"the loss of {lost} on {node}")
    assert_writes_wait(cluster, load)
    cluster.lab.kill(primary, backup)
    cluster.lab.heal()
    Faults(cluster).start_without_quorum(primary)
    why = f"no answer from {backup}, which may have accepted writes alone"
    cluster.wait_state(primary, why)
    assert_writes_wait(cluster, load, why)


def holds_for_unclean(cluster: Cluster, node: str, lost: str) -> bool:
    """Return whether Pacemaker on `node` considers `lost` unclean, and so wants to fence it."""
    return lost in named(cluster.lab.crm_mon(node), unclean="true")


@only_long
@pytest.mark.parametrize(
    ("delay_s", "cut"),
    [(0, False), pytest.param(1.5, False, marks=only_release), (5, False), (5, True)],
    ids=["0 s", "1.5 s", "5 s", "5 s, links cut"],
)
def test_survivor_dies_just_after_food_starts_on_its_peer(
    loaded: tuple[Cluster, Load], delay_s: float, cut: bool
) -> None:
    """The returning node continues with every write if it has rejoined by then. Otherwise it waits for its peer.

    Five seconds usually suffice for that, but not with food's links cut.
    """
    cluster, load = loaded
    returning, survivor = victim_and_survivor(cluster, "backup")
    cluster.lab.kill(returning)
    cluster.wait_alone(survivor)
    cluster.lab.wait_fenced(returning)
    wait_served(cluster, load)
    up, member = "food daemon: up: ", f"{returning} is a member again"
    starts, returns = times_logged(cluster, returning, up), times_logged(cluster, survivor, member)
    if cut:
        cluster.lab.cut(survivor, links="food")
    cluster.lab.start(returning)
    cluster.wait(lambda: times_logged(cluster, returning, up) > starts, f"food on {returning}")
    time.sleep(delay_s)
    cluster.lab.kill(survivor)
    died = time.monotonic()
    taken_in = times_logged(cluster, survivor, member) > returns
    assert not (cut and taken_in)
    cluster.lab.wait_fenced(survivor)
    time.sleep(BLOCKED_WRITES_S)  # until then the state may be one of before the death
    alone, waits = f"ALONE ({survivor} fenced)", f"no answer from {survivor}, which may have accepted writes alone"
    # A member that had not yet seen the survivor's process in Pacemaker cannot prove its termination.
    outcomes = [alone, waits, f"writes wait: {survivor} is silent"] if taken_in else [waits]
    cluster.wait(lambda: any(one in cluster.states().get(returning, "") for one in outcomes), f"one of {outcomes}")
    state = cluster.states()[returning]
    cluster.log(f"{returning} was {'' if taken_in else 'not '}taken in: {state}")
    if alone in state:
        wait_served(cluster, load)  # the load's verdict tells whether it has every write
    else:
        assert_writes_wait(cluster, load, survivor)
        assert not load.acknowledged(since=died)


@only_long
@pytest.mark.parametrize("what", ["daemon", "pacemaker", "power", "disk"])
def test_node_fails_while_it_runs_alone(loaded: tuple[Cluster, Load], what: str) -> None:
    cluster, load = loaded
    survivor = cluster.primary()
    away = other(cluster, survivor)
    faults = Faults(cluster)
    cluster.lab.kill(away)
    cluster.wait_alone(survivor)
    cluster.lab.wait_fenced(away)
    if what == "daemon":
        cluster.operator("kill", "-KILL", str(cluster.daemon(survivor)), node=survivor)
        wait_served(cluster, load)
        cluster.operator("pcs", "resource", "cleanup", RESOURCE)  # while the other one is away
    elif what == "pacemaker":
        cluster.lab.signal(survivor, "^pacemakerd", "KILL")
        cluster.lab.run(survivor, ["sh", "-c", PACEMAKER_START])
    elif what == "power":
        cluster.lab.kill(survivor)
        faults.start_without_quorum(survivor)
        cluster.wait_alone(survivor)
    else:  # The peer's new store rejoins without a command.
        shutil.rmtree(cluster.lab.path(away, DATA))
    wait_served(cluster, load)


# --- Member commands while a link is cut ---


def remove(cluster: Cluster, node: str, away: str) -> str:
    """Run a member removal that must fail, and return its output."""
    done = cluster.lab.run(node, ["foodctl", "--timeout", "3", "member", "remove", away], check=False)
    assert done.returncode, done.stdout
    return done.stdout + done.stderr


@only_long
def test_a_member_is_removed_while_it_is_cut_off(loaded: tuple[Cluster, Load]) -> None:
    """The removal blocks. When the primary then dies, the backup continues with every acknowledged write.

    The backup is Pacemaker's coordinator, which would fence nobody while a promote on its own node is pending.
    """
    cluster, load = loaded
    dc = coordinator(cluster.lab.crm_mon(cluster.primary()))
    assert dc is not None
    if cluster.primary() == dc.get("name"):
        cluster.operator("pcs", "resource", "move", CLONE, "--promoted")
        cluster.settle()
    backup, primary = victim_and_survivor(cluster, "backup")
    assert backup == dc.get("name")
    cluster.lab.cut(primary, links="food")
    text = remove(cluster, primary, backup)
    cluster.log(text)
    # On a slow machine, the primary notices the silent peer before the command arrives, and refuses it.
    texts = "still may, or never will; run the same command again", f"{backup} is silent, not known to be down"
    assert any(one in text for one in texts), text
    assert_writes_wait(cluster, load, f"writes wait: {backup} is silent")
    again = remove(cluster, primary, backup)
    assert all(words in again for words in (backup, "pcs stonith confirm", "foodctl member survive")), again
    assert cluster.primary() == primary
    cluster.lab.kill(primary)
    cluster.lab.heal()
    cluster.wait_alone(backup)
    wait_served(cluster, load)


# --- What only a command can prove ---


@only_long
@pytest.mark.parametrize("back", [False, True], ids=["node off", "node back with a new disk"])
def test_the_other_disk_is_lost_for_good(two_nodes: Cluster, back: bool) -> None:
    """`foodctl member survive`: what was written alone is lost, and no revision is seen twice."""
    cluster = two_nodes
    cluster.settle()
    survivor = cluster.primary()
    left = other(cluster, survivor)
    faults = Faults(cluster)
    cluster.operator("foodctl", "put", "before", "1")
    revision = cluster.status(left)["revision"]
    cluster.lab.kill(left)
    cluster.wait_alone(survivor)
    cluster.operator("foodctl", "put", "alone", "1")
    cluster.lab.kill(survivor)
    shutil.rmtree(cluster.lab.path(survivor, DATA))
    led = [times_logged(cluster, node, LEADS) for node in cluster.hosts]
    faults.start_without_quorum(left)
    cluster.wait_state(left, "which may have accepted writes alone")
    if back:
        cluster.lab.start(survivor)
        cluster.lab.wait_online()
        cluster.wait(lambda: cluster.states().get(survivor), f"food on {survivor}")
        time.sleep(BLOCKED_WRITES_S)
        cluster.show()
    assert [times_logged(cluster, node, LEADS) for node in cluster.hosts] == led, "a node led without the command"
    assert cluster.lab.run(left, ["foodctl", "--timeout", "2", "put", "early", "1"], check=False).returncode == 3
    refused = cluster.lab.run(left, ["foodctl", "member", "survive"], check=False)
    assert refused.returncode and "--yes" in refused.stderr
    cluster.operator("foodctl", "member", "survive", "--yes", node=left)
    cluster.wait_state(left, "primary")
    assert sum(times_logged(cluster, node, LEADS) for node in cluster.hosts) > sum(led)
    assert cluster.operator("foodctl", "get", "before", node=left) == "1"
    assert cluster.lab.run(left, ["foodctl", "get", "alone"], check=False).returncode
    assert cluster.status(left)["revision"] >= revision + 10**9
    faults.recover()
    cluster.assert_converged()

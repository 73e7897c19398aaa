"""Tests two nodes with fencing: either continues alone once its peer has provably terminated, and never before.

Every test begins and ends with both nodes in sync. The random form is `tests/cluster/soak --setup pair`.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import time
from collections.abc import Callable, Iterator

import pytest
from cluster import readme, recipes
from cluster.nemesis.faults import Faults, named
from cluster.nemesis.report import text
from cluster.nemesis.soak import Soak
from cluster.operations import AGENT, DATA, RESOURCE, Cluster, Load, assert_clean
from cluster.outside import started_outside
from cluster.pairs import LEADS, assert_writes_wait, other, times_logged, victim_and_survivor, wait_served
from lab import initial_files
from lab.demo import broken_fencing
from support.long import SEED, size
from support.marks import only_long, only_release

from food.conditions.catalog import Code
from food.core.raft.replica_state import LOST_REVISIONS
from food.foodctl.interface import REFUSED, UNAVAILABLE

pytestmark = pytest.mark.cluster

ROUNDS = size(1, 1, 2)
TRIES = 5
BY_HAND = {"OCF_RESOURCE_INSTANCE": RESOURCE, "OCF_ROOT": "/usr/lib/ocf"}  # the environment of the agent
NO_SUCH_OBJECT = 105  # an exit code of Pacemaker's tools


@pytest.fixture
def loaded(settled_pair: Cluster) -> Iterator[tuple[Cluster, Load]]:
    """Provide the cluster under load. Afterwards both nodes must be in sync again by themselves, with equal data."""
    with settled_pair.load() as load:
        yield settled_pair, load
        Faults(settled_pair, operator_helps=False).recover()
    assert_clean(load)
    settled_pair.assert_converged()


def test_the_readmes_commands_show_and_move_the_primary(loaded: tuple[Cluster, Load]) -> None:
    cluster, load = loaded
    readme.show_and_move(cluster)
    wait_served(cluster, load)


# --- One node dies ---


def test_the_backup_continues_alone_when_the_primary_loses_power(loaded: tuple[Cluster, Load]) -> None:
    """The lost node becomes a member again by itself once it is back."""
    cluster, load = loaded
    victim, left = victim_and_survivor(cluster, "primary")
    cluster.lab.kill(victim)
    cluster.wait_state(left, Code.ALONE, peers=f"{victim} fenced")
    wait_served(cluster, load)
    pid = cluster.daemon(left)
    cluster.boot(victim)
    cluster.settle()
    assert (cluster.primary(), cluster.daemon(left)) == (left, pid), "the return disturbed the primary"


@only_long
@pytest.mark.parametrize(
    ("role", "part"),
    [("primary", "daemon"), ("backup", "guardian"), pytest.param("primary", "guardian", marks=only_release)],
)
def test_writes_survive_a_kill(loaded: tuple[Cluster, Load], role: str, part: str) -> None:
    cluster, load = loaded
    victim, _ = victim_and_survivor(cluster, role)
    cluster.wait_restarted(victim, cluster.kill(victim, part))
    cluster.settle()
    wait_served(cluster, load)


@only_long
def test_the_survivor_leads_again_after_a_restart_while_its_peer_is_in_standby(loaded: tuple[Cluster, Load]) -> None:
    cluster, load = loaded
    victim, left = victim_and_survivor(cluster, "primary")
    cluster.standby(victim)
    try:
        cluster.wait_alone(left)
        cluster.wait_restarted(left, cluster.kill(left))
        wait_served(cluster, load)
    finally:
        cluster.standby(victim, on=False)


@only_long
def test_the_primary_is_alone_until_the_backups_killed_daemon_is_back(loaded: tuple[Cluster, Load]) -> None:
    """The clone is not managed meanwhile, or Pacemaker might restart the daemon before the primary has missed it."""
    cluster, load = loaded
    backup, primary = victim_and_survivor(cluster, "backup")
    kept = primary, cluster.daemon(primary)
    with cluster.with_meta("is-managed", "false"):
        pid = cluster.kill(backup)
        cluster.wait_state(primary, Code.ALONE, peers=f"{backup} stopped")
        wait_served(cluster, load)
    cluster.wait_restarted(backup, pid)
    cluster.settle()
    assert (cluster.primary(), cluster.daemon(primary)) == kept, "the return disturbed the primary"


@only_long
def test_the_backups_node_is_restarted_in_maintenance_mode(loaded: tuple[Cluster, Load]) -> None:
    """Pacemaker neither fences the node nor starts anything there. But it probes for food, and finds none."""
    cluster, load = loaded
    backup, primary = victim_and_survivor(cluster, "backup")
    with cluster.with_property("maintenance-mode", "true"):
        cluster.lab.kill(backup)
        assert_writes_wait(cluster, load)
        cluster.lab.start(backup)
        cluster.lab.wait_online()
        cluster.wait_alone(primary)
        wait_served(cluster, load)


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


# --- Fencing does not work ---


@only_long
@pytest.mark.parametrize("role", ["primary", pytest.param("backup", marks=only_release)])
def test_fencing_fails_and_is_confirmed_by_hand(loaded: tuple[Cluster, Load], role: str) -> None:
    """Pacemaker ignores the case of the node's name, and records it as it was typed."""
    cluster, load = loaded
    victim, left = victim_and_survivor(cluster, role)
    with broken_fencing(cluster.lab, left):
        cluster.lab.kill(victim)
        cluster.wait_state(left, Code.PEER_SILENT_FENCING_FAILED, node=victim)
        cluster.wait_state(left, f"pcs stonith confirm {victim}")
        assert_writes_wait(cluster, load)
        cluster.operator("stonith_admin", "--confirm", victim.upper(), node=left)  # what that pcs command runs
        cluster.wait_alone(left)
        wait_served(cluster, load)


@only_long
@pytest.mark.parametrize("role", [pytest.param("primary", marks=only_release), "backup"])
def test_nobody_continues_alone_while_fencing_is_disabled(loaded: tuple[Cluster, Load], role: str) -> None:
    cluster, load = loaded
    victim, left = victim_and_survivor(cluster, role)

    def says_why() -> bool:
        """Return whether the state or an exit reason names the cause.

        If Pacemaker promotes a backup before its score is gone, the promote fails, and food restarts.
        """
        exit_reasons = cluster.reasons() if role == "primary" else []
        cause = Code.BLOCKED_FENCING_DISABLED.value.message
        return any(cause in said for said in (cluster.states().get(left, ""), *exit_reasons))

    with cluster.with_property("stonith-enabled", "false"):
        cluster.lab.kill(victim)
        cluster.wait(says_why, f"the cause in the state of {left} or in an exit reason")
        assert_writes_wait(cluster, load)
        cluster.lab.start(victim)
        cluster.lab.wait_online()
        wait_served(cluster, load)
        cluster.repair()


# --- The other node lives ---


@only_long
def test_either_link_fails(settled_pair: Cluster) -> None:
    """Corosync uses the other link, so nobody is fenced. food and its local clients have to switch links."""
    cluster = settled_pair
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
    assert_writes_wait(cluster, load, Code.PEER_SILENT, node=other(cluster, primary))
    cluster.lab.heal()
    wait_served(cluster, load)
    assert (cluster.primary(), [cluster.daemon(node) for node in cluster.hosts]) == (primary, pids)


@contextlib.contextmanager
def pacemaker_stopped(cluster: Cluster, node: str) -> Iterator[None]:
    """Stop Pacemaker on a node in maintenance mode, so that food keeps running. Heal cut links on exit."""
    cluster.set_property("maintenance-mode", "true")
    try:
        cluster.lab.signal(node, "^pacemakerd", "TERM")
        cluster.wait(lambda: not cluster.lab.pids_of(node, "^pacemakerd"), f"the end of {node}'s Pacemaker")
        yield
    finally:
        cluster.lab.heal()
        cluster.start_pacemaker(node)
        online = {"online": "true", "pending": "false"}
        cluster.wait(lambda: len(named(cluster.lab.crm_mon(node), **online)) == 2, f"{node}'s Pacemaker")
        cluster.set_property("maintenance-mode", None)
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
    cluster.boot(node)
    cluster.settle()
    cluster.wait_failover_ready()


@only_long
def test_pacemaker_is_stopped_under_a_running_food(loaded: tuple[Cluster, Load]) -> None:
    """The fencing of an earlier process proves nothing."""
    cluster, load = loaded
    backup = cluster.backups()[0]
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
        cluster.set_property("maintenance-mode", None, booted)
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
        cluster.set_property("maintenance-mode", None, booted)
        assert_writes_wait(cluster, load)
    return in_time


@only_long
@pytest.mark.parametrize(
    "schedule", [pytest.param(an_old_fencing_arrives_late, marks=only_release), pacemaker_stops_on_the_primary]
)
def test_a_node_has_just_booted(loaded: tuple[Cluster, Load], schedule: Callable[[Cluster, Load], bool]) -> None:
    """A schedule returns whether it ran before the fencing history arrived. A slow machine may need another try."""
    cluster, load = loaded
    for _ in range(TRIES):
        in_time = schedule(cluster, load)
        wait_served(cluster, load)
        if in_time:
            return
        cluster.settle()
        cluster.wait_failover_ready()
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

    cluster.standby(backup)
    with contextlib.ExitStack() as undo:
        undo.callback(cluster.standby, backup, on=False)
        cluster.wait(stopped, f"the stop on {backup}")
        cluster.wait_alone(primary)
        undo.enter_context(cluster.with_meta("is-managed", "false"))
        cluster.lab.run(backup, [AGENT, "start"], env=BY_HAND)
        cluster.wait_state(primary, "2 of 2 in sync")  # until then it is correct to run alone
        cluster.wait_state(backup, "in sync")
        cluster.lab.cut(backup, links="food")
        cluster.wait_state(backup, Code.AWAITING_TAKEOVER, node=primary)
        with suspended(cluster, backup, cluster.guardian(backup)):  # it would write the attribute again
            cluster.lab.run(backup, [*store_attribute(backup), "--delete"])
            cluster.wait(lambda: not names_a_process(cluster, backup), "the end of the attribute")
            assert_writes_wait(cluster, load, Code.PEER_SILENT, node=backup)
            assert stopped() and not names_a_process(cluster, backup)
            assert cluster.status(backup), "food does not live any more"
        cluster.lab.heal()
        cluster.standby(backup, on=False)  # while it is unmanaged, so that Pacemaker does not stop it
    cluster.wait(lambda: names_a_process(cluster, backup), "the return of the attribute")
    wait_served(cluster, load)


@only_long
def test_food_is_started_outside_pacemaker(settled_pair: Cluster) -> None:
    """With external=true a stop only releases the backup, so it proves nothing. Fencing does."""
    cluster = settled_pair
    with started_outside(cluster) as systemd:
        cluster.settle()
        primary = cluster.primary()
        backup = other(cluster, primary)
        with cluster.load() as load:
            cluster.standby(backup)
            cluster.wait(lambda: cluster.score(backup) is None, f"the release on {backup}")
            wait_served(cluster, load)
            cluster.lab.cut(primary, links="food")
            assert_writes_wait(cluster, load, Code.PEER_SILENT, node=backup)
            cluster.lab.heal()
            cluster.standby(backup, on=False)
            cluster.settle()
            cluster.wait_failover_ready()
            cluster.lab.kill(backup)
            systemd.powered_off(backup)
            cluster.wait_alone(primary)
            wait_served(cluster, load)
            cluster.lab.wait_fenced(backup)
            cluster.lab.start(backup)
            systemd.start(backup)
            cluster.lab.wait_online()
            cluster.settle()
        assert_clean(load)
    cluster.assert_converged()


@only_long
def test_the_primary_wins_the_fence_race(loaded: tuple[Cluster, Load]) -> None:
    """With deploy/recipes/two-nodes.pcs.sh, but with a delay that no busy machine uses up.

    Without the recipe either one is fenced, or both: see the rounds below.
    """
    cluster, load = loaded
    cluster.set_property("stonith-timeout", "2h")  # it must cover the delay, or food warns that a fencing would fail
    for line in recipes.shell("two-nodes.pcs.sh"):
        cluster.operator("sh", "-ec", re.sub(r"delay=\d+s", "delay=1h", line))
    try:
        cluster.settle()
        backup, primary = victim_and_survivor(cluster, "backup")
        cluster.lab.cut(primary)
        cluster.wait(lambda: cluster.on() != cluster.hosts, "the fencing")
        assert cluster.on() == [primary]
        cluster.wait_state(primary, Code.ALONE, peers=f"{backup} fenced")
        wait_served(cluster, load)
    finally:
        cluster.operator("crm_attribute", "--name=priority-fencing-delay", "--delete")
        cluster.set_property("stonith-timeout", None)
        cluster.operator("crm_resource", "--resource", RESOURCE, "--meta", "--delete-parameter=priority")
        cluster.operator("crm_resource", "--resource", initial_files.FENCE_DEVICE, "--delete-parameter=pcmk_delay_base")


# --- Both die, or the one that was alone ---


@only_release
@pytest.mark.parametrize("kind", ["fence_race", "stale_first", "shut_down", "dies_at_return"])
def test_repeated_two_node_faults_lose_nothing(settled_pair: Cluster, kind: str) -> None:
    """Afterwards both nodes are in sync by themselves. Long: tests/cluster/soak --setup pair --only KIND"""
    report = Soak(settled_pair, SEED, [kind]).run(rounds=ROUNDS)
    print(text(report))
    assert report.clean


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
    cluster.wait_state(first, Code.PEER_NOT_SEEN, node=last)
    assert_writes_wait(cluster, load, Code.PEER_NOT_SEEN, node=last)


@only_long
def test_a_node_that_has_not_rejoined_waits_although_it_has_fenced_its_peer(loaded: tuple[Cluster, Load]) -> None:
    """It lacks what the peer wrote alone. The soak's `dies_at_return` lets the peer die at other moments."""
    cluster, load = loaded
    returning, survivor = victim_and_survivor(cluster, "backup")
    cluster.lab.kill(returning)
    cluster.wait_alone(survivor)
    wait_served(cluster, load)
    cluster.lab.cut(survivor, links="food")
    cluster.boot(returning)
    cluster.wait_state(returning, Code.PEER_NOT_SEEN, node=survivor)
    cluster.lab.kill(survivor)
    died = time.monotonic()
    cluster.lab.wait_fenced(survivor)
    assert_writes_wait(cluster, load, Code.PEER_NOT_SEEN, node=survivor)
    assert not load.acknowledged(since=died)


@only_long
def test_a_node_that_runs_alone_continues_after_each_failure(loaded: tuple[Cluster, Load]) -> None:
    """At the end, its peer returns with an empty disk, and rejoins without a command."""
    cluster, load = loaded
    away, survivor = victim_and_survivor(cluster, "backup")
    cluster.lab.kill(away)
    cluster.wait_alone(survivor)
    cluster.lab.wait_fenced(away)

    cluster.wait_restarted(survivor, cluster.kill(survivor))
    wait_served(cluster, load)
    cluster.operator("crm_resource", "--cleanup", "--resource", RESOURCE)
    wait_served(cluster, load)

    cluster.lab.signal(survivor, "^pacemakerd", "KILL")
    cluster.start_pacemaker(survivor)
    wait_served(cluster, load)

    cluster.lab.kill(survivor)
    Faults(cluster).start_without_quorum(survivor)
    cluster.wait_alone(survivor)
    wait_served(cluster, load)
    shutil.rmtree(cluster.lab.path(away, DATA))


# --- What only a command can prove ---


@only_long
def test_a_stale_node_waits_until_the_other_disk_is_declared_lost(settled_pair: Cluster) -> None:
    """Until `foodctl member survive`, it serves only stale reads. After it, no revision is seen twice."""
    cluster = settled_pair
    stale, lost = victim_and_survivor(cluster, "backup")
    cluster.foodctl("put", "before", "1", code=0)
    cluster.foodctl("put", "next", "1", code=0)  # tells the backup that the first write is committed
    revision = cluster.wait_status(stale)["revision"]
    cluster.lab.kill(stale)
    cluster.wait_alone(lost)
    cluster.foodctl("put", "alone", "1", code=0)
    cluster.lab.kill(lost)
    shutil.rmtree(cluster.lab.path(lost, DATA))
    led = times_logged(cluster, stale, LEADS)
    Faults(cluster).start_without_quorum(stale)
    cluster.wait_state(stale, Code.PEER_NOT_SEEN, node=lost)
    cluster.foodctl("--timeout=2", "put", "early", "1", code=UNAVAILABLE)
    cluster.foodctl("--timeout=2", "get", "before", code=UNAVAILABLE)
    assert cluster.foodctl("get", "--stale", "before", code=0).out == "1"
    assert "--yes" in cluster.foodctl("member", "survive", code=REFUSED).err
    assert times_logged(cluster, stale, LEADS) == led, "it led without the command"

    cluster.foodctl("member", "survive", "--yes", code=0)
    cluster.wait_state(stale, "primary")
    assert times_logged(cluster, stale, LEADS) > led
    assert cluster.foodctl("get", "before").out == "1"
    assert cluster.foodctl("get", "alone").code
    assert cluster.wait_status(stale)["revision"] >= revision + LOST_REVISIONS
    Faults(cluster).recover()
    cluster.assert_converged()

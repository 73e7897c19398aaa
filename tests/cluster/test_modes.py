"""Two clones on the same nodes, maintenance mode, unmanaged resources, restarts of Pacemaker, bans, failure-timeout."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial

import pytest
from cluster.operations import CLONE, RESOURCE, Cluster, assert_clean
from support.marks import only_long, only_release

pytestmark = pytest.mark.cluster


ODD_NAME = "A.b-c_d." + "x" * 56  # every kind of character that pcs accepts, and the greatest length
ODD_PORT = 10002
FAILURE_TIMEOUT_S = 8
QUIET_S = 4.0  # longer than the interval at which the guardian checks its score
PACEMAKER = "pacemaker(d|-based|-fenced|-execd|-attrd|-schedulerd|-controld)( |$)"
RESTART = "PCMK_logfacility=none setsid pacemakerd </dev/null >/dev/null 2>&1 &"


def undisturbed(cluster: Cluster) -> tuple[object, ...]:
    """Return the primary, its epoch, and every daemon's process ID."""
    primary = cluster.primary()
    return primary, cluster.epoch(primary), [cluster.daemon(node) for node in cluster.hosts]


def assert_sane(cluster: Cluster) -> None:
    """Assert that crm_verify finds nothing, and that crm_mon shows the primary and no failure."""
    done = cluster.lab.run(cluster.on()[0], ["crm_verify", "--live-check", "-V"], check=False)
    assert (done.returncode, done.stdout + done.stderr) == (0, ""), done.stdout + done.stderr
    text = cluster.lab.run(cluster.on()[0], ["crm_mon", "-1"]).stdout
    assert f"Promoted: [ {cluster.primary()} ]" in text
    assert "Failed" not in text


@pytest.fixture
def managed(settled: Cluster) -> Iterator[Cluster]:
    """Provide the cluster. After the test, make the clone managed again and remove its bans."""
    yield settled
    node = settled.on()[0]
    for argv in (
        ["pcs", "property", "set", "maintenance-mode="],
        ["pcs", "property", "set", "cluster-delay="],  # apart, because pcs refuses to remove what is not set
        ["pcs", "resource", "manage", CLONE],
        ["pcs", "resource", "clear", CLONE],
        ["pcs", "resource", "meta", RESOURCE, "migration-threshold=", "failure-timeout="],
    ):
        settled.lab.run(node, argv, check=False, timeout_s=60)


def maintenance(cluster: Cluster, on: bool) -> None:
    cluster.operator("pcs", "property", "set", f"maintenance-mode={'true' if on else ''}")


# --- Two clones ---


@pytest.fixture
def second(settled: Cluster) -> Iterator[Cluster]:
    """A second clone on the same nodes, with an unusual name, other ports, and Pacemaker's notifications."""
    other = Cluster(settled.lab, resource=ODD_NAME, client_port=ODD_PORT + 2)
    other.directory = settled.directory
    other.create(f"port={ODD_PORT}", options=["notify=true"])
    yield other
    other.operator("pcs", "resource", "delete", ODD_NAME)


@only_long
def test_two_clones_side_by_side(settled: Cluster, second: Cluster) -> None:
    """Both work, each fails over without the other, and foodctl asks which one is meant."""
    assert_sane(settled)
    assert_sane(second)
    done = settled.lab.run("n1", ["foodctl", "status"], check=False)
    assert done.returncode == 3 and "choose one with --id" in done.stderr and ODD_NAME in done.stderr
    settled.operator("foodctl", "--id", RESOURCE, "put", "whose", "the first's")
    second.operator("foodctl", "--id", ODD_NAME, "put", "whose", "the second's")
    assert settled.operator("foodctl", "--id", RESOURCE, "get", "whose") == "the first's"

    before = undisturbed(settled)
    with settled.load() as first_load, second.load() as second_load:
        victim, pid = second.primary(), second.daemon(second.primary())
        second.operator("kill", "-KILL", str(pid), node=victim)
        second.wait_restarted(victim, pid)
        second.settle()
        assert second.primary() != victim, "the role stayed"
        assert undisturbed(settled) == before, "the other clone was disturbed"
        kept = undisturbed(second)
        settled.operator("pcs", "resource", "move", CLONE, "--promoted")
        settled.settle()
        assert undisturbed(second) == kept, "the other clone was disturbed"
    assert_clean(first_load)
    assert_clean(second_load)


# --- Maintenance mode, unmanaged resources ---


@only_long
@pytest.mark.parametrize("mode", ["maintenance", "unmanaged"])
def test_the_primary_dies_while_nobody_manages_it(managed: Cluster, mode: str) -> None:
    """The role does not move until Pacemaker manages the clone again. No data is lost."""
    old, pid = managed.primary(), managed.daemon(managed.primary())
    with managed.load() as load:
        if mode == "maintenance":
            maintenance(managed, True)
        else:
            managed.operator("pcs", "resource", "unmanage", CLONE)
        managed.operator("kill", "-KILL", str(pid), node=old)
        managed.wait(lambda: managed.score(old) is None, "the dead primary's score gone")
        time.sleep(QUIET_S)
        if mode == "maintenance":
            maintenance(managed, False)
        else:
            managed.operator("pcs", "resource", "manage", CLONE)
        managed.wait_restarted(old, pid)
        managed.settle()
        managed.reasons()
    assert_clean(load)


# --- Restarts of Pacemaker ---


def restart_pacemaker(cluster: Cluster, node: str, signal: str, pattern: str) -> None:
    cluster.lab.signal(node, pattern, signal)
    cluster.wait(lambda: not cluster.lab.pids_of(node, pattern), f"the end of {node}'s Pacemaker")
    cluster.lab.run(node, ["sh", "-c", RESTART])

    def all_online() -> bool:
        tree = cluster.lab.crm_mon(node)  # in maintenance the fence device may stay stopped
        states = tree.findall("nodes/node") if tree is not None else []
        return bool(states) and all(s.get("online") == "true" and s.get("pending") == "false" for s in states)

    cluster.wait(all_online, "every node online, as the restarted one sees it")


@only_long
def test_pacemaker_is_restarted_on_every_node(managed: Cluster) -> None:
    """As for an update in maintenance mode. Pacemaker forgets the scores, and its probe makes food set them again."""
    before = undisturbed(managed)
    with managed.load() as load:
        maintenance(managed, True)
        for node in managed.lab.nodes:
            restart_pacemaker(managed, node, "TERM", "^pacemakerd")
            managed.wait(partial(managed.score, node), f"the score of {node}")
        maintenance(managed, False)
        time.sleep(QUIET_S)
        managed.settle()
        assert undisturbed(managed) == before
    assert_sane(managed)
    assert_clean(load)


@only_long
def test_pacemakerd_is_killed_and_started_again(managed: Cluster) -> None:
    """Pacemaker's other daemons survive it, and the new one takes them over."""
    before, primary = undisturbed(managed), managed.primary()
    with managed.load() as load:
        restart_pacemaker(managed, primary, "KILL", "^pacemakerd")
        time.sleep(QUIET_S)
        managed.settle()
        assert undisturbed(managed) == before
    assert_clean(load)


@only_long
def test_all_of_pacemaker_is_killed(managed: Cluster) -> None:
    """The other nodes fence it. Until then, its primary runs without a cluster manager."""
    # Now and then the others send that node an action before they fence it. They then wait for the action's timeout
    # and for cluster-delay, which is 60 s by default.
    managed.operator("pcs", "property", "set", "cluster-delay=10s")
    managed.settle()
    old = managed.primary()
    with managed.load() as load:
        managed.lab.signal(old, PACEMAKER, "KILL")
        managed.wait(lambda: not managed.lab.on(old), f"the fencing of {old}")
        managed.wait_primary_not(old)
        managed.lab.wait_fenced(old)
        managed.lab.start(old)
        managed.lab.wait_online()
        managed.settle()
    assert_clean(load)


# --- Bans and thresholds ---


def failcount(cluster: Cluster, node: str) -> int:
    argv = ["crm_failcount", "--query", "-r", RESOURCE, "-N", node]
    text = cluster.lab.run(cluster.on()[0], argv).stdout.rpartition("value=")[2].strip()
    return 1_000_000 if text == "INFINITY" else int(text)


@only_long
def test_a_failure_counts_and_is_forgotten(managed: Cluster) -> None:
    """With migration-threshold=5 one death bans no node, and failure-timeout forgets it."""
    options = ["migration-threshold=5", f"failure-timeout={FAILURE_TIMEOUT_S}s"]
    managed.operator("pcs", "resource", "meta", RESOURCE, *options)
    managed.settle()
    with managed.load() as load:
        for victim in (managed.backups()[0], managed.primary()):
            pid = managed.daemon(victim)
            managed.operator("kill", "-KILL", str(pid), node=victim)
            managed.wait_restarted(victim, pid)
            managed.settle()
            assert failcount(managed, victim) < 5
        kept = undisturbed(managed)
        managed.wait(lambda: not any(failcount(managed, node) for node in managed.hosts), "the failures forgotten")
        managed.settle()
        assert undisturbed(managed) == kept
    assert_clean(load)


@only_release
def test_too_many_failures_ban_until_they_are_forgotten(managed: Cluster) -> None:
    """The banned instance stays stopped while the others work, and comes back by itself."""
    options = ["migration-threshold=5", "failure-timeout=60s"]
    managed.operator("pcs", "resource", "meta", RESOURCE, *options)
    managed.settle()
    victim = managed.backups()[0]
    with managed.load() as load:
        while failcount(managed, victim) < 5:
            pid = managed.daemon(victim)
            managed.operator("kill", "-KILL", str(pid), node=victim)
            time.sleep(QUIET_S)
            if failcount(managed, victim) < 5:
                managed.wait_restarted(victim, pid)
                managed.settle()
        managed.wait(lambda: not managed.status(victim), "the ban")
        managed.lab.wait(lambda: managed.status(victim), 150, "its return")
        managed.settle()
    assert_clean(load)

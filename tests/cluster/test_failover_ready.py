"""Tests that food warns when a failover would not work, and reports when Pacemaker promotes nobody."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator

import pytest
from cluster.operations import CLONE, Cluster, assert_clean
from cluster.pairs import times_logged, wait_served
from lab import Lab
from lab.demo import broken_fencing
from support.marks import only_long

from food.daemon.cluster_status import INTERVAL_MS

NOBODY_PROMOTED = "ready, but Pacemaker promotes nobody"

pytestmark = pytest.mark.cluster

SEVERAL_SURVEYS_S = 6 * INTERVAL_MS / 1000


@pytest.fixture
def pair(two_nodes: Cluster) -> Iterator[Cluster]:
    two_nodes.settle()
    wait_ready(two_nodes)
    yield two_nodes
    two_nodes.repair()
    wait_ready(two_nodes)


def check(cluster: Cluster, node: str = "") -> tuple[int, str]:
    done = cluster.lab.run(node or cluster.on()[0], ["foodctl", "check"], check=False)
    return done.returncode, done.stdout


def status(cluster: Cluster, *more: str) -> str:
    return cluster.lab.run(cluster.on()[0], ["foodctl", "status", *more], check=False).stdout


def wait_ready(cluster: Cluster) -> None:
    def ready() -> bool:
        code, line = check(cluster)
        return code == 0 and " failover_ready=1 " in line

    cluster.wait(ready, "foodctl check without a warning")


def wait_warned(cluster: Cluster, lost: list[str], why: str) -> None:
    """Wait until exactly the nodes in `lost` have a failover blocker, with `why` in its reason."""

    def warned() -> bool:
        obstacles = json.loads(status(cluster, "--output", "json"))["failover"]["obstacles"]
        return [(one["lost"], why in one["why"]) for one in obstacles] == [(node, True) for node in lost]

    cluster.wait(warned, f"{why!r} as the obstacle for {lost}")
    code, line = check(cluster)
    cluster.log(line)
    assert code == 1 and f"in sync; losing {lost[0]}" in line and why in line and "failover_ready=0" in line
    assert f"\nFailover: losing {lost[0]}" in status(cluster)


@contextlib.contextmanager
def option(cluster: Cluster, name: str, value: str, usual: str) -> Iterator[None]:
    cluster.operator("crm_attribute", "--type=crm_config", f"--name={name}", f"--update={value}")
    try:
        yield
    finally:
        cluster.operator("crm_attribute", "--type=crm_config", f"--name={name}", f"--update={usual}")


@contextlib.contextmanager
def banned(cluster: Cluster, *nodes: str) -> Iterator[None]:
    """Ban the nodes from the Promoted role, like the constraint that a move leaves behind."""
    try:
        for node in nodes:
            cluster.operator("crm_resource", "--ban", "--promoted", "--resource", CLONE, "--node", node)
        yield
    finally:
        cluster.operator("crm_resource", "--clear", "--resource", CLONE)


def assert_nothing_is_said(cluster: Cluster, *nodes: str) -> None:
    before = [times_logged(cluster, node, NOBODY_PROMOTED) for node in nodes]
    time.sleep(SEVERAL_SURVEYS_S)
    assert [times_logged(cluster, node, NOBODY_PROMOTED) for node in nodes] == before
    assert NOBODY_PROMOTED not in " ".join(cluster.states().values())


# --- Beforehand ---


def test_a_ban_on_the_backup_is_a_warning_until_it_is_lifted(pair: Cluster) -> None:
    (backup,) = pair.backups()
    with banned(pair, backup):
        wait_warned(pair, [pair.primary()], f"cli-ban-{CLONE}-on-{backup}")


@only_long
@pytest.mark.parametrize(
    ("name", "value", "usual", "why"),
    [("stonith-enabled", "false", "true", "fencing is disabled"), ("maintenance-mode", "true", "false", "maintenance")],
)
def test_a_cluster_option_is_a_warning_until_it_is_set_back(
    pair: Cluster, name: str, value: str, usual: str, why: str
) -> None:
    with option(pair, name, value, usual):
        wait_warned(pair, pair.hosts, why)


@only_long
def test_a_process_that_pacemaker_never_showed_is_a_warning_until_it_is_shown(pair: Cluster) -> None:
    """The backup's food restarts while it cannot write its attributes."""
    (backup,) = pair.backups()
    tool = pair.lab.run(backup, ["sh", "-c", "command -v attrd_updater"]).stdout.strip()
    pair.lab.run(backup, ["mount", "--bind", "/bin/false", tool])
    try:
        pid = pair.daemon(backup)
        pair.operator("kill", "-KILL", str(pid), node=backup)
        pair.wait_restarted(backup, pid)
        words = f"losing {backup} would stop writes: Pacemaker does not show food on {backup}"
        pair.wait(lambda: words in check(pair)[1], words)
        pair.log(check(pair)[1])
        assert check(pair)[0] == 1
    finally:
        pair.lab.run(backup, ["umount", tool])


# --- Afterwards ---


@only_long
def test_survivor_reports_missing_promotion_once_its_peer_is_fenced(pair: Cluster) -> None:
    primary, (backup,) = pair.primary(), pair.backups()
    with pair.load() as load:
        with banned(pair, backup):
            with broken_fencing(pair.lab, backup):
                pair.lab.kill(primary)
                assert_nothing_is_said(pair, backup)
                pair.operator("stonith_admin", "--confirm", primary)
            pair.wait_state(backup, NOBODY_PROMOTED)
            shown, (code, line) = status(pair), check(pair)
            pair.log(f"\n{shown}{line}")
            for text in (pair.states()[backup], shown, line):
                assert f"pcs constraint delete cli-ban-{CLONE}-on-{backup}" in text
            assert code == 2 and shown.startswith("Nobody is primary")
            (row,) = (row.split() for row in shown.splitlines() if row.startswith(f"{primary} "))
            assert "primary" not in row and row[5] == "none" and row[-1] == "fenced"
        pair.wait_alone(backup)
        assert NOBODY_PROMOTED not in pair.states()[backup]
        wait_served(pair, load)
    assert_clean(load)


@only_long
def test_three_nodes_report_a_blocked_failover_except_while_fencing_is_pending() -> None:
    with Lab("failover-ready", 3, install=True) as lab:
        cluster = Cluster(lab)
        cluster.create()
        first = cluster.primary()
        cluster.operator("kill", "-KILL", str(cluster.daemon(first)), node=first)
        primary = cluster.wait_primary_not(first)
        cluster.repair()
        wait_ready(cluster)
        assert not any(times_logged(cluster, node, NOBODY_PROMOTED) for node in lab.nodes), "an ordinary failover"
        with option(cluster, "maintenance-mode", "true", "false"):
            wait_warned(cluster, [primary], "in maintenance")
        wait_ready(cluster)
        backups = cluster.backups()
        with banned(cluster, *backups):
            wait_warned(cluster, [primary], "see pcs constraint")
            with broken_fencing(lab, backups[0]), broken_fencing(lab, backups[1]):
                lab.kill(primary)
                assert_nothing_is_said(cluster, *backups)
                cluster.operator("stonith_admin", "--confirm", primary)
            for node in backups:
                cluster.wait_state(node, f"{NOBODY_PROMOTED}: cli-ban-{CLONE}-on-{node} bans {node}")
        cluster.wait_primary_not(primary)
        cluster.wait(lambda: NOBODY_PROMOTED not in " ".join(cluster.states().values()), "no more word of it")

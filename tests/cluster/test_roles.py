"""Tests what operators do: move the role, standby, disable, cleanup, and valid and invalid parameter changes."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator

import pytest
from cluster.operations import AGENT, CLONE, FOOD_LOG, RESOURCE, Cluster, assert_clean
from cluster.pairs import times_logged, wait_served
from lab import LabError
from support.marks import only_long, only_release

pytestmark = pytest.mark.cluster

FOOD = "food.daemon|local/bin/food"  # matches the daemon and the guardian
STALLED = "stalled for"  # the guardian's watchdog logs this
STOOD_STILL_S = 3.0  # twice the default of the limits
NEVER_MS = "600000"  # their greatest value


@only_long
@pytest.mark.parametrize("to_a_named_node", [False, pytest.param(True, marks=only_release)], ids=["away", "to a node"])
def test_pcs_moves_the_role(settled: Cluster, to_a_named_node: bool) -> None:
    """`pcs resource move` waits, removes its constraint, and fails if the role then moves again."""
    old, target = settled.primary(), settled.backups()[-1:] * to_a_named_node
    with settled.load(rate=10) as load:
        settled.operator("pcs", "resource", "move", CLONE, *target, "--promoted", node=old)  # LabError if it fails
        new = settled.primary()
        assert new != old and target in ([], [new])
        settled.settle()
        assert settled.primary() == new, "the role went back"
        wait_served(settled, load)
    assert RESOURCE not in settled.operator("cibadmin", "--query", "--scope", "constraints")
    assert not settled.failures()
    assert_clean(load)


@only_long
def test_the_primarys_node_goes_on_standby(settled: Cluster) -> None:
    old = settled.primary()
    with settled.load() as load:
        settled.standby(old)
        try:
            new = settled.wait_primary_not(old)
            settled.wait(lambda: old not in settled.instances(), f"the end of the instance on {old}")
            settled.wait(lambda: settled.score(old) is None, "the end of its score")
        finally:
            settled.standby(old, on=False)
        settled.settle()
        assert settled.primary() == new, "the role went back"
    assert not settled.failures()
    assert_clean(load)


@only_long
def test_the_clone_is_disabled_and_enabled(settled: Cluster) -> None:
    """No process, score or attribute is left while it is disabled, and all writes are there afterwards."""
    with settled.load() as load:
        with settled.with_meta("target-role", "Stopped"):
            settled.operator("crm_resource", "--wait", "--timeout=180")
            assert not settled.instances()
            for node in settled.lab.nodes:
                assert not settled.lab.pids_of(node, FOOD), f"a process is left on {node}"
                assert settled.score(node) is None
            assert not any(settled.states().values()), "an attribute is left"
        settled.settle()
    assert not settled.failures()
    assert_clean(load)


@only_long
def test_a_cleanup_disturbs_nobody(settled: Cluster) -> None:
    primary = settled.primary()
    before = [settled.daemon(node) for node in settled.lab.nodes], settled.epoch(primary)
    with settled.load() as load:
        settled.operator("pcs", "resource", "cleanup")
        settled.operator("pcs", "resource", "refresh", RESOURCE)
        settled.settle()
    assert settled.primary() == primary
    assert before == ([settled.daemon(node) for node in settled.lab.nodes], settled.epoch(primary))
    assert_clean(load)


@only_long
def test_all_instances_restart_with_a_new_port(settled: Cluster) -> None:
    def listen_on(port: int) -> bool:
        for node in settled.hosts:
            found = re.findall(rf"{re.escape(settled.lab.address(node))}:(\d+)", settled.sh(node, "ss -ltnH"))
            if {*map(int, found)} != {port, port + 1, port + 2}:
                return False
        return True

    before = [*map(settled.daemon, settled.hosts)]
    with settled.with_parameters(port=9300):
        settled.wait(lambda: listen_on(9300), "every instance on its new port")
        assert all(settled.daemon(node) != pid for node, pid in zip(settled.hosts, before, strict=True))
        settled.settle()
    settled.wait(lambda: listen_on(9999), "the old ports again")


def same_lives(cluster: Cluster) -> tuple[str, int, list[int]]:
    """Return what a reload must not change: the primary, its epoch, and every process ID."""
    primary = cluster.primary()
    pids = [pid(node) for node in cluster.lab.nodes for pid in (cluster.guardian, cluster.daemon)]
    return primary, cluster.epoch(primary), pids


def reload(cluster: Cluster, **parameters: str) -> None:
    """Change the parameters, and wait until every guardian has the new values. "" unsets a parameter."""
    logs = {node: cluster.lab.path(node, FOOD_LOG) for node in cluster.lab.nodes}
    ends = {node: path.stat().st_size for node, path in logs.items()}
    cluster.set_parameters(**parameters)

    def reloaded() -> bool:
        return all("parameters reloaded: " in logs[node].read_bytes()[end:].decode() for node, end in ends.items())

    cluster.wait(reloaded, "the new parameters on every node")
    # Pacemaker records a reload as a start: crm_mon shows no promoted instance until the next monitor has ended.
    cluster.settle()


def monitor_if_degraded(cluster: Cluster, node: str) -> int:
    """Return the monitor's exit code. The agent passes 190 and 191 on, so it reveals the daemon's `degraded`."""
    env = {"OCF_RESOURCE_INSTANCE": RESOURCE, "OCF_RESKEY_degraded": "true"}
    return cluster.lab.run(node, [AGENT, "monitor"], env=env, check=False).returncode


@only_long
def test_reloadable_parameters_take_effect_without_a_restart(settled: Cluster, request: pytest.FixtureRequest) -> None:
    """Each reloadable parameter takes effect, and loses it again, without a change of role, epoch or process."""
    before, backup, primary = same_lives(settled), settled.backups()[0], settled.primary()
    unset = dict.fromkeys(("watchdog_ms", "degraded", "log_level", "isolation_ms"), "")
    request.addfinalizer(lambda: settled.set_parameters(**unset))  # after a failure
    notify = {"OCF_RESOURCE_INSTANCE": RESOURCE, "OCF_RESKEY_CRM_meta_notify_type": "post"}
    notify |= {"OCF_RESKEY_CRM_meta_notify_operation": "start", "OCF_RESKEY_CRM_meta_notify_start_uname": "nowhere"}

    def notified() -> int:
        """Notify the daemon on `backup`. Return how often it has logged that, which it does at level debug."""
        settled.lab.run(backup, [AGENT, "notify"], env=notify)
        time.sleep(0.5)
        return settled.lab.path(backup, FOOD_LOG).read_text().count("notify: post-start of nowhere")

    with settled.load() as load:
        assert notified() == 0
        reload(settled, watchdog_ms=NEVER_MS, degraded="true", log_level="debug")
        assert same_lives(settled) == before
        settled.wait(lambda: notified() > 0, "a debug line")
        settled.kill(backup, signal="STOP")
        time.sleep(STOOD_STILL_S)
        settled.wait(lambda: monitor_if_degraded(settled, primary) == 191, "a primary that is degraded")
        settled.kill(backup, signal="CONT")
        settled.wait(lambda: monitor_if_degraded(settled, primary) == 8, "a primary that is not degraded")
        assert same_lives(settled) == before, "watchdog_ms is not in force"
        reload(settled, watchdog_ms="", degraded="", log_level="", isolation_ms=NEVER_MS)
        noted = notified()
        assert notified() == noted, "log_level=debug is still in force"
        settled.lab.cut(primary, links="food")
        time.sleep(STOOD_STILL_S)
        assert monitor_if_degraded(settled, primary) == 8, "degraded=true is still in force"
        state = settled.states()[primary]
        assert state.startswith("primary, epoch") and "isolated" not in state, "isolation_ms is not in force"
        settled.lab.heal(primary)
        wait_served(settled, load)
        reload(settled, isolation_ms="")
        settled.settle()
        assert same_lives(settled) == before
    assert not settled.failures()
    assert_clean(load)
    stalls = times_logged(settled, backup, STALLED)
    settled.wait_restarted(backup, settled.kill(backup, signal="STOP"))  # a monitor's timeout would restart it, too
    assert times_logged(settled, backup, STALLED) > stalls, "the default watchdog_ms is not in force again"


@pytest.fixture
def restored(settled: Cluster) -> Iterator[Cluster]:
    """Provide the cluster, and reset the parameter `port` after the test."""
    yield settled
    settled.operator("crm_resource", "--resource", RESOURCE, "--delete-parameter=port")
    if settled.failures():
        settled.operator("crm_resource", "--cleanup", "--resource", RESOURCE)


@only_long
def test_a_wrong_parameter_gets_no_node_fenced(restored: Cluster) -> None:
    """Stop and probe work with a wrong configuration, and the failed start says what to correct."""
    words = "port is 'abc'"

    def named() -> bool:
        """Return whether crm_mon shows the reason for every node. Pacemaker may try another promote before that."""
        return {f.node for f in restored.failures() if words in f.reason} == set(restored.lab.nodes)

    boots = restored.lab.status()["nodes"]
    with pytest.raises(LabError, match=words):
        restored.operator("pcs", "resource", "update", RESOURCE, "port=abc", "--agent-validation")
    with restored.load() as load:
        restored.operator("pcs", "resource", "update", RESOURCE, "port=abc", "--force")
        restored.wait(named, "a failed start on every node, with its reason")
        restored.reasons()
        restored.wait(lambda: not restored.instances(), "the end of every instance")
        for node in restored.lab.nodes:
            assert not restored.lab.pids_of(node, FOOD), f"a process is left on {node}"
        restored.operator("crm_resource", "--cleanup", "--resource", RESOURCE)  # probes, and another start that fails
        restored.wait(named, "a failed start on every node, again")
        with restored.with_meta("target-role", "Stopped"):
            restored.operator("crm_resource", "--wait", "--timeout=180")
            restored.operator("crm_resource", "--resource", RESOURCE, "--delete-parameter=port")
            restored.operator("crm_resource", "--cleanup", "--resource", RESOURCE)
        restored.settle()
    assert restored.lab.status()["nodes"] == boots, "a node was fenced"
    assert_clean(load)

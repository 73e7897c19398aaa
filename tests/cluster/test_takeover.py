"""The takeover on real Pacemaker, alone and together with an operator's commands."""

import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import takeovers
from cluster.operations import CLONE, RESOURCE, assert_clean
from cluster.pairs import BLOCKED_WRITES_S, FENCE_CALLS, times_logged, victim_and_survivor, wait_served
from cluster.takeovers import (
    BEGINS,
    TAKEOVER,
    VERDICT,
    lose_primary_with_fencing_held,
    release_fencing,
    wait_takeover_ready,
)
from cluster.upgrading import daemons
from lab import packages
from support.marks import only_long, only_release
from support.paths import SUPPORT

from food.conditions.catalog import Code
from food.core.failover.lent_role import FALSE_ALARMS_MAX

pytestmark = pytest.mark.cluster

DROPS = "continuing ALONE"  # in food's log
HOOKS = ("input", "output")  # of nftables
QUIET_S = int(os.environ.get("FOOD_QUIET_S") or 120)

only_pair = pytest.mark.parametrize("running", ["pair"], indirect=True, scope="module")


@pytest.fixture(scope="module", params=["pair", "three-nodes"])  # pytest groups tests by the parameter's index
def running(request, tmp_path_factory):
    with takeovers.cluster_for(request.param, tmp_path_factory.mktemp(request.param), TAKEOVER) as cluster:
        yield cluster


@pytest.fixture
def ready(running):
    """Provide a cluster that is ready for a takeover. The test must cause no failed action."""
    running.repair()
    wait_takeover_ready(running)
    yield running
    assert not running.failures()


@only_long
def test_writes_resume_before_the_fencing_ends_and_the_promote_only_confirms(settled):
    with settled.with_parameters(takeover_ms=1_000), settled.load() as load:
        wait_takeover_ready(settled)
        old, interim = lose_primary_with_fencing_held(settled)
        try:
            wait_served(settled, load)
            epoch = settled.epoch(interim)
            assert Code.INTERIM_PRIMARY().text in settled.foodctl("check", node=interim, code=1).out
            settled.wait(lambda: settled.score(interim) > 1_000, "the interim primary's score")
            assert settled.instances()[interim] == "Unpromoted"
        finally:
            release_fencing(settled)
        assert settled.wait_primary_not(old) == interim and settled.epoch(interim) == epoch
        assert not settled.failures()
        settled.repair()
    assert_clean(load)


@only_long
def test_writes_resume_although_the_fencing_never_succeeds(ready):
    with ready.load() as load:
        old, interim = lose_primary_with_fencing_held(ready)
        for node in ready.on():
            ready.sh(node, "echo 1 >/run/fence-answer; rm /run/fence-hold")
        ready.wait(lambda: old in ready.status(interim).get("unfenced", ()), "Pacemaker to give up", 300)
        wait_served(ready, load)
        ready.foodctl("check", node=interim, code=1)
        release_fencing(ready)
        ready.lab.start(old)
        ready.settle()
        wait_takeover_ready(ready)
    assert_clean(load)


@only_long
def test_a_primary_that_was_briefly_away_keeps_its_role(ready):
    old, mark = ready.primary(), ready.mark()
    with ready.with_parameters(watchdog_ms=10_000, isolation_ms=10_000), ready.load() as load:
        wait_takeover_ready(ready)
        ready.wait(lambda: ready.status(old).get("role") == "primary", "the primary")
        epoch = ready.epoch(old)
        ready.sh(old, f"kill -STOP {ready.daemon(old)}; sleep 2; kill -CONT {ready.daemon(old)}")
        ready.wait(lambda: ready.epoch(old) >= epoch + 2 and ready.status(old)["role"] == "primary", "its return")
        wait_served(ready, load)
        ready.settle()
    assert ready.primary() == old and not ready.actions(mark, "demote", "promote", "stop")
    assert_clean(load)


@only_long
def test_a_primary_that_keeps_stalling_or_lacks_disk_space_loses_its_role_without_a_failure(tmp_path):
    with takeovers.cluster_for("pair", tmp_path, TAKEOVER, "watchdog_ms=10000", disk_mib=64) as cluster:
        first, (second,) = cluster.primary(), cluster.backups()
        for _ in range(FALSE_ALARMS_MAX):
            wait_takeover_ready(cluster)
            assert cluster.primary() == first
            daemon = cluster.daemon(first)
            cluster.sh(first, f"kill -STOP {daemon}; sleep 2; kill -CONT {daemon}")
        assert cluster.wait_primary_not(first) == second
        wait_takeover_ready(cluster)
        cluster.foodctl("put", "before", "kept", node=second, code=0)
        free_mib = int(cluster.sh(second, "df -m --output=avail /var/lib/food").split()[-1])
        cluster.sh(second, f"fallocate -l {free_mib - 6}M /var/lib/food/filler")
        assert cluster.wait_primary_not(second) == first
        cluster.foodctl("put", "after", "taken", node=second, code=0)
        assert cluster.foodctl("get", "before", node=first, code=0).out == "kept" and not cluster.failures()


@only_long
def test_an_operator_moves_the_role_without_any_takeover(ready):
    before = {node: times_logged(ready, node, BEGINS) for node in ready.hosts}
    with ready.load() as load:
        target = ready.backups()[0]
        ready.operator("pcs", "resource", "move", CLONE, target, "--promoted")
        ready.settle()
        assert ready.primary() == target
        ready.standby(target)
        ready.wait_primary_not(target)
        ready.standby(target, on=False)
        ready.settle()
        ready.foodctl("restart", "--yes", code=0, timeout_s=300)
        wait_served(ready, load)
    assert before == {node: times_logged(ready, node, BEGINS) for node in ready.hosts}
    assert_clean(load)


@only_long
def test_maintenance_mode_prevents_a_takeover(ready):
    old, rest = ready.primary(), ready.backups()
    with ready.with_property("maintenance-mode", "true"):
        ready.wait(lambda: ready.status(old).get("takeover_blocker"), "a blocked takeover")
        ready.sh(old, f"kill -STOP {ready.daemon(old)}")
        time.sleep(4)
        roles = [ready.wait_status(node)["role"] for node in rest]
        ready.sh(old, f"kill -CONT {ready.daemon(old)}")
    assert set(roles) == {"backup"}


def act_during_takeover(ready, command):
    with ready.load() as load:
        old, interim = lose_primary_with_fencing_held(ready)
        ready.wait(lambda: any(ready.sh(node, f"cat {FENCE_CALLS}") for node in ready.on()), "the fencing to begin")
        resource = ["crm_resource", "--resource", CLONE]
        change, undo = {
            "ban": ([*resource, "--ban", "--promoted", "--node", interim], [*resource, "--clear"]),
            "standby": (["pcs", "node", "standby", interim], ["pcs", "node", "unstandby", interim]),
            "target-role": (
                [*resource, "--meta", "--set-parameter=target-role", "--parameter-value=Unpromoted"],
                [*resource, "--meta", "--delete-parameter=target-role"],
            ),
            "maintenance": (
                ["pcs", "property", "set", "maintenance-mode=true"],
                ["pcs", "property", "unset", "maintenance-mode"],
            ),
        }[command]
        ready.operator(*change, node=interim)
        release_fencing(ready)
        if command == "maintenance":  # it does not end a takeover
            wait_served(ready, load)
        else:
            if command == "ban":  # a banned node that is alone first lets its peer rejoin
                ready.boot(old)
                ready.wait(lambda: "Promoted" in ready.instances().values(), "a promoted node")
                assert ready.primary() != interim
            suspended = Code.INTERIM_SUSPENDED().text
            ready.wait(
                lambda: ready.status(interim).get("role") != "primary" or suspended in ready.foodctl("check").out,
                "the interim primary to stop serving",
            )
        ready.operator(*undo, node=interim)
        ready.lab.wait_fenced(old) if not ready.lab.on(old) else None
        ready.lab.start(*(node for node in ready.hosts if not ready.lab.on(node)))
        ready.settle()
        wait_served(ready, load)
    assert_clean(load)


@only_long
@pytest.mark.parametrize("command", ["ban", "target-role", "maintenance"])
def test_an_operator_acts_during_a_takeover_and_has_the_last_word(ready, command):
    act_during_takeover(ready, command)


@only_long
@only_pair  # of three nodes, one that is lost and one in standby leave no majority, so that any promote fails
def test_standby_ends_a_takeover_from_a_lost_node(ready):
    act_during_takeover(ready, "standby")


@only_long
@pytest.mark.parametrize("command", ["move", "restart", "standby"])
def test_a_command_that_begins_during_a_short_takeover_ends_well(ready, command):
    old, rest = ready.primary(), ready.backups()
    attempts = {node: times_logged(ready, node, BEGINS) for node in rest}

    def candidates():
        return [node for node in rest if times_logged(ready, node, BEGINS) > attempts[node]]

    with ready.with_parameters(watchdog_ms=10_000, isolation_ms=10_000), ready.load() as load:
        wait_takeover_ready(ready)
        before = daemons(ready)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(ready.sh, old, f"kill -STOP {before[old]}; sleep 4; kill -CONT {before[old]}")
            ready.wait(candidates, "a takeover")
            interim = candidates()[0]
            script = {
                "move": f"pcs resource move {CLONE} {interim} --promoted",
                "restart": "foodctl restart --yes",
                "standby": f"pcs node standby {interim} --wait; pcs node unstandby {interim}",
            }[command]
            done = ready.lab.run(interim, ["sh", "-ec", script], check=False, timeout_s=600)
        ready.settle()
        # pcs refuses a move if it starts so slowly that it reads the CIB between a demote and a promote.
        assert done.returncode == 0 or "as it is not running at the moment" in done.stderr, done
        if done.returncode and ready.primary() != interim:
            ready.sh(interim, script, timeout_s=600)
            ready.settle()
        wait_served(ready, load)
        restarted = {node for node, pid in daemons(ready).items() if pid != before[node]}
        assert restarted == {"move": set(), "restart": set(ready.hosts), "standby": {interim}}[command]
        assert command != "move" or ready.primary() == interim
    assert "rsc_location" not in ready.operator("cibadmin", "--query", "--scope", "constraints")
    assert_clean(load)


@only_long
@only_pair
def test_a_lock_of_the_lost_node_passes_on_only_after_the_fencing(ready):
    def is_locked(node):
        return "/locks/a" in ready.sh(node, "foodctl put /locks/probe x && foodctl get --prefix /locks/")

    with ready.with_parameters(fenced_leases="/locks/"), ready.load("--shared") as load:
        wait_takeover_ready(ready)
        lock = ["foodctl", "lock", "--ttl", "3600", "/locks/a", "--", "sleep", "3600"]
        with ready.lab.popen(ready.primary(), lock):
            ready.wait(lambda: is_locked(ready.primary()), "the lock")
            _, interim = lose_primary_with_fencing_held(ready)
        try:
            ready.wait(lambda: ready.sh(interim, f"cat {FENCE_CALLS}"), "the fencing to begin")
            time.sleep(BLOCKED_WRITES_S)
            wait_served(ready, load)
            assert is_locked(interim)
        finally:
            release_fencing(ready)
        ready.wait(lambda: not is_locked(interim), "the end of the lease")
        assert not ready.failures()
        ready.repair()
    assert_clean(load)


@only_long
@only_pair
def test_a_mass_deletion_under_a_thousand_watches_changes_neither_epoch_nor_members(ready):
    def terms():
        statuses = map(ready.wait_status, ready.hosts)
        return [(status["epoch"], status["self"]["member_list"]) for status in statuses]

    before = terms()
    argv = [packages.PYTHON, str(SUPPORT / "watched_deletion.py"), f"/run/food/{RESOURCE}/client.sock"]
    ready.lab.run(ready.primary(), argv, timeout_s=300)
    with ready.load() as load:  # only afterwards, because it takes every revision for one of its own writes
        wait_served(ready, load)
    assert terms() == before
    assert_clean(load)


@only_release
@pytest.mark.timeout(QUIET_S + 600)
def test_steady_load_causes_no_takeover(ready):
    """FOOD_QUIET_S sets another duration."""

    def counts():
        return [times_logged(ready, node, text) for node in ready.hosts for text in (BEGINS, DROPS)]

    before = counts()
    with ready.load(rate=20) as load:
        time.sleep(QUIET_S)
    assert counts() == before
    assert_clean(load)


def wait_quiet_cib(cluster):
    """Wait until the CIB has not changed for so long that the backup nodes have the scheduler's answer for it."""

    def is_quiet():
        query = "cibadmin", "--query", "--no-children", "--xpath", "/cib"
        before = cluster.operator(*query)
        time.sleep(6)
        return cluster.operator(*query) == before

    cluster.wait(is_quiet, "a quiet CIB")


@only_long
@only_pair
@pytest.mark.parametrize("role", ["primary", "backup"])
def test_a_host_that_vanishes_briefly_gets_a_verdict_and_returns_without_any_action(ready, role):
    primary = ready.primary()
    victim, survivor = victim_and_survivor(ready, role)
    chains = [f"chain {hook} {{ type filter hook {hook} priority 0; meta l4proto tcp drop; }}" for hook in HOOKS]
    # With longer timers, only a verdict can end the wait, and a busy machine has time for it.
    with ready.with_parameters(takeover_ms=4_000, isolation_ms=10_000), ready.load() as load:
        wait_takeover_ready(ready)
        wait_quiet_cib(ready)
        mark, verdicts = ready.mark(), times_logged(ready, survivor, VERDICT + victim)
        probations = times_logged(ready, primary, Code.PEER_ON_PROBATION.name.lower())
        ready.sh(victim, f"nft 'table inet blip {{ {'; '.join(chains)}; }}'; sleep 2; nft delete table inet blip")
        wait_served(ready, load)
        ready.settle()
        assert times_logged(ready, survivor, VERDICT + victim) > verdicts
        assert times_logged(ready, primary, Code.PEER_ON_PROBATION.name.lower()) == probations
        assert ready.on() == ready.hosts and not ready.actions(mark, "stop")
    assert_clean(load)

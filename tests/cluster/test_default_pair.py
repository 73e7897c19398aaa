"""The default setup, a pair with a witness, in a move and in each kind of fault, under the load of etcd's clients.

The judge compares every reply and every event with a model of etcd, so it finds any lost write or stale read.
"""

import pytest
from cluster import readme, recipes
from cluster.deployment import ETCD_PORT
from cluster.monitoring import wait_check
from cluster.pairs import times_logged, victim_and_survivor
from cluster.takeovers import VERDICT, lose_primary_with_fencing_held, release_fencing
from support.etcd_judge import judge
from support.load_process import EtcdLoadProcess
from support.long import SEED

from food.conditions.catalog import Code
from food.foodctl.health.evaluation import OK

pytestmark = pytest.mark.cluster

CALLS_A_SECOND = 20
CALLS = 5  # at each node, before and after the test


@pytest.fixture
def load(ready_pair, request):
    """Provide a load on both etcd ports. Afterward, both nodes must serve again, with equal and correct data."""
    lab, directory = ready_pair.lab, ready_pair.directory
    endpoints = [f"{lab.address(node)}:{ETCD_PORT}" for node in ready_pair.hosts]
    options = "--rate", CALLS_A_SECOND, "--seed", SEED, "--certificates", directory
    path = directory / f"{request.node.name}.pickle"
    with EtcdLoadProcess(path, endpoints, *options, start=lab.popen_client) as running:
        running.wait_for_progress(CALLS)
        yield running
        ready_pair.repair()
        running.wait_for_progress(CALLS)
        verdict = judge(running.end())
    print(verdict)
    assert verdict.clean, str(verdict)
    ready_pair.assert_converged()


def test_setup_has_created_a_protected_pair(ready_pair):
    status = ready_pair.foodctl("--output=json", "status", code=0).json()
    assert status["failover"]["ready"] and status["takeover"]["ready"]
    gate = ready_pair.lab.crm_mon().find("resources/resource[@id='food-gate']")
    assert gate.get("resource_agent") == "stonith:fence_food_gate"
    wait_check(ready_pair, "n1", OK)  # on a busy machine, a node may warn of a slow disk or link for a while
    recipes.assert_sane(ready_pair)


def test_the_readmes_commands_show_and_move_the_primary(ready_pair, load):
    daemons = [ready_pair.daemon(node) for node in ready_pair.hosts]
    readme.show_and_move(ready_pair)
    load.wait_for_write()
    assert [ready_pair.daemon(node) for node in ready_pair.hosts] == daemons, "the move has restarted food"


def test_the_backup_is_promoted_when_the_primarys_daemon_is_killed(ready_pair, load):
    """Pacemaker learns of the failure without a monitor's help, and the node's etcd port stays open."""
    victim, survivor = victim_and_survivor(ready_pair, "primary")
    with ready_pair.rarely_monitored():
        pid = ready_pair.kill(victim)
        load.wait_for_write()
        ready_pair.wait_restarted(victim, pid)
        ready_pair.settle()
        assert ready_pair.instances() == {survivor: "Promoted", victim: "Unpromoted"}
        ready_pair.assert_died(victim, "killed by signal 9")
        ready_pair.wait(lambda: not ready_pair.wait_status(victim)["gateway_starting"], "the next gateway")
        assert ready_pair.wait_status(victim)["port_kept"]
        ready_pair.wait_failover_ready()
        # Its daemon is now the backup. If that is killed, a verdict ends the wait.
        verdicts = times_logged(ready_pair, survivor, VERDICT + victim)
        pid = ready_pair.kill(victim)
        ready_pair.wait_restarted(victim, pid)
        assert times_logged(ready_pair, survivor, VERDICT + victim) > verdicts


def test_one_node_continues_and_the_other_is_fenced_when_the_link_is_cut(ready_pair, load):
    """The witness decides both. If it let the serving node be fenced, writes would not resume."""
    ready_pair.lab.cut(ready_pair.primary())
    ready_pair.wait(lambda: ready_pair.on() != ready_pair.hosts, "the fencing")
    (survivor,) = ready_pair.on()
    load.wait_for_write()
    ready_pair.wait(lambda: ready_pair.instances() == {survivor: "Promoted"}, "crm_mon to show only the survivor")
    assert not ready_pair.failures()


def test_writes_resume_before_the_fencing_ends_when_the_primary_loses_power(ready_pair, load):
    """The promote then only confirms the takeover."""
    lost, interim = lose_primary_with_fencing_held(ready_pair)
    try:
        load.wait_for_write()
        epoch = ready_pair.epoch(interim)
        assert Code.INTERIM_PRIMARY().text in ready_pair.foodctl("check", node=interim, code=1).out
        assert ready_pair.instances()[interim] == "Unpromoted"
    finally:
        release_fencing(ready_pair)
    assert ready_pair.wait_primary_not(lost) == interim
    assert ready_pair.epoch(interim) == epoch
    assert not ready_pair.failures()

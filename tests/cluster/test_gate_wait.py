"""What happens while the loser of a fence race waits in its gate (protocol.md, O9 and O10).

No case may turn both nodes off, and a dead node is always fenced.
"""

import re
import time

import pytest
from cluster.operations import assert_clean, pattern_of
from cluster.pairs import FENCE_CALLS, other, victim_and_survivor, wait_served, wrap_fence_agent
from cluster.takeovers import TAKEOVER, cluster_for, wait_interim, wait_takeover_ready, wait_witness_unreachable
from lab import LabError, layout, witness
from support.marks import only_long, only_release
from support.waiting import HOUR_S, eventually

from food.conditions.catalog import Code
from food.pacemaker.facts.fence_gate import USUAL_LONG_WAIT_S

pytestmark = pytest.mark.cluster

GATE = "food-gate"
SHORT_WAIT_S = 40


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with cluster_for("pair", tmp_path_factory.mktemp("wait"), TAKEOVER) as cluster:
        cluster.set_property("stonith-max-attempts", "2")
        yield cluster


@pytest.fixture
def pair(running):
    """Provide the healthy pair, with a long wait that no test outlasts."""
    witness.start(running.lab)
    for node in running.on():
        repair_device(running, node)
        running.sh(node, f"ip route flush exact {layout.CLIENT_ADDRESS}/32")
    for node in running.hosts:
        running.standby(node, on=False)
    repair_cluster(running)
    set_long_wait(running, int(HOUR_S))
    for node in running.hosts:
        running.lab.run(node, ["truncate", "--size=0", FENCE_CALLS])
        if "fence_wrapper" not in running.sh(node, "ls /run"):
            wrap_fence_agent(running, node)
    return running


def repair_cluster(cluster):
    """Repair the cluster, and boot a node again if the DC has rejected it.

    Since Pacemaker 2.1.6, a DC that has fenced the node whose CIB it was about to copy rejects that node's next join.
    """
    mark = cluster.mark()
    try:
        cluster.repair()
    except LabError:
        logs = (cluster.lab.path(node, layout.PACEMAKER_LOG).read_bytes()[start:] for node, start in mark.items())
        if not any(b"because we failed to sync its CIB" in log for log in logs):
            raise
        cluster.repair()


def set_long_wait(cluster, seconds):
    cluster.sh("n1", f"crm_resource --resource {GATE} --set-parameter long_wait_s --parameter-value {seconds}")
    cluster.foodctl("setup", "--yes", TAKEOVER, code=0)


def bound_s(cluster):
    return int(cluster.sh("n1", f"crm_resource --resource {GATE} --get-parameter bound_s"))


def repair_device(cluster, node):
    cluster.sh(node, "rm -f /run/fence-answer /run/fence-hold")


def has_called_device(cluster, node):
    return bool(cluster.lab.path(node, FENCE_CALLS).read_text())


def wait_until_gate_waits(cluster, loser):
    """Wait until `status` shows the long wait, and return the command with which it says to end that."""
    pattern = pattern_of(Code.FENCING_DELAYED, here=loser) + rf".*? run (kill \d+) on {loser}"

    def shown():
        return re.search(pattern, " ".join(cluster.foodctl("status", node=loser).out.split()))

    return eventually("the gate's long wait", shown)[1]


def begin_race(cluster, winner=None, *, device_hangs=False):
    """Cut the link while the primary's fence device fails. Return the winner and the loser, whose gate now waits."""
    winner = winner or cluster.primary()
    loser = other(cluster, winner)
    cluster.sh(winner, "echo 1 >/run/fence-answer" + "; touch /run/fence-hold" * device_hangs)
    cluster.lab.cut(loser)
    wait_until_gate_waits(cluster, loser)
    return winner, loser


def assert_keeps_waiting(cluster, loser, seconds):
    time.sleep(seconds)
    assert cluster.on() == cluster.hosts and not has_called_device(cluster, loser)


def has_finished_fencing(cluster, node):
    """Return whether no request of `node` is pending. One of a node that is off stays pending until that is back."""
    tree = cluster.lab.crm_mon(node)
    return tree is not None and tree.find(f"fence_history/fence_event[@status='pending'][@origin='{node}']") is None


def assert_only_survivor(cluster, node):
    cluster.wait(lambda: cluster.on() != cluster.hosts, "the fencing")
    cluster.lab.wait_fenced(other(cluster, node))
    cluster.wait(lambda: has_finished_fencing(cluster, node), f"the end of all fencing by {node}")
    assert cluster.on() == [node] and has_called_device(cluster, node)


def fence_in_background(cluster, node):
    cluster.sh(node, f"setsid pcs stonith fence {other(cluster, node)} >/dev/null 2>&1 </dev/null &")


@only_long
def test_after_the_link_returns_the_loser_rejoins_once_its_own_fencing_has_ended_and_only_then_fences(pair):
    with pair.load() as load:
        winner, loser = begin_race(pair, device_hangs=True)
        pair.lab.heal()
        assert_keeps_waiting(pair, loser, bound_s(pair) + 10)
        assert Code.REJOIN_HELD(node=loser).text in pair.foodctl("status", node=winner).out
        pair.sh(winner, "rm /run/fence-hold")
        assert_only_survivor(pair, loser)
        wait_served(pair, load)
    assert_clean(load)


@only_long
def test_a_promoted_loser_waits_for_an_interim_primary_and_serves_after_the_link_returns(pair):
    loser, winner = victim_and_survivor(pair, "primary")
    pair.sh(winner, "echo 1 >/run/fence-answer")
    wait_takeover_ready(pair)
    with pair.load() as load:
        pair.sh(loser, f"ip route add blackhole {layout.CLIENT_ADDRESS}")
        pair.lab.cut(loser)
        wait_interim(pair, winner)
        pair.sh(loser, f"ip route delete blackhole {layout.CLIENT_ADDRESS}")
        wait_until_gate_waits(pair, loser)
        assert_keeps_waiting(pair, loser, bound_s(pair) + 5)
        wait_served(pair, load)
        pair.lab.heal()
        assert_only_survivor(pair, loser)
        wait_served(pair, load)
    assert_clean(load)


@only_long
def test_a_winner_that_dies_is_fenced(pair):
    winner, loser = begin_race(pair)
    pair.lab.kill(winner)
    assert_only_survivor(pair, loser)


@pytest.mark.parametrize("long_wait_s", [SHORT_WAIT_S, pytest.param(USUAL_LONG_WAIT_S, marks=only_release)])
@only_long
def test_a_winner_whose_devices_never_work_serves_until_the_long_wait_ends(pair, long_wait_s):
    set_long_wait(pair, long_wait_s)
    with pair.load() as load:
        began = time.monotonic()
        _, loser = begin_race(pair)
        pair.wait(lambda: has_called_device(pair, loser), "the end of the wait", 2 * long_wait_s + 60)
        assert time.monotonic() - began >= long_wait_s and load.acknowledged(began + long_wait_s - 5)
        assert_only_survivor(pair, loser)
        pair.repair()
        wait_served(pair, load)
    assert_clean(load)


@only_long
def test_a_restart_of_the_witness_does_not_end_the_wait_and_the_winner_can_fence_by_hand(pair):
    with pair.load() as load:
        winner, loser = begin_race(pair)
        witness.stop(pair.lab)
        assert_keeps_waiting(pair, loser, 2 * bound_s(pair))
        witness.start(pair.lab)
        assert_keeps_waiting(pair, loser, bound_s(pair) + 5)
        repair_device(pair, winner)
        fence_in_background(pair, winner)
        assert_only_survivor(pair, winner)
        wait_served(pair, load)
    assert_clean(load)


@only_long
def test_a_fencing_by_hand_joins_the_wait_which_the_advice_of_status_ends(pair):
    _, loser = begin_race(pair)
    fence_in_background(pair, loser)
    assert_keeps_waiting(pair, loser, bound_s(pair) + 5)
    pair.sh(loser, wait_until_gate_waits(pair, loser))
    assert_only_survivor(pair, loser)
    pair.wait(lambda: not pair.shows(loser, Code.FENCING_DELAYED), "the end of the warning")
    assert f"start food on {other(pair, loser)}" in pair.foodctl("check", node=loser, code=2).out


@only_long
def test_a_failed_stop_on_a_lone_primary_is_fenced_once_its_peer_has_rejoined(pair):
    winner, loser = victim_and_survivor(pair, "primary")
    pair.sh(winner, "pcs resource create stuck ocf:pacemaker:Dummy --disabled")
    pair.sh(winner, f"pcs constraint location stuck avoids {loser}; pcs resource enable stuck --wait")
    broken_agent = "printf '#!/bin/sh\\n[ $1 != stop ]\\n' >/run/stuck; chmod 755 /run/stuck"
    pair.sh(winner, f"{broken_agent}; mount --bind /run/stuck /usr/lib/ocf/resource.d/pacemaker/Dummy")
    with pair.load() as load:
        pair.lab.cut(loser, "food")
        pair.wait_alone(winner)
        pair.sh(loser, "pcs resource disable stuck")
        wait_until_gate_waits(pair, loser)
        assert_keeps_waiting(pair, loser, bound_s(pair))
        wait_served(pair, load)
        pair.lab.heal()
        assert_only_survivor(pair, loser)
        wait_served(pair, load)
    assert_clean(load)
    pair.sh(loser, "pcs resource delete stuck")


# --- The cases of O10 ---


def stop_food(cluster, node):
    cluster.standby(node)
    cluster.wait(lambda: not cluster.runs(node) and cluster.idle(), f"the stop of food on {node}")
    cluster.wait_alone(other(cluster, node))


def cut_off_from_witness(cluster, node):
    cluster.sh(node, f"ip route add blackhole {layout.CLIENT_ADDRESS}")


def assert_fenced_at_the_bound(cluster, dead, survivor):
    """Cut a node's power. The long wait is an hour, so only a wait for the bound lets the fencing end in time."""
    bound, began = bound_s(cluster), time.monotonic()
    cluster.lab.kill(dead)
    cluster.wait(lambda: has_called_device(cluster, survivor), "the end of the wait")
    assert time.monotonic() - began >= bound
    assert_only_survivor(cluster, survivor)


@only_long
def test_a_node_without_food_spares_the_one_that_serves_until_the_advice_of_status_is_followed(pair):
    _, loser = victim_and_survivor(pair, "primary")
    stop_food(pair, loser)
    fence_in_background(pair, loser)
    assert_keeps_waiting(pair, loser, bound_s(pair) + 2)
    pair.sh(loser, wait_until_gate_waits(pair, loser))
    assert_only_survivor(pair, loser)


@only_long
def test_without_the_takeover_a_node_without_food_waits_for_the_bound(pair):
    dead, survivor = victim_and_survivor(pair, "primary")
    pair.set_parameters(takeover_ms="")
    stop_food(pair, survivor)
    witness.stop(pair.lab)
    assert_fenced_at_the_bound(pair, dead, survivor)


@only_long
def test_a_node_without_food_fences_at_the_bound_if_the_record_does_not_change(pair):
    dead, survivor = victim_and_survivor(pair, "primary")
    stop_food(pair, survivor)
    assert_fenced_at_the_bound(pair, dead, survivor)


@only_long
def test_a_node_without_food_waits_after_a_cut_until_the_record_stops_changing(pair):
    winner, loser = victim_and_survivor(pair, "primary")
    with pair.load(nodes=[winner]) as load:  # it takes its key from the first node, which may be the loser
        stop_food(pair, loser)
        begin_race(pair, winner)
        assert_keeps_waiting(pair, loser, 2 * bound_s(pair))
        wait_served(pair, load)
    assert_clean(load)
    pair.lab.kill(winner)
    assert_only_survivor(pair, loser)


@only_long
def test_a_node_that_loses_its_peer_and_the_witness_together_spares_the_one_that_serves(pair):
    winner, loser = victim_and_survivor(pair, "primary")
    pair.sh(winner, "echo 1 >/run/fence-answer")
    with pair.load(nodes=[winner]) as load:
        cut_off_from_witness(pair, loser)
        pair.lab.cut(loser)
        wait_until_gate_waits(pair, loser)
        assert_keeps_waiting(pair, loser, bound_s(pair))
        repair_device(pair, winner)
        fence_in_background(pair, winner)
        assert_only_survivor(pair, winner)
        wait_served(pair, load)
    assert_clean(load)


@only_long
@pytest.mark.parametrize("remedy", ["repair the witness", "end the wait"])
def test_a_node_that_dies_with_the_witness_is_fenced_after_either_remedy_of_status(pair, remedy):
    dead, survivor = victim_and_survivor(pair, "primary")
    cut_off_from_witness(pair, survivor)
    pair.lab.kill(dead)
    command = wait_until_gate_waits(pair, survivor)
    time.sleep(5)
    assert not has_called_device(pair, survivor)
    pair.sh(survivor, command if remedy == "end the wait" else f"ip route delete blackhole {layout.CLIENT_ADDRESS}")
    assert_only_survivor(pair, survivor)


@only_long
def test_a_confirmation_ends_the_wait_so_that_the_node_can_come_back(pair):
    dead, survivor = victim_and_survivor(pair, "primary")
    witness.stop(pair.lab)
    pair.lab.kill(dead)
    wait_until_gate_waits(pair, survivor)
    pair.sh(survivor, f"pcs stonith confirm {dead} --force")
    assert_only_survivor(pair, survivor)
    pair.lab.start(dead)
    pair.wait(lambda: pair.foodctl("put", "k", "v", node=survivor).code == 0, "a write")


@only_long
def test_a_primary_without_the_witness_fences_a_backup_node_that_it_hears_at_the_bound(pair):
    primary, backup = victim_and_survivor(pair, "primary")
    cut_off_from_witness(pair, primary)
    fence_in_background(pair, primary)
    pair.wait(lambda: not pair.lab.on(backup), "the fencing")
    assert_only_survivor(pair, primary)


@only_long
def test_the_repair_of_a_dead_switch_ends_neither_wait_and_the_usual_delays_decide(pair):
    primary, backup = victim_and_survivor(pair, "primary")
    set_long_wait(pair, 60)
    with pair.load() as load:
        began = time.monotonic()
        witness.stop(pair.lab)
        pair.lab.cut(backup)
        for node in pair.hosts:
            wait_until_gate_waits(pair, node)
        pair.lab.heal()
        wait_served(pair, load)
        witness.start(pair.lab)
        pair.wait(lambda: pair.on() != pair.hosts, "the end of the wait")
        assert time.monotonic() - began >= 60
        assert_only_survivor(pair, primary)
        assert not has_called_device(pair, backup)
        wait_served(pair, load)
    assert_clean(load)


@only_long
def test_the_node_that_claims_after_a_long_outage_of_the_switch_is_spared(pair):
    primary, backup = victim_and_survivor(pair, "primary")
    set_long_wait(pair, 60)
    for node in pair.hosts:
        pair.sh(node, "echo 1 >/run/fence-answer")
        cut_off_from_witness(pair, node)
    pair.lab.cut(backup)
    pair.wait(lambda: all(has_called_device(pair, node) for node in pair.hosts), "failed fencings", 180)
    pair.wait(lambda: not pair.shows(backup, Code.FENCING_DELAYED), "the end of the first gate's warning")
    wait_until_gate_waits(pair, backup)  # its second gate is now blind, and too late for a claim to end its wait
    pair.sh(backup, f"ip route delete blackhole {layout.CLIENT_ADDRESS}")
    wait_interim(pair, backup)
    pair.lab.heal()
    pair.sh(primary, f"ip route delete blackhole {layout.CLIENT_ADDRESS}")
    for node in pair.hosts:
        repair_device(pair, node)
    assert_only_survivor(pair, backup)  # although the primary's gate began first
    pair.foodctl("put", "k", "v", node=backup, code=0)


@only_long
def test_check_names_the_standby_of_the_node_that_went_on_alone(pair):
    primary, backup = victim_and_survivor(pair, "primary")
    pair.lab.kill(backup)
    pair.lab.wait_fenced(backup)
    pair.standby(primary)
    pair.wait(lambda: not pair.runs(primary), "the stop of food")
    pair.boot(backup)
    pair.wait(lambda: pair.runs(backup) and pair.idle(), "the start of food")
    command = f"pcs node unstandby {primary}"
    for node in pair.hosts:
        assert command in pair.foodctl("check", node=node, code=2).out
    pair.sh(backup, command)
    pair.wait(lambda: pair.foodctl("put", "k", "v", node=backup).code == 0, "a write")


@only_long
def test_a_dead_node_that_had_lost_the_witness_before_is_fenced_at_the_bound(pair):
    dead, survivor = victim_and_survivor(pair, "primary")
    witness.stop(pair.lab)
    wait_witness_unreachable(pair)
    assert_fenced_at_the_bound(pair, dead, survivor)

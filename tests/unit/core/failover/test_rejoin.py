"""Scripted tests of a sole member that leads only to readmit its peer (protocol.md, O13)."""

import msgpack
import pytest
from simulator.scripted import paired
from simulator.witness import witnessed_pair
from support.marks import plain_cases

from food.conditions.catalog import Code
from food.core.environment import Promotability
from food.core.failover.promotion_score import SCORE_IN_SYNC
from food.core.failover.rejoin import READMIT_AFTER_MS
from food.core.raft.membership import RESPONSIVE_MS
from food.core.raft.messages import COMMAND
from food.core.roles.transitions import RoleState
from food.daemon.control.promotion_outlook import Purpose, leadership_question

pytestmark = pytest.mark.quick


def with_takeover():
    sim = witnessed_pair()
    for node in sim.nodes:
        node.change_environment(takeover_ms=1_000)
    sim.run(500)
    return sim


SETUPS = [paired, witnessed_pair, with_takeover]


def demoted_alone(make=with_takeover):
    """Return a pair in which n1 has written alone and was demoted, and n2 has just returned."""
    sim = make()
    sim.power_off("n2", "n1")
    sim.propose("n1", b"alone")
    sim.run(100, "n1")
    sim.demote("n1")
    sim.start("n2")
    sim.show_running("n1", "n2")
    sim.show_running("n2", "n1")
    return sim


def state(sim, name="n1"):
    return sim.replica(name).leadership.state


def step_until(sim, is_done):
    """Deliver one message at a time, and advance the time whenever none is in flight."""
    deadline_ms = sim.now + 3 * READMIT_AFTER_MS
    while not is_done():
        assert sim.now < deadline_ms
        sim.deliver(sim.wire[0]) if sim.wire else sim.tick()
        sim.show_running("n1", "n2")


def readmitting():
    sim = demoted_alone()
    step_until(sim, lambda: state(sim) is RoleState.READMITTING_PRIMARY)
    return sim


def with_pending_addition():
    sim = readmitting()
    step_until(sim, lambda: len(sim.replica("n1").local.voters) == 2)
    sim.drop()
    return sim


def await_readmission(sim):
    step_until(sim, lambda: state(sim).is_suspended)
    step_until(sim, lambda: state(sim) is RoleState.BACKUP)
    assert sim.replica("n1").pair.paired_peer()


@plain_cases(1)
@pytest.mark.parametrize("make", SETUPS)
@pytest.mark.parametrize(("lost", "survivor"), [("n1", "n2"), ("n2", "n1")])
def test_after_the_readmission_either_node_survives_the_loss_of_the_other(make, lost, survivor):
    sim = demoted_alone(make)
    sim.run(READMIT_AFTER_MS - 500)
    assert sim.role("n1") == "backup" and sim.replica("n2").desired_score.score is None
    await_readmission(sim)
    sim.run(2_000)
    assert [node.running.desired_score.score for node in sim.nodes] == [SCORE_IN_SYNC] * 2
    sim.show_running(survivor, lost)
    sim.power_off(lost, survivor)
    sim.promote(survivor, survivor)
    sim.run(500, survivor)
    read = sim.read_key(survivor)
    sim.run(100, survivor)
    assert b"alone" in sim.read_result(read).value


def test_it_serves_no_client_and_keeps_a_backup_score_whatever_the_scheduler_says():
    sim = readmitting()
    sim.node("n1").change_environment(promotability=Promotability.ALLOWED)
    sim.run(500, "n1")
    n1 = sim.replica("n1")
    sim.propose("n1", b"refused")
    assert sim.write_status(b"refused") == sim.read_result(sim.read_key("n1")).status == "not_primary"
    assert (n1.role, n1.leadership.pacemaker_role, n1.desired_score.score) == ("primary", "backup", SCORE_IN_SYNC)
    assert Code.INTERIM_SUSPENDED in {condition.code for condition in sim.node("n1").health.conditions(sim.now)}
    question = leadership_question(n1, sim.now)
    assert question["purpose"] == Purpose.FAILOVER and not question["ignores_bans"]


def test_it_expires_no_lease_and_a_promote_makes_it_serve():
    sim = readmitting()
    n1 = sim.replica("n1")
    n1.primary._append(COMMAND, msgpack.packb([0, 0, 0, "grant", 7, 100]))
    sim.run(RESPONSIVE_MS // 2, "n1")
    assert 7 in n1.local.state.leases
    epoch = n1.local.promise
    sim.promote("n1")
    sim.propose("n1", b"served")
    sim.run(1_000)
    assert sim.write_status(b"served") == 0 and n1.local.promise == epoch and 7 not in n1.local.state.leases


@pytest.mark.parametrize("make", [readmitting, with_pending_addition])
def test_if_the_peer_falls_silent_it_stays_the_only_member_and_may_take_over(make):
    sim = make()
    sim.node("n2").crash()
    n1 = sim.replica("n1")
    sim.run(n1.environment.isolation_ms + RESPONSIVE_MS)
    assert n1.role == "backup" and n1.local.committed_members.stores == (n1.local.store,)
    sim.node("n1").change_environment(promotability=Promotability.ALLOWED)
    sim.run(2_000)
    assert n1.serves_clients


def test_it_claims_nothing_if_the_peer_falls_silent_just_before_the_pairing():
    sim = readmitting()
    step_until(sim, lambda: len(sim.replica("n1").local.committed_members.members) == 2)
    sim.node("n2").crash()
    sim.run(2 * RESPONSIVE_MS)
    assert sim.role("n1") == "backup" and not sim.record().claimant


def test_an_addition_that_the_peer_never_received_is_completed_after_a_restart():
    sim = with_pending_addition()
    sim.restart("n1")
    assert sim.replica("n1").local.members_pending and not sim.replica("n2").local.is_voter
    await_readmission(sim)


def test_a_peer_that_has_promised_a_newer_epoch_is_readmitted_too():
    sim = demoted_alone()
    n2 = sim.replica("n2").local
    n2.promise_epoch(n2.promise._replace(number=4, candidate=n2.store))
    await_readmission(sim)


@plain_cases(1)
@pytest.mark.parametrize("obstacle", [{"adopted": False}, {"agent_broken": True}])
def test_a_node_that_pacemaker_cannot_promote_readmits_its_peer_without_showing_a_score(obstacle):
    sim = demoted_alone()
    sim.node("n1").change_environment(**obstacle)
    step_until(sim, lambda: state(sim) is RoleState.READMITTING_PRIMARY)
    assert sim.replica("n1").desired_score.score is None
    await_readmission(sim)


@pytest.mark.parametrize("obstacle", ["diverged", "survive"])
def test_an_unfit_store_or_a_pending_survive_waits_for_an_operator_or_a_promote(obstacle):
    sim = demoted_alone()
    n1 = sim.replica("n1")
    if obstacle == "diverged":
        n1.raft.store_conflict = lambda _: Code.FOREIGN_STORE(nodes="n3")
    else:
        sim.node("n2").wipe()
        sim.start("n2")
        n1.survivor.prepare_forced_membership(n1.local.log.members)
    epoch = n1.local.promise
    sim.run(READMIT_AFTER_MS + 1_000)
    assert n1.local.promise == epoch


def test_a_demote_does_not_make_it_serve():
    sim = with_pending_addition()
    n1 = sim.replica("n1")
    n1.leadership.demote(sim.now, 1_000, 1_000)
    assert n1.primary and not n1.serves_clients

"""Tests of single conditions with which the replica connects its parts. test_replica.py has whole sequences."""

import contextlib

import pytest
from simulator.lost_saves import lose_saves
from simulator.scripted import ScriptedSimulation
from simulator.witness import witnessed_pair
from support.commands import put
from unit.core.clusters import bootstrapped, paired

from food.core.raft.divergence import START_MS
from food.core.raft.messages import Heartbeat, Member, Poll, PollReply
from food.core.replica import FOLLOWING_MS, StoreUnusable
from food.core.roles.transitions import RoleState
from food.core.two_nodes.fenced_leases import FencedBoot


def member_of(sim, name):
    return sim.replica(name).local.member


def reply_of(sim, name, poller="n3"):
    """Return the node's reply to a poll."""
    replica = sim.replica(name)
    replica.step(Member(poller, f"{poller}.1"), Poll("1-x", 1), sim.now)
    return next(message for _, message in replica.local.outbox.take().send if isinstance(message, PollReply))


def hear(sim, name, sender, **changes):
    """Let a node poll, and give it the sender's reply with these changes."""
    replica = sim.replica(name)
    own = {"incarnation": replica.local.incarnation, "round": replica.peers.poll(sim.now)}
    replica.step(member_of(sim, sender), reply_of(sim, sender, name)._replace(**own, **changes), sim.now)


# --- Before the barrier is committed ---


def test_a_primary_does_nothing_for_clients_or_operators_before_its_barrier_is_committed():
    sim = bootstrapped(3)
    sim.send("n1", "grant", 7, 2_000)
    sim.run(500)
    sim.begin_promotion("n2")
    replica = sim.replica("n2")
    while not replica.primary:
        sim.deliver(sim.wire[0])
    served_ms, last = replica.primary_tracker.last_served_ms, replica.local.log.last
    for _ in range(10):
        sim.tick("n2", ms=300)
    assert replica.primary and not replica.serves_clients
    assert (replica.primary_tracker.last_served_ms, replica.local.log.last) == (served_ms, last)
    assert sim.status(sim.command("n2", "remove", "n3.1")) == "not_primary"


# --- Whether the store may be given up ---


def test_a_peer_has_no_copy_if_it_has_lost_saves_or_its_history_may_differ():
    sim = paired()
    assert sim.replica("n1").peer_has_copy(sim.now) and sim.replica("n2").peer_has_copy(sim.now)
    hear(sim, "n1", "n2", commit=0)
    sim.replica("n2").raft.commit_conflict.record(member_of(sim, "n1"))
    assert not sim.replica("n1").peer_has_copy(sim.now) and not sim.replica("n2").peer_has_copy(sim.now)


def test_a_peer_has_no_copy_while_the_membership_changes():
    sim = paired()
    sim.replica("n1").primary.renew_membership("")
    assert not sim.replica("n1").peer_has_copy(sim.now)


def test_survive_is_accepted_by_a_sole_member_that_cannot_rule_out_a_newer_membership():
    sim = paired()
    sim.power_off("n2", "n1")
    sim.restart("n1")
    sim.replica("n1").survive("request", sim.now)
    sim.run_iteration("n1")
    assert sim.status("request") == 0


@pytest.mark.parametrize(
    ("has_data", "name", "sender", "is_heartbeat", "age_ms", "is_copy"),
    [
        (True, "n2", "n3", True, START_MS, True),
        (True, "n2", "n3", True, START_MS - 1, False),
        (True, "n2", "n2", True, START_MS, False),
        (True, "n2", "n1", False, START_MS, False),
        (True, "n1", "n3", True, START_MS, False),
        (False, "n2", "n1", False, START_MS, True),
        (False, "n2", "n3", False, START_MS, False),
    ],
)
def test_of_two_nodes_with_one_store_id_only_the_copy_gives_up(has_data, name, sender, is_heartbeat, age_ms, is_copy):
    started_ms = ScriptedSimulation(1).now
    replica = (bootstrapped(3) if has_data else ScriptedSimulation(3)).replica(name)
    local = replica.local
    message = Heartbeat(local.promise, local.log.last, 0, 0) if is_heartbeat else Poll("1-x", 1)
    with pytest.raises(StoreUnusable) if is_copy else contextlib.nullcontext():
        replica.step(Member(sender, local.store), message, started_ms + age_ms)


# --- Polls ---


def test_a_poll_reply_says_whether_the_node_is_in_sync_and_how_long_it_has_had_its_role():
    sim = bootstrapped(3)
    sim.run(500)
    assert reply_of(sim, "n1").matched and reply_of(sim, "n2").matched
    sim.restart("n3")
    reply = reply_of(sim, "n3", poller="n1")
    assert not reply.matched and reply.role_age_ms == 50


def test_a_store_that_has_lost_saves_is_not_in_sync_while_it_cannot_vote():
    sim = bootstrapped(3)
    sim.node("n3").crash()
    lose_saves(sim.node("n2"), sim.node("n2").disk)
    sim.start("n2")
    sim.run(500)
    assert sim.replica("n2").backup and not reply_of(sim, "n2").matched


@pytest.mark.parametrize(("sender", "is_copied"), [("n1", True), ("n3", False)])
def test_a_backup_learns_of_a_refused_write_only_from_its_primary(sender, is_copied):
    sim = bootstrapped(3)
    replies = []
    sim.replica("n2").raft.quota.on_primary_reply = replies.append
    hear(sim, "n2", sender)
    assert bool(replies) == is_copied


@pytest.mark.parametrize("votes", [True, False])
def test_only_the_reply_of_a_peer_that_votes_is_a_pre_vote(votes):
    sim = bootstrapped(3)
    sim.begin_promotion("n2")
    replica = sim.replica("n2")
    replica.peers.on_votes(member_of(sim, "n3").store, votes)
    hear(sim, "n2", "n3")
    assert bool(replica.candidate.epoch) == votes


# --- Clients ---


@pytest.mark.parametrize("kind", ["write", "read"])
def test_any_request_from_a_boot_shows_that_it_was_not_fenced(kind):
    sim = paired()
    replica = sim.replica("n1")
    replica.fenced_boots.fenced = FencedBoot("n2", b"boot")
    if kind == "write":
        replica.propose("request", put(), boot=b"boot")
    else:
        replica.read("request", "get", [b"k"], sim.now, boot=b"boot")
    assert replica.fenced_boots.fenced is None


def test_deferred_writes_wait_while_the_log_is_full_or_requests_are_held():
    sim = paired()
    replica = sim.replica("n1")
    bulk_writes = replica.primary.bulk_writes
    assert not sim.replica("n2").has_due_writes
    bulk_writes.deferred[1] = (0, ("request", put(), b"", b""))
    assert replica.has_due_writes
    bulk_writes.is_log_full = lambda: True
    assert not replica.has_due_writes
    del bulk_writes.is_log_full
    replica.hold.begin(replica.local.promise, sim.now)
    replica.ready(sim.now)
    assert bulk_writes.deferred and not replica.has_due_writes


@pytest.mark.parametrize(("state", "is_named"), [(RoleState.SUSPENDED_PRIMARY, True), (RoleState.BACKUP, False)])
def test_a_suspended_primary_names_pacemaker_in_its_refusal(state, is_named):
    replica = paired().replica("n1")
    replica.role_machine.state = state
    replica.refuse_request("request")
    assert ("Pacemaker" in dict(replica.local.outbox.take().replies)["request"].value["text"]) == is_named


# --- Ticks ---


def test_a_backup_may_exempt_its_peer_without_committing_anything():
    sim = paired()
    replica = sim.replica("n2")
    commit = replica.local.commit
    replica.survivor.exempt_peer_from_quorum = lambda _: True
    replica.tick(sim.now)
    assert replica.local.commit == commit


def test_leases_that_end_early_are_counted():
    sim = paired()
    replica = sim.replica("n1")
    replica.primary.revoke_due_leases = lambda *_: 2
    replica.tick(sim.now)
    assert replica.fenced_lease_count == 2


def test_a_tick_without_news_shows_the_probation_its_primary_and_reports_no_change_of_role():
    sim = paired()
    replica = sim.replica("n1")
    seen = []
    replica.probation.tick = lambda primary, *_: seen.append(primary)
    replica.score.update = lambda _inputs, _now_ms, has_changed: seen.append(has_changed)
    replica.tick(sim.now)
    assert seen == [replica.primary, False]


# --- The witness ---


@pytest.mark.parametrize(
    ("name", "state", "wants_claim"),
    [
        ("n1", RoleState.PRIMARY, True),
        ("n1", RoleState.SUSPENDED_PRIMARY, False),
        ("n2", RoleState.BACKUP, False),
    ],
)
def test_only_a_node_that_may_serve_wants_a_claim(name, state, wants_claim):
    sim = paired()
    replica = sim.replica(name)
    needs = {}
    replica.witness.tick = lambda _, **given: needs.update(given)
    replica.survivor.is_peer_gone = lambda _: True
    replica.role_machine.state = state
    replica._tick_witness(sim.now)  # a whole tick would change the state first
    assert needs["wants_claim"] == wants_claim


@pytest.mark.parametrize(("silent_ms", "renounces"), [(FOLLOWING_MS, True), (FOLLOWING_MS + 1, False)])
def test_a_backup_that_stops_keeps_its_right_if_its_primary_may_be_stopping_too(silent_ms, renounces):
    replica = witnessed_pair().replica("n2")
    assert replica.prepare_exit(replica.backup.received_ms + silent_ms) == renounces

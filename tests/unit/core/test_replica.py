"""Tests for the replica: only the cluster manager changes roles, and a primary steps down for a newer Seal."""

from __future__ import annotations

import msgpack
import pytest
from simulator.disk import Disk
from simulator.node import NO_SPACE, Frame
from simulator.scripted import ScriptedSimulation
from unit.core.clusters import bootstrapped

from food.conditions.catalog import Code
from food.core.catch_up import donor as donor_module
from food.core.catch_up import throttle
from food.core.failover.promotion_score import HANDOVER_MS, DesiredScore
from food.core.raft import iteration_budget
from food.core.raft.divergence import START_MS
from food.core.raft.messages import (
    Ack,
    Append,
    Epoch,
    Fetch,
    FetchReply,
    Heartbeat,
    Member,
    Poll,
    PollReply,
    Refused,
    Seal,
    Sealed,
)
from food.core.raft.peers import ROUNDS_KEPT_MAX
from food.core.state.commands import LEASE_OWNERS_VERSION, LOG_VERSION


def messages(sim: ScriptedSimulation, source: str, target: str) -> list[str]:
    return [type(w.message).__name__ for w in sim.wire if (w.source, w.target) == (source, target)]


# --- Promote and demote ---


def test_a_backup_never_promotes_itself() -> None:
    sim = bootstrapped(3)
    sim.node("n1").crash()
    for _ in range(20):
        sim.tick(ms=500)
        sim.flow()
    assert sim.role("n2") == sim.role("n3") == "backup"


def test_promoting_twice_only_extends_the_deadline() -> None:
    sim = bootstrapped(3)
    sim.promote("n1")
    assert sim.role("n1") == "primary"
    assert sim.replica("n1").local.promise.number == 1
    sim.replica("n2").leadership.promote(sim.now, sim.now + 300)
    sim.begin_promotion("n2")
    sim.drop()
    sim.run(600, "n2")
    assert sim.role("n2") == "candidate"


def test_a_failed_promote_drops_the_score_and_keeps_the_reason_until_demote() -> None:
    sim = bootstrapped(3)
    sim.run(1_000)
    sim.replica("n3").leadership.promote(sim.now, sim.now + 300)
    sim.run(500, "n3")
    assert sim.replica("n3").leadership.deposed
    assert sim.replica("n3").desired_score.score is None
    assert "n1, n2" in (sim.replica("n3").leadership.failure or "")
    sim.demote("n3")
    sim.run(1_500)
    assert not sim.replica("n3").leadership.deposed
    assert sim.replica("n3").leadership.failure is None
    assert sim.replica("n3").desired_score.score == 100


def test_demote_waits_for_writes_in_flight() -> None:
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.replica("n1").leadership.demote(sim.now, 500)
    sim.propose("n1", b"late")
    assert sim.write_status(b"late") == "not_primary"
    sim.tick("n1")
    assert sim.role("n1") == "primary"
    sim.flow()
    sim.tick("n1")
    assert sim.write_status(b"a") == 0
    assert sim.role("n1") == "backup"


def test_demote_reports_uncommitted_writes_as_unknown() -> None:
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.replica("n1").leadership.demote(sim.now, 200)
    sim.drop()
    sim.run(300, "n1")
    assert sim.write_status(b"a") == "unknown"
    assert sim.role("n1") == "backup"


@pytest.mark.parametrize(
    ("size", "score", "code"),
    [(2, 1000, Code.PEER_SILENT), (3, None, Code.NO_MAJORITY)],
)
def test_a_primary_that_is_cut_off_clears_its_score_where_others_could_lead(
    size: int, score: int | None, code: Code
) -> None:
    """With two members, clearing the score does not help: the peer cannot lead alone."""
    sim = bootstrapped(size)
    sim.run(2_000, "n1")
    wish = sim.node("n1").explained_score
    assert (wish.score, wish.reason.code, wish.if_replaceable) == (score, code, score is None)


def test_an_isolated_primary_clears_its_score_if_the_list_of_two_is_not_committed() -> None:
    sim = bootstrapped(3)
    assert sim.change("n1", "n1.1", "n2.1") is None
    sim.drop()
    for _ in range(30):
        sim.tick("n1")
        sim.drop()
    wish = sim.node("n1").explained_score
    assert (wish.score, wish.reason.code, wish.if_replaceable) == (None, Code.NO_MAJORITY, True)
    sim.run(1_000, "n2", "n3")
    sim.demote("n1")
    sim.promote("n2", "n2", "n3")
    assert sim.role("n2") == "primary"


def test_demote_of_an_isolated_primary_does_not_wait() -> None:
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.drop()
    sim.run(1_500, "n1")
    sim.replica("n1").leadership.demote(sim.now, 60_000)
    sim.tick("n1")
    assert sim.role("n1") == "backup"


def test_demote_ends_a_leadership_for_good() -> None:
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.replica("n1").leadership.demote(sim.now, 500)
    sim.begin_promotion("n1")
    assert sim.write_status(b"a") == "unknown"
    sim.flow()
    sim.run(300)
    assert sim.role("n1") == "primary"
    assert sim.replica("n1").local.promise == Epoch(2, "n1.1")


def test_demote_of_a_candidate() -> None:
    sim = bootstrapped(3)
    sim.replica("n3").leadership.promote(sim.now, sim.now + 5_000)
    sim.demote("n3")
    assert sim.role("n3") == "backup"
    assert sim.replica("n3").leadership.failure is None
    sim.run(500)
    assert sim.role("n1") == "primary"


def test_a_move_keeps_the_old_score_until_the_new_primary_has_its_own() -> None:
    sim = bootstrapped(3)
    sim.run(1_000)
    sim.demote("n1")
    assert sim.replica("n1").desired_score.score == 1000
    sim.promote("n2")
    sim.run(HANDOVER_MS + 100)
    assert sim.replica("n2").desired_score.score == 1000
    assert sim.replica("n1").desired_score.score == 100


# --- Seals and refusals ---


def test_a_primary_steps_down_before_it_answers_a_newer_seal() -> None:
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.drop()
    sim.begin_promotion("n2")
    sim.flow_until("n2", "n1", Seal)
    sim.deliver_next("n2", "n1", Seal)
    assert sim.role("n1") == "backup"
    assert sim.write_status(b"a") == "unknown"
    assert "n2 in epoch 2" in (sim.replica("n1").leadership.failure or "")
    assert sim.intercept("n1", "n2", Sealed).message
    sim.tick("n1")
    assert sim.replica("n1").desired_score.score is None


def test_a_promise_is_answered_again_the_same() -> None:
    sim = bootstrapped(3)
    sim.node("n1").crash()
    sim.begin_promotion("n2")
    sim.flow_until("n2", "n3", Seal)
    seal = next(w for w in sim.wire if w.target == "n3" and isinstance(w.message, Seal))
    sim.deliver(seal)
    first = sim.intercept("n3", "n2", Sealed).message
    sim.deliver_late(seal)
    assert sim.intercept("n3", "n2", Sealed).message == first


@pytest.mark.parametrize("kind", [Append, Heartbeat])
def test_an_older_epoch_is_refused_with_the_promise(kind: type) -> None:
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.tick("n1", ms=200)
    late = [sim.intercept("n1", "n2", Append), sim.intercept("n1", "n2", Heartbeat)]
    sim.drop()
    sim.promote("n3", "n2", "n3")
    sim.deliver_late(next(in_flight for in_flight in late if isinstance(in_flight.message, kind)))
    assert sim.intercept("n2", "n1", Refused).message == Refused(Epoch(2, "n3.1"), True)
    assert sim.values("n2") == ["list", "version", "barrier"]


def test_one_refusal_per_sender_and_iteration() -> None:
    sim = bootstrapped(3)
    for value in (b"a", b"b", b"c"):
        sim.propose("n1", value)
    late = [in_flight for in_flight in sim.wire if in_flight.target == "n2"]
    sim.drop()
    sim.promote("n3", "n2", "n3")
    for in_flight in late:
        sim.node("n2").take((in_flight.sender, in_flight.message))
    sim.run_iteration("n2")
    assert messages(sim, "n2", "n1").count("Refused") == 1


def test_fetching_in_an_older_epoch_is_refused() -> None:
    sim = bootstrapped(3)
    backup = sim.replica("n2").backup
    assert backup
    backup._fetcher.request(0, sim.now)
    sim.run_iteration("n2")
    late = sim.intercept("n2", "n1", Fetch)
    sim.promote("n3", "n1", "n3")
    sim.deliver_late(late)
    assert messages(sim, "n1", "n2") == ["Refused"]


def test_a_message_for_another_candidates_epoch_is_ignored() -> None:
    sim = bootstrapped(3)
    sender = sim.node("n3").disk.member
    for forged in (Seal(Epoch(9, "n2.1")), Heartbeat(Epoch(9, "n2.1"), sim.replica("n1").local.log.last, 0, 0)):
        sim.node("n1").take((sender, forged))
    sim.run_iteration("n1")
    assert sim.role("n1") == "primary"
    assert sim.replica("n1").local.promise.number == 1


def test_an_epoch_that_a_primary_publishes_in_is_promised() -> None:
    sim = bootstrapped(3)
    sim.promote("n2", "n1", "n2")
    sim.tick("n2", ms=200)
    sim.deliver_next("n2", "n3", Heartbeat)
    assert sim.node("n3").disk.promise == Epoch(2, "n2.1")


def test_an_old_primary_that_hears_of_a_led_epoch_gives_up() -> None:
    sim = bootstrapped(3)
    sim.run(1_000)
    sim.promote("n3", "n2", "n3")
    sim.tick("n1", ms=200)
    sim.deliver_next("n1", "n3", Heartbeat)
    assert sim.deliver_next("n3", "n1", Refused).led
    assert sim.role("n1") == "backup"
    assert sim.replica("n1").leadership.deposed
    sim.run(300)
    assert sim.replica("n1").desired_score.score is None
    assert sim.role("n3") == "primary"


def test_a_primary_outbids_the_promise_to_a_candidate_that_failed() -> None:
    """Otherwise the member that promised would refuse the primary for ever."""
    sim = bootstrapped(3)
    sim.run(1_000)
    sim.begin_promotion("n3")
    sim.flow_until("n3", "n2", Seal)
    sim.deliver_next("n3", "n2", Seal)
    sim.node("n3").crash()
    sim.drop()
    sim.run(1_000)
    assert sim.role("n1") == "primary"
    assert sim.replica("n1").local.promise == Epoch(3, "n1.1")
    assert sim.replica("n2").local.promise == Epoch(3, "n1.1")


def test_an_isolated_primary_outbids_nobody() -> None:
    sim = bootstrapped(3)
    sim.run(2_000, "n1")
    sender = sim.node("n2").disk.member
    sim.node("n1").take((sender, Refused(Epoch(7, "n2.1"), False)))
    sim.run_iteration("n1")
    assert sim.replica("n1").local.promise.number == 1
    assert sim.replica("n1").primary


def test_a_late_refusal_with_an_older_promise_is_ignored() -> None:
    sim = bootstrapped(3)
    sim.promote("n1")
    sender = sim.node("n2").disk.member
    sim.node("n1").take((sender, Refused(Epoch(0, ""), True)))
    sim.run_iteration("n1")
    assert sim.role("n1") == "primary"


def test_a_store_of_another_cluster_among_ours_is_not_promoted_and_has_no_score() -> None:
    sim = bootstrapped(1)
    own = sim.replica("n1")
    own.environment = own.environment._replace(nodes=("n1", "n2"))
    sim.demote("n1")
    own.peers.on_foreign_message("n2", "other", sim.now)
    own.leadership.promote(sim.now, sim.now + 5_000)
    sim.tick("n1")
    assert own.leadership.failure == Code.FOREIGN_STORE(nodes="n2").text
    assert sim.role("n1") == "backup" and own.leadership.deposed
    own.leadership.demote(sim.now, 0)
    sim.tick("n1")
    assert own.desired_score == DesiredScore(None, Code.FOREIGN_STORE(nodes="n2"))


def test_no_score_is_shown_while_the_manager_must_not_promote() -> None:
    sim = bootstrapped(3)
    sim.run(1_000)
    sim.node("n2").change_environment(adopted=False)
    sim.tick("n2")
    assert sim.node("n2").explained_score == DesiredScore(None, Code.NOT_ADOPTED().followed_by(Code.IN_SYNC()))
    sim.node("n2").change_environment(adopted=True)
    sim.tick("n2")
    assert sim.replica("n2").desired_score.score == 100, "at once, because it was no measurement that may flap"


def test_a_broken_agent_blocks_failover_and_costs_its_score_only_on_a_backup() -> None:
    sim = bootstrapped(3)
    sim.run(1_000)
    for name in ("n1", "n2"):
        sim.node(name).change_environment(agent_broken=True)
    assert sim.node("n1").health.failover_blocker() is None
    assert sim.node("n2").health.failover_blocker() == Code.BLOCKED_AGENT_BROKEN(node="n2")
    sim.run(1_000)
    assert [sim.replica(name).desired_score.score for name in ("n1", "n2", "n3")] == [1000, None, 100]


def test_backup_reports_its_blocker_and_primary_ignores_its_full_disk() -> None:
    sim = bootstrapped(3)
    for node in sim.nodes:
        node.change_environment(no_space=NO_SPACE)
    sim.node("n3").change_environment(adopted=False)
    assert [node.health.failover_blocker() for node in sim.nodes] == [
        None,
        Code.BLOCKED_NO_SPACE(node="n2"),
        Code.BLOCKED_NOT_ADOPTED(node="n3"),
    ]


# --- Late chunks ---


def test_a_chunk_of_an_older_epoch_is_ignored() -> None:
    sim = bootstrapped(3)
    backup = sim.replica("n2").backup
    assert backup
    sim.propose("n1", b"a")
    sim.drop()
    backup._fetcher.request(2, sim.now)
    sim.run_iteration("n2")
    sim.deliver_next("n2", "n1", Fetch)
    late = sim.intercept("n1", "n2", FetchReply)
    sim.promote("n3", "n2", "n3")
    before = sim.values("n2")
    sim.deliver_late(late)
    assert sim.values("n2") == before == ["list", "version", "barrier"]


def test_a_donors_chunk_that_comes_after_the_promotion_failed_is_ignored() -> None:
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.flow("n1", "n2")
    sim.node("n1").crash()
    sim.drop()
    sim.begin_promotion("n3")
    sim.flow_until("n3", "n2", Fetch, "n2", "n3")
    sim.deliver_next("n3", "n2", Fetch)
    late = sim.intercept("n2", "n3", FetchReply)
    sim.demote("n3")
    sim.drop()
    sim.deliver_late(late)
    assert sim.role("n3") == "backup"
    assert sim.values("n3") == ["list", "version"]


def test_a_fetch_beyond_the_catch_up_budget_is_answered_in_a_later_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(donor_module, "RANGE_BYTES_MAX", 1)
    monkeypatch.setattr(throttle, "BURST_BYTES", 100)
    sim = bootstrapped(3)
    for value in (b"a" * 200, b"b" * 200):
        sim.propose("n1", value)
        sim.flow("n1", "n2")
    sim.tick("n1", ms=200)
    sim.flow()
    assert sim.values("n3") == ["list", "version", b"a" * 200]
    sim.tick("n1")
    sim.deliver_next("n1", "n3", FetchReply)
    assert sim.values("n3") == sim.values("n1")


# --- Restarts ---


def test_a_restarted_primary_is_a_backup_and_may_be_promoted_again() -> None:
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.flow()
    sim.restart("n1")
    assert sim.role("n1") == "backup"
    sim.promote("n1")
    assert sim.role("n1") == "primary"
    assert sim.replica("n1").local.promise.number == 2
    assert sim.values("n1") == ["list", "version", b"a", "barrier"]


def test_acks_to_a_former_incarnation_do_not_count() -> None:
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.deliver_next("n1", "n2", Append)
    late = sim.intercept("n2", "n1", Ack)
    sim.restart("n1")
    sim.drop()
    sim.deliver_late(late)
    assert sim.replica("n1").local.commit == 2


def test_only_the_epochs_primary_or_its_donors_give_entries() -> None:
    sim = bootstrapped(3)
    sender = sim.node("n3").disk.member
    sim.node("n2").take((sender, Fetch(Epoch(1, "n1.1"), 0)))
    sim.run_iteration("n2")
    assert not [w for w in sim.wire if isinstance(w.message, FetchReply)]


def test_restarted_store_votes_only_after_a_majority_reported_its_known_starts() -> None:
    sim = bootstrapped(3)
    sim.node("n3").crash()
    sim.node("n3").start()
    sim.drop()
    sim.tick("n1", ms=200)
    sim.deliver_next("n1", "n3", Heartbeat)
    assert not [w for w in sim.wire if w.source == "n3" and isinstance(w.message, Ack)]
    sim.tick("n3")
    sim.flow_only_polls()
    sim.drop()
    sim.tick("n1", ms=200)
    sim.deliver_next("n1", "n3", Heartbeat)
    assert sim.intercept("n3", "n1", Ack).message


def test_a_node_votes_again_if_all_other_members_were_replaced() -> None:
    """n3 was down while the others were replaced. Corosync's list names the new nodes."""
    sim = bootstrapped(3)
    own = sim.replica("n3")
    own.environment = own.environment._replace(nodes=("n3", "n4", "n5"))
    own.peers.known.clear()
    sender = Member("n4", "n4.1")
    assert not own.raft._is_own_store_verified(sender)
    heard = {**sim.replica("n1").peers.known}
    for number, (_, old) in enumerate(sorted(heard.items()), 4):
        member = old.member._replace(node=f"n{number}", store=f"n{number}.1")
        own.peers.known[member.store] = old._replace(member=member)
    assert own.raft._is_own_store_verified(sender)


def test_a_store_that_was_rolled_back_votes_for_nobody_who_may_remember_more() -> None:
    """Only n3 knows of n2's second start. n1's answer alone makes a majority."""
    sim = bootstrapped(3)
    node = sim.node("n2")
    node.image = node.disk.copy()
    node.crash()
    node.start()
    sim.run(500, "n2", "n3")
    node.roll_back()
    node.start()
    sim.tick("n2")
    sim.deliver_next("n2", "n1", Poll)
    sim.deliver_next("n1", "n2", PollReply)
    assert sim.replica("n2").raft._is_own_store_verified(Member("n1", "n1.1"))
    assert not sim.replica("n2").raft._is_own_store_verified(Member("n3", "n3.1"))
    sim.run(500)
    assert node.disk.member.store == "n2.2", "n3's answer has exposed the old one"


def test_copy_of_a_running_nodes_store_is_excluded_and_quarantined() -> None:
    """n4's machine is a clone of n2's."""
    sim = bootstrapped(4)
    sim.command("n1", "remove", "n4.1")
    sim.run(500)
    node = sim.node("n4")
    node.wipe()
    node.disk = sim.node("n2").disk.copy()
    node.disk.member = Member("n4", "n2.1")
    node.start()
    sim.replica("n4").leadership.promote(sim.now, sim.now + 5_000)
    sim.run(500, "n1", "n3", "n4")
    why = Code.MISPLACED_STORE(node="n2").text
    assert sim.replica("n4").leadership.failure == why
    assert sim.score_reason("n4") == Code.PROMOTION_LOST(epoch=1, cause=why)
    assert not sim.replica("n4").raft._is_own_store_verified(Member("n1", "n1.1"))
    assert sim.replica("n1").peers.known["n2.1"].member.node == "n2"
    assert sim.replica("n1").peers.latest_starts["n2.1"] == 1
    sim.run(START_MS)
    assert [node.disk.member.store for node in sim.nodes] == ["n1.1", "n2.1", "n3.1", "n4.3"]


def copy_to(sim: ScriptedSimulation, name: str, source: Disk) -> None:
    """Replace the disk of node `name` with a clone of `source`."""
    node = sim.node(name)
    node.wipe()
    node.disk = source.copy()
    node.disk.member = Member(name, source.member.store)


def test_copy_of_a_learner_is_excluded_once_the_original_is_a_member() -> None:
    """The copy's log does not say that the store is a member."""
    sim = bootstrapped(4)
    for store in ("n4.1", "n3.1"):
        sim.command("n1", "remove", store)
        sim.run(500)
    sim.node("n3").wipe()
    sim.start("n3")
    sim.run(1_000)
    learner = sim.node("n3").disk.copy()
    sim.command("n1", "add", "n3.2")
    sim.run(500)
    copy_to(sim, "n4", learner)
    sim.start("n4")
    for _ in range(START_MS // 50 + 1):
        sim.tick()
        sim.flow_only_polls()
        sim.drop()
    assert [node.disk.member.store for node in sim.nodes][2:] == ["n3.2", "n4.3"]


def test_a_renamed_member_continues_when_another_machine_gets_its_former_name() -> None:
    sim = bootstrapped(3)
    sim.node("n2").crash()
    sim.node("n3").crash()
    copy_to(sim, "n3", sim.node("n2").disk)
    sim.node("n2").wipe()
    for nodes in (["n1", "n3"], ["n1", "n2", "n3"]):
        sim.corosync = nodes
        for node in sim.nodes:
            node.update_node_list()
        sim.start(nodes[-1] if len(nodes) == 2 else "n2")
        sim.run(2_000, "n1", nodes[-1])
        assert sim.score_code("n3") is Code.IN_SYNC


def test_a_copy_talks_to_other_clusters_nodes_only() -> None:
    """Otherwise the original's peer would record a later start of the store, and could never prove its termination."""
    sim = bootstrapped(4)
    for store in ("n4.1", "n3.1"):
        sim.command("n1", "remove", store)
        sim.run(500)
    sim.node("n3").crash()
    copy_to(sim, "n4", sim.node("n2").disk)
    sim.start("n4")
    sim.replica("n4").peers.on_foreign_message("n3", "another cluster", sim.now)
    sim.drop()
    sim.tick("n4", ms=500)
    assert {in_flight.target for in_flight in sim.wire} == {"n3"}


def test_copies_of_an_empty_store_can_bootstrap() -> None:
    """food was started once on the machine from which all nodes were cloned."""
    sim = ScriptedSimulation(3)
    for node in sim.nodes:
        node.crash()
    sim.drop()
    for name in ("n2", "n3"):
        copy_to(sim, name, sim.node("n1").disk)
    for node in sim.nodes:
        node.start()
    sim.run(START_MS + 2_000)
    assert {*map(sim.score_code, sim.names)} == {Code.BOOTSTRAP_READY}


def test_original_store_is_quarantined_after_its_clone_took_over() -> None:
    """n1 was switched off, its clone n2 took its place, and has written since."""
    sim = bootstrapped(2)
    sim.command("n1", "remove", "n2.1")
    sim.run(500)
    sim.node("n1").crash()
    sim.node("n2").crash()
    copy_to(sim, "n2", sim.node("n1").disk)
    sim.corosync = ["n2"]
    sim.start("n2")
    sim.promote("n2", "n2")
    sim.run(500, "n2")
    sim.corosync = ["n1", "n2"]
    for node in sim.nodes:
        node.update_node_list()
    sim.start("n1")
    sim.run(START_MS + 500)
    assert (sim.role("n2"), sim.node("n1").disk.member.store) == ("primary", "n1.2")


def test_reply_to_an_old_poll_exposes_a_rolled_back_store() -> None:
    """A candidate repeats its poll, and counts late replies."""
    sim = bootstrapped(3)
    sim.promote("n3")
    sim.run(1_000)
    node = sim.node("n1")
    node.image = node.disk.copy()
    sim.restart("n1")
    sim.run(1_000)
    node.roll_back()
    sim.drop()
    node.start()
    sim.tick("n1")
    (ask,) = [
        in_flight.message for in_flight in sim.wire if in_flight.target == "n2" and isinstance(in_flight.message, Poll)
    ]
    sim.drop()
    for _ in range(ROUNDS_KEPT_MAX + 1):
        sim.replica("n1").peers.poll(sim.now)
    sim.node("n2").take((node.disk.member, ask))
    sim.run_iteration("n2")
    sim.deliver_next("n2", "n1", PollReply)
    assert node.disk.member.store == "n1.2"


# --- Reads ---


def test_any_node_serves_stale_reads() -> None:
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.run(300)
    sim.replica("n3").read_stale("r", "get", [b"k"])
    sim.run_iteration("n3")
    assert sim.replies[-1][1].value == [b"a", 2]


def test_any_node_exports_what_it_has() -> None:
    """`foodctl backup --stale` asks the only node that is left."""
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.run(300)
    sim.replica("n3").read_stale("r", "export", [])
    sim.run_iteration("n3")
    name, revision, keys = sim.replies[-1][1].value
    assert (revision, keys) == (2, 1)
    sim.replica("n3").read_stale("r", "export", [name, 1])
    sim.run_iteration("n3")
    assert sim.replies[-1][1].value == [[b"k", b"a", 2]]


def test_an_empty_node_serves_no_stale_reads() -> None:
    """An empty node cannot tell a key that was never written from one that it has not received yet."""
    sim = ScriptedSimulation(3)
    sim.replica("n3").read_stale("r", "get", [b"k"])
    sim.run_iteration("n3")
    assert sim.replies[-1][1].status == "no_quorum" and "no data" in str(sim.replies[-1][1].value)


def test_a_backup_says_that_it_is_not_primary() -> None:
    sim = bootstrapped(3)
    sim.propose("n2", b"a")
    assert sim.write_status(b"a") == "not_primary"
    found = sim.read_result(sim.read_key("n2"))
    assert found
    assert found.status == "not_primary"


def test_a_linearizable_read_after_a_failover_sees_every_acknowledged_write() -> None:
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.flow("n1", "n2")
    assert sim.write_status(b"a") == 0
    sim.node("n1").crash()
    sim.drop()
    sim.promote("n3", "n2", "n3")
    number = sim.read_key("n3")
    sim.flow("n2", "n3")
    found = sim.read_result(number)
    assert found
    assert found.value == [b"a", 2]


def test_every_change_of_role_is_one_log_line() -> None:
    sim = bootstrapped(3)
    sim.run(200)
    assert [line for line in sim.log if "role:" in line] == [
        "n1: role: backup -> candidate in epoch 0",
        "n1: role: candidate -> primary in epoch 1",
    ]


def test_own_messages_are_ignored() -> None:
    sim = bootstrapped(3)
    sim.node("n1").take((sim.node("n1").disk.member, Seal(Epoch(9, "n1.1"))))
    sim.run_iteration("n1")
    assert sim.role("n1") == "primary"


def test_stale_range_reads_are_refused_once_the_iteration_budget_is_spent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(iteration_budget, "READ_WORK_MAX", 1)
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.run(200)
    for name in ("first", "second"):
        sim.replica("n3").read_stale(name, "rows", [b"", None, 10, False, 0])
    sim.run_iteration("n3")
    sim.replica("n3").read_stale("next turn", "rows", [b"", None, 10, False, 0])
    sim.run_iteration("n3")
    statuses = [sim.result(name).status for name in ("first", "second", "next turn")]
    assert statuses == [0, "busy", 0]


# --- Leases and watches ---


@pytest.mark.parametrize("log_version", [LEASE_OWNERS_VERSION - 1, LOG_VERSION])
def test_primary_renews_a_lease_on_request_and_then_expires_it(log_version: int) -> None:
    sim = bootstrapped(3, log_version)
    sim.send("n1", "grant", 7, 1_000)
    for _ in range(2):
        sim.run(800)
        renewed, described = sim.read("n1", "renew", 7), sim.read("n1", "lease", 7)
        malformed = sim.read("n1", "renew", [7])
        sim.flow()
        assert sim.result(renewed) == (0, 1_000) and sim.result(described) == (0, (1_000, 1_000, []))
        assert sim.result(malformed).status == "bad_request"
    sim.run(1_700)
    assert not any(node.running.local.state.leases for node in sim.nodes)


def test_a_lease_is_described_with_or_without_its_keys() -> None:
    sim = bootstrapped(3, LOG_VERSION)
    sim.send("n1", "grant", 7, 60_000)
    sim.send("n1", "txn", [], [["put", b"key", b"", 7]], [])
    sim.flow()
    reads = sim.read("n1", "lease", 7), sim.read("n1", "lease", 7, "without keys")
    sim.flow()
    assert [sim.result(read) for read in reads] == [(0, (60_000, 60_000, [b"key"])), (0, (60_000, 60_000, []))]


def test_any_node_answers_a_watch_unless_its_state_diverged() -> None:
    sim = bootstrapped(3)
    backup = sim.replica("n3")
    backup.watch("w", [b"", None], sim.now)
    backup.divergence.reason = Code.UNSPECIFIED(detail="it diverged")
    backup.watch("refused", [b"", None], sim.now)
    sim.run_iteration("n3")
    statuses = [sim.result(name).status for name in ("w", "refused")]
    assert statuses == [0, "no_quorum"]


def test_a_subscription_ends_at_the_next_tick_after_the_state_has_diverged() -> None:
    sim = bootstrapped(3)
    backup = sim.replica("n3")
    backup.watch("s", [backup.local.log.members.cluster, b"", None, backup.local.state.revision, False, True], sim.now)
    sim.run(100)
    backup.divergence.reason = Code.UNSPECIFIED(detail="it diverged")
    backup.tick(sim.now)
    sim.run_iteration("n3")
    assert sim.result("s").status == "no_quorum"


def test_a_node_that_follows_no_primary_does_not_say_where_a_watch_begins() -> None:
    """The node may be far behind, so the watch would begin with old changes."""
    sim = bootstrapped(3)
    sim.restart("n3")
    sim.replica("n3").watch("too early", [b"", None], sim.now)
    sim.run(200)
    sim.replica("n3").watch("w", [b"", None], sim.now)
    sim.run_iteration("n3")
    statuses = [sim.result(name).status for name in ("too early", "w")]
    assert statuses == ["no_quorum", 0]


def test_entries_beyond_the_iteration_budget_are_applied_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a few clients could keep every node busy until its watchdog acts."""
    monkeypatch.setattr(iteration_budget, "COMMAND_WORK_MAX", 4)
    sim = bootstrapped(3)
    sim.run(200)
    for value in (b"1", b"2", b"3", b"4", b"5", b"6", b"7", b"8", b"9"):
        sim.node("n1").take(Frame(value, msgpack.packb([0, 0, 0, "put", value, value]), None))
    sim.run_iteration("n1")
    sim.deliver_next("n1", "n2", Append)
    sim.deliver_next("n2", "n1", Ack)
    answered = [len(sim.replies)]  # in the same iteration as the Ack
    while len(sim.replies) < 9:
        sim.run_iteration("n1")
        answered.append(len(sim.replies))
    assert answered == [4, 8, 9]
    sim.run(1_000)
    assert {node.running.local.state.revision for node in sim.nodes} == {10}


def test_a_new_epoch_finds_a_backup_that_has_more_to_apply(monkeypatch: pytest.MonkeyPatch) -> None:
    """The backup fetches the new primary's log in chunks, and the first ends below what it has applied by then."""
    monkeypatch.setattr(iteration_budget, "COMMAND_WORK_MAX", 40)
    monkeypatch.setattr(donor_module, "RANGE_BYTES_MAX", 400)
    sim = bootstrapped(3)
    sim.run(200)
    for number in range(400):
        sim.node("n1").take(Frame(number, msgpack.packb([0, 0, 0, "put", b"%d" % number, b"v"]), None))
    sim.run_iteration("n1")
    for name in ("n2", "n3"):
        sim.deliver_next("n1", name, Append)
    sim.deliver_next("n2", "n1", Ack)
    while sim.replica("n1").local.commit < 400:
        sim.run_iteration("n1")
    sim.drop()
    sim.propose("n1", b"tells the backups what is committed")
    for name in ("n2", "n3"):
        sim.deliver_next("n1", name, Append)
    sim.drop()
    sim.propose("n1", b"lost on its way to n3")
    sim.deliver_next("n1", "n2", Append)
    sim.drop()
    behind = sim.replica("n3").local
    assert behind.commit < behind.commit_target
    sim.node("n1").crash()
    sim.promote("n2", "n2", "n3")
    sim.run(1_000, "n2", "n3")
    assert sim.replica("n3").local.commit == sim.replica("n2").local.commit > 400

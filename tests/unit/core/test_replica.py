"""Tests for the replica: only the cluster manager changes roles, and a primary steps down for a newer Seal."""

from __future__ import annotations

import msgpack
import pytest
from simulator.disk import Disk
from simulator.node import Frame
from simulator.scripted import ScriptedSimulation, bootstrapped

from food.conditions.catalog import Code
from food.core import donor as donor_module
from food.core import iteration_budget
from food.core.divergence import START_MS
from food.core.messages import (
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
from food.core.peers import ROUNDS_KEPT_MAX
from food.core.promotion_score import DesiredScore
from food.core.replica import HANDOVER_MS, Replica


def replica(stage: ScriptedSimulation, name: str) -> Replica:
    return stage.node(name).running


def messages(stage: ScriptedSimulation, source: str, target: str) -> list[str]:
    return [type(w.message).__name__ for w in stage.wire if (w.source, w.target) == (source, target)]


# --- Promote and demote ---


def test_a_backup_never_promotes_itself() -> None:
    stage = bootstrapped(3)
    stage.node("n1").crash()
    stage.run(10_000)
    assert stage.role("n2") == stage.role("n3") == "backup"


def test_promoting_twice_only_extends_the_deadline() -> None:
    stage = bootstrapped(3)
    stage.promote("n1")
    assert stage.role("n1") == "primary"
    assert replica(stage, "n1").local.promise.number == 1
    replica(stage, "n2").promote(stage.now, stage.now + 300)
    replica(stage, "n2").promote(stage.now, stage.now + 5_000)
    stage.run_iteration("n2")
    stage.drop()
    stage.run(600, "n2")
    assert stage.role("n2") == "candidate"


def test_a_failed_promote_drops_the_score_and_keeps_the_reason_until_demote() -> None:
    stage = bootstrapped(3)
    stage.run(1_000)
    replica(stage, "n3").promote(stage.now, stage.now + 300)
    stage.run(500, "n3")
    assert replica(stage, "n3").deposed
    assert replica(stage, "n3").desired_score.score is None
    assert "no answer from n1, n2" in (replica(stage, "n3").failure or "")
    stage.demote("n3")
    stage.run(1_500)
    assert not replica(stage, "n3").deposed
    assert replica(stage, "n3").failure is None
    assert replica(stage, "n3").desired_score.score == 100


def test_demote_waits_for_writes_in_flight() -> None:
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    replica(stage, "n1").demote(stage.now, 500)
    stage.propose("n1", b"late")
    assert stage.write_status(b"late") == "not_primary"
    stage.tick("n1")
    assert stage.role("n1") == "primary"
    stage.flow()
    stage.tick("n1")
    assert stage.write_status(b"a") == 0
    assert stage.role("n1") == "backup"


def test_demote_reports_uncommitted_writes_as_unknown() -> None:
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    replica(stage, "n1").demote(stage.now, 200)
    stage.drop()
    stage.run(300, "n1")
    assert stage.write_status(b"a") == "unknown"
    assert stage.role("n1") == "backup"


@pytest.mark.parametrize(
    ("size", "score", "why"),
    [(2, 1000, "writes wait: n2 is silent, not known to be down"), (3, None, Code.NO_MAJORITY().text)],
)
def test_a_primary_that_is_cut_off_clears_its_score_where_others_could_lead(
    size: int, score: int | None, why: str
) -> None:
    """With two members, clearing the score does not help: the peer cannot lead alone."""
    stage = bootstrapped(size)
    stage.run(2_000, "n1")
    wish = replica(stage, "n1").desired_score
    assert (wish.score, wish.why, wish.if_replaceable) == (score, why, score is None)


def test_an_isolated_primary_clears_its_score_if_the_list_of_two_is_not_committed() -> None:
    stage = bootstrapped(3)
    assert stage.change("n1", "n1.1", "n2.1") is None
    stage.drop()
    for _ in range(30):
        stage.tick("n1")
        stage.drop()
    wish = stage.node("n1").running.desired_score
    assert (wish.score, wish.why, wish.if_replaceable) == (None, Code.NO_MAJORITY().text, True)
    stage.run(1_000, "n2", "n3")
    stage.demote("n1")
    stage.promote("n2", "n2", "n3")
    assert stage.role("n2") == "primary"


def test_demote_of_an_isolated_primary_does_not_wait() -> None:
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    stage.drop()
    stage.run(1_500, "n1")
    replica(stage, "n1").demote(stage.now, 60_000)
    stage.tick("n1")
    assert stage.role("n1") == "backup"


def test_demote_ends_a_leadership_for_good() -> None:
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    replica(stage, "n1").demote(stage.now, 500)
    replica(stage, "n1").promote(stage.now, stage.now + 5_000)
    stage.run_iteration("n1")
    assert stage.write_status(b"a") == "unknown"
    stage.flow()
    stage.run(300)
    assert stage.role("n1") == "primary"
    assert replica(stage, "n1").local.promise == Epoch(2, "n1.1")


def test_demote_of_a_candidate() -> None:
    stage = bootstrapped(3)
    replica(stage, "n3").promote(stage.now, stage.now + 5_000)
    stage.demote("n3")
    assert stage.role("n3") == "backup"
    assert replica(stage, "n3").failure is None
    stage.run(500)
    assert stage.role("n1") == "primary"


def test_a_move_keeps_the_old_score_until_the_new_primary_has_its_own() -> None:
    stage = bootstrapped(3)
    stage.run(1_000)
    stage.demote("n1")
    assert replica(stage, "n1").desired_score.score == 1000
    stage.promote("n2")
    stage.run(HANDOVER_MS + 100)
    assert replica(stage, "n2").desired_score.score == 1000
    assert replica(stage, "n1").desired_score.score == 100


# --- Seals and refusals ---


def test_a_primary_steps_down_before_it_answers_a_newer_seal() -> None:
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    stage.drop()
    replica(stage, "n2").promote(stage.now, stage.now + 5_000)
    stage.run_iteration("n2")
    stage.flow_until("n2", "n1", Seal)
    stage.deliver_next("n2", "n1", Seal)
    assert stage.role("n1") == "backup"
    assert stage.write_status(b"a") == "unknown"
    assert "superseded by n2 in epoch 2" in (replica(stage, "n1").failure or "")
    assert stage.intercept("n1", "n2", Sealed).message
    stage.tick("n1")
    assert replica(stage, "n1").desired_score.score is None


def test_a_promise_is_answered_again_the_same() -> None:
    stage = bootstrapped(3)
    stage.node("n1").crash()
    replica(stage, "n2").promote(stage.now, stage.now + 5_000)
    stage.run_iteration("n2")
    stage.flow_until("n2", "n3", Seal)
    seal = next(w for w in stage.wire if w.target == "n3" and isinstance(w.message, Seal))
    stage.deliver(seal)
    first = stage.intercept("n3", "n2", Sealed).message
    stage.deliver_late(seal)
    assert stage.intercept("n3", "n2", Sealed).message == first


@pytest.mark.parametrize("kind", [Append, Heartbeat])
def test_an_older_epoch_is_refused_with_the_promise(kind: type) -> None:
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    stage.tick("n1", ms=200)
    late = [stage.intercept("n1", "n2", Append), stage.intercept("n1", "n2", Heartbeat)]
    stage.drop()
    stage.promote("n3", "n2", "n3")
    stage.deliver_late(next(wired for wired in late if isinstance(wired.message, kind)))
    assert stage.intercept("n2", "n1", Refused).message == Refused(Epoch(2, "n3.1"), True)
    assert stage.values("n2") == ["list", "barrier"]


def test_one_refusal_per_sender_and_iteration() -> None:
    stage = bootstrapped(3)
    for value in (b"a", b"b", b"c"):
        stage.propose("n1", value)
    late = [wired for wired in stage.wire if wired.target == "n2"]
    stage.drop()
    stage.promote("n3", "n2", "n3")
    for wired in late:
        stage.node("n2").take((wired.sender, wired.message))
    stage.run_iteration("n2")
    assert messages(stage, "n2", "n1").count("Refused") == 1


def test_fetching_in_an_older_epoch_is_refused() -> None:
    stage = bootstrapped(3)
    backup = replica(stage, "n2").backup
    assert backup
    backup._fetcher.request(0, stage.now)
    stage.run_iteration("n2")
    late = stage.intercept("n2", "n1", Fetch)
    stage.promote("n3", "n1", "n3")
    stage.deliver_late(late)
    assert messages(stage, "n1", "n2") == ["Refused"]


def test_a_message_for_another_candidates_epoch_is_ignored() -> None:
    stage = bootstrapped(3)
    sender = stage.node("n3").disk.member
    for forged in (Seal(Epoch(9, "n2.1")), Heartbeat(Epoch(9, "n2.1"), replica(stage, "n1").local.log.last, 0, 0)):
        stage.node("n1").take((sender, forged))
    stage.run_iteration("n1")
    assert stage.role("n1") == "primary"
    assert replica(stage, "n1").local.promise.number == 1


def test_an_epoch_that_a_primary_publishes_in_is_promised() -> None:
    stage = bootstrapped(3)
    stage.promote("n2", "n1", "n2")
    stage.tick("n2", ms=200)
    stage.deliver_next("n2", "n3", Heartbeat)
    assert stage.node("n3").disk.promise == Epoch(2, "n2.1")


def test_an_old_primary_that_hears_of_a_led_epoch_gives_up() -> None:
    stage = bootstrapped(3)
    stage.run(1_000)
    stage.promote("n3", "n2", "n3")
    stage.tick("n1", ms=200)
    stage.deliver_next("n1", "n3", Heartbeat)
    assert stage.deliver_next("n3", "n1", Refused).led
    assert stage.role("n1") == "backup"
    assert replica(stage, "n1").deposed
    stage.run(300)
    assert replica(stage, "n1").desired_score.score is None
    assert stage.role("n3") == "primary"


def test_a_primary_outbids_the_promise_to_a_candidate_that_failed() -> None:
    """Otherwise the member that promised would refuse the primary for ever."""
    stage = bootstrapped(3)
    stage.run(1_000)
    replica(stage, "n3").promote(stage.now, stage.now + 5_000)
    stage.run_iteration("n3")
    stage.flow_until("n3", "n2", Seal)
    stage.deliver_next("n3", "n2", Seal)
    stage.node("n3").crash()
    stage.drop()
    stage.run(1_000)
    assert stage.role("n1") == "primary"
    assert replica(stage, "n1").local.promise == Epoch(3, "n1.1")
    assert replica(stage, "n2").local.promise == Epoch(3, "n1.1")


def test_an_isolated_primary_outbids_nobody() -> None:
    stage = bootstrapped(3)
    stage.run(2_000, "n1")
    sender = stage.node("n2").disk.member
    stage.node("n1").take((sender, Refused(Epoch(7, "n2.1"), False)))
    stage.run_iteration("n1")
    assert replica(stage, "n1").local.promise.number == 1
    assert replica(stage, "n1").primary


def test_a_late_refusal_with_an_older_promise_is_ignored() -> None:
    stage = bootstrapped(3)
    stage.promote("n1")
    sender = stage.node("n2").disk.member
    stage.node("n1").take((sender, Refused(Epoch(0, ""), True)))
    stage.run_iteration("n1")
    assert stage.role("n1") == "primary"


def test_a_store_of_another_cluster_among_ours_is_not_promoted_and_has_no_score() -> None:
    stage = bootstrapped(1)
    own = replica(stage, "n1")
    own.environment = own.environment._replace(nodes=("n1", "n2"))
    stage.demote("n1")
    own.peers.on_foreign_message("n2", "other", stage.now)
    own.promote(stage.now, stage.now + 5_000)
    stage.tick("n1")
    assert own.failure == "this store is of another cluster than that of n2"
    assert stage.role("n1") == "backup" and own.deposed
    own.demote(stage.now, 0)
    stage.tick("n1")
    assert own.desired_score == DesiredScore(None, Code.FOREIGN_STORE(nodes="n2"))


def test_no_score_is_shown_while_the_manager_must_not_promote() -> None:
    stage = bootstrapped(3)
    stage.run(1_000)
    stage.node("n2").change_environment(adopted=False)
    stage.tick("n2")
    assert replica(stage, "n2").desired_score == DesiredScore(None, Code.NOT_ADOPTED().followed_by(Code.IN_SYNC()))
    stage.node("n2").change_environment(adopted=True)
    stage.tick("n2")
    assert replica(stage, "n2").desired_score.score == 100, "at once, because it was no measurement that may flap"


def test_a_broken_agent_blocks_failover_and_costs_its_score_only_on_a_backup() -> None:
    stage = bootstrapped(3)
    stage.run(1_000)
    for name in ("n1", "n2"):
        stage.node(name).change_environment(agent_fault=Code.AGENT_BROKEN(detail="no zmq"))
    assert replica(stage, "n1").failover_blocker(stage.now) is None
    assert replica(stage, "n2").failover_blocker(stage.now) == Code.BLOCKED_AGENT_BROKEN(node="n2")
    stage.run(1_000)
    assert [replica(stage, name).desired_score.score for name in ("n1", "n2", "n3")] == [1000, None, 100]


# --- Late chunks ---


def test_a_chunk_of_an_older_epoch_is_ignored() -> None:
    stage = bootstrapped(3)
    backup = replica(stage, "n2").backup
    assert backup
    stage.propose("n1", b"a")
    stage.drop()
    backup._fetcher.request(1, stage.now)
    stage.run_iteration("n2")
    stage.deliver_next("n2", "n1", Fetch)
    late = stage.intercept("n1", "n2", FetchReply)
    stage.promote("n3", "n2", "n3")
    before = stage.values("n2")
    stage.deliver_late(late)
    assert stage.values("n2") == before == ["list", "barrier"]


def test_a_donors_chunk_that_comes_after_the_promotion_failed_is_ignored() -> None:
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    stage.flow("n1", "n2")
    stage.node("n1").crash()
    stage.drop()
    replica(stage, "n3").promote(stage.now, stage.now + 5_000)
    stage.run_iteration("n3")
    stage.flow_until("n3", "n2", Fetch, "n2", "n3")
    stage.deliver_next("n3", "n2", Fetch)
    late = stage.intercept("n2", "n3", FetchReply)
    stage.demote("n3")
    stage.drop()
    stage.deliver_late(late)
    assert stage.role("n3") == "backup"
    assert stage.values("n3") == ["list"]


# --- Restarts ---


def test_a_restarted_primary_is_a_backup_and_may_be_promoted_again() -> None:
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    stage.flow()
    stage.restart("n1")
    assert stage.role("n1") == "backup"
    stage.promote("n1")
    assert stage.role("n1") == "primary"
    assert replica(stage, "n1").local.promise.number == 2
    assert stage.values("n1") == ["list", b"a", "barrier"]


def test_acks_to_a_former_incarnation_do_not_count() -> None:
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    stage.deliver_next("n1", "n2", Append)
    late = stage.intercept("n2", "n1", Ack)
    stage.restart("n1")
    stage.drop()
    stage.deliver_late(late)
    assert replica(stage, "n1").local.commit == 1


def test_only_the_epochs_primary_or_its_donors_give_entries() -> None:
    stage = bootstrapped(3)
    sender = stage.node("n3").disk.member
    stage.node("n2").take((sender, Fetch(Epoch(1, "n1.1"), 0)))
    stage.run_iteration("n2")
    assert not [w for w in stage.wire if isinstance(w.message, FetchReply)]


def test_restarted_store_votes_only_after_a_majority_reported_its_known_starts() -> None:
    stage = bootstrapped(3)
    stage.node("n3").crash()
    stage.node("n3").start()
    stage.drop()
    stage.tick("n1", ms=200)
    stage.deliver_next("n1", "n3", Heartbeat)
    assert not [w for w in stage.wire if w.source == "n3" and isinstance(w.message, Ack)]
    stage.tick("n3")
    stage.flow_only_polls()
    stage.drop()
    stage.tick("n1", ms=200)
    stage.deliver_next("n1", "n3", Heartbeat)
    assert stage.intercept("n3", "n1", Ack).message


def test_a_node_votes_again_if_all_other_members_were_replaced() -> None:
    """n3 was down while the others were replaced. Corosync's list names the new nodes."""
    stage = bootstrapped(3)
    own = replica(stage, "n3")
    own.environment = own.environment._replace(nodes=("n3", "n4", "n5"))
    own.peers.known.clear()
    sender = Member("n4", "n4.1")
    assert not own._may_vote_for(sender)
    heard = {**replica(stage, "n1").peers.known}
    for number, (_, old) in enumerate(sorted(heard.items()), 4):
        member = old.member._replace(node=f"n{number}", store=f"n{number}.1")
        own.peers.known[member.store] = old._replace(member=member)
    assert own._may_vote_for(sender)


def test_a_store_that_was_rolled_back_votes_for_nobody_who_may_remember_more() -> None:
    """Only n3 knows of n2's second start. n1's answer alone makes a majority."""
    stage = bootstrapped(3)
    node = stage.node("n2")
    node.image = node.disk.copy()
    node.crash()
    node.start()
    stage.run(500, "n2", "n3")
    node.roll_back()
    node.start()
    stage.tick("n2")
    stage.deliver_next("n2", "n1", Poll)
    stage.deliver_next("n1", "n2", PollReply)
    assert replica(stage, "n2")._may_vote_for(Member("n1", "n1.1"))
    assert not replica(stage, "n2")._may_vote_for(Member("n3", "n3.1"))
    stage.run(500)
    assert node.disk.member.store == "n2.2", "n3's answer has exposed the old one"


def test_copy_of_a_running_nodes_store_is_excluded_and_quarantined() -> None:
    """n4's machine is a clone of n2's."""
    stage = bootstrapped(4)
    stage.command("n1", "remove", "n4.1")
    stage.run(500)
    node = stage.node("n4")
    node.wipe()
    node.disk = stage.node("n2").disk.copy()
    node.disk.member = Member("n4", "n2.1")
    node.start()
    replica(stage, "n4").promote(stage.now, stage.now + 5_000)
    stage.run(500, "n1", "n3", "n4")
    why = "this is the store of n2: bring it back there, or move it away if n2 has it, too"
    assert replica(stage, "n4").failure == why
    assert replica(stage, "n4").desired_score.reason == Code.PROMOTION_LOST(epoch=1, cause=why)
    assert not replica(stage, "n4")._may_vote_for(Member("n1", "n1.1"))
    assert replica(stage, "n1").peers.known["n2.1"].member.node == "n2"
    assert replica(stage, "n1").peers.latest_starts["n2.1"] == 1
    stage.run(START_MS)
    assert [node.disk.member.store for node in stage.nodes] == ["n1.1", "n2.1", "n3.1", "n4.3"]


def copy_to(stage: ScriptedSimulation, name: str, source: Disk) -> None:
    """Replace the disk of node `name` with a clone of `source`."""
    node = stage.node(name)
    node.wipe()
    node.disk = source.copy()
    node.disk.member = Member(name, source.member.store)


def test_copy_of_a_learner_is_excluded_once_the_original_is_a_member() -> None:
    """The copy's log does not say that the store is a member."""
    stage = bootstrapped(4)
    for store in ("n4.1", "n3.1"):
        stage.command("n1", "remove", store)
        stage.run(500)
    stage.node("n3").wipe()
    stage.start("n3")
    stage.run(1_000)
    learner = stage.node("n3").disk.copy()
    stage.command("n1", "add", "n3.2")
    stage.run(500)
    copy_to(stage, "n4", learner)
    stage.start("n4")
    for _ in range(START_MS // 50 + 1):
        stage.tick()
        stage.flow_only_polls()
        stage.drop()
    assert [node.disk.member.store for node in stage.nodes][2:] == ["n3.2", "n4.3"]


def test_a_renamed_member_continues_when_another_machine_gets_its_former_name() -> None:
    stage = bootstrapped(3)
    stage.node("n2").crash()
    stage.node("n3").crash()
    copy_to(stage, "n3", stage.node("n2").disk)
    stage.node("n2").wipe()
    for nodes in (["n1", "n3"], ["n1", "n2", "n3"]):
        stage.corosync = nodes
        for node in stage.nodes:
            node.hear_of_nodes()
        stage.start(nodes[-1] if len(nodes) == 2 else "n2")
        stage.run(2_000, "n1", nodes[-1])
        assert replica(stage, "n3").desired_score.why == "in sync"


def test_a_copy_talks_to_other_clusters_nodes_only() -> None:
    """Otherwise the original's peer would record a later start of the store, and could never prove its termination."""
    stage = bootstrapped(4)
    for store in ("n4.1", "n3.1"):
        stage.command("n1", "remove", store)
        stage.run(500)
    stage.node("n3").crash()
    copy_to(stage, "n4", stage.node("n2").disk)
    stage.start("n4")
    replica(stage, "n4").peers.on_foreign_message("n3", "another cluster", stage.now)
    stage.drop()
    stage.tick("n4", ms=500)
    assert {wired.target for wired in stage.wire} == {"n3"}


def test_copies_of_an_empty_store_can_bootstrap() -> None:
    """food was started once on the machine from which all nodes were cloned."""
    stage = ScriptedSimulation(3)
    for node in stage.nodes:
        node.crash()
    stage.drop()
    for name in ("n2", "n3"):
        copy_to(stage, name, stage.node("n1").disk)
    for node in stage.nodes:
        node.start()
    stage.run(START_MS + 2_000)
    assert {replica(stage, name).desired_score.why for name in stage.names} == {"ready for the first start"}


def test_original_store_is_quarantined_after_its_clone_took_over() -> None:
    """n1 was switched off, its clone n2 took its place, and has written since."""
    stage = bootstrapped(2)
    stage.command("n1", "remove", "n2.1")
    stage.run(500)
    stage.node("n1").crash()
    stage.node("n2").crash()
    copy_to(stage, "n2", stage.node("n1").disk)
    stage.corosync = ["n2"]
    stage.start("n2")
    stage.promote("n2", "n2")
    stage.run(500, "n2")
    stage.corosync = ["n1", "n2"]
    for node in stage.nodes:
        node.hear_of_nodes()
    stage.start("n1")
    stage.run(START_MS + 500)
    assert (stage.role("n2"), stage.node("n1").disk.member.store) == ("primary", "n1.2")


def test_reply_to_an_old_poll_exposes_a_rolled_back_store() -> None:
    """A candidate repeats its poll, and counts late replies."""
    stage = bootstrapped(3)
    stage.promote("n3")
    stage.run(1_000)
    node = stage.node("n1")
    node.image = node.disk.copy()
    stage.restart("n1")
    stage.run(1_000)
    node.roll_back()
    stage.drop()
    node.start()
    stage.tick("n1")
    (ask,) = [wired.message for wired in stage.wire if wired.target == "n2" and isinstance(wired.message, Poll)]
    stage.drop()
    for _ in range(ROUNDS_KEPT_MAX + 1):
        replica(stage, "n1").peers.poll(stage.now)
    stage.node("n2").take((node.disk.member, ask))
    stage.run_iteration("n2")
    stage.deliver_next("n2", "n1", PollReply)
    assert node.disk.member.store == "n1.2"


# --- Reads ---


def test_any_node_serves_stale_reads() -> None:
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    stage.run(300)
    replica(stage, "n3").read_stale("r", "get", [b"k"])
    stage.run_iteration("n3")
    assert stage.answers[-1][1].value == [b"a", 1]


def test_any_node_exports_what_it_has() -> None:
    """`foodctl backup --stale` asks the only node that is left."""
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    stage.run(300)
    replica(stage, "n3").read_stale("r", "export", [])
    stage.run_iteration("n3")
    name, revision, keys = stage.answers[-1][1].value
    assert (revision, keys) == (1, 1)
    replica(stage, "n3").read_stale("r", "export", [name, 1])
    stage.run_iteration("n3")
    assert stage.answers[-1][1].value == [[b"k", b"a", 1]]


def test_an_empty_node_serves_no_stale_reads() -> None:
    """An empty node cannot tell a key that was never written from one that it has not received yet."""
    stage = ScriptedSimulation(3)
    replica(stage, "n3").read_stale("r", "get", [b"k"])
    stage.run_iteration("n3")
    assert stage.answers[-1][1].status == "no_quorum" and "n3 has no data yet" in str(stage.answers[-1][1].value)


def test_a_backup_says_that_it_is_not_primary() -> None:
    stage = bootstrapped(3)
    stage.propose("n2", b"a")
    assert stage.write_status(b"a") == "not_primary"
    found = stage.read_result(stage.read_key("n2"))
    assert found
    assert found.status == "not_primary"


def test_a_linearizable_read_after_a_failover_sees_every_acknowledged_write() -> None:
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    stage.flow("n1", "n2")
    assert stage.write_status(b"a") == 0
    stage.node("n1").crash()
    stage.drop()
    stage.promote("n3", "n2", "n3")
    number = stage.read_key("n3")
    stage.flow("n2", "n3")
    found = stage.read_result(number)
    assert found
    assert found.value == [b"a", 1]


def test_every_change_of_role_is_one_log_line() -> None:
    stage = bootstrapped(3)
    stage.run(200)
    assert [line for line in stage.log if "role:" in line] == [
        "n1: role: backup -> candidate in epoch 0",
        "n1: role: candidate -> primary in epoch 1",
    ]


def test_own_messages_are_ignored() -> None:
    stage = bootstrapped(3)
    stage.node("n1").take((stage.node("n1").disk.member, Seal(Epoch(9, "n1.1"))))
    stage.run_iteration("n1")
    assert stage.role("n1") == "primary"


def test_stale_range_reads_are_refused_once_the_iteration_budget_is_spent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(iteration_budget, "WORK_MAX", 1)
    stage = bootstrapped(3)
    stage.propose("n1", b"a")
    stage.run(200)
    for name in ("first", "second"):
        replica(stage, "n3").read_stale(name, "rows", [b"", None, 10, False, 0])
    stage.run_iteration("n3")
    replica(stage, "n3").read_stale("next turn", "rows", [b"", None, 10, False, 0])
    stage.run_iteration("n3")
    statuses = [stage.result(name).status for name in ("first", "second", "next turn")]  # type: ignore[union-attr]  # answered
    assert statuses == [0, "busy", 0]


# --- Leases and watches ---


def test_primary_renews_a_lease_on_request_and_then_expires_it() -> None:
    stage = bootstrapped(3, log_version=2)
    stage.send("n1", "grant", 7, 1_000)
    for _ in range(2):
        stage.run(800)
        renewed, described = stage.read("n1", "renew", 7), stage.read("n1", "lease", 7)
        malformed = stage.read("n1", "renew", [7])
        stage.flow()
        assert stage.result(renewed) == (0, 1_000) and stage.result(described) == (0, (1_000, 1_000, []))
        assert stage.result(malformed).status == "bad_request"  # type: ignore[union-attr]
    stage.run(1_700)
    assert not any(node.running.local.state.leases for node in stage.nodes)


def test_any_node_answers_a_watch_unless_its_state_diverged() -> None:
    stage = bootstrapped(3, log_version=2)
    backup = replica(stage, "n3")
    backup.watch("w", [b"", None], stage.now)
    backup.divergence.reason = Code.UNSPECIFIED(detail="it diverged")
    backup.watch("refused", [b"", None], stage.now)
    stage.run_iteration("n3")
    statuses = [stage.result(name).status for name in ("w", "refused")]  # type: ignore[union-attr]
    assert statuses == [0, "no_quorum"]


def test_a_node_that_follows_no_primary_does_not_say_where_a_watch_begins() -> None:
    """The node may be far behind, so the watch would begin with old changes."""
    stage = bootstrapped(3, log_version=2)
    stage.restart("n3")
    replica(stage, "n3").watch("too early", [b"", None], stage.now)
    stage.run(200)
    replica(stage, "n3").watch("w", [b"", None], stage.now)
    stage.run_iteration("n3")
    statuses = [stage.result(name).status for name in ("too early", "w")]  # type: ignore[union-attr]  # answered
    assert statuses == ["no_quorum", 0]


def test_entries_beyond_the_iteration_budget_are_applied_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a few clients could keep every node busy until its watchdog acts."""
    monkeypatch.setattr(iteration_budget, "WORK_MAX", 2)
    stage = bootstrapped(3)
    stage.run(200)
    for value in (b"1", b"2", b"3", b"4", b"5", b"6", b"7", b"8", b"9"):
        stage.node("n1").take(Frame(value, msgpack.packb([0, 0, 0, "put", value, value]), None))
    stage.run_iteration("n1")
    stage.deliver_next("n1", "n2", Append)
    stage.deliver_next("n2", "n1", Ack)
    answered = [len(stage.answers)]  # in the same iteration as the Ack
    while len(stage.answers) < 9:
        stage.run_iteration("n1")
        answered.append(len(stage.answers))
    assert answered == [4, 8, 9]
    stage.run(1_000)
    assert {node.running.local.state.revision for node in stage.nodes} == {9}


def test_a_new_epoch_finds_a_backup_that_has_more_to_apply(monkeypatch: pytest.MonkeyPatch) -> None:
    """The backup fetches the new primary's log in chunks, and the first ends below what it has applied by then."""
    monkeypatch.setattr(iteration_budget, "WORK_MAX", 20)
    monkeypatch.setattr(donor_module, "RANGE_BYTES_MAX", 400)
    stage = bootstrapped(3)
    stage.run(200)
    for number in range(400):
        stage.node("n1").take(Frame(number, msgpack.packb([0, 0, 0, "put", b"%d" % number, b"v"]), None))
    stage.run_iteration("n1")
    for name in ("n2", "n3"):
        stage.deliver_next("n1", name, Append)
    stage.deliver_next("n2", "n1", Ack)
    while replica(stage, "n1").local.commit < 400:
        stage.run_iteration("n1")
    stage.drop()
    stage.propose("n1", b"tells the backups what is committed")
    for name in ("n2", "n3"):
        stage.deliver_next("n1", name, Append)
    stage.drop()
    stage.propose("n1", b"lost on its way to n3")
    stage.deliver_next("n1", "n2", Append)
    stage.drop()
    behind = replica(stage, "n3").local
    assert behind.commit < behind.commit_target
    stage.node("n1").crash()
    stage.promote("n2", "n2", "n3")
    stage.run(1_000, "n2", "n3")
    assert replica(stage, "n3").local.commit == replica(stage, "n2").local.commit > 400

"""Tests for two-member clusters: one member continues alone after the peer terminates.

Both never do, and neither does a member that missed writes.
"""

from __future__ import annotations

import pytest
from simulator.scripted import ScriptedSimulation, bootstrapped, paired

from food.conditions.catalog import Code
from food.core import replica_state
from food.core.environment import Environment
from food.core.messages import Ack, Goodbye, Member, PollReply
from food.core.pair import (
    ABSENT_MS,
    LONG_SILENT_MS,
    PEER_CHECK_HEALTHY_MS,
    PEER_CHECK_IDLE_MS,
    PEER_CHECK_MS,
    PEER_CHECK_TIMEOUT_MS,
    SEEN_WITHIN_MS,
)
from food.core.proof import PeerCheck, ProcessId
from food.core.replica import Replica
from food.core.replica_state import ReplicaState


def replica(stage: ScriptedSimulation, name: str) -> Replica:
    return stage.node(name).running


def members(stage: ScriptedSimulation, name: str) -> tuple[list[str], tuple[str, ...]]:
    """Return the nodes of the current membership, and those that are away."""
    found = replica(stage, name).local.log.members
    assert found
    return [member.node for member in found.members], found.away


# --- The survivor writes alone ---


@pytest.mark.parametrize("how", ["fenced", "stopped"])
def test_primary_continues_alone_once_its_backup_has_terminated(how: str) -> None:
    stage = paired()
    stage.node("n2").crash()
    stage.propose("n1", b"waits")
    stage.run(2_000, "n1")
    assert stage.write_status(b"waits") is None
    assert replica(stage, "n1").desired_score.why == "writes wait: n2 is silent, not known to be down"
    stage.show_terminated("n1", "n2", how)
    stage.run(100, "n1")
    assert stage.write_status(b"waits") == 0, "no client is told that its write is unknown"
    assert members(stage, "n1") == (["n1"], ("n2",))


def test_a_backup_is_promoted_and_waits_for_the_proof() -> None:
    stage = paired()
    stage.node("n1").crash()
    stage.run(1_000, "n2")
    assert replica(stage, "n2").desired_score.score == 100, "Pacemaker needs somebody to promote"
    stage.promote("n2", "n2", ms=10_000)
    stage.run(4_000, "n2")
    assert stage.role("n2") == "candidate"
    stage.show_terminated("n2", "n1")
    stage.run(200, "n2")
    assert stage.role("n2") == "primary"
    read = stage.read_key("n2")
    stage.run(100, "n2")
    answer = stage.read_result(read)
    assert answer and answer.value[0] == b"old"


def test_a_promotion_fails_with_its_reason_while_fencing_is_disabled() -> None:
    """Pacemaker promotes before the backup's score is cleared. No proof can arrive, so it fails before the deadline."""
    stage = paired()
    stage.node("n1").crash()
    stage.run(1_000, "n2")
    stage.promote("n2", "n2", ms=10_000)
    assert stage.role("n2") == "candidate"
    look = PeerCheck("n1", ProcessId("n1.1", 1), False, False, False, False, fencing_disabled=True)
    replica(stage, "n2").pair.on_peer_check(look, stage.node("n2").now)
    stage.run(4_000, "n2")
    assert stage.role("n2") == "backup"
    assert replica(stage, "n2").failure == "isolated: no answer from n1 (asking); fencing is disabled"
    assert members(stage, "n2") == (["n1", "n2"], ())


def test_returned_node_rejoins_automatically() -> None:
    stage = paired()
    stage.power_off("n2", "n1")
    stage.propose("n1", b"alone")
    stage.power_on("n2", "n1")
    assert members(stage, "n1") == members(stage, "n2") == (["n1", "n2"], ())
    stage.power_off("n1", "n2")
    stage.promote("n2", "n2")
    stage.run(200, "n2")
    assert stage.role("n2") == "primary"
    assert b"alone" in stage.values("n2")


def test_node_rejoins_only_once_pacemaker_shows_its_process() -> None:
    """If it died earlier, its termination could not be proven, and the peer could no longer write."""
    stage = paired()
    stage.power_off("n2", "n1")
    stage.start("n2")
    stage.run(2_000)
    assert members(stage, "n1") == (["n1"], ("n2",))
    stage.node("n2").crash()
    stage.propose("n1", b"goes on")
    stage.run(100, "n1")
    assert stage.write_status(b"goes on") == 0
    stage.start("n2")
    stage.run(2_000)
    assert members(stage, "n1") == (["n1"], ("n2",))
    stage.run(SEEN_WITHIN_MS)
    assert members(stage, "n1") == (["n1", "n2"], ()), "some processes are never shown"


def test_returned_node_rejoins_with_a_new_disk() -> None:
    stage = paired()
    stage.power_off("n2", "n1")
    stage.node("n2").wipe()
    stage.power_on("n2", "n1")
    stage.run(1_000)
    assert members(stage, "n1") == (["n1", "n2"], ())
    assert replica(stage, "n1").local.voters == ("n1.1", "n2.2")


def test_a_member_that_gets_the_name_of_a_node_that_is_away_does_not_count_twice() -> None:
    """n2 is lost for good, and n3 takes its place and later its name."""
    stage = bootstrapped(3)
    stage.command("n1", "remove", "n3.1")
    stage.run(500)
    stage.show("n1", "n2")
    stage.power_off("n2", "n1")
    stage.command("n1", "add", "n3.1")
    stage.run(500)
    assert members(stage, "n1") == (["n1", "n3"], ("n2",))
    stage.node("n3").stop()
    stage.node("n2").disk = stage.node("n3").disk
    stage.node("n2").disk.member = Member("n2", "n3.1")
    stage.corosync = ["n1", "n2"]
    stage.node("n1").hear_of_nodes()
    stage.start("n2")
    stage.run(500)
    assert replica(stage, "n1").local.voters == ("n1.1", "n3.1")


def test_rejoining_node_that_does_not_follow_is_removed_again() -> None:
    stage = paired()
    stage.power_off("n2", "n1")
    stage.start("n2")
    while members(stage, "n1")[0] == ["n1"]:
        stage.flow()
        stage.tick()
    stage.drop()
    stage.node("n2").crash()
    stage.propose("n1", b"waits")
    stage.run(500, "n1")
    assert stage.write_status(b"waits") is None
    stage.run(1_500, "n1")
    assert stage.write_status(b"waits") == 0
    assert members(stage, "n1") == (["n1"], ("n2",))


# --- Never both, and never one that missed writes ---


def test_a_node_that_returns_first_waits_for_the_other() -> None:
    """n1 wrote alone, and died. n2 lacks these writes, whatever is proven about n1."""
    stage = paired()
    stage.power_off("n2", "n1")
    stage.propose("n1", b"alone")
    stage.run(100, "n1")
    stage.node("n1").crash()
    stage.start("n2")
    stage.show_terminated("n2", "n1")
    stage.run(1_500, "n2")
    desired = replica(stage, "n2").desired_score
    assert (desired.score, desired.reason) == (None, Code.PEER_NOT_SEEN(node="n1"))
    stage.promote("n2", "n2", ms=4_000)
    stage.run(5_000, "n2")
    assert stage.role("n2") == "backup"


def test_termination_of_a_former_process_does_not_count_for_the_next() -> None:
    stage = paired()
    stage.restart("n1")
    stage.run(300)
    stage.show_terminated("n2", "n1")  # late: it is about the process before
    stage.run(1_000, "n2")
    assert replica(stage, "n2").pair.membership_without_peer(stage.node("n2").now) is None


def test_poll_from_a_newer_process_ends_the_pairing() -> None:
    """A reply from the former process may still be in flight."""
    stage = paired()
    assert replica(stage, "n2").pair.paired_peer()
    stage.tick("n2", ms=300)
    stage.deliver(next(w for w in stage.wire if (w.source, w.target) == ("n2", "n1")))
    answer = stage.intercept("n1", "n2", PollReply)
    stage.drop()
    stage.restart("n1")
    assert replica(stage, "n2").peers.latest_starts["n1.1"] == 2
    assert replica(stage, "n2").pair.paired_peer() is None
    stage.deliver_late(answer)
    stage.run_iteration("n2")
    assert replica(stage, "n2").pair.paired_peer() is None


def test_termination_counts_only_if_the_process_was_seen_running() -> None:
    stage = bootstrapped(2)
    stage.run(500)
    stage.node("n2").crash()
    stage.run(1_000, "n1")
    stage.show_terminated("n1", "n2")
    stage.run(1_000, "n1")
    assert members(stage, "n1") == (["n1", "n2"], ())
    assert not replica(stage, "n1").pair.can_take_over()


def test_an_older_fencing_proves_nothing() -> None:
    """A rebooted node may learn of old fencings only after it has seen the current state."""
    stage = bootstrapped(2)
    stage.run(500)
    pair, now = replica(stage, "n1").pair, stage.node("n1").now
    process = ProcessId("n2.1", 1)
    pair.on_peer_check(PeerCheck("n2", process, False, False, False, False, (5,), operation=(1, 1)), now)
    stage.run(1_000, "n1")
    pair.on_peer_check(PeerCheck("n2", None, False, False, True, True, (5,), lost=True), now)
    # Pacemaker was stopped there, and food lives.
    pair.on_peer_check(PeerCheck("n2", None, False, False, False, False, (5, 6), lost=True), now)
    peer = pair.paired_peer()
    assert peer and pair.termination_cause(peer) == ""
    pair.on_peer_check(PeerCheck("n2", None, False, False, True, True, (5, 6), lost=True), now)
    assert pair.termination_cause(peer) == "fenced"


def test_guardians_termination_report_is_a_proof() -> None:
    stage = paired()
    stage.node("n2").crash()
    stage.run(1_000, "n1")
    process = ProcessId("n2.1", 1)
    replica(stage, "n1").pair.on_peer_check(PeerCheck("n2", process, True, False, False, False), stage.node("n1").now)
    stage.run(100, "n1")
    assert members(stage, "n1") == (["n1"], ("n2",))


def test_goodbye_after_a_clean_stop_is_a_proof() -> None:
    """Pacemaker has not shown the process as running yet."""
    stage = bootstrapped(2)
    stage.run(500)
    stage.node("n2").stop()
    stage.flow()
    stage.run(1_000, "n1")
    assert members(stage, "n1") == (["n1"], ("n2",))


def test_termination_of_a_clone_proves_nothing_about_the_original() -> None:
    """n3 is a clone of n2's machine, and its daemon has the same store ID and start number."""
    stage = paired()
    replica(stage, "n1").pair.on_goodbye(Member("n3", "n2.1"), Goodbye("1-copy"), stage.now)
    stage.run(1_500, "n1")
    assert members(stage, "n1") == (["n1", "n2"], ())


def test_manually_started_daemon_does_not_count_as_seen_running() -> None:
    stage = bootstrapped(2)
    stage.run(500)
    pair, now = replica(stage, "n1").pair, stage.node("n1").now
    pair.on_peer_check(PeerCheck("n2", ProcessId("n2.1", 1), False, True, False, False, operation=(1, 1)), now)
    assert not pair.can_take_over()


def test_another_store_on_the_same_node_proves_termination() -> None:
    """A node runs one instance at a time."""
    stage = paired()
    stage.node("n2").wipe()
    stage.start("n2")
    stage.show("n1", "n2")
    stage.run(1_500)
    peer = replica(stage, "n1").local.log.members
    assert peer and peer.number > 1
    stage.run(1_500)
    assert replica(stage, "n1").local.voters == ("n1.1", "n2.2")


# --- Changes of members ---


def test_pending_change_does_not_wait_for_a_terminated_node() -> None:
    stage = bootstrapped(3)
    stage.command("n1", "remove", "n3.1")
    stage.run(500)
    stage.show("n1", "n2")
    stage.change("n1", "n1.1", "n2.1", "n3.1")
    stage.drop()
    stage.node("n2").crash()
    stage.propose("n1", b"new")
    stage.run(1_500, "n1", "n3")
    assert stage.write_status(b"new") is None, "n2 may go on alone after the end of n1: both must have it"
    stage.show_terminated("n1", "n2")
    stage.run(500, "n1", "n3")
    assert stage.write_status(b"new") == 0


def two_and_a_learner() -> ScriptedSimulation:
    stage = bootstrapped(3)
    stage.command("n1", "remove", "n3.1")
    stage.run(500)
    stage.show("n1", "n2")
    stage.show("n2", "n1")
    stage.propose("n1", b"old")
    stage.run(300)
    assert stage.write_status(b"old") == 0
    return stage


def goes_on_alone(stage: ScriptedSimulation, name: str, other: str) -> None:
    """Report `other` as terminated, promote `name`, and assert that it writes alone and kept the earlier write."""
    stage.run(1_000, name)
    stage.show_terminated(name, other)
    stage.promote(name, name)
    stage.propose(name, b"alone")
    stage.run(300, name)
    assert stage.write_status(b"alone") == 0
    assert b"old" in stage.values(name)


@pytest.mark.parametrize("reaches", [["n1", "n3"], ["n1"]], ids=["n3 has the list", "only n1 has it"])
def test_adding_a_member_during_a_partition_needs_both_former_members(reaches: list[str]) -> None:
    """n1 and n3 are a majority of the new membership, but n2 may continue alone after n1 terminates, and then die."""
    stage = two_and_a_learner()
    asked = stage.command("n1", "add", "n3.1")
    stage.drop("n1", "n2")
    stage.propose("n1", b"new")
    stage.run(1_000, *reaches)
    assert stage.result(asked) is None and stage.write_status(b"new") is None
    stage.node("n1").crash()
    goes_on_alone(stage, "n2", "n1")
    stage.node("n2").crash()
    stage.start("n1")
    stage.run(1_500, "n1", "n3")
    stage.promote("n1", "n1", "n3")
    stage.run(3_000, "n1", "n3")
    assert stage.role("n1") != "primary", "n2 may have written alone"


def test_primary_restarts_while_removing_a_member_during_a_partition() -> None:
    stage = paired()
    asked = stage.command("n1", "remove", "n2.1")
    stage.drop()
    stage.propose("n1", b"new")
    stage.run(500, "n1")
    assert stage.result(asked) is None and stage.write_status(b"new") is None
    stage.node("n1").crash()
    stage.node("n1").start()
    stage.drop()
    goes_on_alone(stage, "n2", "n1")
    stage.promote("n1", "n1")
    stage.run(1_000, "n1")
    assert stage.role("n1") != "primary"


def test_pending_removal_commits_once_that_member_has_terminated() -> None:
    stage = paired()
    asked = stage.command("n1", "remove", "n2.1")
    stage.drop()
    stage.node("n2").crash()
    stage.run(1_500, "n1")
    assert stage.result(asked) is None
    stage.show_terminated("n1", "n2")
    stage.run(300, "n1")
    assert (result := stage.result(asked)) and result.status == 0
    assert members(stage, "n1") == (["n1"], ())


@pytest.mark.parametrize(("op", "store"), [("remove", "n2.1"), ("add", "n3.1")])
def test_the_primary_keeps_its_score_while_a_change_waits_for_the_other_member(op: str, store: str) -> None:
    """Otherwise Pacemaker promotes the peer, which cannot lead, and fences nobody until that promotion fails."""
    stage = two_and_a_learner()
    stage.command("n1", op, store)
    stage.drop()
    stage.run(3_000, "n1")
    assert replica(stage, "n1").local.members_pending
    assert replica(stage, "n1").desired_score == (1000, Code.PEER_SILENT(node="n2").stopping_writes(), False)


def test_a_primary_that_restarts_says_that_a_removal_waits() -> None:
    stage = paired()
    stage.node("n2").crash()
    stage.command("n1", "remove", "n2.1")
    stage.restart("n1")
    stage.show_terminated("n1", "n2")
    stage.run(1_000, "n1")
    assert replica(stage, "n1").desired_score.why == "isolated: member list 2 waits for the member that it removes"


def test_a_node_that_is_away_is_not_removed_while_one_of_two_is_silent() -> None:
    """That membership could never commit, and would keep the remaining member from continuing alone."""
    stage = two_and_a_learner()
    stage.node("n2").crash()
    stage.run(1_000, "n1", "n3")
    stage.show_terminated("n1", "n2")
    stage.run(500, "n1", "n3")
    stage.command("n1", "add", "n3.1")
    stage.run(500, "n1", "n3")
    stage.node("n3").crash()
    stage.run(2_000, "n1")
    result = stage.result(stage.command("n1", "remove", "n2.1"))
    assert result and result.status == "refused" and result.value["silent"] == "n3"
    assert members(stage, "n1") == (["n1", "n3"], ("n2",))


def test_a_node_that_was_away_returns_as_the_third() -> None:
    stage = two_and_a_learner()
    stage.node("n2").crash()
    stage.run(1_000, "n1", "n3")
    stage.show_terminated("n1", "n2")
    stage.run(500, "n1", "n3")
    stage.command("n1", "add", "n3.1")
    stage.run(500, "n1", "n3")
    assert members(stage, "n1") == (["n1", "n3"], ("n2",))
    stage.start("n2")
    stage.show("n1", "n2")
    stage.run(2_000)
    assert members(stage, "n1") == (["n1", "n2", "n3"], ())


def test_a_pair_lasts_although_the_log_is_compacted_past_the_last_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_state, "KEEP_BYTES", 4_000)
    stage = paired()
    for number in range(80):
        stage.propose("n1", bytes([number]) * 100)
        stage.flow()
        if number == 40:
            stage.run(1_500)
    stage.node("n2").crash()
    stage.run(1_500, "n1")
    own = replica(stage, "n1")
    assert own.local.log.base.index > own.peers.known["n2.1"].reply.commit
    stage.show_terminated("n1", "n2")
    stage.run(300, "n1")
    assert members(stage, "n1") == (["n1"], ("n2",))


def test_a_node_that_is_away_can_be_removed_for_good() -> None:
    stage = paired()
    stage.power_off("n2", "n1")
    stage.command("n1", "remove", "n2.1")
    stage.run(200, "n1")
    assert members(stage, "n1") == (["n1"], ())
    stage.start("n2")
    stage.run(2_000)
    assert members(stage, "n1") == (["n1"], ())
    assert "foodctl member add n2" in replica(stage, "n2").desired_score.why


# --- A sole voter after a restart ---


def test_sole_voter_checks_its_peer_before_it_leads() -> None:
    stage = paired()
    stage.power_off("n2", "n1")
    stage.node("n1").crash()
    stage.start("n1")
    stage.run(500, "n1")
    assert "n2 may hold newer writes" in replica(stage, "n1").desired_score.why
    stage.promote("n1", "n1")
    stage.run(500, "n1")
    assert stage.role("n1") == "candidate"
    stage.show_terminated("n1", "n2")
    stage.run(200, "n1")
    assert stage.role("n1") == "primary"


def test_failed_promotion_names_the_peer_that_it_waited_for() -> None:
    stage = paired()
    stage.power_off("n2", "n1")
    stage.restart("n1")
    stage.promote("n1", "n1", ms=1_000)
    stage.run(2_000, "n1")
    assert "n2 may hold newer writes" in (replica(stage, "n1").failure or "")


def test_sole_voter_leads_once_the_peer_has_replied() -> None:
    stage = paired()
    stage.power_off("n2", "n1")
    stage.command("n1", "remove", "n2.1")
    stage.run(200, "n1")
    stage.node("n1").crash()
    stage.start("n2")
    stage.start("n1")
    stage.run(500)
    assert replica(stage, "n1").pair.leadership_blocker(stage.now) is None


def test_sole_voter_cannot_lead_if_peer_has_newer_membership() -> None:
    """n1's disk is restored from an image that was taken while it ran alone."""
    stage = paired()
    stage.power_off("n2", "n1")
    stage.node("n1").image = stage.node("n1").disk.copy()
    stage.power_on("n2", "n1")
    stage.node("n1").crash()
    disk = stage.node("n1").image
    assert disk
    disk.starts, disk.known_starts = stage.node("n1").disk.starts, dict(stage.node("n1").disk.known_starts)
    stage.node("n1").disk = disk
    stage.watch.flipped.add("n1.1")
    assert replica_waits(stage).code is Code.PEER_IS_NEWER


def replica_waits(stage: ScriptedSimulation) -> str:
    local = ReplicaState(stage.node("n1").disk.recover(), "x", Environment(("n1", "n2"), 1_000))
    restored = Replica(local, 0)
    answer = PollReply(
        local.incarnation, 1, local.promise, local.log.last, 1, 99, (), "backup", 1, True, 1, 1, "1-y", None
    )
    restored.peers.poll(0)
    restored.peers.on_poll_reply(Member("n2", "n2.1"), answer)
    return restored.pair.leadership_blocker(0)


# --- Peer checks ---


def test_peer_checks_are_frequent_while_the_peer_is_silent_and_slow_down_later() -> None:
    stage = paired()
    pair = replica(stage, "n1").pair
    stage.cluster.answers = False
    stage.show("n1", "n2")
    stage.run(PEER_CHECK_HEALTHY_MS - 50)
    assert pair.node_to_check(stage.now) is None, "both are healthy"
    stage.run(50)
    assert pair.node_to_check(stage.now) == "n2"
    stage.node("n2").crash()
    stage.run(1_000, "n1")
    now = stage.node("n1").now
    pair.on_peer_check(None, now)
    assert pair.node_to_check(now + PEER_CHECK_MS - 1) is None
    assert pair.node_to_check(now + PEER_CHECK_MS) == "n2"
    assert pair.node_to_check(now + PEER_CHECK_MS + PEER_CHECK_TIMEOUT_MS - 1) is None, "the answer is awaited"
    assert pair.node_to_check(now + PEER_CHECK_MS + PEER_CHECK_TIMEOUT_MS) == "n2"
    later = now + PEER_CHECK_MS + LONG_SILENT_MS + 1
    pair.on_peer_check(None, later)
    assert pair.node_to_check(later + PEER_CHECK_IDLE_MS - 1) is None
    assert pair.node_to_check(later + PEER_CHECK_IDLE_MS) == "n2"


def test_sole_voter_checks_each_of_many_silent_nodes_in_time() -> None:
    stage = ScriptedSimulation(8)
    stage.cluster.answers = False  # the test supplies the peer check results
    for name in stage.names[1:]:
        stage.node(name).crash()
    stage.set_bootstrap_nodes("n1", "n1")
    stage.run(1_000, "n1")
    stage.promote("n1", "n1")
    stage.restart("n1")
    pair, began = replica(stage, "n1").pair, stage.now
    for now in range(began, began + 2 * LONG_SILENT_MS, 50):
        if node := pair.node_to_check(now):
            pair.on_peer_check(PeerCheck(node, None, False, False, False, True), now)
        if now >= began + 1_000:
            assert pair.leadership_blocker(now - ABSENT_MS) is None


def test_returned_node_does_not_delay_the_peer_checks_for_a_promotion() -> None:
    """Two of five nodes run food. Both restart after one of them was alone, and that one must lead again."""
    stage = ScriptedSimulation(5)
    stage.cluster.answers = False
    for name in stage.names[2:]:
        stage.node(name).crash()
    for name in ("n1", "n2"):
        stage.set_bootstrap_nodes(name, "n1", "n2")
    stage.run(1_000, "n1", "n2")
    stage.promote("n1", "n1", "n2")
    stage.show("n1", "n2")
    stage.run(500, "n1", "n2")
    stage.power_off("n2", "n1")
    assert members(stage, "n1") == (["n1"], ("n2",))
    stage.start("n2")
    stage.restart("n1")
    stage.run(500, "n1", "n2")
    pair, began, seen = replica(stage, "n1").pair, stage.node("n1").now + PEER_CHECK_TIMEOUT_MS, set[str]()
    for now in range(began, began + 1_000, 10):
        if node := pair.node_to_check(now):
            seen.add(node)
            pair.on_peer_check(PeerCheck(node, None, False, False, False, True), now)
    assert seen == {"n3", "n4", "n5"}


@pytest.mark.parametrize("after_ms", [0, 1_000], ids=["answers", "silent"])
def test_member_being_removed_does_not_delay_peer_checks(after_ms: int) -> None:
    """The primary restarts before its single-voter membership commits, so it is paired and must check all nodes."""
    stage = bootstrapped(4)
    stage.cluster.answers = False
    for name in ("n4", "n3"):
        stage.command("n1", "remove", f"{name}.1")
        stage.run(500)
        stage.node(name).crash()
    stage.command("n1", "remove", "n2.1")
    stage.drop()
    stage.restart("n1")
    stage.run(500, "n1", "n2")
    stage.show("n1", "n2")
    pair, began, seen = replica(stage, "n1").pair, stage.node("n1").now + after_ms, set[str]()
    assert pair.paired_peer() and members(stage, "n1") == (["n1"], ())
    pair.expedite_peer_check(began)
    for now in range(began, began + 300, 10):
        if node := pair.node_to_check(now):
            seen.add(node)
            pair.on_peer_check(None, now)
    assert seen >= {"n3", "n4"}


@pytest.mark.parametrize(
    ("failed", "disabled", "remedy"),
    [("", True, "fencing is disabled: start n2"), ("002", False, "pcs stonith confirm n2"), ("", False, "to be down")],
)
def test_a_primary_says_why_its_writes_wait(failed: str, disabled: bool, remedy: str) -> None:
    stage = paired()
    stage.node("n2").crash()
    stage.run(1_500, "n1")
    look = PeerCheck("n2", ProcessId("n2.1", 1), False, False, False, False, (), failed, disabled)
    replica(stage, "n1").pair.on_peer_check(look, stage.now)
    stage.run(100, "n1")
    assert remedy in replica(stage, "n1").desired_score.why
    assert replica(stage, "n1").pair.can_take_over() != disabled


def test_an_acknowledgement_of_the_list_is_needed_to_return() -> None:
    stage = paired()
    stage.power_off("n2", "n1")
    stage.start("n2")
    for _ in range(20):
        stage.tick()
        while stage.wire:
            stage.drop("n2", "n1", Ack)
            for wired in stage.wire[:1]:
                stage.deliver(wired)
    assert members(stage, "n1")[0] == ["n1"]


# --- The other disk is lost for good ---


def test_survive_command_starts_a_new_cluster_without_the_lost_disk() -> None:
    """Writes that both had survive the loss of n1's disk, and no revision or session ID is reused."""
    stage = paired()
    numbered_from = replica(stage, "n2").local.state.session_base
    stage.node("n1").crash()
    stage.restart("n2")
    stage.run(1_500, "n2")
    replica(stage, "n2").survive("command", stage.node("n2").now)
    stage.run(100, "n2")
    answer = stage.result("command")
    assert answer and answer.value == ["n1"]
    assert replica(stage, "n2").desired_score.score == 10
    stage.promote("n2", "n2")
    stage.run(200, "n2")
    assert stage.role("n2") == "primary"
    assert members(stage, "n2") == (["n2"], ("n1",))
    found = replica(stage, "n2").local.log.members
    assert found and found.cluster.startswith("n2.1-") and found.replaces[0].startswith("n1.1-")
    assert replica(stage, "n2").local.state.revision == 1 + 10**9, "both had one write"
    assert replica(stage, "n2").local.state.session_base not in (0, numbered_from)


def test_a_node_that_had_not_returned_yet_can_survive_as_well() -> None:
    """n1 wrote alone and lost its disk before n2 rejoined. n2 has the membership that excludes it."""
    stage = paired()
    stage.power_off("n2", "n1")
    stage.start("n2")
    while replica(stage, "n2").local.is_voter:
        if not stage.wire:
            stage.tick()
        stage.deliver(stage.wire[0])
    stage.drop()
    stage.node("n1").crash()
    stage.run(2_000, "n2")
    replica(stage, "n2").survive("command", stage.node("n2").now)
    stage.promote("n2", "n2")
    stage.run(200, "n2")
    assert stage.role("n2") == "primary"


def given_up() -> ScriptedSimulation:
    """Return a pair in which n1 is off, and n2 leads a new cluster after `member survive`."""
    stage = paired()
    stage.node("n1").crash()
    stage.restart("n2")
    stage.run(2_000, "n2")
    replica(stage, "n2").survive("command", stage.node("n2").now)
    stage.promote("n2", "n2")
    stage.run(200, "n2")
    assert stage.role("n2") == "primary"
    return stage


def test_survive_is_refused_while_the_peer_has_data() -> None:
    stage = paired()
    replica(stage, "n2").survive("backup", stage.node("n2").now)
    replica(stage, "n1").survive("primary", stage.node("n1").now)
    stage.run(50)
    stage.node("n2").wipe()
    stage.node("n2").start()
    replica(stage, "n2").survive("empty", stage.node("n2").now)
    stage.run(50)
    texts = [result.value["text"] for name in ("backup", "primary", "empty") if (result := stage.result(name))]
    assert texts[0] == "not lost, but running with data: n1"
    assert texts[1:] == ["not lost, but running with data: n2", "n2 has no data that could survive"]


def test_a_disk_that_was_moved_says_which_node_to_remove_first() -> None:
    """n1's disk and n2's machine are lost."""
    stage = paired()
    stage.node("n1").crash()
    stage.node("n2").crash()
    stage.node("n1").disk = stage.node("n2").disk
    stage.node("n1").disk.member = Member("n1", "n2.1")
    stage.start("n1")
    stage.run(2_000, "n1")
    replica(stage, "n1").survive("command", stage.node("n1").now)
    stage.run_iteration("n1")
    answer = stage.result("command")
    assert answer and answer.status == "refused" and "remove it from Corosync's list first" in answer.value["text"]


def test_survive_is_refused_if_no_other_member_is_needed() -> None:
    stage = paired()
    stage.power_off("n2", "n1")
    stage.run(1_000, "n1")
    replica(stage, "n1").survive("command", stage.node("n1").now)
    stage.run(50, "n1")
    answer = stage.result("command")
    assert answer and answer.value["text"] == "n1 needs no other member to continue"


def test_primary_can_survive_while_its_writes_wait() -> None:
    """There is no fencing, so the peer's termination is never proven."""
    stage = paired()
    stage.node("n2").crash()
    stage.propose("n1", b"waits")
    stage.run(3_000, "n1")
    replica(stage, "n1").survive("command", stage.node("n1").now)
    stage.run(500, "n1")
    assert stage.role("n1") == "primary"
    assert members(stage, "n1") == (["n1"], ("n2",))
    assert b"waits" in stage.values("n1")
    found = replica(stage, "n1").local.log.members
    assert found and found.cluster not in found.replaces, "this very process had founded the former cluster"
    assert replica(stage, "n1").local.state.revision > 10**9


def test_primary_can_survive_while_a_removal_waits() -> None:
    """The latest membership has no other member, but cannot commit without the peer."""
    stage = paired()
    stage.node("n2").crash()
    stage.command("n1", "remove", "n2.1")
    stage.run(3_000, "n1")
    replica(stage, "n1").survive("command", stage.node("n1").now)
    stage.run(500, "n1")
    answer = stage.result("command")
    assert answer and answer.value == ["n2"]
    stage.propose("n1", b"later")
    stage.run(100, "n1")
    assert stage.write_status(b"later") == 0


def test_peer_with_a_new_disk_does_not_block_survive() -> None:
    stage = paired()
    stage.power_off("n2", "n1")
    stage.propose("n1", b"alone")
    stage.run(100, "n1")
    stage.node("n1").crash()
    stage.node("n1").wipe()
    stage.start("n2")
    stage.start("n1")
    stage.run(2_000)
    replica(stage, "n2").survive("command", stage.node("n2").now)
    stage.run(50)
    answer = stage.result("command")
    assert answer and answer.value == ["n1"]


def test_survive_is_cancelled_if_the_peer_returns_before_the_promotion() -> None:
    """The peer has data, so it was not lost, and no node may lead without it."""
    stage = paired()
    stage.node("n1").crash()
    stage.restart("n2")
    stage.run(2_000, "n2")
    replica(stage, "n2").survive("command", stage.node("n2").now)
    stage.run(100, "n2")
    stage.start("n1")
    stage.promote("n2")
    stage.run(500)
    assert members(stage, "n2") == (["n1", "n2"], ())


def test_new_disk_gets_a_snapshot_after_survive() -> None:
    """The log still begins with the former cluster's name, which the new store would take for its own."""
    stage = given_up()
    stage.node("n1").wipe()
    stage.start("n1")
    stage.show("n2", "n1")
    stage.run(3_000)
    assert any("installed a snapshot" in line for line in stage.log)
    assert members(stage, "n1") == (["n1", "n2"], ())


def test_continuing_alone_keeps_the_replaced_cluster_and_the_away_list() -> None:
    stage = given_up()
    stage.node("n1").wipe()
    stage.start("n1")
    stage.run(3_000)
    stage.show("n2", "n1")
    stage.power_off("n1", "n2")
    found = replica(stage, "n2").local.log.members
    assert found and len(found.members) == 1 and found.away == ("n1",)
    assert found.replaces[0].startswith("n1.1-")


def test_store_of_the_replaced_cluster_does_not_block_leadership() -> None:
    """n1 runs, but belongs to the former cluster. The survivor can still lead after a restart."""
    stage = given_up()
    stage.restart("n2")
    own = replica(stage, "n2")
    found = own.local.log.members
    assert found and own.pair.leadership_blocker(stage.now) == Code.PEER_MAY_BE_NEWER(node="n1")
    own.peers.on_foreign_message("n1", found.replaces[0], stage.now)
    assert own.pair.leadership_blocker(stage.now) is None


# --- What ends with a leadership ---


def test_a_promise_to_a_candidate_that_died_does_not_stop_writes_forever() -> None:
    """n2 promised its own epoch, and died before n1 learned of it. It comes back, and refuses n1's epoch."""
    stage = paired()
    stage.node("n2").running.promote(stage.now, stage.now + 1_500)
    stage.node("n2").run_iteration()
    while not (candidate := replica(stage, "n2").candidate) or not candidate.epoch:
        stage.deliver(stage.wire[0])
    stage.drop()
    stage.node("n2").crash()
    stage.propose("n1", b"waits")
    stage.run(3_000, "n1")
    stage.start("n2")
    stage.run(3_000)
    stage.propose("n1", b"later")
    stage.run(200)
    assert stage.write_status(b"later") == 0


def test_a_list_that_another_primary_committed_is_not_undone() -> None:
    """n1 let n2 rejoin, then n2 led and committed that membership. n1 leads again, unaware of the commit."""
    stage = paired()
    stage.power_off("n2", "n1")
    stage.start("n2")
    while len(replica(stage, "n1").local.voters) == 1:
        stage.flow()
        stage.tick()
    assert (primary := replica(stage, "n1").primary) and primary.rejoin_index[0]
    stage.run(500)
    stage.demote("n1")
    stage.promote("n2")
    stage.demote("n2")
    stage.promote("n1")
    assert (primary := replica(stage, "n1").primary) and primary.rejoin_index == (0, 0)

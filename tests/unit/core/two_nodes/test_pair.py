"""Tests for two-member clusters: one member continues alone after the peer terminates.

Both never do, and neither does a member that missed writes.
"""

from __future__ import annotations

import pytest
from simulator.scripted import ScriptedSimulation
from unit.core.clusters import bootstrapped, paired
from unit.core.messages import poll_reply

from food.conditions.catalog import Code
from food.core.environment import Environment
from food.core.raft import replica_state
from food.core.raft.messages import Ack, Goodbye, Member, PollReply
from food.core.raft.replica_state import ReplicaState
from food.core.replica import Replica
from food.core.roles.two_members import REJOIN_WAIT_MS
from food.core.two_nodes.peer_checks import (
    ABSENT_MS,
    LONG_SILENT_MS,
    PEER_CHECK_HEALTHY_MS,
    PEER_CHECK_IDLE_MS,
    PEER_CHECK_MS,
    PEER_CHECK_OVERDUE_MS,
    PEER_CHECK_TIMEOUT_MS,
)
from food.core.two_nodes.proof import PeerCheck, ProcessId


def members(sim: ScriptedSimulation, name: str) -> tuple[list[str], tuple[str, ...]]:
    """Return the nodes of the current membership, and those that are away."""
    found = sim.replica(name).local.log.members
    assert found
    return [member.node for member in found.members], found.away


# --- The survivor writes alone ---


@pytest.mark.parametrize("how", ["fenced", "stopped"])
def test_primary_continues_alone_once_its_backup_has_terminated(how: str) -> None:
    sim = paired()
    sim.node("n2").crash()
    sim.propose("n1", b"waits")
    sim.run(2_000, "n1")
    assert sim.write_status(b"waits") is None
    assert sim.score_code("n1") is Code.PEER_SILENT
    sim.show_terminated("n1", "n2", how)
    sim.run(100, "n1")
    assert sim.write_status(b"waits") == 0, "no client is told that its write is unknown"
    assert members(sim, "n1") == (["n1"], ("n2",))


def test_a_backup_is_promoted_and_waits_for_the_proof() -> None:
    sim = paired()
    sim.node("n1").crash()
    sim.run(1_000, "n2")
    assert sim.replica("n2").desired_score.score == 100, "Pacemaker needs somebody to promote"
    sim.promote("n2", "n2", ms=10_000)
    sim.run(4_000, "n2")
    assert sim.role("n2") == "candidate"
    sim.show_terminated("n2", "n1")
    sim.run(200, "n2")
    assert sim.role("n2") == "primary"
    read = sim.read_key("n2")
    sim.run(100, "n2")
    answer = sim.read_result(read)
    assert answer and answer.value[0] == b"old"


def test_a_promotion_fails_with_its_reason_while_fencing_is_disabled() -> None:
    """Pacemaker promotes before the backup's score is cleared. No proof can arrive, so it fails before the deadline."""
    sim = paired()
    sim.node("n1").crash()
    sim.run(1_000, "n2")
    sim.promote("n2", "n2", ms=10_000)
    assert sim.role("n2") == "candidate"
    look = PeerCheck("n1", ProcessId("n1.1", 1), False, False, False, False, fencing_disabled=True)
    sim.replica("n2").peer_checks.on_result(look, sim.node("n2").now)
    sim.run(4_000, "n2")
    assert sim.role("n2") == "backup"
    assert all(
        part in sim.replica("n2").leadership.failure for part in ("isolated", "n1 (pre-vote)", "fencing is disabled")
    )
    assert members(sim, "n2") == (["n1", "n2"], ())


def test_returned_node_rejoins_automatically() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.propose("n1", b"alone")
    sim.power_on("n2", "n1")
    assert members(sim, "n1") == members(sim, "n2") == (["n1", "n2"], ())
    sim.power_off("n1", "n2")
    sim.promote("n2", "n2")
    sim.run(200, "n2")
    assert sim.role("n2") == "primary"
    assert b"alone" in sim.values("n2")


def test_node_rejoins_only_once_pacemaker_shows_its_process() -> None:
    """If it died earlier, its termination could not be proven, and the peer could no longer write."""
    sim = paired()
    sim.power_off("n2", "n1")
    sim.start("n2")
    sim.run(2_000)
    assert members(sim, "n1") == (["n1"], ("n2",))
    sim.node("n2").crash()
    sim.propose("n1", b"goes on")
    sim.run(100, "n1")
    assert sim.write_status(b"goes on") == 0
    sim.start("n2")
    sim.run(2_000)
    assert members(sim, "n1") == (["n1"], ("n2",))
    sim.run(REJOIN_WAIT_MS)
    assert members(sim, "n1") == (["n1", "n2"], ()), "some processes are never shown"


def test_node_that_needs_a_snapshot_rejoins_only_after_it_has_received_it() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.start("n2")
    sim.run(2_000)  # n2 acknowledges the membership that excludes it
    sim.propose("n1", b"compacted")
    sim.run(100, "n1")
    sim.replica("n1").local.discard_applied_log()
    sim.run(100, "n1")
    sim.show_running("n1", "n2")
    sim.run(100, "n1")
    sim.propose("n1", b"does not wait")
    sim.run(100, "n1")
    assert sim.write_status(b"does not wait") == 0
    sim.run(2_000)
    assert members(sim, "n1") == (["n1", "n2"], ())


def test_returned_node_rejoins_with_a_new_disk() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.node("n2").wipe()
    sim.power_on("n2", "n1")
    sim.run(1_000)
    assert members(sim, "n1") == (["n1", "n2"], ())
    assert sim.replica("n1").local.voters == ("n1.1", "n2.2")


def test_a_member_that_gets_the_name_of_a_node_that_is_away_does_not_count_twice() -> None:
    """n2 is lost for good, and n3 takes its place and later its name."""
    sim = bootstrapped(3)
    sim.command("n1", "remove", "n3.1")
    sim.run(500)
    sim.show_running("n1", "n2")
    sim.power_off("n2", "n1")
    sim.command("n1", "add", "n3.1")
    sim.run(500)
    assert members(sim, "n1") == (["n1", "n3"], ("n2",))
    sim.node("n3").stop()
    sim.node("n2").disk = sim.node("n3").disk
    sim.node("n2").disk.member = Member("n2", "n3.1")
    sim.corosync = ["n1", "n2"]
    sim.node("n1").update_node_list()
    sim.start("n2")
    sim.run(500)
    assert sim.replica("n1").local.voters == ("n1.1", "n3.1")


def test_rejoining_node_that_does_not_follow_is_removed_again() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.start("n2")
    while members(sim, "n1")[0] == ["n1"]:
        sim.flow()
        sim.tick()
    sim.drop()
    sim.node("n2").crash()
    sim.propose("n1", b"waits")
    sim.run(500, "n1")
    assert sim.write_status(b"waits") is None
    sim.run(1_500, "n1")
    assert sim.write_status(b"waits") == 0
    assert members(sim, "n1") == (["n1"], ("n2",))


# --- Never both, and never one that missed writes ---


def test_a_node_that_returns_first_waits_for_the_other() -> None:
    """n1 wrote alone, and died. n2 lacks these writes, whatever is proven about n1."""
    sim = paired()
    sim.power_off("n2", "n1")
    sim.propose("n1", b"alone")
    sim.run(100, "n1")
    sim.node("n1").crash()
    sim.start("n2")
    sim.show_terminated("n2", "n1")
    sim.run(1_500, "n2")
    desired = sim.node("n2").explained_score
    assert (desired.score, desired.reason) == (None, Code.PEER_NOT_SEEN(node="n1"))
    sim.promote("n2", "n2", ms=4_000)
    sim.run(5_000, "n2")
    assert sim.role("n2") == "backup"


def test_termination_of_a_former_process_does_not_count_for_the_next() -> None:
    sim = paired()
    sim.restart("n1")
    sim.run(300)
    sim.show_terminated("n2", "n1")  # late: it is about the process before
    sim.run(1_000, "n2")
    assert sim.replica("n2").survivor.membership_without_peer(sim.node("n2").now) is None


def test_poll_from_a_newer_process_ends_the_pairing() -> None:
    """A reply from the former process may still be in flight."""
    sim = paired()
    assert sim.replica("n2").pair.paired_peer()
    sim.tick("n2", ms=300)
    sim.deliver(next(w for w in sim.wire if (w.source, w.target) == ("n2", "n1")))
    answer = sim.intercept("n1", "n2", PollReply)
    sim.drop()
    sim.restart("n1")
    assert sim.replica("n2").peers.latest_starts["n1.1"] == 2
    assert sim.replica("n2").pair.paired_peer() is None
    sim.deliver_late(answer)
    sim.run_iteration("n2")
    assert sim.replica("n2").pair.paired_peer() is None


def test_termination_counts_only_if_the_process_was_seen_running() -> None:
    sim = bootstrapped(2)
    sim.run(500)
    sim.node("n2").crash()
    sim.run(1_000, "n1")
    sim.show_terminated("n1", "n2")
    sim.run(1_000, "n1")
    assert members(sim, "n1") == (["n1", "n2"], ())
    assert not sim.replica("n1").peer_checks.could_continue_alone()


def test_an_older_fencing_proves_nothing() -> None:
    """A rebooted node may learn of old fencings only after it has seen the current state."""
    sim = bootstrapped(2)
    sim.run(500)
    checks, now = sim.replica("n1").peer_checks, sim.node("n1").now
    process = ProcessId("n2.1", 1)
    checks.on_result(PeerCheck("n2", process, False, False, False, False, (5,), operation=(1, 1)), now)
    sim.run(1_000, "n1")
    checks.on_result(PeerCheck("n2", None, False, False, True, True, (5,), lost=True), now)
    # Pacemaker was stopped there, and food lives.
    checks.on_result(PeerCheck("n2", None, False, False, False, False, (5, 6), lost=True), now)
    pair = sim.replica("n1").pair
    peer = pair.paired_peer()
    assert peer and pair.termination_cause(peer) == ""
    checks.on_result(PeerCheck("n2", None, False, False, True, True, (5, 6), lost=True), now)
    assert pair.termination_cause(peer) == "fenced"


def test_guardians_termination_report_is_a_proof() -> None:
    sim = paired()
    sim.node("n2").crash()
    sim.run(1_000, "n1")
    process = ProcessId("n2.1", 1)
    sim.replica("n1").peer_checks.on_result(PeerCheck("n2", process, True, False, False, False), sim.node("n1").now)
    sim.run(100, "n1")
    assert members(sim, "n1") == (["n1"], ("n2",))


def test_goodbye_after_a_clean_stop_is_a_proof() -> None:
    """Pacemaker has not shown the process as running yet."""
    sim = bootstrapped(2)
    sim.run(500)
    sim.node("n2").stop()
    sim.flow()
    sim.run(1_000, "n1")
    assert members(sim, "n1") == (["n1"], ("n2",))


def test_termination_of_a_clone_proves_nothing_about_the_original() -> None:
    """n3 is a clone of n2's machine, and its daemon has the same store ID and start number."""
    sim = paired()
    sim.replica("n1").pair.on_goodbye(Member("n3", "n2.1"), Goodbye("1-copy"), sim.now)
    sim.run(1_500, "n1")
    assert members(sim, "n1") == (["n1", "n2"], ())


def test_manually_started_daemon_does_not_count_as_seen_running() -> None:
    sim = bootstrapped(2)
    sim.run(500)
    checks, now = sim.replica("n1").peer_checks, sim.node("n1").now
    checks.on_result(PeerCheck("n2", ProcessId("n2.1", 1), False, True, False, False, operation=(1, 1)), now)
    assert not checks.could_continue_alone()


def test_another_store_on_the_same_node_proves_termination() -> None:
    """A node runs one instance at a time."""
    sim = paired()
    sim.node("n2").wipe()
    sim.start("n2")
    sim.show_running("n1", "n2")
    sim.run(1_500)
    peer = sim.replica("n1").local.log.members
    assert peer and peer.number > 1
    sim.run(1_500)
    assert sim.replica("n1").local.voters == ("n1.1", "n2.2")


# --- Changes of members ---


def test_pending_change_does_not_wait_for_a_terminated_node() -> None:
    sim = bootstrapped(3)
    sim.command("n1", "remove", "n3.1")
    sim.run(500)
    sim.show_running("n1", "n2")
    sim.change("n1", "n1.1", "n2.1", "n3.1")
    sim.drop()
    sim.node("n2").crash()
    sim.propose("n1", b"new")
    sim.run(1_500, "n1", "n3")
    assert sim.write_status(b"new") is None, "n2 may go on alone after the end of n1: both must have it"
    sim.show_terminated("n1", "n2")
    sim.run(500, "n1", "n3")
    assert sim.write_status(b"new") == 0


def two_and_a_learner() -> ScriptedSimulation:
    sim = bootstrapped(3)
    sim.command("n1", "remove", "n3.1")
    sim.run(500)
    sim.show_running("n1", "n2")
    sim.show_running("n2", "n1")
    sim.propose("n1", b"old")
    sim.run(300)
    assert sim.write_status(b"old") == 0
    return sim


def goes_on_alone(sim: ScriptedSimulation, name: str, other: str) -> None:
    """Report `other` as terminated, promote `name`, and assert that it writes alone and kept the earlier write."""
    sim.run(1_000, name)
    sim.show_terminated(name, other)
    sim.promote(name, name)
    sim.propose(name, b"alone")
    sim.run(300, name)
    assert sim.write_status(b"alone") == 0
    assert b"old" in sim.values(name)


@pytest.mark.parametrize("reaches", [["n1", "n3"], ["n1"]], ids=["n3 has the list", "only n1 has it"])
def test_adding_a_member_during_a_partition_needs_both_former_members(reaches: list[str]) -> None:
    """n1 and n3 are a majority of the new membership, but n2 may continue alone after n1 terminates, and then die."""
    sim = two_and_a_learner()
    asked = sim.command("n1", "add", "n3.1")
    sim.drop("n1", "n2")
    sim.propose("n1", b"new")
    sim.run(1_000, *reaches)
    assert sim.result(asked) is None and sim.write_status(b"new") is None
    sim.node("n1").crash()
    goes_on_alone(sim, "n2", "n1")
    sim.node("n2").crash()
    sim.start("n1")
    sim.run(1_500, "n1", "n3")
    sim.promote("n1", "n1", "n3")
    sim.run(3_000, "n1", "n3")
    assert sim.role("n1") != "primary", "n2 may have accepted writes alone"


def test_primary_restarts_while_removing_a_member_during_a_partition() -> None:
    sim = paired()
    asked = sim.command("n1", "remove", "n2.1")
    sim.drop()
    sim.propose("n1", b"new")
    sim.run(500, "n1")
    assert sim.result(asked) is None and sim.write_status(b"new") is None
    sim.node("n1").crash()
    sim.node("n1").start()
    sim.drop()
    goes_on_alone(sim, "n2", "n1")
    sim.promote("n1", "n1")
    sim.run(1_000, "n1")
    assert sim.role("n1") != "primary"


def test_pending_removal_commits_once_that_member_has_terminated() -> None:
    sim = paired()
    asked = sim.command("n1", "remove", "n2.1")
    sim.drop()
    sim.node("n2").crash()
    sim.run(1_500, "n1")
    assert sim.result(asked) is None
    sim.show_terminated("n1", "n2")
    sim.run(300, "n1")
    assert (result := sim.result(asked)) and result.status == 0
    assert members(sim, "n1") == (["n1"], ())


@pytest.mark.parametrize(("op", "store"), [("remove", "n2.1"), ("add", "n3.1")])
def test_the_primary_keeps_its_score_while_a_change_waits_for_the_other_member(op: str, store: str) -> None:
    """Otherwise Pacemaker promotes the peer, which cannot lead, and fences nobody until that promotion fails."""
    sim = two_and_a_learner()
    sim.command("n1", op, store)
    sim.drop()
    sim.run(3_000, "n1")
    assert sim.replica("n1").local.members_pending
    assert sim.node("n1").explained_score == (1000, Code.PEER_SILENT(node="n2").stopping_writes(), False)


def test_a_primary_that_restarts_says_that_a_removal_waits() -> None:
    sim = paired()
    sim.node("n2").crash()
    sim.command("n1", "remove", "n2.1")
    sim.restart("n1")
    sim.show_terminated("n1", "n2")
    sim.run(1_000, "n1")
    assert sim.score_reason("n1") == Code.REMOVAL_PENDING(number=2)


def n3_in_place_of_n2() -> ScriptedSimulation:
    """Return a cluster in which n2 is away, and n3 was added as the second member."""
    sim = two_and_a_learner()
    sim.node("n2").crash()
    sim.run(1_000, "n1", "n3")
    sim.show_terminated("n1", "n2")
    sim.run(500, "n1", "n3")
    sim.command("n1", "add", "n3.1")
    sim.run(500, "n1", "n3")
    return sim


def test_a_node_that_is_away_is_not_removed_while_one_of_two_is_silent() -> None:
    """That membership could never commit, and would keep the remaining member from continuing alone."""
    sim = n3_in_place_of_n2()
    sim.node("n3").crash()
    sim.run(2_000, "n1")
    result = sim.result(sim.command("n1", "remove", "n2.1"))
    assert result and result.status == "refused" and result.value["silent"] == "n3"
    assert members(sim, "n1") == (["n1", "n3"], ("n2",))


def test_a_node_that_was_away_returns_as_the_third() -> None:
    sim = n3_in_place_of_n2()
    assert members(sim, "n1") == (["n1", "n3"], ("n2",))
    sim.start("n2")
    sim.show_running("n1", "n2")
    sim.run(2_000)
    assert members(sim, "n1") == (["n1", "n2", "n3"], ())


def test_a_pair_lasts_although_the_log_is_compacted_past_the_last_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_state, "KEEP_BYTES", 4_000)
    sim = paired()
    for number in range(80):
        sim.propose("n1", bytes([number]) * 100)
        sim.flow()
        if number == 40:
            sim.run(1_500)
    sim.node("n2").crash()
    sim.run(1_500, "n1")
    own = sim.replica("n1")
    assert own.local.log.base.index > own.peers.known["n2.1"].reply.commit
    sim.show_terminated("n1", "n2")
    sim.run(300, "n1")
    assert members(sim, "n1") == (["n1"], ("n2",))


def test_a_node_that_is_away_can_be_removed_for_good() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.command("n1", "remove", "n2.1")
    sim.run(200, "n1")
    assert members(sim, "n1") == (["n1"], ())
    sim.start("n2")
    sim.run(2_000)
    assert members(sim, "n1") == (["n1"], ())
    assert "foodctl member add n2" in sim.score_reason("n2").text


# --- A sole voter after a restart ---


def test_sole_voter_checks_its_peer_before_it_leads() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.node("n1").crash()
    sim.start("n1")
    sim.run(500, "n1")
    assert sim.score_reason("n1") == Code.PEER_MAY_BE_NEWER(node="n2")
    sim.promote("n1", "n1")
    sim.run(500, "n1")
    assert sim.role("n1") == "candidate"
    sim.show_terminated("n1", "n2")
    sim.run(200, "n1")
    assert sim.role("n1") == "primary"


def test_failed_promotion_names_the_peer_that_it_waited_for() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.restart("n1")
    sim.promote("n1", "n1", ms=1_000)
    sim.run(2_000, "n1")
    assert Code.PEER_MAY_BE_NEWER(node="n2").text in (sim.replica("n1").leadership.failure or "")


def test_sole_voter_leads_once_the_peer_has_replied() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.command("n1", "remove", "n2.1")
    sim.run(200, "n1")
    sim.node("n1").crash()
    sim.start("n2")
    sim.start("n1")
    sim.run(500)
    assert sim.replica("n1").survivor.leadership_blocker(sim.now) is None


def test_sole_voter_cannot_lead_if_peer_has_newer_membership() -> None:
    """n1's disk is restored from an image that was taken while it ran alone."""
    sim = paired()
    sim.power_off("n2", "n1")
    sim.node("n1").image = sim.node("n1").disk.copy()
    sim.power_on("n2", "n1")
    sim.node("n1").crash()
    disk = sim.node("n1").image
    assert disk
    disk.starts, disk.metadata_rows = sim.node("n1").disk.starts, dict(sim.node("n1").disk.metadata_rows)
    sim.node("n1").disk = disk
    sim.invariants.flipped.add("n1.1")
    assert replica_waits(sim).code is Code.PEER_IS_NEWER


def replica_waits(sim: ScriptedSimulation) -> str:
    local = ReplicaState(sim.node("n1").disk.recover(), "x", Environment(("n1", "n2"), 1_000))
    restored = Replica(local, 0)
    answer = poll_reply(incarnation=local.incarnation, promise=local.promise, last=local.log.last, membership_number=99)
    restored.peers.poll(0)
    restored.peers.on_poll_reply(Member("n2", "n2.1"), answer)
    return restored.survivor.leadership_blocker(0)


# --- Peer checks ---


def test_peer_checks_are_frequent_while_the_peer_is_silent_and_slow_down_later() -> None:
    sim = paired()
    checks = sim.replica("n1").peer_checks
    sim.cluster.runs_peer_checks = False
    sim.show_running("n1", "n2")
    sim.run(PEER_CHECK_HEALTHY_MS - 50)
    assert checks.start_due_check(sim.now) is None, "both are healthy"
    sim.run(50)
    assert checks.start_due_check(sim.now) == "n2"
    sim.node("n2").crash()
    assert not checks.is_awaited
    sim.run(1_000, "n1")
    now = sim.node("n1").now
    checks.on_result(None, now)
    assert checks.start_due_check(now + PEER_CHECK_MS - 1) is None
    assert checks.start_due_check(now + PEER_CHECK_MS) == "n2"
    assert checks.is_awaited
    assert checks.start_due_check(now + PEER_CHECK_MS + PEER_CHECK_TIMEOUT_MS - 1) is None, "the answer is awaited"
    assert checks.start_due_check(now + PEER_CHECK_MS + PEER_CHECK_TIMEOUT_MS) == "n2"
    later = now + PEER_CHECK_MS + LONG_SILENT_MS + 1
    checks.on_result(None, later)
    assert checks.start_due_check(later + PEER_CHECK_IDLE_MS - 1) is None
    assert checks.start_due_check(later + PEER_CHECK_IDLE_MS) == "n2"


def test_a_peer_check_without_a_result_blocks_the_failover_once_it_is_overdue() -> None:
    sim = paired()
    checks, began = sim.replica("n1").peer_checks, sim.node("n1").now
    result = checks._results["n2"]
    checks.on_result(result._replace(began=None), began)
    checks.expedite(began)
    for waited_ms in range(0, PEER_CHECK_OVERDUE_MS + 1, PEER_CHECK_TIMEOUT_MS):
        assert checks.failover_blocker() is None
        assert checks.start_due_check(began + waited_ms) == "n2"
    assert checks.failover_blocker() == Code.BLOCKED_PEER_CHECK_FAILS(node="n1", peer="n2")
    checks.on_result(result, began + PEER_CHECK_OVERDUE_MS)
    assert checks.failover_blocker() is None


def test_sole_voter_checks_each_of_many_silent_nodes_in_time() -> None:
    sim = ScriptedSimulation(8)
    sim.cluster.runs_peer_checks = False  # the test supplies the peer check results
    for name in sim.names[1:]:
        sim.node(name).crash()
    sim.set_bootstrap_nodes("n1", "n1")
    sim.run(1_000, "n1")
    sim.promote("n1", "n1")
    sim.restart("n1")
    checks, began = sim.replica("n1").peer_checks, sim.now
    for now in range(began, began + 2 * LONG_SILENT_MS, 50):
        if node := checks.start_due_check(now):
            checks.on_result(PeerCheck(node, None, False, False, False, True), now)
        if now >= began + 1_000:
            assert sim.replica("n1").survivor.leadership_blocker(now - ABSENT_MS) is None


def test_returned_node_does_not_delay_the_peer_checks_for_a_promotion() -> None:
    """Two of five nodes run food. Both restart after one of them was alone, and that one must lead again."""
    sim = ScriptedSimulation(5)
    sim.cluster.runs_peer_checks = False
    for name in sim.names[2:]:
        sim.node(name).crash()
    for name in ("n1", "n2"):
        sim.set_bootstrap_nodes(name, "n1", "n2")
    sim.run(1_000, "n1", "n2")
    sim.promote("n1", "n1", "n2")
    sim.show_running("n1", "n2")
    sim.run(500, "n1", "n2")
    sim.power_off("n2", "n1")
    assert members(sim, "n1") == (["n1"], ("n2",))
    sim.start("n2")
    sim.restart("n1")
    sim.run(500, "n1", "n2")
    checks, began, seen = sim.replica("n1").peer_checks, sim.node("n1").now + PEER_CHECK_TIMEOUT_MS, set[str]()
    for now in range(began, began + 1_000, 10):
        if node := checks.start_due_check(now):
            seen.add(node)
            checks.on_result(PeerCheck(node, None, False, False, False, True), now)
    assert seen == {"n3", "n4", "n5"}


@pytest.mark.parametrize("after_ms", [0, 1_000], ids=["answers", "silent"])
def test_member_being_removed_does_not_delay_peer_checks(after_ms: int) -> None:
    """The primary restarts before its single-voter membership commits, so it is paired and must check all nodes."""
    sim = bootstrapped(4)
    sim.cluster.runs_peer_checks = False
    for name in ("n4", "n3"):
        sim.command("n1", "remove", f"{name}.1")
        sim.run(500)
        sim.node(name).crash()
    sim.command("n1", "remove", "n2.1")
    sim.drop()
    sim.restart("n1")
    sim.run(500, "n1", "n2")
    sim.show_running("n1", "n2")
    checks, began, seen = sim.replica("n1").peer_checks, sim.node("n1").now + after_ms, set[str]()
    assert sim.replica("n1").pair.paired_peer() and members(sim, "n1") == (["n1"], ())
    checks.expedite(began)
    for now in range(began, began + 300, 10):
        if node := checks.start_due_check(now):
            seen.add(node)
            checks.on_result(None, now)
    assert seen >= {"n3", "n4"}


@pytest.mark.parametrize(
    ("failed", "disabled", "code"),
    [
        ("", True, Code.PEER_SILENT_FENCING_DISABLED),
        ("002", False, Code.PEER_SILENT_FENCING_FAILED),
        ("", False, Code.PEER_SILENT),
    ],
)
def test_a_primary_says_why_its_writes_wait(failed: str, disabled: bool, code: Code) -> None:
    sim = paired()
    sim.node("n2").crash()
    sim.run(1_500, "n1")
    look = PeerCheck("n2", ProcessId("n2.1", 1), False, False, False, False, (), failed, disabled)
    sim.replica("n1").peer_checks.on_result(look, sim.now)
    sim.run(100, "n1")
    assert sim.score_code("n1") is code
    assert sim.replica("n1").peer_checks.could_continue_alone() != disabled


def test_an_acknowledgement_of_the_list_is_needed_to_return() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.start("n2")
    for _ in range(20):
        sim.tick()
        sim.flow_except("n2", "n1", Ack)
    assert members(sim, "n1")[0] == ["n1"]


# --- The other disk is lost for good ---


def test_survive_command_starts_a_new_cluster_without_the_lost_disk() -> None:
    """Writes that both had survive the loss of n1's disk, and no revision or session ID is reused."""
    sim = paired()
    numbered_from = sim.replica("n2").local.state.session_base
    sim.node("n1").crash()
    sim.restart("n2")
    sim.run(1_500, "n2")
    sim.replica("n2").survive("command", sim.now)
    sim.run(100, "n2")
    answer = sim.result("command")
    assert answer and answer.value == ["n1"]
    assert sim.replica("n2").desired_score.score == 10
    sim.promote("n2", "n2")
    sim.run(200, "n2")
    assert sim.role("n2") == "primary"
    assert members(sim, "n2") == (["n2"], ("n1",))
    found = sim.replica("n2").local.log.members
    assert found and found.cluster.startswith("n2.1-") and found.replaces[0].startswith("n1.1-")
    assert sim.replica("n2").local.state.revision == 1 + 2 * 10**9, "the second node skips two ranges"
    assert sim.replica("n2").local.state.session_base not in (0, numbered_from)


def test_a_node_that_had_not_returned_yet_can_survive_as_well() -> None:
    """n1 wrote alone and lost its disk before n2 rejoined. n2 has the membership that excludes it."""
    sim = paired()
    sim.power_off("n2", "n1")
    sim.start("n2")
    while sim.replica("n2").local.is_voter:
        if not sim.wire:
            sim.tick()
        sim.deliver(sim.wire[0])
    sim.drop()
    sim.node("n1").crash()
    sim.run(2_000, "n2")
    sim.replica("n2").survive("command", sim.now)
    sim.promote("n2", "n2")
    sim.run(200, "n2")
    assert sim.role("n2") == "primary"


def given_up() -> ScriptedSimulation:
    """Return a pair in which n1 is off, and n2 leads a new cluster after `member survive`."""
    sim = paired()
    sim.node("n1").crash()
    sim.restart("n2")
    sim.run(2_000, "n2")
    sim.replica("n2").survive("command", sim.now)
    sim.promote("n2", "n2")
    sim.run(200, "n2")
    assert sim.role("n2") == "primary"
    return sim


def test_survive_is_refused_while_the_peer_has_data() -> None:
    sim = paired()
    sim.replica("n2").survive("backup", sim.now)
    sim.replica("n1").survive("primary", sim.now)
    sim.run(50)
    sim.node("n2").wipe()
    sim.node("n2").start()
    sim.replica("n2").survive("empty", sim.now)
    sim.run(50)
    for request, cause in (("backup", "data: n1"), ("primary", "data: n2"), ("empty", "n2 has no data")):
        assert sim.status(request) == "refused" and cause in sim.result(request).value["text"]


def test_a_disk_that_was_moved_says_which_node_to_remove_first() -> None:
    """n1's disk and n2's machine are lost."""
    sim = paired()
    sim.node("n1").crash()
    sim.node("n2").crash()
    sim.node("n1").disk = sim.node("n2").disk
    sim.node("n1").disk.member = Member("n1", "n2.1")
    sim.start("n1")
    sim.run(2_000, "n1")
    sim.replica("n1").survive("command", sim.now)
    sim.run_iteration("n1")
    answer = sim.result("command")
    assert answer and answer.status == "refused" and "Corosync" in answer.value["text"]


def test_survive_is_refused_if_no_other_member_is_needed() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.run(1_000, "n1")
    sim.replica("n1").survive("command", sim.now)
    sim.run(50, "n1")
    answer = sim.result("command")
    assert answer and answer.status == "refused" and "needs no" in answer.value["text"]


def test_primary_can_survive_while_its_writes_wait() -> None:
    """There is no fencing, so the peer's termination is never proven."""
    sim = paired()
    sim.node("n2").crash()
    sim.propose("n1", b"waits")
    sim.run(3_000, "n1")
    sim.replica("n1").survive("command", sim.now)
    sim.run(500, "n1")
    assert sim.role("n1") == "primary"
    assert members(sim, "n1") == (["n1"], ("n2",))
    assert b"waits" in sim.values("n1")
    found = sim.replica("n1").local.log.members
    assert found and found.cluster not in found.replaces, "this very process had founded the former cluster"
    assert sim.replica("n1").local.state.revision > 10**9


def test_primary_can_survive_while_a_removal_waits() -> None:
    """The latest membership has no other member, but cannot commit without the peer."""
    sim = paired()
    sim.node("n2").crash()
    sim.command("n1", "remove", "n2.1")
    sim.run(3_000, "n1")
    sim.replica("n1").survive("command", sim.now)
    sim.run(500, "n1")
    answer = sim.result("command")
    assert answer and answer.value == ["n2"]
    sim.propose("n1", b"later")
    sim.run(100, "n1")
    assert sim.write_status(b"later") == 0


def test_peer_with_a_new_disk_does_not_block_survive() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.propose("n1", b"alone")
    sim.run(100, "n1")
    sim.node("n1").crash()
    sim.node("n1").wipe()
    sim.start("n2")
    sim.start("n1")
    sim.run(2_000)
    sim.replica("n2").survive("command", sim.now)
    sim.run(50)
    answer = sim.result("command")
    assert answer and answer.value == ["n1"]


def test_survive_is_cancelled_if_the_peer_returns_before_the_promotion() -> None:
    """The peer has data, so it was not lost, and no node may lead without it."""
    sim = paired()
    sim.node("n1").crash()
    sim.restart("n2")
    sim.run(2_000, "n2")
    sim.replica("n2").survive("command", sim.now)
    sim.run(100, "n2")
    sim.start("n1")
    sim.promote("n2")
    sim.run(500)
    assert members(sim, "n2") == (["n1", "n2"], ())


def test_new_disk_gets_a_snapshot_after_survive() -> None:
    """The log still begins with the former cluster's name, which the new store would take for its own."""
    sim = given_up()
    sim.node("n1").wipe()
    sim.start("n1")
    sim.show_running("n2", "n1")
    sim.run(3_000)
    assert any("installed a snapshot" in line for line in sim.log)
    assert members(sim, "n1") == (["n1", "n2"], ())


def test_continuing_alone_keeps_the_replaced_cluster_and_the_away_list() -> None:
    sim = given_up()
    sim.node("n1").wipe()
    sim.start("n1")
    sim.run(3_000)
    sim.show_running("n2", "n1")
    sim.power_off("n1", "n2")
    found = sim.replica("n2").local.log.members
    assert found and len(found.members) == 1 and found.away == ("n1",)
    assert found.replaces[0].startswith("n1.1-")


def test_store_of_the_replaced_cluster_does_not_block_leadership() -> None:
    """n1 runs, but belongs to the former cluster. The survivor can still lead after a restart."""
    sim = given_up()
    sim.restart("n2")
    own = sim.replica("n2")
    found = own.local.log.members
    assert found and own.survivor.leadership_blocker(sim.now) == Code.PEER_MAY_BE_NEWER(node="n1")
    own.peers.on_foreign_message("n1", found.replaces[0], sim.now)
    assert own.survivor.leadership_blocker(sim.now) is None


# --- What ends with a leadership ---


def test_a_promise_to_a_candidate_that_died_does_not_stop_writes_forever() -> None:
    """n2 promised its own epoch, and died before n1 learned of it. It comes back, and refuses n1's epoch."""
    sim = paired()
    sim.begin_promotion("n2", 1_500)
    while not (candidate := sim.replica("n2").candidate) or not candidate.epoch:
        sim.deliver(sim.wire[0])
    sim.drop()
    sim.node("n2").crash()
    sim.propose("n1", b"waits")
    sim.run(3_000, "n1")
    sim.start("n2")
    sim.run(3_000)
    sim.propose("n1", b"later")
    sim.run(200)
    assert sim.write_status(b"later") == 0


def test_a_list_that_another_primary_committed_is_not_undone() -> None:
    """n1 let n2 rejoin, then n2 led and committed that membership. n1 leads again, unaware of the commit."""
    sim = paired()
    sim.power_off("n2", "n1")
    sim.start("n2")
    while len(sim.replica("n1").local.voters) == 1:
        sim.flow()
        sim.tick()
    assert (primary := sim.replica("n1").primary) and primary.last_rejoin[0]
    sim.run(500)
    sim.demote("n1")
    sim.promote("n2")
    sim.demote("n2")
    sim.promote("n1")
    assert (primary := sim.replica("n1").primary) and primary.last_rejoin == (0, 0)


def test_without_a_witness_no_member_has_the_sole_right_to_fence() -> None:
    sim = paired()
    assert not sim.replica("n1").gate.permit_fencing("n2", 0, sim.now)

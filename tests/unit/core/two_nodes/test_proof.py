"""Tests for proofs that a peer's process has terminated, and for replies that invalidate them."""

import pytest
from simulator.false_reports import both_have_written_alone, pair_with_evicted_peer, report_fenced
from unit.core.clusters import bootstrapped, paired

from food.conditions.catalog import Code
from food.core.raft.messages import Member, Poll, PollReply
from food.core.two_nodes import proof
from food.core.two_nodes.pair import DeclaredDead
from food.core.two_nodes.peer_checks import LONG_SILENT_MS, PEER_CHECK_IDLE_MS
from food.core.two_nodes.proof import Moment, PeerCheck, ProcessId, TerminationProofs
from food.daemon.health.food_state import FALSE_PROOF_WARNING_MS, false_proof_warning

PROCESS = ProcessId("store", 3)
NOTHING = PeerCheck("n2", None, False, False, False, False, (1,), operation=(100, 16), joins=1)
RUNS = NOTHING._replace(process=PROCESS)
EXITED = RUNS._replace(ended=True)
STOPPED = NOTHING._replace(stopped=True, absent=True, operation=(101, 14))
FENCED = NOTHING._replace(off=True, absent=True, operation=None, lost=True, fenced=(1, 2))


def after(*looks):
    proofs = TerminationProofs()
    for look in looks:
        proofs.on_peer_check(look, 5)
    return proofs


def ended(proofs):
    return proofs.termination_cause("n2", PROCESS)


@pytest.mark.parametrize(
    ("look", "how"),
    [
        (STOPPED, "stopped"),
        (STOPPED._replace(operation=(100, 17)), "stopped"),
        (STOPPED._replace(operation=(100, 16)), ""),
        (STOPPED._replace(operation=(99, 20)), ""),
        (STOPPED._replace(operation=None), ""),
        (FENCED, "fenced"),
        (FENCED._replace(fenced=(1, 1)), "fenced"),  # within the same second as the old one
        (FENCED._replace(fenced=(2,)), "fenced"),  # the history was cleaned up
        (FENCED._replace(fenced=(1,)), ""),
        (FENCED._replace(off=False), ""),
        (FENCED._replace(lost=False), ""),
        (FENCED._replace(lost=False, joins=2), "fenced"),
        (FENCED._replace(lost=False, joins=None), ""),
        (FENCED._replace(process=PROCESS), ""),
        (FENCED._replace(node="n3"), ""),
    ],
)
def test_only_evidence_newer_than_the_baseline_proves_termination(look, how):
    assert ended(after(RUNS, look)) == how


def test_guardians_report_of_a_former_process_does_not_apply_to_the_next():
    later = ProcessId("store", 4)
    proofs = after(RUNS, RUNS._replace(process=later, former=PROCESS))
    assert ended(proofs) == "stopped" and proofs.is_self_reported("n2", PROCESS)
    assert proofs.seen_running("n2", later) and not proofs.termination_cause("n2", later)


def test_process_is_not_seen_running_without_an_operation():
    assert not after(RUNS._replace(operation=None)).seen_running("n2", PROCESS)


def test_a_pushed_status_with_a_former_process_costs_no_proof():
    assert ended(after(RUNS, RUNS._replace(process=ProcessId("store", 2), operation=(50, 1)), FENCED)) == "fenced"


@pytest.mark.parametrize("look", [STOPPED, FENCED], ids=["stopped", "fenced"])
def test_reply_invalidates_evidence_older_than_its_poll(look):
    proofs = after(RUNS, look)
    how = ended(proofs)
    assert proofs.on_poll_reply("n2", PROCESS, 5) == "" and ended(proofs) == how, "it may have answered before its end"
    assert proofs.on_poll_reply("n2", PROCESS, 6) == how
    proofs.on_peer_check(look, 6)
    assert ended(proofs) == ""
    proofs.on_peer_check(FENCED._replace(fenced=(1, 2, 3)), 6)
    assert ended(proofs) == "fenced", "the operator has confirmed a fencing"


def test_evidence_newer_than_the_poll_is_kept():
    proofs = after(RUNS, FENCED)
    proofs.on_peer_check(FENCED._replace(fenced=(1, 2, 3)), 7)
    assert proofs.on_poll_reply("n2", PROCESS, 6) == "fenced"
    proofs.on_peer_check(FENCED._replace(fenced=(1, 2, 3)), 8)
    assert ended(proofs) == "fenced"


def test_a_join_before_a_reply_is_no_reboot():
    proofs = after(RUNS, RUNS._replace(joins=2), RUNS._replace(joins=None))
    proofs.on_poll_reply("n2", PROCESS, 6)
    proofs.on_peer_check(FENCED._replace(lost=False, joins=2), 6)
    assert ended(proofs) == ""


def test_what_is_remembered_is_bounded_and_forgetting_proves_nothing(monkeypatch):
    others = [RUNS._replace(process=ProcessId("store", 4 + start)) for start in range(proof.PROCESSES_MAX)]
    assert ended(after(RUNS, *others, FENCED)) == ""
    unanswered = [NOTHING._replace(fenced=(number,)) for number in range(2, proof.UNANSWERED_MAX + 4)]
    assert ended(after(RUNS, *unanswered, FENCED)) == ""
    monkeypatch.setattr(proof, "FENCINGS_MAX", 1)
    proofs = after(RUNS, FENCED, FENCED._replace(fenced=(3,)))
    proofs.on_poll_reply("n2", PROCESS, 6)
    assert not proofs.seen_running("n2", PROCESS)


def test_a_reply_during_a_check_voids_its_report_without_calling_it_false():
    proofs = after(RUNS, FENCED._replace(began=Moment(0, 3)))
    assert proofs.on_poll_reply("n2", PROCESS, 4) == ""
    assert ended(proofs) == ""


def test_an_event_stays_new_if_the_process_replies_only_to_an_earlier_poll():
    proofs = after(RUNS, NOTHING._replace(fenced=FENCED.fenced))
    proofs.on_poll_reply("n2", PROCESS, 5)
    proofs.on_peer_check(FENCED, 6)
    assert ended(proofs) == "fenced"


@pytest.mark.parametrize(("joins_before_reply", "how"), [(2, ""), (None, "fenced")])
def test_the_baseline_keeps_the_last_known_count_of_joins(joins_before_reply, how):
    proofs = after(RUNS, RUNS._replace(joins=joins_before_reply))
    proofs.on_poll_reply("n2", PROCESS, 6)
    proofs.on_peer_check(FENCED._replace(lost=False, joins=2), 6)
    assert ended(proofs) == how


@pytest.mark.parametrize("looks", [(EXITED, STOPPED), (RUNS, EXITED, FENCED), (RUNS, FENCED, EXITED)])
def test_the_guardians_report_is_kept_beside_pacemakers(looks):
    assert after(*looks).is_self_reported("n2", PROCESS)


def test_a_failed_fencing_counts_only_for_a_process_that_was_seen_before():
    failed = NOTHING._replace(fencing_failed="10:00")
    assert after(RUNS).has_fencing_failed(PROCESS, failed)
    assert not after().has_fencing_failed(PROCESS, failed)


def test_nothing_is_forgotten_within_the_bounds(monkeypatch):
    others = [RUNS._replace(process=ProcessId("store", 4 + start)) for start in range(proof.PROCESSES_MAX - 1)]
    assert ended(after(RUNS, *others, NOTHING._replace(ended=True), FENCED)) == "fenced"
    unanswered = [NOTHING._replace(fenced=(number,)) for number in range(2, proof.UNANSWERED_MAX + 2)]
    assert ended(after(RUNS, *unanswered, FENCED)) == "fenced"
    monkeypatch.setattr(proof, "FENCINGS_MAX", 2)
    proofs = after(RUNS, FENCED)
    proofs.on_poll_reply("n2", PROCESS, 6)
    assert proofs.seen_running("n2", PROCESS)


# --- Between two members ---


def pair(sim, name):
    return sim.replica(name).pair


def why(sim, name):
    return sim.score_reason(name)


def test_a_proof_that_was_not_used_restarts_nobody():
    """Otherwise a backup's false proof would take down a healthy primary."""
    sim = paired()
    for fenced in (7, 8):
        report_fenced(sim, "n2", "n1", fenced)
        sim.run(1_000)
    assert sim.role("n1") == "primary" and pair(sim, "n1").paired_peer() and not pair(sim, "n1").unpaired_reason
    assert len([line for line in sim.log if "FALSE PROOF" in line]) == 1
    assert false_proof_warning(sim.replica("n2"), sim.now) == Code.FALSE_FENCING_REPORT(node="n1", restart="")
    assert (
        false_proof_warning(sim.replica("n2"), sim.now + FALSE_PROOF_WARNING_MS)
        == false_proof_warning(sim.replica("n1"), sim.now)
        is None
    )


def test_after_an_early_report_the_state_names_the_remedy():
    """The node answered once more before it died, and Pacemaker will not fence it again."""
    sim = paired()
    report_fenced(sim, "n1", "n2", 7)
    sim.run(500)
    sim.node("n2").crash()
    sim.run(2_000, "n1")
    assert why(sim, "n1").code is Code.PEER_SILENT_FENCING_UNPROVEN and "pcs stonith confirm n2" in why(sim, "n1").text
    report_fenced(sim, "n1", "n2", 7, 8)
    sim.run(100, "n1")
    assert pair(sim, "n1").is_alone_without("n2")


def test_evicted_node_rejoins_only_after_a_restart():
    """That holds even if the node never learns of its eviction."""
    sim = pair_with_evicted_peer()
    for _ in range(40):
        sim.tick()
        while sim.wire:
            if isinstance(sim.wire[0].message, PollReply):
                sim.wire[0].message = sim.wire[0].message._replace(verdict=0)
            sim.deliver(sim.wire[0])
    assert pair(sim, "n1").is_alone_without("n2")
    assert "restart" in false_proof_warning(sim.replica("n1"), sim.now + FALSE_PROOF_WARNING_MS).text
    assert pair(sim, "n1").goodbye_recipients() == []
    sim.run(500)
    assert not sim.node("n2").up
    sim.power_on("n2", "n1")
    assert sim.replica("n1").local.voters == ("n1.1", "n2.1")
    assert pair(sim, "n1").goodbye_recipients() == ["n2"]
    assert "restart" not in false_proof_warning(sim.replica("n1"), sim.now).text


def test_evicted_node_exits_with_the_reason():
    sim = pair_with_evicted_peer()
    sim.drop()
    sim.tick("n2", ms=300)
    sim.deliver_next("n2", "n1", Poll)
    answer = sim.intercept("n1", "n2", PollReply)
    with pytest.raises(DeclaredDead, match="n1"):
        sim.replica("n2").step(answer.sender, answer.message, sim.now)


def test_goodbye_after_a_fencing_exposes_a_false_report():
    """The evicted node may exit before it has replied to any poll."""
    sim = pair_with_evicted_peer()
    sim.drop()
    sim.node("n2").stop()
    sim.flow()
    assert false_proof_warning(sim.replica("n1"), sim.now).code is Code.FALSE_FENCING_REPORT


def test_resumed_primary_steps_down_when_the_peer_returns():
    """The peer has restarted and knows of no false report, but it refuses the older epoch."""
    sim = pair_with_evicted_peer()
    sim.node("n1").crash()
    sim.node("n2").report_pause(sim.node("n2").incarnation, 5.0)
    sim.run(2_000, "n2")
    assert sim.role("n2") == "primary"
    sim.start("n1")
    sim.run(2_000)
    assert sim.replica("n2").leadership.deposed and sim.replica("n2").desired_score.score is None
    sim.promote("n1")
    sim.propose("n1", b"later")
    sim.run(500)
    assert sim.write_status(b"later") == 0


def test_both_stop_if_both_have_written_alone():
    both_have_written_alone()


@pytest.mark.parametrize(("name", "other"), [("n1", "n2"), ("n2", "n1")], ids=["primary", "backup"])
def test_after_a_pause_only_a_later_reply_restores_the_pairing(name, other):
    sim = paired()
    pair(sim, name).on_pause(4.0)
    sim.run(2_000, name)
    cause = pair(sim, name).unpaired_reason
    assert "4.0 s" in cause and why(sim, name).text == Code.PAIRING_LOST(cause=cause, node=other).text
    assert sim.replica(name).peer_checks.failover_blocker() == Code.BLOCKED_NOT_PAIRED(
        node=name, peer=other, cause=f": {cause}"
    )
    sim.run(500)
    assert pair(sim, name).paired_peer() and not pair(sim, name).unpaired_reason


def test_a_pause_means_nothing_to_three_members():
    sim = bootstrapped(3)
    pair(sim, "n1").on_pause(4.0)
    assert not pair(sim, "n1").unpaired_reason and sim.node("n1").health.failover_blocker() is None


def test_a_store_that_answers_is_not_replaced():
    sim = paired()
    n1 = sim.replica("n1")
    answer = n1.peers.known["n2.1"].reply._replace(round=n1.peers.poll(sim.now + 1), known_start=None)
    n1.step(Member("n2", "other"), answer, sim.now)
    assert "n2.1" in n1.peers.replaced
    sim.run(500)
    assert "n2.1" not in n1.peers.replaced


def test_peer_checks_stay_frequent_for_a_while_after_a_silence():
    sim = paired()
    sim.cluster.runs_peer_checks = False
    sim.run(1_000, "n1")
    sim.replica("n1").peer_checks.start_due_check(sim.now)
    for passed_ms, due in ((500, "n2"), (LONG_SILENT_MS, None)):
        sim.tick(ms=passed_ms)
        sim.run(500)
        sim.show_running("n1", "n2")
        sim.run(PEER_CHECK_IDLE_MS)
        assert sim.replica("n1").peer_checks.start_due_check(sim.now) == due


@pytest.mark.parametrize(
    ("seen", "blocker"),
    [
        ({}, None),
        ({"fencing_disabled": True}, Code.BLOCKED_FENCING_DISABLED(with_remedy=False)),
        ({"left": True}, Code.BLOCKED_PACEMAKER_STOPPED(peer="n2")),
        ({"maintenance": True}, Code.BLOCKED_MAINTENANCE()),
        (None, Code.BLOCKED_PEER_CHECK_FAILS(node="n1", peer="n2")),
    ],
)
def test_a_member_tells_the_peer_why_it_could_not_take_over(seen, blocker):
    sim = paired()
    sim.replica("n1").peer_checks.on_result(None if seen is None else sim.peer_check("n2")._replace(**seen), sim.now)
    sim.run(500)
    told = sim.replica("n2").peers.known["n1.1"].reply.failover_blocker
    assert told == (blocker.text if blocker else "")


def test_the_peer_is_told_the_command_that_enables_fencing():
    sim = paired()
    sim.node("n1").health.fencing_command = "THE COMMAND"
    sim.replica("n1").peer_checks.on_result(sim.peer_check("n2")._replace(fencing_disabled=True), sim.now)
    sim.run(500)
    told = sim.replica("n2").peers.known["n1.1"].reply.failover_blocker
    assert told == Code.BLOCKED_FENCING_DISABLED(command="THE COMMAND").text


def test_process_never_seen_running_blocks_failover():
    sim = bootstrapped(2)
    sim.replica("n1").peer_checks.on_result(sim.peer_check("n2"), sim.now)
    assert sim.replica("n1").peer_checks.failover_blocker() == Code.BLOCKED_PEER_NOT_SHOWN(node="n1", peer="n2")
    assert sim.replica("n1").peer_checks.fencing == ""


def test_a_node_without_pacemaker_has_to_be_fenced_by_hand():
    sim = paired()
    sim.replica("n1").peer_checks.on_result(sim.peer_check("n2")._replace(left=True), sim.now)
    sim.run(2_000, "n1")
    assert why(sim, "n1").code is Code.PEER_SILENT_PACEMAKER_STOPPED and "pcs stonith fence n2" in why(sim, "n1").text

"""Two-member clusters: random runs in which one member continues alone, and scripts that each depend on a rule.

The rules are in protocol.md, "Two members".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest
from support.long import SEED, size
from support.marks import only_long

from food.core.raft.messages import Ack, Member, Poll, PollReply
from food.core.two_nodes.proof import PeerCheck, ProcessId
from simulator.defects import DEFECTS
from simulator.false_fencing import UndetectableLoss
from simulator.false_reports import both_have_written_alone, pair_with_evicted_peer, report_fenced
from simulator.profiles import PAIR, SLOW, Profile
from simulator.scripted import ScriptedSimulation, bootstrapped, paired
from simulator.seed_runs import missing_faults, run_checked

# A quarter of the runs have a third node, which joins and leaves the membership.
DEFAULT_SEEDS = range(size(21, 0, 0), 280, size(42, 21, 21))
ADDITIONAL_RUNS, BATCH = size(0, 400, 400), 50
RARE_SEEDS_MAX = 600
RARE = (
    *("restored from the time alone", "removed while away", "slow CLI tool"),
    *("frozen and reported as fenced", "evicted a running process", "learned of its eviction"),
    *("old status pushed", "reported as fenced while in Corosync", "partition after a false report"),
    *("in Corosync before its fencing is reported", "rejoin reverted"),
)


def test_default_two_member_seeds_violate_no_rule() -> None:
    faults = sum((Counter(run_checked(seed, PAIR).faults) for seed in DEFAULT_SEEDS), Counter())
    assert faults["continued alone"] > len(DEFAULT_SEEDS) // 5 and faults["rejoined"] > len(DEFAULT_SEEDS) // 10, faults


def profile_of(seed: int) -> Profile:
    return SLOW if seed % 3 == 0 else PAIR


@only_long
@pytest.mark.parametrize("offset", range(0, ADDITIONAL_RUNS, BATCH))
def test_additional_two_member_seeds_violate_no_rule(offset: int) -> None:
    for seed in range(SEED + offset, SEED + offset + BATCH):
        run_checked(seed, profile_of(seed))


@only_long
def test_the_rare_faults_occur() -> None:
    """The seeds whose outcomes the previous test has cached come first."""
    cached = [
        seed for seed in range(RARE_SEEDS_MAX) if SEED <= seed < SEED + ADDITIONAL_RUNS and profile_of(seed) is PAIR
    ]
    assert not missing_faults(RARE, (*cached, *range(RARE_SEEDS_MAX)), PAIR)


def stopped(node: str, operation: tuple[int, int] = (2, 1)) -> PeerCheck:
    return PeerCheck(node, None, False, True, False, True, operation=operation)


def reply_from_before_a_restart() -> None:
    """T3: n2 has a reply only from n1's former process, which is proven dead. The new process has polled and leads."""
    sim = paired()
    sim.node("n1").crash()
    sim.node("n1").start()
    sim.replica("n1").leadership.promote(sim.now, sim.now + 5_000)
    sim.show_running("n1", "n2")
    sim.show_terminated("n2", "n1", "stopped")
    for _ in range(30):
        sim.tick()
        sim.flow_except("n1", "n2", PollReply)
    assert sim.role("n1") == "primary"
    sim.promote("n2", "n2")
    sim.run(500, "n2")
    sim.propose("n2", b"alone")
    sim.run(500, "n2")
    sim.power_off("n2", "n1")


def late_poll_from_a_former_process() -> None:
    """T3: n2 has a reply only from n1's former process. The new process polls, and then an old poll arrives."""
    sim = paired()
    while not sim.is_in_flight("n1", "n2", Poll):
        sim.drop()
        sim.tick("n1")
    late = sim.intercept("n1", "n2", Poll)
    sim.drop()
    sim.node("n1").crash()
    sim.node("n1").start()
    sim.tick("n1")
    sim.deliver_next("n1", "n2", Poll)
    sim.deliver_late(late)
    sim.drop()
    sim.show_terminated("n2", "n1", "stopped")  # the former process
    sim.run(1_000, "n2")
    sim.promote("n2", "n2")
    sim.run(500, "n2")
    assert sim.role("n2") != "primary", "n1 runs"


def late_reply_to_a_former_process() -> None:
    """T1: n2 receives n1's reply to its former process, although n1 has written alone since. Then n1 dies."""
    sim = paired()
    while not sim.is_in_flight("n2", "n1", Poll):
        sim.tick("n2")
    sim.deliver_next("n2", "n1", Poll)
    late = sim.intercept("n1", "n2", PollReply)
    sim.drop()
    sim.power_off("n2", "n1")
    sim.propose("n1", b"alone")
    sim.run(100, "n1")
    assert sim.write_status(b"alone") == 0
    sim.node("n2").start()
    sim.tick("n2")
    sim.drop()
    sim.deliver_late(late)
    sim.show_running("n2", "n1")
    sim.tick("n2")
    sim.drop()
    sim.power_off("n1", "n2")
    sim.promote("n2", "n2")
    sim.run(500, "n2")


def node_that_returns_lacks_what_was_written() -> None:
    """T1: n1 replies to the returning n2, but with a newer membership. Then n1 dies."""
    sim = paired()
    sim.power_off("n2", "n1")
    sim.propose("n1", b"alone")
    sim.run(100, "n1")
    assert sim.write_status(b"alone") == 0
    sim.start("n2")
    sim.drop()
    sim.show_running("n2", "n1")
    sim.power_off("n1", "n2")
    sim.promote("n2", "n2")
    sim.run(500, "n2")


def pacemaker_stopped_in_maintenance_mode() -> None:
    """T2: n1 has left Pacemaker's cluster, but food keeps running there."""
    sim = paired()
    for _ in range(20):
        sim.replica("n2").peer_checks.on_result(PeerCheck("n1", None, False, False, False, False), sim.node("n2").now)
        sim.run(50, "n2")
    sim.promote("n2", "n2")
    sim.run(500, "n2")


def another_node_was_stopped() -> None:
    """T2: Corosync has a third node that is not a member. A peer check of that node proves nothing about n2."""
    sim = paired()
    sim.replica("n1").peer_checks.on_result(stopped("n3"), sim.now)
    sim.run(3_000, "n1")


def disk_restored_from_the_time_alone() -> None:
    """T5: n1's restored disk lists it as the sole member, but n2 has continued alone since."""
    sim = paired()
    sim.power_off("n2", "n1")
    image = sim.node("n1").disk.copy()
    sim.power_on("n2", "n1")
    sim.power_off("n1", "n2")
    sim.promote("n2", "n2")
    sim.propose("n2", b"later")
    sim.run(100, "n2")
    assert sim.write_status(b"later") == 0
    sim.node("n1").disk = image
    sim.invariants.lost_stores["n1.1"] = None
    sim.node("n1").start()
    sim.promote("n1", "n1")
    sim.run(500, "n1")


def links_cut_after_a_return() -> None:
    """T7: n2 has rejoined, and that membership is committed. From then on its termination must be proven again."""
    sim = paired()
    sim.power_off("n2", "n1")
    sim.power_on("n2", "n1")
    sim.run(3_000, "n1")


def rejoin_is_reverted() -> None:
    """T1: n2 has the membership with which it rejoins, but its Ack is lost. n1 continues alone again, and dies."""
    sim = paired()
    sim.power_off("n2", "n1")
    sim.start("n2")
    sim.show_running("n1", "n2")
    sim.show_running("n2", "n1")
    for _ in range(14):
        sim.tick()
        while sim.wire:
            if len(sim.replica("n1").local.voters) == 2:
                sim.drop("n2", "n1", Ack)
            for in_flight in sim.wire[:1]:
                sim.deliver(in_flight)
    assert sim.replica("n2").local.voters == ("n1.1", "n2.1")
    sim.propose("n1", b"alone")
    sim.run(1_500, "n1")
    assert sim.write_status(b"alone") == 0
    sim.power_off("n1", "n2")
    sim.promote("n2", "n2")
    sim.run(500, "n2")


def an_older_stop_is_shown_late() -> None:
    """T2: food was stopped on n1, and n2 hears from the new process before it sees that stop in Pacemaker."""
    sim = bootstrapped(2)
    sim.restart("n1")
    sim.promote("n1")
    sim.run(1_000)
    for _ in range(20):
        sim.replica("n2").peer_checks.on_result(stopped("n1"), sim.node("n2").now)
        sim.run(50, "n2")
    sim.promote("n2", "n2")
    sim.run(500, "n2")


def one_of_two_is_removed_while_it_is_cut_off() -> None:
    """T6: n1 alone is a majority of the new membership, but must not commit: n2 may continue alone if n1 dies."""
    sim = paired()
    assert sim.change("n1", "n1.1") is None
    sim.drop()
    sim.propose("n1", b"new")
    sim.run(500, "n1")
    assert sim.write_status(b"new") is None


# --- False reports. No FalseFencing excuses their consequences here ---


def assert_n2_waits(sim: ScriptedSimulation) -> None:
    sim.drop()
    sim.run(1_000, "n2")
    if sim.node("n2").up:
        sim.show_terminated("n2", "n1")
        sim.promote("n2", "n2")
        sim.run(500, "n2")
    assert ("n2.1",) not in [members.stores for members in sim.invariants.lists[2]]


def a_cut_after_a_refuted_report() -> None:
    """T8: n2 replies after it was reported as fenced. Later its links are cut while that report is still shown."""
    sim = paired()
    report_fenced(sim, "n1", "n2", 7)
    sim.run(500)
    sim.run(1_000, "n1")
    report_fenced(sim, "n1", "n2", 7)
    sim.run(500, "n1")


def a_refuted_report_returns_into_a_cleaned_history() -> None:
    """T8: the fencer was restarted, and learns the old event from another node."""
    sim = paired()
    for fenced in ((7,), ()):
        report_fenced(sim, "n1", "n2", *fenced)
        sim.run(500)
    report_fenced(sim, "n1", "n2", 7)
    sim.run(1_500, "n1")


def cloned_node_replies_once() -> None:
    """T8: n1 gets one reply from another store on a clone of n2's machine. The real n2 replies afterwards."""
    sim = paired()
    n1 = sim.node("n1")
    answer = n1.running.peers.known["n2.1"].reply._replace(round=n1.running.peers.poll(sim.now + 1))
    n1.running.step(Member("n2", "other"), answer._replace(known_start=None), sim.now)
    sim.run(500)
    sim.run(1_500, "n1")


def resumed_with_reply_before_peer_dies() -> None:
    """T10: n2's clocks were frozen with it. It gets one poll reply from n1, but none of n1's writes."""
    sim = pair_with_evicted_peer()
    sim.tick("n2", ms=300)
    sim.deliver_next("n2", "n1", Poll)
    sim.deliver_next("n1", "n2", PollReply)
    sim.node("n1").crash()
    assert_n2_waits(sim)


def reply_before_peer_acts_on_its_proof() -> None:
    """T10: n1 holds a false proof when it replies to n2. It could then continue alone and die, so n2 must unpair."""
    sim = paired()
    sim.run(1_000, "n1")
    sim.demote("n1")
    report_fenced(sim, "n1", "n2", 7)
    sim.drop()
    sim.tick("n2", ms=300)
    sim.deliver_next("n2", "n1", Poll)
    sim.deliver_next("n1", "n2", PollReply)
    sim.tick("n2")
    assert sim.replica("n2").pair.paired_peer() is None


def resumed_after_the_peer_has_died() -> None:
    """T9: n2 resumes after n1 has died. Its clocks kept running, so it learns of the pause."""
    sim = pair_with_evicted_peer()
    sim.node("n1").crash()
    sim.node("n2").report_pause(sim.node("n2").incarnation, 5.0)
    assert_n2_waits(sim)


def resumed_after_the_peer_was_stopped() -> None:
    """T9: n1 was stopped. n2 reads its socket before the guardian reports the pause, so n1 must send no goodbye."""
    sim = pair_with_evicted_peer()
    sim.drop()
    sim.node("n1").stop()
    sim.node("n2").frozen = True
    sim.node("n2").thaw(5.0)
    sim.flow()
    sim.run(1_000, "n2")
    assert ("n2.1",) not in [members.stores for members in sim.invariants.lists[2]]


def an_old_stop_is_pushed() -> None:
    """T2: an old stop is pushed. Its call ID is higher, because call IDs were reset when n2 rebooted."""
    sim = paired()
    sim.run(1_000, "n1")
    sim.replica("n1").peer_checks.on_result(stopped("n2", (0, 99)), sim.now)
    sim.run(500, "n1")


def an_old_fencing_is_pushed() -> None:
    """T2: the status section dates from when n2 was fenced, and Corosync has just lost n2."""
    sim = paired()
    sim.power_off("n2", "n1")
    sim.power_on("n2", "n1")
    report_fenced(sim, "n1", "n2", *range(sim.fencings))
    sim.run(1_500, "n1")


def test_node_frozen_with_its_clocks_cannot_detect_its_eviction() -> None:
    """For n2 this is indistinguishable from n1 having just died. The handbook documents this limitation."""
    sim = pair_with_evicted_peer()
    sim.node("n1").crash()
    with pytest.raises(UndetectableLoss):
        assert_n2_waits(sim)


# --- Slow peer checks, and proofs that need no silence period ---


def fenced(sim: ScriptedSimulation, name: str) -> PeerCheck:
    return sim.peer_check(name)._replace(off=True, absent=True, lost=True, fenced=(7,))


def reply_while_false_report_is_in_flight() -> None:
    """T12: a peer check has seen a false report. Before its result arrives, n2 replies, and then its links are cut."""
    sim = paired()
    checks = sim.replica("n1").peer_checks
    check = fenced(sim, "n2")._replace(began=checks.time_and_poll_round(sim.now))
    sim.run(500)
    sim.run(1_000, "n1")
    checks.on_result(check, sim.now)
    sim.run(500, "n1")


def fencing_during_a_peer_check() -> None:
    """T12: n2 replies after a peer check has begun, and is then fenced. That reply is delayed too."""
    sim = paired()
    checks = sim.replica("n1").peer_checks
    began = checks.time_and_poll_round(sim.now)
    while not sim.is_in_flight("n1", "n2", Poll):
        sim.tick("n1")
    sim.deliver_next("n1", "n2", Poll)
    late = sim.intercept("n2", "n1", PollReply)
    sim.node("n2").crash()
    sim.run(1_000, "n1")
    checks.on_result(fenced(sim, "n2")._replace(began=began), sim.now)
    sim.deliver_late(late)
    checks.on_result(fenced(sim, "n2"), sim.now)
    sim.run(500, "n1")
    assert sim.replica("n1").local.voters == ("n1.1",)


def restarted_alone() -> ScriptedSimulation:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.restart("n1")
    return sim


def promote_during_a_peer_check() -> None:
    """T5: a peer check found food absent on n2, but it began before the promote."""
    sim = restarted_alone()
    checks = sim.replica("n1").peer_checks
    check = fenced(sim, "n2")._replace(began=checks.time_and_poll_round(sim.now))
    sim.run(500, "n1")
    sim.promote("n1", "n1")
    checks.on_result(check, sim.now)
    sim.run(2_000, "n1")
    assert sim.role("n1") == "candidate"


def survivor_restarts_with_slow_cli() -> None:
    """T5: each peer check takes 24 s. The survivor keeps its score, and its promote waits for the next check."""
    sim = restarted_alone()
    replica, scores = sim.replica("n1"), set()
    for checks in range(3):
        if checks == 2:
            sim.promote("n1", "n1", ms=60_000)
        check = fenced(sim, "n2")._replace(began=replica.peer_checks.time_and_poll_round(sim.now))
        for _ in range(24):
            sim.run(1_000, "n1")
            scores |= {replica.desired_score.score} if checks else set()
        replica.peer_checks.on_result(check, sim.now)
    sim.run(200, "n1")
    assert None not in scores and sim.role("n1") == "primary"


def a_false_report_while_foods_link_is_up() -> None:
    """T13: only Corosync is cut, and the fencing report is false. The peer check arrives between two polls."""
    sim = paired()
    report_fenced(sim, "n1", "n2", 7)
    sim.tick("n1")
    sim.run(1_000)


def former_death_shown_with_next_process() -> None:
    """T2: n2's guardian has recorded a death, and the next daemon has not cleared it yet. Then the links are cut."""
    sim = paired()
    former = ProcessId("n2.1", sim.node("n2").disk.starts)
    sim.restart("n2")
    sim.run(1_000)
    check = sim.peer_check("n2")._replace(process=former._replace(start=former.start + 1), former=former)
    sim.run(1_000, "n1")
    sim.replica("n1").peer_checks.on_result(check, sim.now)
    sim.run(500, "n1")


@pytest.mark.parametrize("source", ["goodbye", "ended", "former"])
def test_survivor_continues_at_once_if_peer_reports_its_own_exit(source: str) -> None:
    sim = paired()
    process = ProcessId("n2.1", sim.node("n2").disk.starts)
    if source == "goodbye":
        sim.node("n2").stop()
        sim.flow()
    else:
        sim.node("n2").crash()
        fields = {"former": process} if source == "former" else {"process": process, "ended": True}
        sim.replica("n1").peer_checks.on_result(sim.peer_check("n2")._replace(**fields), sim.now)
    sim.tick("n1")
    assert sim.replica("n1").local.voters == ("n1.1",)


SCRIPTS: tuple[tuple[Callable[[], None], str], ...] = (
    (node_that_returns_lacks_what_was_written, "alone_without_a_pair"),
    (node_that_returns_lacks_what_was_written, "paired_under_different_lists"),
    (rejoin_is_reverted, "paired_under_an_uncommitted_list"),
    (an_older_stop_is_shown_late, "termination_of_unseen_process_counts"),
    (one_of_two_is_removed_while_it_is_cut_off, "former_pair_not_in_quorum"),
    (reply_from_before_a_restart, "a_later_process_is_not_noticed"),
    (late_poll_from_a_former_process, "late_poll_counts_as_latest"),
    (late_reply_to_a_former_process, "replies_to_former_process_count"),
    (pacemaker_stopped_in_maintenance_mode, "a_node_that_left_counts_as_fenced"),
    (another_node_was_stopped, "termination_of_another_node_counts"),
    (disk_restored_from_the_time_alone, "sole_member_leads_at_once"),
    (links_cut_after_a_return, "committed_rejoin_reverted"),
    (a_cut_after_a_refuted_report, "a_false_proof_is_kept"),
    (a_cut_after_a_refuted_report, "a_refuted_report_proves_again"),
    (a_refuted_report_returns_into_a_cleaned_history, "a_cleaned_history_forgets_what_was_refuted"),
    (cloned_node_replies_once, "replying_store_stays_replaced"),
    (resumed_with_reply_before_peer_dies, "evicted_peer_not_informed"),
    (reply_before_peer_acts_on_its_proof, "unused_proof_not_reported"),
    (resumed_after_the_peer_has_died, "a_pause_is_not_noticed"),
    (resumed_after_the_peer_has_died, "reply_from_before_pause_pairs_again"),
    (resumed_after_the_peer_was_stopped, "goodbye_sent_to_evicted_peer"),
    (an_old_stop_is_pushed, "a_greater_call_is_a_later_operation"),
    (an_old_fencing_is_pushed, "any_fencing_counts"),
    (both_have_written_alone, "follows_peer_after_writing_alone"),
    (reply_while_false_report_is_in_flight, "peer_check_dated_by_its_end"),
    (fencing_during_a_peer_check, "peer_check_dated_by_its_start"),
    (promote_during_a_peer_check, "an_absence_is_dated_by_its_arrival"),
    (survivor_restarts_with_slow_cli, "slow_peer_check_always_too_old"),
    (a_false_report_while_foods_link_is_up, "every_proof_skips_the_silence"),
    (former_death_shown_with_next_process, "a_former_death_counts_for_the_next_process"),
)


@pytest.mark.parametrize(("script", "defect"), SCRIPTS, ids=[defect for _, defect in SCRIPTS])
@pytest.mark.quick
def test_scenario_passes_with_its_rule_and_fails_without(script: Callable[[], None], defect: str) -> None:
    script()
    with DEFECTS[defect](), pytest.raises(AssertionError):
        script()

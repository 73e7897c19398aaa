"""Scripted tests of the takeover (protocol.md, O1 to O12)."""

from unittest.mock import Mock, patch

import msgpack
import pytest
from simulator.scripted import bootstrapped, paired
from simulator.witness import witnessed_pair
from support.marks import only_long, plain_cases

from food.conditions.catalog import Code
from food.core.environment import Promotability, SizeBounds
from food.core.failover.leadership import REELECTION_TIMEOUT_MS
from food.core.failover.lent_role import CALM_MS, FALSE_ALARMS_MAX, LENT_MS_MAX, TAKE_BACK_DELAY_MS
from food.core.failover.promotion_score import (
    SCORE_ELIGIBLE,
    SCORE_IN_SYNC,
    SCORE_INTERIM,
    SCORE_PRIMARY,
    TAKEOVER_QUIET_MS,
)
from food.core.failover.silence import LOSS_NOTICED_MS
from food.core.failover.turn import YIELD_INTERVAL_MS_MAX, YIELD_INTERVAL_MS_MIN, Turn
from food.core.raft.messages import COMMAND, Append, FetchReply, PollReply, Seal, Sealed
from food.core.roles.primary import HEARTBEAT_MS
from food.core.roles.probation import PROBATION_MS_MIN
from food.core.roles.transitions import RoleState
from food.core.two_nodes.witness import CALL_INTERVAL_MS
from food.daemon.control.agent_requests import OCF_RUNNING_PROMOTED, AgentRequests
from food.daemon.control.successor_wait import SuccessorWait

pytestmark = pytest.mark.quick

TAKEOVER_MS = 1_000
DONE_MS = 1_700  # by then a takeover is complete, also on two members


def enable(sim, *names):
    for name in names or sim.names:
        sim.node(name).change_environment(takeover_ms=TAKEOVER_MS, promotability=Promotability.ALLOWED)
    sim.run(1_500)
    return sim


def three():
    return enable(bootstrapped(3))


def two():
    return enable(witnessed_pair())


def backups(sim):
    return sim.names[1:]


def primaries(sim):
    return [node.name for node in sim.nodes if node.up and node.running.role == "primary"]


def run_apart(sim, ms, *groups):
    """Advance time for all nodes, but deliver messages only within each group."""
    for _ in range(ms // 50):
        sim.tick()
        for group in groups:
            others = [sent for sent in sim.wire if sent.source not in group]
            sim.flow(*group)
            sim.wire = others
        sim.drop()


def writes(sim, name, *reachable):
    sim.propose(name, value := f"{name} at {sim.now}".encode())
    sim.run(100, name, *reachable)
    return sim.write_status(value) == 0


def codes(sim, name):
    return {condition.code for condition in sim.node(name).health.conditions(sim.now)}


def after_a_takeover(make):
    sim = make()
    deadline_ms = sim.now + DONE_MS
    while sim.role("n2") != "primary":
        sim.run(50, *backups(sim))
    assert sim.replica("n2").takeover.is_interim and sim.now <= deadline_ms
    return sim


@pytest.mark.parametrize("make", [three, two])
def test_an_interim_primary_serves_until_the_promote_confirms_it(make):
    sim = make()
    sim.node("n1").crash()
    sim.run(TAKEOVER_MS - 200)
    assert not primaries(sim)
    sim.run(DONE_MS - TAKEOVER_MS + 200)
    n2 = sim.replica("n2")
    assert primaries(sim) == ["n2"] and writes(sim, *backups(sim))
    assert n2.leadership.pacemaker_role == "backup" and n2.desired_score.score == SCORE_IN_SYNC
    assert Code.INTERIM_PRIMARY in codes(sim, "n2")
    sim.run(TAKEOVER_QUIET_MS)
    assert n2.desired_score.score == SCORE_INTERIM
    epoch, promotion, promoted_ms = n2.local.promise, n2.local.promotion_history[-1], sim.now
    assert (promotion.former, promotion.why, n2.primary_tracker.confirmed_at_ms) == ("n1", "taken over", None)
    sim.promote("n2")
    sim.tick()
    assert n2.primary_tracker.confirmed_at_ms == promoted_ms
    assert (n2.leadership.pacemaker_role, n2.desired_score.score, n2.local.promise) == ("primary", SCORE_PRIMARY, epoch)
    assert Code.INTERIM_PRIMARY not in codes(sim, "n2")


def test_the_best_log_tries_first():
    sim = three()
    assert writes(sim, "n1", "n3")
    sim.node("n1").crash()
    sim.run(DONE_MS)
    assert primaries(sim) == ["n3"] and sim.replica("n3").local.promise.number == 2


def test_one_of_two_simultaneous_takeovers_wins_the_next_epoch():
    sim = three()
    sim.node("n1").crash()
    with patch.object(Turn, "_turn_ms", lambda *_: 0):
        step_until(sim, lambda: sim.replica("n2").takeover.is_near(sim.now - TAKEOVER_MS // 2 + 100))
        while not all(sim.replica(name).takeover.is_interim for name in backups(sim)):
            sim.drop()
            sim.tick()
    sim.run(HEARTBEAT_MS)
    assert primaries(sim) == ["n2"] and sim.replica("n3").local.promise.number == 2


def test_a_node_that_would_not_take_over_is_not_waited_for():
    sim = three()
    sim.node("n2").change_environment(promotability=Promotability.REFUSED)
    sim.node("n1").crash()
    sim.run(TAKEOVER_MS // 2)
    assert sim.replica("n3").takeover.is_near(sim.now + HEARTBEAT_MS)
    sim.run(TAKEOVER_MS // 2 + HEARTBEAT_MS)
    assert primaries(sim) == ["n3"]


@pytest.mark.parametrize("has_voted", [False, True])
def test_no_takeover_begins_while_pacemakers_candidate_is_at_work(has_voted):
    sim = enable(bootstrapped(5))
    sim.node("n1").crash()
    sim.run(TAKEOVER_MS // 2)
    sim.begin_promotion("n5")
    for _ in range(TAKEOVER_MS // 50 - 2):
        sim.flow_except("", "n5", Sealed if has_voted else PollReply)
        sim.tick()
        assert not any(node.running.takeover.is_interim for node in sim.nodes[1:])


def test_a_takeover_ends_if_the_primary_is_heard_before_anything_is_promised():
    sim = three()
    n2 = sim.replica("n2")
    while not n2.takeover.is_interim:
        sim.flow("n2", "n3")
        sim.tick("n2", "n3")
    sim.drop()
    sim.run(200, "n1", "n2")
    assert sim.role("n2") == "backup" and n2.local.promise.number == 1


def test_an_interim_primary_replaces_its_epoch_after_a_failed_candidacy_and_stays_unpromoted():
    sim = after_a_takeover(three)
    sim.node("n1").crash()
    sim.start("n1")
    sim.run(500)
    n1 = sim.replica("n1")
    n1.raft.backup = None
    n1.local.promise_epoch(n1.local.promise._replace(number=5, candidate=n1.local.store))
    sim.run(500)
    n2 = sim.replica("n2")
    assert (n2.role, n2.leadership.pacemaker_role, n2.local.promise.number) == ("primary", "backup", 6)


def test_a_backup_that_is_cut_off_from_the_primary_alone_does_not_take_over():
    sim = three()
    for _ in range(100):
        sim.tick()
        sim.flow_except("n1", "n2")
    assert {node.running.local.promise.number for node in sim.nodes} == {1}


@pytest.mark.parametrize("make", [three, two])
@pytest.mark.parametrize("how", ["demoted", "stopped", "refused", "unknown", "not enabled"])
def test_no_takeover_happens_against_pacemaker_or_a_member_without_the_parameter(make, how):
    sim = make()
    if how == "demoted":
        sim.demote("n1")
    elif how == "not enabled":
        sim.node("n1").change_environment(takeover_ms=0)
    elif how != "stopped":
        for name in backups(sim):
            sim.node(name).change_environment(promotability=Promotability[how.upper()])
    sim.run(600)
    if how in ("refused", "unknown", "not enabled"):
        expected = Code.TAKEOVER_NO_CANDIDATE if how != "not enabled" else Code.TAKEOVER_NOT_ENABLED
        assert sim.replica("n2" if how == "not enabled" else "n1").takeover.blocker(sim.now).code is expected
    if how == "stopped":
        sim.node("n1").stop()
    elif how != "demoted":
        sim.node("n1").crash()
    sim.run(3 * DONE_MS)
    assert not primaries(sim)


def test_two_members_without_a_witness_or_without_fencing_wait_for_proof():
    plain, unfenced = enable(paired()), two()
    assert unfenced.replica("n1").takeover.blocker(unfenced.now) is None
    for name, peer in (("n1", "n2"), ("n2", "n1")):
        check = unfenced.peer_check(peer)._replace(fencing_disabled=True)
        unfenced.replica(name).peer_checks.on_result(check, unfenced.now)
    for sim, code in ((plain, Code.TAKEOVER_NEEDS_WITNESS), (unfenced, Code.BLOCKED_FENCING_DISABLED)):
        assert sim.replica("n1").takeover.blocker(sim.now).code is code
        run_apart(sim, 3 * DONE_MS)
        assert [len(node.running.local.voters) for node in sim.nodes] == [2, 2]


@pytest.mark.parametrize("make", [three, two])
def test_a_promoted_node_that_was_briefly_away_takes_its_role_back(make):
    sim = after_a_takeover(make)
    assert writes(sim, *backups(sim))
    n1, has_lent = sim.replica("n1"), False
    for _ in range(20):
        sim.run(50)
        has_lent = has_lent or Code.ROLE_LENT in codes(sim, "n1")
        assert (
            n1.leadership.pacemaker_role == "primary"
            and not n1.leadership.deposed
            and n1.desired_score.score == SCORE_PRIMARY
        )
        assert sim.replica("n2").desired_score.score == SCORE_IN_SYNC
    assert has_lent and primaries(sim) == ["n1"] and writes(sim, *sim.names) and not n1.leadership.failure


def test_the_parameter_can_be_removed_during_a_takeover():
    sim = after_a_takeover(three)
    sim.node("n1").change_environment(takeover_ms=0)
    sim.run(TAKEOVER_MS)
    assert primaries(sim) == ["n1"] and not sim.replica("n1").leadership.deposed


def test_an_interim_primary_that_is_stopped_first_lets_the_promoted_node_rejoin():
    sim = after_a_takeover(two)
    stop = SuccessorWait(sim.replica("n2"), sim.now)
    while stop.advance_stop(sim.now):
        sim.run(50)
    sim.node("n2").stop()
    sim.run(DONE_MS)
    assert writes(sim, "n1")


def test_a_promoted_node_takes_its_role_back_from_a_takeover_that_failed():
    sim = three()
    while not sim.is_in_flight("n2", "n1", Seal):
        sim.flow("n2", "n3")
        sim.tick("n2", "n3")
        while not sim.is_in_flight("n2", "n1", Seal) and (sent := next(iter(sim.wire), None)):
            sim.wire.remove(sent) if sent.target == "n1" else sim.deliver(sent)
    sim.deliver_next("n2", "n1", Seal)
    sim.node("n2").crash()
    sim.run(TAKEOVER_MS)
    assert primaries(sim) == ["n1"] and not sim.replica("n1").takeover.has_lent_role


def test_a_lent_role_is_offered_to_pacemaker_and_then_counts_as_lost():
    sim = after_a_takeover(three)
    sim.run(100)
    n1 = sim.replica("n1")
    assert n1.takeover.has_lent_role
    run_apart(sim, TAKEOVER_QUIET_MS + 100, ("n2", "n3"))
    assert n1.desired_score.if_replaceable and not n1.leadership.deposed
    run_apart(sim, LENT_MS_MAX, ("n2", "n3"))
    assert n1.leadership.deposed


def test_the_node_that_pacemaker_promotes_wins():
    sim = after_a_takeover(three)
    sim.promote("n3", "n2", "n3")
    sim.run(DONE_MS)
    assert (
        primaries(sim) == ["n3"] and sim.replica("n1").leadership.deposed and not sim.replica("n2").takeover.is_interim
    )


def test_a_promotion_that_a_takeover_supersedes_still_succeeds():
    sim = three()
    sim.node("n1").crash()
    while not sim.replica("n2").local.promise.number > 1:
        sim.deliver(sim.wire[0]) if sim.wire else sim.tick()
    sim.begin_promotion("n3")
    for _ in range(20):
        sim.run(50)
        assert not sim.replica("n3").leadership.deposed
    assert primaries(sim) == ["n3"]


def test_a_takeover_never_outbids_another_candidate():
    sim = three()
    sim.node("n1").crash()
    while not sim.replica("n2").local.promise.number > 1:
        sim.deliver(sim.wire[0]) if sim.wire else sim.tick()
    n3 = sim.replica("n3").local
    n3.promise_epoch(n3.promise._replace(number=5, candidate=n3.store))
    sim.flow()
    assert sim.role("n2") == "backup" and sim.replica("n2").local.promise.number == 2


@plain_cases(1)
@pytest.mark.parametrize(
    ("make", "promotability", "gives_way"),
    [(three, Promotability.REFUSED, True), (three, Promotability.UNKNOWN, False), (two, Promotability.REFUSED, False)],
)
def test_an_interim_primary_gives_way_if_pacemaker_would_not_promote_it(make, promotability, gives_way):
    sim = after_a_takeover(make)
    for name in backups(sim):
        sim.node(name).change_environment(promotability=promotability)
    for _ in range(3 * DONE_MS // 50):
        sim.run(50, *backups(sim))
        assert sim.replica("n2").leadership.pacemaker_role == "backup"
    assert [sim.role(name) for name in backups(sim)].count("primary") == (not gives_way)
    sim.run(2 * DONE_MS)  # the promoted node returns
    assert primaries(sim) == ["n1"]


def set_promotability(sim, name, promotability):
    sim.node(name).change_environment(promotability=promotability)
    sim.run(100, name)


def test_a_refused_interim_primary_that_is_alone_serves_no_client_until_it_is_allowed_again():
    sim = after_a_takeover(two)
    n2 = sim.replica("n2")
    n2.watch("watch", [n2.local.log.members.cluster, b"k", None, n2.local.state.revision], sim.now)
    for promotability in (Promotability.REFUSED, Promotability.UNKNOWN):
        set_promotability(sim, "n2", promotability)
        read = sim.read_key("n2")
        assert not writes(sim, "n2") and sim.read_result(read).status == "not_primary"
        assert Code.INTERIM_SUSPENDED in codes(sim, "n2") and not n2.serves_clients
    sim.run(2 * DONE_MS, "n2")
    assert sim.status("watch") == "no_quorum"
    set_promotability(sim, "n2", Promotability.ALLOWED)
    assert writes(sim, "n2") and Code.INTERIM_SUSPENDED not in codes(sim, "n2")


def test_a_promote_ends_the_suspension_at_once():
    sim = after_a_takeover(two)
    set_promotability(sim, "n2", Promotability.REFUSED)
    sim.replica("n2").leadership.promote(sim.now, sim.now + 1_000)
    assert sim.replica("n2").serves_clients and writes(sim, "n2")


def test_a_suspended_primary_readmits_its_peer_and_then_steps_down_even_without_a_further_answer():
    sim = after_a_takeover(two)
    sim.node("n1").crash()
    set_promotability(sim, "n2", Promotability.REFUSED)
    set_promotability(sim, "n2", Promotability.UNKNOWN)
    sim.start("n1")
    sim.show_running("n2", "n1")
    sim.run(5_000)
    assert len(sim.invariants.members.members) == 2 and not primaries(sim)


@pytest.mark.parametrize("is_revoke_in_flight", [False, True])
def test_no_lease_expires_during_a_suspension_and_each_has_its_full_ttl_afterward(is_revoke_in_flight):
    sim = after_a_takeover(two)
    n2, ttl_ms = sim.replica("n2"), 2_000
    n2.primary._append(COMMAND, msgpack.packb([0, 0, 0, "grant", 7, ttl_ms]))
    sim.run(ttl_ms - 500, "n2")
    set_promotability(sim, "n2", Promotability.REFUSED)
    sim.run(2 * ttl_ms, "n2")
    if is_revoke_in_flight:
        with patch.object(n2.primary, "_last_expiry_index", n2.local.commit + 1):
            set_promotability(sim, "n2", Promotability.ALLOWED)
            assert n2.primary.leases.needs_tick(sim.now)  # the timers are kept
    set_promotability(sim, "n2", Promotability.ALLOWED)
    sim.run(ttl_ms - 300, "n2")
    assert 7 in n2.local.state.leases
    sim.run(1_000, "n2")
    assert 7 not in n2.local.state.leases


def test_the_scheduler_is_to_assume_the_loss_of_the_primary_and_of_nodes_that_have_just_failed():
    sim = enable(bootstrapped(5))
    silence = sim.replica("n2").silence
    assert silence.nodes_assumed_lost(sim.now) == {"n1"}
    sim.node("n4").crash()
    sim.node("n5").stop()
    sim.run(2 * TAKEOVER_MS)
    assert silence.nodes_assumed_lost(sim.now) == {"n1", "n4"}
    assert silence.nodes_assumed_lost(sim.now + TAKEOVER_MS + LOSS_NOTICED_MS) == set()
    sim.replica("n1").leadership.demote(sim.now, 0)
    sim.run(500)
    assert silence.nodes_assumed_lost(sim.now) <= {"n4"}


def test_of_two_members_that_lose_each_other_the_primary_continues_and_its_peer_rejoins_without_a_restart():
    sim = two()
    run_apart(sim, TAKEOVER_MS + 200)
    assert writes(sim, "n1")
    run_apart(sim, 3 * DONE_MS)
    assert primaries(sim) == ["n1"] and sim.replica("n2").desired_score.score is None
    incarnation = sim.replica("n2").local.incarnation
    sim.run(PROBATION_MS_MIN + 1_000)
    assert len(sim.invariants.members.members) == 2 and sim.replica("n2").local.incarnation == incarnation


def test_a_replaced_primary_shows_no_score_until_it_has_rejoined():
    sim = two()
    n1 = sim.replica("n1")
    n1.score.on_replaced("n2", sim.now)  # a late answer
    sim.cut_from_witness = {"n1"}
    run_apart(sim, 2 * DONE_MS)
    assert primaries(sim) == ["n1", "n2"] and n1.desired_score.score == SCORE_PRIMARY
    for _ in range(2):
        n1.score.on_replaced("n2", sim.now)
        run_apart(sim, 100)
        assert n1.desired_score.score is None
    sim.demote("n1")
    sim.promote("n2", "n2")
    while not sim.invariants.members.number == n1.local.log.members_number == 4:
        assert n1.desired_score.score is None
        sim.run(50)
    sim.run(2 * DONE_MS)
    assert n1.desired_score.score == SCORE_IN_SYNC


def test_a_primary_that_was_not_replaced_after_all_gets_its_score_back():
    sim = two()
    sim.cut_from_witness = {"n1", "n2"}
    run_apart(sim, 2 * DONE_MS)
    sim.replica("n1").score.on_replaced("n2", sim.now)
    run_apart(sim, 100)
    sim.run(DONE_MS)
    assert sim.replica("n1").desired_score.score == SCORE_PRIMARY


def test_a_takeover_ends_no_lease_before_the_fencing():
    sim = two()
    for node in sim.nodes:
        node.change_environment(fenced_prefixes=(b"lock/",), boot=node.name.encode() * 8)
    sim.run(500)
    sim.node("n1").crash()
    sim.run(DONE_MS)
    n2 = sim.replica("n2")
    assert sim.role("n2") == "primary" and n2.fenced_boots.fenced is None
    assert n2.peer_checks.start_due_check(sim.now + 10_000) == "n1"
    sim.show_terminated("n2", "n1")
    sim.run(100)
    assert n2.fenced_boots.fenced == ("n1", b"n1" * 8)


def test_only_the_node_that_may_continue_may_fence_at_once_and_it_then_keeps_the_membership():
    sim = two()

    def may_fence():
        return [sim.replica(a).gate.permit_fencing(b, 5_000, sim.now) for a, b in (("n1", "n2"), ("n2", "n1"))]

    assert may_fence() == [False, False]
    sim.cut_from_witness = {"n1"}
    run_apart(sim, DONE_MS)
    assert may_fence() == [False, True]
    sim.cut_from_witness = set()
    sim.run(4_500)
    assert sim.invariants.members.away and not sim.replica("n1").gate.permit_fencing("n2", 5_000, sim.now)
    sim.show_running("n2", "n1")  # and no pending fencing
    sim.run(CALL_INTERVAL_MS)
    assert not sim.invariants.members.away


@plain_cases(1)
@pytest.mark.parametrize("make", [three, two])
def test_a_promoted_node_that_keeps_stalling_backs_off_and_its_peers_do_not(make):
    sim = make()
    for _ in range(FALSE_ALARMS_MAX + 1):
        sim.run(DONE_MS, *backups(sim))
        assert writes(sim, *backups(sim))
        sim.run(1_500)
    n1, n2 = sim.replica("n1"), sim.replica("n2")
    assert primaries(sim) == ["n2"] and n2.local.promise.number == 2 * FALSE_ALARMS_MAX
    assert n1.desired_score.if_replaceable and not n1.leadership.deposed and n2.desired_score.score == SCORE_INTERIM
    sim.run(TAKE_BACK_DELAY_MS - 3_000)  # Pacemaker does not move the role
    assert primaries(sim) == ["n1"]
    sim.run(DONE_MS, *backups(sim))
    sim.run(1_500)
    assert primaries(sim) == ["n2"]
    sim.node("n2").crash()
    sim.run(DONE_MS)
    assert primaries(sim) == ["n1"]  # the back-off delays no failover
    n1.lent_role.tick(sim.now + CALM_MS)
    assert not n1.lent_role._false_alarms


@only_long
def test_nodes_that_stall_in_turn_warn_while_that_keeps_a_lease_alive():
    sim, ttl_ms = two(), 8_000
    sim.send("n1", "grant", 7, ttl_ms)
    sim.run(100)

    def warns_after_stall():
        (successor,) = {*sim.names} - {*primaries(sim)}
        sim.run(DONE_MS, successor)
        sim.run(2_500)
        assert all(7 in node.running.local.state.leases for node in sim.nodes)
        return Code.TAKEOVERS_RENEW_LEASES in codes(sim, *primaries(sim))

    warnings = [warns_after_stall() for _ in range(2 * FALSE_ALARMS_MAX)]
    assert warnings[-1] and not any(warnings[:FALSE_ALARMS_MAX])
    for node in sim.nodes:  # the remedy
        node.change_environment(takeover_ms=3 * TAKEOVER_MS)
    sim.run(TAKE_BACK_DELAY_MS)
    (primary,) = primaries(sim)
    for stalled in 3 * sim.names:
        sim.run(DONE_MS, *({*sim.names} - {stalled}))
        sim.run(500)
    assert primaries(sim) == [primary] and not sim.replica(primary).local.state.leases
    assert Code.TAKEOVERS_RENEW_LEASES not in codes(sim, primary)


def step_until(sim, is_done):
    """Deliver one message at a time, and advance the time whenever none is in flight."""
    deadline_ms = sim.now + 5 * TAKEOVER_MS
    while not is_done():
        assert sim.now < deadline_ms
        sim.deliver(sim.wire[0]) if sim.wire else sim.tick()


def test_a_takeover_whose_barrier_times_out_is_tried_again_by_another_node():
    sim = three()
    sim.node("n1").crash()
    step_until(sim, lambda: sim.replica("n2").primary)
    while sim.replica("n2").primary:
        sim.flow_except("n2", "n3", Append | FetchReply)
        sim.tick()
    sim.run(DONE_MS)
    assert writes(sim, "n3", "n2")


@pytest.mark.parametrize("winner", ["n2", "n3"])
def test_a_takeover_lasts_as_long_as_a_survivor_catches_up(winner):
    sim = three()
    sim.node("n2").change_environment(bounds=SizeBounds(message_bytes=1))
    sim.node({"n2": "n3", "n3": "n2"}[winner]).change_environment(promotability=Promotability.REFUSED)
    for number in range(30):
        sim.propose("n1", b"%d" % number)
        sim.flow("n1", "n2")
    sim.node("n1").crash()
    began_ms = sim.now
    while not primaries(sim) and sim.now < began_ms + 10_000:
        for sent in [*sim.wire]:  # each message takes a tick
            sim.deliver(sent)
        sim.tick()
    assert sim.now - began_ms > TAKEOVER_MS + REELECTION_TIMEOUT_MS
    assert primaries(sim) == [winner] and sim.replica(winner).local.promise.number == 2


@plain_cases(1)
@pytest.mark.parametrize("make", [three, two])
@pytest.mark.parametrize("fate", ["dies", "is demoted", "stops"])
def test_only_a_fault_of_the_node_that_takes_its_role_back_leads_to_another_takeover(make, fate):
    sim = after_a_takeover(make)
    step_until(sim, lambda: not sim.replica("n2").primary)
    if fate == "dies":
        sim.node("n1").crash()
    else:
        sim.demote("n1")
    if fate == "stops":
        sim.node("n1").stop()
    sim.run(2 * DONE_MS)
    assert len(primaries(sim)) == (fate == "dies")


def set_disk_full(sim, name, is_full=True):
    sim.node(name).low_space_until_ms = 10**9 if is_full else 0


def test_a_node_without_disk_space_lets_a_peer_with_a_shorter_log_take_over():
    sim = three()
    set_disk_full(sim, "n2")
    assert writes(sim, "n1", "n2")
    sim.node("n1").crash()
    sim.run(DONE_MS)
    assert writes(sim, "n3", "n2") and sim.replica("n3").local.promise.number == 2


def test_an_interim_primary_without_disk_space_gives_way_once_a_peer_has_some():
    sim = after_a_takeover(three)
    sim.node("n1").crash()
    set_disk_full(sim, "n3")
    sim.run(500)
    set_disk_full(sim, "n2")
    sim.run(DONE_MS)
    assert primaries(sim) == ["n2"] and sim.replica("n2").local.promise.number == 2
    set_disk_full(sim, "n3", is_full=False)
    sim.run(2 * DONE_MS)
    assert writes(sim, "n3", "n2")


def test_a_promoted_node_without_disk_space_offers_its_role_and_is_not_promoted_again():
    sim = two()
    set_disk_full(sim, "n1")
    sim.run(100)
    assert sim.replica("n1").desired_score == (None, Code.NO_SPACE(), True)
    sim.demote("n1")
    sim.run(DONE_MS)
    assert sim.replica("n1").desired_score.score is None
    sim.promote("n2")
    sim.run(2 * DONE_MS)
    assert writes(sim, "n2", "n1") and sim.replica("n1").desired_score.score == SCORE_ELIGIBLE


def test_a_promoted_node_without_disk_space_does_not_take_its_role_back():
    sim = after_a_takeover(two)
    set_disk_full(sim, "n1")
    sim.run(2 * DONE_MS)
    assert writes(sim, "n2", "n1") and sim.replica("n1").takeover.has_lent_role


def test_a_primary_without_disk_space_leaves_the_claim_to_its_peer():
    sim = two()
    set_disk_full(sim, "n1")
    run_apart(sim, 2 * DONE_MS)
    assert writes(sim, "n2")


@only_long
def test_a_primary_whose_role_nobody_takes_does_not_keep_stepping_down():
    sim = after_a_takeover(three)
    sim.node("n1").crash()
    sim.replica("n3").turn.is_own_turn = lambda *_: False
    set_disk_full(sim, "n2")
    sim.run(YIELD_INTERVAL_MS_MAX)
    assert primaries(sim) == ["n2"] and sim.replica("n2").local.promise.number == 5  # after 0, 2 and 10 s


def test_the_wait_between_two_yields_is_short_again_after_a_calm_time():
    sim = after_a_takeover(three)
    turn = sim.replica("n2").turn
    turn.on_yield()
    sim.run(YIELD_INTERVAL_MS_MIN + YIELD_INTERVAL_MS_MAX, "n2", "n3")
    turn.on_yield()
    assert not turn.may_yield(sim.now)
    sim.run(YIELD_INTERVAL_MS_MIN, "n2", "n3")
    assert turn.may_yield(sim.now)


def test_a_primary_without_disk_space_yields_again_soon_if_its_peer_missed_the_first_turn():
    sim = after_a_takeover(three)
    sim.node("n1").crash()
    with patch.object(sim.replica("n3").turn, "is_own_turn", lambda *_: False):
        set_disk_full(sim, "n2")
        step_until(sim, lambda: primaries(sim) == ["n2"] and sim.replica("n2").local.promise.number == 3)
    sim.run(YIELD_INTERVAL_MS_MIN + DONE_MS)
    assert primaries(sim) == ["n3"]


def test_a_promote_of_a_node_without_disk_space_succeeds_although_a_takeover_is_faster():
    sim = three()
    set_disk_full(sim, "n3")
    sim.node("n1").crash()
    step_until(sim, lambda: sim.is_in_flight("n2", "n3", Seal))
    sim.begin_promotion("n3")
    sim.run(DONE_MS)
    assert primaries(sim) == ["n3"]


def test_a_canceled_candidacy_that_the_primary_never_noticed_does_not_disarm_its_backups():
    sim = enable(bootstrapped(5))
    sim.begin_promotion("n5")
    sim.flow_until("n5", "n2", Seal)
    sim.demote("n5")
    sim.drop()
    sim.run(600, *backups(sim))
    sim.node("n5").crash()
    sim.run(500)
    sim.node("n1").crash()
    sim.run(DONE_MS)
    assert primaries(sim) == ["n2"]


def test_a_node_that_does_not_hear_the_primary_learns_of_its_demote_from_a_peer():
    sim = three()
    sim.demote("n1")
    for _ in range(TAKEOVER_MS // 2 // 50):
        sim.flow_except("n1", "n3")
        sim.tick()
    n3 = sim.replica("n3")
    assert n3.silence.has_epoch_ended and n3.leadership.state is RoleState.BACKUP


def test_a_promoted_node_that_must_not_lead_loses_its_lent_role():
    sim = after_a_takeover(three)
    step_until(sim, lambda: sim.replica("n1").takeover.has_lent_role)
    sim.replica("n1").raft.store_conflict = lambda _: Code.FOREIGN_STORE(nodes="n3")
    sim.run(DONE_MS)
    assert sim.replica("n1").leadership.deposed


def test_a_goodbye_cancels_the_takeover_even_if_it_arrives_with_the_last_heartbeat():
    sim = three()
    sim.tick("n1", ms=HEARTBEAT_MS)
    sim.node("n1").stop()
    for sent in sim.wire:
        sim.node(sent.target).take((sent.sender, sent.message))
    sim.drop()
    sim.run(2 * DONE_MS)
    assert not primaries(sim)


@pytest.mark.parametrize("fault", ["receives nothing", "stalls"])
def test_a_failing_primary_does_not_claim_what_its_healthy_peer_will_need(fault):
    sim = two()
    if fault == "stalls":  # it runs again for a moment, and its own stall looks like a silence of its peer
        sim.run(TAKEOVER_MS + 100, "n2")
        run_apart(sim, 100)
    else:
        sim.cut_from_witness, sim.calls = {"n1"}, []
        run_apart(sim, TAKEOVER_MS + 200)
        (call,) = (call for name, call in sim.calls if name == "n1")
        sim.witnesses.execute(call)
    sim.node("n1").crash()
    sim.run(DONE_MS)
    assert primaries(sim) == ["n2"]


def test_a_peer_that_returns_with_a_new_disk_is_not_taken_for_silent():
    sim = two()
    sim.node("n2").wipe()
    sim.start("n2")
    for _ in range(DONE_MS // 50):
        sim.run(50)
        assert not sim.replica("n1").takeover.is_peer_suspected
    assert primaries(sim) == ["n1"]


@pytest.mark.parametrize("fails_again", [False, True])
def test_no_monitor_fails_while_the_promoted_node_outbids_a_takeover(fails_again):
    sim = three()
    while sim.replica("n2").local.promise.number == 1:
        sim.drop(target="n1")
        sim.deliver(sim.wire[0]) if sim.wire else sim.tick("n2", "n3")
    while sim.role("n1") == "primary":
        sim.drop(kind=Seal)
        sim.deliver(sim.wire[0]) if sim.wire else sim.tick("n1")
    if fails_again:
        run_apart(sim, DONE_MS, ("n2", "n3"))
    agent = AgentRequests(sim.replica("n1"), Mock(), Mock(), Mock())
    for _ in range(300):
        sim.deliver(sim.wire[0]) if sim.wire else sim.tick()
        assert agent.monitor(sim.now) == (OCF_RUNNING_PROMOTED, "")
    assert primaries(sim) == ["n1"]


def test_no_monitor_fails_while_a_primary_without_the_parameter_replaces_its_epoch():
    sim = bootstrapped(3)
    n3 = sim.replica("n3")
    n3.raft.backup = None
    n3.local.promise_epoch(n3.local.promise._replace(number=2, candidate=n3.local.store))
    agent = AgentRequests(sim.replica("n1"), Mock(), Mock(), Mock())
    for _ in range(100):
        sim.deliver(sim.wire[0]) if sim.wire else sim.tick()
        assert agent.monitor(sim.now) == (OCF_RUNNING_PROMOTED, "")
    assert primaries(sim) == ["n1"] and sim.replica("n1").local.promise.number == 3


def test_an_interim_primary_does_not_yield_on_a_reply_from_before_its_election():
    sim = after_a_takeover(three)
    n2 = sim.replica("n2")
    assert not n2.turn.may_yield(sim.now)
    sim.run(500, "n2", "n3")
    assert n2.turn.may_yield(sim.now)

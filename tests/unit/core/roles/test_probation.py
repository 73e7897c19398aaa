"""Scripted tests of a peer that holds writes up, and of its probation (protocol.md, O14 and O15)."""

import re
from unittest.mock import patch

import pytest
from simulator.witness import witnessed_pair
from support.marks import only_long, plain_cases
from support.statuses import health_of

from food.conditions.catalog import Code
from food.conditions.problems import Report, combine
from food.core.environment import Promotability
from food.core.raft.messages import Ack, Append, FetchReply, Heartbeat, PollReply, TakeoverFlag
from food.core.raft_node import RaftNode
from food.core.roles.ack_gap import BYTES_PER_MS_MIN, OWN_SYNCS_ALLOWED
from food.core.roles.probation import (
    CLAIM_MS_MAX,
    PROBATION_MS_MAX,
    PROBATION_MS_MIN,
    RELAPSE_MS,
    REPLY_SYNCS_MAX,
    WAIVER_MS,
)
from food.daemon.control.successor_wait import SuccessorWait
from food.daemon.health.failover import is_bypassable
from food.daemon.health.food_state import conditions_for_peers
from food.daemon.health.status import health_status
from food.shared.health import member_reports

pytestmark = pytest.mark.quick

TAKEOVER_MS = 1_000
SLACK_MS = 400  # for the claim, a poll and a tick
BLOCKED_CONNECTION = Append | FetchReply | Heartbeat  # a lost large packet also blocks what follows it
LOST_ENTRIES = Append | FetchReply  # heartbeats and their Acks still pass


def pair():
    sim = witnessed_pair()
    for node in sim.nodes:
        node.change_environment(takeover_ms=TAKEOVER_MS, promotability=Promotability.ALLOWED)
    sim.run(500)
    return sim


def run(sim, ms, lost=None):
    """Advance time, and lose the primary's messages of the kinds `lost`. Polls always pass."""
    for _ in range(ms // 50):
        sim.tick()
        sim.flow_except("n1", "n2", lost) if lost else sim.flow()
        sim.show_running("n1", "n2")


def is_alone(sim):
    return len(sim.replica("n1").local.voters) == 1


def codes(sim):
    return {condition.code for condition in sim.node("n1").health.conditions(sim.now)}


def drop_peer(sim, lost=BLOCKED_CONNECTION):
    sim.propose("n1", value := b"%d" % sim.now)
    run(sim, TAKEOVER_MS + SLACK_MS, lost)
    assert is_alone(sim) and sim.write_status(value) == 0
    return sim


def time_to_rejoin_ms(sim):
    began_ms = sim.now
    while is_alone(sim):
        assert sim.now - began_ms < 2 * PROBATION_MS_MAX
        run(sim, 50)
    waited_ms = sim.now - began_ms
    run(sim, 500)
    return waited_ms


@plain_cases(1)
@pytest.mark.parametrize("lost", [BLOCKED_CONNECTION, LOST_ENTRIES])
def test_a_peer_that_answers_polls_but_gets_no_entry_is_dropped_and_stays_out_until_it_keeps_up(lost):
    sim = drop_peer(pair(), lost)
    run(sim, PROBATION_MS_MIN + 1_000, lost)
    assert is_alone(sim) and Code.PEER_ON_PROBATION in codes(sim)
    assert 0 <= time_to_rejoin_ms(sim) - PROBATION_MS_MIN + SLACK_MS <= 2 * SLACK_MS
    assert Code.PEER_ON_PROBATION not in codes(sim)


def test_both_nodes_give_the_probation_as_the_reason_and_the_status_counts_it_down():
    sim = pair()
    healths = {name: health_of(sim.replica(name)) for name in ("n1", "n2")}
    drop_peer(sim, LOST_ENTRIES)
    seen = []
    for _ in range(2):
        run(sim, 1_500)
        for health in healths.values():
            health.problems = conditions_for_peers(health.conditions(sim.now))
        run(sim, 500)
        for health in healths.values():
            assert Code.PEER_ON_PROBATION(node="n2", time="5 s").text in health.state_summary(sim.now)
        status = health_status(sim.replica("n1"), healths["n1"], sim.now)
        reports = [
            *member_reports(status),
            *(Report(node, one) for node, all in status.conditions.items() for one in all),
        ]
        (text,) = (problem.text() for problem in combine(reports) if "probation" in problem.text())
        seen.append(int(re.search(r"^n2 is on probation .* another (\d) s", text)[1]))
    assert seen[0] - seen[1] == 2


def test_a_peer_stays_a_member_while_no_entry_waits():
    sim = pair()
    run(sim, 3 * TAKEOVER_MS, Heartbeat)
    assert not is_alone(sim)


@pytest.mark.parametrize(("sync_ms", "is_dropped"), [(400, False), (800, True)])
def test_the_repeated_acks_of_a_busy_peer_count_unless_its_syncs_take_over_half_of_the_limit(sync_ms, is_dropped):
    sim = pair()
    sim.node("n2").change_environment(sync_ms=sync_ms)
    sim.run(500)
    n1, n2 = sim.replica("n1"), sim.replica("n2")
    repeated = Ack(n1.primary.epoch, n2.backup.matched, 0)
    sim.propose("n1", b"waits")
    for _ in range(4):
        sim.run(800, "n1")
        n1.step(n2.local.member, repeated, sim.now)
    assert is_alone(sim) == is_dropped


@pytest.mark.parametrize(("sync_ms", "size_kib"), [(200, 0), (0, 800)])
def test_the_peer_gets_more_time_beside_a_slow_primary_and_for_a_large_entry(sync_ms, size_kib):
    sim = pair()
    sim.node("n1").change_environment(sync_ms=sync_ms)
    sim.propose("n1", b"x" * size_kib * 1024)
    run(sim, TAKEOVER_MS + OWN_SYNCS_ALLOWED * sync_ms + size_kib * 1024 // BYTES_PER_MS_MIN - 200, BLOCKED_CONNECTION)
    assert not is_alone(sim)
    run(sim, 200 + SLACK_MS, BLOCKED_CONNECTION)
    assert is_alone(sim)


def test_a_peer_that_needs_a_snapshot_gets_the_time_of_a_full_message():
    sim = drop_peer(pair())
    n1 = sim.replica("n1")
    n1.local.log.compact(n1.local.commit)
    gap_ms = n1.probation.gap.stuck_ms(sim.now)
    assert not n1.probation.gap.exceeds(gap_ms - 100, sim.now)
    assert n1.probation.gap.exceeds(gap_ms - 600, sim.now)


def test_the_primarys_own_stall_is_not_the_peers_fault():
    sim = pair()
    sim.propose("n1", b"waits")
    sim.drop()
    sim.now += TAKEOVER_MS + 200
    run(sim, TAKEOVER_MS // 2, BLOCKED_CONNECTION)
    assert not is_alone(sim)


@plain_cases(1)
@pytest.mark.parametrize("lost", [BLOCKED_CONNECTION, LOST_ENTRIES])
@pytest.mark.parametrize("running_ms", [0, TAKEOVER_MS // 2])
def test_the_primarys_stalls_neither_restart_nor_stop_the_gap(lost, running_ms):
    sim = pair()
    sim.propose("n1", b"waits")
    sim.drop()
    for _ in range(8):
        sim.tick()
        sim.now += TAKEOVER_MS // 2  # the peer's messages wait meanwhile
        sim.flow_except("n1", "n2", lost)
        run(sim, running_ms, lost)
    assert is_alone(sim)


def test_an_ack_just_before_a_stall_of_the_primary_restarts_the_gap():
    sim = pair()
    n1, n2 = sim.replica("n1"), sim.replica("n2")
    repeated = Ack(n1.primary.epoch, n2.backup.matched, 0)
    sim.propose("n1", b"waits")
    run(sim, TAKEOVER_MS - 150, BLOCKED_CONNECTION)
    n1.step(n2.local.member, repeated, sim.now)
    sim.now += 600
    run(sim, TAKEOVER_MS // 2, BLOCKED_CONNECTION)
    assert not n1.probation.is_member_holding_writes_up(sim.now) and not is_alone(sim)


def test_a_peer_that_has_stopped_voting_is_not_dropped():
    sim = pair()
    sim.propose("n1", b"waits")
    with patch.object(RaftNode, "votes", property(lambda raft: raft.primary is not None)):
        run(sim, 3 * TAKEOVER_MS)
    assert not is_alone(sim) and sim.write_status(b"waits") is None


def test_a_claimed_membership_is_not_renewed_while_entries_do_not_reach_the_peer():
    sim = pair()
    n1 = sim.replica("n1")
    sim.propose("n1", b"waits")
    run(sim, TAKEOVER_MS // 2, LOST_ENTRIES)
    n1.witness.on_renunciation(sim.replica("n2").local.member, n1.local.log.members_number)
    run(sim, TAKEOVER_MS, LOST_ENTRIES)
    assert sim.write_status(b"waits") == 0


def test_the_probation_doubles_with_each_relapse_up_to_a_limit_and_is_short_again_after_a_calm_time(monkeypatch):
    monkeypatch.setattr("food.core.roles.probation.PROBATION_MS_MAX", 3 * PROBATION_MS_MIN)
    sim = pair()
    lengths = [round(time_to_rejoin_ms(drop_peer(sim)) / PROBATION_MS_MIN) for _ in range(3)]
    sim.replica("n1").probation._passed_ms -= RELAPSE_MS
    lengths.append(round(time_to_rejoin_ms(drop_peer(sim)) / PROBATION_MS_MIN))
    assert lengths == [1, 2, 3, 1]


def begin_rejoin(sim):
    while is_alone(sim):
        sim.flow()
        sim.show_running("n1", "n2")
        sim.tick()


@only_long
def test_a_failed_rejoin_is_a_relapse():
    sim = drop_peer(pair())
    begin_rejoin(sim)
    run(sim, sim.replica("n1").environment.isolation_ms + SLACK_MS, BLOCKED_CONNECTION)
    assert round(time_to_rejoin_ms(sim) / PROBATION_MS_MIN) == 2


def announce_fencing(sim):
    sim.replica("n2").gate.flags = lambda _: TakeoverFlag.FENCING


def fill_disk(sim):
    sim.node("n1").low_space_until_ms = 10**9


def ask_like_foodctl(sim):
    for name in sim.names:
        sim.replica(name).end_probation(name, sim.now)
    sim.run_iteration()
    assert (sim.status("n1"), sim.status("n2")) == (0, "not_primary")


EXITS = {
    "a demote": lambda sim: SuccessorWait(sim.replica("n1"), sim.now).awaited_node(sim.now),
    "a switchover or a restart": ask_like_foodctl,
    "a new process of the peer": lambda sim: sim.restart("n2"),
    "the peer's fencing of this node": announce_fencing,
    "a full disk": fill_disk,
    "no takeover": lambda sim: sim.node("n1").change_environment(takeover_ms=0),
}


@plain_cases(2)
@pytest.mark.parametrize("name", EXITS)
def test_a_probation_ends_early(name):
    sim = drop_peer(pair())
    EXITS[name](sim)
    assert time_to_rejoin_ms(sim) < PROBATION_MS_MIN // 2


def test_a_stop_without_a_demote_first_lets_the_peer_rejoin():
    sim = drop_peer(pair())
    stop = SuccessorWait(sim.replica("n1"), sim.now)
    while stop.advance_stop(sim.now):
        run(sim, 50)
    assert sim.replica("n2").pair.paired_peer()


def test_a_demote_waits_for_a_peer_that_replies_late_because_of_its_disk():
    sim = drop_peer(pair())
    sim.node("n2").change_environment(sync_ms=300)
    run(sim, 500)
    demote = SuccessorWait(sim.replica("n1"), sim.now)
    assert demote.awaited_node(sim.now) == "n2"
    while sim.invariants.members.away:
        run(sim, 50)
    sim.run(TAKEOVER_MS + REPLY_SYNCS_MAX * 300 - SLACK_MS, "n1")
    assert not is_alone(sim) and demote.awaited_node(sim.now) == "n2"
    sim.run(2 * SLACK_MS, "n1")
    assert is_alone(sim)


def test_the_rules_apply_again_if_the_primary_does_not_leave_after_all():
    sim = pair()
    sim.replica("n1").probation.waive(sim.now - WAIVER_MS + 2 * TAKEOVER_MS)
    sim.propose("n1", b"waits")
    run(sim, 3 * TAKEOVER_MS - 100, BLOCKED_CONNECTION)
    assert not is_alone(sim)
    run(sim, SLACK_MS, BLOCKED_CONNECTION)
    assert is_alone(sim)


def test_a_dropped_node_is_spared_in_a_stall_before_it_has_polled_the_primary_again():
    sim = pair()
    sim.propose("n1", b"waits")
    sim.run(TAKEOVER_MS + SLACK_MS, "n1")
    while not sim.replica("n2").local.log.members.away:
        sim.tick()
        sim.flow_except("n1", "n2", PollReply)
    assert is_bypassable(sim.replica("n2"))


def test_a_silent_peer_is_reported_as_away():
    sim = pair()
    sim.node("n2").crash()
    sim.run(PROBATION_MS_MIN + 500)
    assert is_alone(sim) and Code.PEER_ON_PROBATION not in codes(sim)


def run_with_slow_peer(sim, ms, sync_ms, *, witness_ms=0):
    """Advance time while the peer takes `sync_ms` for each save, during which it sends and receives nothing."""
    n1, n2 = sim.node("n1"), sim.node("n2")
    n2.change_environment(sync_ms=sync_ms)
    busy_until_ms = 0
    witness_replies = {}  # by the time at which they arrive
    for _ in range(ms // 50):
        sim.now += 50
        if reply := witness_replies.pop(sim.now, None):
            n1.running.witness.on_reply(reply)
        n1.run_iteration()
        if call := n1.running.witness.start_due_call(sim.now):
            witness_replies[sim.now + 50 + witness_ms] = sim.witnesses.execute(call)
        if sim.now < busy_until_ms:
            continue
        for message in [one for one in sim.wire if one.source == "n2"]:
            sim.deliver(message)
        saved = n2.disk.last
        for message in [one for one in sim.wire if one.source == "n1"]:
            sim.wire.remove(message)
            n2.take((message.sender, message.message))
        n2.run_iteration()
        if n2.disk.last != saved:
            busy_until_ms = sim.now + sync_ms
        sim.show_running("n1", "n2")


def test_a_peer_whose_syncs_take_almost_half_of_the_limit_returns_beside_occasional_writes():
    sim = drop_peer(pair())
    for pause_ms in range(1_000, 1_400, 50):
        sim.propose("n1", b"%d" % sim.now)
        run_with_slow_peer(sim, pause_ms, TAKEOVER_MS // 2 - 50)
    assert not is_alone(sim)


def test_a_peer_whose_syncs_are_close_to_the_limit_stays_out():
    sim = drop_peer(pair())
    sim.node("n1").change_environment(sync_ms=40)
    for _ in range(3 * PROBATION_MS_MIN // 1_000):
        sim.propose("n1", b"%d" % sim.now)
        run_with_slow_peer(sim, 1_000, TAKEOVER_MS // 2 + 50)
        assert is_alone(sim)


def test_a_claim_that_lands_after_the_gap_still_drops_the_peer():
    sim = pair()
    number = sim.invariants.members.number
    sim.propose("n1", b"waits")
    run_with_slow_peer(sim, 3_000, TAKEOVER_MS + 200, witness_ms=300)
    assert is_alone(sim) and sim.invariants.members.number == number + 1


@only_long
def test_a_peer_that_has_kept_up_since_the_witness_failed_stays_a_member():
    sim = pair()
    sim.cut_from_witness = {"n1"}
    sim.propose("n1", b"waits")
    run(sim, TAKEOVER_MS + SLACK_MS, BLOCKED_CONNECTION)
    run(sim, CLAIM_MS_MAX + SLACK_MS)
    sim.cut_from_witness = set()
    run(sim, 2 * CLAIM_MS_MAX)
    assert not is_alone(sim) and sim.write_status(b"waits") == 0


@plain_cases(1)
@pytest.mark.parametrize("slow_node", ["n1", "n2"])
def test_a_rejoin_gets_more_time_beside_a_slow_disk(slow_node):
    sim = drop_peer(pair())
    sim.node(slow_node).change_environment(sync_ms=300)
    begin_rejoin(sim)
    run(sim, sim.replica("n1").environment.isolation_ms + OWN_SYNCS_ALLOWED * 300 - 100, BLOCKED_CONNECTION)
    assert not is_alone(sim)
    run(sim, 200, BLOCKED_CONNECTION)
    assert is_alone(sim)


def test_restarts_of_the_peer_are_no_relapses():
    sim = drop_peer(pair())
    time_to_rejoin_ms(sim)
    sim.node("n2").stop()
    sim.flow()
    sim.run(500)
    assert is_alone(sim)
    sim.start("n2")
    sim.node("n2").change_environment(takeover_ms=TAKEOVER_MS)
    time_to_rejoin_ms(sim)
    assert round(time_to_rejoin_ms(drop_peer(sim)) / PROBATION_MS_MIN) == 2


def test_a_peer_that_has_stopped_is_reported_as_stopped():
    sim = pair()
    sim.node("n2").stop()
    sim.run(1_000)
    texts = {condition.code: condition.text for condition in sim.node("n1").health.conditions(sim.now)}
    assert "n2 stopped" in texts[Code.ALONE] and Code.PEER_ON_PROBATION not in texts

"""The long wait of the fence gate (protocol.md, O10), in generated and scripted fence races."""

import random

import pytest
from simulator.fence_race import BOUND_MS, LIMIT_MS, PEER, POWER_OFF_MS, STEP_MS, FenceRace
from support.long import SEED, size
from support.marks import only_long, plain_cases

from food.core.environment import Promotability
from food.core.two_nodes.fence_gate import ANNOUNCED_FENCING_MS
from food.core.two_nodes.gate_wait import GateWait
from food.core.two_nodes.record_history import RecordActivity
from food.core.two_nodes.witness import CALL_INTERVAL_MS

pytestmark = pytest.mark.quick

EVIDENCE_MS = 2 * CALL_INTERVAL_MS + STEP_MS  # by then the loser has read the record twice
END_MS = EVIDENCE_MS + LIMIT_MS + BOUND_MS  # of a gate whose peer serves alone from its start
NOTICE_MS = BOUND_MS + 3 * CALL_INTERVAL_MS  # to find the record unchanged
WINNER_DIES_WHILE_FENCING = 14231755  # a seed


def schedule(rng, race, winner):
    """Return random events, each with the time since the loser's gate began."""

    def winner_fences():
        hangs_ms = rng.choice([0, rng.randrange(60_000)])
        race.request_fencing(winner, hangs_ms=hangs_ms, works=rng.random() < 0.6, asks=rng.random() < 0.6)

    faults = [
        lambda: setattr(race, "is_cut", False),
        lambda: race.power_off(winner),
        lambda: race.restart_daemon(PEER[winner]),
        lambda: race.sim.cut_from_witness.update(PEER),
        lambda: race.sim.cut_from_witness.add(PEER[winner]),
        *[lambda: race.sim.cut_from_witness.clear()] * 3,
    ]
    events = [(rng.randrange(EVIDENCE_MS, 70_000, STEP_MS), fault) for fault in faults if rng.random() < 0.5]
    return [*events, (rng.randrange(0, rng.choice([5_000, LIMIT_MS]), STEP_MS), winner_fences)]


@pytest.mark.parametrize("seed", [WINNER_DIES_WHILE_FENCING, *range(SEED, SEED + size(1, 40, 40))])
def test_no_schedule_turns_off_the_node_that_serves_or_spares_a_dead_one(seed):
    rng, race = random.Random(seed), FenceRace()
    winner, loser = rng.sample(sorted(PEER), 2)
    race.split(winner)
    race.run(rng.randrange(4_000))
    fencing, events, quiet_ms = race.request_fencing(loser), schedule(rng, race, winner), 0
    announced_until_ms = 0  # a dead winner's device may still act, if the loser has heard of its fencing
    while fencing.passed_ms is None and loser not in race.off:
        elapsed_ms = race.sim.now - fencing.began_ms
        assert elapsed_ms < END_MS
        for event in (event for at_ms, event in events if at_ms == elapsed_ms):
            event()
            quiet_ms = 0
        is_visibly_dead = winner in race.off and not race.sim.cut_from_witness
        is_fencing = winner in race.fencings and race.fencings[winner].is_pending
        can_rejoin = not race.is_cut and not race.off and not is_fencing and loser not in race.sim.cut_from_witness
        quiet_ms = quiet_ms + STEP_MS if is_visibly_dead or can_rejoin else 0
        if is_fencing and not race.is_cut:
            announced_until_ms = elapsed_ms + ANNOUNCED_FENCING_MS
        is_threatened = winner in race.off and elapsed_ms <= announced_until_ms
        assert quiet_ms <= NOTICE_MS or is_threatened, "the gate waits without a reason"
        race.run(STEP_MS)
    if fencing.waited_ms is None:
        return
    if fencing.waited_ms >= LIMIT_MS + BOUND_MS:  # Excuse.FAILED_DEVICE
        return
    assert fencing.waited_ms >= BOUND_MS and not race.serves_alone(winner)
    has_died = winner in race.off
    race.run(3 * POWER_OFF_MS)
    assert winner in race.off and (has_died or loser not in race.off)


@only_long
@pytest.mark.parametrize("situation", ["healthy", "dead winner"])
def test_a_record_without_evidence_ends_the_wait_exactly_at_the_bound(situation):
    race = FenceRace()
    if situation != "healthy":
        race.split("n1")
        race.run(EVIDENCE_MS)
    if situation == "dead winner":
        race.power_off("n1")
    race.run(CALL_INTERVAL_MS + STEP_MS)
    fencings = [race.request_fencing(name, asks=False) for name in PEER if name not in race.off]
    race.run(BOUND_MS)
    assert {fencing.waited_ms for fencing in fencings} == {BOUND_MS}


@only_long
def test_only_the_limit_ends_the_wait_after_an_outage_of_the_witness_and_a_restart():
    race = FenceRace()
    race.split("n1")
    fencing = race.request_fencing("n2")
    race.run(EVIDENCE_MS)
    for unreachable, ms in (({"n1"}, 4_000), ({"n1", "n2"}, 2 * BOUND_MS), ({"n1"}, 4_000), ({"n2"}, 0)):
        race.sim.cut_from_witness = unreachable
        race.run(ms)
    race.restart_daemon("n2")
    race.run(fencing.began_ms + END_MS - race.sim.now)
    assert fencing.waited_ms >= LIMIT_MS + BOUND_MS


def test_evidence_after_a_rejoin_begins_the_long_wait_again():
    wait = GateWait(BOUND_MS, LIMIT_MS, 2 * LIMIT_MS + BOUND_MS)
    alone = RecordActivity(own_number=0, required_number=2, changed_ago_ms=0, unchanged_ms=0, can_survive_peer=False)
    wait.on_daemon_reply(alone, 20_000)
    wait.on_daemon_reply(alone, 30_000)
    assert wait.end_ms == 20_000 + LIMIT_MS + BOUND_MS
    wait.on_daemon_reply(alone._replace(own_number=3, required_number=3, can_survive_peer=True), 40_000)
    assert wait.end_ms == LIMIT_MS
    wait.on_daemon_reply(alone._replace(own_number=3, required_number=4), 50_000)
    assert wait.end_ms == 50_000 + LIMIT_MS + BOUND_MS


def waiting_race():
    """Return a race in which n2 has waited beyond its bound, and n2's fencing, whose device has a delay."""
    race = FenceRace()
    race.split("n1")
    fencing = race.request_fencing("n2", hangs_ms=5_000)
    race.run(BOUND_MS)
    return race, fencing


@pytest.mark.parametrize("up_ms", size([2_000], range(100, 5_000, 200), range(100, 8_000, 100)))
def test_a_link_that_returns_only_briefly_leaves_one_node_that_serves(up_ms):
    race, _ = waiting_race()
    race.is_cut = False
    race.run(up_ms)
    race.is_cut = True
    race.run(4_000)
    race.request_fencing("n1")
    while not race.off:
        race.run(STEP_MS)
    race.run(BOUND_MS)
    (survivor,) = PEER.keys() - race.off
    assert race.serves_alone(survivor)


@only_long
def test_a_rejoin_ends_the_wait_only_if_this_node_could_claim_and_is_not_being_fenced():
    race, fencing = waiting_race()
    race.sim.cut_from_witness = set(PEER)
    race.run(EVIDENCE_MS)
    race.is_cut = False
    race.run(3_000)
    assert not race.sim.invariants.members.away
    race.request_fencing("n1")
    race.run(5_000)
    race.sim.cut_from_witness = set()
    race.run(BOUND_MS)
    assert race.off == {"n2"} and fencing.passed_ms is None


def test_the_replies_of_a_winner_that_has_lost_the_witness_are_evidence():
    race, fencing = waiting_race()
    race.request_fencing("n1", hangs_ms=LIMIT_MS)
    race.run(STEP_MS)
    race.is_cut, race.sim.cut_from_witness = False, {"n1"}
    race.run(NOTICE_MS)
    assert race.serves_alone("n1") and fencing.passed_ms is None


def test_evidence_from_a_daemon_that_then_fails_does_not_cancel_the_head_start_of_the_usual_delays():
    race = FenceRace()
    race.split("n1")
    race.request_fencing("n2")
    race.run(CALL_INTERVAL_MS + STEP_MS)
    race.sim.node("n1").crash()
    race.run(1_000)
    race.request_fencing("n1")
    race.run(3 * BOUND_MS)
    assert race.off == {"n2"}


def test_a_claim_is_evidence_before_the_record_shows_the_next_membership():
    race = FenceRace()
    fencing, race.is_cut = race.request_fencing("n2"), True
    race.run(3_500)
    assert race.sim.record().claimant_node == "n1" and fencing.wait.is_extended(BOUND_MS)


@only_long
def test_a_gate_without_the_witness_ends_at_its_bound_while_it_hears_its_peer():
    race = FenceRace()
    race.sim.cut_from_witness = {"n1"}
    race.run(EVIDENCE_MS)
    fencing = race.request_fencing("n1")
    race.run(BOUND_MS + STEP_MS)
    assert fencing.waited_ms == BOUND_MS


@plain_cases(1)
@pytest.mark.parametrize("is_confirmed_before", [False, True])
def test_only_a_confirmation_during_the_wait_ends_it(is_confirmed_before):
    race = FenceRace()
    race.sim.cut_from_witness = set(PEER)
    race.power_off("n1")
    race.confirmed = {"n1"} if is_confirmed_before else set()
    race.run(6_000)
    fencing = race.request_fencing("n2")
    race.run(2 * BOUND_MS)
    assert fencing.passed_ms is None
    race.confirmed = {"n1"}
    race.run(2_000)
    assert (fencing.passed_ms is None) == is_confirmed_before


def blind_race():
    """Return a race whose only switch has failed, and both fencings. n1 has the head start of the usual delays."""
    race = FenceRace()
    race.is_cut, race.sim.cut_from_witness = True, set(PEER)
    race.run(6_000)
    first = race.request_fencing("n1")
    race.run(5_000)
    return race, first, race.request_fencing("n2")


@only_long
@pytest.mark.parametrize("takeover_ms", [1_000, 0], ids=["repair", "removal of the takeover"])
def test_an_event_that_both_gates_see_ends_neither_wait(takeover_ms):
    race, first, second = blind_race()
    race.run(BOUND_MS + STEP_MS)
    race.is_cut = False
    race.run(1_000)
    race.sim.cut_from_witness = set()
    for name in PEER:
        race.sim.node(name).change_environment(takeover_ms=takeover_ms)
    race.run(LIMIT_MS)
    assert (first.waited_ms, second.waited_ms, race.off) == (LIMIT_MS, None, {"n2"})


@pytest.mark.parametrize("left_bounds, is_ended", [(4, True), (1.9, False)])
def test_a_claim_ends_a_blind_wait_after_one_bound_unless_the_limit_is_near(left_bounds, is_ended):
    race, _, fencing = blind_race()
    race.run(LIMIT_MS - int(left_bounds * BOUND_MS))
    race.sim.cut_from_witness = {"n1"}
    returned_ms = race.sim.now
    race.run(2 * BOUND_MS)
    assert race.off == {"n1" if is_ended else "n2"}
    assert not is_ended or fencing.passed_ms - returned_ms >= BOUND_MS


@only_long
@pytest.mark.parametrize("left_bounds, takes_over", [(4, True), (1.5, False)])
def test_a_blind_wait_prevents_a_takeover_only_near_its_limit(left_bounds, takes_over):
    race, _, _ = blind_race()
    race.run(BOUND_MS + STEP_MS)
    race.is_cut = False
    race.run(1_000)
    race.sim.cut_from_witness = set()
    race.run(LIMIT_MS - int((left_bounds + 1) * BOUND_MS))
    race.is_cut = True
    race.run(3_000)
    assert race.serves_alone("n1") == takes_over


@pytest.mark.parametrize("is_dead", [False, True])
def test_the_gate_of_an_empty_store_reads_the_witness_itself(is_dead):
    race = FenceRace()
    race.split("n1")
    race.sim.node("n2").wipe()
    race.restart_daemon("n2")
    if is_dead:
        race.power_off("n1")
    fencing = race.request_fencing("n2")
    race.run(2 * BOUND_MS)
    assert fencing.waited_ms == (BOUND_MS if is_dead else None)


@only_long
def test_a_peers_report_of_no_witness_is_void_once_the_witness_has_answered():
    race = FenceRace()
    race.sim.cut_from_witness = set(PEER)
    race.run(EVIDENCE_MS)
    race.is_cut, race.sim.cut_from_witness = True, {"n1"}
    race.sim.node("n2").change_environment(promotability=Promotability.REFUSED)
    race.run(EVIDENCE_MS)
    race.sim.cut_from_witness = {"n2"}
    fencing = race.request_fencing("n2")
    race.run(2 * BOUND_MS)
    assert race.serves_alone("n1") and fencing.passed_ms is None


@only_long
def test_a_claim_ends_no_blind_wait_if_the_peer_relies_on_this_nodes_lack_of_the_witness():
    race = FenceRace()
    race.sim.cut_from_witness = {"n1"}
    race.run(EVIDENCE_MS)
    race.is_cut, race.sim.cut_from_witness = True, set(PEER)
    race.request_fencing("n1")
    race.run(2 * BOUND_MS)
    race.sim.cut_from_witness = {"n2"}
    race.request_fencing("n2")  # a busy DC, whose bound ends one bound after the claim
    race.run(2 * BOUND_MS)
    assert race.off == {"n1"}

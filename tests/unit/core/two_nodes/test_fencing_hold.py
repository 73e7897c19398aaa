"""The membership stays as it is while the peer is being fenced (protocol.md, O9)."""

import pytest
from simulator.fence_race import BOUND_MS, FenceRace

from food.core.two_nodes.fencing_hold import CHECK_WAIT_MS_MAX, FRESH_CHECK_MS, PENDING_MS_MAX, FencingHold
from food.core.two_nodes.proof import PeerCheck

pytestmark = pytest.mark.quick

IDLE = PeerCheck("n2", None, False, False, False, False, fencing_pending=False)
PENDING = IDLE._replace(fencing_pending=True)


@pytest.mark.parametrize("restarts", [False, True], ids=["without permission", "after a restart"])
def test_the_peer_rejoins_only_once_its_fencing_has_ended(restarts):
    race = FenceRace()
    race.split("n1")
    fencing = race.request_fencing("n1", hangs_ms=2 * BOUND_MS, works=False, asks=restarts)
    race.run(FRESH_CHECK_MS)
    race.is_cut = False
    if restarts:
        race.restart_daemon("n1")
        race.run(1_000)
        race.sim.promote("n1")
    while fencing.is_pending:
        assert race.serves_alone("n1")
        race.run(500)
    race.run(2_000)
    assert not race.sim.invariants.members.away


@pytest.mark.parametrize("renouncing, is_renewed", [("n2", False), ("n1", True)])
def test_a_fencing_holds_up_only_a_renewal_that_would_end_this_nodes_right(renouncing, is_renewed):
    race = FenceRace()
    members = race.sim.invariants.members
    race.run(FRESH_CHECK_MS)
    race.request_fencing("n1", asks=False)
    race.sim.replica(renouncing).witness.renounce(members)
    race.run(5_000)
    assert (race.sim.invariants.members != members) == is_renewed


def test_a_fencing_that_the_gate_has_shown_holds_until_a_later_peer_check_shows_none():
    hold = FencingHold()
    hold.on_gate_request(1_000)
    hold.on_peer_check(IDLE, 999)
    assert hold.is_active(PENDING_MS_MAX)
    hold.on_peer_check(IDLE, 1_001)
    assert not hold.is_active(1_002)


def test_a_quorum_devices_heuristic_holds_nothing():
    race = FenceRace()
    race.split("n1")
    pair = race.sim.replica("n1").pair
    assert pair.permit_fencing("n2", 0, race.sim.now) and not pair.is_fencing_peer(race.sim.now)


def test_an_orphaned_entry_holds_for_a_limited_time_and_a_retry_holds_again():
    hold = FencingHold()
    for now_ms, check, is_active in (
        (0, PENDING, True),
        (PENDING_MS_MAX - 1, PENDING, True),
        (PENDING_MS_MAX, PENDING, False),
        (PENDING_MS_MAX, PENDING._replace(fencing_failed="now"), True),
    ):
        hold.on_peer_check(check, now_ms)
        assert hold.is_active(now_ms) == is_active


@pytest.mark.parametrize("check_ms", [5_000, None], ids=["slow check", "no result"])
def test_each_change_waits_for_a_new_peer_check_but_not_forever(check_ms):
    hold = FencingHold()
    hold.on_peer_check(IDLE, 0)
    for began_ms in (100_000, 200_000):
        now_ms = began_ms
        while not hold.request_change(now_ms):
            assert hold.wants_peer_check(now_ms)
            now_ms += 100
            if now_ms - began_ms == check_ms:
                hold.on_peer_check(IDLE, began_ms)
        assert now_ms - began_ms == (check_ms or CHECK_WAIT_MS_MAX)

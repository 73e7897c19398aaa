"""Sweep the fence gate's logic, with two real cores, over every combination of faults (protocol.md, O9 and O10).

n1 is the promoted primary, unless its food is stopped. Times count from the fault.
"""

from __future__ import annotations

import itertools
import random
from typing import NamedTuple

import pytest
from support.long import SEED, size

from simulator.fence_race import BOUND_MS, LIMIT_MS, PEER, POWER_OFF_MS, STEP_MS, WINDOW_MS, FenceRace

DETECTION_MS = 6_000  # until Corosync has lost the peer
PRIORITY_DELAY_MS = 5_000  # of the promoted node's fencing
BUSY_MS = 40_000  # for which a busy DC plans no fencing
NOTICE_MS = 7_000  # by then a daemon has noticed a change of the witness or its record
BOTH = "n1 n2"
FOOD_STATES = ("running", "stopped", "hung")
FAULTS = ("cut link", "n1 dies", "n2 dies")  # a dead switch is a cut link with which both nodes lose the witness
BUSY_DCS = ("", "n1", "n2")
# Who lacks the witness, and whether it was down before the fault:
WITNESS_STATES = (("", False), *itertools.product(("n1", "n2", BOTH), (False, True)))
# Each return falls at a random moment of its range: before the bounds, after them, at a busy DC's bound, at the limits.
RETURN_RANGES_MS = ((0, 27_000), (27_000, 50_000), (50_000, 70_000), (70_000, 105_000))


class Case(NamedTuple):
    food: dict[str, str]
    without_witness: str
    was_down_before: bool
    fault: str
    busy_dc: str
    returning: tuple[str, ...] = ()  # "link", "witness", or both
    return_ms: int = -1

    @property
    def dead_node(self) -> str:
        return "" if self.fault == "cut link" else self.fault.split()[0]


def cases(fault, busy_dc, rng):
    for states, (without, before) in itertools.product(itertools.product(FOOD_STATES, repeat=2), WITNESS_STATES):
        case = Case(dict(zip(PEER, states, strict=True)), without, before, fault, busy_dc)
        yield case
        lost = ["link"] * (fault == "cut link") + ["witness"] * bool(without)
        choices = (one for count in (1, 2) for one in itertools.combinations(lost, count))
        for returning, range_ms in itertools.product(choices, RETURN_RANGES_MS):
            yield case._replace(returning=returning, return_ms=rng.randrange(*range_ms, STEP_MS))


def strike(race, case):
    """Bring about the case's situation and its fault. Return the node that the usual delays favor."""
    sim, promoted = race.sim, "n1"
    if case.was_down_before:
        sim.cut_from_witness = {*case.without_witness.split()}
        race.run(NOTICE_MS)
    for name in ("n2", "n1"):
        if case.food[name] == "stopped":
            sim.demote(name)
            race.run(500)
            sim.node(name).stop()
            race.run(500)
            if sim.node(PEER[name]).up and sim.role(PEER[name]) != "primary":
                sim.promote(promoted := PEER[name])
            race.run(NOTICE_MS)
    race.hung = {name for name in PEER if case.food[name] == "hung"}
    sim.cut_from_witness = {*case.without_witness.split()}
    race.is_cut = True
    if case.dead_node:
        race.power_off(case.dead_node)
    return promoted


def waits_by_the_table(case, name):
    """Return the possible waits of a node whose peer has died, if nothing returns."""
    has_witness = name not in case.without_witness
    is_running = case.food[name] == "running"
    if is_running and (has_witness or case.food[PEER[name]] == "stopped"):  # it claims, or its peer has renounced
        return range(WINDOW_MS)
    if has_witness:
        return [BOUND_MS]
    if is_running and case.was_down_before and case.without_witness == BOTH:
        return [BOUND_MS]
    return [LIMIT_MS]


def may_fence_a_serving_peer(race, case, name, now_ms):
    """Return whether the table lets this node end its wait before the limit, although its peer serves alone."""
    if name in race.sim.cut_from_witness:
        return False
    is_record_unchanged = PEER[name] in race.sim.cut_from_witness
    return is_record_unchanged or ("witness" in case.returning and now_ms - case.return_ms < NOTICE_MS)


def play(case):
    """Run a case until no fencing is left, and check each gate as it returns. Return the race."""
    race = FenceRace()
    favored = strike(race, case)
    begins_ms = {
        name: DETECTION_MS + PRIORITY_DELAY_MS * (name != favored) + BUSY_MS * (name == case.busy_dc) for name in PEER
    }
    for now_ms in range(0, max(begins_ms.values()) + LIMIT_MS + POWER_OFF_MS + 3 * STEP_MS, STEP_MS):
        if now_ms == case.return_ms:
            race.is_cut = "link" not in case.returning
            if "witness" in case.returning:
                race.sim.cut_from_witness = set()
        for name in PEER:
            if now_ms == begins_ms[name] and name not in race.off:
                race.request_fencing(name)
        race.run(STEP_MS)
        for name, fencing in race.fencings.items():
            if fencing.passed_ms == race.sim.now and fencing.waited_ms < LIMIT_MS and race.serves_alone(PEER[name]):
                assert may_fence_a_serving_peer(race, case, name, now_ms), case
        if race.fencings and race.off and not any(fencing.is_pending for fencing in race.fencings.values()):
            break
    return race


@pytest.mark.parametrize("fault, busy_dc", [one for one in itertools.product(FAULTS, BUSY_DCS) if one[0][:2] != one[1]])
def test_a_dead_node_is_fenced_a_serving_one_is_spared_and_never_both_go_off(fault, busy_dc):
    rng = random.Random(f"{SEED} {fault} {busy_dc}")
    every = [*cases(fault, busy_dc, rng)]
    for case in rng.sample(every, size(2, 100, len(every))):
        check(case)


@pytest.mark.parametrize("return_ms", size([84_000], range(76_000, 92_000, 1_000), range(70_000, 105_000, STEP_MS)))
def test_the_claim_of_a_busy_dc_does_not_end_its_wait_as_the_peer_reaches_its_limit(return_ms):
    check(Case(dict.fromkeys(PEER, "running"), BOTH, False, "cut link", "n1", ("witness",), return_ms))


def check(case):
    race = play(case)
    assert len(race.off) == 1, case
    if survivor := PEER.get(case.dead_node):
        fencing = race.fencings[survivor]
        assert fencing.off_ms and fencing.waited_ms <= LIMIT_MS, case
        assert case.returning or fencing.waited_ms in waits_by_the_table(case, survivor), case

"""Sweep the fence gate's logic, with two real cores, over every combination of faults (protocol.md, O9 and O10).

n1 is the promoted primary, unless its food is stopped. Times count from the fault.

At most one node may go off, and a node must then serve. Each exception is a case of excuses.py.
"""

from __future__ import annotations

import itertools
import random
from typing import NamedTuple

import pytest
from support.long import LONG, SEED, size
from support.marks import only_long, plain_cases

from simulator import fence_race
from simulator.excuses import Excuse
from simulator.fence_race import BOUND_MS, LIMIT_MS, PEER, STEP_MS, WINDOW_MS, FenceRace

DETECTION_MS = 6_000  # until Corosync has lost the peer
PRIORITY_DELAY_MS = 5_000  # of the promoted node's fencing
BUSY_MS = 40_000  # for which a busy DC plans no fencing
NOTICE_MS = 7_000  # by then a daemon has noticed a change of the witness or its record
DEVICE_FAILS_MS = 2_000  # until a fence device that cannot be reached has failed
ATTEMPTS_MAX = 10  # stonith-max-attempts
HEAD_START_MS = 12_000  # of the node whose switch port comes up first
WAIT_MS_MAX = 2 * LIMIT_MS + BOUND_MS
BOTH = "n1 n2"
FOOD_STATES = ("running", "stopped", "hung")
FAULTS = ("cut link", "n1 dies", "n2 dies")  # a dead switch is a cut link with which both nodes lose the witness
BUSY_DCS = ("", "n1", "n2")
FAULTS_AND_DCS = [(fault, dc) for dc in BUSY_DCS for fault in FAULTS if fault != f"{dc} dies"]
# Who lacks the witness, and whether it was down before the fault:
WITNESS_STATES = (("", False), *itertools.product(("n1", "n2", BOTH), (False, True)))
# Each return falls at a random moment of its range: before the bounds, after them, at a busy DC's bound, at the limits.
RETURN_RANGES_MS = ((0, 27_000), (27_000, 50_000), (50_000, 70_000), (70_000, 105_000))
# A fencing that has failed is repeated, so a later repair falls into a node's second or third gate.
LATE_RETURN_RANGES_MS = tuple((ms, ms + 30_000) for ms in range(105_000, 255_000, 30_000))


class Case(NamedTuple):
    food: dict[str, str]
    without_witness: str
    was_down_before: bool
    fault: str
    busy_dc: str
    returning: tuple[str, ...] = ()  # "link", "witness", or both
    return_ms: int = -1
    loses_devices: bool = False  # a node reaches its fence device only while it reaches the witness
    returns_first: str = ""  # the node that has a head start at the witness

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


def cases_with_failed_fencings(fault, busy_dc, rng):
    """Yield the cases in which a node loses its fence device together with the witness, until both return."""
    for case in cases(fault, busy_dc, rng):
        if "witness" not in case.returning:
            continue
        for returns_first in ("", *PEER) if case.without_witness == BOTH else ("",):
            late_ms = rng.randrange(*rng.choice(LATE_RETURN_RANGES_MS), STEP_MS)
            for return_ms in (max(case.return_ms, HEAD_START_MS), late_ms):
                yield case._replace(return_ms=return_ms, loses_devices=True, returns_first=returns_first)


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


class Run:
    """One case, with Pacemaker's part in it: each node fences its lost peer, and repeats a fencing that has failed."""

    def __init__(self, case):
        self.case = case
        self.race = FenceRace()
        self.now_ms = 0
        self._gate_excuses = {}  # by node: why its last gate may have ended although its peer serves alone
        self._went_on_alone = set()  # the nodes that served alone or had claimed when they were last seen working
        self._was_alone_at_last_gate = False  # whether there was such a node when a gate last ended
        self._favored = strike(self.race, case)
        self._begins_ms = {
            name: DETECTION_MS + self._delay_ms(name) + BUSY_MS * (name == case.busy_dc)
            for name in PEER
            if name != case.dead_node
        }
        self._attempts = dict.fromkeys(PEER, 0)
        self._lacked_witness_ms = dict.fromkeys(PEER, -NOTICE_MS)  # when each node last did

    def play(self):
        """Run until no fencing is left."""
        while self._begins_ms or any(fencing.is_pending for fencing in self.race.fencings.values()):
            self._repair()
            for name in PEER:
                self._drive_fencer(name)
            self.race.run(STEP_MS)
            self.now_ms += STEP_MS
            for name in PEER:
                self._observe_node(name)
            for name, fencing in self.race.fencings.items():
                self._observe_fencing(name, fencing)

    def _delay_ms(self, name):
        return PRIORITY_DELAY_MS * (name != self._favored)

    def _repair(self):
        case, race = self.case, self.race
        if case.returns_first and self.now_ms == case.return_ms - HEAD_START_MS:
            race.sim.cut_from_witness.discard(case.returns_first)
        if self.now_ms == case.return_ms:
            race.is_cut = "link" not in case.returning
            if "witness" in case.returning:
                race.sim.cut_from_witness = set()

    def _drive_fencer(self, name):
        race = self.race
        if name in race.off:
            self._begins_ms.pop(name, None)
            return
        if self._begins_ms.get(name) == self.now_ms:
            del self._begins_ms[name]
            self._attempts[name] += 1
            race.request_fencing(name)
        fencing = race.fencings.get(name)
        if fencing and fencing.passed_ms is None:
            fencing.works = not (self.case.loses_devices and name in race.sim.cut_from_witness)
            fencing.hangs_ms = 0 if fencing.works else DEVICE_FAILS_MS

    def _observe_node(self, name):
        race = self.race
        if name in race.sim.cut_from_witness:
            self._lacked_witness_ms[name] = self.now_ms
        if not race.is_working(name):
            return
        if race.serves_alone(name) or self._has_claimed(name):
            self._went_on_alone.add(name)
        else:
            self._went_on_alone.discard(name)

    def _has_claimed(self, name):
        """Return whether a node has claimed its membership. A record that nobody rewrites keeps an older claim."""
        record, members = self.race.sim.record(), self.race.sim.replica(name).local.committed_members
        return record.claimant_node == name and record.number >= members.number

    def _observe_fencing(self, name, fencing):
        race = self.race
        if fencing.passed_ms is None and fencing.is_pending:
            assert race.sim.now - fencing.began_ms < WAIT_MS_MAX, self.case
        if fencing.passed_ms == race.sim.now:
            self._gate_excuses[name] = self._excuse_of_gate(name)
            self._was_alone_at_last_gate = bool(self._went_on_alone)
        has_failed = not fencing.is_pending and not fencing.works and name not in self._begins_ms
        is_peer_lost = race.is_cut or self.case.dead_node
        if has_failed and is_peer_lost and name not in race.off and self._attempts[name] < ATTEMPTS_MAX:
            self._begins_ms[name] = self.now_ms + self._delay_ms(name)

    def _lacks_witness(self, name):
        """Return whether a node lacks the witness, or has not had the time to notice its return."""
        return self.now_ms - self._lacked_witness_ms[name] < NOTICE_MS

    def _excuse_of_gate(self, name):
        """Return why a node's gate may end now even if its peer serves alone, or None."""
        race, peer = self.race, PEER[name]
        has_waited_long = race.fencings[name].waited_ms >= LIMIT_MS
        if has_waited_long and self._lacks_witness(name):
            return Excuse.BLIND_GATE
        has_heard_of_loss = self.case.was_down_before and peer in self.case.without_witness
        if self._lacks_witness(peer) and (name not in race.sim.cut_from_witness or has_heard_of_loss):
            return Excuse.SILENT_RECORD
        if has_waited_long and self._has_device_failed(peer):
            return Excuse.FAILED_DEVICE
        return None

    def _has_device_failed(self, name):
        fencing = self.race.fencings.get(name)
        return fencing is not None and fencing.passed_ms is not None and not fencing.works

    def excuse_of_double_fencing(self):
        """Return why the usual delays could not separate the two fencings, or None."""
        is_repeated = max(self._attempts.values()) > 1
        return Excuse.REPEATED_RACE if is_repeated and not self._was_alone_at_last_gate else None

    def has_given_up(self, name):
        """Return whether Pacemaker has stopped repeating a node's fencing, until its next cluster-recheck-interval."""
        return self._attempts[name] == ATTEMPTS_MAX and not self.race.fencings[name].works

    def serves_in_the_end(self):
        """Make any repair that is still to come, let Pacemaker promote a node, and return whether one serves."""
        race, sim = self.race, self.race.sim
        if self.now_ms <= self.case.return_ms:
            self.now_ms = self.case.return_ms
            self._repair()
        working = [*filter(race.is_working, PEER)]
        fenced_by = [name for name in working if name in race.fencings and race.fencings[name].off_ms]
        for name in fenced_by:
            race.confirmed.add(PEER[name])
            sim.show_terminated(name, PEER[name])
        race.run(NOTICE_MS)
        for name in fenced_by:
            if sim.role(name) != "primary" and sim.replica(name).desired_score.score is not None:
                sim.begin_promotion(name)
                race.run(NOTICE_MS)
        if len(working) == 2 and not race.is_cut:
            return any(sim.role(name) == "primary" for name in working)
        return any(map(race.serves_alone, working))

    def excuse_of_outage(self):
        """Return why no node serves in the end, or None."""
        race = self.race
        working = [*filter(race.is_working, PEER)]
        for victim in race.off & self._went_on_alone:
            return self._gate_excuses[PEER[victim]]
        if not working:
            return Excuse.LOST_WHILE_STOPPED
        return Excuse.LOST_WITHOUT_WITNESS if race.sim.cut_from_witness.issuperset(working) else None


@plain_cases(2)
@pytest.mark.parametrize("fault, busy_dc", FAULTS_AND_DCS)
def test_a_dead_node_is_fenced_a_serving_one_is_spared_and_never_both_go_off(fault, busy_dc):
    rng = random.Random(f"{SEED} {fault} {busy_dc}")
    every = [*cases(fault, busy_dc, rng)]
    for case in rng.sample(every, size(2, 100, len(every))):
        check(case)


@only_long
@pytest.mark.parametrize("return_ms", size([84_000], range(76_000, 92_000, 1_000), range(70_000, 105_000, STEP_MS)))
def test_the_claim_of_a_busy_dc_does_not_end_its_wait_as_the_peer_reaches_its_limit(return_ms):
    check(Case(dict.fromkeys(PEER, "running"), BOTH, False, "cut link", "n1", ("witness",), return_ms))


@pytest.mark.parametrize("fault, busy_dc", FAULTS_AND_DCS if LONG else FAULTS_AND_DCS[:1])
def test_a_node_serves_after_fencings_have_failed_and_been_repeated(fault, busy_dc):
    rng = random.Random(f"{SEED} {fault} {busy_dc}")
    every = [*cases_with_failed_fencings(fault, busy_dc, rng)]
    for case in rng.sample(every, size(1, 25, 200)):
        check(case)


def long_switch_outages():
    """Return the cases in which the only switch is repaired during each node's second or third gate."""
    outage = Case(dict.fromkeys(PEER, "running"), BOTH, False, "cut link", "", ("link", "witness"), loses_devices=True)
    returns_ms = size([150_000], range(110_000, 290_000, 20_000), range(90_000, 290_000, 3_000))
    return [outage._replace(return_ms=ms, returns_first=name) for ms in returns_ms for name in size(["n2"], PEER, PEER)]


@only_long
def test_the_node_that_claims_after_a_long_outage_of_the_switch_is_spared():
    for case in long_switch_outages():
        check(case)


@only_long
def test_the_sweep_finds_the_outage_if_evidence_does_not_extend_the_limit(monkeypatch):
    monkeypatch.setattr(fence_race, "needed_max_wait_s", lambda bound_s, long_wait_s: long_wait_s)
    with pytest.raises(AssertionError, match="no node serves"):
        test_the_node_that_claims_after_a_long_outage_of_the_switch_is_spared()


def check(case):
    run = Run(case)
    run.play()
    race = run.race
    if len(race.off) == 2:
        assert run.excuse_of_double_fencing(), case
        return
    # The gate holds up no fencing for good. Only a device that has failed can leave both nodes on.
    for name, fencing in race.fencings.items():
        assert name in race.off or fencing.off_ms or not fencing.works, case
    if survivor := PEER.get(case.dead_node):
        fencing = race.fencings[survivor]
        assert fencing.off_ms or run.has_given_up(survivor), case
        assert fencing.waited_ms <= LIMIT_MS, case
        assert case.returning or fencing.waited_ms in waits_by_the_table(case, survivor), case
    assert run.serves_in_the_end() or run.excuse_of_outage(), f"no node serves: {case}"

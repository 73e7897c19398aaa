"""Runs the drill's procedure against a model of the cluster, and kills it before each of its steps in turn."""

import itertools
import math
from typing import NamedTuple

import pytest

from food.client.status import NodeStatus, Promotion
from food.foodctl.drill import procedure
from food.foodctl.drill.procedure import Group, Limits, Observation
from food.foodctl.drill.verdict import Fencing, Journal, Setting, judge
from food.foodctl.drill.worker import is_promoted
from food.pacemaker.facts.drill_result import Verdict

NEVER = math.inf
LIMITS, STEP_S, PROMOTION_S = Limits(overdue_s=40, watch_s=70), 1.0, 0.5
PEER_CLOCK = 1_800_000_000  # at the freeze; this node's wall clock is never used
SETTING = Setting("n1", "food", 7, 1, "c0de", True, 2.0, 5.0, 0.0, fences_itself=False, has_watchdog=False)


class Events(NamedTuple):
    """When things happen, in seconds after Corosync was frozen."""

    off: float = NEVER
    reported: float = NEVER
    abandoned: float = NEVER  # Pacemaker gives up
    rejoin_s: float = 2.0  # what Corosync needs after it continues
    sigterm: float = NEVER
    continued_by_hand: float = NEVER
    peer_off: float = NEVER
    taken_over: float = NEVER


SCENARIOS = {
    "fast": (Events(off=7.5, reported=7.6), Verdict.PASSED),
    "slow": (Events(off=27.5, reported=30), Verdict.PASSED),
    "lying": (Events(reported=8), Verdict.LIED),
    "reports before the power goes": (Events(off=9.4, reported=8.2 - 0.1), Verdict.LIED),
    "failing": (Events(abandoned=15), Verdict.NOT_FENCED),
    "failing slowly": (Events(abandoned=60), Verdict.NOT_FENCED),
    "failing slowly, then lying": (Events(reported=60), Verdict.LIED),
    "failing, and Corosync stays alone": (Events(abandoned=15, rejoin_s=NEVER), Verdict.NOT_FENCED),
    "failing, then lying": (Events(abandoned=15, reported=16, rejoin_s=5), Verdict.LIED),
    "hanging": (Events(), Verdict.NOT_FENCED),
    "wrong machine": (Events(peer_off=8), Verdict.NOT_FENCED),
    "too slow": (Events(off=50, reported=51), Verdict.NOT_FENCED),
    "soft power button": (Events(sigterm=8, off=12, reported=13), Verdict.SHUTDOWN),
    "soft power button, lying": (Events(sigterm=8, off=30, reported=9), Verdict.LIED),
    "hanging shutdown": (Events(sigterm=8, abandoned=15), Verdict.SHUTDOWN),
    "continued by hand": (Events(continued_by_hand=4), Verdict.INTERRUPTED),
}


class Ended(Exception):
    """The worker was killed, or the power went."""


class Model:
    def __init__(self, events, killed_at_step):
        self.events, self._steps, self._killed_at_step = events, itertools.count(), killed_at_step
        self.now, self.frozen, self.journal = 0.0, set(), Journal(SETTING)
        self.was_killed = self._is_beating = self.was_confirmed = False
        self._rejoined_at, self.warnings, self.delay_warnings = NEVER, [], 0

    def _step(self):
        if next(self._steps) == self._killed_at_step:
            self.was_killed = True
            raise Ended

    def freeze(self, group):
        self._step()
        self.frozen.add(group)
        assert Group.COROSYNC in self.frozen, "the peers would not notice, or would get proof without a fencing"

    def resume(self, group):
        self._step()
        assert self.was_confirmed
        assert self.journal.verdict, "a later power loss could make the drill pass"
        if group is Group.COROSYNC:
            self._rejoined_at = self.now + self.events.rejoin_s
        else:
            assert self._rejoined_at <= self.now, "Pacemaker could fence the healthy peer"
            assert self.now < self.events.reported + PROMOTION_S, "resources would run twice"
        self.frozen.remove(group)

    def start_heartbeat(self):
        self._step()
        self._is_beating = True

    def record(self, verdict):
        self._step()
        self.journal = self.journal._replace(verdict=verdict)

    def warn_of_silence(self, peer):
        self._step()
        self.warnings.append((peer, self.now))

    def warn_of_delay(self):
        self._step()
        assert self.journal.verdict, "the drill could pass when the operator cuts the power"
        self.delay_warnings += 1

    def observe(self):
        self._step()
        events, self.now = self.events, self.now + STEP_S
        if self._is_beating:
            self.journal = self.journal._replace(alive_s=min(self.now, events.off))
        if self.now >= events.off:
            raise Ended
        is_abandoned = events.abandoned <= self.now < events.reported
        self.was_confirmed |= is_abandoned
        runs = Group.COROSYNC not in self.frozen or self.now >= events.continued_by_hand
        continued = is_promoted(self._peer())
        silent = ("n2",) if self.now >= events.peer_off else ()
        return Observation(self.now, continued, is_abandoned, self.now >= events.sigterm, runs, silent)

    def _peer(self):
        if self.now >= self.events.reported + PROMOTION_S:
            return NodeStatus(role="primary")
        if self.now >= self.events.taken_over:
            return NodeStatus(role="candidate" if self.now == self.events.taken_over else "primary", interim=True)
        return NodeStatus(role="backup")

    def has_rejoined(self):
        self._step()
        return self.now >= self._rejoined_at

    def result(self):
        """Judge the drill after a reboot."""
        promotions, fencings, confirmed = [], [], {}
        if self.events.reported < NEVER:
            pause_ms = round(1000 * (self.events.reported + PROMOTION_S))
            promotions = [Promotion(8, "n2", "n1", "fenced", 1000 * PEER_CLOCK + pause_ms, pause_ms)]
            fencings = [Fencing(PEER_CLOCK + self.events.reported, is_manual=False)]
        if self.events.taken_over < NEVER:
            confirmed, pause_ms = {one.node: one.at_ms for one in promotions}, round(1000 * self.events.taken_over)
            promotions = [Promotion(8, "n2", "n1", "taken over", 1000 * PEER_CLOCK + pause_ms, pause_ms)]
        journal = self.journal._replace(has_ended=self.now < self.events.off)
        return judge(journal, promotions, fencings, confirmed, has_rebooted=True)


def play(events, killed_at_step=None):
    model = Model(events, killed_at_step)
    try:
        return model, procedure.run(model, LIMITS)
    except Ended:
        return model, None


@pytest.mark.parametrize("taken_over", [NEVER, 1.0])
@pytest.mark.parametrize("name", SCENARIOS)
def test_each_fence_device_gets_its_verdict(name, taken_over):
    events, expected = SCENARIOS[name]
    model, outcome = play(events._replace(taken_over=taken_over))
    assert model.result().verdict is expected
    if outcome:
        assert outcome.verdict is expected
        assert model.frozen == (set(Group) if outcome.is_frozen else set())
    assert bool(outcome and not outcome.is_frozen) == (name in ("failing", "failing slowly"))
    if name in ("failing slowly", "hanging", "too slow"):
        assert model.delay_warnings == 1
    assert model.warnings == ([("n2", events.peer_off)] if name == "wrong machine" else [])


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_drill_that_is_killed_at_any_step_never_passes_and_leaves_the_node_to_be_fenced(name):
    events, _ = SCENARIOS[name]
    for step in itertools.count():
        model, _ = play(events, step)
        if not model.was_killed:
            break
        assert model.result().verdict is not Verdict.PASSED
        # After a confirmation, the fence device is known to fail, and the operator has been told to cut the power.
        assert not model.frozen or Group.COROSYNC in model.frozen or model.was_confirmed
    assert step > len(Group)

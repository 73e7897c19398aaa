"""The latency of writes on slow disks, in virtual time, with and without gathering (protocol.md, L5)."""

import heapq
import itertools
from random import Random
from statistics import mean
from unittest.mock import patch

import pytest
from support.commands import command
from support.marks import only_long

from food.core.gathering import Gathering
from simulator.node import Frame
from simulator.open_saves import SlowDiskNode
from simulator.scripted import ScriptedSimulation

SEED = 0  # fixed, because the means of short runs vary by a few percent
SYNC_MS = 20
CLIENT_MS = 1  # between a client and the primary
GATEWAY_MS = 1  # for each reply in turn. Writers that returned at the same instant would share a save without gathering


class SteadyDiskNode(SlowDiskNode):
    usual_sync_ms = SYNC_MS

    def _draw_sync_ms(self):
        return SYNC_MS + self._rng.randrange(3)

    def _finish_iteration(self):
        with patch("simulator.open_saves.INLINE_SHARE", 0 if self.sim.is_timed else 1):
            super()._finish_iteration()


class TimedPair(ScriptedSimulation):
    """A pair in which, once n1 is the primary, each message takes `delay_ms` and each save takes about SYNC_MS."""

    seed = SEED

    def __init__(self, delay_ms):
        self.delay_ms = delay_ms
        self.is_timed = False
        self.latencies = []
        self._gateway_idle_ms = 0
        self._events = []
        self._order = itertools.count()
        with patch("simulator.scripted.Node", SteadyDiskNode):
            super().__init__(2)
        self.run(1_000)
        self.promote("n1")
        self.run(500)
        self.is_timed = True
        for node in self.nodes:
            node._due = False
            node._tick(node.incarnation)

    def after(self, delay_ms, action, *args):
        if self.is_timed:
            heapq.heappush(self._events, (self.now + round(delay_ms), next(self._order), action, args))

    def carry(self, source, target, message, published=False):
        if self.is_timed:
            self.after(self.delay_ms, self.node(target).take, (source.disk.member, message))
        else:
            super().carry(source, target, message)

    def write(self, then):
        self.after(CLIENT_MS, self.node("n1").take, Frame((self.now, then), command("put", b"k", b"v"), None))

    def on_reply(self, node, request, result):
        assert result.status == 0
        sent_ms, then = request
        self._gateway_idle_ms = max(self._gateway_idle_ms, self.now) + GATEWAY_MS
        replied_ms = self._gateway_idle_ms + CLIENT_MS
        self.latencies.append(replied_ms - sent_ms)
        self.after(replied_ms - self.now, then)

    def run_for(self, ms):
        end_ms = self.now + ms
        while self.now < end_ms:
            self.now, _, action, args = heapq.heappop(self._events)
            action(*args)


def writers(count, pause_syncs=0.0, is_random=False):
    """Return a load of writers that each pause between a reply and the next write."""

    def start(sim, rng):
        def write():
            sim.write(then=pause)

        def pause():
            sim.after(SYNC_MS * pause_syncs * (rng.expovariate(1) if is_random else 1), write)

        for _ in range(count):
            sim.after(rng.randrange(2 * SYNC_MS), write)

    return start


def arrivals(per_sync, is_random):
    """Return a load of writes that do not depend on any reply."""

    def start(sim, rng):
        sim.write(then=lambda: None)
        sim.after(SYNC_MS / per_sync * (rng.expovariate(1) if is_random else 1), start, sim, rng)

    return start


def latency_ratio(load, delay_ms, syncs):
    """Return the mean latency with gathering, divided by that without."""
    means = []
    for take_turn in (Gathering.take_turn, lambda _: False):
        with patch.object(Gathering, "take_turn", take_turn):
            sim = TimedPair(delay_ms)
            load(sim, Random(SEED))
            sim.run_for(syncs * SYNC_MS)
        means.append(mean(sim.latencies))
    return means[0] / means[1]


def test_writers_without_pauses_wait_for_one_sync_and_not_for_two():
    assert latency_ratio(writers(8), delay_ms=1, syncs=60) < 0.7


def test_writers_share_a_sync_although_they_return_later_than_one_sync_after_the_save():
    """The Ack, the gateway and the clients together take about as long as a 5 ms sync on a slow processor."""
    assert latency_ratio(writers(8, pause_syncs=0.5), delay_ms=SYNC_MS // 5, syncs=60) < 0.9


LOADS = {
    "8 writers": writers(8),
    "3 writers with long pauses": writers(3, pause_syncs=2),
    "8 writers with long pauses": writers(8, pause_syncs=2),
    "8 writers with random pauses": writers(8, pause_syncs=0.9, is_random=True),
    "paced writes": arrivals(per_sync=1.5, is_random=False),
    "paced writes that barely overlap": arrivals(per_sync=0.85, is_random=False),
    "random writes": arrivals(per_sync=4, is_random=True),
}


@only_long
@pytest.mark.parametrize("delay_ms", [1, SYNC_MS // 2 - 2, SYNC_MS])
@pytest.mark.parametrize("load", LOADS)
def test_gathering_makes_no_load_more_than_a_tenth_slower(load, delay_ms):
    assert latency_ratio(LOADS[load], delay_ms, syncs=400) <= 1.1

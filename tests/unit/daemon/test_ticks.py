"""Tests that an idle daemon ticks rarely, without delaying heartbeats, polls or a failover."""

from __future__ import annotations

import pytest
from simulator.scripted import bootstrapped
from support.marks import plain_cases

from food.core.raft.messages import NO_EPOCH, START, Ack, Fetch, Goodbye, Heartbeat, Poll
from food.core.raft.peers import POLL_INTERVAL_MS
from food.core.roles.primary import HEARTBEAT_MS
from food.daemon.ticks import (
    IDLE_AFTER_MS,
    IDLE_CHECK_MS,
    IDLE_CHECK_MS_MAX,
    IDLE_TICK_MS,
    LIMIT_MS_MIN,
    LONG_SILENCE_MS,
    RECENT_CONTACT_MS,
    TICK_MS,
    TICKS_AFTER_GOODBYE,
    TickScheduler,
)


def ticked(sim, name, watchdog_ms=1_500):
    """Return a TickScheduler for the node that has long seen only routine traffic, and has just ticked."""
    node = sim.node(name)
    ticks = TickScheduler(node.running, node.now - IDLE_AFTER_MS)
    ticks.watchdog_ms = watchdog_ms
    ticks.begin_iteration(node.now)
    ticks.on_tick()
    return ticks


def sleep_ms(ticks):
    return round(ticks.sleep_s * 1000)


@plain_cases(2)
@pytest.mark.parametrize(("size", "name"), [(1, "n1"), (2, "n1"), (2, "n2"), (3, "n1"), (3, "n3")])
def test_a_member_that_hears_the_others_sleeps_long(size, name):
    sim = bootstrapped(size)
    ticks, now_ms = ticked(sim, name), sim.node(name).now
    assert sleep_ms(ticks) == IDLE_CHECK_MS_MAX
    for later_ms in (IDLE_CHECK_MS, 2 * IDLE_CHECK_MS, IDLE_TICK_MS - 1, IDLE_TICK_MS):
        sim.run(100)
        ticks.begin_iteration(now_ms + later_ms)
        ticks.on_message(Ack(NO_EPOCH, 0, 0))
        assert ticks.is_due() == (later_ms == IDLE_TICK_MS)


def test_new_lease_makes_a_tick_due():
    sim = bootstrapped(1)
    ticks, now_ms = ticked(sim, "n1"), sim.node("n1").now
    sim.send("n1", "grant", 7, 1_000)
    ticks.begin_iteration(now_ms + IDLE_CHECK_MS)
    assert ticks.is_due()


@pytest.mark.parametrize(("silent", "name"), [("n1", "n2"), ("n3", "n1")])
def test_silent_member_ends_idle_mode(silent, name):
    sim = bootstrapped(3)
    ticks, now_ms = ticked(sim, name), sim.node(name).now
    sim.run(RECENT_CONTACT_MS + 50, *{*sim.names} - {silent})
    ticks.begin_iteration(now_ms + RECENT_CONTACT_MS + 1)
    assert ticks.is_due()
    assert sleep_ms(ticked(sim, name)) == TICK_MS


@plain_cases(1)
@pytest.mark.parametrize(("size", "left"), [(2, ["n1"]), (2, ["n2"]), (3, ["n1", "n2"]), (3, ["n3"])])
def test_member_becomes_idle_after_a_long_wait_for_peers(size, left):
    sim = bootstrapped(size)
    sim.run(LONG_SILENCE_MS - 1_000, *left)
    assert not ticked(sim, left[0]).idle
    sim.run(1_000, *left)
    assert ticked(sim, left[0]).idle


def test_a_member_that_starts_alone_asks_eagerly_only_for_a_while():
    sim = bootstrapped(2)
    sim.restart("n2")
    node = sim.node("n2")
    ticks, began_ms = TickScheduler(node.running, node.now), node.now
    for later_ms, calm in ((LONG_SILENCE_MS - 1, False), (LONG_SILENCE_MS, True)):
        ticks.begin_iteration(began_ms + later_ms)
        ticks.on_tick()
        assert ticks.idle == calm


def test_no_idle_mode_without_a_primary_or_with_a_short_watchdog():
    sim = bootstrapped(3)
    assert sleep_ms(ticked(sim, "n1", LIMIT_MS_MIN - 1)) == TICK_MS
    sim.demote("n1")
    assert sleep_ms(ticked(sim, "n1")) == TICK_MS
    sim.node("n2").running.leadership.promote(sim.now, sim.now + 5_000)
    assert sleep_ms(ticked(sim, "n2")) == TICK_MS


def test_non_routine_message_suspends_idle_mode():
    sim = bootstrapped(1)
    ticks, began_ms = ticked(sim, "n1"), sim.node("n1").now
    ticks.on_message(Fetch(NO_EPOCH, 0))
    assert sleep_ms(ticks) == TICK_MS
    for later_ms, expected_ms in ((IDLE_AFTER_MS - 1, TICK_MS), (IDLE_AFTER_MS, IDLE_CHECK_MS_MAX)):
        ticks.begin_iteration(began_ms + later_ms)
        ticks.on_tick()
        assert sleep_ms(ticks) == expected_ms


def test_a_goodbye_is_followed_by_ticks_without_any_sleep():
    ticks = ticked(bootstrapped(1), "n1")
    ticks.on_message(Goodbye("1-nonce"))
    for _ in range(TICKS_AFTER_GOODBYE):
        assert ticks.is_due() and sleep_ms(ticks) == 0
        ticks.on_tick()
    assert sleep_ms(ticks) == TICK_MS


def test_a_short_wake_ends_early_but_shortens_no_other():
    sim = bootstrapped(1)
    ticks, began_ms = ticked(sim, "n1"), sim.node("n1").now

    def is_idle_after(passed_ms: int) -> bool:
        ticks.begin_iteration(began_ms + passed_ms)
        ticks.on_tick()
        return ticks.idle

    ticks.wake(100)
    assert not is_idle_after(99) and is_idle_after(100)
    ticks.wake()
    ticks.wake(100)
    assert not is_idle_after(100 + IDLE_AFTER_MS - 1) and is_idle_after(100 + IDLE_AFTER_MS)


def test_heartbeats_and_polls_leave_on_time():
    sim = bootstrapped(1)
    ticks, now_ms = ticked(sim, "n1"), sim.node("n1").now
    began_ms, heartbeats, questions = now_ms, [now_ms - HEARTBEAT_MS], [now_ms - POLL_INTERVAL_MS]
    while now_ms < began_ms + 5_000:  # like the core: heartbeats in any iteration, polls only in a tick
        ticks.begin_iteration(now_ms)
        ticking = ticks.is_due() or now_ms == began_ms
        if ticking and now_ms - questions[-1] >= POLL_INTERVAL_MS:
            questions.append(now_ms)
            ticks.on_sent(Poll("", 0))
        if now_ms - heartbeats[-1] >= HEARTBEAT_MS:
            heartbeats.append(now_ms)
            ticks.on_sent(Heartbeat(NO_EPOCH, START, 0, 0))
        if ticking:
            ticks.on_tick()
        assert ticks.idle and sleep_ms(ticks) > 0
        now_ms += sleep_ms(ticks)
    assert heartbeats[1:] == [*range(began_ms, began_ms + 5_000, HEARTBEAT_MS)]
    assert questions[1:] == [*range(began_ms, began_ms + 5_000, POLL_INTERVAL_MS)]


def test_the_time_of_an_open_save_does_not_delay_the_next_tick():
    sim = bootstrapped(2)
    ticks = TickScheduler(sim.replica("n1"), sim.now)
    ticks.begin_iteration(sim.now)
    ticks.advance(sim.now + TICK_MS)
    ticks.on_tick()
    assert ticks.sleep_s == 0 and ticks.is_due()

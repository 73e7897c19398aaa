"""Tests for catch-up throttling: the rate adapts to write latency, and the chunk size to clients and the link."""

import pytest
from support.blank import append, blank_state

from food.core.catch_up import throttle as module
from food.core.catch_up.throttle import (
    BURST_BYTES,
    CLIENTS_MS,
    KIB,
    SMALL_CHUNK_BYTES,
    SPEEDUP_FIRST,
    SPEEDUP_MAX,
    CatchUpThrottle,
    ReaderLink,
)
from food.core.raft.messages import Kind


class Primary:
    """A primary with one client that writes every 20 ms."""

    def __init__(self):
        self.local = blank_state()
        self.pace, self.now_ms = CatchUpThrottle(self.local), 0

    def append(self, size=10):
        append(self.local, Kind.COMMAND, bytes(size))

    def run(self, seconds, wait_ms, feeding):
        """Simulate `seconds` of load, and return the catch-up rate in bytes per millisecond.

        `wait_ms` is the write latency; 0 means that nobody writes.
        """
        sent = 0
        for _ in range(int(seconds * 50)):
            if wait_ms:
                self.append()
                self.pace.record_iteration(self.now_ms)
                self.local.commit += 1
                self.pace.record_iteration(self.now_ms + wait_ms)
            self.now_ms += 20
            self.pace.tick(self.now_ms)
            while feeding and self.pace.allows(self.now_ms):
                self.pace.spend(SMALL_CHUNK_BYTES)
                sent += SMALL_CHUNK_BYTES
        return sent / seconds / 1000


@pytest.fixture
def primary():
    return Primary()


def test_without_writers_only_the_burst_limits_a_catch_up(primary):
    primary.run(1, 2, feeding=False)
    assert primary.pace.rate_multiplier == SPEEDUP_FIRST
    primary.run(1, 0, feeding=False)
    assert primary.run(1, 0, feeding=True) == pytest.approx(BURST_BYTES / 20, rel=0.05)


@pytest.mark.parametrize(("usual_ms", "unfelt_ms", "felt_ms"), [(1, 1, 3), (8, 10, 12)])
def test_rate_falls_to_the_minimum_while_write_latency_is_elevated(primary, usual_ms, unfelt_ms, felt_ms):
    primary.run(5, usual_ms, feeding=False)
    primary.run(1, unfelt_ms, feeding=True)
    assert primary.pace.rate_multiplier == SPEEDUP_MAX
    primary.run(1, felt_ms, feeding=True)
    assert primary.run(2, felt_ms, feeding=True) == pytest.approx(module.BYTES_PER_MS, rel=0.05)
    primary.run(2, usual_ms, feeding=True)
    assert primary.pace.rate_multiplier == SPEEDUP_MAX


def test_clients_count_as_present_for_a_while(primary):
    assert not primary.pace.has_clients(0)
    primary.local.query("get", [b"key"])
    primary.pace.tick(5_000)
    assert primary.pace.has_clients(5_000 + CLIENTS_MS - 1) and not primary.pace.has_clients(5_000 + CLIENTS_MS)


def carried(link, bytes_per_ms, round_ms):
    """Send ten chunks over a simulated link, and return their sizes in KiB."""
    sizes, now_ms = [], link.sent_ms
    for number in range(10):
        assert not link.is_in_flight(number, 0, now_ms)
        sizes.append(link.chunk_bytes(now_ms, gentle=False))
        link.on_sent(number, sizes[-1], 0, now_ms)
        now_ms += round_ms + sizes[-1] // bytes_per_ms
    return [size // KIB for size in sizes]


def test_chunks_grow_on_a_fast_link_and_shrink_on_a_slow_one(primary):
    link = ReaderLink(primary.local, 0)
    assert carried(link, 125_000, 1) == [16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 4096]
    assert max(carried(link, 250, 1)[2:]) <= 96


@pytest.mark.parametrize("latency_ms", [100, 600])
def test_latency_does_not_leave_the_link_idle(primary, latency_ms):
    transfer_ms = carried(ReaderLink(primary.local, 0), 1_250, latency_ms)[-1] * KIB / 1_250
    assert latency_ms * 0.9 < transfer_ms < latency_ms + 2 * module.ROUND_MS


def test_a_chunk_is_small_beside_clients_but_outruns_their_writes(primary):
    link = ReaderLink(primary.local, 0)
    carried(link, 125_000, 1)
    assert link.chunk_bytes(link.sent_ms, gentle=True) == SMALL_CHUNK_BYTES
    primary.append()
    assert link.chunk_bytes(link.sent_ms + 2, gentle=True) == SMALL_CHUNK_BYTES + 16 * KIB
    primary.append(1024 * KIB)
    assert link.chunk_bytes(link.sent_ms + 2, gentle=True) > 2048 * KIB

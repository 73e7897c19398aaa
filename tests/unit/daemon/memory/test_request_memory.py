"""Tests for memory reservations for large requests in flight."""

from food.daemon.memory.request_memory import RESERVATION_MS, RequestMemory


def test_reservation_lasts_until_its_command_arrives_or_it_expires():
    memory, one, other = RequestMemory(100), object(), object()
    assert memory.try_reserve(one, 60, 0) and not memory.try_reserve(other, 60, 0) and memory.try_reserve(other, 40, 0)
    memory.on_command(other, 60)
    assert not memory.try_reserve(other, 60, 1)
    memory.on_command(one, 60)
    assert memory.try_reserve(other, 60, 1)
    assert not memory.try_reserve(one, 40, RESERVATION_MS - 1) and memory.try_reserve(one, 40, RESERVATION_MS)
    assert memory.try_reserve(one, 500, 2 * RESERVATION_MS), "alone, any command fits"


def test_writes_count_until_they_are_applied_and_fewer_come_when_memory_is_short():
    memory, size = RequestMemory(8 << 20), 1 << 20
    assert [memory.try_reserve(client, size, 0, 6 * size) for client in "abc"] == [True, True, False]
    memory.reservations, memory.headroom_bytes = [], 4 << 20
    assert not memory.try_reserve("a", size, 0, size)
    assert [memory.try_reserve(client, size, 0, 1_000) for client in "ab"] == [True, False]

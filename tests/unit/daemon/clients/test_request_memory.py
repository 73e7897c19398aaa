"""The room for large requests on their way."""

from food.daemon.clients.request_memory import KEPT_MS, RequestRoom


def test_a_promise_holds_until_its_command_comes_or_its_time_is_over():
    room, one, other = RequestRoom(100), object(), object()
    assert [room.ask(one, 60, 0), room.ask(other, 60, 0), room.ask(other, 40, 0)] == [True, False, True]
    room.on_command(other, 60)
    assert not room.ask(other, 60, 1)
    room.on_command(one, 60)
    assert [room.ask(other, 60, 1), room.ask(one, 40, KEPT_MS - 1), room.ask(one, 40, KEPT_MS)] == [True, False, True]
    assert room.ask(one, 500, 2 * KEPT_MS), "alone, any command fits"


def test_writes_count_until_they_are_applied_and_fewer_come_when_memory_is_short():
    room, size = RequestRoom(8 << 20), 1 << 20
    assert [room.ask(client, size, 0, 6 * size) for client in "abc"] == [True, True, False]
    room.promises, room.memory_left = [], 4 << 20
    assert not room.ask("a", size, 0, size)
    assert [room.ask(client, size, 0, 1_000) for client in "ab"] == [True, False]

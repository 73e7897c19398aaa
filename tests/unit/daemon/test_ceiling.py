"""The size that the store may grow to while the daemon is short of memory."""

from types import SimpleNamespace

from food.core.memory_budget import MIB, Room
from food.core.state.machine import State
from food.daemon.ceiling import Ceiling

ROOM = Room.of(1280 * MIB)  # the margin is 80 MiB, and a step 10


def test_deleting_makes_room_unless_the_process_goes_on_growing():
    def look(size, left_mib):
        durable.state.bytes = size
        ceiling.look(durable, left_mib * MIB)
        return ceiling.size

    ceiling, durable = Ceiling(), SimpleNamespace(room=ROOM, state=State())
    assert [look(800, 500), look(900, 85), look(1_000, 79)] == [None, None, 1_000]
    assert [look(1_010, 78), look(500, 78), look(700, 70)] == [1_000] * 3
    assert [look(800, 68), look(810, 50), look(500, 85)] == [800] * 3
    assert look(500, 91) is None and look(100, 60) == 100
    former, durable.state = durable.state, State()
    assert look(2_000, 60) == 2_000 and former.bytes == 100, "a snapshot has brought another state"

"""How a node's memory is shared out."""

import pytest

from food.core.memory_budget import LARGE, MIB, PROCESS_BYTES, Room


@pytest.mark.parametrize(
    ("memory", "quota", "history"), [(150, 13, 10), (400, 182, 28), (1024, 602, 73), (3800, 2644, 256)]
)
def test_the_defaults_follow_from_the_memory(memory, quota, history):
    room = Room.of(memory * MIB)
    assert (room.quota // MIB, room.history // MIB) == (quota, history)
    assert room.quota * 1.1 + room.history + room.log + PROCESS_BYTES <= room.memory
    assert room.kept_log < room.reader_log <= room.log


def test_a_large_node_has_the_greatest_bounds():
    assert (LARGE.kept_log, LARGE.reader_log, LARGE.log) == (64 * MIB, 512 * MIB, 1024 * MIB)


def test_a_tiny_node_takes_some_keys():
    assert Room.of(64 * MIB).quota == 4 * MIB


def test_history_is_taken_from_the_default_quota_but_not_from_one_that_was_set():
    none, much = (Room.of(4096 * MIB, history_mib=mib) for mib in (0, 1100))
    assert (none.history, much.history, none.quota - much.quota) == (0, 1100 * MIB, 1000 * MIB)
    assert Room.of(4096 * MIB, quota_mib=7, history_mib=1100).quota == 7 * MIB


def test_a_history_that_does_not_fit_leaves_half_to_the_state():
    room = Room.of(400 * MIB, history_mib=4096)
    assert (room.history // MIB, room.quota // MIB) == (114, 104)


def test_history_and_log_give_way_while_memory_is_short_and_the_quota_stays():
    short = Room.of(256 * MIB).when_short()
    assert (short.history // MIB, short.kept_log // MIB, short.log // MIB) == (4, 4, 36)
    assert short.quota == Room.of(256 * MIB).quota

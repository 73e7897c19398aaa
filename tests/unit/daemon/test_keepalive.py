"""Tests that a long iteration changes no role, and that a node whose iterations are all long is still replaced."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from food.core.raft.messages import Ack, Epoch, Heartbeat, Position
from food.daemon.keepalive import COVERED_MS_MAX, REPEAT_MS, WINDOW_MS, Keepalive

EPOCH, NEWER = Epoch(1, "a"), Epoch(2, "b")
HEARTBEAT, ACK = Heartbeat(EPOCH, Position(EPOCH, 5), 5, 1), Ack(EPOCH, 5, 1)


def replica(primary: Epoch | None = None, backup: Epoch | None = None, votes: bool = True) -> Any:
    primary_role, backup_role = (epoch and SimpleNamespace(epoch=epoch) for epoch in (primary, backup))
    return SimpleNamespace(primary=primary_role, backup=backup_role, raft=SimpleNamespace(votes=votes))


@pytest.mark.parametrize(
    ("message", "node", "is_repeated"),
    [
        (HEARTBEAT, replica(primary=EPOCH), True),
        (HEARTBEAT, replica(primary=NEWER), False),
        (HEARTBEAT, replica(backup=EPOCH), False),
        (ACK, replica(backup=EPOCH), True),
        (ACK, replica(backup=NEWER), False),
        (ACK, replica(backup=EPOCH, votes=False), False),
        (ACK, replica(), False),
    ],
)
def test_a_message_is_repeated_only_in_the_role_that_sent_it(message: Any, node: Any, is_repeated: bool) -> None:
    keepalive = Keepalive()
    keepalive.last_sent = message
    assert keepalive.take_due(node, 0, REPEAT_MS - 1) is None
    assert keepalive.take_due(node, 0, REPEAT_MS) == (message if is_repeated else None)


@pytest.mark.parametrize("step_ms", [10, 250, 900])
def test_repetitions_cover_at_most_three_seconds_of_any_minute(step_ms: int) -> None:
    # Each iteration takes 2 s, and shows progress every `step_ms`.
    keepalive, node = Keepalive(), replica(primary=EPOCH)
    keepalive.last_sent = HEARTBEAT
    times_ms = range(0, 3 * WINDOW_MS, step_ms)
    sent_ms = [now_ms for now_ms in times_ms if keepalive.take_due(node, now_ms - now_ms % 2_000, now_ms)]
    assert sent_ms[0] <= REPEAT_MS + step_ms and sent_ms[-1] > 2 * WINDOW_MS
    for first_ms in sent_ms:
        count = sum(first_ms <= at_ms < first_ms + WINDOW_MS for at_ms in sent_ms)
        assert count * max(REPEAT_MS, step_ms // 2) <= COVERED_MS_MAX


def test_excused_repetitions_neither_need_nor_use_up_that_allowance() -> None:
    keepalive, node = Keepalive(), replica(primary=EPOCH)
    keepalive.last_sent = HEARTBEAT
    times_ms = iter(range(500, WINDOW_MS, 500))

    def count_repetitions(is_excused: bool) -> int:
        due = (keepalive.take_due(node, 0, next(times_ms), is_excused=is_excused) for _ in range(20))
        return sum(message == HEARTBEAT for message in due)

    assert [*map(count_repetitions, (True, False, True))] == [20, COVERED_MS_MAX // 500, 20]

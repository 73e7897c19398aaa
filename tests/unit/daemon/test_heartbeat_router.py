"""Tests for which nodes receive the heartbeat of a read round, and when."""

import random
from types import SimpleNamespace

import pytest

from food.core.raft.messages import Ack, Append, Epoch, Heartbeat, Member, Position
from food.daemon.heartbeat_router import HELD_MS, HeartbeatRouter

EPOCH = Epoch(1, "a")


@pytest.mark.parametrize("voters", ["a", "ab", "abc", "abcd", "abcde"])
def test_round_reaches_a_majority_at_once_and_all_in_time_without_delaying_updates(voters):
    chance, router = random.Random(voters), HeartbeatRouter(SimpleNamespace(voters=voters))
    beat, published, published_ms, spared = Heartbeat(EPOCH, Position(EPOCH, 1), 1, 0), None, 0, 0
    for now_ms in range(2_000):
        if chance.random() < 0.05:
            assert not router.route_broadcast(Append(EPOCH, beat.last, (), beat.commit), now_ms)
            beat = beat._replace(last=Position(EPOCH, beat.last.index + 1))
        beat = beat._replace(round=now_ms, commit=beat.last.index if chance.random() < 0.2 else beat.commit)
        if nodes := [*router.route_broadcast(beat, now_ms)]:
            spared += 1
            assert len({*nodes} & {*voters}) == len(nodes) == len(voters) // 2
            assert published._replace(round=now_ms) == beat == router.held
            assert now_ms < router.due_ms == published_ms + HELD_MS
        else:
            assert not router.held
            published, published_ms = beat, now_ms
        for node in chance.choices(nodes or [*voters[1:], "learner"], k=4):
            router.record_if_among_fastest(Member(node, node), Ack(EPOCH, beat.last.index, beat.round))
    assert spared > 1_000 if len(voters) > 2 else not spared


def test_a_backup_that_lacks_entries_or_echoes_an_older_round_is_not_chosen():
    router, beat = HeartbeatRouter(SimpleNamespace(voters="abc")), Heartbeat(EPOCH, Position(EPOCH, 5), 5, 7)
    router.route_broadcast(beat, 0)
    for node, matched, round_ in (("b", 4, 7), ("b", 5, 6), ("c", 5, 7), ("b", 5, 7)):
        router.record_if_among_fastest(Member(node, node), Ack(EPOCH, matched, round_))
    assert router.route_broadcast(beat._replace(round=8), 1) == ["c"]

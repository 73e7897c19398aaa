"""A replaced gateway sends its clients to the next one in turns (protocol.md, G3)."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from food.gateway.listen import drain
from food.gateway.transport.drain_stages import Stage


class Connection:
    def __init__(self, turns):
        self._turns, self.announced_in = turns, []

    def drain(self, stage):
        assert stage is Stage.ANNOUNCED
        self.announced_in.append(len(self._turns))


def announce(monkeypatch, count, stop_after=0):
    """Return how many connections were told in each turn. A stop arrives after the turn `stop_after`."""
    turns, must_end = [], asyncio.Event()
    connections = [Connection(turns) for _ in range(count)]

    async def sleep(seconds):
        turns.append(seconds)
        if len(turns) == stop_after:
            must_end.set()

    monkeypatch.setattr(drain, "asyncio", SimpleNamespace(sleep=sleep))
    asyncio.run(drain.announce_in_turns(SimpleNamespace(connections=connections), must_end))
    told = Counter(turn for connection in connections for turn in connection.announced_in)
    return [told[turn] for turn in range(len(turns))]


@pytest.mark.parametrize("count", [0, 1, drain.TURNS_MAX, drain.TURNS_MAX + 1, 1_234])
def test_the_connections_are_spread_evenly_over_a_bounded_number_of_turns(monkeypatch, count):
    told = announce(monkeypatch, count)
    assert sum(told) == count and len(told) == min(count, drain.TURNS_MAX)
    assert max(told, default=0) - min(told, default=0) <= 1


def test_a_stop_ends_the_turns(monkeypatch):
    assert announce(monkeypatch, 10, stop_after=2) == [1, 1]

"""Links between nodes. Messages are lost, duplicated and delayed, and links are cut in one direction or both.

Messages arrive in any order, which is worse than ZeroMQ. If a subscriber cannot keep up, the publisher queues a few
messages, which arrive in a burst later, and silently drops the rest. Direct messages still get through.
"""

from __future__ import annotations

from random import Random
from typing import NamedTuple


class LinkQuality(NamedTuple):
    """Link quality during the fault phase, as probabilities per message."""

    loss: float = 0.0
    double: float = 0.0
    slow: float = 0.0  # the message is delayed by up to `slow_ms`
    slow_ms: int = 600


RELIABLE = LinkQuality()
BASE_DELAY_MS = 4


class Queue:
    """A publisher's queue for a subscriber that does not read."""

    def __init__(self, capacity: int, until_ms: int) -> None:
        self.capacity, self.until_ms = capacity, until_ms


class Network:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self.quality = RELIABLE
        self.cuts: dict[tuple[str, str], None] = {}  # (from, to); a dict, because its order is fixed
        self.queues: dict[tuple[str, str], Queue] = {}
        self.lost = self.doubled = self.slowed = self.dropped = 0

    def delays(self, source: str, target: str) -> list[int]:
        """Return the delay of each copy of a message, or an empty list if it is lost."""
        if (source, target) in self.cuts:
            self.lost += 1
            return []
        quality, chance = self.quality, self._rng.random()
        if chance < quality.loss:
            self.lost += 1
            return []
        if chance < quality.loss + quality.double:
            self.doubled += 1
            return [self._delay(quality), self._delay(quality)]
        return [self._delay(quality)]

    def published(self, source: str, target: str, now_ms: int) -> list[int]:
        """Return the delay of each copy of a published message, allowing for a subscriber that does not read."""
        queue = self.queues.get((source, target))
        if queue is None:
            return self.delays(source, target)
        if queue.until_ms <= now_ms:
            del self.queues[source, target]
            return self.delays(source, target)
        if not queue.capacity:
            self.dropped += 1
            return []
        queue.capacity -= 1
        return [queue.until_ms - now_ms + delay for delay in self.delays(source, target)]

    def fill(self, source: str, target: str, capacity: int, until_ms: int) -> None:
        """Stop the subscriber from reading until `until_ms`, with a queue of `capacity` messages."""
        self.queues[source, target] = Queue(capacity, until_ms)

    def _delay(self, quality: LinkQuality) -> int:
        chance = self._rng.random()
        if chance < quality.slow:
            self.slowed += 1
            return int(chance / quality.slow * quality.slow_ms)
        return int(chance * BASE_DELAY_MS)

    def isolate(self, name: str, others: list[str], inward: bool, outward: bool) -> None:
        for other in others:
            if other != name:
                if inward:
                    self.cuts[other, name] = None
                if outward:
                    self.cuts[name, other] = None

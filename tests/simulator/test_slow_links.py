"""A node catches up over links of any speed, in virtual time: nothing is sent twice, and nothing waits long."""

from collections import Counter

import pytest
from support.marks import only_long, plain_cases

from food.core.environment import SizeBounds
from food.core.raft import replica_state
from food.core.raft.messages import Append, Chunk, FetchReply, Heartbeat
from food.daemon.net.wire import encode
from simulator.limits import bounded
from simulator.scripted import ScriptedSimulation

TICK_MS = 20


class Link:
    """The link to n3. Each direction delivers its messages in order, at a fixed rate and with a fixed delay.

    Broadcasts have a connection of their own, so they overtake the others.
    """

    def __init__(self, sim, bytes_per_ms, delay_ms, lost):
        self.sim, self.bytes_per_ms, self.delay_ms = sim, bytes_per_ms, delay_ms
        self.lost = lost  # the numbers of the catch-up replies that do not arrive
        self.replies = []
        self.queued_ms = 0  # the longest time that a message waited for others
        self._free_ms = Counter()  # by direction
        self._travelling = []

    def run(self):
        sim = self.sim
        sim.tick(ms=TICK_MS)
        while True:
            while sim.wire:
                self._take(sim.wire[0])
            self._travelling.sort(key=lambda one: one[0])
            if not self._travelling or self._travelling[0][0] > sim.now:
                return
            sim.deliver_late(self._travelling.pop(0)[1])

    def _take(self, sent):
        sim, message, inward = self.sim, sent.message, sent.target == "n3"
        if "n3" not in (sent.source, sent.target):
            return sim.deliver(sent)
        sim.wire.remove(sent)
        if isinstance(message, Append | Heartbeat):
            return self._travelling.append((sim.now + self.delay_ms, sent))
        begins_ms = max(sim.now, self._free_ms[inward])
        self.queued_ms = max(self.queued_ms, begins_ms - sim.now)
        self._free_ms[inward] = begins_ms + len(encode("c", sent.sender, message)) / self.bytes_per_ms
        if isinstance(message, Chunk | FetchReply):
            self.replies.append(("chunk", message.number) if isinstance(message, Chunk) else ("log", message.prev))
            if len(self.replies) in self.lost:
                return None
        return self._travelling.append((self._free_ms[inward] + self.delay_ms, sent))


@plain_cases(1)
@pytest.mark.parametrize("by", ["chunk", "log"])
@pytest.mark.parametrize(
    ("kbit_per_s", "delay_ms", "values", "value_bytes", "lost"),
    [
        (2_000, 1, 60, 8_000, ()),
        (2_000, 200, 30, 8_000, (3,)),
        pytest.param(1_000, 1, 2, 400_000, (), marks=only_long),
        pytest.param(512, 1, 1, 1_000_000, (), marks=only_long),
        pytest.param(512, 50, 200, 1_000, (1, 2), marks=only_long),
        pytest.param(10_000, 300, 20, 100_000, (1, 2), marks=only_long),
    ],
)
def test_catch_up_adapts_to_the_link(by, kbit_per_s, delay_ms, values, value_bytes, lost):
    compacts = {(SizeBounds, "kept_entries"): 1, (replica_state, "FLUSH_MS"): 50}
    with bounded(compacts if by == "chunk" else {}):
        sim = ScriptedSimulation(3)
        sim.run(500)
        sim.promote("n1")
        sim.run(500)
        for number in range(values):
            sim.propose("n1", bytes(value_bytes), b"key/%d" % number)
            sim.flow("n1", "n2")
        sim.propose("n1", b"last")
        sim.run(1_500, "n1", "n2")
        link, goal = Link(sim, kbit_per_s / 8, delay_ms, lost), sim.replica("n1").local.commit
        transfer_ms, value_ms = values * value_bytes / link.bytes_per_ms, value_bytes / link.bytes_per_ms
        deadline_ms = sim.now + 3 * transfer_ms + 30 * delay_ms + (1 + len(lost)) * (value_ms + 1_000)
        while sim.replica("n3").local.commit < goal:
            assert sim.now < deadline_ms, link.replies
            if sim.now // TICK_MS % 10 == 0:  # then a snapshot that begins anew is a different one
                sim.propose("n1", b"%d" % sim.now)
            link.run()
    assert link.replies[0][0] == by
    assert len(link.replies) - len(set(link.replies)) == len(lost)
    assert link.queued_ms < 1_000 + 4 * delay_ms + 2 * value_ms

"""A resumed watch gets exactly what it has missed, at a cost that does not grow with the writes to other keys."""

import sys
from random import Random

import pytest
from support.long import SEED
from support.marks import plain_cases
from unit.core.requests.watched import Watched

from food.core.requests import watches
from food.core.state import recent_changes, transaction, transaction_estimates
from food.core.state.callers import GATEWAY, ROOT
from food.core.state.change_block import CHANGE_BYTES
from food.core.state.recent_changes import GROUP_BLOCKS, RecentChanges
from food.core.state.transaction import span_contains

KEYS = [b"%c/%d" % (letter, number) for letter in b"abc" for number in range(10)]
CHANGED_KEYS_MAX = 6


def random_range(rng):
    key, other = sorted(rng.sample(KEYS, 2))
    prefix = key[:2], key[:1] + b"0"
    return rng.choice([(key, key + b"\0"), prefix, (key, other), (key, None), (b"", None), (b"quiet", b"quiet\0")])


class World(Watched):
    """Random writes and watches. The oracle is a list of all changes, which is derived from the commands alone."""

    def __init__(self, rng):
        super().__init__()
        self.rng = rng
        self.local.state.recent._block_bytes = rng.choice([1, 1_000, 5_000, 1 << 20])
        self.stored = set()
        self.changes = []  # (revision, key, value)
        self.clients = []

    def write(self):
        rng = self.rng
        if rng.random() < 0.15:
            keys = random_range(rng)
            changed = [(key, None) for key in sorted(self.stored) if span_contains(keys, key)]
            self.command("txn", [], [["del", *keys]], [])
            self.stored -= {key for key, _ in changed}
        else:
            changed = [(key, rng.randbytes(4)) for key in rng.sample(KEYS, rng.choice([1, 1, CHANGED_KEYS_MAX]))]
            self.command("txn", [], [["put", key, value, 0] for key, value in changed], [])
            self.stored |= {key for key, _ in changed}
        while self.local.state.applied < self.local.commit:
            self.local.end_iteration()
            self.local.advance(self.local.commit)
        self.changes += [(self.local.state.revision, key, value) for key, value in changed]

    def resume(self):
        after = self.rng.randint(1, self.local.state.revision)
        self.clients.append([random_range(self.rng), after, self.rng.choice([ROOT, GATEWAY])])
        self.poll(len(self.clients) - 1)

    def poll(self, number):
        keys, after, caller = self.clients[number]
        self.watches.add(number, ["c", *keys, after], 0, caller)

    def missed(self, keys, after, through):
        return [change for change in self.changes if after < change[0] <= through and span_contains(keys, change[1])]

    def iterate(self):
        self.watches.send_due_replies(0, 0)
        for number, (status, value) in self.local.outbox.take().replies:
            keys, after, _ = self.clients[number]
            if status:
                assert status == "compacted" and keys[0] < value["split"]
                revision = value["revision"]
                assert len(self.missed(keys, revision - 1, revision)) > CHANGED_KEYS_MAX
                assert not self.missed(keys, after, revision - 1)
            else:
                _, revision, events = value
                assert [*decoded(events)] == self.missed(keys, after, revision)
            self.clients[number][1] = revision
            self.poll(number)


def decoded(events):
    for event in events:
        if type(event[0]) is int:  # a run of a large deletion
            yield from ((event[0], key, None) for key in event[1])
        else:
            yield event[2], event[0], event[1]


@plain_cases(4)
@pytest.mark.parametrize("seed", range(SEED, SEED + 100))
def test_each_reply_has_exactly_the_missed_changes(seed, monkeypatch):
    rng = Random(seed)
    for module in (watches, transaction, transaction_estimates):
        monkeypatch.setattr(module, "CHANGED_KEYS_MAX", CHANGED_KEYS_MAX)
    monkeypatch.setattr(watches, "EVENTS_BYTES_MAX", rng.choice([100, 1_000, 100_000]))
    monkeypatch.setattr(watches, "SEARCH_WORK_MAX", rng.choice([1, 30, 3_000]))
    monkeypatch.setattr(recent_changes, "UNINDEXED_CHANGES_MAX", rng.choice([0, 5, 100]))
    monkeypatch.setattr(recent_changes, "POSITIONS_PER_TICK", 5)
    monkeypatch.setattr(recent_changes, "GROUP_BLOCKS", rng.choice([2, 3, 8]))
    world = World(rng)
    steps = {world.write: 10, world.resume: 2, world.iterate: 5, world.local.state.recent.tick: 1}
    for step in rng.choices([*steps], [*steps.values()], k=250):
        step()
    for _ in range(10_000):
        world.iterate()
        if not world.watches.budget_exhausted:
            break
    assert not any(world.missed(keys, after, world.local.state.revision) for keys, after, _ in world.clients)


def executed_lines(function):
    """Return how many lines of Python `function` executes, which does not depend on the code's own estimates."""
    count = 0

    def trace(*_):
        nonlocal count
        count += 1
        return trace

    former = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(former)
    return count


@plain_cases(1)
@pytest.mark.parametrize("caller", [ROOT, GATEWAY])
def test_writes_to_other_keys_cost_a_resumed_watch_nothing(caller, monkeypatch):
    """Both histories have the same blocks, in each of which the watches have missed a change."""
    for module in (watches, transaction, transaction_estimates):
        monkeypatch.setattr(module, "CHANGED_KEYS_MAX", 250)
    ranges = [b"m", b"m\0"], [b"m", b"n"], [b"lz", b"mz"]

    def cost(other_count):
        watched = Watched()
        recent = watched.local.state.recent
        for _ in range(3):
            for side in (b"a", b"z"):
                for first in range(0, other_count, 150):
                    puts = [["put", side + b"%d" % number, b"", 0] for number in range(first, first + 150)]
                    watched.command("txn", [], puts, [])
                    watched.local.end_iteration()
            watched.put(b"m")
            watched.command("txn", [], [["del", b"a", b"b"]], [])  # a large deletion, which ends the block
            while watched.local.state.applied < watched.local.commit:
                watched.local.end_iteration()
                watched.local.advance(watched.local.commit)
        for _ in range(6):
            recent.tick()
        assert recent.last_large_deletion == watched.local.state.revision
        work_before = recent.work
        for number, keys in enumerate(ranges):
            watched.watches.add(number, ["c", *keys, 1], 0, caller)
        replies = {}
        lines = executed_lines(lambda: replies.update(watched.turn()))
        assert [keys for _, keys in replies.values()] == [[b"m"] * 3] * len(ranges)
        return lines, recent.work - work_before

    assert cost(300) == cost(1_500)


def test_one_search_rules_out_a_group_of_blocks_while_the_oldest_are_dropped():
    recent = RecentChanges(0, recent_changes.BLOCKS_MIN * CHANGE_BYTES * 100)
    recent._block_bytes = 1
    for revision in range(1, 3_000):
        recent.add(revision, b"other" if revision % 1_000 else b"key", None, None)
        if revision % 3 == 0:
            recent.tick()
    assert recent.since > 1_000 and recent.index_positions(recent.since, 100) is None
    work_before = recent.work
    assert [*recent.select(recent.since, 3_000, b"key", b"key\0")] == [(2_000, b"key", None, None)]
    searches = (recent.work - work_before) // recent_changes.WORK_PER_BLOCK
    assert searches <= (3_000 - recent.since) // GROUP_BLOCKS + 3 * GROUP_BLOCKS


def test_a_range_that_is_far_behind_takes_turns_with_the_others(monkeypatch):
    monkeypatch.setattr(watches, "SEARCH_WORK_MAX", 1)
    monkeypatch.setattr(watches, "EVENTS_BYTES_MAX", 1)
    watched = Watched()
    watched.put(b"a", b"a", b"a", b"b")
    for after in (1, 3):
        watched.ask(f"a after {after}", [b"a", b"b"], after)
    watched.ask("b", [b"b", b"c"], 4)
    watched.watches.add("feed", ["c", b"", None, 4], 0, GATEWAY)
    assert [[*watched.turn()] for _ in range(3)] == [["a after 1", "feed"], ["b"], ["a after 3"]]

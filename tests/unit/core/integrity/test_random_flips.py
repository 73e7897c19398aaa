"""Whichever bit of a key or a row flips, a request has the right result, or changes nothing (protocol.md, D3).

The oracle is a twin of the state, in which no bit has flipped.
"""

from collections import Counter
from random import Random

import pytest
from support.bit_flips import flip_bit
from support.commands import Machine
from support.long import SEED, size
from support.marks import plain_cases

from food.core.state import transaction, transaction_estimates
from food.core.state.commands import EXACT_LIMITS_VERSION, LOG_VERSION, InvalidCommand
from food.core.state.exports import Exports
from food.core.state.sorted_keys import RowDamaged, SortedKeys

NAMES = [letter + digit for letter in "acegq" for digit in "0123"]
LEASE = 7
CHANGED_KEYS_MAX = 8


def some_key(rng):
    return rng.choice(NAMES).encode()


def some_range(rng):
    start, end = sorted([some_key(rng), some_key(rng)])
    return rng.choice([[start, end], [start, end], [start, None], [b"", end], [start, start + b"\0"], [end, start]])


def some_op(rng):
    key = some_key(rng)
    return rng.choice(
        [
            ["put", key, b"value", rng.choice([0, LEASE])],
            ["put", key, rng.choice([b"other", None]), rng.choice([0, None])],
            ["del", key],
            ["del", *some_range(rng)],
            ["get", key],
            ["get", *some_range(rng), rng.choice([1, 2, 99]), rng.random() < 0.5],
        ]
    )


def some_command(rng):
    key = some_key(rng)
    target, operand = rng.choice([("value", b"value"), ("revision", 2), ("created", 2), ("version", 1), ("lease", 0)])
    compare = [target, "=", operand, *rng.choice([[key], some_range(rng)])]
    ops = [some_op(rng) for _ in range(rng.randrange(1, 5))]
    return rng.choice(
        [
            ("put", key, b"value"),
            ("del", key),
            ("cas", key, rng.choice([0, 2]), b"value"),
            ("txn", [compare], [["put", key, b"value", LEASE]], []),
            ("txn", [compare], ops[:1], ops[1:]),
            ("txn", [], ops, []),
            ("txn", [], ops, []),
            ("txn", [], [["del", *some_range(rng)]], []),
            ("txn", [], [["put", b"%b %d" % (some_key(rng), rng.random() * 1e9), b"", 0] for _ in range(8)], []),
            rng.choice([("revoke", LEASE), ("grant", LEASE, 5_000)]),
        ]
    )


def some_query(rng, newest):
    revision = rng.choice([0, rng.randint(1, newest)])
    limit = rng.choice([1, 3, 99])
    return rng.choice(
        [
            ("get", [some_key(rng)]),
            ("gets", [some_key(rng), some_key(rng)]),
            ("rows", [*some_range(rng), limit, rng.random() < 0.5, revision]),
            ("columns", [*some_range(rng), limit, revision]),
            ("count", [*some_range(rng), revision]),
            ("hash", [revision or 1, newest]),
        ]
    )


class Store:
    """A state with a history, a lease and a running export, which shares no key with another."""

    def __init__(self, log_version, seed):
        rng = Random(seed)
        self.machine = Machine(log_version)
        self.state = self.machine.state
        self.state.keys._reset(4)  # short sublists
        self.state.recent.resize(20_000)  # short blocks
        self.session = self.machine("open").value
        self.machine("grant", LEASE, 5_000)
        for start in (0, 5, 10):
            names = Random(seed).sample(NAMES, 15)[start : start + 5]
            self.machine("txn", [], [["put", name.encode(), b"value", rng.choice([0, LEASE])] for name in names], [])
        self.exports = Exports("test")
        self.export = self.exports.query(self.state, some_range(rng)).value[0]
        for _ in range(4):
            self.write(some_command(rng))
        self.state.query("count", [b"", None, 1])  # builds the history's indexes

    def write(self, command):
        try:
            return self.machine(*command, session=self.session, seq=self.state.sessions[self.session].seq + 1)
        except InvalidCommand as error:
            return error.code

    def read(self, query):
        return self.state.query(*query)

    def read_export(self, _):
        return self.exports.query(self.state, [self.export, 1])

    def parts(self):
        """Return the objects in which a bit may flip, by their kind."""
        state = self.state
        changes = [*state.recent.after(1)]
        return {
            "key": [*state.keys],
            "row": [*state.rows.values()],
            "key of a lease": sorted(key for lease in state.leases.values() for key in lease.keys),
            "old key": [change.key for change in changes],
            "old row": [change.before for change in changes if change.before],
        }

    def contents(self):
        state = self.state
        leases = [(lease.keys, [*lease.sorted_keys()]) for lease in state.leases.values()]
        sizes = state.bytes, state.leased_bytes
        return state.applied, state.metadata, state.pack_records(), [*state.keys], state.rows, leases, sizes


@plain_cases(1)
@pytest.mark.parametrize("log_version", [LOG_VERSION, EXACT_LIMITS_VERSION - 1])
def test_a_result_is_right_or_nothing_happens(log_version, monkeypatch):
    for module in (transaction, transaction_estimates):
        monkeypatch.setattr(module, "CHANGED_KEYS_MAX", CHANGED_KEYS_MAX)
    monkeypatch.setattr("food.core.state.leases.INDEXED_KEYS_MIN", 3)
    rng = Random(SEED)
    seen = Counter()
    for _ in range(size(300, 5_000, 30_000)):
        seed = rng.random()
        damaged = Store(log_version, seed)
        twin = Store(log_version, seed)
        kind, objects = rng.choice([part for part in damaged.parts().items() if part[1]])
        flipped = rng.choice(objects)
        bit = rng.randrange(8 * len(flipped))
        flip_bit(flipped, bit)
        requests = [(Store.read, some_query(rng, twin.state.revision)) for _ in range(4)]
        requests += [(Store.write, some_command(rng)) for _ in range(4)]
        requests.append((Store.read_export, None))
        for run, request in rng.sample(requests, len(requests)):
            try:
                result = run(damaged, request)
            except RowDamaged:
                seen[run, "found"] += 1
            else:
                assert result == run(twin, request), (kind, flipped, request)
                seen[run, "not affected"] += 1
        flip_bit(flipped, bit)
        assert damaged.contents() == twin.contents(), (kind, flipped, requests)
    assert len(seen) == 6


def test_a_damaged_key_hinders_only_the_searches_that_end_beside_it():
    names = [b"%02d" % number for number in range(0, 40, 2)]
    for damaged_index, bit in [(index, bit) for index in range(len(names)) for bit in (0, 2, 14)]:
        keys = SortedKeys({bytes(bytearray(name)) for name in names})
        keys._reset(4)
        flip_bit(keys[damaged_index], bit)
        for number in range(-1, 41):
            key = b"%02d" % number
            below = sum(name < key for name in names)
            if damaged_index in (below - 1, below):
                with pytest.raises(RowDamaged):
                    keys.count_between(b"", key)
            else:
                assert keys.count_between(b"", key) == below


def test_a_missing_key_cannot_be_removed():
    with pytest.raises(ValueError, match="missing"):
        SortedKeys([b"one"]).remove(b"other")

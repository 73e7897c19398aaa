"""A transaction is refused exactly if what it really does exceeds a limit.

The oracle runs it on a dictionary, without limits, and measures what it did.
"""

from collections import Counter
from itertools import chain, pairwise
from random import Random

import pytest
from support.commands import Machine
from support.long import SEED, size

from food.conditions.refusals import Reason
from food.core.state import deletion, transaction, transaction_limits
from food.core.state.commands import LOG_VERSION, InvalidCommand
from food.core.state.transaction import READ_ROW_BYTES, RELATIONS, span, span_contains

KEYS = [bytes([letter]) for letter in b"abcdefghijkl"]
LIMITS = {"changed": 5, "compared": 6, "read": 500, "returned": 5, "kept": 60, "leased": 3}
LEASES = [1, 2]


@pytest.fixture
def machine(monkeypatch):
    monkeypatch.setattr(transaction, "CHANGED_KEYS_MAX", LIMITS["changed"])
    monkeypatch.setattr(transaction_limits, "READ_BYTES_MAX", LIMITS["read"])
    monkeypatch.setattr(transaction_limits, "SCAN_MAX", LIMITS["returned"])
    monkeypatch.setattr(transaction, "COMPARED_KEYS_MAX", LIMITS["compared"])
    monkeypatch.setattr(transaction, "KEPT_BYTES_MAX", LIMITS["kept"])
    monkeypatch.setattr(transaction, "LEASE_KEYS_MAX", LIMITS["leased"])
    monkeypatch.setattr(deletion, "KEYS_MAX", LIMITS["changed"])
    machine = Machine(log_version=LOG_VERSION)
    for lease in LEASES:
        machine("grant", lease, 5_000)
    return machine


def some_range(r):
    return [r.choice(KEYS), r.choice([*KEYS, None])]


def some_txn(r, depth=0):
    compares = [["lease", r.choice("<>"), r.randint(-1, 3), *some_range(r)] for _ in range(r.randrange(3))]
    return [compares, *([some_op(r, depth) for _ in range(r.randrange(6))] for _ in range(2))]


def some_op(r, depth):
    kind = r.choices(["put", "del", "get", "txn"], [8, 2, 4, depth < 2])[0]
    if kind == "put":
        value = None if r.random() < 0.15 else bytes(r.randrange(80))
        return ["put", r.choice(KEYS), value, r.choice([0, 0, 0, None, *LEASES])]
    if kind == "txn":
        return ["txn", *some_txn(r, depth + 1)]
    if r.random() < 0.5:
        return [kind, r.choice(KEYS)]
    return ["del", *some_range(r)] if kind == "del" else ["get", *some_range(r), r.choice([1, 3, 99]), r.random() < 0.3]


class Oracle:
    def __init__(self, state):
        self.before = {key: (row.value, row.lease) for key, row in state.rows.items()}
        self.rows = dict(self.before)
        self.used = Counter()

    def run(self, compares, then, otherwise):
        for name, *args in then if all(map(self.holds, compares)) else otherwise:
            {"put": self.put, "del": self.delete, "get": self.get, "txn": self.run}[name](*args)
        self.used["leased"] = max(sum(row[1] == lease for row in self.rows.values()) for lease in LEASES)

    def holds(self, compare):
        _, relation, operand, *keys = compare
        found = keys_of(self.before, keys)
        for key in found:
            self.used["compared"] += 1
            if not RELATIONS[relation](self.before[key][1], operand):
                return False
        return bool(found) or RELATIONS[relation](0, operand)

    def put(self, key, value, lease):
        if value is None:
            value = self.rows[key][0]
            self.used["kept"] += len(value)
        self.rows[key] = value, self.rows[key][1] if lease is None else lease
        self.used["changed"] += 1

    def delete(self, *keys):
        for key in keys_of(self.rows, keys):
            del self.rows[key]
            self.used["changed"] += 1

    def get(self, *args):
        limit, keys_only = args[2:] or (1, False)
        found = keys_of(self.rows, args[:2])[:limit]
        self.used["returned"] = max(self.used["returned"], len(found))
        self.used["read"] += sum(READ_ROW_BYTES + 1 + (0 if keys_only else len(self.rows[key][0])) for key in found)


def keys_of(rows, keys):
    return sorted(key for key in rows if span_contains(span(keys), key))


def test_a_transaction_is_refused_exactly_if_it_really_exceeds_a_limit(machine):
    r, only_reasons = Random(SEED), set()
    for _ in range(size(6_000, 60_000, 200_000)):
        txn, oracle = some_txn(r), Oracle(machine.state)
        try:
            result = machine("txn", *txn)
        except InvalidCommand as error:
            assert error.fields["reason"] == Reason.DUPLICATE_KEY
            continue
        try:
            oracle.run(*txn)
        except KeyError:
            assert result.status in ("no_key", "too_large")
            continue
        exceeded = [name for name, limit in LIMITS.items() if oracle.used[name] > limit]
        assert result.status == ("too_large" if exceeded else 0), (txn, oracle.before, oracle.used)
        assert Oracle(machine.state).rows == (oracle.before if exceeded else oracle.rows)
        only_reasons.update(exceeded if len(exceeded) == 1 else ())
    assert only_reasons == set(LIMITS)


def test_a_missing_lease_is_reported_before_a_refusal(machine):
    assert machine("txn", [], [["refuse", "no"], ["put", b"k", b"", 9]], []).status == "no_lease"
    assert machine("txn", [], [["refuse", "no"], ["put", b"k", b"", 1]], []).status == "refused"


def test_key_ranges_behave_like_a_set():
    r = Random(SEED)
    for _ in range(300):
        ranges, covered = transaction_limits.KeyRanges(), set()
        for _ in range(4):
            added, asked = sorted(r.sample(KEYS, 2)), r.choices(KEYS, k=2)
            ranges.add(*added)
            covered.update(keys_of(KEYS, added))
            gaps = [keys_of(KEYS, gap) for gap in ranges.gaps(*asked)]
            assert all(gaps) and [*chain(*gaps)] == [key for key in keys_of(KEYS, asked) if key not in covered]
            assert all(one[1] < following[0] for one, following in pairwise(ranges))

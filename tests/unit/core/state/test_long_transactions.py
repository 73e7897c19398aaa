"""Tests for transactions with more than 128 items in a list, which need log version 8."""

import random
from itertools import combinations

import pytest
from support.commands import Machine, command, copy_of
from support.long import SEED
from unit.core.sole_node import Node

from food.conditions.refusals import Reason
from food.core.state import growth, transaction
from food.core.state.commands import (
    LONG_TXN_VERSION,
    PARTS_MAX,
    WITNESS_VERSION,
    InvalidCommand,
    NeedsVersion,
)
from food.daemon.memory.reply_size import expected_reply_bytes
from food.shared.wire.codec import pack, unpack_request

KEYS = [b"%04d" % number for number in range(PARTS_MAX)]
GET = ["get", b"k"]
PUTS = [["put", key, b"a value of some length", 0] for key in KEYS]
DELETIONS = [["del", key] for key in KEYS]
ABSENT = [["version", "=", 0, key] for key in KEYS]


def nested(ops):
    return ["txn", [], ops, []]


def test_three_full_lists_run_at_one_revision():
    machine = Machine(LONG_TXN_VERSION)
    assert machine("txn", ABSENT, PUTS, DELETIONS).value == [2, True, [2] * PARTS_MAX]
    _, _, (op, *args) = unpack_request(pack([1, "r", ["txn", ABSENT, [], [["get", key] for key in KEYS]]]))
    assert [row[0] for row in machine.state.query(op, args).value[2]] == KEYS
    assert machine("txn", ABSENT, PUTS, DELETIONS).value == [3, False, [1] * PARTS_MAX]


@pytest.mark.parametrize(
    ("longest_short", "long"),
    [
        ([GET] * 128, [GET] * 129),
        ([nested([GET] * 127)], [nested([GET] * 128)]),
        ([nested([GET] * 99)] * 10, [*[nested([GET] * 99)] * 10, GET]),
    ],
    ids=["one list", "nested", "in all"],
)
def test_only_a_transaction_beyond_the_former_limits_needs_the_log_version(longest_short, long):
    with pytest.raises(NeedsVersion):
        Machine(WITNESS_VERSION)("txn", [], long, [])
    assert Machine(WITNESS_VERSION)("txn", [], longest_short, []).status == 0
    assert Machine(LONG_TXN_VERSION)("txn", [], long, []).status == 0


@pytest.mark.parametrize(
    "ops",
    [PUTS, PUTS[:500] + DELETIONS[500:], [GET] * 1_000, [nested([GET] * 1_000)]],
    ids=["puts", "puts and deletions", "gets", "nested gets"],
)
def test_retry_gets_the_same_result_after_a_restart(ops):
    machine = Machine(LONG_TXN_VERSION)
    machine("raise", 2**40)
    machine("txn", [], PUTS[::2], [])
    session = machine("open").value
    first = machine("txn", [], ops, [], session=session, seq=1)
    assert first.status == 0 and len(machine.state.sessions[session].pack()) < 1_100
    machine.state = copy_of(machine.state)
    assert machine("txn", [], ops, [], session=session, seq=1) == first


def test_gets_are_charged_only_for_the_puts_in_their_ranges():
    machine = Machine(LONG_TXN_VERSION)
    long_keys = [["put", key * 250, b"", 0] for key in KEYS[:512]]
    assert machine("txn", [], long_keys + [["get", b"", None, 9_999, True]] * 512, []).status == "too_large"
    assert machine("txn", [], PUTS[:512] + [["get", key] for key in KEYS[:512]], []).status == 0


def test_room_is_reserved_for_the_reply():
    machine = Machine(LONG_TXN_VERSION)
    machine("raise", 2**40)
    reserved = expected_reply_bytes(machine.state, command("txn", [], PUTS, []))
    assert reserved >= sum(len(pack(one)) for one in machine("txn", [], PUTS, []).value[2])


def test_deepest_nesting_is_applied():
    ops = [PUTS[0]]
    for _ in range(transaction.NESTING_MAX):
        ops = [nested(ops)]
    assert Node().write("txn", [], ops, []).status == 0


def test_checks_do_not_compare_every_operation_with_every_other(monkeypatch):
    machine = Machine(LONG_TXN_VERSION)
    machine("txn", [], PUTS, [])
    ops = [["del", b"0", b"1"]] * (PARTS_MAX // 2) + [["put", b"new" + key, bytes(999), 0] for key in KEYS[::2]]
    steps, contains, keys_in = [], transaction.span_contains, growth.keys_in
    monkeypatch.setattr(transaction, "span_contains", lambda *args: steps.append(1) or contains(*args))
    monkeypatch.setattr(growth, "keys_in", lambda *args: (steps.append(1) or key for key in keys_in(*args)))
    transaction.check(machine.state, [[], ops, []])
    growth.of_command(machine.state, "txn", [[], ops, []])
    assert len(steps) <= PARTS_MAX + transaction.CHANGED_KEYS_MAX


def random_ops(chance, depth):
    ops = []
    for _ in range(chance.randrange(4)):
        key, end = (bytes([chance.randrange(16)]) for _ in range(2))
        if depth and chance.random() < 0.5:
            ops.append(["txn", [], random_ops(chance, depth - 1), random_ops(chance, depth - 1)])
        else:
            ops.append(chance.choice([["put", key, b"", 0]] * 3 + [["del", key], ["del", key, end]]))
    return ops


def leaves(op):
    return [leaf for inner in op[2] + op[3] for leaf in leaves(inner)] if op[0] == "txn" else [op]


def overwrites(op, put):
    keys = transaction.span(op[1:] if op[0] == "del" else op[1:2])
    return put[0] == "put" and transaction.span_contains(keys, put[1])


def has_duplicate(ops):
    pairs = [(a, b) for one, other in combinations(ops, 2) for a in leaves(one) for b in leaves(other)]
    branches = [branch for op in ops if op[0] == "txn" for branch in op[2:]]
    return any(overwrites(a, b) or overwrites(b, a) for a, b in pairs) or any(map(has_duplicate, branches))


def test_duplicate_writes_are_those_that_comparing_all_pairs_finds():
    chance, state, outcomes = random.Random(SEED), Machine(LONG_TXN_VERSION).state, set()
    for _ in range(2_000):
        ops, reason = random_ops(chance, 2), None
        try:
            transaction.check(state, [[], ops, []])
        except InvalidCommand as error:
            reason = error.fields["reason"]
        assert reason == (Reason.DUPLICATE_KEY if has_duplicate(ops) else None), ops
        outcomes.add(reason)
    assert len(outcomes) == 2

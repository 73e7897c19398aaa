"""No flipped bit is served, and none decides a command (protocol.md, D3).

The oracle is a twin of the state, in which no bit has flipped.
"""

from collections import Counter
from random import Random

import pytest
from support.bit_flips import flip_bit
from support.commands import Machine
from support.long import SEED, size
from support.marks import plain_cases
from unit.core.sole_node import Node

from food.conditions.refusals import Reason
from food.core.state import checked_rows, transaction
from food.core.state import machine as machine_module
from food.core.state.commands import EXACT_LIMITS_VERSION, LOG_VERSION
from food.core.state.rows import HASH_BYTES, ROW_HEADER_BYTES, RowDamaged

NAMES = [f"key{number}" for number in range(4)]
ALL = [b"", None]
LEASE = 7


def filled(log_version):
    """Return a machine with a session and a history, whose keys share no object with another machine's."""
    machine = Machine(log_version)
    session = machine("open").value
    machine("grant", LEASE, 5_000)
    for value in (b"old value", b"new value"):
        machine("txn", [], [["put", name.encode(), value, LEASE] for name in NAMES], [])
    return machine, session


def some_query(r, key):
    revision = r.choice([0, 2])
    return r.choice(
        [
            ("get", [key]),
            ("gets", [key, b"absent"]),
            ("rows", [*ALL, 9, r.random() < 0.5, revision]),
            ("columns", [*ALL, 9, revision]),
            ("txn", [[["value", "=", b"new value", key]], [["get", *ALL, 9, r.random() < 0.5]], []]),
        ]
    )


def some_command(r, key):
    target, operand = r.choice([("value", b"new value"), ("revision", 3), ("created", 2), ("version", 2)])
    compare = [target, "=", operand, *r.choice([[key], ALL])]
    return r.choice(
        [
            ("cas", key, 3, b"v"),
            ("txn", [compare], [["put", key, b"right", 0]], []),
            ("txn", [compare], [["put", b"ran", b"right", 0]], [["put", b"ran", b"wrong", 0]]),
            ("txn", [], [["put", b"ran", b"", 0], ["get", key]], []),
            ("txn", [], [["put", key, None, 0]], []),
            ("txn", [], [["put", key, b"v", None]], []),
        ]
    )


def contents(state):
    return state.applied, state.revision, state.hash, state.pack_records(), [*state.sessions], len(state.rows)


@plain_cases(1)
@pytest.mark.parametrize("log_version", [EXACT_LIMITS_VERSION - 1, LOG_VERSION])
def test_a_result_is_right_or_nothing_happens(log_version):
    r, seen = Random(SEED), Counter()
    for _ in range(size(600, 6_000, 30_000)):
        (damaged, session), (twin, _) = filled(log_version), filled(log_version)
        damaged("open"), twin("open")
        key = r.choice(NAMES).encode()
        change = next(change for change in damaged.state.recent.after(2) if change.key == key)
        flipped = r.choice([change.row, change.row, change.before])
        flip_bit(flipped, r.randrange(8 * len(flipped)))
        is_query = r.random() < 0.5
        request = some_query(r, key) if is_query else some_command(r, key)
        before = contents(damaged.state)
        results = []
        try:
            for machine in (damaged, twin):
                results.append(machine.state.query(*request) if is_query else machine(*request, session=session, seq=1))
        except RowDamaged:
            assert contents(damaged.state) == before
            seen[is_query, "found"] += 1
        else:
            assert results[0] == results[1] and contents(damaged.state) == contents(twin.state), request
            seen[is_query, "not affected"] += 1
    assert len(seen) == 4


def with_current_row():
    return filled(LOG_VERSION)[0]


def with_row_of_log_version_1():
    machine = Machine(1)
    machine("put", b"key0", b"with the older hash format")
    machine.state.log_version = LOG_VERSION
    return machine


@plain_cases(1)
@pytest.mark.parametrize("with_row", [with_current_row, with_row_of_log_version_1])
def test_a_blind_put_inherits_no_flipped_bit(with_row):
    for bit in range(8 * HASH_BYTES, 8 * len(with_row().state.rows[b"key0"])):
        damaged, twin = with_row(), with_row()
        flip_bit(damaged.state.rows[b"key0"], bit)
        assert damaged("put", b"key0", b"v") == twin("put", b"key0", b"v")
        assert damaged.state.rows == twin.state.rows and damaged.state.hash == twin.state.hash


@pytest.mark.parametrize("lease", [0, 1, 3, -(2**63)])
@pytest.mark.parametrize(
    "write",
    [
        ("put", b"key0", b"v"),
        ("del", b"key0"),
        ("txn", [], [["del", b"key0", b"key1"]], []),
        ("txn", [], [["del", *ALL]], []),
    ],
    ids=["put over a large row", "deletion", "deletion of a range", "large deletion"],
)
def test_a_blind_write_takes_a_key_from_its_true_lease(write, lease, monkeypatch):
    monkeypatch.setattr(transaction, "CHANGED_KEYS_MAX", 2)
    monkeypatch.setattr(machine_module, "OVERWRITTEN_CHECK_BYTES_MAX", 0)

    def after_write(flipped_bit):
        machine = Machine(LOG_VERSION)
        for lease_id in (1, 3, -(2**63)):
            machine("grant", lease_id, 5_000)
        machine("txn", [], [["put", b"key0", b"old", lease]], [])
        machine("txn", [], [["put", b"key1", b"old", 1], ["put", b"key2", b"old", 0]], [])
        state = machine.state
        if flipped_bit:
            flip_bit(state.rows[b"key0"], flipped_bit)
        assert machine(*write).status == 0
        return state.rows, state.hash, state.leased_bytes, [held.keys for held in state.leases.values()]

    expected = after_write(None)
    for bit in range(8 * ROW_HEADER_BYTES - 64, 8 * ROW_HEADER_BYTES):
        assert after_write(bit) == expected


@pytest.mark.parametrize("query", [("get", [b"key1"]), ("txn", [[["version", "=", 0, b"key1"]], [], []])])
def test_a_key_with_a_flipped_bit_is_not_taken_for_absent(query):
    state = filled(LOG_VERSION)[0].state
    flip_bit(state.keys[1], 0)
    with pytest.raises(RowDamaged):
        state.query(*query)


def test_the_time_for_checking_is_bounded(monkeypatch):
    monkeypatch.setattr(checked_rows, "CHECKED_BYTES_MAX", 20)
    machine, earlier = filled(LOG_VERSION)[0], filled(EXACT_LIMITS_VERSION - 1)[0]
    rows, next_key, _ = machine.state.query("rows", [*ALL, 9, True, 0]).value
    assert (len(rows), next_key) == (2, b"key2")
    txn = "txn", [["version", ">", 0, *ALL]], [], []
    assert machine(*txn).value["reason"] == Reason.READ_SIZE
    assert earlier(*txn).status == 0, "a stored log must replay as before"


@pytest.fixture
def node():
    node = Node()
    node.run([("put", b"key", b"old value"), ("put", b"key", b"new value")])
    return node


def test_a_command_waits_for_the_repair(node):
    applied = node.state.applied
    flip_bit(node.state.rows[b"key"])
    with pytest.raises(KeyError):  # it gets no reply
        node.write("txn", [["value", "=", b"new value", b"key"]], [], [["put", b"wrong", b"", 0]])
    node.wait(500)
    assert node.local.scrubber.damage.keys == (b"key",)
    assert node.state.applied == applied < node.local.log.last.index
    assert not node.local.iteration.budget_exhausted, "the event loop would spin"


def test_a_reader_reports_a_damaged_row(node):
    flip_bit(node.state.rows[b"key"])
    assert node.read("get", b"key").status == "no_quorum" and node.local.scrubber.damage


def test_a_watch_reports_a_damaged_row(node):
    flip_bit(node.state.rows[b"key"])
    assert node.watch(after=2).status == "no_quorum" and node.local.scrubber.damage


@pytest.mark.parametrize(
    "reader", [lambda node: node.watch(after=1), lambda node: node.read("rows", *ALL, 9, False, 2)]
)
def test_a_damaged_old_row_costs_only_the_history(node, reader):
    flip_bit(next(node.state.recent.after(1)).row)
    assert reader(node).status == "busy"
    node.wait(200)
    assert reader(node).status == "compacted" and not node.local.scrubber.damage


def test_a_watch_sends_no_deletion_of_a_damaged_key(node):
    node.run([("del", b"key")])
    flip_bit(next(node.state.recent.after(3)).key)
    assert node.watch(after=3).status == "busy"

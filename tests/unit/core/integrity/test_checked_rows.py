"""No flipped bit is served, and none decides a command (protocol.md, D3).

test_random_flips.py has the general test. These are the limits, and how a node reports the damage.
"""

from contextlib import nullcontext

import pytest
from support.bit_flips import flip_bit
from support.commands import Machine, command
from support.marks import plain_cases
from support.users import ALICE, MachineWithAuth
from unit.core.sole_node import Node

from food.conditions.refusals import Reason
from food.core.state import checked_rows, recent_changes, transaction
from food.core.state.checked_rows import Unprepared
from food.core.state.commands import EXACT_LIMITS_VERSION, LOG_VERSION
from food.core.state.recent_changes import RecentChanges, SavedHistory
from food.core.state.rows import ROW_HEADER_BYTES
from food.core.state.sorted_keys import RowDamaged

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


def with_current_row():
    return filled(LOG_VERSION)[0]


def with_row_of_log_version_1():
    machine = Machine(1)
    machine("put", b"key0", b"with the older hash format")
    machine.state.log_version = LOG_VERSION
    return machine


@plain_cases(1)
@pytest.mark.parametrize("with_row", [with_current_row, with_row_of_log_version_1])
def test_a_put_waits_for_the_repair_of_any_bit(with_row):
    machine = with_row()
    row = machine.state.rows[b"key0"]
    for bit in range(8 * len(row)):
        flip_bit(row, bit)
        with pytest.raises(RowDamaged):
            machine("put", b"key0", b"v")
        flip_bit(row, bit)
    assert machine("put", b"key0", b"v").status == 0


@pytest.mark.parametrize("flipped", [None, b"key0", b"key3"], ids=["intact", "verified earlier", "verified last"])
def test_large_rows_are_verified_in_several_iterations(flipped, monkeypatch):
    monkeypatch.setattr(checked_rows, "CHECKED_BYTES_MAX", 1)
    monkeypatch.setattr(checked_rows, "SMALL_ROW_BYTES", 0)
    machine = filled(LOG_VERSION)[0]
    machine.state.work_max = 0
    for _ in NAMES[1:]:
        with pytest.raises(Unprepared):
            machine("revoke", LEASE)
    if flipped:
        flip_bit(machine.state.rows[flipped], 8 * ROW_HEADER_BYTES - 1)
    with pytest.raises(RowDamaged) if flipped else nullcontext():
        machine("revoke", LEASE)
    assert len(machine.state.rows) == (len(NAMES) if flipped else 0)


@pytest.mark.parametrize("query", [("get", [b"key1"]), ("txn", [[["version", "=", 0, b"key1"]], [], []])])
def test_a_key_with_a_flipped_bit_is_not_taken_for_absent(query):
    state = filled(LOG_VERSION)[0].state
    flip_bit(state.keys[1], 0)
    with pytest.raises(RowDamaged):
        state.query(*query)


def test_a_write_does_not_fail_halfway_because_a_view_holds_a_damaged_key():
    machine = filled(LOG_VERSION)[0]
    view = machine.state.open_view()
    machine("put", b"key2", b"newer")
    flip_bit(*view._kept)
    assert machine("put", b"key1", b"newer").status == 0
    with pytest.raises(RowDamaged):
        view.take(1_000, ROW_HEADER_BYTES)
    keys, rows, _ = view.take(1_000, ROW_HEADER_BYTES, verify=False)  # a repair of the disk checks the state hash
    assert rows[keys.index(b"key1")].value == b"new value"


def test_a_large_deletion_does_not_sort_a_damaged_key_of_a_view(monkeypatch):
    machine = filled(LOG_VERSION)[0]
    monkeypatch.setattr(transaction, "CHANGED_KEYS_MAX", 2)
    view = machine.state.open_view()
    machine("put", b"key2", b"newer")
    flip_bit(*view._kept, 0)
    assert machine("txn", [], [["del", *ALL]], []).status == 0
    with pytest.raises(RowDamaged):
        view.take(1_000, ROW_HEADER_BYTES)


def test_a_snapshot_notices_damage_to_a_key_that_it_has_listed():
    machine = filled(LOG_VERSION)[0]
    view = machine.state.open_view(records=False)
    items = view.items()
    next(items)
    machine("del", b"key2")
    flip_bit(*view._kept)
    with pytest.raises(RowDamaged):
        list(items)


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


def watch_key(node, after):
    node.replica.watch("e", [node.local.log.members.cluster, b"key", b"key\0", after], node.now)
    node.turn()


@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_watch_does_not_miss_a_change_whose_key_is_damaged(node, is_waiting):
    if is_waiting:
        watch_key(node, after=3)
    node.state.apply(node.state.applied + 1, command("put", b"key", b"newest"))
    flip_bit(next(node.state.recent.after(3)).key, 0)
    if not is_waiting:
        node.replica.watch("e", [node.local.log.members.cluster, b"key", b"key\0", 3], node.now)
    node.replica.watches.send_due_replies(node.now, node.now)
    assert [result.status for _, result in node.local.outbox.ready.replies] == ["busy"]


def test_a_saved_history_with_a_damaged_key_is_not_loaded():
    state = filled(LOG_VERSION)[0].state
    change = next(state.recent.after(2))
    saved = SavedHistory(2, [(change.revision, b"kez0", change.before)], [])
    with pytest.raises(ValueError, match="contradicts"):
        RecentChanges(state.revision).restore([saved], state.rows, 0)


def test_a_reader_that_waits_for_an_index_reports_a_damaged_key(monkeypatch):
    monkeypatch.setattr(recent_changes, "INDEXED_CHANGES_MAX", 1)
    machine = Machine()
    machine.state.recent.resize(100_000)
    for number in range(3):
        machine("put", b"key", bytes(10_000))
        machine("put", b"other %d" % number, b"")
    flip_bit(next(machine.state.recent.after(1)).key)
    assert machine.state.query("count", [*ALL, 1]).status == "busy"
    for _ in range(3):
        machine.state.recent.tick()
    with pytest.raises(RowDamaged):
        machine.state.query("count", [*ALL, 1])


def test_a_lease_lists_no_damaged_key(node):
    node.run([("grant", LEASE, 60_000), ("txn", [], [["put", b"key", b"", LEASE]], [])])
    flip_bit(*node.state.leases[LEASE].keys)
    assert node.read("lease", LEASE).status == "no_quorum" and node.local.scrubber.damage


def test_a_damaged_key_of_a_lease_decides_no_permission(node):
    node.local.state = state = (machine := MachineWithAuth()).state
    machine("grant", LEASE, 60_000)
    machine("txn", [], [["put", b"key", b"", LEASE]], [])
    flip_bit(*state.leases[LEASE].keys)
    assert state.would_deny(ALICE, "revoke", [LEASE])
    assert node.local.check_read_access(ALICE, "lease", [LEASE]).status == "no_quorum" and node.local.scrubber.damage


def test_a_damaged_key_frees_no_space_below_the_quota(node):
    node.set_quota(1)
    flip_bit(node.state.keys[0])
    result = node.write("txn", [], [["del", b"a", b"l"], ["put", b"new", b"", 0]], [])
    assert result.status == "busy" and node.local.scrubber.damage

"""Tests that a flush never saves a state hash that the saved rows and records do not add up to (protocol.md, D3)."""

from contextlib import suppress
from itertools import product

import pytest
from simulator.disk import Disk
from support.bit_flips import flip_bit, flip_int
from support.imports import content
from unit.core.sole_node import Node

from food.core.raft.replica_state import FLUSH_MS
from food.core.state.leases import Owner

pytestmark = pytest.mark.quick

IMPORTED = content(1, keys=3)


class SavingNode(Node):
    """A sole member whose disk must load after every flush."""

    def __init__(self, commands):
        self.disk = Disk(None)
        super().__init__()
        self.run(commands)
        self.wait(FLUSH_MS)

    def turn(self):
        while True:
            ready = self.replica.ready(self.now)
            self.answers |= dict(ready.replies)
            if not ready.save:
                return
            self.disk.save(ready.save)
            if ready.save.changes:
                self.disk.state()
            self.replica.saved(self.now)


def filled():
    leased = ("txn", [], [["put", b"key", b"value", 7]], [])
    return SavingNode([("grant", 7, 600_000), leased, ("put", b"other", b"value"), ("auth", "add_role", ["reader"])])


def importing():
    return SavingNode(IMPORTED.commands()[:-1])


def row_hash(state):
    for bit in (3, 4):
        flip_bit(state.rows[state.keys[0]], bit)


def key(state):
    flip_bit(state.keys[0])


def ttl(state):
    state.leases[7].ttl_ms ^= 1 << 12


def users_hash(state):
    state.access.hash ^= 3


def users_table(state):
    state.access.table.roles.popitem()


def packed_users(state):
    flip_bit(state.access.packed)


def import_record(state):
    state.imported = state.imported._replace(size=state.imported.size ^ 1)


def write(*command):
    def run(node):
        with suppress(KeyError):  # it gets no reply if it waits for the repair
            node.write(*command)

    return run


# By what is subtracted from the state hash: the node, the damage, and the change that follows it.
REMOVALS = {
    "overwritten row": (filled, row_hash, write("put", b"key", b"new")),
    "deleted row": (filled, row_hash, write("del", b"key")),
    "row of a revoked lease": (filled, row_hash, write("revoke", 7)),
    "key of a revoked lease": (filled, lambda state: flip_bit(min(state.leases[7].keys)), write("revoke", 7)),
    "overwritten key": (filled, key, write("put", b"key", b"new")),
    "key overwritten in bulk": (filled, key, write("txn", [], [["put", b"key" * n, b"", 0] for n in range(1, 99)], [])),
    "row of an aborted import": (importing, row_hash, write("import_give_up")),
    "revoked lease": (filled, ttl, write("revoke", 7)),
    "lease with a new owner": (filled, ttl, lambda node: node.state.set_lease_owner(7, Owner(b"boot"))),
    "hash of changed users": (filled, users_hash, write("auth", "add_role", ["writer"])),
    "table of changed users": (filled, users_table, write("auth", "add_role", ["writer"])),
    "record of an aborted import": (importing, import_record, write("import_give_up")),
}
# By the record that a flush is about to save: the node, the change, and the damage that follows it.
SAVES = {
    "lease that shares its record": (filled, write("grant", -7, 600_000), ttl),
    "users": (filled, write("auth", "add_role", ["writer"]), packed_users),
    "import": (importing, write(*IMPORTED.end()), import_record),
}


def is_contained(node, saved_index):
    write("put", b"later", b"")(node)
    node.wait(2 * FLUSH_MS)
    return node.local.scrubber.damage and node.disk.applied == saved_index


@pytest.mark.parametrize("case", REMOVALS)
def test_damage_does_not_outlive_what_is_removed(case):
    make_node, damage, change = REMOVALS[case]
    node = make_node()
    saved_index = node.disk.applied
    damage(node.state)
    change(node)
    assert is_contained(node, saved_index)


@pytest.mark.parametrize("case", ["overwritten row", "deleted row", "row of a revoked lease"])
def test_damage_does_not_outlive_a_row_that_was_never_saved(case):
    _, damage, change = REMOVALS[case]
    node = filled()
    saved_index = node.disk.applied
    node.write("txn", [], [["put", b"key", b"unsaved", 7]], [])
    assert node.disk.applied == saved_index
    damage(node.state)
    change(node)
    assert is_contained(node, saved_index)


@pytest.mark.parametrize("case", SAVES)
def test_a_damaged_record_is_not_saved(case):
    make_node, change, damage = SAVES[case]
    node = make_node()
    saved_index = node.disk.applied
    change(node)
    damage(node.state)
    assert is_contained(node, saved_index)


LEASE = 2**40
# By the field of LEASE, which is the newest lease: a function that flips one of its bits.
LEASE_FIELDS = {
    "ID": lambda state, bit: flip_int([*state.leases][-1], bit),
    "TTL": lambda state, bit: flip_int(state.leases[LEASE].ttl_ms, bit % 11),
}
LEASE_EVENTS = {
    "expiry": lambda node: node.wait(4_000),
    "revoke": write("revoke", LEASE),
    "second grant": write("grant", LEASE, 30_000),
    "put": write("txn", [], [["put", b"key", b"", LEASE]], []),
    "put that does not run": write("txn", [], [], [["put", b"key", b"", LEASE]]),
}


@pytest.mark.parametrize("bit", [0, 10, 35])  # a dictionary still finds the object itself if only a high bit flips
@pytest.mark.parametrize("is_saved", [True, False], ids=["saved", "unsaved"])
@pytest.mark.parametrize(("field", "event"), [*product(["ID"], LEASE_EVENTS), ("TTL", "expiry"), ("TTL", "revoke")])
def test_a_damaged_lease_is_neither_saved_nor_expired(field, event, is_saved, bit):
    node = SavingNode([("grant", LEASE ^ 1 << bit, 600_000)])
    node.write("grant", LEASE, 3_500)
    node.wait(FLUSH_MS if is_saved else 0)
    saved_index = node.disk.applied
    assert (saved_index == node.state.applied) == is_saved
    LEASE_FIELDS[field](node.state, bit)
    LEASE_EVENTS[event](node)
    assert is_contained(node, saved_index)
    assert len(node.state.leases) >= 2 or event == "revoke"


def test_a_flush_does_not_miss_a_lease_whose_record_number_is_damaged():
    node = filled()
    saved_index = node.disk.applied
    node.write("grant", LEASE, 60_000)
    flip_int(min(node.state._changed_records))
    assert is_contained(node, saved_index)


@pytest.mark.parametrize("field", LEASE_FIELDS)
def test_a_damaged_lease_does_not_get_into_a_backup(field):
    node = SavingNode([("grant", LEASE, 60_000)])
    LEASE_FIELDS[field](node.state, 0)
    assert node.read("export", "whole").status == "refused" and node.local.scrubber.damage


def test_a_lease_that_its_damaged_id_hides_from_lookups_does_not_end_the_process():
    """The process may restart only after it has verified its disk (D4)."""
    node = SavingNode([("grant", LEASE, 60_000)])
    LEASE_FIELDS["ID"](node.state, 0)
    node.write("put", b"other", b"")
    node.wait(2 * FLUSH_MS)
    assert [*node.disk.state().leases] == [LEASE]
    node.local.scrubber.step()
    assert is_contained(node, node.disk.applied)

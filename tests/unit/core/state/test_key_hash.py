"""Tests for the hash of the keys at a revision, which etcd's HashKV returns."""

import random

from support.commands import Machine
from support.users import MachineWithAuth

from food.core.state import key_hash
from food.core.state.access import ONLY_ROOT, query_requirements


def hash_at(machine, revision):
    """Query the hash at `revision` as the gateway does, and return it with the number of steps needed."""
    newest, found, _ = machine.state.query("hash", []).value
    parts = 0
    while revision < newest:
        revision, changes = machine.state.query("hash", [revision, newest]).value
        found, parts = found ^ changes, parts + 1
        if parts <= 2:  # each write makes the next query longer
            machine("put", b"meanwhile", b"%d" % machine.state.revision)
    return found, parts


def test_an_older_revision_has_the_hash_that_it_had(monkeypatch):
    monkeypatch.setattr(key_hash, "CHANGES_MAX", 4)
    machine, rng, then = Machine(3), random.Random(1), {}
    for _ in range(30):
        keys = rng.sample([b"a", b"b", b"c", b"d"], 3)
        machine("txn", [], [["put", keys[0], rng.randbytes(2), 0], ["put", keys[1], b"", 0], ["del", keys[2]]], [])
        revision, then[revision], _ = machine.state.query("hash", []).value
    assert len({*then.values()}) == 30
    assert {revision: hash_at(machine, revision)[0] for revision in then} == then
    assert hash_at(machine, 2)[1] > 10


def test_leases_and_users_do_not_affect_the_hash():
    machine = MachineWithAuth()
    assert machine.state.query("hash", []).value == (1, 0, 0)
    machine("put", b"k", b"v")
    before = machine.state.query("hash", [])
    machine("grant", 7, 5_000)
    machine.auth("add_role", "more")
    assert machine.state.query("hash", []) == before
    assert query_requirements("hash", []) == query_requirements("hash", [1, 2]) == ONLY_ROOT


def test_refusals():
    machine = Machine(3)
    for value in b"123":
        machine("put", b"k", bytes([value]))
    machine("compact", 3)
    assert machine.state.query("hash", []).value[2] == 3
    asked = [[3, 4], [2, 4], [3, 5], [5, 4], [3], [3, "4"], [-1, 4]]
    expected = [0, "compacted", "future", "future", "bad_request", "bad_request", "bad_request"]
    assert [machine.state.query("hash", args).status for args in asked] == expected

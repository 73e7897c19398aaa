"""Tests for the table of users and roles: etcd's rules, limits, and persistence in the state."""

import random
from unittest import mock

import msgpack
import pytest
from support.long import SEED
from support.users import ALICE, ALICES_KEY, WITH_ALICE, MachineWithAuth

from food.core.state import users
from food.core.state.commands import InvalidCommand
from food.core.state.machine import State
from food.core.state.rows import StateBuilder
from food.core.state.users import READ, WRITE, Table


@pytest.fixture
def machine():
    return MachineWithAuth()


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (("add_user", "alice", b""), "user_exists"),
        (("add_user", "shared", b""), "user_exists"),
        (("add_user", "", b""), "empty_user"),
        (("add_user", "é" * 65, b""), None),
        (("add_user", "bob", b"x" * 257), None),
        (("delete_user", "bob"), "no_such_user"),
        (("delete_user", "root"), "root_needed"),
        (("delete_user", "shared"), "built_in"),
        (("set_password", "shared", b"x"), "built_in"),
        (("add_key", "root", ALICES_KEY), "key_exists"),
        (("add_key", "root", b"short"), None),
        (("remove_key", "root", ALICES_KEY), "no_such_key"),
        (("grant_role", "alice", "none"), "no_such_role"),
        (("revoke_role", "root", "root"), "root_needed"),
        (("revoke_role", "alice", "root"), "role_not_granted"),
        (("add_role", "app"), "role_exists"),
        (("add_role", ""), "empty_role"),
        (("delete_role", "root"), "root_needed"),
        (("grant", "app", b"", b"z", READ), "bad_permission"),
        (("grant", "app", b"b", b"b", READ), "bad_permission"),
        (("grant", "app", b"b", b"a", READ), "bad_permission"),
        (("grant", "app", b"a", b"b", 3), "bad_permission"),
        (("grant", "app", b"a" * 8194, b"", READ), None),
        (("revoke", "app", b"app/", b""), "permission_not_granted"),
        (("load", b"\x01"), None),
    ],
)
def test_a_refused_change_changes_nothing(machine, change, reason):
    before = machine.table, machine.state.hash
    status, fields = machine.auth(*change)
    assert status in ("refused", "bad_request", "too_large") and fields.get("reason") == reason
    assert (machine.table, machine.state.hash) == before


def test_authentication_cannot_be_enabled_without_root():
    machine = MachineWithAuth([])
    assert machine.auth("enable").value["reason"] == "no_root_user"
    machine.auth("add_user", "root", b"")
    assert machine.auth("enable").value["reason"] == "no_root_role"


@pytest.mark.parametrize("args", [("nothing", []), ("enable", [1]), ("add_user", ["a", "b"])])
def test_a_malformed_change_does_not_enter_the_log(machine, args):
    with pytest.raises(InvalidCommand) as refused:
        machine("auth", *args)
    assert refused.value.code == "bad_request"


def test_changes_count_as_in_etcd_and_leave_the_stores_revision(machine):
    assert machine.state.query("auth", ["status"]).value == (True, len(WITH_ALICE))
    for change in (("enable",), ("grant_role", "alice", "app"), ("disable",), ("disable",)):
        assert machine.auth(*change) == (0, 1)
    assert machine.state.query("auth", ["status"]).value == (False, len(WITH_ALICE) + 1)


def test_every_change_can_be_undone(machine):
    machine.auth("grant", "app", b"drop", b"", READ)
    assert machine.table[3] == [["app", [[b"app/", b"app0", 2], [b"drop", b"", READ], [b"logs/", b"logs0", READ]]]]
    for change in [
        ("grant_role", "root", "app"), ("revoke_role", "root", "app"),
        ("revoke", "app", b"drop", b""), ("remove_key", "alice", ALICES_KEY), ("disable",), ("add_role", "root"),
        ("grant_role", "shared", "root"), ("delete_role", "root"), ("delete_role", "app"),
    ]:  # fmt: skip
        assert machine.auth(*change).status == 0
    assert [user[3:] for user in machine.table[2]] == [[[], []], [[], []], [["root"], []]]
    for change in (("delete_user", "alice"), ("delete_user", "root"), ("revoke_role", "shared", "root")):
        assert machine.auth(*change).status == 0
    assert machine.state.query("auth", []).value[2:] == [[["shared", b"", 0, [], []]], []]


def test_the_table_is_bounded(machine, monkeypatch):
    monkeypatch.setattr(users, "TABLE_BYTES_MAX", len(machine.state.access.packed) + 10)
    assert machine.auth("grant", "app", b"k" * 20, b"", WRITE).status == "too_large"


def test_a_loaded_table_voids_all_logins(machine):
    other = MachineWithAuth([("load", machine.state.access.packed)])
    assert other.state.query("auth", ["login", "alice"]).value == (True, (b"hash", other.state.applied))
    assert other.state.query("auth", ["login", "bob"]).value == (True, None)
    assert other.by(ALICE, "put", b"app/k", b"").status == 0 and other.by(ALICE, "put", b"k", b"").status == "denied"


def test_a_change_packs_only_what_it_touches():
    machine = MachineWithAuth([*WITH_ALICE, *(("add_role", f"role{number}") for number in range(100))])
    with mock.patch.object(Table, "_role_to_wire", autospec=True, side_effect=Table._role_to_wire) as packed:
        assert machine.auth("grant", "role7", b"k", b"", READ).status == 0
    assert [call.args[1] for call in packed.call_args_list] == ["role7"] * 2  # as it is now, and as it was


def test_random_changes_leave_former_tables_alone_and_are_packed_as_from_scratch(machine):
    r, tables = random.Random(SEED), [machine.state.access]
    values = {
        str: lambda: r.choice(["root", "shared", "alice", "app", "both"]),
        bytes: lambda: r.choice([b"a", b"b", b"", ALICES_KEY, r.choice(tables).packed]),
        int: lambda: r.randrange(3),
    }
    for _ in range(2_000):
        change = r.choice([*users.CHANGES])
        if machine.auth(change, *(values[kind]() for kind in users.CHANGES[change])).status == 0:
            tables.append(machine.state.access)
    assert len({table.hash for table in tables}) > 100
    assert all(table.is_intact and Table.unpack(table.packed) == table.table for table in tables)
    assert not machine.state.damaged_record


@pytest.mark.parametrize("change", [("delete_user", "alice"), ("delete_role", "app"), ("load", Table().pack())])
def test_a_change_does_not_hide_damage_to_what_it_replaces(machine, change):
    machine.state.access.table.users["alice"].generation ^= 1
    assert machine.auth(*change).status == 0 and machine.state.damaged_record


USER = ["a", b"", 1, [], [ALICES_KEY]]


@pytest.mark.parametrize(
    "table",
    [
        [True, 1, [USER, ["b", *USER[1:]]], []],
        [True, 1, [["a", b"", 1, ["none"], []]], []],
        [True, 1, [], [["role", [[b"a"]]]]],
        [True, -1, [], []],
    ],
)
def test_a_malformed_table_is_refused(table):
    with pytest.raises(ValueError, match="not a"):
        Table.unpack(msgpack.packb(table))


@pytest.mark.parametrize("way", ["a start", "a snapshot"])
def test_permissions_survive_a_restart_and_a_snapshot(machine, way):
    """etcd has had bugs in both: permissions were not loaded at startup, and differed after a snapshot."""
    session = machine.by(ALICE, "open").value
    state, draft, again = machine.state, StateBuilder(), MachineWithAuth([])
    draft.records = dict(state.take_changes().records) if way == "a start" else dict(state.open_view().items())
    again.state.restore(state.applied, state.metadata, draft)
    assert again.table == machine.table and again.state.sessions[session].owner == ALICES_KEY
    assert [again.by(ALICE, "put", key, b"").status for key in (b"app/k", b"k")] == [0, "denied"]
    del draft.records[0]
    with pytest.raises(ValueError, match="state hash"):
        State().restore(state.applied, state.metadata, draft)

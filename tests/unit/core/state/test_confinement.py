"""The shared key loses the role root with authentication, and a user's key never has more than its user's roles."""

from random import Random

import msgpack
import pytest
from simulator.model_users import Users as Model
from support.commands import Machine, command, copy_of
from support.long import SEED, size
from support.users import ALICE, ALICES_KEY, SHARED, WITH_ALICE, MachineWithAuth

from food.client.users import parse_users
from food.core.state.callers import ROOT
from food.core.state.commands import CONFINEMENT_VERSION, NeedsVersion
from food.core.state.users import READ

GRANT, REVOKE = ("grant_role", "shared", "root"), ("revoke_role", "shared", "root")
ENABLE, DISABLE = ("enable",), ("disable",)
BEFORE_ENABLE = WITH_ALICE[:-1]


def may_read(state, caller, key):
    return state.check_access(caller, [(READ, key, key + b"\0")]) is None


def older(*changes):
    """Return a machine that has replayed these changes from a log of the version before."""
    machine = MachineWithAuth([])
    machine.state = Machine(CONFINEMENT_VERSION - 1).state
    for change, *args in changes:
        machine.state.apply(machine.state.applied + 1, command("auth", change, args))
    return machine


def upgrade(machine):
    machine.state.raise_log_version(machine.state.applied + 1, CONFINEMENT_VERSION)


def restored(machine):
    """Return a new machine that has loaded this one's users as foodctl would, from a backup."""
    return MachineWithAuth([("load", msgpack.packb(parse_users(machine.table).for_loading()))])


@pytest.mark.parametrize("seed", range(SEED, SEED + size(5, 50, 50)))
def test_rights_follow_the_model_through_changes_restarts_and_restores(seed):
    rng, machine, model = Random(seed), MachineWithAuth(BEFORE_ENABLE), Model()
    for change, *args in BEFORE_ENABLE:
        model = model.changed(change, args)
    roles = [(verb, *held) for verb in ("grant_role", "revoke_role") for held in (("shared", "app"), ("alice", "root"))]
    for _ in range(60):
        change, *args = rng.choice([GRANT, REVOKE, ENABLE, ENABLE, DISABLE, DISABLE, *roles])
        changed = model.changed(change, args)
        assert (machine.auth(change, *args).status == 0) == bool(changed)
        model = changed or model
        if rng.random() < 0.2:
            machine.state = copy_of(machine.state)
        if rng.random() < 0.2:
            machine = restored(machine)
        for key in (b"app/k", b"secret"):
            assert may_read(machine.state, SHARED, key) == model.allows("shared", False, key, key + b"\0")
            assert may_read(machine.state, ALICE, key) == model.allows("alice", False, key, key + b"\0", by_key=True)
            assert may_read(machine.state, ROOT, key)
        users = parse_users(machine.table)
        assert users.is_shared_granted_root == model.is_shared_granted_root
        assert not (users.enabled and users.is_shared_root_by_default)


def test_a_key_is_confined_from_the_new_version_on_whether_or_not_the_node_has_restarted():
    machine = older(*BEFORE_ENABLE)
    assert machine.by(ALICE, "put", b"secret", b"").status == 0
    upgrade(machine)
    for state in (machine.state, copy_of(machine.state)):
        assert may_read(state, ALICE, b"app/k") and not may_read(state, ALICE, b"secret")
    assert machine.by(ALICE, "put", b"secret", b"").status == "denied"
    assert machine.by(ALICE, "auth", "grant_role", ["alice", "root"]).status == "denied"


@pytest.mark.parametrize("decision", [GRANT, REVOKE])
def test_a_cluster_that_had_authentication_keeps_the_role_until_the_operator_decides(decision):
    machine = older(*WITH_ALICE, GRANT)  # that version does not store the grant
    upgrade(machine)
    machine.auth(*ENABLE)
    for one in (machine, restored(machine)):
        assert may_read(one.state, SHARED, b"secret") and parse_users(one.table).is_shared_root_by_default
        assert one.auth(*decision).status == 0 and not parse_users(one.table).is_shared_root_by_default
        assert may_read(one.state, SHARED, b"secret") == (decision == GRANT)


def test_an_older_log_replays_without_the_grant_of_a_loaded_table():
    granted = MachineWithAuth([GRANT, *WITH_ALICE]).state.access.packed
    assert parse_users(older(("load", granted)).table).is_shared_root_by_default


def test_an_older_version_refuses_what_it_would_not_confine():
    machine, table = older(*BEFORE_ENABLE), MachineWithAuth().state.access.packed
    for change in (ENABLE, GRANT, ("add_key", "root", bytes(32)), ("load", table)):
        with pytest.raises(NeedsVersion):
            machine.auth(*change)
    with pytest.raises(NeedsVersion):
        older()("import_begin", "name", 0, 0, 0, 9, table)
    enabled = older(*WITH_ALICE)
    for change in (ENABLE, ("add_key", "root", bytes(32)), ("remove_key", "alice", ALICES_KEY), REVOKE, DISABLE):
        assert enabled.auth(*change).status == 0


def test_the_role_of_the_shared_key_alone_does_not_keep_an_import_from_bringing_users():
    begin = command("import_begin", "name", 0, 0, 0, 9, MachineWithAuth().state.access.packed)
    for machine, status in ((MachineWithAuth([REVOKE]), 0), (MachineWithAuth([GRANT]), 0), (older(REVOKE), "refused")):
        assert parse_users(machine.table).empty
        assert machine.state.apply(machine.state.applied + 1, begin).status == status


@pytest.mark.parametrize(
    ("end", "shown"), [(b"s\xff\xff", "the keys that begin with 's'"), (b"t", "the keys from 's' to 't'")]
)
def test_a_denial_describes_the_range(end, shown):
    """Denials are replicated, so their texts must not change."""
    result = MachineWithAuth().by(ALICE, "txn", [], [["del", b"s", end]], [])
    assert result.status == "denied" and f"may not write {shown}:" in result.value["text"]

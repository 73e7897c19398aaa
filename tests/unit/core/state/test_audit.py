"""The audit trail: which commands leave a row, what it says, and that it survives."""

import pytest
from simulator.limits import limited
from support.commands import copy_of
from support.users import ALICE, NOBODY, MachineWithAuth
from unit.core.clusters import bootstrapped

from food.conditions.acts import RESTORE_OPS, WORDS, describe_act, may_be_act, parse_acts
from food.core.raft.messages import ExitReason
from food.core.state import audit, callers, transaction, users
from food.core.state.audit import Trail
from food.core.state.callers import ROOT, Caller, with_boot, with_stamp
from food.core.state.commands import AUDIT_VERSION, InvalidCommand

APP = ["del", b"app/", b"app0"]


class Audited(MachineWithAuth):
    def act(self, op, *args, caller=ROOT, **session):
        """Run a command as a primary would append it, and return the texts of the new rows."""
        before = {*self.rows}
        self.by(with_stamp(caller, 5_000, 3, "n2") if may_be_act(op, args) else caller, op, *args, **session)
        return [describe_act(act) for act in self.rows if act not in before]

    @property
    def rows(self):
        return [*self.state.trail.acts, *self.state.trail.deletions]

    def fill(self, count):
        for number in range(count):
            self("put", b"app/%d" % number, b"")
        return self.state.revision


@pytest.mark.parametrize(
    ("branches", "keys"),
    [
        (([APP], []), 3),
        (([["get", b"app/0"], ["del", b"app/0", b"app/1"], ["del", b"app/2", b"app0"]], []), 2),
        (([["txn", [["version", "=", 0, b"app/0"]], [], [APP]]], []), 3),
        (([], [APP]), None),
        (([["del", b"app/0", b"app/1"]], []), None),
        (([["del", b"app/0"], ["del", b"app/1", b"app/1\0"], ["del", b"app/2", b"app/2\0"]], []), None),
    ],
)
def test_a_deletion_of_ranges_has_a_row_if_it_removes_several_keys(branches, keys):
    machine = Audited()
    revision = machine.fill(3)
    expected = [f"the user 'alice' on n2 deleted {keys} keys after revision {revision}"] if keys else []
    assert machine.act("txn", [], *branches, caller=ALICE) == expected


def test_a_large_deletion_has_one_row_also_if_it_is_retried(monkeypatch):
    monkeypatch.setattr(transaction, "CHANGED_KEYS_MAX", 2)
    machine = Audited()
    revision = machine.fill(3)
    session = machine.by(ROOT, "open").value
    for _ in range(2):
        machine.act("txn", [], [APP], [], session=session, seq=1)
    assert [(act.keys, act.revision, act.at_ms, act.epoch) for act in machine.rows] == [(3, revision, 5_000, 3)]


def test_changes_of_users_name_no_secret_and_only_what_has_happened():
    machine = Audited()
    assert machine.act("auth", "disable", [], caller=ALICE) == machine.act("auth", "enable", []) == []
    texts = [
        *machine.act("auth", "add_user", ["bob", b"hash"]),
        *machine.act("auth", "grant_role", ["bob", "root"]),
        *machine.act("auth", "add_role", ["reader"]),
        *machine.act("auth", "grant", ["reader", b"hidden", b"", 0]),
        *machine.act("auth", "disable", []),
        *machine.act("auth", "delete_user", ["bob"], caller=NOBODY),
    ]
    assert texts[1] == "the user 'root' on n2 granted the role 'root' to the user 'bob'"
    assert texts[5] == "a client without a user on n2 deleted the user 'bob'"
    assert b"hash" not in machine.state.trail.pack() and b"hidden" not in machine.state.trail.pack()
    assert {*users.CHANGES, *RESTORE_OPS} <= {*WORDS}


def test_a_restore_has_rows_for_its_beginning_and_its_end(monkeypatch):
    monkeypatch.setattr("food.core.state.imports.CHANGED_KEYS_MAX", 1)
    machine = Audited([])
    machine.act("import_begin", "a", 2, 0, 2, 9, b"")
    machine.act(
        "import_rows", "a", b"\x90", b"\x92\x96\xc4\x01a\xc4\x00\x01\x01\x01\x00\x96\xc4\x01b\xc4\x00\x01\x01\x01\x00"
    )
    machine.act("notice", "switchover", "n1", 1_000)
    assert machine.act("import_give_up") == [] and machine.act("import_give_up")
    machine.act("replace_begin", 0, False, "a", 7, 0, 9)
    machine.act("replace_give_up", machine.state.applied)
    machine.act("partial_restore", 5)
    expected = [("import_begin", 2), ("import_give_up", 0), ("replace_begin", 7), ("replace_give_up", 0)]
    assert [(act.action, act.keys) for act in machine.rows] == [*expected, ("partial_restore", 5)]
    assert machine.state.trail.notice == ("switchover", "n1", 3, 5_000, 6_000)
    assert copy_of(machine.state).trail == machine.state.trail


def test_deletions_displace_no_other_act(monkeypatch):
    monkeypatch.setattr(audit, "ACTS_MAX", 2)
    machine = Audited()
    machine.act("auth", "disable", [])
    for count in (2, 3, 4):
        machine.fill(count)
        machine.act("txn", [], [APP], [])
    assert [(act.action, act.keys) for act in machine.rows] == [("disable", 0), *(("delete_range", n) for n in (3, 4))]


@pytest.mark.parametrize(
    "asked",
    [("notice", "nap", "n1", 1), ("notice", "drill", "", 1), ("notice", "drill", "n1", 10**7), ("partial_restore", -1)],
)
def test_an_invalid_notice_is_refused(asked):
    with pytest.raises(InvalidCommand):
        Audited()(*asked)


@pytest.mark.parametrize("data", [b"\x90", b"\x93\x91\x90\x90\xc0", b"\x93\x90\x90\x90"])
def test_a_malformed_trail_is_not_loaded(data):
    with pytest.raises(ValueError, match="audit trail"):
        Trail.unpack(data)


def test_the_longest_stamped_caller_keeps_its_identity_and_its_boot():
    caller = with_boot(Caller.of(callers.NODE, "u" * callers.NAME_BYTES_MAX, 2**62), bytes(16))
    stamped = with_stamp(caller, 2**47, 2**62, "ä" * 300)
    assert callers.split_stamp(stamped)[0] == caller and callers.parse_boot(stamped) == bytes(16)


def stamping(sim, name):
    sim.replica(name).local.origin_of = lambda _: (sim.now, "client")
    return sim


def acts_of(sim, name):
    return parse_acts(sim.replica(name).local.query("history", ["acts"]).value)


def test_the_rows_reach_a_node_by_snapshot_and_survive_its_restart():
    with limited(small=True):
        sim = stamping(bootstrapped(3), "n1")
        sim.node("n3").crash()
        sim.send("n1", "auth", "add_role", ["reader"])
        for number in range(40):
            sim.propose("n1", b"%d" % number)
            sim.run(50)
        assert sim.replica("n1").local.log.base.index > sim.node("n3").disk.commit
        sim.start("n3")
        sim.run(1_000)
        sim.restart("n3")
    assert [act.name for act in acts_of(sim, "n3")] == ["reader"]


def test_a_change_of_members_has_a_row_on_every_node():
    sim = stamping(bootstrapped(3), "n1")
    for op in ("remove", "add"):
        sim.command("n1", op, "n3.1")
        sim.run(600)
    texts = [f"the user 'root' on client {verb} the member 'n3'" for verb in ("removed", "added")]
    assert [*map(describe_act, acts_of(sim, "n2"))] == texts


def test_nothing_is_stamped_while_a_member_runs_the_previous_release():
    sim = stamping(bootstrapped(3, AUDIT_VERSION - 1), "n1")
    notice = sim.send("n1", "notice", "drill", "n1", 1)
    sim.send("n1", "auth", "add_role", ["reader"])
    sim.run(200)
    state = sim.replica("n2").local.state
    assert sim.status(notice) == "refused" and "reader" in state.access.table.roles and state.trail == Trail()


def test_a_peers_exit_reason_is_only_recorded():
    sim = bootstrapped(2)
    message = ExitReason(sim.replica("n1").local.incarnation, "the disk is full")
    sim.replica("n2").step(sim.replica("n1").local.member, message, sim.now)
    assert sim.replica("n2").peers.exit_reasons == {"n1": message} and sim.replica("n2").backup

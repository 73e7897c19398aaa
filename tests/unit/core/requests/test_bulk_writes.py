"""Tests that bulk commands neither make an iteration long nor keep small writes waiting. They count work, not time."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from random import Random

import pytest
from simulator.limits import bounded
from simulator.node import Frame
from simulator.scripted import ScriptedSimulation
from support.commands import Machine, command
from support.marks import plain_cases
from support.users import ALICE, WITH_ALICE
from unit.core.clusters import bootstrapped

from food.core.iteration import SAVES_MAX
from food.core.raft import iteration_budget
from food.core.raft.messages import Ack, Append
from food.core.requests import bulk_writes
from food.core.requests.bulk_writes import expected_work
from food.core.roles import primary
from food.core.state import lease_clock
from food.core.state.callers import ROOT
from food.core.state.commands import LOG_VERSION

KEYS = 20  # of one bulk command, which alone exceeds the limits below


@pytest.fixture
def sim() -> Iterator[ScriptedSimulation]:
    limits = {(iteration_budget, "COMMAND_WORK_MAX"): 5, (iteration_budget, "LAG_STEP_WORK"): 1}
    with bounded(limits | {(bulk_writes, "UNAPPLIED_WORK_MAX"): 10, (lease_clock, "EXPIRED_KEYS_MAX"): 10}):
        yield bootstrapped(3)


def puts(group: int, lease: int = 0) -> list[list[object]]:
    return [["put", b"%d/%02d" % (group, number), b"", lease] for number in range(KEYS)]


def submit(sim: ScriptedSimulation, name: object, op: str, *args: object, **session: int) -> None:
    sim.node("n1").take(Frame(name, command(op, *args, **session), None))


def open_session(sim: ScriptedSimulation) -> int:
    request = sim.send("n1", "open")
    sim.flow()
    return sim.result(request).value


def fill_leases(sim: ScriptedSimulation, ttl_ms: int = 60_000) -> None:
    for lease in range(1, 6):
        sim.send("n1", "grant", lease, ttl_ms)
        sim.send("n1", "txn", [], puts(lease, lease), [])
        sim.flow()


@pytest.mark.parametrize("kind", ["puts", "deletion", "revoke"])
def test_a_small_write_waits_for_one_bulk_command_of_a_burst(sim: ScriptedSimulation, kind: str) -> None:
    fill_leases(sim)
    sessions = [open_session(sim) for _ in range(6)]
    sim.replies.clear()
    for group in range(1, 6):
        ops = puts(group) if kind == "puts" else [["del", b"%d/" % group, b"%d0" % group]]
        bulk = ("revoke", group) if kind == "revoke" else ("txn", [], ops, [])
        submit(sim, group, *bulk, session=sessions[group], seq=1)
    submit(sim, "small", "put", b"k", b"v", session=sessions[0], seq=1)
    sim.run(300)
    assert [(name, result.status) for name, result in sim.replies] == [(name, 0) for name in (1, "small", 2, 3, 4, 5)]


@plain_cases(1)
@pytest.mark.parametrize("seed", range(5))
def test_the_commands_of_each_session_keep_their_order(sim: ScriptedSimulation, seed: int) -> None:
    rng, sent = Random(seed), dict.fromkeys((0, open_session(sim), open_session(sim)), 0)
    sim.replies.clear()
    for _ in range(40):
        session = rng.choice([*sent])
        seq = sent[session] = sent[session] + 1
        submit(sim, (session, seq), "txn", [], puts(0)[: rng.choice((1, KEYS))], [], session=session, seq=seq)
        if rng.random() < 0.2:
            sim.run(50)
    sim.run(2_000)
    for session, count in sent.items():
        replies = [(seq, result.status) for (whose, seq), result in sim.replies if whose == session]
        assert replies == [(seq, 0) for seq in range(1, count + 1)]
    queue = sim.replica("n1").primary.bulk_writes
    assert not (queue.deferred or queue.deferred_bytes or queue._positions_by_session)


@pytest.mark.parametrize(("has_session", "statuses"), [(True, ["busy", "busy", 0]), (False, [0, 0, 0])])
def test_a_retry_takes_the_place_of_its_deferred_write(
    sim: ScriptedSimulation, has_session: bool, statuses: list[object]
) -> None:
    session, log = open_session(sim) if has_session else 0, sim.replica("n1").local.log
    sim.send("n1", "txn", [], puts(0), [])
    last_index = log.last.index
    for attempt in "abc":
        submit(sim, attempt, "txn", [], puts(1), [], session=session, seq=1)
    sim.run(300)
    assert [sim.result(attempt).status for attempt in "abc"] == statuses
    assert log.last.index - last_index == statuses.count(0)


@pytest.fixture
def with_users(sim: ScriptedSimulation) -> ScriptedSimulation:
    """Return a cluster with the limits of `sim`, in which Alice may write only app/."""
    cluster = bootstrapped(3, log_version=LOG_VERSION)
    for change, *args in WITH_ALICE:
        cluster.send("n1", "auth", change, args)
        cluster.run(50)
    fill_leases(cluster)
    return cluster


def is_appended(sim: ScriptedSimulation, caller: bytes, op: str, *args: object, **session: int) -> bool:
    replica = sim.replica("n1")
    last_index = replica.local.log.last.index
    replica.propose(op, command(op, *args, **session), caller)
    return replica.local.log.last.index > last_index


@pytest.mark.parametrize(
    "bulk", [("txn", [], [["del", b"1/", b"10"]], []), ("txn", [["version", ">", 0, b"", None]], [], []), ("revoke", 1)]
)
def test_a_denied_command_neither_waits_nor_makes_others_wait(with_users: ScriptedSimulation, bulk: tuple) -> None:
    callers = ALICE, ALICE, ROOT, ALICE, ROOT
    assert [is_appended(with_users, caller, *bulk) for caller in callers] == [True, True, True, True, False]


def test_only_a_valid_command_that_is_permitted_waits_by_its_keys(with_users: ScriptedSimulation) -> None:
    permitted = [["put", b"app/%d" % number, b"", 0] for number in range(KEYS)]
    assert [is_appended(with_users, ALICE, "txn", [], permitted, []) for _ in range(2)] == [True, False]
    is_appended(with_users, ALICE, "txn", [], [["del", b"1/", b"10"], ["unknown"]], [], session=7, seq=1)
    assert len(with_users.replica("n1").primary.bulk_writes.deferred) == 1


@pytest.mark.parametrize("pending_max", [3, 100], ids=["full queue", "room for the close"])
def test_closing_a_session_withdraws_its_deferred_commands(sim: ScriptedSimulation, pending_max: int) -> None:
    abandoned, other = open_session(sim), open_session(sim)
    with bounded({(primary, "PENDING_MAX"): pending_max}):
        sim.send("n1", "txn", [], puts(0), [])
        submit(sim, "withdrawn", "txn", [], puts(1), [], session=abandoned, seq=1)
        submit(sim, "kept", "txn", [], puts(2), [], session=other, seq=1)
        sim.send("n1", "close")  # malformed
        sim.send("n1", "close", abandoned)
    assert sim.status("withdrawn") == "busy"
    sim.run(300)
    assert sim.status("kept") == 0 and {key[:2] for key in sim.replica("n1").local.state.rows} == {b"0/", b"2/"}
    assert not sim.replica("n1").primary.bulk_writes.deferred_bytes


def test_only_a_caller_that_may_close_a_session_withdraws_its_commands(with_users: ScriptedSimulation) -> None:
    is_appended(with_users, ROOT, "open")
    with_users.run(50)
    session, queue = with_users.result("open").value, with_users.replica("n1").primary.bulk_writes
    for number in (0, 0, session):
        is_appended(with_users, ROOT, "txn", [], puts(0), [], session=number, seq=1)
    for caller, closed, left_count in ((ALICE, session, 2), (ROOT, 0, 2), (ROOT, session, 1)):
        is_appended(with_users, caller, "close", closed, session=7, seq=1)
        assert len(queue.deferred) == left_count


def test_a_sole_member_releases_deferred_commands_once_per_iteration() -> None:
    # It applies each command right after the save. If that is cheaper than expected, the log has room again.
    with bounded({(bulk_writes, "UNAPPLIED_WORK_MAX"): 10}):
        sim = bootstrapped(1)
        sim.replies.clear()
        for number in range(2 * SAVES_MAX):
            submit(sim, number, "txn", [["version", "=", 1, b"absent"]], puts(0), [])
        sim.run_iteration("n1")
        while sim.replica("n1").has_due_writes:
            sim.run_iteration("n1")
    assert [(name, result.status) for name, result in sim.replies] == [(name, 0) for name in range(2 * SAVES_MAX)]


def test_deferred_commands_are_bounded_and_never_executed_after_a_demote(sim: ScriptedSimulation) -> None:
    with bounded({(primary, "PENDING_MAX"): 3}):
        sim.send("n1", "txn", [], puts(0), [])
        malformed = sim.send("n1", "txn")
        deferred, _, too_many = (sim.send("n1", "txn", [], puts(group), []) for group in (1, 2, 3))
    sim.demote("n1")
    statuses = [sim.result(request).status for request in (malformed, deferred, too_many)]
    assert statuses == ["bad_request", "not_primary", "busy"]
    sim.promote("n1")
    assert len(sim.replica("n1").local.state.rows) == KEYS


def test_deferred_commands_count_against_the_memory_for_the_log(sim: ScriptedSimulation) -> None:
    sim.set_budget("n1", log=sim.replica("n1").local.log.size + 2_000)
    requests = [sim.send("n1", "txn", [], puts(group), []) for group in range(10)]
    assert sim.result(requests[-1]).status == "busy"


def test_leases_that_end_together_are_revoked_as_fast_as_that_is_applied(sim: ScriptedSimulation) -> None:
    fill_leases(sim, ttl_ms=1_000)
    sim.run(900)
    local = sim.replica("n1").local
    for _ in range(15):  # the backups are busy
        sim.tick("n1")
    assert local.log.last.index == local.commit + 1
    sim.run(1_000)
    assert not local.state.leases


def test_the_budget_of_a_backup_rises_only_while_it_falls_behind(sim: ScriptedSimulation) -> None:
    # n3 gets one iteration for each 12 writes. With a fixed budget of 5, its log would grow without end.
    slow, applied = sim.replica("n3").local, []
    for _ in range(30):
        for _ in range(12):
            submit(sim, "small", "put", b"k", b"v")
        sim.run_iteration("n1")
        for name in ("n2", "n3"):
            sim.deliver_next("n1", name, Append)
        sim.deliver_next("n2", "n1", Ack)
        for _ in range(3):
            sim.run_iteration("n1", "n2")
        sim.drop()
        applied.append(slow.commit)
    steps = [later - earlier for earlier, later in pairwise(applied)]
    assert steps[:3] == [5, 6, 7] and max(steps) < 20 and slow.commit_target - slow.commit < 36
    sim.run(500)
    assert slow.iteration.left_for_commands == 5 and not slow.iteration.budget_exhausted


def test_the_loop_does_not_sleep_while_committed_entries_wait(sim: ScriptedSimulation) -> None:
    for _ in range(8):
        submit(sim, "small", "put", b"k", b"v")
    sim.run_iteration("n1")
    sim.deliver_next("n1", "n2", Append)
    sim.deliver_next("n2", "n1", Ack)
    assert sim.replica("n1").local.iteration.budget_exhausted


@pytest.mark.parametrize(
    ("args", "work"),
    [
        ([[["version", ">", 0, b"", None]], [], []], 1 + KEYS),
        ([[], [["get", b"", None, 5, False]], [["get", b"", None, 500, True]]], 2 + 5 + KEYS),
        ([[], [["txn", [], [], [["del", b"0/10", None]]]], []], 2 + KEYS - 10),
        ([[None], [["del", 1, 2], ["txn", 1, 2, 3], ["get", b"", None, -9, 0]], [[]]], 5),
        ([[], [["del", b"", None]] * 9, []], 9 + 5 * KEYS),  # it stops at 100
    ],
)
def test_the_estimate_counts_ranges_and_accepts_any_list(args: list[object], work: int) -> None:
    machine = Machine(2)
    machine("txn", [], puts(0), [])
    assert expected_work(machine.state, "txn", args, 100) == work


@pytest.mark.parametrize(
    ("compares", "ops", "status", "work_min"),
    [
        ([["version", "=", 0, b"x", b"y"]] * 100, [], 0, 100),
        ([["version", "=", 1, b"x"]], [["get", b"not run"]] * 100, 0, 100),
        ([], [["get", b"large"]] * 3, 0, 3_000),
        ([], [["get", b"large"]] * 5, "too_large", 3_000),
    ],
)
def test_every_part_of_a_transaction_counts_as_work(compares: list, ops: list, status: object, work_min: int) -> None:
    machine = Machine(2)
    machine("put", b"large", bytes(1_024_000))
    before = machine.state.work
    assert machine.state.query("txn", [compares, ops, []]).status == status
    assert machine.state.work - before >= work_min

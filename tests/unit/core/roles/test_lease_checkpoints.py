"""The rules K10 to K12, one situation at a time. The search and the simulator combine them with faults."""

import pytest
from simulator.limits import bounded
from simulator.long_leases import CheckpointInvariants
from simulator.scripted import bootstrapped
from support.commands import Machine, copy_of
from unit.core.sole_node import Node

from food.core.raft.messages import Append, Fetch
from food.core.state import imports, lease_clock
from food.core.state.commands import CHECKPOINT, CHECKPOINT_VERSION, LOG_VERSION, checkpoint_command, decode_committed
from food.core.state.lease_clock import EXPIRY_CHECK_MS, LeaseClock
from food.core.state.leases import Lease, LeaseTable, Owner, pack_record, unpack_record

pytestmark = pytest.mark.quick

STEP_MS, TTL_MS = 1_000, 6_000
MINUTE_MS = 60_000


@pytest.fixture
def scaled():
    with bounded({(lease_clock, "CHECKPOINT_MS"): STEP_MS}):
        yield


@pytest.fixture
def sim(scaled, monkeypatch):
    """Return three nodes with the primary n1, which has just granted lease 7."""
    monkeypatch.setattr("simulator.scripted.Invariants", CheckpointInvariants)
    return with_lease(LOG_VERSION)


def with_lease(log_version):
    made = bootstrapped(3, log_version)
    made.run(500)
    made.send("n1", "grant", 7, TTL_MS)
    made.flow()
    return made


def lease_of(sim, name="n1"):
    return sim.replica(name).local.state.leases.get(7)


def move(sim, old, new):
    sim.demote(old)
    sim.flow()
    sim.promote(new)
    assert sim.role(new) == "primary"


def run_until_checkpoint_is_appended(sim):
    log = sim.replica("n1").local.log
    last = log.last
    while log.last == last:
        sim.flow()
        sim.tick()
    assert decode_committed(log.entry(log.last.index).data)[3] == CHECKPOINT


def test_a_lease_that_nobody_renews_expires_although_the_primary_keeps_changing(sim):
    names = ["n1", "n2"]
    for _ in range(2):
        sim.run(2_300)
        move(sim, *names)
        names.reverse()
    sim.run(1_300)
    assert lease_of(sim)
    sim.run(2 * STEP_MS)
    assert not lease_of(sim)


def test_a_new_primary_grants_a_minimum(sim):
    sim.run(TTL_MS - 400)
    assert 0 < lease_of(sim).checkpoint_ms < STEP_MS
    move(sim, "n1", "n2")
    sim.run(STEP_MS - 50)
    assert lease_of(sim, "n2")


def test_a_renewal_is_confirmed_only_once_it_has_cleared_the_checkpoint(sim):
    run_until_checkpoint_is_appended(sim)
    assert sim.replica("n1").primary.needs_log_entry("renew", [7], b"")
    single, batch = sim.read("n1", "renew", 7), sim.read("n1", "renewals", 7)
    sim.flow_except(kind=(Append, Fetch))
    assert (sim.status(single), sim.result(batch).value) == ("busy", [None])
    sim.run(500)
    renewal = sim.read("n1", "renew", 7)
    sim.flow()
    assert sim.result(renewal).value == TTL_MS and not lease_of(sim).checkpoint_ms
    move(sim, "n1", "n2")
    sim.run(TTL_MS - 100)
    assert lease_of(sim, "n2")


def test_no_checkpoint_is_written_while_a_member_is_older(scaled):
    sim = with_lease(CHECKPOINT_VERSION - 1)
    last = sim.replica("n1").local.log.last
    sim.run(3 * STEP_MS)
    assert sim.replica("n1").local.log.last == last


def test_a_checkpoint_skips_a_lease_that_was_revoked_meanwhile():
    machine = Machine()
    machine("grant", 8, TTL_MS)
    assert machine.state.apply(9, checkpoint_command({7: 100, 8: 200})).status == 0
    assert machine.state.leases == {8: Lease(TTL_MS, checkpoint_ms=200)}


def test_a_renewal_clears_a_checkpoint_during_a_replacement(scaled):
    node = Node()
    node.write("grant", 7, TTL_MS)
    node.wait(2 * STEP_MS)
    node.run([("replace_begin", 0, False, "name", 0, 0, 9)])
    assert node.state.imported.phase == imports.BLOCKED and node.state.leases[7].checkpoint_ms
    node.read("renew", 7)
    assert node.read("renew", 7).value == TTL_MS and not node.state.leases[7].checkpoint_ms


def test_a_damaged_ttl_gets_into_no_checkpoint(monkeypatch):
    monkeypatch.setattr(lease_clock, "CHECKPOINT_MS", 2 * STEP_MS)
    node = Node()
    node.write("grant", 7, TTL_MS)
    node.wait(3 * STEP_MS // 2)  # or the flush would find the damage first
    node.state.leases[7].ttl_ms ^= 1 << 10
    last = node.local.log.last
    node.wait(2 * STEP_MS)
    assert node.local.scrubber.damage and node.local.log.last == last


def test_a_checkpoint_is_stored_and_hashed(scaled):
    node = Node()
    node.write("grant", 7, TTL_MS)
    hash_before = node.state.hash
    node.wait(2 * STEP_MS)
    assert copy_of(node.state).leases[7].checkpoint_ms == node.state.leases[7].checkpoint_ms > 0
    assert node.state.hash != hash_before
    both = {7: Lease(TTL_MS, checkpoint_ms=1), -7: Lease(TTL_MS, owner=Owner(b"boot", True), checkpoint_ms=2)}
    assert unpack_record(-7, pack_record(both, -7)) == both


# --- With the real times ---


def clock_of(*ttls_ms):
    table = LeaseTable()
    for lease_id, ttl_ms in enumerate(ttls_ms, 1):
        table.store(lease_id, Lease(ttl_ms))
    clock = LeaseClock(table)
    clock.tick(0)
    return clock


def test_only_a_lease_of_more_than_ten_minutes_gets_a_checkpoint_after_each_five_without_a_renewal():
    clock = clock_of(10 * MINUTE_MS, 11 * MINUTE_MS, 60 * MINUTE_MS)
    clock.on_renewal(3, 2 * MINUTE_MS - lease_clock.ITERATION_MS_MAX)
    found = {minute: due for minute in range(16) if (due := clock.take_due_checkpoints(minute * MINUTE_MS, ()))}
    assert found == {5: {2: 6 * MINUTE_MS}, 7: {3: 55 * MINUTE_MS}, 10: {2: MINUTE_MS}, 12: {3: 50 * MINUTE_MS}}


def test_checkpoints_wait_for_a_pending_grant_and_share_bounded_entries(monkeypatch):
    monkeypatch.setattr(lease_clock, "CHECKPOINTS_MAX", 3)
    clock, due_ms = clock_of(*[60 * MINUTE_MS] * 4), 5 * MINUTE_MS
    assert not clock.needs_tick(due_ms - 1) and clock.needs_tick(due_ms)
    assert [*clock.take_due_checkpoints(due_ms, [2])] == [1, 3]
    assert not clock.take_due_checkpoints(due_ms + 1, ())
    assert [*clock.take_due_checkpoints(due_ms + EXPIRY_CHECK_MS, ())] == [4, 2]

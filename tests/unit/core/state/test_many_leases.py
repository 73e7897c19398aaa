"""There may be a million leases, so all work on them proceeds in pages."""

import msgpack
import pytest
from support.bit_flips import flip_int
from support.commands import Machine, copy_of
from unit.core.sole_node import Node, reason

from food.conditions.refusals import Reason
from food.core.integrity.memory_scrubber import ROW_BYTES
from food.core.state import exports, growth, imports, lease_clock, leases, machine
from food.core.state.commands import MANY_LEASES_VERSION, InvalidCommand, NeedsVersion
from food.core.state.lease_clock import EXPIRY_CHECK_MS, LeaseClock
from food.core.state.leases import ID_MIN, Lease, LeaseTable, Owner

pytestmark = pytest.mark.quick

TTL_MS = 60_000
IDS = [ID_MIN, -2_003, 2_001, 2_003, 2_005, 2_007, 2**63 - 1]


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    for module in (leases, machine, exports):
        monkeypatch.setattr(module, "PAGE_LEASES", 3)
    monkeypatch.setattr("food.core.roles.primary.PAGE_LEASES", 3)
    for module in (machine, imports):
        monkeypatch.setattr(module, "FEW_LEASES_MAX", 3)


@pytest.fixture
def node():
    made = Node()
    made.run([("grant", lease_id, TTL_MS) for lease_id in reversed(IDS)])
    return made


def table_of(count, ttl_ms=TTL_MS):
    table = LeaseTable()
    for lease_id in range(1, count + 1):
        table.store(lease_id, Lease(ttl_ms))
    return table


def test_the_quota_refuses_a_lease(node):
    node.set_quota(growth.size(node.state) + 20 * growth.LEASE_BYTES)
    statuses = [node.write("grant", lease_id, TTL_MS).status for lease_id in range(1, 30)]
    assert statuses[:20] == [0] * 20 and statuses[-1] == "no_space"


def test_no_quota_admits_more_leases_than_the_limit(node, monkeypatch):
    monkeypatch.setattr(machine, "LEASES_MAX", len(IDS) + 1)
    assert [node.write("grant", lease_id, TTL_MS).status for lease_id in (1, 2, 1)] == [0, "too_large", "lease_exists"]
    assert node.write("revoke", 1).status == node.write("grant", 2, TTL_MS).status == 0
    imports.check(imports.BEGIN, ["name", 0, leases.LEASES_MAX, 0, 9, b""], MANY_LEASES_VERSION)
    with pytest.raises(InvalidCommand, match="1000001 leases, more than the limit of 1000000"):
        imports.check(imports.BEGIN, ["name", 0, leases.LEASES_MAX + 1, 0, 9, b""], MANY_LEASES_VERSION)


def test_the_old_limit_applies_until_all_members_know_the_new_log_version():
    old = Machine(MANY_LEASES_VERSION - 1)
    assert [old("grant", lease_id, TTL_MS).status for lease_id in (1, 2, 3, 3)] == [0, 0, 0, "lease_exists"]
    for refused in (("grant", 4, TTL_MS), ("import_begin", "name", 0, 4, 0, 9, b"")):
        with pytest.raises(NeedsVersion) as raised:
            old(*refused)
        assert (raised.value.code, raised.value.version) == ("too_large", MANY_LEASES_VERSION)
    logged = msgpack.packb([0, 0, 0, "grant", 4, TTL_MS])
    assert old.state.apply(old.state.applied + 1, logged).status == "too_large"
    old.state.raise_log_version(old.state.applied + 1, MANY_LEASES_VERSION)
    assert old("grant", 4, TTL_MS).status == 0


def test_leases_are_listed_in_pages(node):
    assert reason(node.read("leases")) == reason(node.read("leases", "by end")) == Reason.READ_SIZE
    pages = [node.read("leases", first_id).value for first_id in (ID_MIN, 2_002, 2_008, 2**63)]
    assert pages == [IDS[:3], IDS[3:6], IDS[6:], []]


def test_an_export_has_the_leases_of_its_beginning_in_its_first_chunks(node):
    node.write("put", b"key", b"")
    name, _, key_count, lease_count = node.read("export", "whole").value
    node.run([("revoke", IDS[0]), ("grant", 9, TTL_MS)])
    *lease_chunks, rows, end = (node.read("export", name, number).value for number in range(1, 6))
    assert (key_count, lease_count, rows[0][0], end) == (1, len(IDS), b"key", [])
    assert sorted(lease for chunk in lease_chunks for lease in chunk) == [[lease_id, TTL_MS] for lease_id in IDS]


def test_a_view_has_the_leases_of_its_beginning(node):
    state = node.state
    before, view = copy_of(state).pack_records(), state.open_view()
    state.set_lease_owner(2_003, Owner(b"boot"))
    node.run([("revoke", -2_003), ("revoke", 2_005), ("grant", 9, TTL_MS)])
    assert dict(view.items()) == before and view.size == (len(IDS) - 1, 0)


def test_loading_many_leases_feeds_the_watchdog(node, monkeypatch):
    monkeypatch.setattr(machine, "FEED_WATCHDOG_EVERY_LEASES", 2)
    builder, feeds = machine.StateBuilder(), []
    builder.records = node.state.pack_records()
    machine.State().restore(9, node.state.metadata, builder, feed_watchdog=lambda: feeds.append(1))
    assert len(feeds) == len(IDS) // 2


def test_an_import_is_aborted_in_batches_of_leases():
    store = Machine()
    store("import_begin", "name", 0, len(IDS), 0, 9, b"")
    store("import_rows", "name", msgpack.packb([[lease_id, TTL_MS] for lease_id in IDS]), msgpack.packb([]))
    assert store.state.changed_keys >= len(IDS), "many changed leases make a flush due"
    assert [(store("import_give_up").value, len(store.state.leases)) for _ in range(3)] == [(4, 4), (1, 1), (0, 0)]
    assert not store.state.importing


def test_the_scrubber_verifies_the_leases_in_steps(node):
    assert [node.local.scrubber.step(2 * ROW_BYTES) for _ in range(3)] == [False, False, True]


def test_the_scrubber_finds_an_id_that_has_become_that_of_another_lease(node):
    flip_int(*node.state.leases.page(2_001, 1), bit=1)
    assert not node.local.scrubber.step() and node.local.scrubber.damage


def test_a_flipped_bit_in_the_sum_of_the_leases_does_not_reach_the_state_hash(node):
    state_hash = node.state.hash
    node.state.leases.hash ^= 4
    assert node.local.scrubber.step() and node.state.hash == state_hash


def test_a_new_primary_starts_the_timers_in_steps_that_all_count_from_the_first(monkeypatch):
    monkeypatch.setattr(lease_clock, "VISITED_MAX", 4)
    clock = LeaseClock(table_of(10))
    started = []
    for now_ms in range(0, 3 * EXPIRY_CHECK_MS, EXPIRY_CHECK_MS):
        assert clock.needs_tick(now_ms) and not clock.tick(now_ms)
        started.append(len(clock._countdowns))
    assert started == [4, 8, 10] and not clock.needs_tick(TTL_MS - 1)
    assert [clock.tick(TTL_MS + step * EXPIRY_CHECK_MS) for step in range(3)] == [[1, 2, 3, 4], [5, 6, 7, 8], [9, 10]]


def test_a_lease_that_is_granted_while_the_timers_start_counts_from_its_grant(monkeypatch):
    monkeypatch.setattr(lease_clock, "VISITED_MAX", 4)
    clock = LeaseClock(table := table_of(5))
    clock.tick(0)
    table.store(6, Lease(1_000))
    assert [clock.tick(now_ms) for now_ms in (5_000, 5_900, 6_000)] == [[], [], [6]]


def test_a_lease_expires_after_a_pending_grant_of_its_id_has_failed():
    clock = LeaseClock(table_of(1))
    assert [clock.tick(0), clock.tick(TTL_MS, granting=[1]), clock.tick(TTL_MS + EXPIRY_CHECK_MS)] == [[], [], [1]]


def test_an_idle_check_visits_no_lease(monkeypatch):
    clock = LeaseClock(table := table_of(100))
    clock.tick(0)
    for name in ("get", "page", "items", "values"):
        monkeypatch.setattr(table, name, None)
    assert clock.tick(TTL_MS - 1) == []

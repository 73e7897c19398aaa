"""Tests for leases: their keys are deleted together, and only the primary tracks their expiry."""

from __future__ import annotations

import msgpack
import pytest
from support.commands import Machine, copy_of

from food.core.state import lease_clock, transaction
from food.core.state.commands import InvalidCommand
from food.core.state.lease_clock import EXPIRY_CHECK_MS, LeaseClock
from food.core.state.leases import ITERATION_MS_MAX, Lease, LeaseTable
from food.core.state.machine import State
from food.core.state.rows import StateBuilder

TTL_MS = 5_000


@pytest.fixture
def machine() -> Machine:
    """Return a state machine that has lease 7 with the keys a and b."""
    machine = Machine()
    machine("grant", 7, TTL_MS)
    machine("txn", [], [["put", b"b", b"", 7], ["put", b"a", b"", 7]], [])
    return machine


@pytest.fixture
def clock(machine: Machine) -> LeaseClock:
    clock = LeaseClock(machine.state.leases)
    assert clock.tick(0) == []
    return clock


# --- The replicated part ---


def test_revoking_a_lease_deletes_its_keys_in_one_revision(machine: Machine) -> None:
    machine("put", b"b", b"detached")
    machine("txn", [], [["put", b"c", b"", 7]], [])
    assert machine.state.query("leases", []).value == [7]
    assert machine("revoke", 7).value == machine.state.revision == 5
    assert [*machine.state.rows] == [b"b"] and not machine.state.leases


def test_a_lease_that_is_gone_cannot_be_revoked(machine: Machine) -> None:
    machine("revoke", 7)
    assert machine("revoke", 7).status == "no_lease"


@pytest.mark.parametrize("args", [(0, TTL_MS), (-(2**63), 999), (2**63, TTL_MS), (8, 999), (8, 10**13 + 1)])
def test_lease_id_and_ttl_must_be_in_range(machine: Machine, args: tuple[int, int]) -> None:
    """SQLite has no integer above 2^63 - 1: every node would crash on saving the lease, and after each restart."""
    with pytest.raises(InvalidCommand, match="64-bit"):
        machine("grant", *args)


def test_the_keys_of_a_lease_are_bounded(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    assert machine("grant", 7, TTL_MS).status == "lease_exists"
    monkeypatch.setattr(transaction, "LEASE_KEYS_MAX", 2)
    assert machine("txn", [], [["put", b"c", b"", 7]], []).status == "too_large"
    assert machine("txn", [], [["put", b"a", b"again", 7]], []).status == 0, "it has this key already"


def test_leases_are_part_of_what_is_saved_and_of_the_hash(machine: Machine) -> None:
    changes = machine.state.take_changes()
    assert changes.records == {-7: msgpack.packb(TTL_MS)}
    assert copy_of(machine.state).leases == machine.state.leases == {7: Lease(TTL_MS, {b"a", b"b"})}
    machine("revoke", 7)
    assert machine.state.hash == 0 and machine.state.take_changes().records == {-7: None}


def test_a_state_whose_leases_and_keys_do_not_fit_is_refused(machine: Machine) -> None:
    draft = StateBuilder()
    draft.add_rows([(b"a", *machine.state.rows[b"a"].stored)])
    with pytest.raises(ValueError, match=r"\[7\]"):
        State().restore(3, machine.state.metadata._replace(hash=draft.hash), draft)
    draft.records = {-7: b"\xa1x"}
    with pytest.raises(ValueError, match="damaged"):
        State().restore(3, machine.state.metadata, draft)


# --- The primary's clock ---


def test_lease_expires_after_its_ttl_and_only_once(clock: LeaseClock) -> None:
    assert clock.tick(TTL_MS - 1) == []
    assert clock.tick(TTL_MS + EXPIRY_CHECK_MS) == [7]
    assert clock.tick(TTL_MS + 2 * EXPIRY_CHECK_MS) == []


def test_clock_needs_a_tick_only_for_new_or_expired_leases() -> None:
    leases = LeaseTable()
    clock = LeaseClock(leases)
    assert not clock.needs_tick(0)
    leases.store(7, Lease(TTL_MS))
    leases.store(8, Lease(2 * TTL_MS))
    assert clock.needs_tick(0)
    assert clock.tick(0) == [] and not clock.needs_tick(TTL_MS - 1)
    assert clock.needs_tick(TTL_MS)


def test_renewal_counts_from_the_request(clock: LeaseClock) -> None:
    clock.on_renewal(7, 1_000)
    assert clock.renewed(7, 1_000, 1_005) == TTL_MS
    late_ms = 1_000 + ITERATION_MS_MAX  # the request may have arrived this long after the iteration began
    assert clock.tick(TTL_MS + late_ms - 1) == []
    assert clock.tick(TTL_MS + late_ms + EXPIRY_CHECK_MS) == [7]


def test_late_renewal_does_not_renew(clock: LeaseClock) -> None:
    """The primary was paused and expires the lease in the same iteration. An etcd client would count from now."""
    clock.on_renewal(7, 1_000)
    ended_ms = 1_000 + ITERATION_MS_MAX + TTL_MS
    assert clock.renewed(7, 1_000, ended_ms - 1) == TTL_MS
    assert clock.renewed(7, 1_000, ended_ms) == 0


def test_expired_lease_cannot_be_renewed(clock: LeaseClock) -> None:
    assert clock.tick(TTL_MS) == [7]
    clock.on_renewal(7, TTL_MS)
    assert clock.renewed(7, TTL_MS, TTL_MS) == 0 and clock.describe(7, TTL_MS, TTL_MS) is None


def test_unknown_lease_cannot_be_renewed(clock: LeaseClock) -> None:
    clock.on_renewal(8, 0)
    assert clock.renewed(8, 0, 0) == 0 and clock.describe(8, 0, 0) is None


def test_new_lease_with_a_reused_id_gets_its_full_ttl(machine: Machine, clock: LeaseClock) -> None:
    assert clock.tick(TTL_MS) == [7]
    machine("revoke", 7)
    machine("grant", 7, TTL_MS)
    clock.on_renewal(7, TTL_MS)
    assert clock.renewed(7, TTL_MS, TTL_MS) == TTL_MS
    assert clock.tick(2 * TTL_MS + ITERATION_MS_MAX - 1) == []
    assert clock.tick(2 * TTL_MS + ITERATION_MS_MAX + EXPIRY_CHECK_MS) == [7]


def test_request_from_before_the_grant_does_not_shorten_the_lease(machine: Machine, clock: LeaseClock) -> None:
    """A read may wait two seconds for its round, which is longer than some TTLs."""
    machine("grant", 8, 1_000)
    assert clock.renewed(8, 0, 900) == 1_000 and clock.describe(8, 0, 900) == (1_000, 1_000, [])
    assert clock.tick(1_500) == clock.tick(2_499) == []
    assert clock.tick(2_600) == [8]


def test_the_clock_forgets_a_lease_that_is_gone(machine: Machine, clock: LeaseClock) -> None:
    machine("revoke", 7)
    assert clock.tick(EXPIRY_CHECK_MS) == [] and not clock._countdowns


def test_a_client_learns_how_much_time_is_left(clock: LeaseClock) -> None:
    assert clock.describe(7, 2_000, 2_000) == (3_000, TTL_MS, [b"a", b"b"])


def test_few_leases_expire_per_iteration_if_they_have_many_keys(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in (8, 9):
        machine("grant", number, TTL_MS)
    monkeypatch.setattr(lease_clock, "EXPIRED_KEYS_MAX", 20)
    clock = LeaseClock(machine.state.leases)
    clock.tick(0)
    assert [clock.tick(TTL_MS), clock.tick(TTL_MS + EXPIRY_CHECK_MS)] == [[7, 8], [9]]

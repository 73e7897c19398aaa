"""Tests for the verification of the state in memory, with bits that really flip."""

from random import Random
from types import SimpleNamespace

import pytest
from support.bit_flips import flip_bit
from support.commands import Machine, copy_of
from support.imports import content
from support.users import MachineWithAuth
from unit.core.sole_node import Node

from food.core.integrity import memory_scrubber
from food.core.integrity.memory_scrubber import FINDINGS_MAX, ROW_BYTES, MemoryScrubber
from food.core.state.rows import is_intact
from food.core.state.transaction import CREATIONS_MIN

pytestmark = pytest.mark.quick

KEYS = [b"key %d" % number for number in range(8)]


def scrubber_of(machine):
    return MemoryScrubber(SimpleNamespace(state=machine.state, state_hashes={1_000: 1}, recent_hashes=[(1_001, 2)]))


def filled(log_version=3):
    machine = Machine(log_version)
    for key in KEYS:
        machine("put", key, b"value")
    return machine, scrubber_of(machine)


def run_pass(scrubber):
    """Verify one row per step until the pass ends, and return whether it found the state intact."""
    return any(scrubber.step(1) for _ in range(2 * len(KEYS)))


@pytest.mark.parametrize("log_version", [1, 3])
def test_every_bit_of_a_row_is_covered(log_version):
    machine, _ = filled(log_version)
    row = machine.state.rows[KEYS[0]]
    for bit in range(8 * len(row)):
        assert is_intact(KEYS[0], row)
        flip_bit(row, bit)
        assert not is_intact(KEYS[0], row), bit
        flip_bit(row, bit)


def test_a_damaged_row_is_named_once():
    machine, scrubber = filled()
    assert run_pass(scrubber) and scrubber.passes == 1 and not scrubber.take_findings()
    flip_bit(machine.state.rows[KEYS[5]])
    assert not run_pass(scrubber) and scrubber.passes == 1
    scrubber.report(KEYS[1])
    assert scrubber.damage.keys == (KEYS[5],) and "key 5" not in scrubber.damage.text
    assert scrubber.take_findings() == [scrubber.damage] and not scrubber.take_findings()


@pytest.mark.parametrize("bit", range(8 * len(KEYS[0])))
def test_a_damaged_key_is_found_wherever_it_now_sorts(bit):
    machine, scrubber = filled()
    flip_bit(machine.state.keys[3], bit)
    assert not run_pass(scrubber) and scrubber.damage


def test_a_damaged_key_of_a_lease_is_found():
    machine, scrubber = filled()
    machine("grant", 1, 60_000)
    machine("txn", [], [["put", KEYS[3], b"", 1]], [])
    flip_bit(*machine.state.leases[1].keys)
    assert not run_pass(scrubber) and scrubber.damage.keys == (KEYS[3],)


def test_a_step_is_bounded():
    machine, scrubber = filled()
    assert not scrubber.step(3 * ROW_BYTES)
    assert machine.state.scrubbed_below == KEYS[2] + b"\0"


def test_a_restarted_pass_sees_damage_behind_the_former_position():
    machine, scrubber = filled()
    scrubber.step(3 * ROW_BYTES)
    flip_bit(machine.state.rows[KEYS[0]])
    scrubber.restart()
    assert not scrubber.step() and scrubber.damage


def test_writes_during_a_pass_are_no_damage():
    rng, (machine, scrubber) = Random(0), filled()
    machine("grant", 1, 60_000)
    for number in range(1_000):
        key, other = rng.sample(KEYS, 2)
        op, *args = rng.choice(
            [
                ("put", key, b"%d" % number),
                ("del", key),
                ("txn", [], [["put", key, b"", 0], ["put", other, b"", 0]], []),
                ("txn", [], [["put", key, b"", 1]], []),
                rng.choice([("revoke", 1), ("grant", 1, 60_000), ("compact", machine.state.revision)]),
            ]
        )
        machine(op, *args)
        scrubber.step(rng.randrange(1, 2 * ROW_BYTES))
        assert not machine.state.damaged_changes()
    assert scrubber.passes > 100 and not scrubber.take_findings()


def test_keys_created_in_bulk_during_a_pass_are_no_damage():
    machine, scrubber = filled()
    scrubber.step(3 * ROW_BYTES)
    machine("txn", [], [["put", b"key %d new" % number, b"", 0] for number in range(CREATIONS_MIN + 8)], [])
    assert scrubber.step() and not machine.state.damaged_changes()


@pytest.mark.parametrize("ending", [content(1).end(), ("import_give_up",)])
def test_an_import_during_a_pass_is_no_damage(ending):
    node = Node()
    scrubber = node.replica.local.scrubber
    for command in [*content(1).commands()[:-1], ending, ending]:
        node.write(*command)
        scrubber.step(1)
    assert scrubber.step() and not scrubber.take_findings()


def test_a_damaged_lease_is_found():
    machine, scrubber = filled()
    machine("grant", 1, 60_000)
    assert run_pass(scrubber)
    machine.state.leases[1].ttl_ms ^= 4
    assert not run_pass(scrubber) and scrubber.damage.keys == ()


def test_damaged_users_are_found():
    machine = MachineWithAuth()
    scrubber = scrubber_of(machine)
    assert scrubber.step()
    machine.state.access.table.roles.popitem()
    assert not scrubber.step() and "users" in scrubber.damage.text


def test_one_wrong_bit_in_the_state_hash_loses_nothing():
    """It may already have been saved."""
    machine, scrubber = filled()
    machine.state.hash ^= 1
    wrong_hash = machine.state.hash
    assert copy_of(machine.state).hash == wrong_hash ^ 1
    assert run_pass(scrubber) and scrubber.take_findings()
    assert machine.state.hash == wrong_hash ^ 1 and not scrubber._local.state_hashes
    assert not scrubber._local.recent_hashes


def test_two_wrong_bits_in_the_state_hash_are_damage():
    machine, scrubber = filled()
    machine.state.hash ^= 3
    assert not run_pass(scrubber) and scrubber.damage
    with pytest.raises(ValueError, match="state hash"):
        copy_of(machine.state)


def test_a_damaged_old_row_ends_the_watch_history_there():
    machine, scrubber = filled()
    old_row = machine.state.rows[KEYS[6]]
    revision = machine("txn", [], [["put", key, b"new", 0] for key in KEYS], []).value[0]
    machine("put", KEYS[0], b"newer")
    flip_bit(old_row)
    assert all(run_pass(scrubber) for _ in range(4))
    assert len(scrubber.take_findings()) == 1
    assert machine.state.recent.since == revision


def test_an_urgent_pass_runs_in_ticks_and_ends_despite_new_writes(monkeypatch):
    monkeypatch.setattr(memory_scrubber, "URGENT_STEP_BYTES", 1)
    machine, scrubber = filled()
    machine("put", KEYS[0], b"new")
    scrubber.tick()
    assert not machine.state.scrubbed_below
    scrubber.verify_soon()
    for number in range(len(KEYS) + 4):
        if number == 2:
            scrubber.verify_soon()  # does not start over
        assert scrubber.is_urgent
        machine("put", KEYS[0], b"newer")
        scrubber.tick()
    assert not scrubber.is_urgent and scrubber.passes == 1


def test_findings_and_their_texts_are_bounded():
    machine, scrubber = filled()
    for _ in range(FINDINGS_MAX):
        machine.state.hash ^= 1
        scrubber.step()
    scrubber.report(*[b"k" * 1_000] * 50)
    findings = scrubber.take_findings()
    assert len(findings) == FINDINGS_MAX and "50 keys" in findings[-1].text and len(findings[-1].text) < 300

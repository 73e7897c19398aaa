"""Tests for the table that decides which copy of the data replaces a damaged one."""

from itertools import product

import pytest

from food.core.integrity.repair import DAMAGE_VERDICTS, Action, Verdict, decide

pytestmark = pytest.mark.quick

CASES = [*product((Verdict.UNCHECKED, Verdict.INTACT, Verdict.DAMAGED), Verdict, (True, False))]


def cases_of(*actions):
    return [case for case in CASES if decide(*case) in actions]


def test_memory_is_given_up_only_for_a_verified_disk_or_after_a_failed_repair():
    assert {disk for _, disk, _ in cases_of(Action.RELOAD)} == {Verdict.INTACT}
    assert cases_of(Action.STOP) == [(Verdict.DAMAGED, Verdict.UNREPAIRABLE, False)]


def test_a_store_is_quarantined_only_if_it_is_beyond_repair_and_a_peer_has_the_data():
    assert cases_of(Action.FETCH_FROM_PEER) == [(Verdict.DAMAGED, Verdict.UNREPAIRABLE, True)]


def test_the_disk_is_verified_again_between_a_failed_repair_and_the_exit():
    assert {decide(Verdict.DAMAGED, Verdict.REPAIR_FAILED, has_copy) for has_copy in (True, False)} == {
        Action.VERIFY_DISK
    }


def test_unchecked_memory_never_overwrites_the_disk():
    assert Verdict.UNCHECKED not in {memory for memory, _, _ in cases_of(Action.REPAIR_DISK)}


def test_damage_is_ignored_only_if_memory_is_intact_and_the_disk_beyond_repair():
    ignored = [case for case in cases_of(Action.NOTHING) if {*DAMAGE_VERDICTS} & {*case}]
    assert {case[:2] for case in ignored} == {
        (Verdict.INTACT, Verdict.REPAIR_FAILED),
        (Verdict.INTACT, Verdict.UNREPAIRABLE),
    }

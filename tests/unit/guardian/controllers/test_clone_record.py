"""Tests for the clone's record that it has had data (food/guardian/controllers/clone_record.py)."""

import pytest
from support.marks import only_long
from unit.guardian.guardians import Guardians

from food.guardian.controllers.attributes import QUIET_S
from food.guardian.controllers.clone_record import CHECK_S, parse_clone
from food.pacemaker.tools import EXIT_NO_SUCH

RECORD = '<meta_attributes><nvpair name="clone-state" value="food-had-data"/></meta_attributes>'


def is_recorded(guardians):
    return guardians.cib["n1"].clone_had_data


def set_record(guardians, exists):
    for node in guardians.cib.values():
        node.clone_had_data = exists


def without_primary():
    guardians = Guardians(2)
    guardians.of["n1"].role_changed("backup", 0.0)
    guardians.of["n1"].clone_record.reset()
    return guardians


@pytest.mark.parametrize(
    ("status", "output", "parsed"),
    [
        (0, f'<clone id="c">{RECORD}</clone>', (True, ("c", True))),
        (0, f'<master id="m"><primitive id="food"/>{RECORD}</master>', (True, ("m", True))),
        (0, '<clone id="c"><meta_attributes/></clone>', (True, ("c", False))),
        (EXIT_NO_SUCH, "", (True, ("", False))),
        (0, '<clone id="c"><meta_att', (False, None)),
        (102, "", (False, None)),
    ],
)
def test_only_a_complete_answer_counts(status, output, parsed):
    assert parse_clone(status, output) == parsed


@only_long
def test_the_primary_writes_the_record_once_and_not_while_the_role_may_move():
    guardians = Guardians(3)
    for _ in range(5):
        guardians.of["n1"].role_changed("primary", guardians.now)
        assert not is_recorded(guardians.run(QUIET_S - 0.1))
    assert is_recorded(guardians.run(0.5))
    assert [job[1:] for job in guardians.run(4 * CHECK_S).ran("set_clone_record")] == [
        ("n1", "set_clone_record food-clone")
    ]


def test_a_successor_does_not_write_the_record_again():
    guardians = Guardians(2).run(3.0)
    assert is_recorded(guardians) and guardians.of["n2"].clone_record.had_data is False
    guardians.of["n2"].role_changed("primary", guardians.now)
    assert len(guardians.run(2 * CHECK_S).ran("set_clone_record")) == 1


def test_a_new_cluster_is_known_to_be_new_at_once_and_gets_no_record():
    guardians = without_primary()
    assert guardians.of["n2"].clone_record.had_data is None
    assert guardians.run(0.3).of["n2"].clone_record.had_data is False
    assert not is_recorded(guardians.run(2 * CHECK_S))


@pytest.mark.parametrize("has_primary", [True, False])
def test_a_record_that_vanishes_still_counts_and_is_written_again(has_primary):
    guardians = Guardians(2) if has_primary else without_primary()
    set_record(guardians, True)
    set_record(guardians.run(2 * CHECK_S), False)
    assert is_recorded(guardians.run(CHECK_S))
    assert all(reconciler.clone_record.had_data for reconciler in guardians.of.values())


def test_a_cib_that_cannot_be_read_does_not_count_as_a_new_cluster():
    guardians = without_primary()
    set_record(guardians, True)
    guardians.failing = {"get_clone"}
    assert guardians.run(30.0).of["n2"].clone_record.had_data is None
    guardians.failing = set()
    assert guardians.run(11.0).of["n2"].clone_record.had_data


@only_long
def test_a_write_that_fails_is_repeated_with_a_backoff():
    guardians = Guardians(2)
    guardians.failing = {"set_clone_record"}
    assert 3 < len(guardians.run(60.0).ran("set_clone_record")) < 15
    guardians.failing = set()
    assert is_recorded(guardians.run(11.0))


def test_the_record_ends_with_the_resource():
    guardians = without_primary()
    set_record(guardians, True)
    set_record(guardians.run(1.0), False)
    for reconciler in guardians.of.values():
        reconciler.adopt()
    assert not is_recorded(guardians.run(2 * CHECK_S))
    assert guardians.of["n1"].clone_record.had_data is False

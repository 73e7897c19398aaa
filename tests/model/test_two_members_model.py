"""The model of the rules for two members holds, and fails without each of them.

With `-rP`, pytest prints each scope's number of states, and each counterexample.
"""

from __future__ import annotations

import pytest
from support.marks import only_long

from model.checker import LOST, SPLIT, STALE, Scope, check

# Every committed entry must survive, so a scope without writes still checks for losses.
SMALL = Scope(stores=2, entries=3, writes=0, witnesses=2)
FULL = (
    Scope(stores=2, entries=6),
    Scope(stores=3, entries=4),
    Scope(stores=2, entries=5, witnesses=1),
    Scope(stores=3, entries=4, writes=0, witnesses=1),
    Scope(stores=2, entries=4, witnesses=2),
    Scope(stores=3, entries=3, writes=0, witnesses=2),
)
HARM = Scope(stores=2, entries=5, checks=LOST | STALE, harm=True)
WITNESS_RULES = (
    "T14", "T14_EXEMPTION", "T15", "T15_COMMITTED", "T15_NEWER", "T16", "T17", "T17_ID", "T18", "T18_SAVED",
    "T18_PENDING", "T19",
)  # fmt: skip


def name_of(scope):
    return ",".join(
        f"{name}={value}" for name, value in scope._asdict().items() if value != Scope._field_defaults.get(name)
    )


def assert_holds(scope, is_large=False):
    states, counterexample = check(scope, is_large)
    assert not counterexample, "\n".join(map(str, counterexample))
    print(f"{name_of(scope)}: {states:,} states")


def counterexample_of(scope):
    steps = check(scope).counterexample
    assert steps, "the model holds"
    print(*steps, sep="\n")
    return steps


def test_the_rules_hold_in_a_small_scope():
    assert_holds(SMALL)


@only_long
def test_a_part_of_the_log_lets_a_node_claim_an_undone_rejoin_only_without_the_rule():
    scope = Scope(stores=2, entries=4, writes=0, witnesses=1)
    assert_holds(scope)
    steps = counterexample_of(scope._replace(without="T21"))
    actions = [step.action for step in steps]
    assert actions.index("undo") < actions.index("replicate_part") and "claim" in actions[actions.index("undo") :]


@only_long
@pytest.mark.parametrize("scope", FULL, ids=name_of)
def test_the_rules_hold_in_the_full_scope(scope):
    assert_holds(scope, is_large=True)


@only_long
@pytest.mark.parametrize("rule", ["T1", *(pytest.param(rule, marks=only_long) for rule in ("T2", "T3", "T6", "T7"))])
def test_the_model_loses_a_write_without_the_rule(rule):
    counterexample_of(HARM._replace(without=rule))


@only_long
def test_the_first_step_of_a_rejoin_is_not_needed_for_safety():
    assert_holds(Scope(stores=2, entries=5, without="T7_ACK"), is_large=True)


@only_long
@pytest.mark.parametrize(("lies", "checks"), [(1, LOST), (1, STALE), (2, SPLIT)], ids=["lost", "stale", "split"])
def test_false_fencing_reports_do_harm_without_a_witness(lies, checks):
    counterexample_of(HARM._replace(lies=lies, checks=checks))


@only_long
@pytest.mark.parametrize("rule", WITNESS_RULES)
def test_the_model_loses_a_write_without_the_rule_of_the_witness(rule):
    counterexample_of(HARM._replace(entries=4, witnesses=2 if rule == "T17_ID" else 1, without=rule))

"""The model of the rules for two members holds, can fail, and fails where the real core does.

With `-rP`, pytest prints each scope's number of states, and each counterexample.
"""

from __future__ import annotations

import pytest
from simulator.defects import DEFECTS
from support.marks import only_long

from model.checker import LOST, SPLIT, STALE, Scope, check
from model.replay import NAMES, Replay
from model.witness_defects import WITNESS_DEFECTS
from model.witness_replay import WitnessReplay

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


@pytest.mark.parametrize(
    ("rule", "defect"),
    [
        ("T1", "alone_without_a_pair"),
        pytest.param("T2", "alone_without_proof", marks=only_long),
        pytest.param("T3", "a_later_process_is_not_noticed", marks=only_long),
        pytest.param("T6", "former_pair_not_in_quorum", marks=only_long),
        pytest.param("T7", "committed_rejoin_reverted", marks=only_long),
    ],
)
def test_model_and_core_lose_a_write_without_the_rule(rule, defect):
    steps = counterexample_of(HARM._replace(without=rule))
    with DEFECTS[defect]():
        broken = Replay(steps)
        assert not broken.refused and broken.missing_writes()
    assert not Replay(steps).missing_writes()


@only_long
def test_the_first_step_of_a_rejoin_is_not_needed_for_safety():
    assert_holds(Scope(stores=2, entries=5, without="T7_ACK"), is_large=True)


@only_long
@pytest.mark.parametrize("checks", [LOST, STALE], ids=["lost write", "stale read"])
def test_one_false_fencing_report_harms_model_and_core_unless_there_is_a_witness(checks):
    """The falsely reported node may be frozen or cut off: either way, it takes no step."""
    steps = counterexample_of(HARM._replace(lies=1, checks=checks))
    replay = Replay(steps, lies=True)
    assert not replay.refused and replay.missing_writes()
    witnessed = WitnessReplay(steps)
    assert witnessed.acknowledged_writes() and not witnessed.missing_writes()


@only_long
def test_two_false_fencing_reports_split_model_and_core_unless_there_is_a_witness():
    steps = counterexample_of(HARM._replace(lies=2, checks=SPLIT))
    replay = Replay(steps, lies=True)
    assert not replay.refused and replay.nodes_that_write_alone() == list(NAMES)
    assert len(WitnessReplay(steps).nodes_that_write_alone()) == 1


@only_long
@pytest.mark.parametrize("rule", WITNESS_DEFECTS)
def test_model_and_core_lose_a_write_without_the_rule_of_the_witness(rule):
    steps = counterexample_of(HARM._replace(entries=4, witnesses=2 if rule == "T17_ID" else 1, without=rule))
    with WITNESS_DEFECTS[rule]():
        broken = WitnessReplay(steps)
        assert not broken.refused and broken.missing_writes()
    assert not WitnessReplay(steps).missing_writes()

"""The search finds nothing in the real core, finds each seeded defect, and is repeatable."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from random import Random
from unittest.mock import patch

import pytest
from simulator.limping import Limp
from support.long import SEED, size
from support.marks import only_long, plain_cases
from support.paths import ROOT

from food.core.failover.turn import Turn
from search import checkpoints
from search.actions import perform
from search.configurations import ALL_CONFIGURATIONS
from search.defects import DEFECTS, TAKEOVER_DEFECTS, configuration_for
from search.explorer import DEFAULT_STEPS, search
from search.harm import Harm, MisplacedRole, NoTakeover, PoorService, UnwantedPrimary
from search.healthy import new_world
from search.runs import Failure
from search.traces import describe, replay, shrink
from search.walks import THEMES, walk
from search.world import World

VARIANTS = ("takeover-and-learner", "witness-and-lies", "three")  # of the takeover's setups, which have their faults
# Seed 1 misses this defect in the pair's share of the steps. Seeds 2, 3 and 4 each find it within 4,000 steps.
OTHER_SEEDS = {"alone_without_a_new_list": 2}


def explore(*arguments, hash_seed="random"):
    argv = [sys.executable, ROOT / "tests/search/explore", *arguments]
    return subprocess.run(argv, env=os.environ | {"PYTHONHASHSEED": hash_seed}, capture_output=True, text=True)


def first_failure(configurations, step_count, seed):
    try:
        search(configurations, step_count, seed)
    except Failure as failure:
        return failure
    return None


def first_failure_in_any_configuration(defect, step_count, seed):
    """Take the same steps as `explore`, but finish the configuration that is likeliest to show the defect first."""
    configurations = sorted(ALL_CONFIGURATIONS.values(), key=lambda each: each.name != configuration_for(defect))
    steps_per_share = step_count / sum(each.share for each in configurations)
    with (DEFECTS | TAKEOVER_DEFECTS)[defect]():
        failures = (first_failure([each], each.share * steps_per_share, seed) for each in configurations)
        return next(filter(None, failures), None)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[only_long] if name in VARIANTS else []) for name in ALL_CONFIGURATIONS]
)
def test_the_search_finds_no_harm(name):
    configuration = ALL_CONFIGURATIONS[name]
    if failure := first_failure([configuration], size(500, 40_000, 40_000), SEED):
        actions = shrink(configuration, failure.actions, failure.error)
        pytest.fail("\n".join([*describe(configuration, actions), str(actions)]))


@only_long
def test_the_command_prints_the_same_shrunk_trace_for_any_hash_seed_and_only_the_defect_makes_it_fail():
    arguments = "--defect", "alone_without_proof", "--configuration", "pair", "--steps", "5000", "--seed", "6"
    one, other = (explore(*arguments, hash_seed=hash_seed) for hash_seed in ("1", "2"))
    assert (one.returncode, other.returncode) == (1, 1), one.stdout + one.stderr
    assert one.stdout.partition("FOUND")[2] == other.stdout.partition("FOUND")[2]
    actions = ast.literal_eval(one.stdout.rpartition(": ")[2])
    assert len(actions) < int(re.search(r"Shrinking (\d+)", one.stdout)[1])
    with DEFECTS["alone_without_proof"]():
        assert isinstance(replay(new_world(ALL_CONFIGURATIONS["pair"]), actions), Harm)
    assert replay(new_world(ALL_CONFIGURATIONS["pair"]), actions) is None


def test_lying_fencing_loses_writes_without_a_witness():
    failure = first_failure([ALL_CONFIGURATIONS["pair"]._replace(fencing_lies=True)], 5_000, 1)
    assert failure and isinstance(failure.error, Harm)


def test_a_world_that_is_saved_and_restored_acts_like_the_original():
    original, copy = (new_world(ALL_CONFIGURATIONS["three"]) for _ in range(2))
    checkpoint = checkpoints.save(copy)
    for number, step in zip(range(size(300, 3_000, 3_000)), walk(original, tuple(THEMES), Random(SEED)), strict=False):
        if number % 10 == 0:
            checkpoint = checkpoint.compacted(copy)
            copy = checkpoint.restore()
        checkpoint = checkpoint.followed_by(step)
        original.notes, copy.notes = [], []
        perform(original, step)
        perform(copy, step)
        assert copy.notes == original.notes
        assert [node.inbox for node in copy.nodes.values()] == [node.inbox for node in original.nodes.values()]


def test_a_process_on_a_new_disk_ignores_a_reply_to_a_process_on_the_old_one():
    actions = [
        *[("promote", "n3"), ("delay_messages", "n1", "n3", 16), ("crash", "n1"), ("stop", "n3"), ("start", "n3")],
        *[("start", "n1"), ("receive", "n1", "n3", 16, ()), ("promote", "n1"), ("receive", "n3", "n1", 16, ())],
        *[("receive", "n1", "n3", 16, ()), ("receive_delayed", "n1", "n3"), ("lose_disk", "n3"), ("start", "n3")],
        ("receive", "n3", "n1", 16, ()),
    ]
    assert replay(new_world(ALL_CONFIGURATIONS["three"]), actions) is None


def test_a_takeover_is_expected_only_after_a_renounced_membership_was_renewed():
    actions = [
        *[("stop", "n2"), ("start", "n2"), ("check_peer", "n2", "n1"), ("report_false_fencing", "n1")],
        *[("check_peer", "n2", "n1"), ("receive", "n1", "n2", 16, ()), ("repair_everything", "n1")],
    ]
    world = new_world(ALL_CONFIGURATIONS["takeover-two"])
    assert replay(world, actions) is None and world.expects_takeover
    assert replay(world, [("expect_takeover", "n1")]) is None


def test_a_configuration_sets_further_parameters_of_the_core():
    world = World(ALL_CONFIGURATIONS["three"]._replace(parameters=(("isolation_ms", 1_234),)))
    perform(world, ("start", "n2"))
    assert world.nodes["n2"].core.environment.isolation_ms == 1_234


@only_long
def test_the_command_ends_when_its_minutes_are_over():
    done = explore("--minutes", "0.001", "--configuration", "pair")
    assert done.returncode == 0, done.stdout + done.stderr
    assert int(done.stdout.split()[0].replace(",", "")) < 2_000


@pytest.mark.parametrize("name", ["takeover-two", "takeover-three"])
def test_a_takeover_is_expected_after_a_crash_even_during_a_demote(name):
    healthy, crash = checkpoints.save(new_world(ALL_CONFIGURATIONS[name])), ("expect_takeover", "n1")
    for actions in ([crash], [("demote", "n1", 0), ("expect_takeover", "n2")]):
        assert replay(healthy.restore(), actions) is None
        with patch.object(Turn, "is_own_turn", lambda *_: False):
            assert isinstance(replay(healthy.restore(), actions), NoTakeover)


@pytest.mark.parametrize(
    ("defect", "fault", "change", "harm"),
    [
        ("demote_disarms_despite_a_fault", ("n2", "power loss"), ("n2", "move"), NoTakeover),
        ("refused_primary_keeps_serving", ("n1", "power loss"), ("n1", "revoke ticket"), UnwantedPrimary),
    ],
)
def test_exactly_the_nodes_that_pacemaker_would_promote_are_expected_to_serve(defect, fault, change, harm):
    steps = [("configure", *change), ("await_events", "n1", 1), ("strike", *fault)]
    if harm is UnwantedPrimary:
        steps = [steps[-1], ("expect_service", "n1"), steps[0]]
    actions = [("let_pacemaker_manage", "n1", 400, 200), *steps, ("expect_service", "n1")]
    assert replay(new_world(ALL_CONFIGURATIONS["takeover-two"]), actions) is None
    with TAKEOVER_DEFECTS[defect]():
        assert isinstance(replay(new_world(ALL_CONFIGURATIONS["takeover-two"]), actions), harm)


@plain_cases(1)
@pytest.mark.parametrize("name", ["takeover-two", "witness", "pair"])
def test_a_node_that_returns_is_expected_to_serve_even_if_the_sole_member_is_not_promoted(name):
    actions = [
        *[("let_pacemaker_manage", "n1", 400, 200), ("configure", "n2", "standby"), ("expect_service", "n1")],
        *[("configure", "n1", "ban"), ("expect_service", "n1")],
        *[("configure", "n2", "end standby"), ("expect_service", "n1")],
    ]
    world = new_world(ALL_CONFIGURATIONS[name])
    assert replay(world, actions) is None and world.nodes["n2"].leads
    with DEFECTS["O13"]():
        assert isinstance(replay(new_world(ALL_CONFIGURATIONS[name]), actions), NoTakeover)


def test_a_sticky_role_is_expected_to_leave_a_primary_that_was_replaced():
    actions = [("let_pacemaker_manage", "n1", 400, 200, True), ("strike", "n1", "isolate food")]
    actions.append(("expect_service", "n1"))
    world = new_world(ALL_CONFIGURATIONS["takeover-two"])
    assert replay(world, actions) is None and world.nodes["n2"].core.leadership.promoted
    with TAKEOVER_DEFECTS["replaced_primary_keeps_its_score"]():
        assert isinstance(replay(new_world(ALL_CONFIGURATIONS["takeover-two"]), actions), MisplacedRole)


@pytest.mark.parametrize(
    ("defect", "limp", "complaint"),
    [("any_reply_counts", Limp(blocked_ms=1), "paused"), ("no_probation", Limp(backup_sync_ms=800), "flaps")],
)
def test_a_pair_is_expected_to_serve_well_on_hardware_that_limps(defect, limp, complaint):
    actions = [("limp", "n2", tuple(limp), 5_000, 200, True, 0)]
    assert replay(new_world(ALL_CONFIGURATIONS["takeover-two"]), actions) is None
    with TAKEOVER_DEFECTS[defect]():
        harm = replay(new_world(ALL_CONFIGURATIONS["takeover-two"]), actions)
    assert isinstance(harm, PoorService) and complaint in str(harm)


def test_a_disarmed_node_waits_for_the_fencing_of_a_peer_that_was_stopped_cleanly():
    world = new_world(ALL_CONFIGURATIONS["takeover-two"])
    actions = [
        *[("let_pacemaker_manage", "n1", 2_000, 0), ("configure", "n1", "revoke ticket")],
        *[("configure", "n1", "standby"), ("expect_service", "n1"), ("strike", "n1", "cut link")],
        *[("configure", "n1", "undo"), ("expect_service", "n1")],
    ]
    assert replay(world, actions) is None
    assert not world.nodes["n2"].leads
    assert replay(world, [("fence_lost_node", "n1"), ("expect_service", "n1")]) is None
    assert any(node.leads for node in world.nodes.values())


def test_a_claim_that_was_sent_before_a_standby_may_land_after_the_stop():
    world = new_world(ALL_CONFIGURATIONS["takeover-two"])
    actions = [
        *[("let_pacemaker_manage", "n1", 2_000, 200, True), ("strike", "n1", "kill"), ("await_events", "n1", 1)],
        *[("configure", "n2", "standby"), ("expect_service", "n1")],
    ]
    assert replay(world, actions) is None
    assert world.witness_record(max(world.memberships())).claimant_node == "n2"


@only_long
@pytest.mark.parametrize("defect", DEFECTS | TAKEOVER_DEFECTS)
def test_the_search_finds_a_seeded_defect(defect):
    failure = first_failure_in_any_configuration(defect, DEFAULT_STEPS, OTHER_SEEDS.get(defect, 1))
    assert failure and failure.actions
    assert isinstance(failure.error, Harm) or defect not in TAKEOVER_DEFECTS
    assert replay(new_world(failure.configuration), failure.actions) is None, "it fails without the defect too"


@only_long
@pytest.mark.timeout(3_600)
def test_the_search_finds_the_undone_rejoin_with_nearly_every_seed():
    with DEFECTS["T21"]():
        failures = [first_failure([ALL_CONFIGURATIONS["witness"]], 100_000, seed) for seed in range(1, 11)]
    assert sum(failure is not None and isinstance(failure.error, Harm) for failure in failures) >= 9


@only_long
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("defect", ["read_round_survives_epoch", "expiry_is_deferred", "leaving_primary_claims"])
def test_the_search_finds_a_defect_that_needs_a_race_with_nearly_every_seed(defect):
    failures = [first_failure_in_any_configuration(defect, 100_000, seed) for seed in range(1, 11)]
    assert sum(failure is not None and isinstance(failure.error, Harm) for failure in failures) >= 9

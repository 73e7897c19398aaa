"""Tests the plans of tests/cluster/impatient, and its check of food's advice."""

from __future__ import annotations

import pytest
from cluster.impatience import advice, outage_plan, plan
from cluster.impatience.oracle import Violated

SAFE_ADVICE = "start n2; only if its disk is lost for good, run foodctl member survive on n1, which loses its writes"


def test_rounds_are_deterministic_and_cover_every_kind() -> None:
    rounds = [plan.plan(7, number) for number in range(200)]
    assert rounds[40] == plan.plan(7, 40) != plan.plan(8, 40)
    words = "cleanup", "refresh", "restart", "disable", "standby", "maintenance", "unmanage", "move", "ban", "delete"
    for word in (*words, plan.HARD, plan.SOFT, plan.SHUT_DOWN, plan.INSPECT):
        assert any(one.has(word) for one in rounds), word
    assert {one.lost for one in rounds} == {"", "primary", "backup"}
    assert {one.fault and one.fault.part for one in rounds} == {None, "daemon", "guardian"}


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ("shut down {B}; pcs node standby {B}; pcs node unstandby {B}; pcs node standby {P}", True),
        ("pcs resource ban food-clone {P}; pcs node standby {B} --wait=180", True),
        ("pcs resource ban food-clone {P} --promoted; pcs node standby {B}", False),
        ("pcs node standby {B}; pcs node unstandby {B}; pcs node standby {P}; pcs node unstandby {P} {B}", False),
        ("shut down {B}; boot {B}; pcs node standby {P}", False),
    ],
)
def test_a_failed_promote_is_expected_only_if_two_nodes_are_stopped_at_once(commands: str, expected: bool) -> None:
    assert plan.Round([plan.Step(0, command) for command in commands.split("; ")], None, "").stops_two_nodes == expected


@pytest.mark.parametrize("nodes", [2, 3])
def test_outages_cover_every_kind_and_fate(nodes: int) -> None:
    outages = [outage_plan.plan_outage(7, number, nodes) for number in filter(outage_plan.is_outage, range(800))]
    assert outages[0] == outage_plan.plan_outage(7, 1, nodes)
    assert len({(one.kind, one.fate) for one in outages if one.absent or one.replaced}) >= 11
    assert {len(one.replaced) for one in outages} == {len(one.renamed) for one in outages} == {*range(nodes + 1)}
    for one in outages:
        assert {*one.absent, *one.replaced, *one.renamed} <= {*one.stale, *one.halted}
        assert len(one.absent) < nodes
        left = {*range(nodes)} - {*one.absent, *one.replaced}
        assert one.fate is not outage_plan.Fate.LOST or left - {*one.stale}


@pytest.mark.parametrize(
    ("old", "new", "fault"),
    [
        ("survive", "survive --yes", "skips its confirmation"),
        ("only if its disk is lost for good", "then", "without its precondition"),
        (", which loses its writes", "", "without its loss"),
        ("start n2; ", "", "before any remedy that loses nothing"),
        ("member survive", "member revive", "does not know the command"),
    ],
)
def test_oracle_rejects_careless_advice(old: str, new: str, fault: str) -> None:
    advice.check_risky_commands(SAFE_ADVICE)
    assert advice.remedies(SAFE_ADVICE)[1] == (advice.Action.SURVIVE, "foodctl member survive", "n1")
    with pytest.raises(Violated, match=fault):
        advice.check_risky_commands(SAFE_ADVICE.replace(old, new))


def test_only_with_a_witness_does_forcing_quorum_risk_no_writes() -> None:
    text = "start n1; or make sure that it is off, or other resources can run twice, then pcs quorum unblock"
    advice.check_risky_commands(text, has_witness=True)
    with pytest.raises(Violated, match="without its loss"):
        advice.check_risky_commands(text)

"""Tests for failover readiness, as reported by the primary of a simulated cluster."""

from __future__ import annotations

from typing import Any

import pytest
from simulator.node import NO_SPACE
from simulator.scripted import ScriptedSimulation, bootstrapped, paired
from simulator.witness import witnessed_pair
from support.marks import only_long, plain_cases

from food.conditions.catalog import Code, Condition
from food.core.environment import Environment
from food.daemon.health.failover import failover_blockers, is_bypassable


def no_majority(*causes: Condition) -> str:
    return Code.BLOCKED_NO_MAJORITY(causes="; ".join(map(str, causes))).text


def blocked(sim: ScriptedSimulation, name: str = "n1") -> dict[str, str]:
    """Return the failover blocker's text for each node whose loss would stop writes."""
    found = failover_blockers(sim.node(name).replica, sim.node(name).health, sim.node(name).now)
    assert found
    return {node: why[0].text for node, why in found.items() if why}


def change(sim: ScriptedSimulation, name: str, **environment: Any) -> None:
    node = sim.node(name)
    for field, value in environment.items():
        if field in Environment._fields:
            node.change_environment(**{field: value})
        else:
            setattr(node.health, field, value)
    # The node measures its space itself.
    node.low_space_until_ms = sim.now + 60_000 if environment.get("no_space") else 0
    sim.run(500)


@plain_cases(1)
@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_a_healthy_cluster_survives_the_loss_of_any_node(size: int) -> None:
    sim = paired() if size == 2 else bootstrapped(size)
    sim.run(2_000)
    assert failover_blockers(sim.node("n1").replica, sim.node("n1").health, sim.node("n1").now) == {
        name: [] for name in sim.names
    }


@plain_cases(1)
@pytest.mark.parametrize(
    ("size", "node", "blocks"), [(2, "n1", True), (2, "n2", True), (3, "n1", True), (3, "n2", False)]
)
@pytest.mark.parametrize(
    ("problem", "blocker"),
    [
        (Code.DRILL_FAILED, Code.BLOCKED_DRILL_FAILED),
        (Code.GATE_WITHOUT_DEVICE, Code.BLOCKED_GATE_WITHOUT_DEVICE),
        (Code.FENCING_WOULD_FAIL, Code.BLOCKED_FENCING_WOULD_FAIL),
    ],
)
def test_a_useless_fence_device_blocks_each_failover_that_needs_it(size, node, blocks, problem, blocker) -> None:
    sim = paired() if size == 2 else bootstrapped(size)
    sim.run(2_000)
    scores = [sim.node(name).replica.desired_score for name in sim.names]
    change(sim, node, problems=(problem(node=node, detail="why"),))
    sim.run(2_000)
    assert blocked(sim) == ({node: blocker(node=node).text} if blocks else {})
    assert [sim.node(name).replica.desired_score for name in sim.names] == scores


@pytest.mark.parametrize(
    ("problem", "nodes"),
    [(Code.PEER_UNKNOWN_TO_DEVICES, {"n1"}), (Code.QUORUM_NEEDS_PEER, {"n1"}), (Code.FENCE_RACE_UNSAFE, {"n1", "n2"})],
)
def test_a_fault_of_the_fencing_that_only_the_backup_reports_blocks_the_primarys_failover(problem, nodes) -> None:
    sim = paired()
    change(sim, "n2", problems=(problem(node="n1", detail="why"),))
    sim.run(4_000)
    assert blocked(sim).keys() == nodes


def test_only_a_primary_with_peers_reports_readiness() -> None:
    for sim, name in ((bootstrapped(3), "n2"), (bootstrapped(1), "n1")):
        assert failover_blockers(sim.node(name).replica, sim.node(name).health, sim.node(name).now) == {}


def test_a_silent_member_of_three_makes_both_others_indispensable() -> None:
    sim = bootstrapped(3)
    sim.node("n3").crash()
    sim.run(2_000)
    assert blocked(sim) == dict.fromkeys(("n1", "n2"), no_majority(Code.BLOCKED_SILENT(node="n3")))
    change(sim, "n1", nodes=("n1", "n2"))
    assert blocked(sim)["n1"] == no_majority(Code.BLOCKED_DEPARTED(node="n3"))


def test_the_loss_of_a_silent_member_of_two_is_not_reported_as_harmless() -> None:
    sim = paired()
    sim.node("n2").crash()
    sim.run(2_000)
    assert blocked(sim) == dict.fromkeys(("n1", "n2"), Code.BLOCKED_SILENT(node="n2").text)


def test_five_members_can_spare_one_more() -> None:
    sim = bootstrapped(5)
    sim.node("n5").crash()
    sim.run(2_000)
    assert blocked(sim) == {}
    sim.node("n4").crash()
    sim.run(2_000)
    why = no_majority(Code.BLOCKED_SILENT(node="n4"), Code.BLOCKED_SILENT(node="n5"))
    assert blocked(sim) == dict.fromkeys(("n1", "n2", "n3"), why)


def test_a_new_disk_does_not_count_until_it_is_a_member() -> None:
    sim = bootstrapped(3)
    sim.node("n3").wipe()
    sim.start("n3")
    sim.run(2_000)
    why = no_majority(Code.BLOCKED_NEW_STORE(node="n3", command="foodctl member replace n3"))
    assert blocked(sim) == {"n1": why, "n2": why}


def test_a_member_whose_state_differs_does_not_count() -> None:
    sim = paired()
    sim.diverge("n2")
    sim.run(3_000)
    assert blocked(sim)["n1"] == Code.BLOCKED_DIVERGED(node="n2").text


def test_a_member_that_lacks_compacted_entries_does_not_count() -> None:
    sim = bootstrapped(3)
    replica = sim.node("n1").running
    sim.propose("n1", b"v")
    sim.run(300)
    replica.primary._matched["n3.1"] = matched = replica.local.commit - 1
    assert matched > 0
    assert blocked(sim) == {}, "under load, every backup lacks some batches"
    replica.local.log.compact(replica.local.commit)
    assert blocked(sim) == dict.fromkeys(("n1", "n2"), no_majority(Code.BLOCKED_CATCHING_UP(node="n3")))


@plain_cases(1)
@pytest.mark.parametrize(
    ("cause", "why"),
    [
        ({"adopted": False}, Code.BLOCKED_NOT_ADOPTED(node="{0}").text),
        ({"no_space": NO_SPACE}, Code.BLOCKED_NO_SPACE(node="{0}").text),
        ({"promotion_blocker": Code.UNSPECIFIED(detail="it is banned")}, "it is banned"),
        ({"cib_update_error": Code.PACEMAKER_TOOL_FAILS(detail="its orders fail")}, "its orders fail"),
    ],
)
def test_one_backup_that_could_lead_is_enough(cause: dict[str, str], why: str) -> None:
    sim = bootstrapped(3)
    change(sim, "n2", **cause)
    assert blocked(sim) == {}
    change(sim, "n3", **cause)
    assert blocked(sim) == {"n1": "; ".join(dict.fromkeys([why.format("n2"), why.format("n3")]))}
    change(sim, "n3", **{name: Environment._field_defaults.get(name) for name in cause})
    assert blocked(sim) == {}


def test_a_stranded_follower_blocks_a_failover_unless_another_backup_could_run_it() -> None:
    sim = bootstrapped(3)
    change(sim, "n2", stranded_followers=("vip",))
    assert blocked(sim) == {}
    change(sim, "n3", promotion_blocker=Code.BLOCKED_NEVER_LEADS(node="n3"))
    assert blocked(sim) == {"n1": Code.BLOCKED_FOLLOWER_STRANDED(resources="vip", node="n2").text}
    # The core reads a peer's blocker when it decides whether the primary may yield.
    assert not sim.replica("n1").peers.known["n2.1"].reply.failover_blocker


def test_a_peer_without_a_score_blocks_the_failover_even_if_it_names_no_reason() -> None:
    sim = paired()
    peers = sim.node("n1").running.peers.known
    peers["n2.1"] = peers["n2.1"]._replace(reply=peers["n2.1"].reply._replace(score=None, failover_blocker=""))
    assert blocked(sim) == {"n1": Code.BLOCKED_NO_SCORE(node="n2").text}


@only_long
def test_a_witness_outage_does_not_hide_that_the_peer_has_no_score() -> None:
    sim = witnessed_pair()
    sim.cut_from_witness.add("n2")
    sim.run(7_000)
    primary = sim.node("n1")
    peers = primary.running.peers.known
    peers["n2.1"] = peers["n2.1"]._replace(reply=peers["n2.1"].reply._replace(score=None))
    found = failover_blockers(primary.replica, primary.health, primary.now)["n1"]
    assert [blocker.code for blocker in found] == [Code.WITNESS_UNREACHABLE, Code.BLOCKED_NO_SCORE]


def test_each_of_two_must_be_able_to_prove_the_peers_termination() -> None:
    sim = bootstrapped(2)
    sim.run(1_500)
    assert blocked(sim).keys() == {"n1", "n2"}
    sim.show_running("n1", "n2")
    assert blocked(sim).keys() == {"n1"}
    sim.show_running("n2", "n1")
    sim.run(500)
    assert blocked(sim) == {}


def test_one_of_two_that_was_renamed_really_cannot_continue_alone() -> None:
    sim = paired()
    renamed = sim.node("n2")
    renamed.crash()
    renamed.name = sim.names[1] = "N2"
    renamed.disk.member = renamed.disk.member._replace(node="N2")
    carry = sim.carry  # n1 keeps polling the former name, which no node has
    sim.carry = lambda source, target, *more, **how: target != "n2" and carry(source, target, *more, **how)
    sim.drop()
    sim.node("n1").update_node_list()
    sim.power_on("N2", "n1")
    assert blocked(sim)["n1"] == Code.BLOCKED_RENAMED(node="N2", former="n2").text
    sim.power_off("n1", "N2")
    sim.run(3_000)
    assert renamed.running.desired_score.score is None


def test_full_disk_on_the_primary_is_no_failover_blocker() -> None:
    sim = paired()
    change(sim, "n1", no_space=NO_SPACE)
    assert blocked(sim) == {}


def test_a_node_that_is_alone_is_indispensable_until_the_peer_is_back() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    assert blocked(sim) == {"n1": Code.BLOCKED_ALONE(node="n1", peers="n2").text}
    sim.power_on("n2", "n1")
    sim.run(2_000)
    assert blocked(sim) == {}


@plain_cases(3)
@pytest.mark.parametrize(
    ("setup", "takeover_ms", "bypassable"),
    [
        (lambda: bootstrapped(3), 0, {"n2", "n3"}),
        (witnessed_pair, 1_000, {"n2"}),
        (witnessed_pair, 0, set()),
        (paired, 1_000, set()),
    ],
)
def test_a_backup_node_is_bypassable_if_the_primary_needs_no_proof_of_its_end(setup, takeover_ms, bypassable) -> None:
    sim = setup()
    for name in sim.names:
        change(sim, name, takeover_ms=takeover_ms)
    assert {name for name in sim.names if is_bypassable(sim.replica(name))} == bypassable


@only_long
def test_a_backup_node_is_not_bypassable_while_the_primary_cannot_use_the_witness() -> None:
    sim = witnessed_pair()
    for name in sim.names:
        change(sim, name, takeover_ms=1_000)
    sim.cut_from_witness.add("n1")
    sim.run(20_000)
    assert not is_bypassable(sim.replica("n2"))

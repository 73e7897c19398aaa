"""Tests that a node that had a store takes part in a bootstrap only by command (protocol.md, M7)."""

from __future__ import annotations

import pytest
from simulator.scripted import ScriptedSimulation
from unit.core.clusters import bootstrapped

from food.conditions.catalog import Code, Condition
from food.core.raft.bootstrap import HAD_STORE
from food.core.raft.messages import PollReply, Seal, Sealed


def remember_store(sim: ScriptedSimulation, name: str) -> None:
    sim.node(name).change_environment(had_store=True)
    sim.node(name).health.recovery_commands = "THE COMMANDS"


def emptied(size: int, *had_a_store: str) -> ScriptedSimulation:
    sim = ScriptedSimulation(size)
    for name in had_a_store:
        remember_store(sim, name)
    sim.run(1_000)
    return sim


def why(sim: ScriptedSimulation, name: str) -> Condition:
    """Return the reason why a node has no score."""
    assert sim.replica(name).desired_score.score is None
    return sim.score_reason(name)


@pytest.mark.parametrize(("size", "had"), [(1, ["n1"]), (2, ["n1", "n2"]), (2, ["n1"]), (2, ["n2"]), (3, ["n3"])])
def test_nothing_is_bootstrapped_even_if_pacemaker_promotes(size: int, had: list[str]) -> None:
    sim = emptied(size, *had)
    for name in sim.names:
        if name in had:
            command = f"`foodctl member bootstrap {' '.join(sim.names)}`"
            assert why(sim, name).code is Code.ALL_STORES_LOST
            assert all(part in why(sim, name).text for part in ("THE COMMANDS", command, "`foodctl restore FILE`"))
        else:
            assert why(sim, name) == Code.EMPTY_PEER_HAD_STORE(node=had[0])
    sim.promote("n1", ms=1_000)
    sim.run(500)
    assert str(sim.replica("n1").leadership.failure).startswith(f"{had[0]} once had data")
    assert not any(node.running.local.log.members for node in sim.nodes)


def test_bootstrap_proceeds_once_every_emptied_node_got_the_command() -> None:
    sim = emptied(2, "n1", "n2")
    sim.set_bootstrap_nodes("n1", "n1", "n2")
    sim.run(1_000)
    assert why(sim, "n1") == Code.EMPTY_PEER_HAD_STORE(node="n2")
    sim.set_bootstrap_nodes("n2", "n1", "n2")
    sim.run(1_000)
    assert sim.replica("n1").desired_score.score
    sim.promote("n1")
    sim.run(500)
    assert sim.role("n1") == "primary"


def test_a_refused_command_is_no_consent() -> None:
    sim = emptied(1, "n1")
    sim.set_bootstrap_nodes("n1", "n1", "n9")
    sim.run(1_000)
    assert why(sim, "n1").code is Code.ALL_STORES_LOST


def test_emptied_node_sends_no_node_list_that_a_peer_could_bootstrap_with() -> None:
    sim = emptied(2, "n2")
    sim.begin_promotion("n1", 1_000)
    sim.flow_until("n2", "n1", PollReply)
    assert sim.deliver_next("n2", "n1", PollReply).nodes == HAD_STORE
    sim.flow_until("n1", "n2", Seal)
    sim.flow_until("n2", "n1", Sealed)
    assert sim.deliver_next("n2", "n1", Sealed).nodes == HAD_STORE


def test_single_emptied_node_catches_up_and_is_never_advised_to_bootstrap() -> None:
    sim = bootstrapped(3)
    sim.node("n3").crash()
    sim.node("n3").wipe()
    sim.node("n3").start()
    remember_store(sim, "n3")
    sim.tick("n3")
    assert why(sim, "n3") == Code.EMPTY_AWAITING_PEERS(missing="n1, n2")
    for _ in range(30):
        sim.run(50)
        assert "member bootstrap" not in why(sim, "n3").text
    assert why(sim, "n3").code is Code.LEARNER

"""Tests that a node that had a store takes part in a bootstrap only by command (PROTOCOL.md, M7)."""

from __future__ import annotations

import pytest
from simulator.scripted import ScriptedSimulation, bootstrapped

from food.core.bootstrap import HAD_STORE
from food.core.messages import PollReply, Seal, Sealed


def emptied(size: int, *had_a_store: str) -> ScriptedSimulation:
    stage = ScriptedSimulation(size)
    for name in had_a_store:
        stage.node(name).change_environment(recovery_commands="THE COMMANDS")
    stage.run(1_000)
    return stage


def why(stage: ScriptedSimulation, name: str) -> str:
    score = stage.node(name).running.desired_score
    assert score.score is None
    return score.why


@pytest.mark.parametrize(("size", "had"), [(1, ["n1"]), (2, ["n1", "n2"]), (2, ["n1"]), (2, ["n2"]), (3, ["n3"])])
def test_nothing_is_bootstrapped_even_if_pacemaker_promotes(size: int, had: list[str]) -> None:
    stage = emptied(size, *had)
    for name in stage.names:
        if name in had:
            command = f"`foodctl member bootstrap {' '.join(stage.names)}`"
            assert all(part in why(stage, name) for part in ("THE COMMANDS", command, "`foodctl restore FILE`"))
        else:
            assert why(stage, name) == f"empty, and {had[0]} had a store: not founding; see its food-state"
    stage.promote("n1", ms=1_000)
    stage.run(500)
    assert str(stage.node("n1").running.failure).startswith(f"{had[0]} had a store: not bootstrapping an empty cluster")
    assert not any(node.running.local.log.members for node in stage.nodes)


def test_bootstrap_proceeds_once_every_emptied_node_got_the_command() -> None:
    stage = emptied(2, "n1", "n2")
    stage.set_bootstrap_nodes("n1", "n1", "n2")
    stage.run(1_000)
    assert "n2 had a store" in why(stage, "n1")
    stage.set_bootstrap_nodes("n2", "n1", "n2")
    stage.run(1_000)
    assert stage.node("n1").running.desired_score.score
    stage.promote("n1")
    stage.run(500)
    assert stage.role("n1") == "primary"


def test_a_refused_command_is_no_consent() -> None:
    stage = emptied(1, "n1")
    stage.set_bootstrap_nodes("n1", "n1", "n9")
    stage.run(1_000)
    assert "not founding" in why(stage, "n1")


def test_emptied_node_sends_no_node_list_that_a_legacy_node_could_bootstrap_with() -> None:
    stage = emptied(2, "n2")
    stage.node("n1").running.promote(stage.now, stage.now + 1_000)
    stage.run_iteration("n1")
    stage.flow_until("n2", "n1", PollReply)
    assert stage.deliver_next("n2", "n1", PollReply).nodes == HAD_STORE
    stage.flow_until("n1", "n2", Seal)
    stage.flow_until("n2", "n1", Sealed)
    assert stage.deliver_next("n2", "n1", Sealed).nodes == HAD_STORE


def test_single_emptied_node_catches_up_and_is_never_advised_to_bootstrap() -> None:
    stage = bootstrapped(3)
    stage.node("n3").crash()
    stage.node("n3").wipe()
    stage.node("n3").start()
    stage.node("n3").change_environment(recovery_commands="THE COMMANDS")
    stage.tick("n3")
    assert why(stage, "n3") == "empty, but had a store: waiting for n1, n2, which may have the data"
    for _ in range(30):
        stage.run(50)
        assert "member bootstrap" not in why(stage, "n3")
    assert why(stage, "n3").startswith("learner")

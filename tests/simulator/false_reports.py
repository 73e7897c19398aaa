"""Scenarios with false reports of a node's termination, for scripts and unit tests."""

from unittest.mock import patch

from food.core.messages import PollReply
from simulator import invariants
from simulator.invariants import Invariants
from simulator.scripted import ScriptedSimulation, paired


def reported(stage: ScriptedSimulation, observer: str, name: str, *fenced: int) -> None:
    """Make Pacemaker and Corosync report a node as fenced to the observer."""
    look = stage.peer_check(name)._replace(off=True, absent=True, lost=True, fenced=fenced)
    stage.node(observer).running.pair.on_peer_check(look, stage.now)


def left_behind() -> ScriptedSimulation:
    """Return a pair in which n2 was frozen and reported as fenced, and n1 has written alone."""
    stage = paired()
    stage.promote("n2")
    stage.run(500)
    stage.cluster.lose("n2")
    lie = stage.cluster.lie(stage.node("n2"))
    stage.run(1_000, "n1")
    stage.fencings = 2
    look = stage.peer_check("n2")._replace(off=True, absent=True, lost=True)
    lie.on_peer_check(stage.node("n1"), look)
    stage.node("n1").running.pair.on_peer_check(look, stage.now)
    stage.promote("n1", "n1")
    stage.propose("n1", b"alone")
    stage.run(100, "n1")
    assert stage.write_status(b"alone") == 0
    return stage


def both_have_written_alone() -> None:
    """T11: both nodes get a false fencing report and write alone. Each store keeps the writes that it acknowledged."""
    with patch.object(invariants, "must", lambda *_: None), patch.object(Invariants, "_goes_alone", lambda *_: None):
        stage = paired()
        for name, other in (("n1", "n2"), ("n2", "n1")):
            stage.run(1_000, name)
            stage.show_terminated(name, other)
            stage.run(100, name)
            stage.promote(name, name)
            stage.propose(name, name.encode())
            stage.run(100, name)
            assert stage.write_status(name.encode()) == 0
        for _ in range(20):  # what n2 publishes arrives first
            stage.tick()
            while stage.wire:
                stage.drop(kind=PollReply)
                for wired in stage.wire[:1]:
                    stage.deliver(wired)
        stage.run(2_000)
        for name in stage.names:
            stage.promote(name)
            stage.run(500)
            replica = stage.node(name).running
            assert replica.role == "backup" and "split brain" in str(replica.failure)
            assert replica.desired_score.score is None
            assert replica.local.state.rows[b"k"].value == name.encode()

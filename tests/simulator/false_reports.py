"""Scenarios with false reports of a node's termination, for scripts and unit tests."""

from unittest.mock import patch

from food.core.raft.messages import PollReply
from simulator import invariants
from simulator.invariants import Invariants
from simulator.scripted import ScriptedSimulation, paired


def report_fenced(sim: ScriptedSimulation, observer: str, name: str, *fenced: int) -> None:
    """Make Pacemaker and Corosync report a node as fenced to the observer."""
    check = sim.peer_check(name)._replace(off=True, absent=True, lost=True, fenced=fenced)
    sim.replica(observer).peer_checks.on_result(check, sim.now)


def pair_with_evicted_peer() -> ScriptedSimulation:
    """Return a pair in which n2 was frozen and reported as fenced, and n1 has written alone."""
    sim = paired()
    sim.promote("n2")
    sim.run(500)
    sim.cluster.lose("n2")
    report = sim.cluster.report_false_fencing(sim.node("n2"))
    sim.run(1_000, "n1")
    sim.fencings = 2
    check = sim.peer_check("n2")._replace(off=True, absent=True, lost=True)
    report.on_peer_check(sim.node("n1"), check)
    sim.replica("n1").peer_checks.on_result(check, sim.now)
    sim.promote("n1", "n1")
    sim.propose("n1", b"alone")
    sim.run(100, "n1")
    assert sim.write_status(b"alone") == 0
    return sim


def both_have_written_alone() -> None:
    """T11: both nodes get a false fencing report and write alone. Each store keeps the writes that it acknowledged."""
    with (
        patch.object(invariants, "must", lambda *_: None),
        patch.object(Invariants, "_check_continues_alone", lambda *_: None),
    ):
        sim = paired()
        for name, other in (("n1", "n2"), ("n2", "n1")):
            sim.run(1_000, name)
            sim.show_terminated(name, other)
            sim.run(100, name)
            sim.promote(name, name)
            sim.propose(name, name.encode())
            sim.run(100, name)
            assert sim.write_status(name.encode()) == 0
        for _ in range(20):  # what n2 publishes arrives first
            sim.tick()
            sim.flow_except(kind=PollReply)
        sim.run(2_000)
        for name in sim.names:
            sim.promote(name)
            sim.run(500)
            replica = sim.replica(name)
            assert replica.role == "backup" and "split brain" in str(replica.leadership.failure)
            assert replica.desired_score.score is None
            assert replica.local.state.rows[b"k"].value == name.encode()
            assert not replica.raft.commit_conflict.exists, "it has followed its peer, and only L8 has stopped it"

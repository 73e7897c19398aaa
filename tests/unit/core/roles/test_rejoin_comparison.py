"""Scripted tests that a peer rejoins only after its state hash has agreed with the primary's (protocol.md, D7)."""

import pytest
from simulator.witness import witnessed_pair
from support.marks import plain_cases

from food.core.environment import Promotability
from food.core.raft import replica_state
from food.core.raft.messages import Append, Digest, FetchReply, Heartbeat, Poll
from food.core.raft.peers import POLL_INTERVAL_MS
from food.daemon.control.successor_wait import INTERIM_STOP_MS_MAX, SuccessorWait

STEP_MS = 50


def is_alone(sim):
    return len(sim.replica("n1").local.voters) == 1


def step(sim, writes, loses_digests=False):
    """Advance time, and write before each digest of n2 arrives, so that none has the primary's newest index."""
    sim.tick()
    while sim.wire:
        in_flight = sim.wire[0]
        is_peers_digest = in_flight.source == "n2" and type(in_flight.message) is Digest
        for number in range(writes if is_peers_digest else 0):
            sim.propose("n1", b"%d %d" % (sim.now, number), key=b"load")
        if is_peers_digest and loses_digests:
            sim.wire.remove(in_flight)
        else:
            sim.deliver(in_flight)
    sim.show_running("n1", "n2")


def run(sim, ms, writes, loses_digests=False):
    for _ in range(ms // STEP_MS):
        step(sim, writes, loses_digests)


def assert_only_a_new_store_rejoins(sim, writes):
    """Run until n2 has quarantined its store, which the only voter contradicts, and has rejoined with another."""
    began_ms = sim.now
    while is_alone(sim):
        assert sim.now - began_ms < 10_000
        step(sim, writes if sim.now - began_ms < 3_000 else 0)  # n2 notices once the writes pause
    assert {*sim.replica("n1").local.voters} == {"n1.1", "n2.2"}


def alone_after_a_crash():
    sim = witnessed_pair()
    sim.propose("n1", b"right")
    sim.run(2_000)
    sim.power_off("n2", "n1")
    assert is_alone(sim)
    return sim


def on_probation():
    sim = witnessed_pair()
    for node in sim.nodes:
        node.change_environment(takeover_ms=1_000, promotability=Promotability.ALLOWED)
    sim.run(500)
    sim.propose("n1", b"held up")
    while not is_alone(sim):
        sim.tick()
        sim.flow_except("n1", "n2", Append | FetchReply | Heartbeat)
    run(sim, 1_000, writes=3)
    assert sim.replica("n1").probation.node(sim.now) == "n2"
    return sim


@pytest.mark.parametrize("writes", [0, 3])
def test_a_peer_with_another_state_stays_out_and_writes_go_on(writes):
    sim = alone_after_a_crash()
    sim.tamper("n2")
    assert_only_a_new_store_rejoins(sim, writes)
    sim.propose("n1", b"later")
    sim.run(100)
    assert sim.write_status(b"later") == 0


@plain_cases(1)
@pytest.mark.parametrize(("writes", "is_beyond_recent"), [(0, False), (1, False), (7, False), (20, True)])
def test_a_peer_rejoins_within_two_polls_of_its_first_digest_under_any_load(monkeypatch, writes, is_beyond_recent):
    if is_beyond_recent:
        monkeypatch.setattr(replica_state, "HASH_EVERY_ENTRIES", 4)
        monkeypatch.setattr(replica_state, "RECENT_HASHES_MAX", 8)
    sim = alone_after_a_crash()
    sim.start("n2")
    run(sim, 2_000, writes, loses_digests=True)
    assert is_alone(sim), "it has caught up, but its state is unknown"
    run(sim, 2 * POLL_INTERVAL_MS, writes)
    assert not is_alone(sim)


def test_the_agreement_of_an_earlier_process_does_not_count():
    sim = on_probation()
    primary = sim.replica("n1")
    sim.node("n2").crash()
    sim.node("n2").start()
    sim.tick("n2")
    sim.deliver_next("n2", "n1", Poll)
    primary.probation.waive(sim.now)
    sim.tick("n1")
    assert is_alone(sim), "the last reply is still that of the process that has agreed"
    run(sim, 2_000, writes=0, loses_digests=True)
    assert is_alone(sim)
    run(sim, 2 * POLL_INTERVAL_MS, writes=0)
    assert not is_alone(sim)


def test_an_agreement_ends_with_the_next_digest_that_differs():
    sim = on_probation()
    sim.diverge("n2")
    run(sim, 2 * POLL_INTERVAL_MS, writes=3)
    sim.replica("n1").probation.waive(sim.now)
    assert_only_a_new_store_rejoins(sim, writes=3)


def test_a_stop_during_a_probation_lets_the_peer_rejoin_under_writes():
    sim = on_probation()
    began_ms = sim.now
    stop = SuccessorWait(sim.replica("n1"), sim.now)
    while stop.advance_stop(sim.now):
        step(sim, writes=3)
    assert sim.replica("n2").pair.paired_peer() and sim.now - began_ms < INTERIM_STOP_MS_MAX


def test_a_switchover_during_a_probation_lets_the_peer_lead_under_writes():
    sim = on_probation()
    began_ms = sim.now
    demote = SuccessorWait(sim.replica("n1"), sim.now)
    while demote.awaited_node(sim.now):
        assert sim.now - began_ms < INTERIM_STOP_MS_MAX
        step(sim, writes=3)
    sim.demote("n1")
    sim.run(500)
    sim.promote("n2")
    sim.run(500)
    assert sim.role("n2") == "primary"

"""Tests that the clone's and the witness's records keep empty nodes from bootstrapping (protocol.md, M10)."""

import itertools

import pytest
from simulator.witness import ScriptedWitness

from food.conditions.catalog import Code
from food.core.raft.messages import Seal, Sealed
from food.core.two_nodes.witness import CALL_INTERVAL_MS, CALL_TIMEOUT_MS
from food.shared.wire.witness import UNKNOWN_WITNESS, WRITE_SEEN_MS, Record, pack_record

WITNESS_SHOWS = {"unset": False, "new": False, "lost": False, "used": True, "silent": None, "without a file": None}


def empty_cluster(clone_had_data, witness, size=2):
    sim = ScriptedWitness(size)
    witness_id = sim.witnesses.add()
    if witness != "unset":
        sim.set_parameter(UNKNOWN_WITNESS if witness == "without a file" else witness_id)
    if witness == "used":
        sim.witnesses.records[witness_id] = pack_record(Record("former", 1, 2)), 5
    if witness == "lost":
        del sim.witnesses.records[witness_id]
    sim.cut_from_witness = {*sim.names} if witness == "silent" else set()
    for name in sim.names:
        sim.replica(name).local.bootstrap.clone_had_data = clone_had_data
    sim.run(1_000)
    return sim


def bootstraps(sim):
    sim.promote("n1", ms=1_000)
    sim.run(1_500)
    return any(node.running.local.log.members for node in sim.nodes)


@pytest.mark.parametrize(("clone_had_data", "witness"), [*itertools.product([False, True, None], WITNESS_SHOWS)])
def test_only_a_cluster_that_every_record_shows_as_new_bootstraps_without_a_command(clone_had_data, witness):
    sim = empty_cluster(clone_had_data, witness)
    records = {clone_had_data, WITNESS_SHOWS[witness]}
    if records != {False}:
        expected = Code.CLUSTER_HAD_DATA if True in records else Code.BOOTSTRAP_AWAITS_RECORD
        for name in sim.names:
            assert sim.replica(name).desired_score.score is None and sim.score_code(name) is expected
            assert "`foodctl member bootstrap n1 n2`" in sim.score_reason(name).text
            assert ("once had data" in sim.score_reason(name).text) == (True in records)
        assert not bootstraps(sim), "not even if Pacemaker promotes"
        sim.demote("n1")
        sim.run(WRITE_SEEN_MS)
        requests = [sim.set_bootstrap_nodes(name, *sim.names) for name in sim.names]
        sim.run(3_000)
        if witness in ("lost", "silent", "without a file"):  # the new cluster would lack its witness (M12)
            assert {*map(sim.status, requests)} == {"refused"} and not bootstraps(sim)
            return
    assert sim.replica("n1").desired_score.score
    assert bootstraps(sim)


def test_a_node_that_may_have_the_data_is_awaited_and_no_bootstrap_is_advised():
    sim = empty_cluster(True, "unset")
    sim.node("n2").crash()
    sim.run(3_000)
    assert sim.score_reason("n1") == Code.EMPTY_CLUSTER_AWAITING_PEERS(missing="n2")


def test_the_first_start_goes_on_once_the_witness_answers():
    sim = empty_cluster(False, "silent")
    sim.cut_from_witness = set()
    sim.run(CALL_TIMEOUT_MS + CALL_INTERVAL_MS)
    assert bootstraps(sim)


def test_an_empty_node_only_reads_and_a_new_witness_file_ends_the_refusal():
    sim = empty_cluster(False, "used")
    assert {call.record for _, call in sim.calls} == {None}
    sim.set_parameter(sim.witnesses.add())
    sim.run(1_000)
    assert bootstraps(sim)


def test_three_nodes_do_not_wait_for_a_witness():
    sim = empty_cluster(False, "silent", size=3)
    assert bootstraps(sim)


@pytest.mark.parametrize("had_data", [False, True])
def test_a_record_that_is_read_during_the_election_decides_it(had_data):
    sim = empty_cluster(None, "unset")
    sim.begin_promotion("n1")
    sim.flow_until("n1", "n2", Seal)
    sim.flow_until("n2", "n1", Sealed)
    sim.replica("n1").local.bootstrap.clone_had_data = had_data
    sim.run(500)
    assert (sim.role("n1") == "primary") != had_data

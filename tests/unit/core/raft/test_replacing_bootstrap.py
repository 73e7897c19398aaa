"""Tests that a cluster which replaces another is never weaker than that one (protocol.md, M12)."""

import itertools

import pytest
from simulator.witness import ScriptedWitness
from support.commands import copy_of
from support.marks import only_long

from food.conditions.catalog import Code
from food.conditions.refusals import Reason
from food.core.environment import SizeBounds
from food.core.raft.messages import Append, Member, MemberList, SupportedVersion
from food.core.raft.replica_state import LOST_REVISIONS
from food.core.roles.lost_revisions import CLOCK_BEGINS_MS, replacements_revision, survivors_revision
from food.core.state.commands import AWAITED_IMPORT_VERSION, WITNESS_VERSION
from food.core.two_nodes.witness import CALL_INTERVAL_MS, EMPTY_CALL_INTERVAL_MS
from food.shared.wire.witness import WRITE_SEEN_MS, Record, pack_record, unpack_record

FORMER = pack_record(Record("former", 7, 900))
WATCH_MS = WRITE_SEEN_MS + 2 * EMPTY_CALL_INTERVAL_MS


def lost_cluster(record=FORMER, watch_ms=WATCH_MS, size=2):
    """Return empty nodes whose witness has this record. Their messages are as small as possible."""
    sim = ScriptedWitness(size)
    sim.set_parameter(sim.witnesses.add())
    sim.witnesses.records["w1"] = record, 5
    for node in sim.nodes:
        node.change_environment(bounds=SizeBounds(message_bytes=1))
    sim.run(watch_ms)
    return sim


def request(sim, *names, for_restore=True):
    requests = [sim.set_bootstrap_nodes(name, *sim.names, for_restore=for_restore) for name in names or sim.names]
    sim.run(50)
    return {*map(sim.status, requests)}


def promote(sim, name="n1"):
    sim.run(500)
    sim.promote(name)
    sim.run(1_000)


def former_writes(sim):
    sim.witnesses.records["w1"] = FORMER, sim.witnesses.records["w1"][1] + 1


def recorded_cluster(sim):
    return unpack_record(sim.witnesses.records["w1"][0]).cluster


def has_members(sim):
    return any(node.running.local.log.members for node in sim.nodes)


def assert_protected(sim, name):
    local = sim.replica(name).local
    assert sim.role(name) == "primary"
    assert local.state.revision >= LOST_REVISIONS and local.state.imported.is_awaited
    assert (local.log.members.witness, local.log.members.cluster) == ("w1", recorded_cluster(sim))


def test_a_cluster_that_starts_empty_has_higher_revisions_and_survives_with_its_witness():
    sim = lost_cluster()
    assert request(sim, for_restore=False) == {0}
    promote(sim)
    sim.propose("n1", b"new")
    sim.run(CALL_INTERVAL_MS)
    assert sim.write_status(b"new") == 0 and sim.replica("n1").local.state.revision > LOST_REVISIONS
    assert [members.witness for (members,) in sim.invariants.lists.values()] == ["w1"]
    assert [sim.replica(name).witness.problem() for name in sim.names] == [None, None]
    sim.show_running("n2", "n1")
    sim.power_off("n1", "n2")
    promote(sim, "n2")
    assert sim.role("n2") == "primary"


def test_the_revision_follows_the_clock_of_a_survivor():
    forced = MemberList(2, "c", (Member("n1", "a"),))
    now_ms = CLOCK_BEGINS_MS + 10**9
    assert replacements_revision(now_ms + 1) > survivors_revision(5, forced, now_ms) > replacements_revision(now_ms - 1)
    assert replacements_revision(0) == LOST_REVISIONS


def test_only_an_import_ends_the_block_and_it_may_have_any_name():
    sim = lost_cluster()
    request(sim)
    promote(sim)
    assert_protected(sim, "n1")
    state = sim.replica("n1").local.state
    refused = [
        sim.send("n1", "put", b"k", b"v"),
        sim.send("n1", "auth", "add_role", ["r"]),
        sim.read("n1", "get", b"k"),
    ]
    sim.run(500)
    assert [sim.result(one).value["reason"] for one in refused] == [Reason.IMPORTING] * 3
    steps = [sim.send("n1", "import_begin", "file", 0, 0, 0, 5, b""), sim.send("n1", "import_end", "file")]
    sim.run(500)
    assert [*map(sim.status, steps)] == [0, 0] and not state.importing and state.revision > LOST_REVISIONS


def test_an_aborted_import_leaves_the_clients_blocked_even_if_the_abort_is_repeated():
    sim = lost_cluster()
    request(sim)
    promote(sim)
    state = sim.replica("n1").local.state
    for _ in range(2):  # the second one resumes
        sim.send("n1", "import_begin", "file", 1, 0, 1, 5, b"")
    sim.run(500)
    assert state.imported.name == "file" and copy_of(state).imported == state.imported
    for _ in range(2):
        abort = sim.send("n1", "import_give_up")
        sim.run(500)
        assert sim.status(abort) == 0
        assert_protected(sim, "n1")


def stale_read(sim, name):
    replica = sim.replica(name)
    replica.read_stale("stale", "get", [b"k"])
    return replica.local.outbox.ready.replies.pop()[1]


@only_long
@pytest.mark.parametrize("successor", ["n1", "n2"])
def test_no_empty_store_is_served_if_the_bootstrapping_node_fails_after_any_message(successor):
    for count in itertools.count():
        sim = lost_cluster()
        request(sim)
        sim.run(500)
        sim.begin_promotion("n1")
        for _ in range(count):
            if sim.wire:
                sim.deliver(sim.wire[0])
            else:
                sim.tick()
            assert all(stale_read(sim, name).status for name in sim.names)
        is_last = sim.replica("n2").local.commit > 0
        sim.drop()
        sim.restart("n1")
        sim.run(WATCH_MS)
        if not has_members(sim):
            assert request(sim) == {0}, "foodctl repeats its request"
        leader = successor if sim.replica("n2").local.log.members or not has_members(sim) else "n1"
        promote(sim, leader)
        assert_protected(sim, leader)
        if is_last:
            return


def test_the_first_entries_travel_in_one_message():
    sim = lost_cluster()
    request(sim)
    sim.run(500)
    sim.begin_promotion("n1")
    while not sim.is_in_flight("n1", "n2", Append):
        sim.flow_except("n1", "n2", Append)
        sim.tick()
    assert len(sim.deliver_next("n1", "n2", Append).entries) == sim.replica("n1").primary.barrier == 4
    assert [stale_read(sim, name).status for name in sim.names] == ["no_quorum"] * 2, "they are not committed yet"


def test_a_candidate_without_the_request_follows_the_one_in_a_vote():
    sim = lost_cluster(record=b"")
    assert request(sim, "n2") == {0}
    promote(sim)
    assert_protected(sim, "n1")


def test_three_members_name_no_witness():
    sim = lost_cluster(size=3, watch_ms=50)
    assert request(sim) == {0}
    former_writes(sim)
    sim.run(EMPTY_CALL_INTERVAL_MS)
    promote(sim)
    local = sim.replica("n1").local
    assert local.state.imported.is_awaited and not local.log.members.witness and recorded_cluster(sim) == "former"


@pytest.mark.parametrize(("for_restore", "needed"), [(True, AWAITED_IMPORT_VERSION), (False, WITNESS_VERSION)])
def test_the_bootstrap_waits_until_every_node_supports_its_entries(for_restore, needed):
    sim = lost_cluster()
    request(sim, for_restore=for_restore)
    sim.run(500)
    sim.begin_promotion("n1")
    for _ in range(10):
        sim.replica("n1").peers.on_supported_version(sim.replica("n2").local.store, needed - 1)
        sim.flow_except("n2", "n1", SupportedVersion)
        sim.drop("n2", "n1", SupportedVersion)
        sim.tick()
    assert not has_members(sim) and recorded_cluster(sim) == "former"
    sim.run(1_500)
    assert sim.role("n1") == "primary"


def test_the_bootstrap_waits_until_the_witness_has_the_new_record():
    sim = lost_cluster()
    request(sim)
    sim.cut_from_witness = {"n1"}
    promote(sim)
    assert not has_members(sim) and "witness" in sim.replica("n1").candidate.describe_wait()


def test_a_rehearsal_never_gets_the_record_of_a_running_cluster():
    sim = lost_cluster(watch_ms=50)
    statuses = []
    for tenth in range(150):
        if tenth % 30 == 29:
            former_writes(sim)
        statuses += request(sim, for_restore=tenth % 2 == 0)
        sim.run(50)
    assert [status for status, _ in itertools.groupby(statuses)] == ["busy", "refused"]
    promote(sim)
    assert not has_members(sim) and not any(call.record for _, call in sim.calls)


@pytest.mark.parametrize("during_election", [False, True])
def test_a_request_is_canceled_if_the_former_cluster_runs_again(during_election):
    sim = lost_cluster()
    assert request(sim) == {0}
    sim.run(500)
    if during_election:
        sim.cut_from_witness = {"n1", "n2"}  # so that both have seen only the former revision
        sim.begin_promotion("n1")
        sim.flow()
        sim.cut_from_witness = set()
    former_writes(sim)
    sim.run(2 * WATCH_MS)
    assert sim.score_code("n2") is Code.CLUSTER_HAD_DATA
    assert not has_members(sim) and recorded_cluster(sim) == "former"


def test_a_canceled_request_writes_no_record_even_before_the_candidate_has_noticed():
    sim = lost_cluster()
    request(sim)
    replica = sim.replica("n1")
    former_writes(sim)
    replica.local.bootstrap.wanted_cluster = "new"
    for later_ms in (10_000, 20_000):
        call = replica.witness.start_due_call(sim.node("n1").now + later_ms)
        replica.witness.on_reply(sim.witnesses.execute(call))
    assert call.record is None and recorded_cluster(sim) == "former"

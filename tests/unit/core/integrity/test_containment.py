"""Tests that damage in memory reaches no disk, peer, backup or client once any check could have seen it."""

import pytest
from simulator.limits import bounded
from support.bit_flips import flip_bit
from unit.core.clusters import bootstrapped, paired

from food.conditions.catalog import Code
from food.conditions.entry import Severity
from food.core.failover.promotion_score import SCORE_PRIMARY
from food.core.raft import replica_state
from food.core.raft.membership import RESPONSIVE_MS
from food.core.raft.messages import Chunk


def written():
    sim = bootstrapped(3, 3)
    sim.send("n1", "put", b"key", b"right")
    sim.run(2_000)
    return sim, sim.replica("n1").local


@pytest.mark.parametrize("part", ["row", "key", "deleted key"])
def test_a_damaged_change_is_not_flushed(part):
    sim, local = written()
    sim.send("n1", *(("del", b"key") if part == "deleted key" else ("put", b"new key", b"new")))
    sim.flow()
    ((key, row),) = local.state._changed_rows.items()
    flip_bit(row if part == "row" else key)
    sim.run(2_000)
    assert local.scrubber.damage.keys == (key,)
    assert [row.value for row in sim.node("n1").disk.state().rows.values()] == [b"right"]
    sim.restart("n1")
    sim.promote("n2")
    sim.run(500)
    assert sim.replica("n1").local.state.rows == sim.replica("n2").local.state.rows


@pytest.mark.parametrize("kind", [[], ["whole"], [b"", None]], ids=["backup", "etcd snapshot", "range"])
def test_an_export_fails_with_the_cause(kind):
    _, local = written()
    name = local.query("export", kind).value[0]
    flip_bit(local.state.rows[b"key"])
    result = local.query("export", [name, 1])
    assert result.status == "refused" and "the checksum of 1 key" in result.value["text"]


def test_damaged_users_do_not_get_into_a_backup():
    _, local = written()
    local.state.change_users(local.state.applied, "add_role", ["reader"])
    assert local.query("auth", []).status == 0
    local.state.access.table.roles.popitem()
    assert local.query("auth", []).status == "refused" and local.scrubber.damage


def test_a_damaged_primary_serves_nothing():
    sim, local = written()
    local.scrubber.report(b"key")
    requests = [sim.send("n1", "put", b"other", b""), sim.read("n1", "get", b"key"), "stale", "watch"]
    sim.replica("n1").read_stale("stale", "get", [b"key"])
    sim.replica("n1").watch("watch", [b"", None], sim.now)
    sim.run(100)
    assert [sim.status(request) for request in requests] == ["busy", *["no_quorum"] * 3]


def test_a_damaged_backup_still_acknowledges_but_is_not_promoted():
    sim = paired()
    sim.replica("n2").local.scrubber.report(b"k")
    sim.propose("n1", b"new")
    sim.run(100)
    assert sim.write_status(b"new") == 0
    assert sim.replica("n2").desired_score.score is None and sim.score_code("n2") is Code.MEMORY_DAMAGED
    sim.promote("n2")
    assert sim.role("n2") == "backup"


def lagging():
    """Return a cluster in which n3 needs a snapshot."""
    sim, local = written()
    sim.send("n1", "grant", 7, 60_000)
    sim.run(100, "n1", "n2")
    local.discard_applied_log()
    sim.run(100, "n1", "n2")
    assert local.log.base.index == local.commit > sim.node("n3").disk.last.index
    return sim, local


def rejoins_after_reload(sim):
    sim.restart("n1")
    sim.run(1_000, "n1", "n2")
    sim.promote("n1", "n1", "n2")
    sim.run(1_000)
    states = [sim.replica(name).local.state for name in ("n2", "n3")]
    return states[0].metadata == states[1].metadata and states[1].rows[b"key"].value == b"right"


def test_a_snapshot_with_a_damaged_row_is_not_sent():
    sim, local = lagging()
    flip_bit(local.state.rows[b"key"])
    sim.run(1_000)
    assert local.scrubber.damage.keys == (b"key",) and not local.state.views
    assert not [line for line in sim.log if "rejected" in line]
    sim.tick(ms=500)
    with pytest.raises(AssertionError, match="no Chunk"):
        sim.flow_until("n1", "n3", Chunk)
    assert rejoins_after_reload(sim)


def test_a_rejected_snapshot_makes_its_sender_verify_itself():
    sim, local = lagging()
    local.state.leases[7].ttl_ms ^= 4
    sim.run(1_000)
    assert local.scrubber.damage
    assert rejoins_after_reload(sim)


def test_the_applied_log_is_discarded_in_bounded_steps():
    sim, local = written()
    for _ in range(9):
        sim.propose("n1", b"value")
    sim.run(2_000)
    local.discard_applied_log()
    with bounded({(replica_state, "COMPACT_ENTRIES_MAX"): 5}):
        sim.tick("n1")
        assert sim.node("n1").disk.base.index == 5
        sim.run(100)
    assert not sim.node("n1").disk.entries


def test_peers_have_a_copy_only_while_they_could_continue_without_this_node():
    sim, _ = written()
    assert sim.replica("n1").peer_has_copy(sim.now)
    sim.run(RESPONSIVE_MS + 100, "n1", "n2")
    assert not sim.replica("n1").peer_has_copy(sim.now), "only n1 and n3 may have the last write"
    sim.run(500)
    sim.change("n1", "n1.1", "n2.1")
    assert not sim.replica("n1").peer_has_copy(sim.now), "the membership is changing"


def test_one_of_two_has_the_last_copy_while_it_is_alone():
    sim = paired()
    assert all(sim.replica(name).peer_has_copy(sim.now) for name in sim.names)
    sim.power_off("n2", "n1")
    assert not sim.replica("n1").peer_has_copy(sim.now)
    sim.start("n2")
    sim.run(1_000)
    assert [sim.replica(name).peer_has_copy(sim.now) for name in sim.names] == [False, True]


def test_a_damaged_primary_offers_its_role_at_once():
    sim, local = written()
    local.scrubber.report(b"key")
    sim.tick("n1")
    score = sim.replica("n1").desired_score
    assert (score.score, score.if_replaceable, score.reason.code) == (None, True, Code.MEMORY_DAMAGED)
    assert [problem.severity for problem in sim.node("n1").health.conditions(sim.now)][1:] == [Severity.CRITICAL]
    sim.demote("n1")
    sim.promote("n2")
    assert sim.role("n2") == "primary" and sim.replica("n1").desired_score[::2] == (None, False)


def test_a_damaged_primary_keeps_its_role_until_its_silent_peer_is_fenced():
    """The peer's score may still be in the CIB, and only this process can continue alone."""
    sim = paired()
    sim.node("n2").crash()
    sim.run(2_000, "n1")
    sim.replica("n1").local.scrubber.report(b"k")
    sim.run(500, "n1")
    assert sim.replica("n1").desired_score.score == SCORE_PRIMARY
    sim.show_terminated("n1", "n2")
    sim.run(200, "n1")
    assert sim.replica("n1").local.committed_members.away == ("n2",)


def test_a_damaged_primary_expires_no_lease():
    sim, local = written()
    sim.send("n1", "grant", 7, 1_000)
    sim.run(200)
    local.scrubber.report(b"key")
    renewal = sim.read("n1", "renew", 7)
    sim.run(2_000)
    assert sim.status(renewal) == "no_quorum" and 7 in sim.replica("n2").local.state.leases

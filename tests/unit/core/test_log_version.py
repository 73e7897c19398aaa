"""Tests for the log version: new operations need support on every member, and an older release changes nothing."""

from __future__ import annotations

from typing import Any

import pytest
from simulator.scripted import ScriptedSimulation
from support.blank import blank, blank_state
from support.commands import FIRST_EPOCH, Machine, put_entry
from support.next_version import NEXT, with_replace
from unit.core.clusters import bootstrapped
from unit.core.roles.leader import Leader

from food.core.catch_up.fetcher import Fetcher
from food.core.environment import Environment
from food.core.raft.log import pack_members, pack_version, unpack_version
from food.core.raft.messages import NO_EPOCH, Chunk, Entry, Kind, Member, MemberList, Poll, Position, SupportedVersion
from food.core.raft.replica_state import LogTooNew, Recovered, ReplicaState
from food.core.raft.snapshot import SnapshotSender
from food.core.replica import Replica
from food.core.roles.primary import Primary
from food.core.state.commands import (
    LOG_VERSION,
    LONG_TXN_VERSION,
    REPLACE_VERSION,
    USERS_VERSION,
    InvalidCommand,
    NeedsVersion,
)

ME = Member("n1", "a")
LIST = MemberList(1, "c", (ME,))
FOUNDING = Entry(1, FIRST_EPOCH, Kind.MEMBERS, pack_members(LIST))
NEWER = Entry(2, FIRST_EPOCH, Kind.VERSION, pack_version(NEXT))


def hashes(sim: ScriptedSimulation) -> set[tuple[int, int, int]]:
    states = [node.running.local.state for node in sim.nodes]
    return {(state.applied, state.log_version, state.hash) for state in states}


def test_the_primary_raises_the_version_once_every_member_knows_it() -> None:
    """All states have the same hash before, at and after that entry, although older rows stay as they were."""
    sim = bootstrapped(3, log_version=1)
    sim.propose("n1", b"old", b"a")
    sim.propose("n1", b"old", b"b")
    sim.run(200)
    for name in ("n2", "n3"):
        sim.upgrade(name, 2)
        sim.run(500)
        assert sim.status(sim.send("n1", "grant", 1, 5_000)) == "refused"
        assert [version for _, version, _ in hashes(sim)] == [1]
    sim.upgrade("n1", 2)
    sim.promote("n2")
    sim.run(500)
    assert [version for _, version, _ in hashes(sim)] == [2]
    granted, new = sim.send("n2", "grant", 1, 5_000), sim.send("n2", "txn", [], [["put", b"a", b"new", 1]], [])
    sim.run(200)
    assert sim.result(granted) == (0, 5_000) and sim.result(new) == (0, [3, True, [3]])
    assert len(hashes(sim)) == 1
    rows = sim.replica("n3").local.state.rows
    assert [rows[key].to_wire(key)[2:] for key in (b"a", b"b")] == [[3, 1, 2, 1], [2, 2, 1, 0]]
    sim.restart("n3")
    sim.run(500)
    assert len(hashes(sim)) == 1


@pytest.mark.parametrize(
    ("version", "words"),
    [
        (USERS_VERSION, ["auth", "add_role", ["r"]]),
        (USERS_VERSION, ["grant", -1, 5_000]),
        (USERS_VERSION, ["import_begin", "a", 0, 0, 0, 9, b""]),
        (REPLACE_VERSION, ["replace_begin", 0, False, "a", 0, 0, 9]),
        (LONG_TXN_VERSION, ["txn", [], [["get", b"k"]] * 129, []]),
    ],
)
def test_a_refusal_names_the_older_member_whose_restart_raises_the_version(version: int, words: list[Any]) -> None:
    sim = bootstrapped(3, version - 1)
    for name in ("n1", "n2"):
        sim.upgrade(name, LOG_VERSION)
    sim.promote("n1")
    sim.run(500)
    code, refusal = sim.result(sim.send("n1", *words))
    assert (code, refusal["reason"]) == ("refused", "older_member") and refusal["text"].endswith(" on n3")
    sim.upgrade("n3", LOG_VERSION)
    sim.run(1_000)
    assert [raised for _, raised, _ in hashes(sim)] == [LOG_VERSION]
    request = sim.send("n1", *words)
    sim.run(200)
    assert sim.status(request) == 0


def test_a_refusal_says_how_to_remove_a_member_that_has_never_answered() -> None:
    sim = bootstrapped(3, USERS_VERSION - 1)
    sim.node("n3").crash()
    for name in ("n1", "n2"):
        sim.upgrade(name, LOG_VERSION)
    sim.promote("n1", "n1", "n2")
    sim.run(500, "n1", "n2")
    code, refusal = sim.result(sim.send("n1", "auth", "add_role", ["r"]))
    assert code == "refused"
    assert refusal["text"].endswith(" on n3; if n3 is lost for good, run foodctl member remove n3")


def test_the_first_requests_of_a_new_cluster_wait_for_the_members_versions() -> None:
    leader = Leader(log_version=1)
    need = NeedsVersion("the command txn", 2)
    versions = dict.fromkeys(leader.local.voters, LOG_VERSION)
    assert leader.primary.version_refusal(need, {}, answered={}).status == "busy"
    assert leader.primary.version_refusal(need, versions, answered=versions).status == "busy"
    leader.primary.negotiate_log_version(versions)
    assert leader.primary.version_refusal(need, {}, answered={}).status == "busy"


def test_a_primary_adopts_a_version_that_a_former_one_has_appended() -> None:
    """Its members no longer report their versions, so it would otherwise overlook the owners of leases for good."""
    leader = Leader(log_version=LOG_VERSION, is_serving=False)
    epoch = leader.primary.epoch._replace(number=9)
    leader.local.promise_epoch(epoch)
    successor = Primary(leader.local, epoch, 0)
    successor.begin(None)
    leader.local.advance(leader.last_index)
    assert successor.log_version == LOG_VERSION


def test_a_made_up_operation_is_refused_until_every_member_knows_it() -> None:
    with with_replace():
        sim = bootstrapped(3, log_version=2)
        sim.propose("n1", b"x", b"k")
        for name in ("n3", "n2"):
            sim.upgrade(name, NEXT)
            sim.run(500)
            assert sim.status(sim.send("n1", "replace", b"k", b"new")) == "refused"
        sim.upgrade("n1", NEXT)
        sim.promote("n1")
        sim.run(500)
        done = sim.send("n1", "replace", b"k", b"new")
        sim.run(200)
        assert sim.result(done) == (0, 3)
        assert {node.running.local.state.rows[b"k"].value for node in sim.nodes} == {b"new"}


def test_while_a_member_is_away_the_version_stays() -> None:
    """The absent member may return with an older release."""
    sim = bootstrapped(3, log_version=1)
    sim.upgrade("n3", 2)
    sim.node("n2").crash()
    sim.upgrade("n1", 2)
    sim.promote("n1", "n1", "n3")
    sim.run(2_000, "n1", "n3")
    assert sim.replica("n1").local.state.log_version == 1


def test_a_stopped_member_may_go_back_although_it_has_reported_the_newer_version() -> None:
    sim = bootstrapped(3, log_version=1)
    for name in ("n1", "n2"):
        sim.upgrade(name, 2)
    sim.promote("n1")
    sim.run(500)
    sim.node("n2").crash()
    sim.run(2_000, "n1", "n3")
    sim.upgrade("n3", 2)
    sim.run(1_000, "n1", "n3")
    assert sim.replica("n1").local.state.log_version == 1
    sim.upgrade("n2", 2)
    sim.run(1_000)
    assert sim.replica("n1").local.state.log_version == 2


def test_restarted_member_announces_its_supported_version_again() -> None:
    sim = bootstrapped(3, log_version=1)
    for name in ("n2", "n3"):
        sim.upgrade(name, 2)
    sim.run(500)
    peers = sim.replica("n1").peers
    assert [*peers.log_versions.values()] == [2, 2]
    sim.upgrade("n2", 1)
    sim.run(500)
    assert [*peers.log_versions] == ["n3.1"]


def test_supported_version_may_arrive_before_the_first_poll() -> None:
    """Otherwise a new cluster would refuse newer operations until the next poll."""
    replica = Replica(blank_state(ME, 2, log_version=2), 0)
    other = Member("n2", "b")
    replica.step(other, SupportedVersion(2), 0)
    replica.step(other, Poll("1-n2", 1), 0)
    assert replica.peers.log_versions == {"b": 2}


def test_node_too_old_for_the_log_raises_and_leaves_its_store_unchanged() -> None:
    local = blank_state(ME, log_version=2)
    local.take_ready(0)
    with pytest.raises(LogTooNew, match=f"version {NEXT}"):
        local.append([FOUNDING, NEWER])
    assert not local.log.last.index and local.take_ready(0).save is None


def test_snapshot_with_an_unsupported_version_is_refused() -> None:
    donor = Machine(log_version=NEXT).state
    local = blank_state(ME, log_version=2)
    local.take_ready(0)
    at = Position(FIRST_EPOCH, 9)
    header: Chunk | None = SnapshotSender(at, LIST, donor.open_view()).chunk(FIRST_EPOCH, 0)
    assert header
    with pytest.raises(LogTooNew):
        Fetcher(local, FIRST_EPOCH, Member("n2", "b"), 0).on_chunk(header, 0)
    assert local.take_ready(0).save is None


def test_older_release_does_not_start_on_a_newer_log() -> None:
    state = Machine().state
    log = blank(ME).log
    log.append([FOUNDING, NEWER, put_entry(3)])
    with pytest.raises(LogTooNew):
        ReplicaState(Recovered(ME, 2, NO_EPOCH, log, 1, state, {}), "nonce", Environment(("n1",), 1_000, log_version=2))


def test_invalid_version_is_refused() -> None:
    assert unpack_version(b"9" * 9) == 999_999_999
    for data in (b"", b"-1", b"two", b"1" * 10):
        with pytest.raises(ValueError, match="malformed"):
            unpack_version(data)
    with pytest.raises(InvalidCommand, match="log version"):
        Machine(log_version=1)("grant", 1, 5_000)

"""Tests for the donor, which sends log entries, or a snapshot to one reader at a time, and retains the log after it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgpack
import pytest
from support.blank import blank_state

from food.core.catch_up import donor as donor_module
from food.core.catch_up import throttle
from food.core.catch_up.donor import BACKPRESSURE_TIMEOUT_MS, CAUGHT_UP_MS, RECEIVER_TIMEOUT_MS, SOURCE_IDLE_MS, Donor
from food.core.raft import replica_state
from food.core.raft import snapshot as snapshot_module
from food.core.raft.log import pack_members
from food.core.raft.messages import (
    Chunk,
    Entry,
    Epoch,
    Fetch,
    FetchChunk,
    FetchReply,
    Kind,
    Member,
    MemberList,
    Position,
)
from food.core.raft.peers import Peer, Peers
from food.core.raft.replica_state import ReplicaState

ME, B, C, D = (Member(f"n{number}", store) for number, store in enumerate("abcd", 1))
EPOCH = Epoch(1, "a")
LIST = MemberList(1, "x", (ME, B, C))
AT = Position(EPOCH, 20)


@pytest.fixture
def local(monkeypatch: pytest.MonkeyPatch) -> ReplicaState:
    """Return a replica state with 20 committed entries, of which 1 to 10 are compacted. Snapshot chunks are small."""
    monkeypatch.setattr(snapshot_module, "CHUNK_BYTES_MAX", 30)
    own = blank_state(ME, 3)
    puts = [
        Entry(index, EPOCH, Kind.COMMAND, msgpack.packb([0, 0, 0, "put", b"%d" % index, b"v"]))
        for index in range(2, 23)
    ]
    own.append([Entry(1, EPOCH, Kind.MEMBERS, pack_members(LIST)), *puts])
    own.advance(20)
    own.log.compact(10)
    return own


@pytest.fixture
def donor(local: ReplicaState) -> Donor:
    return Donor(local, Peers(local))


def given(local: ReplicaState) -> list[tuple[str, Any]]:
    return local.take_ready(0).send


def repeats_mean_loss(donor: Donor) -> None:
    """Let B answer every poll, so that the donor serves its repeated requests."""
    donor._peers.known["b"] = Peer(B, SimpleNamespace(round=1), 0)


def chunk_for(local: ReplicaState, node: str) -> Chunk | None:
    """Return the chunk that was just sent to `node`, or None."""
    sent = given(local)
    if not sent:
        return None
    assert [target for target, _ in sent] == [node]
    found = sent[0][1]
    assert isinstance(found, Chunk)
    return found


def test_fetch_returns_entries_from_the_log(local: ReplicaState, donor: Donor) -> None:
    donor.on_fetch(B, Fetch(EPOCH, 10), 0)
    ((node, piece),) = given(local)
    assert node == "n2"
    assert isinstance(piece, FetchReply)
    assert (piece.prev, piece.commit) == (Position(EPOCH, 10), 20)
    assert [entry.index for entry in piece.entries] == list(range(11, 23))


def test_chunks_of_the_log_are_bounded(local: ReplicaState, donor: Donor, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(donor_module, "RANGE_BYTES_MAX", 1)
    donor.on_fetch(B, Fetch(EPOCH, 12), 0)
    ((_, piece),) = given(local)
    assert len(piece.entries) == 1


@pytest.mark.parametrize(("size", "sent"), [(100_000, 41), (10_000, 64), (1_500_000, 2)])
def test_large_entries_are_sent_several_at_a_time(local: ReplicaState, donor: Donor, size: int, sent: int) -> None:
    """Otherwise a few clients could write faster than a backup can fetch."""
    data = bytes(size)
    after, counts = 22, []
    for now_ms in range(0, 6_000, 1_000):
        first = local.log.last.index + 1
        local.append([Entry(index, EPOCH, Kind.COMMAND, data) for index in range(first, first + sent)])
        donor.on_fetch(B, Fetch(EPOCH, after), now_ms)
        ((_, piece),) = given(local)
        after = piece.entries[-1].index
        counts.append(len(piece.entries))
    assert counts[0] == 1 and counts[-1] == sent


def test_what_is_beyond_the_log_is_not_answered(local: ReplicaState, donor: Donor) -> None:
    donor.on_fetch(B, Fetch(EPOCH, 23), 0)
    assert not given(local)


def test_a_snapshot_where_entries_were_compacted(local: ReplicaState, donor: Donor) -> None:
    donor.on_fetch(B, Fetch(EPOCH, 9), 0)
    first = chunk_for(local, "n2")
    assert first
    assert (first.at, first.number, first.final) == (AT, 0, False)
    donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, 1), 0)
    second = chunk_for(local, "n2")
    assert second
    assert second.number == 1


def test_one_reader_at_a_time(local: ReplicaState, donor: Donor) -> None:
    donor.on_fetch(B, Fetch(EPOCH, 0), 0)
    given(local)
    donor.on_fetch(C, Fetch(EPOCH, 0), 10)
    assert chunk_for(local, "n3") is None
    donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, 1), 20)
    assert chunk_for(local, "n2")


def read_to_the_end(local: ReplicaState, donor: Donor, reader: Member, now_ms: int) -> None:
    donor.on_fetch(reader, Fetch(EPOCH, 0), now_ms)
    chunk = chunk_for(local, reader.node)
    while chunk and not chunk.final:
        donor.on_fetch_chunk(reader, FetchChunk(EPOCH, chunk.at, chunk.number + 1), now_ms)
        chunk = chunk_for(local, reader.node)
    assert chunk


def test_first_rejected_reader_is_served_next(local: ReplicaState, donor: Donor) -> None:
    repeats_mean_loss(donor)
    donor.on_fetch(B, Fetch(EPOCH, 0), 0)
    given(local)
    donor.on_fetch(C, Fetch(EPOCH, 0), 1)
    donor.on_fetch(D, Fetch(EPOCH, 0), 2)
    assert not given(local)
    read_to_the_end(local, donor, B, 3)
    for impatient in (B, D):
        donor.on_fetch(impatient, Fetch(EPOCH, 0), 4)
        assert not given(local)
    read_to_the_end(local, donor, C, 5)
    read_to_the_end(local, donor, D, 6)


def test_silent_reader_is_replaced_and_the_next_gets_a_longer_timeout(local: ReplicaState, donor: Donor) -> None:
    donor.on_fetch(B, Fetch(EPOCH, 0), 0)
    given(local)
    donor.on_fetch(C, Fetch(EPOCH, 0), RECEIVER_TIMEOUT_MS)
    assert chunk_for(local, "n3")
    donor.on_fetch(B, Fetch(EPOCH, 0), 3 * RECEIVER_TIMEOUT_MS - 1)
    assert not given(local)


def test_a_reader_that_lost_the_last_chunk_gets_it_again(local: ReplicaState, donor: Donor) -> None:
    repeats_mean_loss(donor)
    read_to_the_end(local, donor, B, 0)
    number = 1
    while True:
        donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, number), 1)
        chunk = chunk_for(local, "n2")
        assert chunk
        if chunk.final:
            break
        number = chunk.number + 1


def test_a_reader_that_asks_for_an_unexpected_chunk_begins_anew(local: ReplicaState, donor: Donor) -> None:
    donor.on_fetch(B, Fetch(EPOCH, 0), 0)
    for number in (1, 2, 3):
        donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, number), 0)
    given(local)
    for wanted in (FetchChunk(EPOCH, AT, 1), FetchChunk(EPOCH, AT, 9), FetchChunk(EPOCH, Position(EPOCH, 15), 2)):
        donor.on_fetch_chunk(B, wanted, 1)
        chunk = chunk_for(local, "n2")
        assert chunk
        assert (chunk.at, chunk.number) == (AT, 0)
        donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, 1), 1)
        donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, 2), 1)
        given(local)


def test_the_log_behind_a_snapshot_is_kept_until_it_was_fetched(local: ReplicaState, donor: Donor) -> None:
    assert local.keep_log_after is None
    read_to_the_end(local, donor, B, 0)
    assert local.keep_log_after == 20
    donor.on_fetch(B, Fetch(EPOCH, 21), 10)
    assert local.keep_log_after == 21
    donor.tick(10 + SOURCE_IDLE_MS)
    assert local.keep_log_after == 21
    donor.tick(11 + SOURCE_IDLE_MS)
    assert local.keep_log_after is None


def test_the_log_is_kept_for_the_slowest_reader(local: ReplicaState, donor: Donor) -> None:
    read_to_the_end(local, donor, B, 0)
    local.advance(22)
    read_to_the_end(local, donor, C, 10)
    assert local.keep_log_after == 20
    donor.on_fetch(B, Fetch(EPOCH, 22), 20)
    assert local.keep_log_after == 22


# --- Byte budget ---


@pytest.fixture
def slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(throttle, "BYTES_PER_MS", 10)
    monkeypatch.setattr(throttle, "SPEEDUP_MAX", 1)
    monkeypatch.setattr(throttle, "BURST_BYTES", 100)


def served(local: ReplicaState, donor: Donor, now_ms: int) -> list[str]:
    """Retry the deferred requests, and return the nodes that got a reply."""
    for sender, fetch in donor.take_deferred_requests():
        if isinstance(fetch, Fetch):
            donor.on_fetch(sender, fetch, now_ms)
        else:
            donor.on_fetch_chunk(sender, fetch, now_ms)
    return [node for node, _ in given(local)]


def test_entries_are_sent_within_the_budget(local: ReplicaState, slow: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(donor_module, "RANGE_BYTES_MAX", 1)
    donor = Donor(local, Peers(local))
    donor.on_fetch(B, Fetch(EPOCH, 12), 0)
    assert [node for node, _ in given(local)] == ["n2"]
    donor.on_fetch(B, Fetch(EPOCH, 13), 1)  # about 110 bytes were sent, of 100
    donor.on_fetch(C, Fetch(EPOCH, 12), 1)
    assert served(local, donor, 1) == []
    assert served(local, donor, 3) == ["n2"]  # in the order of asking
    assert served(local, donor, 4) == []
    assert served(local, donor, 30) == ["n3"]
    assert not donor.take_deferred_requests()


def test_chunks_of_a_snapshot_are_sent_within_the_budget(local: ReplicaState, slow: None) -> None:
    donor = Donor(local, Peers(local))
    donor.on_fetch(B, Fetch(EPOCH, 0), 0)
    donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, 1), 0)
    assert len(given(local)) == 2
    donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, 2), 0)
    donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, 2), 0)  # it asks again, which counts once
    assert served(local, donor, 0) == []
    assert served(local, donor, 5) == ["n2"]
    assert served(local, donor, 10) == []


def test_an_unused_budget_is_bounded(local: ReplicaState, slow: None) -> None:
    donor = Donor(local, Peers(local))
    donor.on_fetch(B, Fetch(EPOCH, 0), 0)
    given(local)
    for number in (1, 2):
        donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, number), 1_000_000)
    assert len(given(local)) == 1


def test_bytes_appended_meanwhile_are_added_to_the_budget(
    local: ReplicaState, slow: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a backup would never catch up with a fast writer."""
    monkeypatch.setattr(donor_module, "RANGE_BYTES_MAX", 1)
    donor = Donor(local, Peers(local))
    donor.on_fetch(B, Fetch(EPOCH, 12), 0)
    given(local)
    donor.on_fetch(B, Fetch(EPOCH, 13), 0)
    assert served(local, donor, 0) == []
    local.append([Entry(23, EPOCH, Kind.COMMAND, msgpack.packb([0, 0, 0, "put", b"k", b"v"]))])
    assert served(local, donor, 0) == ["n2"]


def test_a_reader_that_would_have_to_begin_again_is_exempt_from_the_budget(
    local: ReplicaState, slow: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_state, "KEEP_BYTES", 0)
    monkeypatch.setattr(replica_state, "KEEP_FOR_READER_BYTES", 10 * local.log.size)
    donor = Donor(local, Peers(local))
    donor.on_fetch(B, Fetch(EPOCH, 0), 0)
    for number in (1, 2, 3):
        donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, number), 0)
    # A tenth of the memory is used, so two of nineteen keys are sent at once. After that the budget counts.
    assert len(given(local)) == 3
    monkeypatch.setattr(replica_state, "KEEP_FOR_READER_BYTES", 2 * local.log.size)
    assert served(local, donor, 0) == ["n2"]


@pytest.fixture
def holds_at(local: ReplicaState, donor: Donor, monkeypatch: pytest.MonkeyPatch):
    """Return a function that tells whether a large write is delayed when a given percentage of the reader's log budget
    is used.
    """

    def holds(percent: int) -> bool:
        monkeypatch.setattr(replica_state, "KEEP_FOR_READER_BYTES", 100 * local.log.size // percent)
        return donor.must_delay_large_writes()

    monkeypatch.setattr(replica_state, "KEEP_BYTES", 0)
    return holds


def send_all(local: ReplicaState, donor: Donor, now_ms: int) -> None:
    donor.on_fetch(B, Fetch(EPOCH, 0), now_ms)
    while not (piece := given(local)[-1][1]).final:
        donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, piece.number + 1), now_ms)


def test_large_writes_wait_for_a_reader_that_would_have_to_begin_again(local, donor, holds_at) -> None:
    assert not holds_at(90), "nobody reads"
    donor.on_fetch(B, Fetch(EPOCH, 0), 0)
    assert not holds_at(20) and holds_at(40)
    donor.on_ack("b", 0, BACKPRESSURE_TIMEOUT_MS)
    donor.tick(BACKPRESSURE_TIMEOUT_MS)
    assert holds_at(40), "a turn of the reader may be long"
    donor.tick(BACKPRESSURE_TIMEOUT_MS + 1)
    assert not holds_at(90), "the reader may be dead"
    send_all(local, donor, 6_000)
    donor.tick(9_000)
    assert not holds_at(70) and holds_at(80), "it installs the snapshot"
    donor.on_ack("b", 20, 9_000)
    assert not holds_at(80), "it had asked for nothing since, and so lacks nothing"


def test_large_writes_wait_as_long_as_a_reader_loads_its_snapshot(local, donor, holds_at) -> None:
    send_all(local, donor, 0)
    for now_ms in range(0, 3 * SOURCE_IDLE_MS, 3_000):
        donor.on_fetch(B, Fetch(EPOCH, 20), now_ms)
        donor.tick(now_ms + 3_000)
        assert holds_at(80) and not holds_at(70)


def test_timeout_of_an_earlier_reader_keeps_backpressure_for_the_current_one(local, donor, holds_at) -> None:
    read_to_the_end(local, donor, C, 0)
    send_all(local, donor, SOURCE_IDLE_MS)
    donor.tick(SOURCE_IDLE_MS + 1)
    assert holds_at(80)


@pytest.mark.parametrize("end", ["has all", "asks no more", "gets no answer", "dies"])
def test_backpressure_lets_a_reader_catch_up_after_its_snapshot(local, donor, holds_at, end) -> None:
    repeats_mean_loss(donor)
    send_all(local, donor, 0)
    donor.on_fetch(B, Fetch(EPOCH, 20), 0)
    donor.on_ack("b", 20, 0)
    donor.on_ack("c", 22, 0)
    assert not holds_at(80)
    local.append([Entry(23, EPOCH, Kind.COMMAND, bytes(9_000))])
    donor.on_fetch(B, Fetch(EPOCH, 20), 0)
    assert holds_at(10), "it has asked again, and got no further"
    donor.on_fetch(B, Fetch(EPOCH, 22), 0)
    assert holds_at(10), "half of what it has got is too little"
    donor.on_fetch(B, Fetch(EPOCH, 23), 0)
    assert not holds_at(10)
    local.append([Entry(24, EPOCH, Kind.COMMAND, bytes(9_000))])
    donor.on_ack("b", 23, CAUGHT_UP_MS)
    assert holds_at(10)
    if end == "has all":
        donor.on_ack("b", 24, CAUGHT_UP_MS)
    elif end == "asks no more":
        donor.on_ack("b", 23, CAUGHT_UP_MS + 1)
    else:
        if end == "gets no answer":
            donor.on_fetch(B, Fetch(EPOCH, 23), SOURCE_IDLE_MS)
        donor.tick(SOURCE_IDLE_MS + 1)
    assert not holds_at(90)


def test_a_reader_that_fetches_beyond_its_snapshot_has_installed_it(local, donor, holds_at) -> None:
    send_all(local, donor, 0)
    assert holds_at(80)
    donor.on_fetch(B, Fetch(EPOCH, 21), 0)
    assert not holds_at(80)


def test_a_reply_is_sent_again_only_after_the_reader_has_answered_a_later_poll(local: ReplicaState) -> None:
    def copies(answered_round: int, now_ms: int) -> int:
        peers.known["b"] = Peer(B, SimpleNamespace(round=answered_round), now_ms)
        donor.tick(now_ms)
        donor.on_fetch(B, Fetch(EPOCH, 12), now_ms)
        assert (donor.last_fetch_ms("b"), donor.last_fetch_ms("c")) == (now_ms, None)
        return len(given(local))

    peers = Peers(local)
    donor, peers.round = Donor(local, peers), 7
    assert [copies(6, 0), copies(7, 300)] == [1, 0]
    peers.round = 9
    assert [copies(8, 600), copies(9, 900)] == [1, 0]
    assert not any(copies(9, now_ms) for now_ms in range(1_000, 600 + throttle.IN_FLIGHT_MS_MAX, 1_000))
    assert copies(9, 600 + throttle.IN_FLIGHT_MS_MAX) == 1


def test_a_reader_keeps_its_snapshot_and_its_log_while_a_chunk_is_in_flight(local: ReplicaState, donor: Donor) -> None:
    donor.on_fetch(B, Fetch(EPOCH, 0), 0)
    for now_ms in range(0, 2 * SOURCE_IDLE_MS, 300):
        donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, 1), now_ms)
        donor.on_fetch(C, Fetch(EPOCH, 0), now_ms)
        donor.tick(now_ms)
    assert [(node, chunk.number) for node, chunk in given(local)] == [("n2", 0), ("n2", 1)]
    assert local.state.views and local.keep_log_after == AT.index


def test_the_debt_is_bounded(local: ReplicaState, slow: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(donor_module, "RANGE_BYTES_MAX", 1)
    donor = Donor(local, Peers(local))
    repeats_mean_loss(donor)
    for _ in range(1_000):
        donor.on_fetch(B, Fetch(Epoch(2, B.store), 12), 0)
    given(local)
    donor.on_fetch(C, Fetch(EPOCH, 12), 0)
    assert served(local, donor, 5) == []
    assert served(local, donor, 11) == ["n3"]


def test_a_candidate_is_exempt_from_the_budget(local: ReplicaState, slow: None) -> None:
    donor = Donor(local, Peers(local))
    epoch = Epoch(2, B.store)
    donor.on_fetch(B, Fetch(epoch, 0), 0)
    for number in range(1, 6):
        donor.on_fetch_chunk(B, FetchChunk(epoch, AT, number), 0)
    assert len(given(local)) == 6
    assert not donor.take_deferred_requests()


def test_how_much_of_a_snapshot_was_sent(local: ReplicaState, donor: Donor) -> None:
    donor.on_fetch(B, Fetch(EPOCH, 0), 0)
    assert donor.snapshot_progress("b") == (0, 19, 0)
    donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, 1), 0)
    assert donor.snapshot_progress("b") == (1, 19, 0)
    assert donor.snapshot_progress("c") is None
    given(local)
    read_to_the_end(local, donor, B, 0)
    assert donor.snapshot_progress("b") is None


def test_progress_of_a_log_copy_counts_bytes(local: ReplicaState, donor: Donor, monkeypatch) -> None:
    monkeypatch.setattr(donor_module, "RANGE_BYTES_MAX", 1)
    log = local.log
    total = log.size_between(12, 22)
    assert log.size_between(10, 22) == log.size
    donor.on_fetch(B, Fetch(EPOCH, 12), 5)
    assert donor.log_progress("b") == (0, total, 5)
    donor.on_fetch(B, Fetch(EPOCH, 15), 6)
    local.append([Entry(23, EPOCH, Kind.COMMAND, bytes(1000))])
    assert donor.log_progress("b") == (log.size_between(12, 15), log.size_between(12, 23), 5)
    assert donor.log_progress("c") is None
    donor.on_fetch(B, Fetch(EPOCH, 11), 7)
    assert donor.log_progress("b") == (0, log.size_between(11, 23), 7), "a reader that goes back begins anew"
    log.compact(13)
    donor.on_fetch(B, Fetch(EPOCH, 14), 8)
    assert donor.log_progress("b") == (0, log.size_between(14, 23), 8), "and so does one that has skipped entries"
    donor.tick(9 + SOURCE_IDLE_MS)
    assert donor.log_progress("b") is None


def test_log_copy_ends_with_the_last_entry(local: ReplicaState, donor: Donor, monkeypatch) -> None:
    monkeypatch.setattr(donor_module, "RANGE_BYTES_MAX", 1)
    donor.on_fetch(B, Fetch(EPOCH, 20), 0)
    assert donor.log_progress("b")
    donor.on_fetch(B, Fetch(EPOCH, 21), 1)
    assert donor.log_progress("b") is None


def test_no_log_is_kept_for_a_reader_without_a_snapshot(local: ReplicaState, donor: Donor) -> None:
    donor.on_fetch(B, Fetch(EPOCH, 15), 0)
    assert local.keep_log_after is None


def test_an_abandoned_snapshot_is_closed(local: ReplicaState, donor: Donor) -> None:
    donor.on_fetch(B, Fetch(EPOCH, 0), 0)
    assert local.state.views
    donor.tick(SOURCE_IDLE_MS)
    assert local.state.views
    donor.tick(SOURCE_IDLE_MS + 1)
    assert not local.state.views


def test_a_store_that_compacted_nothing_has_no_snapshot() -> None:
    own = blank_state(ME)
    donor = Donor(own, Peers(own))
    donor.on_fetch_chunk(B, FetchChunk(EPOCH, AT, 1), 0)
    assert not given(own)

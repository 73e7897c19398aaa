"""Tests of the edges at which a message contradicts a committed entry. roles/test_lost_saves.py has the rest."""

from random import Random

import msgpack
import pytest
from support.commands import FIRST_EPOCH, put_entry
from unit.core.member import N2, PLAIN, LocalMember

from food.core.raft import log as log_module
from food.core.raft.commit_conflict import CommitConflict, contradicts_commit
from food.core.raft.log import Log
from food.core.raft.messages import Append, Chunk, Entry, Epoch, Kind, Position
from food.core.raft.snapshot import SnapshotSender, unpack_header
from food.core.state.machine import State

OLDER, NEWER = Epoch(1, ""), Epoch(2, "b")


@pytest.mark.parametrize(
    ("prev", "entries"),
    [(Position(NEWER, 2), ()), (Position(NEWER, 3), (put_entry(4, NEWER),)), (Position(OLDER, 1), ())],
    ids=["without entries", "at the commit index", "at the compacted base"],
)
def test_the_position_before_the_entries_can_contradict_a_committed_one(prev, entries):
    local = LocalMember(PLAIN).local
    local.append([put_entry(2, FIRST_EPOCH), put_entry(3, FIRST_EPOCH)])
    local.advance(3)
    local.log.compact(1)
    assert contradicts_commit(local, Append(NEWER, prev, entries, 0))


def test_a_conflict_lasts_until_it_is_forgotten():
    conflict = CommitConflict(LocalMember(PLAIN).local)
    conflict.record(N2)
    assert conflict.exists
    conflict.forget()
    assert not conflict.exists


def header_of(log, index, *, has_epoch_starts=True):
    """Return the first chunk of a snapshot of `log` at `index`."""
    starts = log.epoch_starts(index) if has_epoch_starts else ()
    sender = SnapshotSender(log.position(index), log.members, State().open_view(), starts)
    return sender.chunk(log.last.epoch, 0)


def extended(entries, length, rng, candidate):
    """Return `entries`, continued to `length` in new epochs of this candidate."""
    entries = [*entries]
    epoch = Epoch(entries[-1].epoch.number + 1, candidate)
    while len(entries) < length:
        if rng.random() < 0.3:
            epoch = Epoch(epoch.number + rng.randint(1, 2), candidate)
        entries.append(Entry(len(entries) + 1, epoch, Kind.BARRIER, b""))
    return entries


def passed_on(entries, rng):
    """Return a log with `entries` that has been compacted, and copied by snapshots, at random points."""
    log = Log()
    for entry in entries:
        log.append([entry])
        index = rng.randint(max(1, log.base.index), entry.index)
        if rng.random() < 0.3:
            log.compact(index)
        elif rng.random() < 0.2:
            snapshot = unpack_header(log.position(index), header_of(log, index).data)
            suffix = log.between(index, entry.index)
            log = Log()
            log.reset(snapshot.at, snapshot.members, snapshot.epoch_starts)
            log.append(suffix)
    return log


@pytest.mark.parametrize("starts_max", [3, 1_000])
def test_a_snapshot_contradicts_exactly_the_commits_that_its_log_lacked(monkeypatch, starts_max):
    monkeypatch.setattr(log_module, "EPOCH_STARTS_MAX", starts_max)
    verdicts = set()
    for seed in range(150):
        rng = Random(seed)
        local = LocalMember(PLAIN).local
        common = extended([local.log.entry(1)], rng.randint(1, 12), rng, "c")
        own = extended(common, len(common) + rng.randint(0, 5), rng, rng.choice("az"))
        donors = extended(common[: rng.randint(1, len(common))] if seed % 2 else common, rng.randint(18, 25), rng, "d")
        local.append(own[1:])
        local.advance(rng.randint(1, len(own)))
        donor = passed_on(donors, rng)

        header = header_of(donor, rng.randint(max(18, donor.base.index), len(donors)))
        is_lacking = donors[local.commit - 1] != own[local.commit - 1]
        starts = unpack_header(header.at, header.data).epoch_starts
        assert len(starts) <= starts_max
        reaches_back = starts[0].index <= local.commit
        assert reaches_back or len(starts) == starts_max
        is_evident = reaches_back or starts[0].epoch < own[local.commit - 1].epoch
        assert contradicts_commit(local, header) == (is_lacking and is_evident), f"seed {seed}"
        verdicts.add((is_lacking, reaches_back))
    assert len(verdicts) == (4 if starts_max == 3 else 2)


def test_a_header_without_epoch_starts_is_judged_by_its_position():
    local = LocalMember(PLAIN).local
    donor = Log(entries=extended([local.log.entry(1)], 5, Random(0), "d"))
    header = header_of(donor, 5, has_epoch_starts=False)
    assert not contradicts_commit(local, header)

    local.append([put_entry(2, Epoch(99, "z"))])
    local.advance(2)
    assert contradicts_commit(local, header)


@pytest.mark.parametrize("starts", [[], [[2, "c", 3]], [[2, "b", 6]]])
def test_a_header_with_invalid_epochs_is_rejected_and_proves_no_conflict(starts):
    local = LocalMember(PLAIN).local
    at = Position(NEWER, 5)
    fields = msgpack.unpackb(header_of(Log(at, local.log.members), 5).data)
    assert unpack_header(at, msgpack.packb(fields)).epoch_starts == (at,)
    data = msgpack.packb([*fields[:-1], msgpack.packb(starts)])
    with pytest.raises(ValueError, match="list of epochs"):
        unpack_header(at, data)
    assert not contradicts_commit(local, Chunk(NEWER, at, 0, False, data))


def test_only_the_header_of_a_snapshot_beyond_the_commit_index_is_searched_for_it():
    local = LocalMember(PLAIN).local
    local.append([put_entry(2, FIRST_EPOCH), put_entry(3, NEWER)])
    local.advance(3)
    assert not contradicts_commit(local, header_of(local.log, 2))
    assert not contradicts_commit(local, header_of(Log(Position(NEWER, 9), local.log.members), 9))
    assert contradicts_commit(local, Chunk(NEWER, Position(FIRST_EPOCH, 3), 0, False, b""))

    header = header_of(Log(Position(FIRST_EPOCH, 9), local.log.members), 9)
    assert contradicts_commit(local, header)
    assert not contradicts_commit(local, header._replace(number=1))

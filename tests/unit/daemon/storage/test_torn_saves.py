"""A power loss leaves an old sector in the last transaction, and SQLite's checksum does not show that."""

import shutil
import struct
from contextlib import closing
from random import Random

import pytest
from support.commands import put
from support.long import SEED
from support.marks import only_long
from support.stores import ONE, bootstrap_entry, entries_of, lost_saves, reopen

from food.core.raft.messages import Entry, Kind
from food.core.raft.ready import Save
from food.core.state.machine import State
from food.daemon.storage import sqlite_wal
from food.daemon.storage.errors import StoreCorrupt
from food.daemon.storage.salvage import DiskRows, Salvage
from food.daemon.storage.store import Store

SECTOR_BYTES = 512
WAL_HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
FRAME_BYTES = FRAME_HEADER_BYTES + 4096
WAL = "food.db-wal"
EMPTIES_THE_SCHEMA = 2158732  # this seed's old sector sets the number of tables to 0


@pytest.fixture
def store(tmp_path):
    (tmp_path / "live").mkdir()
    with closing(Store(tmp_path / "live", "n1")) as opened:
        opened.save(Save(entries=[bootstrap_entry()], promise=ONE, commit=1))
        yield opened


def copy_of(store, name):
    copy = store.path.parent.with_name(name)
    shutil.rmtree(copy, ignore_errors=True)
    return shutil.copytree(store.path.parent, copy)


def save_counters(store, index, *counters):
    value = (bytes(6_000) + b"counters" + struct.pack("<3I", *counters)).ljust(13_000, b"\0")
    store.save(Save(entries=[Entry(index, ONE, Kind.COMMAND, put(b"key", value))], commit=index - 1))


def tear_entry_3(store):
    """Save the entries 2 and 3. Return the files from before entry 3, and the offset and old content of a sector.

    That sector differs only in three counters, whose changes cancel out in SQLite's checksum.
    """
    store.database.checkpoint()
    save_counters(store, 2, 5, 5, 5)
    store.database.checkpoint()
    before = copy_of(store, "before")
    save_counters(store, 3, 6, 4, 4)
    offset = store.path.with_name(WAL).read_bytes().index(b"counters") // SECTOR_BYTES * SECTOR_BYTES
    return before, offset, (before / WAL).read_bytes()[offset : offset + SECTOR_BYTES]


def write_torn_wal(directory, store, offset, sector):
    wal = bytearray(store.path.with_name(WAL).read_bytes())
    assert wal[offset : offset + SECTOR_BYTES] != sector
    wal[offset : offset + SECTOR_BYTES] = sector
    assert sqlite_wal.find_bad_committed_frame(bytes(wal)) is None, "SQLite's checksum shows the old sector"
    (directory / WAL).write_bytes(wal)


def test_a_torn_save_above_the_watermark_is_dropped(store):
    crashed, offset, sector = tear_entry_3(store)
    write_torn_wal(crashed, store, offset, sector)
    for starts in (2, 3):
        found = reopen(crashed)
        assert (found.log.last.index, found.starts, lost_saves(found)) == (2, starts, None)


def test_a_salvage_does_not_make_a_torn_save_permanent(store, tmp_path):
    crashed, offset, sector = tear_entry_3(store)
    write_torn_wal(crashed, store, offset, sector)
    with closing(DiskRows(tmp_path / "keys.db")) as rows, pytest.raises(StoreCorrupt):
        Salvage(crashed, rows)
    found = reopen(crashed)
    assert (found.log.last.index, lost_saves(found)) == (2, None)


@pytest.mark.parametrize("evidence", ["the watermark", "a later transaction", "a part of a later transaction"])
def test_a_damaged_save_that_was_synced_is_corruption_and_stays_in_the_files(store, evidence):
    crashed, offset, sector = tear_entry_3(store)
    if evidence == "the watermark":
        crashed = copy_of(store, "crashed")
    else:
        save_counters(store, 4, 0, 0, 0)
    write_torn_wal(crashed, store, offset, sector)
    if evidence == "a part of a later transaction":
        (crashed / WAL).write_bytes((crashed / WAL).read_bytes()[:-FRAME_BYTES])
    files = {path: path.read_bytes() for path in crashed.iterdir()}
    with pytest.raises(StoreCorrupt, match="checksum of log entries 3 to 3"):
        reopen(crashed)
    assert {path: path.read_bytes() for path in crashed.iterdir()} == files


def with_valid_checksums(wal):
    """Return the write-ahead log with the checksums of its current frames computed again."""
    parsed = sqlite_wal._Wal(wal)
    result = bytearray(wal)
    checksum = parsed._header_checksum
    for offset in filter(parsed._has_current_salts, parsed.frames()):
        checksum = parsed._frame_checksum(offset, checksum)
        struct.pack_into(">2I", result, offset + 16, *checksum)
    return bytes(result)


def changed_sectors_within_pages(old, new):
    """Return the offsets of the sectors that differ, except those with a frame's header, whose salts would show it."""
    return [
        offset
        for offset in range(SECTOR_BYTES, len(new), SECTOR_BYTES)
        if FRAME_HEADER_BYTES <= (offset - WAL_HEADER_BYTES) % FRAME_BYTES <= FRAME_BYTES - SECTOR_BYTES
        and old[offset : offset + SECTOR_BYTES] != new[offset : offset + SECTOR_BYTES]
    ]


def contents(found):
    return entries_of(found.log), found.commit, found.state.rows, lost_saves(found)


@pytest.mark.parametrize(
    "seed", [0, EMPTIES_THE_SCHEMA, *(pytest.param(SEED + n, marks=only_long) for n in range(1, 30))]
)
def test_an_old_sector_anywhere_in_an_unsynced_save_costs_at_most_that_save(store, seed):
    rng = Random(seed)
    state = State()
    state.skip(1)
    dropped_saves = 0
    for index in range(2, 22):
        if rng.random() < 0.4:
            store.database.checkpoint()
        expected = [contents(reopen(copy_of(store, "before")))]
        crashed = copy_of(store, "crashed")
        value = rng.randbytes(rng.choice((600, 3_000, 9_000)))
        entry = Entry(index, ONE, Kind.COMMAND, put(b"key %d" % rng.randrange(5), value))
        state.apply(index, entry.data)
        store.save(Save(entries=[entry], changes=state.take_changes() if rng.random() < 0.4 else None, commit=index))
        expected.append(contents(reopen(copy_of(store, "after"))))

        new = store.path.with_name(WAL).read_bytes()
        old = (crashed / WAL).read_bytes().ljust(len(new), b"\0")
        if not (sectors := changed_sectors_within_pages(old, new)):
            continue
        start = rng.choice(sectors)
        end = start + SECTOR_BYTES
        (crashed / WAL).write_bytes(with_valid_checksums(new[:start] + old[start:end] + new[end:]))
        found = contents(reopen(crashed))
        assert found in expected
        dropped_saves += found == expected[0]
    assert dropped_saves

"""Tests that segments hold the newest row of every key, with bounded overhead."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import msgpack
import pytest
from support.bit_flips import flip_bit
from support.commands import command, put
from support.long import SEED, size
from support.marks import only_long
from support.stores import ONE, applied

from food.core.raft.messages import Entry, Kind
from food.core.raft.ready import Save
from food.core.state.machine import State
from food.daemon.storage import segments
from food.daemon.storage.store import Store


def stored_bytes(store: Store) -> int:
    found: int = store._db.execute("SELECT total(length(data)) FROM segments").fetchone()[0]
    return found


@only_long
@pytest.mark.parametrize("seed", range(SEED, SEED + size(2, 10, 10)))
def test_segments_hold_the_state_and_not_much_more(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """After random writes, deletes and restarts, over few or many keys of any size, every restart finds the state."""
    monkeypatch.setattr(segments, "SLACK_BYTES", 2_000)
    monkeypatch.setattr(segments, "SEGMENT_ROWS_MAX", 7)
    monkeypatch.setattr(segments, "SEGMENT_BYTES_MAX", 3_000)
    sweep, copied = segments.Segments._sweep, []  # a sweep stops at the bound, and then appends the rows that it kept
    monkeypatch.setattr(segments.Segments, "_sweep", lambda *args: copied.append(sweep(*args)) or copied[-1])
    rng, state, index = Random(seed), State(), 0
    keys, most = rng.choice((3, 100, 1_000)), rng.choice((1, 40, 900))
    store = Store(tmp_path, "n1")
    for _ in range(150):
        log = []
        for _ in range(rng.randrange(60)):
            index += 1
            key, value = b"%d" % rng.randrange(keys), rng.randbytes(rng.randrange(most))
            data = command("del", key) if rng.random() < 0.3 else put(key, value)
            log.append(Entry(index, ONE, Kind.COMMAND, data))
            state.apply(index, data)
        store.save(Save(entries=log, promise=ONE, changes=state.take_changes(), commit=index))
        bound = segments.STORED_MAX * (state.bytes + segments.ROW_BYTES * len(state.rows)) + segments.SLACK_BYTES
        brought = sum(len(entry.data) + segments.ROW_BYTES for entry in log)
        brought += len(msgpack.packb(copied[-1]))
        heads = 8 * len(list(store._db.execute("SELECT number FROM segments")))
        assert store._segments.stored_bytes == stored_bytes(store) <= bound + brought + heads
        if rng.random() < 0.1:
            store.close()
            store = Store(tmp_path, "n1")
            assert store.recovered.state.rows == state.rows and store._segments.stored_bytes == stored_bytes(store)
    store.close()
    assert index > 1_000


def recovered_rows(store: Store) -> dict[bytes, Any]:
    return store._segments.recover().rows


def mostly_deleted(store: Store) -> State:
    """Save forty large values, and return the state after deleting thirty of them without saving."""
    state = State()
    for key in range(1, 41):
        state.apply(key, put(b"%d" % key, bytes(500_000)))
    store.save(Save(changes=state.take_changes(), promise=ONE))
    for key in range(1, 31):
        state.apply(40 + key, command("del", b"%d" % key))
    return state


@only_long
def test_flushes_without_changes_sweep_deleted_rows(tmp_path: Path) -> None:
    """Sweeping continues until most outdated rows are gone, or almost all if the disk is nearly full."""
    with closing(Store(tmp_path, "n1")) as store:
        state = mostly_deleted(store)
        assert not store.sweep_due
        flushes = 0
        for store._db.low_on_space, most in ((False, 11_100_000), (True, 5_700_000)):
            store.save(Save(changes=state.take_changes()))
            while store.sweep_due:
                store.save(Save(changes=state.take_changes()))
                flushes += 1
            assert stored_bytes(store) < most
        assert flushes >= 2
        assert recovered_rows(store) == state.rows
        store.save(Save(changes=state.take_changes()))
        assert not store.sweep_due


def test_a_flush_sweeps_little_unless_the_disk_is_nearly_full(tmp_path: Path) -> None:
    """Writers wait for the flush, so it sweeps one segment and not everything that is outdated."""
    with closing(Store(tmp_path, "n1")) as store:
        state = mostly_deleted(store)
        store.save(Save(changes=state.take_changes()))
        swept = []
        for store._db.low_on_space in (False, True):
            before = stored_bytes(store)
            store.save(Save(changes=state.take_changes()))
            swept.append(before - stored_bytes(store))
        assert 0 < swept[0] < 2_000_000 < 3_000_000 < swept[1]


@pytest.mark.parametrize("cause", ["large write", "defragmentation"])
def test_a_flush_sweeps_a_bounded_number_of_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    # Both causes allow megabytes, which can be very many small rows.
    for name, value in {
        "SWEEP_ROWS_MAX": 50,
        "SEGMENT_ROWS_MAX": 10,
        "SLACK_BYTES": 0,
        "SLACK_LOW_SPACE_BYTES": 0,
    }.items():
        monkeypatch.setattr(segments, name, value)
    with closing(Store(tmp_path, "n1")) as store:
        state = State()
        for key in range(1_000):
            state.apply(state.applied + 1, put(b"%d" % key, bytes(100)))
        store.save(Save(changes=state.take_changes(), promise=ONE))
        for key in range(1_000):
            state.apply(state.applied + 1, command("del", b"%d" % key))
        store.segments.append((key, None, 0) for key in state.take_changes().rows)  # a flush would sweep already
        if cause == "large write":
            store.written_bytes += 10_000_000
        else:
            store.begin_defragmenting()
        oldest = store.segments.numbers[0]
        store.save(Save(changes=state.take_changes()))
        assert store.segments.numbers[0] - oldest == 5 and store.sweep_due


@only_long
def test_defragmenting_drops_deleted_rows_in_small_steps(tmp_path: Path) -> None:
    """A primary sends no heartbeat during a flush, so a long one would cause a takeover."""
    with closing(Store(tmp_path, "n1")) as store:
        state = State()
        for key in range(1, 61):
            state.apply(key, put(b"%d" % key, bytes(500_000)))
        store.save(Save(changes=state.take_changes(), promise=ONE))
        for key in range(1, 61):
            state.apply(60 + key, command("del", b"%d" % key))
        store.begin_defragmenting()
        while store.sweep_due:
            before = stored_bytes(store)
            store.save(Save(changes=state.take_changes()))
            assert before - stored_bytes(store) < 12_000_000
        assert stored_bytes(store) < 100_000


def test_damage_to_a_segment_is_noticed_when_it_is_swept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SLACK_BYTES", 0)
    state, save = applied(300)
    with closing(Store(tmp_path, "n1")) as store:
        store.save(save)
        store._db.execute("UPDATE segments SET data = x'90' WHERE number = 1")
        overwrite_until_swept(store, state)
        assert "segment 1" in store.segments.disk_damage and store.segments.numbers[0] == 1 and not store.sweep_due


@pytest.mark.parametrize("part", ["revision", "key"])
def test_the_sweep_keeps_a_row_that_only_seems_obsolete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: str
) -> None:
    monkeypatch.setattr(segments, "SLACK_BYTES", 0)
    state, save = applied(300)
    with closing(Store(tmp_path, "n1")) as store:
        store.save(save)
        key = next(key for key in state.rows if key == b"k42")
        flip_bit(*((key, -1) if part == "key" else (state.rows[key], 8 * 15)))
        overwrite_until_swept(store, state)
        assert store.segments.keys_damaged_in_memory == [b"k42"] and not store.segments.disk_damage
        assert store.segments.recover().rows[b"k42"].value == b"v42"


def overwrite_until_swept(store: Store, state: State) -> None:
    for index in range(301, 320):
        state.apply(index, put(b"k7", b"%d" % index * 500))
        store.save(Save(changes=state.take_changes(), commit=300))

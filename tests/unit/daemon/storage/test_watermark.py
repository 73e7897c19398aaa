"""A store notices that it has lost saves, and only then. tests/faults/test_disk.py checks the latter for power cuts."""

import os
import shutil
import sqlite3
from contextlib import closing, suppress
from random import Random

import pytest
from support.scrubbed_node import ScrubbedNode
from support.stores import ONE, TWO, bootstrap_entry, lost_saves, put_entries, reopen

from food.core.raft.messages import Epoch, Position
from food.core.raft.ready import Save
from food.core.raft.replica_state import FLUSH_MS
from food.daemon.former_store import FormerStore
from food.daemon.storage import history_files, watermark
from food.daemon.storage.errors import StoreBroken, StoreCorrupt
from food.daemon.storage.store import Store


@pytest.fixture
def store(tmp_path):
    """An open store whose database file has the entries 1 to 3."""
    (tmp_path / "live").mkdir()
    with closing(Store(tmp_path / "live", "n1")) as opened:
        opened.save(Save(entries=[bootstrap_entry(), *put_entries(2, 2)], promise=ONE, commit=1))
        opened.database.checkpoint()
        yield opened


def crashed(store, *deleted):
    """Return a copy of the store's directory, as a crash would leave it, without the files that match `deleted`."""
    copy = store.path.parent.with_name("crashed")
    shutil.rmtree(copy, ignore_errors=True)
    return shutil.copytree(store.path.parent, copy, ignore=shutil.ignore_patterns(*deleted))


@pytest.mark.parametrize(
    "save",
    [
        Save(entries=put_entries(4, 1), commit=1),
        Save(promise=TWO, commit=1),
        Save(metadata_rows={"{store} renounced": (1, "cluster")}, commit=1),
    ],
    ids=["entry", "promise", "renunciation"],
)
def test_the_first_save_after_a_checkpoint_is_missed_at_once(store, save):
    assert not lost_saves(reopen(crashed(store, "food.db-wal")))
    store_id = store.recovered.member.store
    save.metadata_rows = {key.format(store=store_id): row for key, row in save.metadata_rows.items()}
    store.save(save)
    assert not lost_saves(reopen(crashed(store)))
    found = reopen(crashed(store, "food.db-wal"))
    assert lost_saves(found) and (found.member.store, found.log.last.index) == (store_id, 3)


def test_the_watermark_costs_no_sync(store, monkeypatch):
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _: pytest.fail("a sync besides SQLite's"))
    for index in (4, 5):
        store.save(Save(entries=put_entries(index, 1), commit=1))
        assert watermark.read(store.path.parent, store.recovered.member.store).last_index == index
    assert len(watermark.files(store.path.parent)) == 1


@pytest.mark.parametrize("seed", range(3))
def test_no_save_vanishes_unnoticed_if_the_log_is_cut_or_damaged_after_a_crash(store, seed):
    rng = Random(seed)
    last_index = 3
    noticed_losses = 0
    for _ in range(12):
        if rng.random() < 0.15:
            store.database.checkpoint()
        entries = put_entries(last_index + 1, rng.randint(1, 3))
        store.save(Save(entries=entries, commit=1))
        last_index = entries[-1].index

        wal = crashed(store) / "food.db-wal"
        content = bytearray(wal.read_bytes())
        newest_write = content.index(entries[-1].data)
        offset = rng.choice((newest_write, rng.randrange(newest_write)))
        if rng.random() < 0.5:
            del content[offset:]
        else:
            content[offset] ^= 1 << rng.randrange(8)
        wal.write_bytes(content)

        with suppress(StoreCorrupt):
            found = reopen(wal.parent)
            assert lost_saves(found) == (None if found.log.last.index == last_index else (1, last_index))
            noticed_losses += found.log.last.index < last_index
    assert noticed_losses


def test_a_longer_log_of_an_older_epoch_does_not_make_up_for_lost_commits(tmp_path):
    (tmp_path / "live").mkdir()
    with ScrubbedNode(tmp_path / "live"):
        pass
    with ScrubbedNode(tmp_path / "live") as node:
        node.write("put", b"key", b"in epoch 2")
        node.replica.leadership.demote(node.now_ms, 0)
        node.iterate()
        node.local.promise_epoch(Epoch(3, "a candidate"))
        node.iterate()
        lost = lost_saves(reopen(crashed(node.store, "food.db-wal")))
        assert lost.is_reached_by(node.local.log.last) and not lost.is_reached_by(Position(ONE, 100))


def test_the_mark_outlasts_restarts_and_another_loss(store):
    store.save(Save(entries=put_entries(4, 1), commit=1))
    shutil.copytree(crashed(store, "food.db-wal"), second := store.path.parent.with_name("second"))
    with closing(Store(second, "n1")) as restarted:
        restarted.save(Save(commit=1))
        found = reopen(crashed(restarted, "food.db-wal"))
    assert lost_saves(found) == lost_saves(reopen(second)) == (1, 4)


def test_a_lost_start_is_not_counted_twice(store):
    store.close()
    with closing(Store(store.path.parent, "n1")) as restarted:
        restarted.save(Save(commit=1))
        assert reopen(crashed(restarted, "food.db-wal")).starts == restarted.recovered.starts + 1


def test_a_log_that_a_new_primary_shortens_is_no_loss(store):
    store.save(Save(entries=put_entries(4, 3, Epoch(3, "c")), promise=Epoch(3, "c"), commit=1))
    store.save(Save(promise=Epoch(4, "b"), commit=1))
    store.save(Save(truncate_from=4, entries=put_entries(4, 1, TWO), commit=1))
    assert not lost_saves(reopen(crashed(store)))


def test_a_write_ahead_log_that_sqlite_has_emptied_is_no_loss(store):
    store.save(Save(entries=put_entries(4, 1), commit=1))
    with closing(sqlite3.connect((copy := crashed(store)) / "food.db")) as shell:
        shell.execute("SELECT count(*) FROM log")
    assert not (copy / "food.db-wal").exists() and not lost_saves(reopen(copy))


def test_a_deleted_watermark_file_comes_back(store):
    watermark.files(store.path.parent)[0].unlink()
    store.save(Save(entries=put_entries(4, 1), commit=1))
    assert lost_saves(reopen(crashed(store, "food.db-wal")))


def test_the_history_shows_the_loss_without_the_watermark_file(tmp_path):
    """A power cut may undo the renames, and `rm food.db-*` deletes the file."""
    (tmp_path / "live").mkdir()
    with ScrubbedNode(tmp_path / "live") as node:
        node.flush()
        node.write("put", b"key", b"value")
        node.iterate(FLUSH_MS)
        assert not lost_saves(reopen(crashed(node.store, "food.db-saved-*")))
        assert lost_saves(reopen(crashed(node.store, "food.db-*"))).log_index == node.local.log.last.index


def test_a_value_that_imitates_a_watermark_is_ignored(tmp_path):
    (tmp_path / "live").mkdir()
    with ScrubbedNode(tmp_path / "live") as node:
        imitation = history_files.WATERMARK.pack(node.store.history._watermark_signature, *[1 << 40] * 5)
        node.write("put", b"key", b"value")
        node.flush()
        copy = crashed(node.store)
    with max(copy.glob("changes-*")).open("ab") as history:  # as if a crash had cut off the watermark after it
        history.write(imitation + bytes(20))
    assert not lost_saves(reopen(copy))


@pytest.mark.parametrize("is_checkpointed", [False, True])
def test_a_store_that_has_lost_its_whole_log_is_a_new_one_that_does_not_bootstrap(tmp_path, is_checkpointed):
    (tmp_path / "live").mkdir()
    with closing(Store(tmp_path / "live", "n1")) as store:
        if is_checkpointed:
            store.database.checkpoint()
        store.save(Save(entries=[bootstrap_entry()], promise=ONE, commit=1))
        found = reopen(copy := crashed(store, "food.db-wal"))
    assert found.member != store.recovered.member and not lost_saves(found)
    assert FormerStore({"id": "food", "data_dir": str(copy)}, False, {}, found).recovery_commands


def test_a_witness_that_has_lost_saves_does_not_start(store):
    store.save(Save(entries=put_entries(4, 1), commit=1))
    found = reopen(copy := crashed(store, "food.db-wal"))
    with pytest.raises(StoreBroken, match="the witness has lost its records"):
        FormerStore({"id": "food", "data_dir": str(copy), "is_witness": True}, False, {}, found)

"""Tests that a node keeps its data if one of its files is truncated or zeroed, and survives a check of a full disk."""

from __future__ import annotations

import contextlib
import os
import shutil

import pytest
from faults.single_node import fill, mounted
from support.marks import only_long
from support.scrubbed_node import ScrubbedNode
from support.stores import lost_saves

from food.core.raft.ready import Save
from food.daemon.scrub import scrubber
from food.daemon.storage import rewrite
from food.daemon.storage.damaged_salvage import DamagedSalvage
from food.daemon.storage.errors import StoreBroken, StoreCorrupt, StoreUnreadable
from food.daemon.storage.mending import MendedStore
from food.daemon.storage.salvage import DiskRows, Salvage
from food.daemon.storage.store import Store, quarantine

VALUES = {b"key %d" % number: b"%2d" % number * 4_500 for number in range(25)}


def zero_from(path, offset):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(bytes(path.stat().st_size - offset))


FAULTS = {
    "emptied": lambda path: os.truncate(path, 0),
    "halved": lambda path: os.truncate(path, path.stat().st_size // 2),
    "zeroed": lambda path: zero_from(path, 0),
    "half zeroed": lambda path: zero_from(path, path.stat().st_size // 2),
    "deleted": os.unlink,
}


def filled(directory):
    """Return a node with most keys in its database file, and the last ones only in its write-ahead log."""
    node = ScrubbedNode(directory)
    for key, value in VALUES.items():
        if key == b"key 20":
            node.flush()
            node.store.database.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        node.write("put", key, value)
    node.store.database.empty_cache()
    return node


def test_a_stop_without_a_check_notices_a_truncated_write_ahead_log(tmp_path, monkeypatch):
    monkeypatch.setattr(scrubber, "STOP_CHECK_BYTES_MAX", 0)
    with filled(tmp_path) as node:
        FAULTS["halved"](tmp_path / "food.db-wal")
        node.scrubber.check_before_stop()
    with ScrubbedNode(tmp_path) as node:
        assert node.values == VALUES


def fail_to_repair(node, monkeypatch, then):
    """Let the node find its damage, without room for a second database."""

    def no_space(*_):
        raise rewrite.CannotRewrite("no space")

    monkeypatch.setattr(rewrite, "_check_space", no_space)
    monkeypatch.setattr(scrubber, "STOP_CHECK_MS", 3_600_000)
    if then == "stopped":
        node.scrubber.check_before_stop()
        return
    try:
        node.run_until(lambda: node.record.findings, node.store.measure_space)
    except (StoreCorrupt, StoreUnreadable) as error:
        assert type(node.scrubber.rescue_after_failed_save(error)) is StoreBroken


@pytest.mark.parametrize(
    ("fault", "then"),
    [
        pytest.param(
            fault, then, marks=() if (fault, then) in [("deleted", "idle"), ("halved", "stopped")] else only_long
        )
        for fault in FAULTS
        for then in ("idle", "stopped")
        if (fault, then) != ("deleted", "stopped")  # the stop's checkpoint still reads the deleted file
    ],
)
def test_a_store_that_lost_writes_and_was_not_repaired_is_not_taken_as_complete(tmp_path, monkeypatch, fault, then):
    running, killed = tmp_path / "running", tmp_path / "killed"
    running.mkdir()
    with filled(running) as node:
        FAULTS[fault](running / "food.db-wal")
        fail_to_repair(node, monkeypatch, then)
        shutil.copytree(running, killed)
    for opening in (Store, MendedStore, Store):
        with contextlib.suppress(StoreCorrupt), contextlib.closing(opening(killed, "n1")) as store:
            assert lost_saves(store.recovered)
            store.save(Save(commit=store.recovered.commit))  # this replaces the watermark
    set_aside = quarantine(killed, "why", "now")
    assert not [*killed.glob("food.db*")]
    with contextlib.closing(DiskRows(tmp_path / "refused")) as rows, pytest.raises(StoreCorrupt):
        Salvage(set_aside, rows)
    with contextlib.closing(DiskRows(tmp_path / "keys")) as rows:
        assert DamagedSalvage(set_aside, rows, tmp_path).losses and b"key 19" in rows


def test_a_store_that_lost_nothing_opens_after_a_failed_repair(tmp_path, monkeypatch):
    with filled(tmp_path) as node:
        (tmp_path / "food.db-wal").unlink()  # SQLite still has it open, and checkpoints it when it closes
        fail_to_repair(node, monkeypatch, "idle")
    with ScrubbedNode(tmp_path) as node:
        assert node.values == VALUES and not node.local.metadata.lost_saves


@only_long
def test_a_check_of_a_full_disk_neither_ends_the_daemon_nor_finds_damage(tmp_path):
    with mounted(tmp_path, "size=4m"), filled(tmp_path) as node:
        node.iterate(1_000)  # the last flush
        fill(tmp_path)
        node.run_until(lambda: node.warnings)
        assert "free disk space" in node.warnings[0]
        (tmp_path / "filler").unlink()
        node.scrub()
        assert node.record.findings == 0

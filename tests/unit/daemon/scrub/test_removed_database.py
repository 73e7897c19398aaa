"""Tests what becomes of a database that is moved or deleted under a running node, or whose repair is interrupted."""

from __future__ import annotations

import os
import shutil

import pytest
from faults.single_node import fill, mounted
from support.bit_flips import flip_in_file
from support.marks import only_long
from support.scrubbed_node import ScrubbedNode

from food.daemon.scrub.process import run_check
from food.daemon.storage import store
from food.daemon.storage.checks import CHECKS
from food.daemon.storage.errors import StoreBroken
from food.daemon.storage.opening import open_store
from food.shared.files.quarantine import QUARANTINE_PREFIX, REWRITTEN_FILE, latest_quarantined

VALUES = {b"key %d" % number: b"the value of %d." % number * 2_000 for number in range(8)}


def filled(directory):
    """Return a node whose last write is only in its write-ahead log."""
    directory.mkdir(exist_ok=True)
    node = ScrubbedNode(directory)
    for key, value in VALUES.items():
        node.flush()
        node.write("put", key, value)
    return node


class RestartedNode(ScrubbedNode):
    def open(self, directory):
        return open_store(
            directory, lambda kind: kind(directory, "n1"), self.logger, lambda text, keys: self.errors.append(text)
        )


def run_until_exit(node):
    with pytest.raises(StoreBroken) as caught, node.scrubber.rescuing_memory():
        if not node.scrubber.is_busy:  # a repair must notice by itself
            node.store.measure_space()
        node.run_until(lambda: False)
    return str(caught.value)


def the_only_store(top):
    (database,) = top.rglob("food.db")
    with ScrubbedNode(database.parent) as node:
        assert node.values == VALUES
    return database.parent


@pytest.mark.parametrize("is_repairing", [False, True])
@pytest.mark.parametrize("loss", ["mv data old", "mkdir old && mv data/food.db old", "rm -r data"])
def test_exactly_one_complete_store_remains_and_no_start_opens_it(tmp_path, loss, is_repairing):
    with filled(tmp_path / "data") as node:
        if is_repairing:
            node.scrubber._on_disk_damage("as if it had been found")
            node.run_until(lambda: node.scrubber._rewrite)
        assert os.system(f"cd {tmp_path} && {loss}") == 0
        reason = run_until_exit(node)
    if is_repairing and "old" in loss:  # the moved store is damaged, so memory has the only good copy
        shutil.rmtree(tmp_path / "old")
    place = the_only_store(tmp_path)
    assert place == tmp_path / "old" or (place.name.startswith(QUARANTINE_PREFIX) and str(place) in reason)


@only_long
def test_the_space_of_a_deleted_database_is_used_for_its_rescue(tmp_path):
    with mounted(tmp_path, "size=8m"), filled(tmp_path) as node:
        node.write("put", b"large", bytes(1_000_000))
        node.write("del", b"large")
        node.flush()
        fill(tmp_path)
        node.store.path.unlink()
        run_until_exit(node)
        (tmp_path / "filler").unlink()
        the_only_store(tmp_path)


def test_no_check_creates_a_file_in_an_empty_directory(tmp_path):
    arguments = {"tables": [0, 0, []], "history": [[("changes-000000000001", 1, 0)]]}
    for name in CHECKS:
        assert "cursor" not in run_check(tmp_path, name, None, *arguments.get(name, ()))
    assert [*tmp_path.iterdir()] == []


def crashes_during_a_repair(top, damage, monkeypatch):
    """Return a copy of the data directory for each step of the replacement of a damaged database."""
    crashes, sync_path = [], store.sync_path

    def crash_and_sync(path):
        if any(path.glob(REWRITTEN_FILE)):
            crashes.append(shutil.copytree(path, top / f"crash {len(crashes)}"))
        sync_path(path)

    with filled(top / "data") as node, monkeypatch.context() as patches:
        patches.setattr(store, "sync_path", crash_and_sync)
        damage(top / "data")
        node.scrubber.rescue_after_failed_save(StoreBroken("as if a save had failed"))
    return crashes


@pytest.mark.parametrize(
    "damage",
    [lambda data: flip_in_file(data / "food.db", b"of 3.the"), lambda data: (data / "food.db-wal").unlink()],
    ids=["the old database is refused", "the old database opens"],
)
def test_a_start_finishes_an_interrupted_repair_and_reports_no_loss(tmp_path, monkeypatch, damage):
    crashes = crashes_during_a_repair(tmp_path, damage, monkeypatch)
    assert (crashes[0] / "food.db").exists()
    for directory in crashes:
        with RestartedNode(directory) as node:
            assert (node.values, node.errors, latest_quarantined(directory)) == (VALUES, [], None)


def test_a_leftover_of_an_earlier_repair_never_replaces_the_database(tmp_path, monkeypatch):
    directory = crashes_during_a_repair(tmp_path, lambda data: None, monkeypatch)[0]
    leftover = (directory / REWRITTEN_FILE).read_bytes()
    with RestartedNode(directory) as node:
        node.write("put", b"later", b"v")
    (directory / REWRITTEN_FILE).write_bytes(leftover)
    with RestartedNode(directory) as node:
        assert node.values == VALUES | {b"later": b"v"}
    (directory / REWRITTEN_FILE).write_bytes(leftover)
    os.truncate(directory / "food.db", 10_000)
    with RestartedNode(directory) as node:
        assert node.values == {} and node.errors


def test_a_start_finishes_an_interrupted_quarantine(tmp_path):
    with filled(tmp_path / "data"):
        directory = shutil.copytree(tmp_path / "data", tmp_path / "crashed")
    (location := directory / f"{QUARANTINE_PREFIX}20000101-000000-0").mkdir()
    (directory / "food.db").rename(location / "food.db")
    with RestartedNode(directory):
        assert latest_quarantined(directory) == location
    the_only_store(location)

"""Tests for foodctl backup, check-backup and restore: keys survive a round trip, and damaged files are detected."""

from __future__ import annotations

import errno
import io
import os
import subprocess
import threading
import time
from contextlib import redirect_stderr, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from support.foodctl import Foodctl
from support.manual_timeouts import fake_cluster_with_long_timeouts
from support.waiting import HANG_TIMEOUT_S

from food.client.client import Client
from food.client.errors import Refused
from food.core.state import exports
from food.core.state.commands import LOG_VERSION
from food.foodctl import disk_space, progress
from food.foodctl.backups import save as backup
from food.foodctl.backups.file import InvalidBackup
from food.foodctl.command_line import main

NODES = 3
KEYS = {b"a": b"text", b"\xff": b"\x00\xff", "ä\n".encode(): b"", b"large": b"x" * 100_000}


@pytest.fixture
def cluster(cluster):
    with Client(cluster.endpoints) as client:
        for key, value in KEYS.items():
            client.put(key, value)
    return cluster


@pytest.fixture
def file(tmp_path):
    return tmp_path / "backup"


def test_a_backup_is_restored_into_an_empty_cluster_and_later_writes_get_new_revisions(foodctl, file, monkeypatch):
    monkeypatch.setattr("food.client.channels.CLOSE_WAIT_S", HANG_TIMEOUT_S)
    assert "revision 4" in foodctl("backup", file, code=0).out
    assert file.stat().st_mode & 0o777 == 0o600
    assert foodctl("backup", file).code == 6, "it never overwrites a file"
    assert "4 keys" in foodctl("restore", file, code=6).err
    revisions = []
    for later_s in (0, 1):
        with fake_cluster_with_long_timeouts(1) as new, mock.patch("time.time", return_value=time.time() + later_s):
            new.state.log_version = LOG_VERSION
            assert "4 keys" in Foodctl(new.endpoints)("restore", file, code=0).out
        assert {key: row.value for key, row in new.state.rows.items()} == KEYS
        assert not new.state.sessions and not new.state.leases
        revisions.append(new.state.revision)
    assert revisions[0] > 10**9
    assert revisions[1] > revisions[0], "a client may remember those"


def test_backup_restarts_after_primary_change(cluster, foodctl, file, monkeypatch):
    monkeypatch.setattr(exports, "CHUNK_BYTES", 1)
    cluster.faults.extend(["ok", "ok", "refused"])
    assert "the test wants refused" in foodctl("backup", file, code=0).err
    foodctl("check-backup", file, code=0)
    cluster.faults.extend(["refused"] * backup.TRIES_MAX)
    assert foodctl("backup", f"{file}2").code == 6 and not Path(f"{file}2").exists()


def test_without_a_primary_one_nodes_keys_are_saved(cluster, foodctl, file):
    assert "3 nodes" in foodctl("backup", "--stale", file, code=6).err
    with Client(cluster.endpoints) as client:
        client.put("lock", "held", lease=client.grant(60.0))
    cluster.primary, one = None, Foodctl(cluster.endpoints[0])
    assert one("backup", "--stale", file).code == 6, "the node that answers names others, which answer as well"
    cluster.stopped |= {1, 2}
    one("backup", "--stale", file, code=0)
    saved = foodctl("check-backup", file, "--output=json", code=0).json()
    assert (saved["keys"], saved["revision"]) == (5, 5)


def test_without_any_node_there_is_nothing_to_save(cluster, foodctl, file):
    cluster.stopped |= {0, 1, 2}
    assert foodctl("backup", "--stale", file).code == 3 and not file.exists()


def test_backup_works_without_hard_links(foodctl, file):
    """The file system of a USB stick does not support hard links."""
    with mock.patch("os.link", side_effect=PermissionError(errno.EPERM, os.strerror(errno.EPERM))):
        foodctl("backup", file, code=0)
    assert foodctl("check-backup", file).code == 0 and list(file.parent.iterdir()) == [file]


def test_backup_and_restore_report_progress(foodctl, file, monkeypatch):
    monkeypatch.setattr(progress, "LOG_EVERY_S_MAX", 0.0)
    monkeypatch.setattr(progress, "LOG_EVERY_S", 0.0)
    assert "50 %" in foodctl("backup", file, code=0).err
    assert foodctl("restore", "--missing", file, code=0).err.count("100 %") == 2, "it checks, and then restores"


def test_restore_continues_after_stderr_is_closed(foodctl, file, monkeypatch):
    """Messages go to a pipe whose reader has exited, as with `2>&1 | head`."""
    monkeypatch.setattr(progress, "LOG_EVERY_S_MAX", 0.0)
    monkeypatch.setattr(progress, "LOG_EVERY_S", 0.0)
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as nobody, fake_cluster_with_long_timeouts(1) as new:
        with redirect_stderr(nobody):
            assert main(foodctl.arguments("backup", file)) == 0 and file.exists()
            new.state.log_version = LOG_VERSION
            assert main(Foodctl(new.endpoints).arguments("restore", file)) == 0
        assert len(new.state.rows) == len(KEYS)
        with suppress(BrokenPipeError):
            nobody.close()


def test_a_backup_outlasts_an_output_that_stalls(cluster, monkeypatch):
    monkeypatch.setattr(backup, "KEEPALIVE_INTERVAL_S", 0.01)
    monkeypatch.setattr(backup, "KEEPALIVES_MAX", 6)
    asked, keep = threading.Semaphore(0), Client.keep_export

    def keep_and_let_time_pass(*args: object) -> None:
        keep(*args)
        cluster.exports.tick(next(times_ms))
        asked.release()

    times_ms = iter(range(0, 10**9, 2 * exports.IDLE_MS))
    monkeypatch.setattr(Client, "keep_export", keep_and_let_time_pass)
    with Client(cluster.endpoints) as client, backup.open_export(client) as (export, _):
        assert all(asked.acquire(timeout=HANG_TIMEOUT_S) for _ in range(5))
        assert not asked.acquire(timeout=0.1), "not for ever"
        assert backup.write(export, io.BytesIO(), print).keys == len(KEYS)


def test_a_backup_fetches_one_chunk_ahead_and_reports_its_error_in_order():
    fetching_second = threading.Event()

    def chunks():
        yield ["first"]
        fetching_second.set()
        raise Refused("the export has expired")

    ahead = backup._read_ahead(chunks())
    assert next(ahead) == ["first"] and fetching_second.wait(HANG_TIMEOUT_S)
    with pytest.raises(Refused):
        next(ahead)


def test_a_restore_reads_a_pipe(foodctl, file):
    """A restore reads the backup twice, but a pipe can be read only once."""
    foodctl("backup", file, code=0)
    with subprocess.Popen(["cat", file], stdout=subprocess.PIPE) as cat:
        restored = foodctl("restore", "--missing", "--output=json", f"/dev/fd/{cat.stdout.fileno()}", code=0)
    assert restored.json() == {"written": 0, "present": 4}


@pytest.mark.parametrize("kind", ["food", "etcd"])
def test_copy_of_pipe_respects_disk_reserve(foodctl, file, monkeypatch, kind):
    foodctl("backup", "--format", kind, file, code=0)
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_frsize=2**20, f_blocks=10_000, f_bavail=512))
    monkeypatch.setattr(disk_space, "_local_data_directories", list)
    with subprocess.Popen(["cat", file], stdout=subprocess.PIPE) as cat:
        said = foodctl("restore", f"/dev/fd/{cat.stdout.fileno()}", code=6).err
    assert "512 MiB" in said and "TMPDIR" in said


def test_backup_gets_final_name_only_when_complete(cluster, tmp_path, monkeypatch):
    file, named = tmp_path / "backup", list[bool]()
    monkeypatch.setattr(backup, "warn", lambda text: named.append(file.exists()))
    with Client(cluster.endpoints) as client:
        cluster.faults.extend(["ok", "refused"])
        backup.save(client, str(file))
        assert named == [False]
        with pytest.raises(FileExistsError):
            backup.save(client, str(file))
        cluster.faults.extend(["refused"] * backup.TRIES_MAX)
        with pytest.raises(Refused):
            backup.save(client, f"{file}2")
    assert [*tmp_path.iterdir()] == [file]


def test_a_flipped_or_missing_byte_is_found(foodctl, file):
    foodctl("del", "large", code=0)
    foodctl("put", "lock", "held", "--lease", foodctl("lease", "grant", 60, code=0).out.strip(), code=0)
    foodctl("backup", file, code=0)
    whole = file.read_bytes()
    damaged = [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in range(len(whole))]
    cut = [whole[:end] for end in range(len(whole) - 1)]  # the last line end may be missing
    for data in [b"[" * 2_000, *damaged, *cut, whole + b"{}\n", whole + whole]:
        with pytest.raises(InvalidBackup):
            backup.check(io.BytesIO(data), "backup")
    file.write_bytes(whole + whole)
    assert "damaged" in foodctl("check-backup", file, code=6).err

"""Tests for foodctl backup, check-backup and restore: keys survive a round trip, and damaged files are detected."""

from __future__ import annotations

import errno
import io
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.fake_cluster import FakeCluster
from support.waiting import HANG_TIMEOUT_S
from unit.manual_timeouts import fake_cluster_with_long_timeouts

from food.client.client import Client
from food.client.errors import Refused
from food.core.state import exports
from food.foodctl import disk_space, progress
from food.foodctl.backups import save as backup
from food.foodctl.backups.file import InvalidBackup
from food.foodctl.command_line import main

KEYS = {b"a": b"text", b"\xff": b"\x00\xff", "ä\n".encode(): b"", b"large": b"x" * 100_000}


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    with fake_cluster_with_long_timeouts() as cluster, Client(cluster.endpoints) as client:
        for key, value in KEYS.items():
            client.put(key, value)
        yield cluster


def foodctl(cluster: FakeCluster, *words: str) -> int:
    return main(["--endpoints", ",".join(cluster.endpoints), *words])


def test_a_backup_is_restored_into_an_empty_cluster_with_new_revisions(
    cluster: FakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("food.client.channels", "food.foodctl.backups.restore"):
        monkeypatch.setattr(f"{module}.CLOSE_WAIT_S", HANG_TIMEOUT_S)
    file = str(tmp_path / "backup")
    assert foodctl(cluster, "backup", file) == 0
    assert capsys.readouterr().out.startswith("4 keys at revision 4, saved 2")
    assert Path(file).stat().st_mode & 0o777 == 0o600
    assert foodctl(cluster, "backup", file) == 6, "it never overwrites a file"
    assert foodctl(cluster, "restore", file) == 6
    assert "the cluster has 4 keys: a backup can be restored only into an empty one" in capsys.readouterr().err
    with fake_cluster_with_long_timeouts() as new:
        new.state.log_version = 2  # this version allows raising the revision
        assert foodctl(new, "restore", file) == 0
        assert capsys.readouterr().out == "4 keys written\n"
        assert {key: row.value for key, row in new.state.rows.items()} == KEYS
        first = {row.revision for row in new.state.rows.values()}
        assert min(first) > 10**9 and not new.state.sessions and not new.state.leases
    time.sleep(1.0)
    with fake_cluster_with_long_timeouts() as newer:
        newer.state.log_version = 2
        assert foodctl(newer, "restore", file) == 0
        assert min(row.revision for row in newer.state.rows.values()) > max(first), "a client may remember those"


def test_backup_restarts_after_primary_change(
    cluster: FakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exports, "CHUNK_BYTES", 1)
    file = str(tmp_path / "backup")
    cluster.faults.extend(["ok", "ok", "refused"])
    assert foodctl(cluster, "backup", file) == 0
    assert "foodctl: the test wants refused" in capsys.readouterr().err
    assert foodctl(cluster, "check-backup", file) == 0
    cluster.faults.extend(["refused"] * backup.TRIES_MAX)
    assert foodctl(cluster, "backup", f"{file}2") == 6
    assert not Path(f"{file}2").exists()


def test_without_a_primary_one_nodes_keys_are_saved(
    cluster: FakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = str(tmp_path / "backup")
    assert foodctl(cluster, "backup", "--stale", file) == 6
    assert "3 nodes answer, and may have different data" in capsys.readouterr().err
    with Client(cluster.endpoints) as client:
        cluster.state.log_version = 9  # every member knows leases
        client.put("lock", "held", lease=client.grant(60.0))
    cluster.primary = None
    one = ["--endpoints", cluster.endpoints[0]]
    assert main([*one, "backup", "--stale", file]) == 6, "the node that answers names others, which answer as well"
    cluster.stopped |= {1, 2}
    assert main([*one, "backup", "--stale", file]) == 0
    assert foodctl(cluster, "check-backup", file) == 0
    assert "4 keys at revision 5" in capsys.readouterr().out


def test_without_any_node_there_is_nothing_to_save(
    cluster: FakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.stopped |= {0, 1, 2}
    assert foodctl(cluster, "backup", "--stale", str(tmp_path / "backup")) == 3
    assert "start food on the node that you want to back up" in capsys.readouterr().err


def test_backup_works_without_hard_links(cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file system of a USB stick does not support hard links."""

    def link(*_: object) -> None:
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", link)
    file = tmp_path / "backup"
    assert foodctl(cluster, "backup", str(file)) == 0
    assert foodctl(cluster, "check-backup", str(file)) == 0 and list(tmp_path.iterdir()) == [file]


def test_backup_and_restore_report_progress(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(progress, "LOG_EVERY_S_MAX", 0.0)
    monkeypatch.setattr(progress, "LOG_EVERY_S", 0.0)
    cluster.state.log_version = 2  # this version allows raising the revision
    assert foodctl(cluster, "backup", str(tmp_path / "backup")) == 0
    assert "foodctl: saved 2 of 4 keys (50 %), about " in capsys.readouterr().err
    assert foodctl(cluster, "restore", "--missing", str(tmp_path / "backup")) == 0
    told = capsys.readouterr().err
    assert "foodctl: checked 4 of 4 keys (100 %)\n" in told and "foodctl: restored 4 of 4 keys (100 %)\n" in told


def test_restore_continues_after_stderr_is_closed(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Messages go to a pipe whose reader has exited, as with `2>&1 | head`."""
    file = str(tmp_path / "backup")
    monkeypatch.setattr(progress, "LOG_EVERY_S_MAX", 0.0)
    monkeypatch.setattr(progress, "LOG_EVERY_S", 0.0)
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as nobody, fake_cluster_with_long_timeouts() as new:
        monkeypatch.setattr(sys, "stderr", nobody)
        assert foodctl(cluster, "backup", file) == 0 and Path(file).exists()
        new.state.log_version = 2
        assert foodctl(new, "restore", file) == 0
        assert len(new.state.rows) == len(KEYS)
        monkeypatch.undo()
        with suppress(BrokenPipeError):
            nobody.close()


def test_a_backup_outlasts_an_output_that_stalls(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_a_restore_reads_a_pipe(cluster: FakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A restore reads the backup twice, but a pipe can be read only once."""
    cluster.state.log_version = 2  # this version allows raising the revision
    assert foodctl(cluster, "backup", str(tmp_path / "backup")) == 0
    with subprocess.Popen(["cat", tmp_path / "backup"], stdout=subprocess.PIPE) as cat:
        assert foodctl(cluster, "restore", "--missing", f"/dev/fd/{cat.stdout.fileno()}") == 0
    assert capsys.readouterr().out.endswith("0 keys written, 4 already existed\n")


@pytest.mark.parametrize("kind", ["food", "etcd"])
def test_copy_of_pipe_respects_disk_reserve(
    cluster: FakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    assert foodctl(cluster, "backup", "--format", kind, str(tmp_path / "backup")) == 0
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_frsize=2**20, f_blocks=10_000, f_bavail=512))
    monkeypatch.setattr(disk_space, "_local_data_directories", list)
    with subprocess.Popen(["cat", tmp_path / "backup"], stdout=subprocess.PIPE) as cat:
        assert foodctl(cluster, "restore", f"/dev/fd/{cat.stdout.fileno()}") == 6
    assert "512 MiB must stay free for food's store; set TMPDIR" in capsys.readouterr().err


def test_backup_gets_final_name_only_when_complete(cluster: FakeCluster, tmp_path: Path) -> None:
    file, named = tmp_path / "backup", list[bool]()
    with Client(cluster.endpoints) as client:
        cluster.faults.extend(["ok", "refused"])
        backup.save(client, str(file), lambda text: named.append(file.exists()))
        assert named == [False]
        with pytest.raises(FileExistsError, match="choose another name"):
            backup.save(client, str(file), print)
        cluster.faults.extend(["refused"] * backup.TRIES_MAX)
        with pytest.raises(Refused):
            backup.save(client, f"{file}2", print)
    assert [*tmp_path.iterdir()] == [file]


def test_a_flipped_or_missing_byte_is_found(
    cluster: FakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "backup"
    with Client(cluster.endpoints) as client:
        client.delete(b"large")
    assert foodctl(cluster, "backup", str(file)) == 0
    whole = file.read_bytes()
    damaged = [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in range(len(whole))]
    cut = [whole[:end] for end in range(len(whole) - 1)]  # the last line end may be missing
    for data in [b"[" * 2_000, *damaged, *cut, whole + b"{}\n", whole + whole]:
        file.write_bytes(data)
        with pytest.raises(InvalidBackup), open(file, "rb") as opened:
            backup.check(opened, "backup")
    assert foodctl(cluster, "check-backup", str(file)) == 6
    assert "is damaged or incomplete" in capsys.readouterr().err

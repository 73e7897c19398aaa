"""How a daemon's end is remembered across a restart."""

import errno
import os
from unittest.mock import Mock

import pytest

from food.conditions.timeline import Cause
from food.core.raft.messages import LastRun
from food.daemon.timeline.last_run import FAILURE_FILE, FILE, MARKER_FILE, LastRunFile
from food.guardian.run_directory import RunDirectory


def start(directory):
    return LastRunFile(directory, directory).on_start()


def write_store(directory, at_s):
    (directory / "food.db-wal").touch()
    os.utime(directory / "food.db-wal", (at_s, at_s))


def test_a_stop_is_reported_once(tmp_path):
    assert start(tmp_path) == LastRun()
    LastRunFile(tmp_path, tmp_path).save(LastRun(Cause.STOPPED, 5_000, Cause.MOVED))
    file = LastRunFile(tmp_path, tmp_path)
    assert file.on_start() == (Cause.STOPPED, 5_000, Cause.MOVED)
    file.note_outage(0)
    write_store(tmp_path, 7)
    assert start(tmp_path) == LastRun(Cause.CRASHED, 7_000)


def test_an_outage_keeps_its_beginning_through_later_writes_and_starts(tmp_path):
    file = LastRunFile(tmp_path, tmp_path)
    file.on_start()
    file.note_outage(5_000)
    for written_s in (7, 60):
        write_store(tmp_path, written_s)
        (tmp_path / MARKER_FILE).unlink()  # as a boot does
        assert start(tmp_path) == LastRun(Cause.NODE_DOWN, 5_000)


@pytest.mark.parametrize("data", [b"", b"\xff", b"[]", b'{"end": "stopped", "served_at_ms": -1}'])
def test_a_damaged_file_says_nothing(tmp_path, data):
    (tmp_path / FILE).write_bytes(data)
    assert start(tmp_path) == LastRun()


def test_a_directory_that_cannot_be_written_prevents_no_start(tmp_path):
    assert start(tmp_path / "missing") == LastRun()


def test_a_full_disk_leaves_no_outdated_record(tmp_path, monkeypatch):
    """Otherwise a stop would be called a crash, or a crash a stop."""
    file = LastRunFile(tmp_path, tmp_path)
    file.on_start()
    with monkeypatch.context() as full:
        full.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        file.save(LastRun(Cause.STOPPED, 5_000))
    assert start(tmp_path) == LastRun()


@pytest.mark.parametrize(("failed_after_s", "reason"), [(1, "killed by SIGKILL"), (-1, "")])
def test_only_a_failure_since_the_last_start_is_the_exit_reason(tmp_path, failed_after_s, reason):
    start(tmp_path)
    RunDirectory(str(tmp_path)).write_last_failure("2027-01-10 05:00:00 killed by SIGKILL")
    failed_s = (tmp_path / MARKER_FILE).stat().st_mtime + failed_after_s
    os.utime(tmp_path / FAILURE_FILE, (failed_s, failed_s))
    file = LastRunFile(tmp_path, tmp_path)
    assert (file.on_start().end, file.exit_reason) == (Cause.CRASHED, reason)

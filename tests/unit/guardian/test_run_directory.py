"""Tests for the directories that the daemon's user owns, and their files (food/guardian/run_directory.py)."""

from __future__ import annotations

import errno
import os
import signal
import stat
from pathlib import Path

import pytest
from support.waiting import HANG_TIMEOUT_S

from food.guardian.processes import Owner
from food.guardian.run_directory import RunDirectory
from food.guardian.startup.preflight import StartRefused, make_owned_directory


def test_named_pipe_in_place_of_a_file_does_not_block(tmp_path: Path) -> None:
    """The guardian writes this file just before it deletes a dead primary's score."""

    def waited(*_: object) -> None:
        raise AssertionError("it waits for somebody who reads the pipe")

    os.mkfifo(tmp_path / "moving")
    before = signal.signal(signal.SIGALRM, waited)
    signal.alarm(int(HANG_TIMEOUT_S))
    try:
        RunDirectory(str(tmp_path)).write_failover_marker(0)
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, before)
    assert (tmp_path / "moving").is_file() and (tmp_path / "moving").read_text() == "0.000"


def test_a_directory_that_others_use_is_not_taken_from_them(tmp_path: Path) -> None:
    """Otherwise, with data_dir=/srv, no other user could read /srv any more."""
    (tmp_path / "www").mkdir()
    before = tmp_path.stat()
    with pytest.raises(StartRefused, match="not food's" if os.geteuid() == 0 else "another user"):
        make_owned_directory(str(tmp_path), 0o700, Owner("food", 12345, 12345))
    after = [*tmp_path.stat()]
    after[stat.ST_ATIME] = before[stat.ST_ATIME]  # listing the directory sets it
    assert after == [*before]


def test_a_write_that_a_full_disk_cuts_short_keeps_the_former_file(tmp_path, monkeypatch) -> None:
    files, write = RunDirectory(str(tmp_path)), os.write
    files.attribute_names = ["food-state"]
    files.write_attribute_names()
    files.attribute_names.append("food-keys")
    with monkeypatch.context() as patch, pytest.raises(OSError) as caught:
        patch.setattr(os, "write", lambda descriptor, data: write(descriptor, data[:3]))
        files.write_attribute_names()
    assert caught.value.errno == errno.ENOSPC and (tmp_path / "attributes").read_text() == "food-state"

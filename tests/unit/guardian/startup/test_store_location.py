"""Tests for detecting that the store is elsewhere: data_dir has changed, or its disk is not mounted."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from food.guardian.startup import store_location
from food.guardian.startup.store_location import STORE_FILES, check_location, location_file, record_location
from food.shared.parameters import InvalidParameter


def begin_store(directory: Path, written_at: float, content: str = "") -> None:
    directory.mkdir(exist_ok=True)
    (directory / STORE_FILES[0]).write_text(content)
    os.utime(directory / STORE_FILES[0], (written_at, written_at))


def test_changed_data_dir_is_refused_while_the_newest_store_is_elsewhere(tmp_path: Path) -> None:
    note, old, new = str(tmp_path / "notes/food.place"), tmp_path / "old", tmp_path / "new"
    old.mkdir()
    check_location(note, str(old))  # the first start: nothing is recorded yet
    assert record_location(note, str(old)) == ""
    check_location(note, str(new))  # there was never a store
    begin_store(old, 1000.0, "second")
    check_location(note, str(old))
    with pytest.raises(InvalidParameter, match=f"{new} has no store.*{old}"):
        check_location(note, str(new))
    for written_at in (500.0, 1000.0, 1500.0):
        begin_store(new, written_at, "first.")
        with pytest.raises(InvalidParameter, match=f"{new} has an older.*{old}"):
            check_location(note, str(new))
    check_location(note, str(new), is_up_to_date=lambda *pair: pair == (str(new), str(old)))
    begin_store(new, 999.0, "second")
    check_location(note, str(new))
    assert record_location(note, str(new)) == ""
    begin_store(new, 2000.0, "third")
    with pytest.raises(InvalidParameter, match=f"{old} has an older.*{new}"):
        check_location(note, str(old))


def test_no_new_store_is_created_below_an_unmounted_mount_point(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power loss, the disk may not be mounted yet on any node."""
    note, disk, new = str(tmp_path / "food.place"), tmp_path / "disk", tmp_path / "new"
    with monkeypatch.context() as mounted:
        mounted.setattr(store_location, "_mounts", lambda: {"/", str(disk)})
        assert record_location(note, str(disk / "food")) == ""
        check_location(note, str(disk / "food"))
    with pytest.raises(InvalidParameter, match=f"{disk}.*not mounted"):
        check_location(note, str(disk / "food"))
    begin_store(new, 1000.0)  # an old copy
    with pytest.raises(InvalidParameter, match="is not mounted"):
        check_location(note, str(new))
    begin_store(new, time.time() + 10)  # the store itself was moved there, and the disk was taken out
    check_location(note, str(new))


def test_a_mount_is_found_above_the_directory() -> None:
    assert store_location._mount_of("/proc/sys/nowhere") in ("/proc", "/proc/sys")
    assert store_location._mount_of("/nowhere/at all") == "/"


def test_a_record_that_cannot_be_written_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert "File exists" in record_location(str(tmp_path / "file" / "food.place"), "/srv/food")


def test_trial_instance_records_no_location() -> None:
    assert location_file("food", "/run/food/food") == "/etc/food/food.place"
    assert location_file("food", "/tmp/run") == "" == record_location("", "/srv/food")
    check_location("", "/srv/food")

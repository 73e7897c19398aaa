"""Fixtures for the daemon's unit tests."""

import shutil
import tempfile
from pathlib import Path

import pytest

MEMORY, MEMORY_BYTES_MIN = Path("/dev/shm"), 2 << 30  # a store keeps a reserve free


@pytest.fixture
def tmp_path():
    """Yield an empty directory inside another, in memory if there is room, because a store syncs each save."""
    has_room = MEMORY.is_dir() and shutil.disk_usage(MEMORY).free > MEMORY_BYTES_MIN
    with tempfile.TemporaryDirectory(prefix="food-", dir=MEMORY if has_room else None) as parent:
        (path := Path(parent, "test")).mkdir()
        yield path


@pytest.fixture
def run_dir():
    """Yield a directory whose path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory(prefix="food-", dir="/tmp") as name:
        yield Path(name)

"""`food.testing.temporary_store`: stores are apart from each other and from the environment, and leave nothing."""

import os
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from unittest.mock import patch

import pytest
from support.marks import only_long
from support.paths import ROOT
from support.waiting import eventually

from food import Client, Unavailable, testing
from food.testing import temporary_store

HOLDER = """
import food, os
with food.testing.temporary_store() as store:
    if not os.fork():
        raise SystemExit  # a child that leaves the block must not stop the store
    os.wait()
    print(store.put("lamp", "on"), flush=True)
    input()
"""


@pytest.fixture
def place(monkeypatch):
    """Provide the directory in which the stores are created."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        monkeypatch.setenv("TMPDIR", name)
        yield Path(name)


def leftovers(place):
    """Return the files in `place`, and the processes that were started with it as their TMPDIR."""
    found = [*place.iterdir()]
    for path in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            found += [path] * (f"TMPDIR={place}\0".encode() in path.read_bytes())
    return found


def test_parallel_stores_are_apart_and_found_only_by_their_settings(place, monkeypatch):
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(place))
    monkeypatch.setenv("FOOD_KEY_FILE", str(place / "of another cluster"))
    monkeypatch.delenv("FOOD_ENDPOINTS", raising=False)
    with ExitStack() as stack:
        with ThreadPoolExecutor() as threads:  # the stores outlive these threads
            one, other = threads.map(stack.enter_context, [temporary_store(), temporary_store()])
        one.put("lamp", "on")
        assert other.count() == 0
        with pytest.raises(Unavailable):
            Client()
        with patch.dict(os.environ, one.environment), Client() as food:
            assert food.get("lamp").text == "on"
        assert len(leftovers(place)) == 2 * 3  # a directory and two processes each
    assert not leftovers(place)


@pytest.mark.parametrize("kill", [os.killpg, pytest.param(os.kill, marks=only_long)])
def test_nothing_is_left_after_the_test_process_is_killed(place, kill):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", HOLDER], cwd=ROOT, start_new_session=True, **pipes) as holder:
        assert int(holder.stdout.readline()) and leftovers(place)
        kill(holder.pid, signal.SIGKILL)
    eventually("all is removed", lambda: not leftovers(place))


@only_long
def test_a_temporary_directory_may_be_too_long_for_a_socket(place, monkeypatch):
    (place / ("x" * 100)).mkdir()
    monkeypatch.setenv("TMPDIR", str(place / ("x" * 100)))
    with temporary_store() as store:
        assert store.put("lamp", "on")
    assert not Path(store.key_file).exists()


def test_a_store_that_cannot_start_says_why(monkeypatch):
    monkeypatch.setattr(testing, "SERVER", "raise SystemExit(' ' * 100_000 + 'the disk is full')")  # overfills a pipe
    with pytest.raises(Unavailable, match="the disk is full"), temporary_store():
        pass

"""Tests that a machine fault (a disabled hash function, a broken library, no memory) never counts as corruption."""

from __future__ import annotations

import errno
import hashlib
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import msgpack
import pytest
from support.foodctl import Foodctl
from support.marks import only_long
from support.paths import ROOT
from support.stores import applied, reopen, save_and_reopen

from food.core.state import leases, rows
from food.core.state import machine as state_machine
from food.daemon.storage.errors import StoreBroken, StoreCorrupt, StoreOutOfMemory, classify, is_damage
from food.daemon.storage.store import Store, quarantine
from food.foodctl.backups import file as backup_file
from food.shared.files.quarantine import latest_quarantined

KEYS = 49


def raising(error: Exception) -> Callable[..., Any]:
    def fail(*_: object, **__: object) -> None:
        raise error

    return fail


def files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.fixture
def healthy(tmp_path: Path) -> Path:
    save_and_reopen(tmp_path, applied(KEYS + 1)[1])
    return tmp_path


@pytest.mark.parametrize(
    ("blake2b", "words"),
    [
        (raising(TypeError("'digest_size' is an invalid keyword argument")), "FIPS"),
        (raising(ValueError("[digital envelope routines] unsupported")), "FIPS"),
        (lambda data, **_: hashlib.sha256(data), "BLAKE2b"),
    ],
)
def test_without_the_hash_function_no_store_is_opened_or_quarantined(
    healthy: Path, blake2b: Any, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = files(healthy)
    monkeypatch.setattr(hashlib, "blake2b", blake2b)
    for attempt in (lambda: Store(healthy, "n1"), lambda: quarantine(healthy, "the state differs", "stamp")):
        with pytest.raises(StoreBroken, match=words) as caught:
            attempt()
        assert not isinstance(caught.value, StoreCorrupt)
    assert files(healthy) == before


@pytest.mark.parametrize(
    ("module", "name", "error", "words"),
    [
        (msgpack, "unpackb", TypeError("unexpected keyword argument 'use_list'"), "reinstall"),
        (msgpack, "unpackb", MemoryError(), "free memory"),
        (state_machine, "SortedKeys", IndexError("pop from empty list"), "self-test"),
        (rows, "blake2b", ValueError("unsupported"), r"\(ValueError: unsupported\)"),
        (leases, "blake2b", ValueError("unsupported"), "unsupported"),
        (sqlite3, "connect", sqlite3.NotSupportedError("too old"), "NotSupportedError: too old"),
    ],
)
def test_a_store_is_quarantined_only_by_a_machine_that_can_read_a_good_one(
    healthy: Path, module: Any, name: str, error: Exception, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = files(healthy)
    rows._hasher.cache_clear()  # as in a new process
    with monkeypatch.context() as broken:
        broken.setattr(module, name, raising(error))
        with pytest.raises(StoreBroken, match=words):
            quarantine(healthy, "it seems damaged", "stamp")
    assert files(healthy) == before
    assert len(reopen(healthy).state.rows) == KEYS


def sqlite_error(name: str, kind: type[sqlite3.Error] = sqlite3.OperationalError) -> sqlite3.Error:
    error = kind("it failed")
    error.sqlite_errorname = name
    return error


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (MemoryError(), "free memory"),
        (OSError(errno.ENOMEM, "Cannot allocate memory"), "free memory"),
        (OSError(errno.EMFILE, "Too many open files"), "limit"),
        (sqlite_error("SQLITE_IOERR_NOMEM"), "free memory"),
        (sqlite_error("SQLITE_NOLFS", sqlite3.DatabaseError), "it failed"),
        (sqlite_error("SQLITE_INTERNAL", sqlite3.InternalError), "it failed"),
        (sqlite_error("SQLITE_MISUSE", sqlite3.InterfaceError), "it failed"),
    ],
)
def test_environment_errors_are_not_classified_as_corruption(error: Exception, words: str) -> None:
    found = classify(Path("food.db"), error)
    assert type(found) in (StoreBroken, StoreOutOfMemory) and words in str(found)


def test_a_page_that_sqlite_could_not_load_is_no_finding() -> None:
    assert not is_damage(Path("food.db"), "ok")
    assert is_damage(Path("food.db"), "Page 7: btreeInitPage() returns error code 11")
    for finding, error_type in (
        ("Page 9: unable to get the page. error code=7", StoreOutOfMemory),
        ("Main freelist: failed to get page 12", StoreBroken),
    ):
        with pytest.raises(error_type, match="free memory") as raised:
            is_damage(Path("food.db"), finding)
        assert raised.type is error_type


@only_long
def test_sqlite_runs_out_of_memory_at_every_step_of_a_start(healthy: Path) -> None:
    """This runs in a subprocess, because SQLite's heap limit can only be lowered."""
    program = """
import sqlite3, sys
from pathlib import Path
from food.daemon.storage.store import Store
limiter = sqlite3.connect(":memory:")
for limit in range(600_000, 0, -2_000):
    try:
        limiter.execute(f"PRAGMA hard_heap_limit={limit}")
    except MemoryError:
        break
    try:
        Store(Path(sys.argv[1]), "n1").close()
        print("opened")
    except Exception as error:
        print(type(error).__name__, error)
"""
    done = subprocess.run([sys.executable, "-c", program, healthy], cwd=ROOT, capture_output=True, text=True)
    lines = done.stdout.splitlines()
    assert {line.split()[0] for line in lines} == {"opened", "StoreOutOfMemory"}, done.stdout + done.stderr
    assert all(line == "opened" or "free memory" in line for line in lines), done.stdout
    assert len(reopen(healthy).state.rows) == KEYS


@pytest.mark.parametrize(
    ("module", "error", "words"),
    [(hashlib, TypeError("no such keyword"), "FIPS"), (backup_file, MemoryError(), "not checked")],
)
@pytest.mark.parametrize("command", ["check-backup", "restore"])
def test_a_backup_that_cannot_be_checked_is_not_called_damaged(
    command, module, error, words, tmp_path, monkeypatch
) -> None:
    first = b'{"kind": "food backup 1", "revision": 1, "keys": 0, "made": "2030-01-01T00:00:00+00:00"}\n'
    last = b'{"checksum": "%b"}\n' % hashlib.blake2b(first, digest_size=16).hexdigest().encode()
    (tmp_path / "backup").write_bytes(first + last)
    Foodctl()("check-backup", tmp_path / "backup", code=0)
    monkeypatch.setattr(module, "blake2b", raising(error))
    assert words in Foodctl()(command, tmp_path / "backup", code=3).err


def test_foodctl_names_a_part_of_python_that_is_missing() -> None:
    program = "import hashlib, sys; del hashlib.blake2b; from food.foodctl.__main__ import main; sys.exit(main())"
    done = subprocess.run([sys.executable, "-c", program, "check-backup", "file"], cwd=ROOT, capture_output=True)
    assert done.returncode == 3 and b"'blake2b'" in done.stderr and b"Traceback" not in done.stderr


@pytest.mark.parametrize("name", ["food.db", "food.db-wal"])
@pytest.mark.parametrize("replaced", [False, True])
def test_a_file_that_leaves_the_data_directory_is_noticed(healthy: Path, name: str, replaced: bool) -> None:
    with closing(Store(healthy, "n1")) as store:
        store.measure_space()
        (healthy / name).rename(healthy / "elsewhere")
        if replaced:
            (healthy / name).touch()
        with pytest.raises(StoreBroken, match=f"{name} .*moved") as caught:
            store.measure_space()
    assert not isinstance(caught.value, StoreCorrupt)


def test_only_a_store_that_may_hold_data_counts_as_quarantined(healthy: Path) -> None:
    quarantine(healthy, "a copy", "20300101-000000", empty=True)
    assert latest_quarantined(healthy) is None
    reopen(healthy)
    place = quarantine(healthy, "damaged", "20300101-000001")
    assert latest_quarantined(healthy) == place

"""Tests for the SQLite file: syncing, exclusive access, and the errors for failures and corruption."""

from __future__ import annotations

import os
import shutil
import sqlite3
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from support.marks import only_long
from support.paths import ROOT
from support.stores import ONE, applied, corruption_of, entries_of, overwrite_byte, reopen, save_and_reopen

from food.core.raft.messages import Entry, Kind
from food.core.raft.ready import Save
from food.daemon.storage.database import CHECKPOINT_BYTES, PAGE_BYTES, Database
from food.daemon.storage.errors import StoreBroken, StoreCorrupt
from food.daemon.storage.sqlite_wal import find_bad_committed_frame
from food.daemon.storage.store import Store


def test_the_pragmas_are_in_force(tmp_path: Path) -> None:
    with closing(Store(tmp_path, "n1")) as store:
        for pragma, value in (("journal_mode", "wal"), ("synchronous", 2), ("locking_mode", "exclusive")):
            assert store._db.execute(f"PRAGMA {pragma}").fetchone()[0] == value


def test_every_save_is_synced(tmp_path: Path) -> None:
    """strace sees at least one fsync for each save."""
    program = (
        "import sys; from pathlib import Path; from food.daemon.storage.store import Store;"
        "from food.core.raft.ready import Save;"
        "store = Store(Path(sys.argv[1]), 'n1'); print('open', flush=True); sys.stdin.readline();"
        "[store.save(Save(metadata_rows={'b': (n, 'x')})) for n in range(50)]"
    )
    strace = shutil.which("strace")
    assert strace, "tests/run installs strace"
    trace = tmp_path / "trace"
    argv = [strace, "-f", "-o", str(trace), "-e", "trace=fsync,fdatasync", sys.executable, "-c", program, str(tmp_path)]
    subprocess.run(argv, input=b"\n", check=True, cwd=ROOT, stdout=subprocess.DEVNULL)
    assert trace.read_text().count("sync(") >= 50


def test_a_second_process_cannot_open_it(tmp_path: Path) -> None:
    with closing(Store(tmp_path, "n1")):
        program = (
            "import sys; from pathlib import Path; from food.daemon.storage.store import Store\n"
            "try: Store(Path(sys.argv[1]), 'n1')\n"
            "except Exception as error: print(type(error).__name__, error)"
        )
        run = subprocess.run(
            [sys.executable, "-c", program, str(tmp_path)], capture_output=True, text=True, cwd=ROOT, check=True
        )
    assert run.stdout.startswith("StoreBroken") and "another process" in run.stdout


def test_a_missing_directory_is_named(tmp_path: Path) -> None:
    with pytest.raises(StoreBroken, match=r"gone/food\.db: unable to open database file.* directory"):
        Store(tmp_path / "gone", "n1")


@contextmanager
def nobody() -> Iterator[None]:
    """Run the block as an unprivileged user, because root may write anywhere."""
    if os.geteuid() != 0:
        yield
        return
    os.seteuid(65534)
    try:
        yield
    finally:
        os.seteuid(0)


def test_a_read_only_directory_is_named(run_dir: Path) -> None:
    run_dir.chmod(0o555)
    with nobody(), pytest.raises(StoreBroken, match=r"unable to open database file.* directory"):
        Store(run_dir, "n1")


def test_a_full_disk_is_fatal_and_named(tmp_path: Path) -> None:
    with closing(Store(tmp_path, "n1")) as store:
        pages = store._db.execute("PRAGMA page_count").fetchone()[0]
        store._db.execute(f"PRAGMA max_page_count={pages + 1}")
        with pytest.raises(StoreBroken, match=r"food\.db: database or disk is full.* space"):
            store.save(Save(entries=[Entry(1, ONE, Kind.COMMAND, bytes(100_000))]))


def test_a_failed_checkpoint_is_fatal(tmp_path: Path) -> None:
    with closing(Store(tmp_path, "n1")) as store:
        store._db.uncheckpointed_bytes = CHECKPOINT_BYTES
        store.close()
        with pytest.raises(StoreBroken, match="checkpoint"):
            store.checkpoint_if_due()


@only_long
def test_checkpoints_keep_the_write_ahead_log_small(tmp_path: Path) -> None:
    with closing(Store(tmp_path, "n1")) as store:
        for index in range(1, 61):
            store.save(Save(entries=[Entry(index, ONE, Kind.COMMAND, bytes(1024 * 1024))], promise=ONE))
            store.checkpoint_if_due()
        assert (tmp_path / "food.db-wal").stat().st_size < 3 * CHECKPOINT_BYTES
        assert (tmp_path / "food.db").stat().st_size > 40 * 1024 * 1024


def test_a_kill_before_the_first_page_of_a_restarted_log_revives_no_older_page(tmp_path: Path) -> None:
    """SQLite writes a frame's header first, so the page behind it is still the one from the previous checkpoint.

    Its checksum does not tell two first pages apart whose three page counters differ by +1, -1 and -1.
    """
    page_offset, counters = 32 + 24, struct.Struct(">28x3I")
    with closing(Database(tmp_path / "food.db")) as database:
        database.open()
        logs = []
        for value in (b"one", b"two"):
            database.execute("CREATE TABLE IF NOT EXISTS rows (number INTEGER PRIMARY KEY, data, sum)")
            database.replace_rows("rows", [(1, value)])
            database.checkpoint()
            logs.append((tmp_path / "food.db-wal").read_bytes())
    old_page, new_page = (log[page_offset : page_offset + PAGE_BYTES] for log in logs)
    assert counters.unpack_from(old_page) == counters.unpack_from(new_page)
    assert find_bad_committed_frame(logs[1][:page_offset] + new_page) is None
    assert find_bad_committed_frame(logs[1][:page_offset] + old_page), "only the counters tell the pages apart"


def test_a_flipped_byte_in_the_database_is_noticed_or_harmless(tmp_path: Path) -> None:
    """Either a start finds exactly what was saved, or the store is refused."""
    state, save = applied(300)
    before = save_and_reopen(tmp_path, save)
    whole = (tmp_path / "food.db").read_bytes()
    (intact := tmp_path / "intact").mkdir()
    (intact / "food.db").write_bytes(whole)
    assert reopen(intact).state.rows == state.rows, "a copy is not refused for being a copy"
    for at in range(0, len(whole), 1627):
        (directory := tmp_path / str(at)).mkdir()
        (directory / "food.db").write_bytes(whole[:at] + bytes([whole[at] ^ 0xFF]) + whole[at + 1 :])
        with suppress(StoreBroken):  # StoreCorrupt is one
            found = reopen(directory)
            assert entries_of(found.log) == entries_of(before.log) and found.state.rows == state.rows, at
            assert (found.promise, found.commit, found.member) == (before.promise, before.commit, before.member), at


def test_an_unknown_write_version_is_corruption(tmp_path: Path) -> None:
    save_and_reopen(tmp_path, applied(3)[1])
    overwrite_byte(tmp_path / "food.db", 18, 66)
    assert "version 42" in corruption_of(tmp_path)


def fails_as_corrupt(*_: Any) -> None:
    error = sqlite3.DatabaseError("database disk image is malformed")
    error.sqlite_errorname = "SQLITE_CORRUPT"
    raise error


def test_damage_found_only_by_a_save_is_corruption(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise it would crash every later process too. A failed read is not corruption, although SQLite says so."""
    save_and_reopen(tmp_path, applied(3)[1])
    monkeypatch.setattr(Store, "_write", fails_as_corrupt)
    with (
        closing(Store(tmp_path, "n1")) as store,
        pytest.raises(StoreBroken, match=r"malformed.* replace") as e,
    ):
        store.save(Save(commit=3))
    assert not isinstance(e.value, StoreCorrupt)
    overwrite_byte(tmp_path / "food.db", 39, 7)  # the number of free pages
    with closing(Store(tmp_path, "n1")) as store, pytest.raises(StoreCorrupt, match="reelist"):
        store.save(Save(commit=3))


def test_files_of_another_user_are_named(run_dir: Path) -> None:
    Store(run_dir, "n1").close()
    (run_dir / "food.db").chmod(0o444)
    run_dir.chmod(0o777)
    with nobody(), pytest.raises(StoreBroken, match=r"disk I/O error.* writable"):
        Store(run_dir, "n1")

"""Tests for the write-ahead log: a torn tail is normal after a crash, and any other damage is corruption."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from support.long import SEED, size
from support.marks import only_long, plain_cases
from support.paths import ROOT
from support.stores import applied, corruption_of, killed_after, reopen, save_and_reopen

from food.daemon.storage import sqlite_wal


def wal(directory: Path) -> bytearray:
    return bytearray((directory / "food.db-wal").read_bytes())


def frames(data: bytearray) -> list[tuple[int, bool]]:
    """Return (offset, whether it is a commit) for each frame."""
    size = int.from_bytes(data[8:12], "big") + 24
    return [(at, data[at + 4 : at + 8] != bytearray(4)) for at in range(32, len(data) - size + 1, size)]


def test_a_kill_loses_nothing(tmp_path: Path) -> None:
    killed_after(tmp_path, 20)
    killed_after(tmp_path, 20)
    assert reopen(tmp_path).log.last.index == 40


@pytest.mark.parametrize("part", [0.0, 0.3, 0.6])
def test_damage_in_the_middle_of_the_write_ahead_log_is_corruption(tmp_path: Path, part: float) -> None:
    killed_after(tmp_path, 20)
    data = wal(tmp_path)
    data[32 + int((len(data) - 32) * part) + 1000] ^= 1
    (tmp_path / "food.db-wal").write_bytes(data)
    assert "food.db-wal" in corruption_of(tmp_path)


@pytest.mark.parametrize("place", [2000, 23])  # in the page; in the checksum, which the next frame continues
def test_damage_to_the_only_earlier_commit_is_corruption(tmp_path: Path, place: int) -> None:
    """The damaged frame still says that it was a commit, and the frames behind it were written after its sync."""
    killed_after(tmp_path, 1)
    data = wal(tmp_path)
    first, second = [at for at, commit in frames(data) if commit]
    assert first < second
    data[first + place] ^= 1
    (tmp_path / "food.db-wal").write_bytes(data)
    assert f"byte {first}" in corruption_of(tmp_path)


@plain_cases(1)
@pytest.mark.parametrize("at", [0, 9, 17, 25])
def test_a_damaged_header_in_front_of_frames_is_corruption(tmp_path: Path, at: int) -> None:
    killed_after(tmp_path, 3)
    data = wal(tmp_path)
    data[at] ^= 1
    (tmp_path / "food.db-wal").write_bytes(data)
    assert "byte 0" in corruption_of(tmp_path)


@pytest.mark.parametrize("page", [0, 1, 100, 740, 4097, 2**31])
def test_an_impossible_page_size_is_corruption(tmp_path: Path, page: int) -> None:
    """The header's checksum is valid; only the page size is wrong."""
    save_and_reopen(tmp_path, applied(3)[1])
    words = [0x377F0682, 3007000, page, 0, 7, 9]
    first = second = 0
    for one, other in zip(words[::2], words[1::2], strict=True):
        first = (first + int.from_bytes(one.to_bytes(4, "big"), "little") + second) % 2**32
        second = (second + int.from_bytes(other.to_bytes(4, "big"), "little") + first) % 2**32
    header = b"".join(word.to_bytes(4, "big") for word in (*words, first, second))
    (tmp_path / "food.db-wal").write_bytes(header + bytes(1_000))
    assert "byte 0" in corruption_of(tmp_path)


@pytest.mark.parametrize("size", [0, 31, 32])
def test_a_log_without_frames_is_ignored(tmp_path: Path, size: int) -> None:
    save_and_reopen(tmp_path, applied(3)[1])
    (tmp_path / "food.db-wal").write_bytes(bytes(size))
    assert reopen(tmp_path).log.last.index == 3


def test_a_torn_end_is_never_called_corruption(tmp_path: Path) -> None:
    """Wherever the log is cut, every transaction before the cut is found."""
    killed_after(tmp_path, 6)
    data, database = wal(tmp_path), (tmp_path / "food.db").read_bytes()
    commits = [at for at, commit in frames(data) if commit]
    size = len(data)
    for cut in [*range(32, size, size // 17), size - 1]:
        (tmp_path / "food.db").write_bytes(database)
        (tmp_path / "food.db-wal").write_bytes(data[:cut])
        whole = sum(at + 24 + 4096 <= cut for at in commits)
        if whole:  # the first commit creates the tables
            assert reopen(tmp_path).log.last.index == whole - 1


def test_a_last_transaction_written_out_of_order_is_a_torn_end(tmp_path: Path) -> None:
    """The kernel writes pages in any order: the commit's frame may be there while an earlier one is missing."""
    killed_after(tmp_path, 6)
    data = wal(tmp_path)
    last = [at for at, commit in frames(data) if commit][-2]  # the last commit but one
    lost = next(at for at, _ in frames(data) if at > last)
    data[lost : lost + 24 + 4096] = bytes(24 + 4096)
    (tmp_path / "food.db-wal").write_bytes(data)
    assert reopen(tmp_path).log.last.index == 5


@only_long
def test_a_kill_in_the_middle_of_a_spilled_transaction_is_no_corruption(tmp_path: Path) -> None:
    """A transaction that is larger than the cache writes frames, and rewrites them, before it commits."""
    killed_after(tmp_path, 3)
    program = (
        "import sys; from pathlib import Path; from food.daemon.storage.store import Store;"
        "from food.core.raft.ready import Save\n"
        "from food.core.raft.messages import Entry, Epoch\n"
        "store = Store(Path(sys.argv[1]), 'n1', lambda: None); store._db.execute('PRAGMA cache_size=20'); n = 3\n"
        "while True:\n"
        "    log = [Entry(i, Epoch(1, 'a'), 0, b'x' * 3000) for i in range(n + 1, n + 5001)]\n"
        "    print('saving', flush=True); store.save(Save(entries=log, promise=Epoch(1, 'a'))); n += 5000"
    )
    for pause_s in (0.005, 0.02, 0.05):
        with subprocess.Popen(
            [sys.executable, "-c", program.replace("n = 3", "n = store.recovered.log.last.index"), str(tmp_path)],
            stdout=subprocess.PIPE,
            cwd=ROOT,
        ) as process:
            assert process.stdout and process.stdout.readline()
            time.sleep(pause_s)
            process.kill()
        assert (reopen(tmp_path).log.last.index - 3) % 5000 == 0


def test_the_fast_check_accepts_a_good_log_and_rejects_every_flipped_bit_in_its_frames(tmp_path):
    rng = Random(SEED)
    with closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as db:
        db.executescript("PRAGMA page_size=512; PRAGMA journal_mode=WAL; CREATE TABLE t (value)")
        for _ in range(4):
            db.execute("INSERT INTO t VALUES (?)", [rng.randbytes(700)])
        log = (tmp_path / "db-wal").read_bytes()
    offsets = sqlite_wal._Wal(log).frames()
    assert all(map(sqlite_wal._Wal(log).is_good, offsets)) and sqlite_wal._Wal(log)._are_chained(len(offsets))
    headers = [frame + byte for frame in (offsets[0], offsets[-1]) for byte in range(24)]
    for offset in headers + rng.sample(range(offsets[0], len(log)), size(100, 2_000, 2_000)):
        damaged = bytearray(log)
        damaged[offset] ^= 1 << rng.randrange(8)
        assert not sqlite_wal._Wal(bytes(damaged))._are_chained(len(offsets)), offset

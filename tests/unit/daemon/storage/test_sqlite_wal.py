"""The fast check of a write-ahead log agrees with the check of each frame, on logs that SQLite wrote."""

import sqlite3
from contextlib import closing
from random import Random

import pytest
from support.long import SEED, size

from food.daemon.storage import sqlite_wal

pytestmark = pytest.mark.quick


def test_the_fast_check_accepts_a_good_log_and_rejects_every_flipped_bit_in_its_frames(tmp_path):
    rng = Random(SEED)
    with closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as db:
        db.executescript("PRAGMA page_size=512; PRAGMA journal_mode=WAL; CREATE TABLE t (value)")
        for _ in range(4):
            db.execute("INSERT INTO t VALUES (?)", [rng.randbytes(700)])
        wal = (tmp_path / "db-wal").read_bytes()
    frames = sqlite_wal._Wal(wal).frames()
    assert all(map(sqlite_wal._Wal(wal).is_good, frames)) and sqlite_wal._Wal(wal)._are_chained(len(frames))
    headers = [frame + byte for frame in (frames[0], frames[-1]) for byte in range(24)]
    for offset in headers + rng.sample(range(frames[0], len(wal)), size(100, 2_000, 2_000)):
        damaged = bytearray(wal)
        damaged[offset] ^= 1 << rng.randrange(8)
        assert not sqlite_wal._Wal(bytes(damaged))._are_chained(len(frames)), offset

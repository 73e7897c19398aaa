"""Tests for the etcd snapshot writer. processes/gateway/test_etcd_snapshots.py loads its files into a real etcd."""

import errno
import os
import random
import struct
import tracemalloc
from contextlib import closing
from types import SimpleNamespace

import pytest
from support.etcd_snapshots import expected_rows, sample, sample_bytes
from support.imports import write

from food.etcd_snapshot import bolt_writer, spool
from food.etcd_snapshot.pages import BRANCH, BRANCH_ELEMENT, PAGE_HEADER
from food.etcd_snapshot.reader import read
from food.etcd_snapshot.records import pack_row
from food.etcd_snapshot.spool import NoSpace
from food.etcd_snapshot.writer import Writer, writer_from_export

PAGE = 4096


def rows_of(count, value_bytes):
    return ((b"%06d" % n, bytes(value_bytes), 2 + n * 7919 % count, 2, 3, 0) for n in range(count))


def test_record_is_byte_identical_to_etcds(tmp_path):
    for name in ("compacted-3.4", "copied-3.5"):
        for row in expected_rows(sample(name, tmp_path)[1]):
            assert pack_row(*row) in sample_bytes(name)


@pytest.mark.parametrize("count", [0, 1, 700])
def test_written_snapshot_is_read_back(count, tmp_path, monkeypatch):
    monkeypatch.setattr(spool, "RUN_RECORDS", 100)
    monkeypatch.setattr(spool, "READ_RECORDS", 7)
    rng = random.Random(count)
    leases = {-5: 1, 2**63 - 1: 9_000_000_000, **dict.fromkeys(range(1, count), 60)}
    sizes, numbers = (0, 1, 127, 128, 4_000, 9_000), [0, *leases]
    rows = [
        (rng.randbytes(9), rng.randbytes(rng.choice(sizes)), 2**40 + rng.randrange(99), 1, 2**33, rng.choice(numbers))
        for _ in range(count)
    ]
    with open(tmp_path / "etcd.db", "w+b") as file:
        write(file, 2**41, rows, leases)
        file.seek(0)
        found = read(file, "etcd.db")
        assert found.has_hash
        assert (found.revision, found.leases, list(found.rows())) == (2**41 + 1, leases, sorted(rows))
    assert (found.auth_enabled, found.users, found.roles) == (False, {}, {})


def test_a_lease_is_rounded_up_to_seconds():
    with closing(writer_from_export(5, 0, [[1, 100], [2, 1000], [3, 1001]], [])) as writer:
        assert writer.leases == {1: 1, 2: 1, 3: 2}


def first_key(file, number, depths, depth=0):
    """Return the first key under a page, assert bbolt's branch invariants, and add the leaf depths to `depths`."""
    page = file[number * PAGE :][:PAGE]
    _, kind, count, _ = PAGE_HEADER.unpack_from(page)
    if kind != BRANCH:
        depths.add(depth)
        return page[PAGE_HEADER.size + struct.unpack_from("<I", page, PAGE_HEADER.size + 4)[0] :][:4]
    assert count >= 2
    keys = []
    for at in range(PAGE_HEADER.size, PAGE_HEADER.size + 16 * count, 16):
        distance, size, child = BRANCH_ELEMENT.unpack_from(page, at)
        keys.append(page[at + distance :][:size])
        assert keys[-1] == first_key(file, child, depths, depth + 1)
    assert keys == sorted(keys)
    return keys[0]


def test_tree_is_balanced_and_no_branch_has_single_child(monkeypatch):
    monkeypatch.setattr(bolt_writer, "CHILDREN", 3)
    for leaves in range(1, 50):
        buckets = {b"key": [(b"%04d" % n, 3_000, bytes(3_000)) for n in range(leaves)]}
        count, depths = bolt_writer.count_pages(buckets), set()
        file = b"".join(bolt_writer.make_pages(buckets, None, count))
        assert len(file) == count * PAGE
        assert first_key(file, count - 2, depths) == b"0000" and len(depths) == 1


def test_the_largest_branch_fits_a_page():
    assert PAGE_HEADER.size + (bolt_writer.CHILDREN + 1) * (16 + 18) <= PAGE


def test_the_memory_does_not_grow_with_the_store():
    tracemalloc.start()
    try:
        with closing(Writer(9_999, {})) as writer:
            writer.add(rows_of(1_000, 30_000))
            assert sum(map(len, writer.chunks())) == writer.size() > 30_000_000
        assert tracemalloc.get_traced_memory()[1] < 4_000_000
    finally:
        tracemalloc.stop()


def test_temporary_file_is_anonymous_and_bad_directory_is_reported(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with closing(Writer(9_999, {})) as writer:
        writer.add(rows_of(100, 30_000))
        assert not [*tmp_path.iterdir()]
    monkeypatch.setenv("TMPDIR", str(tmp_path / "absent"))
    with pytest.raises(NoSpace, match=r"absent.*No such file or directory.*TMPDIR"):
        Writer(1, {})


def test_disk_reserve_is_kept_free(monkeypatch):
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_frsize=2**20, f_blocks=10_000, f_bavail=512))
    with closing(writer_from_export(9_999, 10, [], [rows_of(10, 100)])) as small:
        assert small.size()
    with pytest.raises(NoSpace, match=rf"{os.strerror(errno.ENOSPC)} .*512 MiB"):
        writer_from_export(9_999, 100, [], [rows_of(100, 30_000)])


def test_a_full_disk_is_named(monkeypatch):
    monkeypatch.setattr(spool, "TemporaryFile", lambda **_: open("/dev/full", "wb", buffering=0))  # noqa: SIM115  # the Writer closes it
    with closing(Writer(9, {})) as writer, pytest.raises(NoSpace, match="No space left on device"):
        writer.add(rows_of(1, 1))
        writer.size()

"""Tests that the copy of a damaged database yields every segment whose own pages are left."""

from __future__ import annotations

import os
import shutil
from contextlib import closing
from random import Random

import pytest
from support.long import SEED, size

from food.daemon.storage import damaged_segments
from food.daemon.storage.damaged_copy import INTERIOR, LEAF, _read_varint, _varint, copy_readable
from food.daemon.storage.database import PAGE_BYTES, Database
from food.daemon.storage.store import Store

SEGMENTS = 700  # with one on each page, the tree has three levels


def keys_in_copy(path, scratch):
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir()
    tables = copy_readable(path, scratch / "food.db")
    with closing(Database(scratch / "food.db")) as db:
        db.open()
        return {row[0] for segment in damaged_segments.read_newest_first(db) for row in segment.rows}, tables


def test_a_lost_page_or_end_costs_only_the_rows_that_were_there(tmp_path):
    keys = [b"key %03d" % number for number in range(SEGMENTS)]
    with closing(Store(tmp_path, "n1")) as store:
        store.database.execute("BEGIN")
        for key in keys:
            store.segments.append([(key, bytes(3_000), 1)])
        store.database.execute("COMMIT")
    original, dice = store.path.read_bytes(), Random(SEED)
    starts = range(0, len(original), PAGE_BYTES)
    interior = [start for start in starts if original[start] == INTERIOR]
    leaves = [start for start in starts if original[start] == LEAF and b"key " in original[start : start + PAGE_BYTES]]
    assert len(interior) >= 3
    zeroed = [0, *interior, leaves[0], leaves[-1], *dice.sample(starts, size(0, 30, 300))]
    damaged = [original[:start] + bytes(PAGE_BYTES) + original[start + PAGE_BYTES :] for start in zeroed]
    damaged += [original[:end] for end in (*interior[1:], *dice.sample(leaves, size(1, 30, 300)))]
    for content in damaged:
        store.path.write_bytes(content)
        left = {content[at : at + 7] for at in occurrences(content, b"key ")}
        found, tables = keys_in_copy(store.path, tmp_path / "scratch")
        assert found == left and ("segments" in tables) == (len(left) < SEGMENTS)


def occurrences(content, text):
    at = -1
    while (at := content.find(text, at + 1)) >= 0:
        yield at


def test_a_cut_segment_yields_the_rows_before_the_cut(tmp_path):
    rows = [(b"key %03d" % number, b"v" * 1_000, 1) for number in range(100)]
    with closing(Store(tmp_path, "n1")) as store:
        store.segments.append(rows)
    os.truncate(store.path, store.path.read_bytes().index(b"key 060"))
    found, _ = keys_in_copy(store.path, tmp_path / "scratch")
    assert 50 <= len(found) <= 60 and found == {row[0] for row in rows[: len(found)]}


@pytest.mark.parametrize("number", [0, 127, 128, 2**56 - 1, 2**56, 2**63 - 1, -1, -(2**63)])
def test_a_row_number_survives_its_encoding(number):
    assert _read_varint(_varint(number) + b"\xff", 0) == (number, len(_varint(number)))

"""Copies a damaged database so that SQLite can reach every row that is left (https://www.sqlite.org/fileformat2.html).

SQLite refuses a file that is shorter than its header says, and gives up on a table at its first lost page. So the copy
gets a valid header, and search trees without the lost pages. No row is changed, so its checksum still applies.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import sqlite3
import struct
from functools import cached_property
from pathlib import Path
from typing import BinaryIO, NamedTuple

from food.daemon.storage.database import FILES, PAGE_BYTES
from food.daemon.storage.store import SCHEMA

FIXED_HEADER = b"SQLite format 3\0" + struct.pack(">H6B", PAGE_BYTES, 2, 2, 0, 64, 32, 32)  # the same in every store
HEADER_BYTES, PAGE_COUNT_OFFSET = 100, 28
INTERIOR, LEAF = 5, 13  # the first byte of a table's page
INTERIOR_HEADER = struct.Struct(">BHHHBI")  # kind, first free block, cells, start of the cells, fragments, last child
EMPTY_LEAF = struct.pack(">BHHHB", LEAF, 0, 0, PAGE_BYTES, 0).ljust(PAGE_BYTES, b"\0")
MAP_ENTRY = struct.Struct(">BI")  # of the pointer map: a page's kind and its parent
MAP_ENTRIES, MAP_KIND_CHILD = PAGE_BYTES // MAP_ENTRY.size, 5
DEPTH_MAX = 20  # SQLite's own limit


def copy_readable(source: Path, copy: Path) -> set[str]:
    """Copy the database `source`, with the intact part of its write-ahead log, into the single file `copy`.

    Return the names of the tables that have lost rows with a page. Raises OSError or sqlite3.Error.
    """
    for name in FILES[:2]:
        with contextlib.suppress(FileNotFoundError):
            shutil.copyfile(source.with_name(name), copy.with_name(name))
    _make_openable(copy)
    roots = _checkpoint(copy)
    with copy.open("r+b") as file:
        incomplete = {table for table, root in roots.items() if _Tree(file).drop_lost_pages(root)}
        os.pwrite(file.fileno(), (copy.stat().st_size // PAGE_BYTES).to_bytes(4), PAGE_COUNT_OFFSET)
    return incomplete


def _make_openable(copy: Path) -> None:
    """Give the file whole pages, a valid header, and the schema of a new store if its own is lost."""
    copy.touch()
    with copy.open("r+b") as file:
        first_page = file.read(PAGE_BYTES)
        has_schema = len(first_page) == PAGE_BYTES and any(first_page[HEADER_BYTES:])
        file.truncate(math.ceil(copy.stat().st_size / PAGE_BYTES) * PAGE_BYTES)
        file.seek(0)
        file.write(FIXED_HEADER if has_schema else FIXED_HEADER + _new_first_page(copy)[len(FIXED_HEADER) :])


def _new_first_page(copy: Path) -> bytes:
    with contextlib.closing(sqlite3.connect(sample := copy.with_name("schema.db"), isolation_level=None)) as db:
        db.execute("PRAGMA synchronous=OFF")
        db.execute("PRAGMA auto_vacuum=INCREMENTAL")
        for table in SCHEMA:
            db.execute(f"CREATE TABLE {table}")
    return sample.read_bytes()[:PAGE_BYTES]


def _checkpoint(copy: Path) -> dict[str, int]:
    """Move the write-ahead log into the file, and return the root page of each table that has numbered rows."""
    with contextlib.closing(sqlite3.connect(copy, isolation_level=None)) as db:
        db.execute("PRAGMA writable_schema=ON")  # this makes SQLite accept a file that is too short
        db.execute("PRAGMA locking_mode=EXCLUSIVE")
        roots = dict(
            db.execute("SELECT name, rootpage FROM sqlite_master WHERE name IN ('log', 'segments', 'sessions')")
        )
        pages = max(db.execute("PRAGMA page_count").fetchone()[0], len(SCHEMA) + 2)  # at least up to the last root
        os.truncate(copy, max(copy.stat().st_size, pages * PAGE_BYTES))  # or SQLite would refuse the checkpoint
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    return {table: root for table, root in roots.items() if type(root) is int and 1 < root <= pages}


class _Child(NamedTuple):
    last_row: int  # the highest row number below this page
    page: int


class _Tree:
    """The search tree of one table."""

    def __init__(self, file: BinaryIO):
        self._file = file
        self._visited: set[int] = set()  # a damaged pointer may form a cycle
        self._has_lost_rows = False

    def drop_lost_pages(self, root: int) -> bool:
        """Link the table's remaining pages into a valid tree, and return whether some rows are lost."""
        if self._read(root)[0] != LEAF and not self._relink(root, 0):
            self._write(root, EMPTY_LEAF)
        return self._has_lost_rows

    def _relink(self, number: int, depth: int) -> _Child | None:
        """Make the subtree at a page valid, and return it. Return None if it has no row left."""
        page = self._read(number)
        if number in self._visited or depth > DEPTH_MAX:
            return None
        self._visited.add(number)
        if page[0] == LEAF:
            return _leaf(page, number)
        listed = _listed_children(page) if page[0] == INTERIOR else self._mapped_children.get(number, [])
        children = sorted(filter(None, (self._relink(child, depth + 1) for child in listed)))
        if not children or len(children) < len(listed):
            self._has_lost_rows = True
        if not children:
            return None
        if len(children) == 1:  # an interior page needs two children
            self._write(number, self._read(children[0].page))
        elif page[0] != INTERIOR or len(children) < len(listed):
            self._write(number, _interior_page(children))
        return _Child(children[-1].last_row, number)

    @cached_property
    def _mapped_children(self) -> dict[int, list[int]]:
        """The children of each page, from SQLite's pointer map. A file that food 0.2.0 or older created has none."""
        children: dict[int, list[int]] = {}
        for map_page in range(2, self._file.seek(0, os.SEEK_END) // PAGE_BYTES, MAP_ENTRIES + 1):
            entries = MAP_ENTRY.iter_unpack(self._read(map_page)[: MAP_ENTRIES * MAP_ENTRY.size])
            for number, (kind, parent) in enumerate(entries, map_page + 1):
                if kind == MAP_KIND_CHILD:
                    children.setdefault(parent, []).append(number)
        return children

    def _read(self, number: int) -> bytes:
        """Return a page, which is blank if the file does not have it. The first page belongs to no such table."""
        if number < 2:
            return bytes(PAGE_BYTES)
        return os.pread(self._file.fileno(), PAGE_BYTES, (number - 1) * PAGE_BYTES).ljust(PAGE_BYTES, b"\0")

    def _write(self, number: int, page: bytes) -> None:
        if len(page) == PAGE_BYTES:  # a damaged pointer map may name more children than fit
            os.pwrite(self._file.fileno(), page, (number - 1) * PAGE_BYTES)


def _cell_offsets(page: bytes, header_bytes: int) -> tuple[int, ...]:
    count = min(int.from_bytes(page[3:5]), (PAGE_BYTES - header_bytes) // 2)
    return struct.unpack_from(f">{count}H", page, header_bytes)


def _leaf(page: bytes, number: int) -> _Child | None:
    if not (offsets := _cell_offsets(page, 8)):
        return None
    _, row_offset = _read_varint(page, offsets[-1])  # the row's size comes first
    return _Child(_read_varint(page, row_offset)[0], number)


def _listed_children(page: bytes) -> list[int]:
    return [int.from_bytes(page[offset : offset + 4]) for offset in (*_cell_offsets(page, INTERIOR_HEADER.size), 8)]


def _interior_page(children: list[_Child]) -> bytes:
    cells = [child.page.to_bytes(4) + _varint(child.last_row) for child in children[:-1]]
    start = PAGE_BYTES - sum(map(len, cells))
    head, offset = INTERIOR_HEADER.pack(INTERIOR, 0, len(cells), start % 2**16, 0, children[-1].page), start
    for cell in cells:
        head += (offset % 2**16).to_bytes(2)
        offset += len(cell)
    return head.ljust(start, b"\0") + b"".join(cells)


def _read_varint(page: bytes, offset: int) -> tuple[int, int]:
    """Return the signed number at `offset`, and the offset after it."""
    value = 0
    for count, byte in enumerate(page[offset : offset + 9], 1):
        value = value << 8 | byte if count == 9 else value << 7 | byte & 0x7F
        if count == 9 or byte < 0x80:
            return int.from_bytes(value.to_bytes(8), signed=True), offset + count
    return 0, offset


def _varint(value: int) -> bytes:
    if not 0 <= value < 2**56:  # of nine bytes, the last has eight bits
        return bytes(0x80 | value % 2**64 >> shift & 0x7F for shift in range(57, 7, -7)) + bytes([value & 0xFF])
    shifts = range((value.bit_length() - 1) // 7 * 7, 0, -7)
    return bytes(0x80 | value >> shift & 0x7F for shift in shifts) + bytes([value & 0x7F])

"""Replay recorded file system calls, and compute the disk images that a power loss may leave at any point.

Everything that was synced survives, and any part of the rest may. The rules are harsher than any Linux file system:

- A file's bytes are durable once the file is synced, and its name (created, moved, removed) once the directory is.
  Until then, any subset of the changes may be on disk, in any order. A rename is one change.
- A write may be torn at 512-byte sectors or 4096-byte pages. Adjacent bytes are never damaged (SQLite calls this
  "powersafe overwrite").
- After a failed sync, the kernel marks the dirty pages clean. Readers still see them, but no later sync saves them.
  Only a page that is written again is saved, as a whole.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from random import Random
from typing import NamedTuple

from faults.disk.shim import Call

SECTOR_BYTES, PAGE_BYTES = 512, 4096
SURVIVORS = ("none", "all", "some writes", "some sectors", "some pages")  # which unsynced changes survive
Tree = dict[str, bytes]  # files by their path below the root


class Change(NamedTuple):
    """A write of `data` at `offset`. If `data` is None, the file was truncated or extended to `offset`."""

    offset: int
    data: bytes | None

    def apply(self, content: bytearray) -> None:
        if len(content) < self.offset:
            content.extend(bytes(self.offset - len(content)))
        if self.data is None:
            del content[self.offset :]
        else:
            content[self.offset : self.offset + len(self.data)] = self.data

    def parts(self, size: int) -> Iterable[Change]:
        """Split the change at multiples of `size`."""
        if self.data is None:
            yield self
            return
        begin, end = self.offset, self.offset + len(self.data)
        while begin < end:
            stop = min(end, (begin // size + 1) * size)
            yield Change(begin, self.data[begin - self.offset : stop - self.offset])
            begin = stop


class File:
    def __init__(self, content: bytes = b"") -> None:
        self.local, self.visible = bytearray(content), bytearray(content)
        self.pending: list[Change] = []
        self._unwritten_pages: set[int] = set()  # pages that are in the kernel's memory only, since a sync failed

    def change(self, change: Change) -> None:
        change.apply(self.visible)
        if change.data is not None and self._unwritten_pages:
            change = self._with_unwritten_pages(change)
        self.pending.append(change)

    def _with_unwritten_pages(self, change: Change) -> Change:
        """Extend a write to cover whole pages where a failed sync had left them unwritten."""
        assert change.data is not None
        begin, end = change.offset, change.offset + len(change.data)
        first, last = begin // PAGE_BYTES, (end - 1) // PAGE_BYTES
        if first in self._unwritten_pages:
            begin = first * PAGE_BYTES
        if last in self._unwritten_pages:
            end = min(len(self.visible), (last + 1) * PAGE_BYTES)
        self._unwritten_pages.difference_update(range(first, last + 1))
        return Change(begin, bytes(self.visible[begin:end]))

    def sync(self) -> None:
        for change in self.pending:
            change.apply(self.local)
        self.pending.clear()

    def fail_sync(self) -> None:
        """Model a failed sync: pending writes stay readable, but will not reach the disk.

        Size changes stay pending, because they are in the file system's journal rather than in pages.
        """
        for change in self.pending:
            if change.data is not None:
                end = change.offset + len(change.data)
                self._unwritten_pages.update(range(change.offset // PAGE_BYTES, (end - 1) // PAGE_BYTES + 1))
        self.pending = [change for change in self.pending if change.data is None]

    def after_power_loss(self, survivors: str, rng: Random) -> bytes:
        content = bytearray(self.local)
        part_bytes = {"some sectors": SECTOR_BYTES, "some pages": PAGE_BYTES}.get(survivors)
        probability = rng.choice((0.1, 0.5, 0.9))
        for change in self.pending if survivors != "none" else ():
            for part in change.parts(part_bytes) if part_bytes else (change,):
                if survivors == "all" or rng.random() < probability:
                    part.apply(content)
        return bytes(content)


class NameChange(NamedTuple):
    """A directory change: `path` is linked to `file`, renamed to `to`, or removed if neither is set."""

    path: str
    file: File | None = None
    to: str | None = None

    @property
    def directories(self) -> set[str]:
        return {str(Path(path).parent) for path in (self.path, self.to) if path}

    def apply(self, names: dict[str, File]) -> None:
        if self.file:
            names[self.path] = self.file
        elif (file := names.pop(self.path, None)) and self.to:
            names[self.to] = file


class RecordedDisk:
    """A model of the files below `root`, updated one recorded call at a time."""

    def __init__(self, root: Path, tree: Tree) -> None:
        self._root = str(root)
        self._local = {path: File(content) for path, content in tree.items()}
        self._local |= {f"{parent}/": File() for path in tree for parent in Path(path).parents[:-1]}
        self._visible = dict(self._local)
        self._pending: list[NameChange] = []
        self._open: dict[int, File | str] = {}  # by descriptor: a file, or a directory's path

    def play(self, call: Call) -> bool:
        """Apply a recorded call, and return whether it changes the disk images that a power loss may leave."""
        match call.op:
            case "o":
                self._opened(call)
            case "c":
                self._open.pop(call.fd)
            case "w":
                self._file(call.fd).change(Change(call.offset, call.data))
            case "t":
                self._file(call.fd).change(Change(call.offset, None))
            case "s":
                self._sync(call.fd)
            case "f":
                self._file(call.fd).fail_sync()
            case "u":
                self._rename(NameChange(self._path(call.data)))
            case "r":
                path, to = call.data.split(b"\n")
                self._rename(NameChange(self._path(path), None, self._path(to)))
            case "d":
                self._visible[f"{self._path(call.data)}/"] = made = File()
                self._pending.append(NameChange(f"{self._path(call.data)}/", made))
        return call.op not in "oc" or bool(self._pending)

    def end_process(self) -> None:
        """Model the exit of the process. What it wrote stays in the page cache."""
        self._open.clear()

    def _path(self, path: bytes) -> str:
        return path.decode().removeprefix(self._root).removeprefix("/")

    def _file(self, fd: int) -> File:
        found = self._open[fd]
        return found if isinstance(found, File) else File()  # a directory, whose sync failed: that changes nothing

    def _opened(self, call: Call) -> None:
        path = self._path(call.data)
        if not path or f"{path}/" in self._visible:
            self._open[call.fd] = path or "."
            return
        if path not in self._visible:
            self._rename(NameChange(path, File()))
        file = self._open[call.fd] = self._visible[path]
        if call.offset:
            file.change(Change(0, None))

    def _rename(self, change: NameChange) -> None:
        change.apply(self._visible)
        self._pending.append(change)

    def _sync(self, fd: int) -> None:
        found = self._open[fd]
        if isinstance(found, File):
            found.sync()
            return
        for change in [one for one in self._pending if found in one.directories]:
            change.apply(self._local)
            self._pending.remove(change)

    def after_power_loss(self, survivors: str, rng: Random) -> Tree:
        """Return one disk image that a power loss may leave now. `survivors` selects which unsynced changes persist."""
        names = dict(self._local)
        probability = {"none": 0.0, "all": 1.0}.get(survivors, rng.choice((0.1, 0.5, 0.9)))
        for change in self._pending:
            if rng.random() < probability:
                change.apply(names)
        return _reachable({path: file.after_power_loss(survivors, rng) for path, file in names.items()})

    @property
    def visible(self) -> Tree:
        """The files as a reader sees them now."""
        return _reachable({path: bytes(file.visible) for path, file in self._visible.items()})


def _reachable(tree: Tree) -> Tree:
    """Return the tree without directory entries, and without files whose parent directory was lost."""
    return {
        path: content
        for path, content in tree.items()
        if not path.endswith("/") and all(f"{parent}/" in tree for parent in Path(path).parents[:-1])
    }


def write_tree(root: Path, tree: Tree) -> None:
    """Create the files of `tree` below `root`, which must be empty."""
    for path, content in tree.items():
        (root / path).parent.mkdir(exist_ok=True)
        (root / path).write_bytes(content)


def read_tree(root: Path) -> Tree:
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}

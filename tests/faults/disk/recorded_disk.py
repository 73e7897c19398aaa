"""Plays recorded file calls back, and says which disks a power loss may leave at any point.

Everything that was synced is there; of the rest, any part may be. The rules are harsher than any Linux file system:

- A file's bytes are safe once the file was synced, and its name (created, moved, removed) once the directory was. Until
  then any subset of the changes may be on the disk, in any order. A rename is one change.
- A write may be there in part, by sectors of 512 bytes or pages of 4096. Bytes beside it are never harmed (SQLite calls
  this "powersafe overwrite").
- After a failed sync the kernel forgets that the pages are to be written. Readers still see them, but no later sync
  saves them; only a page that is written again is saved, as a whole.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from random import Random
from typing import NamedTuple

from faults.disk.shim import Call

SECTOR_BYTES, PAGE_BYTES = 512, 4096
SURVIVORS = ("none", "all", "some writes", "some sectors", "some pages")  # of what was not synced
Tree = dict[str, bytes]  # files by their path below the root


class Change(NamedTuple):
    """Bytes written at `offset`. Without data the file was cut or extended to `offset`."""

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
        """The change, cut at multiples of `size`."""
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
        self._forgotten: set[int] = set()  # pages that are in the kernel's memory only, since a sync failed

    def change(self, change: Change) -> None:
        change.apply(self.visible)
        if change.data is not None and self._forgotten:
            change = self._with_forgotten(change)
        self.pending.append(change)

    def _with_forgotten(self, change: Change) -> Change:
        """Writing to a forgotten page saves the whole page."""
        assert change.data is not None
        begin, end = change.offset, change.offset + len(change.data)
        first, last = begin // PAGE_BYTES, (end - 1) // PAGE_BYTES
        if first in self._forgotten:
            begin = first * PAGE_BYTES
        if last in self._forgotten:
            end = min(len(self.visible), (last + 1) * PAGE_BYTES)
        self._forgotten.difference_update(range(first, last + 1))
        return Change(begin, bytes(self.visible[begin:end]))

    def sync(self) -> None:
        for change in self.pending:
            change.apply(self.local)
        self.pending.clear()

    def fail_sync(self) -> None:
        """Changes of size stay pending: they are in the file system's own journal, not in pages."""
        for change in self.pending:
            if change.data is not None:
                end = change.offset + len(change.data)
                self._forgotten.update(range(change.offset // PAGE_BYTES, (end - 1) // PAGE_BYTES + 1))
        self.pending = [change for change in self.pending if change.data is None]

    def after_power_loss(self, survivors: str, rng: Random) -> bytes:
        content = bytearray(self.local)
        part_bytes = {"some sectors": SECTOR_BYTES, "some pages": PAGE_BYTES}.get(survivors)
        likely = rng.choice((0.1, 0.5, 0.9))
        for change in self.pending if survivors != "none" else ():
            for part in change.parts(part_bytes) if part_bytes else (change,):
                if survivors == "all" or rng.random() < likely:
                    part.apply(content)
        return bytes(content)


class NameChange(NamedTuple):
    """A name that is given to a file, moved (`to`), or removed (neither)."""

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
    """The files below `root`, call by call."""

    def __init__(self, root: Path, tree: Tree) -> None:
        self._root = str(root)
        self._local = {path: File(content) for path, content in tree.items()}
        self._local |= {f"{parent}/": File() for path in tree for parent in Path(path).parents[:-1]}
        self._visible = dict(self._local)
        self._pending: list[NameChange] = []
        self._open: dict[int, File | str] = {}  # by descriptor: a file, or a directory's path

    def play(self, call: Call) -> bool:
        """Returns whether a power loss after the call may leave another disk than one before it."""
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
        """The process ends. What it wrote stays in the kernel's memory."""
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
        """One of the disks that may be left now. `survivors`: what is kept of the changes that were not synced."""
        names = dict(self._local)
        likely = {"none": 0.0, "all": 1.0}.get(survivors, rng.choice((0.1, 0.5, 0.9)))
        for change in self._pending:
            if rng.random() < likely:
                change.apply(names)
        return _reachable({path: file.after_power_loss(survivors, rng) for path, file in names.items()})

    @property
    def visible(self) -> Tree:
        """What a reader sees now."""
        return _reachable({path: bytes(file.visible) for path, file in self._visible.items()})


def _reachable(tree: Tree) -> Tree:
    """Drops the directories, and files in a directory whose own name is lost."""
    return {
        path: content
        for path, content in tree.items()
        if not path.endswith("/") and all(f"{parent}/" in tree for parent in Path(path).parents[:-1])
    }


def write_tree(root: Path, tree: Tree) -> None:
    """Creates these files below `root`, which must be empty."""
    for path, content in tree.items():
        (root / path).parent.mkdir(exist_ok=True)
        (root / path).write_bytes(content)


def read_tree(root: Path) -> Tree:
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}

"""Tells the next start how much a damaged store had saved, because a lost write-ahead log leaves a valid, older store.

Invariant: once the daemon has found damage on the disk, the store does not open with less than it had saved by then.

The watermark is the name of an empty file beside the database. Creating that is atomic, and needs no free block. Older
versions ignore the file.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import NamedTuple

from food.core.raft.local_metadata import LocalMetadata, MetadataRows
from food.core.raft.messages import Epoch, Position
from food.core.raft.ready import Save
from food.core.raft.replica_state import Recovered
from food.shared.files.durable import sync_path

PREFIX = "food.db-saved-"  # the recovery steps move food.db*, and so keep the file with its store


class Watermark(NamedTuple):
    """How far a store has come. An older version of the same store compares as less."""

    starts: int
    promised_epoch: int
    renounced: int  # protocol.md, T18
    last_epoch: int
    last_index: int

    @classmethod
    def of(cls, store: Recovered) -> Watermark:
        return cls(store.starts, 0, 0, 0, 0)._with(
            store.member.store, store.promise, store.metadata_rows, store.log.last
        )

    def after(self, save: Save, store_id: str) -> Watermark:
        """Return the watermark of the store once it has committed `save`."""
        last = save.snapshot.at if save.snapshot else None
        if save.entries:
            last = Position(save.entries[-1].epoch, save.entries[-1].index)
        return self._with(store_id, save.promise, save.metadata_rows, last)

    def _with(self, store_id: str, promise: Epoch | None, rows: MetadataRows, last: Position | None) -> Watermark:
        renounced = LocalMetadata.from_rows(store_id, rows).renounced.number if rows else 0
        return Watermark(
            self.starts,
            promise.number if promise else self.promised_epoch,
            renounced or self.renounced,
            last.epoch.number if last else self.last_epoch,
            last.index if last else self.last_index,
        )


def files(directory: Path, store_id: str = "") -> list[Path]:
    """Return the watermark files of the store with this ID, or of any store."""
    return [path for path in directory.glob(f"{PREFIX}*") if path.name.startswith(PREFIX + store_id)]


def write(directory: Path, store_id: str, watermark: Watermark) -> None:
    """Create a durable watermark file. Raises OSError."""
    (directory / "-".join([PREFIX + store_id, *map(str, watermark)])).touch(0o600)
    sync_path(directory)


def read(directory: Path, store_id: str) -> Watermark | None:
    """Return the highest watermark of the store with this ID, or None if it has none."""
    found = []
    for path in files(directory, store_id):
        with contextlib.suppress(ValueError, TypeError):  # food has not made that file
            found.append(Watermark(*map(int, path.name.removeprefix(f"{PREFIX}{store_id}-").split("-"))))
    return max(found, default=None)


def remove(directory: Path, store_id: str) -> None:
    """Delete the watermark files of a store that is whole again. One that remains does no harm."""
    with contextlib.suppress(OSError):
        for path in files(directory, store_id):
            path.unlink()

"""`food salvage`: write a backup file from a store that is damaged, or too large for the daemon to load."""

from __future__ import annotations

import argparse
import contextlib
import heapq
import re
import sqlite3
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from food.client.errors import FoodError
from food.client.keys import ChunkedExport
from food.client.users import parse_users
from food.core.raft.replica_state import LogTooNew
from food.core.state.growth import KEY_BYTES
from food.daemon.storage.damaged_salvage import DamagedSalvage
from food.daemon.storage.errors import StoreBroken, StoreCorrupt
from food.daemon.storage.salvage import DiskRows, Salvage, ScratchFailed
from food.foodctl.backups.save import atomic_create, write
from food.foodctl.data_text import format_value
from food.shared.error_text import install_exception_hooks
from food.shared.files.private_output import make_stdout_private
from food.shared.plurals import pluralize
from food.shared.wire.restore_leases import RESTORE_LEASES

PREFIX = re.compile(rb"/?[^/]*/(?:[^/]*/)?")  # up to two levels: /registry/events/
PREFIXES_SHOWN = 10
PREFIXES_MAX = 10_000  # prefixes tracked; beyond that, the smaller half is discarded
MIB = 1024 * 1024
UNFINISHED_RESTORE = "a restore by foodctl 0.10.0 or older was unfinished, so keys may be missing"


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="food salvage",
        description="Write the keys, leases and users of a stopped node to a file for foodctl restore. Needs"
        " little memory, and changes no key. Beside the file it needs free space of about three times the keys' size.",
        epilog="Example: food salvage /var/lib/food/food /mnt/backup/food.backup",
    )
    parser.add_argument("data_dir", type=Path, help="the directory with food.db")
    parser.add_argument("file", help="the backup file to create; must not exist yet")
    parser.add_argument(
        "--allow-damage",
        action="store_true",
        help="save what can be read from a damaged store, and list the keys that may be wrong; needs space for a copy"
        " of the store, too",
    )
    args = parser.parse_args(argv)
    install_exception_hooks()
    try:
        make_stdout_private("food salvage")  # the summary names keys
        print("\n".join(_salvage(args.data_dir, args.file, allow_damage=args.allow_damage)))
    except StoreCorrupt as error:
        return _failed(f"{error}" if args.allow_damage else f"{error}; with --allow-damage, the rest can be saved")
    except (StoreBroken, LogTooNew, FoodError, OSError) as error:
        return _failed(str(error))
    except (ScratchFailed, sqlite3.Error) as error:
        return _failed(f"the scratch copy beside {args.file} failed: {error}: choose a disk with more free space")
    except KeyboardInterrupt:
        return _failed("interrupted")
    return 0


def _salvage(data_dir: Path, path: str, *, allow_damage: bool) -> list[str]:
    """Write the store in `data_dir` to the backup file `path`, and return the summary lines to print."""
    sizes: dict[bytes, int] = {}
    with (
        atomic_create(path) as file,
        tempfile.TemporaryDirectory(prefix="food-salvage-", dir=Path(path).parent) as scratch,
        contextlib.closing(DiskRows(Path(scratch) / "keys.db")) as rows,
    ):
        store = DamagedSalvage(data_dir, rows, Path(scratch)) if allow_damage else Salvage(data_dir, rows)
        if any(lease_id in RESTORE_LEASES for lease_id, _ in store.leases):
            if not isinstance(store, DamagedSalvage):
                raise StoreCorrupt(f"{store.path} is incomplete: {UNFINISHED_RESTORE}")
            store.losses.append(UNFINISHED_RESTORE)
        keys = ChunkedExport(store.revision, len(rows), _chunks(rows, sizes), store.leases)
        users = parse_users(store.users)
        header = write(keys, file, _warn, users.with_shared_as_root(False) if store.has_temporary_root else users)
    return [
        f"{pluralize(header.keys, 'key')} at revision {header.revision} saved in {path}",
        f"last log entry: epoch {store.last.epoch.number}, index {store.last.index}",
        "of several nodes' files, restore the one with the highest epoch, and then with the highest index",
        "the largest prefixes, as the quota counts them:",
        *(f"{sizes[prefix] / MIB:10,.1f} MiB  {format_value(prefix)}" for prefix in _largest(sizes, PREFIXES_SHOWN)),
        *(_describe_damage(store) if isinstance(store, DamagedSalvage) else ()),
    ]


def _describe_damage(store: DamagedSalvage) -> Iterator[str]:
    yield from (f"DAMAGE: {loss}" for loss in store.losses)
    if store.suspect_keys:
        yield "DAMAGE: these keys were saved as they were read, and may be wrong:"
        yield from (f"  {format_value(key, whole=True)}" for key in sorted(store.suspect_keys))


def _chunks(rows: DiskRows, sizes: dict[bytes, int]) -> Iterator[list[list[Any]]]:
    """Yield each key as a chunk of its own, to save memory, and add its size to `sizes` by prefix.

    A key without a slash is its own prefix.
    """
    for key in rows:
        row = rows[key]
        prefix = found[0] if (found := PREFIX.match(key)) else key
        if prefix not in sizes and len(sizes) >= PREFIXES_MAX:
            for small in _largest(sizes, PREFIXES_MAX)[PREFIXES_MAX // 2 :]:
                del sizes[small]
        sizes[prefix] = sizes.get(prefix, 0) + KEY_BYTES + len(key) + row.size
        yield [row.to_wire(key)]


def _largest(sizes: dict[bytes, int], count: int) -> list[bytes]:
    return heapq.nlargest(count, sizes, key=sizes.__getitem__)


def _warn(text: str) -> None:
    print(f"food salvage: {text}", file=sys.stderr)


def _failed(text: str) -> int:
    _warn(f"{text}; no backup was written")
    return 1

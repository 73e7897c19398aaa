"""Write a snapshot that etcd 3.4 to 3.6 can restore: the keys, leases and users at one revision, without history.

The restored etcd is one empty revision ahead, and compacted up to there. A watcher that has seen every change can
resume, and any other gets "compacted". The snapshot holds no deleted keys, so without the extra revision, a watch that
starts at the last one would silently miss its deletions.

The extra revision is recorded in two ways: as both compaction revisions in `meta`, and as a deletion that has no key.
So etcd's `snapshot status` counts a few more keys than there are.

The file's header needs the number of pages, and changes must be ordered by revision. So food first collects all keys in
a temporary file, and only then sends the snapshot's first byte. The snapshot has no members.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from hashlib import sha256
from typing import Any

import msgpack

from food.etcd_snapshot import auth, records
from food.etcd_snapshot.bolt_writer import PAGE_BYTES, Buckets, Item, count_pages, make_pages
from food.etcd_snapshot.pages import HASH_BYTES
from food.etcd_snapshot.records import LEASE_NUMBER, REVISION_KEY
from food.etcd_snapshot.spool import Spool

CHUNK_BYTES = 256 * 1024
# etcd expects these, too. There is no storageVersion: etcd 3.6 treats such a file as one of 3.5, and upgrades it.
EMPTY_BUCKETS = b"alarm", records.AUTH, records.ROLES, records.USERS, b"cluster", b"members", b"members_removed"


class Writer:
    """A builder of an etcd snapshot: `add` all rows, iterate over `chunks`, then `close`.

    Methods raise NoSpace (spool.py) if the temporary file cannot be written.
    """

    def __init__(self, revision: int, leases: Mapping[int, int], users: Sequence[Any] = (), cluster: str = ""):
        """Start a snapshot of the data at `revision`. The snapshot's own revision is `revision + 1`.

        `leases` maps IDs to TTLs in seconds, and `users` is food's table of users and roles in wire format. `cluster`
        is the ID of the food cluster that has the data.
        """
        self._small = {records.FOOD: {records.MADE: int(time.time()).to_bytes(8)}}  # buckets
        if cluster:
            self._small[records.FOOD][records.CLUSTER] = cluster.encode()
        if users:
            self._small[records.FOOD][records.TABLE] = msgpack.packb(users)
            self._small |= dict(auth.buckets(auth.for_etcd(users)))
        self.revision = revision + 1  # the snapshot's revision
        self.keys = 0
        self.leases = leases
        self._spool = Spool()
        self._pages = 0

    def close(self) -> None:
        self._spool.close()

    def add(self, rows: Iterable[Sequence[Any]]) -> None:
        """Add rows of (key, value, mod revision, create revision, version, lease), in any order."""
        assert not self._pages, "rows cannot be added after the snapshot's size was computed"
        for key, value, revision, created, version, lease in rows:
            assert 1 <= created <= revision < self.revision and version >= 1 and key
            assert not lease or lease in self.leases
            self._spool.add(revision, records.pack_row(key, value, revision, created, version, lease))
            self.keys += 1

    def size(self) -> int:
        """Return the snapshot file's size in bytes. No rows can be added afterwards."""
        self._pages = self._pages or count_pages(self._buckets())
        return self._pages * PAGE_BYTES + HASH_BYTES

    def chunks(self) -> Iterator[bytes]:
        """Yield the snapshot file in chunks. The last chunk is its SHA-256."""
        self.size()
        digest, chunk = sha256(), bytearray()
        for page in make_pages(self._buckets(), self._spool.fetch, self._pages):
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
            digest.update(page)
            chunk += page
        yield bytes(chunk)
        yield digest.digest()

    def _buckets(self) -> Buckets:
        mark = REVISION_KEY.pack(self.revision, b"_", 0)
        leases = {LEASE_NUMBER.pack(number): records.pack_lease(number, s) for number, s in self.leases.items()}
        small = self._small | {records.LEASES: leases, records.META_BUCKET: dict.fromkeys(records.COMPACTED, mark)}
        return {
            **dict.fromkeys(EMPTY_BUCKETS, ()),
            **{name: [(key, len(one), one) for key, one in sorted(found.items())] for name, found in small.items()},
            records.KEYS: self._changes(mark),
        }

    def _changes(self, mark: bytes) -> Iterator[Item]:
        last = number = 0
        for revision, at, size in self._spool.sorted_index():
            last, number = revision, number + 1 if revision == last else 0
            yield REVISION_KEY.pack(revision, b"_", number), size, at
        # `snapshot status` and --bump-revision look only at the last record. No watcher sees a deletion without a key.
        yield mark + records.TOMBSTONE, 0, b""


def writer_from_export(
    revision: int,
    keys: int,
    leases: Iterable[Sequence[int]],
    chunks: Iterable[Iterable[Any]],
    users: Sequence[Any] = (),
    cluster: str = "",
) -> Writer:
    """Return a snapshot Writer filled from an export (all of food's keys at `revision`). The caller must close it.

    `chunks` yields the rows in batches, and `keys` is their expected total. Each lease is [ID, TTL in ms], and `users`
    is food's table of users and roles in wire format.
    """
    with ExitStack() as stack:
        seconds = {number: -(-ms // 1000) for number, ms in leases}
        writer = stack.enter_context(closing(Writer(revision, seconds, users, cluster)))
        for rows in chunks:
            writer.add(rows)
        assert writer.keys == keys, f"the export had {writer.keys} keys, but had announced {keys}"
        stack.pop_all()
    return writer

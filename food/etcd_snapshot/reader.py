"""Read and validate a snapshot of etcd 3.4 to 3.6. The file is untrusted input.

The file has every change since etcd's last compaction, oldest first. `read` goes through them once, and remembers where
each key's last value is. Values stay in the file. This module knows none of food's limits.

The store's revision is the largest of 1, the last change's revision, and the two compaction revisions.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from hashlib import sha256
from struct import Struct
from typing import IO
from zlib import crc32

from food.etcd_snapshot import records
from food.etcd_snapshot.auth import Permission, User, role_of, user_of
from food.etcd_snapshot.bolt_reader import Bolt, Element, newest_meta
from food.etcd_snapshot.pages import HASH_BYTES, MAGIC, PAGE_HEADER, CorruptFile, Meta
from food.etcd_snapshot.records import REVISION_KEY, Row, as_number, fields

FILE_BYTES_MAX = 128 * 1024**3  # etcd advises 8 GiB at most
INDEX_BYTES_MAX = 4 * 1024**3  # of memory for the keys: about 17 million short ones
KEY_BYTES = 200  # memory overhead per key in the index
LEASES_MAX = 1_000_000
AUTH_BYTES_MAX = 4 * 1024 * 1024  # of all users, and of all roles
READ_BYTES = 1024 * 1024
PROGRESS_RECORDS = 4_096
CHANGED = "it was changed while it was read"

BIG_ENDIAN_MAGIC = MAGIC.to_bytes(4, "big")  # bbolt writes numbers in the byte order of its machine
_BUCKETS = records.KEYS, records.LEASES, records.META_BUCKET, records.AUTH, records.USERS, records.ROLES, records.FOOD
_ENTRY = Struct("=QIIqqqq")  # the value's position, size and CRC; revision, created, version, lease

Progress = Callable[[int, int], None]  # (done, total)


class InvalidSnapshot(ValueError):
    """The file cannot be read as an etcd snapshot: it is none, or it is damaged, unsupported or too large."""


class _File:
    """A file that is read with pread. With mmap, a file that shrinks meanwhile would kill the process."""

    def __init__(self, file: IO[bytes], name: str):
        self.name, self._file, self._start = name, file, file.tell()
        self.stamp = self.stamp_now()
        self.size = self.stamp[0] - self._start

    def stamp_now(self) -> tuple[int, int]:
        status = os.fstat(self._file.fileno())
        return status.st_size, status.st_mtime_ns

    def read_up_to(self, at: int, size: int) -> bytes:
        return os.pread(self._file.fileno(), size, self._start + at)

    def read_exactly(self, at: int, size: int) -> bytes:
        if len(data := self.read_up_to(at, size)) != size:
            raise CorruptFile(CHANGED)
        return data


@dataclass
class Snapshot:
    """A parsed snapshot: the data that etcd would serve after restoring it. The file must stay open."""

    revision: int
    digest: bytes  # SHA-256, computed even if the file has none
    has_hash: bool
    leases: dict[int, int]  # TTL in seconds, by lease ID
    auth_enabled: bool
    users: dict[bytes, User]
    roles: dict[bytes, list[Permission]]
    created_s: int | None  # Unix time; set if food wrote this snapshot, or one from which its etcd was restored
    table: bytes  # food's users and roles at that time, packed; or empty
    cluster: str  # the ID of that food cluster; or empty
    _file: _File = field(repr=False)
    _index: dict[bytes, bytes] = field(repr=False)  # an _ENTRY for each key

    def __post_init__(self) -> None:
        self._keys = sorted(self._index)

    @property
    def keys(self) -> int:
        return len(self._keys)

    def sizes(self) -> Iterator[tuple[bytes, int, int]]:
        """Yield (key, value size, lease) in key order, without reading the file."""
        for key in self._keys:
            _, size, _, _, _, _, lease = _ENTRY.unpack(self._index[key])
            yield key, size, lease

    def rows(self) -> Iterator[Row]:
        """Yield (key, value, mod revision, create revision, version, lease) in key order, reading values from the file.

        Raise InvalidSnapshot if a value's length or CRC differs from when the file was validated. Other changes to the
        file are not detected.
        """
        for key in self._keys:
            at, size, crc, revision, created, version, lease = _ENTRY.unpack(self._index[key])
            value = self._file.read_up_to(at, size)
            if len(value) != size or crc32(value) != crc:
                raise _damaged(self._file.name, CHANGED)
            yield key, value, revision, created, version, lease


def has_snapshot_magic(beginning: bytes) -> bool:
    """Return whether a file's first bytes (at least 20) contain bbolt's magic number, in either byte order."""
    return beginning[PAGE_HEADER.size : PAGE_HEADER.size + 4] in (MAGIC.to_bytes(4, "little"), BIG_ENDIAN_MAGIC)


def read(file: IO[bytes], name: str, progress: Progress | None = None) -> Snapshot:
    """Validate and index the snapshot in a regular file, starting at the file's current position.

    Raise InvalidSnapshot, with a message that begins with `name`, if it cannot be used. A file without a trailing
    SHA-256 is accepted, although most damage to it goes unnoticed: see `has_hash`. `progress` gets (done, total).
    """
    source = _File(file, name)
    if not has_snapshot_magic(source.read_up_to(0, PAGE_HEADER.size + 4)):
        raise InvalidSnapshot(f"{name} is not a snapshot of etcd: `etcdctl snapshot save` makes one")
    if source.read_up_to(PAGE_HEADER.size, 4) == BIG_ENDIAN_MAGIC:
        raise InvalidSnapshot(
            f"{name} is a snapshot of etcd from a big-endian machine, such as s390x, and food reads only little-endian"
            " ones: copy the keys to an etcd on a little-endian machine with `etcdctl make-mirror`, and take a snapshot"
            " there"
        )
    if source.size > FILE_BYTES_MAX:
        raise InvalidSnapshot(
            f"{name} is larger than the limit of {FILE_BYTES_MAX // 2**30} GiB: compact and defragment etcd,"
            " then take a new snapshot"
        )
    try:
        return _read(source, progress or (lambda done, total: None))
    except CorruptFile as error:
        raise _damaged(name, str(error)) from None


def _damaged(name: str, how: str) -> InvalidSnapshot:
    return InvalidSnapshot(f"{name} is damaged or incomplete: {how}; copy it again, or use another snapshot")


def _read(file: _File, progress: Progress) -> Snapshot:
    meta = newest_meta(file.read_up_to)
    has_hash = _has_hash(file.size, meta)
    # Both passes read about the whole file. The second takes longer, but how much depends on the size of the values.
    digest = _digest(file, has_hash, lambda done: progress(done // 10, file.size))
    bolt = Bolt(file.read_exactly, meta, _BUCKETS)
    if not {records.KEYS, records.META_BUCKET} <= bolt.buckets.keys():
        raise InvalidSnapshot(f"{file.name} is not a snapshot of etcd: it is the bbolt file of another program")
    leases = _leases(bolt.take(records.LEASES), file.name)
    revision, index = _keys(
        bolt.take(records.KEYS), leases, file.name, lambda done: progress((file.size + 9 * done) // 10, file.size)
    )
    marks = [_revision(value) for _, key, value, _ in bolt.take(records.META_BUCKET) if key in records.COMPACTED]
    enabled = [value for _, key, value, _ in bolt.take(records.AUTH) if key == records.AUTH_ENABLED]
    if enabled not in ([], [b"\0"], [b"\1"]):
        raise CorruptFile("the snapshot's authEnabled record is neither true nor false")
    users = {name: user_of(found) for name, found in _auth_records(bolt.take(records.USERS), "users", file.name)}
    roles = {name: role_of(found) for name, found in _auth_records(bolt.take(records.ROLES), "roles", file.name)}
    own = {key: value for _, key, value, _ in bolt.take(records.FOOD) if key in records.FOOD_RECORDS}
    created_s = int.from_bytes(own[records.MADE][:8]) if records.MADE in own else None
    if file.stamp_now() != file.stamp:
        raise CorruptFile(CHANGED)
    # Compaction removes a deletion even if it is the last change. Then only the compaction marks hold the revision.
    revision, auth = max(1, revision, *marks), (enabled == [b"\1"], users, roles)
    table = own.get(records.TABLE, b"")
    cluster = own.get(records.CLUSTER, b"").decode(errors="replace")
    return Snapshot(revision, digest, has_hash, leases, *auth, created_s, table, cluster, file, index)


def _has_hash(size: int, meta: Meta) -> bool:
    """Return whether the file's size implies a trailing SHA-256. Raise CorruptFile if the size is impossible.

    etcd's database file may be longer than its used pages, but only by whole pages.
    """
    if size < meta.pages * meta.page_bytes:
        raise CorruptFile(f"the etcd snapshot file ends after {size:,} of {meta.pages * meta.page_bytes:,} bytes")
    if size % meta.page_bytes not in (0, HASH_BYTES):
        raise CorruptFile("the snapshot's SHA-256 is cut off, or something was appended")
    return size % meta.page_bytes == HASH_BYTES


def _digest(file: _File, has_hash: bool, progress: Callable[[int], None]) -> bytes:
    digest, end = sha256(), file.size - HASH_BYTES * has_hash
    for at in range(0, end, READ_BYTES):
        digest.update(file.read_exactly(at, min(READ_BYTES, end - at)))
        progress(at)
    if has_hash and file.read_exactly(end, HASH_BYTES) != digest.digest():
        raise CorruptFile("the snapshot's SHA-256 does not match its contents")
    return digest.digest()


def _revision(revision_key: bytes) -> int:
    if len(revision_key) == REVISION_KEY.size:
        revision, between, _ = REVISION_KEY.unpack(revision_key)
        if revision >= 0 and between == b"_":
            return int(revision)
    raise CorruptFile("the snapshot has a malformed revision number")


def _keys(
    changes: Iterator[Element], leases: dict[int, int], name: str, progress: Callable[[int], None]
) -> tuple[int, dict[bytes, bytes]]:
    """Replay the key bucket's changes, and return the last revision and an index of the keys that still exist.

    The index maps each key to its packed metadata and its value's position in the file. Raise CorruptFile for an
    inconsistent change, and InvalidSnapshot if the index would need too much memory.
    """
    index: dict[bytes, bytes] = {}
    revision = index_bytes = done = 0
    for count, (_, revision_key, record, at) in enumerate(changes):
        revision = _revision(
            revision_key[: REVISION_KEY.size]
            if revision_key[REVISION_KEY.size :] == records.TOMBSTONE
            else revision_key
        )
        key, (start, end), changed, created, version, lease = records.parse_key_value(record)
        if len(revision_key) > REVISION_KEY.size:
            if index.pop(key, None):
                index_bytes -= KEY_BYTES + len(key)
        elif record:  # `snapshot restore --bump-revision` leaves an empty one
            if not (key and 1 <= created <= changed == revision and version >= 1):
                raise CorruptFile(
                    f"the snapshot's record of revision {revision} has an invalid key, revision or version"
                )
            if key not in index and (index_bytes := index_bytes + KEY_BYTES + len(key)) > INDEX_BYTES_MAX:
                raise InvalidSnapshot(
                    f"{name} has too many keys: more than {len(index):,} of them exceed the limit of"
                    f" {INDEX_BYTES_MAX // 2**30} GiB of memory. Delete some in etcd, and compact"
                )
            lease = lease if lease in leases else 0  # etcd, too, keeps a key whose lease it does not find
            index[key] = _ENTRY.pack(
                at + start, end - start, crc32(record[start:end]), revision, created, version, lease
            )
        done += len(record)
        if not count % PROGRESS_RECORDS:
            progress(done)
    return revision, index


def _leases(found: Iterator[Element], name: str) -> dict[int, int]:
    leases: dict[int, int] = {}
    for _, key, record, _ in found:
        lease = dict(fields(record))
        number = as_number(lease.get(1, 0))
        if not number or key != records.LEASE_NUMBER.pack(number):
            raise CorruptFile("a lease in the snapshot has an ID that is 0, or differs from its record's key")
        if len(leases) == LEASES_MAX:
            raise InvalidSnapshot(
                f"{name} has more than {LEASES_MAX:,} leases, too many to import: revoke some in etcd"
            )
        leases[number] = as_number(lease.get(2, 0))
    return leases


def _auth_records(found: Iterator[Element], what: str, name: str) -> Iterator[tuple[bytes, list[records.Field]]]:
    size = 0
    for _, key, record, _ in found:
        size += KEY_BYTES + len(key) + len(record)
        if size > AUTH_BYTES_MAX:
            raise InvalidSnapshot(f"{name} has more than {AUTH_BYTES_MAX // 2**20} MiB of {what}: delete some in etcd")
        yield key, fields(record, AUTH_BYTES_MAX // 16)

"""Backups in which each key has a lease of its own, as in a cache. Restoring one is the fastest way to many leases."""

from food.foodctl.backups.file import BackupHeader, Reader, Writer

PREFIX = "cache/"


def lease_ids(count):
    """Return distinct IDs that are scattered over the whole range, in order."""
    return sorted(number * 0x9E3779B97F4A7C15 % 2**64 - 2**63 for number in range(1, count + 1))


def write_backup(path, count, ttl_ms):
    ids = lease_ids(count)
    with open(path, "wb") as file:
        header = BackupHeader(2, count, "2026-01-01T00:00:00+00:00")
        writer = Writer(file, header, leases=[(lease_id, ttl_ms) for lease_id in ids])
        writer.add([(f"{PREFIX}{at:09}".encode(), b"v", 2, 2, 1, lease_id) for at, lease_id in enumerate(ids)])
        writer.finish()


def read_backup(path):
    """Return a backup's TTLs by lease ID, and its rows."""
    with open(path, "rb") as file:
        reader = Reader(file, str(path))
        return reader.leases, [row for rows in reader.chunks() for row in rows]


def copy_with_ttl(path, target, ttl_ms):
    with open(path, "rb") as file, open(target, "wb") as copy:
        reader = Reader(file, str(path))
        writer = Writer(copy, reader.header, reader.users, [(lease_id, ttl_ms) for lease_id in reader.leases])
        for rows in reader.chunks():
            writer.add(rows)
        writer.finish()

"""The few keys that clients overwrite and delete, and the oracles for them.

Each update is a transaction that also creates a key of its own. Any later read shows that key's revision, so the
clients learn the whole history of the shared keys even if replies are lost.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from search.harm import WrongEvents, WrongRead

SHARED_KEYS = (b"v1", b"v2")


class Version(NamedTuple):
    """What an update has left of a key."""

    revision: int
    value: bytes | None  # None after a deletion
    has_lease: bool  # then the key may have been deleted at any later revision

    @property
    def must_exist(self) -> bool:
        return self.value is not None and not self.has_lease

    def matches(self, row_revision: int | None) -> bool:
        """Return whether a client may see a row of this revision, or with None, no row."""
        if row_revision is None:
            return not self.must_exist
        return self.value is not None and row_revision == self.revision


NEVER_WRITTEN = Version(0, None, has_lease=False)


class SharedKeys:
    def __init__(self) -> None:
        self.compacted = 0  # the newest revision up to which a compaction was requested
        self._requested: dict[bytes, tuple[tuple[bytes, ...], Version]] = {}  # by the update's own key
        self._versions: dict[bytes, list[Version]] = {key: [] for key in SHARED_KEYS}

    def operations(self, own_key: bytes, keys: tuple[bytes, ...], value: bytes | None, lease_id: int) -> list[Any]:
        """Record an update, and return the operations of its transaction."""
        self._requested[own_key] = keys, Version(0, value, bool(lease_id))
        changes = [["del", key] if value is None else ["put", key, value, lease_id] for key in keys]
        return [["put", own_key, b"", 0], *changes]

    def on_write_seen(self, own_key: bytes, revision: int) -> None:
        keys, version = self._requested.pop(own_key, ((), NEVER_WRITTEN))
        for key in keys:
            self._versions[key].append(version._replace(revision=revision))

    def _at(self, key: bytes, revision: int) -> Version:
        return max((version for version in self._versions[key] if version.revision <= revision), default=NEVER_WRITTEN)

    def check_rows(self, row_revisions: dict[bytes, int], revision: int, end: bytes) -> None:
        for key in SHARED_KEYS:
            if key < end and not self._at(key, revision).matches(row_revisions.get(key)):
                raise WrongRead(f"a read at revision {revision} has the wrong version of {key.decode()}")

    def check_event(self, key: bytes, value: bytes | None, revision: int) -> None:
        former, version = self._at(key, revision - 1), self._at(key, revision)
        is_requested = (version.revision, version.value) == (revision, value)
        is_lease_end = value is None and version == former and former.has_lease
        if not (is_requested or is_lease_end) or (value is None and former.value is None):
            raise WrongEvents(f"a watch invents a change of {key.decode()} at revision {revision}")

    def check_previous_row(self, key: bytes, row: list[Any] | None, revision: int) -> None:
        if row is None and revision <= self.compacted:
            return
        if not self._at(key, revision - 1).matches(row and row[2]):
            raise WrongEvents(f"a watch has the wrong previous row of {key.decode()} at revision {revision}")

    def changes(self, after: int, revision: int) -> list[tuple[bytes, int]]:
        """Return the key and revision of each change that a watch must report between two revisions."""
        return [
            (key, version.revision)
            for key, versions in self._versions.items()
            for version in versions
            if after < version.revision <= revision
            and (version.value is not None or self._at(key, version.revision - 1).must_exist)
        ]

# Made by deploy/sync-client from food/aio/keys.py: change that file.
"""Reads, writes, transactions and watches."""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from operator import index
from typing import Any, NamedTuple, Self, SupportsIndex

from food.client.channels import Channels, Settings
from food.client.conditions import Checkable, Text, at_revision, to_bytes
from food.client.endpoints import default_endpoints
from food.client.errors import (
    BadRequest,
    Compacted,
    CompareFailed,
    LeaseLost,
    OlderNode,
    OutcomeUnknown,
    ProtocolError,
    Refused,
    Unavailable,
)
from food.client.listing import (
    LEGACY_LIST_KEYS,
    PAGE_KEYS,
    ROW,
    WHOLE_ROW,
    Changes,
    Event,
    Item,
    LeaseInfo,
    Listed,
    Page,
    Row,
    Snapshot,
    parse_changes,
    parse_lease_info,
    parse_legacy_list,
    parse_page,
    parse_row,
    parse_rows,
    span,
)
from food.client.retry import WATCH_S, Request
from food.client.text import display_text
from food.client.transaction import Delete, Get, Operation, Put, Txn, parse_txn_reply, txn_args
from food.shared.plurals import pluralize

TIMEOUT_S = 10.0
STOOD_STILL_S = 1.0  # if a request takes so much longer than its limit, this process stood still
SNAPSHOT_TRIES = 4  # and one more
DELETED_KEYS_MAX = 5_000  # by one command: every node applies it in one go


class Export(NamedTuple):
    """Keys at one revision, fetched while you iterate."""

    revision: int
    keys: int
    items: Iterator[Item]


class ChunkedExport(NamedTuple):
    """An export as the servers send it. A row is [key, value, revision]; in a whole one, created, version and lease
    follow."""

    revision: int
    keys: int
    pieces: Iterator[list[list[Any]]]
    leases: Sequence[Sequence[int]] = ()  # of a whole one: [number, ttl_ms]
    name: str = ""


class Keys:
    """The store's keys. Every method may raise a FoodError (food/client/errors.py)."""

    def __init__(
        self,
        endpoints: Sequence[str] | None = None,
        timeout_s: float = TIMEOUT_S,
        node_id: str | None = None,
        key_file: str | None = None,
    ):
        """Without `endpoints` the client uses FOOD_ENDPOINTS, or else the food on this machine.

        `key_file` comes from `foodctl client-key`. Without it the client uses FOOD_KEY_FILE, or else asks the food on
        this machine for the keys. Raises Unavailable, ValueError.
        """
        self.timeout_s = timeout_s
        self._channels = Channels(Settings(endpoints or default_endpoints(node_id), node_id, key_file))
        self._cluster = ""  # its name, once there was a watch

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections, and the client's sessions if the servers answer quickly. It cannot be used again."""
        self._channels.close()

    # --- One key ---

    def put(self, key: Text, value: Text, *, lease: SupportsIndex = 0, only_if: Checkable | int | None = None) -> int:
        """Sets a key and returns its new revision.

        The key is deleted when its lease ends. Without a lease it never expires.

        `only_if` makes the write conditional: a Term that must still be held, an Item that must not have changed, a
        Condition, or this key's expected revision (0: the key is absent). Raises CompareFailed if it does not hold.
        """
        if only_if is None and not lease:
            return self._revision(Request("w", "put", (to_bytes(key), to_bytes(value))))
        return (self._write(Put(key, value, lease), only_if)).revision

    def delete(self, key: Text, *, only_if: Checkable | int | None = None) -> int:
        """Deletes a key. Returns the revision of the deletion, or 0 if the key was absent. `only_if`: see `put`."""
        if only_if is None:
            return self._revision(Request("w", "del", (to_bytes(key),)))
        done = self._write(Delete(key), only_if)
        return done.revision if done.answers != [0] else 0

    def cas(self, key: Text, expected_revision: int, value: Text) -> int:
        """Writes only if the key is at the expected revision (0: absent). Otherwise raises CompareFailed."""
        return self._revision(Request("w", "cas", (to_bytes(key), expected_revision, to_bytes(value))))

    def get(self, key: Text, stale: bool = False, *, at: int | None = None) -> Row | None:
        """Returns the latest acknowledged value, or None. With `stale`, any node answers, and the value may be old.

        `at` reads the key as of an older revision, so `at=event.revision - 1` shows the value that a change replaced.
        Raises Compacted if the servers no longer have that revision.
        """
        if at is not None:
            if at <= 0:
                return None  # nothing was written yet
            first, _ = span(key)
            found = parse_page(self._list("rows", (first, first + b"\0", 1, False, at), stale), first).items
            return Row(*found[0][1:]) if found else None
        return parse_row(self._run(Request("s" if stale else "r", "get", (to_bytes(key),))))

    # --- Several keys ---

    def txn(
        self,
        when: Sequence[Checkable] = (),
        then: Sequence[Operation] = (),
        otherwise: Sequence[Operation] = (),
    ) -> Txn:
        """Runs `then` if all conditions hold, else `otherwise`: atomically, under one revision.

        The result is true if the conditions held. `when` takes what `only_if` of `put` takes, except a revision.
        """
        answer = self._run(Request("w", "txn", txn_args(when, then, otherwise)))
        return parse_txn_reply(answer, then, otherwise)

    def snapshot(self, prefix: Text = "") -> Snapshot:
        """All keys with this prefix as they were at one revision: `items, revision = food.snapshot("settings/")`.

        It is always complete. A watch after this revision misses nothing.
        """
        cluster = self._cluster  # its name from before the keys are read: it must not be a newer cluster's
        if not cluster:
            with suppress(BadRequest):  # from an older node, which knows no watches
                cluster = (self._begin()).cluster
        found = Snapshot(*self._listed(*span(prefix)))
        found.cluster = cluster
        return found

    def _listed(self, start: bytes, end: bytes, limit: int = sys.maxsize) -> Listed:
        """Pages take the fewest requests. But if much is written meanwhile, the servers may forget their revision. That
        of an export is kept until this client has read it.
        """
        for _ in range(SNAPSHOT_TRIES):
            with suppress(Compacted):
                return self._pages(start, end, limit)
            with suppress(OlderNode, Refused):  # the node cannot do this, or another one has become primary
                export = self.export(keys=(start, end))
                items = []
                for item in export.items:
                    items.append(item)
                    if len(items) == limit:
                        break
                return Listed(items, export.revision)
        return self._pages(start, end, limit)

    def _pages(self, start: bytes, end: bytes, limit: int) -> Listed:
        """Raises Compacted."""
        items, page = list[Item](), Page([], start, 0)
        while page.next is not None and len(items) < limit:
            page = self._page(page.next, end, min(limit - len(items), PAGE_KEYS), page.revision)
            items += page.items
        return Listed(items, page.revision)

    def export(self, stale: bool = False, keys: tuple[bytes, bytes] | tuple[()] = ()) -> Export:
        """All keys without a lease at one revision, fetched as you iterate, so they need not fit into memory.

        `keys=(start, end)` selects the keys from `start` up to but excluding `end`, including those with a lease.

        The iteration raises Refused if the primary changes, or if you pause for 10 s: start again. With `stale`, the
        one node that the client knows answers, and its keys may be old.
        """
        match self._list("export", keys, stale):
            case [str(name), int(revision), int(count)]:
                return Export(revision, count, self._exported_items(name, stale))
        raise ProtocolError("export was answered without a name, a revision and a number of keys")

    def _exported_items(self, name: str, stale: bool) -> Iterator[Item]:
        for rows in self._pieces(name, stale, ROW):
            for key, value, revision in rows:
                yield Item(key, value, revision)

    def export_pieces(self, stale: bool = False, whole: bool = False) -> ChunkedExport:
        """As `export`, for backups: many rows at a time. `whole` adds the leases, their keys, and all fields."""
        match self._list("export", ("whole",) if whole else (), stale):
            case [str(name), int(revision), int(count)] if not whole:
                return ChunkedExport(revision, count, self._pieces(name, stale, ROW), (), name)
            case [str(name), int(revision), int(count), leases] if whole:
                return ChunkedExport(
                    revision, count, self._pieces(name, stale, WHOLE_ROW), parse_rows(leases, (int, int)), name
                )
        raise ProtocolError("export was answered without a name, a revision and a number of keys")

    def keep_export(self, name: str, stale: bool = False) -> None:
        """Gives you 10 s more until the next piece of `export_pieces`."""
        with suppress(Refused):  # there is no piece 0
            self._list("export", (name, 0), stale)

    def _pieces(self, name: str, stale: bool, types: Sequence[type]) -> Iterator[list[list[Any]]]:
        number = 1
        while rows := parse_rows(self._list("export", (name, number), stale), types):
            yield rows
            number += 1

    def items(
        self,
        prefix: Text = b"",
        *,
        start: Text = b"",
        end: Text | None = None,
        limit: int | None = None,
        keys_only: bool = False,
        stale: bool = False,
        at: int | None = None,
    ) -> Iterator[Item]:
        """Iterates in order over at most `limit` keys with this prefix, from `start` up to but excluding `end`.

        With `keys_only` the values are not fetched, and are b"".

        The keys are fetched page by page, all at one revision. If you take so long that the servers drop that revision,
        the rest comes from the current one; `range` and `snapshot` never mix revisions. With `stale`, any node answers,
        and each page may be from another revision. `at`: see `get`.
        """
        first, stop = span(prefix, start, end, limit)
        most = sys.maxsize if limit is None else limit
        if at is None:
            return self._items(first, stop, most, keys_only, stale)
        return self._items_at(at, first, stop, most, keys_only, stale)

    def _items_at(
        self, revision: int, start: bytes, end: bytes, limit: int, keys_only: bool, stale: bool
    ) -> Iterator[Item]:
        following = start if revision > 0 else None
        while following is not None and limit > 0:
            body = following, end, min(limit, PAGE_KEYS), keys_only, revision
            page = parse_page(self._list("rows", body, stale), following)
            yield from page.items
            following, limit = page.next, limit - len(page.items)

    def _items(self, start: bytes, end: bytes, limit: int, keys_only: bool, stale: bool) -> Iterator[Item]:
        following: bytes | None = start
        revision = 0
        while following is not None and limit > 0:
            size = min(limit, PAGE_KEYS)
            try:
                page = self._page(following, end, size, revision, keys_only, stale)
            except Compacted:
                page = self._page(following, end, size, 0, keys_only, stale)
            yield from page.items
            following, revision, limit = page.next, page.revision, limit - len(page.items)

    def _page(
        self, start: bytes, end: bytes, limit: int, revision: int = 0, keys_only: bool = False, stale: bool = False
    ) -> Page:
        """`revision` 0: the newest."""
        body = (start, end, limit, keys_only, 0 if stale else revision)
        return parse_page(self._list("rows", body, stale), start)

    def range(self, prefix: Text, limit: int | None = None, stale: bool = False) -> list[Item]:
        """All keys with this prefix, or the first `limit`, as they were at one revision. `stale`: see `items`."""
        first, stop = span(prefix, limit=limit)
        try:
            if stale:
                return list(self.items(prefix, limit=limit, stale=True))
            return (self._listed(first, stop, sys.maxsize if limit is None else limit)).items
        except OlderNode:  # while a cluster is upgraded, applications go on if the older way gives them all keys
            most = LEGACY_LIST_KEYS if limit is None else min(limit, LEGACY_LIST_KEYS)
            rows = self._run(Request("s" if stale else "r", "range", (to_bytes(prefix), most)))
            items = parse_legacy_list(rows, limit)
            if items is None:
                raise
            return items

    def count(self, prefix: Text = b"", *, start: Text = b"", end: Text | None = None, stale: bool = False) -> int:
        """Returns how many keys `items` would find, in one read."""
        count = self._list("count", span(prefix, start, end), stale)
        if type(count) is not int:
            raise ProtocolError("count was answered without a number")
        return count

    def revision(self) -> int:
        """Returns the store's current revision."""
        return (self._page(b"", b"", 1)).revision

    def delete_all(self, prefix: Text) -> int:
        """Deletes all keys with this prefix, and returns how many. Many keys take several revisions."""
        start, end = span(prefix)
        page, deleted = Page([], start, 0), 0
        try:
            while page.next is not None:
                page = self._page(page.next, end, DELETED_KEYS_MAX, keys_only=True)
                if page.items:
                    keys = [page.items[0].key, page.items[-1].key + b"\0"]
                    answer = self._run(Request("w", "txn", ([], [["del", *keys]], [])))
                    deleted += sum(parse_txn_reply(answer, [Delete(prefix)], []).answers or [])
        except Unavailable as error:  # which would mean that nothing was changed
            if not deleted:
                raise
            raise OutcomeUnknown(f"{error}; {pluralize(deleted, 'key')} deleted before") from None
        return deleted

    def compact(self, revision: int) -> None:
        """Forgets the history before this revision: it can no longer be read or watched."""
        self._revision(Request("w", "compact", (revision,)))

    # --- Watches ---

    def watch(
        self,
        prefix: Text = "",
        *,
        start: Text = b"",
        end: Text | None = None,
        after: int | None = None,
        cluster: str = "",
        exact: bool = False,
    ) -> Iterator[Event]:
        """Yields every change of the keys that `items` would find, in order. With `exact`, `prefix` is a single key.

        `after` is a revision that a snapshot or an earlier event gave you (`event.after`): no later change is missed.
        Without it, the watch begins when the iteration does. Any node answers, so a watch survives a failover.
        If you save the revision, save its `cluster` too, and pass both: the number means nothing in a cluster that has
        been founded again.

        Raises Compacted if the changes after that revision are gone: take a new snapshot, and watch from there.
        """
        while True:
            changes = self.changes(prefix, start=start, end=end, after=after, exact=exact, cluster=cluster)
            yield from changes.events
            after, cluster = changes.revision, changes.cluster

    def changes(
        self,
        prefix: Text = "",
        *,
        start: Text = b"",
        end: Text | None = None,
        after: int | None = None,
        exact: bool = False,
        cluster: str = "",
    ) -> Changes:
        """One step of a watch: what has changed after a revision, as soon as something has, or nothing after a second.

        Without `after`, it returns at once, with the revision to start at. To continue, pass the revision and `cluster`
        of the last answer: after a disaster, another cluster may have the same number.
        """
        first, stop = span(prefix, start, end)
        if after is None:
            return self._begin()
        cluster = cluster or self._cluster or (self._begin()).cluster
        try:
            return parse_changes(self._told(cluster, first, first + b"\0" if exact else stop, after), cluster)
        except Compacted:
            self._cluster = ""  # the servers say this also if the cluster was founded anew: ask for its name again
            raise

    def _begin(self) -> Changes:
        """No changes, but the cluster's name: a revision means something only together with it."""
        changes = parse_changes(self._told(b"", b""))
        self._cluster = changes.cluster
        return changes

    def _told(self, *args: Any) -> Any:
        timeout_s = WATCH_S + self.timeout_s  # the servers take the first part when nothing changes
        while True:
            began = time.monotonic()
            try:
                return self._run(Request("e", "", args), timeout_s)
            except Unavailable:
                if time.monotonic() - began < timeout_s + STOOD_STILL_S:
                    raise  # otherwise this process stood still meanwhile, so nobody was asked for so long

    # --- Leases. food/aio/leases.py keeps them alive. ---

    def grant(self, ttl_s: float, *, number: int = 0) -> int:
        """Creates a lease and returns its number, by default a random one. It expires after `ttl_s` unless renewed."""
        number = number or random.getrandbits(62) + 1
        self._run(Request("w", "grant", (number, round(ttl_s * 1000))))
        return number

    def renew(self, lease: SupportsIndex, timeout_s: float | None = None) -> float:
        """Resets the lease to its full time to live, and returns that time in seconds. Raises LeaseLost."""
        ttl_ms = self._run(Request("r", "renew", (index(lease),)), timeout_s)
        if not ttl_ms:
            raise LeaseLost(f"lease {index(lease)} has ended")
        return float(ttl_ms / 1000)

    def revoke(self, lease: SupportsIndex, timeout_s: float | None = None) -> int:
        """Revokes the lease and deletes its keys. Returns the store's revision. Raises LeaseLost."""
        return self._revision(Request("w", "revoke", (index(lease),)), timeout_s)

    def leases(self) -> list[int]:
        """The numbers of all leases."""
        match self._list("leases", (), False):
            case [*numbers] if all(type(number) is int for number in numbers):
                return numbers
        raise ProtocolError("leases was answered without numbers")

    def lease_info(self, lease: SupportsIndex) -> LeaseInfo | None:
        """Returns the lease's times and keys, or None if it has expired or was revoked."""
        return parse_lease_info(self._list("lease", (index(lease),), False))

    # --- Inside ---

    def _write(self, op: Put | Delete, only_if: Checkable | int | None) -> Txn:
        """Raises CompareFailed."""
        if only_if is None:
            return self.txn(then=[op])
        try:
            condition = (at_revision(op.key, only_if) if isinstance(only_if, int) else only_if).unchanged()
        except AttributeError:
            kind = type(only_if).__name__
            raise BadRequest(f"only_if takes a revision, a Term, an Item or a condition, not {kind}") from None
        done = self.txn([condition], [op], [Get(condition.key)])
        if not done:
            row = done.answers[0] if done.answers else self.get(condition.key)
            found = row.revision if row else 0
            where = f"at revision {found}" if found else "absent"
            raise CompareFailed(
                f"{display_text(to_bytes(op.key))}: refused, since {display_text(to_bytes(condition.key))} is {where}",
                found,
            )
        return done

    def _revision(self, request: Request, timeout_s: float | None = None) -> int:
        revision = self._run(request, timeout_s)
        if type(revision) is not int:
            raise ProtocolError(f"{request} was answered without a revision")
        return revision

    def _list(self, op: str, args: tuple[Any, ...], stale: bool) -> Any:
        try:
            return self._run(Request("s" if stale else "r", op, args))
        except BadRequest as error:  # the arguments are right: `span` has checked them
            raise OlderNode(
                "the node that answered runs an older food, which cannot do this: restart food there with the new "
                f"version (it says: {error})"
            ) from None

    def _run(self, request: Request, timeout_s: float | None = None) -> Any:
        return self._channels.run(request, self.timeout_s if timeout_s is None else timeout_s)

"""What the gateway asks a daemon, and the form of each answer. food/client/WIRE.md describes those for all clients.

On the wire, every tuple is an array. The compares and operations in a transaction have a grammar of their own:
food/core/state/transaction.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Generic, Literal, NamedTuple, TypeVar

ReplyT = TypeVar("ReplyT")

Row = list[Any]  # a list, because thousands are in one answer
ROW_KEY, ROW_VALUE, ROW_REVISION, ROW_CREATED, ROW_VERSION, ROW_LEASE = range(6)
Page = tuple[list[Row], bytes | None, int]  # rows, the next page's first key, and the revision that they are of
GetResult = (
    tuple[bytes, int, int, int, int] | Literal[False] | None
)  # a row without its key; False if large, None if absent
GetsResult = tuple[int, list[GetResult]]  # the store's revision, and each key's row
Lease = tuple[int, int, list[bytes]]  # its remaining and its full time in ms, and its keys
Hash = tuple[int, int, int]  # the store's revision, the hash of its keys, and up to where it is compacted
ChangesHash = tuple[int, int]  # up to which revision, and the hash of the changes
UsersStatus = tuple[bool, int]  # whether users are on, and their revision
Password = tuple[bytes, int]  # its hash, and the user's generation
Login = tuple[bool, Password | None]  # whether users are on; None if there is no such user
Txn = tuple[int, bool, list[Any] | None]  # the revision, whether the compares held, and the answers if still known
WatchResult = tuple[str, int, Sequence[Any]]  # the cluster, a revision, and all events up to it


class Query(NamedTuple, Generic[ReplyT]):
    op: str
    args: tuple[Any, ...] = ()


class Command(NamedTuple, Generic[ReplyT]):
    """It goes through the log. Unless it says otherwise, its answer is the store's revision."""

    op: str
    args: tuple[Any, ...]


class Watch(NamedTuple):
    """Answered with `WatchResult`, and after that the hash of the users if there ever were any."""

    cluster: str
    start: bytes
    end: bytes | None
    after: int
    with_rows_before: bool = True


# --- Queries ---


def rows(start: bytes, end: bytes | None, limit: int, keys_only: bool, revision: int) -> Query[Page]:
    """Revision 0 is the newest."""
    return Query("rows", (start, end, limit, keys_only, revision))


def gets(keys: list[bytes]) -> Query[GetsResult]:
    return Query("gets", (*keys,))


def count(start: bytes, end: bytes | None, revision: int = 0) -> Query[int]:
    """An older daemon refuses to count at a revision."""
    return Query("count", (start, end, revision) if revision else (start, end))


CURRENT_REVISION = rows(b"", b"", 1, True, 0)  # an empty range: the answer has only the store's revision


def with_revision(page: Query[Page]) -> Query[tuple[Page, Page]]:
    return _together(page, CURRENT_REVISION)


def with_count_and_revision(page: Query[Page], counted: Query[int]) -> Query[tuple[Page, int, Page]]:
    return _together(page, counted, CURRENT_REVISION)


def keys_at(versions: Sequence[tuple[bytes, int]]) -> Query[list[Page]]:
    """Read each key at its own revision."""
    return _together(*(rows(key, key + b"\0", 1, False, revision) for key, revision in versions))


def _together(*queries: Query[Any]) -> Query[Any]:
    """All are answered at one moment."""
    return Query("together", tuple([query.op, *query.args] for query in queries))


def lease(number: int) -> Query[Lease | None]:
    return Query("lease", (number,))


def renew(number: int) -> Query[int]:
    """The lease's full time in ms; 0 if it is gone."""
    return Query("renew", (number,))


def authorize(*need: str | bytes | None) -> Query[bool]:
    """Refused unless the caller may "log in", "administer", or "read" a range. Says whether users are on."""
    return Query("may", need)


def login(name: str) -> Query[Login]:
    return Query("auth", ("login", name))


def changes_hash(after: int, to: int) -> Query[ChangesHash]:
    return Query("hash", (after, to))


def read_txn(compares: Sequence[Any], then: Sequence[Any], otherwise: Sequence[Any]) -> Query[Txn]:
    """For one that cannot write."""
    return Query("txn", (compares, then, otherwise))


def token_expiries(table: bytes) -> Query[bytes]:
    """The daemon merges the table into its own, and answers with that."""
    return Query("tokens", (table,))


LEASES: Query[list[int]] = Query("leases")
LEASES_BY_EXPIRY: Query[list[int]] = Query("leases", ("by end",))
USERS: Query[list[Any]] = Query("auth")  # food/client/users.py reads it
USERS_STATUS: Query[UsersStatus] = Query("auth", ("status",))
HASH: Query[Hash] = Query("hash")
PROMOTIONS: Query[list[Any]] = Query("history")  # food/client/status.py reads it
BEGIN_DEFRAGMENTING: Query[bool] = Query("defragment", ("begin",))  # whether it is under way, as the next one
DEFRAGMENTING: Query[bool] = Query("defragment")
WATCH_START = b"", None  # in place of a Watch: answered at once, without events


# --- Commands ---


def put(key: bytes, value: bytes) -> Command[int]:
    return Command("put", (key, value))


def txn(compares: Sequence[Any], then: Sequence[Any], otherwise: Sequence[Any]) -> Command[Txn]:
    return Command("txn", (compares, then, otherwise))


def grant(number: int, ttl_ms: int) -> Command[int]:
    """The answer is the lease's time in ms."""
    return Command("grant", (number, ttl_ms))


def revoke(number: int) -> Command[int]:
    return Command("revoke", (number,))


def compact(revision: int) -> Command[int]:
    return Command("compact", (revision,))


def raise_revision(to: int) -> Command[int]:
    return Command("raise", (to,))


def change_users(change: str, args: list[Any]) -> Command[int]:
    return Command("auth", (change, args))

"""The table of limits that all clients share, and the rule for when a node warns that one is near.

One client that uses up such a limit hurts all the others. Each entry gets the metrics food_limit_used and
food_limit_max, the condition `limit_near`, and through that the alert FoodNearLimit. The daemon measures its limits in
food/daemon/clients/limits.py, and the gateway in food/gateway/limits.py. The quota has conditions of its own.

After a change, run deploy/dev/generate. tests/manual/test_shared_limits.py compares this table with the manual's
limits.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum

from food.conditions.catalog import Code, Condition

SAMPLE_INTERVAL_MS = 1_000
BURST_SAMPLES = 60  # a limit that any burst fills for a moment is reported only if it stays near for about a minute
CLEAR_MARGIN_PERCENT = 5  # so that a usage at the threshold does not rewrite the node's attributes again and again
MIB = 1024 * 1024

_MORE_MEMORY = "or give this node more memory"
_FIND_SLOW_READER = "find the client that does not read"


class LimitEntry:
    """The definition of one shared limit. `what` follows the limit's value in a message."""

    def __init__(  # not a NamedTuple, because importing `typing` would slow the guardian's start
        self,
        what: str,
        remedy: str,
        *,
        warn_percent: int = 80,
        is_bytes: bool = False,
        fills_in_bursts: bool = False,
        is_replicated: bool = False,
    ) -> None:
        self.what = what
        self.remedy = remedy
        self.warn_percent = warn_percent
        self.is_bytes = is_bytes
        self.fills_in_bursts = fills_in_bursts
        self.is_replicated = is_replicated  # all nodes have the same usage, so only the primary warns


class Limit(Enum):
    """The shared limits. A name in lower case is a value of the metric label `limit`, and must not change."""

    LEASES = LimitEntry(
        "leases", "revoke unused leases, or let applications reuse them or choose shorter TTLs", is_replicated=True
    )
    USERS = LimitEntry("for users and roles", "delete unused users and roles", is_bytes=True, is_replicated=True)
    WATCHES = LimitEntry("watch requests", "close watches, or watch a prefix instead of many single keys")
    CONNECTIONS = LimitEntry("connections to the daemon", f"close unused clients, {_MORE_MEMORY}")
    OLD_VALUES = LimitEntry(
        "for the old values of backups and snapshots in progress",
        f"write less until they are done, {_MORE_MEMORY}",
        is_bytes=True,
    )
    LOG = LimitEntry("for log entries", f"write more slowly, {_MORE_MEMORY}", is_bytes=True, fills_in_bursts=True)
    # One client is refused when it holds half.
    REPLIES = LimitEntry("for unread replies", _FIND_SLOW_READER, warn_percent=40, is_bytes=True, fills_in_bursts=True)
    LARGE_WRITES = LimitEntry(
        "for large writes in progress", "send fewer large writes at once", is_bytes=True, fills_in_bursts=True
    )

    ETCD_CONNECTIONS = LimitEntry("connections to the etcd port", f"close unused clients, {_MORE_MEMORY}")
    ETCD_MEMORY = LimitEntry(
        "for large etcd requests and responses",
        f"read large ranges in pages, {_MORE_MEMORY}",
        is_bytes=True,
        fills_in_bursts=True,
    )
    ETCD_REQUEST_BUFFERS = LimitEntry(
        "for etcd requests that are partly received or waiting",
        f"send fewer calls at once, {_MORE_MEMORY}",
        is_bytes=True,
        fills_in_bursts=True,
    )
    ETCD_CALLS = LimitEntry(
        "for the weight of one etcd method's concurrent calls",
        "send fewer calls at once, or spread the clients over the nodes",
        fills_in_bursts=True,
    )
    ETCD_SNAPSHOTS = LimitEntry(
        "concurrent etcd snapshots", "take snapshots one after the other", warn_percent=100, fills_in_bursts=True
    )
    # From half of each of these on, a connection may have to wait, or be refused or ended.
    ETCD_STREAMS = LimitEntry(
        "for open etcd streams and watches",
        "close some, or spread the clients over the nodes",
        warn_percent=40,
        is_bytes=True,
    )
    ETCD_NEW_EVENTS = LimitEntry(
        "for new events that etcd watchers have not read",
        _FIND_SLOW_READER,
        warn_percent=40,
        is_bytes=True,
        fills_in_bursts=True,
    )
    ETCD_HISTORY_EVENTS = LimitEntry(
        "for etcd watches that catch up from the history",
        f"write more slowly, {_MORE_MEMORY}",
        warn_percent=40,
        is_bytes=True,
        fills_in_bursts=True,
    )
    ETCD_STREAM_VALUES = LimitEntry(
        "for large values in etcd streams",
        f"use smaller values, {_MORE_MEMORY}",
        warn_percent=40,
        is_bytes=True,
        fills_in_bursts=True,
    )
    ETCD_UNSENT = LimitEntry(
        "for the buffers of etcd connections that are not read",
        f"find the clients that have stopped reading, {_MORE_MEMORY}",
        warn_percent=40,
        is_bytes=True,
        fills_in_bursts=True,
    )
    ETCD_RENEWALS = LimitEntry(
        "etcd lease renewals in progress",
        "renew less often, or use fewer leases",
        warn_percent=40,
        fills_in_bursts=True,
    )

    def __str__(self) -> str:
        return self.name.lower()

    def warning(self, maximum: int) -> Condition:
        """Return the condition which says that the usage is near `maximum`. Its text omits the changing usage."""
        entry = self.value
        amount = f"{round(maximum / MIB, 1):g} MiB" if entry.is_bytes else f"{maximum:,}"
        return Code.LIMIT_NEAR(percent=entry.warn_percent, limit=f"{amount} {entry.what}", advice=entry.remedy)


LimitUsage = tuple[int, int]  # how much is used, and the limit


class NearLimits:
    """Decides from periodic samples which limits are near. `maximums` has those, each with its value."""

    def __init__(self) -> None:
        self.maximums: dict[Limit, int] = {}
        self._high_samples: dict[Limit, int] = {}  # the samples above the threshold, minus those below it

    def on_sample(self, usages: Mapping[Limit, LimitUsage]) -> None:
        """Judge the usages, which the caller measures every SAMPLE_INTERVAL_MS. A limit without one is not near."""
        self.maximums = {
            limit: self.maximums.get(limit, maximum)  # a limit may follow the free memory, but the text must not
            for limit, (used, maximum) in usages.items()
            if self._is_near(limit, used, maximum)
        }

    def _is_near(self, limit: Limit, used: int, maximum: int) -> bool:
        was_near = limit in self.maximums
        percent = limit.value.warn_percent - (CLEAR_MARGIN_PERCENT if was_near else 0)
        is_high = used > 0 and 100 * used >= percent * maximum
        if not limit.value.fills_in_bursts:
            return is_high
        count = self._high_samples.get(limit, 0) + (1 if is_high else -1)
        self._high_samples[limit] = min(max(count, 0), BURST_SAMPLES)
        return count > 0 if was_near else count >= BURST_SAMPLES

    @property
    def warnings(self) -> list[Condition]:
        return [limit.warning(maximum) for limit, maximum in self.maximums.items()]

"""Majorities. R = W = floor(N/2) + 1 for every N.

So any two majorities of one member list, or of two lists that differ by one store, have a store in common.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import repeat


def majority(stores: Collection[str]) -> int:
    """Return the size of a majority of `stores`."""
    return len(stores) // 2 + 1


def has_majority(stores: Collection[str], present: Collection[str]) -> bool:
    """Return whether `present` includes a majority of `stores`."""
    return sum(map(present.__contains__, stores)) >= majority(stores)


def majority_value(stores: Collection[str], values: Mapping[str, int]) -> int:
    """Return the greatest value that a majority of `stores` has reached; a missing value counts as 0.

    The values may be log indexes (for commits), heartbeat rounds (for reads) or times (for quorum contact).
    """
    descending = sorted(map(values.get, stores, repeat(0)), reverse=True)
    return descending[majority(stores) - 1] if descending else 0

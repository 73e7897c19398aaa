"""Majorities. R = W = floor(N/2) + 1 for every N.

So any two majorities of one member list, or of two lists that differ by one store, have a store in common.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping


def majority(stores: Collection[str]) -> int:
    """How many of `stores` make a majority."""
    return len(stores) // 2 + 1


def has_majority(stores: Collection[str], present: Collection[str]) -> bool:
    """Whether the listed ones among `present` are a majority of `stores`."""
    return sum(store in present for store in stores) >= majority(stores)


def majority_value(stores: Collection[str], values: Mapping[str, int]) -> int:
    """The greatest value that a majority of `stores` has reached. A store without a value has reached 0.

    The values may be indexes (what is committed), rounds (which reads are confirmed) or times (when a majority was last
    heard).
    """
    descending = sorted([values.get(store, 0) for store in stores], reverse=True)
    return descending[majority(stores) - 1] if descending else 0

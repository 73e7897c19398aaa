"""A majority is floor(N/2)+1 for every N, so any two majorities have a store in common."""

from __future__ import annotations

import pytest

from food.core.quorum import holds, majority, reached

STORES = "abcdefg"


@pytest.mark.parametrize(("size", "wanted"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4)])
def test_more_than_half(size: int, wanted: int) -> None:
    assert majority(STORES[:size]) == wanted


def test_only_listed_stores_count() -> None:
    assert not holds("abc", {"a", "x", "y", "z"})
    assert holds("abc", {"a", "b", "x"})
    assert not holds("ab", {"a"})
    assert holds("a", {"a"})


def test_what_a_majority_has_reached() -> None:
    assert reached("abc", {"a": 7, "b": 5, "c": 3}) == 5
    assert reached("abcd", {"a": 7, "b": 5, "c": 3, "d": 1}) == 3
    assert reached("ab", {"a": 7, "b": 5}) == 5
    assert reached("a", {"a": 7}) == 7


def test_a_store_without_a_value_counts_as_zero() -> None:
    assert reached("abc", {"a": 7}) == 0
    assert reached("abc", {"a": 7, "x": 9, "y": 9}) == 0


def test_without_stores_nothing_is_reached() -> None:
    assert reached((), {"a": 7}) == 0

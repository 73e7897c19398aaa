"""Tests for quorum arithmetic: a majority is floor(N/2)+1, so any two majorities overlap."""

from __future__ import annotations

import pytest

from food.core.raft.quorum import has_majority, majority, majority_value

STORES = "abcdefg"


@pytest.mark.parametrize(("size", "wanted"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4)])
def test_more_than_half(size: int, wanted: int) -> None:
    assert majority(STORES[:size]) == wanted


def test_only_listed_stores_count() -> None:
    assert not has_majority("abc", {"a", "x", "y", "z"})
    assert has_majority("abc", {"a", "b", "x"})
    assert not has_majority("ab", {"a"})
    assert has_majority("a", {"a"})


def test_what_a_majority_has_reached() -> None:
    assert majority_value("abc", {"a": 7, "b": 5, "c": 3}) == 5
    assert majority_value("abcd", {"a": 7, "b": 5, "c": 3, "d": 1}) == 3
    assert majority_value("ab", {"a": 7, "b": 5}) == 5
    assert majority_value("a", {"a": 7}) == 7


def test_a_store_without_a_value_counts_as_zero() -> None:
    assert majority_value("abc", {"a": 7}) == 0
    assert majority_value("abc", {"a": 7, "x": 9, "y": 9}) == 0


def test_without_stores_nothing_is_reached() -> None:
    assert majority_value((), {"a": 7}) == 0

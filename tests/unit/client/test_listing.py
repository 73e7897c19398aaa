"""What a server's answer must be to count as a page of keys, or as changes."""

from __future__ import annotations

from typing import Any

import pytest

from food.client.errors import ProtocolError
from food.client.listing import Changes, Event, Item, Page, parse_changes, parse_legacy_list, parse_page

ROW = [b"k", b"v", 1, 1, 1, 0]


def test_a_page_and_the_key_behind_it() -> None:
    assert parse_page([[ROW], b"l", 7], b"a") == Page([Item(b"k", b"v", 1)], b"l", 7)
    assert parse_page([[], None, 7], b"a") == Page([], None, 7)


@pytest.mark.parametrize(
    "answer",
    [None, [ROW], [[ROW]], [[ROW], None], [[ROW], "l", 7], [[ROW], b"a", 7], [[[b"k", None, 1]], None, 7]],
    ids=str,
)
def test_anything_else_is_refused_also_a_list_that_would_never_end(answer: Any) -> None:
    with pytest.raises(ProtocolError):
        parse_page(answer, b"a")


def test_the_answer_of_an_older_node_must_be_rows() -> None:
    with pytest.raises(ProtocolError):
        parse_legacy_list(None, None)


def test_a_watch_goes_on_behind_whole_revisions_only() -> None:
    rows = [[b"a", b"1", 5, 5, 1, 0], [b"b", b"1", 6, 2, 3, 9], [b"c", None, 6]]
    assert parse_changes(["cluster", 8, rows]) == Changes(
        "cluster",
        8,
        [
            Event(b"a", b"1", 5, 5, 0, 5, "cluster"),
            Event(b"b", b"1", 6, 2, 9, 5, "cluster"),
            Event(b"c", None, 6, 0, 0, 6, "cluster"),
        ],
    )
    assert (
        parse_changes(["new", 8, rows], "old").events[0].cluster
        == parse_changes(["new", 8, []], "old").cluster
        == "old"
    )
    assert parse_changes(["cluster", 8, []]) == Changes("cluster", 8, [])


@pytest.mark.parametrize(
    "answer", [None, ["c", 8], [7, 8, []], ["c", 8, [[b"k"]]], ["c", 8, [[b"k", b"v", 1]]]], ids=str
)
def test_other_answers_to_a_watch_are_refused(answer: Any) -> None:
    with pytest.raises(ProtocolError):
        parse_changes(answer)

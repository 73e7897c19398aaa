"""The timeline's rows, their words, and the node attribute."""

import pytest
from support import handbook

from food.conditions.timeline import (
    FAILURES,
    ONGOING_MS,
    PLANNED,
    UNKNOWN_MS,
    Cause,
    Event,
    describe_cause,
    describe_duration,
    format_attribute,
    merge_events,
    parse_attribute,
    parse_event,
)

ROW = Event(3, "n2", "n1", "taken over", 9_000, 1_500, revision=1, subject="n1", pause_ms=1_600, is_upper_bound=True)


@pytest.mark.parametrize("cause", Cause)
def test_the_manual_explains_each_cause_in_its_group(cause):
    page = handbook.section("reference/status.md", "The history")
    detail = {Cause.UNFIT: "no_space", Cause.RESOURCE_FAILED: "web"}.get(cause, "")
    text = describe_cause(ROW._replace(cause=cause, detail=detail))
    before, found, _ = page.partition(f"| `{cause}` | {text} |")
    heading = [line for line in before.splitlines() if line.startswith("These ")][-1]
    assert found and ("planned" in heading, "failures" in heading) == (cause in PLANNED, cause in FAILURES)


def test_a_cause_of_a_later_release_is_shown_as_it_is():
    assert describe_cause(ROW._replace(cause="flooded")) == "n1: flooded"


def test_a_row_that_was_never_revised_begins_with_its_outage():
    assert (ROW.began_ms, Event(*ROW[:6]).began_ms) == (7_400, 7_500)


def test_durations():
    durations = map(describe_duration, (UNKNOWN_MS, ONGOING_MS, 840, 190_000, 7_500_000))
    assert [*durations] == ["unknown", "ongoing", "0.8 s", "3 min 10 s", "2 h 5 min"]


def test_the_attribute_has_the_newest_row_of_each_kind():
    first, second = (ROW._replace(number=number, kind="alone", is_upper_bound=False) for number in (1, 2))
    assert parse_attribute(format_attribute([ROW._replace(epoch=2), ROW, first, second])) == [ROW, second]


@pytest.mark.parametrize("text", ["", ";", "3,n1", "x,n1,,,1,1", "3,n1,,,-1,1", "3,n1,,,1,1,0"])
def test_a_malformed_attribute_has_no_rows(text):
    assert parse_attribute(text) == []


def test_fields_of_a_later_release_are_ignored():
    assert parse_event([*ROW, "more"]) == ROW
    assert parse_event([*ROW[:-1], "text"]) is None


def test_a_known_length_wins_among_equal_revisions():
    known, unknown = ROW._replace(alone_ms=5_000), ROW._replace(alone_ms=UNKNOWN_MS)
    assert merge_events([known, unknown]) == merge_events([unknown, known]) == [known]

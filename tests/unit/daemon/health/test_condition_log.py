"""Tests that the daemon logs a lasting condition once, at the catalog's severity."""

from food.conditions.catalog import Code
from food.daemon.health.condition_log import LASTING_MS, ConditionLog


def test_only_a_lasting_condition_is_logged_and_then_its_end():
    lines = []
    log = ConditionLog(lambda level, text: lines.append((level, text)))
    brief, alone, stalled = Code.STARTING(), Code.ALONE(peers="n2 fenced"), Code.COMMITS_UNANSWERED(nodes="n2")
    log.update([brief, alone, stalled], 0)
    log.update([brief, alone, stalled], LASTING_MS - 1)
    assert lines == []
    for now_ms in (LASTING_MS, 2 * LASTING_MS):
        log.update([alone, stalled], now_ms)
    log.update([alone], 3 * LASTING_MS)
    assert [(level, text.partition(": ")[2]) for level, text in lines] == [
        ("warning", f"alone: {alone}"),
        ("error", f"commits_unanswered: {stalled}"),
        ("notice", "commits_unanswered"),
    ]


def events(*steps):
    """Report each list of conditions for LASTING_MS, and return the log's lines without their texts."""
    lines = []
    log = ConditionLog(lambda level, text: lines.append(text.split(": ")[0].removeprefix("condition ")))
    for number, conditions in enumerate(steps):
        log.update(conditions, number * LASTING_MS)
    return lines


def test_a_condition_whose_text_changes_is_not_cleared():
    disk, memory = [Code.DAMAGE_FOUND(place="on its disk")], [Code.DAMAGE_FOUND(place="in its memory")]
    assert events(disk, disk, memory, memory) == ["raised", "raised"]
    assert events(disk, disk, memory, []) == ["raised", "cleared"]
    assert events(disk + memory, disk + memory, disk) == ["raised", "raised"]
    assert events(disk, memory, disk, memory, []) == ["raised", "cleared"]  # no text has lasted, but the condition has

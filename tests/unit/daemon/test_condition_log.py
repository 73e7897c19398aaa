"""Tests that the daemon logs a lasting condition once, at the catalog's severity."""

from food.conditions.catalog import Code
from food.daemon.condition_log import LASTING_MS, ConditionLog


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

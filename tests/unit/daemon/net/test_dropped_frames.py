"""Tests that dropped frames are counted, and logged once a minute in a bounded number of lines."""

from __future__ import annotations

import re
from collections import Counter

from food.daemon.net.dropped_frames import KINDS_MAX, LOG_EVERY_MS, DroppedFrames


def test_counts_are_logged_once_a_minute() -> None:
    dropped, lines = DroppedFrames(), list[str]()
    refused = Counter({"from n9: no key": 2})
    dropped.count("from a peer: noise")
    dropped.log(lines.append, refused, LOG_EVERY_MS)
    assert re.fullmatch(r".* 1 .*from a peer: noise\n.* 2 .*from n9: no key", "\n".join(lines))
    assert not refused and not dropped.counts
    dropped.count("from a peer: noise")
    dropped.log(lines.append, refused, 2 * LOG_EVERY_MS - 1)
    assert len(lines) == 2
    dropped.log(lines.append, refused, 2 * LOG_EVERY_MS)
    assert len(lines) == 3


def test_many_kinds_share_one_line() -> None:
    dropped = DroppedFrames()
    for number in range(KINDS_MAX + 5):
        dropped.count(f"kind {number}")
    assert len(dropped.counts) == KINDS_MAX + 1 and max(dropped.counts.values()) == 5

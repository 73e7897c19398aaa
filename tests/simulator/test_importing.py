"""Imports keep their guarantees in random runs, and those runs detect a missing rule."""

from collections import Counter
from contextlib import suppress

import pytest
from support.long import SEED, size
from support.marks import only_long

from food.core.state import imports
from food.core.state.machine import State
from simulator.importing import NO_PARTIAL_IMPORT, WATCHER_NOTIFIED, run
from simulator.invariants import Violation
from simulator.rules import STATE_IS_FOLD


def test_imports_violate_no_rule():
    count = size(3, 60, 60)
    seeds = {*range(count), *range(SEED, SEED + count)}  # the fixed seeds reach each event
    seen = sum(map(run, sorted(seeds)), Counter())
    met = "snapshots", "restarts in an import", "failovers in an import", "read refused", "watch compacted", "watch 0"
    assert all(seen[what] for what in met), seen


@pytest.mark.parametrize(
    ("owner", "name", "defect", "rule"),
    [
        (imports, "KEYLESS_READS", ("together",), NO_PARTIAL_IMPORT),
        (imports, "allows", lambda *_: True, STATE_IS_FOLD),
        (State, "reset_change_history", lambda *_: None, WATCHER_NOTIFIED),
    ],
)
@only_long
def test_missing_import_rule_is_detected(monkeypatch, owner, name, defect, rule):
    monkeypatch.setattr(owner, name, defect)
    with pytest.raises(Violation, match=rule.sentence):
        for seed in range(50):
            with suppress(ValueError):  # a restart can refuse the history that the defect has left
                run(seed)

"""Tests for the mutation tester, and that each mutant of quorum, log and candidate is detected or listed."""

from __future__ import annotations

import subprocess
import sys

import pytest
from support.marks import only_release
from support.paths import ROOT
from unit.mutants import BROKEN, BY_OWN, EQUIVALENT, MODULES, SURVIVED, mutants, report


@only_release
@pytest.mark.timeout(4 * 3600)
@pytest.mark.parametrize("module", MODULES)
def test_every_mutant_is_noticed_or_accounted_for(module: str) -> None:
    argv = [sys.executable, str(ROOT / "tests/unit/mutate"), "--seeds", "20", module]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_mutants_are_distinct_and_each_derives_from_original() -> None:
    names = [mutant.name for mutant in mutants("quorum")]
    assert len(set(names)) == len(names)
    assert "quorum.majority: len(stores) // 2 + 1 -> len(stores) // 2 - 1" in names
    codes = {mutant.code for mutant in mutants("quorum")}
    assert len(codes) == len(names), "none is like another, nor like all together"


@pytest.mark.parametrize(
    ("code", "listed", "well"),
    [
        (BY_OWN, False, True),
        (SURVIVED, False, False),
        (SURVIVED, True, True),
        (BY_OWN, True, False),
        (BROKEN, 0, False),
    ],
)
def test_unlisted_survivor_fails_report(code: int, listed: bool, well: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("unit.mutants.EQUIVALENT", {"quorum.x": "the reason"} if listed else {})
    assert report({"quorum.x": code}, ["quorum"]) == well


def test_stale_equivalent_entry_fails_report() -> None:
    assert EQUIVALENT and not report({}, ["candidate"])

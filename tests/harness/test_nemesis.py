"""Tests the nemesis: plans depend only on the seed, every kind of fault occurs, gaps and failovers are counted."""

from __future__ import annotations

import itertools
import json
import xml.etree.ElementTree as ElementTree
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from cluster.nemesis import plan, service
from cluster.nemesis.applications import FENCED, Observations, check_records
from cluster.nemesis.faults import Faults
from cluster.nemesis.limits import Limit
from cluster.nemesis.report import Report, RoundResult, svg_plot, text
from cluster.nemesis.service import Limp, Sample, Stopwatch
from cluster.nemesis.soak import Gaps, Tail
from cluster.operations import Verdict
from support.etcd_judge import EtcdVerdict, HistoryError
from support.load import Write

SEED = 7


def rounds(number: int, seed: int = SEED) -> list[plan.Round]:
    return [plan.plan(seed, n) for n in range(number)]


def test_round_is_determined_by_seed_and_number() -> None:
    assert rounds(50) == rounds(50)
    assert plan.plan(SEED, 40) == rounds(50)[40]
    assert rounds(50, SEED + 1) != rounds(50)


def test_every_kind_of_fault_occurs() -> None:
    """In a thousand rounds, alone and together with others."""
    seen = Counter(fault.kind for wanted in rounds(1000) for fault in wanted.faults)
    assert set(seen) == set(plan.KINDS)
    assert {len(wanted.faults) for wanted in rounds(300)} == {1, 2, 3}
    assert {wanted.hasty for wanted in rounds(300)} == {True, False}
    together = {frozenset(fault.kind for fault in wanted.faults) for wanted in rounds(2000)}
    assert len(together) > 150


def test_a_round_keeps_its_limits() -> None:
    """Exclusive faults such as a lost disk occur alone, because a write may be on only a bare majority."""
    for wanted in rounds(2000):
        kinds = [fault.kind for fault in wanted.faults]
        if any(plan.KINDS[kind].alone for kind in kinds):
            assert len(kinds) == 1
        assert [fault.after_s for fault in wanted.faults] == sorted(fault.after_s for fault in wanted.faults)
        for fault in wanted.faults:
            least, most = plan.KINDS[fault.kind].hold_s
            assert 0 <= fault.after_s <= max(plan.APART_S_MAX, plan.KINDS[kinds[0]].change_s)
            assert least <= fault.hold_s <= most


def test_a_second_fault_begins_late_in_each_planned_change() -> None:
    interrupted = {one.faults[0].kind for one in rounds(1000) if one.faults[-1].after_s > plan.APART_S_MAX}
    assert interrupted == {"move", "standby", "restart", "rearrange"}


def test_only_the_chosen_kinds_of_fault_occur() -> None:
    for number in range(100):
        assert {fault.kind for fault in plan.plan(SEED, number, ("move", "kill")).faults} <= {"move", "kill"}


@pytest.mark.parametrize("kind", plan.KINDS)
def test_every_kind_of_fault_has_its_function(kind: str) -> None:
    assert callable(getattr(Faults, kind))


def test_an_option_adds_only_its_own_kinds_of_fault() -> None:
    def kinds(*options: str) -> set[str]:
        return {kind for kind in plan.KINDS if plan.possible(kind, True, 2, True, options)}

    assert kinds(plan.NEIGHBORS) - kinds() == {"rearrange", "cut_ping"}
    assert {"slow_syncs", "disk_stall", "lossy_link", "large_packets"} <= kinds(plan.LIMPING) - kinds(plan.NEIGHBORS)
    assert kinds(plan.NEIGHBORS, plan.LIMPING) == set(plan.KINDS)


def test_a_stopwatch_counts_only_while_its_condition_holds() -> None:
    stopwatch = Stopwatch()
    for now, holds in [(0, False), (1, True), (3, True), (4, False), (10, True), (11, True)]:
        stopwatch.poll(now, holds)
    assert stopwatch.seconds == 3


@pytest.mark.parametrize(
    ("limp", "log", "lasted_s", "has_role_moved", "is_wrong"),
    [
        (Limp(keeps_up=True), [service.KILLS], 10, False, True),
        (Limp(keeps_up=False, may_be_killed=True), [service.KILLS], 10, False, False),
        (Limp(keeps_up=True), [service.DROPS], 60, False, False),
        (Limp(keeps_up=True), [service.DROPS] * 2, 60, True, True),
        (Limp(keeps_up=False), [service.DROPS] * 3, 14, False, True),
        (Limp(keeps_up=False), [service.DROPS] * 3, 15, False, False),
        (Limp(keeps_up=False), [service.DROPS] * 5, 14, True, False),
        (Limp(keeps_up=False), [service.DROPS] * 6, 14, True, True),
    ],
)
def test_needless_kills_and_flapping_are_found(
    limp: Limp, log: list[str], lasted_s: float, has_role_moved: bool, is_wrong: bool
) -> None:
    assert bool(service.judge_log(limp, log, lasted_s, has_role_moved)) == is_wrong


def test_time_on_one_disk_is_split_by_probation() -> None:
    states = [(True, True)] * 8 + [(True, False)] * 3 + [(False, False)] + [(True, False)] * 2
    samples = [Sample(at, *state) for at, state in enumerate(states)]
    assert service.longest_on_one_disk_s(samples, on_probation=True) == 7
    assert service.longest_on_one_disk_s(samples, on_probation=False) == 2
    assert service.longest_on_one_disk_s([], on_probation=False) == 0


def test_a_tail_reads_whole_lines_once(tmp_path: Path) -> None:
    path = tmp_path / "log"
    tail = Tail(path)
    assert tail.lines() == []
    path.write_text("one\ntwo\nthr")
    assert tail.lines() == ["one", "two"]
    assert tail.lines() == []
    with path.open("a") as file:
        file.write("ee\n")
    assert tail.lines() == ["three"]
    assert Tail(path, end=True).lines() == []


def written(writer: str, *ends: float, outcome: str = "ack") -> list[str]:
    return [json.dumps(["w", *Write(writer, "k", "v", end - 0.01, end, outcome, 1, None, False)]) for end in ends]


def test_gaps() -> None:
    pending: list[str] = []

    def lines() -> list[str]:
        taken, pending[:] = pending[:], []
        return taken

    gaps = Gaps(lines)
    pending += written("a", 1.0, 9.0) + written("b", 1.0, 9.9)
    gaps.begin(10.0)
    pending += (
        written("a", 12.0, 12.1) + written("b", 10.1, 12.0) + ['["r", "x"]'] + written("b", 11.0, outcome="unknown")
    )
    since, until = gaps.end(12.2)
    assert (round(since, 3), until) == (9.8, 12.0), "a gap that began earlier counts from the round's beginning"
    gaps.begin(12.2)
    pending += written("a", 12.3)
    assert gaps.end(15.0) == (12.0, 15.0), "a writer that still waits has a gap until now"
    assert gaps.acknowledged() == 12.3


def report(**verdict: int) -> Report:
    numbers = {"acknowledged": 1000, "unknown": 1, "lost": 0, "duplicated": 0, "stale": 0, "reads": 50} | verdict
    found = Report(SEED, 3, 0.0, verdict=Verdict(**numbers, problems=[]), took_s=90.0, state="all the same")
    found.observed = Observations(events=5, terms=2)
    found.etcd = EtcdVerdict(90.0, Counter({"answered calls": 9_000, "events": 5}))
    for number, wanted in enumerate(itertools.islice(rounds(50), 20)):
        at = 1.0 + 10.0 * number
        notes = ["what was done"]
        found.rounds.append(
            RoundResult(wanted, at, notes, len(wanted.faults) - (number == 3), 1, (at, at + 0.5 + number / 10), 4)
        )
        found.rounds[-1].excuses += [Limit.FAILED_START, Limit.STUCK_NODE][: number % 3]
    return found


def test_the_report_shows_every_figure() -> None:
    shown = text(report())
    assert "20 failovers in 20 rounds, 3 nodes, 1.5 minutes, seed 7" in shown
    assert "lost 0, duplicated 0, stale 0" in shown and "linearizable" in shown and "all the same" in shown
    assert "1 not applicable" in shown
    assert f"13 times: {Limit.FAILED_START.text}" in shown
    assert f"6 times: {Limit.STUCK_NODE.text}" in shown
    (last,) = [line.split() for line in shown.splitlines() if line.startswith("all  ")]
    assert last[:9] == ["all", "20", "20", "1.5", "s", "2.4", "s", "2.4", "s"]


@pytest.mark.parametrize("wrong", ["lost", "duplicated", "stale"])
def test_a_report_with_an_error_is_not_clean(wrong: str) -> None:
    assert report().clean
    assert not report(**{wrong: 1}).clean
    broken = report()
    broken.not_linearizable = "key k: no order"
    assert not broken.clean and "NOT linearizable: key k: no order" in text(broken)
    broken = report()
    broken.observed = Observations(events=5, terms=2, token_regressions=1)
    assert not broken.clean and "smaller fencing token than before: 1" in text(broken)
    broken = report()
    broken.etcd.violations[HistoryError.STALE] = ["a call"]
    assert not broken.clean and HistoryError.STALE in text(broken)
    assert not Report(SEED, 3, 0.0).clean, "without a verdict it is no success"
    assert "no failovers in no rounds" in text(Report(SEED, 3, 0.0))


def test_a_report_with_an_outage_is_not_clean() -> None:
    broken = report()
    broken.rounds[3].outages.append("no node serves")
    assert not broken.clean and "round 3: no node serves" in text(broken)


def test_the_picture_shows_each_round(tmp_path: Path) -> None:
    path = tmp_path / "history"
    path.write_text("".join(line + "\n" for line in written("a", *(n / 10 for n in range(1, 2000)))))
    found = report()
    tree = ElementTree.fromstring(svg_plot(path, found))
    names = [element.text for element in tree.iter("{http://www.w3.org/2000/svg}text")]
    for done in found.rounds:
        assert "+".join(fault.kind for fault in done.round.faults) in names
    assert {"0 min", "2 min"} <= set(names)


RECORDS: list[list[Any]] = [
    ["from", 4],
    ["event", "k", "a:1", 5],
    ["term", 6],
    ["event", "k", "a:2", 6],
    ["event", "l", "a:2", 6],
    ["event", FENCED, "6", 7],
    ["event", "k", None, 8],
    ["event", FENCED, "8", 9],
    ["fenced", 8, 9],
]
CHANGED: list[tuple[int, dict[str, str | None]]] = [(3, {"k": "z"}), (5, {"k": "a:1"}), (6, {"k": "a:2", "l": "a:2"})]


def test_correct_application_records_are_accepted() -> None:
    observed = check_records(RECORDS, CHANGED)
    assert observed.clean and (observed.events, observed.terms) == (6, 1)
    assert check_records([*RECORDS, ["from", 20], ["event", "k", "a:3", 21]], CHANGED).clean, (
        "what is gone is not missing"
    )


@pytest.mark.parametrize(
    ("wrong", "rows"),
    {
        "missing": [*RECORDS[:1], *RECORDS[2:]],
        "repeated": [*RECORDS[:2], *RECORDS[1:]],
        "out of order": [*RECORDS[:3], RECORDS[5], RECORDS[3], RECORDS[4], *RECORDS[6:]],
        "torn": [*RECORDS[:4], *RECORDS[5:]],
        "written twice": [*RECORDS, ["event", "k", "a:1", 10]],
        "an older token": [*RECORDS, ["fenced", 6, 10]],
        "no events": [],
    }.items(),
)
def test_wrong_application_records_are_rejected(wrong: str, rows: list[list[Any]]) -> None:
    assert not check_records(rows, CHANGED).clean, wrong

"""The soak test's judge of the timeline notices each kind of mismatch."""

import datetime

import pytest
from cluster.nemesis.timeline import Judge, Line, Period, Probe, Row, read_lines
from support.etcd_history import Call, Error
from support.etcd_model import Delete, Put, Range, Result, Txn

WRITES = [(tenths / 10, tenths / 10 + 0.01) for tenths in (*range(100), *range(130, 300))]  # none from 10 to 13 s
LINES = [Line(12.9, "n2", "continuing ALONE without n1"), Line(20.0, "n2", "n1 is a member again")]
TRUE = {"kind": "promotion", "epoch": 2, "node": "n2", "began_ms": 10_000, "pause_ms": 2_950, "alone_ms": 7_100}
TRUE |= {"cause": "crashed", "subjects": ["n1"], "text": ""}


def mismatches(*rows, fault="kill", lines=()):
    periods = [Period("round 0", (5.0, 30.0), [(fault, "n1")])]
    return Judge(map(Row, rows), WRITES, periods, [*LINES, *lines]).mismatches()


def test_a_true_row_passes():
    assert mismatches(TRUE) == []


def test_a_missing_row_is_reported_for_the_pause_and_for_the_time_alone():
    pause, alone = mismatches()
    assert "no write for 3.10 s" in pause and "for 7.10 s, has no row" in alone


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"began_ms": 12_000, "pause_ms": 950}, "rows cover 0.95 s"),
        ({"began_ms": 8_000, "pause_ms": 4_950}, "a write was acknowledged"),
        ({"alone_ms": 3_000}, "has another length"),
        ({"alone_ms": None}, "has another length"),
        ({"alone_ms": 0}, "has no row"),
        ({"cause": "stopped"}, "is false"),
        ({"cause": "fenced"}, "is false"),
        ({"subjects": ["n2"]}, "is false"),
    ],
)
def test_a_wrong_row_is_reported(change, text):
    (found,) = mismatches(TRUE | change)
    assert found.startswith("round 0: ") and text in found


REFUSAL = {"kind": "refusal", "began_ms": 21_000, "pause_ms": 4_000, "alone_ms": 0, "cause": "quota", "subjects": []}


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({}, ""),
        ({"pause_ms": 2_000}, "writes were refused for 3.89 s"),
        ({"pause_ms": 6_000}, "a write was acknowledged"),
        ({"cause": "disk_full", "subjects": ["n1"]}, "is false"),
    ],
)
def test_a_refusal_needs_a_row_with_its_length_and_its_cause(change, text):
    probes = [Probe(began, ended, 21 <= began < 25) for began, ended in WRITES]
    periods = [Period("round 0", (5.0, 30.0), [("kill", "n1"), ("quota_full", "n1")])]
    found = Judge([Row(TRUE), Row(TRUE | REFUSAL | change)], WRITES, periods, LINES, probes).mismatches()
    assert [text in one for one in found] == [True] * bool(text)


def test_a_planned_change_is_no_failure():
    assert "was planned" in mismatches(TRUE | {"cause": "silent"}, fault="move")[0]


def test_a_log_confirms_a_cause():
    stamp = datetime.datetime.now().strftime("%b %d %H:%M:%S.000")
    (line,) = read_lines("n2", f"{stamp} n2 pacemaker-controld notice: Peer n1 was terminated (reboot) by n2\nother")
    assert mismatches(TRUE | {"cause": "fenced"}, lines=[line._replace(at=15.0)]) == []


@pytest.mark.parametrize(
    ("fault", "exited_at", "is_true"), [("cut_food", 31.0, True), ("cut_food", 33.0, False), ("stop", 31.0, False)]
)
def test_a_crash_just_after_a_cut_may_be_named_as_the_cause(fault, exited_at, is_true):
    assert (mismatches(TRUE, fault=fault, lines=[Line(exited_at, "n1", "the daemon exited")]) == []) == is_true


def test_the_recovery_from_a_failure_is_no_planned_stop():
    lines = [
        Line(10.0, "n1", "food daemon: stopped"),
        Line(9.0, "n2", "Setting last-failure-food#monitor_0[n1]: 1 -> 9"),
    ]
    assert mismatches(TRUE | {"cause": "stopped"}, fault="fail", lines=lines[:1]) == []
    assert "because of a failure" in mismatches(TRUE | {"cause": "stopped"}, fault="fail", lines=lines)[0]


def test_a_failure_that_is_logged_again_keeps_its_time():
    now = datetime.datetime.now().replace(microsecond=0)
    failed_s = int(now.timestamp()) - 30
    prefix = f"{now:%b %d %H:%M:%S}.000 n2 pacemaker-attrd notice: Setting last-failure-food#monitor_0[n1]:"
    (line,) = read_lines("n2", f"{prefix} (unset) -> {failed_s}\n{prefix} {failed_s} -> (unset)")
    assert line.at == failed_s + 1


@pytest.mark.parametrize(
    ("request_", "outcome", "has_written"),
    [
        (Put(b"k"), Result(2), True),
        (Put(b"k"), Error(14, "unavailable"), False),
        (Delete(b"k"), Result(2), True),
        (Range(b"k"), Result(2, total=1), False),
        (Txn(success=[Put(b"k")], failure=[Range(b"k")]), Result(2, succeeded=True, results=(Result(2),)), True),
        (Txn(success=[Put(b"k")], failure=[Range(b"k")]), Result(2, results=(Result(2, total=1),)), True),
        (Txn(success=[Txn(success=[Range(b"k")])]), Result(2, succeeded=True), False),
    ],
)
def test_only_an_etcd_call_that_was_committed_ends_a_pause(request_, outcome, has_written):
    assert Call(request_, "n1", 0.0, 1.0, outcome).has_written == has_written

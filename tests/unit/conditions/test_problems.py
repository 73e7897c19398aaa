"""Tests that conditions are combined only if they have the same cause, and that no remedy is lost."""

import string

import pytest
from support.problems import is_stated

from food.conditions.catalog import Code, Condition
from food.conditions.problems import Report, combine
from food.shared.security.encryption_keys import KeyUnusable
from food.shared.security.witness_file import read_witness_file

pytestmark = pytest.mark.quick


def texts(*reports):
    return [problem.text() for problem in combine(reports)]


def test_every_condition_keeps_its_whole_text_beside_an_effect():
    for code in Code:
        names = {name for _, name, _, _ in string.Formatter().parse(code.value.template) if name}
        ours = code(**dict.fromkeys(names, "x")).text
        for text in ours, "of another version: do this":
            condition = Condition(code, text, Code.BLOCKED_SILENT.value.kind)
            (shown,) = texts(Report("", condition, lost="n1"))
            assert is_stated(text, shown) and shown.count("losing n1") == 1, shown


@pytest.mark.parametrize(("slow", "count"), [("n2", 1), ("n1", 2)])
def test_only_a_nodes_own_slow_disk_explains_its_probation(slow, count):
    found = texts(Report("n1", Code.PEER_ON_PROBATION(node="n2", time="5 s")), Report(slow, Code.SLOW_DISK(ms=600)))
    assert len(found) == count and "on probation" in found[0] and is_stated(Code.SLOW_DISK(ms=600), found[-1])


@pytest.mark.parametrize(("silent", "offline"), [("n1", "n11"), ("db", "db.example"), ("a", "a-b")])
def test_a_node_is_not_taken_for_one_with_a_similar_name(silent, offline):
    for first, second in (silent, offline), (offline, silent):
        assert len(texts(Report(first, Code.PEER_DOWN(node=first)), Report("", Code.NODE_OFFLINE(node=second)))) == 2


def test_two_causes_of_one_symptom_are_both_named():
    causes = Code.NODE_OFFLINE(node="n2"), Code.NODE_STANDBY(node="n2", command="pcs node unstandby n2")
    assert texts(Report("n2", Code.PEER_DOWN(node="n2")), *(Report("", cause) for cause in causes)) == [
        *map(str, causes)
    ]


@pytest.mark.parametrize("second", ["accepts no connection", "does not know this cluster's key"])
def test_nodes_that_miss_the_witness_for_different_reasons_are_two_problems(second):
    details = {"n1": "accepts no connection", "n2": second}
    faults = {node: Code.WITNESS_UNREACHABLE(node=node, detail=detail) for node, detail in details.items()}
    blockers = Report("", faults["n2"], lost="n1"), Report("", faults["n1"], lost="n2")
    found = texts(*(Report(node, fault) for node, fault in faults.items()), *blockers)
    assert len(found) == len({*details.values()})
    assert f"n2 cannot reach the witness ({second}), so losing n1" in found[-1]


def test_of_all_settings_only_a_bad_witness_file_explains_that_the_witness_is_not_in_effect(tmp_path):
    with pytest.raises(KeyUnusable) as missing:
        read_witness_file(str(tmp_path / "witness"))
    symptom = Code.WITNESS_DIFFERS(node="n1")
    reports = Report("n1", symptom), Report("", symptom, lost="n2")
    assert texts(*reports, Report("n1", Code.SETTING_REPLACED(detail=missing.value))) == [
        f"losing n2 would stop writes: n1: {missing.value}"
    ]
    assert len(texts(*reports, Report("n1", Code.SETTING_REPLACED(detail="log_level is invalid")))) == 2


@pytest.mark.parametrize(
    ("node", "code", "count"),
    [
        ("n1", Code.GATEWAY_CERTIFICATE_EXPIRED, 1),
        ("n2", Code.GATEWAY_CERTIFICATE_EXPIRED, 2),
        ("n1", Code.GATEWAY_DEGRADED, 2),
    ],
)
def test_an_expiry_that_the_gateway_reports_is_not_repeated_as_a_conclusion(node, code, count):
    gateway = Report(node, code(detail="X"))
    assert len(combine([gateway, Report("n1", Code.CERTIFICATE_EXPIRED(parameter="etcd_ca"))], "n1")) == count

"""Tests which result `foodctl drill --result` stores in the CIB, and what a drill reports."""

from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

from food.client.status import MemberStatus, NodeStatus, Status
from food.conditions.catalog import Code
from food.foodctl.drill import command, report
from food.foodctl.drill.verdict import Journal, Setting
from food.pacemaker.cib import Cib
from food.pacemaker.facts.drill_result import Result, Verdict, parse_result
from food.pacemaker.facts.model import Facts
from food.shared.cluster.drill_attributes import RECORD_ATTRIBUTE, RESULT_ATTRIBUTE, STARTED_ATTRIBUTE, stored_record
from food.shared.wire.schema import to_wire

SETTING = Setting("n1", "food", 7, 5, "c0de", True, 6.0, 5.0, 0.0, fences_itself=False, has_watchdog=False)
LIE = Journal(SETTING, 9.0, Verdict.LIED)


@pytest.mark.parametrize(
    ("earlier", "started", "journal", "verdict"),
    [
        (Verdict.PASSED, "5", LIE, Verdict.LIED),
        (Verdict.PASSED, "5", None, Verdict.INTERRUPTED),  # the earlier result must not stand in for a lost journal
        (Verdict.PASSED, "6", LIE, Verdict.INTERRUPTED),
        (Verdict.PASSED, None, Journal(SETTING), Verdict.PASSED),  # the drill gave up before the freeze
        (Verdict.NOT_FENCED, "5", None, Verdict.NOT_FENCED),
        (Verdict.NOT_FENCED, None, LIE, Verdict.LIED),  # a later drill is judged again while a failure stands
    ],
)
@pytest.mark.parametrize("has_older_member", [False, True])
def test_only_the_journal_of_the_announced_drill_counts(
    monkeypatch, earlier, started, journal, verdict, has_older_member
):
    attributes = {RESULT_ATTRIBUTE: Result(earlier, 4).format(), STARTED_ATTRIBUTE: started}
    pairs = "".join(f'<nvpair name="{name}" value="{value}"/>' for name, value in attributes.items() if value)
    node = f'<node id="1" uname="n1"><instance_attributes>{pairs}</instance_attributes></node>'
    cib = Cib(ElementTree.fromstring(f"<cib><configuration><nodes>{node}</nodes></configuration></cib>"))
    facts = Facts(cib, {"nodelist.local_node_pos": "0", "nodelist.node.0.name": "n1"}, (), 0.0, "")
    monkeypatch.setattr(report, "set_attribute", lambda _, name, value: attributes.update({name: value}))
    monkeypatch.setattr(report, "has_rebooted", lambda *_: True)
    monkeypatch.setattr(report, "_may_have_older_member", lambda _: has_older_member)
    report.store_result(facts, journal, -1)
    assert (parse_result(stored_record(attributes)).verdict, attributes[STARTED_ATTRIBUTE]) == (verdict, None)
    is_in_words = attributes[RESULT_ATTRIBUTE].endswith(verdict.text)
    assert is_in_words == (verdict != earlier and not has_older_member)
    assert is_in_words or parse_result(attributes[RESULT_ATTRIBUTE]).verdict is verdict


@pytest.mark.parametrize("has_older_member", [False, True])
@pytest.mark.parametrize("is_in_words", [False, True])
def test_the_previous_releases_record_is_reworded_once_no_member_reads_it(monkeypatch, has_older_member, is_in_words):
    result, written = Result(Verdict.LIED, 4, lied=True), {}
    pair = f'<nvpair name="{RESULT_ATTRIBUTE}" value="{result.describe() if is_in_words else result.format()}"/>'
    node = f'<node id="1" uname="n1"><instance_attributes>{pair}</instance_attributes></node>'
    cib = Cib(ElementTree.fromstring(f"<cib><configuration><nodes>{node}</nodes></configuration></cib>"))
    monkeypatch.setattr(report, "set_attribute", lambda _, name, value: written.update({name: value}))
    monkeypatch.setattr(report, "_may_have_older_member", lambda _: has_older_member)
    report._reword_visible_record(
        Facts(cib, {"nodelist.local_node_pos": "0", "nodelist.node.0.name": "n1"}, (), 0.0, "")
    )
    reworded = {RECORD_ATTRIBUTE: result.format(), RESULT_ATTRIBUTE: result.describe()}
    assert written == ({} if has_older_member or is_in_words else reworded)


@pytest.mark.parametrize("verdict", sorted({*Verdict} - {Verdict.PASSED}))
def test_a_drill_that_did_not_pass_says_what_to_do(verdict):
    value = Result(verdict, 5).following(None).format()
    pair = f'<instance_attributes><nvpair name="{RESULT_ATTRIBUTE}" value="{value}"/></instance_attributes>'
    nodes = f'<nodes><node id="1" uname="n1">{pair}</node></nodes>'
    cib = Cib(ElementTree.fromstring(f"<cib><configuration>{nodes}</configuration></cib>"))
    _, remedy = report._describe(Facts(cib, {}, (), 0.0, ""), "n1")
    assert "repeat the drill" in remedy.lower() or "pcs stonith fence n1" in remedy


@pytest.mark.parametrize(
    ("takeover_s", "pause_s", "last_line"),
    [(None, 9.0, "Writes paused for 9.0 s."), (1.5, 1.5, "Without a takeover, writes would have paused for 9.0 s.")],
)
def test_the_pause_in_writes_is_reported_apart_from_the_failover(takeover_s, pause_s, last_line):
    result = Result(Verdict.PASSED, 5, off_s=7.0, reported_s=8.0, pause_s=9.0, takeover_s=takeover_s)
    fields, lines = report.result_fields("n1", result), [line.strip() for line in report._times(result)]
    assert (fields["pause_s"], fields["reported_s"], fields["promoted_s"]) == (pause_s, 8.0, 9.0)
    assert lines[-1] == last_line
    assert ("A takeover resumed writes after 1.5 s." in lines) == bool(takeover_s)


@pytest.mark.parametrize(
    ("leader", "is_interim", "state", "why"),
    [
        ("n2", True, Code.CATCHING_UP, "food serves, but n1 has not rejoined yet"),
        ("n2", False, Code.CATCHING_UP, "food serves, but n1 has not rejoined yet"),
        ("n2", True, Code.IN_SYNC, "n2 is still the interim primary"),
        ("n2", False, Code.IN_SYNC, ""),
        ("n1", False, Code.PRIMARY, ""),
    ],
)
def test_a_failed_drill_waits_for_its_node_although_a_peer_serves(monkeypatch, leader, is_interim, state, why):
    member = MemberStatus(node="n1", store="n1-store", voting=True, answers=True, state_code=state)
    status = Status(leader, {leader: to_wire(NodeStatus(node=leader, interim=is_interim, members=(member,)))})
    monkeypatch.setattr(command, "probe", lambda *_, **__: SimpleNamespace(status=status, serves=True))
    assert command._why_not_back(None, "n1") == why

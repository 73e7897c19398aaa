"""Tests that the doctor never reports "safe" during an outage, and that `check` and the doctor name the cause."""

from __future__ import annotations

import dataclasses
import itertools
import os
import queue
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock
from xml.etree.ElementTree import Element, SubElement

import pytest
from support.foodctl import Foodctl
from support.marks import only_long
from support.misconfigurations import CASES, VERSION, recorded

from food.client.errors import Unavailable
from food.client.status import Status
from food.conditions.catalog import Code
from food.foodctl.doctor import diagnosis
from food.foodctl.doctor.checks.run import run_checks
from food.foodctl.facts import causes, gather
from food.foodctl.health.evaluation import CRITICAL, Health
from food.foodctl.status import commands as status_commands
from food.pacemaker.cib import Cib
from food.pacemaker.cli import CliFailed
from food.pacemaker.facts import queries, scheduler
from food.pacemaker.facts.model import Facts, FoodResource, food_resources

TWO, THREE = "the recipes for two nodes", "the recipe for three nodes"
ONLINE = {"in_ccm": "true", "crmd": "online", "expected": "member"}
# A node's entry in the status section, and its operations with their results.
NODES = {
    "promoted": (ONLINE, [("start", 0), ("promote", 0), ("monitor", 8)]),
    "unpromoted": (ONLINE | {"in_ccm": "1798549360", "crmd": "1798549361"}, [("promote", 0), ("demote", 0)]),
    "stopped": (ONLINE, [("start", 0), ("stop", 0)]),
    "not installed": (ONLINE, [("monitor", 5)]),
    "misconfigured": (ONLINE, [("start", 6), ("stop", 0)]),
    "off": ({"in_ccm": "0", "crmd": "0", "expected": "down"}, []),
    "unclean": ({"in_ccm": "false", "crmd": "offline", "expected": "member"}, [("promote", 0)]),
    "unseen": ({}, []),
}
CLEANUP = "crm_resource --wait && crm_resource --cleanup --resource food --node n2"


def cluster(*nodes: str, name: str = TWO, quorum: bool = True, scores: bool = False, **fields) -> Facts:
    """Return the facts for nodes in these states. By default food has held data, and no daemon answers."""
    root = recorded(name)
    root.attrib |= {"dc-uuid": "1", "have-quorum": str(int(quorum))}
    root.findall("configuration/nodes")[0].clear()
    corosync = {"nodelist.local_node_pos": "0", "quorum.two_node": str(int(CASES[name].nodes == 2))}
    for place, state in enumerate(nodes):
        node, (attributes, operations) = f"n{place + 1}", NODES[state]
        corosync[f"nodelist.node.{place}.name"] = node
        configured = SubElement(root.findall("configuration/nodes")[0], "node", uname=node)
        if scores:
            SubElement(SubElement(configured, "instance_attributes"), "nvpair", name="master-food", value="-INFINITY")
        if name == "standby" and node == "n2":
            SubElement(SubElement(configured, "instance_attributes"), "nvpair", name="standby", value="on")
        entry = SubElement(root.findall("status")[0], "node_state", attributes, uname=node)
        history = SubElement(SubElement(SubElement(entry, "lrm"), "lrm_resources"), "lrm_resource", id="food")
        for call, (action, result) in enumerate(operations, 9):
            history.insert(
                0, Element("lrm_rsc_op", {"operation": action, "rc-code": f"{result}", "call-id": f"{call}"})
            )
    cib = Cib(root)
    food = FoodResource(food_resources(cib)[0], {}, outage_reason="no node answers", had_data=True)._replace(**fields)
    return Facts(cib, corosync, [food], 0.0, VERSION)


def dangers(facts: Facts) -> list[str]:
    return [finding.name for finding in run_checks(facts) if finding.level == "danger"]


@only_long
@pytest.mark.parametrize("quorum", [True, False])
def test_no_state_of_the_nodes_makes_an_outage_safe(quorum: bool) -> None:
    for nodes in itertools.product(NODES, repeat=2):
        for known in ({}, {"had_data": False, "scores": True}):  # the second is a reinstalled node
            facts = cluster(*nodes, quorum=quorum, **known)
            assert dangers(facts)[0] == ("outage" if quorum else "no-quorum"), nodes
            for cause in causes.of_outage(facts, facts.foods[0]):
                assert cause.text in run_checks(facts)[0].text
            assert not [one for one in run_checks(dataclasses.replace(facts, has_pcs=False)) if "pcs " in one.line()]


@pytest.mark.parametrize(
    ("facts", "codes", "advice"),
    [
        (cluster("stopped", "unseen", quorum=False), "no_quorum_of_two", "pcs quorum unblock"),
        (cluster("stopped", "off", "off", name=THREE, quorum=False), "no_quorum", "pcs quorum expected-votes 1"),
        (cluster("unpromoted", "off"), "node_offline", "n2"),
        (cluster("unpromoted", "unclean"), "node_offline node_unfenced", "pcs stonith confirm n2"),
        (cluster("unpromoted", "unseen"), "node_offline node_unfenced", "pcs stonith confirm n2"),
        (cluster("unpromoted", "stopped", name="standby"), "node_standby", "pcs node unstandby n2"),
        (cluster("unpromoted", "not installed"), "not_installed", CLEANUP),
        (cluster("unpromoted", "misconfigured"), "instance_failed", CLEANUP),
        (cluster("unpromoted", "stopped"), "instance_stopped", "crm_mon -A1f"),
        (cluster("unpromoted", "promoted"), "primary_unreachable", "n2"),
        (cluster("unpromoted", "unpromoted", name="maintenance mode"), "cluster_maintenance", "mode=false"),
        (cluster("stopped", "stopped", name="disabled"), "clone_disabled", "food-clone target-role="),
    ],
)
def test_each_cause_is_named_with_its_remedy(facts: Facts, codes: str, advice: str) -> None:
    found = causes.of_outage(facts, facts.foods[0])
    assert [str(one.code) for one in found] == codes.split() and advice in found[-1].text


@pytest.mark.parametrize("quorum", [True, False])
@pytest.mark.parametrize(
    ("parameter", "reported", "is_protected"),
    [("", None, False), ("/file", None, True), ("/file", "", False), ("", "w1", True)],
)
def test_advice_warns_of_lost_writes_only_without_a_witness(quorum, parameter, reported, is_protected) -> None:
    daemon = {} if reported is None else {"members": ["n1", "n2"], "witness": reported}
    facts = cluster("unpromoted", "unclean", quorum=quorum, **daemon)
    pairs = SubElement(facts.cib.root.find(".//primitive[@id='food']"), "instance_attributes")
    SubElement(pairs, "nvpair", name="witness", value=parameter)
    facts = dataclasses.replace(facts, cib=Cib(facts.cib.root))
    text = causes.of_outage(facts, facts.foods[0])[-1].text
    assert "is off" in text and ("can be lost" not in text) == ("can run twice" in text) == is_protected


@pytest.mark.parametrize(
    ("history", "has_remedy"),
    [
        ("pending", False),
        ("success pending", False),
        ("failed success", False),  # the CIB does not show that yet
        ("failed pending", True),
        ("success failed", True),
        ("", True),
        (None, True),
    ],
)
def test_a_fence_device_needs_no_repair_while_its_first_attempt_runs(monkeypatch, history, has_remedy) -> None:
    def run(*argv, **_):
        if argv[0] != "stonith_admin":
            return ""
        if history is None:
            raise Unavailable("no fencer")
        times = ("02:59:59 +02:00", "02:00:01 +01:00")  # the clocks are set back in between
        events = [
            f'<fence_event target="N2" status="{status}" action="reboot"'
            + ("/>" if status == "pending" else f' completed="2026-10-25 {time}"/>')
            for time, status in zip(times, history.split(), strict=False)
        ]
        return f'<result>{"".join(reversed(events))}<fence_event target="n1" status="pending"/></result>'

    facts = cluster("unpromoted", "unclean")
    monkeypatch.setattr(queries, "run", run)
    monkeypatch.setattr(queries, "read_cib", lambda _: facts.cib)
    monkeypatch.setattr(queries, "parse_cmap", lambda _: facts.corosync)
    (cause,) = causes.unfenced(queries.read_cluster())
    assert cause.code is Code.NODE_UNFENCED and ("repair" in cause.text) == ("confirm" in cause.text) == has_remedy


@pytest.mark.parametrize(
    ("nodes", "changes", "is_offered"),
    [
        (("unpromoted", "off", "off"), {}, True),
        (("unpromoted", "off", "off"), {"members": ["former1", "former2", "former3"]}, True),
        (("unpromoted", "unpromoted", "off"), {"versions": {"n1": VERSION, "n2": VERSION}}, True),  # n2 is empty
        (
            ("unpromoted", "unpromoted", "off"),
            {"versions": {"n1": VERSION, "n2": VERSION}, "with_data": ["n1", "n2"]},
            False,
        ),
        (("unpromoted", "unpromoted", "off"), {}, False),  # n2 runs, and may only be cut off
        (("unpromoted", "stopped", "off"), {}, False),
        (("unpromoted", "unclean", "off"), {}, False),
        (("unpromoted", "off", "off"), {"conditions": [("n1", Code.STARTING())]}, False),
    ],
)
def test_survive_is_offered_last_and_only_to_the_last_store(nodes, changes, is_offered: bool) -> None:
    waiting = {"versions": {"n1": VERSION}, "with_data": ["n1"], "conditions": [("n1", Code.ISOLATED(nodes="n2, n3"))]}
    facts = cluster(*nodes, name=THREE, **waiting | changes)
    *others, last = causes.of_outage(facts, facts.foods[0])
    assert not any("member survive" in one.text for one in others)
    assert (last.code is Code.LAST_RUNNING_STORE) == ("member survive" in last.text) == is_offered
    assert not is_offered or "n1" in last.text


@pytest.mark.parametrize("explain", [causes.of_silent_members, causes.of_outage])
@pytest.mark.parametrize("state", ["off", "stopped", "misconfigured"])
def test_nobody_is_told_to_start_a_node_that_must_stay_off(explain, state: str) -> None:
    def found(*conditions):
        fields = {"versions": {"n1": VERSION}, "members": ["n1", "n2"], "silent": ["n2"], "conditions": conditions}
        facts = cluster("promoted", state, **fields)
        return explain(facts, facts.foods[0])

    assert found() and not found(("n1", Code.WITNESS_RECORD_OPEN()))


@pytest.mark.parametrize(
    ("place", "name", "value", "code"),
    [
        ("crm_config/cluster_property_set", "stop-all-resources", "true", Code.CLONE_DISABLED),
        ("resources/clone/meta_attributes", "is-managed", "false", Code.CLONE_UNMANAGED),
    ],
)
def test_a_setting_that_keeps_food_down_is_named(place: str, name: str, value: str, code: Code) -> None:
    root = cluster("unpromoted", "unpromoted").cib.root
    SubElement(root.findall(f"configuration/{place}")[0], "nvpair", id="added", name=name, value=value)
    facts = dataclasses.replace(cluster("unpromoted", "unpromoted"), cib=Cib(root))
    food = facts.foods[0]._replace(resource=food_resources(facts.cib)[0])
    (found,) = causes.of_outage(facts, food)
    assert found.code is code and name in found.text
    assert causes.against_any_move(facts, food.resource, "n1") == [found]


def test_nothing_else_is_blamed_until_pacemaker_has_a_coordinator() -> None:
    facts = cluster("stopped", "unseen", quorum=False)
    del facts.cib.root.attrib["dc-uuid"]
    assert causes.of_outage(facts, facts.foods[0]) == [Code.PACEMAKER_STARTING()]


def test_a_silent_member_is_explained_by_a_lost_quorum_but_not_if_it_has_left_corosync() -> None:
    facts = cluster("promoted", "unseen", quorum=False, silent=["n2"])
    assert [one.code for one in causes.of_silent_members(facts, facts.foods[0])] == [Code.NO_QUORUM_OF_TWO]
    facts = cluster("promoted", "unpromoted", silent=["n3"])
    assert causes.of_silent_members(facts, facts.foods[0]) == []


@pytest.mark.parametrize("state", NODES)
def test_the_ports_of_a_silent_node_are_blamed_only_if_pacemaker_runs_food_there(state: str) -> None:
    rows = [{"node": "n1", "store": "a", "answers": True, "endpoint": "[fd00::1]:7002"}, {"node": "n2", "store": ""}]
    facts = cluster("unpromoted", state)
    food = gather.from_status(facts.foods[0].resource, Status(None, {"n1": {"node": "n1", "members": rows}}))
    blocked = Code.PORTS_UNREACHABLE(nodes="n2", ports="TCP ports 7000 to 7002")
    assert (blocked in causes.of_outage(facts, food)) == (state == "unpromoted")  # a primary has a code of its own
    food = food._replace(silent=["n2"])
    assert (blocked in causes.of_silent_members(facts, food)) == (state in ("promoted", "unpromoted"))


def test_the_ports_are_not_blamed_while_a_start_is_pending() -> None:
    facts = cluster("promoted", "unpromoted", silent=["n2"])
    history = facts.cib.root.findall("status/node_state[@uname='n2']//lrm_resource")[0]
    history[:] = [  # the start has replaced the record of the stop, but not that of the earlier monitor
        Element("lrm_rsc_op", {"operation": "monitor", "rc-code": "0", "call-id": "9"}),
        Element("lrm_rsc_op", {"operation": "start", "rc-code": "193", "call-id": "-1"}),
    ]
    assert [one.code for one in causes.of_silent_members(facts, facts.foods[0])] == [Code.INSTANCE_STOPPED]


def test_the_quorum_is_unblocked_only_after_the_other_node_is_known_to_be_off() -> None:
    text = run_checks(cluster("stopped", "unseen", quorum=False))[0].text
    assert text.index("start") < text.index("n2 is off") < text.index("pcs quorum unblock")


@pytest.mark.parametrize("quorum", [True, False])
def test_there_is_no_outage_before_the_first_start_or_of_a_disabled_clone(quorum: bool) -> None:
    assert dangers(cluster("stopped", "off", quorum=quorum, had_data=False)) == []
    assert dangers(cluster("stopped", "off", quorum=quorum, name="disabled")) == ["disabled"]


@pytest.mark.parametrize(("nodes", "right"), [(("promoted", "unpromoted"), "n1"), (("unpromoted", "promoted"), "n2")])
def test_keys_of_pacemakers_primary_win_if_two_nodes_differ(nodes: tuple[str, str], right: str) -> None:
    facts = cluster(*nodes)
    for node in ("n1", "n2"):
        facts.cib.transient[node] = {"food-keys": f"keys {node} from /etc/key", "food-state": "reworded"}
    assert dangers(facts) == ["keys-differ"] and f"{right} has" in run_checks(facts)[0].remedy
    assert [one.code for one in causes.of_outage(facts, facts.foods[0])] == [Code.KEYS_DIFFER]


def test_pacemaker_is_believed_if_the_daemons_cannot_be_queried() -> None:
    assert dangers(cluster("stopped", "promoted", unreachable=True)) == []
    assert dangers(cluster("stopped", "unpromoted", unreachable=True)) == ["outage"]


def test_a_node_that_joined_before_food_was_installed_needs_a_cleanup() -> None:
    facts = cluster("promoted", "not installed", outage_reason="", versions={"n1": VERSION}, silent=["n2"])
    assert (run_checks(facts)[0].name, run_checks(facts)[0].command) == ("failed", CLEANUP)
    assert [one.code for one in causes.of_silent_members(facts, facts.foods[0])] == [Code.NOT_INSTALLED]


@pytest.mark.parametrize(("failover_s", "found"), [(5, []), (gather.FAILOVER_S + 5, ["outage"])])
def test_the_doctor_waits_for_a_failover(failover_s: float, found: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    facts, slept = cluster("unpromoted", "unpromoted"), list[float]()
    down, up = facts.foods[0], facts.foods[0]._replace(outage_reason="")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(gather, "time", SimpleNamespace(monotonic=lambda: sum(slept), sleep=slept.append))
    monkeypatch.setattr(queries, "read_cluster", lambda: facts)
    monkeypatch.setattr(gather, "ask_daemons", lambda *_: down if sum(slept) < failover_s else up)
    monkeypatch.setattr(queries, "hidden_failures", lambda *_: [])
    monkeypatch.setattr(scheduler, "add_forecast", lambda facts: facts)
    assert dangers(gather.gather_facts(None)) == found


@pytest.mark.parametrize(
    ("uid", "words", "pacemaker", "named"),
    [
        (0, [], cluster("stopped", "unseen", quorum=False), ["no_quorum_of_two"]),
        (0, [], CliFailed("cibadmin: Could not connect", 102), ["pacemaker_down"]),
        (0, [], Unavailable("cibadmin: no answer within 1 s"), None),
        (0, ["--endpoints", "a:1"], AssertionError("these may be another cluster's"), None),
        (1000, [], AssertionError("only root can read Pacemaker"), None),
    ],
)
def test_check_asks_pacemaker_only_where_it_can(uid, words, pacemaker, named, monkeypatch) -> None:
    def read_cluster(tool_s: float) -> Facts:
        if isinstance(pacemaker, Exception):
            raise pacemaker
        return pacemaker

    monkeypatch.delenv("FOOD_ENDPOINTS", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    monkeypatch.setattr(status_commands, "PACEMAKER_CIB", __file__)
    monkeypatch.setattr(
        status_commands, "probe", lambda _: Health(CRITICAL, "silence", status=Status(None, {"a:1": None}))
    )
    monkeypatch.setattr(diagnosis, "read_cluster", read_cluster)
    answer = Foodctl()("check", "--output", "json", *words, code=CRITICAL).json()
    assert answer.get("causes") == named and ("foodctl doctor" in answer["text"]) == (not named)


def test_check_reads_pacemaker_while_it_still_waits_for_food(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the check would exceed its time limit during an outage."""
    limits: queue.Queue[float] = queue.Queue()
    facts = cluster("unpromoted", "off")
    monkeypatch.setattr(diagnosis, "read_cluster", lambda tool_s: limits.put(tool_s) or facts)
    asking = diagnosis.Diagnosis(None)
    with asking.overlapping(2 * diagnosis.CLI_TIMEOUT_S):
        assert limits.get(timeout=60) == diagnosis.CLI_TIMEOUT_S
    assert [one.code for one in asking.causes(None, serves=False)] == [Code.NODE_OFFLINE] and limits.empty()


@pytest.mark.parametrize(("quorum", "codes"), [(True, []), (False, [Code.NO_QUORUM_OF_TWO])])
def test_only_a_lost_quorum_is_named_for_an_unknown_resource(quorum, codes, monkeypatch) -> None:
    monkeypatch.setattr(diagnosis, "read_cluster", lambda _: cluster("stopped", "unseen", quorum=quorum))
    assert [one.code for one in diagnosis.Diagnosis("another").causes(None, serves=False)] == codes


def test_status_asks_pacemaker_only_while_something_is_down(monkeypatch) -> None:
    asked, client = [], mock.MagicMock()
    monkeypatch.setattr(diagnosis, "read_cluster", lambda _: asked.append(True) or cluster("unpromoted", "off"))
    monkeypatch.setattr(status_commands, "_diagnosis", lambda _: diagnosis.Diagnosis(None))
    monkeypatch.setattr(status_commands, "make_client", lambda _: nullcontext(client))
    client.status.return_value = Status("a:1", {"a:1": {"node": "n1", "role": "primary"}})
    Foodctl()("status", code=0)
    assert not asked
    client.status.return_value = Status(None, {"a:1": {"node": "n1", "role": "backup"}})
    assert Code.NODE_OFFLINE(node="n2").text in Foodctl()("status", code=1).out

"""Tests for the wait with which `foodctl setup` ends, with a scripted scheduler and scripted daemons."""

import re
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

from food.client.errors import Unavailable
from food.client.status import Status
from food.foodctl.cluster.baseline import Baseline
from food.foodctl.health.evaluation import CRITICAL, OK, WARNING, Health
from food.foodctl.setup import readiness
from food.pacemaker import cli
from food.pacemaker.cib import Cib
from food.pacemaker.facts import queries
from food.pacemaker.facts.model import Facts, FoodResource, food_resources
from food.shared.security.witness_file import read_witness_file

CIB = """<cib dc-uuid="1" have-quorum="1"><configuration><resources><clone id="food-clone">
<primitive id="food" class="ocf" provider="food" type="food">
<instance_attributes id="set">{parameters}</instance_attributes></primitive></clone></resources></configuration>
<status><node_state uname="n1" in_ccm="true" crmd="online"><lrm><lrm_resources><lrm_resource id="food">
<lrm_rsc_op operation="start" call-id="1" rc-code="{result}"/>
</lrm_resource></lrm_resources></lrm></node_state></status></cib>"""
GRAPH = '<graph><synapse><action_set><rsc_op><primitive id="{}"/></rsc_op></action_set></synapse></graph>'
ROLES = {"n1": "primary", "n2": "backup"}
STRANDED = "blocked_follower_stranded"
HEALTHY = Health(OK, "n1 is primary", status=Status("n1:1", {"n1:1": {"node": "n1", "role": "primary"}}), serves=True)


@pytest.fixture
def wait(monkeypatch):
    def wait(pending, timeout_s, start_result=0, health=HEALTHY, parameters=None, **wanted) -> Health:
        """Wait while the scheduler has an action for each resource in `pending` in turn. The last one stays."""

        def crm_simulate(*argv: str, **_: object) -> None:
            files = dict(word.split("=") for word in argv if "=" in word)
            Path(files["--save-output"]).write_bytes(ElementTree.tostring(cib.root))
            Path(files["--save-graph"]).write_text(GRAPH.format(pending.pop(0) if pending[1:] else pending[0]))

        pairs = (f'<nvpair id="{name}" name="{name}" value="{value}"/>' for name, value in (parameters or {}).items())
        cib = Cib(ElementTree.fromstring(CIB.format(result=start_result, parameters="".join(pairs))))
        monkeypatch.setattr(cli, "run", crm_simulate)
        monkeypatch.setattr(queries, "read_cluster", lambda: Facts(cib, {"nodelist.node.0.name": "n1"}, (), 0, ""))
        monkeypatch.setattr(readiness, "probe", lambda *_, **__: health)
        monkeypatch.setattr("food.foodctl.wait.CHECK_EVERY_S", 0)
        food = FoodResource(food_resources(cib)[0], {})
        return readiness.Readiness(food, Baseline(cib, None), **wanted).wait(timeout_s)

    return wait


def test_only_the_actions_of_food_are_awaited(wait):
    pending = ["food:0", "food", "food2"]
    assert wait(pending, 60) is HEALTHY and pending == ["food2"]


def test_a_timeout_names_pending_actions(wait):
    with pytest.raises(Unavailable, match="not ready after 0 s: n1 is primary; Pacemaker still has actions"):
        wait(["food:0"], 0)


def test_a_failed_start_ends_the_wait(wait):
    with pytest.raises(Unavailable, match="--cleanup --resource food"):
        wait(["food:0"], 60, start_result=5)


def test_a_choice_of_the_data_ends_the_wait(wait, monkeypatch):
    row = {"node": "n1", "answers": True, "troubles": [["role", "choose a store"]], "trouble_codes": ["orphaned_store"]}
    waiting = Health(CRITICAL, "nobody is primary", status=Status(None, {"n1:1": {"node": "n1", "members": [row]}}))
    monkeypatch.setattr(readiness, "FAULT_S", 0)
    with pytest.raises(Unavailable, match="not ready: n1: choose a store"):
        wait(["food2"], 60, health=waiting)


def test_an_outage_of_the_witness_fails_only_a_change_of_the_witness(wait, monkeypatch):
    code = "witness_unreachable"
    row = {"node": "n1", "answers": True, "troubles": [["witness", "no witness"]], "trouble_codes": [code]}
    answer = {
        "node": "n1",
        "role": "primary",
        "members": [row],
        "failover": {"n1": "x"},
        "failover_codes": {"n1": code},
    }
    degraded = Health(WARNING, "n1 is primary", status=Status("n1:1", {"n1:1": answer}), serves=True)
    monkeypatch.setattr(readiness, "FAULT_S", 0)
    monkeypatch.setattr(readiness, "SETTLE_S", 0)
    assert wait(["food2"], 60, health=degraded) is degraded
    with pytest.raises(readiness.Ineffective, match="n1: no witness") as raised:
        wait(["food2"], 60, health=degraded, witness_id="ab")
    assert raised.value.parameter == "witness"


@pytest.mark.parametrize("code", ["blocked_fence_race", "blocked_gate_without_device"])
def test_a_gate_that_blocks_the_failover_is_a_fault_of_the_takeover(wait, monkeypatch, code):
    answer = {"node": "n1", "role": "primary", "failover": {"n2": "the gate"}, "failover_codes": {"n2": code}}
    blocked = Health(WARNING, "n1 is primary", status=Status("n1:1", {"n1:1": answer}), serves=True)
    monkeypatch.setattr(readiness, "FAULT_S", 0)
    with pytest.raises(readiness.Ineffective, match=r"not ready: .*the gate") as raised:
        wait(["food2"], 1, health=blocked, takeover_ms=1000)
    assert raised.value.parameter == "takeover_ms"


def health_of_pair(**fields) -> Health:
    """Return the health of a pair whose failover is ready, with these fields in the primary's status."""
    rows = [{"node": node, "answers": True, "voting": True} for node in ("n1", "n2")]
    answers = {
        "n1:1": {"node": "n1", "role": "primary", "members": rows, **fields},
        "n2:1": {"node": "n2", "role": "backup", "members": rows},
    }
    return Health(OK, "n1 is primary", status=Status("n1:1", answers), serves=True)


def test_a_witness_from_an_earlier_run_must_be_in_use(wait, monkeypatch):
    monkeypatch.setattr(readiness, "FAULT_S", 0)
    parameters = {"witness": "/etc/food/witness"}
    with pytest.raises(Unavailable, match="run: foodctl setup witness="):
        wait(["food2"], 60, health=health_of_pair(), parameters=parameters)
    assert wait(["food2"], 60, health=health_of_pair(witness="ab"), parameters=parameters).level == OK
    assert wait(["food2"], 60, health=health_of_pair()).level == OK


@pytest.mark.parametrize("tolerated", [None, STRANDED, "witness_unreachable"])
def test_a_takeover_from_an_earlier_run_must_work(wait, monkeypatch, tolerated):
    beside = {"failover": {"n1": "x"}, "failover_codes": {"n1": tolerated}} if tolerated else {}
    monkeypatch.setattr(readiness, "FAULT_S", 0)
    parameters = {"witness": "/etc/food/witness", "takeover_ms": "1000"}
    blocked = health_of_pair(
        witness="ab", takeover_blocker="no candidate", takeover_blocker_code="takeover_no_candidate", **beside
    )
    with pytest.raises(Unavailable, match=r"no candidate .*run: foodctl setup takeover_ms="):
        wait(["food2"], 60, health=blocked, parameters=parameters)
    assert wait(["food2"], 60, health=health_of_pair(witness="ab"), parameters=parameters).level == OK


def test_a_missing_witness_file_is_named_after_the_announced_wait(wait, monkeypatch, tmp_path):
    with pytest.raises(ValueError, match="cannot be read") as missing:
        read_witness_file(str(tmp_path / "witness"))
    troubles = [["guardian", str(missing.value)], ["guardian", "log_level is invalid"]]
    members = [{"node": node, "answers": True, "voting": True} for node in ("n1", "n2")]
    members[1] |= {"troubles": troubles, "trouble_codes": ["setting_replaced"] * 2}
    answers = {f"{node}:1": {"node": node, "role": role, "members": members} for node, role in ROLES.items()}
    clock = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)
    clock.sleep = lambda _: setattr(clock, "now_s", clock.now_s + 5)
    announced_ends = set()

    def on_warning(text):
        announced_ends.add(clock.now_s + int(re.match(r"waiting for up to (\d+) s more", text)[1]))

    monkeypatch.setattr(readiness, "time", clock)
    monkeypatch.setattr("food.foodctl.wait.time", clock)
    monkeypatch.setattr("food.foodctl.wait.warn", on_warning)
    health = Health(WARNING, "n1 is primary", status=Status("n1:1", answers), serves=True)
    with pytest.raises(readiness.Ineffective, match=f"n2: witness file {tmp_path}/witness .*`foodctl witness`"):
        wait(["food2"], 300, health=health, witness_id="ab")
    assert announced_ends == {clock.now_s} == {readiness.FAULT_S}

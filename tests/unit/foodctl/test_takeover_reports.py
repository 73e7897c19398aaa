"""What a node tells operators and monitoring about the takeover."""

import json
from types import SimpleNamespace

import pytest

from food.client.status import Status
from food.conditions.catalog import Code
from food.foodctl.health.evaluation import OK, WARNING, evaluate_status, summary
from food.foodctl.health.status_text import describe
from food.gateway.services.health import http_response
from food.gateway.services.metrics import gauges
from food.shared.wire.schema import to_wire
from food.shared.wire.status import MemberStatus, NodeStatus

PRIMARY = {"node": "n1", "role": "primary", "failover": {"n1": "", "n2": ""}}


def blocked(code):
    return {"failover": {"n1": "why", "n2": ""}, "failover_codes": {"n1": code}}


@pytest.mark.parametrize(
    ("fields", "is_ready"),
    [
        ({}, True),
        ({"interim": True}, True),
        ({"takeover_blocker": "banned", "takeover_blocker_code": "takeover_no_candidate"}, False),
        (blocked(Code.WITNESS_UNREACHABLE), False),
        (blocked(Code.BLOCKED_DRILL_FAILED), True),
        ({"takeover_ms": None}, None),
    ],
)
def test_the_status_the_metrics_and_the_health_endpoint_agree(fields, is_ready):
    node = NodeStatus(**PRIMARY | {"takeover_ms": 1_000} | fields)
    text = describe(Status("n1:1", {"n1:1": to_wire(node)}))
    metrics = {name: value for name, (_, value) in gauges(node, []).items()}
    health = json.loads(
        http_response(SimpleNamespace(status=node, serving_status=node), "/health", "serializable=true").body
    )
    if is_ready is None:
        assert "Takeover" not in text and health == {"health": "true"}
        assert not {"takeover_ready", "interim_primary"} & metrics.keys()
        return
    assert ("Takeover: ready" in text, "Takeover: not possible" in text) == (is_ready, not is_ready)
    assert (metrics["takeover_ready"], metrics["interim_primary"]) == (is_ready, "interim" in fields)
    assert [json.loads(health[name]) for name in ("takeover_ready", "interim")] == [is_ready, "interim" in fields]


def test_a_takeover_is_not_called_ready_if_the_loss_of_the_backup_node_would_stop_writes():
    blocker = Code.BLOCKED_RENAMED(node="n1", former="n0")
    fields = {"failover": {"n1": "", "n2": blocker.text}, "failover_codes": {"n2": blocker.code}, "takeover_ms": 1_000}
    status = Status("n1:1", {"n1:1": to_wire(NodeStatus(**PRIMARY | fields))})
    assert "losing n2 would stop writes" in describe(status) and "Takeover: only for the loss of n1;" in describe(
        status
    )
    assert summary(status)["takeover"]["ready"]  # that field is about the loss of the primary


def test_the_lack_of_a_candidate_is_reported_by_its_cause():
    symptom = {"takeover_blocker": Code.TAKEOVER_NO_CANDIDATE().text, "takeover_blocker_code": "takeover_no_candidate"}
    node = NodeStatus(**PRIMARY | blocked(Code.BLOCKED_ALONE) | symptom, takeover_ms=1_000)
    takeover = summary(Status("n1:1", {"n1:1": to_wire(node)}))["takeover"]
    assert (takeover["why"], takeover["code"]) == ("why", "takeover_no_candidate")


@pytest.mark.parametrize(
    ("blocker", "since_s", "level"),
    [
        (Code.TAKEOVER_NO_CANDIDATE(), 9, OK),
        (Code.TAKEOVER_NO_CANDIDATE(), 10, WARNING),
        (Code.TAKEOVER_NEEDS_WITNESS(), 0, WARNING),
        (Code.TAKEOVER_NOT_ENABLED(nodes="n2"), 0, WARNING),
    ],
)
def test_the_check_warns_without_a_takeover_unless_a_node_has_had_no_time_to_ask(blocker, since_s, level):
    backup = MemberStatus(node="n2", voting=True, answers=True, state_code=Code.IN_SYNC, since_s=since_s)
    fields = {"takeover_blocker": blocker.text, "takeover_blocker_code": str(blocker.code), "members": (backup,)}
    health = evaluate_status(Status("n1:1", {"n1:1": to_wire(NodeStatus(**PRIMARY | fields, takeover_ms=1_000))}))
    assert (health.level, blocker.text in health.text) == (level, level == WARNING)
    assert health.allows_restart == (level == WARNING) and not health.only_witness


def test_a_witness_outage_does_not_hide_that_the_takeover_is_not_in_effect():
    blocker = Code.TAKEOVER_NOT_ENABLED(nodes="n2")
    fields = blocked(Code.WITNESS_UNREACHABLE) | {"takeover_ms": 1_000}
    assert evaluate_status(Status("n1:1", {"n1:1": to_wire(NodeStatus(**PRIMARY | fields))})).only_witness
    fields |= {"takeover_blocker": blocker.text, "takeover_blocker_code": str(blocker.code)}
    health = evaluate_status(Status("n1:1", {"n1:1": to_wire(NodeStatus(**PRIMARY | fields))}))
    assert blocker.text in health.text and not health.only_witness


def test_the_check_does_not_wait_for_a_promotion_if_a_node_hears_the_primary():
    primary = MemberStatus(node="n1", store="s1", voting=True, answers=True, role="primary")
    backup = NodeStatus(node="n2", role="backup", why="in sync", why_code=Code.IN_SYNC, members=(primary,))
    text = evaluate_status(Status(None, {"n1:1": None, "n2:1": to_wire(backup)})).text
    assert text == "n1 is primary, but does not answer this check; n2: in sync"

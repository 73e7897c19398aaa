"""`foodctl restart` and `setup` succeed only if all that worked before still works, whichever condition says otherwise.

The commands run against the model of tests/unit/foodctl/restart/model.py, once for each condition in the catalog.
"""

import random

import pytest
from support.foodctl import Foodctl
from support.long import SEED, size
from support.marks import plain_cases
from unit.foodctl.restart.model import Model

from food.client.errors import Unavailable
from food.conditions.catalog import Code, Condition
from food.conditions.entry import Kind, Severity, Trait
from food.foodctl.cluster.baseline import Baseline
from food.foodctl.facts import gather
from food.foodctl.health.evaluation import evaluate_status
from food.foodctl.interface import OUTCOME_UNKNOWN, REFUSED
from food.foodctl.setup import readiness
from food.pacemaker.facts import queries
from food.pacemaker.facts.model import food_resources

TEXT = "the sign of this fault"
REPORTED = [  # what a node can report about itself
    code
    for code in Code
    if code.value.severity is not Severity.OK
    and code.value.kind not in (Kind.PEER, Kind.FAILOVER, Kind.CLUSTER)
    and not code.has(Trait.FENCING_FAULT | Trait.ADVISORY)
]
SAMPLE = random.Random(SEED).sample(REPORTED, size(4, len(REPORTED), len(REPORTED)))
every_condition = pytest.mark.parametrize("code", dict.fromkeys([Code.GATEWAY_DEGRADED, *SAMPLE]), ids=str)


def restart(*nodes, code):
    return Foodctl()("restart", "--timeout=60", "--yes", "--output=json", *nodes, code=code).json()


@pytest.fixture
def model(monkeypatch):
    return Model(monkeypatch, 2)


@pytest.fixture
def setup(model, monkeypatch):
    """Return a function that makes a change in the model, and then waits as `foodctl setup` does."""

    def probe(*_, **__):
        status = model.status(everybody=True)
        return evaluate_status(status)._replace(status=status, serves=bool(status.primary))

    def setup(change):
        cib = model._read_cib()
        food = gather.from_status(*food_resources(cib), model.status(everybody=True))
        change()
        return readiness.Readiness(food, Baseline(cib, food)).wait(100)

    monkeypatch.setattr(readiness, "time", model)
    monkeypatch.setattr(readiness, "probe", probe)
    monkeypatch.setattr(readiness.Readiness, "_is_pacemaker_busy", lambda _: False)
    monkeypatch.setattr(queries, "read_cluster", model._read_cluster)
    return setup


@plain_cases(1)
@every_condition
@pytest.mark.parametrize(("node", "stops"), [("n2", ["n2"]), ("n1", ["n2", "n1"])])
def test_a_restart_ends_at_the_first_node_that_gains_a_condition(model, code, node, stops):
    model.nodes[node].after_restart, model.nodes[node].gateway_points = Condition(code, TEXT), 25
    assert TEXT in restart(code=OUTCOME_UNKNOWN)["error"]
    assert model.stops == stops


@plain_cases(1)
@every_condition
def test_setup_fails_if_a_node_gains_a_condition(model, setup, code):
    node = model.nodes["n2"]
    node.after_restart, node.gateway_points = Condition(code, TEXT), 25
    with pytest.raises(Unavailable, match=TEXT):
        setup(lambda: setattr(node, "starts", 2))


@pytest.mark.parametrize(
    "code", [Code.GATEWAY_DOWN, Code.GATEWAY_DEGRADED, Code.SETTING_REPLACED, Code.START_WOULD_FAIL], ids=str
)
def test_repeating_setup_does_not_excuse_a_parameter_that_is_not_in_effect(model, setup, code):
    model.nodes["n2"].condition = Condition(code, TEXT)
    with pytest.raises(Unavailable, match=TEXT):
        setup(lambda: None)


@pytest.mark.parametrize("code", [Code.FENCING_WOULD_FAIL, Code.SLOW_DISK, Code.SLOW_LINK], ids=str)
def test_bad_fencing_or_slow_hardware_that_only_the_new_version_reports_does_not_stop_an_upgrade(model, code):
    for node in model.nodes.values():
        node.after_restart = Condition(code, TEXT)
    restart(code=0)
    assert model.stops == ["n2", "n1"]


def test_an_older_warning_is_no_obstacle_even_if_it_moves_with_the_primary(model, setup):
    first, second = model.nodes.values()
    first.condition = second.after_restart = Code.QUOTA_REACHED()
    restart(code=0)
    second.condition = second.after_restart = Code.BACKUP_FAILED(detail=TEXT)
    assert TEXT in setup(lambda: None).text


@pytest.mark.parametrize(("before", "after"), [("start", "stop"), ("promote", "demote")])
def test_another_resource_that_does_not_come_back_is_a_failure(model, setup, before, after):
    model.application = lambda: after if model.stops else before
    assert "app " in restart(code=OUTCOME_UNKNOWN)["error"] and model.stops == ["n2"]
    model.stops.clear()
    with pytest.raises(Unavailable, match="app "):
        setup(lambda: model.stops.append("n2"))


def test_no_node_restarts_if_its_files_are_known_to_be_unusable(model):
    model.invalid = TEXT
    assert TEXT in restart(code=REFUSED)["error"]
    model.invalid, node = "", model.nodes["n2"]
    node.condition, node.serves_tls = Code.GATEWAY_DEGRADED(detail=TEXT), True
    assert TEXT in restart(code=REFUSED)["error"] and not model.stops


def test_a_continued_restart_spares_the_last_working_gateway(model):
    model.nodes["n2"].after_restart = Code.GATEWAY_DEGRADED(detail=TEXT)
    restart(code=OUTCOME_UNKNOWN)
    assert TEXT in restart("n1", code=REFUSED)["error"] and model.stops == ["n2"]


def test_an_invalid_value_with_a_fallback_does_not_prevent_a_restart(model):
    model.invalid, model.nodes["n1"].condition = TEXT, Code.SETTING_REPLACED(detail=TEXT)
    assert restart(code=0)["restarted"] == ["n2", "n1"]

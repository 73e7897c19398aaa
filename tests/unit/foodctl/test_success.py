"""`foodctl restart` and `setup` succeed only if all that worked before still works, whichever condition says otherwise.

The commands run against the model of tests/unit/foodctl/restart/model.py, once for each condition in the catalog.
"""

import random

import pytest
from support.foodctl import Foodctl
from support.long import SEED, size
from support.marks import plain_cases
from unit.foodctl.restart.model import Model

from food import PREVIOUS_RELEASE, __version__
from food.client.errors import Unavailable
from food.conditions.catalog import Code, Condition
from food.conditions.entry import HARMLESS_FOR_A_STOP, Kind, Severity, Trait
from food.foodctl.cluster import baseline
from food.foodctl.cluster.baseline import Baseline
from food.foodctl.facts import gather
from food.foodctl.health.evaluation import OK, evaluate_status
from food.foodctl.interface import OUTCOME_UNKNOWN, REFUSED
from food.foodctl.setup import readiness
from food.pacemaker.facts import queries
from food.pacemaker.facts.model import food_resources

TEXT = "the sign of this fault"
REPORTED = [  # what a node can report about itself
    code
    for code in Code
    if code.value.severity is not Severity.OK and code.value.kind not in (Kind.PEER, Kind.FAILOVER, Kind.CLUSTER)
]
REGRESSIONS = [code for code in REPORTED if not code.has(Trait.FENCING_FAULT | Trait.ADVISORY)]
BLOCKERS = [code for code in Code if code.value.kind in (Kind.FAILOVER, Kind.WITNESS)]
SAMPLE = random.Random(SEED).sample(REGRESSIONS, size(4, len(REGRESSIONS), len(REGRESSIONS)))
every_condition = pytest.mark.parametrize("code", dict.fromkeys([Code.GATEWAY_DEGRADED, *SAMPLE]), ids=str)


def restart(*nodes, code):
    return Foodctl()("restart", "--timeout=60", "--yes", "--output=json", *nodes, code=code).json()


def playbook_goes_on(model):
    """Return whether the status ends the wait of deploy/ansible/tasks/wait-until-ready.yml."""
    health = evaluate_status(model.status(everybody=True))
    return health.level == OK or health.allows_restart


def upgrade_as_the_playbook_does(model):
    for name in ("n2", "n1"):
        assert playbook_goes_on(model), f"before {name}"
        restart(name, code=0)
    assert playbook_goes_on(model)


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
def test_bad_fencing_or_slow_hardware_that_shows_halfway_does_not_stop_an_upgrade(model, code):
    for node in model.nodes.values():
        node.after_restart = Condition(code, TEXT)
    upgrade_as_the_playbook_does(model)
    assert model.stops == ["n2", "n1"]


def pretend_to_be_new(monkeypatch, model, code):
    """Let the nodes run the previous release until they restart, and let that release lack the code."""
    monkeypatch.setattr(baseline, "PREVIOUS_CODES", baseline.PREVIOUS_CODES - {str(code)})
    for node in model.nodes.values():
        node.versions = PREVIOUS_RELEASE, __version__


@pytest.mark.parametrize("code", [Code.LOW_MEMORY, Code.NETWORK_DOWN], ids=str)  # a warning, and a critical one
@pytest.mark.parametrize("upgrade", [upgrade_as_the_playbook_does, lambda _: restart(code=0)])
def test_a_condition_that_the_former_release_lacked_does_not_stop_an_upgrade(monkeypatch, model, upgrade, code):
    pretend_to_be_new(monkeypatch, model, code)
    for node in model.nodes.values():
        node.after_restart = Condition(code, TEXT)
    upgrade(model)
    assert model.stops == ["n2", "n1"]


def test_a_new_condition_may_show_only_when_a_later_run_promotes_the_upgraded_node(monkeypatch, model):
    pretend_to_be_new(monkeypatch, model, Code.LOW_MEMORY)
    restart("n2", code=0)
    model.faults[model.point + 12] = lambda: setattr(model.nodes["n2"], "condition", Code.LOW_MEMORY())
    restart("n1", code=0)
    assert not model.faults


@pytest.mark.parametrize(("version", "code"), [("99.0", 0), (__version__, OUTCOME_UNKNOWN)])
def test_a_foodctl_that_is_older_than_the_daemons_excuses_the_codes_that_it_lacks(model, version, code):
    for node in model.nodes.values():
        node.versions, node.after_restart = (__version__, version), Condition.parse("not_invented_yet", TEXT)
    restart(code=code)


def test_an_upgrade_still_ends_at_a_condition_that_the_former_release_had(monkeypatch, model):
    pretend_to_be_new(monkeypatch, model, Code.LOW_MEMORY)
    model.nodes["n2"].after_restart = Condition(Code.LINK_UNUSED, TEXT)
    assert TEXT in restart(code=OUTCOME_UNKNOWN)["error"] and model.stops == ["n2"]


def test_an_upgrade_ends_at_a_new_condition_with_which_food_would_not_start_again(monkeypatch, model):
    pretend_to_be_new(monkeypatch, model, Code.START_WOULD_FAIL)
    model.nodes["n2"].after_restart = Condition(Code.START_WOULD_FAIL, TEXT)
    assert TEXT in restart(code=OUTCOME_UNKNOWN)["error"] and model.stops == ["n2"]
    assert not playbook_goes_on(model)


def test_a_new_condition_is_a_regression_once_all_nodes_are_upgraded(monkeypatch, model):
    pretend_to_be_new(monkeypatch, model, Code.LOW_MEMORY)
    restart(code=0)
    model.nodes["n1"].after_restart = Condition(Code.LOW_MEMORY, TEXT)
    model.nodes["n1"].gateway_points = 15
    assert TEXT in restart("n1", code=OUTCOME_UNKNOWN)["error"]


CASES = [*REPORTED, *BLOCKERS]


@pytest.mark.parametrize("case", random.Random(SEED).sample(range(len(CASES)), size(12, len(CASES), len(CASES))))
def test_restart_check_and_setup_agree_on_whether_a_node_may_stop(model, setup, case):
    rng = random.Random(f"{SEED} {case}")
    if case < len(REPORTED):
        code, model.blocker = CASES[case], rng.choice([None, None, None, rng.choice(BLOCKERS)])
    else:
        code, model.blocker = rng.choice(REPORTED), CASES[case]
    stops_writes = code.value.kind is Kind.WRITES  # only a primary reports these
    model.nodes["n1" if stops_writes else rng.choice(["n1", "n2"])].condition = Condition(code, TEXT)
    is_behind = rng.random() < 0.1
    model.nodes["n2"].behind = 10_000 * is_behind

    def works_despite(tolerated):
        return not stops_writes and not is_behind and (not model.blocker or model.blocker.has(tolerated))

    try:
        is_set_up = bool(setup(lambda: None))
    except Unavailable:
        is_set_up = False
    assert is_set_up == (works_despite(Trait.WITNESS_OUTAGE | Trait.ADVISORY) and not code.has(Trait.NOT_IN_EFFECT))

    may_restart = works_despite(HARMLESS_FOR_A_STOP) and not code.has(Trait.FATAL_AT_START | Trait.GATEWAY_FAULT)
    assert playbook_goes_on(model) == may_restart
    results = (Foodctl()("restart", "--timeout=60", "--yes", name) for name in ("n2", "n1"))
    assert all(result.code == 0 for result in results) == may_restart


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
    node.serves_tls = True
    for code in (Code.GATEWAY_DEGRADED, Code.GATEWAY_CERTIFICATE_EXPIRED):
        node.condition = code(detail=TEXT)
        assert TEXT in restart(code=REFUSED)["error"] and not model.stops


def test_a_continued_restart_spares_the_last_working_gateway(model):
    model.nodes["n2"].after_restart = Code.GATEWAY_DEGRADED(detail=TEXT)
    restart(code=OUTCOME_UNKNOWN)
    assert TEXT in restart("n1", code=REFUSED)["error"] and model.stops == ["n2"]


def test_an_invalid_value_with_a_fallback_does_not_prevent_a_restart(model):
    model.invalid, model.nodes["n1"].condition = TEXT, Code.SETTING_REPLACED(detail=TEXT)
    assert restart(code=0)["restarted"] == ["n2", "n1"]

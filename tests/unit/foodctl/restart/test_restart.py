"""`foodctl restart` against a model of the cluster, with a fault at each of its calls."""

import random

import pytest
from support.foodctl import Foodctl
from support.long import SEED, size
from support.marks import plain_cases
from unit.foodctl.restart.model import POINT_S, Killed, Model

from food.conditions.catalog import Code
from food.foodctl.interface import OUTCOME_UNKNOWN, REFUSED, USAGE
from food.foodctl.pacemaker import temporary_constraints
from food.foodctl.restart.command import STEPS_PER_NODE_MAX
from food.pacemaker.facts.model import food_resources

POINTS_MAX = size(2, 10, 1_000)  # of each sweep
SETTLE_POINTS = 40


def restart(*words, code=0):
    return Foodctl()("restart", "--timeout=60", "--yes", "--output=json", *words, code=code)


def starts(model):
    return {name: node.starts for name, node in model.nodes.items()}


def assert_finishes(model):
    before = starts(model)
    restart()
    assert all(node.starts > before[name] and node.in_sync for name, node in model.nodes.items())
    assert not model.constraints


def kill():
    raise Killed


def sweep(monkeypatch, members):
    """Yield a new model and a point, for the points of an undisturbed restart."""
    model = Model(monkeypatch, members)
    restart()
    for point in sorted(random.Random(SEED).sample(range(1, model.point + 1), min(model.point, POINTS_MAX))):
        print("point", point)
        yield Model(monkeypatch, members), point


@plain_cases(1)
@pytest.mark.parametrize(
    ("members", "learners", "order"),
    [(2, 1, "n3 n2 n1"), (1, 0, "n1"), (1, 1, "n2 n1"), (2, 0, "n2 n1"), (5, 0, "n2 n3 n4 n5 n1")],
)
def test_each_node_restarts_once_and_the_primary_last(monkeypatch, members, learners, order):
    model = Model(monkeypatch, members, learners)
    assert restart().json()["restarted"] == model.stops == order.split()
    assert not model.constraints


@plain_cases(1)
@pytest.mark.parametrize("members", [2, 3])
@pytest.mark.parametrize("holder_dies", [False, True])
def test_the_next_run_finishes_a_killed_one(monkeypatch, members, holder_dies):
    for model, point in sweep(monkeypatch, members):
        model.faults[point] = lambda model=model: (setattr(model, "holder_dies", holder_dies), kill())
        with pytest.raises(Killed):
            restart()
        model.holder_dies = False
        assert holder_dies or not model.constraints
        restart(f"n{members}")  # at once, and not in the order of the first run
        assert_finishes(model)


@pytest.mark.parametrize("members", [2, 3])
def test_food_returns_on_every_node_although_nobody_deletes_the_constraint(monkeypatch, members):
    for model, point in sweep(monkeypatch, members):
        model.faults[point] = lambda model=model: (setattr(model, "holder_dies", True), kill())
        with pytest.raises(Killed):
            restart()
        for _ in range(SETTLE_POINTS):
            model.advance()
        assert model.primary and all(node.in_sync for node in model.nodes.values())


@plain_cases(1)
@pytest.mark.parametrize("members", [2, 3])
def test_a_restart_continues_through_a_failover(monkeypatch, members):
    for model, point in sweep(monkeypatch, members):
        model.faults[point] = lambda model=model: model.kill_daemon(model.primary)
        restart()
        assert min(starts(model).values()) > 1 and not model.constraints


@plain_cases(1)
@pytest.mark.parametrize("lost", ["n1", "n2", "n3"])
def test_the_loss_of_a_node_ends_the_restart_and_the_next_finishes_it(monkeypatch, lost):
    for model, point in sweep(monkeypatch, 3):
        model.faults[point] = lambda model=model: model.power_off(lost)
        code = restart(code=None).code
        assert code == OUTCOME_UNKNOWN or (code, model.stops) == (REFUSED, []) or min(starts(model).values()) > 1
        assert not model.constraints
        model.nodes[lost].is_on = True
        assert_finishes(model)


def test_a_node_that_does_not_come_back_is_the_last_to_be_stopped(monkeypatch):
    model = Model(monkeypatch, 5)  # here a failover would still work
    model.nodes["n3"].can_start = False
    assert restart(code=OUTCOME_UNKNOWN).json()["error"].endswith(" restart n3 n4 n5 n1")
    assert model.stops == ["n2", "n3"] and not model.constraints


def test_no_step_begins_during_the_slow_stop_that_a_killed_run_has_caused(monkeypatch):
    model = Model(monkeypatch, 3)
    model.action_points = 20
    model.faults = {point: lambda: model.stops and kill() for point in range(SETTLE_POINTS)}
    with pytest.raises(Killed):
        restart()
    model.faults = {}
    restart("n3")
    assert model.stops == ["n2", "n3"]


def test_a_gateway_that_stays_down_ends_the_restart(monkeypatch):
    model = Model(monkeypatch, 3)
    model.nodes["n2"].condition = Code.GATEWAY_DOWN(cause="x")
    restart(code=OUTCOME_UNKNOWN)
    assert model.stops == ["n2"]


def test_a_ban_that_pacemaker_ignores_is_not_repeated_forever(monkeypatch):
    model = Model(monkeypatch, 2)
    attributes, bans = model._attributes, []
    monkeypatch.setattr(model, "_attributes", lambda name: attributes(name) | {"food-state": str(model.point)})
    ban = temporary_constraints.ban
    monkeypatch.setattr("food.foodctl.restart.command.ban", lambda *given: bans.append(given) or ban(*given))
    restart(code=OUTCOME_UNKNOWN)
    assert (len(bans), model.stops, model.constraints) == (STEPS_PER_NODE_MAX, [], {})


@plain_cases(1)
@pytest.mark.parametrize("purpose", temporary_constraints.Purpose)
def test_a_restart_waits_for_the_constraint_of_another_command(monkeypatch, purpose):
    model = Model(monkeypatch, 3)
    (food,) = food_resources(model._read_cib())
    constraint = temporary_constraints.preference(food, purpose, "n1", 100)
    model.constraints[constraint.get("id")] = constraint
    restart(code=REFUSED)
    assert not model.stops and model.constraints
    assert_finishes(model)  # it expires meanwhile


FAULTS = {
    "maintenance": lambda model: model.options.update({"maintenance-mode": "true"}),
    "a member is off": lambda model: model.power_off("n5"),
    "a member is behind": lambda model: setattr(model.nodes["n5"], "behind", 10**6),
    "a damaged disk": lambda model: setattr(model.nodes["n1"], "condition", Code.DISK_DAMAGED(detail="x")),
    "a start would fail": lambda model: setattr(model.nodes["n1"], "condition", Code.START_WOULD_FAIL(detail="x")),
    "the secret has changed": lambda model: setattr(model.nodes["n4"], "condition", Code.SECRET_CHANGED(file="x")),
    "external": lambda model: setattr(
        model,
        "clone",
        model.clone.replace(
            'type="food"/>',
            'type="food"><instance_attributes id="a"><nvpair id="e" name="external" value="true"/>'
            "</instance_attributes></primitive>",
        ),
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_cluster_that_is_not_ready_is_left_alone(monkeypatch, fault):
    model = Model(monkeypatch, 5)
    FAULTS[fault](model)
    restart(code=REFUSED)
    assert not model.stops and model.primary == "n1"


def test_bad_arguments_and_a_missing_confirmation_change_nothing(monkeypatch):
    model = Model(monkeypatch, 2)
    restart("n2", "n9", code=USAGE)
    restart("--endpoints=n1:10001", code=USAGE)
    restart("--id=other", code=USAGE)
    monkeypatch.setattr("sys.stdin", None)
    Foodctl()("restart", code=REFUSED)
    assert not model.stops


def test_an_unreachable_witness_blocks_no_restart_but_its_refusal_does(monkeypatch):
    model = Model(monkeypatch, 2)
    model.blocker = Code.WITNESS_REFUSES
    restart(code=REFUSED)
    model.blocker = Code.WITNESS_UNREACHABLE
    assert_finishes(model)


@plain_cases(1)
@pytest.mark.parametrize(
    ("closing", "named", "waits_after"), [("n1 n2 n3", "", "n2 n3"), ("", "", ""), ("n3", "", "n3"), ("n1", "n1", "n1")]
)
def test_clients_get_time_to_return_to_a_port_that_was_closed(monkeypatch, closing, named, waits_after):
    model, pauses = Model(monkeypatch, 3), []
    port = '<instance_attributes id="a"><nvpair id="p" name="etcd_port" value="2379"/></instance_attributes>'
    model.clone = model.clone.replace('type="food"/>', f'type="food">{port}</primitive>')
    model.action_points = 15
    for name in closing.split():
        model.nodes[name].keeps_port = False
    model.sleep = lambda seconds: seconds > 1 and pauses.append((model.stops[-1], seconds))
    restart(*named.split())
    assert [node for node, _ in pauses] == waits_after.split()
    assert all(seconds > 0.6 * model.action_points * POINT_S for _, seconds in pauses)

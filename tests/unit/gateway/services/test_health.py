"""Tests for the checks of /readyz, with the statuses of simulated replicas."""

from types import SimpleNamespace

from simulator.connected_clients import status_of
from simulator.scripted import bootstrapped
from simulator.witness import witnessed_pair

from food.client.status import parse
from food.gateway.services.health import http_response


def failing_nodes(sim, path, query=""):
    statuses = {name: parse(status_of(sim, name)) for name in sim.names}
    identities = {name: SimpleNamespace(status=status, serving_status=status) for name, status in statuses.items()}
    return [name for name, identity in identities.items() if http_response(identity, path, query).status != 200]


def test_data_corruption_fails_only_on_the_node_that_has_diverged():
    sim = bootstrapped(2)
    sim.propose("n1", b"right")
    sim.run(500)
    sim.diverge("n2")
    sim.run(3_000)
    assert failing_nodes(sim, "/readyz/data_corruption") == failing_nodes(sim, "/readyz") == ["n2"]
    assert not failing_nodes(sim, "/readyz", "exclude=data_corruption")


def test_a_learner_fails_non_learner_but_is_ready():
    sim = witnessed_pair(3)
    assert failing_nodes(sim, "/readyz/non_learner") == ["n3"]
    assert not failing_nodes(sim, "/readyz")

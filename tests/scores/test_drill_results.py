"""What `foodctl setup` and the doctor make of the drills' results, on a CIB file."""

import dataclasses
from xml.etree import ElementTree

import pytest
from lab import initial_files, layout
from support.file_cluster import FileCluster
from support.marks import only_long

from food.client.status import Promotion
from food.foodctl.doctor.checks import drills, failover_s
from food.foodctl.doctor.finding import DANGER
from food.foodctl.facts import drill_times, fence_delays
from food.foodctl.facts.drill_result import RESULT_ATTRIBUTE, Result, Verdict
from food.foodctl.facts.model import FoodResource
from food.foodctl.interface import REFUSED
from food.foodctl.setup import report

DEVICE = initial_files.FENCE_DEVICE
PROMOTED_MS = 1_000_000


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """Provide two nodes that `foodctl setup` has configured without any drill."""
    cluster, root = (
        FileCluster(tmp_path, monkeypatch),
        ElementTree.fromstring(initial_files.cib_xml(layout.Settings("lab", 2))),
    )
    cluster.load(root)
    cluster.skip_simulations()
    cluster.setup("--yes")
    return cluster


def drill(cluster, node, device_s, verdict=Verdict.PASSED):
    """Store the result of a drill with a fencing delay of 5 s, whose report follows 2 s after the power has gone."""
    off_s, digest = 6 + 5 + device_s, drill_times.config_digest(cluster.facts(), node)
    result = Result(verdict, 1, digest, verdict is Verdict.LIED, PROMOTED_MS)
    if verdict is Verdict.PASSED:
        result = result._replace(off_s=off_s, reported_s=off_s + 2, pause_s=off_s + 3, delay_s=5, device_s=device_s)
    cluster.sh(f"crm_attribute --type nodes --node {node} --name {RESULT_ATTRIBUTE} --update '{result.format()}'")


def facts_of(cluster, *promotions):
    food = FoodResource(cluster.resource(), {}, cluster.nodes, "n1", promotions=promotions)
    return dataclasses.replace(cluster.facts(), foods=[food])


def findings(cluster, *promotions):
    facts = facts_of(cluster, *promotions)
    food = facts.foods[0]
    return {
        one.name: one
        for one in (*drills.examine(facts), *failover_s.examine(facts, food), *drills.examine_losses(facts, food))
    }


def settings(cluster):
    return fence_delays.priority_delay_s(cluster.cib), int(cluster.resource().parameters["failover_s"])


def test_setup_raises_its_settings_for_a_slow_device_and_lowers_them_only_on_request(cluster):
    assumed = settings(cluster)
    drill(cluster, "n2", 20)
    assert findings(cluster).keys() == {"short-failover-s", "short-fencing-delay"}
    cluster.setup("--yes", "--fence-s=2")  # a guess does not override a measurement
    delay_s, pause_s = slow = settings(cluster)
    assert delay_s - fence_delays.TIE_DELAY_S > 20 and pause_s > 6 + delay_s + 20 + 3
    assert not findings(cluster)
    assert "of n1, one" in dict(report.remaining_steps(facts_of(cluster)))["fencing-test"]
    for node in cluster.nodes:
        drill(cluster, node, 0.5)
    assert not cluster.setup("--yes").json()["changes"] and settings(cluster) == slow
    assert "fencing-test" not in dict(report.remaining_steps(facts_of(cluster)))
    cluster.setup("--yes", "--shorten-delay")
    assert settings(cluster) <= assumed and not findings(cluster)


@only_long
@pytest.mark.parametrize("device_s", [0.2, 2.9, 3.0, 4.0, 7.5, 45, 130])
@pytest.mark.parametrize("options", [(), ("--shorten-delay",)])
@pytest.mark.parametrize("priority", [0, 1])
def test_the_doctor_accepts_what_setup_makes_of_any_drill(cluster, device_s, options, priority):
    cluster.sh(f"crm_resource --resource {DEVICE} --meta --set-parameter priority --parameter-value {priority}")
    for node in cluster.nodes:
        drill(cluster, node, device_s)
    cluster.setup("--yes", *options)
    assert drill_times.device_times_s(cluster.facts()).keys() == {"n1", "n2"}, "setup has outdated the results"
    assert not findings(cluster)
    assert not cluster.setup("--yes", *options).json()["changes"]


@only_long
def test_a_result_stops_counting_when_its_device_or_the_timeouts_change_but_a_lie_does_not(cluster):
    drill(cluster, "n1", 20)
    drill(cluster, "n2", 0, Verdict.LIED)
    facts = cluster.facts()
    assert drill_times.current_result(facts, "n1")
    slower = dataclasses.replace(facts, corosync={**facts.corosync, "runtime.config.totem.token": "5000"})
    assert not drill_times.current_result(slower, "n1")
    cluster.sh(f"crm_resource --resource {DEVICE} --set-parameter power_wait --parameter-value 10")
    assert not drill_times.longest_pause_s(cluster.facts())
    assert findings(cluster)["fence-device-lied"].level == DANGER
    cluster.setup("--yes", code=REFUSED)


@only_long
def test_only_the_latest_real_loss_of_a_node_counts(cluster):
    slow = Promotion(5, "n1", "n2", "fenced", PROMOTED_MS - 1, 40_000)
    assert "failover_s=43" in findings(cluster, slow)["slow-failover"].command
    assert not findings(cluster, slow._replace(why="demoted"))
    assert not findings(cluster, slow, slow._replace(epoch=7, unserved_ms=9_000))
    drill(cluster, "n2", 1)
    assert not findings(cluster, slow)
    assert findings(cluster, slow._replace(at_ms=PROMOTED_MS + 1)).keys() == {"slow-failover"}

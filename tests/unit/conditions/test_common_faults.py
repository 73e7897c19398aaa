"""Tests what `check`, `status`, the doctor and food-state say about each common fault of a pair, and about each two.

The statuses come from the real core and the daemon's reporting code. The test plays Pacemaker's part, and
tests/cluster/test_messages.py applies the same oracle to a real cluster.
"""

import dataclasses
import itertools
from xml.etree.ElementTree import SubElement

import pytest
from simulator.shell.simulation import Sockets
from simulator.witness import witnessed_pair
from support import common_faults as common
from support.marks import plain_cases
from support.misconfigurations import VERSION, recorded
from support.statuses import report

from food.client.status import Status
from food.core.environment import Promotability
from food.core.two_nodes.witness import CALL_INTERVAL_MS
from food.daemon.control.cluster_status import _promotion_blocker, _unpromoted_reason
from food.daemon.health import health_summary
from food.daemon.health.food_state import conditions_for_peers
from food.daemon.health.slow_parts import SLOW_SECONDS_MIN
from food.foodctl.doctor import diagnosis
from food.foodctl.doctor.checks.run import run_checks
from food.foodctl.doctor.command import as_text
from food.foodctl.facts.gather import from_status
from food.foodctl.health.evaluation import LEVEL_NAMES, evaluate_status
from food.foodctl.health.status_text import describe
from food.pacemaker.checks import fencing_health
from food.pacemaker.cib import Cib
from food.pacemaker.facts.model import Facts, Forecast, Location, Outage, food_resources
from food.shared.wire.witness import WitnessReply
from food.shared.witness_link import UNREACHABLE

pytestmark = pytest.mark.quick

NODES = {"primary": "n1", "backup": "n2"}
FAULTS = [value for value in vars(common).values() if isinstance(value, common.Fault)]
SILENCE_MS = 5_000  # by then a node takes its silent peer for gone, and no longer for slow
RELAYED_MS = 750
INFINITY = 1_000_000


def leaves_a_node(faults):
    return len({fault.role for fault in faults if fault.cause == "dead" or fault.stops_food}) < 2


def is_distinct(first, second):
    """Return whether these faults, in this order, lead to a state that no other two lead to."""
    if "dead" not in (first.cause, second.cause):
        return first < second
    return (first, second) != (common.DEAD_PRIMARY, common.BAN)  # Pacemaker demotes the survivor, as if banned before


PAIRS = [
    pair
    for pair in itertools.permutations(FAULTS, 2)
    if pair[0].cause != pair[1].cause and leaves_a_node(pair) and is_distinct(*pair)
]


class Pair:
    """The default setup, in which n1 is the primary at first."""

    def __init__(self):
        self.sim = witnessed_pair()
        self.root = recorded("the recipes for two nodes")
        self.root.attrib |= {"dc-uuid": "1", "have-quorum": "1"}
        self.states = {node: self._add_node(node) for node in NODES.values()}
        self.locations = []
        self.is_fencing_broken = False
        for node in self.sim.nodes:
            node.change_environment(takeover_ms=1_000, promotability=Promotability.ALLOWED)
        self.record("n1", "food", "start", "promote")
        self.record("n2", "food", "start")
        self.run(RELAYED_MS)

    def _add_node(self, node):
        online = {"in_ccm": "true", "crmd": "online", "expected": "member"}
        state = SubElement(self.root.find("status"), "node_state", online, uname=node)
        SubElement(SubElement(state, "lrm"), "lrm_resources")
        return state

    def record(self, node, resource, *operations, result="0"):
        resources = self.states[node].find("lrm/lrm_resources")
        history = resources.find(f"*[@id='{resource}']")
        if history is None:
            history = SubElement(resources, "lrm_resource", id=resource)
        for operation in operations:
            SubElement(history, "lrm_rsc_op", {"rc-code": result, "call-id": f"{len(history)}"}, operation=operation)

    @property
    def running(self):
        return [node for node in self.sim.nodes if node.up]

    def run(self, ms):
        for node in self.running:
            node.health.problems = conditions_for_peers(node.health.conditions(node.now))
        self.sim.run(ms)

    def facts(self, here):
        keys = {f"nodelist.node.{place}.name": name for place, name in enumerate(self.states)}
        keys |= {"nodelist.local_node_pos": str([*self.states].index(here)), "quorum.two_node": "1"}
        outages = [Outage("a ban", ())] if self.locations else []
        return Facts(
            Cib(self.root), keys, [], 0.0, VERSION, locations=self.locations, forecast=Forecast({"food": outages}, {})
        )

    # --- The faults ---

    def dead(self, name, fault):
        self.sim.node(name).crash()
        expected = "member" if self.is_fencing_broken else "down"
        self.states[name].attrib |= {"in_ccm": "false", "crmd": "offline", "expected": expected}
        self.states[name].find("lrm/lrm_resources").clear()
        self._lose(name, "" if self.is_fencing_broken else "fenced")

    def _lose(self, name, how):
        (survivor,) = self.running
        self.run(SILENCE_MS)
        if how:
            self.sim.show_terminated(survivor.name, name, how)
            self.run(RELAYED_MS)
        if how and survivor.running.takeover.is_interim:
            self.sim.promote(survivor.name)
            self.record(survivor.name, "food", "promote")
        if survivor.health.promotion_blocker:
            survivor.health.unpromoted = _unpromoted_reason(self.cluster_status, survivor.name)

    def witness(self, name, fault):
        self.sim.witnesses.execute = lambda call: WitnessReply(
            call.number, error=f"192.168.100.254:10001 {UNREACHABLE}"
        )
        self.run(CALL_INTERVAL_MS)

    def fencing(self, name, fault):
        self.is_fencing_broken = True
        for node in self.running:
            self.record(node.name, "fencing", "start", result="1")
        for node in self.running:
            node.health.guardian_conditions = [*fencing_health.conditions(self.facts(node.name))]

    def full(self, name, fault):
        self.sim.node(name).low_space_until_ms = 10**9

    def slow(self, name, fault):
        for second in range(1, SLOW_SECONDS_MIN + 1):
            self.sim.node(name).health.slow_parts.tick(200, (), 1_000 * second)

    def ban(self, name, fault):
        constraint, node = f"cli-ban-food-clone-on-{name}", self.sim.node(name)
        attributes = {"id": constraint, "rsc": "food-clone", "node": name, "score": "-INFINITY"}
        role = "Started" if fault.stops_food else "Promoted"
        SubElement(self.root.find("configuration/constraints"), "rsc_location", attributes, role=role)
        self.locations.append(Location(constraint, "food-clone", name, -INFINITY, not fault.stops_food, False))
        self.cluster_status = {"clone": "food-clone", "managed": True, "quorum": True, "ban": constraint}
        self.cluster_status |= {"busy": False, "promoted": False}
        if node.up and fault.stops_food:
            node.stop()
            self.record(name, "food", "stop")
            self._lose(name, "stopped")
        elif node.up:
            node.change_environment(promotability=Promotability.REFUSED)
            node.health.promotion_blocker = _promotion_blocker(self.cluster_status, name)

    # --- The outputs ---

    def outputs(self, monkeypatch):
        here = self.running[0].name
        answers = {node.name: report(node.running, Sockets(), node.now) if node.up else None for node in self.sim.nodes}
        leader = next((node.name for node in self.running if node.running.role == "primary"), None)
        status = Status(leader, {name: answer for name, answer in answers.items() if answer})
        health = evaluate_status(status)
        serves = bool(status.primary and not status.primary.writes_wait)
        facts = self.facts(here)
        monkeypatch.setattr(diagnosis, "read_cluster", lambda timeout_s: facts)
        causes = diagnosis.Diagnosis("food").causes(status, serves=serves)
        food = from_status(food_resources(facts.cib)[0], status)._replace(failover_s=60)
        if not serves:
            food = food._replace(outage_reason=health.text, outage=health.overview)
        summaries = {}
        for node in self.running:
            summaries[node.name] = health_summary.HealthSummary(node.replica, node.health, node.now)
            summaries[node.name].update(node.health.conditions(node.now), node.now)
        return common.Outputs(
            health.with_causes(causes).text,
            LEVEL_NAMES[health.level],
            describe(status, causes),
            as_text(run_checks(dataclasses.replace(facts, foods=[food]))),
            {name: summary.text for name, summary in summaries.items()},
            [summary.level.name.lower() for summary in summaries.values()],
        )


@plain_cases(8)
@pytest.mark.parametrize(
    "faults", [*((fault,) for fault in FAULTS), *PAIRS], ids=lambda faults: ", ".join(map(str, faults))
)
def test_each_cause_is_named_once(monkeypatch, faults):
    monkeypatch.setattr(health_summary, "LASTING_MS", dict.fromkeys(health_summary.LASTING_MS, 0))
    pair = Pair()
    for fault in faults:
        getattr(pair, fault.cause)(NODES[fault.role], fault)
        pair.run(RELAYED_MS)
        pair.run(RELAYED_MS)
    outputs = pair.outputs(monkeypatch)
    assert not common.violations(faults, outputs), f"\n{outputs}"

"""Whenever `check`, the doctor or a promotion score says that a failover is ready, it works, and they agree.

Each situation is a cluster with up to two faults. The reports come from the real status, `check` and doctor. The oracle
then plays each failure in that situation, promotes by the scores as Pacemaker would, and tries to write.
"""

import copy
import dataclasses
import functools
import itertools
import random
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest
from support.marks import only_long, only_release
from support.misconfigurations import facts_of, recorded
from support.statuses import report

from food.client.status import Status
from food.conditions.catalog import Code, Condition
from food.conditions.entry import HARMLESS_FOR_A_STOP, Trait
from food.core.raft.messages import PollReply
from food.core.two_nodes import witness
from food.core.two_nodes.proof import ProcessId
from food.daemon.health.failover import is_indispensable
from food.daemon.health.food_state import conditions_for_peers
from food.foodctl.doctor.checks.run import run_checks
from food.foodctl.facts.gather import from_status
from food.foodctl.health.evaluation import OK, evaluate_status
from food.guardian.drill_watch import drill_conditions
from food.pacemaker.checks.finding import DANGER
from food.pacemaker.cib import Cib
from food.pacemaker.facts.drill_result import Result, Verdict
from food.shared.cluster.drill_attributes import RESULT_ATTRIBUTE
from food.shared.wire.witness import NO_WITNESS, UNKNOWN_WITNESS, Record, pack_record
from simulator.scripted import bootstrapped, paired
from simulator.witness import witnessed_pair

STEP_MS = 200
NOTICE_MS = 2_000  # by then every node has noticed a fault
PROMOTION_MS = 1_000
TRANSPORT = SimpleNamespace(
    keys=None, endpoint="", client_endpoint=lambda node: node, authenticator=SimpleNamespace(recent_refusals={})
)
CLUSTERS = {"pair": paired, "witnessed pair": witnessed_pair, "three": lambda: bootstrapped(3)}


RECIPES = {2: "the recipes for two nodes", 3: "the recipe for three nodes"}


@pytest.fixture(autouse=True)
def frequent_calls(monkeypatch):
    monkeypatch.setattr(witness, "CALL_INTERVAL_MS", 2 * STEP_MS)
    monkeypatch.setattr(witness, "CALL_TIMEOUT_MS", 2 * STEP_MS)


@functools.cache
def recipe_facts(size):
    return facts_of(recorded(RECIPES[size]), size, forecast=True)


class Situation:
    """A simulated cluster, with what Pacemaker and the hardware would do. n1 is its primary until a fault occurs."""

    def __init__(self, cluster, faults):
        self.sim = CLUSTERS[cluster]()
        self.cib = recorded(RECIPES[len(self.sim.names)])
        self.attributes = {}  # the permanent ones, by node
        self.peer_check = {}  # what differs from a healthy peer check
        self.unfenceable, self.hidden = set(), set()  # the latter are nodes whose daemon Pacemaker does not show
        self.witness_host = ""
        self.lost_messages = []  # predicates
        self.sim.carry = functools.partial(self._carry, self.sim.carry)
        for fault in faults:
            if all(node.up for node in self.sim.nodes[:2]):
                (FAULTS | REPORTED)[fault](self)
        self.run(NOTICE_MS)

    def _carry(self, carry, source, target, message, published=False):
        if not any(is_lost(source.name, target, message) for is_lost in self.lost_messages):
            carry(source, target, message, published)

    @property
    def running(self):
        return [node for node in self.sim.nodes if node.up]

    @property
    def primary(self):
        return next((node for node in self.running if node.running.role == "primary"), None)

    def run(self, ms):
        for _ in range(ms // STEP_MS):
            for observer, seen in itertools.permutations(self.running, 2):
                process = None if seen.name in self.hidden else ProcessId(seen.disk.member.store, seen.disk.starts)
                check = self.sim.peer_check(seen.name)._replace(process=process, **self.peer_check)
                observer.running.peer_checks.on_result(check, observer.now)
            self.sim.tick(ms=STEP_MS)
            self.sim.flow()
            for node in self.running:
                node.health.problems = conditions_for_peers(node.health.conditions(node.now))

    # --- The reports ---

    def status(self):
        answers = {node.name: report(node.running, TRANSPORT, node.now) for node in self.running}
        return Status(self.primary and self.primary.name, answers)

    def dangers(self, status):
        facts = recipe_facts(len(self.sim.names))
        facts = dataclasses.replace(facts, cib=Cib(self.cib), foods=[from_status(facts.foods[0].resource, status)])
        facts.cib.permanent.update(self.attributes)
        return [finding for finding in run_checks(facts) if finding.level == DANGER]

    # --- The oracle ---

    def lose(self, name):
        """Cut a node's power, and let Pacemaker try to fence it."""
        if self.sim.node(name).up:
            self.sim.node(name).crash()
        if self.witness_host == name:
            self.sim.cut_from_witness = {*self.sim.names}
        self.run(NOTICE_MS)
        if name not in self.unfenceable:
            self.show_terminated(name, "fenced")
        self.run(NOTICE_MS)

    def show_terminated(self, name, how):
        for node in self.running:
            self.sim.show_terminated(node.name, name, how)

    def promote_by_score(self):
        """Promote the node with the highest score, if any has one, and require that to succeed."""
        scores = {node.name: node.running.desired_score.score for node in self.running}
        if name := max(filter(scores.get, scores), key=scores.get, default=None):
            environment = self.sim.replica(name).environment
            assert environment.adopted and not environment.agent_broken, f"{name} has a score, but no working agent"
            self.sim.promote(name)
            self.run(PROMOTION_MS)
            assert self.sim.role(name) == "primary", (
                f"{name} has a score, but: {self.sim.replica(name).leadership.failure}"
            )

    def writes(self):
        if self.primary:
            self.sim.propose(self.primary.name, b"new")
            self.run(2 * STEP_MS)
        return self.sim.write_status(b"new") == 0

    def survives_loss_of(self, name):
        self.lose(name)
        if not self.primary and name not in self.unfenceable and not self.peer_check.get("maintenance"):
            self.promote_by_score()
        return self.writes()

    def crash_primary(self):
        """Kill the primary's daemon. Pacemaker promotes before any score can change, unless it restarts first."""
        node = self.primary
        must_restart_first = is_indispensable(node.running, node.now)
        node.crash()
        self.show_terminated(node.name, "stopped")
        if must_restart_first:
            self.sim.start(node.name)
        self.promote_by_score()

    def start_alone(self, name):
        """Cut the power of both nodes, and start one."""
        for node in self.running:
            node.crash()
        self.sim.drop()
        self.sim.start(name)
        self.lose("n2" if name == "n1" else "n1")
        self.promote_by_score()


def cut_from_witness(*names):
    return lambda situation: situation.sim.cut_from_witness.update(names)


def replace_record(record):
    return lambda situation: situation.sim.witnesses.records.update(w1=(record, 1_000))


def change_environment(name, **changes):
    return lambda situation: situation.sim.node(name).change_environment(**changes)


def host_witness(host, *, seen_by):
    def fault(situation):
        situation.witness_host = situation.sim.node(seen_by).health.witness_host = host

    return fault


def disable_fencing(situation):
    situation.peer_check["fencing_disabled"] = True
    situation.unfenceable = {*situation.sim.names}
    set_option(situation, "stonith-enabled", "false")


def start_maintenance(situation):
    situation.peer_check["maintenance"] = True
    situation.unfenceable = {*situation.sim.names}
    set_option(situation, "maintenance-mode", "true")


def set_option(situation, name, value):
    options = situation.cib.find(".//cluster_property_set")
    for option in options.findall(f"nvpair[@name='{name}']"):
        options.remove(option)
    ElementTree.SubElement(options, "nvpair", id=name, name=name, value=value)


def fail_drill(name):
    def fault(situation):
        attributes = {RESULT_ATTRIBUTE: Result(Verdict.NOT_FENCED, 1).format()}
        situation.unfenceable.add(name)
        situation.attributes[name] = attributes
        health = situation.sim.node(name).health
        health.guardian_conditions = [*health.guardian_conditions, *drill_conditions(name, attributes)]

    return fault


def report_on_all_nodes(code):
    def fault(situation):
        for node in situation.sim.nodes:
            node.health.guardian_conditions = [*node.health.guardian_conditions, Condition(code, "a fault")]

    return fault


def fill_disk(situation):
    situation.sim.node("n2").low_space_until_ms = float("inf")


def restart_unseen(situation):
    situation.hidden.add("n2")
    situation.sim.restart("n2")


def replace_disk(situation):
    situation.sim.node("n2").crash()
    situation.sim.node("n2").wipe()
    situation.sim.start("n2")


def rejoin_unpaired(situation):
    """Let n2 rejoin, but never hear from n1 that the rejoin is committed."""
    situation.lose("n2")
    number = situation.sim.replica("n1").local.log.members_number
    situation.lost_messages.append(
        lambda _, target, message: target == "n2" and type(message) is PollReply and message.membership_number > number
    )
    situation.sim.start("n2")


def advance_record(situation):
    members = situation.sim.invariants.members
    replace_record(pack_record(Record(members.cluster, members.number, 1_000_000)))(situation)


ANY_CLUSTER = {
    "nothing": lambda _: None,
    "n2 is off": lambda situation: situation.lose("n2"),
    "n2 is cut off": lambda situation: situation.lost_messages.append(lambda *route: "n2" in route[:2]),
    "n2 has restarted": lambda situation: situation.sim.restart("n2"),
    "n2 has a new disk": replace_disk,
    "n2's disk is full": fill_disk,
    "n2's agent is broken": change_environment("n2", agent_broken=True),
    "n1 has failed a drill": fail_drill("n1"),
    "n2 is not adopted": change_environment("n2", adopted=False),
}
TWO_MEMBERS = {
    "Pacemaker does not show n2": restart_unseen,
    "n2 was paused": lambda situation: situation.sim.replica("n2").pair.on_pause(10),
    "n2 has rejoined unpaired": rejoin_unpaired,
    "n2 has failed a drill": fail_drill("n2"),
    "fencing is disabled": disable_fencing,
    "maintenance": start_maintenance,
}
WITH_WITNESS = {
    "n1 misses the witness": cut_from_witness("n1"),
    "n2 misses the witness": cut_from_witness("n2"),
    "the witness is down": cut_from_witness("n1", "n2"),
    "the record is damaged": replace_record(b"\xc1"),
    "the record is foreign": replace_record(pack_record(Record("another cluster", 1, 1))),
    "the record is ahead": advance_record,
    "n2 lacks the parameter": lambda situation: situation.sim.set_parameter(NO_WITNESS, "n2"),
    "n2 lacks the file": lambda situation: situation.sim.set_parameter(UNKNOWN_WITNESS, "n2"),
    "n2 has another witness": lambda situation: situation.sim.set_parameter(situation.sim.witnesses.add(), "n2"),
    **{
        f"{seen_by} finds the witness on {host}": host_witness(host, seen_by=seen_by)
        for host, seen_by in itertools.product(("n1", "n2"), repeat=2)
    },
}
FAULTS = ANY_CLUSTER | TWO_MEMBERS | WITH_WITNESS
# Faults of Pacemaker's configuration, whose effect the oracle does not play.
REPORTED = {
    "fencing would fail": report_on_all_nodes(Code.FENCING_WOULD_FAIL),
    "the gate has no device": report_on_all_nodes(Code.GATE_WITHOUT_DEVICE),
    "the fence race is unsafe": report_on_all_nodes(Code.FENCE_RACE_UNSAFE),
    "quorum needs the peer": report_on_all_nodes(Code.QUORUM_NEEDS_PEER),
    "a follower is stranded": lambda situation: setattr(situation.sim.node("n2").health, "stranded_followers", ("ip",)),
}
LASTING_WITHOUT_WITNESS = {"n2's disk is full", "fencing is disabled", "maintenance"}
POSSIBLE = {"three": [*ANY_CLUSTER], "pair": [*ANY_CLUSTER, *TWO_MEMBERS], "witnessed pair": [*FAULTS]}


IN_EVERY_RUN = {
    "three": ["n2's disk is full"],
    "pair": ["n1 has failed a drill", "n2's disk is full"],
    "witnessed pair": ["nothing", "n2 misses the witness", "n2 has rejoined unpaired", "n2 finds the witness on n2"],
}


def situations():
    for cluster, faults in POSSIBLE.items():
        for fault in faults:
            marks = () if fault in IN_EVERY_RUN[cluster] else only_long
            yield pytest.param(cluster, [fault], id=f"{cluster}: {fault}", marks=marks)
        for both in itertools.combinations(faults[1:], 2):
            yield pytest.param(cluster, both, id=f"{cluster}: {', '.join(both)}", marks=only_release)


@pytest.mark.parametrize(("cluster", "faults"), [*situations()])
def test_a_failover_that_is_reported_as_ready_works(cluster, faults):
    situation = Situation(cluster, faults)
    status = situation.status()
    is_ready, dangers = status.primary.failover_ready, situation.dangers(status)
    assert is_ready or evaluate_status(status).level != OK
    assert is_ready == (not dangers), (status.primary.failover, dangers)
    assert not (evaluate_status(status).only_witness and {*faults} & LASTING_WITHOUT_WITNESS)
    assert is_ready or faults != ["nothing"]

    for name in situation.sim.names:
        survives = copy.deepcopy(situation).survives_loss_of(name)
        assert survives or not is_ready, f"the loss of {name} stops writes"
        assert survives or status.primary.failover.get(name) != "", f"the loss of {name} stops writes"
    if cluster == "witnessed pair" and not situation.unfenceable:
        copy.deepcopy(situation).start_alone("n2")
    situation.crash_primary()


TOLERANCES = {
    "restart and reinit": HARMLESS_FOR_A_STOP,
    "setup": Trait.ADVISORY,
    "setup that leaves the witness alone": Trait.WITNESS_OUTAGE | Trait.ADVISORY,
    "drill": Trait.ENDS_BY_DRILL,
    "takeover": Trait.ALLOWS_TAKEOVER,
}


@functools.cache
def refusals(cluster, *faults):
    """Return each command that would refuse, with each node for whose loss it would."""
    primary = Situation(cluster, faults).status().primary
    return {(command, node) for command, traits in TOLERANCES.items() for node in primary.blockers_except(traits)}


def test_a_witness_outage_does_not_hide_a_gate_without_a_device():
    found = refusals("witnessed pair", "the witness is down", "the gate has no device")
    assert ("restart and reinit", "n1") in found


# These restart n2 or end its membership, which undoes another fault rather than hiding it.
REPLACE_THE_PROCESS = {
    "n2 is off",
    "n2 has restarted",
    "n2 has a new disk",
    "Pacemaker does not show n2",
    "n2 has rejoined unpaired",
}


@only_long
@pytest.mark.parametrize("cluster", CLUSTERS)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=only_release) for seed in range(1, 10))])
def test_a_further_fault_never_lifts_a_refusal(cluster, seed):
    rng = random.Random(seed)
    # The witness runs on only one of the nodes.
    undoing = {*REPLACE_THE_PROCESS, *(f"{node} finds the witness on n{1 + seed % 2}" for node in ("n1", "n2"))}
    candidates = [fault for fault in POSSIBLE[cluster] if fault not in undoing]
    for _ in range(20):
        faults = [*rng.sample(candidates, rng.randint(1, 2)), *rng.sample([*REPORTED], rng.randint(1, 2))]
        for further in faults:
            others = [fault for fault in faults if fault != further]
            assert refusals(cluster, *others) <= refusals(cluster, *faults), f"{further}, beside {others}"

"""A node leads without a promote only where Pacemaker promotes a node in the end, and takes over wherever it could.

food decides with its own code, from the daemon's question to the guardian's child process, on a generated CIB. The
oracle plays the real event with crm_simulate, and changes the scores as food's nodes do, until nothing changes. The
exceptions of protocol.md, O12, are maintenance and a banned node that is alone, which have their own tests here.
"""

from __future__ import annotations

import contextlib
import copy
import os
import subprocess
import xml.etree.ElementTree as ET
from functools import cache
from random import Random

import pytest
from scores.configurations import FOOD, Generator
from scores.scheduler import InvalidTransition, Scheduler
from simulator.scripted import bootstrapped
from simulator.witness import witnessed_pair
from support.long import SEED, size
from support.marks import only_long

from food.core.environment import Promotability
from food.core.failover.promotion_score import SCORE_IN_SYNC, SCORE_INTERIM, SCORE_PRIMARY
from food.daemon.control.cluster_status import _promotion_blocker
from food.daemon.control.promotion_outlook import (
    interim_successor,
    leadership_question,
    offer_outlook,
    offer_question,
    successor_question,
)
from food.guardian.reconciler import Reconciler
from food.pacemaker.promotion import simulation
from food.pacemaker.tools import Instance

TRANSITIONS_MAX = 8
POLL_JOBS = ("get_crm_mon", "get_plan", "get_fence_events")


@cache
def questions(nodes):
    """Return what the daemon on n2 asks: as a backup node, at an offer, as a planned and as an interim primary."""

    def new_cluster():
        sim = witnessed_pair() if nodes == 2 else bootstrapped(nodes)
        for node in sim.nodes:
            node.change_environment(takeover_ms=1_000, promotability=Promotability.ALLOWED)
        sim.run(1_500)
        return sim, sim.replica("n2")

    sim, n2 = new_cluster()
    found = {"backup": leadership_question(n2, sim.now)}
    sim.replica("n1").leadership.demote(sim.now, 0, 10_000)
    sim.run(50)
    found["offer"] = offer_question(n2, sim.now)
    n2.handover.on_outlook(offer_outlook(found["offer"], {"promoted": ["n2"], "stopped": []}, "n2"))
    sim.run(500)
    assert n2.primary
    found["planned"] = leadership_question(n2, sim.now)
    sim, n2 = new_cluster()
    sim.node("n1").crash()
    sim.run(2_000)
    assert n2.primary
    found["interim"] = leadership_question(n2, sim.now)
    return found


class Cluster(Scheduler):
    """Pacemaker's scheduler with food's nodes around it."""

    def poll(self, question):
        """Run a poll of the guardian on n2 with the real tools on this CIB, and return its status."""
        path = self._scratch / "live.xml"
        ET.ElementTree(self.root).write(path)
        cibadmin = self._scratch / "cibadmin"  # the guardian's child does not pass on an inherited CIB_file
        cibadmin.write_text(f'#!/bin/sh\nCIB_file={path} exec /usr/sbin/cibadmin "$@"\n')
        cibadmin.chmod(0o755)
        env = os.environ | {"CIB_file": str(path), "PATH": f"{self._scratch}:{os.environ['PATH']}"}
        guardian = Reconciler(0.0, 1_500, Instance("food", "n2"))
        guardian.request_cluster_status(1, question)
        while not guardian.outbox.cluster_statuses:
            job = next(job for job in iter(lambda: guardian.next_job(0.0), None) if job.kind in POLL_JOBS)
            argv = ["false"] if job.kind == "get_fence_events" else guardian.command(job)  # there is no fencer
            done = subprocess.run(argv, capture_output=True, text=True, env=env)
            guardian.on_job_done(job, done.returncode, done.stdout, done.stderr, 0.0)
        return guardian.outbox.cluster_statuses[0]

    def allows(self, situation):
        """Return whether food lets n2 lead in one of the situations of `questions`."""
        question = questions(len(self.nodes))[situation]
        status = self.poll(question)
        plan = status.get("plan")
        if situation == "offer":
            return offer_outlook(question, plan, "n2").is_promotable
        return plan is not None and "n2" in plan["promoted"]

    def plan(self):
        for entry in self.root.iter("lrm_rsc_op"):  # the simulation would restart food for its parameters
            entry.attrib.pop("op-restart-digest", None)
        return super().plan()

    def settle(self, *, lost=(), interim=""):
        """Run transitions, and let the scores follow the roles. Return the nodes that are promoted in the end."""
        last = None
        for _ in range(TRANSITIONS_MAX):
            plan = self.plan()
            interim = "" if plan.promoted else interim
            for node in self.nodes:
                score = SCORE_INTERIM if node == interim else SCORE_IN_SYNC
                self.set_score(node, None if node in lost else SCORE_PRIMARY if node in plan.promoted else score)
            if plan == last and not plan.steps:
                break
            last = plan
        return plan.promoted

    def fork(self):
        other = copy.copy(self)
        other.root = copy.deepcopy(self.root)
        other.injected = []
        return other


def healthy(nodes, scratch):
    cluster = Cluster(nodes, scratch)
    for node in cluster.nodes:
        cluster.set_score(node, SCORE_PRIMARY if node == "n1" else SCORE_IN_SYNC)
    return cluster


def generated(rng, scratch):
    """Return a cluster in which n1 is promoted and all instances run, just after a change, and its description."""
    while True:
        cluster = healthy(rng.choice([2, 2, 3]), scratch)
        generator = Generator(cluster.root, rng)
        generator.configure()
        try:
            plan = cluster.plan()
            if plan.promoted == ("n1",) and not plan.steps and not cluster.plan().steps:
                break
        except InvalidTransition:
            continue
    generator.root = cluster.root
    generator.change()
    return cluster, "\n".join([f"{len(cluster.nodes)} nodes", *generator.description])


def check_loss_of_the_primary(cluster):
    takes_over = cluster.allows("backup")
    lost = cluster.fork()
    lost.fail_node("n1")
    lost.set_score("n1", None)
    lost.set_score("n2", SCORE_INTERIM)
    promoted = lost.settle(lost=["n1"], interim="n2")
    assert promoted or not takes_over, "n2 takes over, although Pacemaker promotes no node"
    assert takes_over or "n2" not in promoted, "n2 does not take over, although Pacemaker would promote it"
    if len(cluster.nodes) > 2:  # of two nodes, a banned one goes on
        assert promoted or not lost.allows("interim"), "an interim primary goes on, although no node is promoted"
    if takes_over:
        assert cluster.allows("interim"), "an interim primary stops before Pacemaker has noticed the loss"


def check_planned_change(cluster):
    changed = cluster.fork()
    if "demote n1" not in changed.fork().plan().steps:
        return
    accepts = changed.allows("offer")
    if not changed.settle():
        assert not accepts, "n2 accepts an offer, although Pacemaker promotes no node"
        assert not changed.allows("planned"), "a planned primary goes on, although no node is promoted"


@pytest.mark.parametrize("seed", range(SEED, SEED + size(2, 150, 400)))
def test_food_and_the_scheduler_agree_on_a_generated_configuration(seed, tmp_path):
    cluster, description = generated(Random(seed), tmp_path)
    print(description)
    for check in (check_loss_of_the_primary, check_planned_change):
        with contextlib.suppress(InvalidTransition):  # Pacemaker would get stuck, so there is no final state
            check(cluster)


@only_long
@pytest.mark.parametrize("seed", range(SEED, SEED + size(2, 150, 400)))
def test_a_first_transition_that_promotes_gives_the_same_plan_as_a_full_simulation(seed, tmp_path, monkeypatch):
    cluster, description = generated(Random(seed), tmp_path)
    print(description)
    scenarios = [question["scenario"] for question in questions(len(cluster.nodes)).values()]

    def plans():
        return [simulation.simulate(copy.deepcopy(cluster.root), "food", "n2", scenario) for scenario in scenarios]

    with_shortcut = plans()
    monkeypatch.setattr(simulation, "_first_plan", lambda *_: None)
    assert with_shortcut == plans()


@pytest.mark.parametrize("situation", ["backup", "offer"])
def test_the_moves_of_resources_that_follow_the_primary_are_not_simulated(situation, tmp_path, monkeypatch):
    cluster = healthy(2, tmp_path)
    resources, constraints = next(cluster.root.iter("resources")), next(cluster.root.iter("constraints"))
    ET.SubElement(resources, "primitive", {"class": "ocf"}, id="app", provider="pacemaker", type="Dummy")
    with_primary = {"with-rsc": FOOD, "with-rsc-role": "Promoted"}
    ET.SubElement(constraints, "rsc_colocation", with_primary, id="follow", rsc="app", score="INFINITY")
    cluster.plan()
    monkeypatch.delattr(simulation, "_settled_plan")
    plan = simulation.simulate(cluster.root, "food", "n2", questions(2)[situation]["scenario"])
    assert plan == {"promoted": ["n2"], "stopped": []}


def test_a_promote_that_an_ordering_loop_blocks_does_not_count(tmp_path):
    cluster = healthy(2, tmp_path)
    resources, constraints = next(cluster.root.iter("resources")), next(cluster.root.iter("constraints"))
    for first, then in ("ab", "ba"):
        ET.SubElement(resources, "primitive", {"class": "ocf"}, id=first, provider="pacemaker", type="Dummy")
        ET.SubElement(constraints, "rsc_order", id=first + then, first=first, then=then)
    ET.SubElement(constraints, "rsc_order", {"then-action": "promote"}, id="blocked", first="a", then=FOOD)
    assert cluster.poll(questions(2)["backup"])["plan"]["promoted"] == []


@only_long
@pytest.mark.parametrize("stickiness", ["1000", "INFINITY"])
def test_a_sticky_resource_follows_the_interim_primary_once_the_replaced_one_has_no_score(stickiness, tmp_path):
    cluster = healthy(2, tmp_path)
    resources, constraints = next(cluster.root.iter("resources")), next(cluster.root.iter("constraints"))
    address = ET.SubElement(resources, "primitive", {"class": "ocf"}, id="vip", provider="pacemaker", type="Dummy")
    meta = ET.SubElement(address, "meta_attributes", id="meta")
    ET.SubElement(meta, "nvpair", id="sticky", name="resource-stickiness", value=stickiness)
    with_primary = {"with-rsc": FOOD, "with-rsc-role": "Promoted"}
    ET.SubElement(constraints, "rsc_colocation", with_primary, id="follow", rsc="vip", score="INFINITY")
    cluster.plan()
    question = successor_question(bootstrapped(2).replica("n1"), 0)
    assert not interim_successor(cluster.poll(question)["plan"])
    cluster.set_score("n2", SCORE_INTERIM)
    assert interim_successor(cluster.poll(question)["plan"]) == "n2"
    cluster.set_score("n1", None)
    assert cluster.plan().promoted == ("n2",)


@only_long
def test_a_revoked_ticket_ends_a_takeover_but_a_ban_does_not_while_the_node_is_alone(tmp_path):
    cluster = healthy(2, tmp_path)
    cluster.prefer("n2", "-INFINITY")
    assert cluster.allows("interim") and not cluster.allows("backup")
    ET.SubElement(next(cluster.root.iter("constraints")), "rsc_ticket", id="t", rsc=FOOD, ticket="site")
    assert not cluster.allows("interim")


@only_long
@pytest.mark.parametrize("has_ticket", [True, False])
def test_an_ordering_loop_among_other_resources_does_not_hide_the_answer(has_ticket, tmp_path):
    cluster = healthy(2, tmp_path)
    resources, constraints = next(cluster.root.iter("resources")), next(cluster.root.iter("constraints"))
    for first, then in ("ab", "ba"):
        ET.SubElement(resources, "primitive", {"class": "ocf"}, id=first, provider="pacemaker", type="Dummy")
        ET.SubElement(constraints, "rsc_order", id=first + then, first=first, then=then)
    if not has_ticket:
        ET.SubElement(constraints, "rsc_ticket", id="t", rsc=FOOD, ticket="site")
    assert cluster.poll(questions(2)["backup"])["plan"]["promoted"] == ["n2"] * has_ticket


def test_a_node_that_has_only_joined_corosync_does_not_hide_the_answer(tmp_path):
    cluster = healthy(2, tmp_path)
    ET.SubElement(next(cluster.root.iter("nodes")), "node", id="3", uname="n3")
    ET.SubElement(cluster.root.find("status"), "node_state", id="3", in_ccm="true", crmd="offline", join="down")
    assert cluster.allows("backup")


@only_long
def test_only_a_date_rule_makes_the_plan_of_a_healthy_cluster_depend_on_the_time(tmp_path):
    cluster = healthy(2, tmp_path)
    assert not cluster.poll(questions(2)["backup"])["plan"]["depends_on_time"]
    location = ET.SubElement(next(cluster.root.iter("constraints")), "rsc_location", id="l", rsc=FOOD)
    rule = ET.SubElement(location, "rule", id="r", score="-INFINITY")
    ET.SubElement(rule, "date_expression", id="d", operation="gt", start="2099-01-01")
    assert cluster.poll(questions(2)["backup"])["plan"]["depends_on_time"]


def test_a_ban_by_a_ping_rule_names_the_attribute_and_its_value(tmp_path):
    cluster = healthy(2, tmp_path)
    for node, value in (("n1", "1"), ("n2", "0")):
        ET.SubElement(cluster._attributes(node), "nvpair", id=f"pingd-{node}", name="pingd", value=value)
    location = ET.SubElement(next(cluster.root.iter("constraints")), "rsc_location", id="connected", rsc=FOOD)
    rule = ET.SubElement(location, "rule", id="connected-rule", role="Promoted", score="-INFINITY")
    ET.SubElement(rule, "expression", id="e", attribute="pingd", operation="lt", value="1")
    message = str(_promotion_blocker(cluster.poll(questions(2)["backup"]), "n2"))
    assert "pingd is 0 on n2" in message and "delete" not in message


def test_maintenance_of_the_primarys_node_prevents_a_takeover(tmp_path):
    cluster = healthy(2, tmp_path)
    cluster._set_permanent("n1", "maintenance", "true")
    assert "plan" not in cluster.poll(questions(2)["backup"])

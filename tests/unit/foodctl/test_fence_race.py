"""The fencing delays that `foodctl setup` sets and that the doctor recommends, for generated clusters of two nodes.

tests/scores/test_setup_fencing.py runs the whole command with Pacemaker's tools, on fewer clusters.
"""

import copy
import dataclasses
import itertools
import random
import shlex
from xml.etree.ElementTree import SubElement

import pytest
from support.long import SEED, size
from support.marks import plain_cases
from support.misconfigurations import facts_of, recorded

from food.foodctl.setup import fencing_delay, measured
from food.foodctl.setup.request import Request
from food.pacemaker.checks import quorum
from food.pacemaker.cib import Cib
from food.pacemaker.facts import drill_times, fence_delays
from food.pacemaker.facts.fence_delays import FENCE_S_ATTRIBUTE, PRIORITY_DELAY
from food.pacemaker.facts.model import Sbd, food_resources

CLUSTERS = size(30, 500, 2_000)
DEVICE = "fencing"
DEVICE_DELAYS = {
    "pcmk_delay_base": ["1s", "4", "n1:1s", "n2:1s", "n1:4s", "n1:0s;n2:12s"],
    "pcmk_delay_max": ["1", "15", "45"],
    "delay": ["2"],
}


class Pair:
    """A cluster with random delays, whose fence device needs `power_off_s` to turn a node off."""

    def __init__(self, base, rng):
        self._base = base
        self._root = copy.deepcopy(base.cib.root)
        self._set(".//crm_config", "cluster_property_set", PRIORITY_DELAY, rng.choice(["", "1", "2", "4", "5", "60"]))
        for name, values in DEVICE_DELAYS.items():
            if rng.random() < 0.3:
                self._set_on(DEVICE, "instance_attributes", name, rng.choice(values))
        self._set_on("food", "meta_attributes", "priority", rng.choice(["", "1"]))
        self.rival_priority = rng.choice([0, 0, 1, 2, 10])
        self._set_on(DEVICE, "meta_attributes", "priority", str(self.rival_priority))

        source = rng.choice(["assumed", "--fence-s", "sbd", "drill"])
        self.power_off_s = 3 if source == "assumed" else rng.choice([0.5, 4, 9.5, 14, 40])
        self._sbd = Sbd({DEVICE: self.power_off_s} if source == "sbd" else {})
        self.drills = dict.fromkeys(base.nodes if source == "drill" else (), (self.power_off_s, self.power_off_s + 1))
        if source == "--fence-s":
            self._set(".//nodes/node", "instance_attributes", FENCE_S_ATTRIBUTE, str(self.power_off_s))

    def _set_on(self, resource, tag, name, value):
        self._set(f".//primitive[@id='{resource}']", tag, name, value)

    def _set(self, path, tag, name, value):
        parent = self._root.find(path)
        for pairs in parent.iterfind(tag):
            pairs[:] = [pair for pair in pairs if pair.get("name") != name]
        if parent.find(tag) is None:
            SubElement(parent, tag, id=f"{parent.get('id')}-{tag}")
        if value:
            SubElement(parent.find(tag), "nvpair", id=f"{parent.get('id')}-{name}", name=name, value=value)

    @property
    def facts(self):
        cib = Cib(copy.deepcopy(self._root))
        foods = [self._base.foods[0]._replace(resource=food_resources(cib)[0])]
        return dataclasses.replace(self._base, cib=cib, foods=foods, sbd=self._sbd)

    def run(self, script):
        """Apply the pcs commands that set a property, a device's parameter or food's priority."""
        for command in script.split(" && "):
            words = shlex.split(command)
            for name, _, value in (word.partition("=") for word in words if "=" in word):
                match words[:3]:
                    case ["pcs", "property", "set"]:
                        self._set(".//crm_config", "cluster_property_set", name, value)
                    case ["pcs", "stonith", "update"]:
                        self._set_on(words[3], "instance_attributes", name, value)
                    case _:
                        assert words[:3] == ["pcs", "resource", "meta"]
                        self._set_on(words[3], "meta_attributes", name, value)

    def delays(self):
        facts = self.facts
        return fence_delays.priority_delay_s(facts.cib), fence_delays.first_level_ranges(facts)

    def undecided_races(self):
        """Return the races in which both nodes can go off, for each primary and each placement of the rival."""
        priority_s, ranges = self.delays()
        primary_priority = 1 if self.facts.foods[0].resource.option("priority") else 0
        undecided = []
        for primary, rival in itertools.product((1, -1), (1, 0, -1)):  # 1 is on n1, -1 on n2, and 0 is stopped
            balance = primary * primary_priority + rival * self.rival_priority
            n1 = [delay_s + priority_s * (balance > 0) for delay_s in ranges[0]]
            n2 = [delay_s + priority_s * (balance < 0) for delay_s in ranges[1]]
            if min(n1) <= max(n2) + self.power_off_s and min(n2) <= max(n1) + self.power_off_s:
                undecided.append((n1, n2))
        return undecided

    def findings(self):
        facts = self.facts
        assert not drill_times.why_race_is_unsafe(facts)
        return [finding.name for finding in quorum.examine(facts)]


@pytest.fixture
def pairs(monkeypatch):
    def generate():
        for seed in range(SEED, SEED + CLUSTERS):
            pair = Pair(base, random.Random(seed))
            monkeypatch.setattr(drill_times, "device_times_s", lambda _, pair=pair: pair.drills)
            yield seed, pair

    base = facts_of(recorded("only the priority's delay"))
    return generate()


@plain_cases(1)
@pytest.mark.parametrize("shorten_delay", [False, True])
def test_after_setup_one_node_wins_every_race_and_the_doctor_agrees(pairs, shorten_delay):
    for seed, pair in pairs:
        request = Request("food", {}, {}, shorten_delay=shorten_delay)
        request = request._replace(fence_times=measured.fence_times(pair.facts, request))
        old_delays = pair.delays()
        for change in [*fencing_delay.delays(pair.facts, request)]:
            pair.run(change.command)
        assert pair.undecided_races() == [], seed
        if pair.delays() == old_delays and not shorten_delay:  # the operator's delays are safe, however long
            assert pair.findings() in ([], ["long-fencing-delay"]), seed
        else:
            assert pair.findings() == [], seed
        assert [*fencing_delay.delays(pair.facts, request)] == [], seed


def test_after_a_command_of_the_doctor_one_node_wins_every_race_and_setup_agrees(pairs):
    followed = 0
    for seed, pair in pairs:
        commands = [finding.command for finding in quorum.examine(pair.facts)]
        if not commands:
            continue
        pair.run(random.Random(seed).choice(commands))
        followed += 1
        request = Request("food", {}, {})
        request = request._replace(fence_times=measured.fence_times(pair.facts, request))
        assert pair.undecided_races() == [], seed
        assert pair.findings() == [], seed
        assert [*fencing_delay.delays(pair.facts, request)] == [], seed
    assert followed > CLUSTERS // 4

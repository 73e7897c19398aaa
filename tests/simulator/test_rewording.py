"""Rewording the catalog changes no decision, exit code, JSON code or metric value.

Each simulated run is played twice, with the real guardian and the daemon's real reporting. The second time, every
message and remedy in the catalog is scrambled.
"""

import re
from random import Random

import pytest
from support.long import SEED, size

from food.client.status import parse
from food.conditions.catalog import Code
from food.foodctl.health.evaluation import evaluate_status, summary
from food.gateway.services import metrics
from simulator.shell.simulation import ShellSimulation

TEXT_FIELDS = {"text", "state", "why"}


def without_texts(value):
    if isinstance(value, dict):
        return {key: without_texts(item) for key, item in value.items() if key not in TEXT_FIELDS}
    return [*map(without_texts, value)] if isinstance(value, list) else value


def metric_values(status):
    families = [metrics.troubles(status), metrics.conditions(status), *metrics.failover_blockers(status)]
    samples = [(one.name, without_texts(one.labels), one.value) for family in families for one in family.samples]
    gauges = {name: value for name, (_, value) in metrics.gauges(status, []).items()}
    return samples, gauges


class RecordedSimulation(ShellSimulation):
    """A simulation that records, once a second, every output that a program could base a decision on."""

    def __init__(self, seed):
        super().__init__(seed)
        self.observations, self.texts = [], []

    def check_food_states(self):
        status = self._status()
        health = evaluate_status(status)
        scores = {node.name: node.running.desired_score.score for node in self.scripted.nodes if node.up}
        roles = {name: state.role for name, state in self.cib.items()}
        nodes = [metric_values(parse(reply)) for reply in status.answers.values()]
        self.observations.append((health.level, health.perfdata, without_texts(summary(status)), scores, roles, nodes))
        self.texts.append(health.text)


def scrambled(template, rng):
    """Replace all words by random letters, and keep the placeholders."""
    placeholders = re.findall(r"\{\w+\}", template)
    return " ".join(["".join(rng.choices("qxz", k=12)), *placeholders]) if template else ""


@pytest.mark.parametrize("seed", range(SEED + 1, SEED + 1 + size(1, 10, 10)))
def test_scrambling_every_message_changes_only_texts(seed, monkeypatch):
    original, rng = RecordedSimulation(seed).run(), Random(seed)
    for code in Code:
        monkeypatch.setattr(code.value, "message", scrambled(code.value.message, rng))
        monkeypatch.setattr(code.value, "remedy", scrambled(code.value.remedy, rng))
    reworded = RecordedSimulation(seed).run()
    assert reworded.texts != original.texts
    assert reworded.observations == original.observations

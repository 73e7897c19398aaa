"""The command line and the output of the child process that asks Pacemaker's scheduler (food/pacemaker/promotion).

This module does no I/O.
"""

from __future__ import annotations

import json

from food.guardian.controllers.base import Job, JobResult
from food.guardian.processes import package_command
from food.pacemaker.tools import EXIT_OK, Argv, Instance
from food.shared.cluster.cluster_options import INFINITY

TYPE_CHECKING = False
if TYPE_CHECKING:
    from food.shared.wire.guardian_packets import Plan, Scenario


def get_plan(instance: Instance, scenario_json: str) -> Argv:
    return [*package_command("food.pacemaker.promotion"), instance.resource, instance.node, scenario_json]


def parse_plan(status: int, output: str) -> tuple[bool, Plan | None]:
    if status != EXIT_OK:
        return False, None
    try:
        return True, json.loads(output)
    except ValueError:
        return False, None


def plan_job(kind: str, scenario: Scenario) -> Job:
    return Job(kind, value=json.dumps(scenario))


def successor_job(kind: str, instance: Instance, peer_scores: dict[str, int]) -> Job:
    """Return a job that asks whether Pacemaker would promote another node if this one lost its score."""
    return plan_job(kind, {"scores": {**peer_scores, instance.node: -INFINITY}})


def may_have_successor(result: JobResult, instance: Instance) -> bool:
    """Return whether the result of a `successor_job` promotes another node. A failed query counts as yes."""
    if not isinstance(result.value, dict):
        return True
    return any(node.lower() != instance.node.lower() for node in result.value["promoted"])


def check_scenario(scenario: Scenario) -> None:
    """Raise ValueError unless a scenario from the daemon, which is not trusted, has the expected types."""
    scores, lost = scenario["scores"], scenario.get("lost", [])
    if not all(type(score) is int and abs(score) <= INFINITY for score in scores.values()):
        raise ValueError("the field 'scores' in the daemon's packet must hold valid Pacemaker scores")
    if not isinstance(lost, list) or not all(isinstance(node, str) for node in lost):
        raise ValueError("the field 'lost' in the daemon's packet must be a list of node names")

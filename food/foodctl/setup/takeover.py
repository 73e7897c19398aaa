"""The parameter takeover_ms in `foodctl setup`: refuse it where it is unsafe, and verify that a takeover would work."""

from __future__ import annotations

from collections.abc import Iterator

from food.client.errors import Refused, Unavailable
from food.client.status import Status
from food.foodctl.setup.request import Request
from food.pacemaker.facts import fence_gate, locations
from food.pacemaker.facts.fence_gate import PARAMETER
from food.pacemaker.facts.model import Facts, FoodResource
from food.pacemaker.parameters import normalized, parameters_of


def check(facts: Facts, request: Request, running: FoodResource | None) -> None:
    """Raise Refused or Unavailable if the command would leave takeover_ms set where it is unsafe, or cannot work.

    `facts` has the requested parameters already. `running` is None if the resource does not exist yet.
    """
    food, given = facts.foods[0], request.parameters.get(PARAMETER)
    resource, silence_ms = food.resource, fence_gate.takeover_ms(food.resource)
    if given is not None and (in_effect := parameters_of(resource).get(PARAMETER, "")) != normalized(PARAMETER, given):
        raise Refused(
            f"nothing was changed: `args`, the configuration file or the systemd unit sets {PARAMETER}={in_effect}. "
            "Remove that setting, and run this command again"
        )
    if silence_ms and locations.is_pair(facts, food) and not fence_gate.has_witness(resource):
        if given:
            raise Refused(
                f"nothing was changed: {PARAMETER} needs a witness on two members, because otherwise only fencing "
                "keeps the writes safe. Add witness=FILE (handbook/guides/setup.md#start-the-witness)"
            )
        if "witness" in request.parameters:
            raise Refused(f"nothing was changed: {PARAMETER} needs the witness. To remove both, add {PARAMETER}=")
    if given and running:
        _check_members(running)
    if silence_ms and (given or request.parameters.get("witness")) and locations.is_pair(facts, food):
        _check_fence_race(facts, silence_ms)


def _check_members(food: FoodResource) -> None:
    if silent := ", ".join(node for node in food.members or ["its nodes"] if node not in food.versions):
        raise Unavailable(f"nothing was changed: {PARAMETER} needs food running on {silent}: see foodctl status")
    if older := ", ".join(food.without_takeover):
        raise Refused(
            f"nothing was changed: {PARAMETER} needs food 0.7.0 or newer: upgrade and restart it on {older} first"
        )


def _check_fence_race(facts: Facts, silence_ms: int) -> None:
    resource = facts.foods[0].resource
    if obstacle := fence_gate.obstacle(facts, resource, silence_ms):
        raise Refused(f"nothing was changed: {PARAMETER} is unsafe here, because {obstacle}")
    if facts.has_quorum_device and (remedy := fence_gate.heuristic_remedy(facts, resource, silence_ms)):
        raise Refused(
            "nothing was changed: the quorum device could give its vote to the node that may not continue. "
            f"{remedy}. Then run this command again"
        )


def notes(facts: Facts, request: Request) -> Iterator[str]:
    if request.parameters.get(PARAMETER) and locations.size(facts, facts.foods[0]) < 2:
        yield f"{PARAMETER} has no effect while {request.name} has only one member."


def faults(food: FoodResource, status: Status, wanted_ms: int) -> Iterator[str]:
    """Yield why not all nodes run with this value of takeover_ms, which is 0 for none, or no takeover would work."""
    for daemon in status.nodes.values():
        if (daemon.takeover_ms or 0) != wanted_ms:
            remedy = "see crm_mon -A1f" if daemon.supports_takeover else "upgrade and restart food there"
            yield f"{daemon.node} has not applied {PARAMETER}={wanted_ms or ''}: {remedy}"
    if wanted_ms and len(food.members) > 1 and status.primary and status.primary.takeover_blocker:
        yield f"no takeover would work: {status.primary.takeover_blocker}"

"""Compare a cluster with its state before a change, for `foodctl setup` and `foodctl restart`. This module does no I/O.

Invariant: these commands succeed only if `Baseline.regressions` is empty. It considers every condition in the catalog,
so a new condition needs no change here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from food.conditions.catalog import Code, Condition
from food.conditions.entry import Kind, Trait
from food.conditions.previous import PREVIOUS_CODES
from food.foodctl.facts import causes
from food.pacemaker import instances
from food.pacemaker.cib import Cib, Resource
from food.pacemaker.facts.model import FoodResource
from food.pacemaker.instances import Instance

# These describe the whole cluster, and most of them move with the primary role.
CLUSTER_WIDE = (Kind.WRITES, Kind.MEMBERS, Kind.DIFFERS, Kind.QUOTA, Kind.IMPORT, Kind.RESTORE)


class Baseline:
    """What worked before a change: the conditions that food's nodes had, and the other resources that ran.

    If `food` is None, such as before its first start, only the other resources are compared.
    """

    def __init__(self, cib: Cib, food: FoodResource | None) -> None:
        self._cib = cib
        self._versions = food.versions if food else {}  # of the nodes that answered
        self._conditions = {_identity(node, condition) for node, condition in (food.conditions if food else ())}

    def regressions(self, cib: Cib, food: FoodResource) -> list[str]:
        """Describe each condition that a node has gained, and each other resource that has lost an instance."""
        is_upgrade = len({*self._versions.values(), *food.versions.values()}) > 1
        known = ((node, condition) for node, condition in food.conditions if node in self._versions)
        relevant = ((node, one) for node, one in known if not _is_excused(one.code, is_upgrade))
        gained = (f"{node}: {one}" for node, one in relevant if _identity(node, one) not in self._conditions)
        return [*gained, *self._lost_instances(cib, food.resource)]

    def _lost_instances(self, cib: Cib, food: Resource) -> Iterator[str]:
        for resource in cib.resources:
            if resource.id == food.id or resource.is_disabled:
                continue
            before, now = _count_instances(self._cib, resource), _count_instances(cib, resource)
            if now.total() < before.total():
                failures = filter(None, (instances.exit_reason(cib, resource, node) for node in _nodes(cib)))
                reason = "".join(f" ({text[: causes.REASON_CHARS_MAX]})" for text in dict.fromkeys(failures))
                yield f"{resource.id} runs on {now.total()} nodes instead of {before.total()}{reason}: see crm_mon -1rf"
            elif now[Instance.PROMOTED] < before[Instance.PROMOTED]:
                yield f"{resource.id} is no longer promoted: see crm_mon -1rf"


def _is_excused(code: Code, is_upgrade: bool) -> bool:
    """Return whether a condition that appears during a change may well be older than the change.

    An upgraded node begins to report what its former release had no code for. It may do so only in a later run, for
    example when it becomes the primary, so that holds for as long as the versions are mixed. If the node is newer than
    this foodctl, such a code arrives as UNSPECIFIED.
    """
    if code.has(Trait.FENCING_FAULT | Trait.ADVISORY):
        return True
    if code.has(Trait.FATAL_AT_START):  # the next node might not come back with the new version
        return False
    return is_upgrade and (code is Code.UNSPECIFIED or str(code) not in PREVIOUS_CODES)


def _identity(node: str, condition: Condition) -> tuple[str, Code]:
    """Return what identifies a condition across a change. Its text may hold values that change."""
    return "" if condition.kind in CLUSTER_WIDE else node, condition.code


def _nodes(cib: Cib) -> list[str]:
    return [state.get("uname", "") for state in cib.root.iterfind("status/node_state")]


def _count_instances(cib: Cib, resource: Resource) -> Counter[Instance]:
    states = (instances.instance(cib, resource, node) for node in _nodes(cib))
    return Counter(state for state in states if state is not Instance.STOPPED)

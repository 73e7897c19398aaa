"""Parses the nodes' status documents and promotion history, and combines the statuses of several nodes.

food/shared/status.py defines the document.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

from food.client.compat import add_status_codes
from food.conditions.catalog import Condition
from food.shared.schema import from_wire
from food.shared.status import AT_MS_MAX, Importing, MemberStatus, NodeStatus, Trouble, Usage

__all__ = [
    "Importing",
    "MemberStatus",
    "NodeStatus",
    "Promotion",
    "Status",
    "Trouble",
    "Usage",
    "parse",
    "parse_history",
]


def parse(answer: Any) -> NodeStatus:
    """Parse a node's status. Any input is accepted: what is missing or invalid becomes None or empty."""
    return add_status_codes(from_wire(NodeStatus, answer))


class Promotion(NamedTuple):
    """A node became primary."""

    epoch: int
    node: str
    former: str  # the primary before; "" if unknown
    why: str  # what had happened to that one
    at_ms: int  # since 1970, by the new primary's clock
    unserved_ms: int  # how long nobody had served; -1 if unknown


def parse_history(answer: Any) -> list[Promotion]:
    """Raises ValueError."""
    match answer:
        case [*rows]:
            return [_promotion(row) for row in rows]
    raise ValueError("a history is a list")


def _promotion(row: Any) -> Promotion:
    match row:
        case [int(epoch), str(node), str(former), str(why), int(at_ms), int(unserved_ms)] if 0 <= at_ms < AT_MS_MAX:
            return Promotion(epoch, node, former, why, at_ms, unserved_ms)
    raise ValueError("a promotion is [epoch, node, former, why, at_ms, unserved_ms]")


@dataclass(frozen=True)
class Status:
    """What the client learned by asking every node that it knows."""

    leader: str | None  # the primary's endpoint
    answers: Mapping[str, dict[str, Any] | None]  # by endpoint, as they came; None: no answer
    failed: Mapping[str, str] = field(default_factory=dict)  # by endpoint: why the client could not connect

    @cached_property
    def nodes(self) -> dict[str, NodeStatus]:
        """The answers by endpoint, without those that did not come."""
        return {endpoint: parse(answer) for endpoint, answer in self.answers.items() if answer}

    @property
    def primary(self) -> NodeStatus | None:
        return self.nodes.get(self.leader or "")

    @property
    def conditions(self) -> dict[str, tuple[Condition, ...]]:
        """Return the health conditions of all nodes that were asked or that answer one of those, by node.

        A node's own report takes precedence over what other nodes relay.
        """
        nodes = self.nodes.values()
        found = {name: conditions for node in nodes for name, conditions in node.conditions.items()}
        found |= {node.node: node.conditions.get(node.node, ()) for node in nodes if node.node}
        return {name: found[name] for name in sorted(found) if found[name]}

    @property
    def troubles(self) -> dict[str, tuple[Trouble, ...]]:
        """Return `conditions` without their codes."""
        return {node: tuple(Trouble(one.kind, one.text) for one in found) for node, found in self.conditions.items()}

    @property
    def best_informed(self) -> NodeStatus | None:
        """The primary, which knows how far every member is; without one, the node with the latest epoch and entry."""
        return self.primary or max(self.nodes.values(), key=_progress, default=None)


def _progress(node: NodeStatus) -> tuple[int, int]:
    return (-1 if node.epoch is None else node.epoch, -1 if node.last is None else node.last)

"""Extract what the alert needs from the CIB and the fencing history. This module does no I/O."""

from __future__ import annotations

from dataclasses import dataclass

from food.conditions import timeline
from food.conditions.catalog import Code
from food.conditions.entry import SHOWS_ABSENCE, Severity, Trait
from food.conditions.timeline import Event
from food.pacemaker import instances
from food.pacemaker.cib import Cib, Resource
from food.pacemaker.facts.drill_result import unread_drill
from food.pacemaker.fencing_history import FencingHistory, completed_at
from food.pacemaker.tools import Fields
from food.shared.health import Writes

RECENT_S = 300  # an older row of the timeline explains nothing that happens now, unless it is new to the alert
DRILL_S_MAX = 600  # a drill that began earlier explains nothing, although its result is not stored yet


@dataclass(frozen=True)
class NodeView:
    is_online: bool = True
    is_lost: bool = False  # it has left without a shutdown, and has not been fenced yet
    health: str = ""  # food-health; empty if food does not run there
    codes: tuple[str, ...] = ()  # food-problems
    state: str = ""  # food-state
    writes: str = ""  # food-writes
    is_drilled: bool = False
    failure_id: str = ""  # identifies food's latest failure on the node
    failure_reason: str = ""
    needs_cleanup: bool = False  # Pacemaker does not start food there until then
    fenced_s: int = 0  # when its latest successful fencing ended, in Unix time by this node's clock

    @property
    def known_codes(self) -> set[Code]:
        return {*map(Code.parse, self.codes)}

    @property
    def is_out_of_service(self) -> bool:
        return not self.health or any(code.has(SHOWS_ABSENCE) for code in self.known_codes)


@dataclass(frozen=True)
class View:
    resource: str
    cluster: str
    now_s: float  # in Unix time
    primary: str  # the node that Pacemaker has promoted, or ""
    nodes: dict[str, NodeView]  # those that run food, or have run it
    events: list[Event]  # the timeline's newest row of each kind, oldest first
    seen_row: tuple[int, ...]  # the key of the newest row when the last watch ended; empty before that

    @property
    def online(self) -> list[str]:
        return [name for name, node in self.nodes.items() if node.is_online]

    @property
    def writer(self) -> str:
        """The node that accepts writes, or "". After a takeover, Pacemaker has not promoted that node yet."""
        accepting = [name for name, node in self.nodes.items() if node.writes == Writes.ACCEPTED]
        # A promoted node that has been superseded may not have said so yet.
        return min(accepting, key=lambda name: name == self.primary, default="")

    @property
    def is_critical(self) -> bool:
        """Whether `foodctl check` would say so."""
        return not self.writer or any(node.health == "critical" for node in self.nodes.values())

    def is_since(self, event: Event, unix_s: float) -> bool:
        """Return whether a row is dated `unix_s` or later, or has appeared since the last watch.

        The primary dates its rows. If only the date counted, a clock that is behind would hide them all.
        """
        return event.resumed_ms / 1000 >= unix_s or (bool(self.seen_row) and event.key > self.seen_row)

    def recent_events(self) -> list[Event]:
        return [event for event in self.events if self.is_since(event, self.now_s - RECENT_S)]

    def last_time_alone(self) -> Event | None:
        """Return the row of a time on one disk that has ended recently, if there is one."""
        ended = [event for event in self.events if event.alone_ms > 0]
        return (
            ended[-1] if ended and self.now_s - (ended[-1].resumed_ms + ended[-1].alone_ms) / 1000 <= RECENT_S else None
        )


def build_view(cib: Cib, resource: Resource, fencing: FencingHistory, now_s: float, seen_row: tuple[int, ...]) -> View:
    names = sorted(name for name in cib.names.values() if resource.score_attribute in cib.attributes(name))
    promoted = [name for name in names if instances.instance(cib, resource, name) is instances.Instance.PROMOTED]
    nodes = {name: _node_view(cib, resource, fencing, name, now_s) for name in names}
    attributes = [cib.attributes(name) for name in names if nodes[name].is_online]
    events = timeline.merge_events(event for one in attributes for event in timeline.published_events(one, resource.id))
    return View(
        resource=resource.id,
        cluster=cib.option("cluster-name") or ", ".join(names),
        now_s=now_s,
        primary=promoted[0] if len(promoted) == 1 else "",
        nodes=nodes,
        events=timeline.merge_events({event.kind: event for event in events}.values()),
        seen_row=seen_row,
    )


def _node_view(cib: Cib, resource: Resource, fencing: FencingHistory, node: str, now_s: float) -> NodeView:
    is_online = instances.is_online(cib, node)
    attributes = cib.attributes(node) if is_online else {}
    health = attributes.get(f"{resource.id}-health", "")
    reported = attributes if health else {}  # a dead daemon's other attributes remain
    codes = tuple(code for code in reported.get(f"{resource.id}-problems", "").split() if code != "none")
    writes = reported.get(f"{resource.id}-writes", "")
    if health and not writes:  # compat: 0.11
        writes = _infer_writes(health, codes, instances.instance(cib, resource, node))
    drilled_s = unread_drill(cib, node)
    failures = [(time, name) for name, time in attributes.items() if name.startswith(f"last-failure-{resource.id}#")]
    failed_at, failed_operation = max(failures, default=("", ""))
    reason = attributes.get(f"{resource.id}-last-failure", "")  # set once food runs again
    if "#asyncmon" not in failed_operation:  # Pacemaker has no reason for a failure that the guardian has reported
        reason = instances.exit_reason(cib, resource, node) or reason
    fencings = [completed_at(event) for event in fencing.events_of(node) if _has_succeeded(event)]
    return NodeView(
        is_online=is_online,
        is_lost=instances.is_lost(cib, node),
        health=health,
        codes=codes,
        state=reported.get(f"{resource.id}-state", ""),
        writes=writes,
        is_drilled=drilled_s is not None and abs(now_s - drilled_s) <= DRILL_S_MAX,
        failure_id=failed_at,
        failure_reason=reason,
        needs_cleanup=is_online and instances.needs_cleanup(cib, resource, node),
        fenced_s=int(max(fencings).timestamp()) if fencings else 0,
    )


def _infer_writes(health: str, codes: tuple[str, ...], instance: instances.Instance) -> Writes:  # compat: 0.11
    """Return what food-writes would be on a node that does not publish it."""
    known = [*map(Code.parse, codes)]
    if instance is not instances.Instance.PROMOTED and Code.INTERIM_PRIMARY not in known:
        return Writes.ELSEWHERE
    # A condition that is only a warning elsewhere makes a primary critical while it stops the writes.
    is_stalled = health == "critical" and all(code.value.severity < Severity.CRITICAL for code in known)
    return Writes.STOPPED if is_stalled or any(code.has(Trait.STOPS_WRITES) for code in known) else Writes.ACCEPTED


def _has_succeeded(event: Fields) -> bool:
    return event.get("status") == "success" and "completed" in event

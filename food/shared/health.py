"""Judges a node's status as ok, warning or critical.

`foodctl check` and the node attributes food-state and food-health all use this judgment, so that they cannot disagree.
It has two inputs: the conditions that the node itself reports, and the conclusions that this module draws from the rest
of its status. This module does no I/O: the time is passed in.

Invariant: if the judgment is ok and takeover_ms is set, the loss of any one node leads to a takeover. So every answer
on which that relies expires, and its absence counts as a problem.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum

from food.conditions.catalog import Code, Condition
from food.conditions.entry import Kind, Severity, Trait
from food.conditions.problems import Report
from food.shared.wire.status import MemberStatus, NodeStatus, Usage

NEARLY_FULL_PERCENT = 80
NEW_ROLE_S = 10  # after a start or a move, a backup node has this long to ask Pacemaker's scheduler
SILENT_STATES = (Code.PEER_NEVER_ANSWERED, Code.PEER_UNREACHABLE, Code.PEER_AWAY)


class Writes(StrEnum):
    """The values of the node attribute food-writes. Other nodes read them, so they must not change."""

    ACCEPTED = "accepted"
    STOPPED = "stopped"
    ELSEWHERE = "left to the primary"


def judge_writes(own: Iterable[Condition], *, is_primary: bool) -> Writes:
    """Return whether a node that reports the conditions `own` accepts writes."""
    if not is_primary:
        return Writes.ELSEWHERE
    if any(one.kind is Kind.WRITES or one.code.has(Trait.STOPS_WRITES) for one in own):
        return Writes.STOPPED
    return Writes.ACCEPTED


def health_level(own: Iterable[Condition], conclusions: Iterable[Condition], *, is_primary: bool) -> Severity:
    """Return the level of a node that reports the conditions `own`, given the conclusions from its status."""
    own_level = max((condition.severity for condition in own), default=Severity.OK)
    if not is_primary:  # clients can write, whatever is wrong with a backup node
        own_level = min(own_level, Severity.WARNING)
    return max([own_level, *(conclusion.severity for conclusion in conclusions)])


def own_conditions(node: NodeStatus) -> Sequence[Condition]:
    return node.conditions.get(node.node or "", ())


def draw_conclusions(node: NodeStatus, now_s: float, *, is_primary: bool) -> list[Condition]:
    """Return the problems that a node's status shows, beyond the conditions that the node itself reports.

    `now_s` is the Unix time. Only the primary's status is judged for the cluster as a whole.
    """
    conclusions = [*_certificate_problems(node, now_s)]
    if not is_primary:
        return conclusions
    if node.full or node.no_space:
        conclusions.append(Code.GROWTH_REFUSED())
    elif node.usage and is_nearly_full(node.usage):
        conclusions.append(Code.QUOTA_NEAR(percent=NEARLY_FULL_PERCENT))
    if peers := _peers_with_problems(node):
        conclusions.append(Code.PEERS_NEED_ATTENTION(nodes=", ".join(peers)))
    for cause, nodes in nodes_by_failover_blocker(node).items():
        conclusions.append(Code.FAILOVER_BLOCKED(nodes=" or ".join(nodes), cause=cause))
    if problem := takeover_problem(node):
        conclusions.append(problem)
    return conclusions


def takeover_problem(primary: NodeStatus) -> Condition | None:
    """Return why no backup node would take over from this primary, unless a failover blocker already says so."""
    if not primary.takeover_blocker or not primary.failover:
        return None
    if primary.node in primary.blockers_except(Trait.ALLOWS_TAKEOVER | Trait.WITNESS_OUTAGE):
        return None
    has_new_role = any(one.voting and one.since_s is not None and one.since_s < NEW_ROLE_S for one in primary.stores)
    is_planned = primary.planned or has_new_role  # an offer of the role discards the scheduler's last answer
    if is_planned and Code.parse(primary.takeover_blocker_code) is Code.TAKEOVER_NO_CANDIDATE:
        return None
    return Code.TAKEOVER_BLOCKED(node=primary.node, cause=primary.takeover_blocker)


def is_nearly_full(usage: Usage) -> bool:
    return usage.full or usage.percent >= NEARLY_FULL_PERCENT


def nodes_by_failover_blocker(primary: NodeStatus, ignored: Trait = Trait.NONE) -> dict[str, list[str]]:
    """Map the text of each failover blocker without an `ignored` trait to the nodes whose loss would stop writes."""
    nodes: dict[str, list[str]] = {}
    for node, blocker in primary.blockers_except(ignored).items():
        nodes.setdefault(blocker.text, []).append(node)
    return nodes


def member_reports(primary: NodeStatus) -> list[Report]:
    """Return the state of each member that is away, or votes without being in sync."""
    answering = {member.node for member in primary.stores if member.answers}
    conditions = own_conditions(primary)
    return [
        silence_report(member.node, conditions)
        if member.node not in answering and member.state_code in SILENT_STATES
        else Report(member.node, Condition(member.state_code, member.state))
        for member in primary.stores
        if _is_missing(member)
    ]


def silence_report(node: str, conditions: Iterable[Condition]) -> Report:
    """Return the report of a member that does not answer. `conditions` are those of the other nodes."""
    # If an abandoned node were started now, both nodes could write.
    must_stay_off = any(condition.code is Code.WITNESS_RECORD_OPEN for condition in conditions)
    return Report(node, Code.PEER_DOWN(node=node, with_remedy=not must_stay_off))


def blocker_reports(blockers: Mapping[str, Condition], nodes: Collection[str]) -> list[Report]:
    """Return a report for each failover blocker. One that only says that one of `nodes` is silent gets that code."""
    silences = [Code.BLOCKED_SILENT(node=node) for node in nodes]
    plain = {Code.BLOCKED_NO_MAJORITY(causes=silence): silence for silence in silences}
    return [Report("", plain.get(blocker, blocker), lost=node) for node, blocker in blockers.items()]


def _is_missing(member: MemberStatus) -> bool:
    return member.away or (bool(member.voting) and not member.in_sync)


def _certificate_problems(node: NodeStatus, now_s: float) -> Iterator[Condition]:
    for parameter, (renewal_s, expiry_s) in node.expiries.items():
        if now_s >= expiry_s:
            yield Code.CERTIFICATE_EXPIRED(parameter=parameter)
        elif now_s >= renewal_s:
            yield Code.CERTIFICATE_DUE(parameter=parameter)


def _peers_with_problems(primary: NodeStatus) -> list[str]:
    """Return the other nodes that are away, vote without being in sync, or report a condition."""
    found = (one for one in primary.stores if _is_missing(one) or one.troubles)
    return sorted({member.node for member in found if member.node != primary.node})

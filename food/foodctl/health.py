"""Judges a status: does food serve, and what is missing? For `foodctl check` and the JSON of `foodctl status`."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from food.client.client import Client
from food.client.errors import FoodError, PermissionDenied, Refused, Unavailable
from food.client.status import MemberStatus, NodeStatus, Status
from food.client.text import printable
from food.conditions.catalog import Code
from food.conditions.entry import Severity
from food.conditions.refusals import Reason
from food.foodctl.status_text import (
    describe_failover_blockers,
    describe_quota_warning,
    members_of,
    other_conditions,
    unfinished_import,
)
from food.shared.x509 import DAY_S, format_date

OK, WARNING, CRITICAL, UNKNOWN = range(4)  # the exit codes that Nagios and its successors expect
LEVEL_NAMES = ("OK", "WARNING", "CRITICAL", "UNKNOWN")
READ_KEY = b"foodctl check"  # which need not exist
# In the order of the line. A new one goes to the end, because some monitoring systems store them by position.
FIGURES = ("members", "in_sync", "lag", "read_s", "failover_ready", "size", "quota", "certificate_days")
READY = (Code.IN_SYNC, Code.CATCHING_UP)
NO_PROMOTION_HINT = "Pacemaker has not promoted one yet: crm_mon -A1 shows what it is doing"


class Health(NamedTuple):
    level: int
    text: str
    perfdata: Mapping[str, float] = MappingProxyType({})
    status: Status | None = None  # what `probe` judged
    serves: bool = False  # whether a primary answered `probe` and acknowledges writes

    def line(self) -> str:
        """One line as monitoring systems want it: the text, and after a | the figures."""
        text = f"FOOD {LEVEL_NAMES[self.level]} - {self.text.replace('|', '/')}"
        names = sorted(self.perfdata, key=FIGURES.index)
        figures = " ".join(f"{name}={self.perfdata[name]}" for name in names)
        return f"{text} | {figures}" if figures else text


def probe(connect: Callable[[], Client], *, everybody: bool = False) -> Health:
    """Reads a key, because only that shows that a majority stands behind the primary. Waits for a failover to end."""
    unserved, is_importing = "", False
    try:
        with connect() as client:
            began = time.monotonic()
            try:
                client.get(READ_KEY)
            except Unavailable as error:
                unserved = str(error)
            except PermissionDenied:
                pass  # a majority has confirmed that answer, too
            except Refused as error:
                if error.reason != Reason.IMPORTING:
                    raise
                unserved, is_importing = str(error), True
            read_s = round(time.monotonic() - began, 4)
            status = client.status(everybody=True) if everybody else client.status()
            is_answered = is_importing or not unserved
            serves = is_answered and status.primary is not None and not status.primary.writes_wait
            health = evaluate_status(status)._replace(status=status, serves=serves)
    except (FoodError, OSError, ValueError) as error:
        return Health(UNKNOWN, str(error))
    if not unserved:
        return health._replace(perfdata={**health.perfdata, "read_s": read_s})
    if health.level < CRITICAL:
        return health._replace(level=CRITICAL, text=f"{health.text}; but {unserved}")
    return health


def evaluate_status(status: Status) -> Health:
    """What the nodes say. Only a read shows whether the primary really serves."""
    primary = status.primary
    if primary is None:
        return _without_primary(status)
    voters = [member for member in primary.stores if member.voting]
    late = [member for member in voters if not member.in_sync]
    away = [member for member in primary.members if member.away]
    full = [node for node in status.nodes.values() if node.no_space]
    figures: dict[str, float] = {
        "members": len(voters) + len(away),
        "in_sync": len(voters) - len(late),
        "lag": max((member.lag or 0 for member in voters), default=0),
    }
    text = f"{_name(primary.node)} is primary, {figures['in_sync']} of {figures['members']} in sync"
    if len(voters) == 1 and away:
        text += ", ALONE: on one disk only"
    text = "; ".join([text, *(f"{_name(member.node)}: {printable(member.state)}" for member in late + away)])
    text = "; ".join([text, *(f"{_name(node.node)}: {printable(node.no_space)}" for node in full)])
    text = "; ".join([text, *(printable(member.advice) for member in voters if member.advice)])
    obstacles = describe_failover_blockers(primary)
    troubles = (trouble for trouble in other_conditions(status) if trouble not in "; ".join(obstacles))
    text = "; ".join([text, *dict.fromkeys(troubles), *obstacles])
    if primary.failover_ready is not None:
        figures["failover_ready"] = int(primary.failover_ready)
    usage, tight = primary.usage, ""
    if usage:
        figures |= {"size": usage.size, "quota": usage.quota}
        tight = describe_quota_warning(usage)
        text = "; ".join(filter(None, [text, tight]))
    certificates = _certificates(status, time.time())
    text, figures = "; ".join(filter(None, [text, certificates.text])), {**figures, **certificates.perfdata}
    text = "; ".join(filter(None, [text, unfinished_import(primary)]))
    critical = any(one.severity is Severity.CRITICAL for one in primary.conditions.get(primary.node or "", ()))
    if critical or primary.no_space or primary.full or primary.importing:
        return Health(CRITICAL, text, figures)
    amiss = late or away or full or obstacles or tight or status.conditions
    return Health(max(WARNING if amiss else OK, certificates.level), text, figures)


def _certificates(status: Status, now: float) -> Health:
    """Those of the etcd port, on the nodes that have answered."""
    level, texts, ends = OK, [], []
    for node in status.nodes.values():
        for parameter, (renew, end) in node.expiries.items():
            ends.append(end)
            if now >= renew:
                level = max(level, CRITICAL if now >= end else WARNING)
                verb = "expired" if now >= end else "expires"
                texts.append(f"{_name(node.node)}: {_name(parameter)} {verb} on {format_date(end)}")
    return Health(level, "; ".join(texts), {"certificate_days": int((min(ends) - now) // DAY_S)} if ends else {})


def _without_primary(status: Status) -> Health:
    if status.nodes:
        reasons = [f"{_name(node.node)}: {printable(node.why or '?')}" for node in status.nodes.values()]
        told = "; ".join(reasons)
        reasons += [text for text in other_conditions(status) if text.partition(": ")[2] not in told]
        # Every node could be promoted, and none has found a cause in Pacemaker yet.
        if all(node.why_code in READY and not _has_broken_agent(node) for node in status.nodes.values()):
            reasons.append(NO_PROMOTION_HINT)
        return Health(CRITICAL, f"nobody is primary; {'; '.join(reasons)}")
    if status.failed:  # for example a wrong key: that says nothing about food
        return Health(UNKNOWN, "; ".join(f"{endpoint}: {why}" for endpoint, why in status.failed.items()))
    return Health(CRITICAL, f"no node answers: {', '.join(status.answers)}")


def _has_broken_agent(node: NodeStatus) -> bool:
    return any(one.code is Code.AGENT_BROKEN for one in node.conditions.get(node.node or "", ()))


def summary(status: Status) -> dict[str, Any]:
    """The stable part of the JSON of `foodctl status`, which deploy/handbook/monitoring.md describes."""
    health, primary = evaluate_status(status), status.primary
    usage = status.best_informed.usage if status.best_informed else None
    return {
        "primary": primary.node if primary else None,
        "healthy": health.level == OK,
        "text": health.text,
        "members": [_fields(member, primary) for member in members_of(status)],
        "conditions": [
            {"node": node, "code": str(one.code), "severity": one.severity.name.lower(), "text": one.text}
            for node, conditions in status.conditions.items()
            for one in conditions
        ],
        "failover": _failover(primary),
        "size": usage.size if usage else None,
        "quota": usage.quota if usage else None,
        "full": usage.full if usage else None,
        "importing": bool(status.best_informed and status.best_informed.importing),
    }


def _failover(primary: NodeStatus | None) -> dict[str, Any]:
    found = primary.failover_blockers.items() if primary else ()
    return {
        "ready": primary.failover_ready if primary else None,
        "obstacles": [{"lost": node, "why": why.text, "code": str(why.code)} for node, why in found],
    }


def _fields(member: MemberStatus, primary: NodeStatus | None) -> dict[str, Any]:
    return {
        "node": member.node,
        "role": member.role,
        "votes": member.voting,
        "in_sync": primary is not None and member.in_sync,
        "lag": member.lag,
        "state": member.state,
        "code": str(member.state_code),
    }


def _name(node: str | None) -> str:
    return printable(node or "?", 60)

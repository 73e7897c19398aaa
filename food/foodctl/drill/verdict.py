"""Judge a drill from its journal and from what the cluster has recorded. This module does no I/O.

The nodes' clocks are never compared. The journal's times come from this node's monotonic clock. The peer's come from
its promotion, which records how long ago it last heard from this node.

A takeover ends the pause in writes, but says nothing about the fence device. Only Pacemaker's promote counts for the
verdict, and for the times from which settings are derived.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from food.client.status import Promotion
from food.pacemaker.facts.drill_result import Result, Verdict
from food.shared.wire.roles import DEMOTED, TAKEN_OVER

# The peer's times count from when it has read this node's last message. A busy peer does that after the freeze.
RECEIVE_LAG_S_MAX = 0.2
PROMOTION_S_MIN = 0.1  # from the report of a fencing to the promotion, which Pacemaker must schedule and run
EARLY_S = 1.0  # how much sooner than the configured delays allow the last heartbeat may be on disk
CLOCK_SKEW_S_MAX = 5.0  # between two peers, one of which may record the fencing, and the other the promotion


class Setting(NamedTuple):
    """The circumstances of a drill, as they were just before the freeze."""

    node: str
    resource: str
    epoch: int
    started: int  # in seconds since 1970
    config: str  # `drill_times.config_digest`
    has_one_peer: bool
    detection_s: float  # Corosync cannot have declared the node lost any sooner
    delay_s: float  # the least that the configured delays add to that
    kdump_s: float  # how long the fencer waits for a crashed kernel before it tries the next level
    fences_itself: bool  # through sbd, for which a watchdog is part of the method
    has_watchdog: bool


class Journal(NamedTuple):
    setting: Setting
    alive_s: float | None = None  # the last time at which the node was running; None until it was frozen
    verdict: Verdict | None = None  # if the worker has reached one
    has_ended: bool = False  # the worker ended before the machine did


class Fencing(NamedTuple):
    """A successful fencing of the node in Pacemaker's history."""

    completed: float  # in seconds since 1970
    is_manual: bool  # somebody has confirmed it


class Promote(NamedTuple):
    """Pacemaker's promote action on a peer."""

    at_ms: int  # in Unix time, by that peer's clock
    node: str


def local_verdict(journal: Journal, *, has_rebooted: bool) -> Verdict | None:
    """Return the verdict if the journal alone decides it, and None if the machine went off as planned."""
    if journal.verdict is None and (journal.has_ended or journal.alive_s is None or not has_rebooted):
        return Verdict.INTERRUPTED
    return journal.verdict


def judge(
    journal: Journal,
    promotions: Sequence[Promotion],
    fencings: Sequence[Fencing],
    confirmed_at_ms: Mapping[str, int],
    *,
    has_rebooted: bool,
) -> Result:
    """Return the result of a drill whose worker no longer runs.

    `promotions` are ordered by epoch. `confirmed_at_ms` says when Pacemaker last promoted each node as an interim
    primary.
    """
    setting = journal.setting
    verdict = local_verdict(journal, has_rebooted=has_rebooted)
    result = Result(verdict or Verdict.NO_RECORD, setting.started, setting.config)
    if verdict is None:
        result = result._replace(off_s=journal.alive_s)
    promotion = next((one for one in promotions if one.epoch > setting.epoch), None)
    if not has_rebooted or promotion is None or promotion.former != setting.node or promotion.unserved_ms < 0:
        return result
    if promotion.why == TAKEN_OVER:
        result = result._replace(takeover_s=promotion.unserved_ms / 1000)
    promote = _first_promote(promotion, promotions, confirmed_at_ms)
    if promote is None:
        return result
    frozen_at_ms = promotion.at_ms - promotion.unserved_ms
    frozen_at, pause_s = frozen_at_ms / 1000, (promote.at_ms - frozen_at_ms) / 1000
    result = result._replace(pause_s=pause_s, promoted_ms=promote.at_ms)
    fencing = min((one for one in fencings if 0 < one.completed - frozen_at < pause_s + CLOCK_SKEW_S_MAX), default=None)
    if fencing is None:
        return result
    reported_s = min(fencing.completed - frozen_at, pause_s)
    result = result._replace(reported_s=reported_s)
    if (off_s := result.off_s) is None:
        return result
    if fencing.is_manual:
        return result._replace(verdict=Verdict.NOT_FENCED)
    # The worker watches the peers, but can miss the last moments before the power goes. The promotion's time is needed
    # even with one peer, because the report's time may be rounded up by a second.
    skew_s = 0.0 if promote.node == promotion.node else CLOCK_SKEW_S_MAX
    outlived_promote = off_s > pause_s + skew_s - PROMOTION_S_MIN
    if outlived_promote or (setting.has_one_peer and off_s > reported_s + RECEIVE_LAG_S_MAX):
        return result._replace(verdict=Verdict.LIED)
    # If the pause is too short for the delays, Pacemaker has not applied them.
    delay_s = setting.delay_s if setting.detection_s + setting.delay_s < pause_s else 0.0
    result = result._replace(delay_s=delay_s)
    was_early = off_s + EARLY_S < setting.detection_s + delay_s
    if (setting.has_watchdog or was_early) and not setting.fences_itself:
        return result._replace(verdict=Verdict.UNVERIFIED)
    device_s = max(off_s - setting.detection_s - delay_s - setting.kdump_s, 0.0)
    return result._replace(verdict=Verdict.PASSED, reported_s=max(reported_s, off_s), device_s=device_s)


def _first_promote(
    first: Promotion, promotions: Sequence[Promotion], confirmed_at_ms: Mapping[str, int]
) -> Promote | None:
    """Return the promote that ended the failover, or None if it is unknown. `first` replaced the drilled node."""
    if first.why != TAKEN_OVER:
        return Promote(first.at_ms, first.node)
    promotes = [Promote(at_ms, node) for node, at_ms in confirmed_at_ms.items()]
    # Pacemaker may have chosen another node than the interim primary.
    successor = next((one for one in promotions if one.epoch > first.epoch and one.node != first.node), None)
    if successor and successor.why == DEMOTED:
        promotes.append(Promote(successor.at_ms, successor.node))
    return min((one for one in promotes if one.at_ms >= first.at_ms and one.node != first.former), default=None)

"""Compute how long a drill waits for Pacemaker to fence this node, or to give up. This module does no I/O.

Pacemaker's controller repeats a failed fencing at once, each time with all of the configured delays, until the failures
reach stonith-max-attempts (daemons/controld/controld_fencing.c, in 2.1.5 and in 3.0).
"""

from __future__ import annotations

import math

from food.foodctl.drill.procedure import Limits
from food.pacemaker.cib import score, seconds
from food.pacemaker.facts import drill_times, fence_devices, fence_gate
from food.pacemaker.facts.fence_timeouts import GRACE_FACTOR
from food.pacemaker.facts.model import Facts

DEFAULT_ATTEMPTS = 10
ATTEMPTS_MAX = 100  # the option may be INFINITY
SLACK_S = 30  # for the election of a DC, and a busy machine
CONFIRMATION_S = 30  # a peer confirms that Pacemaker has given up only after two polls, which are 10 s apart


def fencing_limits(facts: Facts, timeout_s: float | None) -> Limits:
    """Return the limits for a drill of this node. The operator's `timeout_s`, if any, replaces both."""
    if timeout_s:
        return Limits(timeout_s, timeout_s)
    configured = score(facts.cib.option("stonith-max-attempts"))
    attempts = min(configured, ATTEMPTS_MAX) if configured > 0 else DEFAULT_ATTEMPTS
    before_s = drill_times.detection_s(facts) + drill_times.longest_vote_wait_s(facts) + SLACK_S
    attempt_s = _attempt_s(facts)
    return Limits(math.ceil(before_s + attempt_s), math.ceil(before_s + attempts * attempt_s + CONFIRMATION_S))


def _attempt_s(facts: Facts) -> float:
    """Return how long Pacemaker may take to try each of this node's fence devices once."""
    node, default_s = facts.local, fence_devices.fencing_timeout_s(facts.cib)
    timeouts_s = [
        max(default_s, *(seconds(device.parameters.get(f"pcmk_{action}_timeout")) for action in ("off", "reboot")))
        for level in fence_devices.usable(facts, node)
        for device in level
    ]
    watchdog_s = max(seconds(facts.cib.option("stonith-watchdog-timeout")), 2 * facts.sbd.watchdog_s)
    delay_s = drill_times.longest_delay_s(facts, node) + fence_gate.longest_wait_s(facts, node)
    return delay_s + watchdog_s + GRACE_FACTOR * (sum(timeouts_s) or default_s)

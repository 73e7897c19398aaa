"""Reduces a client's acknowledgements around a power loss to the few numbers that a result keeps for the plot."""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence
from typing import Any

from lab import plot

BEFORE_S = 2.0  # of undisturbed writes, before the power loss
WATCH_S = 16.0  # after it, so that a second pause at the fencing or at Pacemaker's promote would show
RESUMED_S = 1.5  # of writes after a pause that outlasts WATCH_S
STEP_S = 0.25

Trace = dict[str, Any]


def watch(lost_at: float) -> float:
    """Let the clients write undisturbed until a trace is long enough, and return the time of its end.

    Call this once writes have resumed. Times are monotonic seconds.
    """
    until = max(lost_at + WATCH_S, time.monotonic() + RESUMED_S)
    time.sleep(max(0.0, until - time.monotonic()))
    return until


def longest_gap(times: Sequence[float], since: float) -> tuple[float, float]:
    """Return the two consecutive times that are furthest apart, of the pairs that end after `since`."""
    gaps = (pair for pair in itertools.pairwise(sorted(times)) if pair[1] > since)
    return max(gaps, key=lambda pair: pair[1] - pair[0])


def trace(times: Sequence[float], gap: tuple[float, float], until: float) -> Trace:
    """Return the length of a client's `gap`, and its writes per second before it, and after it until `until`."""
    steps_after = int((until - gap[1]) / STEP_S)  # only whole ones: a part of a step would look like a dip
    return {
        "gap_ms": round((gap[1] - gap[0]) * 1000),
        "step_s": STEP_S,
        "before": _rates(times, gap[0] - BEFORE_S, round(BEFORE_S / STEP_S)),
        "after": _rates(times, gap[1], steps_after),
    }


def _rates(times: Sequence[float], begin: float, steps: int) -> list[int]:
    return [round(rate) for rate in plot.curve(sorted(at - begin for at in times), 0, steps * STEP_S, STEP_S).rates]


def median(traces: Sequence[Trace]) -> Trace | None:
    """Return the trace with the median gap. Their number must be odd for that gap to equal the tables' median."""
    if not traces:
        return None
    return sorted(traces, key=lambda one: one["gap_ms"])[len(traces) // 2]

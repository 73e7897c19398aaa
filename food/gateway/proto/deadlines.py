"""The grpc-timeout header, with which gRPC and JSON clients set a deadline."""

from __future__ import annotations

import math
from contextvars import ContextVar
from time import monotonic

from food.gateway.proto.errors import CANCELLED

TIMEOUT = b"grpc-timeout"
UNITS_S = {ord("H"): 3600.0, ord("M"): 60.0, ord("S"): 1.0, ord("m"): 1e-3, ord("u"): 1e-6, ord("n"): 1e-9}
DIGITS_MAX = 18  # gRPC allows 8, but etcd's JSON API accepts more
LONGEST_S = 365 * 86_400.0  # upper bound, so that timers do not overflow
INVALID_TIMEOUT = "food: grpc-timeout must be a number and one of the units H, M, S, m, u and n, such as 500m"
DEADLINE_EXCEEDED = 4  # gRPC's status code
DEADLINE_ERROR = DEADLINE_EXCEEDED, "context deadline exceeded"  # the outcome of a write is unknown
# A client's own timer starts first, so it usually cancels the call just before the gateway's deadline. A cancellation
# within this last share of the timeout therefore counts as a missed deadline.
LATE_SHARE = 0.2
LATE_AT = ContextVar("late_at", default=math.inf)  # `late_from` of the current task's call


def parse_timeout(timeout: bytes) -> float | None:
    """Return a grpc-timeout value in seconds, or None if it is malformed."""
    digits = timeout[:-1]
    if digits.isdigit() and len(digits) <= DIGITS_MAX and (unit_s := UNITS_S.get(timeout[-1])):
        seconds = int(digits) * unit_s
        return seconds if seconds < LONGEST_S else LONGEST_S
    return None


def late_from(timeout_s: float | None) -> float:
    """Return the monotonic time from which the cancellation of a call that begins now means that it has timed out."""
    return monotonic() + timeout_s * (1 - LATE_SHARE) if timeout_s else math.inf


def cancellation_code(late_at: float) -> int:
    """Return the gRPC status code under which to count a call that is canceled now. `late_at` is from `late_from`."""
    return DEADLINE_EXCEEDED if monotonic() >= late_at else CANCELLED

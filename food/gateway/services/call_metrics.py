"""A Prometheus histogram of etcd API call durations. prometheus_client's own would slow a small call by 7%."""

from __future__ import annotations

import time
from asyncio import CancelledError
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Awaitable, Callable
from itertools import accumulate

from prometheus_client.core import HistogramMetricFamily, Metric
from prometheus_client.utils import INF, floatToGoString

from food.gateway.proto.deadlines import LATE_AT, cancellation_code
from food.gateway.proto.errors import code_for_client
from food.gateway.proto.messages import Message

Unary = Callable[[Message], Awaitable[Message]]

NAME, TEXT = "food_etcd_call_seconds", "Duration of unary etcd API calls, by method and gRPC status code, in seconds."
BUCKETS_S = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, INF)


def cumulative_buckets(counts: list[int]) -> list[tuple[str, int]]:
    """Convert the counts of BUCKETS_S to Prometheus's form: each upper bound, with the number of calls up to it."""
    return [*zip(map(floatToGoString, BUCKETS_S), accumulate(counts), strict=True)]


class Series:
    def __init__(self) -> None:
        self.counts, self.seconds, self.created = [0] * len(BUCKETS_S), 0.0, time.time()


class CallMetrics:
    def __init__(self) -> None:
        self.series: dict[str, defaultdict[int, Series]] = {}  # by call and status code

    def counter(self, name: str) -> Callable[[int, float], None]:
        """Return a function that records the status code and duration of one call of the method `name`."""
        by_code = self.series.setdefault(name, defaultdict(Series))

        def record(code: int, took_s: float) -> None:
            series = by_code[code]
            series.counts[bisect_left(BUCKETS_S, took_s)] += 1
            series.seconds += took_s

        return record

    def counted(self, name: str, call: Unary) -> Unary:
        """Wrap a unary handler so that each call's status code and duration are recorded."""
        record = self.counter(name)

        async def count(request: Message) -> Message:
            started = time.monotonic()
            try:
                response = await call(request)
            except CancelledError:
                record(cancellation_code(LATE_AT.get()), time.monotonic() - started)
                raise
            except Exception as error:
                record(code_for_client(error), time.monotonic() - started)
                raise
            record(0, time.monotonic() - started)
            return response

        return count

    def histogram(self) -> Metric:
        found = HistogramMetricFamily(NAME, TEXT, labels=("call", "code"))
        for name, by_code in self.series.items():
            for code, series in by_code.items():
                found.add_metric((name, str(code)), cumulative_buckets(series.counts), series.seconds)
                found.add_sample(f"{NAME}_created", {"call": name, "code": str(code)}, series.created)
        return found

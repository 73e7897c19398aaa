"""Measures the write gaps of the demo's events, and Pacemaker alone in the same lab. A part of tests/bench/figures."""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from bench.systems import BenchError
from lab import Lab, baselines, demo
from lab.clone import COMMAND_S

BASELINE_RESOURCE = "floor"  # the resource with the agent that does nothing


@dataclass(frozen=True)
class Plan:
    nodes: int
    events: tuple[str, ...]
    token_ms: int
    watch_s: float


def measure(plan: Plan, directory: Path) -> dict[str, Any]:
    """Run the events. `food_ms` and `pacemaker_ms` in the result hold the samples by event, and `picture` is SVG."""
    with Lab(f"figures{os.getpid()}", plan.nodes, token_ms=plan.token_ms, install=True) as lab:
        run = demo.Demo(lab, directory, plan.watch_s)
        baselines.create(lab, BASELINE_RESOURCE)
        pacemaker_ms = {}
        for name, times in Counter(plan.events).items():
            if measure_baseline := baselines.BASELINES.get(name):
                pacemaker_ms[name] = [
                    demo.pacemaker_share_ms(name, measure_baseline(lab, BASELINE_RESOURCE)) for _ in range(times)
                ]
                run.log(f"Pacemaker alone, {name}: {pacemaker_ms[name]} ms")
        lab.run(lab.nodes[0], ["pcs", "resource", "delete", BASELINE_RESOURCE], timeout_s=COMMAND_S)
        run.create("etcd_port=2379")
        with run.load():
            for name in plan.events:
                run.run(name)
        report = run.verdict({})
        picture = run.picture()
    print(demo.table(report))
    if report["problems"] or report["lost"] or report["duplicated"] or report["stale_reads"]:
        raise BenchError(f"the load's check failed: {report['problems']}; its history is {run.history}")
    food_ms: dict[str, list[int]] = {}
    for event in report["events"]:
        food_ms.setdefault(event["name"], []).append(event["write_gap_ms"])
    found = {"plan": asdict(plan), "food_ms": food_ms, "pacemaker_ms": pacemaker_ms}
    return found | {"acknowledged": report["acknowledged"], "picture": picture}

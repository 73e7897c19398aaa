"""Measures the processor time of an idle recommended pair and of three idle etcd members, for tests/bench/figures."""

from __future__ import annotations

import contextlib
import os
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from bench import setups
from bench.etcd_pauses import Members
from bench.recommended import SetupCluster
from lab import Lab

SETUP = setups.WITNESSED_PAIR.with_options(setups.ETCD_PORT)
TIME_FIELDS = slice(11, 15)  # of /proc/PID/stat, after the name: user and system time, of it and of its ended children


@dataclass(frozen=True)
class Plan:
    seconds: float  # of each measurement
    settle_s: float  # after a start: food checks the fencing and its store once


def measure(plan: Plan, directory: Path) -> dict[str, Any]:
    """Return each node's share of a core in `percent`: with Pacemaker alone, with food as well, and of etcd."""
    percent = {}
    with Lab(f"figures{os.getpid()}", SETUP.nodes, token_ms=SETUP.token_ms, install=True) as lab:
        percent["pacemaker"] = percent_of_a_core(lab, plan)
        cluster = SetupCluster(lab, SETUP, directory)
        cluster.set_up()
        cluster.wait_ready()
        percent["with_food"] = percent_of_a_core(lab, plan)
    with Lab(f"etcd{os.getpid()}", 3, fencing=False) as lab, contextlib.ExitStack() as stack:
        Members(lab, lab.nodes, directory, stack).start_all()
        percent["etcd"] = percent_of_a_core(lab, plan, only="etcd")
    return {"plan": asdict(plan), "options": SETUP.options, "percent": percent}


def percent_of_a_core(lab: Lab, plan: Plan, only: str = "") -> list[float]:
    """Return what each node's processes use, or only those with the name `only`."""
    time.sleep(plan.settle_s)
    before = [_sample(lab, node, only) for node in lab.nodes]
    time.sleep(plan.seconds)
    after = [_sample(lab, node, only) for node in lab.nodes]
    return [
        round(100 * (cpu_s - former_cpu_s) / (at - former_at), 2)
        for (former_at, former_cpu_s), (at, cpu_s) in zip(before, after, strict=True)
    ]


def _sample(lab: Lab, node: str, only: str) -> tuple[float, float]:
    """Return the present time, and the processor time so far, in seconds. It includes the tools that have exited."""
    # cat fails for a process that exits meanwhile.
    lines = lab.run(node, ["sh", "-c", "cat /proc/[0-9]*/stat"], check=False).stdout.splitlines()
    stats = [line.rpartition(")")[2].split() for line in lines if not only or f" ({only}) " in line]
    assert stats, f"{node} has no process {only}"
    ticks = sum(int(field) for fields in stats for field in fields[TIME_FIELDS])
    return time.monotonic(), ticks / os.sysconf("SC_CLK_TCK")

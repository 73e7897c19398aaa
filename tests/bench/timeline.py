#!/usr/bin/env python3
"""Prints the timeline of one failover, from the logs of Pacemaker and food on all nodes and from a client's history.

    tests/bench/timeline.py [move | kill]

Prints what happened between a writer's last acknowledgement by the old primary and its first one by the new primary,
in milliseconds since the former. Needs root.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

sys.path[:0] = [str(Path(__file__).resolve().parents[number]) for number in (2, 1)]

from cluster.operations import CLONE, FOOD_LOG, PACEMAKER_LOG, Cluster
from lab import Lab
from support import load

BEFORE_S, AFTER_S = 0.3, 0.1
WATCH_S = 5.0
WARM_UP_S = 2.0  # the search for the gap begins a second before the event, and all writers must have begun by then
# Log lines of Pacemaker's transitions, action requests and action results.
PACEMAKER = re.compile(
    r"^(\w{3} \d\d [\d:.]+) \S+ pacemaker-\w+ .*?"
    r"((?:Transition \d+ aborted|Calculated transition|Initiating|Requesting local execution|Result of) .*)"
)
FOOD = re.compile(r"^(\S+) food\[\d+\] \w+: \S+ (.*)")


class Line(NamedTuple):
    at: float  # seconds since 1970
    who: str
    text: str


def pacemaker_lines(lab: Lab, node: str) -> Iterator[Line]:
    year = datetime.now().year
    for line in lab.path(node, PACEMAKER_LOG).read_text(errors="replace").splitlines():
        if found := PACEMAKER.match(line):
            stamp = datetime.strptime(f"{year} {found[1]}", "%Y %b %d %H:%M:%S.%f")
            yield Line(stamp.timestamp(), f"{node} Pacemaker", found[2])


def food_lines(lab: Lab, node: str) -> Iterator[Line]:
    for line in lab.path(node, FOOD_LOG).read_text(errors="replace").splitlines():
        if found := FOOD.match(line):
            yield Line(datetime.fromisoformat(found[1]).timestamp(), node, found[2])


def draw(lab: Lab, last: float, first: float) -> None:
    """Print all events from the old primary's last acknowledgement to the new primary's first."""
    lines = [Line(last, "a client", "last acknowledgement"), Line(first, "a client", "first acknowledgement")]
    for node in lab.nodes:
        lines += [*pacemaker_lines(lab, node), *food_lines(lab, node)]
    for line in sorted(lines):
        if last - BEFORE_S <= line.at <= first + AFTER_S:
            print(f"{(line.at - last) * 1000:7.0f}  {line.who:<14} {line.text}")
    print(f"\nwrite gap: {(first - last) * 1000:.0f} ms")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("event", nargs="?", choices=["move", "kill"], default="move")
    event = parser.parse_args().event
    with Lab("timeline", 3, token_ms=500, install=True) as lab, tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(lab)
        cluster.directory = Path(directory)
        cluster.create()
        cluster.settle()
        old = cluster.primary()
        with cluster.load(rate=100) as writers:
            time.sleep(WARM_UP_S)
            at, since_1970 = time.monotonic(), time.time() - time.monotonic()
            if event == "move":
                cluster.operator("pcs", "resource", "move", CLONE, "--promoted", node=old)
            else:
                cluster.operator("kill", "-KILL", str(cluster.daemon(old)), node=old)
            time.sleep(WATCH_S)
            cluster.settle()
            last, first = (t + since_1970 for t in load.write_gap(writers.history(), at))
        draw(lab, last, first)
    return 0


if __name__ == "__main__":
    sys.exit(main())

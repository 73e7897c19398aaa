"""What a node says of its condition, as a list of parts. Joined, they are the attribute food-state.

Each part that tells of something amiss is also a trouble. Troubles go to the other nodes and into the status, and from
there to `foodctl check`, the doctor, a metric and an alert. Only ROUTINE words are no trouble, so that no text can
reach food-state alone.

The texts hold no numbers that change all the time: every change is a write to the CIB, and a new label of the metric.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

# A backup that catches up is the primary's trouble, which sees it sooner and ends it sooner.
ROUTINE = re.compile(r"(primary|backup|candidate), epoch \d+|in sync|catching up|(\d+) of \2 in sync")
TROUBLES_MAX, TEXT_CHARS_MAX = 16, 1_000  # they travel with every answer to another node


class Part(NamedTuple):
    kind: str  # deploy/handbook/monitoring.md lists them
    text: str  # the part is left out if this is empty
    joint: str = "; "


def line(parts: Iterable[Part]) -> str:
    first, *others = (part for part in parts if part.text)
    return first.text + "".join(part.joint + part.text for part in others)


def troubles(parts: Iterable[Part]) -> tuple[tuple[str, str], ...]:
    amiss = (part for part in parts if part.text and not ROUTINE.fullmatch(part.text))
    return tuple((part.kind, part.text[:TEXT_CHARS_MAX]) for part in amiss)[:TROUBLES_MAX]

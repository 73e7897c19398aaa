"""Plans a round that stages an outage. Pure: the seed, the round's number and the number of nodes decide everything.

Nodes are given by index: 0 is the primary when the round begins, and the others are its backup nodes.
"""

from __future__ import annotations

import random
from enum import Enum
from typing import NamedTuple

LOST_QUORUM, COLD_START, REPLACED_DISK, RENAME = KINDS = "lost quorum", "cold start", "replaced disk", "rename"
PRIMARY = 0
NODE_LABELS = "the primary", "backup 1", "backup 2"


class Fate(Enum):
    """What the operator can do about the nodes that stay off and the disks that were taken out."""

    AVAILABLE = "available"
    DELAYED = "available only after quorum was forced"
    LOST = "lost for good"


class Outage(NamedTuple):
    """The events of an outage, in the order of the fields."""

    kind: str
    stale: tuple[int, ...] = ()  # lose power first, and miss some writes
    halted: tuple[int, ...] = ()  # lose power together, or are shut down in this order
    orderly: bool = False
    replaced: tuple[int, ...] = ()  # get an empty disk
    reinstalled: bool = False  # the replaced nodes also lose their record of having had a store
    renamed: tuple[int, ...] = ()
    absent: tuple[int, ...] = ()  # stay off when the others boot
    fate: Fate = Fate.AVAILABLE
    console: int = 0  # selects the running node on which the operator types

    def __str__(self) -> str:
        events = {
            "fails early": self.stale,
            "shut down" if self.orderly else "power loss": self.halted,
            "reinstalled" if self.reinstalled else "new disk": self.replaced,
            "renamed": self.renamed,
            "stays off": self.absent,
        }
        texts = [f"{event} ({', '.join(NODE_LABELS[i] for i in nodes)})" for event, nodes in events.items() if nodes]
        fate = [f"what is missing is {self.fate.value}"] if self.absent or self.replaced else []
        return f"{self.kind}: {'; '.join(texts + fate)}"


def is_outage(number: int) -> bool:
    """Return whether this round stages an outage. Every other round does, and the kinds take turns."""
    return number % 2 == 1


def plan_outage(seed: int, number: int, nodes: int) -> Outage:
    rng = random.Random(f"{seed}/{number}/outage")
    kind = KINDS[number // 2 % len(KINDS)]
    everyone = tuple(rng.sample(range(nodes), nodes))

    def some(least: int, most: int) -> tuple[int, ...]:
        return tuple(sorted(rng.sample(everyone, rng.randint(least, most))))

    stale = some(0, 1)
    rest = tuple(node for node in everyone if node not in stale)
    outage = Outage(kind, stale, rest, orderly=rng.random() < 0.3, console=rng.randrange(nodes))
    if kind == LOST_QUORUM and nodes == 2:  # one of two keeps its quorum until it reboots
        outage = outage._replace(stale=everyone[:1], halted=everyone[1:], absent=everyone[:1])
    elif kind == LOST_QUORUM:
        outage = outage._replace(halted=rest[:-1], absent=(*stale, *rest[:-1]))
    elif kind == COLD_START:
        outage = outage._replace(absent=some(0, nodes - 1) or some(0, nodes - 1))
    elif kind == REPLACED_DISK:
        replaced = some(1, nodes if rng.random() < 0.4 else nodes - 1)
        intact = [node for node in everyone if node not in replaced]
        outage = outage._replace(replaced=replaced, reinstalled=bool(intact) and rng.random() < 0.5)
        if rng.random() < 0.25:  # the other nodes keep running
            outage = outage._replace(stale=(), halted=replaced)
        elif len(intact) > 1 and rng.random() < 0.5:
            outage = outage._replace(absent=(intact[0],))
    else:
        outage = outage._replace(stale=(), halted=everyone, orderly=True, renamed=some(1, nodes))
        outage = rng.choice([outage, outage._replace(absent=some(1, 1)), outage._replace(replaced=some(1, 1))])
    fates = [Fate.AVAILABLE, *[Fate.DELAYED] * bool(outage.absent), *[Fate.LOST] * 2 * can_lose(outage, nodes)]
    return outage._replace(fate=rng.choice(fates))


def can_lose(outage: Outage, nodes: int) -> bool:
    """Return whether the remaining stores are sure to hold every acknowledged write if the missing ones are lost.

    Only then may they be lost for good, so that no round has an excuse for a lost write.
    """
    left = {*range(nodes)} - {*outage.absent, *outage.replaced}
    if 2 * len(left) > nodes:
        return True
    if len(left) != 1 or left & {*outage.stale}:
        return False
    (survivor,) = left
    if nodes == 2:  # every write is on both disks, until one node continues alone
        return not outage.orderly or survivor not in outage.halted[:-1]
    if outage.stale:  # every write since then is on both other disks
        return True
    return survivor == PRIMARY and (not outage.orderly or PRIMARY not in outage.halted[:-1])

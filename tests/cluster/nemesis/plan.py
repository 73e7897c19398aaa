"""Plans the faults of each round, as a pure function of the seed and the round's number.

A fault names its victim by role, because nobody knows in advance which node will have it. The same seed gives the same
faults at the same intervals; what Pacemaker and food do in between can differ.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

PRIMARY, BACKUP = "primary", "backup"
TWO_AT_ONCE, THREE_AT_ONCE = 0.3, 0.06  # share of the rounds
HASTY = 0.25  # share of the rounds after which the next begins as soon as writes resume
LASTING = 0.5  # share of the single faults that last until a takeover has ended the pause, if one is promised
HINDERED, HINDERED_FENCING = 0.15, 0.7  # share of the single faults to which Pacemaker reacts late
APART_S_MAX = 1.5  # between the beginnings of two faults
DURING_CHANGE = 0.5  # share of the planned changes that a second fault interrupts
DIRECTIONS = ("both", "in", "out")
ACTIONS = ("promote", "demote", "notify")  # of a move: the agent is killed while it carries out one of them


class Promise(Enum):
    """When writes must resume, if a fault is the only one."""

    TAKEOVER = auto()  # within a few takeover_ms, whatever Pacemaker does; without the parameter, as for FAILOVER
    FAILOVER = auto()  # once the fault has ended and Pacemaker has reacted, even if a fenced node stays off
    REPAIR = auto()  # once all nodes run again


TAKEOVER, FAILOVER, REPAIR = Promise


class Kind(NamedTuple):
    """A kind of fault.

    hold_s      its minimum and maximum duration
    alone       no other fault may happen at the same time
    small_disk  only for nodes that have a small disk, which can be filled
    nodes       only for clusters of this size
    witness     only for clusters with a witness
    fences      it gets a node fenced
    waits       it ends when Pacemaker has done something, which may need the end of other faults: so it ends last
    change_s    it is a planned change that takes about this long, during which a second fault often begins
    seamless    if it is the only fault, every etcd call gets its answer
    """

    description: str
    weight: float
    hold_s: tuple[float, float] = (0.0, 0.0)
    victims: tuple[str, ...] = (PRIMARY, PRIMARY, BACKUP)
    alone: bool = False
    small_disk: bool = False
    waits: bool = False
    nodes: int = 0
    witness: bool = False
    fences: bool = False
    promise: Promise = FAILOVER
    change_s: float = 0.0
    seamless: bool = False


KINDS = {
    "move": Kind("pcs resource move", 14, victims=(PRIMARY,), waits=True, change_s=4.0, seamless=True),
    "restart": Kind("foodctl restart", 5, waits=True, change_s=15.0, seamless=True),
    "node_list": Kind("Corosync's node list changed", 3, (1.0, 4.0), alone=True, seamless=True),
    "kill_gateway": Kind("kill -9 of the gateway", 4, (0.5, 1.5)),
    "stop_gateway": Kind("SIGSTOP of the gateway", 4, (0.2, 6.0)),
    "kill": Kind("kill -9 of the daemon", 13, (0.5, 1.5), promise=TAKEOVER),
    "kill_guardian": Kind("kill -9 of the guardian", 4, (0.5, 1.5), promise=TAKEOVER),
    "kill_both": Kind("kill -9 of guardian and daemon", 3, (0.5, 1.5), promise=TAKEOVER),
    "kill_agent": Kind("kill -9 of the agent midway", 7, victims=(PRIMARY,), waits=True),
    "stop": Kind("SIGSTOP of the daemon", 7, (0.2, 3.0), promise=TAKEOVER),
    "stop_guardian": Kind("SIGSTOP of the guardian", 3, (0.5, 4.0)),
    "cut_food": Kind("food's links cut", 7, (1.5, 4.0), promise=TAKEOVER),
    "cut_corosync": Kind("Corosync's links cut", 3, (1.5, 8.0)),
    "cut_all": Kind("all links cut", 3, (1.5, 8.0)),
    "loss": Kind("packet loss", 4, (2.0, 4.0)),
    "power_off": Kind("power off", 4, victims=(PRIMARY, PRIMARY, BACKUP), fences=True, promise=TAKEOVER),
    "power_off_two": Kind("two nodes power off", 1, (0.0, 3.0), (PRIMARY, BACKUP), promise=REPAIR),
    "all_off": Kind("all nodes power off", 1, victims=(PRIMARY,), promise=REPAIR),
    "disk_error": Kind("disk writes fail", 4, (1.0, 3.0)),
    "disk_full": Kind("disk full", 4, (1.0, 4.0), small_disk=True),
    "pacemaker": Kind("Pacemaker restarted", 3, waits=True),
    "pacemakerd": Kind("pacemakerd killed and started", 2, (0.0, 2.0)),
    "pacemaker_part": Kind("attrd or controld killed", 3, (0.5, 1.5)),
    "pacemaker_all": Kind("all of Pacemaker killed", 1, fences=True),
    "maintenance": Kind("daemon killed in maintenance mode", 3, (0.5, 2.5)),
    "standby": Kind("standby", 5, (0.0, 2.0), change_s=4.0),
    "disable": Kind("clone disabled and enabled", 2, (0.0, 2.0), (PRIMARY,)),
    "fail": Kind("crm_resource --fail", 4, (0.5, 1.5)),
    "score": Kind("false promotion score", 5, (1.0, 3.0), (BACKUP,)),
    "witness_down": Kind("witness stopped", 3, (1.0, 8.0), (PRIMARY,), witness=True, promise=TAKEOVER),
    "disk_lost": Kind("disk lost and replaced", 1.5, victims=(PRIMARY, BACKUP), alone=True, promise=REPAIR),
    "fence_race": Kind(
        "each fences the other", 4, victims=(PRIMARY,), alone=True, nodes=2, fences=True, promise=TAKEOVER
    ),
    "stale_first": Kind(
        "both die, stale one returns first", 4, victims=(PRIMARY,), alone=True, nodes=2, promise=REPAIR
    ),
    "shut_down": Kind(
        "both shut down, one returns first", 4, victims=(PRIMARY, BACKUP), alone=True, nodes=2, promise=REPAIR
    ),
    "dies_at_return": Kind(
        "survivor dies as its peer rejoins", 4, victims=(PRIMARY,), alone=True, nodes=2, promise=REPAIR
    ),
}


def possible(kind: str, small_disk: bool, nodes: int, witness: bool) -> bool:
    """Return whether a kind of fault applies to a cluster of this size, with or without small disks and a witness."""
    found = KINDS[kind]
    return (small_disk or not found.small_disk) and (witness or not found.witness) and found.nodes in (0, nodes)


@dataclass(frozen=True)
class Fault:
    """A planned fault. It starts `after_s` into the round, and lasts at least `hold_s`."""

    kind: str
    victim: str
    after_s: float
    hold_s: float
    seed: int

    def rng(self) -> random.Random:
        return random.Random(self.seed)

    @property
    def description(self) -> str:
        return KINDS[self.kind].description


@dataclass(frozen=True)
class Round:
    number: int
    faults: tuple[Fault, ...]
    hasty: bool
    lasting: bool = False
    hindered: bool = False


def plan(seed: int, number: int, kinds: tuple[str, ...] = tuple(KINDS)) -> Round:
    """Return the plan of one round, with faults of these kinds."""
    rng = random.Random(f"{seed}/{number}")
    first = _fault(rng, kinds, 0.0)
    chance = rng.random()
    count = 1 if KINDS[first.kind].alone or chance >= TWO_AT_ONCE else 3 if chance < THREE_AT_ONCE else 2
    together = tuple(kind for kind in kinds if not KINDS[kind].alone)
    rest = [_fault(rng, together, rng.uniform(0.0, APART_S_MAX)) for _ in range(count - 1)]
    if (change_s := KINDS[first.kind].change_s) and not rest and rng.random() < DURING_CHANGE:
        rest = [_fault(rng, together, rng.uniform(0.0, change_s))]
    faults = sorted([first, *rest], key=lambda fault: fault.after_s)
    hasty, lasting = rng.random() < HASTY, rng.random() < LASTING
    hindered = rng.random() < (HINDERED_FENCING if KINDS[first.kind].fences else HINDERED)
    return Round(number, tuple(faults), hasty, lasting, hindered)


def _fault(rng: random.Random, kinds: tuple[str, ...], after_s: float) -> Fault:
    (kind,) = rng.choices(kinds, [KINDS[kind].weight for kind in kinds])
    victim = rng.choice(KINDS[kind].victims)
    return Fault(kind, victim, after_s, rng.uniform(*KINDS[kind].hold_s), rng.getrandbits(32))

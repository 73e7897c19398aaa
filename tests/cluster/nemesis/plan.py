"""Plans the faults of each round, as a pure function of the seed and the round's number.

A fault names its victim by role, because nobody knows in advance which node will have it. The same seed gives the same
faults at the same intervals; what Pacemaker and food do in between can differ.
"""

from __future__ import annotations

import random
from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from cluster.nemesis.limits import Limit

PRIMARY, BACKUP = "primary", "backup"
TWO_AT_ONCE, THREE_AT_ONCE = 0.3, 0.06  # share of the rounds
HASTY = 0.25  # share of the rounds after which the next begins as soon as writes resume
LASTING = 0.5  # share of the single faults that last until a takeover has ended the pause, if one is promised
HINDERED, HINDERED_FENCING = 0.15, 0.7  # share of the single faults to which Pacemaker reacts late
APART_S_MAX = 1.5  # between the beginnings of two faults
DURING_CHANGE = 0.5  # share of the planned changes that a second fault interrupts
DIRECTIONS = ("both", "in", "out")
ACTIONS = ("promote", "demote", "notify")  # of a move: the agent is killed while it carries out one of them
CUTS = ("cut_food", "cut_network", "cut_all")  # if such a fault lasts, the address must move to the node that serves
NEIGHBORS, LIMPING = "neighbors", "limping"  # the options that add kinds of faults


class Kind(NamedTuple):
    """A kind of fault.

    hold_s      its minimum and maximum duration
    alone       no other fault may happen at the same time
    small_disk  only for nodes that have a small disk, which can be filled
    nodes       only for clusters of this size
    witness     only for clusters with a witness
    option      only with this option
    fences      it gets a node fenced
    unseats     food cannot serve on the victim for a while, although Pacemaker may want to promote it there
    waits       it ends when Pacemaker has done something, which may need the end of other faults: so it ends last
    excuse      why writes may pause for longer than a takeover, even if it is the only fault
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
    option: str = ""
    fences: bool = False
    unseats: bool = False
    excuse: Limit | None = None
    change_s: float = 0.0
    seamless: bool = False


DECIDED, BROKEN = Limit.PACEMAKER_DECIDES, Limit.PACEMAKER_FAILS
UNRELIABLE, SEVERAL = Limit.UNRELIABLE_NODE, Limit.SEVERAL_FAULTS
EITHER = (PRIMARY, BACKUP)
KINDS = {
    "move": Kind("pcs resource move", 14, victims=(PRIMARY,), waits=True, change_s=4.0, seamless=True),
    "restart": Kind("foodctl restart", 5, victims=(PRIMARY,), unseats=True, waits=True, change_s=15.0, seamless=True),
    "node_list": Kind("Corosync's node list changed", 3, (1.0, 4.0), alone=True, seamless=True),
    "kill_gateway": Kind("kill -9 of the gateway", 4, (0.5, 1.5)),
    "stop_gateway": Kind("SIGSTOP of the gateway", 4, (0.2, 6.0)),
    "kill": Kind("kill -9 of the daemon", 13, (0.5, 1.5), unseats=True),
    "kill_guardian": Kind("kill -9 of the guardian", 4, (0.5, 1.5), unseats=True),
    "kill_both": Kind("kill -9 of guardian and daemon", 3, (0.5, 1.5), unseats=True),
    "kill_agent": Kind("kill -9 of the agent midway", 7, victims=(PRIMARY,), waits=True, excuse=DECIDED),
    "stop": Kind("SIGSTOP of the daemon", 7, (0.2, 3.0), unseats=True),
    "stop_guardian": Kind("SIGSTOP of the guardian", 3, (0.5, 4.0), unseats=True),
    "cut_food": Kind("food's links cut", 7, (1.5, 4.0)),
    "cut_network": Kind("food's links and the witness cut", 4, (1.5, 4.0), witness=True, unseats=True),
    "cut_corosync": Kind("Corosync's links cut", 3, (1.5, 8.0), excuse=BROKEN),
    "cut_all": Kind("all links cut", 3, (1.5, 8.0)),
    "loss": Kind("packet loss", 4, (2.0, 4.0), excuse=BROKEN),
    "power_off": Kind("power off", 4, fences=True, unseats=True),
    "power_off_two": Kind("two nodes power off", 1, (0.0, 3.0), EITHER, excuse=SEVERAL),
    "all_off": Kind("all nodes power off", 1, victims=(PRIMARY,), excuse=SEVERAL),
    "disk_error": Kind("disk writes fail", 4, (1.0, 3.0), unseats=True),
    "disk_full": Kind("disk full", 4, (1.0, 4.0), small_disk=True, excuse=UNRELIABLE),
    "quota_full": Kind("quota reached", 2, (2.0, 4.0), (PRIMARY,), alone=True, excuse=Limit.REFUSAL),
    "restore": Kind("restore interrupted", 2, (2.0, 4.0), (PRIMARY,), alone=True, excuse=Limit.REFUSAL),
    "pacemaker": Kind("Pacemaker restarted", 3, unseats=True, waits=True),
    "pacemakerd": Kind("pacemakerd killed and started", 2, (0.0, 2.0), excuse=BROKEN),
    "pacemaker_part": Kind("attrd or controld killed", 3, (0.5, 1.5), excuse=BROKEN),
    "pacemaker_all": Kind("all of Pacemaker killed", 1, fences=True, excuse=BROKEN),
    "maintenance": Kind("daemon killed in maintenance mode", 3, (0.5, 2.5), excuse=Limit.NO_TAKEOVER),
    "standby": Kind("standby", 5, (0.0, 2.0), unseats=True, change_s=4.0),
    "disable": Kind("clone disabled and enabled", 2, (0.0, 2.0), (PRIMARY,), excuse=DECIDED),
    "fail": Kind("crm_resource --fail", 4, (0.5, 1.5), excuse=DECIDED),
    "score": Kind("false promotion score", 5, (1.0, 3.0), (BACKUP,), excuse=DECIDED),
    "witness_down": Kind("witness stopped", 3, (1.0, 8.0), (PRIMARY,), witness=True),
    # Beside another fault, this would lose writes: see Limit.LOST_DISKS and Limit.LOST_SOLE_DISK.
    "disk_lost": Kind("disk lost and replaced", 1.5, victims=EITHER, alone=True, fences=True, unseats=True),
    "fence_race": Kind("each fences the other", 4, victims=(PRIMARY,), alone=True, nodes=2, fences=True, unseats=True),
    "stale_first": Kind(
        "both die, stale one returns first", 4, victims=(PRIMARY,), alone=True, nodes=2, excuse=SEVERAL
    ),
    "shut_down": Kind("both shut down, one returns first", 4, victims=EITHER, alone=True, nodes=2, excuse=SEVERAL),
    "dies_at_return": Kind(
        "survivor dies as its peer rejoins", 4, victims=(PRIMARY,), alone=True, nodes=2, excuse=SEVERAL
    ),
    "rearrange": Kind("the neighbors' scores changed", 10, (1.0, 2.0), (PRIMARY,), option=NEIGHBORS, change_s=4.0),
    "cut_ping": Kind("the router does not answer", 8, (6.0, 12.0), option=NEIGHBORS),
    "slow_syncs": Kind("slow syncs", 16, (8.0, 16.0), EITHER, option=LIMPING),
    "crawling_syncs": Kind(
        "very slow syncs", 12, (10.0, 14.0), (PRIMARY, BACKUP, BACKUP), option=LIMPING, unseats=True
    ),
    "disk_stall": Kind("disk stalls", 16, (0.5, 6.0), EITHER, option=LIMPING, unseats=True),
    "all_disks_stall": Kind("all disks stall", 4, (0.5, 6.0), (PRIMARY,), option=LIMPING, excuse=SEVERAL),
    "lossy_link": Kind("lossy link", 12, (8.0, 14.0), EITHER, option=LIMPING),
    "large_packets": Kind("large packets lost", 12, (8.0, 14.0), EITHER, option=LIMPING),
}


def possible(kind: str, small_disk: bool, nodes: int, witness: bool, options: Collection[str] = ()) -> bool:
    """Return whether a kind of fault applies to a cluster of this size, with or without small disks and a witness."""
    found = KINDS[kind]
    if found.option and found.option not in options:
        return False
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

"""Profiles of simulation runs. Each makes a few schedules likely that uniform randomness rarely produces."""

from __future__ import annotations

from random import Random
from typing import NamedTuple

from simulator.network import RELIABLE, LinkQuality


class Profile(NamedTuple):
    name: str
    sizes: tuple[int, ...]
    small: float = 0.6  # chance of small limits
    hostile: float = 0.4  # fraction of the cluster manager's actions that are arbitrary
    stale: float = 0.1  # chance that the cluster manager sees an older score of a node
    manage_ms: int = 200  # longest time between two of its actions
    faults_ms: tuple[int, ...] = (200, 400, 800)  # longest time between two faults
    primary_bias: float = 0.2  # share of crashes, pauses and cuts that hit a primary
    wipes: float = 0.1
    power: float = 0.0  # fraction of faults that power a node off for long enough to be fenced
    lists: float = 0.0  # fraction of faults that change the membership or Corosync's node list
    partial_bootstrap: float = 0.0  # chance that a subset of the nodes bootstraps
    sequences: float = 0.0  # fraction of runs that add fault sequences: tests/simulator/sequences.py
    quiet: float = 0.0  # fraction of runs with few requests: logs are often equal, and the run is faster
    slow_cli: float = 0.05  # fraction of CLI calls in peer checks that are slow
    flips_ms: int = 0  # longest time between two flipped bits; 0 for none: tests/simulator/damage.py
    loses_pair_disks: bool = False  # either disk of a healthy pair may be lost: tests/simulator/budget.py
    has_slow_disks: bool = False  # saves stay in flight, among dense requests: tests/simulator/open_saves.py
    link_qualities: tuple[LinkQuality, ...] = (
        RELIABLE,
        LinkQuality(loss=0.02, double=0.02, slow=0.05),
        LinkQuality(loss=0.1, double=0.05, slow=0.1, slow_ms=300),
        LinkQuality(loss=0.01, double=0.1, slow=0.3, slow_ms=150),
    )


ANY = (1, 2, 2, 3, 3, 3, 3, 4, 4, 5, 5, 6, 7)
USUAL = Profile("usual", ANY, lists=0.02, partial_bootstrap=0.1)
CALM = Profile("calm", ANY, hostile=0.1, manage_ms=500, faults_ms=(800, 1500), wipes=0.0)
# Primaries die or are cut off as soon as they lead, and little arrives: old tails, Raft's figure 8.
CHURN = Profile("churn", (3, 3, 4, 5), hostile=0.7, manage_ms=150, faults_ms=(200, 400), primary_bias=0.8)
# The membership changes constantly, and many changes are never committed.
LISTS = Profile(
    "lists",
    (2, 3, 3, 4, 4, 5),
    manage_ms=150,
    faults_ms=(100, 200),
    primary_bias=0.5,
    wipes=0.1,
    lists=0.5,
    partial_bootstrap=0.2,
)
# Snapshots: small limits, and backups that are away for long.
LAG = Profile("lag", (2, 3, 3, 5), small=1.0, hostile=0.2, faults_ms=(150, 300), primary_bias=0.1, wipes=0.2, lists=0.2)
PROFILES = (USUAL, USUAL, CALM, CHURN, LISTS, LAG)

# Two members, one of which continues alone when its peer dies.
PAIR = Profile(
    "pair",
    (2, 2, 2, 3),
    hostile=0.2,
    stale=0.02,
    faults_ms=(500, 1_000, 2_000),
    primary_bias=0.4,
    wipes=0.05,
    power=0.4,
    lists=0.1,
    sequences=0.5,
    quiet=0.75,
)
SLOW = PAIR._replace(name="slow", slow_cli=0.5, sequences=0.8)

# The following are used only with --steer, to expose defects that other runs rarely reach.
# Many messages come late, twice or out of order, from primaries that have been replaced and promoted again by then.
LATE = Profile(
    "late",
    (3, 3, 4, 5),
    small=0.9,
    hostile=0.8,
    manage_ms=150,
    faults_ms=(150, 300),
    primary_bias=0.8,
    wipes=0.0,
    link_qualities=(LinkQuality(loss=0.05, double=0.2, slow=0.5, slow_ms=1_500),),
)
# One voter; the other nodes are learners.
ALONE = Profile(
    "alone", (1, 2, 2, 3), faults_ms=(100, 200), primary_bias=0.8, wipes=0.02, lists=0.2, partial_bootstrap=0.9
)
# Disks are lost and rolled back all the time.
DISKS = Profile("disks", (3, 3, 4, 5), hostile=0.5, faults_ms=(100, 200), primary_bias=0.5, wipes=0.5, lists=0.2)
# A pair loses one of its disks.
LOSS = PAIR._replace(
    name="loss", sizes=(2,), faults_ms=(400, 800), wipes=0.5, power=0.1, lists=0.0, sequences=0.0, quiet=0.3,
    loses_pair_disks=True,
)  # fmt: skip
# Bits flip in memory and on disk, also while a node is alone.
FLIPS = LOSS._replace(name="flips", sizes=(1, 2, 2, 2, 3), faults_ms=(800, 2_000), wipes=0.05, power=0.4, flips_ms=800)
# Nodes serve reads during their saves, and crash during them.
SAVES = Profile(
    "saves",
    (1, 2, 2, 3, 3, 3, 5),
    hostile=0.2,
    manage_ms=300,
    primary_bias=0.4,
    power=0.1,
    lists=0.1,
    has_slow_disks=True,
    link_qualities=(RELIABLE, RELIABLE, LinkQuality(loss=0.02, double=0.1, slow=0.1, slow_ms=1_500)),
)
BY_NAME = {profile.name: profile for profile in (*PROFILES, PAIR, SLOW, LATE, ALONE, DISKS, LOSS, FLIPS, SAVES)}


def profile(rng: Random) -> Profile:
    return rng.choice(PROFILES)

"""Decide what a node does about damage to one of its two copies of the data, in memory and on disk (protocol.md, D4).

Invariant: food never overwrites, discards or quarantines the last copy that it can verify. So the process, and with it
the copy in memory, ends only once the disk has been verified or could not be repaired. And a store is quarantined only
if both copies are damaged, and the peers hold every committed entry. A finding on disk can become outdated, so the disk
is verified once more before it is given up.

The shell (the daemon or the simulator) carries out the action, updates the verdicts, and asks again.
"""

from __future__ import annotations

from enum import Enum, auto


class Verdict(Enum):
    """What is known about one copy of the data."""

    UNCHECKED = auto()  # not verified since the other copy was found damaged
    INTACT = auto()
    DAMAGED = auto()
    REPAIR_FAILED = auto()  # only for the disk: it was found damaged, and no new database could be written
    UNREPAIRABLE = auto()  # only for the disk: it still does not verify after a repair, whether that failed or not


class Action(Enum):
    """The next step in handling damage."""

    NOTHING = auto()
    VERIFY_MEMORY = auto()  # with a fresh, complete pass
    VERIFY_DISK = auto()  # everything that a restart would read
    REPAIR_DISK = auto()  # write the rows that verify in memory, and keep the stored copies of the others
    RELOAD = auto()  # exit, so that the next process loads the disk
    FETCH_FROM_PEER = auto()  # quarantine the store and exit, so that the next process starts empty and catches up
    STOP = auto()  # exit and move nothing: only an operator can salvage what is left


DAMAGE_VERDICTS = (Verdict.DAMAGED, Verdict.REPAIR_FAILED, Verdict.UNREPAIRABLE)

# (memory, disk): the action if the peers hold every committed entry, and the action if they may not.
ACTIONS = {
    (Verdict.UNCHECKED, Verdict.UNCHECKED): (Action.NOTHING, Action.NOTHING),
    (Verdict.UNCHECKED, Verdict.INTACT): (Action.NOTHING, Action.NOTHING),
    (Verdict.UNCHECKED, Verdict.DAMAGED): (Action.VERIFY_MEMORY, Action.VERIFY_MEMORY),
    (Verdict.UNCHECKED, Verdict.REPAIR_FAILED): (Action.VERIFY_MEMORY, Action.VERIFY_MEMORY),
    (Verdict.UNCHECKED, Verdict.UNREPAIRABLE): (Action.VERIFY_MEMORY, Action.VERIFY_MEMORY),
    (Verdict.INTACT, Verdict.UNCHECKED): (Action.NOTHING, Action.NOTHING),
    (Verdict.INTACT, Verdict.INTACT): (Action.NOTHING, Action.NOTHING),
    (Verdict.INTACT, Verdict.DAMAGED): (Action.REPAIR_DISK, Action.REPAIR_DISK),
    (Verdict.INTACT, Verdict.REPAIR_FAILED): (Action.NOTHING, Action.NOTHING),  # the peers' disks may be failing too
    (Verdict.INTACT, Verdict.UNREPAIRABLE): (Action.NOTHING, Action.NOTHING),
    (Verdict.DAMAGED, Verdict.UNCHECKED): (Action.VERIFY_DISK, Action.VERIFY_DISK),
    (Verdict.DAMAGED, Verdict.INTACT): (Action.RELOAD, Action.RELOAD),
    (Verdict.DAMAGED, Verdict.DAMAGED): (Action.REPAIR_DISK, Action.REPAIR_DISK),  # different rows may be affected
    # A save since the finding may have replaced the damaged part. The disk would then be the last good copy.
    (Verdict.DAMAGED, Verdict.REPAIR_FAILED): (Action.VERIFY_DISK, Action.VERIFY_DISK),
    (Verdict.DAMAGED, Verdict.UNREPAIRABLE): (Action.FETCH_FROM_PEER, Action.STOP),
}


def decide(memory: Verdict, disk: Verdict, peer_has_copy: bool) -> Action:
    """Return the next step for these verdicts. `Replica.peer_has_copy` supplies the last argument."""
    with_peer, without_peer = ACTIONS[memory, disk]
    return with_peer if peer_has_copy else without_peer

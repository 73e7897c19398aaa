"""What the core cannot find out by itself: parameters, Corosync's node list, free space on the disk."""

from __future__ import annotations

from typing import NamedTuple

from food.conditions.catalog import Condition

# By how much the core's time goes on at most from one turn to the next (food/daemon/clock.py). So what arrives during a
# turn may be so much younger than the turn's time.
ITERATION_MS_MAX = 400


class Environment(NamedTuple):
    """The daemon replaces the whole value when something changes; the core only reads it."""

    nodes: tuple[str, ...]  # Corosync's node list, sorted
    isolation_ms: int  # a node that has not reached a majority for this long is isolated
    adopted: bool = True  # a Pacemaker resource owns this daemon. If not, it must not be promoted
    agent_fault: Condition | None = None  # why the resource agent could not promote or demote this node
    no_space: str = ""  # why commands that need room are refused
    log_version: int = 1  # the newest version of the log that this food can apply: food/core/state/commands.py
    plaintext: bool = False  # there are no keys, so nobody's connection tells who it is
    sweep_due: bool = False  # the store holds many outdated rows, which the next flush removes
    cib_update_error: Condition | None = None  # why Pacemaker lacks this node's score or attributes
    # For operators only, from food/daemon/guardian_client.py:
    promotion_blocker: Condition | None = None  # why Pacemaker would not promote this backup
    unpromoted: Condition | None = None  # that Pacemaker promotes nobody although this node is ready, and what to do
    recovery_commands: str = ""  # the commands that bring back a store that this node had; empty if it never had one
    low_memory_quota: int | None = None  # the size that the store may grow to while this process is short of memory
    conditions: tuple[Condition, ...] = ()  # the health conditions in this node's food-state, for the other nodes

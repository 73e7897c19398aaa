"""External facts that the daemon supplies to the core: parameters, Corosync's node list, free disk space."""

from __future__ import annotations

from typing import NamedTuple

from food.conditions.catalog import Condition

# The most that the core's clock advances per loop iteration (food/daemon/clock.py). A message that arrives during an
# iteration may be this much newer than the iteration's timestamp.
ITERATION_MS_MAX = 400


class Environment(NamedTuple):
    """The core's read-only view of its surroundings, which the daemon replaces whenever something changes."""

    nodes: tuple[str, ...]  # Corosync's node list, sorted
    isolation_ms: int  # a node that has not reached a majority for this long is isolated
    adopted: bool = True  # a Pacemaker resource owns this daemon. If not, it must not be promoted
    agent_fault: Condition | None = None  # why the resource agent could not promote or demote this node
    no_space: str = ""  # why commands that need disk space are refused
    log_version: int = 1  # the newest log version that this release can apply: food/core/state/commands.py
    plaintext: bool = False  # there are no encryption keys, so connections are not authenticated
    sweep_due: bool = False  # the store holds many outdated rows, which the next flush removes
    cib_update_error: Condition | None = None  # why Pacemaker lacks this node's score or attributes
    # For operators only, from food/daemon/guardian_client.py:
    promotion_blocker: Condition | None = None  # why Pacemaker would not promote this backup
    unpromoted: Condition | None = None  # set if Pacemaker promotes no node although this one is ready
    recovery_commands: str = ""  # the commands that bring back a store that this node had; empty if it never had one
    low_memory_quota: int | None = None  # the quota while this process is low on memory
    conditions: tuple[Condition, ...] = ()  # those in the food-state node attribute, for the other nodes

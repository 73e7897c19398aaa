"""External facts that the daemon supplies to the core: parameters, Corosync's node list, free disk space."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from food.conditions.quota import DiskSpace
from food.core.state.commands import LOG_VERSION
from food.shared.wire.witness import NO_WITNESS

UNBOUNDED = 2**63


class SizeBounds(NamedTuple):
    """Bounds that apply where they are lower than the core's own. The daemon sets none, and safety depends on none.

    With tiny ones, a few writes are enough for a partly received log, a snapshot, or a backup that is not in sync.
    """

    message_bytes: int = UNBOUNDED  # of the entries or snapshot items in one message, which holds at least one
    kept_entries: int = UNBOUNDED  # applied entries that are retained for lagging backups
    in_sync_entries: int = UNBOUNDED  # the most lag that counts as caught up


class Promotability(Enum):
    """Whether Pacemaker's scheduler would promote this node. Only the takeover depends on this."""

    UNKNOWN = auto()  # no takeover begins, and an interim primary stays as it is
    ALLOWED = auto()
    REFUSED = auto()  # an interim primary stops serving


class Environment(NamedTuple):
    """The core's read-only view of its surroundings, which the daemon replaces whenever something changes."""

    nodes: tuple[str, ...]  # Corosync's node list, sorted
    isolation_ms: int  # a node that has not reached a majority for this long is isolated
    adopted: bool = True  # a Pacemaker resource owns this daemon. If not, it must not be promoted
    agent_broken: bool = False  # the resource agent could not promote or demote this node
    no_space: DiskSpace | None = None  # set while the disk is so full that commands that need space are refused
    log_version: int = LOG_VERSION  # the newest log version that this release can apply
    plaintext: bool = False  # there are no encryption keys, so connections are not authenticated
    sweep_due: bool = False  # the store holds many outdated rows, which the next flush removes
    had_store: bool = False  # this node once held a cluster's data, so it bootstraps only on request
    low_memory_quota: int | None = None  # the quota while this process is low on memory
    fenced_prefixes: tuple[bytes, ...] = ()  # the parameter fenced_leases
    boot: bytes = b""  # this node's boot token, while that parameter is set: food/shared/files/boot_token.py
    witness: str = NO_WITNESS  # the ID of the witness that this node's parameter names, or UNKNOWN_WITNESS
    kept_witness: str = NO_WITNESS  # one that this node can still call, whatever that parameter names (T19)
    bounds: SizeBounds = SizeBounds()
    takeover_ms: int = 0  # the parameter, or 0 without it: food/core/failover/takeover.py
    promotability: Promotability = Promotability.UNKNOWN
    promotability_outdated_ms: int | None = None  # since when the CIB may have differed from what that is based on
    sync_ms: int = 0  # how long one sync of this node's disk has recently taken: food/daemon/storage/sync_time.py

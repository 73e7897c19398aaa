"""Decides before a restore's first write whether it keeps its promises, whatever the file's format. Asks nobody.

- It fits, so it ends whole unless it is interrupted.
- Keys that users protected do not lie open afterwards.
- The clients of a cluster that is in use are not locked out.
- A cluster that is in use gets no deleted user back, and nobody keeps more access than the file or the operator gave.
- It begins above the revisions that clients can have seen.
"""

from __future__ import annotations

from typing import NamedTuple

from food.client.errors import Refused
from food.client.status import Usage
from food.client.users import Users
from food.foodctl.progress import MIB

KEY_BYTES, LEASE_BYTES = 320, 1024  # that the quota counts for each, besides the bytes of keys and values
WRITES_S_MAX = 100_000
MARGIN = 10**10
CLOCK_BEGINS_S = 1_767_225_600  # 2026-01-01

OPEN_INSTEAD = "or accept an open cluster with --no-users"
OWN_ARE_OFF = (
    "the file's keys are protected by its users, but the cluster has users or roles of its own, which are off: turn"
    f" them on, or delete them, {OPEN_INSTEAD}"
)
IN_USE = (
    "the file's keys are protected by its users, but this cluster has none, and turning them on would lock its clients"
    f" out: give it users and turn them on first, {OPEN_INSTEAD}"
)
KEPT = "the cluster has users or roles of its own, and keeps them: those of the file were not restored"
NOT_RECREATED = "the file's users and roles were not restored: in a cluster that has been in use, only keys are added"


class BackupOrigin(NamedTuple):
    """When a file was made."""

    revision: int
    created_s: float  # since 1970


def loads_users(saved: Users, present: Users, in_use: bool) -> bool:
    """Return whether the file's users are loaded. Raises Refused.

    A cluster keeps users of its own. One that is in use gets none: it may have deleted them on purpose.
    """
    if saved.enabled and not present.enabled:
        if not present.empty:
            raise Refused(OWN_ARE_OFF)
        if in_use:
            raise Refused(IN_USE)
    return present.empty and not saved.empty and not in_use


def fits(size: int, usage: Usage | None) -> bool:
    """Whether the store may grow by so much. A primary that tells no quota has none."""
    return usage is None or not size or usage.size + size <= usage.quota


def require_space(size: int, usage: Usage | None) -> None:
    if usage and not fits(size, usage):
        enough = -(-(usage.size + size) // MIB)
        raise Refused(
            f"nothing was changed, because the store would take {(usage.size + size) / MIB:,.1f} MiB, and the quota is"
            f" {usage.quota / MIB:,.1f} MiB, {usage.reason}: set quota_mib to at least {enough} if the nodes have the"
            " memory, or leave keys out with --without"
        )


def first_revision(saved: BackupOrigin, now_s: float, above: int) -> int:
    """Above all that clients can have seen since the file was made: in its cluster, in etcd, or after other restores.

    A restore begins at the clock, which runs at WRITES_S_MAX revisions a second, so that no store keeps up with it. So
    a later restore begins higher, of whichever file. A margin above the file's revision would break that: an older
    file would begin higher than a newer one. So only a file that is ahead of the clock gets one: the clock is wrong, or
    `member survive` has added three hours' worth soon after a restore. `above` is for all that this does not cover.
    """
    by_clock = round(WRITES_S_MAX * (now_s - CLOCK_BEGINS_S))
    by_age = saved.revision + round(WRITES_S_MAX * max(0.0, now_s - saved.created_s - 1))  # a date has whole seconds
    return max(by_clock if by_age < by_clock else by_age + MARGIN, above + 2)  # a watch may begin one revision earlier

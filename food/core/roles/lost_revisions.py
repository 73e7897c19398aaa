"""Choose the revision after members were given up, so that none of a lost write is used again (protocol.md, W5).

Every store that applies the survivor's membership skips LOST_REVISIONS. That is too little if an abandoned member has
itself survived or restored a backup since. The survivor cannot know that, so it also appends a `raise` command.
"""

from __future__ import annotations

from food.core.raft.messages import MemberList
from food.core.raft.replica_state import LOST_REVISIONS

# A restore derives its revision from the same clock: food/foodctl/backups/restore_plan.py.
REVISIONS_PER_MS = 100
CLOCK_BEGINS_MS = 1_767_225_600_000  # 2026-01-01


def _by_clock(unix_ms: int) -> int:
    return REVISIONS_PER_MS * (unix_ms - CLOCK_BEGINS_MS)


def replacements_revision(unix_ms: int) -> int:
    """Return the revision at which a cluster begins that replaces one whose stores are all lost (M12)."""
    return max(_by_clock(unix_ms), LOST_REVISIONS)


def survivors_revision(revision: int, forced: MemberList, unix_ms: int) -> int:
    """Return the revision at which the only member of `forced` continues, if its store is at `revision`."""
    skipped_to = revision + LOST_REVISIONS
    by_clock = _by_clock(unix_ms)
    if by_clock > skipped_to:
        return by_clock  # no store writes as fast as this rises, so a later survivor begins above an earlier one
    # The clock is wrong, or a recent jump is still ahead of it. Then each node at least has its own range.
    (survivor,) = forced.members
    return skipped_to + LOST_REVISIONS * sum(node < survivor.node for node in forced.away)

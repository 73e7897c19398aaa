"""Decide when a watch fails with "compacted": only if every responding member reports that.

Each member keeps its own history, and one that has installed a snapshot or lost its files has less than the others.
A reply that is marked as final concerns a compaction, which all members apply, so it does not get here (retry.py).
"""

from __future__ import annotations

from food.client.discovery import PrimaryFinder
from food.client.errors import Compacted

# How long to wait for the other members after the first "compacted" reply. A member that has the history but no changes
# replies after 1 s. One that is down or isolated must not keep the client from reading the keys again.
OTHER_MEMBERS_TIMEOUT_S, OTHER_MEMBERS_TIMEOUT_S_MIN = 2.0, 1.0


class CompactedReplies:
    """The "compacted" replies that members have sent to one watch request."""

    def __init__(self, now: float):
        self.by_endpoint: dict[str, Compacted] = {}
        self.since = now  # when the wait for the other members began

    def verdict(self, now: float, finder: PrimaryFinder, *, last_chance: bool = False) -> Compacted | None:
        """Return the Compacted error to raise, or None while another member may still have the changes.

        The error is final once all members have replied "compacted", or after a short wait for the rest. `last_chance`
        means that the request's deadline has passed, which shortens that wait. This may also add the other members to
        the endpoints of `finder`.
        """
        finder.learn_missing_members(now)
        knows_members = len(finder.configured) > 1 or bool(finder.infos)
        finder.needs_primary = finder.needs_primary or not knows_members
        all_refuse = knows_members and all(endpoint in self.by_endpoint for endpoint in finder.endpoints)
        timeout_s = OTHER_MEMBERS_TIMEOUT_S_MIN if last_chance else OTHER_MEMBERS_TIMEOUT_S
        if not all_refuse and now - self.since < timeout_s:
            return None
        # Report the longest history. Revision 0 comes from a member of another cluster and carries no information.
        return min(self.by_endpoint.values(), key=lambda error: (not error.revision, error.revision))

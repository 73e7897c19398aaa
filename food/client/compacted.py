"""When a watch is told "compacted": only if every member that answers says so.

Each member keeps its own history, and one that has installed a snapshot or lost its files has less than the others.
"""

from __future__ import annotations

from food.client.discovery import PrimaryFinder
from food.client.errors import Compacted

# For so long the other members are asked, once one has said "compacted". One that has the history but nothing to tell
# answers after 1 s. One that is down or cut off must not keep the client from reading the keys again.
OTHER_MEMBERS_TIMEOUT_S, OTHER_MEMBERS_TIMEOUT_S_MIN = 2.0, 1.0


class CompactedReplies:
    """The members that have answered one question of a watch with "compacted"."""

    def __init__(self, now: float):
        self.by_endpoint: dict[str, Compacted] = {}
        self.since = now  # the others have had their chance from here on

    def verdict(self, now: float, finder: PrimaryFinder, *, last_chance: bool = False) -> Compacted | None:
        """None as long as another member may have the changes. `last_chance`: the request's time is over."""
        if len(finder.others) >= len(finder.endpoints):  # the client was not given all members
            finder.learn_others(now)
        knows_members = len(finder.configured) > 1 or bool(finder.infos)
        finder.needs_primary = finder.needs_primary or not knows_members
        all_refuse = knows_members and all(endpoint in self.by_endpoint for endpoint in finder.endpoints)
        if not all_refuse and now - self.since < (
            OTHER_MEMBERS_TIMEOUT_S_MIN if last_chance else OTHER_MEMBERS_TIMEOUT_S
        ):
            return None
        # The longest history counts. Revision 0 comes from a member of another cluster, and says nothing about it.
        return min(self.by_endpoint.values(), key=lambda error: (not error.revision, error.revision))

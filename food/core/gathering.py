"""Let writers that wait for their replies share one sync, so that each write waits for one sync and not for two.

Such writers otherwise split into two alternating groups, because the replies to one group leave just after the save of
the other has begun. So after an open save, the primary *gathers*: it lets writes wait until as many have arrived as
there were writers in that round, but for no longer than a sync takes (protocol.md, L5).
"""

from __future__ import annotations

SKIPPED_ROUNDS_MAX = 64


class Gathering:
    """The backoff that decides after which saves the primary gathers.

    If the writers do not return in time, gathering only delays the writes that wait. Unrelated writes can also arrive
    in time by chance, in about every second round. So a failure must raise the backoff more than a success lowers it.
    """

    def __init__(self) -> None:
        self._backoff_rounds = 0
        self._rounds_to_skip = 0

    def take_turn(self) -> bool:
        """Count a round with several writers, and return whether to gather after it."""
        if self._rounds_to_skip:
            self._rounds_to_skip -= 1
            return False
        return True

    def on_end(self, have_all_returned: bool) -> None:
        if have_all_returned:
            self._backoff_rounds = self._backoff_rounds * 3 // 4
            return
        self._backoff_rounds = min(2 * self._backoff_rounds + 3, SKIPPED_ROUNDS_MAX)
        self._rounds_to_skip = self._backoff_rounds

"""Let writers that wait for their replies share one sync, so that each write waits for one sync and not for two.

Such writers otherwise split into two alternating groups, because the replies to one group leave just after the save of
the other has begun. So after an open save, the primary *gathers*: it lets writes wait until as many have arrived as
there were writers in that round (protocol.md, L5).

Writers that are more than one sync apart are faster in two groups, so that is the limit. But it counts only from the
moment at which all replies have left and a write waits. Before, the writers cannot return, or the wait delays no write.
While there are two groups, the backup node's saves lag by up to one sync, and so do the replies. A limit that counted
from the primary's save would then end before the groups could merge.
"""

from __future__ import annotations

GATHER_SYNCS_MAX = 2  # the whole wait, in the time of so many syncs
SKIPPED_ROUNDS_MAX = 64
FORGIVEN_ROUNDS = 21  # of the backoff, which three failures in a row reach


class Gathering:
    """The backoff that decides after which saves the primary gathers.

    If the writers do not return in time, gathering only delays the writes that wait. Unrelated writes can also arrive
    in time by chance, in about every second round. So a failure must raise the backoff more than a success lowers it.
    But on a busy machine, about every tenth round fails even with writers that do return, and those must skip nothing.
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
        self._backoff_rounds = min(2 * self._backoff_rounds + 3, FORGIVEN_ROUNDS + SKIPPED_ROUNDS_MAX)
        self._rounds_to_skip = max(0, self._backoff_rounds - FORGIVEN_ROUNDS)

"""When the tokens that are in use end. Each gateway and each daemon has this table, and they exchange it.

So a token stays valid at every node, and through restarts as long as one process remains that knew of its use. Nobody
makes up an end, so no failover revives a token. The table has digests, with which nobody can log in.
"""

from __future__ import annotations

from heapq import nlargest
from operator import itemgetter
from struct import Struct

TOKENS_MAX = 10_000  # beyond that, those that were idle longest end as their logins say
DIGEST_BYTES = 12
ENTRY = Struct(f">{DIGEST_BYTES}sQ")


class TokenExpiries(dict[bytes, int]):
    """By a token's digest, in seconds since 1970."""

    def merge(self, packed: object, now: float) -> None:
        """Takes the later ends from another table, and forgets what is over. Ignores what is no table."""
        if type(packed) is bytes and not len(packed) % ENTRY.size:
            for digest, end in ENTRY.iter_unpack(packed[: TOKENS_MAX * ENTRY.size]):
                self[digest] = max(end, self.get(digest, 0))
        kept = nlargest(TOKENS_MAX, (entry for entry in self.items() if entry[1] > now), key=itemgetter(1))
        self.clear()
        self.update(kept)

    def pack(self) -> bytes:
        return b"".join([ENTRY.pack(*entry) for entry in self.items()])

"""The table of expiry times of active login tokens, which gateways and daemons exchange.

A token thus stays valid on every node, and across restarts as long as one process that knew of its use survives. No
process invents an expiry time, so a failover never revives a token. The table holds only digests, which cannot be
used to log in.
"""

from __future__ import annotations

from heapq import nlargest
from operator import itemgetter
from struct import Struct

TOKENS_MAX = 10_000  # beyond this, the longest-idle tokens fall back to the expiry time set at login
DIGEST_BYTES = 12
ENTRY = Struct(f">{DIGEST_BYTES}sQ")


class TokenExpiries(dict[bytes, int]):
    """Expiry times in Unix seconds, by token digest."""

    def merge(self, packed: object, now: float) -> None:
        """Merge a packed table, keeping each token's later expiry, and drop expired tokens. Ignore invalid input."""
        if type(packed) is bytes and not len(packed) % ENTRY.size:
            for digest, end in ENTRY.iter_unpack(packed[: TOKENS_MAX * ENTRY.size]):
                self[digest] = max(end, self.get(digest, 0))
        kept = nlargest(TOKENS_MAX, (entry for entry in self.items() if entry[1] > now), key=itemgetter(1))
        self.clear()
        self.update(kept)

    def pack(self) -> bytes:
        return b"".join([ENTRY.pack(*entry) for entry in self.items()])

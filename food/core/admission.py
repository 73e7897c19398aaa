"""Whether there is room for a write. The primary decides before the write enters the log.

Nothing is decided when a write is applied: so every log replays, and every store opens, whatever the quota is.

Invariants:
- Once the log is applied, the state's size is at most `_most`, whichever way the compares go.
- No write takes `_most` beyond the quota, except into the reserve.
- A refused write is not in the log, and has not used its seq. A write that may be in the log is never refused.

The reserve lets an application fail over on a full store. That takes a lease, a leader key, and a few more bytes in
keys that exist. Leases with few keys may use all of it; other small growth, which may be a flood, only half.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from hashlib import blake2b
from typing import Any

import msgpack

from food.core.messages import COMMAND
from food.core.quota import Quota, format_mib
from food.core.replica_state import ReplicaState
from food.core.state import growth
from food.core.state.commands import decode_committed, needs_space
from food.core.state.machine import Result

SMALL_BYTES = 4 * 1024  # of growth that may use the reserve
FEW_KEYS = 8
UNKNOWN = 2**63  # a size
BEAT_EVERY_ENTRIES = 64
UNDECIDED = Result("busy", {"text": "the store is nearly full, and writes under way may take the rest: try again"})


class Admission:
    """Serves one epoch's primary, once its barrier is applied."""

    def __init__(self, local: ReplicaState, quota: Quota):
        self._local = local
        self._quota = quota
        self._most = UNKNOWN
        self._full_at = UNKNOWN  # the size from which the reserve counts: a store may be far above its quota
        self._recount_at = 0  # a commit index
        # Keys whose room a transaction in the log has counted on, and its index. Nobody else may count on them.
        self._spent: set[bytes] = set()
        self._spenders: deque[tuple[int, set[bytes]]] = deque()
        self._sent: dict[bytes, int] = {}  # index by `_attempt`, of entries up to `_looked_at`
        self._examined = 0

    def check_write(self, command: bytes, op: str, args: list[Any]) -> Result | None:
        """None if there is room for this checked command. It must then be appended."""
        if (no_space := self._local.environment.no_space) and needs_space(op, args):
            self._recount()
            return None if self._is_repeated(command) else Result("no_space", {"text": no_space})
        most = self._most + growth.upper_bound(op, args)
        if most <= self._quota.limit.bytes:  # far from the quota, every write ends here
            self._most = self._full_at = most
            return None
        return None if most == self._most else self._check_closely(command, op, args)

    def check_import(self, args: list[Any]) -> Result | None:
        """None if all that an import announces has room now. Its rows are admitted one command at a time, too."""
        wanted, limit = growth.of_import(args), self._quota.limit
        if no_space := self._local.environment.no_space:
            return Result("no_space", {"text": no_space})
        if wanted <= limit.bytes:
            return None
        remedy = f"give {limit.node} more memory" if limit.node else "raise quota_mib"
        text = f"the import needs {format_mib(wanted)}, and the quota is {format_mib(limit.bytes)}, {limit.reason}"
        return Result("no_space", {"text": f"{text}: {remedy}, or leave keys out with --without"})

    def _check_closely(self, command: bytes, op: str, args: list[Any]) -> Result | None:
        state, limit = self._local.state, self._quota.limit.bytes
        self._recount()
        self._full_at = max(limit, min(self._full_at, self._most))
        wanted, offset_by = growth.of_command(state, op, args)
        reserve = self._reserve_for(op, args, wanted)
        allowed = self._full_at + reserve if reserve else limit
        contested = not self._spent.isdisjoint([*offset_by, *(put.key for put in growth.puts(op, args))])
        if not contested and (not wanted or self._most + wanted <= allowed):
            self._most += wanted
            if offset_by:
                self._spent.update(offset_by)
                self._spenders.append((self._local.log.last.index + 1, {*offset_by}))
            return None
        if self._is_repeated(command):
            return None
        return UNDECIDED if contested or growth.size(state) + wanted <= allowed else self._quota.refuse(wanted)

    def _reserve_for(self, op: str, args: list[Any], wanted: int) -> int:
        if wanted > SMALL_BYTES:
            return 0
        state, reserve = self._local.state, self._quota.reserve
        for key, value, number in growth.puts(op, args):
            lease = state.leases.get(number or 0)
            if growth.of_put(state, key, len(value)) > 0 and not (lease and len(lease.keys) < FEW_KEYS):
                if not number and key not in state.rows:
                    return 0
                reserve = self._quota.reserve // 2
        return reserve

    def _recount(self) -> None:
        """Makes `_most` as low as it can be: it rises with every write, and learns of no deletion.

        Half of the entries that were looked at must be applied before the next time, so each is looked at about twice.
        """
        local, state = self._local, self._local.state
        while self._spenders and self._spenders[0][0] <= local.commit:
            self._spent -= self._spenders.popleft()[1]
        if local.commit < self._recount_at:
            return
        self._recount_at = local.commit + 1 + (local.log.last.index - local.commit) // 2
        self._sent, self._examined = {}, 0
        longest: dict[bytes, int] = {}
        self._most = growth.size(state)
        for _, (_, _, _, op, args) in self._commands_after(local.commit):
            self._most += growth.LEASE_BYTES * growth.new_leases(state, op, args)
            for key, value, _ in growth.puts(op, args):
                longest[key] = max(longest.get(key, 0), len(value))
        self._most += sum(max(0, growth.of_put(state, key, size)) for key, size in longest.items())

    def _is_repeated(self, command: bytes) -> bool:
        """Whether an earlier attempt may have been executed, or still may be. Then this one changes nothing more."""
        local = self._local
        number, seq, *_ = parts = decode_committed(command)
        if not number:
            return False
        session = local.state.sessions.get(number)
        if session is None or seq <= session.seq:  # a session that is gone may have executed it
            return True
        for index, other in self._commands_after(max(local.commit, self._examined)):
            self._sent[_attempt(*other)] = index
        self._examined = local.log.last.index
        return self._sent.get(_attempt(*parts), 0) > local.commit

    def _commands_after(self, index: int) -> Iterator[tuple[int, tuple[int, int, int, str, list[Any]]]]:
        local = self._local
        for entry in local.log.between(index, local.log.last.index):
            if entry.index % BEAT_EVERY_ENTRIES == 0:
                local.feed_watchdog()
            if entry.kind == COMMAND:
                yield entry.index, decode_committed(entry.data)


def _attempt(session: int, seq: int, done: int, op: str, args: list[Any]) -> bytes:
    """Equal for all attempts of one write. The seq alone would let a large write pass for a small one out of order."""
    return blake2b(msgpack.packb([session, seq, op, args]), digest_size=16).digest()

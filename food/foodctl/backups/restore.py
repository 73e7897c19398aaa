"""Writes the keys of a backup into a cluster, many in each transaction.

Invariant: every put is guarded by a compare that its key is absent, in the same transaction. So no key is ever
overwritten. restore_steps.py has what comes before and after.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from typing import Any

from food.client.errors import FoodError, OutcomeUnknown, ProtocolError, TooLarge, Unavailable
from food.client.retry import TXN_PARTS_MAX, Outcome, Request
from food.foodctl.backups.file import Pair, Reader
from food.foodctl.backups.restore_throttle import KEY_BYTES, RestoreThrottle
from food.foodctl.client_pool import ClientPool, PooledClient
from food.foodctl.messages import warn
from food.foodctl.progress import Progress
from food.shared.plurals import pluralize

CLIENTS = 8  # transactions in one round
BATCH_KEYS, BATCH_BYTES = TXN_PARTS_MAX, 384 * 1024  # of a transaction. The last key may add the largest value
CAREFUL_KEYS = 64  # with a compare for each: the servers keep no more answers for a repeated transaction
CAREFUL_ROUNDS = 16  # after a key was in the way
LOOK_EVERY_S = 0.5  # for clients that only read
CLOSE_WAIT_S = 5.0


class Restore:
    """Goes in rounds: a few transactions at once, and the next ones when all are answered."""

    def __init__(self, pool: ClientPool, reader: Reader, timeout_s: float, without: Sequence[bytes] = ()):
        """`without`: prefixes of keys that are left out."""
        self.written = self.present = self.skipped = 0
        self._pool, self._timeout_s, self._without = pool, timeout_s, tuple(without)
        self._keys, self._pieces = reader.header.keys, reader.chunks()
        self._waiting: deque[Pair] = deque()  # read from the file, and not sent yet
        self._clients = [pool.add(self._on_outcome) for _ in range(CLIENTS)]
        self._checker = pool.add(self._on_outcome)
        self._outcomes: dict[PooledClient, Outcome] = {}
        self._pace = RestoreThrottle()
        self._careful_rounds = 0
        self._revision = 0  # of the store, after the last round
        self._reads: Any = None  # how many the primary had answered at the last look
        self._check_at_s = 0.0

    def run(self) -> None:
        """Raises a round's error once all its transactions have ended."""
        try:
            with Progress("restored", self._keys) as progress:
                while batches := self._next_batches():
                    self._round(batches)
                    progress.add(self.written + self.present + self.skipped - progress.done)
        except (Unavailable, OutcomeUnknown) as error:  # the first would mean that nothing was changed
            raise OutcomeUnknown(f"{error}; {self._remedy}") from None
        except (FoodError, KeyboardInterrupt):
            warn(self._remedy)
            raise
        now_s = time.monotonic()
        self._wait(sum(client.finish(now_s, CLOSE_WAIT_S) for client in self._clients))

    @property
    def _remedy(self) -> str:
        return f"{pluralize(self.written, 'key')} written: run the same command again to finish"

    # --- From the file ---

    def _next_batches(self) -> list[dict[bytes, bytes]]:
        """Those of one round. No key is in a batch twice, whatever the file holds."""
        batches, left = list[dict[bytes, bytes]](), self._pace.bytes
        most = CAREFUL_KEYS if self._careful_rounds else BATCH_KEYS
        waiting = self._waiting
        while left > 0 and len(batches) < CLIENTS and (waiting or self._read_on()):
            batch, size = dict[bytes, bytes](), 0
            size_max = min(left, BATCH_BYTES)
            while size < size_max and len(batch) < most and (waiting or self._read_on()) and waiting[0][0] not in batch:
                key, value = waiting.popleft()
                batch[key] = value
                size += KEY_BYTES + len(key) + len(value)
            batches.append(batch)
            left -= size
        return batches

    def _read_on(self) -> bool:
        """Returns False at the end of the file."""
        for piece in self._pieces:
            wanted = [pair for pair in piece if not pair[0].startswith(self._without)] if self._without else piece
            self.skipped += len(piece) - len(wanted)
            if wanted:
                self._waiting += wanted
                return True
        return False

    # --- To the cluster ---

    def _round(self, batches: list[dict[bytes, bytes]]) -> None:
        careful, self._careful_rounds = self._careful_rounds > 0, max(0, self._careful_rounds - 1)
        sent = dict(zip(self._clients, batches, strict=False))
        began_s = time.monotonic()
        for client, batch in sent.items():
            client.submit(_each_if_absent(batch) if careful else _all_if_absent(batch), began_s, self._timeout_s)
        outcomes = self._wait(len(sent))
        now_s = time.monotonic()
        errors, revisions, own = [], [self._revision], 0
        for client, batch in reversed(sent.items()):
            answer, error = outcomes[client]
            if error and (careful or not isinstance(error, TooLarge)):  # too many keys may lie between its keys
                errors.append(error)
            elif error:
                self._again(batch)
            else:
                revision, written = _read_answer(answer, len(batch), careful)
                self._count(batch, written, careful)
                revisions.append(revision)
                own += written > 0
        if errors:
            raise max(errors, key=lambda error: bool(error.executed))  # rather one that leaves the outcome open
        if self._revision and max(revisions) > self._revision + own:
            self._pace.on_other_writes(now_s)
            self._check_at_s = now_s + LOOK_EVERY_S
        self._revision = max(revisions)
        self._pace.on_round(now_s - began_s, now_s)
        if now_s >= self._check_at_s:
            self._check_for_readers(now_s)

    def _count(self, batch: dict[bytes, bytes], written: int, careful: bool) -> None:
        self.written += written
        if written == len(batch):
            return
        if careful:
            self.present += len(batch) - written
            self._careful_rounds = CAREFUL_ROUNDS
        else:
            self._again(batch)

    def _again(self, batch: dict[bytes, bytes]) -> None:
        self._waiting.extendleft(reversed(batch.items()))
        self._careful_rounds = CAREFUL_ROUNDS

    def _check_for_readers(self, now_s: float) -> None:
        """Writers show in the revisions, but readers only in the primary's status."""
        self._check_at_s = now_s + LOOK_EVERY_S
        self._checker.submit(Request("i", "", ()), now_s, self._timeout_s)
        status = self._wait(1)[self._checker].value
        before, self._reads = self._reads, status.get("reads") if isinstance(status, dict) else None
        if before and self._reads and before != self._reads:
            self._pace.on_other_writes(now_s)

    def _wait(self, count: int) -> dict[PooledClient, Outcome]:
        while len(self._outcomes) < count:
            self._pool.run_once(0.1)
        outcomes, self._outcomes = self._outcomes, {}
        return outcomes

    def _on_outcome(self, client: PooledClient, outcome: Outcome, now: float) -> None:
        self._outcomes[client] = outcome


def _all_if_absent(batch: dict[bytes, bytes]) -> Request:
    """One compare for all: there is no key from the first to the last."""
    absent = ["created", "=", 0, min(batch), max(batch) + b"\0"]
    return Request("w", "txn", ([absent], [["put", key, value, 0] for key, value in batch.items()], []))


def _each_if_absent(batch: dict[bytes, bytes]) -> Request:
    puts = [["txn", [["created", "=", 0, key]], [["put", key, value, 0]], []] for key, value in batch.items()]
    return Request("w", "txn", ([], puts, []))


def _read_answer(answer: Any, keys: int, careful: bool) -> tuple[int, int]:
    """The store's revision, and how many keys were written."""
    match answer:
        case [int(revision), bool(succeeded), _] if not careful:
            return revision, keys * succeeded
        case [int(revision), True, [*each]] if len(each) == keys and all(type(one) is list and one for one in each):
            return revision, sum(one[0] is True for one in each)
    raise ProtocolError("a transaction was answered without its revision and its results")

"""Write the keys of a backup into a cluster, in batched transactions.

Invariant: every put is guarded by a compare that its key is absent, in the same transaction. So no key is ever
overwritten. restore_steps.py has what comes before and after.
"""

from __future__ import annotations

import time
from collections import deque
from typing import Any

from food.client.errors import FoodError, OutcomeUnknown, ProtocolError, TooLarge, Unavailable
from food.client.retry import Outcome, Request
from food.foodctl.backups.file import Pair
from food.foodctl.backups.restore_throttle import KEY_BYTES, RestoreThrottle
from food.foodctl.backups.save import VerifiedBackup
from food.foodctl.client_pool import ClientPool, PooledClient
from food.foodctl.messages import warn
from food.foodctl.progress import Progress
from food.shared.plurals import pluralize

CLIENTS = 8  # transactions in one round
BATCH_KEYS = 128  # per transaction. Log versions before 8 allow no more
BATCH_BYTES = 384 * 1024  # per transaction; the last key may exceed it by one value
CAREFUL_KEYS = 64  # batch size with one compare per key: the servers keep no more results for a retried transaction
CAREFUL_ROUNDS = 16  # rounds with one compare per key, after a batch hit an existing key
READER_CHECK_EVERY_S = 0.5  # how often to check for clients that only read
CLOSE_WAIT_S = 5.0


class Restore:
    """The writer of a backup's keys into a cluster, which never overwrites an existing key.

    It works in rounds: each sends a few transactions at once and waits for all replies.
    """

    def __init__(self, pool: ClientPool, backup: VerifiedBackup, timeout_s: float | None):
        self.written = self.present = 0
        self._pool, self._timeout_s = pool, timeout_s
        self._keys, self._chunks = backup.keys, backup.chunks()
        self._waiting: deque[Pair] = deque()  # read from the file, and not sent yet
        self._clients = [pool.add(self._on_outcome) for _ in range(CLIENTS)]
        self._checker = pool.add(self._on_outcome)
        self._outcomes: dict[PooledClient, Outcome] = {}
        self._throttle = RestoreThrottle()
        self._careful_rounds = 0
        self._revision = 0  # the store's revision after the last round
        self._reads: Any = None  # the primary's read counter at the last check
        self._check_at_s = 0.0

    def run(self) -> None:
        """Write the backup's keys. If a transaction fails, wait for the others in flight, and then raise its error."""
        try:
            with Progress("restored", self._keys) as progress:
                while batches := self._next_batches():
                    self._round(batches)
                    progress.add(self.written + self.present - progress.done)
        except (Unavailable, OutcomeUnknown) as error:  # Unavailable would wrongly say that nothing was changed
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
        """Take the next keys from the backup, and return them as one {key: value} batch per concurrent transaction.

        No batch contains a key twice, even if the file does. The list is empty at the end of the file.
        """
        batches, left = list[dict[bytes, bytes]](), self._throttle.bytes
        most = CAREFUL_KEYS if self._careful_rounds else BATCH_KEYS
        waiting = self._waiting
        while left > 0 and len(batches) < CLIENTS and (waiting or self._read_chunk()):
            batch, size = dict[bytes, bytes](), 0
            size_max = min(left, BATCH_BYTES)
            while (
                size < size_max and len(batch) < most and (waiting or self._read_chunk()) and waiting[0][0] not in batch
            ):
                key, value = waiting.popleft()
                batch[key] = value
                size += KEY_BYTES + len(key) + len(value)
            batches.append(batch)
            left -= size
        return batches

    def _read_ahead(self, keys: int) -> None:
        """Queue this many keys for the next round, while the nodes work on the current one."""
        while len(self._waiting) < keys:
            if not self._read_chunk():
                return

    def _read_chunk(self) -> bool:
        """Queue the backup's next chunk of keys. Return False at the end."""
        chunk = next(self._chunks, [])
        self._waiting += chunk
        return bool(chunk)

    # --- To the cluster ---

    def _round(self, batches: list[dict[bytes, bytes]]) -> None:
        """Send one transaction per batch of keys, wait for all replies, and count the keys that were written.

        A batch whose key range was not empty is queued again. Any other error is raised. The round's duration adjusts
        the size of the next batches, so that other clients are not slowed down.
        """
        careful, self._careful_rounds = self._careful_rounds > 0, max(0, self._careful_rounds - 1)
        sent = dict(zip(self._clients, batches, strict=False))
        started_s = time.monotonic()
        for client, batch in sent.items():
            client.submit(_each_if_absent(batch) if careful else _all_if_absent(batch), started_s, self._timeout_s)
        if self._throttle.is_alone(started_s):  # otherwise parsing would distort the latency that the round measures
            self._read_ahead(sum(map(len, batches)))
        outcomes = self._wait(len(sent))
        now_s = time.monotonic()
        errors, revisions, own = [], [self._revision], 0
        for client, batch in reversed(sent.items()):
            reply, error = outcomes[client]
            # TooLarge: the compared range may hold too many keys.
            if error and (careful or not isinstance(error, TooLarge)):
                errors.append(error)
            elif error:
                self._requeue(batch)
            else:
                revision, written = _parse_reply(reply, len(batch), careful)
                self._count(batch, written, careful)
                revisions.append(revision)
                own += written > 0
        if errors:
            raise max(errors, key=lambda error: error.maybe_executed)  # prefer an error whose outcome is unknown
        if self._revision and max(revisions) > self._revision + own:
            self._throttle.on_other_writes(now_s)
            self._check_at_s = now_s + READER_CHECK_EVERY_S
        self._revision = max(revisions)
        self._throttle.on_round(now_s - started_s, now_s)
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
            self._requeue(batch)

    def _requeue(self, batch: dict[bytes, bytes]) -> None:
        """Queue a rejected batch of keys again, and make the next transactions test each key's absence separately.

        Normally one compare tests a batch's whole key range, so a single existing key rejects the batch.
        """
        self._waiting.extendleft(reversed(batch.items()))
        self._careful_rounds = CAREFUL_ROUNDS

    def _check_for_readers(self, now_s: float) -> None:
        """Slow the restore down if the read counter in the primary's status shows that other clients are active."""
        self._check_at_s = now_s + READER_CHECK_EVERY_S
        self._checker.submit(Request("i", "", ()), now_s, self._timeout_s)
        status = self._wait(1)[self._checker].value
        before, self._reads = self._reads, status.get("reads") if isinstance(status, dict) else None
        if before and self._reads and before != self._reads:
            self._throttle.on_other_writes(now_s)

    def _wait(self, count: int) -> dict[PooledClient, Outcome]:
        while len(self._outcomes) < count:
            self._pool.run_once(0.1)
        outcomes, self._outcomes = self._outcomes, {}
        return outcomes

    def _on_outcome(self, client: PooledClient, outcome: Outcome, now: float) -> None:
        self._outcomes[client] = outcome


def _all_if_absent(batch: dict[bytes, bytes]) -> Request:
    """Build a transaction that writes the whole batch only if the cluster has no key in the batch's key range."""
    absent = ["created", "=", 0, min(batch), max(batch) + b"\0"]
    return Request("w", "txn", ([absent], [["put", key, value, 0] for key, value in batch.items()], []))


def _each_if_absent(batch: dict[bytes, bytes]) -> Request:
    """Build a transaction that writes each key of the batch only if that key is absent."""
    puts = [["txn", [["created", "=", 0, key]], [["put", key, value, 0]], []] for key, value in batch.items()]
    return Request("w", "txn", ([], puts, []))


def _parse_reply(reply: Any, keys: int, careful: bool) -> tuple[int, int]:
    """Parse a transaction's reply into the store's revision and the number of keys written.

    `careful` means that each key had its own condition, so the reply has one result per key.
    """
    match reply:
        case [int(revision), bool(succeeded), _] if not careful:
            return revision, keys * succeeded
        case [int(revision), True, [*each]] if len(each) == keys and all(type(one) is list and one for one in each):
            return revision, sum(one[0] is True for one in each)
    raise ProtocolError("malformed reply from the primary to a restore transaction: expected a revision and results")

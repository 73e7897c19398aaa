"""Judge every reply and event of etcd_load.py with the model of etcd.

Revisions give the order of the writes, so no search is needed. The reference watch supplies the changes of each
revision, and the judge trusts none of them:

1. Each revision must have exactly one cause, which makes these very changes when the model executes it on the state
   before. The cause is an acknowledged write, a write whose outcome is unknown, or a lease that was due to expire.
2. Each reply must be the model's at the revision in its header. An error has no header, so it must be the model's at
   some revision between the call's start and its end.
3. A linearizable call must reflect every revision that any client had seen before it started.
4. Each watch must get the model's events, and is canceled as compacted only if its changes may be gone.

The load has no users, no locks, and no deletion of more than 10,000 keys. If a node has received a snapshot, the judge
accepts "compacted" for the revisions before it. A write that takes effect after its timeout is no failure, but the
report says how many did.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from support.checked_watch import CheckedWatch, Violation, require, row_of
from support.etcd_history import Call, Compact, EtcdHistory, Grant, Renew, Request, Revoke, Watched
from support.etcd_model import NO_LEASE, TO_END, Delete, Etcd, EtcdError, Put, Range, Result, Row, Txn, selects

SHOWN_MAX = 3  # violations of each kind
SHOWN_CHARACTERS_MAX = 1_500


class HistoryError(StrEnum):
    STALE = "a reply older than what a client had seen before the call"
    REPLY = "a reply that the model does not give"
    LOST_WRITE = "an acknowledged write whose events are missing or different"
    SHARED_REVISION = "two writes with one revision"
    UNEXPLAINED = "a change that no call and no expiry explains"
    LEASE = "a lease or its keys outlived its end, or it ended early"
    CANCELED = "a watch was canceled without a compaction"


@dataclass
class EtcdVerdict:
    seconds: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)
    violations: dict[str, list[str]] = field(default_factory=dict)  # the evidence, by HistoryError or WatchError

    @property
    def clean(self) -> bool:
        return bool(self.counts["answered calls"] and self.counts["events"]) and not self.violations

    def __str__(self) -> str:
        rate = self.counts["answered calls"] / self.seconds
        counts = ", ".join(f"{name} {count}" for name, count in sorted(self.counts.items()))
        lines = [f"etcd's API: {rate:.0f} answered calls a second; {counts}"]
        for kind, found in self.violations.items():
            lines += [f"VIOLATION, {len(found)} times: {kind}", *(f"  {text}" for text in found[:SHOWN_MAX])]
        return "\n".join(lines)


class HighWaterMark:
    """The highest of several revisions, as a function of time."""

    def __init__(self, points: Iterable[tuple[float, int]]):
        ordered = sorted(points)
        self._times = [at for at, _ in ordered]
        self._highest = [0, *itertools.accumulate((revision for _, revision in ordered), max)]

    def before(self, at: float) -> int:
        return self._highest[bisect_left(self._times, at)]


@dataclass
class LeaseTimes:
    """What the calls prove about a lease. The load never grants an ID twice, and uses it only once it is granted."""

    ttl_s: int
    expires_from: float  # the TTL after the start of its last acknowledged grant or renewal
    revoked_from: float = math.inf
    gone_by: float = math.inf


class Past(Etcd):
    """The store's whole history, from the events of the reference watch."""

    def __init__(self, watches: Iterable[Watched]):
        super().__init__()
        self.changes: dict[int, list[Row]] = defaultdict(list)  # by revision
        self.received_at: dict[int, float] = {}
        for at, response in (one for watch in watches if watch.is_reference for one in watch.responses):
            self.revision = max(self.revision, response["header"]["revision"])
            for event in response["events"]:
                row = row_of(event["kv"])
                self.changes[row.mod_revision].append(row)
                self.received_at.setdefault(row.mod_revision, at)
        self.changes = dict(sorted(self.changes.items()))
        self.log = [row for rows in self.changes.values() for row in rows]
        for row in self.log:
            self.history.setdefault(row.key, []).append(row)
        self.keys = sorted(self.history)


class StoreAt(Etcd):
    """The model at one revision of the past. Its `history` and `log` hold only what is written to it afterward."""

    def __init__(self, past: Past, revision: int, compacted: int = 0, leases: Iterable[int] = ()):
        super().__init__(revision, compacted, keeps_last_deletions=True, strict=True)
        self._past, self._base = past, revision
        self.leases = dict.fromkeys(leases, (0, math.inf))

    def row(self, key: bytes, revision: int) -> Row | None:
        if key in self.history and revision > self._base:
            return super().row(key, revision)
        return self._past.row(key, min(revision, self._base))

    def rows(self, key: bytes, range_end: bytes, revision: int) -> list[Row]:
        keys = self._past.keys
        end = len(keys) if range_end == TO_END else bisect_right(keys, range_end or key)
        candidates = sorted({*keys[bisect_left(keys, key) : end], *self.history})
        return [row for one in candidates if selects(key, range_end, one) and (row := self.row(one, revision))]

    def outcome_of(self, request: Request) -> Result | tuple[int, str]:
        """Execute a request, and return its result or its error."""
        try:
            match request:
                case Compact(revision):
                    self.compact(revision)
                case Revoke(lease):
                    self.revoke(lease)
                case Grant(lease, ttl_s):
                    return Result(self.revision, total=self.grant(lease, ttl_s, 0.0))
                case _:
                    return self.do(request)
        except EtcdError as error:
            return error.args
        return Result(self.revision)


def steps_of(request: Request) -> Iterator[Request]:
    """Yield the operations of all branches of a transaction, or else the request itself."""
    if isinstance(request, Txn):
        for op in (*request.success, *request.failure):
            yield from steps_of(op)
    else:
        yield request


def leases_of(request: Request) -> set[int]:
    return {step.lease for step in steps_of(request) if isinstance(step, Put | Revoke) and step.lease}


class Judge:
    def __init__(self, history: EtcdHistory, history_losses: Sequence[tuple[float, float]]):
        self.calls, self.watches = history.calls, history.watches
        self.verdict = EtcdVerdict(self.calls[-1].end - self.calls[0].start)
        self.past = Past(self.watches)
        self.leases = lease_times(self.calls)
        self.causes: dict[int, Hashable] = {}  # by revision

        replies = [call for call in self.calls if call.succeeded and not isinstance(call.request, Renew)]
        events = [
            (at, response["events"][-1]["kv"]["mod_revision"])
            for watch in self.watches
            for at, response in watch.responses
            if response["events"]
        ]
        self.seen = HighWaterMark([*events, *((call.end, call.outcome.revision) for call in replies)])
        # With time and revisions reversed, this is the lowest revision of the calls that started later.
        self._later = HighWaterMark(
            (-call.start, self.past.revision - call.outcome.revision) for call in replies if not call.is_serializable
        )

        compactions = [call for call in self.calls if isinstance(call.request, Compact)]
        self.surely_compacted = HighWaterMark((one.end, one.request.revision) for one in compactions if one.succeeded)
        possible = [(one.start, one.request.revision) for one in compactions if one.succeeded or one.is_unknown]
        possible += [(start, self.newest_at(end) + 1) for start, end in history_losses]
        self.possibly_compacted = HighWaterMark(possible)

    def newest_at(self, at: float) -> int:
        """Return the highest revision that the store can have had at a time."""
        return self.past.revision - self._later.before(-at)

    def run(self) -> EtcdVerdict:
        counts = self.verdict.counts
        for call in self.calls:
            if call.is_answered:
                counts["answered calls"] += 1
                counts["compactions"] += call.succeeded and isinstance(call.request, Compact)
                self._record(self._check_call, call)
            else:
                counts["calls of unknown outcome" if call.is_unknown else "refused calls"] += 1
        self._place_unacknowledged_changes()
        self._record(self._check_ended_leases, self.past.revision)
        for watch in self.watches:
            counts["events"] += sum(len(response["events"]) for _, response in watch.responses)
            self._record(self._check_watch, watch)
        return self.verdict

    def _record(self, check, subject: object) -> None:
        """Run a check, and add its violation to the verdict."""
        try:
            check(subject)
        except Violation as violation:
            kind, *evidence = violation.args
            shown = (subject.request, subject.endpoint) if isinstance(subject, Watched) else subject
            text = "; ".join(str(part)[:SHOWN_CHARACTERS_MAX] for part in (shown, *evidence))
            self.verdict.violations.setdefault(kind, []).append(text)

    # --- Replies ---

    def _check_call(self, call: Call) -> None:
        if not call.succeeded:
            require(call.outcome in self._possible_errors(call), HistoryError.REPLY)
        elif isinstance(call.request, Renew):
            self._check_renewal(call)
        else:
            self._check_reply(call)

    def _check_reply(self, call: Call) -> None:
        request, revision = call.request, call.outcome.revision
        oldest = 0 if call.is_serializable else self.seen.before(call.start)
        require(revision >= oldest, HistoryError.STALE, oldest)
        require(revision <= self.past.revision, HistoryError.REPLY, "a revision that the store never reached")
        store = self._store_for(call, revision)
        expected = store.outcome_of(request)
        if expected == call.outcome:
            return  # it changed nothing, or else the model's revision would be higher
        store = self._store_for(call, revision - 1)
        require(store.outcome_of(request) == call.outcome, HistoryError.REPLY, expected)
        require(revision > oldest, HistoryError.STALE, oldest)
        require(store.log == self.past.changes.get(revision), HistoryError.LOST_WRITE, self.past.changes.get(revision))
        require(self.causes.setdefault(revision, call) is call, HistoryError.SHARED_REVISION, self.causes[revision])

    def _store_for(self, call: Call, revision: int) -> StoreAt:
        """Return the store at a revision, with all the leases and history that may have been left for this call."""
        compacted = 0 if call.is_serializable else self.surely_compacted.before(call.start)
        leases = [lease for lease in leases_of(call.request) if self._may_exist(lease, call)]
        return StoreAt(self.past, revision, compacted, leases)

    def _possible_errors(self, call: Call) -> Iterator[object]:
        """Yield the model's outcome for each state that the store may have had during the call."""
        oldest = 1 if call.is_serializable else self.seen.before(call.start)
        compacted = {self.surely_compacted.before(call.start), self.possibly_compacted.before(call.end)}
        choices = [
            [lease] * self._may_exist(lease, call) + [0] * self._may_be_gone(lease, call)
            for lease in leases_of(call.request)
        ]
        for revision in range(oldest, self.newest_at(call.end) + 1):
            for since, *leases in itertools.product(compacted, *choices):
                yield StoreAt(self.past, revision, since, leases).outcome_of(call.request)

    # --- Leases ---

    def _may_exist(self, lease: int, call: Call) -> bool:
        return lease in self.leases and call.start < self.leases[lease].gone_by

    def _may_be_gone(self, lease: int, call: Call) -> bool:
        times = self.leases.get(lease)
        if times is None or call.end >= times.expires_from:
            return True
        return call.end >= times.revoked_from and not isinstance(call.request, Revoke)  # the load revokes only once

    def _check_renewal(self, call: Call) -> None:
        lease, ttl_s = call.request.lease, call.outcome.total
        if ttl_s:
            require(self._may_exist(lease, call) and ttl_s <= self.leases[lease].ttl_s, HistoryError.LEASE)
        elif not is_slow_renewal(call, self.leases[lease]):
            require(self._may_be_gone(lease, call), HistoryError.LEASE, self.leases[lease])

    def _check_ended_leases(self, revision: int) -> None:
        for row in StoreAt(self.past, revision).rows(b"\0", TO_END, revision):
            if row.lease:
                require(
                    row.lease in self.leases and self.leases[row.lease].gone_by == math.inf, HistoryError.LEASE, row
                )

    # --- Changes that no reply reported ---

    def _place_unacknowledged_changes(self) -> None:
        """Give each remaining revision a cause of its own.

        Several deletions can fit one revision, and one deletion several revisions, so this is a bipartite matching.
        """
        writes = [call for call in self.calls if call.is_unknown and not isinstance(call.request, Range)]
        # The reply to a Revoke does not tell whether it has deleted keys.
        writes += [call for call in self.calls if call.succeeded and isinstance(call.request, Revoke)]
        unknown = [(call, [*steps_of(call.request)]) for call in writes]
        revisions = [revision for revision in self.past.changes if revision not in self.causes]
        candidates = {revision: [*self._possible_causes(revision, unknown)] for revision in revisions}
        placed: dict[int, tuple[object, int]] = {}  # a cause and its revision, by the cause's identity

        def place(revision: int, tried: set[int]) -> bool:
            for cause in candidates[revision]:
                if id(cause) not in tried:
                    tried.add(id(cause))
                    if id(cause) not in placed or place(placed[id(cause)][1], tried):
                        placed[id(cause)] = cause, revision
                        return True
            return False

        def check_placed(revision: int) -> None:
            require(place(revision, set()), HistoryError.UNEXPLAINED, self.past.changes[revision])

        for revision in revisions:
            self._record(check_placed, revision)
        for cause, revision in placed.values():
            if isinstance(cause, LeaseTimes):
                self.verdict.counts["expiries"] += 1
            elif cause.is_unknown:
                self.verdict.counts["unknown writes that took effect"] += 1
                # This is allowed, but food tries to prevent it.
                self.verdict.counts["writes after their timeout"] += revision > self.newest_at(cause.end)

    def _possible_causes(self, revision: int, unknown: Sequence[tuple[Call, list[Request]]]) -> Iterator[object]:
        """Yield the expiry and the calls in `unknown` that would have made the changes of this revision."""
        changes, received_at = self.past.changes[revision], self.past.received_at[revision]
        before = self.past.row(changes[0].key, revision - 1)
        if before and before.lease in self.leases and received_at >= self.leases[before.lease].expires_from:
            store = StoreAt(self.past, revision - 1, leases=[before.lease])
            store.revoke(before.lease)
            if store.log == changes:
                yield self.leases[before.lease]
        for call, steps in reversed(unknown):  # the latest is the most likely one
            if call.start > received_at or not any(may_write(step, changes[0], before) for step in steps):
                continue
            store = self._store_for(call, revision - 1)
            outcome = store.outcome_of(call.request)
            is_in_order = revision > self.seen.before(call.start)
            if store.log == changes and is_in_order and (call.is_unknown or call.outcome == outcome):
                yield call

    # --- Watches ---

    def _check_watch(self, watch: Watched) -> None:
        checked = CheckedWatch(self.past, watch.request)
        for at, response in watch.responses:
            compacted = self.possibly_compacted.before(at)
            if response["canceled"]:
                is_due = checked.next < response["compact_revision"] <= compacted
                require(is_due, HistoryError.CANCELED, response, checked.next, compacted)
                self.verdict.counts["compacted watches"] += 1
            elif response["created"]:
                checked.on_created(response["header"]["revision"])
            else:
                checked.on_response(response, compacted)
                self.verdict.counts["progress notifications"] += not response["events"]


def may_write(step: Request, row: Row, before: Row | None) -> bool:
    """Return whether one operation could have changed a key from `before` to `row`. This only saves time."""
    if row.version:
        return isinstance(step, Put) and step.key == row.key and (step.ignore_value or step.value == row.value)
    if isinstance(step, Revoke):
        return before is not None and before.lease == step.lease
    return isinstance(step, Delete) and selects(step.key, step.range_end, row.key)


def is_slow_renewal(call: Call, times: LeaseTimes) -> bool:
    """Return whether a renewal took a whole TTL. food then promises no time, even if the lease still exists."""
    return call.end >= call.start + times.ttl_s


def lease_times(calls: Iterable[Call]) -> dict[int, LeaseTimes]:
    leases: dict[int, LeaseTimes] = {}
    for call in calls:
        match call.request:
            case Grant(lease, ttl_s) if call.succeeded:
                leases[lease] = LeaseTimes(ttl_s, call.start + ttl_s)
            case Renew(lease) if call.succeeded:
                times = leases[lease]
                if call.outcome.total:
                    times.expires_from = max(times.expires_from, call.start + times.ttl_s)
                elif not is_slow_renewal(call, times):
                    times.gone_by = min(times.gone_by, call.end)
            case Revoke(lease):
                times = leases[lease]
                times.revoked_from = call.start
                if call.succeeded or call.outcome == NO_LEASE:
                    times.gone_by = min(times.gone_by, call.end)
    return leases


def judge(history: EtcdHistory, history_losses: Sequence[tuple[float, float]] = ()) -> EtcdVerdict:
    """Judge the history of a load that has ended.

    `history_losses` are the (start, end) of the periods in which a node lost its history, which counts as a compaction.
    """
    return Judge(history, history_losses).run()

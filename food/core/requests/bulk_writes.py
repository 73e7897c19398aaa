"""Append bulk commands only as fast as they are applied, so that small writes do not queue behind a burst of them.

A bulk command is a transaction or a revoke that touches many keys. It waits here before any check, so to the rest of
the protocol the wait looks like a delay in the network. The commands of one session keep their order. The primary's
own commands never wait here: a deferred expiry could revoke a lease that has been granted anew.

A client that gives up on a write closes its session, which withdraws it from this queue (protocol.md, C5).

The estimates decide only who waits. iteration_budget.py bounds the real work.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator
from typing import Any, NamedTuple

from food.core.raft.replica_state import ReplicaState
from food.core.state.callers import ROOT
from food.core.state.commands import InvalidCommand, Result, decode
from food.core.state.machine import State

BULK_OPS = ("txn", "revoke")
BULK_WORK_MIN = 16  # in units of `State.work`; a cheaper command waits only for earlier ones of its session
# Of the bulk commands in the log. With two iterations' worth, the backups apply one half while the primary applies the
# other.
UNAPPLIED_WORK_MAX = 5_000
RELEASED_MAX = 128  # commands at a time: those that are refused take time too, but do not fill the log
CLOSE_BYTES_MAX = 64  # a longer command is no `close`, and need not be decoded to find that out
SUPERSEDED = Result("busy", {"text": "a retry of this write has taken its place in the queue"})
WITHDRAWN = Result("busy", {"text": "the session of this write was closed while the write waited"})


class Proposal(NamedTuple):
    """The arguments of `Replica.propose`."""

    request: object
    command: bytes
    caller: bytes
    boot: bytes


class BulkWrites:
    """The queue of deferred commands of one epoch's primary."""

    def __init__(self, local: ReplicaState):
        self._local = local
        self.deferred: OrderedDict[int, tuple[int, Proposal]] = OrderedDict()  # by position: (session, command)
        self.deferred_bytes = 0
        self._positions_by_session: dict[int, deque[int]] = {}  # commands without a session are under 0
        self._unapplied: deque[tuple[int, int]] = deque()  # the index and the expected work of each entry
        self._unapplied_work = 0

    def _bulk_work(self, caller: bytes, op: str, args: list[Any], enough: int) -> int:
        """Return the expected work of a bulk command, counted up to `enough`, or 0 for any other command."""
        state = self._local.state
        work = expected_work(state, op, args, enough)
        # A denied command touches no key. Its wait would reveal whether a range is empty, and hold up other clients.
        if work < BULK_WORK_MIN or state.would_deny(caller, op, args):
            return 0
        return work

    def on_appended(self, index: int, op: str, args: list[Any], caller: bytes = ROOT) -> None:
        """Count the work of the command in log entry `index` until it is applied."""
        self._forget_applied()
        if work := self._bulk_work(caller, op, args, UNAPPLIED_WORK_MAX):
            self._unapplied.append((index, work))
            self._unapplied_work += work

    def _forget_applied(self) -> None:
        while self._unapplied and self._unapplied[0][0] <= self._local.commit:
            self._unapplied_work -= self._unapplied.popleft()[1]

    def is_log_full(self) -> bool:
        """Return whether the log holds so much unapplied work that further bulk commands must wait."""
        if self._unapplied_work >= UNAPPLIED_WORK_MAX:
            self._forget_applied()
        return self._unapplied_work >= UNAPPLIED_WORK_MAX

    def try_defer(self, request: object, command: bytes, caller: bytes, boot: bytes) -> bool:
        """Queue a client's command if it must wait, and return whether it does.

        A bulk command is one that touches many keys. It waits while the log holds too much unapplied work, or while
        other commands are queued, so that a burst of bulk commands does not delay small writes. `caller` is the
        client's identity. `boot` identifies the current boot of the client's machine, if that is a cluster node.

        The queue is `deferred`, which maps rising position numbers to (session, proposal).
        """
        if not self.deferred and not self.is_log_full():
            return False
        try:
            session, _, _, op, args = decode(command)
        except InvalidCommand:
            return False  # the primary reports the error
        is_bulk = self._bulk_work(caller, op, args, BULK_WORK_MIN) > 0
        # A small command that overtook an earlier one of its session would fail as out of order.
        if not is_bulk and session not in self._positions_by_session:
            return False
        proposal = Proposal(request, command, caller, boot)
        session_positions = self._positions_by_session.setdefault(session, deque())
        # A client resends a write that waits for long. Keep only the newest copy, because the extra copies would
        # lengthen the wait and so cause still more copies.
        if session and session_positions:  # without a session (0), two equal commands are two writes
            _, latest = self.deferred[session_positions[-1]]
            is_resent = (latest.command, latest.caller, latest.boot) == (command, caller, boot)
            if is_resent:  # the new copy takes the old one's place in the queue
                self._local.outbox.reply(latest.request, SUPERSEDED)
                self.deferred[session_positions[-1]] = (session, proposal)
                return True
        last_position = next(reversed(self.deferred), 0)
        session_positions.append(last_position + 1)
        self.deferred[last_position + 1] = (session, proposal)
        self.deferred_bytes += len(command)
        return True

    def withdraw_if_close(self, command: bytes, caller: bytes) -> None:
        """Refuse the deferred commands of the session that `command` closes, if it is a permitted `close`."""
        if len(command) > CLOSE_BYTES_MAX:
            return
        try:
            _, _, _, op, args = decode(command)
        except InvalidCommand:
            return  # the primary reports the error
        state = self._local.state
        if op != "close" or not args[0] or not state.may_close_session(state.access.rights(caller), args[0]):
            return
        while args[0] in self._positions_by_session:
            self._local.outbox.reply(self._pop_oldest_of(args[0]).request, WITHDRAWN)

    def take_due(self) -> Iterator[Proposal]:
        """Yield deferred commands while the log has room. The caller must admit or refuse each before the next."""
        for _ in range(min(len(self.deferred), RELEASED_MAX)):
            if self.is_log_full():
                return
            yield self._pop()

    def take_all(self) -> list[Proposal]:
        return [self._pop() for _ in range(len(self.deferred))]

    def _pop(self) -> Proposal:
        session, _ = next(iter(self.deferred.values()))
        return self._pop_oldest_of(session)

    def _pop_oldest_of(self, session: int) -> Proposal:
        positions = self._positions_by_session[session]
        _, proposal = self.deferred.pop(positions.popleft())
        self.deferred_bytes -= len(proposal.command)
        if not positions:
            del self._positions_by_session[session]
        return proposal


def expected_work(state: State, op: str, args: list[Any], enough: int) -> int:
    """Estimate how many keys a command would touch if it ran on `state` now, and stop counting at `enough`.

    Both branches of a transaction count. Its lists need not be valid.
    """
    if op == "revoke":
        lease = state.leases.get(args[0])
        return len(lease.keys) if lease else 0
    if op != "txn":
        return 0
    work = 0
    lists = [*args]  # still to be counted: the compares, then and else of this transaction and of nested ones
    while lists:
        items = lists.pop()
        work += len(items)  # one key for each item; those with a range add its keys below
        for item in items:
            if work >= enough:
                return work
            match item:
                case ["put", *_]:  # the most common item, which needs no further pattern
                    pass
                case ["del", bytes(first), None | bytes() as end] | [_, _, _, bytes(first), None | bytes() as end]:
                    work += state.keys.estimate_between(first, end)  # a deletion, or a compare of a range
                case ["get", bytes(first), None | bytes() as end, int(limit), _] if limit > 1:
                    work += min(limit, state.keys.estimate_between(first, end))
                case ["txn", list(), list(), list()]:
                    lists += item[1:]
    return work

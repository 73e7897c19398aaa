"""The gateway's memory budget, shared by all clients' large requests and responses. Small calls are not counted.

A call is charged for the data that it holds until its response has been sent. It is small as long as the sum of its
charges is. If the budget is exhausted, the call is refused, because a waiting call would keep holding its request. A
range must be returned whole, so one call at a time may exceed the budget, as far as the node actually has the memory.

Rule G7. The time and memory of a call grow with what it must do, and the budgets count both. So no cost is the product
of two sizes that a client chooses, such as a transaction's puts and the keys of its range. A call's small charges are
added up, and its response counts until it has been sent. Of a request, the gateway keeps and passes on only what can
have an effect: it cuts a range's bounds just beyond the longest possible key. A write cannot be refused once it has
run, so one that returns data is refused beforehand if unread results fill the memory. See also
food/gateway/services/kv.py.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, TypeVar

from food.gateway.memory.tasks import gather_or_cancel
from food.gateway.proto.errors import RESOURCE_EXHAUSTED, EtcdError, refuse_if
from food.shared.host import memory
from food.shared.wire.queries import ROW_KEY, ROW_VALUE

MIB = 1024 * 1024
PART, BYTES_MIN = 8, 16 * MIB  # the budget is 1/PART of the memory, like the spare part in food/core/memory_budget.py
FREE_BYTES = 32 * 1024
ROW_BYTES = 100  # overhead per row, on top of its key and value
GRPC_COPIES, JSON_COPIES = 4, 6  # copies of the data in memory while a response is built and sent
OVERDRAFT_FACTOR_MAX = 2  # times the budget, which the responses to executed writes can exceed
STUCK_S = 60.0  # a call that holds memory this long is disconnected when another call needs memory
CONNECTIONS_MAX = 20_000

BUSY = RESOURCE_EXHAUSTED, "food: this node's memory for large requests and responses is in use: try again"
TOO_LARGE = (
    RESOURCE_EXHAUSTED,
    "food: this node lacks the memory for the response: read the keys in pages, with a limit",
)

Result = TypeVar("Result")


@dataclass(slots=True)
class Share:
    """The part of the gateway's memory budget that one API call uses, with a callback that closes its connection."""

    abort: Callable[[], None]
    since: float
    bytes: int = 0


class Budget:
    def __init__(self, limits: memory.Limits, daemons_bytes: Callable[[], int]):
        """Derive the byte budget for large calls, and the connection limit, from the process's memory limits.

        `daemons_bytes` returns the local daemon's memory use.
        """
        self.bytes_max = max(BYTES_MIN, limits.memory // PART)
        self.connections_max = min(CONNECTIONS_MAX, memory.connections_max(limits.memory))
        self.bytes = 0  # total of all shares except the one that may exceed the budget
        self._limits, self._daemons_bytes = limits, daemons_bytes
        self._shares: dict[asyncio.Task[Any], Share] = {}
        self._over_budget: Share | None = None

    def charge(self, task: asyncio.Task[Any], account: Account, size: int, copies: int, refusable: bool) -> None:
        """Charge the API call in `task` for `size` bytes, multiplied by the number of `copies` that it keeps in memory.

        One call at a time may exceed the budget. If `refusable`, raise EtcdError when another call already does, or
        when the node lacks the memory. In the first case, calls that have held memory for too long are also
        disconnected.
        """
        share = self._shares.get(task)
        if share is None:
            if task.done():  # a cleanup task has outlived the call
                return
            share = self._shares[task] = Share(account.abort, task.get_loop().time())
            task.add_done_callback(self._release)
        size *= copies
        if share is not self._over_budget and refusable and self.bytes + size > self.bytes_max:
            if self._over_budget:
                self._abort_stuck(task.get_loop().time())
                raise EtcdError(*BUSY)
            self._over_budget, self.bytes = share, self.bytes - share.bytes
        share.bytes += size
        if share is not self._over_budget:
            self.bytes += size
        elif refusable:  # one copy is already allocated
            refuse_if(share.bytes * (copies - 1) // copies + self.bytes > self._available_bytes(), TOO_LARGE)

    def check_overdraft(self, now: float) -> None:
        """Raise EtcdError if charges that could not be refused have taken far more than the budget."""
        if self.bytes > OVERDRAFT_FACTOR_MAX * self.bytes_max:
            self._abort_stuck(now)
            raise EtcdError(*BUSY)

    @property
    def is_exceeded(self) -> bool:
        return self._over_budget is not None

    def _available_bytes(self) -> int:
        """Return how many more bytes the node can actually give to the gateway."""
        return min(self._limits.headroom(memory.current_usage(), self._daemons_bytes()), memory.available())

    def _abort_stuck(self, now: float) -> None:
        for share in [*self._shares.values()]:
            if share.bytes and now - share.since > STUCK_S:
                share.abort()

    def _release(self, task: asyncio.Task[Any]) -> None:
        share = self._shares.pop(task)
        if share is self._over_budget:
            self._over_budget = None
        else:
            self.bytes -= share.bytes


class Account:
    """The link from one connection to the gateway's memory budget, which lets the budget close that connection.

    The reference to the connection is weak: the connection owns its account, and timers that copy a call's context
    would keep a closed connection and its TLS buffers.
    """

    __slots__ = ("_abort", "budget")

    def __init__(self, budget: Budget, abort: Callable[[], None]):
        self.budget, self._abort = budget, weakref.WeakMethod(abort)

    def abort(self) -> None:
        if abort := self._abort():
            abort()


@dataclass(slots=True)
class Call:
    """An API call whose memory is counted."""

    account: Account
    task: weakref.ref[asyncio.Task[Any]]  # the task owns its context, so a strong reference would be a cycle
    copies: int
    uncounted_bytes: int = 0  # at most FREE_BYTES


_CALL: ContextVar[Call | None] = ContextVar("charged call", default=None)
STREAM_ACCOUNT: ContextVar[Account | None] = ContextVar("stream account", default=None)  # set in a streaming call


def begin_call(account: Account | None, copies: int) -> None:
    """Count the memory of the current task, and of the tasks that it starts, against the budget of `account`.

    `copies` is how many copies of its data the call keeps in memory. If `account` is None, nothing is counted. Use this
    only for unary calls.
    """
    if account and (task := asyncio.current_task()):
        _CALL.set(Call(account, weakref.ref(task), copies))


async def run_charged(read: Callable[[], Awaitable[Result]]) -> Result:
    """Run one read of a streaming call, and charge it as if it were a unary call. Raises EtcdError."""

    async def call() -> Result:
        begin_call(STREAM_ACCOUNT.get(), GRPC_COPIES)
        return await read()

    (result,) = await gather_or_cancel([call()])
    return result


def stop_charging() -> None:
    """Count no further data of the current call. One that waits for other clients drops what it reads meanwhile."""
    _CALL.set(None)


def charge(size: int, refusable: bool = True) -> None:
    """Count `size` more bytes of the current API call against the gateway's memory budget.

    Small sizes are added up, and counted once they exceed FREE_BYTES. Raises EtcdError if memory is short and
    `refusable` is true.
    """
    call = _CALL.get()
    if call is None:
        return
    call.uncounted_bytes += size
    if call.uncounted_bytes > FREE_BYTES and (task := call.task()):
        size, call.uncounted_bytes = call.uncounted_bytes, 0
        call.account.budget.charge(task, call.account, size, call.copies, refusable)


def check_room_for_result() -> None:
    """Raise EtcdError if there is no memory for the data that a write would return.

    Call this before the write. Afterward it cannot be refused, however large its result is.
    """
    if call := _CALL.get():
        call.account.budget.check_overdraft(asyncio.get_running_loop().time())


def is_memory_short() -> bool:
    """Return whether any call exceeds the budget that the current API call uses."""
    call = _CALL.get()
    return call is not None and call.account.budget.is_exceeded


def rows_bytes(rows: list[Any]) -> int:
    return sum([ROW_BYTES + len(row[ROW_KEY]) + len(row[ROW_VALUE]) for row in rows])


def charge_rows(rows: list[Any], refusable: bool = True) -> None:
    charge(rows_bytes(rows), refusable)

"""etcd's Lock and Election services. Both use a queue of keys, each attached to its client's lease.

The client with the oldest key holds the lock, or is the leader. Every other client waits until the key before its own
is deleted. The Go client library writes the same keys directly, so its users wait in the same queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import ExitStack, aclosing, suppress
from functools import partial
from itertools import groupby
from typing import Any

from food.gateway.backend.caller import GATEWAY, acting_as
from food.gateway.backend.connectivity import OUTAGE_S_MAX, RETRY_S, Connectivity
from food.gateway.backend.daemons import RETRY_UNTIL_KNOWN, TIMEOUT_S
from food.gateway.memory import budget
from food.gateway.memory.streams import TOO_MANY
from food.gateway.proto.errors import COMPACTED, TIMED_OUT, UNAVAILABLE, UNKNOWN, EtcdError, refuse_if
from food.gateway.proto.messages import SCHEMAS, Message
from food.gateway.scheduler import current_source, release_slot
from food.gateway.services.kv import Kv
from food.gateway.services.leases import Leases
from food.gateway.services.range_selection import ASCEND, DESCEND
from food.gateway.services.watch.events import PUT, Event
from food.gateway.services.watch.service import NO_ROOM, Watches

LEASE_S = 60  # for a client that names no lease, as in etcd
OBSERVED_MAX = 16  # the oldest keys of an election that each observer keeps in memory
KEPT_VALUE_BYTES_MAX = 1024  # a larger value is read again when its key becomes the leader
VALUE_COPIES = 3  # in memory while an observer's response is encoded and sent
BY_CREATION = 2  # SortTarget
CREATION = 1  # CompareTarget
NO_LEADER = UNKNOWN, "election: no leader"
NOT_LEADER = UNKNOWN, "election: not leader"
EXPIRED = UNKNOWN, "mutex: session is expired"


def message(name: str, **fields: Any) -> Message:
    """Return a message of the type `name` with the given fields, and defaults for the rest."""
    return SCHEMAS[name].defaults | fields


def queue(name: bytes) -> Message:
    """Return the key range under `name/`, whose keys are the holder and the waiters of that lock or election."""
    return {"key": name + b"/", "range_end": name + b"0"}


async def retry_during_outage(step: Callable[[], Awaitable[Message]]) -> Message:
    """Return the result of `step`, retrying it for up to OUTAGE_S_MAX while it fails with UNAVAILABLE.

    It retries even on an isolated node, because the client might lose its place in the lock's queue by moving to
    another node. A client that prefers to move sends `hasleader`.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + OUTAGE_S_MAX
    while True:
        try:
            return await step()
        except EtcdError as error:
            if error.code != UNAVAILABLE or clock() >= deadline:
                raise
        await asyncio.sleep(RETRY_S)


class WithoutValue(dict[str, Any]):
    """A KeyValue message whose value is too large for each observer to keep."""

    def __init__(self, kv: Message):
        super().__init__(kv, value=b"")
        self.value_bytes = len(kv["value"])


def _to_keep(kv: Message) -> Message:
    return kv if len(kv["value"]) <= KEPT_VALUE_BYTES_MAX else WithoutValue(kv)


def _by_revision(events: Iterable[Event]) -> Iterator[tuple[int, list[Event]]]:
    return ((revision, [*group]) for revision, group in groupby(events, lambda event: event.revision))


class QueueFront:
    """The oldest keys of an election, as a range response lists them and as watch events then change them."""

    def __init__(self, response: Message):
        self.header: Message = response["header"]
        self.has_more: bool = response["more"]  # there may be newer keys, which are not kept
        self._kvs: dict[bytes, Message] = {kv["key"]: _to_keep(kv) for kv in response["kvs"]}  # the oldest one first

    @property
    def leader(self) -> Message | None:
        return next(iter(self._kvs.values()), None)

    def apply(self, events: Iterable[Message]) -> dict[bytes, Message]:
        """Apply the watch events of one revision, and return the keys that they have written, with their values."""
        written = {}
        for event in sorted(events, key=lambda event: event["kv"]["key"]):
            key = event["kv"]["key"]
            if event["type"] != PUT:
                self._kvs.pop(key, None)
            elif key in self._kvs or (not self.has_more and len(self._kvs) < OBSERVED_MAX):
                written[key] = event["kv"]
                self._kvs[key] = _to_keep(event["kv"])
            else:
                self.has_more = True
        return written


class Locks:
    def __init__(self, kv: Kv, leases: Leases, watches: Watches, connectivity: Connectivity):
        self._kv, self._leases, self._watches, self._connectivity = kv, leases, watches, connectivity
        self._clean_ups: set[asyncio.Task[None]] = set()  # at most one for each call

    async def wait_for_clean_ups(self, timeout_s: float) -> None:
        """Wait until the calls that were canceled have removed their keys from the queues."""
        if self._clean_ups:
            await asyncio.wait(self._clean_ups, timeout=timeout_s)

    # --- The Lock service ---

    async def lock(self, request: Message) -> Message:
        header, leader = await self._reach_front(request["name"], request["lease"], b"")
        return {"header": header, "key": leader["key"]}

    async def unlock(self, request: Message) -> Message:
        return {"header": (await self._kv.delete_range(message("DeleteRangeRequest", key=request["key"])))["header"]}

    # --- The Election service ---

    async def campaign(self, request: Message) -> Message:
        header, leader = await self._reach_front(request["name"], request["lease"], request["value"])
        return {"header": header, "leader": leader}

    async def proclaim(self, request: Message) -> Message:
        leader = request["leader"] or SCHEMAS["LeaderKey"].defaults
        put = message("PutRequest", key=leader["key"], value=request["value"], lease=leader["lease"])
        done = await self._if_leader(leader, {"request_put": put})
        refuse_if(not done["succeeded"], NOT_LEADER)
        return {"header": done["header"]}

    async def resign(self, request: Message) -> Message:
        """Handle Election.Resign: delete the leader's key, which ends its leadership.

        As in etcd, this also succeeds for a former leader, so it is safe to retry.
        """
        leader = request["leader"] or SCHEMAS["LeaderKey"].defaults
        delete = message("DeleteRangeRequest", key=leader["key"])
        return {"header": (await self._if_leader(leader, {"request_delete_range": delete}))["header"]}

    async def _if_leader(self, leader: Message, op: Message) -> Message:
        same = message("Compare", key=leader["key"], target=CREATION, create_revision=leader["rev"])
        return await self._kv.txn(message("TxnRequest", compare=[same], success=[op]))

    async def leader(self, request: Message) -> Message:
        found = await self._oldest(request["name"])
        if not found["kvs"]:
            raise EtcdError(*NO_LEADER)
        return {"header": found["header"], "kv": found["kvs"][0]}

    async def observe(self, requests: AsyncIterator[Message]) -> AsyncGenerator[Message, None]:
        """Handle Election.Observe: yield the leader's key and value now, and again whenever either changes.

        If changes to the election's keys are compacted before the client has read them, the stream ends with that
        error.
        """
        async for request in requests:
            async with aclosing(self._leaders(request["name"])) as leaders:
                async for header, kv in leaders:
                    with ExitStack() as charges:
                        size = kv.value_bytes if isinstance(kv, WithoutValue) else len(kv["value"])
                        if size > KEPT_VALUE_BYTES_MAX:
                            copies = self._watches.memory.copies
                            charges.enter_context(await copies.charge(current_source(), VALUE_COPIES * size))
                        if isinstance(kv, WithoutValue):
                            kv = await self._read_at(kv["key"], header["revision"])
                        yield {"header": header, "kv": kv}
                    del kv  # an idle stream must not retain a large value

    async def _leaders(self, name: bytes) -> AsyncGenerator[tuple[Message, Message], None]:
        """Yield a response header and the leader's key, now and after each change. The key may be a `WithoutValue`."""
        front = await self._read_front(name, 0)
        release_slot()
        if last_sent := front.leader:
            yield front.header, last_sent
        async with aclosing(self._watch(queue(name), front.header["revision"])) as responses:
            async for response in responses:
                if response.get("canceled"):
                    refuse_if(response.get("cancel_reason") is NO_ROOM, TOO_MANY)
                    await self._oldest(name)  # raises if the user has lost read permission
                    raise EtcdError(*COMPACTED)
                for revision, events in _by_revision(response.get("events", ())):
                    written = front.apply(events)
                    if not front.leader and front.has_more:
                        front = await self._read_front(name, revision)
                    if front.leader and front.leader is not last_sent:
                        last_sent = front.leader
                        yield response["header"] | {"revision": revision}, written.get(last_sent["key"], last_sent)
                    del events, written
                del response  # an idle stream must not retain large events

    # --- The queue ---

    async def _oldest(self, name: bytes, limit: int = 1, revision: int = 0) -> Message:
        order = {"sort_order": ASCEND, "sort_target": BY_CREATION, "limit": limit}
        return await self._kv.range(message("RangeRequest", **queue(name), **order, revision=revision))

    async def _read_front(self, name: bytes, revision: int) -> QueueFront:
        """Read the oldest keys of an election as of `revision`, or for a new observer, as of now (0)."""

        async def read() -> QueueFront:
            return QueueFront(await self._oldest(name, OBSERVED_MAX, revision))

        while True:
            try:
                return await self._connectivity.retry_during_failover(partial(budget.run_charged, read))
            except EtcdError as error:
                if error.args != budget.BUSY or not revision:  # other clients' calls must not end a running observer
                    raise
            await asyncio.sleep(RETRY_S)

    async def _read_at(self, key: bytes, revision: int) -> Message:
        read = partial(self._kv.range, message("RangeRequest", key=key, revision=revision))
        kv: Message = (await self._connectivity.retry_during_failover(read))["kvs"][0]
        return kv

    async def _reach_front(self, name: bytes, lease: int, value: bytes) -> tuple[Message, Message]:
        """Acquire the lock or win the election `name`, and return a response header and the LeaderKey.

        Write a key with `value` under `name/`, attached to `lease` (a new one if 0), and wait until it is the oldest
        key there. If the wait fails or is canceled, the key is removed again, unless an earlier call
        created it and this one never had to wait.
        """
        lease = lease or (await retry_during_outage(lambda: self._leases.grant({"TTL": LEASE_S, "ID": 0})))["ID"]
        key = b"%b/%x" % (name, lease)
        absent = message("Compare", key=key, target=CREATION)
        put = {"request_put": message("PutRequest", key=key, value=value, lease=lease)}
        get = {"request_range": message("RangeRequest", key=key)}
        join = message("TxnRequest", compare=[absent], success=[put], failure=[get, put])
        done = await retry_during_outage(lambda: self._join(join, key))
        # Each call writes the key, and deletes only its own write. The client may have lost its connection, and be
        # queued or hold the lock through a later call to another node.
        created = written = to_delete = done["header"]["revision"]
        if not done["succeeded"]:  # this lease is in the queue already, or holds the lock
            created, to_delete = done["responses"][0]["response_range"]["kvs"][0]["create_revision"], 0
        try:
            while (before := await retry_during_outage(lambda: self._last_before(name, created)))["kvs"]:
                to_delete = written
                await self._wait_for_deletion(before["kvs"][0]["key"], before["header"]["revision"])
            own = await retry_during_outage(lambda: self._kv.range(message("RangeRequest", key=key)))
        except asyncio.CancelledError:  # the client has left, so its key must not block the queue
            self._clean_up(self._remove(key, to_delete))
            raise
        except EtcdError:  # remove the key before failing: the client may retry at once, and would find it
            await asyncio.wait([self._clean_up(self._remove(key, to_delete))], timeout=TIMEOUT_S)
            raise
        if not own["kvs"] or own["kvs"][0]["create_revision"] != created:
            raise EtcdError(*EXPIRED)
        return own["header"], {"name": name, "key": key, "rev": created, "lease": lease}

    async def _join(self, request: Message, key: bytes) -> Message:
        """Run the transaction `request`, which adds `key` to a lock's queue of waiters, and return its response.

        If the client's call is canceled or times out first, a background task removes the key once it has been written.
        """

        async def write() -> Message:
            RETRY_UNTIL_KNOWN.set(True)  # otherwise it is unknown whether this call wrote the key and must remove it
            return await self._kv.txn(request)

        joining = asyncio.create_task(write())
        try:
            await asyncio.wait([joining], timeout=OUTAGE_S_MAX)
            refuse_if(not joining.done(), TIMED_OUT)
        except BaseException:  # cancelled or timed out: the key may still be written, and must not stay in the queue
            self._clean_up(self._leave(joining, key))
            raise
        else:
            return joining.result()
        finally:
            del joining  # a failed task holds its exception, whose traceback holds this frame

    async def _leave(self, joining: asyncio.Task[Message], key: bytes) -> None:
        """Wait for `joining`, a canceled call's pending write to a lock's queue, and delete `key` if it was created."""
        with suppress(EtcdError):
            done = await joining
            if done["succeeded"]:
                await self._remove(key, done["header"]["revision"])
        del joining  # as in `_join`

    async def _remove(self, key: bytes, written: int) -> None:
        """Delete a lock waiter's key if it was last written at revision `written`, retrying until the request succeeds.

        Do nothing if `written` is 0. A leftover key would acquire the lock for a client that does not know it.
        """
        with acting_as(GATEWAY):  # the user wrote the key, but may have lost that permission since
            while written:
                with suppress(EtcdError):
                    await self._kv.delete_if_unchanged(key, written)
                    return
                await asyncio.sleep(RETRY_S)

    def _clean_up(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` in a background task that outlives the call."""
        task = asyncio.create_task(work)
        self._clean_ups.add(task)
        task.add_done_callback(self._clean_ups.discard)
        return task

    async def _last_before(self, name: bytes, created: int) -> Message:
        last = {"sort_order": DESCEND, "sort_target": BY_CREATION, "limit": 1, "max_create_revision": created - 1}
        return await self._kv.range(message("RangeRequest", **queue(name), **last))

    async def _wait_for_deletion(self, key: bytes, revision: int) -> None:
        """Wait until `key` is deleted after `revision`. Also return if a deletion may have been missed."""
        try:
            async with aclosing(self._watch({"key": key, "filters": [PUT]}, revision)) as responses:
                async for response in responses:
                    refuse_if(response.get("cancel_reason") is NO_ROOM, TOO_MANY)
                    if response.get("events") or response.get("canceled"):
                        return
        except EtcdError as error:
            if error.code != UNAVAILABLE:
                raise
            await asyncio.sleep(RETRY_S)

    def _watch(self, fields: Message, after: int) -> AsyncGenerator[Message, None]:
        async def only() -> AsyncIterator[Message]:
            yield {"create_request": message("WatchCreateRequest", **fields, start_revision=after + 1)}

        release_slot()
        return self._watches.watch(only())

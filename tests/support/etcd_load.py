"""Call etcd's API over gRPC at every node, and record each reply and event for etcd_judge.py.

    /usr/bin/python3 tests/support/etcd_load.py --endpoints host:port,… --name NAME --rate 200 --out FILE

Each node has its own clients, and some calls have a deadline that is too short. All keys are under the prefix NAME/:

  general/   puts, deletes, ranges, reads at old revisions and nested transactions, on a few keys
  leased/    keys of leases that are renewed for a while, and then revoked or left to expire
  registry/  what Kubernetes does: writes guarded by a revision, lists in pages, and watches that begin at a list
  bulk/      bursts of large transactions, and the deletion of all their keys

The load also compacts the store. SIGTERM ends it, after a last read at every node and once every watch has caught up.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import math
import pickle
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import BinaryIO

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # for food and support, when this runs as a program
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import grpc
from support import etcd_requests
from support.checked_watch import FILTERS, row_of
from support.etcd_connection import Connection
from support.etcd_history import Call, Compact, Grant, Renew, Request, Revoke, Watched
from support.etcd_model import TO_END, Compare, Delete, Etcd, Op, Put, Range, Result, Txn, prefix_end

from food.gateway.proto.messages import Message

CLIENTS = 4  # for each node and each of the two mixes
LEASE_HOLDERS, WATCH_STREAMS, WATCHES_PER_STREAM = 3, 3, 2
DEADLINE_S = 10.0  # longer than the gateway waits for a primary
SHORT_DEADLINE_SHARE, SHORT_DEADLINE_S = 0.02, (0.001, 0.02)
KEY_BYTES_MAX = 1_024
DOWN_SHARE = 0.1  # these calls record when a port is closed
RETRY_S = 0.1
OBJECTS, PAGE_KEYS = 30, 8
BULK_TRANSACTIONS, BULK_PUTS, BULK_EVERY_S = 6, 128, 15.0
COMPACT_EVERY_S, KEPT_REVISIONS = 4.0, (20, 400)
STREAM_S, PROGRESS_EVERY_S = (0.3, 8.0), 0.5
END_S = 120.0
NEVER_GRANTED = 9


@dataclass
class Watcher:
    """A watch that resumes on each new stream. `request` is its next WatchCreateRequest."""

    request: Message
    is_reference: bool = False
    is_canceled: bool = False

    @property
    def position(self) -> int:
        """The revision up to which it has received all events."""
        return self.request["start_revision"] - 1

    def on_response(self, response: Message) -> None:
        if response["canceled"]:
            self.is_canceled = True
        elif not response["fragment"] and not (response["created"] and self.request["start_revision"]):
            self.request = self.request | {"start_revision": response["header"]["revision"] + 1}


class EtcdLoad:
    def __init__(self, options: argparse.Namespace, out: BinaryIO):
        self.r = Random(f"{options.seed}/{options.name}")  # lease IDs must differ from those of earlier loads
        self.connections = [Connection(one, options.certificates) for one in options.endpoints.split(",")]
        self.prefix = f"{options.name}/".encode()
        self.pause_s = 2 * CLIENTS * len(self.connections) / options.rate
        self.out = out
        self.stopped = asyncio.Event()
        self.numbers = itertools.count(1)
        self.general = Etcd()  # the newest known rows of general/, without their prefix, to draw requests from
        self.objects: dict[bytes, int] = {}  # the newest known mod_revision of each key, as in an informer's cache
        self.leases = [NEVER_GRANTED] * LEASE_HOLDERS
        self.reference = Watcher(self.watch_request(b"") | {"prev_kv": True}, is_reference=True)
        self.newest = 0  # of all revisions in replies and events
        self.reference_goal = self.goal = math.inf  # the revisions at which the watches end

    async def run(self) -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self.stopped.set)
        await self.begin()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.follow_reference())
            streams = [tasks.create_task(self.follow_random_watches()) for _ in range(WATCH_STREAMS)]
            mixes = itertools.product([self.general_call, self.kubernetes_call] * CLIENTS, self.connections)
            clients = [self.repeat(partial(mix, home), self.pause_s) for mix, home in mixes]
            clients += [self.repeat(partial(self.hold_lease, slot), RETRY_S) for slot in range(LEASE_HOLDERS)]
            clients += [self.repeat(self.bulk_calls, BULK_EVERY_S), self.repeat(self.compact, COMPACT_EVERY_S)]
            await asyncio.gather(*clients)
            async with asyncio.timeout(END_S):
                for connection in self.connections:
                    await self.until_success(Range(*self.span(b"")), connection)
                self.goal = self.newest
                await asyncio.wait(streams)
                self.reference_goal = self.newest
                while self.reference.position < self.reference_goal:
                    await asyncio.sleep(RETRY_S)

    async def begin(self) -> None:
        """Start the reference watch at a new revision, and compact the earlier ones, which the judge does not know."""
        for connection in self.connections:
            await self.until_success(Range(self.prefix), connection)
        first = await self.until_success(Put(self.prefix + b"first"), self.connections[0])
        self.reference.request["start_revision"] = first.revision
        # A watch from the newest revision, if that is compacted, would make food commit an empty one.
        await self.until_success(Put(self.prefix + b"second"), self.connections[0])
        await self.until_success(Compact(first.revision), self.connections[0])
        self.general.revision = self.general.compacted = first.revision

    async def repeat(self, step: Callable[[], Awaitable[object]], every_s: float) -> None:
        while not self.stopped.is_set():
            next_at = time.monotonic() + self.r.uniform(0, 2 * every_s)
            await step()
            await self.sleep(next_at - time.monotonic())

    async def sleep(self, seconds: float) -> None:
        """Sleep, but only until the load is stopped."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.stopped.wait()

    def record(self, record: Call | Watched) -> None:
        self.out.write(pickle.dumps(record))
        self.out.flush()

    def span(self, directory: bytes) -> tuple[bytes, bytes]:
        return self.prefix + directory, prefix_end(self.prefix + directory)

    def choose_connection(self, home: Connection | None = None) -> Connection:
        """Choose `home`, or else a random node. Like etcd's clients, mostly avoid nodes that are known to be down.

        If all clients chose at random, they would soon all wait for a silent node, and leave the others without load.
        """
        usable = [one for one in self.connections if not one.is_down or self.r.random() < DOWN_SHARE]
        return home if home in usable else self.r.choice(usable or self.connections)

    def unique_value(self) -> bytes:
        return b"#%d" % next(self.numbers)

    # --- Calls ---

    async def call(
        self,
        request: Request,
        connection: Connection | None = None,
        deadline_s: float = 0.0,
        is_serializable: bool = False,
    ) -> Result | None:
        """Make and record a call, by default at a random node. Return its result if it succeeds."""
        connection = connection or self.choose_connection()
        if not deadline_s:
            deadline_s = self.r.uniform(*SHORT_DEADLINE_S) if self.r.random() < SHORT_DEADLINE_SHARE else DEADLINE_S
        start = time.monotonic()
        outcome = await connection.call(request, deadline_s, is_serializable)
        end = time.monotonic()
        self.record(Call(request, connection.endpoint, start, end, outcome, is_serializable, deadline_s < DEADLINE_S))
        if not isinstance(outcome, Result):
            return None
        self.newest = max(self.newest, outcome.revision)
        return outcome

    async def until_success(self, request: Request, connection: Connection) -> Result:
        while not (result := await self.call(request, connection, DEADLINE_S)):
            await asyncio.sleep(RETRY_S)
        return result

    async def general_call(self, home: Connection) -> None:
        draw = etcd_requests.some_op if self.r.random() < 0.8 else etcd_requests.some_common_op
        op = self.in_general(draw(self.r, self.general))
        await self.call(
            op, self.choose_connection(home), is_serializable=isinstance(op, Range) and self.r.random() < 0.2
        )

    def general_key(self, key: bytes) -> bytes:
        """Move a key into general/. A long one is cut, so that it is within the limit of every release."""
        return key and (self.prefix + b"general/" + key)[:KEY_BYTES_MAX]

    def in_general(self, op: Op | Compare) -> Op | Compare:
        """Move a random request into general/, and give its puts unique values and the load's leases."""
        if isinstance(op, Txn):
            return Txn(*([*map(self.in_general, part)] for part in op))
        op = op._replace(key=self.general_key(op.key))
        if not isinstance(op, Put):
            _, end = self.span(b"general/")
            return op._replace(range_end=end if op.range_end == TO_END else self.general_key(op.range_end))
        if op.lease in etcd_requests.LEASES:
            op = op._replace(lease=self.r.choice(self.leases))
        return op if op.ignore_value else op._replace(value=op.value + self.unique_value())

    async def kubernetes_call(self, home: Connection) -> None:
        connection = self.choose_connection(home)
        key = self.prefix + b"registry/%02d" % self.r.randrange(OBJECTS)
        known = self.objects.get(key, 0)
        unchanged = [Compare(key, "mod_revision", "=", known)]
        put = Put(key, self.unique_value().ljust(self.r.choice([20, 300, 2_000])))
        chance = self.r.random()
        if chance < 0.05:
            await self.list_objects(connection)
        elif chance < 0.35:
            await self.call(Range(key), connection)
        elif not known:
            await self.call(Txn(unchanged, [put]), connection)
        else:
            await self.call(Txn(unchanged, [put if chance < 0.85 else Delete(key)], [Range(key)]), connection)

    async def list_objects(self, connection: Connection | None = None) -> int:
        """Read all objects in pages, by default from random nodes. Return the revision, or 0 if a call fails."""
        start, end = self.span(b"registry/")
        revision = 0
        while page := await self.call(Range(start, end, PAGE_KEYS, revision), connection):
            revision = revision or page.revision
            if not page.more:
                return revision
            start = page.rows[-1].key + b"\0"
        return 0

    async def hold_lease(self, slot: int) -> None:
        """Grant a lease, attach a key, and renew it a few times. Then revoke it, or leave it to expire."""
        lease, ttl_s = self.r.getrandbits(62) + 1, self.r.choice([2, 2, 5])
        if not await self.call(Grant(lease, ttl_s)):
            return
        self.leases[slot] = lease
        await self.call(Put(self.prefix + b"leased/%d" % self.r.randrange(OBJECTS), self.unique_value(), lease))
        for _ in range(self.r.choice([0, 0, 1, 5])):
            await self.sleep(ttl_s * self.r.choice([0.3, 0.3, 0.3, 1.1]))
            await self.call(Renew(lease))
        await self.sleep(self.r.random())
        if self.r.random() < 0.5:
            await self.call(Revoke(lease))

    async def bulk_calls(self) -> None:
        """Send enough large transactions at once that the primary defers some, and a deletion that may time out."""
        start, end = self.span(b"bulk/")
        keys = (start + b"%04d" % number for number in itertools.count())
        puts = ([Put(next(keys), self.unique_value()) for _ in range(BULK_PUTS)] for _ in range(BULK_TRANSACTIONS))
        await asyncio.gather(*(self.call(Txn(success=some)) for some in puts))
        await self.call(Range(start, end, count_only=True))
        deadline_s = self.r.choice([DEADLINE_S, self.r.uniform(*SHORT_DEADLINE_S)])
        await self.call(Delete(start, end, prev_kv=self.r.random() < 0.3), deadline_s=deadline_s)
        await self.call(Put(start, self.unique_value()))

    async def compact(self) -> None:
        """Compact the store, but never what the reference watch has yet to receive."""
        revision = self.reference.position - self.r.randint(*KEPT_REVISIONS)
        if revision > self.general.compacted and await self.call(Compact(revision)):
            self.general.compacted = revision

    # --- Watches ---

    def watch_request(self, directory: bytes) -> Message:
        key, end = self.span(directory)
        return {"key": key, "range_end": end, "start_revision": 0, "prev_kv": False, "fragment": False, "filters": []}

    async def new_watcher(self) -> Watcher:
        r = self.r
        if r.random() < 0.4 and (listed := await self.list_objects()):
            options = {"start_revision": listed + 1, "prev_kv": True, "progress_notify": True}
            return Watcher(self.watch_request(b"registry/") | options)
        request = self.watch_request(r.choice([b"general/", b"general/a", b"leased/", b"bulk/00", b"idle/"]))
        if r.random() < 0.3:
            request |= {"key": self.general_key(r.choice(etcd_requests.KEYS)), "range_end": b""}
        start = r.choice([0, min(self.newest, etcd_requests.near(r, self.general)), self.general.compacted])
        request |= {"start_revision": start, "prev_kv": r.random() < 0.5, "fragment": r.random() < 0.5}
        return Watcher(request | {"filters": FILTERS[r.choice(["", "", "put", "delete"])], "progress_notify": True})

    async def follow_reference(self) -> None:
        while self.reference.position < self.reference_goal:
            await self.stream([self.reference], lambda: self.reference_goal)
            assert not self.reference.is_canceled, "no node has the changes that the reference watch needs"

    async def follow_random_watches(self) -> None:
        watchers: list[Watcher] = []
        while not watchers or any(one.position < self.goal for one in watchers):
            watchers = [one for one in watchers if not one.is_canceled and self.r.random() < 0.7]
            watchers += [await self.new_watcher() for _ in range(WATCHES_PER_STREAM - len(watchers))]
            await self.stream(watchers, lambda: self.goal)

    async def stream(self, watchers: Sequence[Watcher], goal: Callable[[], float]) -> None:
        """Run these watches on one stream at a random node, for a random time or until they have reached the goal."""
        connection = self.choose_connection()
        records = [Watched(one.request, connection.endpoint, [], one.is_reference) for one in watchers]

        async def requests():
            for number, record in enumerate(records, 1):
                yield {"create_request": record.request | {"watch_id": number}}
            while True:
                yield {"progress_request": {}}
                await asyncio.sleep(self.r.uniform(0, PROGRESS_EVERY_S))

        responses = connection.open_watch_stream(requests(), timeout=self.r.uniform(*STREAM_S))
        try:
            async for response in responses:
                self.newest = max(self.newest, response["header"]["revision"])
                for number, (watcher, record) in enumerate(zip(watchers, records, strict=True), 1):
                    is_for_all = response["watch_id"] == -1 and record.responses and not watcher.is_canceled
                    if response["watch_id"] == number or is_for_all:
                        record.responses.append((time.monotonic(), response))
                        watcher.on_response(response)
                if watchers[0].is_reference:
                    self.learn(response)
                if all(one.is_canceled or one.position >= goal() for one in watchers):
                    break
        except grpc.aio.AioRpcError:
            await asyncio.sleep(RETRY_S)
        responses.cancel()
        for record in records:
            self.record(record)

    def learn(self, response: Message) -> None:
        """Remember the reference watch's events, so that most guards and compares of later requests hold."""
        general, _ = self.span(b"general/")
        self.general.revision = self.reference.position
        for row in (row_of(event["kv"]) for event in response["events"]):
            self.objects[row.key] = row.mod_revision if row.version else 0
            if row.key.startswith(general):
                self.general.history[row.key.removeprefix(general)] = [row]


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--endpoints", required=True, help="the etcd ports of all nodes")
    parser.add_argument("--name", required=True, help="a prefix that no key has yet")
    parser.add_argument("--rate", type=int, required=True, help="calls a second of the two mixes together")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--certificates", type=Path, help="use TLS with ca.pem, client.pem and client.key from here")
    options = parser.parse_args()
    with options.out.open("wb") as out:
        load = EtcdLoad(options, out)
        await load.run()
        for connection in load.connections:
            await connection.channel.close()


if __name__ == "__main__":
    asyncio.run(main())

"""Clients of etcd that watch a `watched_cluster`, and compare each response with the model of etcd."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

from support.checked_watch import FILTERS, CheckedWatch, require
from support.etcd_model import TO_END
from support.virtual_time import now

from food.core.raft.replica_state import LOST_REVISIONS
from food.core.requests import watches as core_watches
from food.gateway.proto.errors import STOPPED, EtcdError
from food.gateway.proto.messages import SCHEMAS, decode, encode

KEYS = [b"a/1", b"a/2", b"a/3", b"b/1", b"b/2", b"c", b"idle"]
SPANS = [(b"a/", b"a0"), (b"b/", b"b0"), (b"a/2", b"b/2"), (b"\0", TO_END), (b"b", TO_END), (b"i", b"j")]
SPANS += [(key, b"") for key in (b"a/1", b"b/2", b"c", b"idle")]
REQUEST, RESPONSE = SCHEMAS["WatchRequest"], SCHEMAS["WatchResponse"]


class Watch:
    """A random watch, which resumes on each new stream."""

    def __init__(self, cluster, start):
        r = cluster.r
        self.cluster, self.resume = cluster, start
        self.key, self.end = r.choice(SPANS)
        self.options = {"prev_kv": r.random() < 0.5, "fragment": r.random() < 0.5, "progress_notify": True}
        self.options["filters"] = FILTERS[r.choice(["", "", "", "put", "delete"])]
        self.resumes_from_header = r.random() < 0.5  # whether it resumes from the header's revision: libraries differ

    def request(self, number):
        fields = {"key": self.key, "range_end": self.end, "start_revision": self.resume, "watch_id": number}
        self.checked, self.requested_at = CheckedWatch(self.cluster.model, fields | self.options), now()
        return self.checked.request

    def on_created(self, revision):
        self.checked.on_created(revision)
        self.resume = self.checked.next
        self.began_after = self.checked.next - 1

    def on_response(self, response):
        """Check a response with events or a progress notification against the model."""
        revision = response["header"]["revision"]
        for start, end in self.cluster.jumps:
            if start < self.began_after < end - LOST_REVISIONS // 2:  # as far as another history can have come
                require(revision < end, "a watch from another history continues", self.began_after, revision)
        received = self.checked.on_response(response, self.cluster.forgotten)
        if received and not self.resumes_from_header:
            self.resume = received[-1][0].mod_revision + 1
        elif not response["fragment"]:
            self.resume = self.checked.next

    def on_compacted(self, compact_revision):
        after = self.checked.next - 1
        if after < self.cluster.leader.state.compacted - 1:
            return  # a compaction is final, even if a member that lags has yet to apply it
        if self.options["prev_kv"] and self._has_unreadable_previous_values(compact_revision - 1):
            return
        for member in self.cluster.members.values():
            if (
                member.is_healthy
                and member.healthy_since < self.requested_at
                and max(member.local.state.recent.since, member.local.state.compacted - 1) <= after
            ):
                skipped = any(start < after < end - 1 for start, end in self.cluster.jumps)
                require(skipped or self._has_huge_revision(), "compacted, but a member has it all", member.name, after)

    def _has_huge_revision(self):
        for events in self.cluster.model.watch(self.key, self.end, self.checked.next):
            keys = [row.key for row, _ in events]  # a revision that is sorted by key comes in parts
            if keys != sorted(keys) and may_exceed_reply(row for row, _ in events):
                return True
        return False

    def _has_unreadable_previous_values(self, revision):
        """Return whether the previous values of `revision` need a read of their own, which the primary refuses."""
        log, primary = self.cluster.model.log, self.cluster.primary
        changed = [row for row in log if row.mod_revision == revision]
        earlier = {row.key: row for row in log if row.mod_revision < revision}
        previous = [earlier[row.key] for row in changed if row.key in earlier]
        oldest = max(primary.local.state.compacted, primary.local.state.recent.since) if primary else 0
        return may_exceed_reply(changed + previous) and revision - 1 < oldest


def may_exceed_reply(rows):
    size = sum(core_watches.EVENT_BYTES + len(row.key) + len(row.value) for row in rows)
    return size > core_watches.REPLY_BYTES_MAX - core_watches.EVENTS_BYTES_MAX


class Client:
    """A client with one watch stream at a time, on a random gateway.

    It replaces a cancelled watch with one that starts at the current revision, as if after a new read.
    """

    def __init__(self, cluster, seen):
        self.cluster, self.seen, self.r = cluster, seen, cluster.r
        self.watches = {}
        self.reads_from = 0.0  # until then it reads nothing
        self.cancelled_at = 0.0
        self._numbers, self._requests = 0, None
        self.task = asyncio.create_task(self._run())

    def add(self, start):
        self._numbers += 1
        watch = self.watches[self._numbers] = Watch(self.cluster, start)
        self.send(create_request=watch.request(self._numbers))

    def cancel_one(self):
        if self.watches:
            number = self.r.choice([*self.watches])
            del self.watches[number]
            self.send(cancel_request={"watch_id": number})

    def send(self, **request):
        if self._requests:
            self._requests.put_nowait(decode(REQUEST, encode(REQUEST, request)))

    async def _run(self):
        while True:
            await asyncio.sleep(self.r.choice([0.01, 0.1, 0.5]))
            if watches := self.r.choice(self.cluster.gateways).watches:
                self._requests = requests = asyncio.Queue()
                for number, watch in self.watches.items():
                    self.send(create_request=watch.request(number))
                await self._read(watches.watch(each(requests)))
                self._requests = None
                self.seen["streams that ended"] += 1

    async def _read(self, stream):
        try:
            async with aclosing(stream):
                async for response in stream:
                    data = response.protobuf() if hasattr(response, "protobuf") else encode(RESPONSE, response)
                    self._on_response(decode(RESPONSE, data))
                    del response  # as the transports do, or its events would stay charged
                    if now() < self.reads_from:
                        await asyncio.sleep(self.reads_from - now())
        except EtcdError as error:
            require(error.args == STOPPED, "a stream ends with an error after which clients give up", error)

    def _on_response(self, response):
        number = response["watch_id"]
        watch = self.watches.get(number)
        if number == -1:
            require(not response["created"], "refused", response)
            self.seen["progress reports"] += 1
            for one in self.watches.values():
                if one.checked.created:
                    one.on_response(response)
        elif watch and response["created"]:
            watch.on_created(response["header"]["revision"])
        elif watch and response["canceled"]:
            require(response["compact_revision"], "cancelled without a reason")
            watch.on_compacted(response["compact_revision"])
            del self.watches[number]
            self.seen["compacted"] += 1
            self.cancelled_at = now()
            self.add(self.cluster.model.revision + (self.r.random() < 0.3))  # Patroni includes that of its read
        elif watch:
            self.seen["events"] += len(response["events"])
            self.seen["fragments"] += response["fragment"]
            watch.on_response(response)

    def check_complete(self):
        if self.task.done():
            self.task.result()
        for watch in self.watches.values():
            checked = watch.checked
            require(checked.created and not checked.due(self.cluster.model.revision), "a watch is silent", vars(watch))


async def each(requests):
    while True:
        yield await requests.get()

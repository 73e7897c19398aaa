"""Three members and their gateways in one process, for tests of watches.

Each member's Store with its history files, ReplicaState, State and Watches is real, as are the gateway's watches and
the client's retry rules. Replication is simulated: there is one log of committed entries, which each member applies
with a delay. The etcd model gets every write too, and never compacts.
"""

from __future__ import annotations

import asyncio
import functools
from contextlib import suppress

from support.blank import blank
from support.etcd_model import Delete, Etcd, Put, Txn
from support.virtual_time import now

from food.client.discovery import PrimaryFinder
from food.client.errors import Unavailable, error_from_reply
from food.client.retry import Requester, parse_reply
from food.client.status import parse
from food.core.environment import Environment
from food.core.memory_budget import LARGE
from food.core.raft import messages
from food.core.raft.log import pack_members, pack_version
from food.core.raft.messages import Entry, Epoch, Kind, MemberList
from food.core.raft.replica_state import LOST_REVISIONS, ReplicaState
from food.core.raft.snapshot import SnapshotReceiver, SnapshotSender
from food.core.requests.watches import NOT_FOLLOWING
from food.core.requests.watches import Watches as CoreWatches
from food.core.state.callers import GATEWAY
from food.core.state.commands import LOG_VERSION
from food.daemon.storage.store import Store
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import ClusterChanged, Identity
from food.gateway.backend.subscription import Subscription
from food.gateway.memory.streams import StreamMemory
from food.gateway.proto.errors import STOPPED, EtcdError
from food.gateway.services.watch.service import Watches
from food.shared.wire.codec import pack, unpack

NAMES = "n1", "n2", "n3"
EPOCH = Epoch(1, "a")
ENVIRONMENT = Environment(NAMES, isolation_ms=1_500, log_version=LOG_VERSION)
ROUND_S = 0.1
LOSS_CHANCE = 0.05  # of a subscription's reply
FRAME_BYTES_MAX = 1 << 24


def now_ms():
    return int(now() * 1000)


class Cluster:
    def __init__(self, directory, r):
        self.r, self.model = r, Etcd()
        self.loss_chance = LOSS_CHANCE
        self.log = []
        self.leader = ReplicaState(blank(messages.Member("n0", "s0")), "0", ENVIRONMENT)  # no gateway queries it
        self.jumps = []  # (start, end): the revisions between are of another history
        self.forgotten = 0  # some member has lost or compacted the changes up to here
        self.members = {}
        self.change_identity()
        self._commit(Kind.VERSION, pack_version(LOG_VERSION))
        self.members = {f"{name}:1": Member(self, name, directory / name) for name in NAMES}
        self.gateways = [Gateway(self, endpoint) for endpoint in self.members]

    def _commit(self, kind, data):
        self.log.append(Entry(len(self.log) + 1, EPOCH, kind, data))
        self.leader.append(self.log[-1:])
        self.leader.end_iteration()
        results = self.leader.advance(len(self.log))
        for member in self.members.values():
            lag_s = self.r.choice([0, 0.002, 0.002, 0.05, 0.3])
            asyncio.get_running_loop().call_later(lag_s, member.iterate, len(self.log))
        return results[0][1] if results else None

    @property
    def primary(self):
        return next((member for member in self.members.values() if member.is_healthy), None)

    def write(self, op, *args):
        before = self.model.revision
        result = self._commit(Kind.COMMAND, pack([0, 0, 0, op, *args]))
        if op == "txn":
            ops = [Put(*one[1:3]) if one[0] == "put" else Delete(*one[1:]) for one in args[1]]
            self.model.do(Txn(success=ops))
        elif op == "raise":
            self._jump(before, max(before, args[0]))
        assert self.model.revision == self.leader.state.revision, (op, args, result)
        return result

    def change_identity(self):
        """Give the cluster a new identity, as bootstrap and `foodctl member survive` do."""
        listed = tuple(messages.Member(name, name) for name in NAMES)
        if self.log:
            self._jump(-1, self.model.revision + LOST_REVISIONS)
        self._commit(Kind.MEMBERS, pack_members(MemberList(len(self.log) + 1, f"c{len(self.log)}", listed)))

    def _jump(self, start, end):
        self.jumps.append((start, end))
        self.model.revision = self.model.visible = end

    def close(self):
        for one in (*self.gateways, *self.members.values()):
            one.stop()


class Member:
    def __init__(self, cluster, name, directory):
        self.cluster, self.name, self.directory = cluster, name, directory
        self.budget = LARGE._replace(history=cluster.r.choice([4_000, 15_000, 1 << 20, 1 << 20]))
        self.store = None
        self.fault = ""  # "cut off": it replies that it is not following; "frozen": it does not reply
        directory.mkdir()
        self.start()

    def start(self, by_snapshot=False):
        if self.store:
            return
        self.store = Store(self.directory, self.name, budget=self.budget)
        self.local = ReplicaState(self.store.recovered, "0", ENVIRONMENT, self.budget)
        if self.local.promise != EPOCH:
            self.local.promise_epoch(EPOCH)
        self.watches = CoreWatches(self.local)
        self.recover(by_snapshot)
        self._ticks = asyncio.create_task(self._tick())

    def recover(self, by_snapshot=False):
        self.fault, self.healthy_since = "", now()
        leader = self.cluster.leader
        if by_snapshot and leader.commit > self.local.commit:
            sender = SnapshotSender(leader.log.last, leader.log.members, leader.state.open_view())
            receiver = SnapshotReceiver(sender.at, sender.chunk(EPOCH, 0).data)
            self.local.stage(receiver.begin())
            while not sender.finished:
                self.local.stage(receiver.add(sender.chunk(EPOCH, receiver.next)))
            self.local.install(receiver.snapshot, receiver.finish())
        self.iterate(leader.commit)

    def stop(self):
        """Stop the member as if it were killed: unflushed changes are replayed at the next start."""
        if self.store:
            self._ticks.cancel()
            self.store.close()
            self.store = None

    @property
    def is_healthy(self):
        return bool(self.store) and not self.fault

    async def _tick(self):
        while True:
            await asyncio.sleep(ROUND_S)
            self.iterate()

    def iterate(self, commit=0):
        local = self.local
        if not self.store or self.fault == "frozen":
            return
        if commit > local.commit and not self.fault:
            local.append(self.cluster.log[local.log.last.index : commit])
            local.advance(commit)
        local.tick(now_ms())
        self.watches.tick(now_ms())
        self.watches.send_due_replies(now_ms(), -FRAME_BYTES_MAX if self.fault else now_ms())
        self.cluster.forgotten = max(self.cluster.forgotten, local.state.recent.since, local.state.compacted)
        ready = local.take_ready(now_ms())
        if ready.save:
            self.store.save(ready.save)
            self.store.history.delete_one_obsolete_file()
        for reply, result in ready.replies:
            reply(result)

    def receive(self, kind, body, reply):
        if not self.store or self.fault == "frozen":
            return
        if kind == "s":
            reply(self.local.query(body[0], body[1:]))
        elif self.fault:
            reply(NOT_FOLLOWING)
        else:
            self.watches.add(reply, body, now_ms(), GATEWAY)
            self.iterate()


class Channels:
    """An in-process replacement for food/aio/channels.py."""

    def __init__(self, cluster, own):
        self._cluster, self._own = cluster, cluster.members[own]
        self._finder = PrimaryFinder([own, *cluster.members])
        self.subscription = Subscription(self._subscribe)
        self._arrival = 0.0  # of the subscription's latest reply; the socket keeps them in order

    def _subscribe(self, frame):
        loop = asyncio.get_running_loop()
        attempt, kind, body = unpack(frame, FRAME_BYTES_MAX)

        def reply(result):
            self._arrival = max(self._arrival + 1e-6, now() + self._delay_s())
            if self._cluster.r.random() >= self._cluster.loss_chance:
                loop.call_at(self._arrival, self.subscription.on_reply, parse_reply(pack([attempt, *result])))

        loop.call_later(self._delay_s(), self._own.receive, kind, body, reply)
        return bool(self._own.store)

    async def run(self, request, timeout_s):
        if request.kind in "wr":
            return await self._at_primary(request)
        requester, replies = Requester(self._finder), asyncio.Queue()
        requester.submit(request, now(), timeout_s)
        while not (outcome := requester.expire(now())):
            if target := requester.due(now()):
                self._send(requester, target, replies)
            with suppress(TimeoutError):
                waits = requester.call.sent_to and not requester.call.compacted  # nothing is due before it is late
                async with asyncio.timeout(max(ROUND_S / 2, requester.call.late_at - now() if waits else 0)):
                    reply = await replies.get()
                if outcome := requester.receive(*reply, now()):
                    break
        if outcome.error:
            raise outcome.error
        return outcome.value

    def _send(self, requester, target, replies):
        member, later = self._cluster.members[target], asyncio.get_running_loop().call_later
        if not member.store:
            return requester.on_unsendable(now())
        attempt, kind, body = unpack(requester.frame(), FRAME_BYTES_MAX)
        requester.on_sent(target, now())

        def reply(result):
            later(self._delay_s(), replies.put_nowait, (target, pack([attempt, *result])))

        return later(self._delay_s(), member.receive, kind, body, reply)

    async def _at_primary(self, request):
        await asyncio.sleep(self._delay_s())
        primary = self._cluster.primary
        if primary is None:
            raise Unavailable("no primary")
        if request.kind == "w":
            status, value = self._cluster.write(request.op, *request.args)
        else:
            primary.iterate(len(self._cluster.log))
            status, value = primary.local.query(request.op, [*request.args])
        await asyncio.sleep(self._delay_s())
        if status:
            raise error_from_reply(status, value["text"], value, primary.name)
        return unpack(pack(value), FRAME_BYTES_MAX)

    def _delay_s(self):
        return self._cluster.r.choice([0.001, 0.001, 0.004, 0.03])


@functools.lru_cache  # gateways poll the status, and parsing it is slow
def parsed_status(**fields):
    primary = {"node": "n0", "voting": True, "answers": True, "role": "primary"}
    return parse(fields | {"primary": primary, "members": [primary]} if fields else None)


class NodeDaemons(Daemons):
    def __init__(self, cluster, own):
        self._own = own
        self._member, self._channels = cluster.members[own], Channels(cluster, own)

    async def status(self):
        if not self._member.is_healthy:
            return parsed_status()
        local = self._member.local
        return parsed_status(cluster=local.log.members.cluster, revision=local.state.revision)

    async def statuses(self):
        return []


class Gateway:
    """A gateway that restarts when the cluster's identity changes, as it would under its guardian."""

    def __init__(self, cluster, own):
        self._cluster, self._own = cluster, own
        self.watches = None  # while it listens
        self._task = asyncio.create_task(self._run())

    async def _run(self):
        while True:
            daemons = NodeDaemons(self._cluster, self._own)
            identity = Identity(daemons)
            await identity.wait_for_cluster()
            self.watches = Watches(daemons, identity, StreamMemory(self._cluster.r.choice([10_000, 1 << 30])))
            try:
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(identity.run())
                    tasks.create_task(self.watches.run())
            except* ClusterChanged:
                self._close()

    def _close(self):
        if self.watches:
            self.watches.feed.end_all(EtcdError(*STOPPED))
            self.watches._create = lambda stream, *_: stream.end(EtcdError(*STOPPED))
            self.watches = None

    def check(self):
        if self._task.done():
            self._task.result()

    def stop(self):
        self._task.cancel()
        self._close()

    def restart(self):
        self.check()
        self.stop()
        self._task = asyncio.create_task(self._run())

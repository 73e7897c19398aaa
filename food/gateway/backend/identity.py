"""What a gateway says about itself and its cluster: the header of each answer, the members, the status."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Any

from food.client.status import MemberStatus, NodeStatus, parse
from food.gateway.backend.connectivity import Connectivity
from food.gateway.backend.daemons import Daemons
from food.gateway.proto.errors import STOPPED, UNIMPLEMENTED, refuse_if
from food.gateway.proto.messages import Message

POLL_INTERVAL_S, POLL_RETRY_S, RETRY_S = 1.0, 0.2, 0.1
FRESH_S = 0.2  # a status takes longer only if the daemon is down, or very busy
NO_SPACE = 1  # AlarmType
ACTIVATE = 1  # AlarmAction
NO_ALARM_BY_HAND = UNIMPLEMENTED, "food: only a lack of space raises an alarm; to stop writes, disable the clone"
# Of etcd, whose behaviour this gateway has. kubeadm demands 3.5.24. tests/unit/gateway/backend/test_version.py lists
# what the number promises.
VERSION = "3.5.30"


class ClusterChanged(Exception):
    """The daemon belongs to another cluster now, whose revisions have nothing to do with those before."""


def etcd_id(text: str) -> int:
    """Etcd identifies members and clusters by numbers."""
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big") >> 1


def lacks_space(status: NodeStatus) -> bool:
    """Etcd's alarm NOSPACE: the store is at its quota, or this node's disk is full."""
    return bool(status.no_space or (status.usage and status.usage.full))


def is_ready(status: NodeStatus) -> bool:
    return status.reaches_primary and not status.importing


class Identity:
    def __init__(self, daemons: Daemons):
        self._daemons = daemons
        self.status: NodeStatus = parse(None)  # empty while the daemon does not answer
        self._last_answer = self.status
        self.connectivity = Connectivity(daemons)
        self.cluster = self.node = ""
        # The last known ones: Go's client forgets all addresses if there are none.
        self._members: Sequence[MemberStatus] = ()
        self.epoch = 0
        self.revision = 1  # the newest that this gateway knows
        self._fixed: Message = {}
        self.health_changed = asyncio.Event()  # wakes those who wait; it is never left set

    def header(self, revision: int = 0) -> Message:
        """`revision` defaults to the newest known one. Neither this nor the term ever falls: clients rely on that."""
        self.revision = max(self.revision, revision)
        return {**self._fixed, "revision": revision or self.revision, "raft_term": self.epoch}

    async def refresh(self) -> None:
        """Asks the daemon for its status. Raises ClusterChanged."""
        status = await self._daemons.status()
        if is_ready(status) != is_ready(self.status):
            self.health_changed.set()
            self.health_changed.clear()
        self.status = status
        self._remember(status)
        if self.cluster:
            await self.connectivity.on_status(status)
        if not status.cluster:
            return
        if status.cluster != self.cluster and self.cluster:
            raise ClusterChanged(f"cluster {self.cluster} has become {status.cluster}")
        self.cluster, self.node, self._members = status.cluster, status.node or "", status.stores
        self.epoch = max(self.epoch, status.epoch or 0)
        self.revision = max(self.revision, status.revision or 0)
        self._fixed = {"cluster_id": etcd_id(self.cluster), "member_id": etcd_id(self.node)}

    def _remember(self, status: NodeStatus) -> None:
        if status.node is not None:
            self._last_answer = status

    async def wait_for_cluster(self) -> None:
        """Waits until the daemon belongs to a cluster."""
        while not self.cluster:
            await self.refresh()
            await asyncio.sleep(0 if self.cluster else RETRY_S)

    async def run(self) -> None:
        while True:
            await self.refresh()
            await asyncio.sleep(POLL_INTERVAL_S if is_ready(self.status) else POLL_RETRY_S)

    async def _fresh(self) -> NodeStatus:
        """A client that has just been refused, or has just made room, expects to see that."""
        with suppress(TimeoutError):
            return await asyncio.wait_for(self._daemons.status(), FRESH_S)
        return self.status

    # --- The services Cluster and Maintenance ---

    async def members(self, url_of: Callable[[str, str], str], request: Message) -> Message:
        found = []
        for member in self._members:
            if member.voting or member.away:
                url = url_of(member.node, (member.endpoint or "").rpartition(":")[0])
                urls = [url] if url else []
                found.append({"ID": etcd_id(member.node), "name": member.node, "peerURLs": urls, "clientURLs": urls})
        return {"header": self.header(), "members": found}

    async def hash(self, request: Message) -> Message:
        """Equal on all nodes that have applied the same commands."""
        status = await self._daemons.status()
        refuse_if(status.state_hash is None, STOPPED)
        number = int(status.state_hash or "", 16) & 0xFFFF_FFFF or 1  # 0 would look as if there were none
        return {"header": self.header(status.revision or 0), "hash": number}

    async def describe(self, request: Message) -> Message:
        status = await self._fresh()
        self._remember(status)
        known = self._last_answer  # a store does not become empty because its daemon is down
        size = max(1, known.usage.size if known.usage else 0)  # etcdctl 3.6 divides by it
        last = known.last or 0
        found: dict[str, Any] = {
            "version": VERSION,
            "dbSize": size,
            "dbSizeInUse": size,
            "raftIndex": last,
            "raftAppliedIndex": last,
            "raftTerm": self.epoch,
        }
        leader = status.primary_node if status.reaches_primary else None
        found["leader"] = etcd_id(leader) if leader else 0
        alarm = f"memberID:{etcd_id(self.node)} alarm:NOSPACE " if lacks_space(status) else ""
        found["errors"] = [text for text in ("" if leader else "etcdserver: no leader", alarm, status.no_space) if text]
        return {"header": self.header(), **found}

    async def alarms(self, request: Message) -> Message:
        """There is only NOSPACE. It need not be disarmed, and cannot: it ends when there is space again."""
        refuse_if(request["action"] == ACTIVATE, NO_ALARM_BY_HAND)
        status = await self._fresh()
        refuse_if(status.node is None, STOPPED)  # an empty list would say that all is well
        alarm = {"memberID": etcd_id(self.node), "alarm": NO_SPACE}
        return {"header": self.header(), "alarms": [alarm] if lacks_space(status) else []}

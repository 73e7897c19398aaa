"""The calls HashKV and Defragment of etcd's service Maintenance. Each concerns this node alone."""

from __future__ import annotations

import asyncio

from food.conditions.refusals import Reason
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.gateway.proto.errors import FUTURE_REVISION, STOPPED, EtcdError, refuse_if
from food.gateway.proto.messages import Message
from food.shared import queries

NEVER_COMPACTED = -1
ASK_EVERY_S = 0.05


class Maintenance:
    def __init__(self, daemons: Daemons, identity: Identity):
        self._daemons, self._identity = daemons, identity

    async def hash_kv(self, request: Message) -> Message:
        """Of the keys with all their fields at a revision; 0 is the newest. etcd's covers its history, too."""
        newest, found, compacted = await self._daemons.query_local(queries.HASH)
        revision = reached = request["revision"] if request["revision"] > 0 else newest
        refuse_if(revision > newest, FUTURE_REVISION)
        while reached < newest:
            reached, changes = await self._daemons.query_local(queries.changes_hash(reached, newest))
            found ^= changes
        return {
            "header": self._identity.header(newest),
            "hash": found & 0xFFFF_FFFF,
            "compact_revision": compacted or NEVER_COMPACTED,
            "hash_revision": revision,
        }

    async def defragment(self, request: Message) -> Message:
        """Returns when this node's database file has shrunk. The daemon goes on if the client gives up."""
        refuse_if((await self._daemons.status()).revision is None, STOPPED)
        try:
            under_way = await self._daemons.query_local(queries.BEGIN_DEFRAGMENTING)
            while under_way:
                await asyncio.sleep(ASK_EVERY_S)
                under_way = await self._daemons.query_local(queries.DEFRAGMENTING)
        except EtcdError as error:
            if error.reason != Reason.UNKNOWN_OPERATION:  # an older daemon's file does not shrink
                raise
        return {"header": self._identity.header()}

"""The calls HashKV and Defragment of etcd's service Maintenance. Each concerns this node alone."""

from __future__ import annotations

from food.gateway.daemons import Daemons
from food.gateway.errors import FUTURE, STOPPED, refuse
from food.gateway.identity import Identity
from food.gateway.messages import Message

NEVER_COMPACTED = -1


class Maintenance:
    def __init__(self, daemons: Daemons, identity: Identity):
        self._daemons, self._identity = daemons, identity

    async def hash_kv(self, request: Message) -> Message:
        """Of the keys with all their fields at a revision; 0 is the newest. etcd's covers its history, too."""
        newest, found, compacted = await self._daemons.read_own("hash")
        revision = reached = request["revision"] if request["revision"] > 0 else newest
        refuse(revision > newest, FUTURE)
        while reached < newest:
            reached, changes = await self._daemons.read_own("hash", reached, newest)
            found ^= changes
        return {
            "header": self._identity.header(newest),
            "hash": found & 0xFFFF_FFFF,
            "compact_revision": compacted or NEVER_COMPACTED,
            "hash_revision": revision,
        }

    async def defragment(self, request: Message) -> Message:
        """Scripts call it so that deleted keys no longer count against the quota. In food they never do.

        So it is done if the daemon runs. The database file keeps its size, and food uses its free pages again.
        """
        status = await self._daemons.status()
        refuse(status.revision is None, STOPPED)
        return {"header": self._identity.header(status.revision or 0)}

"""Finds out whether a daemon could start from a database, without changing it or holding its values in memory."""

from __future__ import annotations

from hashlib import blake2b
from typing import Any

from food.core.memory_budget import LARGE
from food.core.raft.messages import Member
from food.core.state.machine import State
from food.core.state.rows import Row, StateBuilder
from food.daemon.storage.database import Database
from food.daemon.storage.segments import KEY, VALUE, Segments
from food.daemon.storage.store import Store


class TrialStart(Store):
    """A store that runs the checks of a start on an open, read-only database, and raises what they raise."""

    def __init__(self, db: Database):
        self.path, self.budget, self.low_memory, self._db = db.path, LARGE, True, db
        self._format = self._get_meta("format")
        self.store_id, self.starts = self._get_meta("store"), self._get_meta("starts")
        self._recover(Member("", self.store_id), self.starts)

    def _recover_state(self) -> State:
        builder, seen = StateBuilder(), set[int]()
        for fields in Segments(self._db).newest_first():
            digest = int.from_bytes(blake2b(fields[KEY], digest_size=12).digest())  # smaller than most keys
            if digest not in seen and fields[VALUE] is not None:
                row = Row.of(*fields)
                builder.hash ^= row.hash
                if row.lease:
                    builder.leased.setdefault(row.lease, set())
            seen.add(digest)
        state = State()
        self._restore_state(state, builder)
        return state

    def _put_meta(self, name: str, value: Any) -> None:
        pass

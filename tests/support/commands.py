"""Commands and log entries as a client and a primary would make them, for tests that need one or a few."""

from __future__ import annotations

from typing import Any

import msgpack

from food.core.raft.messages import Entry, Epoch, Kind
from food.core.state.commands import LOG_VERSION
from food.core.state.machine import Result, State
from food.core.state.rows import StateBuilder

FIRST_EPOCH = Epoch(1, "a")


def command(op: str, *arguments: Any, session: int = 0, seq: int = 0, done: int = 0) -> bytes:
    data: bytes = msgpack.packb([session, seq, done, op, *arguments])
    return data


def put(key: bytes = b"k", value: bytes = b"v") -> bytes:
    return command("put", key, value)


def put_entry(index: int, epoch: Epoch = FIRST_EPOCH, value: bytes = b"v") -> Entry:
    return Entry(index, epoch, Kind.COMMAND, put(b"k", value))


class Machine:
    """A state machine for tests. Calling it validates a command, as a primary does, and applies it."""

    def __init__(self, log_version: int = LOG_VERSION) -> None:
        self.state = State()
        if log_version > 1:
            self.state.raise_log_version(1, log_version)

    def __call__(self, op: str, *args: Any, session: int = 0, seq: int = 0, done: int = 0) -> Result:
        packed = command(op, *args, session=session, seq=seq, done=done)
        self.state.check(packed)
        return self.state.apply(self.state.applied + 1, packed)


def copy_of(state: State) -> State:
    """Rebuild a state from its rows and records, as a restart does."""
    builder, copy = StateBuilder(), State()
    builder.add_rows([(key, *row.stored) for key, row in state.rows.items()])
    builder.records = state.pack_records()
    copy.restore(state.applied, state.metadata, builder)
    return copy

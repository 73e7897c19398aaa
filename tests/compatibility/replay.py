"""Apply a log to the `State` of whichever food is importable. This must also work with the previous release.

As a program, it reads a log from stdin, and writes [food's version, outcomes] to stdout, both as msgpack.
"""

import sys

import msgpack

import food
from food.core.state.machine import State


def replay(log):
    """Yield, for each entry, its packed result, the packed records that it changed, the revision and the state hash.

    An entry is a command (bytes), a new log version (int) or the cluster ID (str). None resets the state.
    """
    state = State()
    for entry in log:
        index, result = state.applied + 1, None
        match entry:
            case None:
                state = State()
            case int():
                state.raise_log_version(index, entry)
            case str():
                state.set_session_base(entry)
            case bytes():
                result = state.apply(index, entry)
        yield [msgpack.packb(result), state.take_changes().records, state.revision, state.hash]


if __name__ == "__main__":
    outcomes = [*replay(msgpack.unpackb(sys.stdin.buffer.read()))]
    sys.stdout.buffer.write(msgpack.packb([food.__version__, outcomes]))

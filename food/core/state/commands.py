"""What a command looks like: its parts, their limits, and the first version of the log that may hold it.

A command is msgpack [session, seq, done, op, args…] (food/client/WIRE.md).

Every member must be able to apply every entry. So the log has a version, which the primary raises by an entry of its
own, once all members know the next one. Until then newer operations are refused.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgpack

from food.conditions.refusals import Reason
from food.core.state.callers import split_caller
from food.shared.unpack import unpack_one

KEY_BYTES_MAX = 1024
VALUE_BYTES_MAX = 1536 * 1024  # as in etcd. Only the primary checks it, so it is no part of the log's version
PARTS_MAX = 128  # in one list, so also the operations in one list of a transaction
RAISED_REVISION_MAX = 2**62  # leaves as many for writes
TTL_MS_MIN, TTL_MS_MAX = 1_000, 10**13  # of a lease
SCAN_MAX = 10_000  # keys in one page
GETS_MAX, GETS_VALUE_BYTES_MAX = 128, 16 * 1024  # keys in the query `gets`, and of each value that it shows
BATCHED_QUERIES_MAX = 4  # queries in one request, which all see the same state

# The newest version that this food can apply. Whatever changes the effect of a command needs a newer one, even another
# value of a limit that `State.apply` checks: else nodes of two versions of food come to different states.
LOG_VERSION = 4
# The primary raises the log to this version only for a command that needs it. Until then a node can go back.
ON_DEMAND_VERSION = 4
CLUSTER_SESSIONS_VERSION = 3  # from this version on, a session's number depends on the cluster, too
IMPORT_OPS = ("import_begin", "import_rows", "import_end", "import_give_up")  # food/core/state/imports.py
# The others are as old as version 1.
MIN_LOG_VERSION = {
    "txn": 2,
    "grant": 2,
    "revoke": 2,
    "compact": 2,
    "raise": 2,
    "auth": 4,
    **dict.fromkeys(IMPORT_OPS, 4),
}
# The table of users has its own bound.
NEED_NO_SPACE = ("open", "close", "del", "revoke", "compact", "raise", "auth", "import_end", "import_give_up")

# The types of each operation's arguments.
OPS: dict[str, list[type]] = {
    "open": [],
    "close": [int],
    "put": [bytes, bytes],
    "del": [bytes],
    "cas": [bytes, int, bytes],
    "txn": [list, list, list],
    "grant": [int, int],
    "revoke": [int],
    "compact": [int],
    "raise": [int],
    "auth": [str, list],  # food/core/state/users.py
    "import_begin": [str, int, int, int, int, bytes],
    "import_rows": [str, bytes, bytes],
    "import_end": [str],
    "import_give_up": [],
}

# The types of all parts of a well-formed command: one comparison checks them together.
_SHAPES: dict[str, list[type]] = {op: [int, int, int, str, *types] for op, types in OPS.items()}


class InvalidCommand(ValueError):
    """A command that is refused, and changes nothing. `code` is the answer's status.

    `reason` distinguishes the causes that share a code. Released clients and gateways match some of the texts instead;
    tests/unit/conditions/test_refusals.py pins those.
    """

    def __init__(self, code: str, text: str, reason: Reason | None = None):
        super().__init__(text)
        self.code = code
        self.fields = {"text": text, "reason": reason} if reason else {"text": text}  # the answer's value


class NeedsVersion(InvalidCommand):
    """A sound command for which the log must first be raised to ON_DEMAND_VERSION."""

    def __init__(self, what: str):
        super().__init__("refused", f"{what} need food 0.2.0 or newer on every member")


def decode(command: bytes) -> tuple[int, int, int, str, list[Any]]:
    """Splits a command into session, seq, done, op, args. Raises InvalidCommand, saying what is wrong."""
    try:
        parts = unpack_one(command, PARTS_MAX)
    except ValueError as error:
        if "max_array_len" in str(error):  # msgpack has no class for that
            text = f"a list in the command has more than {PARTS_MAX} items: split the transaction"
            raise InvalidCommand("too_large", text) from None
        raise InvalidCommand("bad_request", f"the command is not msgpack: {error}") from None
    # Nearly every command is well formed, and this finds that out faster than the `match` below.
    if (
        type(parts) is list
        and len(parts) > 3
        and type(parts[3]) is str
        and _SHAPES.get(parts[3]) == [*map(type, parts)]
    ):
        return parts[0], parts[1], parts[2], parts[3], parts[4:]
    match parts:
        # A bool counts as a number in front of the operation: older logs may hold such commands.
        case [int(session), int(seq), int(done), str(op), *args] if op in OPS:
            if [*map(type, args)] == OPS[op]:
                return int(session), int(seq), int(done), op, args
            expected = ", ".join(kind.__name__ for kind in OPS[op]) or "no arguments"
            raise InvalidCommand("bad_request", f"{op} takes {expected}")
    text = f"a command is [session, seq, done, op, args…], op one of {', '.join(OPS)}"
    raise InvalidCommand("bad_request", text, Reason.UNKNOWN_OPERATION)


def decode_committed(command: bytes) -> tuple[int, int, int, str, list[Any]]:
    """As `decode`, and faster: the primary checked the command before it entered the log. Skips its caller."""
    parts = msgpack.unpackb(split_caller(command)[1])
    return parts[0], parts[1], parts[2], parts[3], parts[4:]


def is_valid_gets(keys: Sequence[Any]) -> bool:
    """The arguments of the query `gets`."""
    return len(keys) <= GETS_MAX and {*map(type, keys)} == {bytes}


def check_key(key: bytes) -> None:
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        code, reason = ("too_large", Reason.KEY_SIZE) if key else ("bad_request", None)
        raise InvalidCommand(code, f"key of {len(key)} bytes: a key has 1 to {KEY_BYTES_MAX}", reason)


def check_value(value: bytes) -> None:
    if len(value) > VALUE_BYTES_MAX:
        text = f"value of {len(value)} bytes: a value has at most {VALUE_BYTES_MAX}; split it"
        raise InvalidCommand("too_large", text, Reason.VALUE_SIZE)


def needs_space(op: str, args: list[Any]) -> bool:
    """Whether a command may make the state larger. The others are allowed on a full disk."""
    return has_put(args[1:]) if op == "txn" else op not in NEED_NO_SPACE


def has_put(branches: Sequence[Any]) -> bool:
    """Whether a put is among a transaction's operations, nested ones included."""
    return any(op[0] == "put" or (op[0] == "txn" and has_put(op[2:])) for branch in branches for op in branch)


def revoke_command(lease: int) -> bytes:
    """The command with which a primary ends a lease."""
    command: bytes = msgpack.packb([0, 0, 0, "revoke", lease])
    return command

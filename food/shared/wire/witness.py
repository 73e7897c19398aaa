"""A cluster's record at its witness, and the calls with which a member reads and replaces it.

The witness only stores the record. food/core/two_nodes/witness.py decides what it may become.

Stored format: a cluster's record at its witness.
"""

from __future__ import annotations

from typing import NamedTuple

import msgpack

from food.shared.wire.unpack import is_uint63, unpack_one

NO_WITNESS = ""  # in place of a witness ID: the parameter is unset
UNKNOWN_WITNESS = "?"  # the parameter is set but its file cannot be used, or the parameters are not known yet
RECORD_ITEMS_MAX = 16
WRITE_SEEN_MS = 4_500  # reads that span this time show a write of any primary that reaches the witness


class Record(NamedTuple):
    """What the witness knows of one cluster. A new record is empty, and has the default values."""

    cluster: str = ""
    number: int = 0  # of a committed membership
    commit: int = 0  # a log index that was committed under that membership
    claimant: str = ""  # the store ID of the only member that may go on from that membership without its peer
    claimant_node: str = ""  # for messages


class WitnessCall(NamedTuple):
    """A linearizable read of the record, or a compare-and-set if `record` is given."""

    number: int
    witness: str  # the ID of the witness that must answer
    record: bytes | None = None
    revision: int = 0  # write only if the stored record still has this modification revision
    asks_alone_ms: bool = False  # the reply to this read is to have `alone_ms`


class WitnessReply(NamedTuple):
    """The stored record after a call, whether or not its comparison held, or the reason why the call failed."""

    number: int  # the call's
    record: bytes | None = None  # None if it is missing, or if the call failed
    revision: int = 0
    error: str = ""  # for operators; a call that failed may still take effect
    alone_ms: int = 0  # before a read, the cluster had made no call on another connection for this long; 0 if unknown


def pack_record(record: Record) -> bytes:
    packed: bytes = msgpack.packb(record)
    return packed


def unpack_record(data: bytes) -> Record:
    """Decode a record, ignoring fields that a newer release has appended; raise ValueError if it is malformed."""
    if not data:
        return Record()
    match unpack_one(data, RECORD_ITEMS_MAX):
        case [str(cluster), number, commit, str(claimant), str(node), *_] if is_uint63(number) and is_uint63(commit):
            return Record(cluster, number, commit, claimant, node)
    raise ValueError("malformed witness record: expected [cluster ID, membership number, commit index, store ID, node]")

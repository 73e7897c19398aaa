"""The protocol's terms and messages: values only, with no behaviour but order and equality.

food/daemon/net/wire.py turns them into frames. What they mean is in the other files of this package, and PROTOCOL.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple


class Epoch(NamedTuple):
    """One promotion. The number alone would not do: two candidates may pick the same one at the same time."""

    number: int
    candidate: str  # store of the member that leads this epoch, or tries to


class Position(NamedTuple):
    """How far a log goes. Of two logs the better one has the later last epoch, then the greater index (Raft 5.4.1)."""

    epoch: Epoch
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls


NO_EPOCH = Epoch(0, "")
START = Position(NO_EPOCH, 0)


class Member(NamedTuple):
    """A voter is a store, not a node: a node whose disk was replaced is another member."""

    node: str
    store: str


class MemberList(NamedTuple):
    """Who votes. `number` rises by one with every change. `cluster` is given at the founding."""

    number: int
    cluster: str
    members: tuple[Member, ...]
    away: tuple[str, ...] = ()  # nodes that one of two members went on without: they become members again by themselves
    replaces: tuple[str, ...] = ()  # former clusters, whose other stores an operator gave up: `foodctl member survive`

    @property
    def stores(self) -> tuple[str, ...]:
        return tuple(member.store for member in self.members)

    def node_of(self, store: str) -> str:
        """The name of a listed store's node; the store itself if it is not listed."""
        return next((member.node for member in self.members if member.store == store), store)

    def with_members(self, members: Iterable[Member], back: str = "") -> MemberList:
        """The next list: these members vote, and the node `back` is not away any more."""
        away = tuple(node for node in self.away if node != back)
        return self._replace(number=self.number + 1, members=tuple(members), away=away)


def incarnation(start: int, nonce: str) -> str:
    """Names one process of a store."""
    return f"{start}-{nonce}"


def start_number(incarnation: str) -> int:
    """Which start of its store a process is. 0 if the name does not say, as with food before the two-node mode."""
    number, dash, _ = incarnation.partition("-")
    return int(number) if dash and len(number) < 20 and number.isascii() and number.isdecimal() else 0


class Kind(IntEnum):
    """What an entry holds."""

    COMMAND = 0  # a client's command: food/core/state/machine.py
    BARRIER = 1  # begins an epoch, after its member list if it has one; data for operators: food/core/promotions.py
    MEMBERS = 2  # a member list: `pack_members`; a founder's or survivor's begins its epoch
    VERSION = 3  # from here on the log may hold newer operations: `pack_version`, food/core/state/commands.py


# Every entry is compared with these. Plain numbers compare three times as fast as an enum.
COMMAND, MEMBERS, VERSION = int(Kind.COMMAND), int(Kind.MEMBERS), int(Kind.VERSION)


class Entry(NamedTuple):
    index: int  # type: ignore[assignment]  # as above
    epoch: Epoch
    kind: int
    data: bytes


# --- All the time: who answers, and who could be promoted ---


class Poll(NamedTuple):
    """A question that asks for no promise. An answer counts only for the process that asked: its `incarnation`."""

    incarnation: str
    round: int


class Verdict(IntEnum):
    """What the node that answers believes of the process that asked (food/core/pair.py)."""

    RUNNING = 0
    TERMINATED = 1  # it holds a proof of its end
    EVICTED = 2  # and has acted upon it


class PollReply(NamedTuple):
    """What a node says of itself when asked. An older food sends no field that has a default."""

    incarnation: str  # of the process that asked
    round: int
    promise: Epoch
    last: Position
    commit: int
    membership_number: int  # of the member list that rules there; 0 before the founding
    nodes: tuple[str, ...]  # that it would found the cluster with, sorted
    role: str
    score: int | None
    matched: bool  # its log equals the current primary's, as far as it knows that one
    role_age_ms: int  # how long it has had this role
    starts: int  # of its store; 0 until the process that asks has said what it remembers of that store
    own_incarnation: str  # of the process that answers
    known_start: tuple[int, str] | None  # starts and incarnation that it last knew of the store that asks
    verdict: int = 0  # a Verdict
    alone: bool = False  # its list has no other member, and names the node that asks as away
    failover_blocker: str = ""  # why it could not go on if another member's node were lost now
    # Sizes of the store: food/core/quota.py
    quota: int = 0  # what its memory allows
    low_memory_quota: int | None = None  # what it allows for now, if its process is short of memory
    refused_bytes: int = 0  # the growth of the write that was refused last, while there is no room for it
    independent: bool = False  # it reaches a majority without the node that asks
    conditions: tuple[tuple[str, str], ...] = ()  # the kind and text of each of `Environment.conditions`
    # Codes from food/conditions/catalog.py. They trail, because released daemons accept no other shape of the above.
    failover_blocker_code: str = ""
    condition_codes: tuple[str, ...] = ()


class Digest(NamedTuple):
    """Comes with each Answer: hashes of the sender's state, at indexes where other nodes keep theirs as well."""

    hashes: tuple[tuple[int, int], ...]  # (applied index, the state's hash there)
    votes: bool  # a store whose state diverged neither seals nor acknowledges


class SupportedVersion(NamedTuple):
    """Comes with each Answer until the log has this version: the newest that the sender can apply."""

    log_version: int


class Goodbye(NamedTuple):
    """The last message of a process that was stopped in order: it does nothing any more."""

    incarnation: str


# --- Promotion ---


class Seal(NamedTuple):
    """Asks for a durable promise to refuse epochs older than this one."""

    epoch: Epoch


class Sealed(NamedTuple):
    """The promise, which is durable by now, and how far the sender's log goes."""

    epoch: Epoch
    last: Position
    membership_number: int  # unused, but older versions refuse the message without it
    nodes: tuple[str, ...]


class Refused(NamedTuple):
    """The receiver's epoch is older than the one that the sender promised."""

    promise: Epoch
    led: bool  # the sender knows that a primary leads that epoch


# --- Replication ---


class Append(NamedTuple):
    """Published by the primary. `entries` follow directly after `prev`."""

    epoch: Epoch
    prev: Position
    entries: tuple[Entry, ...]
    commit: int


class Heartbeat(NamedTuple):
    """Published by the primary. A published message may be lost silently: `last` shows a backup what it missed."""

    epoch: Epoch
    last: Position
    commit: int
    round: int  # the newest round of reads


class Ack(NamedTuple):
    """The sender's log is durable and equals this epoch's primary's up to `matched`. It may hold more."""

    epoch: Epoch
    matched: int
    round: int


class Fetch(NamedTuple):
    """Asks the primary, or a donor during a promotion, for the entries after this index."""

    epoch: Epoch
    after: int


class FetchReply(NamedTuple):
    """Answers Fetch with a piece of the log."""

    epoch: Epoch
    prev: Position
    entries: tuple[Entry, ...]
    commit: int


class FetchChunk(NamedTuple):
    """Asks for piece `number` of the snapshot that was taken at `at`."""

    epoch: Epoch
    at: Position
    number: int


class Chunk(NamedTuple):
    """A piece of a snapshot. Answers FetchChunk, and Fetch when the entries were compacted away."""

    epoch: Epoch
    at: Position
    number: int
    final: bool
    data: bytes


Message = (
    Poll
    | PollReply
    | Digest
    | SupportedVersion
    | Goodbye
    | Seal
    | Sealed
    | Refused
    | Append
    | Heartbeat
    | Ack
    | Fetch
    | FetchReply
    | FetchChunk
    | Chunk
)

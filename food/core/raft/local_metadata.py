"""What a store records about itself and its peers outside the replicated log, and the form in which it is saved."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from food.core.raft.messages import Position

# The stored form: (number, text) by key. Releases read each other's rows, so neither the keys nor the pairs may change.
MetadataRows = dict[str, tuple[int, str]]
EMPTY_ROW = (0, "")  # means the same as a missing row


class Start(NamedTuple):
    """One start of a store's daemon."""

    number: int = 0  # the store's start count
    incarnation: str = ""


class NodeName(NamedTuple):
    """The name of a store's node, and the start at which the store recorded it."""

    start: int = 0
    name: str = ""


class MembershipId(NamedTuple):
    number: int = 0
    cluster: str = ""


class DivergenceRecord(NamedTuple):
    """The log index at which a state was found to be wrong, and the node that it differed from."""

    log_index: int = 0
    node: str = ""


class LogEnd(NamedTuple):
    """How far a log is known to have reached. If the epoch number is 0, only the index is known."""

    epoch_number: int
    log_index: int

    def is_reached_by(self, last: Position) -> bool:
        """Return whether a log that ends at `last` is at least as up to date."""
        if not self.epoch_number:
            return last.index >= self.log_index
        return (last.epoch.number, last.index) >= self


class LocalMetadata(NamedTuple):
    """One store's durable metadata. `ReplicaState.save_metadata` replaces it."""

    own_starts: Mapping[int, str]  # by start count: the incarnation (protocol.md, M8)
    peer_starts: Mapping[str, Start]  # by store: the last start that this store has seen (M8)
    peer_quotas: Mapping[str, int]  # by node: the bytes that its memory allows, if that is less than here (Q5)
    node: NodeName  # M8
    diverged: DivergenceRecord  # D6
    confirmed: MembershipId  # the membership of two that this store may claim at the witness (T21)
    renounced: MembershipId  # the last membership that this store has renounced (T18)
    closed_cluster: str  # the cluster that `survive` created, once the witness's record has belonged to it (T17)
    lost_saves: LogEnd | None  # set from a loss of saves until the store has caught up: its log's former end (M11)
    last_lost_start: int  # the lost saves may have had the records of the starts up to this one (M11)
    commit_conflict: DivergenceRecord  # the commit index, and the primary that lacked some of those entries (L8)
    pending_fencings: tuple[tuple[int, int], ...]  # each with its checksum, and its age in minutes (O9)
    unknown_rows: MetadataRows  # a newer release wrote them, and will need them again

    @classmethod
    def from_rows(cls, store: str, rows: MetadataRows) -> LocalMetadata:
        """Decode the metadata of the store with the ID `store` from its saved rows, each a (number, text) pair."""
        undecoded = dict(rows)  # what remains in the end is from a newer release, and must be saved again unchanged

        def take(name: str) -> tuple[int, str]:
            return undecoded.pop(f"{store} {name}", EMPTY_ROW)

        own_starts, peer_starts, peer_quotas = {}, {}, {}
        for key, (number, text) in rows.items():
            if key == f"{store} {number}":  # a start of our own daemon: (its number, the ID of that run)
                own_starts[number] = text
            elif key.endswith(" quota"):  # "NODE quota": (bytes, "")
                peer_quotas[key.removesuffix(" quota")] = number
            elif " " not in key:  # the key is a peer's store ID, and the row is the last start seen of that peer
                peer_starts[key] = Start(number, text)
            else:
                continue
            del undecoded[key]
        lost_index, lost_epoch = take("lost saves")
        _, closed_cluster = take("closed")
        last_lost_start, _ = take("lost start")
        _, fencings_text = take("pending fencings")
        return cls(
            own_starts=own_starts,
            peer_starts=peer_starts,
            peer_quotas=peer_quotas,
            node=NodeName(*take("node")),
            diverged=DivergenceRecord(*take("diverged")),
            confirmed=MembershipId(*take("confirmed")),
            renounced=MembershipId(*take("renounced")),
            closed_cluster=closed_cluster,
            lost_saves=LogEnd(int(lost_epoch), lost_index) if lost_epoch else None,
            last_lost_start=last_lost_start,
            commit_conflict=DivergenceRecord(*take("conflict")),
            pending_fencings=_parse_pairs(fencings_text),
            unknown_rows=undecoded,
        )

    def to_rows(self, store: str) -> MetadataRows:
        """Encode this metadata for the disk, as a (number, text) row for each key. Empty rows are left out.

        `store` is the ID of this node's database. Each start of its daemon has a number and an ID, the incarnation.
        """
        fencings_text = " ".join(f"{fencing}:{age}" for fencing, age in self.pending_fencings)
        rows: MetadataRows = {
            **self.unknown_rows,
            **{f"{store} {number}": (number, incarnation) for number, incarnation in self.own_starts.items()},
            **self.peer_starts,
            **{f"{node} quota": (quota, "") for node, quota in self.peer_quotas.items()},
            f"{store} node": self.node,
            f"{store} diverged": self.diverged,
            f"{store} confirmed": self.confirmed,
            f"{store} renounced": self.renounced,
            f"{store} closed": (0, self.closed_cluster),
            f"{store} lost start": (self.last_lost_start, ""),
            f"{store} conflict": self.commit_conflict,
            f"{store} pending fencings": (0, fencings_text),
        }
        if lost := self.lost_saves:
            rows[f"{store} lost saves"] = lost.log_index, str(lost.epoch_number)
        return {key: (number, text) for key, (number, text) in rows.items() if (number, text) != EMPTY_ROW}

    def rows_changed_since(self, former: LocalMetadata, store: str) -> MetadataRows:
        """Return the rows to write over those of `former`."""
        old, new = former.to_rows(store), self.to_rows(store)
        return {key: new.get(key, EMPTY_ROW) for key in old | new if old.get(key) != new.get(key)}


def _parse_pairs(text: str) -> tuple[tuple[int, int], ...]:
    """Parse pairs of numbers, such as "7:1 9:15"."""
    pairs = (word.split(":") for word in text.split())
    return tuple((int(first), int(second)) for first, second in pairs)

"""Abstract a world, so that the search can tell a new situation from a known one. No oracle depends on this.

Numbers appear only as ranks, and the nodes are unordered.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from food.core.raft.local_metadata import MembershipId
from food.core.raft.messages import Ack, Digest, Heartbeat, MemberList, Poll, PollReply, Position, SupportedVersion
from food.shared.wire.witness import Record, unpack_record
from search.node import Node
from search.world import World

PERIODIC_MESSAGES = frozenset({Poll, PollReply, Digest, SupportedVersion, Heartbeat, Ack})


class Fingerprint(NamedTuple):
    """The parts of a world's abstraction, from coarse to fine."""

    rights: Any  # who votes, who may continue alone, and whether a lock is held
    logs: Any
    processes: Any
    in_flight: Any

    @property
    def durable(self) -> tuple[Any, Any]:
        return self.rights, self.logs


class NodeFacts(NamedTuple):
    """What matters of one node, still with its numbers."""

    committed: MemberList | None
    latest: MemberList | None
    last: Position
    commit: int
    promise: int
    marks: tuple[int, ...]  # the membership numbers in its local metadata
    is_permitted: bool  # to continue alone, as far as a witness is concerned
    process: tuple[Any, ...]
    pending: tuple[Any, ...]


class Fingerprinter:
    """Computes the fingerprints of one world while it changes."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._facts = {name: _facts(node) for name, node in world.nodes.items()}
        self._records = dict(world.witnesses.records)
        self._ranked = self._rank()

    def after_action(self, name: str) -> Fingerprint:
        """Return the fingerprint after an action of the named node."""
        world = self._world
        facts = _facts(world.nodes[name])
        if facts != self._facts[name] or world.witnesses.records != self._records:
            self._facts[name], self._records = facts, dict(world.witnesses.records)
            self._ranked = self._rank()
        return self.current()

    def current(self) -> Fingerprint:
        rights, logs, processes, pending = self._ranked
        nodes = self._world.nodes.values()
        in_flight = {type(message) for node in nodes for queue in node.inbox.values() for _, message in queue}
        return Fingerprint(rights, logs, processes, (pending, frozenset(in_flight - PERIODIC_MESSAGES)))

    def _rank(self) -> Fingerprint:
        world, all_facts = self._world, self._facts.values()
        lists = [members for facts in all_facts for members in (facts.committed, facts.latest) if members]
        record = _witness_record(world, lists)
        numbers = sorted({members.number for members in lists})
        recorded_rank = sum(number <= record.number for number in numbers)
        epochs = sorted({facts.last.epoch.number for facts in all_facts})
        promises = sorted({*epochs, *(facts.promise for facts in all_facts)})
        positions = sorted({facts.last for facts in all_facts})
        best_log = max((node.local.log for node in world.nodes.values()), key=lambda log: log.last)
        ranked = []
        for name, facts in self._facts.items():
            node = world.nodes[name]
            needs_snapshot = facts.last.index < best_log.base.index
            rights = (
                _membership(facts.committed, node, numbers),
                _membership(facts.latest, node, numbers),
                tuple(bool(facts.committed) and mark == facts.committed.number for mark in facts.marks),
                record.claimant == node.local.store,
                facts.is_permitted,
            )
            log = (
                world.lacks_write(node),
                not needs_snapshot and not best_log.has(facts.last),
                epochs.index(facts.last.epoch.number),
                len(node.local.voters) > 2 and facts.promise < promises[-1],  # in a pair, every election needs both
            )
            process = (*facts.process, promises.index(facts.promise), facts.commit < facts.last.index)
            ranked.append((rights, log, process, (*facts.pending, positions.index(facts.last), needs_snapshot)))
        all_rights, logs, processes, pending = zip(*sorted(ranked), strict=True)
        return Fingerprint((all_rights, world.clients.holds_lock), (logs, recorded_rank), processes, pending)


def _membership(members: MemberList | None, node: Node, numbers: list[int]) -> tuple[Any, ...]:
    if members is None:
        return ()
    is_member, is_configured = node.disk.member in members.members, members.witness == node.witness_parameter
    has_record = members.witness in node.world.witnesses.records
    return numbers.index(members.number), len(members.members), is_member, is_configured, has_record


def _witness_record(world: World, lists: list[MemberList]) -> Record:
    stored = lists and world.witnesses.records.get(max(lists).witness)
    return unpack_record(stored[0]) if stored else Record()


def _facts(node: Node) -> NodeFacts:
    core, local, status = node.core, node.local, node.pacemaker.status
    members = local.committed_members
    process: tuple[Any, ...] = (False,)
    pending: tuple[Any, ...] = (status.off, status.process is None)
    if node.is_up:
        peer = core.pair.paired_peer()
        process = (
            True,
            core.role,
            core.primary is not None,
            core.backup is not None,
            peer is not None,
            bool(peer and core.pair.termination_cause(peer)) or core.pair.missing_peer() is not None,
            core.witness.offered_id == node.witness_parameter,
        )
        pending += (core.promoted, bool(node.witness_reply), bool(node.delayed), node.world.clients.holds_lock)
    return NodeFacts(
        members,
        local.log.members,
        local.log.last,
        local.commit,
        local.promise.number,
        tuple([field.number for field in local.metadata if type(field) is MembershipId]),
        bool(members and members.witness and core.witness.permits(members)),
        process,
        pending,
    )

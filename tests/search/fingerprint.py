"""Abstract a world, so that the search can tell a new situation from a known one. No oracle depends on this.

Numbers appear only as ranks, and the nodes are unordered.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from food.core.environment import Promotability
from food.core.raft.local_metadata import MembershipId
from food.core.raft.messages import Ack, Digest, Heartbeat, MemberList, Poll, PollReply, Position, SupportedVersion
from food.shared.wire.witness import Record
from search.node import Node
from search.world import World

PERIODIC_MESSAGES = frozenset({Poll, PollReply, Digest, SupportedVersion, Heartbeat, Ack})


class Fingerprint(NamedTuple):
    """The parts of a world's abstraction, from coarse to fine."""

    rights: Any  # who votes, who may continue alone, whether a lock is held, and whether there is load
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
    is_incomplete: bool  # it has lost saves
    is_eligible: bool  # for a takeover, as far as its parameter, bans and disk space are concerned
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
        record = world.witness_record(max(lists)) if lists else Record()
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
                facts.is_incomplete,
            )
            log = (
                world.lacks_write(node),
                facts.is_eligible,
                not needs_snapshot and not best_log.has(facts.last),
                epochs.index(facts.last.epoch.number),
                len(node.local.voters) > 2 and facts.promise < promises[-1],  # in a pair, every election needs both
            )
            process = (*facts.process, promises.index(facts.promise), facts.commit < facts.last.index)
            ranked.append((rights, log, process, (*facts.pending, positions.index(facts.last), needs_snapshot)))
        all_rights, logs, processes, pending = zip(*sorted(ranked), strict=True)
        clients = world.clients.holds_lock, world.is_overloaded
        return Fingerprint((all_rights, clients), (logs, recorded_rank), processes, pending)


def _membership(members: MemberList | None, node: Node, numbers: list[int]) -> tuple[Any, ...]:
    if members is None:
        return ()
    is_member, is_configured = node.disk.member in members.members, members.witness == node.witness_parameter
    has_record = members.witness in node.world.witnesses.records
    return numbers.index(members.number), len(members.members), is_member, is_configured, has_record


def _leases(node: Node) -> tuple[Any, ...]:
    """Return the kinds of leases that a node has: by their owners, and by what a primary's timers say."""
    kinds, primary = set(), node.core.primary
    for lease_id, lease in node.local.state.leases.items():
        timer = "none"
        if primary and (countdown := primary.leases._countdowns.get(lease_id)):
            timer = "early" if countdown.expires_ms - node.now_ms > lease.ttl_ms // 2 else "late"
            timer = "revoked" if countdown.revoked else timer
        kinds.add((bool(lease.owner.boot), lease.owner.boot == node.boot, lease.owner.has_renewed, timer))
    return tuple(sorted(kinds))


def _reads(node: Node) -> tuple[bool, ...]:
    """Return whether a node has seen a read round in its role, and whether reads wait for one."""
    if primary := node.core.primary:
        return bool(primary._read_round), bool(primary._reads_sent)
    return (bool(node.core.backup and node.core.backup._round),)


def _watches(node: Node) -> tuple[bool, ...]:
    """Return whether some watcher is ahead of its node, and whether one is behind the node's history."""
    state, revisions = node.local.state, [watch.after for watch in node.watchers.all]
    return max(revisions) > state.revision, min(revisions) < state.recent.since


def _facts(node: Node) -> NodeFacts:
    core, local, status = node.core, node.local, node.pacemaker.status
    members, environment = local.committed_members, core.environment
    process: tuple[Any, ...] = (False,)
    pending: tuple[Any, ...] = (status.off, status.process is None, node.world.is_overloaded)
    if node.is_up:
        peer = core.pair.paired_peer()
        process = (
            True,
            core.role,
            # Without the parameter, being armed has no effect.
            core.leadership.state.name if environment.takeover_ms else str(core.primary is not None),
            core.raft.lost_saves.votes,
            core.backup is not None,
            core.hold.is_active,
            peer is not None,
            bool(peer and core.pair.termination_cause(peer)) or core.survivor.missing_peer() is not None,
            core.witness.offered_id == node.witness_parameter,
            _leases(node),
        )
        pending += (
            core.leadership.promoted,
            bool(node.witness_reply),
            bool(node.delayed),
            core.silence.down_peer is not None,
            _reads(node),
            _watches(node),
        )
        pending += (local.commit < local.commit_target, bool(core.primary and core.primary.bulk_writes.deferred))
    return NodeFacts(
        members,
        local.log.members,
        local.log.last,
        local.commit,
        local.promise.number,
        tuple([field.number for field in local.metadata if type(field) is MembershipId]),
        bool(members and members.witness and core.witness.permits(members)),
        core.raft.lost_saves.is_incomplete,
        bool(environment.takeover_ms)
        and environment.promotability is Promotability.ALLOWED
        and not environment.no_space,
        process,
        pending,
    )

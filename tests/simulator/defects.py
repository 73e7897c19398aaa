"""Seeded defects. Each removes one rule of protocol.md, to show that the tests detect it.

A defect is a context manager that patches the product's code while it is active.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any
from unittest.mock import patch

from food.conditions.catalog import Code
from food.core import replica
from food.core.failover import promotion_score
from food.core.failover.leadership import Leadership
from food.core.failover.promotion_score import SCORE_IN_SYNC, DesiredScore
from food.core.failover.silence import Silence
from food.core.integrity import memory_scrubber, repair
from food.core.iteration import Shell
from food.core.raft import membership as members
from food.core.raft import quorum
from food.core.raft.divergence import Divergence
from food.core.raft.local_metadata import DivergenceRecord
from food.core.raft.log import Log, pack_members
from food.core.raft.membership import MembershipChange
from food.core.raft.messages import (
    START,
    Ack,
    Chunk,
    Entry,
    Epoch,
    Fetch,
    FetchChunk,
    FetchReply,
    Heartbeat,
    Kind,
    Member,
    MemberList,
    Message,
    PollReply,
    Position,
    Sealed,
    Verdict,
)
from food.core.raft.peers import Peer, Peers
from food.core.raft.ready import Ready, Save
from food.core.raft.replica_state import Recovered, ReplicaState
from food.core.raft.snapshot import StagedChunk
from food.core.raft_node import RaftNode
from food.core.replica import Replica, StoreUnusable
from food.core.requests.watches import Watches
from food.core.roles.backup import Backup
from food.core.roles.candidate import Candidate
from food.core.roles.primary import PendingRead, Primary
from food.core.roles.probation import Probation
from food.core.roles.transitions import TRANSITIONS, Event, RoleState
from food.core.roles.two_members import MembershipUpdater
from food.core.state import kept_results, transaction
from food.core.state.commands import decode_committed
from food.core.state.lease_clock import Countdown, LeaseClock
from food.core.state.leases import FrozenRecords
from food.core.state.machine import Result, Session, State
from food.core.state.recent_changes import RecentChanges
from food.core.state.rows import Row
from food.core.two_nodes.pair import Pair
from food.core.two_nodes.peer_checks import ABSENT_MS, PeerChecks
from food.core.two_nodes.proof import Baseline, PeerCheck, ProcessId, Termination, TerminationProofs
from food.core.two_nodes.survivor import Survivor
from food.daemon.health.score_reason import explain
from food.daemon.scrub import scrubber
from simulator import node as sim_node
from simulator.disk import Disk

Defect = Callable[[], Any]
DEFECTS: dict[str, Defect] = {}


def any_reply_counts():
    """Let a peer that answers polls hold writes up (O14)."""
    return patch.object(Probation, "is_member_holding_writes_up", lambda *_: False)


def no_probation():
    """Readmit a dropped peer at once (O15)."""
    return patch.object(Probation, "node", lambda *_: "")


def probation_never_ends():
    return patch.object(Probation, "node", lambda self, _: self._dropped.member.node if self._dropped else "")


@contextmanager
def stepping_down_disarms(states):
    """Disarm a node that steps down from one of these states, until it has heard a primary again (O2).

    A peer's failure would otherwise arm it again at once.
    """

    def on_step_down(original, self, why):
        if self.state in states:
            self._silence.was_disarmed = True
        return original(self, why)

    def has_reason_to_arm(original, self, now_ms):
        if self.has_just_heard_primary:
            self.was_disarmed = False
        return not getattr(self, "was_disarmed", False) and original(self, now_ms)

    with (
        patch.dict(TRANSITIONS[Event.STEP_DOWN], dict.fromkeys(states, RoleState.BACKUP)),
        replaced(Leadership, "on_step_down", on_step_down),
        replaced(Silence, "has_reason_to_arm", has_reason_to_arm),
    ):
        yield


def replaced(target: Any, name: str, replacement: Callable[..., Any]) -> Any:
    """Return a context manager that replaces `target.name`. `replacement` gets the original as its first argument."""
    original = getattr(target, name)
    function = original.fget if isinstance(original, property) else original

    def changed(*args: Any, **kwargs: Any) -> Any:
        return replacement(function, *args, **kwargs)

    return patch.object(target, name, property(changed) if isinstance(original, property) else changed)


def defect(target: Any, name: str) -> Callable[[Callable[..., Any]], Defect]:
    """Return a decorator that registers a replacement for `target.name` as a defect."""

    def register(replacement: Callable[..., Any]) -> Defect:
        def applied() -> Any:
            return replaced(target, name, replacement)

        DEFECTS[replacement.__name__] = applied
        return applied

    return register


def defect_of_several(build: Callable[[], Sequence[Any]]) -> Defect:
    """Register a defect made of several replacements, for a rule that is enforced in more than one place."""

    @contextmanager
    def applied() -> Iterator[None]:
        with ExitStack() as stack:
            for context in build():
                stack.enter_context(context)
            yield

    DEFECTS[build.__name__] = applied
    return applied


# --- Epochs and seals ---


@defect(quorum, "majority")
def half_is_enough_for_even_lists(original: Any, stores: Collection[str]) -> int:
    return (len(stores) + 1) // 2


@defect(RaftNode, "_on_seal")
def same_number_promised_twice(original: Any, self: RaftNode, sender: Member, epoch: Epoch, now_ms: int) -> None:
    promise = self.local.promise
    if epoch.number == promise.number and epoch > promise:
        self.local.promise = Epoch(promise.number - 1, "")
    original(self, sender, epoch, now_ms)


@defect(ReplicaState, "promise_epoch")
def promise_not_saved(original: Any, self: ReplicaState, epoch: Epoch) -> None:
    original(self, epoch)
    self._save.promise = None


@defect(Replica, "__init__")
def restart_keeps_leading(original: Any, self: Replica, own: ReplicaState, now_ms: int) -> None:
    original(self, own, now_ms)
    if own.promise.candidate == own.store and own.log.members:
        self.raft.primary = Primary(own, own.promise, now_ms)
        self.role_machine.state = RoleState.PRIMARY
        self.primary.begin(None)


@defect(RaftNode, "_on_seal")
def sealed_without_stepping_down(original: Any, self: RaftNode, sender: Member, epoch: Epoch, now_ms: int) -> None:
    kept = self.primary
    self.primary = None
    original(self, sender, epoch, now_ms)
    self.primary = kept


@defect(Replica, "step")
def rolled_back_store_votes(original: Any, self: Replica, sender: Member, message: Message, now_ms: int) -> None:
    with suppress(StoreUnusable):
        original(self, sender, message, now_ms)


@defect(Replica, "_on_poll")
def polling_peer_not_checked(original: Any, self: Replica, sender: Member, poll: Any, now_ms: int) -> None:
    """Skip the check of a polling peer, so that a copied store overwrites the record of the real one undetected."""
    heard = self.peers.known
    self.peers.known = {sender.store: Peer(sender, poll, -1_000_000), **heard}
    original(self, sender, poll, now_ms)
    self.peers.known = heard


@defect(RaftNode, "_is_own_store_verified")
def unlisted_store_votes_at_once(original: Any, self: RaftNode, sender: Member) -> bool:
    return not self.local.is_voter or bool(original(self, sender))


@defect(quorum, "has_majority")
def seal_quorum_below_majority(original: Any, stores: Collection[str], present: Collection[str]) -> bool:
    """Let two of four members seal, on the grounds that three hold every committed entry."""
    return sum(store in present for store in stores) >= len(stores) - quorum.majority(stores) + 1


@defect(RaftNode, "_follow_primary")
def older_epochs_followed(original: Any, self: RaftNode, sender: Member, epoch: Epoch, now_ms: int) -> Any:
    if epoch.number >= self.local.promise.number or self.primary or self.candidate:
        return original(self, sender, epoch, now_ms)
    self.backup = self.backup or Backup(self.local, sender, epoch, now_ms)
    return self.backup


@defect(Replica, "step")
def acks_of_other_epochs_counted(original: Any, self: Replica, sender: Member, message: Message, now_ms: int) -> None:
    if isinstance(message, Ack) and self.primary:
        message = message._replace(epoch=self.primary.epoch)
    original(self, sender, message, now_ms)


@defect(RaftNode, "_on_fetched")
def replies_of_other_epochs_accepted(
    original: Any, self: RaftNode, sender: Member, message: FetchReply | Chunk, now_ms: int
) -> None:
    original(self, sender, message._replace(epoch=self.local.promise), now_ms)


@defect(Candidate, "_request_votes_if_ready")
def own_seal_counted_before_its_save(original: Any, self: Candidate, now_ms: int) -> None:
    before = self.epoch
    original(self, now_ms)
    if self.epoch != before:
        self.on_saved(now_ms)


@defect(Candidate, "_has_enough_replies")
def sealed_without_polling(original: Any, self: Candidate, stores: set[str], now_ms: int) -> bool:
    return True


@defect(RaftNode, "_send_refused")
def refusal_not_sent(original: Any, self: RaftNode, sender: Member) -> None:
    return None


@defect(Leadership, "deposed")
def deposition_not_reported(original: Any, self: Leadership) -> bool:
    return False


@defect(Peers, "_remember_start")
def starts_of_others_forgotten(original: Any, self: Peers, *args: Any) -> None:
    return None


@defect(Peers, "_was_incarnation")
def only_starts_compared(original: Any, self: Peers, starts: int, incarnation: str) -> bool:
    """Compare only the start counts, so that an older copy passes after enough restarts."""
    return starts <= self._local.starts


# --- Promotion ---


@defect(Candidate, "tick")
def promotion_never_times_out(original: Any, self: Candidate, now_ms: int) -> None:
    self.deadline_ms, self._majority_ms = now_ms + 1, now_ms
    original(self, now_ms)


@defect(promotion_score, "backup_score")
def learner_shows_a_score(original: Any, *args: Any) -> Any:
    desired: DesiredScore = original(*args)
    return desired._replace(score=SCORE_IN_SYNC) if explain(desired.reason, "").code is Code.LEARNER else desired


class ByLength(Position):
    """A position that wrongly compares by index first."""

    def __le__(self, other: Any) -> bool:
        return (self.index, self.epoch) <= (other.index, other.epoch)

    def __lt__(self, other: Any) -> bool:
        return (self.index, self.epoch) < (other.index, other.epoch)

    def __gt__(self, other: Any) -> bool:
        return (self.index, self.epoch) > (other.index, other.epoch)


@defect(Candidate, "on_sealed")
def longest_log_adopted(original: Any, self: Candidate, sender: Member, sealed: Sealed, now_ms: int) -> None:
    original(self, sender, sealed._replace(last=ByLength(*sealed.last)), now_ms)


@defect(Candidate, "_count_votes")
def unlisted_candidate_leads(original: Any, self: Candidate, now_ms: int) -> None:
    own, members = self._local, self._local.log.members
    if members and own.store not in members.stores and own.store in self._votes:
        counted = {s for s, sealed in self._votes.items() if s == own.store or sealed.last <= own.log.last}
        self.won = quorum.has_majority(members.stores, counted)
    if not self.won:
        original(self, now_ms)


@defect_of_several
def bootstrap_with_a_node_missing() -> list[Any]:
    """Let a majority of the nodes bootstrap the cluster."""

    def enough(original: Any, self: Candidate, stores: set[str], now_ms: int) -> bool:
        here = {self._members[store].node for store in stores}
        if self._local.log.members is None and quorum.has_majority(self._local.nodes, here):
            self._local.bootstrap.operator_nodes = tuple(sorted(here))
        return bool(original(self, stores, now_ms))

    def found(original: Any, self: Candidate, *args: Any) -> None:
        here = {self._members[store].node for store in self._votes}
        if quorum.has_majority(self._local.nodes, here):
            nodes = self._local.bootstrap.operator_nodes = tuple(sorted(here))
            self._votes = {store: sealed._replace(nodes=nodes) for store, sealed in self._votes.items()}
        original(self, *args)

    return [replaced(Candidate, "_has_enough_replies", enough), replaced(Candidate, "_try_bootstrap", found)]


@defect_of_several
def bootstrap_despite_existing_log() -> list[Any]:
    def blank(original: Any, self: Candidate, sender: Member, message: Any, now_ms: int) -> None:
        if self._local.log.members is None:
            message = message._replace(last=START)
        original(self, sender, message, now_ms)

    return [replaced(Candidate, "on_poll_reply", blank), replaced(Candidate, "on_sealed", blank)]


@defect(Candidate, "_try_bootstrap")
def promise_prevents_bootstrap(original: Any, self: Candidate, *args: Any) -> None:
    if self._local.promise.number == 1:
        original(self, *args)


@defect(Candidate, "_count_votes")
def donor_not_awaited(original: Any, self: Candidate, now_ms: int) -> None:
    for store, sealed in self._votes.items():
        self._votes[store] = sealed._replace(last=min(sealed.last, self._local.log.last))
    original(self, now_ms)


@defect(Primary, "maybe_commit")
def old_epochs_entries_counted(original: Any, self: Primary) -> None:
    own = self._local
    agreed = quorum.majority_value(own.voters, {**self._matched, own.store: self.saved_index})
    if agreed > own.commit:
        for index, result in own.advance(agreed):
            if (request := self.pending.pop(index, None)) is not None:
                own.outbox.ready.replies.append((request, result))


@defect(Candidate, "_count_votes")
def adopted_list_not_counted(original: Any, self: Candidate, now_ms: int) -> None:
    """Count seals against the membership that was current when the promotion began."""
    members = self._local.log.members
    first: MemberList | None = vars(self).setdefault("list at first", members)
    if members and first and self._local.store in self._votes and self._local.store in members.stores:
        counted = {s for s, sealed in self._votes.items() if sealed.last <= self._local.log.last}
        if quorum.has_majority(first.stores, counted):
            self.won = True
            return
    original(self, now_ms)


@defect(Primary, "serving")
def served_before_the_barrier(original: Any, self: Primary) -> bool:
    return True


@defect(Primary, "read")
def read_before_the_barrier(original: Any, self: Primary, *args: Any) -> None:
    with patch.object(Primary, "serving", True):
        original(self, *args)


# --- Log ---


@defect(Backup, "__init__")
def matched_not_reset(original: Any, self: Backup, own: ReplicaState, *args: Any) -> None:
    original(self, own, *args)
    self.matched = own.log.last.index


@defect(Backup, "_match")
def unmatched_entries_committed(original: Any, self: Backup, index: int, commit: int) -> None:
    self.matched = max(self.matched, index)
    self._ack_due = True
    if (commit := min(commit, self._local.log.last.index)) > self._local.commit:
        self._local.advance(commit)


@defect(ReplicaState, "merge")
def every_append_cuts_the_tail(
    original: Any, self: ReplicaState, prev: Position, entries: Sequence[Entry], matched: int
) -> int | None:
    reached: int | None = original(self, prev, entries, matched)
    if reached is not None and self.log.last.index > reached >= self.commit:
        self.log.truncate(reached + 1)
        self._save.truncate(reached + 1)
    return reached


@defect(ReplicaState, "merge")
def previous_position_not_compared(original: Any, self: ReplicaState, prev: Position, *args: Any) -> Any:
    if self.log.base.index <= prev.index <= self.log.last.index:
        prev = self.log.position(prev.index)
    return original(self, prev, *args)


@defect(Backup, "acknowledge")
def unmatched_entries_acknowledged(original: Any, self: Backup) -> None:
    if self._ack_due:
        self._ack_due = False
        self._local.outbox.send(self.primary.node, Ack(self.epoch, self._local.log.last.index, self._round))


@defect(Save, "truncate")
def cut_in_memory_only(original: Any, self: Save, index: int) -> None:
    self.entries = [entry for entry in self.entries if entry.index < index]


@defect_of_several
def late_reply_truncates_matched_entries() -> list[Any]:
    """Remove two safeguards: a restarted primary sends no entries, and matched entries are never truncated."""

    def serve(original: Any, self: RaftNode, sender: Member, message: Fetch | FetchChunk, now_ms: int) -> None:
        if isinstance(message, Fetch) and message.epoch == self.local.promise:
            self.donor.on_fetch(sender, message, now_ms)
        else:
            original(self, sender, message, now_ms)

    def merge(original: Any, self: ReplicaState, prev: Position, entries: Sequence[Entry], matched: int) -> Any:
        return original(self, prev, entries, 0)

    return [replaced(RaftNode, "on_fetch", serve), replaced(ReplicaState, "merge", merge)]


@defect(Backup, "on_heartbeat")
def gap_at_the_tail_not_noticed(original: Any, self: Backup, message: Heartbeat, now_ms: int) -> None:
    if self._local.log.has(message.last):
        original(self, message, now_ms)
    else:
        self.received_ms, self._round, self._ack_due = now_ms, max(self._round, message.round), True


@defect(Primary, "_append")
def counted_before_its_own_save(original: Any, self: Primary, kind: Any, data: bytes) -> int:
    index: int = original(self, kind, data)
    self.saved_index = index
    self.maybe_commit()
    return index


@defect(sim_node, "finish_iteration")
def acknowledged_before_the_save(original: Any, own: Replica, shell: Shell, now_ms: int) -> None:
    ready: Ready = own.ready(now_ms)
    for message in ready.publish:
        shell.publish(message)
    for node, sent in ready.send:
        shell.send(node, sent)
    if ready.save:
        shell.save(ready.save)
        own.saved(now_ms)
    for message in ready.publish_saved:
        shell.publish(message)
    for request, result in ready.replies:
        shell.reply(request, result)
    original(own, shell, now_ms)


@defect(ReplicaState, "__init__")
def replayed_past_the_commit(original: Any, self: ReplicaState, recovered: Recovered, *args: Any) -> None:
    original(self, recovered._replace(commit=recovered.log.last.index), *args)


@defect(ReplicaState, "stage")
def sessions_outside_the_snapshot(original: Any, self: ReplicaState, chunk: StagedChunk) -> None:
    original(self, chunk._replace(records=[]))


@defect(ReplicaState, "stage")
def snapshot_chunks_mixed(original: Any, self: ReplicaState, chunk: StagedChunk) -> None:
    if chunk.number == 0 and self._staged:
        self._staged = (chunk.at, 0)  # keep the staged chunks of another snapshot
    else:
        original(self, chunk)


@defect(State, "restore")
def results_outside_the_snapshot(original: Any, self: State, *args: Any) -> None:
    original(self, *args)
    self.sessions = {number: Session(s.seq, s.used) for number, s in self.sessions.items()}


@defect(ReplicaState, "install")
def revision_outside_the_snapshot(original: Any, self: ReplicaState, snapshot: Any, state: State) -> None:
    state.revision = self.state.revision
    original(self, snapshot, state)


@defect(ReplicaState, "install")
def list_outside_the_snapshot(original: Any, self: ReplicaState, snapshot: Any, state: State) -> None:
    original(self, snapshot._replace(members=self.log.members or snapshot.members), state)


@defect(Log, "reset")
def suffix_lost_with_the_snapshot(original: Any, self: Log, base: Position, *args: Any) -> Any:
    self.truncate(min(base.index, self.last.index) + 1)
    return original(self, base, *args)


@defect(Log, "has")
def suffix_of_another_epoch_kept(original: Any, self: Log, position: Position) -> bool:
    """Compare only the index when looking up a position in the log."""
    return self.base.index <= position.index <= self.last.index


@defect(Disk, "save")
def half_installed_snapshot(original: Any, self: Disk, save: Save) -> None:
    """Write each snapshot chunk to the state tables immediately, instead of all in one final transaction."""
    original(self, save)
    for chunk in self.staged:
        self.rows.update({row[0]: Row.of(*row) for row in chunk.rows})


@defect(sim_node, "finish_iteration")
def failed_save_ignored(original: Any, own: Replica, shell: Any, now_ms: int) -> None:
    """Continue after a failed save, publishing and acknowledging entries that are on no disk."""

    def save(original: Any, self: Any, save: Save) -> None:
        with suppress(sim_node.Crash):
            original(self, save)

    with replaced(type(shell), "save", save):
        original(own, shell, now_ms)


# --- Open saves ---


@defect(Backup, "confirm_round")
def early_ack_names_unsaved_index(original: Any, self: Backup, saved_index: int, *args: int) -> None:
    original(self, self.matched, *args)


@defect(RaftNode, "on_heartbeat_during_save")
def older_epochs_round_confirmed(original: Any, self: RaftNode, _: Member, heartbeat: Heartbeat, index: int) -> None:
    self.confirm_round(index, heartbeat.round)


@defect(Primary, "maybe_commit")
def commit_passes_saved_index(original: Any, self: Primary) -> None:
    """Commit what a majority holds, even if that does not include the primary."""
    local = self._local
    index = local.quorum_value({**self._matched, local.store: self.saved_index})
    if index > local.commit and local.log.entry(index).epoch == self.epoch:
        self.commit_and_reply(index)


@defect(Replica, "may_serve_during")
def every_save_is_open(original: Any, self: Replica, save: Save) -> bool:
    return True


@defect(Replica, "accepts_input")
def save_never_closes(original: Any, self: Replica, now_ms: int) -> bool:
    return not self.waiting.is_full


# --- Member list ---


@defect_of_several
def voters_taken_from_corosync() -> list[Any]:
    """Ignore members that have left Corosync's node list."""

    def voters(original: Any, self: ReplicaState) -> tuple[str, ...]:
        members = self.log.members
        return tuple(m.store for m in members.members if m.node in self.nodes) if members else ()

    def count(original: Any, self: Candidate, now_ms: int) -> None:
        def holds(original: Any, stores: Collection[str], present: Collection[str]) -> bool:
            return bool(original(self._local.voters, present))

        with replaced(quorum, "has_majority", holds):
            original(self, now_ms)

    return [replaced(ReplicaState, "voters", voters), replaced(Candidate, "_count_votes", count)]


@defect(Log, "truncate")
def list_outlives_its_truncation(original: Any, self: Log, index: int) -> None:
    lists = list(self._lists)
    original(self, index)
    self._set_lists(lists)


@defect_of_several
def list_published_before_its_save() -> list[Any]:
    def publish(original: Any, self: Primary) -> None:
        ready = self._local.outbox.ready
        original(self)
        ready.publish += ready.publish_saved
        ready.publish_saved = []

    return [replaced(Primary, "_publish_entries", publish)]


@defect_of_several
def two_stores_changed_at_once() -> list[Any]:
    """Replace a member's old store with its new one in a single membership change."""

    def with_added(original: Any, added: Member, current: MemberList, *args: Any) -> Any:
        kept = tuple(member for member in current.members if member.node != added.node)
        return tuple(sorted((*kept, added)))

    def change(original: Any, self: Primary, members: MemberList, request: object = None, *_: Any) -> str | None:
        if not self.serving or self._local.log.members_index > self._local.commit:
            return "not yet"
        self.pending[self._append(Kind.MEMBERS, pack_members(members))] = request
        return None

    return [replaced(members, "_with_added", with_added), replaced(Primary, "change_members", change)]


@defect(Replica, "step")
def members_identified_by_node(original: Any, self: Replica, sender: Member, message: Any, now_ms: int) -> None:
    """Identify members by node, so that a new disk counts as the lost one."""
    members = self.local.log.members
    if members and isinstance(message, Sealed | Ack | PollReply):
        sender = next((member for member in members.members if member.node == sender.node), sender)
    original(self, sender, message, now_ms)


@defect(Primary, "change_members")
def two_lists_at_once(original: Any, self: Primary, *args: Any) -> str | None:
    with patch.object(ReplicaState, "members_pending", False):
        refused: str | None = original(self, *args)
    return refused


@defect(Primary, "change_members")
def list_before_the_barrier(original: Any, self: Primary, *args: Any) -> str | None:
    with patch.object(Primary, "serving", True):
        refused: str | None = original(self, *args)
    return refused


@defect(members, "_check_committable")
def list_that_cannot_commit(original: Any, *args: Any) -> None:
    return None


@defect(replica, "next_membership")
def stale_membership_change_accepted(original: Any, change: MembershipChange, own: ReplicaState, *args: Any) -> Any:
    assert own.log.members
    return original(change._replace(number=own.log.members.number), own, *args)


@defect(Primary, "change_members")
def membership_confirmed_before_commit(
    original: Any, self: Primary, members: MemberList, request: object = None, *args: Any
) -> str | None:
    refused: str | None = original(self, members, request, *args)
    if request is not None and refused is None:
        self._local.outbox.ready.replies.append((self.pending.pop(self._local.log.last.index), Result(0, members)))
    return refused


@defect(Candidate, "_try_bootstrap")
def bootstrap_nodes_not_compared(original: Any, self: Candidate) -> None:
    nodes = self._local.bootstrap.nodes
    self._votes = {store: sealed._replace(nodes=nodes) for store, sealed in self._votes.items()}
    original(self)


# --- Clients ---


@defect(Primary, "read")
def read_joins_a_round_in_flight(
    original: Any, self: Primary, request: object, op: Any, args: Any, now_ms: int, caller: bytes, *_: Any
) -> None:
    if self._reads_sent:
        self._reads_sent[-1][1].append(PendingRead(request, op, args, now_ms, caller))
    else:
        original(self, request, op, args, now_ms, caller)


@defect(Primary, "read")
def read_without_a_round(
    original: Any, self: Primary, request: object, op: Any, args: Any, now_ms: int, *_: Any
) -> None:
    if self.serving:
        self._local.outbox.ready.replies.append((request, self._local.state.query(op, args)))


@defect(Primary, "propose")
def demoted_and_still_writing(original: Any, self: Primary, *args: Any) -> None:
    with patch.object(self, "draining", False):
        original(self, *args)


@defect(Primary, "step_down")
def reads_served_on_step_down(original: Any, self: Primary) -> None:
    for reads in [reads for _, reads in self._reads_sent] + [self._reads_next]:
        for read in reads:
            self._local.outbox.ready.replies.append((read.request, self._local.state.query(read.op, read.args)))
    self._reads_sent.clear()
    self._reads_next = []
    original(self)


@defect(State, "apply")
def unknown_session_executed(original: Any, self: State, index: int, command: bytes) -> Any:
    number, seq, _, _, _ = decode_committed(command)
    if number:
        self.sessions.setdefault(number, Session(seq - 1, index))
    return original(self, index, command)


@defect(State, "apply")
def later_sequences_do_not_wait(original: Any, self: State, index: int, command: bytes) -> Any:
    number, seq, _, _, _ = decode_committed(command)
    if (session := self.sessions.get(number)) and seq > session.seq:
        session.seq = seq - 1
    return original(self, index, command)


@defect(State, "apply")
def duplicates_get_a_new_result(original: Any, self: State, index: int, command: bytes) -> Any:
    number, seq, _, _, _ = decode_committed(command)
    session = self.sessions.get(number)
    duplicate = session is not None and seq in session.results
    result = original(self, index, command)
    return Result(0, self.revision) if duplicate and result.status == 0 else result


@defect(State, "skip")
def revision_rises_with_every_entry(original: Any, self: State, index: int) -> None:
    original(self, index)
    self.revision += 1


@defect(Primary, "step_down")
def writes_in_flight_reported_as_refused(original: Any, self: Primary) -> None:
    """On stepping down, tell clients that their writes in flight were refused."""
    for request in self.pending.values():
        self._refuse(request, "not_primary", "the primary changed")
    self.pending = {}
    original(self)


@defect(State, "apply")
def duplicates_applied_again(original: Any, self: State, index: int, command: bytes) -> Any:
    number, seq, _, _, _ = decode_committed(command)
    if (session := self.sessions.get(number)) and seq <= session.seq:
        session.seq = seq - 1
    return original(self, index, command)


# --- Divergence detection ---


@defect(ReplicaState, "advance")
def a_key_forgotten_on_one_node(original: Any, self: ReplicaState, commit: int) -> Any:
    """Make n1 occasionally lose a key after a put. Its state hash matches the keys that remain."""
    before = self.commit
    results = original(self, commit)
    if self.member.node == "n1":
        for index in range(before + 1, commit + 1):
            entry = self.log.entry(index)
            if entry.kind == Kind.COMMAND and index % 20 == 0:
                _, _, _, op, args = decode_committed(entry.data)
                if op == "put" and (row := self.state.rows.pop(args[0], None)):
                    self.state.keys.remove(args[0])
                    self.state.hash ^= row.hash
    return results


@defect(Divergence, "on_digest")
def states_not_compared(original: Any, self: Divergence, *args: Any) -> None:
    return None


@defect(Divergence, "_majority_has")
def two_outvote_anybody(original: Any, self: Divergence, value: int, hashes: dict[Member, int]) -> bool:
    return sum(found == value for found in hashes.values()) >= 2


@defect(Divergence, "_on_mismatch_with_primary")
def diverged_and_still_voting(original: Any, self: Divergence, *args: Any) -> None:
    return None


@defect(Replica, "ready")
def diverged_and_still_acknowledging(original: Any, self: Replica, now_ms: int) -> Any:
    if self.backup:
        self.backup.acknowledge()
    return original(self, now_ms)


@defect(RaftNode, "_on_seal")
def diverged_and_still_sealing(original: Any, self: RaftNode, *args: Any) -> None:
    with patch.object(self.divergence, "reason", ""):
        original(self, *args)


@defect(ReplicaState, "record_divergence")
def divergence_forgotten_at_a_restart(original: Any, self: ReplicaState, index: int, node: str) -> None:
    self.metadata = self.metadata._replace(diverged=DivergenceRecord(index, node))


@defect(Divergence, "_are_both_verified")
def unverified_primary_wins(original: Any, self: Divergence, peer: Member) -> bool:
    return True


# --- Damaged data ---


@defect(memory_scrubber, "is_intact")
def rows_not_hashed_again(original: Any, key: bytes, row: Row) -> bool:
    return True


@defect(State, "damaged_changes")
def damaged_row_flushed(original: Any, self: State) -> list[bytes]:
    return []


@defect(scrubber, "decide")
def damaged_disk_quarantined(original: Any, memory: repair.Verdict, disk: repair.Verdict, peer_has_copy: bool) -> Any:
    return repair.Action.FETCH_FROM_PEER if disk is repair.Verdict.DAMAGED else original(memory, disk, peer_has_copy)


@defect(scrubber, "decide")
def reloaded_from_an_unverified_disk(original: Any, memory: repair.Verdict, *args: Any) -> Any:
    return repair.Action.RELOAD if memory is repair.Verdict.DAMAGED else original(memory, *args)


@defect(ReplicaState, "quorum_value")
def pair_commits_on_one_disk(original: Any, self: ReplicaState, values: dict[str, int]) -> int:
    return values.get(self.store, 0) if len(self.voters) == 2 else original(self, values)


# --- Transactions ---


@defect(transaction, "_run")
def each_operation_has_a_revision(original: Any, state: Any, *args: Any) -> Any:
    result = original(state, *args)
    state._end_revision()
    return result


@defect(transaction.Comparer, "choose")
def then_and_else_both_run(original: Any, self: Any, compares: Any, then: Any, otherwise: Any) -> Any:
    chosen = original(self, compares, then, otherwise)
    return chosen._replace(ops=[*then, *otherwise])


@defect(transaction, "run")
def reads_before_it_writes(original: Any, state: Any, chosen: Any) -> list[Any]:
    reads = [original(state, chosen._replace(ops=[op])) if op[0] == "get" else None for op in chosen.ops]
    results = original(state, chosen)
    return [read[0] if read else result for read, result in zip(reads, results, strict=True)]


@defect(kept_results, "shrink")
def retried_transaction_loses_results(original: Any, result: Result) -> Result:
    return result._replace(value=[*result.value[:2], None]) if result.status == 0 else result


@defect(State, "put")
def a_key_is_created_by_every_write(original: Any, self: State, key: bytes, *args: Any) -> int:
    if key in self.rows:
        self.delete(key)
    revision: int = original(self, key, *args)
    return revision


# --- Leases ---


@defect(State, "_revoke")
def keys_outlive_their_lease(original: Any, self: State, number: int) -> Any:
    if number in self.leases:
        self.leases[number].keys.clear()
    return original(self, number)


@defect(State, "freeze_records")
def leases_outside_the_snapshot(original: Any, self: State) -> Any:
    others = original(self).others
    return FrozenRecords(others, {}, len(others))


@defect(LeaseClock, "on_renewal")
def renewals_do_not_count(original: Any, self: LeaseClock, number: int, now_ms: int) -> None:
    return None


@defect(LeaseClock, "renewed")
def renewed_after_expiry(original: Any, self: LeaseClock, number: int, requested_ms: int, now_ms: int) -> int:
    return self._leases[number].ttl_ms if number in self._leases else 0


@defect(LeaseClock, "tick")
def no_full_time_from_a_new_primary(original: Any, self: LeaseClock, now_ms: int, *args: Any) -> Any:
    if self._next_check_ms is None:
        self._countdowns = {number: Countdown(now_ms) for number in self._leases}
    return original(self, now_ms, *args)


@defect(Primary, "read")
def renewed_without_a_round(
    original: Any, self: Primary, request: object, op: Any, args: Any, now_ms: int, caller: bytes, *_: Any
) -> None:
    if op == "renew" and self.serving:
        self.leases.on_renewal(args[0], now_ms)
        self._local.outbox.reply(request, self._query(PendingRead(request, op, args, now_ms, caller), now_ms))
    else:
        original(self, request, op, args, now_ms, caller)


@defect(LeaseClock, "tick")
def leases_never_expire(original: Any, self: LeaseClock, now_ms: int, *_: Any) -> list[int]:
    return []


# --- Watches and older revisions ---


@defect(RecentChanges, "after")
def a_watch_misses_the_first_change(original: Any, self: RecentChanges, revision: int) -> Any:
    return original(self, revision + 1)


@defect(RecentChanges, "select")
def a_resumed_watch_misses_the_first_change(original: Any, self: RecentChanges, after: int, *args: Any) -> Any:
    return original(self, after + 1, *args)


@defect(Watches, "_notify")
def events_delivered_twice(original: Any, self: Watches, keys: Any, found: Any) -> None:
    """Resend events that the client already has, when the node was behind that client."""
    for watch in [*self._waiting[keys]]:
        self._reply(watch, self._result(found.select(keys), self._local.state.revision, watch.wants_previous))


@defect(Watches, "_result")
def events_in_the_order_of_keys(original: Any, self: Watches, found: Any, revision: int, before: Any) -> Result:
    result: Result = original(self, found, revision, before)
    return Result(0, [*result.value[:2], sorted(result.value[2], key=lambda event: event[0])])


@defect(Watches, "_result")
def revisions_are_torn(original: Any, self: Watches, found: Any, revision: int, before: Any) -> Result:
    """Cut a watch reply after two events, even in the middle of a revision."""
    found = found[:2]
    result: Result = original(self, found, found[-1][0], before)
    return result


@defect(State, "restore")
def a_snapshot_hides_what_it_skipped(original: Any, self: State, *args: Any) -> None:
    original(self, *args)
    self.recent.since = 0


@defect(RecentChanges, "discard_through")
def compaction_forgets_too_much(original: Any, self: RecentChanges, revision: int) -> None:
    original(self, revision + 5)


@defect(Watches, "_reply_timed_out")
def a_watch_runs_ahead(original: Any, self: Watches, watch: Any) -> None:
    """Reply with the node's own revision when it is behind its client."""
    watch.after = min(watch.after, self._seen_revision)
    original(self, watch)


@defect(Watches, "send_due_replies")
def cut_off_and_still_watched(original: Any, self: Watches, now_ms: int, level_ms: int) -> None:
    original(self, now_ms, now_ms)


@defect(Watches, "_reply")
def watches_deliver_nothing(original: Any, self: Watches, watch: Any, result: Result) -> None:
    """Make every watch reply report no changes and no progress."""
    original(self, watch, Result(0, [self._cluster, watch.after, []]) if result.status == 0 else result)


@defect(RecentChanges, "indexes")
def older_revisions_show_todays_rows(original: Any, self: RecentChanges, *args: Any) -> Any:
    return []


@defect(RecentChanges, "restore")
def a_restart_forgets_the_history(original: Any, self: RecentChanges, *args: Any) -> None:
    pass


@defect(RecentChanges, "_drop")
def history_eviction_not_reported(original: Any, self: RecentChanges) -> None:
    since = self.since
    original(self)
    self.since = since


# --- Users ---


@defect(Watches, "_authorize")
def watch_authorized_only_at_start(original: Any, self: Watches, caller: Any, keys: Any, result: Any) -> Any:
    return result


@defect(State, "_execute_as")
def writes_not_authorized(original: Any, self: State, rights: Any, *args: Any) -> Any:
    return original(self, rights._replace(unrestricted=True), *args)


# --- The log's version ---


@defect(Primary, "negotiate_log_version")
def raised_before_all_know_it(original: Any, self: Primary, *args: Any) -> None:
    if self.log_version < self._local.environment.log_version and self._local.log.members:
        self.raise_log_version(self._local.environment.log_version)


@defect(State, "restore")
def rows_converted_at_the_start(original: Any, self: State, applied: int, numbers: Any, builder: Any) -> None:
    original(self, applied, numbers, builder)
    for key, row in self.rows.items() if self.log_version > 1 else ():
        self.rows[key] = new = Row.of(key, row.value, row.revision, row.created, row.version, row.lease)
        self.hash ^= row.hash ^ new.hash


@defect(State, "raise_log_version")
def an_empty_store_stays_at_revision_0(original: Any, self: State, index: int, version: int) -> None:
    revision = self.revision
    original(self, index, version)
    self.revision = revision


# --- Two members ---


@defect(Pair, "termination_cause")
def alone_without_proof(original: Any, self: Pair, peer: Peer) -> str:
    return "fenced"


@defect(Pair, "paired_peer")
def alone_without_a_pair(original: Any, self: Pair) -> Peer | None:
    """Treat any member that has replied to this process as paired with it."""
    members = self._local.committed_members
    if not members or len(members.members) != 2 or self._local.member not in members.members:
        return None
    return next((peer for peer in self._peers.known.values() if peer.member in members.members), None)


@defect(Pair, "tick")
def paired_under_different_lists(original: Any, self: Pair) -> None:
    """Ignore the peer's membership number when pairing."""
    members = self._local.committed_members
    with changed_poll_replies(self, membership_number=members.number if members else 0):
        original(self)


@contextmanager
def changed_poll_replies(pair: Pair, **fields: Any) -> Iterator[None]:
    known = pair._peers.known
    pair._peers.known = {s: peer._replace(reply=peer.reply._replace(**fields)) for s, peer in known.items()}
    try:
        yield
    finally:
        pair._peers.known = known


@defect_of_several
def paired_under_an_uncommitted_list() -> list[Any]:
    """Pair under an uncommitted membership, although the peer may revert it and write alone."""

    def init(original: Any, self: Any, local: ReplicaState, *args: Any) -> None:
        original(self, TakesListsForCommitted(local), *args)

    def tick(original: Any, self: Pair) -> None:
        with changed_poll_replies(self, commit=self._local.log.last.index):
            original(self)

    return [replaced(Pair, "__init__", init), replaced(Survivor, "__init__", init), replaced(Pair, "tick", tick)]


class TakesListsForCommitted:
    """A view of a ReplicaState that treats a change from one member to two as committed immediately."""

    def __init__(self, local: ReplicaState) -> None:
        self._local = local

    def __reduce__(self) -> tuple[Any, ...]:
        return TakesListsForCommitted, (self._local,)

    def __getattr__(self, name: str) -> Any:
        committed, newest = self._local.committed_members, self._local.log.members
        if committed and newest and (len(committed.members), len(newest.members)) == (1, 2):
            return {"committed_members": newest, "members_pending": False}.get(name, getattr(self._local, name))
        return getattr(self._local, name)


@defect(Peers, "_record_start")
def a_later_process_is_not_noticed(original: Any, self: Peers, sender: Member, incarnation: str) -> None:
    """Ignore new starts, so that the proof of termination for a former process also applies to the next one."""


@defect(Peers, "_record_start")
def late_poll_counts_as_latest(original: Any, self: Peers, sender: Member, incarnation: str) -> None:
    """Treat a delayed poll from a former process as newer than the first poll of the next one."""
    self.latest_starts.pop(sender.store, None)
    original(self, sender, incarnation)


@defect(Peers, "on_poll_reply")
def replies_to_former_process_count(original: Any, self: Peers, sender: Member, reply: PollReply) -> Any:
    return original(self, sender, reply._replace(incarnation=self._local.incarnation, round=self.round))


def declare_fenced(pair, peer):
    end = Termination("fenced", pair._peers.round, pair._peers.round, self_reported=False)
    pair._proofs.prove(peer.member.node, ProcessId(peer.member.store, peer.reply.starts), end)


@defect(Pair, "on_peer_check")
def termination_of_unseen_process_counts(original: Any, self: Pair, check: PeerCheck, began_ms: int) -> None:
    """Apply a termination to the process that replied last, even if Pacemaker never showed it running."""
    original(self, check, began_ms)
    if check.stopped or check.off:
        for peer in self._peers.known.values():
            if peer.member.node == check.node:
                declare_fenced(self, peer)


@defect(Pair, "on_peer_check")
def a_node_that_left_counts_as_fenced(original: Any, self: Pair, check: PeerCheck, began_ms: int) -> None:
    """Treat a node that left as fenced, although Pacemaker may have stopped in maintenance mode with food running."""
    original(self, check, began_ms)
    peer = self.paired_peer()
    if peer and self.was_seen_running(peer) and check.process is None and not check.absent:
        declare_fenced(self, peer)


@defect(Pair, "on_peer_check")
def a_newer_fencing_is_proof_enough(original: Any, self: Pair, check: PeerCheck, began_ms: int) -> None:
    """Accept any new fencing event as proof, although a node that has just booted learns old events late."""
    original(self, check._replace(off=True, lost=True), began_ms)


@defect(Pair, "on_peer_check")
def termination_of_another_node_counts(original: Any, self: Pair, check: PeerCheck, began_ms: int) -> None:
    """Apply a peer check to the peer, whichever node it was about."""
    peer = self.paired_peer()
    original(self, check._replace(node=peer.member.node) if peer else check, began_ms)


@defect(ReplicaState, "take_ready")
def alone_in_memory_only(original: Any, self: ReplicaState, now_ms: int) -> Ready:
    """Treat the one-member list as saved without writing it to disk."""
    ready: Ready = original(self, now_ms)
    if ready.save and self.members_pending and len(self.voters) == 1 and self.log.members and self.log.members.away:
        ready.save.entries = [entry for entry in ready.save.entries if entry.index < self.log.members_index]
    return ready


@defect(Primary, "force_membership")
def alone_without_a_new_list(original: Any, self: Primary, alone: MemberList) -> None:
    """Count the primary's own disk for both members."""
    for store in self._local.voters:
        self._matched[store] = self.saved_index
    self.maybe_commit()


@defect(RaftNode, "campaign")
def alone_in_the_former_primarys_epoch(
    original: Any, self: RaftNode, proofs: Any, now_ms: int, deadline_ms: int
) -> None:
    """Let a backup continue alone without an epoch of its own."""
    alone = self._survivor.membership_without_peer(now_ms)
    if alone is None:
        original(self, proofs, now_ms, deadline_ms)
        return
    self.backup, self.primary = None, Primary(self.local, self.local.promise, now_ms)
    self._observer._role.state = RoleState.PRIMARY
    self.primary.begin(alone)


@defect(Survivor, "leadership_blocker")
def sole_member_leads_at_once(original: Any, self: Survivor, since_ms: int) -> str:
    return ""


@defect(ReplicaState, "extra_quorum_stores")
def former_pair_not_in_quorum(original: Any, self: ReplicaState) -> tuple[str, ...]:
    return ()


@defect(MembershipUpdater, "_membership_before_rejoin")
def committed_rejoin_reverted(original: Any, self: Any, primary: Primary, now_ms: int) -> MemberList | None:
    """Revert a rejoin even after its membership was committed."""
    local = self._local
    log, (index, since_ms) = local.log, primary.last_rejoin
    assert log.members is not None
    if index != log.members_index or now_ms - since_ms < 200 or now_ms - primary.quorum_contact_ms(now_ms) < 200:
        return None
    return log.members._replace(
        number=log.members.number + 1,
        members=(local.member,),
        away=tuple(member.node for member in log.members.members if member != local.member),
    )


# --- Two members: false reports ---


@defect(TerminationProofs, "on_poll_reply")
def a_false_proof_is_kept(original, self, node, process, answered_round):
    """Keep a proof of termination although the process has replied since."""
    if how := original(self, node, process, answered_round):
        self.prove(node, process, Termination(how, answered_round, answered_round, self_reported=False))
    return ""


@defect(TerminationProofs, "_record_observation")
def a_refuted_report_proves_again(original, self, record, seen, round_):
    """Let a reply void the proof, but not the report that it was based on."""


@defect(Baseline, "including")
def a_cleaned_history_forgets_what_was_refuted(original, self, later):
    return later


@defect(Peers, "on_poll_reply")
def replying_store_stays_replaced(original, self, sender, reply):
    self._replaced_round.clear()
    return original(self, sender, reply)


@defect(Pair, "liveness_verdict")
def evicted_peer_not_informed(original, self, sender, poll):
    return Verdict.RUNNING


@defect(Pair, "liveness_verdict")
def unused_proof_not_reported(original, self, sender, poll):
    verdict = original(self, sender, poll)
    return Verdict.RUNNING if verdict == Verdict.TERMINATED else verdict


@defect(Pair, "goodbye_recipients")
def goodbye_sent_to_evicted_peer(original, self):
    return self._local.peers()


@defect(Pair, "on_pause")
def a_pause_is_not_noticed(original, self, paused_s):
    """Ignore a pause of the whole machine."""


@defect(Pair, "_unpair")
def reply_from_before_pause_pairs_again(original, self, why):
    original(self, why)
    self._unpaired_round = 0


@defect(Baseline, "has_later_operation")
def any_stop_counts(original, self, check):
    return True


@defect(Baseline, "has_later_operation")
def another_operation_is_enough(original, self, check):
    return check.operation != self.operation


@defect(Baseline, "has_later_operation")
def a_greater_call_is_a_later_operation(original, self, check):
    return check.operation is not None and check.operation[1] > self.operation[1]


@defect(Baseline, "was_lost_since")
def fenced_although_it_never_left_corosync(original, self, check):
    return True


@defect(Baseline, "was_lost_since")
def not_fenced_once_its_corosync_is_back(original, self, check):
    return check.lost


@defect(Baseline, "has_new_fencing")
def any_fencing_counts(original, self, check):
    return bool(check.fenced)


@defect(Pair, "may_follow")
def follows_peer_after_writing_alone(original, self, sender):
    return True


# --- Two members: slow peer checks, and proofs that need no silence period ---


@defect(TerminationProofs, "on_peer_check")
def peer_check_dated_by_its_end(original, self, check, round_):
    original(self, check._replace(began=None), round_)


@defect(TerminationProofs, "on_peer_check")
def peer_check_dated_by_its_start(original, self, check, round_):
    """Date a peer check by its start, so that a reply from before a fencing erases that fencing for good."""
    original(self, check, check.began.round if check.began else round_)


@defect(PeerChecks, "on_result")
def an_absence_is_dated_by_its_arrival(original, self, check, now_ms):
    original(self, check._replace(began=check.began._replace(ms=now_ms)) if check and check.began else check, now_ms)


@defect(PeerChecks, "absence_cutoff_ms")
def slow_peer_check_always_too_old(original, self, now_ms):
    return now_ms - ABSENT_MS


@defect(TerminationProofs, "is_self_reported")
def every_proof_skips_the_silence(original, self, node, process):
    return True


@defect(TerminationProofs, "on_peer_check")
def a_former_death_counts_for_the_next_process(original, self, check, round_):
    original(self, check._replace(ended=True) if check.former else check, round_)

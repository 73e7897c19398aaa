"""The rules with which a witness decides which of two members may go on without the other (protocol.md, T14 to T21).

Invariant: for each membership of two, at most one store ever commits without its peer. That store has claimed the
membership at the witness, or its peer has renounced it. Neither depends on fencing or on a clock.

The witness is one register with compare-and-set, and knows none of these rules. This module schedules the calls to it,
and the daemon carries them out. survivor.py decides when a member wants to go on alone.
"""

from __future__ import annotations

from food.conditions import advice
from food.conditions.catalog import Code, Condition
from food.core.raft.local_metadata import MembershipId
from food.core.raft.messages import Goodbye, Member, MemberList, PollReply
from food.core.raft.replica_state import ReplicaState
from food.core.state.commands import Result
from food.core.two_nodes.pair import Pair
from food.core.two_nodes.record_history import READ_GAP_MS, RecordActivity, RecordHistory, parse_record
from food.shared.wire.roles import Role
from food.shared.wire.witness import (
    NO_WITNESS,
    UNKNOWN_WITNESS,
    WRITE_SEEN_MS,
    Record,
    WitnessCall,
    WitnessReply,
    pack_record,
)

CALL_INTERVAL_MS = 3_000  # a primary records its commit index this often, and a backup reads the record
EMPTY_CALL_INTERVAL_MS = 1_000  # an empty node reads it this often, to learn soon whether a primary writes it
CALL_TIMEOUT_MS = 3_000
CALL_LATE_MS = 200  # about as long as a verdict lets a peer finish an earlier call (probe.py)
UNCHANGED_READS_MAX = 5  # of a record that the primary says it writes; then it must be writing to a copy
RETRY_MS = 250  # after a failed call, while a claim is wanted
assert CALL_INTERVAL_MS + CALL_TIMEOUT_MS <= READ_GAP_MS


class NextWitness:
    """The reads of a witness that the parameter names while the membership still uses another one (T19)."""

    def __init__(self, witness_id: str):
        self.id = witness_id
        self.record: Record | None = None
        self.error: str | None = None  # why the last read failed; "" if it succeeded, None before the first
        self.call_number = 0  # of the last read, which replaces an earlier one that has had no reply
        self.due_ms = 0

    def start_read(self, call_number: int, now_ms: int) -> WitnessCall:
        self.call_number = call_number
        self.due_ms = now_ms + CALL_INTERVAL_MS
        return WitnessCall(call_number, self.id)

    def on_reply(self, reply: WitnessReply) -> None:
        self.error = reply.error
        if not reply.error:
            self.record = parse_record(reply.record)


class Witness:
    """This member's knowledge of its cluster's record at the witness, and of renunciations."""

    def __init__(self, local: ReplicaState, pair: Pair):
        """Start without any knowledge of the record, which is the cluster's register at the witness.

        To *claim* a membership is to record there the sole right to continue alone from it. To *renounce* it is to
        promise the peer never to do so.
        """
        self._local = local
        self._pair = pair
        self._id = NO_WITNESS  # the witness that the next five attributes describe
        self._record: Record | None = None  # as last seen; None until then, and if it is missing or malformed
        self._revision = 0  # of that record, for the next compare-and-set
        self._error: str | None = None  # why the last call failed; "" if it succeeded, None before the first
        self._call: WitnessCall | None = None  # the call in progress
        self._called_ms: int | None = None  # when the last call began
        self._scheduled_ms: int | None = None  # the same, without the reads that `request_read` has added
        self._is_read_requested = False
        self._is_extra_read = False  # the last call is such a read
        # When the last call with a reply began, and for how long the witness had then heard no other node (O17).
        self.last_solitude = 0, 0
        self._call_count = 0
        self._next: NextWitness | None = None
        self._older_peers_offer: str | None = None  # `PollReply.witness`, if the peer sends no `offered_witness`
        self._wants_claim = False  # this member leads or campaigns, and its peer seems to be gone
        self._is_serving = False  # it is the primary
        self._is_takeover = False  # only the peer's silence suggests that it is gone
        self._has_contact = False  # the last call has succeeded, and did so while the present claim was wanted
        # At the peer's last poll reply, the record showed a membership or a commit index that neither member has.
        self._is_ahead_of_both = False
        # Since the last call, the peer has replied as a primary that uses this witness, so the record should change.
        self._is_primary_writing = False
        self._unchanged_reads = 0  # how many reads in a row have found it unchanged nevertheless
        self._history = RecordHistory()
        # The peer's membership number, if its last reply said that it cannot use the witness. Otherwise 0, and also
        # once the witness has answered this member, because it may then be reachable for the peer too.
        self._peer_lacks_witness_in = 0
        # At the peer's last reply, this member could not use the witness, so the peer may know that.
        self._peer_saw_no_witness = False
        self._renunciations: dict[str, int] = {}  # by store: the last membership that a peer has renounced
        # By store: the last process known to have lost nothing that it had saved to disk. Only such a process can
        # renounce, because another may have forgotten that it wrote alone (M11).
        self._complete_processes: dict[str, str] = {}

    # --- Permission ---

    def permits(self, members: MemberList) -> bool:
        """Return whether this member may commit without its peer after `members`, a committed membership (T14)."""
        if not members.witness:
            # Safe, because survivor.py also requires that the peer is gone. Without a witness, only the proof of its
            # termination shows that (T1, T2).
            return True
        if self.renounced_number == members.number or self.may_lack_writes(members):
            return False
        return self.has_peer_renounced(members) or self._claimant(members) == self._local.store

    def may_lack_writes(self, members: MemberList) -> bool:
        """Return whether this store has lost saves, or is behind the record. It then has no right of `members`.

        Not even a renunciation overrides that, because the peer may have forgotten that it wrote alone.
        """
        return self._local.metadata.lost_saves is not None or self._is_outdated(members)

    def refusal(self, members: MemberList) -> Condition | None:
        """Return why this member would not get permission to go on alone from `members`, or None if it would."""
        if self.permits(members):
            return None
        if fault := self._record_ahead(members):
            return fault
        if not self._may_claim(members) or self._is_outdated(members) or self._claimant(members):
            return self._peer_may_be_newer(members)
        if self.used_id != members.witness:
            return Code.WITNESS_DIFFERS(node=self._local.member.node)
        return self._fault(members)

    def startup_blocker(self, members: MemberList) -> Condition | None:
        """Return why a process that started as the only member of `members` must not lead, or None (T16).

        Its disk may be an older copy, or a survivor may have abandoned it. An unreachable witness is no obstacle.
        """
        if not members.away or not members.witness or self._id != members.witness:
            return None
        if self._error is None or (self._record and _is_foreign(self._record, members)):
            return self._fault(members)
        return self._peer_may_be_newer(members) if self._is_outdated(members) else None

    def _peer_may_be_newer(self, members: MemberList) -> Condition:
        others = [member.node for member in members.members if member.store != self._local.store] or members.away
        return Code.WITNESS_REFUSES(here=self._local.member.node, node=", ".join(others))

    def _own_record(self, members: MemberList) -> Record | None:
        """Return the last record seen, if it is from the witness of `members` and belongs to that cluster."""
        record = self._record
        return record if record and self._id == members.witness and record.cluster == members.cluster else None

    def _claimant(self, members: MemberList) -> str:
        record = self._own_record(members)
        return record.claimant if record and record.number == members.number else ""

    def _is_outdated(self, members: MemberList) -> bool:
        """Return whether the record shows a membership or a committed entry that this member lacks (T15, T16)."""
        records = [self._own_record(members)]
        # If a change of the witness has committed without this member's knowledge, only the new witness shows that.
        if self._next and self._next.record and self._next.record.cluster == members.cluster:
            records.append(self._next.record)
        return any(_is_ahead(record, members.number, self._local.log.last.index) for record in records)

    def on_poll_reply(self, sender: Member, reply: PollReply) -> None:
        """Record what a peer has renounced, and whether the record is ahead of both members."""
        if reply.commit:  # 0 from a store that has lost saves, whose renunciation is void (M11)
            self._complete_processes[sender.store] = reply.own_incarnation
            self.on_renunciation(sender, reply.renounced)
        if (members := self._local.committed_members) and sender.store in members.stores:
            self._is_primary_writing = reply.role == Role.PRIMARY and reply.witness == members.witness == self._id
            is_peer_outdated = _is_ahead(self._own_record(members), reply.membership_number, reply.last.index)
            self._is_ahead_of_both = is_peer_outdated and self._is_outdated(members)
            self._peer_lacks_witness_in = 0 if reply.witness == members.witness else reply.membership_number
            self._peer_saw_no_witness = self.usable_id != members.witness
            self._older_peers_offer = reply.witness if reply.offered_witness is None else None

    def _record_ahead(self, members: MemberList) -> Condition | None:
        """Return a condition if neither member has what the record shows, so that waiting for the peer cannot help."""
        return Code.WITNESS_RECORD_AHEAD() if self._is_ahead_of_both and self._is_outdated(members) else None

    def _fault(self, members: MemberList) -> Condition | None:
        """Return why the witness `used_id` cannot be used, or None if it can (T17)."""
        error = self._error if self._id == self.used_id else None
        return self._call_fault(error, self._record, members) or self._record_ahead(members)

    def _call_fault(self, error: str | None, record: Record | None, members: MemberList) -> Condition | None:
        node = self._local.member.node
        if error != "":
            return Code.WITNESS_UNREACHABLE(node=node, detail=error or "no reply yet")
        if record is None or _is_foreign(record, members):
            return Code.WITNESS_RECORD_LOST(node=node)
        return None

    # --- A store that has lost saves (M11) ---

    def awaited_first_reply(self) -> Condition | None:
        """Return a condition until this process's first call to its membership's witness has succeeded or failed."""
        members = self._consulting_members()
        if members is None or not members.witness or members.witness != self.used_id:
            return None
        return self._fault(members) if self._error is None else None

    def may_have_gone_on_alone(self, number: int) -> bool:
        """Return whether the record shows this store's claim of the membership `number`, or a later membership."""
        members = self._local.committed_members
        if members is None or (record := self._own_record(members)) is None:
            return False
        return record.number > number or (record.number == number and record.claimant == self._local.store)

    # --- A cluster that replaces another (M12) ---

    def bootstrap_refusal(self, now_ms: int) -> Result | None:
        """Return why a new cluster must not take the record over now, or None if no other cluster writes it."""
        if self._error or self._id == UNKNOWN_WITNESS:
            detail = self._error or "its file cannot be used"
            return Result("refused", {"text": advice.BOOTSTRAP_WITNESS_UNREADABLE.format(detail=detail)})
        if self._error is None:
            return Result("busy", {"text": advice.BOOTSTRAP_WATCHES_WITNESS})
        if self._record is None:
            return Result("refused", {"text": advice.BOOTSTRAP_WITNESS_UNREADABLE.format(detail="it has no record")})
        activity = self._history.activity(now_ms)
        if not self._record.cluster or activity.unchanged_ms >= WRITE_SEEN_MS:
            return None
        if activity.changed_ago_ms is not None and activity.changed_ago_ms < WRITE_SEEN_MS:
            return Result("refused", {"text": advice.BOOTSTRAP_WITNESS_IN_USE})
        return Result("busy", {"text": advice.BOOTSTRAP_WATCHES_WITNESS})

    # --- The right to claim (T21) ---

    def confirm(self, members: MemberList) -> None:
        """Save that the peer cannot have undone `members`, a committed membership of two, so that it may be claimed."""
        if not self._is_confirmed(members):
            self._local.save_metadata(self._local.metadata._replace(confirmed=_id_of(members)))

    def _is_confirmed(self, members: MemberList) -> bool:
        return self._local.metadata.confirmed == _id_of(members)

    def _may_claim(self, members: MemberList) -> bool:
        # A primary undoes a rejoin without a claim (T7). A store with only a part of that log would claim the undone
        # membership, and serve without the writes since.
        return self._is_confirmed(members) and self.renounced_number != members.number

    # --- Renunciation (T18) ---

    @property
    def renounced_number(self) -> int:
        """The number of the last membership that this store has renounced, or 0."""
        return self._local.metadata.renounced.number

    def renounce(self, members: MemberList) -> None:
        """Give up the right to go on alone from `members`. The peer may learn of that only after the next save."""
        assert self._local.metadata.lost_saves is None, "a store that has lost saves may have used this right already"
        self._local.save_metadata(self._local.metadata._replace(renounced=_id_of(members)))

    def on_goodbye(self, sender: Member, goodbye: Goodbye) -> None:
        """Accept a goodbye's renunciation if a poll reply of that process has shown that it lacks no saves.

        A store that has lost saves may have forgotten that it wrote alone, so its renunciation is void (M11).
        """
        if self._complete_processes.get(sender.store) == goodbye.incarnation:
            self.on_renunciation(sender, goodbye.renounced)

    def on_renunciation(self, sender: Member, number: int) -> None:
        if number > self._renunciations.get(sender.store, 0):
            self._renunciations[sender.store] = number

    def has_peer_renounced(self, members: MemberList) -> bool:
        return any(self._renunciations.get(store) == members.number for store in members.stores)

    # --- Changes of the membership (T19) ---

    @property
    def used_id(self) -> str:
        """The ID of the committed membership's witness if this node has kept its file, or else the parameter's.

        Otherwise a pair could not fail over from the moment that one node's parameter changes until both agree.
        """
        environment = self._local.environment
        if environment.kept_witness in (NO_WITNESS, environment.witness):
            return environment.witness
        if not self._pair.has_been_paired:
            return environment.witness  # its disk may be from before a change, which the kept witness never shows
        members = self._consulting_members()
        return members.witness if members and members.witness == environment.kept_witness else environment.witness

    @property
    def usable_id(self) -> str:
        """`used_id`, or UNKNOWN_WITNESS while that witness cannot be used."""
        members = self._local.committed_members
        if self.used_id == NO_WITNESS:
            return NO_WITNESS
        return UNKNOWN_WITNESS if members is None or self._fault(members) else self.used_id

    @property
    def offered_id(self) -> str:
        """The ID of the witness that this node's parameter names, or UNKNOWN_WITNESS while that cannot be used."""
        configured = self._local.environment.witness
        if configured == self.used_id:
            return self.usable_id
        if configured == NO_WITNESS:
            return NO_WITNESS
        is_usable = self._next and self._next.id == configured and not self._next_fault(self._next)
        return configured if is_usable else UNKNOWN_WITNESS

    @property
    def reported_id(self) -> str:
        """`usable_id`, unless an older peer waits to see `offered_id` in its place before it changes the witness."""
        offered = self.offered_id
        is_awaited = offered == self._older_peers_offer and offered != UNKNOWN_WITNESS  # compat: 0.11
        return offered if is_awaited else self.usable_id

    def _next_fault(self, following: NextWitness) -> Condition | None:
        members = self._local.committed_members
        assert members is not None
        return self._call_fault(following.error, following.record, members)

    def _read_next_if_due(self, now_ms: int) -> WitnessCall | None:
        following = self._next
        if following is None or now_ms < following.due_ms:
            return None
        self._call_count += 1
        return following.start_read(self._call_count, now_ms)

    def is_decided(self, members: MemberList) -> bool:
        """Return whether a member has claimed or renounced `members`, so that only one of them could go on alone."""
        has_renounced = self.renounced_number == members.number or self.has_peer_renounced(members)
        return has_renounced or bool(self._claimant(members))

    # --- Evidence for the fence gate (O10) ---

    def activity(self, now_ms: int) -> RecordActivity:
        """Return what tells the fence gate whether the peer serves without this member."""
        activity = self._history.activity(now_ms, self._local.store)
        if (members := self._local.committed_members) is None:
            return activity
        own_number = self._continuable_number(members)
        # After a claim or a renunciation, the peer needs no witness to go on alone.
        needs_claim = own_number == members.number and not self.is_decided(members)
        can_continue = len(members.members) == 1 or self.refusal(members) is None
        return activity._replace(
            own_number=own_number,
            can_survive_peer=self._record is not None and can_continue,
            peer_lacks_witness=needs_claim and self._peer_lacks_witness_in == own_number >= activity.required_number,
            peer_saw_no_witness=self._peer_saw_no_witness,
        )

    def _continuable_number(self, members: MemberList) -> int:
        """Return the number of the committed membership if this member serves in it or could claim it, else 0."""
        if self._local.store not in members.stores or self.may_lack_writes(members):
            return 0
        return members.number if self._is_serving or len(members.members) == 1 or self._may_claim(members) else 0

    # --- Health ---

    def problem(self) -> Condition | None:
        """Return what an operator must repair about the witness, or None."""
        members = self._consulting_members()
        configured = self._local.environment.witness
        if members is None or (not members.witness and configured in (NO_WITNESS, UNKNOWN_WITNESS)):
            return None
        fault = self._fault(members) if self._error is not None else None
        if configured not in (self.used_id, UNKNOWN_WITNESS):  # a fault of the witness that is to go needs no repair
            fault = self._next_fault(self._next) if self._next and self._next.error is not None else None
        if not fault and self._unchanged_reads >= UNCHANGED_READS_MAX:
            fault = Code.WITNESS_COPIED(node=self._local.member.node)
        if members.witness and members.replaces and len(members.members) == 1 and not self._has_closed(members):
            return Code.WITNESS_RECORD_OPEN().followed_by(fault)
        is_in_effect = configured == members.witness or self._local.members_pending
        return fault or (None if is_in_effect else Code.WITNESS_DIFFERS(node=self._local.member.node))

    def _has_closed(self, members: MemberList) -> bool:
        """Return whether this store has ever seen the record belong to the cluster that `survive` created."""
        return self._local.metadata.closed_cluster == members.cluster

    # --- Calls ---

    def _consulting_members(self) -> MemberList | None:
        """Return the committed membership if a witness can apply to it. With three members or more, none does."""
        members = self._local.committed_members
        if members is None or len(members.members) > 2:
            return None
        return members if len(members.members) == 2 or members.witness else None

    def tick(self, now_ms: int, *, wants_claim: bool, is_serving: bool, is_takeover: bool) -> None:
        """Record what this member needs from the witness, and give up a call that is overdue.

        `wants_claim` says that it leads or is being promoted, and that its peer seems to have terminated.
        `is_takeover` says that only the peer's silence suggests that.
        """
        self._wants_claim = wants_claim
        self._is_serving = is_serving
        self._is_takeover = is_takeover
        self._has_contact = self._has_contact and wants_claim
        if self.used_id != self._id:
            self._switch_to(self.used_id)
        configured = self._local.environment.witness
        if configured in (self._id, NO_WITNESS, UNKNOWN_WITNESS):
            self._next = None
        elif self._next is None or self._next.id != configured:
            self._next = NextWitness(configured)
        if self._call and self._called_ms is not None and now_ms - self._called_ms >= CALL_TIMEOUT_MS:
            self._call = None
            self._error = f"no reply within {CALL_TIMEOUT_MS // 1000} s"
            self._history.on_failure()

    def _switch_to(self, witness_id: str) -> None:
        """Forget what was known about the former witness, because another one is used from now on."""
        self._id = witness_id
        self._record = None
        self._error = None
        self._call = None
        self._called_ms = None
        self._scheduled_ms = None
        self._history = RecordHistory()

    def request_read(self) -> None:
        """Call the witness as soon as possible, to show it that this node runs, and to learn whether the peer does."""
        self._is_read_requested = True

    def is_call_late(self, now_ms: int) -> bool:
        """Return whether the call in progress may have been lost, so that `request_read` would have no effect soon."""
        return self._call is not None and self._called_ms is not None and now_ms - self._called_ms >= CALL_LATE_MS

    def start_due_call(self, now_ms: int) -> WitnessCall | None:
        """Return the call to make now, or None. The caller carries it out, and passes the result to `on_reply`."""
        return self._start_call_in_use(now_ms) or self._read_next_if_due(now_ms)

    def _start_call_in_use(self, now_ms: int) -> WitnessCall | None:
        if self._id in (NO_WITNESS, UNKNOWN_WITNESS) or self._call:
            return None
        if members := self._consulting_members():
            record = self._next_record(members)
            interval_ms = self._interval_ms(members, record)
        elif self._local.log.members is None:
            record = self._first_record()
            interval_ms = RETRY_MS if record else EMPTY_CALL_INTERVAL_MS
        else:
            return None
        if self._scheduled_ms is None or now_ms - self._scheduled_ms >= interval_ms:
            self._scheduled_ms = now_ms
            self._is_extra_read = False
        elif self._is_read_requested:
            record = None  # a write would wait for the witness's disk
            self._is_extra_read = True
        else:
            return None
        self._call_count = self._call_count + 1
        self._called_ms = now_ms
        packed = record and pack_record(record)
        self._call = WitnessCall(self._call_count, self._id, packed, self._revision, self._is_read_requested)
        self._is_read_requested = False
        return self._call

    def _first_record(self) -> Record | None:
        """Return the record that a bootstrap must write (M12), or None if this empty node only reads (M10)."""
        bootstrap = self._local.bootstrap
        if not bootstrap.wanted_cluster or self._record is None or self._record.cluster == bootstrap.wanted_cluster:
            return None
        if bootstrap.refused:
            return None  # another cluster has written the record since the operator's request
        return Record(bootstrap.wanted_cluster)

    @property
    def _awaits_contact(self) -> bool:
        """Whether a takeover's claim must wait for a reply from the witness (O3).

        A node that can send but not receive finds a healthy peer silent. Its claim would lock that peer out, even after
        the fencing.
        """
        return self._wants_claim and self._is_takeover and not self._has_contact

    def _interval_ms(self, members: MemberList, record: Record | None) -> int:
        if (self._awaits_contact or (record and record.claimant)) and not self._error:
            return 0  # a failover waits for this call
        is_new_cluster = record is not None and not self._error and not self._own_record(members)
        return RETRY_MS if is_new_cluster or self._wants_claim else CALL_INTERVAL_MS

    def _next_record(self, members: MemberList) -> Record | None:
        """Return what this member should write over the last record that it has seen, or None if it only reads."""
        local = self._local
        seen = self._record
        if seen is None or self._id != members.witness or _is_foreign(seen, members):
            return None
        if self._claimant(members) or self._is_outdated(members):
            return None  # T15: only a higher number overwrites a claim
        recorded_commit = seen.commit if self._own_record(members) else 0
        record = Record(members.cluster, members.number, max(local.commit, recorded_commit))
        if self._wants_claim and not self._awaits_contact and self._may_claim(members) and not self.permits(members):
            return record._replace(claimant=local.store, claimant_node=local.member.node)
        # An unchanged record is written too, because only a write shows that the witness could store a claim.
        return record if self._is_serving else None

    def on_reply(self, reply: WitnessReply) -> None:
        """Record the result of the call in progress, and ignore a reply to any other call."""
        if self._next and reply.number == self._next.call_number:
            self._next.on_reply(reply)
            return
        if self._call is None or reply.number != self._call.number:
            return
        assert self._called_ms is not None
        self._history.on_reply(reply, self._called_ms)
        if reply.record is not None:
            self._peer_lacks_witness_in = 0  # the witness is reachable, so it may be for the peer too by now
        self._call = None
        self._error = reply.error
        self._has_contact = self._wants_claim and not reply.error
        self.last_solitude = self._called_ms, reply.alone_ms
        if not reply.error:
            # Extra reads follow each other faster than a primary writes, so they count only if they show a write.
            if not self._is_extra_read or reply.revision != self._revision:
                self._count_unchanged_read(reply.revision)
            self._update_record(parse_record(reply.record), reply.revision)

    def _count_unchanged_read(self, revision: int) -> None:
        """Count the reads in a row that show no write, although a primary keeps rewriting an unclaimed record."""
        is_unchanged = revision == self._revision and self._record is not None and not self._record.claimant
        if is_unchanged and self._is_primary_writing:
            self._unchanged_reads += 1
        else:
            self._unchanged_reads = 0
        self._is_primary_writing = False

    def _update_record(self, record: Record | None, revision: int) -> None:
        """Remember the witness's record, save that it belongs to a survivor's new cluster, and log a new claim."""
        former = self._record
        self._record = record
        self._revision = revision
        self._local.bootstrap.on_witness_record(self._id, record, revision)
        members = self._local.committed_members
        if members and members.replaces and self._own_record(members) and not self._has_closed(members):
            self._local.save_metadata(self._local.metadata._replace(closed_cluster=members.cluster))
        if record and record.claimant and record != former:
            text = f"witness: member list version {record.number} is claimed by {record.claimant_node}"
            self._local.outbox.log_change("notice", text)


def _id_of(members: MemberList) -> MembershipId:
    return MembershipId(members.number, members.cluster)


def _is_ahead(record: Record | None, membership_number: int, last_index: int) -> bool:
    return record is not None and (record.number > membership_number or record.commit > last_index)


def _is_foreign(record: Record, members: MemberList) -> bool:
    return record.cluster not in ("", members.cluster, *members.replaces)

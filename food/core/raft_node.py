"""Raft's rules for one node: it votes, follows a primary, runs an election when told to, and steps down when it must.

This is Raft without its election timer: the caller decides when to `campaign` and when to `resign`, and no choice of
those moments can lose a write. An `Observer` learns of each change of role, and cannot prevent one.

A save is one transaction that a node syncs to its disk. A Seal is Raft's RequestVote, and Sealed grants the vote. The
barrier is the no-op entry with which a new primary begins its epoch (term). `Candidate._count_votes` counts the votes
(roles/candidate.py), and `Primary.maybe_commit` commits entries (roles/primary.py).

raft/messages.py maps food's terms to Raft's, and roles/ has the three roles. food adds three things to the paper:

- A candidate fetches the best log among its voters, instead of being refused for a stale one.
- A store that may have forgotten its votes or entries does not vote (`_is_own_store_verified`, `votes`).
- A store that is damaged, diverged or misplaced does not lead (`why_not_lead`).
- One of two members may win or commit without the other (two_nodes/survivor.py).

An election:
    campaign                    creates a Candidate, which polls, requests votes and fetches the best log
    end_election_if_decided     checks after each event whether it has won or failed
    _lead                       creates the Primary, whose `begin` appends the barrier
    Primary.maybe_commit        commits the barrier, and the primary serves from then on
"""

from __future__ import annotations

from typing import Protocol

from food.conditions.catalog import Code, Condition
from food.core.catch_up.donor import Donor
from food.core.raft import quorum
from food.core.raft.bootstrap import Intent
from food.core.raft.commit_conflict import CommitConflict, LogMessage, contradicts_commit
from food.core.raft.divergence import Divergence
from food.core.raft.messages import (
    Ack,
    Append,
    Chunk,
    Epoch,
    Fetch,
    FetchChunk,
    FetchReply,
    Heartbeat,
    Member,
    Refused,
    Seal,
    Sealed,
)
from food.core.raft.peers import Peers
from food.core.raft.promotions import Promotion, pack_promotion
from food.core.raft.replica_state import ReplicaState
from food.core.requests.quota import Quota
from food.core.roles.backup import Backup
from food.core.roles.candidate import Candidate, ProofSource, vote_of
from food.core.roles.lost_revisions import replacements_revision, survivors_revision
from food.core.roles.lost_saves import LostSaves
from food.core.roles.primary import Primary
from food.core.two_nodes.pair import Pair
from food.core.two_nodes.survivor import Survivor
from food.core.two_nodes.witness import Witness
from food.shared.wire.roles import Role

LONG_MS = 10**9  # longer ago than any timeout

RaftMessage = Ack | Heartbeat | Append | Seal | Sealed | Refused | Fetch | FetchChunk | FetchReply | Chunk


class Observer(Protocol):
    """What `RaftNode` tells its caller. Each call precedes the change, so the former role can still be read."""

    def on_epoch_opened(self) -> None:
        """Learn that the candidate has voted for itself. This call may be repeated."""

    def on_elected(self, epoch: Epoch, started_ms: int, now_ms: int) -> Promotion:
        """Learn that the election that began at `started_ms` is won, and return the record for its barrier."""

    def on_step_down(self, why: str) -> None:
        """Learn that the candidate or primary steps down because of a fault."""

    def on_superseded(self, why: str, now_ms: int) -> None:
        """Learn that the candidate or primary steps down because another node has a newer epoch."""

    def on_outbid(self, peer: Member, now_ms: int) -> None:
        """Learn that `peer` refuses this node's epoch for a rival that has not won. The role stays as it is."""


class RaftNode:
    """One node's role in Raft, and the rules for changing it.

    Invariants: at most one of `candidate` and `primary` is set, and a primary leads the epoch that this store has
    promised. `backup` is set while this node follows a primary, which a candidate still does while it polls.
    """

    _observer: Observer

    def __init__(
        self, local: ReplicaState, peers: Peers, pair: Pair, witness: Witness, survivor: Survivor, now_ms: int
    ):
        self.local = local
        self._peers = peers
        self._pair = pair
        self._survivor = survivor
        self.divergence = Divergence(local, now_ms)  # compares state hashes with the peers
        self.lost_saves = LostSaves(local, peers, witness)
        self.commit_conflict = CommitConflict(local)
        self.quota = Quota(local)
        self.donor = Donor(local, peers)  # sends entries and snapshots to lagging nodes
        self.backup: Backup | None = None
        self.candidate: Candidate | None = None
        self.primary: Primary | None = None
        self.caught_up_ms = now_ms - LONG_MS  # when this backup last held all that the primary had
        self.deferred_chunk: tuple[Member, Chunk] | None = None  # a snapshot's last, to be installed last in `ready`
        self._refused_stores: set[str] = set()  # stores refused in this iteration: one refusal each is enough

    def set_observer(self, observer: Observer) -> None:
        self._observer = observer

    @property
    def role(self) -> Role:
        """The role that peers and clients see. A primary counts as a candidate until its barrier is committed."""
        if self.primary:
            return Role.PRIMARY if self.primary.serving else Role.CANDIDATE
        return Role.CANDIDATE if self.candidate else Role.BACKUP

    @property
    def is_serving(self) -> bool:
        """Whether this node is a primary whose barrier is committed."""
        return self.primary is not None and self.primary.serving

    @property
    def votes(self) -> bool:
        """Whether this node votes and acknowledges entries."""
        return self.divergence.votes and self.lost_saves.votes and not self.commit_conflict.exists

    @property
    def log_fault(self) -> Condition | None:
        """Why this node must not lead with its log: that lacks saves, or conflicts with a primary's. Else None."""
        if self._survivor.forced_membership:  # an operator has accepted the loss
            return None
        return self.commit_conflict.reason or self.lost_saves.reason

    def store_conflict(self, now_ms: int) -> Condition | None:
        """Return the condition that forbids this node to lead with its data directory, or None.

        The directory may belong to another node or cluster, or both of two members may have written alone.
        """
        if another_cluster := self._peers.foreign_store_condition(now_ms, self.local.environment.isolation_ms):
            return another_cluster
        if owner := self.local.copied_from:
            return Code.MISPLACED_STORE(node=owner)
        return self._pair.split_brain()

    def why_not_lead(self, now_ms: int) -> Condition | None:
        """Return why this node's store must not become the cluster's data, or None (etcd's `promotable`)."""
        return self.store_conflict(now_ms) or self.local.damage or self.divergence.reason or self.log_fault

    # --- Elections ---

    def campaign(self, proofs: ProofSource, now_ms: int, deadline_ms: int) -> None:
        """Start an election, which fails at `deadline_ms`, or at once if this node's store is unfit to lead."""
        assert self.candidate is None and self.primary is None, "a node has one role at a time"
        if unfit := self.why_not_lead(now_ms):
            self._observer.on_step_down(unfit.text)
            return
        poll_round = self._peers.poll(now_ms)
        self.candidate = Candidate(self.local, self._peers, self._survivor, proofs, poll_round, now_ms, deadline_ms)
        self.candidate.begin(now_ms)
        self.end_election_if_decided(self.candidate, now_ms)

    def end_election_if_decided(self, candidate: Candidate, now_ms: int) -> None:
        """Become primary if the candidate has won, or step down if it has failed."""
        if candidate.epoch:
            self._observer.on_epoch_opened()
            self.backup = None  # this member promised its own epoch: the former primary's entries do not count any more
        if candidate.failure:
            self.step_down(candidate.failure)
        elif unfit := self.why_not_lead(now_ms):  # for example, a reply has canceled `foodctl member survive`
            self.step_down(unfit.text)
        elif candidate.won:
            self._lead(candidate, now_ms)

    def _lead(self, candidate: Candidate, now_ms: int) -> None:
        """Become the leader of the epoch that the candidate won, and append its first entries.

        If the candidate won without its only peer, those entries also drop that peer from the membership.
        """
        epoch = candidate.epoch
        assert epoch is not None and epoch == self.local.promise
        assert self.backup is None
        assert not self.why_not_lead(now_ms), "an unfit store would replace the data of the other members"
        promotion = self._observer.on_elected(epoch, candidate.started_ms, now_ms)
        self.candidate = None
        self.primary = primary = Primary(self.local, epoch, now_ms, self.quota)

        # The election has itself decided on a membership: a new cluster's first, or one without the lost members.
        if candidate.first_membership:
            self._survivor.on_continue_alone(candidate.first_membership)
        primary.begin(candidate.first_membership, pack_promotion(promotion))
        primary.negotiate_log_version(self._peers.log_versions)
        if forced := self._survivor.forced_membership:  # an operator has given up the other members
            # The abandoned members may have shown clients newer revisions, which must not be used again.
            primary.raise_revision(survivors_revision(self.local.state.revision, forced, promotion.at_ms))
        if candidate.intent is not Intent.FIRST_START:  # an operator has given up a whole cluster
            revision = replacements_revision(promotion.at_ms)
            primary.replace_cluster(revision, awaits_restore=candidate.intent is Intent.RESTORE)

        self._survivor.on_lead()
        self.divergence.on_lead()
        # A node that has lost disk writes, or whose committed entries a primary lacked, wins only after an operator has
        # accepted the loss with `foodctl member survive`. So the records of those faults are obsolete now.
        self.lost_saves.forget()
        self.commit_conflict.forget()
        text = f"election won: epoch {epoch.number} starts at log entry {primary.barrier}"
        self.local.outbox.log_change("notice", text)

    # --- Stepping down ---

    def resign(self) -> None:
        """End the candidacy or leadership, if any, without telling the observer. Pending client requests fail."""
        if self.primary:
            self.primary.step_down()
        self.primary = None
        self.candidate = None

    def step_down(self, why: str) -> None:
        """End the candidacy or leadership, if any, because of the fault `why`."""
        if self.candidate or self.primary:
            self._observer.on_step_down(why)
            self.resign()

    def _step_down_for_newer_epoch(self, why: str, now_ms: int) -> None:
        if self.candidate or self.primary:
            self._observer.on_superseded(why, now_ms)
            self.resign()

    def _accept_epoch(self, sender: Member, epoch: Epoch, now_ms: int) -> bool:
        """Step down and promise the sender's epoch if it is new, or refuse it and return False if it is stale."""
        promise = self.local.promise
        if epoch == promise:
            return True
        if epoch.number <= promise.number:  # with an equal number, this store has voted for another candidate
            self._send_refused(sender)
            return False
        self._step_down_for_newer_epoch(f"superseded by {sender.node} in epoch {epoch.number}", now_ms)
        self._promise(epoch)
        return True

    def _promise(self, epoch: Epoch) -> None:
        self.backup = None  # an Ack for the former primary could commit an entry that the new one lacks
        self.local.promise_epoch(epoch)

    def recover_lost_promise(self) -> None:
        """Promise the highest epoch that this store may have promised in saves that it has lost, once that is known."""
        if epoch := self.lost_saves.tick():
            self.step_down("this store may have promised a newer epoch in the saves that it has lost")
            self._promise(epoch)

    # --- Messages ---

    def step(self, sender: Member, message: RaftMessage, now_ms: int) -> None:
        """Process one message from another node."""
        match message:  # latency-critical messages first, because each failed case costs time
            case Ack():
                # An Ack of another epoch describes a log that may have been replaced since.
                if self.primary and message.epoch == self.primary.epoch:
                    self.primary.on_ack(sender, message, now_ms)
                    self.donor.on_ack(sender.store, message.matched, now_ms)
            case Heartbeat() | Append():
                self._on_append_or_heartbeat(sender, message, now_ms)
            case Seal():  # a vote request
                self._on_seal(sender, message.epoch, now_ms)
            case Sealed():  # a vote
                if self.candidate:
                    self.candidate.on_sealed(sender, message, now_ms)
            case Refused():
                self._on_refused(sender, message, now_ms)
            case Chunk(final=True) if self.local.staged_only:
                # This snapshot is only on disk, so installing it leaves no state to read until the save is done.
                self.deferred_chunk = (sender, message)
            case FetchReply() | Chunk():
                self._on_fetched(sender, message, now_ms)
            case _:  # Fetch or FetchChunk
                self.on_fetch(sender, message, now_ms)
        if self.candidate:
            self.end_election_if_decided(self.candidate, now_ms)

    def _is_own_store_verified(self, sender: Member) -> bool:
        """Return whether peers have confirmed that our store is no stale copy, so we may vote for or follow `sender`.

        A data directory that was copied or rolled back has forgotten its votes, and could vote twice. Peers remember
        this daemon's starts, so their replies to status polls expose such a directory (peers.py). This node therefore
        waits until a majority, and `sender` itself, have replied (protocol.md, M8). It does so even if its own
        membership does not list it, because peers may hold a newer one that does. An empty node has no membership, and
        needs no majority.
        """
        local = self.local
        replied = self._peers.known
        if local.copied_from or sender.store not in replied:
            return False  # `sender` may be the only one who remembers a later start
        if not local.log.members:
            return True
        if quorum.has_majority(local.voters, {local.store, *replied}):
            return True
        # Every other member may have been replaced while this node was down. It would then follow no primary, and
        # so never learn the new membership. Therefore, also accept a majority of the nodes in Corosync's list.
        # That is safe for an intact store, because elections and commits still need a majority of the voters (M1). But
        # it weakens the detection of a stale copy: the replies may come from learners or new nodes that never saw the
        # start that the copy lacks. If `sender` did not see it either, the copy can vote until a peer that did see it
        # replies, and acknowledged writes can be lost.
        replied_nodes = {peer.member.node for peer in replied.values()}
        return quorum.has_majority(local.nodes, {local.member.node, *replied_nodes})

    def _on_seal(self, sender: Member, epoch: Epoch, now_ms: int) -> None:
        """Handle a vote request (Raft's RequestVote). The vote is sent only after the promise is durable."""
        local = self.local
        if epoch.candidate != sender.store:
            return  # a node can request votes only for itself
        if not self._is_own_store_verified(sender) or not self.votes:
            return  # this store may have forgotten a vote, or its log cannot be trusted
        last = self.lost_saves.position_for_vote(sender)
        if last is None:
            return  # the candidate may lack entries that this store has acknowledged and lost
        is_repeated = epoch == local.promise
        if not self._accept_epoch(sender, epoch, now_ms):
            return
        if not is_repeated:
            local.outbox.log_change("notice", f"vote granted: to {sender.node} for epoch {epoch.number}")
        local.outbox.send(sender.node, vote_of(local, epoch, last))

    def _send_refused(self, sender: Member) -> None:
        """Send Refused, with the promised epoch, to the sender of a stale message, at most once per iteration."""
        if sender.store not in self._refused_stores:
            self._refused_stores.add(sender.store)
            has_primary = self.backup is not None or self.primary is not None
            self.local.outbox.send(sender.node, Refused(self.local.promise, led=has_primary))

    def _on_refused(self, sender: Member, refused: Refused, now_ms: int) -> None:
        """Handle a peer's refusal of our epoch: a candidate retries, and a primary steps down for a newer primary."""
        if self.candidate:
            former_epoch = self.candidate.epoch
            self.candidate.on_refused(refused, now_ms)
            if self.candidate.epoch != former_epoch:
                self._observer.on_outbid(sender, now_ms)
        elif self.primary and refused.promise.number >= self.primary.epoch.number:
            if refused.led:
                why = f"superseded: {sender.node} follows a primary of epoch {refused.promise.number}"
                self._step_down_for_newer_epoch(why, now_ms)
            else:  # it is safe to go on: if that rival wins, no majority acknowledges this epoch any more
                self._observer.on_outbid(sender, now_ms)

    def _on_append_or_heartbeat(self, sender: Member, message: Append | Heartbeat, now_ms: int) -> None:
        backup = self._follow_primary(sender, message.epoch, now_ms)
        if backup is None or self._stop_if_commit_conflict(sender, message):
            return
        if isinstance(message, Append):
            backup.on_append(message, now_ms)
        else:
            backup.on_heartbeat(message, now_ms)
        if not backup.lag_entries:
            self.caught_up_ms = now_ms

    def _stop_if_commit_conflict(self, primary: Member, message: LogMessage) -> bool:
        """Stop following `primary` for good if its message shows that it lacks committed entries; return whether so."""
        if not contradicts_commit(self.local, message):
            return False
        self.commit_conflict.record(primary)
        self.backup = None
        return True

    def _follow_primary(self, sender: Member, epoch: Epoch, now_ms: int) -> Backup | None:
        """Become or remain a backup of `sender`, the primary of `epoch`; return that role, or None to ignore it."""
        local = self.local
        if epoch.candidate != sender.store:
            return None  # only an epoch's own candidate can lead it
        if not self._is_own_store_verified(sender):
            return None  # this store may have forgotten a newer promise
        if self.commit_conflict.exists:
            return None  # following would overwrite committed entries that may exist nowhere else
        # A newer epoch needs no vote from here: a majority has elected the sender, or it could not send this message.
        if epoch != local.promise and not self._accept_epoch(sender, epoch, now_ms):
            return None
        if self.backup is None:
            if not self._pair.may_follow(sender):
                return None  # both of two members have written alone
            self.backup = Backup(local, sender, epoch, now_ms)
            text = f"following primary {sender.node}: epoch {epoch.number}, after log entry {self.backup.matched}"
            local.outbox.log_change("notice", text)
        assert self.backup.epoch == epoch
        return self.backup

    # --- Fetching entries and snapshots ---

    def _on_fetched(self, sender: Member, message: FetchReply | Chunk, now_ms: int) -> None:
        """Pass fetched entries or a snapshot chunk to the backup or the candidate that requested them."""
        if message.epoch != self.local.promise:
            return  # a late reply from an older epoch
        if self.backup and self.backup.primary == sender:
            if self._stop_if_commit_conflict(sender, message):
                return
            if isinstance(message, FetchReply):
                self.backup.on_append(message, now_ms)
                progress = f"log matches up to entry {self.backup.matched}, {self.backup.lag_entries} behind"
                self.local.outbox.log("debug", f"catch-up: received entries from {sender.node}, {progress}")
            else:
                self.backup.on_chunk(message, now_ms)
        elif self.candidate:
            if isinstance(message, FetchReply):
                self.candidate.on_fetch_reply(sender, message, now_ms)
            else:
                self.candidate.on_chunk(sender, message, now_ms)

    def install_deferred_chunk(self, now_ms: int) -> None:
        assert self.deferred_chunk is not None
        sender, chunk = self.deferred_chunk
        self.deferred_chunk = None
        self._on_fetched(sender, chunk, now_ms)

    def on_fetch(self, sender: Member, message: Fetch | FetchChunk, now_ms: int) -> None:
        """Serve a request for entries or a snapshot chunk from a backup, or from a candidate that got our vote.

        A primary that has restarted serves no requests in the epoch that it led. It sends entries before it saves them,
        so it may have lost entries that a backup already holds. Serving its shorter log would make that backup delete
        them. A request from any other epoch than the promised one is answered with Refused.
        """
        if message.epoch != self.local.promise:
            return self._send_refused(sender)
        leads_epoch = self.primary is not None and self.primary.epoch == message.epoch
        if not leads_epoch and sender.store != message.epoch.candidate:
            return None
        if isinstance(message, Fetch):
            return self.donor.on_fetch(sender, message, now_ms)
        return self.donor.on_fetch_chunk(sender, message, now_ms)

    # --- The end of a loop iteration ---

    def replicate(self, now_ms: int) -> None:
        """Queue a primary's new entries and heartbeat, or a backup's acknowledgment."""
        if self.primary:
            self.primary.publish(now_ms)
            self.donor.send_throttle.record_iteration(now_ms)
        if self.backup and self.votes:
            self.backup.acknowledge()
        self._refused_stores.clear()

    def on_heartbeat_during_save(self, sender: Member, heartbeat: Heartbeat, saved_index: int) -> None:
        """Confirm the read round of a heartbeat that waits for an open save, if it is from this backup's primary."""
        # Each epoch numbers its rounds anew, so a former primary's number would confirm reads that are yet to come.
        if self.backup and (sender, heartbeat.epoch) == (self.backup.primary, self.backup.epoch):
            self.confirm_round(saved_index, heartbeat.round)

    def confirm_round(self, saved_index: int, read_round: int = 0) -> None:
        """Let a voting backup confirm the newest read round during an open save."""
        if self.backup and self.votes:
            self.backup.confirm_round(saved_index, read_round)

    def on_saved(self, now_ms: int) -> None:
        """Tell the role that the last disk write is durable. A candidate then counts its vote, a primary its log."""
        if self.candidate:
            self.candidate.on_saved(now_ms)
            self.end_election_if_decided(self.candidate, now_ms)
        elif self.primary:
            self.primary.on_saved(now_ms)

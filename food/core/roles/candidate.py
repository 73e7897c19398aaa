"""The candidate role: win an epoch.

1. Poll every node, like Raft's Pre-Vote (`on_poll_reply`). Once a majority has replied, choose an epoch.
2. Request votes with Seal (`on_saved`, `on_sealed`). A majority must promise to refuse older epochs. After a
   refusal, go back to step 1.
3. Fetch the most up-to-date log among the voters (`on_fetch_reply`, `on_chunk`), and recount the votes under that log's
   membership. Raft would reject a candidate with a stale log instead.

The outcome is in `won` or `failure`. A candidate creates no entries; primary.py appends the epoch's first one.
"""

from __future__ import annotations

from typing import Protocol

from food.conditions import advice
from food.core.catch_up.fetcher import Fetcher
from food.core.raft.bootstrap import HAD_STORE, Intent
from food.core.raft.commit_conflict import contradicts_commit
from food.core.raft.messages import (
    START,
    Chunk,
    Epoch,
    FetchReply,
    Member,
    MemberList,
    Poll,
    PollReply,
    Position,
    Refused,
    Seal,
    Sealed,
)
from food.core.raft.peers import Peers
from food.core.raft.replica_state import ReplicaState
from food.core.state.commands import AWAITED_IMPORT_VERSION, WITNESS_VERSION
from food.core.two_nodes.survivor import Survivor

RESEND_MS = 100
DONOR_TIMEOUT_MS = 700  # try another donor after this long without progress


class ProofSource(Protocol):
    """Whatever looks for proof that a silent node is gone. It affects only how long a candidate waits."""

    def expedite(self, now_ms: int) -> None:
        """Look for proof at once."""

    def is_proof_expected(self, since_ms: int) -> bool:
        """Return whether a candidate that began at `since_ms` may yet get a proof that replaces the missing votes."""

    def describe_missing_proof(self) -> str:
        """Return why no proof arrives, or "" if nothing is known to prevent it."""


class Candidate:
    """One promotion attempt, which retries with higher epochs until it wins, fails or reaches its deadline."""

    def __init__(
        self,
        local: ReplicaState,
        peers: Peers,
        survivor: Survivor,
        proofs: ProofSource,
        poll_round: int,
        now_ms: int,
        deadline_ms: int,
    ):
        self._local = local
        self._peers = peers
        self._survivor = survivor
        self._proofs = proofs
        self.started_ms = now_ms
        self._poll_round = poll_round  # replies to earlier polls do not count
        self.deadline_ms = deadline_ms
        self.progress_ms = now_ms  # when a part of a better log last arrived
        self._isolation_ms = local.environment.isolation_ms
        self._majority_ms = now_ms  # when a majority last replied, or no reply was expected
        self._requests_sent_ms = now_ms
        self._replies: dict[str, PollReply] = {}  # by store, as are the next two
        self._votes: dict[str, Sealed] = {}
        self._members: dict[str, Member] = {local.store: local.member}
        self._highest_epoch = local.promise.number  # the highest epoch number seen
        self._fetcher: Fetcher | None = None
        self._matched = 0  # up to here our log equals the donor's
        self._timed_out_donors: set[str] = set()
        self._donor_timeout_ms = DONOR_TIMEOUT_MS  # the promote's deadline bounds it
        self._logged_wait = ""  # the last "waiting" text in the debug log
        self.epoch: Epoch | None = None  # None while polling
        # The membership that opens the epoch, if any: at bootstrap, or when this member continues alone.
        self.first_membership: MemberList | None = None
        self.intent = Intent.FIRST_START  # of the bootstrap that it has won, if any
        self.wanted_cluster = ""  # a bootstrap waits until the witness's record has this cluster ID
        self.won = False
        self.failure: str | None = None

    # --- 1. Poll. This promises nothing, so an isolated candidate cannot disrupt a healthy primary. ---

    def begin(self, now_ms: int) -> None:
        members = self._local.log.members
        if members and not self._local.is_voter and not self._survivor.forced_membership:
            self.failure = _describe_non_voter(members)  # fail early: its Seals would only disrupt the others
            return
        self._debug(f"polling the other nodes, log ends at {_describe_position(self._local.log.last)}")
        self._proofs.expedite(now_ms)
        self._poll(now_ms)
        self._request_votes_if_ready(now_ms)  # a cluster of one has nobody to wait for

    def _poll(self, now_ms: int) -> None:
        self._requests_sent_ms = now_ms
        for node in self._local.peers():
            self._local.outbox.send(node, Poll(self._local.incarnation, self._poll_round))

    def on_poll_reply(self, sender: Member, reply: PollReply, now_ms: int) -> None:
        """Count a reply to this candidate's poll as a pre-vote, and request votes once there are enough."""
        if self.epoch is None and reply.incarnation == self._local.incarnation and reply.round >= self._poll_round:
            if sender.store not in self._replies:
                self._debug(f"{sender.node} answered, promised epoch {reply.promise.number}")
            self._members[sender.store] = sender
            self._replies[sender.store] = reply
            self._highest_epoch = max(self._highest_epoch, reply.promise.number, reply.last.epoch.number)
            if self._local.log.members is None and reply.last != START:
                self.failure = f"this node is empty, but {sender.node} has data: it must catch up before it is promoted"
            else:
                self._request_votes_if_ready(now_ms)

    def _has_enough_replies(self, stores: set[str], now_ms: int) -> bool:
        """Return whether replies from the members with these store IDs are enough to proceed with the election.

        That takes a quorum, or every bootstrap node in a new cluster. In a two-member cluster, no reply is needed once
        the peer's termination is proven. Nor is one needed after an operator's `foodctl member survive`.
        """
        if self._survivor.forced_membership:
            return True
        if self._local.log.members is None:
            return {self._members[store].node for store in stores} >= set(self._local.bootstrap.nodes)
        if self._local.is_quorum(stores):
            return not self._survivor.leadership_blocker(self.started_ms)
        return self._survivor.membership_without_peer(now_ms) is not None

    # --- 2. Seal: each member durably promises to refuse older epochs, and reports its last log position. ---

    def _request_votes_if_ready(self, now_ms: int) -> None:
        local = self._local
        if not self._has_enough_replies({local.store, *self._replies}, now_ms):
            return
        epoch_number = max(self._highest_epoch, local.promise.number, local.log.last.epoch.number) + 1
        self.epoch = Epoch(epoch_number, local.store)
        self._majority_ms = now_ms
        local.promise_epoch(self.epoch)  # the Seals leave after the save, when this promise is durable
        self._debug(f"requesting promises for epoch {epoch_number}")
        self._votes = {}
        self._send_seals(now_ms)

    def _send_seals(self, now_ms: int) -> None:
        self._requests_sent_ms = now_ms
        assert self.epoch is not None
        sealed_nodes = {self._members[store].node for store in self._votes}
        for node in self._local.peers():
            if node not in sealed_nodes:
                self._local.outbox.send(node, Seal(self.epoch))

    def on_saved(self, now_ms: int) -> None:
        """Count this candidate's vote for itself, now that the vote is on disk."""
        if self.epoch:
            local = self._local
            self._votes[local.store] = vote_of(local, self.epoch, local.log.last)
            self._count_votes(now_ms)

    def on_sealed(self, sender: Member, sealed: Sealed, now_ms: int) -> None:
        if sealed.epoch == self.epoch:
            if sender.store not in self._votes:
                last = _describe_position(sealed.last)
                self._debug(f"{sender.node} promised epoch {sealed.epoch.number}, log ends at {last}")
            self._members[sender.store] = sender
            self._votes[sender.store] = sealed
            self._count_votes(now_ms)

    def on_refused(self, refused: Refused, now_ms: int) -> None:
        """Restart the election with a higher epoch number after a peer refused to vote for the current one."""
        if self.epoch and refused.promise.number >= self.epoch.number:
            self._debug(f"epoch {self.epoch.number} refused, a peer promised epoch {refused.promise.number}: retrying")
            self._highest_epoch = max(self._highest_epoch, refused.promise.number)
            self.epoch = None
            self.wanted_cluster = ""
            self._replies = {}
            self._fetcher = None
            self._majority_ms = now_ms
            if refused.promise.candidate < self._local.store:
                self._poll(now_ms)
            else:
                self._requests_sent_ms = now_ms  # one of two rivals waits, or they could refuse each other forever

    # --- 3. Adopt the best log, then count again in the member list of that log. ---

    def _count_votes(self, now_ms: int) -> None:
        """Count the votes, and set `won` or `failure`, or else fetch a voter's more up-to-date log.

        A win that changes the members also sets `first_membership`, which the new primary appends first.
        """
        local = self._local
        if local.store not in self._votes:
            return  # our own promise is not durable yet
        # A vote counts only once our log is at least as up to date as the voter's (P3). If a voter dies before its
        # log has arrived, we need a majority without it.
        counted_stores = {
            store for store, vote in self._votes.items() if store == local.store or vote.last <= local.log.last
        }
        members = local.log.members
        if self._survivor.forced_membership:  # an operator has given up the other members, so no vote is needed
            self.first_membership = self._survivor.forced_membership
            self.won = True
        elif members is None:  # a new cluster
            self._try_bootstrap()
        elif not local.is_quorum(counted_stores):  # then only one of two members can win, if the other is gone
            self.first_membership = self._survivor.membership_without_peer(now_ms)
            self.won = self.first_membership is not None
        elif not local.is_voter:  # the log that it has fetched has removed it
            self.failure = _describe_non_voter(members)
        else:
            # A quorum has voted. But a process that started as the only member may run on an old copy of its disk, so
            # it must first rule out that another node has a newer membership (T5).
            self.won = not self._survivor.leadership_blocker(self.started_ms)
        if not self.won and not self.failure:
            self._fetch_newer_log(counted_stores, now_ms)

    def _try_bootstrap(self) -> None:
        """Win a new cluster's first election once every bootstrap node has voted with an empty log.

        The promotion fails if a voter has another node list, or once had data. It is harmless if a voter loses its disk
        after voting: the first membership lists the store IDs that voted, so the new disk does not count as a member.
        """
        local = self._local
        votes = {self._members[store]: vote for store, vote in self._votes.items()}
        if any(vote.last != START for vote in votes.values()):
            return  # a cluster exists already, and a second one would replace its data
        if emptied_node := next((voter.node for voter, vote in sorted(votes.items()) if vote.nodes == HAD_STORE), None):
            self.failure = advice.VOTER_HAD_STORE.format(node=emptied_node)
            return
        nodes = local.bootstrap.nodes
        differing_node = next((voter.node for voter, vote in sorted(votes.items()) if vote.nodes != nodes), None)
        if differing_node:
            self.failure = advice.NODE_LISTS_DIFFER.format(node=differing_node, nodes=", ".join(nodes))
            return
        if sorted(member.node for member in votes) != list(nodes):
            return  # with a node missing, two groups of nodes could each bootstrap a cluster
        if local.bootstrap.refused:  # it has read a record since its own vote
            self.failure = advice.VOTER_HAD_STORE.format(node=local.member.node)
            return
        if local.bootstrap.awaited_record:
            return  # that record may show that the cluster has had data (M10)
        members = MemberList(number=1, cluster=f"{local.store}-{local.incarnation}", members=tuple(sorted(votes)))
        intent = max(vote.intent for vote in votes.values())  # the operator's request may not have reached this node
        if intent == Intent.FIRST_START:
            self.first_membership = members
            self.won = True
        else:
            self._try_replacing_cluster(members, Intent(min(intent, Intent.RESTORE)))

    def _try_replacing_cluster(self, members: MemberList, intent: Intent) -> None:
        """Win a bootstrap that replaces a cluster, once the new one can begin as protected as that one was (M12)."""
        local = self._local
        if not local.bootstrap.requested:  # without a request, it would refuse once it has written the record itself
            local.bootstrap.accept_request(local.bootstrap.operator_nodes, intent)
        versions = {**self._peers.log_versions, local.store: local.environment.log_version}
        needed_version = AWAITED_IMPORT_VERSION if intent is Intent.RESTORE else WITNESS_VERSION
        if any(versions.get(store, 0) < needed_version for store in members.stores):
            return  # the first entries could not raise the revision, nor block clients
        if local.bootstrap.consults_witness:
            # Each epoch takes the record anew, because a rival may have taken it since an earlier one.
            assert self.epoch is not None
            self.wanted_cluster = f"{members.cluster}-e{self.epoch.number}"
            record = local.bootstrap.witness_record
            if record is None or record.cluster != self.wanted_cluster:
                return  # a member of the former cluster could still claim, and this pair could not
            members = members._replace(cluster=self.wanted_cluster, witness=local.environment.witness)
        self.first_membership = members
        self.intent = intent
        self.won = True

    def _fetch_newer_log(self, counted_stores: set[str], now_ms: int) -> None:
        """Fetch entries from a voter whose log is more up to date than ours, if there is one.

        That voter is the *donor*. `counted_stores` are the voters whose logs are not ahead of ours.
        """
        newer_logs = {store: vote.last for store, vote in self._votes.items() if store not in counted_stores}
        if not newer_logs:
            return
        if self._fetcher and now_ms - self._fetcher.progress_ms >= self._donor_timeout_ms:
            # The donor may just be slow, and restarting with the same timeout would never finish.
            self._debug(f"fetch from {self._fetcher.source.node} timed out after {self._donor_timeout_ms} ms")
            self._donor_timeout_ms *= 2
            self._timed_out_donors.add(self._fetcher.source.store)
            self._fetcher = None
        # Choose a donor if there is none, or if our log has caught up with the present one.
        if self._fetcher is None or self._fetcher.source.store not in newer_logs:
            donor = self._best_donor(newer_logs)
            assert self.epoch is not None
            self._fetcher = Fetcher(self._local, self.epoch, donor, now_ms)
            # Our committed entries are in the donor's log too. Later ones may differ, so the fetch starts after those.
            self._matched = self._local.commit
            self._local.outbox.log_change(
                "notice",
                f"promotion: {donor.node} has a newer log, so this node first copies its entries after {self._matched}",
            )
        self._fetcher.request(self._matched, now_ms)

    def _best_donor(self, newer_logs: dict[str, Position]) -> Member:
        """Return the responsive voter with the most up-to-date log; if all have timed out, consider all again."""
        if not newer_logs.keys() - self._timed_out_donors:
            self._timed_out_donors.clear()
        return self._members[
            max(newer_logs.keys() - self._timed_out_donors, key=lambda store: (newer_logs[store], store))
        ]

    def on_fetch_reply(self, sender: Member, message: FetchReply, now_ms: int) -> None:
        """Merge entries fetched from a voter with a more up-to-date log, then recount the votes.

        It is safe to stop between replies, because the entries fetched so far form a valid, shorter log.
        """
        if self._fetcher is None or self._fetcher.source != sender or message.prev.index != self._matched:
            return
        if contradicts_commit(self._local, message):
            return  # such a log must not replace ours: the fetch times out, and another voter is tried
        self._fetcher.on_fetch_reply(now_ms)
        matched = self._local.merge(message.prev, message.entries, self._matched)
        if matched is not None and matched > self._matched:
            self._matched = matched
            self.progress_ms = now_ms
        self._count_votes(now_ms)

    def on_chunk(self, sender: Member, chunk: Chunk, now_ms: int) -> None:
        if contradicts_commit(self._local, chunk):
            return  # such a snapshot would overwrite committed entries: the fetch times out, and another voter is tried
        if self._fetcher and self._fetcher.source == sender:
            installed: Position | None = self._fetcher.on_chunk(chunk, now_ms)
            self.progress_ms = self._fetcher.progress_ms
            if installed:
                self._matched = installed.index
                self._count_votes(now_ms)

    # --- Time ---

    def set_deadline(self, deadline_ms: int) -> None:
        self.deadline_ms = deadline_ms

    def tick(self, now_ms: int) -> None:
        """Fail at the deadline or after `isolation_ms` without a majority; otherwise resend unanswered requests."""
        has_enough_votes = self.epoch is not None and self._has_enough_replies({*self._votes}, now_ms)
        if has_enough_votes or self._proofs.is_proof_expected(self.started_ms):
            self._majority_ms = now_ms  # no reply is missing, so this time does not count as isolation
        if self.epoch is None:
            self._request_votes_if_ready(now_ms)  # proof of the peer's termination may have arrived
        if now_ms >= self.deadline_ms:
            remedy = advice.DONOR_SILENT if self._fetcher else ""
            self.failure = f"promotion timed out: {self.describe_wait()}{remedy}"
        elif now_ms - self._majority_ms >= self._isolation_ms:
            # Daemons that have died are restarted only after this promotion has ended, so do not wait for them.
            self.failure = f"isolated: {self._describe_missing_replies()}"
        elif now_ms - self._requests_sent_ms >= RESEND_MS:
            self._resend_requests(now_ms)

    def _resend_requests(self, now_ms: int) -> None:
        if (wait := self.describe_wait()) != self._logged_wait:
            self._logged_wait = wait
            self._debug(f"waiting: {wait}")
        if self.epoch is None:
            self._poll(now_ms)
        else:
            self._send_seals(now_ms)
            self._count_votes(now_ms)  # which also repeats a fetch

    def describe_wait(self) -> str:
        """Describe what the promotion is waiting for: a voter's newer log, or replies from named members."""
        if self._fetcher:
            return f"the newer log of {self._fetcher.source.node} did not arrive"
        if self.wanted_cluster:
            return "the witness has not confirmed the new cluster's record"
        return self._describe_missing_replies()

    def _describe_missing_replies(self) -> str:
        """Describe which nodes have not answered the pre-vote or the vote, and why no proof replaces them.

        One of two members needs no answer if it has proof that its peer has terminated, such as a fencing.
        """
        local = self._local
        if blocker := self._survivor.leadership_blocker(self.started_ms):
            return blocker.text  # a sole member has yet to rule out a newer membership elsewhere
        answered_stores = {local.store, *(self._votes if self.epoch else self._replies)}
        answered_nodes = {self._members[store].node for store in answered_stores if store in self._members}
        if local.log.members:
            expected_nodes = {member.node for member in local.log.members.members}
        else:
            expected_nodes = set(local.bootstrap.nodes)
        silent = ", ".join(sorted(expected_nodes - answered_nodes))
        step = "vote" if self.epoch else "pre-vote"
        if not silent:
            return f"waiting for a majority ({step})"
        if no_proof := self._proofs.describe_missing_proof():
            return f"no answer from {silent} ({step}); {no_proof}"
        return f"no answer from {silent} ({step})"

    def _debug(self, text: str) -> None:
        self._local.outbox.log("debug", f"promotion: {text}")


def vote_of(local: ReplicaState, epoch: Epoch, last: Position) -> Sealed:
    """Return this node's vote for `epoch`, which reports that its log ends at `last`."""
    return Sealed(epoch, last, int(local.bootstrap.intent), local.bootstrap.advertised_nodes)


def _describe_position(position: Position) -> str:
    return f"entry {position.index} of epoch {position.epoch.number}"


def _describe_non_voter(members: MemberList) -> str:
    return advice.NOT_A_VOTER.format(number=members.number)

"""Two members: when one of them may go on alone.

With two members every acknowledged write is on both disks. So either one may go on without the other, but never both of
them, and never one that missed writes. Therefore a member goes on alone only after the other one's process has ended.
Each of these rules prevents a loss of writes (PROTOCOL.md, "Two members"):

- **Paired**: the other member's latest process has told this very process that it committed the same list of two. From
  then on the other one knows of this process, and cannot go on alone before this process has ended.
- **Ended**: Pacemaker showed that process running, and later showed its end (food/core/proof.py). Or its guardian wrote
  that there, or the process said so itself, as its last message. Or another store answers from that node, which runs
  one food at a time.
- **Alone**: a member that is paired with a process that has ended goes on with a member list of its own, which names
  the other node as `away`. When that node returns, it is not paired with anybody until it is a member again.
- **Taken for ended**: a process that may have been reported as fenced is not paired until the other one has answered
  again. If that one has gone on without it, it is told so, and has to restart.

A process that starts with a list of one first asks whether there is a newer list (`leadership_blocker`).
"""

from __future__ import annotations

from enum import StrEnum

from food.conditions.catalog import Code, Condition
from food.core.messages import START, Goodbye, Member, MemberList, Poll, PollReply, Verdict, start_number
from food.core.peers import Peer, Peers
from food.core.proof import Moment, PeerCheck, ProcessId, Termination, TerminationProofs
from food.core.replica_state import ReplicaState

SILENT_MS = 600  # the other member counts as silent after this time, which is two questions without an answer
# How often to look at what Pacemaker shows of the other node:
PEER_CHECK_MS = 150  # while the other member is silent, because a failover waits for the result
PEER_CHECK_IDLE_MS = (
    1_000  # while it answers but something is amiss, or was within LONG_SILENT_MS; or it is silent for longer
)
PEER_CHECK_HEALTHY_MS = 5_000  # while all is well: its answers can erase only the evidence that was seen
LONG_SILENT_MS = 60_000
PEER_CHECK_TIMEOUT_MS = 5_000  # then the order is repeated, in case it was lost. A look that is under way goes on
ABSENT_MS = 12_000  # how long the promotion score relies on a quick look that found no food on a node
SEEN_WITHIN_MS = 10_000  # a returned process that Pacemaker does not show by then is taken in all the same
WARN_MS = 3_600_000  # for so long the node's state tells of a false proof


class FencingOutlook(StrEnum):
    """Why fencing may never prove that the other member has ended."""

    POSSIBLE = ""
    DISABLED = "disabled"
    FAILED = "failed"
    UNPROVEN = "unproven"  # Pacemaker believes that the node is fenced, but the evidence is not enough
    LEFT = "left"  # Pacemaker was stopped on that node, so nobody will fence it


class DeclaredDead(Exception):
    """The other one of two members has gone on without this process, which therefore must end. The store stays."""


class Pair:
    def __init__(self, local: ReplicaState, peers: Peers):
        self._local = local
        self._peers = peers
        self._list_at_start = local.log.members.number if local.log.members else 0
        self._paired: tuple[int, ProcessId] | None = None  # the number of the list of two, and the other one's process
        self._doubted_round = 0  # only the answer to a later question pairs
        self._proofs = TerminationProofs()
        self._left_behind: dict[str, ProcessId] = {}  # by node: the last process whose proven end this one acted upon
        self._false_proof: tuple[str, ProcessId, str, int] | None = None  # the last one: node, process, how, and when
        self._last_looks: dict[str, PeerCheck] = {}  # by node, since the last look that failed
        self._absent_ms: dict[str, int] = {}  # by node: when the last look began that found no food there
        self._asked_ms: dict[str, int] = {}  # by node: when food there last asked this process
        # By store: the process that could be taken in again, and since when.
        self._returned: dict[str, tuple[ProcessId, int]] = {}
        self._looked_ms: dict[str, int] = {}  # by node: when the last look at it began
        self._look_ended_ms: int | None = None  # None: the next one is due at once
        self._look_awaited_ms = 0  # until then the result of the last one may still come
        self._looking_at = ""  # the node of the look that has no result yet
        self._look_took_ms = 0  # the last one that saw something
        self._looks_since_ms: int | None = None  # when the present series of looks began that somebody waits for
        self._silent_ms: int | None = None  # when the other member was last silent
        self.unpaired_reason = ""  # why this process gave its pairing up
        self.forced_membership: MemberList | None = None  # an operator's command `survive`: lead with this list

    # --- Paired ---

    def tick(self) -> None:
        """Notes a pairing when an answer proves it. A later answer, of a node that has fallen behind, may not."""
        members, peer = self._local.committed_members, self._other_member()
        if members is None or peer is None or peer.reply.membership_number != members.number:
            return
        if peer.reply.round > self._doubted_round and peer.reply.commit >= self._local.log.index_of(members):
            self._paired, self.unpaired_reason = (members.number, _process(peer)), ""

    def paired_peer(self) -> Peer | None:
        """The other member, if this process is paired with it. Without that, this one never goes on alone."""
        members, peer = self._local.committed_members, self._other_member()
        return peer if members and peer and self._paired == (members.number, _process(peer)) else None

    def _other_member(self) -> Peer | None:
        """The other one of two members, unless a later process of it has asked since it last answered."""
        own, members, peers = self._local.member, self._local.committed_members, self._peers
        if members is None or len(members.members) != 2 or own not in members.members:
            return None
        (member,) = (member for member in members.members if member != own)
        peer = peers.known.get(member.store) or peers.replaced.get(member.store)
        if peer is None or not _process(peer).start:
            return None
        return peer if _process(peer).start >= peers.latest_starts.get(member.store, 0) else None

    def silent_peer(self, now_ms: int) -> Peer | None:
        """The other member, if it has stopped answering."""
        peer = self.paired_peer()
        return peer if peer and now_ms - peer.polled_ms >= SILENT_MS else None

    def may_rejoin(self, member: Member, now_ms: int) -> bool:
        """Whether a member that was away can be taken in again: once Pacemaker shows its process.

        If that process died before, its end could not be proven, and nobody could write any more.
        """
        peer = self._peers.known[member.store]
        if self._is_left_behind(member.node):
            return False
        process, since_ms = self._returned.get(member.store, (None, now_ms))
        if process != _process(peer):
            since_ms = now_ms
        self._returned[member.store] = _process(peer), since_ms
        return self._seen_running(peer) or now_ms - since_ms >= SEEN_WITHIN_MS

    def _returning(self, now_ms: int) -> Peer | None:
        """A node that was away and answers again, but is not shown yet. Only who has led takes nodes back in."""
        members = self._local.log.members
        if members is None or self._list_at_start:
            return None
        peers = (peer for peer in self._peers.known.values() if peer.member.node in members.away)
        return next((p for p in peers if now_ms - p.polled_ms < SILENT_MS and not self._seen_running(p)), None)

    # --- Ended ---

    def on_peer_check(self, look: PeerCheck | None, now_ms: int) -> None:
        """None: one of Pacemaker's tools failed, so nothing was seen."""
        self._look_ended_ms, self._look_awaited_ms, self._looking_at = now_ms, 0, ""
        if look is None:
            self._last_looks.clear()
            return
        began = look.began or self.moment(now_ms)
        self._last_looks[look.node], self._look_took_ms = look._replace(began=began), now_ms - began.ms
        self._proofs.on_peer_check(look, self._peers.round)
        absent = look.ended if look.process else look.absent
        if absent and self._asked_ms.get(look.node, began.ms) <= began.ms:
            self._absent_ms[look.node] = began.ms
        elif look.process:
            self._absent_ms.pop(look.node, None)

    def on_goodbye(self, sender: Member, ended: Goodbye, now_ms: int) -> None:
        """The other process says so itself, before Pacemaker does. After a fencing, nobody can say anything."""
        process = _named(sender, ended.incarnation)
        if self._proofs.termination_cause(sender.node, process) == "fenced":
            self._note_false_proof(sender.node, process, "fenced", now_ms)
        self._proofs.prove(
            sender.node, process, Termination("stopped", self._peers.round, self._peers.round, own_word=True)
        )

    def _refute(self, sender: Member, answer: PollReply, now_ms: int) -> None:
        """The sender ran after the question was asked. A list that was made without it is never undone."""
        process = _named(sender, answer.own_incarnation)
        if how := self._proofs.on_poll_reply(sender.node, process, answer.round):
            self._note_false_proof(sender.node, process, how, now_ms)

    def _note_false_proof(self, node: str, process: ProcessId, how: str, now_ms: int) -> None:
        if (self._false_proof or ())[:3] != (node, process, how):
            self._false_proof = node, process, how, now_ms
            self._local.outbox.log("error", f"FALSE PROOF: {node} was reported as {how}, and its food still answers")

    def on_poll(self, sender: Member, now_ms: int) -> None:
        """Food runs on the sender's node."""
        self._asked_ms[sender.node] = now_ms
        self._absent_ms.pop(sender.node, None)

    def termination_cause(self, peer: Peer) -> str:
        """How the peer's process has ended: "fenced", "stopped" or "replaced"; "" if that is not proven."""
        return self._how_ended(peer.member.node, _process(peer))

    def _how_ended(self, node: str, process: ProcessId) -> str:
        replaced = self._peers.replaced.get(process.store)
        if replaced and _process(replaced) == process:
            return "replaced"
        return self._proofs.termination_cause(node, process)

    def _seen_running(self, peer: Peer) -> bool:
        return self._proofs.seen_running(peer.member.node, _process(peer))

    @property
    def fencing(self) -> FencingOutlook:
        """Return why the other member's end may never be proven."""
        peer = self._other_member()
        if peer is None or self.termination_cause(peer) or (look := self._last_looks.get(peer.member.node)) is None:
            return FencingOutlook.POSSIBLE
        if look.fencing_disabled:
            return FencingOutlook.DISABLED
        if self._proofs.has_fencing_failed(_process(peer), look):
            return FencingOutlook.FAILED
        if not self._seen_running(peer):
            return FencingOutlook.POSSIBLE
        return FencingOutlook.UNPROVEN if look.off else FencingOutlook.LEFT if look.left else FencingOutlook.POSSIBLE

    def can_take_over(self) -> bool:
        """Whether the end of the other process could be proven: without that, a promote would only fail."""
        peer = self.paired_peer()
        if peer is None:
            return False
        return bool(self.termination_cause(peer)) or (
            self._seen_running(peer) and self.fencing != FencingOutlook.DISABLED
        )

    # --- Taken for ended ---

    def on_pause(self, paused_s: float) -> None:
        """This node stood still for so long that the other one may have fenced it, with an agent that left it alive."""
        self._doubt(f"this node was paused for {paused_s:.1f} s")

    def _doubt(self, why: str) -> None:
        if self.paired_peer():
            self.unpaired_reason = why
            self._local.outbox.log(
                "warning", f"{why}: it does not go on alone before the other member has answered again"
            )
        self._paired, self._doubted_round = None, self._peers.round

    def verdict_on(self, sender: Member, ask: Poll) -> Verdict:
        """Every answer tells the process that asks whether it is taken for ended."""
        process = _named(sender, ask.incarnation)
        if self._left_behind.get(sender.node) == process:
            return Verdict.EVICTED
        return Verdict.TERMINATED if self._how_ended(sender.node, process) else Verdict.RUNNING

    def _hear_verdict(self, sender: Member, answer: PollReply) -> None:
        if answer.verdict != Verdict.RUNNING:
            self._doubt(f"{sender.node} was told that food has ended here")
        if answer.verdict == Verdict.EVICTED and not self.split_brain():
            raise DeclaredDead(f"{sender.node} went on alone while food ran here: check fencing; never suspend a node")

    def goodbye_recipients(self) -> list[str]:
        """Who may be told that this process ends. One that it left behind could go on without what was written."""
        return [node for node in self._local.peers() if not self._is_left_behind(node)]

    def _is_left_behind(self, node: str) -> bool:
        """Whether the process that answered last from there is one that this one went on without."""
        peers = (peer for peer in self._peers.known.values() if peer.member.node == node)
        return any(_process(peer) == self._left_behind.get(node) for peer in peers)

    def is_alone_without(self, node: str) -> bool:
        members = self._local.log.members
        return members is not None and members.members == (self._local.member,) and node in members.away

    def may_follow(self, sender: Member) -> bool:
        """Not a node that this one went on without, unless it has a newer list: both may have written alone."""
        members = self._local.log.members
        if members is None or not self.is_alone_without(sender.node):
            return True
        return self._peers.known[sender.store].reply.membership_number > members.number

    def split_brain(self) -> Condition | None:
        """Says so if each of the two has gone on without the other. Only an operator can choose between the stores."""
        members = self._local.log.members
        for peer in self._peers.known.values():
            node, answer = peer.member.node, peer.reply
            if members and answer.alone and answer.membership_number == members.number and self.is_alone_without(node):
                return Code.SPLIT_BRAIN(node=node)
        return None

    def false_proof_warning(self, now_ms: int) -> Condition | None:
        """Return the condition that reports a recent false proof to operators."""
        if self._false_proof is None or self.split_brain():
            return None
        node, process, how, at_ms = self._false_proof
        code = Code.FALSE_FENCING_REPORT if how == "fenced" else Code.FALSE_STOP_REPORT
        if self._is_left_behind(node) and self._left_behind[node] == process:
            return code(node=node, restart=f"restart the cluster on {node}, ")
        return code(node=node, restart="") if now_ms - at_ms < WARN_MS else None

    def failover_blocker(self) -> Condition | None:
        """Return why this one of two members could not continue if its peer's node were lost now."""
        members, own = self._local.committed_members, self._local.member
        if members is None or len(members.members) != 2 or own not in members.members:
            return None
        peer = self.paired_peer()
        if peer is None:
            (node,) = (member.node for member in members.members if member != own)
            return Code.BLOCKED_NOT_PAIRED(
                node=own.node, peer=node, cause=f": {self.unpaired_reason}" if self.unpaired_reason else ""
            )
        node = peer.member.node  # the list has its former name, if it was renamed
        if (look := self._last_looks.get(node)) is None:
            return Code.BLOCKED_PEER_CHECK_FAILS(node=own.node, peer=node)
        if look.fencing_disabled:
            return Code.BLOCKED_FENCING_DISABLED()
        if not self._seen_running(peer):
            return Code.BLOCKED_PEER_NOT_SHOWN(node=own.node, peer=node)
        if look.left:
            return Code.BLOCKED_PACEMAKER_STOPPED(peer=node)
        return Code.BLOCKED_MAINTENANCE() if look.maintenance else None

    # --- Alone ---

    def _gone(self, now_ms: int) -> Member | None:
        """The other member, if its end is proven. Pacemaker's word counts only once it is silent, too (T13)."""
        peer = self.paired_peer()
        if peer is None or not self.termination_cause(peer):
            return None
        sure = self.silent_peer(now_ms) or self._proofs.has_said_goodbye(peer.member.node, _process(peer))
        return peer.member if sure else None

    def membership_without_peer(self, now_ms: int) -> MemberList | None:
        """The member list with which this member goes on alone now, or None."""
        gone, members = self._gone(now_ms), self._local.log.members
        if gone is None or members is None or self._local.members_pending:
            return None
        away = tuple(sorted({*members.away, gone.node}))
        return members._replace(number=members.number + 1, members=(self._local.member,), away=away)

    def mark_peer_evicted(self) -> None:
        """Call this before acting on the proof of the other one's end."""
        if (peer := self.paired_peer()) and self.termination_cause(peer):
            self._left_behind[peer.member.node] = _process(peer)

    def exempt_peer_from_quorum(self, now_ms: int) -> bool:
        """Lets an operator's change that is under way go on without the other member, if that one has ended.

        See `ReplicaState.extra_quorum_stores`. Returns whether this is new.
        """
        gone, members = self._gone(now_ms), self._local.committed_members
        if gone is None or members is None or not self._local.members_pending:
            return False
        self.mark_peer_evicted()
        excused, self._local.quorum_exemption = self._local.quorum_exemption, (members.number, gone.store)
        return self._local.quorum_exemption != excused

    def survive(self, members: MemberList) -> tuple[str, ...]:
        """The next promotion uses a list with this member only, in a cluster with a new name. Returns who is away."""
        local = self._local
        # With the list's number, because this very process may have named the former cluster, too.
        name = f"{local.store}-{local.incarnation}-{members.number + 1}"
        committed = local.committed_members or members  # it still names a member whose removal is under way
        given_up = {member.node for member in (*members.members, *committed.members)} | {*members.away}
        self.forced_membership = MemberList(
            members.number + 1,
            name,
            (local.member,),
            tuple(sorted(given_up - {local.member.node})),
            (members.cluster, *members.replaces),
        )
        return self.forced_membership.away

    def on_poll_reply(self, sender: Member, answer: PollReply, now_ms: int) -> None:
        """Raises DeclaredDead."""
        if answer.incarnation == self._local.incarnation:
            self._refute(sender, answer, now_ms)
            self._hear_verdict(sender, answer)
        # A member that has data is not lost: an operator's command to go on without it does not hold any more.
        if self.forced_membership and answer.last != START:
            self.forced_membership = None
            self._local.outbox.log("warning", "the command to go on without the others is void: another node has data")

    def leadership_blocker(self, since_ms: int) -> Condition | None:
        """Return why a member whose list of one is older than its process must not lead yet, or None if it may.

        Another node may have gone on with a newer list, while this disk was away or before it was restored. So every
        other node has to answer, or a look after `since_ms` has to show that it runs no food.
        """
        local, members = self._local, self._local.log.members
        if members is None or len(members.members) != 1 or members.number != self._list_at_start:
            return None
        answers = {peer.member.node: peer.reply for peer in self._peers.known.values()}
        for node in local.nodes:
            if node == local.member.node or node in self._peers.abandoned_nodes:
                continue
            if node in answers:
                if answers[node].membership_number > members.number:
                    return Code.PEER_IS_NEWER(node=node)
            elif node not in self._absent_ms or self._absent_ms[node] < since_ms:
                return Code.PEER_MAY_BE_NEWER(node=node)
        return None

    def absent_since(self, now_ms: int) -> int:
        """`since_ms` for what is no promotion. A slow look counts until the next one at that node can have ended."""
        return now_ms - ABSENT_MS - 2 * len(self._local.nodes) * self._look_took_ms

    def awaits_peer_check(self, since_ms: int) -> bool:
        """Whether `leadership_blocker` lacks a look that has begun since then."""
        looks = (self._last_looks.get(node) for node in self._unanswered())
        return any(look is None or look.began is None or look.began.ms < since_ms for look in looks)

    def on_lead(self) -> None:
        """This process leads, so it need not ask for a newer list any more."""
        self._list_at_start, self.forced_membership = 0, None

    # --- Looks ---

    def moment(self, now_ms: int) -> Moment:
        """For `PeerCheck.began`."""
        return Moment(now_ms, self._peers.round)

    def expedite_peer_check(self, now_ms: int) -> None:
        """A promote waits for the next look."""
        self._look_ended_ms, self._look_awaited_ms, self._looks_since_ms = None, now_ms, None

    def node_to_check(self, now_ms: int) -> str | None:
        """Which node the shell is to look at now. It answers with `on_peer_check`, unless a look is under way: then
        that one goes on, and keeps its own beginning."""
        node = self._unknown_node(now_ms)
        if node is None or not self._somebody_waits(now_ms):
            self._looks_since_ms = None
        elif self._looks_since_ms is None:
            self._looks_since_ms = now_ms
        if self.silent_peer(now_ms):
            self._silent_ms = now_ms
        if node is None or now_ms < self._look_awaited_ms:
            return None
        if self._look_ended_ms is not None and now_ms - self._look_ended_ms < self._look_every_ms(now_ms):
            return None
        node = self._looking_at = self._looking_at or node
        self._looked_ms[node], self._look_awaited_ms = now_ms, now_ms + PEER_CHECK_TIMEOUT_MS
        return node

    def _unknown_node(self, now_ms: int) -> str | None:
        """Of the nodes that this member needs to know about, the one that it looked at longest ago."""
        peer, nodes = self.paired_peer(), self._unanswered()
        if peer and not self.termination_cause(peer):
            nodes.append(peer.member.node)
        elif returning := self._returning(now_ms):
            return returning.member.node
        return min(nodes, key=lambda node: self._looked_ms.get(node, -1), default=None)

    def _unanswered(self) -> list[str]:
        """The nodes that have not answered a process which started with a list of one (`leadership_blocker`)."""
        members, own = self._local.log.members, self._local.member
        if members is None or members.members != (own,) or members.number != self._list_at_start:
            return []
        answered = {peer.member.node for peer in self._peers.known.values()}
        return [node for node in self._local.nodes if node not in {own.node, *answered, *self._peers.abandoned_nodes}]

    def _somebody_waits(self, now_ms: int) -> bool:
        # A member whose list of one is not committed yet is paired, and waits for the other nodes all the same.
        return bool(self._unanswered() or self.silent_peer(now_ms))

    def _look_every_ms(self, now_ms: int) -> int:
        if not self._somebody_waits(now_ms):
            # A fence agent that has only woken a suspended machine reports after that machine has answered again.
            was_silent = self._silent_ms is not None and now_ms - self._silent_ms < LONG_SILENT_MS
            return (
                PEER_CHECK_IDLE_MS
                if was_silent or not self.paired_peer() or self.failover_blocker()
                else PEER_CHECK_HEALTHY_MS
            )
        long = self._looks_since_ms is not None and now_ms - self._looks_since_ms >= LONG_SILENT_MS
        if not self._unanswered():
            return PEER_CHECK_IDLE_MS if long else PEER_CHECK_MS  # an operator may confirm the fencing at any time
        in_turn = max(1, len(self._local.nodes) - 1)  # a list of one looks at every silent node
        return min(PEER_CHECK_HEALTHY_MS, ABSENT_MS // 2 // in_turn) if long else PEER_CHECK_MS // in_turn


def _named(sender: Member, incarnation: str) -> ProcessId:
    """0 as the start number for a peer whose version does not know these rules: nobody can be paired with it."""
    return ProcessId(sender.store, start_number(incarnation))


def _process(peer: Peer) -> ProcessId:
    return _named(peer.member, peer.reply.own_incarnation)

"""The two-node proof: when one of two members knows that its peer cannot write any more (protocol.md, T1 to T13).

With two members, every acknowledged write is on both disks. Either may therefore continue alone, but never both, and
never one that missed writes. So a member continues alone only with proof that the peer's process has terminated. Unless
the peer or its guardian reported the exit, the peer must also be silent, because the report may be false (T13).

There are two exceptions:

- If the membership names a witness, a member needs the witness's permission, or its peer's promise never to continue
  alone (T14). It may then continue without pairing or proof (survivor.py).
- A primary that was alone may undo its peer's rejoin while that entry is uncommitted (T7, roles/two_members.py). That
  needs neither proof nor witness, because the peer cannot have become paired on that membership, nor claim it (T21).

Apart from those, each of these rules prevents lost writes:

- **Paired**: the peer's latest process has told this process that it committed the same two-member list. From then
  on the peer knows of this process, and cannot continue alone until this process has terminated.
- **Terminated**: a report showed the peer's process running, and a later one shows it stopped or fenced (proof.py). Or
  its guardian recorded the exit, or it sent a Goodbye. Or another store replies from that node, which runs only one
  daemon at a time.
- **Alone**: a member that is paired with a terminated process appends a membership of only itself, which lists the
  peer as `away` (survivor.py). A returning node is unpaired until it has rejoined.
- **Declared dead**: a process that may have been reported as fenced is unpaired until the peer replies again. If the
  peer has continued without it, the reply says so, and the process must restart.
- **Started alone**: a process that starts as the only member first checks that no node has a newer membership.

The reports about another node are called peer checks. The proof holds however late or rarely they arrive, so this
module does not know who makes them, or when.
"""

from __future__ import annotations

from typing import NamedTuple

from food.conditions import advice
from food.conditions.catalog import Code, Condition
from food.core.raft.messages import Goodbye, Member, MemberList, Poll, PollReply, Verdict, start_number
from food.core.raft.peers import Peer, Peers
from food.core.raft.replica_state import ReplicaState
from food.core.two_nodes.proof import PeerCheck, ProcessId, Termination, TerminationProofs

SILENT_MS = 600  # the peer counts as silent after this long, which is two polls without a reply


class FalseProof(NamedTuple):
    """A report of a process's termination, after which that process turned out to be running."""

    node: str
    process: ProcessId
    cause: str  # "stopped" or "fenced"
    refuted_ms: int


class DeclaredDead(Exception):
    """Raised when the peer considered this process terminated and continued alone. It must exit; its store is kept."""


class PairObserver:
    """A user of the proof's conclusions. It cannot influence them."""

    def on_peer_fenced(self, peer: Peer) -> None:
        """Learn that this member continues without a process whose node was fenced."""

    def on_false_proof(self) -> None:
        """Learn that a process has turned out to be running after the report of its termination."""


class Pair:
    """What one of two members knows about the other: whether they are paired, and whether it has terminated."""

    def __init__(self, local: ReplicaState, peers: Peers):
        self._local = local
        self._peers = peers
        self._observers: list[PairObserver] = []
        self._paired: tuple[int, ProcessId] | None = None  # (membership number, peer's process) that has committed it
        self._unpaired_round = 0  # only a reply to a later poll round restores the pairing
        self.unpaired_reason = ""  # why this process lost its pairing
        self._proofs = TerminationProofs()
        self._evicted: dict[str, ProcessId] = {}  # by node: the last process that this one continued without
        self.false_proof: FalseProof | None = None  # the latest termination report that turned out to be wrong
        self.startup_membership_number = local.log.members_number  # 0 once this process has led
        self._absent_at_ms: dict[str, int] = {}  # by node: the start of the last check that found no daemon there
        self._polled_at_ms: dict[str, int] = {}  # by node: when it last polled this process

    def add_observer(self, observer: PairObserver) -> None:
        self._observers.append(observer)

    # --- Paired (T1, T3) ---

    def tick(self) -> None:
        """Mark this process as paired once a poll reply shows that the peer has committed the same membership.

        That is remembered, because a later reply from a peer that lags behind may no longer show it.
        """
        members = self._local.committed_members
        peer = self.replying_peer()
        if members and peer and self._shows_as_committed(peer.reply, members):
            self._paired = (members.number, process_of(peer))
            self.unpaired_reason = ""

    def _shows_as_committed(self, reply: PollReply, members: MemberList) -> bool:
        """Return whether a recent enough poll reply shows that its sender has committed `members`, and no later one."""
        if reply.round <= self._unpaired_round:
            return False  # the peer may have continued alone since that reply (T9)
        return reply.membership_number == members.number and reply.commit >= self._local.log.index_of(members)

    def other_member(self) -> Member | None:
        """Return the other member if the committed membership consists of this one and one more, else None."""
        members = self._local.committed_members
        if members is None or len(members.members) != 2:
            return None
        first, second = members.members
        if first == self._local.member:
            return second
        return first if second == self._local.member else None

    def replying_peer(self) -> Peer | None:
        """Return the other of two members with its last poll reply, or None unless that is from its latest process."""
        member = self.other_member()
        if member is None:
            return None
        peer = self._peers.known.get(member.store) or self._peers.replaced.get(member.store)
        if peer is None:
            return None
        start = start_number(peer.reply.own_incarnation)
        if not start:
            return None  # it has not identified its process, so no report could be matched to it
        if start < self._peers.latest_starts.get(member.store, 0):
            return None  # it has restarted, and the end of the former process says nothing about the new one (T3)
        return peer

    def paired_peer(self) -> Peer | None:
        """Return the other of two members if its latest process has committed the same membership, else None (T1)."""
        members = self._local.committed_members
        peer = self.replying_peer()
        if members and peer and self._paired == (members.number, process_of(peer)):
            return peer
        return None

    @property
    def has_been_paired(self) -> bool:
        """Whether this process was paired, on any membership, since its start and since it last counted as down."""
        return self._paired is not None

    def silent_peer(self, now_ms: int) -> Peer | None:
        """Return the paired peer if it has not replied for SILENT_MS, else None."""
        peer = self.paired_peer()
        return peer if peer and now_ms - peer.polled_ms >= SILENT_MS else None

    # --- Terminated (T2, T8, T12, T13) ---

    def terminated_peer(self, now_ms: int) -> Member | None:
        """Return the paired peer if its process has provably terminated, else None. This is the proof's conclusion."""
        peer = self.paired_peer()
        if peer is None or not self.termination_cause(peer):
            return None
        if self.is_exit_reported(peer):
            return peer.member
        # A fence agent may be wrong about both nodes. Both would then write alone while they hear each other (T13).
        return peer.member if self.silent_peer(now_ms) else None

    def assert_peer_has_terminated(self, members: MemberList) -> None:
        """Assert the rules under which this member may continue alone from `members` without a witness."""
        assert self._paired, "a member continues alone only if it is paired (T1)"
        number, process = self._paired
        assert number == members.number, "a pairing applies to one membership only (T1)"
        assert process.start >= self._peers.latest_starts.get(process.store, 0), "the peer has restarted since (T3)"
        peer = self.replying_peer()
        assert peer and self._termination_cause_of(peer.member.node, process), "nothing proves the peer's end (T2)"

    def termination_cause(self, peer: Peer) -> str:
        """Return how the peer's process terminated: "fenced", "stopped" or "replaced"; "" if there is no proof."""
        return self._termination_cause_of(peer.member.node, process_of(peer))

    def _termination_cause_of(self, node: str, process: ProcessId) -> str:
        replaced = self._peers.replaced.get(process.store)
        if replaced and process_of(replaced) == process:
            return "replaced"
        return self._proofs.termination_cause(node, process)

    def is_exit_reported(self, peer: Peer) -> bool:
        """Return whether the peer's process or its guardian has reported its exit."""
        return self._proofs.is_self_reported(peer.member.node, process_of(peer))

    def was_seen_running(self, peer: Peer) -> bool:
        """Return whether a peer check has shown the peer's process. Only then can a later one prove its end."""
        return self._proofs.seen_running(peer.member.node, process_of(peer))

    def has_fencing_failed(self, peer: Peer, check: PeerCheck) -> bool:
        """Return whether `check` shows a fencing that failed after the peer's process was first seen running."""
        return self._proofs.has_fencing_failed(process_of(peer), check)

    def on_peer_check(self, check: PeerCheck, began_ms: int) -> None:
        """Record what a peer check shows about the processes on its node, and whether no daemon runs there."""
        self._proofs.on_peer_check(check, self._peers.round)
        shows_no_daemon = check.ended if check.process else check.absent
        # A daemon that has polled since the check began may have started after the check looked.
        has_polled_since = self._polled_at_ms.get(check.node, began_ms) > began_ms
        if shows_no_daemon and not has_polled_since:
            self._absent_at_ms[check.node] = began_ms
        elif check.process:
            self._absent_at_ms.pop(check.node, None)

    def on_goodbye(self, sender: Member, goodbye: Goodbye, now_ms: int) -> None:
        """Accept a peer's Goodbye, its last message at a clean shutdown, as proof that its process has terminated."""
        process = _process_id(sender, goodbye.incarnation)
        if self._proofs.termination_cause(sender.node, process) == "fenced":  # but a fenced node cannot send anything
            self._record_false_proof(sender.node, process, "fenced", now_ms)
        poll_round = self._peers.round
        self._proofs.prove(sender.node, process, Termination("stopped", poll_round, poll_round, self_reported=True))

    def on_poll_reply(self, sender: Member, reply: PollReply, now_ms: int) -> None:
        """Discard the evidence of termination that a reply disproves (T8), and obey its verdict on this process.

        Raise DeclaredDead if the peer has continued without this process. If this node has already continued without
        the sender, that stays in effect.
        """
        if reply.incarnation != self._local.incarnation:
            return  # it answers a former process of this node, so its age is unknown
        process = _process_id(sender, reply.own_incarnation)
        if refuted_cause := self._proofs.on_poll_reply(sender.node, process, reply.round):
            self._record_false_proof(sender.node, process, refuted_cause, now_ms)
        self._on_verdict(sender, reply)

    def _record_false_proof(self, node: str, process: ProcessId, cause: str, now_ms: int) -> None:
        for observer in self._observers:
            observer.on_false_proof()
        last = self.false_proof
        if last is None or (last.node, last.process, last.cause) != (node, process, cause):
            self.false_proof = FalseProof(node, process, cause, now_ms)
            self._local.outbox.log_change("error", advice.FALSE_PROOF.format(node=node, cause=cause))

    # --- Declared dead (T9, T10) ---

    def evict(self, peer: Peer) -> None:
        """Record that this node continues without the peer's process, which must exit if it turns out to be alive."""
        cause = self.termination_cause(peer)
        assert cause, "a process is evicted only with proof of its termination"
        node = peer.member.node
        if cause == "fenced" and self._evicted.get(node) != process_of(peer):
            for observer in self._observers:
                observer.on_peer_fenced(peer)
        self._evicted[node] = process_of(peer)

    def is_evicted(self, node: str) -> bool:
        """Return whether this process has continued alone without the process that last replied from `node`."""
        peers = (peer for peer in self._peers.known.values() if peer.member.node == node)
        return any(process_of(peer) == self._evicted.get(node) for peer in peers)

    def must_restart(self, node: str, process: ProcessId) -> bool:
        """Return whether this node continued without `process`, and no newer process has replied from `node`."""
        return self.is_evicted(node) and self._evicted[node] == process

    def liveness_verdict(self, sender: Member, poll: Poll) -> Verdict:
        """Return whether this node regards the process that sent `poll` as running, terminated or evicted (T10)."""
        process = _process_id(sender, poll.incarnation)
        if self._evicted.get(sender.node) == process:
            return Verdict.EVICTED
        return Verdict.TERMINATED if self._termination_cause_of(sender.node, process) else Verdict.RUNNING

    def _on_verdict(self, sender: Member, reply: PollReply) -> None:
        """React if the peer's poll reply says that it believes this process has terminated."""
        if reply.verdict != Verdict.RUNNING:  # the peer may write alone at any moment, so this node must not
            self._unpair(f"{sender.node} has a report that this daemon terminated")
        if reply.verdict == Verdict.EVICTED and not self.split_brain():  # in a split brain, an operator decides
            raise DeclaredDead(advice.DECLARED_DEAD.format(node=sender.node))

    def on_pause(self, paused_s: float) -> None:
        """Forbid continuing alone until the peer replies again, because this node was paused and may count as fenced.

        The guardian reports each pause above the *pause threshold*, which is 2.59 s with Corosync's defaults. It is
        computed from Corosync's timeouts, so that every pause that can get a node fenced is longer (protocol.md, "The
        pause threshold").

        During the pause, the peer may have concluded that this node was fenced, and continued alone. If this node did
        the same, both would accept writes (T9).
        """
        self._unpair(f"this node was paused for {paused_s:.1f} s")

    def _unpair(self, why: str) -> None:
        if self.paired_peer():
            self.unpaired_reason = why
            text = f"this node cannot take over alone until its peer replies again: {why}"
            self._local.outbox.log_change("warning", text)
        self._paired = None
        self._unpaired_round = self._peers.round

    def goodbye_recipients(self) -> list[str]:
        """Return the nodes to notify when this process exits.

        If this node has continued alone without a peer, that peer is not notified. It would take the message as
        permission to continue alone itself, although it lacks the writes that were made without it.
        """
        return [node for node in self._local.peers() if not self.is_evicted(node)]

    # --- Split brain (T11) ---

    def is_alone_without(self, node: str) -> bool:
        """Return whether this is the only member because it has continued without `node`.

        The membership keeps the former name of a renamed node. So any node may be the one whose name is gone.
        """
        local = self._local
        members = local.log.members
        if members is None or local.voters != (local.store,):
            return False
        return any(away == node or away not in local.nodes for away in members.away)

    def may_follow(self, sender: Member) -> bool:
        """Return whether this node may follow `sender` as primary.

        If this node has continued alone without the sender's node, both may have accepted writes, and following the
        sender could discard ours. It then follows only a sender that has a newer membership.
        """
        members = self._local.log.members
        if members is None or not self.is_alone_without(sender.node):
            return True
        return self._peers.known[sender.store].reply.membership_number > members.number

    def split_brain(self) -> Condition | None:
        """Return the split-brain condition if both members have continued alone, else None.

        Only an operator can choose between the two stores.
        """
        members = self._local.log.members
        if members is None:
            return None
        for member, reply, _ in self._peers.known.values():
            if reply.alone and reply.membership_number == members.number and self.is_alone_without(member.node):
                return Code.SPLIT_BRAIN(node=member.node)
        return None

    # --- Started alone (T5) ---

    def unchecked_sole_membership(self) -> MemberList | None:
        """Return the membership of one with which this process started, or None if it has led or has another by now."""
        members = self._local.log.members
        if members and len(members.members) == 1 and members.number == self.startup_membership_number:
            return members
        return None

    def newer_membership_risk(self, members: MemberList, since_ms: int) -> Condition | None:
        """Return why another node may have a newer membership than `members`, or None if none can.

        It may have created one while this node was down, or this node's disk may be an older copy. So each other node
        must have replied, or have been shown to run no daemon by a peer check that began after `since_ms`.
        """
        replies = {peer.member.node: peer.reply for peer in self._peers.known.values()}
        for node in self._local.nodes:
            if node == self._local.member.node or node in self._peers.abandoned_nodes:
                continue
            if node in replies:
                if replies[node].membership_number > members.number:
                    return Code.PEER_IS_NEWER(node=node)
            elif not self.is_absent(node) or self._absent_at_ms[node] < since_ms:
                return Code.PEER_MAY_BE_NEWER(node=node)
        return None

    def is_absent(self, node: str) -> bool:
        """Return whether a peer check has found no daemon on `node`, and none has shown itself since."""
        return node in self._absent_at_ms

    def on_poll(self, sender: Member, now_ms: int) -> None:
        """Record that a daemon runs on the sender's node, and discard evidence that none does."""
        self._polled_at_ms[sender.node] = now_ms
        self._absent_at_ms.pop(sender.node, None)

    def on_lead(self) -> None:
        """End the check for a newer membership on other nodes, because this process has become primary."""
        self.startup_membership_number = 0


def _process_id(sender: Member, incarnation: str) -> ProcessId:
    """Return the ID of the sender's process: its store ID and the start count from `incarnation`.

    The start count is 0 if the sender's version of food lacks two-node support. This node never continues alone without
    such a peer.
    """
    return ProcessId(sender.store, start_number(incarnation))


def process_of(peer: Peer) -> ProcessId:
    """Return the ID of the process that sent the peer's last poll reply."""
    return _process_id(peer.member, peer.reply.own_incarnation)

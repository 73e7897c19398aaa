"""What this node knows of the others. It asks them all the time and keeps each one's newest answer.

Also finds out whether this store was copied or rolled back: a member that restarts from older data has lost promises
and must not vote (PROTOCOL.md, M8).
"""

from __future__ import annotations

from typing import NamedTuple

from food.conditions.catalog import Code, Condition
from food.conditions.entry import Kind
from food.core import quorum
from food.core.messages import Member, Poll, PollReply, start_number
from food.core.replica_state import ReplicaState
from food.shared.roles import Role

POLL_INTERVAL_MS = 250
STARTUP_POLL_INTERVAL_MS = (
    50  # until a majority has answered this process: a start should not wait for the next question
)
ROUNDS_KEPT_MAX = 512  # an answer to an older question is lost: 25 s even of eager ones


class Peer(NamedTuple):
    """Another member or learner, and what it last answered."""

    member: Member
    reply: PollReply
    polled_ms: int  # when the question was sent: the answer is at least that recent

    @property
    def accepts_writes(self) -> bool:
        """Return whether this peer is a primary that reports nothing that stops its writes."""
        return self.reply.role == Role.PRIMARY and Kind.WRITES not in dict(self.reply.conditions)


class Peers:
    def __init__(self, local: ReplicaState):
        self._local = local
        self.round = 0
        self._asked_ms: dict[int, int] = {}  # by round
        self.known: dict[str, Peer] = {}  # by store: who has answered this process
        self.identified: set[str] = set()  # stores that have named their process in an answer, which pairing needs
        self.latest_starts: dict[str, int] = {}  # by store: the latest process that asked or answered, by its number
        self.replaced: dict[str, Peer] = {}  # by store: the last answer of one whose node has another store now
        self._replaced_round: dict[str, int] = {}  # by store: the last question before that became known
        self.log_versions: dict[str, int] = {}  # by store: the newest version of the log that it can apply
        self.not_voting: set[str] = set()  # stores that say of themselves that they do not vote
        self._foreign_ms: dict[str, int] = {}  # by node: when it last showed a store of another cluster
        self.abandoned_nodes: set[str] = (
            set()
        )  # nodes whose store is of the cluster that an operator gave up for this one

    def poll(self, now_ms: int) -> int:
        """Asks every other node; returns the round's number."""
        self.round += 1
        self._asked_ms[self.round] = now_ms
        self._asked_ms.pop(self.round - ROUNDS_KEPT_MAX, None)
        copy = self._local.copied_from  # our cluster's nodes would take this process for the true store's next one
        for node in self._local.peers():
            if copy and node not in self._foreign_ms:
                continue
            self._local.outbox.send(node, Poll(self._local.incarnation, self.round))
        return self.round

    def tick(self, now_ms: int) -> None:
        every_ms = POLL_INTERVAL_MS if self._enough_answered else STARTUP_POLL_INTERVAL_MS
        if now_ms - self._asked_ms.get(self.round, now_ms - POLL_INTERVAL_MS) >= every_ms:
            self.poll(now_ms)

    @property
    def _enough_answered(self) -> bool:
        """Return whether this process has heard enough to vote, to be paired, or to take part in the bootstrap."""
        if self._local.log.members is None:
            return len(self.known) >= len(self._local.bootstrap.nodes) - 1
        if self.awaits_identity:
            return False
        return quorum.has_majority(self._local.voters, {self._local.store, *self.known})

    @property
    def awaits_identity(self) -> bool:
        """Return whether this is one of two members, and the other one has never named its process to this one.

        A first answer may omit the name (see `Replica._on_ask`). Without it, the peer's exit cannot be proven.
        """
        voters = self._local.voters
        return len(voters) == 2 and not self.identified.intersection(voters)

    def on_poll_reply(self, sender: Member, answer: PollReply) -> str | None:
        """Returns why this store must not be used any more, or None."""
        if answer.incarnation != self._local.incarnation:
            return None
        if answer.round > self._replaced_round.get(sender.store, answer.round):  # it runs after all: PROTOCOL.md, T8
            del self.replaced[sender.store], self._replaced_round[sender.store]
            self._local.outbox.log(
                "error", f"FALSE PROOF: {sender.node} answers with a store that seemed to be replaced"
            )
        if (asked_ms := self._asked_ms.get(answer.round)) is not None:
            self._note_answer(sender, answer, asked_ms)
        # Also in an answer to an older question, because a candidate counts that.
        if answer.known_start is None or self._was_incarnation(*answer.known_start):
            return None
        return (
            f"this store was rolled back or copied: {sender.node} saw a start {answer.known_start[0]} that this disk "
            f"does not know; this process is start {self._local.starts}"
        )

    def _note_answer(self, sender: Member, answer: PollReply, asked_ms: int) -> None:
        self.known[sender.store] = Peer(sender, answer, asked_ms)
        if answer.own_incarnation:
            self.identified.add(sender.store)
        self._note_start(sender, answer.own_incarnation)
        for store in [s for s, peer in self.known.items() if peer.member.node == sender.node and s != sender.store]:
            former = self.known.pop(store)  # the node's disk was replaced: it has one store at a time
            if former.polled_ms < asked_ms:  # else this answer is the late one, and the other store is the present one
                self.replaced[store], self._replaced_round[store] = former, self.round
            self.not_voting.discard(store)
        self._remember_start(sender.store, answer.starts, answer.own_incarnation)

    def _remember_start(self, store: str, starts: int, incarnation: str) -> None:
        """Persist how often a peer's store was started, so that an older copy of it is recognized.

        Late messages carry lower counts. If two processes claim the same count, the first one wins.
        """
        if starts > self._local.known_starts.get(store, (0, ""))[0]:
            self._local.record(store, starts, incarnation)

    def _was_incarnation(self, starts: int, incarnation: str) -> bool:
        """Return whether that start of this store was this process, or an earlier one on this disk."""
        return self._local.known_starts.get(f"{self._local.store} {starts}") == (starts, incarnation)

    def on_poll(self, sender: Member, ask: Poll) -> None:
        self._note_start(sender, ask.incarnation)

    def _note_start(self, sender: Member, incarnation: str) -> None:
        number, former = start_number(incarnation), self.latest_starts.get(sender.store, 0)
        if number > former:
            self.latest_starts[sender.store] = number
            if former:
                self.log_versions.pop(sender.store, None)  # another food may run there now

    def on_votes(self, store: str, votes: bool) -> None:
        """A store says whether it votes."""
        if votes:
            self.not_voting.discard(store)
        elif store in self.known:
            self.not_voting.add(store)

    def on_foreign_message(self, node: str, cluster: str, now_ms: int) -> None:
        """A node has sent a message of another cluster than ours."""
        members = self._local.log.members
        if members and cluster in members.replaces:
            self.abandoned_nodes.add(node)  # it has nothing that counts here, and must not outnumber this store
        elif node in self._local.nodes:
            self._foreign_ms[node] = now_ms

    def foreign_store_condition(self, now_ms: int, max_ms: int) -> Condition | None:
        """Why this store seems to belong to another cluster than the nodes around it, or None.

        It does if at least as many nodes hold a store of another cluster as hold one of ours. Without this check a
        store whose member list has one member would lead a cluster of its own among the others.
        """
        if not self._foreign_ms:
            return None
        foreign = sorted(node for node, at_ms in self._foreign_ms.items() if now_ms - at_ms <= max_ms)
        ours = {peer.member.node for peer in self.recent(now_ms, max_ms).values()} | {self._local.member.node}
        if not foreign or len(foreign) < len(ours - {*foreign}):
            return None
        return Code.FOREIGN_STORE(nodes=", ".join(foreign))

    def recent(self, now_ms: int, max_ms: int) -> dict[str, Peer]:
        """Peers that vote and answered a question at most `max_ms` old. One that does not vote counts as absent."""
        known = self.known.items()
        return {s: peer for s, peer in known if now_ms - peer.polled_ms <= max_ms and s not in self.not_voting}

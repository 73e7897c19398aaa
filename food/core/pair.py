"""Two members: when one of them may go on alone.

With two members every acknowledged write is on both disks. So either one may go on without the other, but never both of
them, and never one that missed writes. Therefore a member goes on alone only after the other one's process has ended.
Each of these rules prevents a loss of writes (PROTOCOL.md, "Two members"):

- **Paired**: the other member's latest process has told this very process that it committed the same list of two. From
  then on the other one knows of this process, and cannot go on alone before this process has ended.
- **Ended**: Pacemaker showed that process running, and later showed its end (`Look`). Or its guardian wrote that there,
  or the process said so itself, as its last message. Or another store answers from that node, which runs one food at a
  time.
- **Alone**: a member that is paired with a process that has ended goes on with a member list of its own, which names
  the other node as `away`. When that node returns, it is not paired with anybody until it is a member again.

A process that starts with a list of one first asks whether there is a newer list (`waits_for`).
"""

from __future__ import annotations

from typing import NamedTuple

from food.core.durable import Durable
from food.core.messages import START, Answer, Ended, Member, MemberList, start_number
from food.core.peers import Peer, Peers

SILENT_MS = 600  # the other member counts as silent after this time, which is two questions without an answer
# How often to look at what Pacemaker shows of the other node:
LOOK_MS = 150  # while the other member is silent, because a failover waits for the result
LOOK_CALM_MS = 1_000  # while it answers, until Pacemaker has shown its process
LOOK_LATER_MS = 5_000  # once it has been silent for LONG_SILENT_MS
LONG_SILENT_MS = 60_000
LOOK_TIMEOUT_MS = 5_000  # a look without a result by then is lost, and the next one is due
ABSENT_MS = 12_000  # how long the promotion score relies on a look that found no food on a node
SHOWN_WITHIN_MS = 10_000  # a returned process that Pacemaker does not show by then is taken in all the same


class Process(NamedTuple):
    """One process of a store: the store's id, and the number of its start."""

    store: str
    start: int


class Shown(NamedTuple):
    """A process that Pacemaker showed running."""

    node: str
    process: Process
    fencing_before: str  # when fencing that node had last succeeded or failed by then


class Look(NamedTuple):
    """What Pacemaker shows of another node, read at one moment together with its fencing history."""

    node: str
    process: Process | None  # the process that the node's attributes name
    ended: bool  # that process has ended: its guardian, the parent, says so
    stopped: bool  # Pacemaker has stopped food there, or has looked for it since and found none
    off: bool  # the node has left the cluster, and its operations were erased: only fencing does that for good
    absent: bool  # food does not run there: `stopped` or `off`, or Pacemaker has looked and found none
    fenced: str  # when it was last fenced successfully, in a form that sorts by time; "" for never
    fencing_failed: str = ""  # when fencing it failed last, in the same form
    fencing_disabled: bool = False


class Pair:
    def __init__(self, durable: Durable, peers: Peers):
        self._durable = durable
        self._peers = peers
        self._list_at_start = durable.log.members.number if durable.log.members else 0
        self._paired: tuple[int, Process] | None = None  # the number of the list of two, and the other one's process
        self._shown: dict[str, Shown] = {}  # by node: the last process that Pacemaker showed running
        # Processes that have ended, each with its node: a copy of a store may run elsewhere under the same number.
        self._ended: dict[tuple[str, Process], str] = {}  # how: "stopped" or "fenced"
        self._absent_ms: dict[str, int] = {}  # by node: when a look found no food there
        # By store: the process that could be taken in again, and since when.
        self._returned: dict[str, tuple[Process, int]] = {}
        self._looked_ms: dict[str, int] = {}  # by node: when the last look at it began
        self._next_look_ms = 0
        self._looks_since_ms: int | None = None  # when the present series of looks began
        self.fencing = ""  # "disabled" or "failed": then the other one's end may never be proven
        self.survivors_list: MemberList | None = None  # an operator's command `survive`: lead with this list

    # --- Paired ---

    def tick(self) -> None:
        """Notes a pairing when an answer proves it. A later answer, of a node that has fallen behind, may not."""
        members, peer = self._durable.committed_members, self._other_member()
        if members is None or peer is None or peer.answer.list_number != members.number:
            return
        if peer.answer.commit >= self._durable.log.index_of(members):
            self._paired = members.number, _process(peer)

    def other(self) -> Peer | None:
        """The other member, if this process is paired with it. Without that, this one never goes on alone."""
        members, peer = self._durable.committed_members, self._other_member()
        return peer if members and peer and self._paired == (members.number, _process(peer)) else None

    def _other_member(self) -> Peer | None:
        """The other one of two members, unless a later process of it has asked since it last answered."""
        own, members, peers = self._durable.member, self._durable.committed_members, self._peers
        if members is None or len(members.members) != 2 or own not in members.members:
            return None
        (member,) = (member for member in members.members if member != own)
        peer = peers.known.get(member.store) or peers.replaced.get(member.store)
        if peer is None or not _process(peer).start:
            return None
        return peer if _process(peer).start >= peers.latest_starts.get(member.store, 0) else None

    def silent(self, now_ms: int) -> Peer | None:
        """The other member, if it has stopped answering."""
        peer = self.other()
        return peer if peer and now_ms - peer.asked_ms >= SILENT_MS else None

    def may_return(self, member: Member, now_ms: int) -> bool:
        """Whether a member that was away can be taken in again: once Pacemaker shows its process.

        If that process died before, its end could not be proven, and nobody could write any more.
        """
        peer = self._peers.known[member.store]
        process, since_ms = self._returned.get(member.store, (None, now_ms))
        if process != _process(peer):
            since_ms = now_ms
        self._returned[member.store] = _process(peer), since_ms
        return self._is_shown(peer) or now_ms - since_ms >= SHOWN_WITHIN_MS

    def _returning(self, now_ms: int) -> Peer | None:
        """A node that was away and answers again, but is not shown yet. Only who has led takes nodes back in."""
        members = self._durable.log.members
        if members is None or self._list_at_start:
            return None
        peers = (peer for peer in self._peers.known.values() if peer.member.node in members.away)
        return next((p for p in peers if now_ms - p.asked_ms < SILENT_MS and not self._is_shown(p)), None)

    # --- Ended ---

    def on_look(self, look: Look | None, now_ms: int) -> None:
        """None: one of Pacemaker's tools failed, so nothing was seen."""
        self._next_look_ms = now_ms + self._look_every_ms(now_ms)
        if look is None:
            return
        shown = self._shown.get(look.node)
        failed = shown is not None and look.fencing_failed > max(look.fenced, shown.fencing_before)
        self.fencing = "disabled" if look.fencing_disabled else "failed" if failed else ""
        if look.process and look.ended:
            self._ended[look.node, look.process] = "stopped"
            self._absent_ms[look.node] = now_ms
            return
        if look.process:
            self._absent_ms.pop(look.node, None)
            if (shown is None or shown.process != look.process) and not look.stopped:  # after a stop, by hand
                # Noted once: a later look may already hold the fencing that ends this process.
                self._shown[look.node] = Shown(look.node, look.process, max(look.fenced, look.fencing_failed))
            return
        if look.absent:
            self._absent_ms[look.node] = now_ms
        if shown and look.stopped:
            self._ended[shown.node, shown.process] = "stopped"
        elif shown and look.off and look.fenced > shown.fencing_before:
            self._ended[shown.node, shown.process] = "fenced"

    def on_ended(self, sender: Member, ended: Ended) -> None:
        """The other process says so itself, before Pacemaker does."""
        self._ended[sender.node, Process(sender.store, start_number(ended.incarnation))] = "stopped"

    def on_ask(self, sender: Member) -> None:
        """Food runs on the sender's node."""
        self._absent_ms.pop(sender.node, None)

    def how_ended(self, peer: Peer) -> str:
        """How the peer's process has ended: "fenced", "stopped" or "replaced"; "" if that is not proven."""
        replaced = self._peers.replaced.get(peer.member.store)
        if replaced and _process(replaced) == _process(peer):
            return "replaced"
        return self._ended.get((peer.member.node, _process(peer)), "")

    def _is_shown(self, peer: Peer) -> bool:
        shown = self._shown.get(peer.member.node)
        return shown is not None and shown.process == _process(peer)

    def take_over_possible(self) -> bool:
        """Whether the end of the other process could be proven: without that, a promote would only fail."""
        peer = self.other()
        if peer is None:
            return False
        return bool(self.how_ended(peer)) or (self._is_shown(peer) and self.fencing != "disabled")

    # --- Alone ---

    def _gone(self, now_ms: int) -> Member | None:
        """The other member, if it is silent and its end is proven."""
        peer = self.silent(now_ms)
        return peer.member if peer and self.how_ended(peer) else None

    def list_without_other(self, now_ms: int) -> MemberList | None:
        """The member list with which this member goes on alone now, or None."""
        gone, members = self._gone(now_ms), self._durable.log.members
        if gone is None or members is None or self._durable.members_pending:
            return None
        away = tuple(sorted({*members.away, gone.node}))
        return members._replace(number=members.number + 1, members=(self._durable.member,), away=away)

    def excuse_other(self, now_ms: int) -> bool:
        """Lets an operator's change that is under way go on without the other member, if that one has ended.

        See `Durable.needed_besides`. Returns whether this is new.
        """
        gone, members = self._gone(now_ms), self._durable.committed_members
        if gone is None or members is None or not self._durable.members_pending:
            return False
        excused, self._durable.excused = self._durable.excused, (members.number, gone.store)
        return self._durable.excused != excused

    def survive(self, members: MemberList) -> tuple[str, ...]:
        """The next promotion uses a list with this member only, in a cluster with a new name. Returns who is away."""
        durable = self._durable
        # With the list's number, because this very process may have named the former cluster, too.
        name = f"{durable.store}-{durable.incarnation}-{members.number + 1}"
        committed = durable.committed_members or members  # it still names a member whose removal is under way
        given_up = {member.node for member in (*members.members, *committed.members)} | {*members.away}
        self.survivors_list = MemberList(
            members.number + 1,
            name,
            (durable.member,),
            tuple(sorted(given_up - {durable.member.node})),
            (members.cluster, *members.replaces),
        )
        return self.survivors_list.away

    def on_answer(self, answer: Answer) -> None:
        """A member that has data is not lost: an operator's command to go on without it does not hold any more."""
        if self.survivors_list and answer.last != START:
            self.survivors_list = None
            self._durable.log_line("the command to go on without the others is void: another node has data")

    def waits_for(self, since_ms: int) -> str:
        """Why a member whose list of one is older than its process must not lead yet; "" if it may.

        Another node may have gone on with a newer list, while this disk was away or before it was restored. So every
        other node has to answer, or a look after `since_ms` has to show that it runs no food.
        """
        durable, members = self._durable, self._durable.log.members
        if members is None or len(members.members) != 1 or members.number != self._list_at_start:
            return ""
        answers = {peer.member.node: peer.answer for peer in self._peers.known.values()}
        for node in durable.nodes:
            if node == durable.member.node or node in self._peers.given_up:
                continue
            if node in answers:
                if answers[node].list_number > members.number:
                    return f"{node} knows a newer member list"
            elif node not in self._absent_ms or self._absent_ms[node] < since_ms:
                return f"{node} may hold newer writes: it does not answer, and is not known to be down"
        return ""

    def on_lead(self) -> None:
        """This process leads, so it need not ask for a newer list any more."""
        self._list_at_start, self.survivors_list = 0, None

    # --- Looks ---

    def look_soon(self, now_ms: int) -> None:
        """A promote waits for the next look."""
        self._next_look_ms, self._looks_since_ms = now_ms, None

    def node_to_look_at(self, now_ms: int) -> str | None:
        """Which node the shell is to look at now. It answers with `on_look`."""
        node = self._unknown_node(now_ms)
        if node is None:
            self._looks_since_ms = None
        elif now_ms >= self._next_look_ms:
            if self._looks_since_ms is None:
                self._looks_since_ms = now_ms
            self._looked_ms[node], self._next_look_ms = now_ms, now_ms + LOOK_TIMEOUT_MS
            return node
        return None

    def _unknown_node(self, now_ms: int) -> str | None:
        """Of the nodes that this member needs to know about, the one that it looked at longest ago."""
        peer, nodes = self.other(), self._unanswered()
        if peer and not self.how_ended(peer) and (not self._is_shown(peer) or self.silent(now_ms)):
            nodes.append(peer.member.node)
        elif returning := self._returning(now_ms):
            return returning.member.node
        return min(nodes, key=lambda node: self._looked_ms.get(node, -1), default=None)

    def _unanswered(self) -> list[str]:
        """The nodes that have not answered a process which started with a list of one (`waits_for`)."""
        members, own = self._durable.log.members, self._durable.member
        if members is None or members.members != (own,) or members.number != self._list_at_start:
            return []
        answered = {peer.member.node for peer in self._peers.known.values()}
        return [node for node in self._durable.nodes if node not in {own.node, *answered, *self._peers.given_up}]

    def _look_every_ms(self, now_ms: int) -> int:
        # A member whose list of one is not committed yet is paired, and waits for the other nodes all the same.
        other = None if self._unanswered() else self.other()
        nobody_waits = not self.silent(now_ms) if other else self._returning(now_ms) is not None
        if nobody_waits:
            return LOOK_CALM_MS
        in_turn = 1 if other else max(1, len(self._durable.nodes) - 1)  # a list of one looks at every silent node
        since_ms = now_ms if self._looks_since_ms is None else self._looks_since_ms
        if now_ms - since_ms < LONG_SILENT_MS:
            return LOOK_MS // in_turn
        return min(LOOK_LATER_MS, ABSENT_MS // 2 // in_turn)


def _process(peer: Peer) -> Process:
    """0 as the start number for a peer whose version does not know these rules: nobody can be paired with it."""
    return Process(peer.member.store, start_number(peer.answer.own_incarnation))

"""Keep a store that has lost saves from voting as if it were complete (protocol.md, M11).

The storage layer detects the loss, and records it in the local metadata. The store may have forgotten promises as well
as acknowledged entries, and its own evidence may miss the last of both. So it learns them from its peers:

1. Until every other member has replied to this process, it neither votes nor acknowledges. Whoever holds one of its
   forgotten votes or acknowledgments is among those members, and has that epoch or entry itself.
2. It then promises the highest epoch that they reported. From now on it acknowledges entries, and votes as if it had
   the best log that they reported. It must vote this early, because one of two members cannot be elected without it.
3. Once it holds such a log, it is an ordinary member again.

If a majority has lost saves, or no log reaches as far as this store's did, it stays at step 1 until an operator runs
`foodctl member survive`.
"""

from __future__ import annotations

from food.conditions.catalog import Code, Condition
from food.core.raft import quorum
from food.core.raft.messages import Epoch, Member, Position
from food.core.raft.peers import Peers
from food.core.raft.replica_state import ReplicaState
from food.core.two_nodes.pair import Pair
from food.shared.wire.roles import Role


class LostSaves:
    def __init__(self, local: ReplicaState, peers: Peers, pair: Pair):
        self._local, self._peers, self._pair = local, peers, pair
        self._needed_log: Position | None = None  # from step 2 on: such a log has all that this store acknowledged
        if lost := local.metadata.lost_saves:
            local.outbox.log(
                "error",
                "lost saves: this store lacks what it had saved, as happens if food.db-wal is deleted or cut short;"
                f" its log ends at entry {local.log.last.index}, and had reached at least entry {lost.log_index}",
            )

    @property
    def is_incomplete(self) -> bool:
        """Whether this store has lost saves, and has not caught up yet."""
        return self._local.metadata.lost_saves is not None

    @property
    def votes(self) -> bool:
        """Whether this store may vote and acknowledge entries."""
        return not self.is_incomplete or self._needed_log is not None

    @property
    def reason(self) -> Condition | None:
        """Why this node must not be promoted, or None."""
        if not self.is_incomplete:
            return None
        if self._needed_log is None and (obstacle := self._obstacle()):
            return obstacle
        return Code.LOST_SAVES_CATCHING_UP()

    def position_for_vote(self, candidate: Member) -> Position | None:
        """Return the log position to report in a vote for `candidate`, or None if it must not get the vote yet."""
        last = self._local.log.last
        if not self.is_incomplete:
            return last
        # A candidate that lacks the needed log would try to fetch it from here. It gets it from another voter first.
        if self._needed_log is None or self._peers.known[candidate.store].reply.last < self._needed_log:
            return None
        return max(last, self._needed_log)

    def tick(self) -> Epoch | None:
        """Take the next step if that is possible; return an epoch that the caller must promise at once, if any."""
        local = self._local
        if not self.is_incomplete:
            return None
        if self._needed_log is None:
            if self._obstacle():
                return None
            self._needed_log = self._best_log()
            return self._forgotten_promise()
        if local.log.last >= self._needed_log and not local.members_pending:
            self.forget()
            # The store may have forgotten a renunciation, on which its peer relies. The primary then renews the list.
            if (members := local.committed_members) and members.witness and len(members.members) == 2:
                self._pair.witness.renounce(members)
            local.outbox.log("notice", "lost saves recovered: this store has caught up, and is a full member again")
        return None

    def forget(self) -> None:
        """Record that this store is complete: it has caught up, or an operator has accepted the loss."""
        if self.is_incomplete:
            self._local.save_metadata(self._local.metadata._replace(lost_saves=None))

    def _obstacle(self) -> Condition | None:
        """Return why the peers' replies do not yet cover everything that this store may have lost, or None."""
        local, known = self._local, self._peers.known
        members, lost = local.log.members, local.metadata.lost_saves
        assert members is not None and lost is not None, "an empty store gets a new ID instead"
        # Until a change is committed, the former membership may be the one that counts.
        memberships = (members, local.committed_members or members)
        others = {member for listed in memberships for member in listed.members if member.store != local.store}
        silent = {member.node for member in others if member.store not in known}
        # A store that has lost saves reports the commit index 0.
        incomplete = {local.store, *(store for store, peer in known.items() if not peer.reply.commit)}
        has_lost_majority = any(quorum.has_majority(listed.stores, incomplete) for listed in memberships)
        if any(peer.reply.membership_number > members.number for peer in known.values()):
            # This store does not know the current members, so every node counts, and no other one may be incomplete.
            silent = {*local.nodes} - {local.member.node, *(peer.member.node for peer in known.values())}
            has_lost_majority = any(peer.reply.membership_number and not peer.reply.commit for peer in known.values())
        if silent:
            return Code.LOST_SAVES_WAITING(nodes=", ".join(sorted(silent)))
        # One of two members may have written alone, and have lost the entry that says so.
        if not has_lost_majority and lost.is_reached_by(self._best_log()):
            return None
        if local.is_quorum(known.keys() - incomplete):  # they elect a primary, whose epoch ends the doubt
            return Code.LOST_SAVES_CATCHING_UP()
        if any(peer.reply.membership_number for peer in known.values()):
            return Code.LOST_SAVES_ON_ALL_COPIES()
        return Code.LOST_SAVES_ON_ONLY_COPY(node=local.member.node)

    def _best_log(self) -> Position:
        return max([self._local.log.last, *(peer.reply.last for peer in self._peers.known.values())])

    def _forgotten_promise(self) -> Epoch | None:
        """Return the highest epoch that this store may have promised, if that is above its saved promise."""
        replies = [peer.reply for peer in self._peers.known.values()]
        number = max((reply.promise.number for reply in replies), default=0)
        if number <= self._local.promise.number:
            return None
        led = (reply.promise for reply in replies if reply.role == Role.PRIMARY and reply.promise.number == number)
        # Two candidates may have chosen this number, and either may hold our vote. An epoch of nobody refuses both.
        return next(led, Epoch(number, ""))

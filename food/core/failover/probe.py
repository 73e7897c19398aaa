"""Ask the kernel of a silent peer whether its daemon is gone or only busy (protocol.md, O17).

A kernel accepts a TCP connection however busy its processes are. A *probe* is a connection to the peer's log port:

    accepted    the daemon runs, and gets all of takeover_ms
    refused     if a connection from a peer has just closed, too, the daemon is gone
    no answer   the host is gone, unless the witness still hears it. Then only the link is cut

The conclusion that the peer is down is a *verdict*. This module schedules the probes, and the daemon carries them out.

Invariant: a verdict only ends a wait early. It never concerns a daemon whose kernel accepts connections, or an
unreachable one that the witness hears. A majority, or the claim at the witness, still decides who may commit.
"""

from __future__ import annotations

from food.core.failover.silence import Silence
from food.core.failover.takeover import Takeover
from food.core.raft.messages import Member, TakeoverFlag
from food.core.raft.peers import Peers
from food.core.raft_node import LONG_MS, RaftNode
from food.core.roles.primary import HEARTBEAT_MS
from food.core.two_nodes.pair import Pair
from food.core.two_nodes.witness import Witness

QUIET_MS = HEARTBEAT_MS + 50  # the probes begin after this silence
PROBES_PER_TAKEOVER = 20
INTERVAL_MS_MIN = 50  # with less, a peer behind a cut link might not have called the witness yet
UNANSWERED_MAX = 5  # in a row. They are counted and not timed, so that a stall of this node proves nothing
# An exiting process closes its connections and listeners one by one, so the probes are repeated quickly for a while.
CLOSING_MS = 200
CLOSING_INTERVAL_MS = 10
CLOSED_WITHIN_MS = 500  # of the peer's last sign of life. A connection that closes later may just have timed out


class PeerProbe:
    """Watches the one peer that a takeover would replace: a backup node's primary, or the backup node of a pair."""

    def __init__(
        self, raft: RaftNode, peers: Peers, pair: Pair, witness: Witness, silence: Silence, takeover: Takeover
    ):
        self._raft = raft
        self._local = raft.local
        self._peers = peers
        self._pair = pair
        self._witness = witness
        self._silence = silence
        self._takeover = takeover
        self.peer: Member | None = None  # the one that has been probed, and has sent nothing since
        self._heard_ms = 0  # when that peer was last heard
        self._closed_ms = -LONG_MS  # when a connection from a peer last closed
        self._probed_ms = -LONG_MS  # when the last probe began
        self._counted_ms = -LONG_MS  # the same for the probes that a silence has caused
        self._accepted_ms = -LONG_MS  # `_probed_ms` as of the last sign of life
        self._unanswered = 0  # how many of those have begun since the last sign of life
        self._unanswered_since_ms = 0  # when the first of them began
        self._is_refused = False

    @property
    def _interval_ms(self) -> int:
        return max(INTERVAL_MS_MIN, self._local.environment.takeover_ms // PROBES_PER_TAKEOVER)

    # --- Probes ---

    def _watched(self, now_ms: int) -> tuple[Member, int] | None:
        """Return the peer, and when its last heartbeat or Ack arrived. Return None once the timers have run out."""
        if backup := self._raft.backup:
            peer = backup.primary
            heard_ms = backup.received_ms
        elif (primary := self._raft.primary) and (other := self._pair.other_member()):
            peer = other
            heard_ms = primary.last_ack_ms(other.store)
        else:
            return None
        return (peer, heard_ms) if now_ms - heard_ms < self._silence.longest_wait_ms else None

    def due_ms(self, now_ms: int) -> int:
        """Return when to call `start_due_probe` next, unless a message arrives before."""
        watched = self._watched(now_ms)
        if watched is None:
            return now_ms + LONG_MS
        due_ms = self._silence_due_ms(heard_ms=watched[1])
        if now_ms - self._closed_ms < CLOSING_MS and not self._silence.down_peer:
            return min(due_ms, self._probed_ms + CLOSING_INTERVAL_MS)
        return due_ms

    def _silence_due_ms(self, heard_ms: int) -> int:
        return max(heard_ms + QUIET_MS, self._counted_ms + self._interval_ms)

    def start_due_probe(self, now_ms: int) -> str:
        """Return the node to probe now, or "". The caller connects to it, and calls `on_accepted` or `on_refused`."""
        watched = self._watched(now_ms)
        if watched is None or now_ms < self.due_ms(now_ms):
            return ""
        peer, heard_ms = watched
        self._probed_ms = now_ms
        is_silent = now_ms >= self._silence_due_ms(heard_ms)
        if is_silent:
            self._counted_ms = now_ms
        if not self._may_probe(peer):
            return ""
        if peer != self.peer:
            self._forget()
            self.peer = peer
            self._heard_ms = heard_ms
        if is_silent:
            self._count_probe(now_ms)
        return peer.node

    def _may_probe(self, peer: Member) -> bool:
        known = self._peers.known.get(peer.store)
        if known is None or not known.reply.takeover & TakeoverFlag.PROBES:
            return False  # it would not call the witness in time, so that any cut link would depose it
        # After a demote or a goodbye, the peer's exit is no fault, and a takeover would race with Pacemaker (O2).
        is_planned = self._silence.has_said_goodbye(peer) or (self._silence.has_epoch_ended and not self._raft.primary)
        return self._takeover.is_in_effect and not is_planned

    def _count_probe(self, now_ms: int) -> None:
        if not self._unanswered:
            self._unanswered_since_ms = now_ms
        self._unanswered += 1
        if self._silence.down_peer:
            self._peers.poll(now_ms)  # a takeover needs the pre-votes of members that have reached the same verdict
        else:
            self._witness.request_read()  # whatever the probes show here, the peer's may go unanswered

    # --- Evidence ---

    def on_connection_closed(self, now_ms: int) -> None:
        """Record that a connection from any peer has closed."""
        self._closed_ms = now_ms

    def on_refused(self, node: str) -> None:
        """Record that each of the node's addresses has refused a probe."""
        if self.peer and node == self.peer.node:
            self._is_refused = True

    def on_accepted(self, node: str) -> None:
        """Record a sign of life: the node has accepted a probe, or has sent any message. That ends a verdict, too."""
        if self.peer and node == self.peer.node:
            self._accepted_ms = self._probed_ms
            self._forget()

    def _forget(self) -> None:
        self.peer = None
        self._unanswered = 0
        self._is_refused = False
        self._silence.set_down_peer(None)

    # --- The verdict ---

    def tick(self, now_ms: int) -> None:
        """Give a verdict if the evidence is complete, and end it once the peer's silence alone is long enough."""
        peer = self.peer
        if peer is None:
            return
        if now_ms - self._heard_ms >= self._silence.longest_wait_ms:
            self._forget()
        elif self._silence.down_peer:
            return
        elif self._watched(now_ms) != (peer, self._heard_ms):
            self._forget()  # this node's role has changed
        elif self._may_probe(peer) and not self._may_be_banned():
            self._give_verdict_if_due(peer, now_ms)

    def _may_be_banned(self) -> bool:
        """Return whether the scheduler's answer may have been outdated before the primary fell silent (O12).

        Later changes do not count, because the guardian of a dead daemon makes some at once.
        """
        outdated_ms = self._local.environment.promotability_outdated_ms
        return not self._raft.primary and outdated_ms is not None and outdated_ms <= self._heard_ms

    def _give_verdict_if_due(self, peer: Member, now_ms: int) -> None:
        # A refusal alone may come from a firewall that only stops new connections.
        if self._is_refused and self._has_just_closed():
            evidence = "its daemon has closed its connections, and its port refuses new ones"
        elif self._unanswered > UNANSWERED_MAX and self._is_unheard_elsewhere(peer, now_ms):  # the last has just begun
            evidence = f"{UNANSWERED_MAX} probes in a row got no answer"
        else:
            return
        self._silence.set_down_peer(peer)
        text = f"peer down: {peer.node}, after {now_ms - self._heard_ms} ms of silence: {evidence}"
        self._local.outbox.log_change("notice", text)
        self._peers.poll(now_ms)

    def _has_just_closed(self) -> bool:
        """Return whether a connection has closed about when the peer gave its last sign of life.

        A killed process frees its memory before it closes its sockets. With a large store or on a busy machine, it is
        therefore silent for a while, and still accepts probes.
        """
        alive_ms = max(self._heard_ms, self._accepted_ms)
        return self._heard_ms - CLOSED_WITHIN_MS <= self._closed_ms <= alive_ms + CLOSED_WITHIN_MS

    def _is_unheard_elsewhere(self, peer: Member, now_ms: int) -> bool:
        """Return whether the peer has not called the witness since the first unanswered probe, though it had time."""
        members = self._local.log.members
        if members is None or len(members.members) > 2:
            return True  # the pre-vote asks the other members (O3)
        reply = self._peers.known[peer.store].reply
        if reply.witness != members.witness or reply.takeover & TakeoverFlag.AWAITS_WITNESS:
            return False  # it could not reach the witness even before
        called_ms, alone_ms = self._witness.last_solitude
        if now_ms - alone_ms > self._unanswered_since_ms:
            return False
        # The peer may have had to finish an earlier call, and a distant witness is distant for the peer too.
        allowed_ms = (UNANSWERED_MAX - 1) * self._interval_ms + 2 * (now_ms - called_ms)
        return called_ms - self._unanswered_since_ms >= allowed_ms

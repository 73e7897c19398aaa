"""Decide whether nodes go on without waiting for Pacemaker: the parameter takeover_ms (protocol.md, O1 to O12).

A backup node whose primary has fallen silent starts an election by itself, and leads as the *interim primary* until
Pacemaker promotes a node. One of two members also drops a silent peer without proof of its termination.

    silence.py      how long the primary has been silent, and whether a fault is the cause
    probe.py        whether a silent peer is down, so that nobody need wait for it (O17)
    takeover.py     whether the takeover is in effect, what the peers learn of it, and when to drop the other of two
    turn.py         which node tries first
    lent_role.py    how the promoted node that an interim primary has superseded gets its role back

Invariant: silence decides only when a node tries. A majority, or the claim at the witness, still decides who may
commit, so nothing in these modules can lose a write.

They only read the state of the role. They supply facts to policy.py, and `Leadership` changes that state.
"""

from __future__ import annotations

from food.conditions.catalog import Code, Condition
from food.core.environment import Promotability
from food.core.failover.silence import Silence
from food.core.raft.messages import PollReply, TakeoverFlag
from food.core.raft.peers import Peers
from food.core.raft.replica_state import ReplicaState
from food.core.roles.primary import Primary
from food.core.roles.probation import Probation
from food.core.roles.transitions import Mandate, Phase, RoleMachine, RoleState
from food.core.two_nodes.fence_gate import FenceGate
from food.core.two_nodes.peer_checks import FencingOutlook, PeerChecks
from food.core.two_nodes.survivor import Survivor
from food.core.two_nodes.witness import Witness


class Takeover:
    """Whether a takeover is possible or due, as one node sees it."""

    def __init__(
        self,
        local: ReplicaState,
        peers: Peers,
        witness: Witness,
        survivor: Survivor,
        checks: PeerChecks,
        gate: FenceGate,
        probation: Probation,
        role: RoleMachine,
        silence: Silence,
    ):
        self._local = local
        self._peers = peers
        self._witness = witness
        self._survivor = survivor
        self._checks = checks
        self._gate = gate
        self._probation = probation
        self._role = role
        self._silence = silence
        self.is_peer_suspected = False  # the other of two members has been silent for so long that a takeover is due

    @property
    def is_interim(self) -> bool:
        """Whether this node leads, or tries to, although Pacemaker has not promoted it."""
        return self._role.state.is_interim

    @property
    def has_lent_role(self) -> bool:
        return self._role.state.mandate is Mandate.LENT

    @property
    def _takeover_ms(self) -> int:
        return self._local.environment.takeover_ms

    def tick(self, primary: Primary | None, now_ms: int) -> None:
        """Record whether the other of two members is silent for too long."""
        self.is_peer_suspected = self._is_peer_suspected(primary, now_ms)

    def _is_peer_suspected(self, primary: Primary | None, now_ms: int) -> bool:
        """Return whether the other of two members has been silent for so long that this one should go on alone.

        It then *claims* that right at the witness, which grants it to only one of the two, and for good. `primary` is
        None unless this node leads.
        """
        state = self._role.state
        # In the state BACKUP, and while a primary steps down, Pacemaker chooses the next primary. A claim would race
        # with its promote.
        waits_for_pacemaker = state is RoleState.BACKUP or state.is_leaving
        if not self._takeover_ms or waits_for_pacemaker:  # takeover_ms is 0 if takeovers are disabled
            return False
        if len(self._local.voters) > 2 or self.cluster_blocker():
            return False  # a majority decides instead, or the cluster is not set up for takeovers
        member = self._survivor.witnessed_peer()
        peer = self._peers.known.get(member.store) if member else None
        if peer is None:
            return False  # there is no witness, or the peer has never replied to this process
        if self._gate.has_peer_announced(TakeoverFlag.FENCING_DUE, now_ms):
            return False  # this node is about to be turned off, and its claim would lock the survivor out (O10)
        credit_ms = self._silence.credit_ms(peer.member)
        # The peer was alive at `peer.polled_ms`, when this node sent the last status request that it has answered.
        if primary is None:
            # A backup waits longer than takeover_ms, so that a primary that is still alive is first at the witness.
            silent_ms = now_ms - max(self._silence.heard_ms, peer.polled_ms)
            return silent_ms + credit_ms >= self._silence.required_silence_ms
        if self._probation.is_member_holding_writes_up(now_ms):
            return True  # its replies to polls do not help the writes that wait (O14)
        # A primary counts the silence only since its own last stall, during which it sent the peer nothing to answer.
        # Otherwise, its claim would lock a healthy peer out.
        heard_ms = max(primary.last_ack_ms(peer.member.store), peer.polled_ms, self._silence.running_since_ms)
        # A primary without disk space waits longer, so that a peer that could write is first at the witness.
        limit_ms = 2 * self._takeover_ms if only_peer_has_space(self._local, peer.reply) else self._takeover_ms
        return now_ms - heard_ms + credit_ms >= limit_ms + self._probation.successor_allowance_ms(now_ms)

    def is_near(self, now_ms: int) -> bool:
        """Return whether the primary has been silent for half of the time after which this node would take over."""
        is_armed = self._role.state in (RoleState.ARMED_BACKUP, RoleState.INTERIM_PRE_CANDIDATE)
        return bool(self._takeover_ms) and is_armed and self._silence.silent_ms(now_ms) >= self._takeover_ms // 2

    # --- What the peers learn ---

    def flags(self, score: int | None, now_ms: int) -> TakeoverFlag:
        """Return the flags with which a poll reply shows whether this node would start or support a takeover.

        In a *takeover*, a node campaigns without waiting for Pacemaker, and leads as the *interim* primary. `score` is
        this node's promotion score, or None if it has none.
        """
        state = self._role.state
        environment = self._local.environment
        flags = TakeoverFlag.INTERIM if self.is_interim else TakeoverFlag(0)
        if not self._takeover_ms:  # takeovers are disabled
            return flags
        flags |= TakeoverFlag.ENABLED | TakeoverFlag.PROBES | self._gate.flags(now_ms)
        if score is not None and environment.promotability is Promotability.ALLOWED:
            flags |= TakeoverFlag.WILLING  # Pacemaker would promote it
        may_give_pre_vote = state.phase is Phase.FOLLOWING or state is RoleState.INTERIM_PRE_CANDIDATE
        if may_give_pre_vote and self._silence.is_leaderless(now_ms):
            flags |= TakeoverFlag.LEADERLESS  # it hears no primary, which counts as its pre-vote
        # A *mandate* is the right to lead or to take over, and a demote ends it. So if this node still has one but has
        # stopped leading, its peers know that a fault was the cause.
        if state.mandate is not Mandate.NONE:
            flags |= TakeoverFlag.ARMED
        if environment.no_space:
            flags |= TakeoverFlag.NO_SPACE
        if self._silence.has_promised_epoch_ended:
            flags |= TakeoverFlag.EPOCH_ENDED  # Pacemaker has ended the last epoch, so no takeover is needed
        if self._witness.is_call_late(now_ms):
            flags |= TakeoverFlag.AWAITS_WITNESS
        return flags

    # --- Whether a takeover is possible ---

    def cluster_blocker(self) -> Condition | None:
        """Return why the takeover has no effect among the current members, or None (O1)."""
        local = self._local
        known = self._peers.known
        peers = (known[store] for store in local.voters if store in known)
        if without := [peer.member.node for peer in peers if not peer.reply.takeover & TakeoverFlag.ENABLED]:
            return Code.TAKEOVER_NOT_ENABLED(nodes=", ".join(without))
        members = local.log.members
        if members is None or len(members.members) != 2:
            return None
        if not members.witness:
            return Code.TAKEOVER_NEEDS_WITNESS()
        if self._checks.fencing == FencingOutlook.DISABLED:  # Pacemaker would promote both nodes
            return Code.BLOCKED_FENCING_DISABLED(with_remedy=False)
        return None

    @property
    def is_in_effect(self) -> bool:
        return bool(self._takeover_ms) and not self.cluster_blocker()

    @property
    def is_enabled_anywhere(self) -> bool:
        """Whether any node may take over. While an operator removes the parameter, a peer may still have it."""
        return bool(self._takeover_ms) or any(peer.reply.takeover for peer in self._peers.known.values())

    def blocker(self, now_ms: int) -> Condition | None:
        """Return why no backup node would take over from this primary, apart from what blocks any failover."""
        if blocker := self.cluster_blocker():
            return blocker
        voters = self._peers.recent(now_ms, self._local.environment.isolation_ms).items()
        if any(store in self._local.voters and peer.reply.takeover & TakeoverFlag.WILLING for store, peer in voters):
            return None
        return Code.TAKEOVER_NO_CANDIDATE()


def only_peer_has_space(local: ReplicaState, reply: PollReply) -> bool:
    """Return whether the sender of `reply` has disk space, and this node has none."""
    return local.environment.no_space is not None and not reply.takeover & TakeoverFlag.NO_SPACE

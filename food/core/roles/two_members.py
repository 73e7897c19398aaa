"""The membership changes that the primary of two nodes makes by itself. two_nodes/pair.py has the rules."""

from __future__ import annotations

from food.core.raft.membership import RESPONSIVE_MS
from food.core.raft.messages import Member, MemberList
from food.core.raft.peers import Peers
from food.core.raft.replica_state import ReplicaState
from food.core.roles.primary import HEARTBEAT_MS, Primary
from food.core.state.commands import WITNESS_VERSION
from food.core.two_nodes.pair import Pair
from food.shared.wire.witness import UNKNOWN_WITNESS

# Neither member can continue alone until a renewed membership is committed, so the peer must have answered just before.
RENEWAL_SILENCE_MS_MAX = 2 * HEARTBEAT_MS


def update_membership(primary: Primary, local: ReplicaState, peers: Peers, pair: Pair, now_ms: int) -> None:
    """Drop a peer that has terminated, add back one that has returned, undo a rejoin, or update the witness."""
    if alone := pair.membership_without_peer(now_ms):
        pair.on_continue_alone(alone)
        primary.force_membership(alone)
    elif returning := _rejoining_member(primary, local, peers, pair, now_ms):
        members = local.log.members
        assert members is not None
        rejoined = members.with_members(sorted((*members.members, returning)), returning.node)
        refused = primary.change_members(rejoined)
        assert refused is None, refused
        primary.last_rejoin = local.log.members_index, now_ms
        local.outbox.log_change("notice", f"member list version {rejoined.number}: {returning.node} is a member again")
    elif alone := _membership_before_rejoin(primary, local, now_ms):
        text = f"{', '.join(alone.away)} failed to rejoin in time, continuing ALONE"
        local.outbox.log_change("warning", f"member list version {alone.number}: {text}")
        primary.force_membership(alone)
    elif (witness := _next_witness(primary, local, pair, now_ms)) is not None and pair.request_renewal(now_ms):
        _renew_membership(primary, local, peers, witness)


def _next_witness(primary: Primary, local: ReplicaState, pair: Pair, now_ms: int) -> str | None:
    """Return the witness of the next membership if the pair needs a new one, else None (protocol.md, T19).

    It does if both members' parameters name another witness, or if only one of them could go on alone from this one.
    """
    members, peer = local.log.members, pair.paired_peer()
    if members is None or local.members_pending or not primary.serving:
        return None
    offered = pair.witness.offered_id
    is_change = offered not in (UNKNOWN_WITNESS, members.witness)
    if len(members.members) == 1 and not members.away:  # the peer was removed, so nobody else has to agree
        return offered if is_change else None
    if peer is None or now_ms - primary.last_ack_ms(peer.member.store) > RENEWAL_SILENCE_MS_MAX:
        return None
    if is_change and offered == peer.reply.witness:
        return offered
    return members.witness if pair.witness.is_decided(members) else None


def _renew_membership(primary: Primary, local: ReplicaState, peers: Peers, witness: str) -> None:
    if witness and primary.log_version < WITNESS_VERSION:
        primary.negotiate_log_version(peers.log_versions, WITNESS_VERSION)
        return
    members = primary.renew_membership(witness)
    change = f"uses the witness {witness}" if witness else "no longer uses a witness"
    local.outbox.log_change("notice", f"member list version {members.number}: the pair {change}")


def _rejoining_member(primary: Primary, local: ReplicaState, peers: Peers, pair: Pair, now_ms: int) -> Member | None:
    """Return a node that was dropped from a two-node cluster and may now become a voter again, or None.

    The node must have caught up, and must have acknowledged the log entry that removed it from the membership.
    Pacemaker must also show its daemon as running, unless the wait for that has timed out.
    """
    members = local.log.members
    if not members or not members.away or local.members_pending or not primary.serving:
        return None
    for peer in peers.recent(now_ms, RESPONSIVE_MS).values():
        member = peer.member
        is_away = member.node in members.away and member.store not in members.stores
        if is_away and primary.has_caught_up(member, local.log.members_index) and pair.may_rejoin(member, now_ms):
            return member
    return None


def _membership_before_rejoin(primary: Primary, local: ReplicaState, now_ms: int) -> MemberList | None:
    """Return a membership of only this node again if a rejoining peer has not acknowledged its return in time.

    Otherwise return None. Without that acknowledgment, the entry that added the peer was never committed, so the peer
    never became a full member. This node may therefore continue alone without proof that the peer's process has
    terminated (protocol.md, T7). It needs no claim at a witness either, because the peer cannot claim that entry (T21).
    """
    rejoin_index, appended_ms = primary.last_rejoin
    is_rejoin_pending = rejoin_index == local.log.members_index and local.members_pending
    if not is_rejoin_pending or now_ms - appended_ms < local.environment.isolation_ms:
        return None
    former = local.log.members_at(rejoin_index - 1)
    assert former is not None
    return former._replace(number=local.log.members_number + 1) if len(former.members) == 1 else None

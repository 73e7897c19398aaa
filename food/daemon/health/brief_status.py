"""The few parts of the status that the gateway needs for each call of an etcd client. The whole costs far more."""

from __future__ import annotations

from food.core.replica import Replica
from food.core.state import growth
from food.shared.wire.queries import BriefStatus


def brief_status(replica: Replica, now_ms: int) -> BriefStatus:
    local, environment, quota = replica.local, replica.environment, replica.raft.quota
    roles = {
        store: peer.reply.role
        for store, peer in replica.peers.known.items()
        if now_ms - peer.polled_ms <= environment.isolation_ms
    }
    roles[local.store] = replica.role
    followed = replica.backup.primary.node if replica.backup else None
    return BriefStatus(
        epoch=local.promise.number,
        member_list=local.log.members_number,
        primary_node=local.member.node if replica.serves_clients else followed,
        roles=roles,
        last=local.log.last.index,
        size_bytes=growth.size(local.state),
        quota_bytes=quota.limit.bytes,
        full=quota.full,
        no_space=environment.no_space.describe() if environment.no_space else None,
    )

"""Decide whether a node is in touch with a working primary, so that it may serve watches.

Rule W4. A node ends its watches if it hears no primary or no majority, lags far behind, or has diverged. Otherwise, a
client would wait forever at a node that is cut off.

A client takes a watch without events to mean that nothing has changed. So a node must stop serving watches at about the
time at which other nodes could take writes without it.
"""

from __future__ import annotations

from food.core.environment import Environment
from food.core.raft import quorum
from food.core.raft.peers import POLL_INTERVAL_MS, Peers
from food.core.raft.replica_state import ReplicaState
from food.core.roles.backup import Backup


def silence_ms_max(environment: Environment) -> int:
    """Return how long a node may serve watches without hearing from a primary and a majority."""
    if not environment.takeover_ms:
        return environment.isolation_ms
    # A takeover does not wait for isolation_ms. By this time, it has begun in a cluster of any size.
    return min(environment.isolation_ms, environment.takeover_ms * 3 // 2)


def backup_contact_ms(local: ReplicaState, peers: Peers, backup: Backup, now_ms: int) -> int:
    """Return the latest time by which a backup node had heard from its primary and from a majority.

    Heartbeats alone do not suffice: a primary in a minority keeps sending them after the majority has replaced it.
    """
    # A poll reply counts until the next one is due.
    heard_ms = {store: peer.polled_ms + POLL_INTERVAL_MS for store, peer in peers.known.items()}
    heard_ms[local.store] = heard_ms[backup.primary.store] = now_ms
    return min(backup.received_ms, quorum.majority_value(local.voters, heard_ms))

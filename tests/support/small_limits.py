"""The daemon with limits small enough for tests to reach: it compacts early, and sends snapshots in many chunks."""

from __future__ import annotations

import os
import sys

import food.core.catch_up.throttle
import food.core.environment
import food.core.raft.replica_state
import food.core.raft.snapshot
import food.core.replica
import food.core.roles.backup
import food.core.state.exports
import food.daemon.storage.database
from food.daemon.__main__ import main

food.core.raft.replica_state.FLUSH_ENTRIES = 20
food.core.raft.replica_state.FLUSH_MS = 50
food.core.environment.SizeBounds.kept_entries = 40
food.core.raft.snapshot.CHUNK_BYTES_MAX = 2_000
food.daemon.storage.database.CHECKPOINT_BYTES = 256 * 1024
if rate := os.environ.get("PACE_BYTES_PER_MS"):
    food.core.catch_up.throttle.BYTES_PER_MS, food.core.catch_up.throttle.SPEEDUP_MAX = int(rate), 1
    food.core.catch_up.throttle.BURST_BYTES = (
        food.core.raft.snapshot.CHUNK_BYTES_MAX
    )  # so that every chunk is throttled
if idle := os.environ.get("EXPORT_IDLE_MS"):
    food.core.state.exports.IDLE_MS = int(idle)

sys.exit(main())

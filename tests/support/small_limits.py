"""The daemon with limits small enough for tests to reach: it compacts early, and sends snapshots in many chunks."""

from __future__ import annotations

import os
import sys

import food.core.backup
import food.core.replica
import food.core.replica_state
import food.core.snapshot
import food.core.state.exports
import food.core.throttle
import food.daemon.storage.database
from food.daemon.__main__ import main

food.core.replica_state.FLUSH_ENTRIES = 20
food.core.replica_state.FLUSH_MS = 50
food.core.replica_state.KEEP_ENTRIES = 40
food.core.snapshot.CHUNK_BYTES_MAX = 2_000
food.daemon.storage.database.CHECKPOINT_BYTES = 256 * 1024
if rate := os.environ.get("PACE_BYTES_PER_MS"):
    food.core.throttle.BYTES_PER_MS, food.core.throttle.SPEEDUP_MAX = int(rate), 1
    food.core.throttle.BURST_BYTES = food.core.snapshot.CHUNK_BYTES_MAX  # so that every chunk is throttled
if idle := os.environ.get("EXPORT_IDLE_MS"):
    food.core.state.exports.IDLE_MS = int(idle)

sys.exit(main())

"""The limits that production reaches only under load, with values that a few requests reach.

They apply in a world from its action `overload` on. Other worlds keep the real ones, so that a short walk gets far.
"""

from __future__ import annotations

from simulator.limits import Limits

from food.core import replica
from food.core.catch_up import donor, fetcher, in_sync, join_throttle, throttle
from food.core.raft import iteration_budget, ready, replica_state
from food.core.requests import bulk_writes, hold, watches
from food.core.roles import primary
from food.core.state import historical_reads, lease_clock, machine, recent_changes, transaction

DELAYED_BYTES_MIN = 40  # between the sizes of a put and of a transaction

UNDER_LOAD: Limits = {
    # Requests that wait
    (bulk_writes, "BULK_WORK_MIN"): 1,  # most leases have one key, and their revokes must wait too
    (bulk_writes, "UNAPPLIED_WORK_MAX"): 2,
    (bulk_writes, "RELEASED_MAX"): 2,
    (primary, "PENDING_MAX"): 10,
    (hold, "HELD_MAX"): 3,
    (watches, "WATCHES_MAX"): 3,
    (machine, "SESSIONS_MAX"): 2,  # it is replicated, but no world has a second session before it is overloaded
    # The work of one iteration
    (iteration_budget, "READ_WORK_MAX"): 1,
    (iteration_budget, "COMMAND_WORK_MAX"): 2,
    (iteration_budget, "LAG_STEP_WORK"): 1,
    (iteration_budget, "LAG_WORK_MAX"): 2,
    (lease_clock, "EXPIRED_KEYS_MAX"): 1,
    (lease_clock, "VISITED_MAX"): 2,
    (watches, "SEARCH_WORK_MAX"): 2,
    (watches, "SELECTED_CHANGES_MAX"): 2,
    (watches, "WATCHES_SERVED_MAX"): 1,
    (watches, "EVENTS_BYTES_MAX"): 100,
    (watches, "SUBSCRIPTION_REPLIES_MAX"): 4,
    (watches, "SUBSCRIPTION_BYTES_MAX"): 300,
    (recent_changes, "BLOCK_BYTES_MAX"): 500,
    (recent_changes, "DROPPED_BLOCKS_MAX"): 1,
    (recent_changes, "INDEXED_CHANGES_MAX"): 2,
    (historical_reads, "FORMER_ROWS_MAX"): 2,
    (transaction, "CREATIONS_MIN"): 1,
    # Flushes
    (replica_state, "FLUSH_ENTRIES"): 3,
    (replica_state, "FLUSH_BYTES"): 200,
    (replica_state, "FLUSH_KEYS"): 2,
    (replica_state, "HISTORY_SAVE_BYTES"): 300,
    (replica_state, "COMPACT_ENTRIES_MAX"): 1,
    (replica_state, "HASH_EVERY_ENTRIES"): 2,
    (replica_state, "HASHES_KEPT_MAX"): 2,
    (replica_state, "KEEP_BYTES"): 1_000,
    (replica_state, "KEEP_FOR_READER_BYTES"): 4_000,
    # Catching up
    (donor, "DELAYED_COMMAND_BYTES_MIN"): DELAYED_BYTES_MIN,
    (join_throttle, "DELAYED_COMMAND_BYTES_MIN"): DELAYED_BYTES_MIN,
    (replica, "DELAYED_COMMAND_BYTES_MIN"): DELAYED_BYTES_MIN,
    (donor, "LARGE_ENTRY_BYTES"): DELAYED_BYTES_MIN,
    (join_throttle, "BURST_BYTES"): 50,
    (in_sync, "IN_SYNC_BYTES"): 200,
    (throttle, "BYTES_PER_MS"): 10,
    (throttle, "BURST_BYTES"): 1_000,
    (fetcher, "PREFETCH_CHUNK_BYTES_MIN"): 1,
    (ready, "STAGE_BYTES"): 1,
}

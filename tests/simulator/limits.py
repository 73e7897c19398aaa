"""Small limits for the core, so that a short run reaches compaction, multi-chunk snapshots and full batches."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from types import ModuleType
from typing import NamedTuple

from food.core.catch_up import donor, throttle
from food.core.environment import SizeBounds
from food.core.integrity import memory_scrubber
from food.core.raft import iteration_budget, replica_state, snapshot
from food.core.requests import bulk_writes, watches
from food.core.roles import primary
from food.core.state import machine as state

SMALL = {
    (replica_state, "FLUSH_ENTRIES"): 6,
    (replica_state, "FLUSH_MS"): 200,
    (iteration_budget, "READ_WORK_MAX"): 6,
    (iteration_budget, "COMMAND_WORK_MAX"): 12,
    (iteration_budget, "LAG_STEP_WORK"): 1,
    (bulk_writes, "BULK_WORK_MIN"): 3,
    (bulk_writes, "UNAPPLIED_WORK_MAX"): 3,
    (SizeBounds, "kept_entries"): 8,
    (replica_state, "KEEP_BYTES"): 2_160,
    (replica_state, "KEEP_FOR_READER_BYTES"): 60_000,
    (replica_state, "COMPACT_ENTRIES_MAX"): 14,
    (replica_state, "HASH_EVERY_ENTRIES"): 4,
    (snapshot, "CHUNK_BYTES_MAX"): 250,
    (donor, "RANGE_BYTES_MAX"): 40,
    (throttle, "BYTES_PER_MS"): 200,
    (throttle, "BURST_BYTES"): 1_000,
    (throttle, "SPEEDUP_MAX"): 1,  # a catch-up takes long, so that faults hit it
    (primary, "APPEND_BYTES_MAX"): 120,
    (state, "SESSIONS_MAX"): 4,
    (state, "SESSION_RESULTS_MAX"): 3,
    (watches, "EVENTS_BYTES_MAX"): 200,
    (watches, "SEARCH_WORK_MAX"): 4,
    (watches, "SELECTED_CHANGES_MAX"): 4,
    (watches, "WATCHES_SERVED_MAX"): 2,
    (memory_scrubber, "URGENT_STEP_BYTES"): 1_500,
}
MEDIUM = {
    (replica_state, "FLUSH_ENTRIES"): 30,
    (replica_state, "FLUSH_MS"): 500,
    (SizeBounds, "kept_entries"): 100,
    (replica_state, "COMPACT_ENTRIES_MAX"): 170,
    (replica_state, "HASH_EVERY_ENTRIES"): 25,
    (snapshot, "CHUNK_BYTES_MAX"): 1_500,
    (donor, "RANGE_BYTES_MAX"): 2_000,
    (primary, "APPEND_BYTES_MAX"): 1_000,
    (state, "SESSIONS_MAX"): 12,
    (state, "SESSION_RESULTS_MAX"): 6,
}


# For long runs with many clients.
LARGE = MEDIUM | {
    (replica_state, "FLUSH_ENTRIES"): 500,
    (SizeBounds, "kept_entries"): 2_000,
    (replica_state, "COMPACT_ENTRIES_MAX"): 1_500,
    (donor, "RANGE_BYTES_MAX"): 20_000,
    (state, "SESSIONS_MAX"): 1_000,
    (state, "SESSION_RESULTS_MAX"): 256,
}
Limits = dict[tuple[ModuleType | type, str], int]


class Sessions(NamedTuple):
    """The maximum number of sessions, and of stored results per session."""

    count_max: int
    results: int


def sessions(wanted: Limits) -> Sessions:
    """Return the session limits, which the model needs too."""
    return Sessions(wanted[state, "SESSIONS_MAX"], wanted[state, "SESSION_RESULTS_MAX"])


@contextmanager
def bounded(wanted: Limits) -> Iterator[None]:
    before = {(module, name): getattr(module, name) for module, name in wanted}
    for (module, name), value in wanted.items():
        setattr(module, name, value)
    try:
        yield
    finally:
        for (module, name), value in before.items():
            setattr(module, name, value)


def limited(small: bool) -> AbstractContextManager[None]:
    return bounded(SMALL if small else MEDIUM)

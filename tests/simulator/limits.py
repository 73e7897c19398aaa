"""Small limits for the core, so that a short run meets compaction, snapshots of many pieces, and full batches."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from types import ModuleType
from typing import NamedTuple

from food.core import donor, durable, pace, primary, snapshot, turn_budget, watches
from food.core.state import machine as state

SMALL = {
    (durable, "FLUSH_ENTRIES"): 6,
    (durable, "FLUSH_MS"): 200,
    (turn_budget, "WORK_MAX"): 6,
    (durable, "KEEP_ENTRIES"): 8,
    (durable, "KEEP_BYTES"): 2_000,
    (durable, "KEEP_FOR_READER_BYTES"): 60_000,
    (durable, "COMPACT_ENTRIES_MAX"): 14,
    (durable, "HASH_EVERY_ENTRIES"): 4,
    (snapshot, "CHUNK_BYTES_MAX"): 250,
    (donor, "RANGE_BYTES_MAX"): 40,
    (pace, "BYTES_PER_MS"): 200,
    (pace, "BURST_BYTES"): 1_000,
    (pace, "SPEEDUP_MAX"): 1,  # a catch-up takes long, so that faults hit it
    (primary, "APPEND_BYTES_MAX"): 120,
    (state, "SESSIONS_MAX"): 4,
    (state, "SESSION_RESULTS_MAX"): 3,
    (watches, "EVENTS_BYTES_MAX"): 200,
    (watches, "SCAN_BACK_MAX"): 4,
}
ROOMY = {
    (durable, "FLUSH_ENTRIES"): 30,
    (durable, "FLUSH_MS"): 500,
    (durable, "KEEP_ENTRIES"): 100,
    (durable, "COMPACT_ENTRIES_MAX"): 170,
    (durable, "HASH_EVERY_ENTRIES"): 25,
    (snapshot, "CHUNK_BYTES_MAX"): 1_500,
    (donor, "RANGE_BYTES_MAX"): 2_000,
    (primary, "APPEND_BYTES_MAX"): 1_000,
    (state, "SESSIONS_MAX"): 12,
    (state, "SESSION_RESULTS_MAX"): 6,
}


# For long runs with many clients.
LARGE = ROOMY | {
    (durable, "FLUSH_ENTRIES"): 500,
    (durable, "KEEP_ENTRIES"): 2_000,
    (durable, "COMPACT_ENTRIES_MAX"): 1_500,
    (donor, "RANGE_BYTES_MAX"): 20_000,
    (state, "SESSIONS_MAX"): 1_000,
    (state, "SESSION_RESULTS_MAX"): 256,
}
Limits = dict[tuple[ModuleType, str], int]


class Sessions(NamedTuple):
    """How many sessions there may be, and how many results each keeps."""

    most: int
    results: int


def sessions(wanted: Limits) -> Sessions:
    """The limits that the model must know as well."""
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
    return bounded(SMALL if small else ROOMY)

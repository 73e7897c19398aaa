"""Fills a stopped node's store with millions of keys, much faster than a client could."""

from contextlib import closing
from itertools import islice

from food.core.raft.messages import Position
from food.core.raft.ready import Save
from food.core.raft.snapshot import SnapshotHeader, StagedChunk
from food.core.state.commands import LOG_VERSION
from food.core.state.rows import StateBuilder, StateMetadata
from food.daemon.storage.store import Store

CHUNK_ROWS = 2_000


def fill_store(data_dir, node, pairs):
    """Replace the store's content with these (key, value) pairs, by installing a snapshot beyond the end of its log."""
    with closing(Store(data_dir, node)) as store:
        log, commit = store.recovered.log, store.recovered.commit
        at = Position(log.last.epoch, log.last.index + 1_000)
        store.save(Save(staged=[StagedChunk(at, 0, [], [])], commit=commit))
        revision = store.recovered.state.revision + 1_000
        state_hash = count = number = 0
        while rows := [(key, value, revision, revision, 1, 0) for key, value in islice(pairs, CHUNK_ROWS)]:
            builder = StateBuilder()
            builder.add_rows(rows)
            state_hash ^= builder.hash
            count += len(rows)
            number += 1
            store.save(Save(staged=[StagedChunk(at, number, [], rows)], commit=commit))
            store.checkpoint_if_due()
        header = SnapshotHeader(at, log.members, StateMetadata(revision, state_hash, LOG_VERSION), 0, count)
        store.save(Save(snapshot=header, commit=at.index))

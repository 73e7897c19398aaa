"""The local metadata keeps the stored form that the releases read and write."""

import pytest

from food.core.raft.local_metadata import DivergenceRecord, LocalMetadata

pytestmark = pytest.mark.quick

ROWS = {
    "a 1": (1, "1-first"),
    "a 2": (2, "2-second"),
    "b": (7, "7-peer"),
    "n2 quota": (4096, ""),
    "a node": (1, "n1"),
    "a diverged": (3000, "n2"),
    "a confirmed": (5, "cluster"),
    "a renounced": (3, "cluster"),
    "a closed": (0, "cluster"),
    "a lost saves": (40, "0"),
    "a lost start": (1, ""),
    "a conflict": (45, "n3"),
    "a pending fencings": (0, "7:15 9:1"),
    "a of a newer release": (1, "x"),
}


def test_each_row_has_its_field_and_is_written_back_unchanged():
    metadata = LocalMetadata.from_rows("a", ROWS)
    assert metadata == LocalMetadata(
        own_starts={1: "1-first", 2: "2-second"},
        peer_starts={"b": (7, "7-peer")},
        peer_quotas={"n2": 4096},
        node=(1, "n1"),
        diverged=(3000, "n2"),
        confirmed=(5, "cluster"),
        renounced=(3, "cluster"),
        closed_cluster="cluster",
        lost_saves=(0, 40),
        last_lost_start=1,
        commit_conflict=(45, "n3"),
        pending_fencings=((7, 15), (9, 1)),
        unknown_rows={"a of a newer release": (1, "x")},
    )
    assert metadata.to_rows("a") == ROWS


def test_only_changed_rows_are_written_and_a_cleared_field_overwrites_its_row():
    former = LocalMetadata.from_rows("a", ROWS)
    metadata = former._replace(diverged=DivergenceRecord(), peer_quotas={"n2": 4096, "n3": 512})
    assert metadata.rows_changed_since(former, "a") == {"a diverged": (0, ""), "n3 quota": (512, "")}

"""The warnings about slow disks and links: food/daemon/health/slow_parts.py."""

from collections.abc import Iterable

import pytest

from food.conditions.catalog import Code, Condition
from food.daemon.health.slow_parts import PROBE_INTERVAL_MS, SLOW_SYNC_MS, WINDOW_S, SlowParts

NODES = ("n1", "n2")


def with_disk(syncs_ms: Iterable[int]) -> list[list[Condition]]:
    """Return the conditions in each second, given the sync time in that second."""
    parts, found = SlowParts(), []
    for second, sync_ms in enumerate(syncs_ms, 1):
        parts.tick(sync_ms, NODES, second * 1000)
        found.append(parts.conditions)
    return found


def with_link(seconds: Iterable[list[int]], peer_sync_ms: int | None = 0) -> list[list[Condition]]:
    """Return the conditions in each second, given the round trips to n2 that end in that second."""
    parts, found = SlowParts(), []
    for second, round_trips_ms in enumerate(seconds, 1):
        for round_trip_ms in round_trips_ms:
            parts.on_round_trip("n2", round_trip_ms, 0, peer_sync_ms, second * 1000)
        parts.tick(0, NODES, second * 1000)
        found.append(parts.conditions)
    return found


def test_a_slow_disk_is_reported_with_its_time_until_it_has_recovered() -> None:
    found = with_disk([1] * 60 + [200] * 60 + [1] * 60)
    assert not any(found[: 60 + 10]) and not any(found[120 + 25 :])
    assert found[60 + 20 : 120] == [[Code.SLOW_DISK(ms=200)]] * 40


@pytest.mark.parametrize("syncs_ms", [[20] * 90, [1] * 40 + [3_000] * 9 + [1] * 40, [3_000] * 9 + [1] * 40])
def test_an_ordinary_disk_or_a_short_stall_is_not_reported(syncs_ms: list[int]) -> None:
    assert not any(with_disk(syncs_ms))


def test_the_text_follows_only_a_large_change_and_a_borderline_disk_does_not_flap() -> None:
    found = with_disk([110, 130, 120] * 20 + [90, 110, 90, 110, 90] * 20 + [400] * 60)
    assert [*dict.fromkeys(map(tuple, found[15:]))] == [(Code.SLOW_DISK(ms=120),), (Code.SLOW_DISK(ms=400),)]


def test_a_lossy_link_is_reported_until_its_peer_is_gone() -> None:
    found = with_link([[1, 420, 170, 1], [1] * 4, [1, 1, 420, 1]] * 20 + [[]] * WINDOW_S)
    assert found[59] == [Code.SLOW_LINK(peer="n2", ms=420)]
    assert not found[-1]


@pytest.mark.parametrize(
    ("seconds", "peer_sync_ms"),
    [
        pytest.param(([[1] * 4] * 5 + [[1, 210, 1, 1]]) * 20, 0, id="light loss"),
        pytest.param([[1]] * 30 + [[]] * 60 + [[*range(20_000, 0, -250)]] + [[1]] * 30, 0, id="a cut that has healed"),
        pytest.param([[450]] * 60, 200, id="the peer's disk"),
    ],
)
def test_a_link_is_not_blamed_for(seconds: list[list[int]], peer_sync_ms: int | None) -> None:
    assert not any(with_link(seconds, peer_sync_ms))


def test_only_a_slow_disk_without_writes_is_probed() -> None:
    parts = SlowParts()
    assert not parts.is_probe_due(SLOW_SYNC_MS, 1, 10_000)
    assert not parts.is_probe_due(SLOW_SYNC_MS - 1, 1, 10_000 + PROBE_INTERVAL_MS)
    assert parts.is_probe_due(SLOW_SYNC_MS, 1, 10_000 + PROBE_INTERVAL_MS)
    assert not parts.is_probe_due(SLOW_SYNC_MS, 2, 10_000 + PROBE_INTERVAL_MS)

"""Tests for exports: a client reads all keys at one revision, despite concurrent writes."""

from __future__ import annotations

import random
from typing import Any

import msgpack
import pytest
from support.commands import Machine

import food.core.state.rows
from food.core.state import exports as module
from food.core.state.exports import CHUNK_BYTES, EXPORTS_MAX, IDLE_MS, Exports, ExportThrottle
from food.core.state.machine import State


@pytest.fixture
def state() -> State:
    state = State()
    for number in range(5):
        put(state, number, b"old")
    return state


@pytest.fixture
def exports(monkeypatch: pytest.MonkeyPatch) -> Exports:
    monkeypatch.setattr(module, "CHUNK_BYTES", 2 * (module.ROW_BYTES + 4))
    monkeypatch.setattr(module, "GROWTH_MAX", 1)
    return Exports("this process")


def put(state: State, number: int, value: bytes) -> None:
    state.apply(state.applied + 1, msgpack.packb([0, 0, 0, "put", b"%d" % number, value]))


def rows(*numbers: int) -> list[Any]:
    return [[b"%d" % number, b"old", number + 1] for number in numbers]


def test_chunks_show_one_revision_and_the_latest_can_be_repeated(state: State, exports: Exports) -> None:
    name, revision, keys = exports.query(state, []).value
    assert (revision, keys) == (5, 5)
    assert exports.query(state, [name, 0]).status == "refused", "an empty piece would mean the end"
    for number in (4, 2, 7):
        put(state, number, b"new")
    assert exports.query(state, [name, 1]).value == rows(0, 1)
    assert exports.query(state, [name, 2]).value == rows(2, 3)
    assert exports.query(state, [name, 2]).value == rows(2, 3)
    assert exports.query(state, [name, 3]).value == rows(4)
    assert not state.views, "nothing needs to be kept any more"
    assert exports.query(state, [name, 4]).value == []
    assert exports.query(state, [name, 2]).status == "refused"


def test_leased_keys_are_skipped_however_many_are_adjacent(exports: Exports, monkeypatch: pytest.MonkeyPatch) -> None:
    """A restored lock would never be released, because no client holds its lease."""
    monkeypatch.setattr(module, "SKIPPED_KEYS_MAX", 4)
    machine = Machine()
    machine("grant", 7, 5_000)
    for number in range(10):
        machine("txn", [], [["put", b"%d" % number, b"old", 0 if number in (0, 9) else 7]], [])
    name, _, keys = exports.query(machine.state, []).value
    assert keys == 2
    assert exports.query(machine.state, [name, 1]).value == [[b"0", b"old", 2]]
    assert exports.query(machine.state, [name, 2]).status == "busy", "so that no turn takes long"
    assert exports.query(machine.state, [name, 2]).value == [[b"9", b"old", 11]]
    assert exports.query(machine.state, [name, 3]).value == []


def test_range_export_includes_leased_keys_and_retains_only_its_range(exports: Exports) -> None:
    """A snapshot of a few keys must stay cheap, whatever else is written meanwhile."""
    machine = Machine()
    machine("grant", 7, 5_000)
    for number in range(10):
        machine("txn", [], [["put", b"%d" % number, b"old", 7 if number == 3 else 0]], [])
    name, revision, keys = exports.query(machine.state, [b"2", b"5"]).value
    assert (revision, keys) == (11, 3)
    (view,) = machine.state.views
    for number in range(10):
        machine("put", b"%d" % number, b"new")
    machine("put", b"31", b"new")
    assert [*view._kept] == [b"2", b"3", b"4", b"31"]
    pieces = [exports.query(machine.state, [name, number]).value for number in (1, 2, 3)]
    assert pieces == [[[b"2", b"old", 4], [b"3", b"old", 5]], [[b"4", b"old", 6]], []]
    assert exports.query(machine.state, [b"5", b"2"]).value[2] == 0


def test_keys_created_during_an_export_are_skipped_in_bounded_steps(
    state: State, exports: Exports, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise one request would scan everything written during a backup, and trip the watchdog."""
    monkeypatch.setattr(module, "SKIPPED_KEYS_MAX", 4)
    monkeypatch.setattr(food.core.state.rows, "VIEW_STRIDE_KEYS", 1)
    name, _, _ = exports.query(state, []).value
    assert exports.query(state, [name, 1]).value == rows(0, 1)
    for number in (*range(20, 30), *range(50, 60)):
        put(state, number, b"new")
    assert exports.query(state, [name, 2]).value == rows(2)
    assert exports.query(state, [name, 3]).status == "busy"
    assert exports.query(state, [name, 3]).value == rows(3, 4)
    assert exports.query(state, [name, 4]).value == [], "behind the last old key it need not look"


def test_export_cannot_continue_on_another_primary(state: State, exports: Exports) -> None:
    name = Exports("another process").query(state, []).value[0]
    exports.query(state, [])
    refused = exports.query(state, [name, 1])
    assert refused.status == "refused" and "expired" in refused.value["text"]
    assert exports.query(state, [7]).status == "bad_request"


def test_idle_export_is_aborted_and_frees_its_slot(state: State, exports: Exports) -> None:
    names = [exports.query(state, []).value[0] for _ in range(EXPORTS_MAX)]
    assert exports.query(state, []).status == "busy"
    exports.tick(0)
    exports.tick(IDLE_MS)
    exports.query(state, [names[0], 1])
    exports.tick(IDLE_MS + 1)
    assert len(state.views) == 1
    assert exports.query(state, [names[0], 2]).status == 0
    assert exports.query(state, [names[1], 1]).status == "refused"
    assert exports.query(state, []).status == 0


def test_completed_export_frees_its_slot_at_once(exports: Exports) -> None:
    empty = State()
    for _ in range(2 * EXPORTS_MAX):
        name = exports.query(empty, []).value[0]
        assert exports.query(empty, [name, 1]).value == []


def test_a_whole_export_has_all_fields_and_the_leases_of_its_moment(exports: Exports) -> None:
    machine = Machine()
    machine("grant", 7, 5_000)
    machine("put", b"a", b"1")
    machine("txn", [], [["put", b"a", b"2", 7], ["put", b"c", b"3", 0]], [])
    name, *begun = exports.query(machine.state, ["whole"]).value
    assert begun == [3, 2, [[7, 5_000]]]
    machine("revoke", 7)
    machine("put", b"b", b"new")
    assert exports.initial_args([name, 1]) == ["whole"], "so its pieces need the role root, too"
    pieces = [exports.query(machine.state, [name, number]).value for number in (1, 2, 3)]
    assert [row for piece in pieces for row in piece] == [[b"a", b"2", 3, 2, 2, 7], [b"c", b"3", 3, 3, 1, 0]]


def test_requesting_chunk_0_keeps_an_export_open(state: State, exports: Exports) -> None:
    name = exports.query(state, []).value[0]
    for number in range(5):
        exports.tick(number * 2 * IDLE_MS)
        assert exports.query(state, [name, 0]).status == "refused"
    assert exports.query(state, [name, 1]).value == rows(0, 1)


@pytest.mark.parametrize("stride", [1, 3, 1_000])
def test_chunks_of_any_size_are_consistent_despite_concurrent_writes(
    stride: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(food.core.state.rows, "VIEW_STRIDE_KEYS", stride)
    monkeypatch.setattr(module, "CHUNK_BYTES", 150)
    machine, chance, exports = Machine(), random.Random(stride), Exports("this process")
    keys = [b"%02d" % number for number in range(40)]
    for _ in range(40):
        for key in chance.sample(keys, 20):
            machine("put", key, bytes(chance.choice([0, 10, 700])))
        wanted = [[key, row.value, row.revision] for key, row in sorted(machine.state.rows.items())]
        name, found, number = exports.query(machine.state, []).value[0], [], 1
        (view,) = machine.state.views
        while piece := exports.query(machine.state, [name, number]).value:
            found, number = found + piece, number + 1
            assert sum(len(key + value) + module.ROW_BYTES for key, value, _ in piece[:-1]) < 150 * module.GROWTH_MAX
            assert all(key > piece[-1][0] for key in view._kept if view._kept[key]), "what was read is not kept"
            for key in chance.sample(keys, 8):
                machine(*chance.choice([("put", key, b"new"), ("del", key)]))
        assert found == wanted


def sizes(pace: ExportThrottle, pieces: int, turns: list[int], took_ms: int) -> list[int]:
    """Return the sizes of successive chunks, in units of CHUNK_BYTES.

    `turns` lists the work that other clients cause in each loop iteration before a chunk.
    """
    found = []
    for _ in range(pieces):
        for work in turns:
            pace.on_iteration(pace._work + work)
        found.append(pace.next_bytes(pace._at_ms + took_ms) // CHUNK_BYTES)
    return found


def test_chunk_size_adapts_to_other_clients_and_the_reader() -> None:
    pace = ExportThrottle(0, 0)
    assert sizes(pace, 6, [0], 5) == [1, 2, 4, 8, 16, 16], "nobody else is there"
    assert sizes(pace, 1, [1], 5) + sizes(pace, 2, [], 5) == [1, 1, 1], "one client, which may pause"
    assert sizes(pace, 2, [1] * 200, 200) == [1, 1], "one client, however often it asks"
    assert sizes(pace, 4, [5, 32, 0], 100) + sizes(pace, 2, [5], 100) == [2, 4, 8, 8, 7, 6], "a crowd"
    assert sizes(pace, 7, [], 200) == [5, 5, 4, 4, 8, 16, 16], "they have gone"
    assert sizes(pace, 5, [], 500) == [8, 4, 2, 1, 1], "a narrow link"


def test_every_export_is_throttled_by_other_clients_work(state: State, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHUNK_BYTES", module.ROW_BYTES)
    monkeypatch.setattr(module, "BYTES_PER_WORK_UNIT", 1)
    exports = Exports("this process")
    for others, wanted in ((0, rows(1, 2)), (1, rows(1))):
        name = exports.query(state, []).value[0]
        assert exports.query(state, [name, 1]).value == rows(0)
        exports.on_iteration(state.work + others)
        assert exports.query(state, [name, 2]).value == wanted

"""Tests that a listing shows the keys of one revision, whatever happens between its requests."""

from __future__ import annotations

import random

import pytest
from support.marks import only_long

from food import Client, Compacted, Delete, Item, Put, Refused
from food.client import range_reader
from food.core.state.exports import EXPORTS_MAX, IDLE_MS

KEYS = 12


@pytest.fixture(autouse=True)
def small_replies(monkeypatch):
    monkeypatch.setattr(range_reader, "PAGE_KEYS", 2)
    monkeypatch.setattr("food.core.state.exports.CHUNK_BYTES", 1)
    monkeypatch.setattr("food.core.state.exports.GROWTH_MAX", 1)


@pytest.fixture
def no_read_ahead(monkeypatch):
    monkeypatch.setattr("food.client.keys.READ_AHEAD_BYTES_MAX", 1)


class Writer:
    """A client that renames keys atomically, and records the keys of each revision."""

    def __init__(self, client, rng):
        self._client, self._rng = client, rng
        names = [b"%04d" % number for number in rng.sample(range(10_000), KEYS)]
        revision = client.txn(then=[Put(name, "v") for name in names]).revision
        self.states = [sorted(Item(name, b"v", revision) for name in names)]

    def rename_and_compact(self):
        gone, *kept = self._rng.sample(self.states[-1], KEYS)
        name = b"%04d-%d" % (self._rng.randrange(10_000), len(self.states))
        revision = self._client.txn(then=[Delete(gone.key), Put(name, "v")]).revision
        self.states.append(sorted([*kept, Item(name, b"v", revision)]))
        self._client.compact(revision)


@pytest.fixture
def writer(cluster):
    with Client(cluster.endpoints) as client:
        yield Writer(client, random.Random(0))


def drop_exports(cluster):
    for export in cluster.exports.running.values():
        export.view.close()
    cluster.exports.running.clear()


@only_long
def test_generated_listings_show_one_revision(client, cluster, writer, monkeypatch):
    run = client._run
    rng = random.Random(1)
    failures = 0

    def run_after_disturbance(*args):
        if rng.random() < compaction_rate:
            writer.rename_and_compact()
        if rng.random() < loss_rate:
            drop_exports(cluster)
        return run(*args)

    monkeypatch.setattr(client, "_run", run_after_disturbance)
    for _ in range(120):
        compaction_rate = rng.choice([0, 0.2, 1])
        loss_rate = rng.choice([0, 0, 0.3])
        monkeypatch.setattr("food.client.keys.READ_AHEAD_BYTES_MAX", rng.choice([1, 1_000, 10**6]))
        method = rng.choice(["items", "items", "range", "snapshot"])
        options = {} if method == "snapshot" else {"limit": rng.choice([None, 1, 5]), "stale": rng.random() < 0.5}
        if method == "items":
            options["keys_only"] = rng.random() < 0.5
        first_state = len(writer.states) - 1
        drop_exports(cluster)
        try:
            result = getattr(client, method)("", **options)
            found = result.items if method == "snapshot" else list(result)
        except Compacted:
            assert compaction_rate and loss_rate, "a listing fails only if it has lost both the history and its export"
            failures += 1
            continue
        value = b"" if options.get("keys_only") else b"v"
        states = [state[: options.get("limit")] for state in writer.states[first_state:]]
        assert found in [[item._replace(value=value) for item in state] for state in states]
    assert failures


def test_short_listing_needs_no_export_and_outlasts_any_pause(client, cluster, writer):
    items = client.items()
    first = next(items)
    writer.rename_and_compact()
    assert [first, *items] == writer.states[0] and not cluster.exports.running


@pytest.mark.usefixtures("no_read_ahead")
def test_slow_reader_keeps_its_export(client, cluster, writer, monkeypatch):
    monkeypatch.setattr("food.core.state.exports.CHUNK_BYTES", 400)  # several keys in a chunk
    monkeypatch.setattr(range_reader, "KEEP_EXPORT_S", 0)
    found = []
    for number, item in enumerate(client.items()):
        found.append(item)
        writer.rename_and_compact()
        cluster.exports.tick(number * (IDLE_MS + 1))
    assert found == writer.states[0]


@pytest.mark.usefixtures("no_read_ahead")
def test_long_listing_works_while_all_exports_are_in_use(client, writer, monkeypatch):
    monkeypatch.setattr(range_reader, "SPARE_EXPORT_WAIT_S", 0.05)
    for _ in range(EXPORTS_MAX):
        client.export()
    assert list(client.items()) == writer.states[0]


@pytest.mark.usefixtures("no_read_ahead")
def test_long_listing_continues_in_the_history_after_a_failover(client, cluster, writer):
    items = client.items()
    first = next(items)
    client.delete(writer.states[0][-1].key)
    drop_exports(cluster)
    cluster.promote(1)
    assert [first, *items] == writer.states[0]


@pytest.mark.usefixtures("no_read_ahead")
def test_stale_listing_keeps_its_export_if_another_node_refuses_a_chunk(client, writer, monkeypatch):
    run, is_refused = client._run, False

    def refuse_every_other_chunk(request, timeout_s):
        nonlocal is_refused
        is_refused = isinstance(request.args[0], str) and not is_refused
        if is_refused:
            raise Refused("this node has no such export")
        return run(request, timeout_s)

    monkeypatch.setattr(client, "_run", refuse_every_other_chunk)
    items = client.items(stale=True)
    first = next(items)
    writer.rename_and_compact()
    assert [first, *items] == writer.states[0]

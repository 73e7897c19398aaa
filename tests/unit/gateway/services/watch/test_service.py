"""Tests for the Watch service: compaction, start revisions, progress, slow clients and large revisions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest
from support.virtual_time import settled, until
from unit.gateway.state_daemons import StateDaemons, served

from food.client.errors import Compacted, Unavailable
from food.core.requests import watches as core_watches
from food.core.state.recent_changes import RecentChanges
from food.gateway.api import Api
from food.gateway.backend.caller import NOBODY
from food.gateway.proto.errors import INTERNAL, NO_SPACE, STOPPED, UNAVAILABLE, UNKNOWN, EtcdError
from food.gateway.proto.messages import SCHEMAS, Message, encode
from food.gateway.services.watch import feed as watch_feed
from food.gateway.services.watch import history as watch_history
from food.gateway.services.watch import stream as watch_stream
from food.gateway.services.watch.events import charged_bytes_of_deletion
from food.gateway.services.watch.service import Watches
from food.gateway.services.watch.stream import QUEUE_BYTES_MAX, Watcher
from food.gateway.transport.http1 import Http1
from food.gateway.transport.peer import Peer
from food.shared.parameters import BY_NAME

PREFIX = {"key": b"k/", "range_end": b"k0"}
MIB = 1 << 20


def running(test: Callable[[Watches, StateDaemons], Awaitable[None]]) -> Callable[[], None]:
    return served(lambda services, state: test(services.watches, state))


def watch(on: Watches, count: int = 1, **fields: Any) -> AsyncGenerator[Message, None]:
    """Open a stream with `count` identical watches."""

    async def requests() -> AsyncIterator[Message]:
        for _ in range(count):
            create = SCHEMAS["WatchCreateRequest"].defaults | fields
            yield SCHEMAS["WatchRequest"].defaults | {"create_request": create}

    return on.watch(requests())


async def events(stream: AsyncGenerator[Message, None], count: int) -> list[tuple[bytes, bytes | None]]:
    found: list[tuple[bytes, bytes | None]] = []
    while len(found) < count:
        response = await anext(stream)
        assert not response.get("canceled"), response
        found += [(event["kv"]["key"], event["kv"].get("value")) for event in response.get("events", ())]
    return found


class Client:
    """A stream on which requests are sent one by one."""

    def __init__(self, on):
        self._requests = asyncio.Queue()
        self.stream = on.watch(self._each())

    async def _each(self):
        while True:
            yield SCHEMAS["WatchRequest"].defaults | await self._requests.get()

    async def create(self, **fields):
        self._requests.put_nowait({"create_request": SCHEMAS["WatchCreateRequest"].defaults | fields})
        response = await anext(self.stream)
        assert response["created"]
        return response

    def ask_for_progress(self):
        self._requests.put_nowait({"progress_request": {}})


async def is_cancelled(stream):
    assert (await anext(stream))["created"]
    return bool((await anext(stream)).get("compact_revision"))


# --- Where the history ends ---


@running
async def test_a_deletion_just_before_the_history_is_not_passed_over(on: Watches, state: StateDaemons) -> None:
    await state.write("put", b"k/a", b"1")
    revision = await state.write("del", b"k/a")
    state.state.recent = RecentChanges(revision)
    for keys in (PREFIX, {"key": b"k/a"}):
        assert await is_cancelled(watch(on, **keys, start_revision=revision))


@running
async def test_an_update_of_an_older_key_before_the_history_is_not_passed_over(on, state):
    created = await state.write("put", b"k", b"1")
    await state.write("put", b"k", b"2")
    state.state.recent = RecentChanges(await state.write("put", b"k", b"3"))
    stream = watch(on, key=b"k", start_revision=created + 1)
    assert (await anext(stream))["created"]
    await state.write("put", b"k", b"4")
    assert (await anext(stream)).get("compact_revision")


@running
async def test_client_can_watch_after_rereading_on_compacted(on: Watches, state: StateDaemons) -> None:
    """Patroni starts its watch at the revision of its read, inclusive."""
    revision = await state.write("put", b"k/old", b"1")
    state.state.recent = RecentChanges(revision)
    for _ in range(3):
        assert await is_cancelled(watch(on, **PREFIX, start_revision=revision))
    assert state.state.revision == revision + 1
    stream = watch(on, **PREFIX, start_revision=revision + 1)
    assert (await anext(stream))["created"]
    await state.write("put", b"k/later", b"3")
    assert await events(stream, 1) == [(b"k/later", b"3")]


@served
async def test_a_json_stream_ends_with_its_only_watch(services, state):
    """Patroni before 4.0.7 takes no notice of the cancellation, and would keep its old keys."""
    state.state.recent = RecentChanges(revision := await state.write("put", b"k/old", b"1"))
    sent = bytearray()
    transport = SimpleNamespace(write=sent.extend, is_closing=lambda: False, resume_reading=lambda: None)
    body = b'{"create_request": {"key": "ay8=", "range_end": "azA=", "start_revision": %d}}' % revision
    connection = Http1(transport, Api(services, lambda node, address: address), Peer())
    connection.receive(b"POST /v3/watch HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
    await until(lambda: sent.endswith(b"\r\n0\r\n\r\n"))
    assert b'"canceled":true,"compact_revision":"%d"' % (revision + 1) in sent


@running
async def test_a_watch_of_one_key_from_a_revision_that_was_skipped_is_cancelled(on, state):
    """Its client knows the key from another cluster, however old the row is here."""
    await state.write("put", b"k", b"1")
    await state.write("raise", 100)
    assert await is_cancelled(watch(on, key=b"k", start_revision=50))


@running
async def test_client_is_throttled_if_the_primary_refuses_empty_revision(on, state):
    revision = await state.write("put", b"k/old", b"1")
    state.state.recent = RecentChanges(revision)

    async def full(*_):
        raise EtcdError(*NO_SPACE)

    state.write, clock = full, asyncio.get_running_loop().time
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(watch_history, "RETRY_S", 0.05)
        began = clock()
        assert await is_cancelled(watch(on, **PREFIX, start_revision=revision))
    assert clock() - began >= 0.04


@running
async def test_waiter_sees_unlock_that_happened_before_it_reconnected(on: Watches, state: StateDaemons) -> None:
    """Go's Mutex watches the key before its own from the revision of its read, at which that key may have been put."""
    revision = await state.write("put", b"lock", b"mine")
    state.state.recent = RecentChanges(await state.write("put", b"other", b""))
    await state.write("del", b"lock")
    assert await events(watch(on, key=b"lock", start_revision=revision + 1), 1) == [(b"lock", None)]
    assert await events(watch(on, key=b"lock", start_revision=revision), 2) == [(b"lock", b"mine"), (b"lock", None)]


@running
async def test_a_watch_is_told_compacted_if_another_node_knows_more_than_the_primary(
    on: Watches, state: StateDaemons
) -> None:
    """Otherwise its stream would end again and again, and no client would ever hear of a change."""
    revision = await state.write("put", b"k/a", b"1")
    state.state.recent = RecentChanges(await state.write("put", b"other", b""))
    changes = state.watch

    async def other_node(*args: Any, timeout_s: float) -> Any:
        try:
            return await changes(*args, timeout_s=timeout_s)
        except Compacted as compacted:
            raise Compacted(str(compacted), revision) from None

    state.watch = other_node  # type: ignore[method-assign]  # replaced
    stream = watch(on, key=b"k/", range_end=b"k0", start_revision=revision)
    assert (await anext(stream))["created"]
    assert (await anext(stream))["canceled"]


@running
async def test_single_key_watch_survives_rolling_restart(on: Watches, state: StateDaemons) -> None:
    """A restart resets each node's history. A cancellation would make Go's Mutex.Lock and Election.Campaign fail."""
    revision = await state.write("put", b"lock", b"mine")
    for number in range(3):
        state.state.recent = RecentChanges(await state.write("put", b"other", b"%d" % number))
    stream = watch(on, key=b"lock", start_revision=revision + 1)
    assert (await anext(stream))["created"]
    waiting = asyncio.ensure_future(events(stream, 1))
    await settled()
    await state.write("del", b"lock")
    assert await waiting == [(b"lock", None)]
    state.state.recent = RecentChanges(state.state.revision)
    for changed in (revision - 1, revision + 1):  # the key is gone: what happened between is not known
        stream = watch(on, key=b"lock", start_revision=changed)
        assert (await anext(stream))["created"] and (await anext(stream))["canceled"]


# --- Start revisions and progress ---


@running
async def test_a_negative_start_revision_is_refused_as_by_etcd(on: Watches, state: StateDaemons) -> None:
    response = await anext(watch(on, key=b"k", start_revision=-1))
    assert response["created"] and response["canceled"] and response["watch_id"] == -1
    assert response["cancel_reason"] == "etcdserver: mvcc: required revision has been compacted"


def test_a_watch_from_a_future_revision_hears_nothing_before_it(monkeypatch):
    monkeypatch.setattr(watch_feed, "PROGRESS_S", 0.0)

    async def test(on, state):
        client, start = Client(on), state.state.revision + 4
        await client.create(key=b"k", start_revision=start, progress_notify=True)
        for _ in range(2):
            client.ask_for_progress()
            revision = await state.write("put", b"k", b"early")
            await until(lambda revision=revision: on.feed.after == revision)
        await state.write("put", b"k", b"early")
        await state.write("put", b"k", b"in time")
        response = await anext(client.stream)
        while not response.get("events"):
            assert response["header"]["revision"] >= start - 1
            response = await anext(client.stream)
        assert [event["kv"]["mod_revision"] for event in response["events"]] == [start]
        revision = await state.write("put", b"other", b"")
        while (response := await anext(client.stream))["header"]["revision"] < revision:
            pass
        assert response["watch_id"] == 0 and not response.get("events")

    running(test)()


def test_a_future_watch_suspends_progress_requests_of_its_stream_until_its_revision(monkeypatch):
    """etcd's progressIfSync does the same. The other watches keep their periodic notifications."""
    monkeypatch.setattr(watch_feed, "PROGRESS_S", 0.0)

    async def test(on, state):
        client, start = Client(on), state.state.revision + 4
        await client.create(key=b"future", start_revision=start)
        await client.create(key=b"now", progress_notify=True)
        client.ask_for_progress()
        revision = await state.write("put", b"other", b"")
        while (response := await anext(client.stream))["header"]["revision"] < revision:
            assert response["watch_id"] == 1
        assert response["watch_id"] == 1
        while revision < start:
            revision = await state.write("put", b"future", b"")
        await until(lambda: on.feed.after == start)
        client.ask_for_progress()
        seen = []
        while (response := await anext(client.stream))["watch_id"] != -1:
            seen += [event["kv"]["mod_revision"] for event in response.get("events", ())]
        assert seen == [start] and response["header"]["revision"] == start

    running(test)()


@running
async def test_progress_is_reported_after_all_events_of_a_watch_that_catches_up(on, state):
    for number in range(5):
        revision = await state.write("put", b"k/%d" % number, bytes(100_000))
    client = Client(on)
    await client.create(**PREFIX, start_revision=1)
    client.ask_for_progress()
    assert len(await events(client.stream, 5)) == 5
    response = await anext(client.stream)
    assert (response["watch_id"], response["header"]["revision"]) == (-1, revision)


# --- Watch IDs and refusals ---


@running
async def test_an_empty_range_is_refused_as_by_etcd(on, state):
    response = await anext(watch(on, key=b"k", range_end=b"k"))
    assert response["canceled"] and response["cancel_reason"] == "mvcc: watcher range is empty"


@running
async def test_a_watch_id_is_never_used_twice(on, state):
    client = Client(on)
    assert [(await client.create(key=b"k", watch_id=number))["watch_id"] for number in (1, 0, 0)] == [1, 0, 2]
    refused = await client.create(key=b"other", watch_id=1)
    assert refused["canceled"] and refused["cancel_reason"] == "mvcc: duplicate watch ID provided on the WatchStream"
    await state.write("put", b"k", b"v")
    assert {(await anext(client.stream))["watch_id"] for _ in range(3)} == {0, 1, 2}


# --- Slow clients ---


@running
async def test_a_client_that_does_not_read_holds_little_and_misses_nothing(on: Watches, state: StateDaemons) -> None:
    stream, other = watch(on, 2, **PREFIX), watch(on, **PREFIX)
    for one in (stream, stream, other):
        assert (await anext(one))["created"]
    queue = next(iter(on.feed.streams))
    changes = [(b"k/%02d" % number, bytes([number]) * MIB) for number in range(20)]
    for change in changes:
        await state.write("put", *change)
        assert await events(other, 1) == [change]
        held = {id(event): event.size for response, *_ in queue._queue for event in response["events"]}
        assert sum(held.values()) <= QUEUE_BYTES_MAX + 2 * MIB
    assert sorted(await events(stream, 40), key=lambda change: change[0]) == sorted(2 * changes)
    await state.write("put", b"k/last", b"")
    assert await events(stream, 2) == [(b"k/last", b"")] * 2


@running
async def test_a_slow_client_is_told_compacted_after_what_it_has_got(on: Watches, state: StateDaemons) -> None:
    stream = watch(on, **PREFIX)
    assert (await anext(stream))["created"]
    revisions = []
    for number in range(8):
        revisions.append(await state.write("put", b"k/%d" % number, bytes(MIB)))
        await until(lambda: on.feed.after == revisions[-1] or not on.feed._following)
    await state.write("compact", revisions[-1])
    told = []
    while not (response := await anext(stream)).get("canceled"):
        told += [event["kv"]["mod_revision"] for event in response["events"]]
    assert told and told == revisions[: len(told)] and response["compact_revision"] == revisions[-1]


@running
async def test_many_watches_of_a_large_change_do_not_make_their_client_slow(on: Watches, state: StateDaemons) -> None:
    value = bytes(1 << 20)
    count = 4 * QUEUE_BYTES_MAX // len(value)
    stream = watch(on, count, key=b"k")
    for _ in range(count):
        assert (await anext(stream))["created"]
    await state.write("put", b"k", value)
    await settled()
    await state.write("put", b"k", b"small")
    await settled()
    assert await events(stream, 2 * count) == [(b"k", value)] * count + [(b"k", b"small")] * count


@running
async def test_a_watch_that_catches_up_waits_for_a_slow_client(on: Watches, state: StateDaemons) -> None:
    value = bytes(1 << 20)
    changes = [(b"k%02d" % number, value) for number in range(2 * QUEUE_BYTES_MAX // len(value) + 2)]
    for change in changes:
        await state.write("put", *change)
    stream = watch(on, key=b"k", range_end=b"l", start_revision=1)
    assert (await anext(stream))["created"]
    await settled()  # the client does not read yet
    assert await events(stream, len(changes)) == changes


# --- The cost of catching up ---


@running
async def test_lagging_watches_fetch_only_their_own_keys(on, state):
    """Each has missed more than one reply holds, and other keys lie between theirs."""
    missed = [(key, bytes([number]) * 100_000) for number in range(5) for key in (b"a", b"z")]
    for change in missed:
        await state.write("put", *change)
        await state.write("put", b"m", b"")
    fetched, query = [], state.watch

    async def recording(*args, timeout_s):
        revision, changes = await query(*args, timeout_s=timeout_s)
        fetched.extend(row[0] for row, _ in changes)
        return revision, changes

    state.watch, client = recording, Client(on)
    for key in (b"a", b"z"):
        create = SCHEMAS["WatchCreateRequest"].defaults | {"key": key, "start_revision": 1}
        client._requests.put_nowait({"create_request": create})
    assert sorted(await events(client.stream, len(missed))) == sorted(missed)
    assert sorted(fetched) == sorted(key for key, _ in missed)


@running
async def test_a_watch_reaches_a_feed_that_moves_on_during_each_query(on, state):
    client, missed, queries = Client(on), on.history.missed, []
    await client.create(key=b"busy")
    await state.write("put", b"busy", b"")
    await events(client.stream, 1)

    async def overtaken(keys, after, prev_kv):
        found = await missed(keys, after, prev_kv)
        queries.append(keys[0])
        revision = await state.write("put", b"changed", b"meanwhile")
        await until(lambda: on.feed.after == revision)
        return found

    on.history.missed = overtaken
    (stream,) = on.feed.streams
    await client.create(key=b"changed", start_revision=1)
    assert await events(client.stream, 1) == [(b"changed", b"meanwhile")]
    await until(lambda: not stream.catching_up)
    on.feed._catch_up = None  # no further query may be needed
    await client.create(key=b"quiet", start_revision=1)
    await until(lambda: all(watcher.following for watcher in stream.watchers.values()))
    assert queries == [b"changed", b"quiet"]


# --- Large revisions ---


async def delete_many(state, count):
    for number in range(count):
        await state.write("put", b"k/%02d" % number, bytes([number]) * 900_000)
    return (await state.write("txn", [], [["del", b"k/", b"k0"]], []))[0]


@running
async def test_a_large_deletion_comes_in_fragments_with_all_previous_values(on: Watches, state: StateDaemons) -> None:
    """The previous values do not fit into one reply from the daemon."""
    revision = await delete_many(state, 20)
    stream = watch(on, **PREFIX, start_revision=revision, prev_kv=True, fragment=True)
    assert (await anext(stream))["created"]
    parts = [await anext(stream)]
    while parts[-1].get("fragment"):
        parts.append(await anext(stream))
    for part in parts:
        assert len(part.protobuf()) < watch_stream.FRAGMENT_BYTES_MAX
        assert part.protobuf() == encode(SCHEMAS["WatchResponse"], dict(sorted(part.items(), key=field_order)))
    previous = [event["prev_kv"]["value"] for part in parts for event in part["events"]]
    assert previous == [bytes([number]) * 900_000 for number in range(20)]


def field_order(item):
    return ["header", "watch_id", "fragment", "events"].index(item[0])


@running
async def test_a_watch_is_canceled_rather_than_losing_previous_values(on: Watches, state: StateDaemons) -> None:
    client = Client(on)
    await client.create(**PREFIX, prev_kv=True, filters=[0], watch_id=1)
    await client.create(key=b"k/later", watch_id=2)
    revision = await delete_many(state, 22)
    await state.write("put", b"k/later", b"")
    await state.write("del", b"k/later")
    await settled()
    canceled = await anext(client.stream)
    assert (canceled["watch_id"], canceled["canceled"], canceled["compact_revision"]) == (1, True, revision + 1)
    await state.write("put", b"k/later", b"last")
    keys = []
    while len(keys) < 3:
        response = await anext(client.stream)
        assert response["watch_id"] == 2, "a later event of the canceled watch would hide the gap"
        keys += response["events"]


async def delete_more_keys_than_a_transaction_may(state):
    keys = [b"k/%05d" % number for number in range(11_000)]
    for at in range(0, len(keys), 1_000):
        await state.write("txn", [], [["put", key, key, 0] for key in keys[at : at + 1_000]], [])
    return keys, (await state.write("txn", [], [["del", b"k/", b"k0"]], []))[0]


@pytest.mark.parametrize("runs_keys_max", [11_000, 10_500], ids=["in runs", "in parts"])
def test_a_large_deletion_is_one_response_with_previous_values(runs_keys_max, monkeypatch):
    monkeypatch.setattr(core_watches, "RUNS_KEYS_MAX", runs_keys_max)
    running(expect_one_response_with_previous_values)()


async def expect_one_response_with_previous_values(on, state):
    keys, revision = await delete_more_keys_than_a_transaction_may(state)
    stream = watch(on, **PREFIX, start_revision=revision, prev_kv=True)
    assert (await anext(stream))["created"]
    found = (await anext(stream))["events"]
    assert [(one["kv"]["key"], one["prev_kv"]["value"], one.revision) for one in found] == [
        (key, key, revision) for key in keys
    ]


@running
async def test_a_deletion_beyond_the_memory_for_events_cancels_only_its_watches(on, state):
    on.history._events_bytes_max = 10 * MIB
    client = Client(on)
    await client.create(**PREFIX, filters=[0], watch_id=1)
    await client.create(key=b"k/00007", filters=[0], watch_id=2)
    _, revision = await delete_more_keys_than_a_transaction_may(state)
    responses = {response["watch_id"]: response for response in [await anext(client.stream) for _ in range(2)]}
    assert responses[1]["compact_revision"] == revision + 1
    assert [event.revision for event in responses[2]["events"]] == [revision]


def test_a_revision_that_is_too_large_for_a_reply_is_fetched_in_parts(monkeypatch):
    monkeypatch.setattr(core_watches, "REPLY_BYTES_MAX", 1_500)

    async def test(on, state):
        client = Client(on)
        await client.create(**PREFIX)
        await client.create(key=b"k/a")
        await state.write("txn", [], [["put", key, bytes(1_000), 0] for key in (b"k/a", b"k/b")], [])
        found = {one["watch_id"]: one for one in [await anext(client.stream) for _ in range(2)]}
        assert [len(found[watch_id]["events"]) for watch_id in (0, 1)] == [2, 1]
        await state.write("del", b"k/a")
        assert await events(client.stream, 2) == [(b"k/a", None)] * 2

    running(test)()


@pytest.mark.parametrize("is_resumed", [False, True], ids=["live", "resumed"])
@pytest.mark.parametrize("deleted_count", [0, 1, 2])
def test_only_deleted_keys_can_make_a_revision_in_parts_exceed_the_memory(deleted_count, is_resumed, monkeypatch):
    monkeypatch.setattr(core_watches, "REPLY_BYTES_MAX", 1_500)
    deleted, written = [b"k/a", b"k/b"][:deleted_count], [b"k/c", b"k/d"]

    async def test(on, state):
        on.history._events_bytes_max = charged_bytes_of_deletion([b"k/a"])
        before, *_ = await state.write("txn", [], [["put", key, b"", 0] for key in (b"k/a", b"k/b")], [])
        client = Client(on)
        if not is_resumed:
            await client.create(**PREFIX)
        ops = [["del", key] for key in deleted] + [["put", key, bytes(1_000), 0] for key in written]
        await state.write("txn", [], ops, [])
        if is_resumed:
            await client.create(**PREFIX, start_revision=before + 1)
        if deleted_count > 1:
            assert (await anext(client.stream))["compact_revision"] == before + 2
        else:
            assert [key for key, _ in await events(client.stream, 1)] == deleted + written

    running(test)()


# --- The feed ---


@running
async def test_watches_end_with_retryable_error_if_no_primary_replies(on: Watches, state: StateDaemons) -> None:
    """On "no leader", the Go and Java clients would abandon their watches permanently."""
    stream = watch(on, key=b"k")
    assert (await anext(stream))["created"]

    async def nobody(*args: Any, timeout_s: float) -> tuple[int, Any]:
        raise Unavailable

    state.watch = nobody  # type: ignore[method-assign]  # replaced
    await state.write("put", b"other", b"")  # completes the request in flight
    for one in (stream, watch(on, key=b"k")):
        with pytest.raises(EtcdError, match="etcdserver: server stopped"):
            await anext(one)


@running
async def test_a_watch_that_resumes_at_a_node_that_lags_misses_nothing(on: Watches, state: StateDaemons) -> None:
    """The gateway had followed a newer node before."""
    first = watch(on, key=b"a")
    assert (await anext(first))["created"]
    revision = 0
    for _ in range(3):
        revision = await state.write("put", b"k", b"1")
    await until(lambda: on.feed.after >= revision)
    await settled()  # until the feed waits for changes after this revision
    await first.aclose()

    async def now() -> int:
        return revision - 1

    on.history.start_revision = now  # type: ignore[method-assign]  # replaced
    assert await events(watch(on, key=b"k", start_revision=revision), 1) == [(b"k", b"1")]


@running
async def test_a_stream_that_ends_while_a_watch_is_created_keeps_no_watch(on, state):
    ended = []

    async def start_revision():
        ended.extend(on.feed.streams)
        on.feed.end_all(EtcdError(*STOPPED))
        return 1

    on.history.start_revision = start_revision
    with pytest.raises(EtcdError) as caught:
        await anext(watch(on, key=b"k"))
    assert caught.value.args == STOPPED and [stream.watchers for stream in ended] == [{}]


@pytest.mark.parametrize(("error", "code"), [(MemoryError, UNAVAILABLE), (KeyError, INTERNAL)])
def test_an_unexpected_error_while_catching_up_ends_the_stream(error, code):
    async def test(on, state):
        async def first_change_only(keys, after, prev_kv):
            return after + 1, []

        async def fail(keys, after):
            raise error

        await state.write("put", b"other", b"")
        on.feed.after = await state.write("put", b"k", b"")
        on.history.missed, on.history.changes = first_change_only, fail
        stream = watch(on, key=b"k", start_revision=1)
        assert (await anext(stream))["created"]
        with pytest.raises(EtcdError) as caught:
            await anext(stream)
        assert caught.value.code == code and not on.feed.streams

    running(test)()


@running
async def test_a_watch_that_is_denied_during_its_own_query_gets_no_events(on, state):
    revision, missed = await state.write("put", b"k", b"secret"), on.history.missed

    async def missed_and_denied(*args):
        found = await missed(*args)
        (watcher,) = next(iter(on.feed.streams)).watchers.values()
        for _ in range(2):  # a second cancellation sends nothing
            on.feed.cancel(watcher, {"cancel_reason": "denied"})
        return found

    on.history.missed, on.feed.after = missed_and_denied, revision
    stream = watch(on, key=b"k", start_revision=revision)
    assert (await anext(stream))["created"] and (await anext(stream))["canceled"]
    assert not next(iter(on.feed.streams))._queue


@running
async def test_a_failed_query_is_neither_a_denial_nor_a_compaction(on, state):
    """The client would give up its watch, instead of resuming it at another gateway."""

    async def broken(*args, stale=False):
        raise EtcdError(UNKNOWN, "broken")

    await on.permissions.on_users(1)
    state.read = broken
    for call in (on.permissions.check(NOBODY, (b"k", None)), on.history.page((b"k", None), 1, 1)):
        with pytest.raises(EtcdError) as caught:
            await call
        assert caught.value.args == STOPPED


@running
async def test_concurrent_replies_with_the_same_users_cause_one_recheck(on, state):
    stream, asked = watch(on, key=b"k"), []
    assert (await anext(stream))["created"]

    async def allow(op, *args, stale=False):
        asked.append(op)
        return await asyncio.sleep(0, True)

    state.read = allow
    await asyncio.gather(on.permissions.on_users(1), on.permissions.on_users(1))
    assert len(asked) == 2  # whether authentication is enabled, and for the watch


def test_unrelated_watches_are_not_scanned(monkeypatch):
    asked, news = [], Watcher.pending_events
    monkeypatch.setattr(Watcher, "pending_events", lambda self, batch: asked.append(self) or news(self, batch))

    async def test(on, state):
        client = Client(on)
        for number in range(300):
            await client.create(key=b"key/%d" % number)
            await client.create(key=b"dir/%d/" % number, range_end=b"dir/%d0" % number)
        for key in (b"key/17", b"dir/17/a"):
            await state.write("put", key, b"")
            assert await events(client.stream, 1) == [(key, b"")]
        assert len(asked) <= 3

    running(test)()


def test_watches_at_a_node_that_is_cut_off_end_within_5_s() -> None:
    """The daemon reports progress for isolation_ms, and the gateway then retries its next request for FOLLOW_S."""
    isolation_ms = BY_NAME["isolation_ms"].default
    assert type(isolation_ms) is int and isolation_ms / 1000 + watch_history.FOLLOW_S < 5

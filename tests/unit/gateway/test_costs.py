"""A call's work and memory grow with what it must do, and the budgets count its memory (protocol.md, G7)."""

import asyncio
import json
import random
from collections import Counter
from unittest import mock

import pytest
from support.gateways import to_json
from support.http2_wire import Wire, grpc_fields, prefixed
from support.long import SEED
from support.users import WITH_ALICE
from support.virtual_time import settled, until
from unit.gateway.state_daemons import message, refusal, served

from food.client.retry import KEY_BYTES_MAX
from food.client.status import parse
from food.core.state import access, callers
from food.gateway import api
from food.gateway.backend.batched_gets import KEYS_MAX, VALUE_BYTES_MAX
from food.gateway.backend.caller import CALLER, GATEWAY, Caller, acting_as
from food.gateway.memory import budget
from food.gateway.proto import messages
from food.gateway.proto.errors import EtcdError
from food.gateway.proto.messages import SCHEMAS, InvalidMessage, decode, encode, from_json
from food.gateway.services import kv
from food.gateway.services.watch.permissions import BATCH_RANGES_MAX
from food.gateway.transport import frames, json_api
from food.shared.wire import credentials
from food.shared.wire.codec import pack
from food.shared.wire.queries import SHORT_GETS_MAX

PREFIX = {"key": b"k/", "range_end": b"k0"}


def txn(*ops):
    return from_json(SCHEMAS["TxnRequest"], json.loads(to_json({"success": ops})))


def gets(keys):
    return txn(*({"request_range": {"key": key}} for key in keys))


def values_of(response):
    return [[one["value"] for one in op["response_range"]["kvs"]] for op in response["responses"]]


async def fill(state, count, value=b"v", lease=0):
    keys = [b"k/%04d" % number for number in range(count)]
    await state.write("txn", [], [["put", key, value, lease] for key in keys], [])
    return keys


def count_queries(state):
    """Return a counter of the queries from now on, by operation. A watch's query for its start counts as "start"."""
    counts, read, watch = Counter(), state.read, state.watch
    state.read = lambda op, *args, **more: counts.update([op]) or read(op, *args, **more)
    state.watch = lambda *args, **more: counts.update(["start"] * (len(args) == 2)) or watch(*args, **more)
    return counts


def connect(services, **more):
    services.logins.begin_call = lambda *_: None
    wire = Wire(api=api.Api(services, lambda node, address: address), **more)
    wire.connection.peer.account = budget.Account(services.budget, wire.abort)
    return wire


# --- Transactions ---


@served
async def test_a_transaction_of_gets_takes_one_query_for_many_keys(services, state):
    keys = await fill(state, 2 * KEYS_MAX)
    counts = count_queries(state)
    assert values_of(await services.kv.txn(gets([*keys, b"absent"]))) == [[b"v"]] * len(keys) + [[]]
    assert counts == {"gets": 3}


@pytest.mark.parametrize(("value_bytes", "ops"), [(900, ["short_gets"]), (1_100, ["short_gets", "gets"])])
def test_a_few_gets_beside_the_primary_take_the_short_query_if_it_can_serve_them(value_bytes, ops):
    async def test(services, state):
        keys, counts = await fill(state, SHORT_GETS_MAX, bytes(value_bytes)), count_queries(state)
        services.identity.status = parse({"role": "primary"})
        assert values_of(await services.kv.txn(gets(keys))) == [[bytes(value_bytes)]] * len(keys)
        assert [*counts.elements()] == ops

    served(test)()


@served
async def test_a_transaction_of_gets_returns_large_values(services, state):
    await state.write("put", b"large", large := bytes(VALUE_BYTES_MAX + 1))
    assert values_of(await services.kv.txn(gets([b"absent", b"large"]))) == [[], [large]]


@served
async def test_a_transaction_of_gets_reads_one_revision_although_keys_change_between_its_queries(services, state):
    keys, read = await fill(state, KEYS_MAX + 1, b"old"), state.read

    async def read_and_overwrite(*args, **more):
        state.read = read
        found = await read(*args, **more)
        await state._write("txn", [], [["put", key, b"new", 0] for key in keys], [])
        return found

    state.read = read_and_overwrite
    assert values_of(await services.kv.txn(gets(keys))) == [[b"new"]] * len(keys)


@served
async def test_puts_before_a_range_do_not_multiply_its_cost(services, state):
    keys = await fill(state, 300)
    puts = [{"request_put": {"key": key + b"+"}} for key in keys[:100]]
    with (
        mock.patch.object(kv, "KEYS_MAX", 10),
        mock.patch.object(kv, "span_contains", wraps=kv.span_contains) as compared,
    ):
        found = await services.kv.txn(txn(*puts, {"request_range": PREFIX}))
    assert found["responses"][-1]["response_range"]["count"] == 400
    assert compared.call_count < 4 * 400


@served
async def test_equal_responses_of_a_transaction_are_encoded_once(services, state):
    keys = await fill(state, 40)
    puts = [{"request_put": {"key": key, "prev_kv": key == keys[10]}} for key in keys[:20]]
    deletions = [{"request_delete_range": {"key": key}} for key in (*keys[20:], b"absent")]
    response, schema = await services.kv.txn(txn(*puts, *deletions)), SCHEMAS["TxnResponse"]
    unshared = response | {"responses": [{**one} for one in response["responses"]]}
    assert encode(schema, response) == encode(schema, unshared)
    assert messages.to_json(schema, response) == messages.to_json(schema, unshared)
    with mock.patch.object(messages, "_encode", wraps=messages._encode) as encoder:
        encode(schema, response)
    assert encoder.call_count < 15


def test_merged_ranges_contain_the_same_keys_and_do_not_overlap():
    r, keys = random.Random(SEED), [bytes([number]) for number in range(1, 12)]
    for _ in range(500):
        spans = [(first, r.choice([end, end, None])) for first, end in (sorted(r.sample(keys, 2)) for _ in range(4))]
        for key in keys:
            is_contained = any(kv.span_contains(one, key) for one in spans)
            assert sum(kv.span_contains(one, key) for one in kv.merged(spans)) == is_contained


@served
async def test_a_nested_range_is_copied_once_and_counts_as_large(services, state):
    await fill(state, 3, bytes(10_000))
    op = {"request_range": PREFIX}
    for _ in range(50):
        op = {"request_txn": {"success": [op]}}
    response, parts = await services.kv.txn(txn(op)), []
    size = messages._encode(SCHEMAS["TxnResponse"], response, parts)
    assert size == len(b"".join(parts)) > 30_000 and max(map(len, parts)) < 11_000
    with mock.patch.object(api, "LARGE_KEYS", 3), mock.patch.object(asyncio, "to_thread") as in_thread:
        await api.convert_response(encode, SCHEMAS["TxnResponse"], response)
    assert in_thread.called


# --- Memory ---


UNREAD_CALLS = {
    "KV/Txn": ("TxnRequest", {"success": [{"request_range": {"key": b"k/%04d" % number}} for number in range(100)]}),
    "KV/Put": ("PutRequest", {"key": b"large", "prev_kv": True, "ignore_value": True}),
    "Lease/LeaseTimeToLive": ("LeaseRequest", {"ID": 7, "keys": True}),
    "Auth/RoleGet": ("RoleRequest", {"role": "role"}),
}


@pytest.mark.parametrize("name", UNREAD_CALLS)
def test_an_unread_response_counts_until_it_is_sent(name):
    async def test(services, state):
        await state.write("grant", 7, 60_000)
        await fill(state, 100, bytes(1_000))
        await state.write("put", b"large", bytes(100_000))
        await state.write("auth", "add_role", ["role"])
        for number in range(100):
            key = b"%1000d" % number
            await state.write("txn", [], [["put", key, b"", 7]], [])
            await state.write("auth", "grant", ["role", key, b"", 0])
        wire, (schema, fields) = connect(services, window=1_000), UNREAD_CALLS[name]
        wire.call(1, f"/etcdserverpb.{name}", encode(SCHEMAS[schema], fields))
        await until(lambda: len(wire.sent) > 1_000)
        await settled()
        assert services.budget.bytes >= 100_000
        wire.connection.receive(frames.frame(frames.RST_STREAM, 0, 1, frames.NUMBER.pack(frames.CANCEL)))
        await until(lambda: services.budget.bytes == 0)

    served(test)()


@served
async def test_a_write_that_returns_data_is_refused_beforehand_while_unread_results_fill_the_memory(services, state):
    wire = connect(services)
    budget.begin_call(budget.Account(services.budget, wire.abort), 1)
    budget.charge(budget.OVERDRAFT_FACTOR_MAX * services.budget.bytes_max + 1, refusable=False)
    with pytest.raises(EtcdError) as caught:
        await services.kv.put(message("PutRequest", key=b"k", prev_kv=True))
    assert caught.value.args == budget.BUSY and not state.state.rows
    await services.kv.txn(txn({"request_put": {"key": b"k"}}))
    assert b"k" in state.state.rows


@served
async def test_the_messages_of_a_json_body_share_one_limit_on_items(services, _):
    method = api.Api(services, lambda node, address: address).by_json_path["watch"]
    body = json.dumps({"create_request": {"filters": [0] * 60}}).encode()
    with mock.patch.object(messages.ItemLimit, "left", 100):
        assert json_api.parse_body(method, body)
        with pytest.raises(InvalidMessage):
            json_api.parse_body(method, 2 * body)


@served
async def test_long_bounds_select_the_same_keys_and_are_not_passed_on(services, state):
    longest, read = b"k" * KEY_BYTES_MAX, state.read
    await state.write("put", longest, b"")

    def read_short(*args, **more):
        assert len(pack(args)) < 10 * KEY_BYTES_MAX
        return read(*args, **more)

    state.read, after = read_short, longest + bytes(100_000)
    for key, end, count in (after, b"", 0), (after, b"l", 0), (b"k", after, 1), (b"j" * 100_000, after, 1):
        assert (await services.kv.range(message("RangeRequest", key=key, range_end=end)))["count"] == count


# --- Watches ---


class WatchStream:
    def __init__(self, services):
        self._wire = connect(services, window=2**30)
        self._wire.connection.receive(self._wire.block(1, grpc_fields("/etcdserverpb.Watch/Watch")))

    def send(self, *creates):
        """Send the create requests so that they arrive together."""
        body = b"".join(prefixed(encode(SCHEMAS["WatchRequest"], {"create_request": one})) for one in creates)
        for at in range(0, len(body), frames.FRAME_BYTES_MAX):
            self._wire.connection.receive(frames.frame(frames.DATA, 0, 1, body[at : at + frames.FRAME_BYTES_MAX]))

    async def responses(self, count):
        found = []
        while len(found) < count:
            await asyncio.sleep(0)
            found += [payload for kind, _, payload in self._wire.take() if kind == frames.DATA]
        return [decode(SCHEMAS["WatchResponse"], payload, 5) for payload in found]

    async def create(self, *creates):
        self.send(*creates)
        return await self.responses(len(creates))


@served
async def test_watches_that_arrive_together_share_their_queries(services, state):
    await services.watches.permissions.on_users(1)
    counts, stream = count_queries(state), WatchStream(services)
    for sent in (1, 2):
        assert all(one["created"] for one in await stream.create(*[{"key": b"k"}] * 50))
        assert counts == {"start": sent, "may": sent}


@served
async def test_a_watch_does_not_share_a_query_that_was_sent_before_it_arrived(services, state):
    stream, watch, written = WatchStream(services), state.watch, []

    async def reply_late(*args, **more):
        state.watch = watch
        reply = await watch(*args, **more)
        written.append(await state.write("put", b"k", b"acknowledged"))
        stream.send({"key": b"k"})
        return reply

    state.watch = reply_late
    stream.send({"key": b"other"})
    first, second = await stream.responses(2)
    assert first["header"]["revision"] < second["header"]["revision"] == written[0]


@served
async def test_a_resumed_watch_needs_no_query_while_the_feed_is_current(services, state):
    counts, stream = count_queries(state), WatchStream(services)
    resumed = {"key": b"k", "start_revision": state.state.revision + 1}
    for _ in range(3):
        await stream.create(resumed)
    assert counts == {"start": 1}
    await state.write("put", b"k", b"")
    assert [len(one["events"]) for one in await stream.responses(3)] == [1] * 3


@served
async def test_a_watch_keeps_neither_a_long_key_nor_unknown_filters(services, _):
    await WatchStream(services).create({"key": b"k" * 100_000, "filters": [*range(1, 1_000)]})
    ((watcher,),) = (stream.watchers.values() for stream in services.watches.feed.streams)
    assert max(map(len, watcher.keys)) < 2 * KEY_BYTES_MAX and watcher.filters == {1}


@served
async def test_a_change_of_roles_is_checked_with_few_queries(services, state):
    alice, read, count = Caller(credentials.for_user("alice")), state.read, 2 * BATCH_RANGES_MAX

    async def read_if_allowed(op, *args, **more):
        caller = callers.GATEWAY if CALLER.get() == GATEWAY else callers.Caller.of(callers.NODE, "alice")
        if denied := state.state.check_access(caller, access.query_requirements(op, [*args])):
            raise refusal(*denied)
        return await read(op, *args, **more)

    async def change(*changes):
        for name, *args in changes:
            await state.write("auth", name, args)
        counts.clear()
        await services.watches.permissions.on_users(state.state.access.hash)

    state.read = read_if_allowed
    counts = count_queries(state)
    with acting_as(alice):
        stream = WatchStream(services)
        await stream.create({"key": b"logs/1"}, *({"key": b"app/%d" % number} for number in range(1, count)))
    await change(("add_role", "unrelated"))
    assert counts == {"may": 1}
    await change(*WITH_ALICE)
    assert counts == {"may": 1, "txn": 2}
    await change(("revoke", "app", b"logs/", b"logs0"))
    (canceled,) = await stream.responses(1)
    assert canceled["watch_id"] == 0 and "permission denied" in canceled["cancel_reason"]
    assert [len(one.watchers) for one in services.watches.feed.streams] == [count - 1]

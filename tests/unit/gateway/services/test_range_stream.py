"""RangeStream's chunks, merged, equal the response of Range, and a stream holds one page at a time."""

import asyncio
from random import Random

import pytest
from support.etcd_requests import ENDS, KEYS, VALUES, only
from support.http2_wire import Wire
from support.long import SEED
from support.virtual_time import until
from unit.gateway.state_daemons import message, served

from food.gateway.api import Api
from food.gateway.backend.caller import CALLER, Caller, acting_as
from food.gateway.memory import budget, streams
from food.gateway.proto.errors import COMPACTED, FUTURE_REVISION, UNIMPLEMENTED, EtcdError
from food.gateway.proto.messages import SCHEMAS, decode, encode
from food.gateway.services import range_stream
from food.gateway.services.kv import CHANGING
from food.gateway.services.range_selection import ASCEND, BOUNDS, DESCEND, KEY, NONE
from food.gateway.transport.frames import RST_STREAM

ALL = {"key": b"\0", "range_end": b"\0"}
PATH = "/etcdserverpb.KV/RangeStream"


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(range_stream, "PAGE_KEYS", 2)


def as_received(name, response):
    return decode(SCHEMAS[name], encode(SCHEMAS[name], response))


async def chunks_of(services, **fields):
    async for response in services.range_stream.range_stream(only(message("RangeRequest", **fields))):
        yield as_received("RangeStreamResponse", response)["range_response"]


async def fill(state, value=b"v"):
    return [await state.write("put", key, value) for key in KEYS][-1]


async def write_something(random, state):
    key = random.choice(KEYS)
    if random.random() < 0.3:
        await state.write("del", key)
    else:
        await state.write("txn", [], [["put", key, random.choice(VALUES), random.choice([0, 7])]], [])


def draw_request(random, revision):
    order, target = random.choice([(NONE, KEY)] * 6 + [(ASCEND, KEY), (NONE, random.randrange(6))])
    return {
        "key": random.choice([*KEYS, b"\0", b"\0", b"\0", b""]),
        "range_end": random.choice(ENDS),
        "limit": random.choice([0, 0, 0, -1, 1, 2, 3, 4, 5, 2**63 - 1]),
        "revision": random.choice([0, 0, -1, revision + 1 - random.randrange(40)]),
        "sort_order": order,
        "sort_target": target,
        **{name: random.random() < 0.2 for name in ("serializable", "keys_only", "count_only")},
    }


@served
async def test_the_merged_chunks_equal_the_response_of_range_whatever_is_written_meanwhile(services, state):
    async def read_range():
        return as_received("RangeResponse", await services.kv.range(message("RangeRequest", **request)))

    async def read_stream():
        chunks = []
        async for chunk in chunks_of(services, **request):
            chunks.append(chunk)
            await write_something(random, state)
        chunk_counts.add(len(chunks))
        assert not any(chunk["header"] or chunk["more"] or chunk["count"] for chunk in chunks[:-1])
        return chunks[-1] | {"kvs": [kv for chunk in chunks for kv in chunk["kvs"]] or ()}

    async def outcome(read):
        try:
            return await read()
        except EtcdError as error:
            errors.add(error.args)
            return error.args

    random, chunk_counts, errors = Random(SEED), set(), set()
    await state.write("grant", 7, 3_600_000)
    for step in range(1, 1_000):
        await write_something(random, state)
        if step % 50 == 0:
            await state.write("compact", state.state.revision)
        request = draw_request(random, state.state.revision)
        assert await outcome(read_range) == await outcome(read_stream), request
        assert services.stream_memory.copies.bytes == 0
    assert chunk_counts >= {1, 2, 3, 4} and errors >= {COMPACTED, FUTURE_REVISION}


@served
async def test_sort_orders_and_revision_filters_are_not_implemented_as_in_etcd(services, state):
    orders = [{"sort_order": DESCEND}, {"sort_order": ASCEND, "sort_target": 2}]
    for fields in [*orders, *({name: 1} for name in BOUNDS)]:
        with pytest.raises(EtcdError) as raised:
            await anext(chunks_of(services, **ALL, **fields))
        assert raised.value.code == UNIMPLEMENTED


@pytest.mark.parametrize("error", [COMPACTED, CHANGING])
def test_a_stream_ends_with_an_error_if_its_revision_can_no_longer_be_read(error):
    async def lagging_node(*_, stale):
        raise EtcdError(*FUTURE_REVISION)

    async def test(services, state):
        await fill(state)
        chunks = chunks_of(services, **ALL)
        assert len((await anext(chunks))["kvs"]) == 2
        await state.write("compact", await fill(state))
        if error == CHANGING:
            state.read = lagging_node
        with pytest.raises(EtcdError) as raised:
            await anext(chunks)
        assert raised.value.args == error

    served(test)()


@served
async def test_every_query_is_made_as_the_caller_and_the_first_covers_the_whole_range(services, state):
    async def record(op, *args, stale):
        asked.append((CALLER.get().name, args))
        return await read(op, *args, stale=stale)

    await fill(state)
    asked, read, state.read = [], state.read, record
    with acting_as(Caller(b"credential", "alice")):
        assert [len(chunk["kvs"]) async for chunk in chunks_of(services, **ALL, limit=3)] == [2, 1, 0]
    assert [name for name, _ in asked] == ["alice"] * 3
    assert asked[0][1][:2] == (b"\0", None)


@served
async def test_a_stream_that_is_not_read_holds_one_page_and_is_ended_when_memory_is_short(services, state):
    await fill(state, bytes(100_000))
    services.logins.begin_call = lambda *_: None
    wire, pool = Wire(api=Api(services, lambda node, address: address)), services.stream_memory.copies
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(streams, "UNREAD_S_MAX", 0)
        patch.setattr(streams, "CHECK_S", 0.001)
        wire.call(1, PATH, encode(SCHEMAS["RangeRequest"], ALL))
        await until(wire.take)
        await asyncio.sleep(0.01)
        assert 200_000 < pool.bytes // range_stream.PAGE_COPIES < 201_000
        pool.bytes_max = pool.bytes
        await until(lambda: any(kind == RST_STREAM for kind, _, _ in wire.take()))
        await until(lambda: pool.bytes == 0)


@served
async def test_a_sorted_range_counts_against_the_budget_for_large_calls(services, state):
    await fill(state, bytes(100_000))
    budget.STREAM_ACCOUNT.set(budget.Account(services.budget, Wire().abort))
    chunks = chunks_of(services, **ALL, sort_target=2)
    await anext(chunks)
    assert services.budget.bytes > budget.GRPC_COPIES * len(KEYS) * 100_000

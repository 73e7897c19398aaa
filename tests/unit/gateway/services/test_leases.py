"""Tests for the Lease service. etcd's clients count a TTL from the response, whereas food counts from the request."""

from __future__ import annotations

import asyncio
import json
from itertools import product
from random import Random

import pytest
from support.etcd_requests import renew_once
from support.http2_wire import Wire, grpc_fields, prefixed
from support.long import SEED
from support.virtual_time import until
from unit.gateway.state_daemons import StateDaemons, served

from food.gateway.api import Api, Services
from food.gateway.proto.errors import DENIED, INTERNAL, NO_LEADER, PERMISSION_DENIED, EtcdError, refuse_if
from food.gateway.proto.messages import SCHEMAS, decode, encode, encode_renewal
from food.gateway.services import leases
from food.gateway.transport import frames
from food.gateway.transport.frames import frame
from food.shared.wire.queries import RENEWALS_MAX, WITHOUT_KEYS


@pytest.mark.parametrize(("asleep_s", "ttl_s"), [(0.0, 10), (0.4, 10), (3.5, 7), (60.0, 0)])
def test_time_elapsed_before_response_is_subtracted_from_ttl(
    asleep_s: float, ttl_s: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The machine may be suspended while the reply is in flight."""
    clock = iter([100.0, 100.0 + asleep_s])
    monkeypatch.setattr(leases, "now_s", lambda: next(clock))

    async def renew(services: Services, state: StateDaemons) -> None:
        await state.write("grant", 7, 10_000)
        assert (await renew_once(services.leases, 7))["TTL"] == ttl_s

    served(renew)()


def test_the_special_encoding_of_a_renewal_equals_the_generic_one():
    header = {"cluster_id": 2**64 - 1, "member_id": 1, "revision": 300, "raft_term": 2}
    for lease_id, ttl_s in product((0, 1, 128, -1, -(2**63), 2**63 - 1), (0, 15, leases.TTL_S_MAX)):
        response = {"header": header, "ID": lease_id, "TTL": ttl_s}
        assert encode_renewal(response) == encode(SCHEMAS["LeaseKeepAliveResponse"], response)


class RenewalStream:
    """A stream of renewals in gRPC or JSON, on an HTTP/2 connection without a socket."""

    def __init__(self, services, is_json=False):
        services.logins.begin_call = lambda *_: None
        self.wire = Wire(window=2**30, api=Api(services, lambda node, address: address))
        self.wire.connection.receive(frame(frames.WINDOW_UPDATE, 0, 0, frames.NUMBER.pack(2**30)))
        self.responses, self.status, self._is_json = [], None, is_json
        json_fields = [(":method", "POST"), (":scheme", "http"), (":path", "/v3/lease/keepalive")]
        fields = json_fields if is_json else grpc_fields("/etcdserverpb.Lease/LeaseKeepAlive")
        self.wire.connection.receive(self.wire.block(1, fields))

    def encode(self, lease_ids):
        if self._is_json:
            return b"".join(b'{"ID": %d}\n' % lease_id for lease_id in lease_ids)
        return b"".join(prefixed(encode(SCHEMAS["LeaseRequest"], {"ID": lease_id})) for lease_id in lease_ids)

    def send(self, data):
        self.wire.connection.receive(frame(frames.DATA, 0, 1, data))

    async def receive(self, count):
        """Wait for `count` responses in all or for the end of a gRPC call, and return each one's ID and TTL."""
        while len(self.responses) < count and self.status is None:
            await asyncio.sleep(0)
            for kind, _, payload in self.wire.take():
                if kind == frames.HEADERS:
                    self.status = payload.get("grpc-status")
                elif kind == frames.DATA and self._is_json:
                    self.responses.append(json.loads(payload)["result"])
                elif kind == frames.DATA:
                    self.responses.append(decode(SCHEMAS["LeaseKeepAliveResponse"], payload, 5))
        return [(int(response["ID"]), int(response.get("TTL", 0))) for response in self.responses]


@pytest.mark.parametrize("is_json", [False, True], ids=["gRPC", "JSON"])
@pytest.mark.parametrize("primary", ["batches", "defers some", "previous release"])
def test_each_renewal_is_answered_in_order_by_a_query_that_began_after_it(primary, is_json, monkeypatch):
    """The primary grants the number of requests that were sent by then as the TTL, and none to every fifth lease."""
    monkeypatch.setattr(leases, "now_s", lambda: 0.0)
    random, sent = Random(SEED), []

    async def read(op, *lease_ids, stale):
        assert len(set(lease_ids)) == len(lease_ids) <= RENEWALS_MAX
        ttls_ms = [len(sent) * 1000 if lease_id % 5 else 0 for lease_id in lease_ids]
        for _ in range(random.randrange(8)):
            await asyncio.sleep(0)
        if op == "renew":
            return ttls_ms[0]
        refuse_if(primary == "previous release", DENIED)
        return [None if primary == "defers some" and random.random() < 0.2 else ttl_ms for ttl_ms in ttls_ms]

    async def test(services, state):
        state.read, stream = read, RenewalStream(services, is_json)
        for _ in range(30):
            lease_ids = random.choices(range(1, random.choice([4, 400])), k=random.choice([1, 1, 1, 5, 20, 300]))
            data = stream.encode(lease_ids)
            cut = random.randrange(min(len(data), 6))
            stream.send(data[:cut])
            await asyncio.sleep(0)
            stream.send(data[cut:])
            sent.extend(lease_ids)
            for _ in range(random.randrange(8)):
                await asyncio.sleep(0)
        responses = await stream.receive(len(sent))
        assert [lease_id for lease_id, _ in responses] == sent
        for position, (lease_id, ttl_s) in enumerate(responses):
            assert ttl_s > position if lease_id % 5 else ttl_s == 0
        assert services.stream_memory.renewals.bytes == services.request_buffers.bytes == 0

    served(test)()


@served
async def test_renewals_that_have_arrived_share_one_query_and_their_copies_one_renewal(services, state):
    async def read(op, *lease_ids, stale):
        queries.append(lease_ids)
        return [60_000] * len(lease_ids)

    queries, state.read = [], read
    for is_json in False, True:
        stream = RenewalStream(services, is_json)
        stream.send(stream.encode([1, 2, 3] * 10))
        assert await stream.receive(30) == [(1, 60), (2, 60), (3, 60)] * 10
    assert queries == [(1, 2, 3)] * 2


@pytest.mark.parametrize(("third", "status"), [(b"\x08\x03", PERMISSION_DENIED), (b"\x08", INTERNAL)])
def test_the_renewals_before_a_refused_or_malformed_one_are_answered(third, status):
    async def read(op, *lease_ids, stale):
        refuse_if(lease_ids == (3,), DENIED)
        return [None if lease_id == 3 else 60_000 for lease_id in lease_ids]

    async def test(services, state):
        state.read, stream = read, RenewalStream(services)
        stream.send(stream.encode([1, 2]) + prefixed(third) + stream.encode([4]))
        assert await stream.receive(4) == [(1, 60), (2, 60)]
        assert stream.status == str(status)

    served(test)()


@served
async def test_renewals_are_answered_although_other_streams_keep_their_connection_full(services, state):
    await state.write("grant", 7, 60_000)
    stream = RenewalStream(services)
    stream.wire.connection.paused(True)
    for count in range(1, 4):
        stream.send(stream.encode([7]))
        assert await stream.receive(count) == [(7, 60)] * count
        stream.wire.connection.paused(False)  # the client reads, and a watch takes the room at once
        stream.wire.connection.paused(True)


@served
async def test_a_grant_reports_the_revision_of_a_write_through_another_gateway(services, state):
    revision = await state.write("put", b"key", b"value")
    assert revision > services.identity.revision
    assert (await services.leases.grant({"TTL": 60, "ID": 0}))["header"]["revision"] == revision


@served
async def test_a_grant_does_not_wait_for_its_read_or_fail_with_it(services, state):
    async def fail_after_grant(*args, stale):
        await until(lambda: state.state.leases)
        raise EtcdError(*NO_LEADER)

    state.read = fail_after_grant
    assert (await services.leases.grant({"TTL": 60, "ID": 7}))["ID"] == 7


@served
async def test_a_time_to_live_without_keys_asks_for_none(services, state):
    async def record(op, *args, stale=False):
        if op == "lease":
            asked.append(args)
        return await read(op, *args, stale=stale)

    await state.write("grant", 7, 60_000)
    await state.write("txn", [], [["put", b"k", b"", 7]], [])
    asked, read, state.read = [], state.read, record
    found = await services.leases.time_to_live({"ID": 7, "keys": False})
    assert (found["grantedTTL"], found["keys"]) == (60, [])
    assert asked == [(7, WITHOUT_KEYS)]


@served
async def test_a_renewal_reports_no_revision_from_after_it(services, state):
    async def renew_and_revoke(op, number, stale):
        services.identity.header(before + 1)
        return 60_000

    before, state.read = services.identity.revision, renew_and_revoke
    assert (await renew_once(services.leases, 7))["header"]["revision"] == before

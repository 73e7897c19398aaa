"""Tests that a client's own waits add little to the pause of a takeover."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from functools import partial

import pytest
import zmq
from support.manual_timeouts import direct_channel_in_use
from support.slow_link import SlowLink
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually

from food import Client, aio
from food.client.connection import Connection
from food.client.discovery import PrimaryFinder
from food.client.key_requests import KeyRequests
from food.client.keyring import Keyring
from food.client.retry import WATCH_S, Request, Requester
from food.client.sockets import POLL_MS
from food.client.target import resolve_target
from food.foodctl.client_pool import ClientPool
from food.gateway.backend.daemons import Daemons

NODES = ["n1:1", "n2:1", "n3:1"]
GET = Request("r", "get", (b"k",))


def put_twice_blocking(endpoint, is_shared=False):
    with Client([endpoint]) as client, direct_channel_in_use(client) if is_shared else nullcontext():
        return [client.put(b"k", b"v") for _ in range(2)]


async def put_twice_asyncio(endpoint):
    async with aio.Client([endpoint]) as client:
        return [await client.put(b"k", b"v") for _ in range(2)]


async def put_twice_as_gateway(endpoint):
    daemons = Daemons([endpoint])
    daemons._channels._sockets.keyring = Keyring(resolve_target([endpoint], None, None))  # the fake has no keys
    try:
        return [await daemons.write("put", b"k", b"v") for _ in range(2)]
    finally:
        await daemons._channels.close()


def put_twice_pooled(endpoint):
    outcomes = []
    with closing(ClientPool(resolve_target([endpoint], None, None), 1)) as pool:
        client = pool.add(lambda _, outcome, now: outcomes.append(outcome))
        for _ in range(2):
            client.submit(Request("w", "put", (b"k", b"v")), time.monotonic(), HANG_TIMEOUT_S)
            while client.requester.busy:
                pool.run_once(1)
    return [outcome.error or outcome.value for outcome in outcomes]


CLIENTS = {
    "direct": put_twice_blocking,
    "shared": partial(put_twice_blocking, is_shared=True),
    "asyncio": lambda endpoint: asyncio.run(put_twice_asyncio(endpoint)),
    "gateway": lambda endpoint: asyncio.run(put_twice_as_gateway(endpoint)),
    "pool": put_twice_pooled,
}


@pytest.mark.parametrize("kind", CLIENTS)
def test_a_closed_connection_leads_to_the_new_primary_without_any_timer(cluster, monkeypatch, kind):
    """The client knows only the old primary, which has executed the second write, but has not replied."""
    for name in ("LATE_AFTER_S", "LATE_AFTER_S_MIN", "RESEND_AFTER_S"):
        monkeypatch.setattr(f"food.client.retry.{name}", HOUR_S)
    monkeypatch.setattr("food.client.discovery.OTHERS_AFTER_S", HOUR_S)
    monkeypatch.setattr("food.gateway.backend.daemons.TIMEOUT_S", HANG_TIMEOUT_S)
    cluster.faults += ["ok", "ok", "mute"]  # the first one opens the session
    host, port = cluster.endpoints[0].split(":")
    with ThreadPoolExecutor(1) as thread:
        with SlowLink(host, int(port), 0) as link:
            revisions = thread.submit(CLIENTS[kind], link.endpoint)
            eventually("the second write is executed", lambda: cluster.state.revision == 2 or revisions.done())
            cluster.promote(1)
        assert revisions.result() == [1, 2]
    assert cluster.state.revision == 2


def test_a_close_is_reported_once_and_only_until_the_connection_is_established_again(cluster):
    endpoint = cluster.endpoints[0]
    with zmq.Context() as context:
        keyring = Keyring(resolve_target([endpoint], None, None))
        with closing(Connection(context, endpoint, keyring, KeyRequests(context))) as connection:
            established, closed = zmq.EVENT_HANDSHAKE_SUCCEEDED, zmq.EVENT_DISCONNECTED
            for events, is_reported in [
                ([closed], False),  # a handshake has failed
                ([established, closed], True),
                ([], False),
                ([established, closed, established], False),
                ([closed], True),
            ]:
                connection.events.take = lambda events=events: [(event, 0, endpoint) for event in events]
                assert connection.failure() is None
                assert connection.take_close() is is_reported


def status(node, role, epoch):
    members = [{"node": one[:2], "endpoint": one} for one in NODES]
    return {"node": node[:2], "role": role, "epoch": [epoch, "s"], "members": members}


def sent_to_first_node(request, endpoints):
    """Return a requester that has sent its request at time 10.0 to the primary n1."""
    finder = PrimaryFinder(endpoints)
    finder.probes(1.0)
    finder.on_info(NODES[0], status(NODES[0], "primary", 1), 1.0)
    requester = Requester(finder)
    requester.submit(request, 10.0, 5.0)
    assert requester.due(10.0) == NODES[0]
    requester.frame()
    requester.on_sent(NODES[0], 10.0)
    return requester


@pytest.mark.parametrize("known_count", [1, 2, 3])
@pytest.mark.parametrize(("is_closed", "takeover_s", "gap_s_max"), [(True, 0.07, 0.12), (False, 0.35, 0.5)])
def test_the_request_reaches_the_new_primary_soon(known_count, is_closed, takeover_s, gap_s_max):
    """n3 takes over. The client has no latency to go by, and needs one poll for each new connection."""
    requester = sent_to_first_node(GET, NODES[:known_count])
    finder, probed_at = requester.finder, {}
    if is_closed:
        finder.on_closed(NODES[0], 10.0)
    for ms in range(POLL_MS, int(gap_s_max * 1000) + 1, POLL_MS):
        now = 10.0 + ms / 1000
        if NODES[2] in probed_at and ms >= takeover_s * 1000:  # it replies again to a recent probe
            assert now - probed_at[NODES[2]] <= 0.15
            finder.on_info(NODES[2], status(NODES[2], "primary", 2), now)
        if target := requester.due(now):
            break
        probed_at |= dict.fromkeys(finder.probes(now), now)
    assert target == NODES[2]


def test_a_close_alone_repeats_nothing_and_concerns_only_earlier_attempts():
    requester = sent_to_first_node(GET, NODES)
    finder = requester.finder
    finder.on_closed(NODES[0], 9.0)
    finder.on_closed(NODES[1], 10.001)
    assert requester.is_awaiting_reply(10.002) and not requester.due(10.002) and not finder.probes(10.002)
    finder.on_closed(NODES[0], 10.003)
    assert not requester.is_awaiting_reply(10.004) and not requester.due(10.004) and finder.probes(10.004) == NODES
    assert requester.call.uncertain


def test_a_watch_leaves_a_closed_connection_at_once():
    requester = sent_to_first_node(Request("e", "", ()), NODES)
    assert requester.idle_until > 10.0 + WATCH_S
    requester.finder.on_closed(NODES[0], 10.1)
    assert requester.due(10.1) == NODES[1]

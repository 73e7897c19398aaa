"""The feed's subscription to its own node's daemon, and its fallback to the long poll, with real daemons."""

import asyncio
import signal
from contextlib import aclosing

import pytest
from support.daemons import serving
from support.marks import only_long
from support.waiting import HANG_TIMEOUT_S

from food.client.errors import BadRequest
from food.gateway.backend import daemons, subscription
from food.gateway.backend.fast_channel import FastChannel
from food.shared.wire import queries
from food.shared.wire.codec import REPLY_PACKET_BYTES_MAX


class Counted(FastChannel):
    subscriptions, aclose = 0, FastChannel.close

    def __init__(self, settings):
        super().__init__(settings)
        self.polls = []

    def _send_subscription(self, frame):
        self.subscriptions += 1
        return super()._send_subscription(frame)

    def run(self, request, timeout_s):
        if request.kind == "e":
            self.polls.append(request)
        return super().run(request, timeout_s)


class Follower:
    """A gateway's connection to the daemons, on the backup node n2."""

    def __init__(self, cluster):
        self.daemons = daemons.Daemons([cluster["n2"].socket_path, cluster["n1"].endpoint, cluster["n3"].endpoint])
        self.channel = self.daemons._channels

    async def start(self):
        self.after = await self.daemons.write("put", b"first", b"")
        self.cluster_id = (await self.daemons.status()).cluster

    async def write_and_follow(self, value=b""):
        """Write a key, and assert that exactly this change is the next one."""
        revision, events = await self.daemons.write("put", b"k", value), []
        while not events:
            watch = queries.Watch(self.cluster_id, b"", None, self.after)
            self.after, events = await self.daemons.follow(watch, timeout_s=HANG_TIMEOUT_S)
        assert [row[:3] for row, _ in events] == [[b"k", value, revision]]


@pytest.fixture(scope="module")
def cluster():
    with serving(3, 21_920) as started:
        yield started


def following(test):
    def run(cluster, monkeypatch):
        async def play():
            follower = Follower(cluster)
            async with aclosing(follower.channel):
                await follower.start()
                await test(cluster, follower, monkeypatch)

        monkeypatch.setattr(daemons, "FastChannel", Counted)
        monkeypatch.setattr(subscription, "UNUSED_S_MAX", HANG_TIMEOUT_S)
        monkeypatch.setattr(subscription, "PAUSE_S", 0)
        asyncio.run(play())

    return run


@following
async def test_one_request_serves_many_changes(cluster, follower, monkeypatch):
    monkeypatch.setattr(subscription, "SILENCE_S_MAX", HANG_TIMEOUT_S)
    for _ in range(queries.SUBSCRIPTION_REPLIES_MAX + 1):
        await follower.write_and_follow()
    assert (follower.channel.subscriptions, follower.channel.polls) == (2, [])


@following
async def test_a_change_that_is_too_large_for_a_packet_is_polled_at_once(cluster, follower, monkeypatch):
    monkeypatch.setattr(subscription, "SILENCE_S_MAX", HANG_TIMEOUT_S)
    for value in (b"", bytes(REPLY_PACKET_BYTES_MAX), b"", b""):  # the third has the large value as its previous one
        await follower.write_and_follow(value)
    assert [poll.silent_endpoint for poll in follower.channel.polls] == ["", ""]


@only_long
@following
async def test_another_node_supplies_the_changes_while_the_own_daemon_is_frozen(cluster, follower, monkeypatch):
    await follower.write_and_follow()
    cluster["n2"].kill(signal.SIGSTOP)
    try:
        await follower.write_and_follow(b"frozen")
    finally:
        cluster["n2"].kill(signal.SIGCONT)
    assert follower.channel.polls[-1].silent_endpoint == cluster["n2"].socket_path
    await follower.write_and_follow(b"thawed")


@following
async def test_only_the_gateways_socket_takes_subscriptions(cluster, follower, monkeypatch):
    with pytest.raises(BadRequest):
        await follower.daemons.watch(follower.cluster_id, b"", None, 1, True, True, timeout_s=HANG_TIMEOUT_S)

"""Both ends of the fast channel (gateway.sock), with real daemons."""

import asyncio
import signal
import socket
from contextlib import ExitStack, aclosing
from operator import attrgetter

import pytest
from support.daemons import serving
from support.etcd_comparison import compare
from support.long import SEED, size
from support.marks import only_long
from support.users import WITH_ALICE
from support.virtual_time import until
from support.waiting import HANG_TIMEOUT_S

from food.client.channels import Settings
from food.client.errors import PermissionDenied
from food.client.retry import KEY_BYTES_MAX, Request, parse_reply
from food.client.target import Target
from food.core.requests.bulk_writes import UNAPPLIED_WORK_MAX
from food.daemon.net.gateway_socket import CONNECTIONS_MAX
from food.gateway.backend import daemons
from food.gateway.backend.batched_gets import VALUE_BYTES_MAX
from food.gateway.backend.caller import CALLER, Caller
from food.gateway.backend.fast_channel import FastChannel
from food.gateway.backend.identity import Identity
from food.gateway.services.kv import BOUND_BYTES_MAX
from food.shared.wire import credentials
from food.shared.wire.codec import PACKET_BYTES_MAX, PACKETS_MAX, pack
from food.shared.wire.queries import CURRENT_REVISION, SHORT_GETS_MAX, WATCH_START, WITHOUT_KEYS, BriefStatus


@pytest.fixture(scope="module")
def cluster():
    with serving(3, 21_900) as started:
        yield started


class Watched(FastChannel):
    sent, loses, aclose = 0, False, FastChannel.close

    def _send_now(self, *args):
        self.sent += (sent := super()._send_now(*args))
        return sent

    def _receive_packet(self, connection):
        return connection.recv(PACKET_BYTES_MAX) if self.loses else super()._receive_packet(connection)

    def ask(self, kind, op, *args, credential=credentials.ROOT):
        return self.run(Request(kind, op, args, None, credential, small=True), HANG_TIMEOUT_S)


def connected(test):
    def run(cluster):
        async def play():
            async with aclosing(Watched(Settings(Target([cluster["n1"].socket_path])))) as way:
                await way.ask("w", "put", b"finds the primary", b"and opens a session")
                way.sent = 0
                await test(cluster, way)

        asyncio.run(play())

    return run


@connected
async def test_a_deferred_deletion_that_is_cancelled_never_runs(cluster, way):
    def transaction(*ops):
        request = Request("w", "txn", ([], ops, []), None, credentials.ROOT)
        return asyncio.create_task(way.run(request, HANG_TIMEOUT_S))

    def have_been_sent(op, count):
        return sum(one.request.op == op and bool(one.call.attempts) for one in way._in_flight) == count

    def fill(prefix, count):
        puts = [["put", b"%b/%d" % (prefix, number), b"", 0] for number in range(count)]
        return [transaction(*puts[first : first + 100]) for first in range(0, count, 100)]

    await asyncio.gather(*fill(b"load", UNAPPLIED_WORK_MAX), *fill(b"mine", 100))
    backups = cluster["n2"].process, cluster["n3"].process
    with ExitStack() as paused:  # so the first deletion fills the log
        for backup in backups:
            backup.send_signal(signal.SIGSTOP)
            paused.callback(backup.send_signal, signal.SIGCONT)
        load, mine = transaction(["del", b"load/", b"load0"]), transaction(["del", b"mine/", b"mine0"])
        await until(lambda: have_been_sent("txn", 2))
        mine.cancel()
        await until(lambda: have_been_sent("close", 1))
        await way.run(Request("s", "count", (b"", None)), HANG_TIMEOUT_S)  # follows the close on its connection
    await load
    assert (await transaction(["del", b"mine/", b"mine0"]))[2] == [100]


@connected
async def test_the_largest_small_request_fits_and_the_rest_of_a_burst_goes_in_a_batch(cluster, way):
    key, value = bytes(1_024), bytes(VALUE_BYTES_MAX)
    revision, *_ = await way.ask("w", "txn", [["revision", "=", 0, key]], [["put", key, value, 0]], [])
    assert (await way.ask("r", "gets", key))[1][0][:2] == [value, revision] and way.sent == 2
    burst = [asyncio.create_task(way.ask("r", "gets", key)) for _ in range(2 * PACKETS_MAX)]
    await asyncio.sleep(0)
    assert way.sent == 2 + PACKETS_MAX
    await asyncio.gather(*burst)


@connected
async def test_the_type_of_a_request_decides_whether_it_takes_the_socket(cluster, way):
    put, get = ["put", b"k", pack("get"), 0], ["get", b"k"]
    for kind, op, args, is_small in (
        ("r", "renew", (7,), True),
        ("w", "grant", (9, 600_000), True),
        ("r", *CURRENT_REVISION, True),
        ("r", "rows", (b"k", b"l", 1, True, 0), False),
        ("e", "", WATCH_START, True),
        ("w", "txn", ([], [put], []), True),
        ("w", "txn", ([], [put], [["txn", [], [], [get]]]), False),
        ("w", "txn", ([], [["put", b"k", bytes(PACKET_BYTES_MAX), 0]], []), False),
        ("r", "lease", (7,), False),
    ):
        way.sent = 0
        await way.run(Request(kind, op, args, None, credentials.ROOT), HANG_TIMEOUT_S)
        assert way.sent == is_small, op


@connected
async def test_a_request_that_long_keys_make_too_large_for_a_packet_takes_the_other_way(cluster, way):
    key, value = bytes(KEY_BYTES_MAX), bytes(VALUE_BYTES_MAX)
    revision = await way.ask("w", "put", key, value)
    keys = [b"%*d" % (BOUND_BYTES_MAX, number) for number in range(SHORT_GETS_MAX)]
    assert (await way.ask("r", "short_gets", *keys))[1] == [None] * len(keys) and way.sent == 0
    assert (await way.ask("r", "gets", key))[1][0][:2] == [value, revision] and way.sent == 1


@connected
async def test_a_lease_can_be_read_without_its_keys(cluster, way):
    await way.ask("w", "grant", 8, 600_000)
    await way.ask("w", "txn", [], [["put", b"leased", b"", 8]], [])
    assert (await way.ask("r", "lease", 8))[1:] == [600_000, [b"leased"]]
    assert (await way.ask("r", "lease", 8, WITHOUT_KEYS))[1:] == [600_000, []]


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_the_brief_status_agrees_with_the_whole(cluster, node, monkeypatch):
    get_figures = attrgetter("last", "size_bytes", "quota_bytes", "full", "no_space")

    async def play():
        real = daemons.Daemons([cluster[node].socket_path])
        identity = Identity(real)
        async with aclosing(real._channels), asyncio.timeout(HANG_TIMEOUT_S):
            while True:  # until neither a write nor a poll of the peers comes between them
                await identity.refresh()
                status, brief = await identity._fresh_status()
                if status.last and type(brief) is BriefStatus and get_figures(brief) == get_figures(status):
                    return

    monkeypatch.setattr(daemons, "FastChannel", Watched)
    asyncio.run(play())


@connected
async def test_write_whose_reply_is_lost_takes_effect_once(cluster, way):
    before = await way.ask("w", "put", b"once", b"1")
    way.loses = True
    assert await way.ask("w", "put", b"once", b"2") == before + 1 and way.sent == 2
    assert (await way.ask("r", "gets", b"once"))[0] == before + 1


@connected
async def test_reads_continue_whichever_backup_stalls(cluster, way):
    """Read confirmation rounds initially go to only one of the two backup nodes (food/daemon/heartbeat_router.py)."""
    for name in ("n2", "n3"):
        revision = await way.ask("w", "put", b"stalls", b"")
        for number in (signal.SIGSTOP, signal.SIGCONT):
            assert {(await way.ask("r", "gets", b"stalls"))[0] for _ in range(20)} == {revision}
            cluster[name].kill(number)


@connected
async def test_credential_is_checked_as_on_the_other_sockets(cluster, way):
    for change, *args in WITH_ALICE:
        await way.run(Request("w", "auth", (change, args)), HANG_TIMEOUT_S)
    alice = credentials.for_user("alice")
    assert await way.ask("w", "put", b"app/k", b"v", credential=alice)
    for credential in (alice, credentials.NOBODY):
        for request in (("w", "put", b"k", b"v"), ("r", "gets", b"k")):
            with pytest.raises(PermissionDenied):
                await way.ask(*request, credential=credential)
    assert way.sent == 5


def test_invalid_packets_are_refused_and_connections_are_bounded(cluster):
    path = cluster["n2"].run_dir / "gateway.sock"
    assert path.stat().st_mode & 0o777 == 0o600
    with ExitStack() as stack:
        made = [socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) for _ in range(CONNECTIONS_MAX + 1)]
        for one in made:
            stack.enter_context(one).settimeout(HANG_TIMEOUT_S)
            one.connect(str(path))
        assert made[-1].recv(1) == b""
        for packet in (b"\0", b"\xffshort", b"\0\xc1", b"\0\x93\x01\xa1k\xc0", bytes(2 * PACKET_BYTES_MAX)):
            made[0].send(packet)
            assert parse_reply(made[0].recv(PACKET_BYTES_MAX)).code == "bad_request"


@connected
async def test_gateway_falls_back_to_zeromq_without_the_socket(cluster, way):
    path = cluster["n1"].run_dir / "gateway.sock"
    away = path.rename(path.with_name("away"))
    way._disconnect()
    way._connect_at = 0
    assert await way.ask("w", "put", b"k", b"v") and not way.sent
    away.rename(path)
    way._connect_at = 0
    assert await way.ask("w", "put", b"k", b"v") and way.sent


@only_long
@pytest.mark.parametrize(
    "socket_is_there", [True, pytest.param(False, marks=only_long)], ids=["gateway.sock", "zeromq"]
)
def test_both_transports_match_the_etcd_model(socket_is_there, monkeypatch):
    async def play(endpoint):
        CALLER.set(Caller(credentials.ROOT))
        real = daemons.Daemons([endpoint])
        async with aclosing(real._channels) as way:
            await compare(real, SEED, size(150, 600, 3_000), use_fast_path=True)
            return way.sent

    monkeypatch.setattr(daemons, "FastChannel", Watched)
    with serving(1, 21_910) as alone:
        if not socket_is_there:
            (alone["n1"].run_dir / "gateway.sock").unlink()
        assert (asyncio.run(play(alone["n1"].socket_path)) > 10) == socket_is_there

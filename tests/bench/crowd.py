"""Many clients that hold leases and watches, and behave as etcd's Go client does. Part of the full-size benchmark.

Usage: python -m bench.crowd CERTIFICATES ENDPOINT...

Each line of standard input is a JSON list with the name of a method of Crowd and its arguments. Its result is printed
as a line of JSON. Times are monotonic seconds.

The rules are those of clientv3 in etcd 3.5, with DialKeepAliveTimeout set to 2 s:

- A client has one stream for its watches, and one for its renewals.
- It renews a lease after a third of its TTL, and repeats that twice a second until it has an answer. It gives the
  lease up once a whole TTL has passed without an answer.
- It resumes its watches one after the other, each from the revision after its last event.
- It has connected to the next endpoint in advance, and moves its streams there if its connection fails.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import math
import random
import re
import socket
import ssl
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

import uvloop
from bench.grpc_client import PUT, TXN, WATCH, Http2, decode, encode
from bench.systems import BenchError

GRANT, KEEP_ALIVE = "/etcdserverpb.Lease/LeaseGrant", "/etcdserverpb.Lease/LeaseKeepAlive"
RENEWAL_TICK_S = 0.5  # also the wait before a new stream of renewals
WATCH_BACKOFF_S = 0.1
UNACKNOWLEDGED_MS_MAX = 2_000  # gRPC sets TCP_USER_TIMEOUT to DialKeepAliveTimeout
CONNECT_S_MAX, RECONNECT_S = 5.0, 0.05
PUTS_PER_TXN, TXNS_AT_ONCE, CLIENTS_AT_ONCE = 100, 8, 10
PULSE_RETRY_S = 2.0  # etcd drops a write that it has forwarded to a lost leader
WRITE_PERIOD_S, OPEN_WRITES_MAX = 0.02, 400
NOISE = random.Random(1).randbytes(50_000).hex().encode()

# Field numbers of etcd's rpc.proto.
KEY, VALUE, MOD_REVISION, EVENT_KV, EVENT_VALUE = 1, 2, 3, 2, 5
HEADER, REVISION, SUCCESS, REQUEST_PUT = 1, 3, 2, 2
CREATE_REQUEST, START_REVISION, CREATED, CANCELED, EVENTS = 1, 3, 3, 4, 11
GRANT_TTL, GRANT_ID, RENEWAL_ID, RENEWED_ID, RENEWED_TTL = 1, 2, 1, 2, 3

Handler = Callable[[bytes | None], object]  # gets a stream's messages, and None if it fails


class Link(Http2, asyncio.Protocol):
    """A gRPC connection on asyncio."""

    def __init__(self, endpoint: str) -> None:
        super().__init__(endpoint)
        self.closed = asyncio.Event()
        self.handlers: dict[int, Handler] = {}  # by stream

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        connected = transport.get_extra_info("socket")
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS_MAX)

    def data_received(self, data: bytes) -> None:
        try:
            messages = self.feed(data)
        except BenchError:  # GOAWAY
            self.transport.abort()
            return
        for stream, message in messages:
            if handler := self.handlers.get(stream):
                handler(message)
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()
        for stream in [*self.handlers]:
            self.handlers.pop(stream)(None)

    def _on_refusal(self, stream: int, why: str) -> None:
        self._unsent = deque(one for one in self._unsent if one[0] != stream)
        if handler := self.handlers.pop(stream, None):
            handler(None)

    def flush(self) -> None:
        if not self.transport.is_closing() and (output := self.output()):
            self.transport.write(output)

    def begin(self, path: str, handler: Handler) -> int:
        stream = self.open(path)
        self.handlers[stream] = handler
        return stream

    async def call(self, path: str, request: bytes) -> bytes | None:
        """Return the response, or None if the call fails."""
        if self.closed.is_set():
            return None
        responses: asyncio.Queue[bytes | None] = asyncio.Queue()
        stream = self.begin(path, responses.put_nowait)
        self.send(stream, request)
        self.flush()
        try:
            return await responses.get()
        finally:
            self.handlers.pop(stream, None)


async def connect(tls: ssl.SSLContext, endpoints: list[str]) -> Link:
    """Connect to the first of these endpoints that accepts, and keep trying until one does."""
    for endpoint in itertools.cycle(endpoints):
        host, _, port = endpoint.rpartition(":")
        link = Link(endpoint)
        with contextlib.suppress(OSError):
            async with asyncio.timeout(CONNECT_S_MAX):
                await asyncio.get_running_loop().create_connection(lambda link=link: link, host, int(port), ssl=tls)
            return link
        await asyncio.sleep(RECONNECT_S)
    raise BenchError("no endpoint was given")


class Client:
    """One program with its leases and watches."""

    def __init__(self, crowd: Crowd, endpoints: list[str], keys: list[bytes]) -> None:
        self._crowd, self._endpoints = crowd, endpoints
        self.next_revisions = dict.fromkeys(keys, 0)  # by watched key
        self.due_at: dict[int, float] = {}  # by lease, the time of its next renewal
        self.deadlines: dict[int, float] = {}  # by lease
        self.watching = asyncio.Event()
        self.link: Link | None = None
        self._spare: Link | None = None

    async def run(self) -> None:
        order = self._endpoints
        while True:
            spare, self._spare = self._spare, None
            link = self.link = spare if spare and not spare.closed.is_set() else await connect(self._crowd.tls, order)
            streams = [asyncio.create_task(self._watch(link)), asyncio.create_task(self._renew(link))]
            for task in streams:
                task.add_done_callback(self._crowd.on_task_end)
            await link.closed.wait()
            self.watching.clear()
            for task in streams:
                task.cancel()
            if self.link is None:
                order = self._endpoints
            else:
                self._crowd.disconnected_at.append(time.monotonic())
                after = self._endpoints.index(link.endpoint) + 1
                order = self._endpoints[after:] + self._endpoints[:after]

    async def return_to_first_endpoint(self) -> None:
        """Use the first endpoint, with a new spare connection to the second."""
        if self._spare:
            self._spare.transport.abort()
            self._spare = None
        if self.link and self.link.endpoint != self._endpoints[0]:
            link, self.link = self.link, None
            self.watching.clear()
            link.transport.abort()
        await self.watching.wait()
        self._spare = await connect(self._crowd.tls, self._endpoints[1:])
        self._spare.flush()

    async def grant(self, lease: int, ttl_s: int) -> None:
        if not self.link or not await self.link.call(GRANT, encode((GRANT_TTL, ttl_s), (GRANT_ID, lease))):
            raise BenchError(f"the lease {lease} was not granted")
        self.due_at[lease], self.deadlines[lease] = time.monotonic() + ttl_s / 3, time.monotonic() + ttl_s

    def space_renewals(self, period_s: float) -> None:
        """Space the next renewals evenly, as if the leases had been granted one by one."""
        now = time.monotonic()
        for number, lease in enumerate(sorted(self.due_at, key=self.due_at.__getitem__)):
            self.due_at[lease] = now + period_s * number / len(self.due_at)

    async def _renew(self, link: Link) -> None:
        stream = 0
        while True:
            await asyncio.sleep(RENEWAL_TICK_S)
            if stream not in link.handlers:
                stream = link.begin(KEEP_ALIVE, self._on_renewal)
            now = time.monotonic()
            for lease, due_at in self.due_at.items():
                if due_at < now:
                    link.send(stream, encode((RENEWAL_ID, lease)), last=False)
            link.flush()

    def _on_renewal(self, message: bytes | None) -> None:
        if message is None:
            return
        fields, now = decode(message), time.monotonic()
        lease, ttl_s = fields[RENEWED_ID][0], fields.get(RENEWED_TTL, [0])[0]
        if lease not in self.due_at:
            return
        self._crowd.margin_s = min(self._crowd.margin_s, self.deadlines[lease] - now)
        if ttl_s and now < self.deadlines[lease]:
            self.due_at[lease], self.deadlines[lease] = now + ttl_s / 3, now + ttl_s
        else:
            self._crowd.given_up_at.append(min(now, self.deadlines[lease]))
            del self.due_at[lease], self.deadlines[lease]

    async def _watch(self, link: Link) -> None:
        while True:
            await self._watch_until_failure(link)
            self.watching.clear()
            await asyncio.sleep(WATCH_BACKOFF_S)

    async def _watch_until_failure(self, link: Link) -> None:
        created_at: asyncio.Queue[int | None] = asyncio.Queue()

        def on_response(message: bytes | None) -> None:
            if message is None:
                created_at.put_nowait(None)
                return
            fields = decode(message)
            if CANCELED in fields:
                self._crowd.problems.append(f"a watch was canceled: {fields}")
            if CREATED in fields:
                created_at.put_nowait(decode(fields[HEADER][0])[REVISION][0])
            for event in fields.get(EVENTS, ()):
                self._on_event(decode(decode(event)[EVENT_KV][0]))

        stream = link.begin(WATCH, on_response)
        for key in self.next_revisions:
            request = encode((KEY, key), (START_REVISION, self.next_revisions[key]))
            link.send(stream, encode((CREATE_REQUEST, request)), last=False)
            link.flush()
            if (revision := await created_at.get()) is None or stream not in link.handlers:
                return
            self.next_revisions[key] = self.next_revisions[key] or revision + 1
        self.watching.set()
        await created_at.get()

    def _on_event(self, row: dict[int, list[Any]]) -> None:
        key, revision = row[KEY][0], row[MOD_REVISION][0]
        if revision < self.next_revisions[key]:
            self._crowd.problems.append(f"the watch of {key!r} repeated the revision {revision}")
        self.next_revisions[key] = revision + 1
        self._crowd.on_delivery(key, int(row[EVENT_VALUE][0]))


class Crowd:
    def __init__(self, certificates: str, endpoints: list[str]) -> None:
        self.tls = ssl.create_default_context(cafile=f"{certificates}/ca.pem")
        self.tls.check_hostname = False  # all nodes share one certificate
        self.tls.load_cert_chain(f"{certificates}/client.pem", f"{certificates}/client.key")
        self.tls.set_alpn_protocols(["h2"])
        self.problems: list[str] = []
        self.disconnected_at: list[float] = []
        self.given_up_at: list[float] = []  # one time for each lost lease
        self.margin_s = math.inf  # the least time that a lease had left when its renewal was answered
        self._endpoints = endpoints
        self._clients: list[Client] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._pulses = 0
        self._silent: set[bytes] = set()  # the keys whose watches lack the last pulse
        self._delivered = asyncio.Event()
        self._acknowledged: dict[str, list[float]] = {}  # the times of a writer, by its endpoint

    async def fill(self, endpoint: str, keys: int, value_bytes: int) -> None:
        """Write keys that nobody watches, and that sort between the watched ones."""
        link, firsts = await connect(self.tls, [endpoint]), iter(range(0, keys, PUTS_PER_TXN))
        # Encoding each put anew would take a third of the machine.
        before_key, before_value, _ = re.split(b"K+|V+", _puts([(b"K" * len(_key(0)), b"V" * value_bytes)]))

        def put(number: int) -> bytes:
            at = number % (len(NOISE) - value_bytes)
            return before_key + _key(number) + before_value + NOISE[at : at + value_bytes]

        async def write() -> None:
            for first in firsts:
                request = b"".join(map(put, range(first, min(keys, first + PUTS_PER_TXN))))
                while not await link.call(TXN, request):
                    if link.closed.is_set():
                        raise BenchError(f"{endpoint} closed the connection")
                    await asyncio.sleep(RENEWAL_TICK_S)

        await asyncio.gather(*(write() for _ in range(TXNS_AT_ONCE)))
        link.transport.abort()

    async def join(self, clients: int, watches_each: int, leases_each: int, ttl_s: int, keys: int) -> None:
        """Start the clients, evenly spread over the endpoints. Each one's watches are spread over all keys."""
        step, lease_ids = keys // (clients * watches_each), itertools.count(1)
        for number in range(clients):
            first = number % len(self._endpoints)
            watched = [_key((number + clients * own) * step) + b"/watched" for own in range(watches_each)]
            client = Client(self, self._endpoints[first:] + self._endpoints[:first], watched)
            self._clients.append(client)
            self._tasks.append(asyncio.create_task(client.run()))
            self._tasks[-1].add_done_callback(self.on_task_end)
            await client.watching.wait()
            await asyncio.gather(*(client.grant(next(lease_ids), ttl_s) for _ in range(leases_each)))

    async def spread(self) -> None:
        """Undo the reconnections of a fault."""
        for first in range(0, len(self._clients), CLIENTS_AT_ONCE):
            clients = self._clients[first : first + CLIENTS_AT_ONCE]
            await asyncio.gather(*(client.return_to_first_endpoint() for client in clients))
        self.disconnected_at.clear()
        self.margin_s = math.inf

    async def space_renewals(self, period_s: float) -> None:
        """Undo the effect of earlier pauses, after which a client renews all its leases at once and is then idle."""
        for client in self._clients:
            client.space_renewals(period_s)

    async def pulse(self, endpoint: str, timeout_s: float) -> tuple[float, int]:
        """Write every watched key. Return when all watches had that event, and how many lack it after the timeout."""
        self._pulses += 1
        keys = [key for client in self._clients for key in client.next_revisions]
        self._silent = set(keys)
        self._delivered.clear()
        link = await connect(self.tls, [endpoint])

        async def write(first: int) -> None:
            request = _puts((key, b"%d" % self._pulses) for key in keys[first : first + PUTS_PER_TXN])
            while True:
                with contextlib.suppress(TimeoutError):
                    if await asyncio.wait_for(link.call(TXN, request), PULSE_RETRY_S):
                        return
                await asyncio.sleep(RECONNECT_S)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(*map(write, range(0, len(keys), PUTS_PER_TXN)))
                await self._delivered.wait()
        link.transport.abort()
        return time.monotonic(), len(self._silent)

    def on_task_end(self, task: asyncio.Task[None]) -> None:
        """Report a client's own failure, which would otherwise look like the store's."""
        if not task.cancelled():
            self.problems.append(f"a client has failed: {task.exception()!r}")

    def on_delivery(self, key: bytes, pulse: int) -> None:
        if pulse == self._pulses:
            self._silent.discard(key)
            if not self._silent:
                self._delivered.set()

    async def status(self) -> dict[str, Any]:
        now = time.monotonic()
        leases = sum(now < deadline for client in self._clients for deadline in client.deadlines.values())
        times = {"disconnected_at": self.disconnected_at, "given_up_at": self.given_up_at, "margin_s": self.margin_s}
        return {"leases": leases, "problems": self.problems[:3], **times}

    async def start_writers(self) -> None:
        """Start a writer for each endpoint, which uses no other one."""
        self._tasks += [asyncio.create_task(self._write(endpoint)) for endpoint in self._endpoints]

    async def _write(self, endpoint: str) -> None:
        """Write at a fixed rate without waiting for responses, so that no timeout of the client decides the gap."""
        times = self._acknowledged[endpoint] = []
        request = encode((KEY, b"/writer"), (VALUE, b"x"))

        async def put(link: Link) -> None:
            if await link.call(PUT, request):
                times.append(time.monotonic())

        while True:
            link = await connect(self.tls, [endpoint])
            async with asyncio.TaskGroup() as writes:
                while not link.closed.is_set():
                    if len(link.handlers) < OPEN_WRITES_MAX:
                        writes.create_task(put(link))
                    await asyncio.sleep(WRITE_PERIOD_S)

    async def longest_gap_s(self, endpoint: str, since: float) -> float:
        times = [*self._acknowledged[endpoint], time.monotonic()]
        return max(later - earlier for earlier, later in itertools.pairwise(times) if later > since)


def _key(number: int) -> bytes:
    return b"/keys/%010d" % number


def _puts(rows: Iterable[tuple[bytes, bytes]]) -> bytes:
    return encode(*((SUCCESS, encode((REQUEST_PUT, encode((KEY, key), (VALUE, value))))) for key, value in rows))


async def main(certificates: str, *endpoints: str) -> None:
    crowd = Crowd(certificates, list(endpoints))
    while line := await asyncio.to_thread(sys.stdin.readline):
        method, *arguments = json.loads(line)
        print(json.dumps(await getattr(crowd, method)(*arguments)), flush=True)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main(*sys.argv[1:]))

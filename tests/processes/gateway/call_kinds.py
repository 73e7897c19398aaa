"""A request for each method in the gateway's table, and an HTTP/2 client that has thousands of calls in flight."""

from __future__ import annotations

import contextlib
import json
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from processes.gateway.call_outcomes import JSON_PATHS, METHODS
from support.gateways import Endpoint
from support.http2_wire import grpc_fields, prefixed
from support.waiting import HOUR_S, eventually

from food.gateway.proto.messages import ITEMS_MAX, Message, encode, to_json
from food.gateway.proto.methods import BIDIRECTIONAL
from food.gateway.transport import frames
from food.gateway.transport.frames import NUMBER, frame
from food.gateway.transport.header_blocks import BlockDecoder, literal

OK, RESET = 0, -1  # besides gRPC's other status codes
OBJECTS = 1_024  # how many keys, leases, users and roles `prepare` creates
DATA = {"key": b"data/", "range_end": b"data0"}
LARGEST_VALUE = bytes(1536 * 1024)
LARGEST_CAMPAIGN = bytes(750 * 1024)  # its transaction has the value twice
LEASE = 1 << 40  # it has all keys of DATA
LEADER = {"name": b"elected", "key": b"elected/%x" % LEASE, "rev": 2, "lease": LEASE}


def _lease(number):
    return 1 + number % OBJECTS


def _user(number):
    return f"user{number % OBJECTS}"


def _role(number):
    return f"role{number % OBJECTS}"


def _puts(prefix, count=128, **fields):
    return [{"request_put": {"key": b"%b%d" % (prefix, index), **fields}} for index in range(count)]


# Each function returns the request of the call with that number. Calls with different numbers do not conflict.
SMALL: dict[str, Callable[[int], Message]] = {
    "KV/Range": lambda n: {"key": b"data/%d" % (n % OBJECTS)},
    "KV/RangeStream": lambda n: DATA | {"limit": 10},
    "KV/Put": lambda n: {"key": b"put/%d" % n},
    "KV/DeleteRange": lambda n: {"key": b"data/%d" % n, "range_end": b"data/%d\0" % n},
    "KV/Txn": lambda n: {"success": _puts(b"txn/%d/" % n, 2)},
    "KV/Compact": lambda n: {"revision": 2**60},
    "Watch/Watch": lambda n: {"create_request": DATA | {"start_revision": n % 2}},
    "Lease/LeaseGrant": lambda n: {"TTL": HOUR_S},
    "Lease/LeaseRevoke": lambda n: {"ID": _lease(n)},
    "Lease/LeaseKeepAlive": lambda n: {"ID": _lease(n)},
    "Lease/LeaseTimeToLive": lambda n: {"ID": LEASE, "keys": True},
    "Lease/LeaseLeases": lambda n: {},
    "Cluster/MemberList": lambda n: {},
    "Maintenance/Status": lambda n: {},
    "Maintenance/Alarm": lambda n: {},
    "Maintenance/Hash": lambda n: {},
    "Maintenance/HashKV": lambda n: {},
    "Maintenance/Defragment": lambda n: {},
    "Maintenance/Snapshot": lambda n: {},
    "Auth/Authenticate": lambda n: {"name": "root", "password": f"wrong{n}" if n % 2 else "secret"},
    "Auth/AuthEnable": lambda n: {},
    "Auth/AuthDisable": lambda n: {},
    "Auth/AuthStatus": lambda n: {},
    "Auth/UserAdd": lambda n: {"name": f"new{n}", "password": "secret"},
    "Auth/UserGet": lambda n: {"name": _user(n)},
    "Auth/UserList": lambda n: {},
    "Auth/UserDelete": lambda n: {"name": _user(n)},
    "Auth/UserChangePassword": lambda n: {"name": _user(n), "password": "changed"},
    "Auth/UserGrantRole": lambda n: {"user": _user(n), "role": _role(n)},
    "Auth/UserRevokeRole": lambda n: {"name": _user(n), "role": _role(n)},
    "Auth/RoleAdd": lambda n: {"name": f"new{n}"},
    "Auth/RoleGet": lambda n: {"role": _role(n)},
    "Auth/RoleList": lambda n: {},
    "Auth/RoleDelete": lambda n: {"role": _role(n)},
    "Auth/RoleGrantPermission": lambda n: {"name": _role(n), "perm": {"key": b"%d" % n}},
    "Auth/RoleRevokePermission": lambda n: {"role": _role(n), "key": b"%d" % n},
    "Lock/Lock": lambda n: {"name": b"lock%d" % n, "lease": _lease(n)},
    "Lock/Unlock": lambda n: {"key": b"data/%d" % n},
    "Election/Campaign": lambda n: {"name": b"election%d" % n, "lease": _lease(n)},
    "Election/Proclaim": lambda n: {"leader": LEADER, "value": b"%d" % n},
    "Election/Leader": lambda n: {"name": b"data"},
    "Election/Observe": lambda n: {"name": b"data"},
    "Election/Resign": lambda n: {"leader": LEADER | {"key": b"data/%d" % n}},
    "Health/Check": lambda n: {},
    "Health/Watch": lambda n: {},
}


class Kind(NamedTuple):
    method: str
    request: Callable[[int], Message]
    count: int = 8_192  # in a burst
    is_json: bool = False


_NESTED = [{"request_txn": {"success": [{"request_range": {"key": b"k"}}] * 60}}] * 60
_LONGEST = {
    "compare": [{"key": b"absent%d" % index} for index in range(1_024)],
    "success": _puts(b"b", 1_024),
    "failure": _puts(b"c", 1_024),
}
KINDS = {method: Kind(method, request) for method, request in SMALL.items()} | {
    "lists": Kind("KV/Range", lambda n: DATA),
    "transactions of 128 puts": Kind("KV/Txn", lambda n: {"success": _puts(b"b")}),
    "transactions of 128 puts in JSON": Kind("KV/Txn", lambda n: {"success": _puts(b"b")}, is_json=True),
    "longest transactions": Kind("KV/Txn", lambda n: _LONGEST, 64),
    "longest transactions in JSON": Kind("KV/Txn", lambda n: _LONGEST, 64, is_json=True),
    "waiters for one lock": Kind("Lock/Lock", lambda n: {"name": b"door"}),
    "largest puts": Kind("KV/Put", lambda n: {"key": b"large", "value": LARGEST_VALUE, "prev_kv": True}, 64),
    "largest puts in JSON": Kind("KV/Put", lambda n: {"key": b"large", "value": LARGEST_VALUE}, 64, is_json=True),
    "largest gets": Kind("KV/Range", lambda n: {"key": b"large"}, 64),
    "largest campaigns": Kind("Election/Campaign", lambda n: {"name": b"%d" % n, "value": LARGEST_CAMPAIGN}, 64),
    "largest proclamations": Kind("Election/Proclaim", lambda n: {"leader": LEADER, "value": LARGEST_VALUE}, 64),
    "largest watch requests": Kind("Watch/Watch", lambda n: {"create_request": {"filters": [1] * (ITEMS_MAX - 1)}}, 64),
    "transactions of 128 lists": Kind("KV/Txn", lambda n: {"success": [{"request_range": DATA}] * 128}, 64),
    "nested transactions": Kind("KV/Txn", lambda n: {"success": _NESTED, "failure": _NESTED}, 64),
}


def prepare(gateway: Endpoint) -> None:
    """Create, in an empty store, the objects to which the requests refer."""
    gateway.ok("lease/grant", ID=LEASE, TTL=HOUR_S)
    assert int(gateway.ok("election/campaign", name=b"elected", lease=LEASE)["leader"]["rev"]) == LEADER["rev"]
    gateway.ok("kv/put", key=b"large", value=LARGEST_VALUE)
    for kind in (
        Kind("KV/Put", lambda n: {"key": b"data/%d" % n, "value": bytes(100), "lease": LEASE}),
        Kind("Lease/LeaseGrant", lambda n: {"ID": _lease(n), "TTL": HOUR_S}),
        Kind("Auth/UserAdd", lambda n: {"name": _user(n), "options": {"no_password": True}}),
        Kind("Auth/RoleAdd", lambda n: {"name": _role(n)}),
    ):
        numbers = range(OBJECTS // 8 if kind.method.startswith("Auth") else OBJECTS)
        with contextlib.closing(Calls(gateway)) as calls:
            calls.send(calls.encode((kind, number) for number in numbers))
            assert {*calls.wait()} == {OK}


class Calls:
    """One connection. `statuses` has the outcome of each call that has ended, by its position."""

    def __init__(self, gateway: Endpoint, timeout_s: float = HOUR_S, window: int = 2**30, reads: bool = True):
        """Connect. A stream gets `window` bytes at most, and without `reads`, the socket is never read."""
        self.received_bytes = Counter[int]()
        self.statuses: dict[int, int] = {}
        self.first_outcomes: dict[int, int] = {}  # OK once a call has had a response, even if its stream goes on
        self.count = 0
        self.is_going_away = self.is_broken = False
        self._fields = [("grpc-timeout", f"{int(timeout_s)}S")] + [("authorization", gateway.token)] * bool(
            gateway.token
        )
        host, _, port = gateway.endpoint.partition(":")
        self._socket = socket.create_connection((host, int(port)))
        setting = frames.SETTING.pack(frames.SETTING_WINDOW, window)
        self._sending = threading.Lock()
        self.send(frames.PREFACE + frame(frames.SETTINGS, 0, 0, setting) + _window_update(2**30))
        self._threads: list[threading.Thread] = []
        if reads:
            self._start(self._read)

    def _start(self, work: Callable[[], None]) -> None:
        self._threads.append(threading.Thread(target=work))
        self._threads[-1].start()

    def encode(self, calls: Iterable[tuple[Kind, int]], further: Sequence[Message] = ()) -> bytes:
        """Return the frames of more calls, each given as its kind and number. Each also sends `further` requests."""
        parts, previous, body = [], None, b""
        for kind, number in calls:
            (path, method), request = METHODS[kind.method], kind.request(number)
            if kind.is_json:
                fields = [(":method", "POST"), (":scheme", "http"), (":path", JSON_PATHS[id(method)])]
            else:
                fields = grpc_fields(path)
            if (kind, request) != previous:
                previous = kind, request
                body = b"".join(_body(method, one, kind.is_json) for one in (request, *further))
            block = b"".join(literal(name.encode(), value.encode()) for name, value in fields + self._fields)
            stream, size = 2 * self.count + 1, frames.FRAME_BYTES_MAX
            self.count += 1
            *chunks, last = [body[at : at + size] for at in range(0, len(body), size)]
            parts.append(frame(frames.HEADERS, frames.END_HEADERS, stream, block))
            parts += [frame(frames.DATA, 0, stream, chunk) for chunk in chunks]
            parts.append(frame(frames.DATA, 0 if kind.method in BIDIRECTIONAL else frames.END_STREAM, stream, last))
        return b"".join(parts)

    def send(self, data: bytes) -> None:
        with self._sending:
            self._socket.sendall(data)

    def send_in_background(self, data: bytes) -> None:
        """Send as much as the gateway takes. It stops reading from a client that does not read."""

        def send() -> None:
            with contextlib.suppress(OSError):
                self.send(data)

        self._start(send)

    def wait(self) -> list[int]:
        """Wait until each call is answered, and return their first outcomes."""
        eventually("all answers", lambda: self.is_broken or len(self.first_outcomes) == self.count)
        assert len(self.first_outcomes) == self.count, "the connection ended with unanswered calls"
        return [self.first_outcomes[position] for position in range(self.count)]

    def _read(self) -> None:
        decoder, unacknowledged_bytes = BlockDecoder(), 0
        with contextlib.suppress(OSError), self._socket.makefile("rb") as received:
            while len(header := received.read(frames.FRAME_HEADER.size)) == frames.FRAME_HEADER.size:
                high, low, kind, flags, stream = frames.FRAME_HEADER.unpack(header)
                payload, position = received.read(high << 8 | low), stream // 2
                if kind == frames.HEADERS:
                    fields = dict(decoder.decode(payload)[0])
                    if b"grpc-status" in fields or fields[b":status"] != b"200":
                        self.statuses[position] = int(fields.get(b"grpc-status") or fields[b":status"])
                elif kind == frames.RST_STREAM:
                    self.statuses.setdefault(position, RESET)
                elif kind == frames.GOAWAY:
                    self.is_going_away = True
                elif kind == frames.PING and not flags & frames.ACK:
                    self.send(frame(frames.PING, frames.ACK, 0, payload))
                elif kind == frames.DATA and (unacknowledged_bytes := unacknowledged_bytes + len(payload)) > 2**29:
                    self.send(_window_update(unacknowledged_bytes))
                    unacknowledged_bytes = 0
                if kind == frames.DATA:
                    self.received_bytes[position] += len(payload)
                if stream and (kind == frames.DATA or position in self.statuses):
                    self.first_outcomes.setdefault(position, self.statuses.get(position, OK))
        self.is_broken = True

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        self._socket.close()


def _body(method, request, is_json):
    if is_json:
        return json.dumps(to_json(method.request, request)).encode()
    return prefixed(encode(method.request, request))


def _window_update(size):
    return frame(frames.WINDOW_UPDATE, 0, 0, NUMBER.pack(size))

#!/usr/bin/env python3
"""Compares calls per second of food's gateway and etcd 3.5, with many concurrent calls on one connection, as in Go.

Each cell of its table shows the ratio to etcd and food's calls per second. "update" is the transaction with which
Kubernetes updates an object. etcd is taken from PATH. The systems take turns in each round.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import socket
import ssl
import statistics
import struct
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

sys.path[0:1] = [str(Path(__file__).resolve().parents[up]) for up in (1, 2)]

from bench import systems
from bench.go_headers import GoHeaders
from bench.grpc_client import DATA, HEADERS, PING, PREFACE, SETTINGS, WINDOW, WINDOW_UPDATE, encode
from bench.throughput import rotated
from support.certificates import issue
from support.daemons import Cluster
from support.gateways import Gateway
from support.waiting import eventually

FRAME_HEADER = struct.Struct(">LBL")  # length and type, flags, stream
PATHS = {kind: b"/etcdserverpb.KV/" + name for kind, name in (("get", b"Range"), ("put", b"Put"), ("update", b"Txn"))}
STAGES = (("get", 64, 100), ("get", 500, 100), ("put", 64, 100), ("put", 500, 100), ("update", 64, 2_048))
TLS_PORT = 23_795


class Setup(NamedTuple):
    members: int = 3
    at_primary: bool = True
    tls: bool = False


SETUPS = {
    "at the primary": Setup(),
    "at a backup": Setup(at_primary=False),
    "with TLS": Setup(tls=True),
    "two members": Setup(members=2),
}


class Load:
    """Concurrent calls on one connection. Each has its own key, and is repeated as soon as it completes."""

    def __init__(self, connection, calls, value_bytes):
        self._connection, self._value = connection, os.urandom(value_bytes)
        self._keys = [os.urandom(8).hex().encode() for _ in range(calls)]
        self._headers, self._stream, self._window, self._rest = GoHeaders(), -1, 65_535, b""
        self._responses = dict.fromkeys(self._keys, b"")  # the last one for each key
        self._plain = {("get", key): encode((1, key)) for key in self._keys}
        self._plain |= {("put", key): encode((1, key), (2, self._value)) for key in self._keys}
        self._branches = {
            key: encode((2, encode((2, self._plain["put", key]))), (3, encode((1, self._plain["get", key]))))
            for key in self._keys
        }
        connection.sendall(
            PREFACE + FRAME_HEADER.pack(SETTINGS, 0, 0) + FRAME_HEADER.pack(4 << 8 | WINDOW_UPDATE, 0, 0)
        )
        connection.sendall(WINDOW.to_bytes(4))

    def _request(self, kind, key):
        if kind != "update":
            return self._plain[kind, key]
        compare = b"\x10\x02\x1a%c%b\x30%b" % (len(key), key, _revision(self._responses[key]))
        return b"\x0a%c%b%b" % (len(compare), compare, self._branches[key])

    def run(self, kind, seconds):
        """Run calls of this kind for `seconds`, and return the calls per second."""
        due, in_flight, out, done, began = [*self._keys], {}, [], 0, time.monotonic()
        while due or in_flight:
            while due and self._window > len(self._value) + 200:
                key, block, self._stream = due.pop(), self._headers.block(PATHS[kind]), self._stream + 2
                request, in_flight[self._stream] = self._request(kind, key), key
                self._responses[key], self._window = b"", self._window - len(request) - 5
                out += FRAME_HEADER.pack(len(block) << 8 | HEADERS, 4, self._stream), block
                out += (
                    FRAME_HEADER.pack(len(request) + 5 << 8, 1, self._stream),
                    b"\0",
                    len(request).to_bytes(4),
                    request,
                )
            self._connection.sendall(b"".join(out))
            out.clear()
            completed = [*self._receive(in_flight, out)]
            for key in completed:
                self._check(kind, self._responses[key])
            done += len(completed)
            due += completed if time.monotonic() - began < seconds else ()
        return done / (time.monotonic() - began)

    def _receive(self, in_flight, out):
        """Receive data, and yield the keys whose calls have completed."""
        if not (more := self._connection.recv(1 << 18)):
            raise systems.BenchError("the server has closed the connection")
        data, at = self._rest + more, 0
        while len(data) - at >= FRAME_HEADER.size:
            first, flags, stream = FRAME_HEADER.unpack_from(data, at)
            kind, end = first & 0xFF, at + FRAME_HEADER.size + (first >> 8)
            if end > len(data):
                break
            payload, at = data[at + FRAME_HEADER.size : end], end
            if kind == DATA:
                self._responses[in_flight[stream]] += payload
            elif kind == HEADERS and flags & 1:
                yield in_flight.pop(stream)
            elif kind == WINDOW_UPDATE and not stream:
                self._window += int.from_bytes(payload)
            elif kind in (PING, SETTINGS) and not flags:
                out.append(
                    FRAME_HEADER.pack(8 << 8 | PING, 1, 0) + payload
                    if kind == PING
                    else FRAME_HEADER.pack(SETTINGS, 1, 0)
                )
        self._rest = data[at:]

    def _check(self, kind, response):
        expected = {"get": self._value, "put": b"", "update": b"\x10\x01"}[kind]
        if not response or expected not in response[7 + response[6] :][: 2 if kind == "update" else None]:
            raise systems.BenchError(f"unexpected response to a {kind}: {response[:100]!r}")


def _revision(response):
    """Return a response's revision as a varint: field 3 of the header, which follows gRPC's prefix."""
    at = 7
    while True:
        tag, begin = response[at], at + 1
        at = next(end for end in range(begin, begin + 10) if response[end] < 0x80) + 1
        if tag == 0x18:
            return response[begin:at]


class Etcd(systems.EtcdGrpc):
    def _start_member(self, number):
        address, client = self.addresses[number], f"http://{self.addresses[number]}:{self.port}"
        (files := self.directory / address).mkdir()
        issue(files, address)
        argv = ["etcd", *self._identity(number), "--logger=zap", "--log-level=error", "--client-cert-auth"]
        argv += [f"--cert-file={files}/node.pem", f"--key-file={files}/node.key", f"--trusted-ca-file={files}/ca.pem"]
        grpc = f"http://{address}:{self.port + 2},https://{address}:{TLS_PORT}"  # TLS is fastest on a port without HTTP
        argv += [
            f"--listen-client-urls={grpc}",
            f"--listen-client-http-urls={client}",
            f"--advertise-client-urls={client}",
        ]
        self._spawn(f"e{number}", [*argv, "--listen-peer-urls", self._peer(number)])


@contextlib.contextmanager
def etcd(setup, directory):
    """Start an etcd cluster. Yield the address, the port, and the directory of the certificates."""
    systems.SIZE = setup.members
    with Etcd(directory) as system:
        address = system.addresses[system.addresses.index(system._target().partition(":")[0]) - (not setup.at_primary)]
        yield address, TLS_PORT if setup.tls else system.port + 2, system.directory / address


@contextlib.contextmanager
def food(setup, directory):
    with Cluster(setup.members, port=25_100, log_level="warning", stores=directory) as cluster:
        cluster.promote("n1")
        node = cluster["n1" if setup.at_primary else "n2"]
        issue(directory, node.address)
        tls = [f"--cert={directory}/node.pem", f"--key={directory}/node.key", f"--ca={directory}/ca.pem"]
        options = [*tls, "--local=certificate"] if setup.tls else []
        with contextlib.closing(Gateway.beside(node, *options, port=TLS_PORT)):
            yield node.address, TLS_PORT, directory


def connect(address, port, files, tls):
    connection = eventually("it listens", lambda: _try_connect(address, port))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if not tls:
        return connection
    context = ssl.create_default_context(cafile=files / "ca.pem")
    context.load_cert_chain(files / "client.pem", files / "client.key")
    context.set_alpn_protocols(["h2"])
    return context.wrap_socket(connection, server_hostname=address)


def _try_connect(address, port):
    with contextlib.suppress(ConnectionRefusedError):
        return socket.create_connection((address, port), 60)
    return None


def rates(system, setup, seconds):
    with tempfile.TemporaryDirectory(prefix="food-bench-", dir="/var/tmp") as name, system(setup, Path(name)) as where:
        found = []
        for kind, calls, value_bytes in STAGES:
            with connect(*where, setup.tls) as connection:
                load = Load(connection, calls, value_bytes)
                load.run("put", 0)
                found.append(load.run(kind, seconds))
        return found


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.0)
    options = parser.parse_args()
    print("|  |", " | ".join(f"{kind}, {calls} calls" for kind, calls, _ in STAGES), "|")
    print("|---|" + "---:|" * len(STAGES))
    for name, setup in SETUPS.items():
        rounds = [
            {system: rates(system, setup, options.seconds) for system in rotated((food, etcd), number)}
            for number in range(options.rounds)
        ]
        cells = []
        for at in range(len(STAGES)):
            ratio = statistics.median(one[food][at] / one[etcd][at] for one in rounds)
            cells.append(f"**{ratio:.2f}** · {statistics.median(one[food][at] for one in rounds):,.0f}")
        print(f"| {name} |", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    main()

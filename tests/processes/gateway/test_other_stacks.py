"""Interoperability of the gateway's HTTP servers with third-party clients and proxies.

grpcio, grpc-js, nghttp and curl send the same requests to food and to etcd 3.5: directly, with TLS, and through nginx
and haproxy. The outcomes must match, except for those in GRPC_DIFFERENCES and HTTP_DIFFERENCES. An outcome includes
whether the request's key was stored, and food may report success only if it was.
"""

from __future__ import annotations

import contextlib
import gzip
import json
import re
import signal
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, product
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

import pytest
from processes.gateway import real_etcd, stacks
from processes.gateway.stacks import Route
from support.certificates import issue
from support.daemons import Cluster, promote_best
from support.gateways import Endpoint, Gateway, tls_options
from support.http2_wire import prefixed
from support.marks import only_long, only_release
from support.waiting import eventually

from food.gateway.proto.messages import SCHEMAS, decode, encode, to_json

pytestmark = only_long  # it starts thousands of clients
ROUTES = "direct", "tls", "nginx", "haproxy"
ROUNDS = count(1_000)
TRIES = 8
# Debian 12's etcd 3.4 responds differently to these, so food is checked against the status of 3.5.
AS_3_5 = {
    **dict.fromkeys(("put with gzip", "put 1 MB with gzip", "watch with gzip", "gRPC with gzip"), ("grpc", 0)),
    **dict.fromkeys(("/livez?verbose", "/readyz", "put in URL-safe base64", "put with an exponent"), 200),
    **dict.fromkeys(("lease twice by JSON", "txn with two operations in one"), 400),
    "/readyz/data_corruption": 200,
    "put 5 MB with gzip": ("grpc", 8),
    "gRPC with broken gzip": ("grpc", 13),
}


def on_routes(*clients):
    """Return test parameters for each client on each route.

    The long run uses one route per client, and skips grpc-js, which needs npm.
    """
    in_long = {("grpcio", "haproxy"), ("curl", "nginx"), ("curl-http2", "tls"), ("nghttp", "direct")}
    return [pytest.param(*pair, marks=() if pair in in_long else only_release) for pair in product(clients, ROUTES)]


class Side(NamedTuple):
    routes: dict[str, Route]
    directory: Path
    process: object  # food's daemon

    def call(self, path, **fields):
        return Endpoint(self.routes["direct"].http1).call(path, **fields)

    def has(self, key):
        return "kvs" in self.call("kv/range", key=key, keys_only=True)


def behind_proxies(stack, directory, direct, tls, process):
    host = direct.http1.partition(":")[0]
    checks = {
        "default": ("option httpchk", direct.http1),
        "http1": ("option httpchk GET /health", direct.http1),
        "http2": ("option httpchk GET /health", "TLS check-alpn h2"),
        "ready": ("option httpchk GET /readyz", "TLS check-alpn h2"),
    }
    eventually("the server is healthy", Endpoint(direct.http1).ready)
    nginx = stack.enter_context(stacks.nginx(directory, host, direct))
    haproxy = stack.enter_context(stacks.haproxy(directory, host, tls, checks))
    return Side(dict(zip(ROUTES, (direct, tls, nginx, haproxy), strict=True)), directory, process)


@pytest.fixture(scope="module")
def food(tmp_path_factory):
    directory = tmp_path_factory.mktemp("food")
    with Cluster(1, 20_740) as cluster, contextlib.ExitStack() as stack:
        node = promote_best(cluster)
        issue(directory, node.address)
        plain, with_tls = (
            stack.enter_context(contextlib.closing(Gateway.beside(node, *options, port=port))).endpoint
            for port, options in ((23_804, ()), (23_805, (*tls_options(directory), "--local=certificate")))
        )
        direct, tls = Route(plain, plain), Route(with_tls, with_tls, directory)
        eventually("TLS", lambda: stacks.curl(tls, directory, "GET", "/health", None, {})[0] == 200)
        yield behind_proxies(stack, directory, direct, tls, node.process)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    directory = tmp_path_factory.mktemp("etcd")
    issue(directory, real_etcd.HOST)
    direct, tls = Route(*[real_etcd.PLAIN] * 2), Route(*[real_etcd.WITH_TLS] * 2, directory)
    with real_etcd.running(directory, with_tls=True), contextlib.ExitStack() as stack:
        yield behind_proxies(stack, directory, direct, tls, None)


class Outcome(NamedTuple):
    status: object  # of HTTP, or ("grpc", code)
    content: object  # the responses, or etcd's error text
    stored: bool | None  # None: the request is not a write


def plain(found):
    """Strip the fields that vary between clusters and between rounds."""
    if type(found) is dict:
        varying = "cluster_id", "member_id", "raft_term", "revision", "create_revision", "mod_revision", "reason"
        return {name: plain(value) for name, value in found.items() if name not in varying}
    return [*map(plain, found)] if type(found) is list else found


def words(text):
    """Return an error's text if clients match on it, or "" if it is only meant for people."""
    return text if re.match("etcdserver: |election: |unknown service$", text) else ""


def compare(food, etcd, outcomes_of, differences):
    """Assert that food and etcd have the same outcomes.

    `differences` maps each excepted request to food's status.
    """
    number = next(ROUNDS)
    for side in (food, etcd):  # for a lock that is held
        for lease in (number, number + 1_000):
            assert "ID" in side.call("lease/grant", ID=lease, TTL=600)
        assert "key" in side.call("lock/lock", name=b"lock%d" % number, lease=number)
    with ThreadPoolExecutor() as threads:
        ours, theirs = threads.map(lambda side: outcomes_of(side, number), (food, etcd))
    faults = []
    is_3_4 = etcd.call("maintenance/status")["version"].startswith("3.4.")
    for name, our in ours.items():
        if is_3_4 and name in AS_3_5:
            theirs[name] = our._replace(status=AS_3_5[name])
        if name.endswith("until the deadline") and theirs[name].status == ("grpc", 2):
            # etcd says "unknown" if its own timer fires before the client's. food must say "deadline exceeded" anyway.
            theirs[name] = theirs[name]._replace(status=("grpc", 4))
        succeeded = our.status in (200, ("grpc", 0))
        as_listed = name in differences and our.status == differences[name]
        if our.stored not in (None, succeeded) or not (our == theirs[name] or as_listed):
            faults.append(f"{name}\n  food {our!s:.300}\n  etcd {theirs[name]!s:.300}")
    assert not faults, "\n".join(faults)
    return ours


# --- gRPC's libraries ---


class Call(NamedTuple):
    path: str
    schemas: str  # of the requests and the responses
    messages: list  # dicts, or bytes
    take: int | None = None  # responses of a stream
    compression: str = ""
    timeout_s: float = stacks.WAIT_S
    writes: bytes = b""

    def sent(self):
        schema = SCHEMAS[self.schemas.split()[0]]
        return [one if type(one) is bytes else encode(schema, one) for one in self.messages]

    def read(self, messages):
        schema = SCHEMAS[self.schemas.split()[1]]
        return plain([to_json(schema, decode(schema, message)) for message in messages])


def grpc_calls(number):
    keys = (b"%d/%d" % (number, at) for at in count(100))
    first, some = b"%d/100" % number, {"key": b"%d/" % number, "range_end": b"%d/102" % number}

    def put(more=b"", times=1, compression="", **fields):
        key = next(keys)
        sent = encode(SCHEMAS["PutRequest"], {"key": key, **fields}) + more
        take = None if times == 1 else 9
        return Call("/etcdserverpb.KV/Put", "PutRequest PutResponse", [sent] * times, take, compression, writes=key)

    kv, lease, election = "/etcdserverpb.KV/", "/etcdserverpb.Lease/", "/v3electionpb.Election/"
    health = partial(Call, schemas="HealthCheckRequest HealthCheckResponse")
    watch = partial(Call, "/etcdserverpb.Watch/Watch", "WatchRequest WatchResponse")
    leader = {"leader": {"name": b"none", "key": b"none/1", "rev": 1, "lease": 1}}
    lock = {"name": b"lock%d" % number, "lease": number + 1_000}
    return {
        "put": put(value=b"v"),
        "put 1 MB": put(value=bytes(range(256)) * 4_000),
        "put with gzip": put(value=b"v", compression="gzip"),
        "put 1 MB with gzip": put(value=bytes(1_000_000), compression="gzip"),
        "put with deflate": put(value=bytes(1_000), compression="deflate"),
        "put 1.7 MB": put(value=bytes(1_700_000)),
        "put 3 MB": put(value=bytes(3_000_000)),
        "put 5 MB with gzip": put(value=bytes(5_000_000), compression="gzip"),
        "put without its lease": put(lease=7),
        "put with unknown fields": put(bytes.fromhex("7801 7a0161 7d00000000 7b08017c")),
        "put with a wrong wire type": put(bytes.fromhex("1a0107")),
        "put that is cut off": put(bytes.fromhex("1205")),
        "put without a message": put(times=0),
        "put with two messages": put(times=2),
        "range": Call(kv + "Range", "RangeRequest RangeResponse", [some]),
        "range without a key": Call(kv + "Range", "RangeRequest RangeResponse", [{}]),
        "range in the future": Call(kv + "Range", "RangeRequest RangeResponse", [{"key": first, "revision": 2**40}]),
        "txn": Call(kv + "Txn", "TxnRequest TxnResponse", [{"success": [{"request_range": {"key": first}}]}]),
        "watch": watch([{"create_request": {"key": first, "start_revision": 1}}], 2),
        "watch with gzip": watch([{"create_request": {"key": first, "start_revision": 1}}], 2, "gzip"),
        "watch until the deadline": watch([{"create_request": {"key": b"quiet"}}], 2, timeout_s=0.3),
        "keep alive": Call(lease + "LeaseKeepAlive", "LeaseRequest LeaseKeepAliveResponse", [{"ID": number}] * 3, 3),
        "lease twice": Call(lease + "LeaseGrant", "LeaseGrantRequest HeaderOnly", [{"ID": number, "TTL": 9}]),
        "lock until the deadline": Call("/v3lockpb.Lock/Lock", "LockRequest LockResponse", [lock], timeout_s=0.3),
        "resign without leading": Call(election + "Resign", "ResignRequest HeaderOnly", [leader]),
        "proclaim without leading": Call(election + "Proclaim", "ProclaimRequest HeaderOnly", [leader]),
        "health": health("/grpc.health.v1.Health/Check", messages=[{}]),
        "health of a service": health("/grpc.health.v1.Health/Check", messages=[{"service": "a"}]),
        "health watch": health("/grpc.health.v1.Health/Watch", messages=[{}], take=1),
        "health watch of a service": health("/grpc.health.v1.Health/Watch", messages=[{"service": "a"}], take=1),
        "unknown call": Call(kv + "Unknown", "Empty Empty", [{}]),
    }


# food's status. The comment says what Debian 13's build of etcd 3.5.16 does.
GRPC_DIFFERENCES = {
    "put 3 MB": ("grpc", 3),  # 8, for any request of 2 to 4 MiB
    "put without a message": ("grpc", 12),  # 2
    "put with two messages": ("grpc", 12),  # executes the first
}


@pytest.mark.parametrize(("library", "route"), on_routes("grpcio", "grpc-js"))
def test_grpc_libraries_get_the_same_outcomes_as_from_etcd(food, etcd, library, route):
    client = stacks.grpc_js if library == "grpc-js" else stacks.grpcio

    def outcomes_of(side, number):
        calls, found = grpc_calls(number), {}
        listed = [
            call._asdict() | {"messages": [one.hex() for one in call.sent()], "writes": ""} for call in calls.values()
        ]
        answers = client(side.routes[route], json.dumps(listed).encode())
        for (name, call), (code, text, messages) in zip(calls.items(), answers, strict=True):
            content = words(text) if code else call.read(map(bytes.fromhex, messages))
            found[name] = Outcome(("grpc", code), content, side.has(call.writes) if call.writes else None)
        return found

    ours = compare(food, etcd, outcomes_of, GRPC_DIFFERENCES)
    # Two identical failures would prove nothing.
    assert ours["put 1 MB with gzip"].stored and len(ours["watch"].content) == 2


# --- Programs for HTTP ---


class Request(NamedTuple):
    verb: str
    path: str
    body: bytes | None = None
    headers: dict = {}  # noqa: RUF012 - nobody changes it
    writes: bytes = b""
    shown: bool = True  # its answer is compared, and not only the status


def http_requests(number, version):
    keys = (b"%d/%d?>" % (number, at) for at in count(100))

    def put(more="", shape=bytes.decode, verb="POST", path="/v3/kv/put", headers=None):
        key = next(keys)
        return Request(verb, path, f'{{"key": "{shape(b64encode(key))}"{more}}}'.encode(), headers or {}, key)

    def by_grpc(shape=prefixed, verb="POST", **headers):
        key, headers = next(keys), {name.replace("_", "-"): value for name, value in headers.items()}
        headers = {"content-type": "application/grpc", "te": "trailers"} | headers
        return Request(
            verb, "/etcdserverpb.KV/Put", shape(encode(SCHEMAS["PutRequest"], {"key": key})), headers, key, False
        )

    first, soon = b64encode(b"%d/101?>" % number), {"grpc-timeout": "300m"}
    lock = b'{"name": "%b", "lease": %d}' % (b64encode(b"lock%d" % number), number + 1_000)
    found = {
        "put": put(),
        "put 100 kB": put(f', "value": "{"AAAA" * 33_000}"'),
        "put with a deadline": put(headers={"grpc-timeout": "1M"}),
        "put with a broken deadline": put(headers={"grpc-timeout": "soon"}),
        "put after 100 Continue": put(headers={"expect": "100-continue"}),
        "put by PUT": put(verb="PUT"),
        "put at another path": put(path="/kv/put"),
        "put at /v3beta": put(path="/v3beta/kv/put"),
        "put from a web page": put(headers={"origin": "https://page.example"}),
        "put in URL-safe base64": put(shape=lambda text: text.decode().replace("/", "_").replace("+", "-").strip("=")),
        "put with unknown fields": put(', "colour": 1, "prevKv": true'),
        "put with an exponent": put(f', "lease": {number}0e-1'),
        **{f"put with the lease {given}": put(f', "lease": {given}') for given in (7, 0.5, "true", 2**63, '"0_0"')},
        "put that is no JSON": put(","),
        "put of two messages": put('} {"key": "YQ=="'),
        "range": Request("POST", "/v3/kv/range", b'{"key": "%b"}' % first),
        "range with an unknown order": Request("POST", "/v3/kv/range", b'{"key": "bm8=", "sort_order": "down"}'),
        "range by GET": Request("GET", "/v3/kv/range"),
        "range without a body": Request("POST", "/v3/kv/range", b""),
        "txn with two operations in one": Request(
            "POST", "/v3/kv/txn", b'{"success": [{"request_range": {"key": "YQ=="}, "request_txn": {}}]}'
        ),
        "lease twice by JSON": Request("POST", "/v3/lease/grant", b'{"ID": %d, "TTL": 9}' % number),
        "keep alive": Request("POST", "/v3/lease/keepalive", b'{"ID": %d}' % number * 2),
        "lock until the deadline": Request("POST", "/v3/lock/lock", lock, soon),
        "unknown call": Request("POST", "/v3/kv/unknown", b"{}"),
        **{
            page: Request("GET", page) for page in ("/health", "/health?serializable=true", "/livez?verbose", "/readyz")
        },
        **{
            page: Request("GET", page, shown=False) for page in ("/version", "/metrics", "/", "/readyz/data_corruption")
        },
        **{f"{verb} /health": Request(verb, "/health") for verb in ("OPTIONS", "HEAD", "DELETE")},
        "gRPC": by_grpc(),
    }
    if version == 1:
        return found | {"put in chunks": put(headers={"transfer-encoding": "chunked"})}
    return found | {
        "gRPC with gzip": by_grpc(lambda message: prefixed(gzip.compress(message), 1), grpc_encoding="gzip"),
        "gRPC with broken gzip": by_grpc(partial(prefixed, compressed=1), grpc_encoding="gzip"),
        "gRPC with an unnamed compression": by_grpc(partial(prefixed, compressed=1)),
        "gRPC with snappy": by_grpc(partial(prefixed, compressed=1), grpc_encoding="snappy"),
        "gRPC that is cut off": by_grpc(lambda message: prefixed(message + b"\x20\1")[:-2]),
        "gRPC with a broken deadline": by_grpc(grpc_timeout="soon"),
        "gRPC with +proto": by_grpc(content_type="application/grpc+proto"),
        "gRPC with another content type": by_grpc(content_type="text/plain"),
    }


# As in GRPC_DIFFERENCES. A plain number is an HTTP status.
HTTP_DIFFERENCES = {
    "put by PUT": 405,  # 501
    "range by GET": 405,  # 501
    "put from a web page": 403,  # serves it
    "put of two messages": 400,  # executes the first
    "unknown call": 501,  # 404
    "range with an unknown order": 400,  # ignores the order
    "HEAD /health": 200,  # 405
    "gRPC": 415,  # 404. This is a gRPC path over HTTP/1
    "gRPC with another content type": 415,  # 404, or 415 over HTTP/2 without TLS
    "gRPC with a broken deadline": ("grpc", 13),  # 13, or 400 with TLS
    "gRPC that is cut off": ("grpc", 13),  # 2
}
CLIENTS = {"curl": (stacks.curl, 1), "curl-http2": (stacks.curl_http2, 2), "nghttp": (stacks.nghttp, 2)}


def outcome_of(request, status, headers, body):
    if "grpc-status" in headers:
        return ("grpc", int(headers["grpc-status"])), words(unquote(headers.get("grpc-message", "")))
    if status == 200 and headers.get("content-type", "").startswith("application/grpc"):
        return 0, ""  # the trailers were lost
    if not request.shown:
        return status, ""
    lines = [json.loads(line) if line.startswith(b"{") else line for line in body.splitlines()]
    if status == 200:
        return status, plain(lines)
    return status, words(lines[0].get("message", "")) if lines and type(lines[0]) is dict else ""


@pytest.mark.parametrize(("program", "route"), on_routes(*CLIENTS))
def test_http_clients_get_the_same_outcomes_as_from_etcd(food, etcd, program, route):
    client, version = CLIENTS[program]

    def outcomes_of(side, number):
        found = {}
        for name, request in http_requests(number, version).items():
            # Without TLS, etcd takes only gRPC by HTTP/2. So there food must answer as etcd does with TLS.
            way = "tls" if (side, route, version) == (etcd, "direct", 2) and "gRPC" not in name else route
            # etcd and the proxies reset a stream that they reject by its headers before its body arrives. Clients may
            # then lose the error. food itself must not cause that.
            for _ in range(1 if side is food and route in ("direct", "tls") else TRIES):
                status, content = outcome_of(request, *client(side.routes[way], side.directory, *request[:4]))
                stored = side.has(request.writes) if request.writes else None
                if stored or status not in (0, 502):
                    break
            found[name] = Outcome(status, content, stored)
        return found

    ours = compare(food, etcd, outcomes_of, HTTP_DIFFERENCES)
    assert ours["put"].stored and ours["lock until the deadline"].status == 504
    assert len(ours["range"].content[0]["kvs"][0]["value"]) == 132_000


def test_haproxy_removes_a_node_while_its_daemon_is_paused(food, etcd):
    def says(side, status, checks=("default", "http1", "http2", "ready")):
        def agree():
            return {stacks.haproxy_checks(side.directory)[check] for check in checks} == {status}

        eventually(f"the status {status}", agree)

    says(etcd, "200", ("default", "http1", "http2"))  # 3.4 has no /readyz
    says(food, "200")
    food.process.send_signal(signal.SIGSTOP)
    try:
        says(food, "503")
    finally:
        food.process.send_signal(signal.SIGCONT)
    says(food, "200")

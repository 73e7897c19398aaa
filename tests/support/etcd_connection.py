"""A gRPC connection that sends the etcd model's requests. It needs grpcio, which only the system's Python has."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import grpc
from support import etcd_requests
from support.certificates import SHARED_ADDRESS
from support.etcd_history import Compact, Error, Grant, Renew, Request, Revoke
from support.etcd_model import Delete, Put, Range, Result, Txn

from food.gateway.proto.messages import SCHEMAS, Message, decode, encode, from_json, to_json

METHODS = {  # the path, and the schemas of the request and the response
    Put: ("KV/Put", "PutRequest", "PutResponse"),
    Delete: ("KV/DeleteRange", "DeleteRangeRequest", "DeleteRangeResponse"),
    Range: ("KV/Range", "RangeRequest", "RangeResponse"),
    Txn: ("KV/Txn", "TxnRequest", "TxnResponse"),
    Compact: ("KV/Compact", "CompactionRequest", "HeaderOnly"),
    Grant: ("Lease/LeaseGrant", "LeaseGrantRequest", "LeaseGrantResponse"),
    Renew: ("Lease/LeaseKeepAlive", "LeaseRequest", "LeaseKeepAliveResponse"),  # a stream of one message
    Revoke: ("Lease/LeaseRevoke", "LeaseRequest", "HeaderOnly"),
}
OPTIONS = {
    "grpc.enable_http_proxy": 0,
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.max_reconnect_backoff_ms": 500,
    # Only pings show that a node has lost power. A paused gateway must not look the same.
    "grpc.keepalive_time_ms": 2_000,
    "grpc.keepalive_timeout_ms": 6_000,
    "grpc.http2.max_pings_without_data": 0,
}


class Connection:
    """The channel to one node. With `certificates`, the directory of support.certificates, it uses TLS."""

    def __init__(self, endpoint: str, certificates: Path | None):
        self.endpoint = endpoint
        if certificates:
            files = ((certificates / name).read_bytes() for name in ("ca.pem", "client.key", "client.pem"))
            options = OPTIONS | {"grpc.ssl_target_name_override": SHARED_ADDRESS}
            self.channel = grpc.aio.secure_channel(endpoint, grpc.ssl_channel_credentials(*files), [*options.items()])
        else:
            self.channel = grpc.aio.insecure_channel(endpoint, [*OPTIONS.items()])
        self._methods = {
            kind: self.channel.unary_unary(f"/etcdserverpb.{path}") for kind, (path, *_) in METHODS.items()
        }
        self.open_watch_stream = self.channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=partial(encode, SCHEMAS["WatchRequest"]),
            response_deserializer=partial(decode, SCHEMAS["WatchResponse"]),
        )

    @property
    def is_down(self) -> bool:
        return self.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE

    async def call(self, request: Request, timeout_s: float, is_serializable: bool) -> Result | Error:
        _, request_name, response_name = METHODS[type(request)]
        message = from_json(SCHEMAS[request_name], fields_of(request) | {"serializable": is_serializable})
        try:
            data = await self._methods[type(request)](encode(SCHEMAS[request_name], message), timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            return Error(error.code().value[0], error.details() or "")
        response = decode(SCHEMAS[response_name], data)
        if isinstance(request, Grant | Renew):
            return Result(response["header"]["revision"], total=response["TTL"])
        return etcd_requests.read(to_json(SCHEMAS[response_name], response))


def fields_of(request: Request) -> Message:
    """Return a request as in etcd's JSON API."""
    match request:
        case Compact(revision):
            return {"revision": revision}
        case Grant(lease, ttl_s):
            return {"ID": lease, "TTL": ttl_s}
        case Renew(lease) | Revoke(lease):
            return {"ID": lease}
    return etcd_requests.written(request)

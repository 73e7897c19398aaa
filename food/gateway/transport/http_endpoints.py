"""The HTTP endpoints /version, /metrics and those of health.py, and the errors for requests that match nothing."""

from __future__ import annotations

from food.gateway.api import Api
from food.gateway.backend.identity import MINOR_VERSION, VERSION
from food.gateway.proto.headers import RequestHeaders
from food.gateway.proto.responses import JSON, TEXT, Response, encode_json, text
from food.gateway.services import health
from food.gateway.transport.peer import Peer

METRICS = "text/plain; version=0.0.4; charset=utf-8"
NO_METRICS = "/metrics needs the module prometheus_client: install python3-prometheus-client, restart food"
NOT_GRPC = "this is a gRPC path: it needs POST over HTTP/2, with the content type application/grpc"
NO_V2 = "food: etcd's API v2 is not served: use a client for API v3, such as vip-manager 3, or set ETCDCTL_API=3"
PATHS = ("/version", "/metrics", *health.PATHS)


async def handle_request(api: Api, peer: Peer, headers: RequestHeaders) -> Response:
    """Return the response to a request that is not an API call. For HEAD, the server omits the body."""
    is_endpoint = headers.path in PATHS
    if headers.verb == "OPTIONS":  # for any path: this is haproxy's default health check
        status = 200 if health.is_alive(api.identity) else 503
        return Response(status, TEXT, b"", "GET, HEAD, OPTIONS" if is_endpoint else "POST, OPTIONS")
    if headers.path in api.by_path:  # the gRPC protocol requires 415, so that no client mistakes this for a success
        return text(415, NOT_GRPC) if headers.verb == "POST" else text(405, NOT_GRPC, "POST, OPTIONS")
    if headers.call in api.by_json_path:
        return text(405, "an API call needs the method POST", "POST, OPTIONS")
    if headers.path == "/v2" or headers.path.startswith("/v2/"):
        # v2 clients print an error only in this JSON form. It has no errorCode, so none takes it for a missing key.
        return Response(404, JSON, encode_json({"message": NO_V2, "cause": "API v2"}))
    if not is_endpoint:
        return text(404, "404 page not found")
    if headers.verb not in ("GET", "HEAD"):
        return text(405, "this endpoint needs the method GET", "GET, HEAD, OPTIONS")
    if headers.path == "/version":
        versions = {"etcdserver": VERSION, "etcdcluster": MINOR_VERSION, "storage": MINOR_VERSION}
        return Response(200, JSON, encode_json(versions))
    if headers.path == "/metrics":
        api.begin_call("", peer)
        await api.refuse_if_revoked()
        return Response(200, METRICS, await api.metrics.render()) if api.metrics else text(404, NO_METRICS)
    return health.http_response(api.identity, headers.path, headers.query)

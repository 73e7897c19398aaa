"""The pages /version, /metrics and those of health.py; and the answers to requests that are neither page nor call."""

from __future__ import annotations

from food.gateway.api import Api
from food.gateway.backend.identity import VERSION
from food.gateway.proto.headers import RequestHeaders
from food.gateway.proto.responses import JSON, TEXT, Response, encode_json, text
from food.gateway.services import health

METRICS = "text/plain; version=0.0.4; charset=utf-8"
NO_METRICS = "/metrics needs the module prometheus_client: install python3-prometheus-client, restart food"
NOT_GRPC = "this path is gRPC's: it needs POST over HTTP/2, with the content type application/grpc"
NO_V2 = "food: etcd's API v2 is not served: use a client for API v3, such as vip-manager 3, or set ETCDCTL_API=3"
PATHS = ("/version", "/metrics", *health.PATHS)


async def handle_request(api: Api, head: RequestHeaders) -> Response:
    """The server leaves out the body if the method is HEAD."""
    is_page = head.path in PATHS
    if head.verb == "OPTIONS":  # of any path. That is haproxy's health check unless it is given another one
        status = 200 if health.is_alive(api.identity) else 503
        return Response(status, TEXT, b"", "GET, HEAD, OPTIONS" if is_page else "POST, OPTIONS")
    if head.path in api.by_path:  # gRPC's protocol asks for 415, so that nobody takes the answer for a success
        return text(415, NOT_GRPC) if head.verb == "POST" else text(405, NOT_GRPC, "POST, OPTIONS")
    if head.call in api.by_json_path:
        return text(405, "a call needs the method POST", "POST, OPTIONS")
    if head.path == "/v2" or head.path.startswith("/v2/"):
        # v2 clients print an error only in this JSON form. It has no errorCode, so none takes it for a missing key.
        return Response(404, JSON, encode_json({"message": NO_V2, "cause": "API v2"}))
    if not is_page:
        return text(404, "404 page not found")
    if head.verb not in ("GET", "HEAD"):
        return text(405, "a page needs the method GET", "GET, HEAD, OPTIONS")
    if head.path == "/version":
        return Response(
            200, JSON, encode_json({"etcdserver": VERSION, "etcdcluster": VERSION.rpartition(".")[0] + ".0"})
        )
    if head.path == "/metrics":
        return Response(200, METRICS, await api.metrics.render()) if api.metrics else text(404, NO_METRICS)
    return health.http_response(api.identity, head.path, head.query)

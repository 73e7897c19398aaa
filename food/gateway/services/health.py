"""Health checks for load balancers and probes: /health, /livez, /readyz, and the gRPC health service.

All use the daemon's last polled status, so a check costs the daemon nothing and never waits for a hung daemon.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from urllib.parse import parse_qs

from food.client.status import NodeStatus
from food.conditions.catalog import Code
from food.gateway.backend.identity import Identity, is_ready, lacks_space
from food.gateway.proto.errors import NOT_FOUND, refuse_if
from food.gateway.proto.messages import Message
from food.gateway.proto.responses import JSON, Response, encode_json, text

SERVING, NOT_SERVING, SERVICE_UNKNOWN = 1, 2, 3
NO_SERVICE = NOT_FOUND, "unknown service"  # as in etcd, only the server as a whole has a state; its name is ""
NO_DAEMON, NO_PRIMARY = "this node's daemon does not answer", "this node reaches no primary"
IMPORTING = "foodctl restore is unfinished"
LEARNER = "this node is a learner"
CORRUPTION_CODES = Code.DIVERGED, Code.DIVERGED_EARLIER, Code.MEMORY_DAMAGED
# etcd's names
LOCAL, CLUSTER, CORRUPTION, NON_LEARNER = "serializable_read", "linearizable_read", "data_corruption", "non_learner"
CHECKS = {"/livez": (LOCAL,), "/readyz": (CORRUPTION, LOCAL, CLUSTER)}
CHECKS |= {f"{path}/{name}": (name,) for path, names in CHECKS.items() for name in names}
# Unlike etcd's learners, food's serve every call, so /readyz must not take them out of a load balancer.
CHECKS[f"/readyz/{NON_LEARNER}"] = (NON_LEARNER,)
PATHS = ("/health", *CHECKS)


def is_alive(identity: Identity) -> bool:
    return identity.serving_status.node is not None


def _failure(identity: Identity, check: str) -> str:
    """Return why the named health check fails, or "" if it passes.

    "serializable_read" needs only a responding local daemon. "linearizable_read" also needs a reachable primary and no
    unfinished import.
    """
    if not is_alive(identity):
        return NO_DAEMON
    status = identity.serving_status
    if check == CORRUPTION:
        return f"alarm activated: CORRUPT: {status.why}" if status.why_code in CORRUPTION_CODES else ""
    if check == NON_LEARNER:
        is_member = any(member.voting or member.away for member in status.members if member.store == status.store)
        return "" if is_member else LEARNER
    if check == LOCAL or is_ready(status):
        return ""
    return IMPORTING if status.importing else NO_PRIMARY


def http_response(identity: Identity, path: str, query: str) -> Response:
    options = parse_qs(query, keep_blank_values=True)
    excluded = options.get("exclude", ())  # alarms or checks that the client wants to ignore
    if path == "/health":
        local = options.get("serializable") == ["true"]
        status = identity.serving_status
        failure = _failure(identity, LOCAL) if local else _failure(identity, CLUSTER) or status.writes_wait
        if lacks_space(status) and "NOSPACE" not in excluded:
            failure = "ALARM NOSPACE"
        found = {"health": "false", "reason": failure} if failure else {"health": "true"}
        return Response(503 if failure else 200, JSON, encode_json(found | _takeover_fields(identity.status)))
    failures = {name: _failure(identity, name) for name in CHECKS[path] if name not in excluded}
    lines = [f"[-]{name} failed: {failure}" if failure else f"[+]{name} ok" for name, failure in failures.items()]
    if any(failures.values()):
        return text(503, "\n".join(lines))
    return text(200, "\n".join([*lines, "ok"]) if "verbose" in options else "ok")


def _takeover_fields(status: NodeStatus) -> dict[str, str]:
    """Return the further fields of /health on a primary with the parameter takeover_ms. They never fail the check."""
    if status.takeover_ready is None:
        return {}
    return {"takeover_ready": str(status.takeover_ready).lower(), "interim": str(bool(status.interim)).lower()}


def _state(identity: Identity) -> int:
    """Return the gRPC health status: SERVING if this node can serve linearizable reads, else NOT_SERVING.

    A full store still counts as serving: a client that dropped the node could not delete keys to free space.
    """
    return NOT_SERVING if _failure(identity, CLUSTER) else SERVING


async def check(identity: Identity, request: Message) -> Message:
    refuse_if(request["service"], NO_SERVICE)
    return {"status": _state(identity)}


async def watch(identity: Identity, requests: AsyncIterator[Message]) -> AsyncGenerator[Message, None]:
    """Handle Health.Watch: yield the serving status now, and again whenever it changes."""
    request, last_sent = await anext(requests), None
    while True:
        state = SERVICE_UNKNOWN if request["service"] else _state(identity)
        if state == last_sent:
            await identity.wait_for_health_change()
        else:
            last_sent = state
            yield {"status": state}

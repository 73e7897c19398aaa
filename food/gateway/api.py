"""The routing table that maps each gRPC and JSON method of etcd's API to its handler."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from importlib.util import find_spec
from inspect import isasyncgenfunction
from typing import cast

from food.gateway.backend.connectivity import Connectivity
from food.gateway.backend.daemons import Cancel, Daemons
from food.gateway.backend.identity import Identity, UrlOf
from food.gateway.memory.budget import Budget
from food.gateway.memory.request_buffers import BYTES_MAX as REQUEST_BUFFER_BYTES_MAX
from food.gateway.memory.request_buffers import RequestBuffers
from food.gateway.memory.streams import StreamMemory
from food.gateway.proto.errors import NO_LEADER, UNIMPLEMENTED, EtcdError, refuse_if
from food.gateway.proto.headers import RequestHeaders
from food.gateway.proto.messages import SCHEMAS, Message, Schema
from food.gateway.proto.methods import BIDIRECTIONAL, WAITING, grpc_name
from food.gateway.reports import Refusals
from food.gateway.scheduler import Scheduler
from food.gateway.services import health
from food.gateway.services.auth.logins import Logins
from food.gateway.services.auth.service import Auth
from food.gateway.services.fast_path import Done, FastPath, Start
from food.gateway.services.kv import Kv
from food.gateway.services.leases import Leases
from food.gateway.services.locks import Locks
from food.gateway.services.maintenance import Maintenance
from food.gateway.services.range_selection import LARGE_KEYS
from food.gateway.services.range_stream import RangeStream
from food.gateway.services.snapshots import Snapshots
from food.gateway.services.watch.service import Watches
from food.shared.host import memory
from food.shared.limits import Limit, LimitUsage

HAS_METRICS = find_spec("prometheus_client") is not None
if HAS_METRICS:
    from food.gateway.services.metrics import Metrics

Unary = Callable[[Message], Awaitable[Message]]
Streaming = Callable[[AsyncIterator[Message]], AsyncGenerator[Message, None]]
Handler = Unary | Streaming

# Hints for unsupported methods, keyed by a substring of the gRPC or JSON path.
ALTERNATIVES = {
    "leader": "`foodctl switchover` or `pcs resource move` moves the primary",
    "/member": "`foodctl member` changes the member list",
}
# The access that a call requires when authentication is enabled. The daemons authorize most calls themselves, based on
# the keys and leases in the request.
BY_DAEMONS, ANYBODY, USER, ROOT = "", "anybody", "log in", "administer"
REQUIRED_ACCESS = {
    **dict.fromkeys(("KV", "Watch", "Lease", "Lock", "Election", "Auth"), BY_DAEMONS),
    **dict.fromkeys(("Cluster/MemberList", "Maintenance/Alarm"), USER),
    **dict.fromkeys(("Auth/Authenticate", "Auth/AuthStatus", "Maintenance/Status"), ANYBODY),
    **dict.fromkeys(("Maintenance/Hash", "Maintenance/Defragment"), ROOT),
    **dict.fromkeys(("Maintenance/HashKV", "Maintenance/Snapshot"), BY_DAEMONS),
}
MONITORING_BUFFER_BYTES_MAX = 4 * 1024 * 1024
RANGE_STREAM = "KV/RangeStream - RangeRequest RangeStreamResponse"  # as in etcd, it has no JSON path
MEMBER_LIST = "Cluster/MemberList cluster/member/list Empty MemberListResponse"


@dataclass(slots=True)
class Method:
    """One API method: its message schemas and its unary or streaming handler."""

    request: Schema
    response: Schema
    unary: Unary | None = None
    streaming: Streaming | None = None
    server_streaming: bool = False  # only its responses are a stream
    waits: bool = False
    scope: Callable[[], AbstractAsyncContextManager[None]] = nullcontext  # context for running the stream
    leader_variant: Method | None = None  # used instead if the client sends `hasleader`
    fast_path: Start | None = None  # gRPC tries this before `unary`
    count: Callable[[int, float], None] | None = None  # records a call that does not reach `unary`
    name: str = ""  # such as "KV/Put"

    def for_request(self, headers: RequestHeaders) -> Method:
        return self.leader_variant if headers.needs_leader and self.leader_variant else self


async def convert_response(convert: Callable[[Schema, Message], bytes], schema: Schema, response: Message) -> bytes:
    """Encode a response with `convert`, in a thread if it contains many keys.

    The guardian (the gateway's supervisor) kills a gateway whose event loop stalls.
    """
    if _count_keys(response) < LARGE_KEYS:
        return convert(schema, response)
    return await asyncio.to_thread(convert, schema, response)


def _count_keys(response: Message) -> int:
    """Return the number of keys in a response, including those in its nested responses."""
    count = len(response.get("kvs") or response.get("prev_kvs") or ())
    for op in response.get("responses", ()):
        if "response_put" not in op:
            count += sum(map(_count_keys, op.values()))
    return count


class Services:
    """The service objects that handle API calls, shared by all listeners."""

    def __init__(self, daemons: Daemons, identity: Identity):
        self.identity = identity
        self.kv = Kv(daemons, identity)
        self.fast_path = FastPath(daemons, identity, self.kv)
        self.refusals = Refusals()
        self.budget = Budget(memory.limits(), lambda: identity.status.resident_bytes or 0)
        self.stream_memory = StreamMemory(self.budget.bytes_max, self.refusals.add)
        self.range_stream = RangeStream(daemons, identity, self.kv, self.stream_memory.copies)
        self.leases = Leases(daemons, identity, self.stream_memory)
        self.watches = Watches(daemons, identity, self.stream_memory)
        self.locks = Locks(self.kv, self.leases, self.watches, identity.connectivity)
        self.maintenance = Maintenance(daemons, identity)
        self.request_buffers = RequestBuffers(min(REQUEST_BUFFER_BYTES_MAX, self.budget.bytes_max))
        self.scheduler = Scheduler(self.request_buffers)
        self.logins = Logins(daemons, identity, self.refusals)
        self.auth = Auth(daemons, identity, self.logins)
        self.snapshots = Snapshots(daemons, identity, self.logins)
        self.expiries: dict[str, tuple[int, int]] = {}  # of the loaded certificates; see tls.expiries
        self.limit_usages: dict[Limit, LimitUsage] = {}  # the latest sample; see limits.py
        self.metrics: Metrics | None = None
        if HAS_METRICS:
            self.metrics = Metrics(daemons, identity)
            self.metrics.refusals, self.metrics.expiries = self.refusals.counts, self.expiries
            self.metrics.limit_usages = self.limit_usages


class Api:
    """The table of etcd API methods and their handlers that one group of listening sockets serves.

    `url_of` returns the URL at which these sockets' clients reach a given node. If it is None, the table is empty and
    only /metrics and the health endpoints are served. That variant is for metrics_port and for refused clients.

    `down_url_of` returns the URL of a member that is down, if `url_of` has none. Only gRPC clients get it.
    """

    def __init__(self, services: Services, url_of: UrlOf | None, down_url_of: UrlOf | None = None):
        self.identity = identity = services.identity
        self.metrics, self.request_buffers, self.budget = services.metrics, services.request_buffers, services.budget
        self.begin_call, self.caller = services.logins.begin_call, services.logins.caller
        self.refuse_if_revoked = services.logins.refuse_if_revoked
        self.scheduler, self.stream_memory = services.scheduler, services.stream_memory
        self.connections = 0
        kv, leases, watches, locks, auth = services.kv, services.leases, services.watches, services.locks, services.auth
        self.by_path: dict[str, Method] = {}  # by gRPC path
        self.by_json_path: dict[str, Method] = {}  # without the /v3/
        if url_of is None:
            # A separate limit, so that unadmitted clients cannot use up the others' buffers.
            self.request_buffers = RequestBuffers(MONITORING_BUFFER_BYTES_MAX)
            return
        table: dict[str, Handler] = {  # gRPC's name, JSON's path, request, response
            "KV/Range kv/range RangeRequest RangeResponse": kv.range,
            "KV/Put kv/put PutRequest PutResponse": kv.put,
            "KV/DeleteRange kv/deleterange DeleteRangeRequest DeleteRangeResponse": kv.delete_range,
            "KV/Txn kv/txn TxnRequest TxnResponse": kv.txn,
            "KV/Compact kv/compaction CompactionRequest HeaderOnly": kv.compact,
            "Watch/Watch watch WatchRequest WatchResponse": watches.watch,
            "Lease/LeaseGrant lease/grant LeaseGrantRequest LeaseGrantResponse": leases.grant,
            "Lease/LeaseRevoke lease/revoke LeaseRequest HeaderOnly": leases.revoke,
            "Lease/LeaseKeepAlive lease/keepalive LeaseRequest LeaseKeepAliveResponse": leases.keep_alive,
            "Lease/LeaseTimeToLive lease/timetolive LeaseRequest LeaseTimeToLiveResponse": leases.time_to_live,
            "Lease/LeaseLeases lease/leases Empty LeaseLeasesResponse": leases.all,
            MEMBER_LIST: partial(identity.members, url_of),
            "Maintenance/Status maintenance/status Empty StatusResponse": identity.describe,
            "Maintenance/Alarm maintenance/alarm AlarmRequest AlarmResponse": identity.alarms,
            "Maintenance/Hash maintenance/hash Empty HashResponse": identity.hash,
            "Maintenance/HashKV maintenance/hashkv HashKVRequest HashKVResponse": services.maintenance.hash_kv,
            "Maintenance/Defragment maintenance/defragment Empty HeaderOnly": services.maintenance.defragment,
            "Maintenance/Snapshot maintenance/snapshot Empty SnapshotResponse": services.snapshots.snapshot,
            "Auth/Authenticate auth/authenticate AuthenticateRequest AuthenticateResponse": (
                services.logins.authenticate
            ),
            "Auth/AuthEnable auth/enable Empty HeaderOnly": auth.enable,
            "Auth/AuthDisable auth/disable Empty HeaderOnly": auth.disable,
            "Auth/AuthStatus auth/status Empty AuthStatusResponse": auth.status,
            "Auth/UserAdd auth/user/add UserAddRequest HeaderOnly": auth.add_user,
            "Auth/UserGet auth/user/get NameRequest RolesResponse": auth.get_user,
            "Auth/UserList auth/user/list Empty UsersResponse": auth.list_users,
            "Auth/UserDelete auth/user/delete NameRequest HeaderOnly": auth.delete_user,
            "Auth/UserChangePassword auth/user/changepw ChangePasswordRequest HeaderOnly": auth.change_password,
            "Auth/UserGrantRole auth/user/grant GrantRoleRequest HeaderOnly": auth.grant_role,
            "Auth/UserRevokeRole auth/user/revoke RevokeRoleRequest HeaderOnly": auth.revoke_role,
            "Auth/RoleAdd auth/role/add NameRequest HeaderOnly": auth.add_role,
            "Auth/RoleGet auth/role/get RoleRequest RoleResponse": auth.get_role,
            "Auth/RoleList auth/role/list Empty RolesResponse": auth.list_roles,
            "Auth/RoleDelete auth/role/delete RoleRequest HeaderOnly": auth.delete_role,
            "Auth/RoleGrantPermission auth/role/grant GrantPermissionRequest HeaderOnly": auth.grant_permission,
            "Auth/RoleRevokePermission auth/role/revoke RevokePermissionRequest HeaderOnly": auth.revoke_permission,
            "Lock/Lock lock/lock LockRequest LockResponse": locks.lock,
            "Lock/Unlock lock/unlock UnlockRequest HeaderOnly": locks.unlock,
            "Election/Campaign election/campaign CampaignRequest CampaignResponse": locks.campaign,
            "Election/Proclaim election/proclaim ProclaimRequest HeaderOnly": locks.proclaim,
            "Election/Leader election/leader LeaderRequest LeaderResponse": locks.leader,
            "Election/Observe election/observe LeaderRequest LeaderResponse": locks.observe,
            "Election/Resign election/resign ResignRequest HeaderOnly": locks.resign,
        }
        fast = services.fast_path
        starts: dict[str, Start] = {
            "KV/Range": fast.range,
            "KV/Put": fast.put,
            "KV/DeleteRange": fast.delete_range,
            "KV/Txn": fast.txn,
        }

        def make_method(line: str, handler: Handler) -> Method:
            name, _, request, response = line.split()
            service = name.partition("/")[0]
            method = Method(
                SCHEMAS[request], SCHEMAS[response], waits=name in WAITING, fast_path=starts.get(name), name=name
            )
            need = REQUIRED_ACCESS[name if name in REQUIRED_ACCESS else service]  # a call without a rule fails here
            if isasyncgenfunction(handler):
                assert need == BY_DAEMONS
                method.streaming, method.server_streaming = cast(Streaming, handler), name not in BIDIRECTIONAL
            else:
                method.unary = cast(Unary, handler)
                if need != BY_DAEMONS:
                    method.unary = partial(_call_if_authorized, services.logins, need, method.unary)
            method.leader_variant = _with_leader_check(method, identity.connectivity)
            for variant in (method, method.leader_variant):  # counted last, so that "no leader" is counted too
                if self.metrics and variant.unary:
                    variant.unary, variant.count = self.metrics.counted(name, variant.unary), self.metrics.counter(name)
            return method

        for line, handler in table.items():
            name, json_path, _, _ = line.split()
            self.by_path[f"/{grpc_name(name)}"] = self.by_json_path[json_path] = make_method(line, handler)
        self.by_path[f"/{grpc_name('KV/RangeStream')}"] = make_method(RANGE_STREAM, services.range_stream.range_stream)
        if down_url_of:
            # Not for JSON: Patroni divides its timeout among all listed URLs, and waits for each of them in turn.
            with_down_urls = partial(identity.members_with_down_urls, url_of, down_url_of)
            self.by_path[f"/{grpc_name('Cluster/MemberList')}"] = make_method(MEMBER_LIST, with_down_urls)
        # For load balancers.
        checks = partial(Method, SCHEMAS["HealthCheckRequest"], SCHEMAS["HealthCheckResponse"], name="Health")
        self.by_path["/grpc.health.v1.Health/Check"] = checks(partial(health.check, identity))
        self.by_path["/grpc.health.v1.Health/Watch"] = checks(
            None, partial(health.watch, identity), server_streaming=True, waits=True
        )
        for name in ("revoke", "timetolive", "leases"):  # etcd serves these under two paths
            self.by_json_path[f"kv/lease/{name}"] = self.by_json_path[f"lease/{name}"]


def _with_leader_check(method: Method, connectivity: Connectivity) -> Method:
    """Return a variant of `method` that fails with "no leader" when this node is cut off from the primary for long.

    Clients choose this variant with the `hasleader` header.
    """
    call = method.unary

    async def unary(request: Message) -> Message:
        assert call
        refuse_if(connectivity.is_isolated(method.waits), NO_LEADER)
        async with connectivity.require_leader(True) if method.waits else nullcontext():
            return await call(request)

    def fast(request: Message, credential: bytes, done: Done) -> Cancel | None:
        assert method.fast_path
        return None if connectivity.is_isolated(waits=False) else method.fast_path(request, credential, done)

    scope = partial(connectivity.require_leader, method.waits)
    return replace(method, unary=method.unary and unary, scope=scope, fast_path=method.fast_path and fast)


async def _call_if_authorized(logins: Logins, need: str, call: Unary, request: Message) -> Message:
    await (logins.refuse_if_revoked() if need == ANYBODY else logins.require(need))
    return await call(request)


def unknown_method_error(path: str) -> EtcdError:
    """Return the UNIMPLEMENTED error for an unknown API path, with a hint at the alternative."""
    default_hint = "handbook/reference/etcd-api.md lists the supported methods"
    instead = next((text for part, text in ALTERNATIVES.items() if part in path.lower()), default_hint)
    return EtcdError(UNIMPLEMENTED, f"food: the method {path} is not supported: {instead}")

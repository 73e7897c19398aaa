"""Generate random requests for the etcd model, and adapt a gateway to accept the same requests."""

from __future__ import annotations

import asyncio
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from random import Random
from typing import Any

from support.etcd_model import TO_END, Compare, Delete, Etcd, EtcdError, Op, Put, Range, Result, Row, Txn

from food.gateway.api import Api
from food.gateway.backend.caller import CALLER
from food.gateway.proto import errors
from food.gateway.proto.messages import Message, decode, encode, from_json, to_json

LONG_KEYS = [b"b" * 8_191 + b"a", b"\xff" * 8_192]
# With more than 12 keys, ties sort in no defined order.
KEYS = [b"a", b"a\0", b"aa", b"ab", b"b", b"c", b"c\xff", b"\xff", *LONG_KEYS]
ENDS = [b"", b"", b"", b"", TO_END, TO_END, TO_END, b"b", b"c", b"aa", b"a\0", b"ab\0", b"d", b"\xff", b"b" * 8_192]
VALUES = [b"", b"0", b"1", b"10", b"\xff"]
LEASES = [1, 2**63 - 1]
PATHS = {Put: "kv/put", Delete: "kv/deleterange", Range: "kv/range", Txn: "kv/txn"}
FIELDS = {Put: "request_put", Delete: "request_delete_range", Range: "request_range", Txn: "request_txn"}
RESULTS = {"=": "EQUAL", "!=": "NOT_EQUAL", "<": "LESS", ">": "GREATER"}
TARGETS = {"create_revision": "CREATE", "mod_revision": "MOD"}  # the others are called as the row's fields are


# --- Conversion between the model's types and etcd's JSON ---


def plain(value: Any) -> Any:
    return b64encode(value).decode() if isinstance(value, bytes) else value if isinstance(value, bool) else str(value)


def written(op: Op) -> Message:
    if isinstance(op, Txn):
        branches = {"success": op.success, "failure": op.failure}
        ops = {name: [{FIELDS[type(inner)]: written(inner)} for inner in found] for name, found in branches.items()}
        return {"compare": [*map(compare_to_json, op.compare)], **ops}
    body = {name: plain(getattr(op, name)) for name in op._fields}
    if isinstance(op, Range):
        body["sort_order"] = body.pop("order").upper()
        body["sort_target"] = TARGETS.get(op.target, body.pop("target").upper())
    return body


def compare_to_json(c: Compare) -> Message:
    what = {"target": TARGETS.get(c.target, c.target.upper()), "result": RESULTS[c.result], c.target: plain(c.operand)}
    return {"key": plain(c.key), "range_end": plain(c.range_end), **what}


def read_row(kv: dict[str, str]) -> Row:
    created, changed, version, lease = (int(kv.get(name, 0)) for name in Row._fields if name not in ("key", "value"))
    return Row(b64decode(kv["key"]), created, changed, version, b64decode(kv.get("value", "")), lease)


def read(response_message: Message) -> Result:
    rows = (
        response_message.get("kvs")
        or response_message.get("prev_kvs")
        or ([response_message["prev_kv"]] if "prev_kv" in response_message else [])
    )
    return Result(
        revision=int(response_message["header"].get("revision", 0)),
        rows=tuple(map(read_row, rows)),
        total=int(response_message.get("count") or response_message.get("deleted") or 0),
        more=response_message.get("more", False),
        succeeded=response_message.get("succeeded", False),
        results=tuple(read(inner) for response in response_message.get("responses", ()) for inner in response.values()),
    )


class Gateway:
    """Wraps a gateway's API in the same methods as the model."""

    def __init__(self, api: Api, use_fast_path: bool = False):
        """Wrap `api`. With `use_fast_path`, calls use the fast path where possible, as gRPC calls do."""
        self._api, self._use_fast_path = api, use_fast_path
        self.answers: list[bytes] = []  # as protobuf
        self.fast_path_calls = Counter[str]()

    async def call(self, path: str, **fields: Any) -> Message:
        method = self._api.by_json_path[path]
        assert method.unary
        try:
            request, found = from_json(method.request, fields), None
            if self._use_fast_path and method.fast_path:
                found = await via_fast_path(method, request)
                self.fast_path_calls[path] += found is not None
            if isinstance(found, errors.EtcdError):
                raise found
            found = found or await method.unary(request)
        except errors.EtcdError as error:
            raise EtcdError(error.code, error.text) from None
        is_encoded = isinstance(found, bytes)
        self.answers.append(found if is_encoded else encode(method.response, found))
        return to_json(method.response, decode(method.response, found) if is_encoded else found)

    async def do(self, op: Op) -> Result:
        return read(await self.call(PATHS[type(op)], **written(op)))

    async def compact(self, revision: int) -> None:
        await self.call("kv/compaction", revision=revision)

    async def grant(self, lease: int, ttl: int, now: float) -> int:
        return int((await self.call("lease/grant", ID=lease, TTL=ttl))["TTL"])

    async def revoke(self, lease: int) -> None:
        await self.call("lease/revoke", ID=lease)

    async def watch(self, received: list[Any], created: asyncio.Event, **fields: Any) -> None:
        method = self._api.by_json_path["watch"]
        assert method.streaming
        async for response in method.streaming(only(from_json(method.request, {"create_request": fields}))):
            created.set()
            events = to_json(method.response, response).get("events", ())
            received += [(read_row(e["kv"]), read_row(e["prev_kv"]) if "prev_kv" in e else None) for e in events]


async def via_fast_path(method, request):
    response_message = asyncio.get_running_loop().create_future()
    with suppress(errors.EtcdError):  # the regular path reports the error
        if method.fast_path(request, CALLER.get().credential, response_message.set_result):
            return await response_message
    return None


async def only(message: Message) -> AsyncIterator[Message]:
    yield message


async def renew_once(leases: Any, lease_id: int) -> Message:
    """Send one renewal to a gateway's Lease service, and return the response."""
    [[response]] = [batch["responses"] async for batch in leases.keep_alive(only({"ID": lease_id}))]
    return response


# --- Random requests ---


def near(r: Random, model: Etcd) -> int:
    """Return a random revision near the newest one or near the compaction point."""
    if r.random() < 0.2:
        return max(1, model.compacted + r.choice([-1, 0, 0, 1]))
    return max(1, model.revision + 2 - int(r.expovariate(0.1)))


def sometimes_extreme(r: Random, number: int) -> int:
    """Return `number`, or now and then a negative or very large one."""
    return r.choice([-1, -1, -7, -(2**63), 2**63 - 2]) if r.random() < 0.1 else number


def some_put(r: Random) -> Put:
    ignore_value, ignore_lease, wrong = r.random() < 0.1, r.random() < 0.1, r.random() < 0.05
    value = b"" if ignore_value and not wrong else r.choice(VALUES)
    lease = r.choice([*LEASES, *LEASES, 9]) if r.random() < 0.4 and (wrong or not ignore_lease) else 0
    key = r.choice(KEYS) if r.random() < 0.998 else b""
    return Put(key, value, lease, r.random() < 0.3, ignore_value, ignore_lease)


def some_range(r: Random, model: Etcd) -> Range:
    order = r.choice(["none", "none", "ascend", "descend"])
    target = r.choice(["key", "key", "version", "create_revision", "mod_revision", "value"])
    bounds = [sometimes_extreme(r, near(r, model)) if r.random() < 0.1 else 0 for _ in range(4)]
    keys = r.choice([b"\0", *KEYS]), r.choice(ENDS)
    revision = sometimes_extreme(r, near(r, model)) if r.random() < 0.4 else 0
    limit = sometimes_extreme(r, r.choice([0, 0, 1, 2, 3]))
    return Range(*keys, limit, revision, order, target, r.random() < 0.1, r.random() < 0.1, *bounds)


def some_compare(r: Random, model: Etcd) -> Compare:
    key, target = r.choice(KEYS), r.choice(["version", "create_revision", "mod_revision", "value", "lease"])
    operand = getattr(model.row(key, model.revision) or Row(key), target)
    if r.random() < 0.4:
        operand = r.choice(VALUES) if target == "value" else sometimes_extreme(r, r.choice([0, 1, 2, near(r, model)]))
    return Compare(
        key, target, r.choice(["=", "=", "!=", "<", ">"]), operand, r.choice(ENDS) if r.random() < 0.3 else b""
    )


def some_op(r: Random, model: Etcd, depth: int = 0) -> Op:
    kind = r.choices(["put", "delete", "range", "txn"], [5, 2, 3, 3 if depth < 3 else 0])[0]
    if kind == "txn":
        compares = [some_compare(r, model) for _ in range(r.choice([0, 1, 1, 2]))]
        return Txn(compares, *([some_op(r, model, depth + 1) for _ in range(r.randrange(5))] for _ in range(2)))
    if kind == "delete":
        return Delete(r.choice(KEYS), r.choice(ENDS), r.random() < 0.5)
    return some_put(r) if kind == "put" else some_range(r, model)


def some_common_op(r: Random, model: Etcd) -> Op:
    """Return a get, or a put guarded by one compare, with occasional variations."""
    put = some_put(r)._replace(prev_kv=r.random() < 0.1)
    compare, get = some_compare(r, model), Range(put.key if r.random() < 0.9 else r.choice(KEYS))
    if r.random() < 0.3:
        return get
    if r.random() < 0.9 and put.key:
        row = model.row(put.key, model.revision) or Row(put.key)
        operand = getattr(row, compare.target) if r.random() < 0.6 else compare.operand
        compare = compare._replace(key=put.key, operand=operand)
    return Txn([compare], [put], r.choice([[], [get], [get], [some_range(r, model)]]))


def some_step(r: Random, model: Etcd) -> tuple[str, list[Any]]:
    """Return a random method name and its arguments."""
    chance, lease = r.random(), r.choice(LEASES)
    if chance < 0.05:
        return "do", [Txn(success=[some_range(r, model) for _ in range(r.choice([1, 2, 3]))])]
    if chance < 0.85:
        return "do", [some_op(r, model) if chance < 0.7 else some_common_op(r, model)]
    if chance < 0.86:
        return "compact", [near(r, model)]
    return ("grant", [lease, r.choice([600, 9_000_000_001]), 0.0]) if chance < 0.93 else ("revoke", [lease])

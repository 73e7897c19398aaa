"""The gateway answers as etcd does: random requests go to both, and every answer, error and event is equal.

Behind the gateway are the core's state and watches, without processes. food/gateway/README.md lists where food differs.
"""

from __future__ import annotations

import asyncio
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import AsyncIterator
from random import Random
from typing import Any

import pytest
from support.etcd_model import TO_END, Compare, Delete, Etcd, EtcdError, Op, Put, Range, Result, Row, Txn
from support.long import size
from support.state_daemons import StateDaemons, served
from support.virtual_time import until

from food.gateway import errors, kv
from food.gateway.api import Api, Services
from food.gateway.identity import Identity
from food.gateway.messages import Message, from_json, to_json

OPERATIONS = size(1_500, 15_000, 100_000)  # for each seed
KEYS = [b"a", b"a\0", b"aa", b"ab", b"b", b"c", b"c\xff", b"\xff"]  # with more, equal rows come in no certain order
ENDS = [b"", b"", b"", b"", TO_END, TO_END, TO_END, b"b", b"c", b"aa", b"a\0", b"ab\0", b"d", b"\xff"]
VALUES = [b"", b"0", b"1", b"10", b"\xff"]
LEASES = [1, 2**63 - 1]
PATHS = {Put: "kv/put", Delete: "kv/deleterange", Range: "kv/range", Txn: "kv/txn"}
FIELDS = {Put: "request_put", Delete: "request_delete_range", Range: "request_range", Txn: "request_txn"}
RESULTS = {"=": "EQUAL", "!=": "NOT_EQUAL", "<": "LESS", ">": "GREATER"}
TARGETS = {"create_revision": "CREATE", "mod_revision": "MOD"}  # the others are called as the row's fields are


# --- The model's requests as etcd's JSON, and its answers ---


def plain(value: Any) -> Any:
    return b64encode(value).decode() if isinstance(value, bytes) else value if isinstance(value, bool) else str(value)


def written(op: Op) -> Message:
    if isinstance(op, Txn):
        branches = {"success": op.success, "failure": op.failure}
        ops = {name: [{FIELDS[type(inner)]: written(inner)} for inner in found] for name, found in branches.items()}
        return {"compare": [*map(written_compare, op.compare)], **ops}
    body = {name: plain(getattr(op, name)) for name in op._fields}
    if isinstance(op, Range):
        body["sort_order"] = body.pop("order").upper()
        body["sort_target"] = TARGETS.get(op.target, body.pop("target").upper())
    return body


def written_compare(c: Compare) -> Message:
    what = {"target": TARGETS.get(c.target, c.target.upper()), "result": RESULTS[c.result], c.target: plain(c.operand)}
    return {"key": plain(c.key), "range_end": plain(c.range_end), **what}


def read_row(kv: dict[str, str]) -> Row:
    created, changed, version, lease = (int(kv.get(name, 0)) for name in Row._fields if name not in ("key", "value"))
    return Row(b64decode(kv["key"]), created, changed, version, b64decode(kv.get("value", "")), lease)


def read(answer: Message) -> Result:
    rows = answer.get("kvs") or answer.get("prev_kvs") or ([answer["prev_kv"]] if "prev_kv" in answer else [])
    return Result(
        revision=int(answer["header"].get("revision", 0)),
        rows=tuple(map(read_row, rows)),
        total=int(answer.get("count") or answer.get("deleted") or 0),
        more=answer.get("more", False),
        succeeded=answer.get("succeeded", False),
        results=tuple(read(inner) for response in answer.get("responses", ()) for inner in response.values()),
    )


class Gateway:
    """With the model's methods."""

    def __init__(self, api: Api):
        self._api = api

    async def call(self, path: str, **fields: Any) -> Message:
        method = self._api.by_json_path[path]
        assert method.unary
        try:
            return to_json(method.response, await method.unary(from_json(method.request, fields)))
        except errors.EtcdError as error:
            raise EtcdError(error.code, error.text) from None

    async def do(self, op: Op) -> Result:
        return read(await self.call(PATHS[type(op)], **written(op)))

    async def compact(self, revision: int) -> None:
        await self.call("kv/compaction", revision=revision)

    async def grant(self, lease: int, ttl: int, now: float) -> int:
        return int((await self.call("lease/grant", ID=lease, TTL=ttl))["TTL"])

    async def revoke(self, lease: int) -> None:
        await self.call("lease/revoke", ID=lease)

    async def watch(self, told: list[Any], created: asyncio.Event, **fields: Any) -> None:
        method = self._api.by_json_path["watch"]
        assert method.streaming
        async for response in method.streaming(only(from_json(method.request, {"create_request": fields}))):
            created.set()
            events = to_json(method.response, response).get("events", ())
            told += [(read_row(e["kv"]), read_row(e["prev_kv"]) if "prev_kv" in e else None) for e in events]


async def only(message: Message) -> AsyncIterator[Message]:
    yield message


# --- Chance ---


def near(r: Random, model: Etcd) -> int:
    """A revision of interest: near the newest one, or just where the history begins."""
    if r.random() < 0.2:
        return max(1, model.compacted + r.choice([-1, 0, 0, 1]))
    return max(1, model.revision + 2 - int(r.expovariate(0.1)))


def some_put(r: Random) -> Put:
    ignore_value, ignore_lease, wrong = r.random() < 0.1, r.random() < 0.1, r.random() < 0.05
    value = b"" if ignore_value and not wrong else r.choice(VALUES)
    lease = r.choice([*LEASES, *LEASES, 9]) if r.random() < 0.4 and (wrong or not ignore_lease) else 0
    key = r.choice(KEYS) if r.random() < 0.998 else b""
    return Put(key, value, lease, r.random() < 0.3, ignore_value, ignore_lease)


def some_range(r: Random, model: Etcd) -> Range:
    order = r.choice(["none", "none", "ascend", "descend"])
    target = r.choice(["key", "key", "version", "create_revision", "mod_revision", "value"])
    bounds = [near(r, model) if r.random() < 0.1 else 0 for _ in range(4)]
    keys, revision = (r.choice([b"\0", *KEYS]), r.choice(ENDS)), near(r, model) if r.random() < 0.4 else 0
    return Range(*keys, r.choice([0, 0, 1, 2, 3]), revision, order, target, r.random() < 0.1, r.random() < 0.1, *bounds)


def some_compare(r: Random, model: Etcd) -> Compare:
    key, target = r.choice(KEYS), r.choice(["version", "create_revision", "mod_revision", "value", "lease"])
    operand = getattr(model.row(key, model.revision) or Row(key), target)
    if r.random() < 0.4:
        operand = r.choice(VALUES) if target == "value" else r.choice([0, 1, 2, near(r, model)])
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


def some_step(r: Random, model: Etcd) -> tuple[str, list[Any]]:
    """A method's name, and its arguments."""
    chance, lease = r.random(), r.choice(LEASES)
    if chance < 0.05:
        return "do", [Txn(success=[some_range(r, model) for _ in range(r.choice([1, 2, 3]))])]
    if chance < 0.85:
        return "do", [some_op(r, model)]
    if chance < 0.86:
        return "compact", [near(r, model)]
    return ("grant", [lease, r.choice([600, 9_000_000_001]), 0.0]) if chance < 0.93 else ("revoke", [lease])


async def compare(seed: int) -> Counter[str]:
    r, seen, told = Random(seed), Counter[str](), list[Any]()
    expected = list[Any]()
    model, daemons = Etcd(compacted=0, keeps_last_deletions=True, strict=True), StateDaemons().as_daemons()
    identity = Identity(daemons)
    await identity.known()
    services, created = Services(daemons, identity), asyncio.Event()
    gateway = Gateway(Api(services, lambda node, address: address))
    everything = {"key": plain(b"\0"), "range_end": plain(TO_END), "prev_kv": True}
    tasks = [
        asyncio.create_task(services.watches.run()),
        asyncio.create_task(gateway.watch(told, created, **everything)),
    ]
    await created.wait()
    for _ in range(OPERATIONS):
        name, arguments = some_step(r, model)
        if name == "compact":  # a watch that has not been told of a revision yet would end
            await caught_up(told, expected)
        before, answers = model.revision, []
        for side in (model, gateway):
            try:
                found = getattr(side, name)(*arguments)
                answers.append(await found if side is gateway else found)
            except EtcdError as error:
                answers.append(error.args)
        assert answers[0] == answers[1], (name, arguments)
        seen[answers[0][1] if type(answers[0]) is tuple else name] += 1
        if model.revision > before:
            expected += [event for one in model.watch(b"\0", TO_END, model.revision, True) for event in one]
    await caught_up(told, expected)
    assert told == expected
    for task in tasks:
        task.cancel()
    return seen


async def caught_up(told: list[Any], expected: list[Any]) -> None:
    await until(lambda: len(told) >= len(expected))


@pytest.mark.parametrize("seed", range(4))
def test_every_answer_error_and_event_is_as_with_etcd(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv, "PAGE_KEYS", 2)  # so even a few keys need several pages
    monkeypatch.setattr(kv, "KEYS_MAX", 1 + seed)  # also those that a transaction reads between its writes
    seen = asyncio.run(compare(seed))
    refusals = {text for text in seen if text.startswith("etcdserver: ")}
    assert len(refusals) >= 9 and seen["compact"], seen


# --- Large ranges ---


@served
async def test_a_range_with_a_limit_reads_only_what_it_needs(services: Services, state: StateDaemons) -> None:
    assert await rows_read_for_a_page(services, state, counts=True) == [Counter(rows=1_001)] * 2


@served
async def test_an_older_daemon_cannot_count_at_a_revision(services: Services, state: StateDaemons) -> None:
    found = await rows_read_for_a_page(services, state, counts=False)
    assert found == [Counter(rows=1_001), Counter(rows=1_001, keys=199)]


async def rows_read_for_a_page(services: Services, state: StateDaemons, counts: bool) -> list[Counter[str]]:
    """At the newest revision, and at the same one after a write."""
    gateway, query = Gateway(Api(services, lambda node, address: address)), state.state.query
    for number in range(1_200):
        revision = await state.write("put", b"%04d" % number, b"")
    read: list[Counter[str]] = []

    def counted(op: str, args: list[Any]) -> Any:
        found = query("unknown" if op == "count" and len(args) > 2 and not counts else op, args)
        if op == "rows" and found.value[0]:
            read[-1]["keys" if args[3] else "rows"] += len(found.value[0])
        elif op == "together" and found.status != 0:
            read[-1].clear()
        return found

    state.state.query = counted  # type: ignore[method-assign]  # replaced
    for _ in range(2):
        read.append(Counter())
        found = await gateway.do(Range(b"\0", TO_END, limit=1_000, revision=revision))
        assert (len(found.rows), found.more, found.total) == (1_000, True, 1_200)
        await state.write("put", b"new", b"")
    return read


@served
async def test_a_transaction_that_only_reads_has_no_limit(services: Services, state: StateDaemons) -> None:
    gateway, read = Gateway(Api(services, lambda node, address: address)), state.read
    for number in range(5):
        await state.write("put", b"%d" % number, bytes(1 << 20))

    async def then_write(op: str, *args: Any, stale: bool = False) -> Any:
        found = await read(op, *args, stale=stale)
        await state.write("put", b"new", b"")
        return found

    state.read = then_write  # type: ignore[method-assign]  # replaced
    found = await gateway.do(Txn(success=[Range(b"\0", TO_END)] * 2))
    assert [len(result.rows) for result in found.results] == [5, 5], "both as they were at the same revision"


@served
async def test_a_transaction_returns_all_the_megabytes_that_it_has_deleted(services, state):
    gateway = Gateway(Api(services, lambda node, address: address))
    for number in range(20):
        await state.write("put", b"q/%02d" % number, bytes(100_000))
    found = await gateway.do(Txn(success=[Put(b"cursor", b"1"), Delete(b"q/", b"q0", True)]))
    assert found.results[1].total == len(found.results[1].rows) == 20


@served
async def test_a_transaction_needs_no_majority_if_all_its_reads_are_serializable(services, state):
    gateway, read, asked = Gateway(Api(services, lambda node, address: address)), state.read, []
    state.read = lambda *query, stale=False: asked.append(stale) or read(*query, stale=stale)
    for ways in [True, True], [True, False]:
        asked.clear()
        await gateway.call("kv/txn", success=[{"request_range": {"key": "YQ==", "serializable": way}} for way in ways])
        assert {*asked} == {all(ways)}

"""Tests that both clients check every public argument before they send anything.

The methods and their parameters are found by introspection, so a new parameter fails here until it has a rule.
"""

from __future__ import annotations

import array
import asyncio
import inspect
import math
import random
import traceback
from pathlib import Path

import pytest
from support.marks import only_long

import food
from food import BadRequest, Client, Condition, Delete, Get, Item, Put, Row, TooLarge, absent, aio
from food.client import client as blocking
from food.client import users
from food.core.state import commands
from food.core.state import users as core_users
from food.shared.wire.codec import pack

BUFFERS = bytes | bytearray | memoryview
ENDPOINT = "127.0.0.1:1"  # never contacted


class Sent(BaseException):
    """The client was about to send a request."""


def generated_values(rng):
    """Return values of many types, with numbers and lengths around every limit."""
    numbers = [edge + step for edge in (0, 2, 10**10, 2**63, -(2**63), 2**64) for step in (-1, 0, 1)]
    texts = ["k" * length for length in (0, 1, 8155, 8156, 8192, 8193, 8194, 1536 * 1024, 1536 * 1024 + 1)]
    simple = [
        *(None, True, False, object(), int, Put, Condition, len, 1j, Path("k"), 10**5000),
        *(0.0, 0.5, 1.0, -1.5, 1e300, math.inf, -math.inf, math.nan),
        *("é" * 512, "é" * 513, "\ud800", "7", "=", "value", "add", ENDPOINT, b"", b"k", bytearray(b"k")),
        *(memoryview(array.array("q", [0] * 129)), Row(b"v", 1), Item(b"k", b"v", 1), absent("k"), Put("k", "v")),
        *(rng.randrange(-(2**bits), 2**bits) for bits in (4, 32, 63, 70)),
        *(rng.randbytes(rng.randrange(2_000)) for _ in range(4)),
        *numbers,
        *texts,
    ]
    lists = [rng.choice([list, tuple])(rng.sample(simple, rng.randint(1, 3))) for _ in range(12)]
    return [*simple, *lists, [], (), {}, {"k": "v"}, ("a", b"b"), ["n1"], [absent("k")], [Get("k"), Delete("d")]]


def size_of(value):
    """Return the size of a key or value, or NaN, which is within no limits, for anything else."""
    if isinstance(value, BUFFERS):
        return len(bytes(value))
    return len(value.encode()) if isinstance(value, str) and "\ud800" not in value else math.nan


def text(least, most):
    return lambda value: least <= size_of(value) <= most


def integer(least):
    return lambda value: type(value) is int and least <= value < 2**63


def seconds(least, most=math.inf):
    return lambda value: (type(value) is float or is_int64(value)) and least <= value <= most


def optional(rule):
    return lambda value: value is None or rule(value)


def one_of(*choices):
    return lambda value: type(value) is str and value in choices


def list_of(rule, lengths=range(9)):
    return lambda value: type(value) in (list, tuple) and len(value) in lengths and all(map(rule, value))


def is_flag(value):
    return type(value) is bool


def is_str(value):
    return type(value) is str and size_of(value) >= 0


def is_name(value):
    return is_str(value) and value != ""


def is_condition(value):
    return type(value) in (Item, Condition)


is_key, is_prefix, is_value = text(1, 8192), text(0, 8192), text(0, 1536 * 1024)
is_natural, is_int64 = integer(0), integer(-(2**63))
LEASE = object()  # stands for a started lease of the client under test

# By "method.parameter" or "parameter": which values are valid, and one that is.
RULES = {
    "key": (is_key, "k"),
    **dict.fromkeys(("value", "name"), (is_value, "v")),
    **dict.fromkeys(("prefix", "start"), (is_prefix, "k")),
    "end": (optional(is_prefix), None),
    **dict.fromkeys(("stale", "keys_only", "exact", "whole", "everybody", "force", "for_restore"), (is_flag, False)),
    "batches": (is_flag, False),
    **dict.fromkeys(("revision", "expected_revision", "change_members.number"), (is_natural, 1)),
    **dict.fromkeys(("at", "after", "limit"), (optional(is_natural), None)),
    **dict.fromkeys(("lease", "number"), (is_int64, 7)),
    **dict.fromkeys(("elect.lease", "jobs.lease"), (lambda value: False, LEASE)),
    "lock.lease": (lambda value: value is None, LEASE),
    **dict.fromkeys(("decode", "transact.change"), (callable, lambda tx: tx.get("k"))),
    "condition": (is_condition, absent("k")),
    "delay_s": (seconds(0, 10**10), 0),
    "only_if": (optional(lambda value: is_natural(value) or is_condition(value)), None),
    "when": (list_of(is_condition), ()),
    **dict.fromkeys(("then", "otherwise"), (list_of(lambda value: type(value) in (Put, Delete, Get)), ())),
    "keys": (list_of(text(0, 8193), (0, 2)), ()),
    "cluster": (is_str, ""),
    **dict.fromkeys(("keep_export.name", "node", "store"), (is_name, "n")),
    "queue.name": (text(0, 8155), "q"),
    "ttl_s": (seconds(1, 10**10), 5),
    "lease.ttl_s": (optional(seconds(1, 10**10)), 5),
    "put.ttl_s": (optional(seconds(1, 10**10)), None),
    "put.lease": (is_int64, 0),
    "timeout_s": (optional(seconds(0)), None),
    **dict.fromkeys(("wait_s", "seconds"), (optional(seconds(-math.inf)), 0)),
    "op": (one_of("add", "remove"), "add"),
    "step": (one_of("give_up"), "give_up"),
    "change": (one_of("enable", "disable"), "enable"),
    "endpoint": (one_of(ENDPOINT), ENDPOINT),
    "nodes": (list_of(is_name, range(1, 9)), ["n1"]),
}
# Arguments that are nested in others: how to pass one, and which values are valid.
NESTED = [
    (lambda client, value: client.put("k", "v", lease=7, ttl_s=value), lambda value: value is None),
    (lambda client, value: client.txn(then=[Put(value, "v")]), is_key),
    (lambda client, value: client.txn(then=[Put("k", value)]), is_value),
    (lambda client, value: client.put("k", value, only_if=1), is_value),
    (lambda client, value: client.put("k", value, lease=7), is_value),
    (lambda client, value: client.txn(otherwise=[Put("k", "v", value)]), is_int64),
    (lambda client, value: client.txn(then=[Delete(value)]), is_key),
    (lambda client, value: client.txn(then=[Delete(value, prefix=True)]), is_prefix),
    (lambda client, value: client.txn(then=[Delete("k", value)]), is_flag),
    (lambda client, value: client.txn(then=[Get(value)]), is_key),
    (lambda client, value: client.txn(then=[Get(value, prefix=True)]), is_prefix),
    (lambda client, value: client.txn(then=[Get("k", value)]), is_flag),
    (lambda client, value: client.txn(then=[Get("k", prefix=True, limit=value)]), optional(integer(1))),
    (lambda client, value: client.txn(then=[Get("k", limit=value)]), lambda value: value is None),
    (lambda client, value: client.txn([absent(value)]), is_key),
    (lambda client, value: client.delete("k", only_if=food.at_revision("k", value)), is_int64),
    (lambda client, value: client.txn([Condition("k", value, "=", "v")]), one_of("value")),
    (lambda client, value: client.txn([Condition("k", "value", value, "v")]), one_of("=")),
    (lambda client, value: client.txn([Condition("k", "value", "=", value)]), is_value),
    (lambda client, value: client.change_users("add_role", value), is_str),
    (lambda client, value: client.change_users("add_user", "u", value), lambda value: isinstance(value, BUFFERS)),
    (lambda client, value: client.change_users("grant", "r", b"k", b"", value), is_natural),
    (lambda client, value: client.change_users("enable", value), lambda value: False),
    (lambda client, value: client.import_step("end", value), is_str),
    (lambda client, value: setattr(client, "timeout_s", value), optional(seconds(0))),
    (lambda client, value: setattr(client.lease(), "ttl_s", value), optional(seconds(1, 10**10))),
]
INTERNAL = {"take", "free"}  # of `Lease`; the reference does not list them


@pytest.fixture(params=[food, pytest.param(aio, marks=only_long)], ids=["blocking", "asyncio"])
def outcome(request, monkeypatch):
    """Return a function that runs `call(client)` to its first request, and returns "accepted" or "refused"."""
    monkeypatch.setenv("FOOD_KEY_FILE", "insecure-no-keys")

    def send(sent=None, *_):
        pack(getattr(sent, "args", ()))
        raise Sent

    async def finish(result):
        if hasattr(result, "__anext__"):
            await anext(result, None)
        elif hasattr(result, "__next__"):
            next(result, None)
        elif inspect.isawaitable(result):
            await result

    def run(call):
        try:
            runner.run(finish(call(client)))
        except (BadRequest, TooLarge):
            return "refused"
        except Sent:
            pass
        except TypeError as error:  # a function of the wrong kind, such as `len`, was called
            assert any(frame.name == "transact" for frame in traceback.extract_tb(error.__traceback__))
        return "accepted"

    with asyncio.Runner() as runner:
        client = run.client = request.param.Client([ENDPOINT])
        monkeypatch.setattr(client._channels, "run", send)
        monkeypatch.setattr(client._channels, "status", send)
        run.package = request.param
        yield run
        runner.run(finish(client.close()))


def assert_follows_rule(outcome, call, is_valid, label):
    for number, value in enumerate(generated_values(random.Random(label))):
        expected = "accepted" if is_valid(value) else "refused"
        assert outcome(lambda client, value=value: call(client, value)) == expected, (label, number, type(value))


def test_every_parameter_is_checked_before_the_first_request(outcome):
    client = outcome.client
    lease = client.lease()
    lease.number = 7
    package, item = outcome.package, Item(b"q/waiting/1", b"", 1)
    term = package.Term(lease, 7, b"k", 1)
    owners = client, lease, client.queue("q"), term, package.Job(item, term, lease), package.Transaction(client)
    unused = set(RULES)
    for owner in owners:
        for name, _ in inspect.getmembers(type(owner), inspect.isfunction):
            if name.startswith("_") or name in INTERNAL:
                continue
            method = getattr(owner, name)
            lease.stopped = False  # `end` is among the methods, and `jobs` sends nothing after it
            parameters = [one for one in inspect.signature(method).parameters if one != "args"]
            rule_names = {one: f"{name}.{one}" if f"{name}.{one}" in RULES else one for one in parameters}
            unused -= set(rule_names.values())
            valid = {one: lease if RULES[rule][1] is LEASE else RULES[rule][1] for one, rule in rule_names.items()}
            for parameter, rule in rule_names.items():

                def call(_, value, method=method, valid=valid, parameter=parameter):
                    return method(**valid | {parameter: value})

                assert outcome(lambda _, call=call, good=valid[parameter]: call(_, good)) == "accepted"
                assert_follows_rule(outcome, call, RULES[rule][0], f"{name}.{parameter}")
    assert not unused


def test_nested_arguments_are_checked_before_the_first_request(outcome):
    for number, (call, is_valid) in enumerate(NESTED):
        assert_follows_rule(outcome, call, is_valid, f"NESTED[{number}]")


@pytest.mark.parametrize("kind", [Client, aio.Client])
def test_constructor_refuses_wrong_types(kind):
    rules = {
        "endpoints": optional(list_of(lambda value: isinstance(value, str | Path))),
        "timeout_s": optional(seconds(0)),
        "node_id": optional(lambda value: isinstance(value, str | Path)),
        "key_file": optional(lambda value: isinstance(value, str | Path)),
    }
    assert [*rules] == [*inspect.signature(kind).parameters]
    for parameter, has_right_type in rules.items():
        for value in generated_values(random.Random(parameter)):
            if not has_right_type(value):
                with pytest.raises(ValueError, match=parameter):
                    kind(**{"endpoints": [ENDPOINT], parameter: value})


def test_function_of_the_wrong_kind_is_refused(client, cluster):
    """Otherwise a coroutine's code would never run, and the call would still succeed."""

    async def coroutine_function(_):
        pass

    async def transact_plain_function():
        async with aio.Client(cluster.endpoints) as other:
            await other.transact(lambda tx: tx.put("k", "changed"))

    client.put("k", "v")
    with pytest.raises(BadRequest, match="change has returned a coroutine"):
        client.transact(coroutine_function)
    with pytest.raises(BadRequest, match="decode has returned a coroutine"), client.mirror("k", coroutine_function):
        pass
    with client.mirror("k", bytes) as mirror, pytest.raises(BadRequest, match="is_ready has returned a coroutine"):
        mirror.wait(coroutine_function)
    with pytest.raises(BadRequest, match="change has returned NoneType, not a coroutine"):
        asyncio.run(transact_plain_function())
    assert client.get("k").text == "v"


def test_advice_fits_the_wrong_argument(client):
    for value, ending in ((1, r"str\(…\)$"), ({}, r"json\.dumps\(…\)$"), (None, "not NoneType$")):
        with pytest.raises(BadRequest, match=ending):
            client.put("k", value)
    with pytest.raises(BadRequest, match=r"the result of `Client\.lease`, not aio\.Lease"):
        client.lock("k", aio.Lease(client, 60))


def test_transaction_takes_generators(client):
    result = client.txn((absent(key) for key in "ab"), (Put(key, "v") for key in "ab"), iter([Get("a")]))
    assert result.answers == [1, 1]
    assert client.txn(iter([absent("a")]), otherwise=iter([Get("a")])).answers == [Item(b"a", b"v", 1)]


def test_argument_types_match_the_servers():
    assert users.CHANGES == core_users.CHANGES
    steps = {f"import_{step}": types for step, types in blocking.IMPORT_STEPS.items()}
    assert steps == {op: commands.OPS[op] for op in commands.IMPORT_OPS}

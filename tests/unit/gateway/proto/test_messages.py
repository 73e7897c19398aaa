"""Tests for encoding and decoding etcd's messages, as protobuf and as JSON."""

from __future__ import annotations

import json
import tracemalloc
from random import Random
from typing import Any

import pytest
from support.long import SEED, size

from food.gateway.proto.errors import INVALID_ARGUMENT, EtcdError
from food.gateway.proto.messages import (
    ENUMS,
    SCHEMAS,
    Field,
    InvalidMessage,
    ItemLimit,
    Message,
    Schema,
    decode,
    encode,
    from_json,
    to_json,
)
from food.gateway.services.kv import translate_compare

PUT = SCHEMAS["PutRequest"]

# Made with protoc's Python code from etcd's own .proto files.
KNOWN = [
    (
        "PutRequest",
        "0a016112016218ffffffffffffffffff012001",
        {"key": b"a", "value": b"b", "lease": -1, "prev_kv": True},
    ),
    ("WatchCreateRequest", "0a01612a020001", {"key": b"a", "filters": [0, 1]}),
    (
        "Compare",
        "080310031a016b3a0176820401ff",
        {"result": 3, "target": 3, "key": b"k", "value": b"v", "range_end": b"\xff"},
    ),
    ("RequestOp", "1200", {"request_put": PUT.defaults}),
]


@pytest.mark.parametrize(("name", "data", "fields"), KNOWN)
def test_reads_what_protobuf_writes(name: str, data: str, fields: Message) -> None:
    schema = SCHEMAS[name]
    assert decode(schema, bytes.fromhex(data)) == schema.defaults | fields


def some(r: Random, field: Field, depth: int) -> Any:
    if field.schema:
        return some_message(r, field.schema, depth - 1)
    if field.kind in ENUMS:
        return r.randrange(len(ENUMS[field.kind]))
    match field.kind:
        case "int64":
            return r.choice([1, -1, 127, 128, 2**63 - 1, -(2**63), r.getrandbits(40)])
        case "uint64":
            return r.choice([1, 2**64 - 1])
        case "bytes":
            return r.randbytes(r.choice([1, 127, 128, 20_000]))
        case "string":
            return "grün" * r.randrange(1, 50)
    return True if field.kind == "bool" else 2**32 - 1


def some_message(r: Random, schema: Schema, depth: int = 4) -> Message:
    found = schema.defaults.copy()
    for name, field in schema.by_name.items():
        if r.random() < 0.5 and (depth or not field.schema):
            found |= field.oneof or {}
            found[name] = (
                [some(r, field, depth) for _ in range(r.randrange(1, 4))] if field.repeated else some(r, field, depth)
            )
    return found


@pytest.mark.parametrize("name", SCHEMAS)
def test_encoded_message_is_decoded_unchanged(name: str) -> None:
    schema = SCHEMAS[name]
    for seed in range(size(8, 20, 100)):
        message = some_message(Random(seed), schema)
        assert decode(schema, encode(schema, message)) == message
        assert from_json(schema, json.loads(json.dumps(to_json(schema, message)))) == message


def test_other_bytes_are_refused_or_read() -> None:
    r = Random(SEED)
    outcomes = set()
    for schema in [*SCHEMAS.values()] * 30:
        noise = bytes(r.randrange(r.choice([32, 256])) for _ in range(r.randrange(60)))
        try:
            outcomes.add(type(decode(schema, noise)))
        except InvalidMessage:
            outcomes.add(InvalidMessage)
    assert outcomes == {dict, InvalidMessage}


def test_a_message_that_nests_too_deep_is_refused() -> None:
    data = b""
    for _ in range(3000):
        data = b"\x12" + _length(b"\x22" + _length(data))
    with pytest.raises(InvalidMessage):
        decode(SCHEMAS["TxnRequest"], data)


@pytest.mark.parametrize(
    ("name", "data", "fields"),
    [
        ("RequestOp", "12030a0161 1203120162", {"request_put": PUT.defaults | {"key": b"a", "value": b"b"}}),  # merged
        ("RequestOp", "0a030a0161 1200", {"request_put": PUT.defaults}),  # of a oneof, the last one counts
        ("Compare", "2005 3a0176", {"value": b"v"}),
        ("PutRequest", "0a0161 0a0162", {"key": b"b"}),
        ("PutRequest", "7801 790000000000000000 7a0100 7d00000000 0a0161", {"key": b"a"}),  # unknown fields
        ("PutRequest", "7b 0a0162 7b7c 7c 120161", {"value": b"a"}),  # an unknown group
        ("WatchCreateRequest", "2801 2a020001", {"filters": [1, 0, 1]}),
        ("RangeRequest", "28ffffffffffffffffff01 308180808010", {"sort_order": -1, "sort_target": 1}),
    ],
)
def test_unusual_but_valid_protobuf_is_decoded(name, data, fields):
    assert decode(SCHEMAS[name], bytes.fromhex(data)) == SCHEMAS[name].defaults | fields


@pytest.mark.parametrize(
    ("name", "data"),
    [
        *(("PutRequest", cut) for cut in ("0a0261", "18", "1880", "7900", "7d00", "7a05", "7b0801")),
        ("PutRequest", "0001"),  # there is no field 0
        ("PutRequest", "7c"),  # the end of a group that has not begun
        ("PutRequest", "7e"),
        ("PutRequest", "1a0107"),  # the lease as bytes: the key would be stored without it
        ("PutRequest", "0801"),
        ("RequestOp", "1201 1807"),  # the number lies beyond the end of its message
        ("RequestOp", "1202 0a0161"),
        ("WatchCreateRequest", "2a0180 01"),
        ("NameRequest", "0a01ff"),
    ],
)
def test_broken_protobuf_is_refused(name, data):
    with pytest.raises(InvalidMessage):
        decode(SCHEMAS[name], bytes.fromhex(data))


@pytest.mark.parametrize("field", ["1801", "7801", "7b7c"])
def test_every_field_counts_against_the_limit(field, monkeypatch):
    monkeypatch.setattr(ItemLimit, "left", 100)
    decode(PUT, bytes.fromhex(field) * 50)
    with pytest.raises(InvalidMessage, match="limit"):
        decode(PUT, bytes.fromhex(field) * 101)


def test_nesting_does_not_multiply_the_memory():
    data = b"\x7a" + _length(bytes(1 << 20))
    for _ in range(50):
        data = b"\x12" + _length(b"\x22" + _length(data))
    tracemalloc.start()
    decode(SCHEMAS["TxnRequest"], data)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 1 << 20


def _length(data: bytes) -> bytes:
    prefix, rest = b"", len(data)
    while rest >= 0x80:
        prefix, rest = prefix + bytes([rest & 0x7F | 0x80]), rest >> 7
    return prefix + bytes([rest]) + data


@pytest.mark.parametrize(
    "given",
    [[], {"key": "no base64"}, {"key": 5}, {"lease": "x"}, {"lease": 2**64}, {"prev_kv": "yes"}, {"value": ["YQ=="]}],
)
def test_json_of_another_form_is_refused(given: object) -> None:
    with pytest.raises(InvalidMessage):
        from_json(PUT, given)


def test_json_may_have_either_form_of_a_name_and_unknown_fields() -> None:
    assert from_json(PUT, {"prevKv": True, "colour": "green", "lease": "7"}) == PUT.defaults | {
        "prev_kv": True,
        "lease": 7,
    }


@pytest.mark.parametrize("compare", [{"target": 5}, {"target": -1}, {"result": 4}])
def test_an_unknown_comparison_is_refused(compare: Message) -> None:
    with pytest.raises(EtcdError) as refused:
        translate_compare(SCHEMAS["Compare"].defaults | compare)
    assert refused.value.code == INVALID_ARGUMENT


@pytest.mark.parametrize("number", [0, 1, 127, 128, 2**63 - 1])
@pytest.mark.parametrize("without", ["", "cluster_id", "member_id", "revision", "raft_term"])
def test_a_header_inside_an_answer_is_encoded_as_it_is_alone(number: int, without: str) -> None:
    header = {name: number for name in SCHEMAS["ResponseHeader"].defaults if name != without}
    alone = encode(SCHEMAS["ResponseHeader"], header)
    assert encode(SCHEMAS["HeaderOnly"], {"header": header}) == b"\x0a%c%b" % (len(alone), alone)

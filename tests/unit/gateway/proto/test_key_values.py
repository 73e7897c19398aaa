"""Tests that the fast path for encoding a range's keys produces the same bytes as the general encoder."""

from random import Random

from support.columns import to_columns
from support.long import SEED

from food.gateway.proto import key_values
from food.gateway.proto.key_values import KeyValues, PagedKeyValues, ResponsesToGets
from food.gateway.proto.messages import SCHEMAS, encode, to_json

RANGE = SCHEMAS["RangeResponse"]
NUMBERS = [1, 2**63 - 1, *(2**bits + off for bits in range(7, 63, 7) for off in (-1, 0))]


def some_row(r):
    key, value = (r.randbytes(r.choice([least, r.randrange(least, 300), 127, 128])) for least in (1, 0))
    return [key, value, *r.choices(NUMBERS, k=3), r.choice([0, r.choice(NUMBERS)])]


def test_rows_are_encoded_as_messages_are():
    r = Random(SEED)
    for _ in range(300):
        rows = [some_row(r) for _ in range(r.randrange(5))]
        rows += [[*row[:3], row[2], *row[4:]] for row in rows]  # never changed since they were created
        quick, plain = {"kvs": KeyValues(rows)}, {"kvs": [*KeyValues(rows)]}
        assert encode(RANGE, quick) == encode(RANGE, plain) and to_json(RANGE, quick) == to_json(RANGE, plain)
        assert quick == plain and quick["kvs"][1:] == plain["kvs"][1:]


def test_pages_of_columns_are_encoded_as_their_rows_are():
    r = Random(SEED)
    for _ in range(100):
        pages = [[some_row(r) for _ in range(r.randrange(4))] for _ in range(3)]
        pages[1].append([b"key", b"", 1, 1, 1, -(2**63)])  # a lease's ID may be negative
        quick, plain = PagedKeyValues(), KeyValues([row for rows in pages for row in rows])
        for rows in pages:
            quick.encode_new_pages()
            quick.pages.append(to_columns(rows))
        assert len(quick) == len(plain) and encode(RANGE, {"kvs": quick}) == encode(RANGE, {"kvs": [*plain]})
        assert to_json(RANGE, {"kvs": quick}) == to_json(RANGE, {"kvs": [*plain]}) and len(quick) == len(plain)


def test_the_responses_to_gets_are_encoded_as_messages_are():
    r, schema = Random(SEED), SCHEMAS["TxnResponse"]
    for _ in range(300):
        rows = [r.choice([some_row(r), None]) for _ in range(r.randrange(1, 5))]
        responses = ResponsesToGets(r.choice([0, 1, 127, 128, 2**63 - 1]), rows)
        quick, plain = {"responses": responses}, {"responses": [*responses]}
        assert encode(schema, quick) == encode(schema, plain) and to_json(schema, quick) == to_json(schema, plain)


def test_rows_are_encoded_alike_when_the_cache_of_numbers_overflows(monkeypatch):
    monkeypatch.setattr(key_values, "FIELDS_KEPT", 2)
    rows = KeyValues([[b"k", b"v", 2, 2, 1, 10**15 + number] for number in range(5)])
    assert encode(RANGE, {"kvs": rows}) == encode(RANGE, {"kvs": [*rows]})
    assert len(key_values._FIELDS[3]) <= 2, "the cache of lease IDs"


def test_rows_are_encoded_alike_when_they_are_joined_in_several_steps(monkeypatch):
    monkeypatch.setattr(key_values, "ROWS_PER_JOIN", 2)
    r = Random(SEED)
    for count in range(8):
        rows = KeyValues([some_row(r) for _ in range(count)])
        assert encode(RANGE, {"kvs": rows}) == encode(RANGE, {"kvs": [*rows]})

"""Tests that the fast path for encoding a range's keys produces the same bytes as the general encoder."""

from hypothesis import given
from hypothesis import strategies as st

from food.gateway.proto.key_values import KeyValues
from food.gateway.proto.messages import SCHEMAS, encode, to_json

RANGE = SCHEMAS["RangeResponse"]
NUMBERS = st.integers(1, 2**63 - 1) | st.sampled_from([2**bits + off for bits in (7, 14, 21, 28) for off in (-1, 0)])
ROWS = st.tuples(st.binary(min_size=1), st.binary(max_size=300), NUMBERS, NUMBERS, NUMBERS, st.just(0) | NUMBERS)


@given(st.lists(ROWS.map(list), max_size=4))
def test_rows_are_encoded_as_messages_are(rows):
    rows += [[*row[:3], row[2], *row[4:]] for row in rows]  # never changed since they were created
    quick, plain = {"kvs": KeyValues(rows)}, {"kvs": [*KeyValues(rows)]}
    assert encode(RANGE, quick) == encode(RANGE, plain) and to_json(RANGE, quick) == to_json(RANGE, plain)
    assert quick == plain and quick["kvs"][1:] == plain["kvs"][1:]

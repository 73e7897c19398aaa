"""Tests for encoding JSON responses."""

import json

from food.gateway.proto import responses


def test_long_list_is_encoded_in_chunks() -> None:
    keys = [{"key": str(number)} for number in range(2 * responses.PACKED_KEYS_MAX + 1)]
    found = {"header": {"revision": "7"}, "kvs": keys, "more": True}
    assert responses.encode_json(found) == json.dumps(found, separators=(",", ":")).encode()

"""Tests for encoding JSON responses."""

import json
from unittest import mock

from food.gateway.proto import responses


def test_long_list_is_encoded_in_chunks() -> None:
    keys = [{"key": str(number)} for number in range(2 * responses.PACKED_KEYS_MAX + 1)]
    found = {"header": {"revision": "7"}, "kvs": keys, "more": True}
    assert responses.encode_json(found) == json.dumps(found, separators=(",", ":")).encode()


def test_no_call_of_the_json_encoder_gets_all_keys_of_a_transaction():
    keys = [{"key": str(number)} for number in range(2 * responses.PACKED_KEYS_MAX + 1)]
    ops = [{"response_range": {"kvs": keys[:1]}}, {"response_put": {}}, {"response_delete_range": {"prev_kvs": keys}}]
    message = {"responses": [{"response_txn": {"responses": ops}}, {"response_range": {"kvs": keys[1:], "count": "9"}}]}
    with mock.patch.object(responses, "ENCODER", wraps=responses.ENCODER) as encoder:
        assert json.loads(responses.encode_json(message)) == message
    assert max(str(call).count("'key'") for call in encoder.encode.call_args_list) == responses.PACKED_KEYS_MAX

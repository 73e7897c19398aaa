"""The encoding of watch events."""

import json

import pytest

from food.gateway.proto.messages import SCHEMAS, encode, event_to_json, to_json
from food.gateway.services.watch.events import RESPONSE, Event, EventsResponse, Header

SMALL, LARGE = [b"k", b"", 2, 2, 1, 0], [b"k" * 200, bytes(20_000), 2**62, 5, 300, -7]


@pytest.mark.parametrize("previous", [None, SMALL, LARGE], ids=["none", "small", "large"])
@pytest.mark.parametrize("row", [SMALL, LARGE, [b"k", None, 2], [b"k" * 200, None, 2**62]], ids=range(4))
def test_an_event_is_encoded_as_the_generic_encoder_would(row, previous):
    header, events = {"revision": 7}, [Event(row, previous)]
    expected = encode(RESPONSE, {"header": header, "watch_id": 3, "events": events})
    assert EventsResponse(header=Header(header), watch_id=3, events=events).protobuf() == expected
    assert json.dumps(event_to_json(row, previous)) == json.dumps(to_json(SCHEMAS["Event"], events[0]))


@pytest.mark.parametrize("rows", [[SMALL], [LARGE, SMALL, [b"k", None, 2]]], ids=["one", "three"])
def test_the_parts_of_a_response_add_up_to_its_encoding(rows):
    response = EventsResponse(header=Header(revision=7), watch_id=3, events=[Event(row, SMALL) for row in rows])
    size, parts = response.protobuf_parts()
    assert (size, b"".join(parts)) == (len(response.protobuf()), response.protobuf())
    size, parts = response.json_parts()
    line = b"".join(parts)
    assert (size, line[-1:], json.loads(line)) == (len(line), b"\n", {"result": to_json(RESPONSE, response)})

"""Tests that invalid frames and headers are refused per RFC 9113 and 7541, and that rare but valid ones are served."""

from __future__ import annotations

from random import Random

import pytest
from hpack import Encoder
from support.http2_wire import (
    ECHO,
    UNARY,
    Socket,
    Waiter,
    Wire,
    api_of,
    grpc_fields,
    prefixed,
    run_ready_tasks,
)
from support.virtual_time import running, until

from food.gateway.transport import http2, http2_streams
from food.gateway.transport.frames import (
    ACK,
    COMPRESSION_ERROR,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    ENHANCE_YOUR_CALM,
    FLOW_CONTROL_ERROR,
    FRAME_SIZE_ERROR,
    GOAWAY,
    HEADERS,
    NUMBER,
    PADDED,
    PING,
    PREFACE,
    PRIORITY,
    PRIORITY_GIVEN,
    PROTOCOL_ERROR,
    PUSH_PROMISE,
    REFUSED_STREAM,
    RST_STREAM,
    SETTING,
    SETTINGS,
    STREAM_CLOSED,
    WINDOW_UPDATE,
    frame,
)
from food.gateway.transport.header_blocks import TIMEOUT_PLACEHOLDER, BlockDecoder, literal
from food.gateway.transport.http2_streams import WINDOW_BYTES
from food.gateway.transport.peer import Peer

FIELDS = grpc_fields("/put")
KEY = prefixed(b"\n\1a")
LARGEST = NUMBER.pack(2**31 - 1)


def block(fields):
    return b"".join(literal(name.encode(), value.encode()) for name, value in fields)


def headers(fields=FIELDS, stream=1, flags=END_HEADERS):
    return frame(HEADERS, flags, stream, block(fields))


def setting(name, value):
    return frame(SETTINGS, 0, 0, SETTING.pack(name, value))


def raw(data):
    return frame(HEADERS, END_HEADERS, 1, data)


OPEN, BODY, CANCELLED = headers(), frame(DATA, END_STREAM, 1, KEY), frame(RST_STREAM, 0, 1, bytes(4))
OF_THE_CONNECTION = {
    PROTOCOL_ERROR: {
        "DATA on stream 0": frame(DATA, 0, 0, b"a"),
        "DATA on an idle stream": BODY,
        "WINDOW_UPDATE on an idle stream": frame(WINDOW_UPDATE, 0, 1, NUMBER.pack(1)),
        "HEADERS on stream 0": headers(stream=0),
        "an even stream": headers(stream=2),
        "a lower stream": headers(stream=3) + OPEN,
        "too much padding of DATA": OPEN + frame(DATA, PADDED, 1, b"\3ab"),
        "too much padding of HEADERS": frame(HEADERS, PADDED | PRIORITY_GIVEN | END_HEADERS, 1, b"\1" + bytes(5)),
        "HEADERS that depend on themselves": frame(HEADERS, PRIORITY_GIVEN | END_HEADERS, 1, b"\0\0\0\1\0"),
        "PRIORITY that depends on itself": frame(PRIORITY, 0, 1, b"\x80\0\0\1\0"),
        "PRIORITY on stream 0": frame(PRIORITY, 0, 0, b"\0\0\0\1\0"),
        "RST_STREAM on stream 0": frame(RST_STREAM, 0, 0, bytes(4)),
        "SETTINGS on a stream": frame(SETTINGS, 0, 1),
        "PING on a stream": frame(PING, 0, 1, bytes(8)),
        "GOAWAY on a stream": frame(GOAWAY, 0, 1, bytes(8)),
        "PUSH_PROMISE": OPEN + frame(PUSH_PROMISE, END_HEADERS, 1, NUMBER.pack(2)),
        "ENABLE_PUSH of 2": setting(2, 2),
        "too small a frame size": setting(5, 16_383),
        "too large a frame size": setting(5, 2**24),
        "no increment": frame(WINDOW_UPDATE, 0, 0, bytes(4)),
        "CONTINUATION alone": frame(CONTINUATION, END_HEADERS, 1),
        "CONTINUATION after the end": OPEN + frame(CONTINUATION, END_HEADERS, 1),
        "CONTINUATION of another stream": headers(flags=0) + frame(CONTINUATION, END_HEADERS, 3),
        "DATA within headers": headers(flags=0) + BODY,
        "an unknown frame within headers": headers(flags=0) + frame(99, 0, 1),
    },
    FRAME_SIZE_ERROR: {
        "too long a frame": OPEN + frame(DATA, 0, 1, bytes(16_385)),
        "no length of the padding": OPEN + frame(DATA, PADDED, 1),
        "half a priority": frame(HEADERS, PRIORITY_GIVEN | END_HEADERS, 1, bytes(4)),
        "PRIORITY": frame(PRIORITY, 0, 1, bytes(4)),
        "RST_STREAM": OPEN + frame(RST_STREAM, 0, 1, bytes(3)),
        "SETTINGS": frame(SETTINGS, 0, 0, bytes(3)),
        "an ACK with settings": frame(SETTINGS, ACK, 0, bytes(6)),
        "PING": frame(PING, 0, 0, bytes(6)),
        "GOAWAY": frame(GOAWAY, 0, 0, bytes(7)),
        "WINDOW_UPDATE": frame(WINDOW_UPDATE, 0, 0, bytes(3)),
    },
    FLOW_CONTROL_ERROR: {
        "the connection's window": frame(WINDOW_UPDATE, 0, 0, LARGEST),
        "the first window": setting(4, 2**31),
        "a stream's window, by a setting": OPEN + frame(WINDOW_UPDATE, 0, 1, NUMBER.pack(1)) + setting(4, 2**31 - 1),
    },
    STREAM_CLOSED: {"HEADERS on a closed stream": OPEN + CANCELLED + OPEN},
    ENHANCE_YOUR_CALM: {"endless headers": headers(flags=0) + frame(CONTINUATION, 0, 1, bytes(16_384)) * 4},
    COMPRESSION_ERROR: {
        "index 0": raw(b"\x80"),
        "an index behind the table": raw(b"\xbe"),
        "a name behind the table": raw(b"\x7e\0"),
        "an endless integer": raw(b"\xff" * 9 + b"\0"),
        "half an integer": raw(b"\xff"),
        "half a string": raw(b"\0\5ab"),
        "a table that is too large": raw(b"\x3f\xe2\x1f"),
        "a table's size after a field": raw(b"\x82\x20"),
        "Huffman padded with zeros": raw(b"\0\1a\x81\x18"),
        "Huffman padded with a whole byte": raw(b"\0\1a\x82\x1f\xff"),
        "Huffman with EOS": raw(b"\0\1a\x84\xff\xff\xff\xff"),
    },
}
MALFORMED = {
    "no headers": [],
    **{f"no {FIELDS[at][0]}": FIELDS[:at] + FIELDS[at + 1 :] for at in range(3)},
    **{f"{FIELDS[at][0]} twice": [FIELDS[at], *FIELDS] for at in range(3)},
    "an empty path": grpc_fields(""),
    "a path without a slash": grpc_fields("put"),
    "a line end in the path": grpc_fields("/put\n"),
    "a response's pseudo-header": [(":status", "200"), *FIELDS],
    "a late pseudo-header": [*FIELDS, (":authority", "a")],
    **{f"the name {name!r}": [*FIELDS, (name, "a")] for name in ("Token", "a b", "a:", "", "ä", "connection", "te")},
    **{f"the value {value!r}": [*FIELDS, ("a", value)] for value in ("a\nb", "a\rb", "a\0", " a", "a\t")},
    **{f"the length {length}": [*FIELDS, ("content-length", length)] for length in ("7", "9", "x", "8,9")},
}
OF_THE_STREAM = {
    PROTOCOL_ERROR: {
        **{name: headers(fields) + BODY for name, fields in MALFORMED.items()},
        "a length without a body": headers([*FIELDS, ("content-length", "1")], flags=END_HEADERS | END_STREAM),
        "trailers that do not end": OPEN + frame(DATA, 0, 1, KEY) + headers([("a", "b")]),
        "a pseudo-header in trailers": OPEN + frame(DATA, 0, 1, KEY) + headers(flags=END_HEADERS | END_STREAM),
        "no increment of a stream": OPEN + frame(WINDOW_UPDATE, 0, 1, bytes(4)),
    },
    STREAM_CLOSED: {
        "DATA after the end": OPEN + BODY + BODY,
        "HEADERS after the end": OPEN + BODY + headers([], flags=END_HEADERS | END_STREAM),
        "DATA after RST_STREAM": OPEN + CANCELLED + BODY,
    },
    FLOW_CONTROL_ERROR: {"a stream's window": OPEN + frame(WINDOW_UPDATE, 0, 1, LARGEST)},
}
RARE = {
    "padding": frame(HEADERS, PADDED | END_HEADERS, 1, b"\2" + block(FIELDS) + b"..")
    + frame(DATA, PADDED | END_STREAM, 1, b"\1" + KEY + b"."),
    "a priority": frame(HEADERS, PRIORITY_GIVEN | END_HEADERS, 1, bytes(5) + block(FIELDS)) + BODY,
    "RST_STREAM on an idle stream, as gRPC's C core sends it": frame(RST_STREAM, 0, 7, bytes(4)) + OPEN + BODY,
    "PRIORITY of idle streams": frame(PRIORITY, 0, 7, bytes(5)) + OPEN + BODY,
    "CONTINUATION": headers(FIELDS[:1], flags=0) + frame(CONTINUATION, END_HEADERS, 1, block(FIELDS[1:])) + BODY,
    "trailers": OPEN + frame(DATA, 0, 1, KEY) + headers([("a", "b")], flags=END_HEADERS | END_STREAM),
    "a length": headers([*FIELDS, ("content-length", "8"), ("te", "trailers")]) + BODY,
    "unknown frames and settings": frame(99, 0xFF, 0, b"a") + setting(99, 1) + OPEN + frame(99, 0, 1) + BODY,
    "unknown flags, and the reserved bit": OPEN + frame(DATA, END_STREAM | 0x22, 1 | 1 << 31, KEY),
    "GOAWAY": OPEN + frame(GOAWAY, 0, 0, bytes(9)) + BODY,
}


def cases(by_code):
    return [pytest.param(code, data, id=name) for code, named in by_code.items() for name, data in named.items()]


@pytest.mark.parametrize(("code", "data"), cases(OF_THE_CONNECTION))
@running
async def test_connection_error_closes_connection(code, data):
    wire = Wire(put=UNARY)
    wire.connection.receive(data)
    kind, _, payload = wire.take()[-1]
    assert (kind, payload[4:8], wire.closed) == (GOAWAY, NUMBER.pack(code), True) and payload[8:].startswith(b"food: ")


@pytest.mark.parametrize("data", [b"PRI * HTTP/2.0\r\n\r\nXX", PREFACE + OPEN, PREFACE + frame(SETTINGS, ACK, 0)])
@running
async def test_a_connection_begins_with_the_preface_and_settings(data):
    socket = Socket()
    http2.Http2(socket, api_of({}), Peer()).receive(data)
    assert socket.closed and bytes(4) + NUMBER.pack(PROTOCOL_ERROR) + b"food: " in socket.sent


@pytest.mark.parametrize(("code", "data"), cases(OF_THE_STREAM))
@running
async def test_stream_error_resets_only_that_stream_and_executes_nothing(code, data):
    waiter = Waiter()
    wire = Wire(put=waiter.method, good=UNARY)
    wire.connection.receive(data)
    await run_ready_tasks()
    assert wire.take() == [(RST_STREAM, 1, NUMBER.pack(code))] and not waiter.begun
    wire.call(3, "/good", b"\n\1a")
    assert (await wire.answer())["grpc-status"] == "0"


@pytest.mark.parametrize("name", RARE)
@running
async def test_rare_but_valid_frames_are_served_byte_by_byte(name):
    wire = Wire(put=UNARY)
    for byte in RARE[name]:
        wire.connection.receive(bytes([byte]))
    assert (await wire.answer())["grpc-status"] == "0"


@running
async def test_frames_of_refused_stream_are_dropped_but_update_hpack_table():
    wire = Wire(put=UNARY)
    wire.connection.receive(wire.headers(1, "/lost") + frame(DATA, 0, 1, KEY))
    wire.connection.receive(wire.block(1, [("a", "b")], END_HEADERS | END_STREAM))
    assert [kind for kind, _, _ in wire.take()] == [HEADERS]
    wire.call(3, "/put", b"\n\1a")
    assert (await wire.answer())["grpc-status"] == "0"


@running
async def test_client_that_keeps_sending_after_response_is_reset_later(monkeypatch):
    monkeypatch.setattr(http2_streams, "LINGER_S", 0.001)
    wire = Wire()
    wire.connection.receive(b"".join(wire.headers(stream, "/lost") for stream in (1, 3, 5)))
    wire.connection.receive(CANCELLED + frame(DATA, END_STREAM, 3, KEY) + frame(DATA, 0, 5, KEY))
    assert [kind for kind, _, _ in wire.take()] == [HEADERS] * 3
    await until(lambda: wire.sent)
    assert wire.take() == [(RST_STREAM, 5, bytes(4))]


@running
async def test_a_stream_beyond_the_limit_may_be_tried_again(monkeypatch):
    monkeypatch.setattr(http2, "STREAMS_MAX", 2)
    wire = Wire(put=UNARY)
    wire.connection.receive(b"".join(headers(stream=stream) for stream in (1, 3, 5)))
    assert wire.take() == [(RST_STREAM, 5, NUMBER.pack(REFUSED_STREAM))]


@running
async def test_a_client_may_not_send_beyond_its_window():
    wire = Wire(echo=ECHO)
    piece = frame(DATA, 0, 1, prefixed(bytes(16_000)))
    wire.connection.receive(wire.headers(1, "/echo") + piece * (WINDOW_BYTES // 16_005 + 1))
    assert wire.take()[-1] == (RST_STREAM, 1, NUMBER.pack(FLOW_CONTROL_ERROR))


@running
async def test_headers_too_large_after_decompression_get_431():
    wire = Wire(put=UNARY)
    wire.send(1, [*FIELDS, *[("a", "b" * 3_000)] * 30], KEY)
    assert wire.take()[0] == (HEADERS, 1, {":status": "431"}) and not wire.closed


@running
async def test_a_window_may_become_negative():
    wire = Wire(window=3, put=UNARY)
    wire.call(1, "/put", b"\n\1a")
    await run_ready_tasks()
    assert wire.take()[-1] == (DATA, 1, bytes(3))
    wire.connection.receive(setting(4, 1) + frame(WINDOW_UPDATE, 0, 1, NUMBER.pack(3)))
    assert wire.take() == [(SETTINGS, 0, b""), (DATA, 1, bytes(1))]


@running
async def test_a_smaller_table_of_the_client_is_confirmed():
    wire = Wire(put=UNARY)
    wire.connection.receive(setting(1, 0))
    wire.decoder.max_allowed_table_size = 0  # the decoder raises unless the next block confirms the size
    for stream in (1, 3):
        wire.call(stream, "/put", b"\n\1a")
        assert (await wire.answer())["grpc-status"] == "0"


@pytest.mark.parametrize("seed", range(3))
def test_the_decoder_reads_what_hpack_writes(seed):
    r, encoder, decoder = Random(seed), Encoder(), BlockDecoder()
    known = [(b":method", b"POST"), (b"a", b""), *((b"n%d" % (n % 9), r.randbytes(n % 7)) for n in range(150))]
    for _ in range(300):
        if r.random() < 0.02:
            encoder.header_table_size = r.choice([0, 30, 31, 200, 4095, 4096, 4096, 4096])
        fields = [*r.sample(known, 6), (b"grpc-timeout", timeout := b"%du" % r.randrange(50))]
        fields += [(b"long", bytes(r.choice([126, 127, 128, 4_060, 4_061])))] * (r.random() < 0.02)
        r.shuffle(fields)
        sent = encoder.encode([(*field, r.random() < 0.1) for field in fields], huffman=r.random() < 0.5)
        expected = tuple(TIMEOUT_PLACEHOLDER if field[0] == b"grpc-timeout" else field for field in fields)
        assert decoder.decode(sent) == (expected, timeout)


@running
async def test_nothing_is_served_after_an_error_of_the_connection():
    wire = Wire(put=UNARY)
    wire.connection.receive(frame(DATA, 0, 0, b"a"))
    assert wire.take()[-1][0] == GOAWAY
    wire.connection.receive(OPEN + BODY)
    await run_ready_tasks()
    assert not wire.sent


@running
async def test_only_the_latest_refused_streams_are_remembered(monkeypatch):
    monkeypatch.setattr(http2_streams, "DROPPED_KEPT", 2)
    wire = Wire(put=UNARY)
    for stream in (1, 3, 5):
        wire.connection.receive(headers([], stream))
    assert [*wire.connection._streams.dropped] == [3, 5]

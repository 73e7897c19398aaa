"""Tests for merging and caching request headers. tests/unit/gateway/transport sends them over HTTP."""

from food.gateway.proto import headers


def test_repeated_headers_are_joined_but_only_the_first_token_counts():
    fields = [(name, value) for value in (b"1", b"2") for name in (b"accept", b"token", b"authorization")]
    assert headers.merge_fields(fields) == {b"accept": b"1,2", b"token": b"1", b"authorization": b"1"}


def test_the_cache_of_parsed_headers_is_bounded(monkeypatch):
    monkeypatch.setattr(headers, "HEADER_CACHE_SIZE", 2)
    monkeypatch.setattr(headers, "_HEADER_CACHE", {})
    for length in range(5):
        fields = (b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/"), (b"content-length", b"%d" % length)
        assert headers.parse_http2_headers(fields).length == length and len(headers._HEADER_CACHE) <= 2

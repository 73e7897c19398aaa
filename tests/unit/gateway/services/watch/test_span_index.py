"""Tests that SpanIndex finds exactly the ranges that contain a key."""

from random import Random

from food.gateway.services.watch.span_index import SpanIndex


def test_index_finds_what_a_linear_scan_finds():
    r, index, spans = Random(1), SpanIndex(), {}

    def key():
        return bytes(r.choices(b"\0ab\xff", k=r.randint(1, 4)))

    for number in range(2_000):
        first, end = sorted((key(), key()))
        spans[number] = first, r.choice([end + b"\0", first + b"\0", end + b"a", None])
        index.add(spans[number], number)
        while len(spans) > r.choice([3, 80, 80, 80, 80]) + number % 100:
            gone = r.choice([*spans])
            index.remove(spans.pop(gone), gone)
        keys = [key() for _ in range(r.choice([0, 1, 1, 20]))]
        found = index.containing(keys)
        holding = {n for n, (first, end) in spans.items() if any(first <= k and (not end or k < end) for k in keys)}
        assert len(found) == len({*found}) and holding == {*found} and {*spans} == {*index}
    for number, span in spans.items():
        index.remove(span, number)
    assert not (index or index._ranges or index._lengths)

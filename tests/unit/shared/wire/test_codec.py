"""Tests that received frames are unpacked within limits, or refused with a reason."""

from __future__ import annotations

from typing import Any

import pytest

from food.shared.wire import codec
from food.shared.wire.codec import InvalidFrame, pack, unpack

pytestmark = pytest.mark.quick

VALUES: list[Any] = [
    None,
    True,
    0,
    -1,
    2**64 - 1,
    -(2**63),
    1.5,
    "text",
    "ä€",
    b"\x00\xff",
    [],
    [1, [2, [b"3"]]],
    {"a": 1, "b": {"c": None}},
    {b"k": b"v"},
]


@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_a_packed_value_is_unpacked_unchanged(value: Any) -> None:
    assert unpack(pack(value), 1000) == value


def test_a_frame_above_the_limit_is_refused() -> None:
    frame = pack(b"x" * 10)
    assert unpack(frame, len(frame)) == b"x" * 10
    with pytest.raises(InvalidFrame, match=r"12 .* 11"):
        unpack(frame, len(frame) - 1)


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xc1",  # never used
        b"\xdd\xff\xff\xff\xff",  # a truncated array of four billion items
        b"\xdc\x00",
        b"\xc6\x7f\xff\xff\xff",
        b"\xc0\xc0",  # two values
        b"\xa2\xff\xff",  # text that is not UTF-8
        b"\x81\x01\x02",  # a number as a key
        b"\x81\x90\x02",  # a list as a key
        b"\x82\xa1a\x01\xa1a\x02",  # a key twice
        b"\x91" * 100_000 + b"\xc0",  # too deep
        b"\xd4\x05a",  # extension types, the timestamp among them
        b"\xd6\xff\x00\x00\x00\x00",
        b"\xc7\x00\x05",
    ],
    ids=lambda frame: frame[:6].hex(),
)
def test_a_malformed_frame_is_refused_with_a_reason(frame: bytes) -> None:
    with pytest.raises(InvalidFrame, match=r"\w+ \w+"):
        unpack(frame, 1_000_000)
    assert unpack(pack(["fine"]), 100) == ["fine"], "a refused frame leaves nothing behind"


@pytest.mark.parametrize("value", [2**64, {1, 2}, object(), "\ud800"], ids=lambda value: type(value).__name__)
def test_a_value_that_msgpack_cannot_carry_is_refused_with_a_reason(value: Any) -> None:
    with pytest.raises(InvalidFrame, match="msgpack"):
        pack(value)


def test_failed_pack_leaves_no_residue_and_large_buffer_is_dropped() -> None:
    with pytest.raises(InvalidFrame):
        pack([b"half", {1, 2}])
    assert pack([1]) == b"\x91\x01"
    kept = len(codec._idle_packers)
    pack(bytes(codec.PACKER_BYTES_MAX))
    assert len(codec._idle_packers) == kept - 1


def test_a_request_with_a_map_is_explained_whatever_msgpack_says(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise ValueError("another wording")

    frame = pack([7, "i", {"a": 1}])
    with pytest.raises(InvalidFrame, match="msgpack map"):
        codec.unpack_request(frame)
    monkeypatch.setattr(codec, "unpackb", refuse)
    with pytest.raises(InvalidFrame, match=r"another wording.* msgpack map"):
        codec.unpack_request(frame)

"""Tests that refusing malformed msgpack leaks only bounded memory, even with msgpack versions that leak on errors."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgpack
import pytest
from support.marks import only_long

from food.shared.wire import unpack

ROOT = Path(__file__).resolve().parents[4]
TORN = [b"", b"\x91" * 1_000, b"\xdc\x03\xe8" * 1_000, b"\xdd\xff\xff\xff\xff", b"\xdf\x00\x00\x03\xe8\xa1a" * 100]
NOT_TORN = [b"\xc1", b"\x91" * 2_000 + b"\xc0", b"\x91\xa2\xff\xff", b"\x81\x01\x02", b"\x93\x01\x02\x03", b"\xd4\x05a"]


@pytest.fixture(autouse=True)
def _nothing_leaked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unpack, "_leaked_bytes", 0)
    monkeypatch.setattr(unpack, "leaks", True)


def forbidden(*_: Any, **__: Any) -> Any:
    raise AssertionError("reached")


@pytest.mark.parametrize("data", [*TORN, b"\xc0\xc0"], ids=lambda data: data[:6].hex())
def test_incomplete_data_is_refused_before_anything_is_built(data: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(msgpack, "unpackb", forbidden)
    with pytest.raises(ValueError, match=r"\w{4}"):
        unpack.unpack_one(data, 2)
    assert unpack._leaked_bytes == 0


def test_refused_data_does_not_affect_the_next_value() -> None:
    for data in [*TORN, *NOT_TORN, b"\xc0\xc0"]:
        with pytest.raises(ValueError, match=r"\w{4}"):
            unpack.unpack_one(data, 2)
        for size in range(unpack.REUSED_PROBE_BYTES_MAX - 5, unpack.REUSED_PROBE_BYTES_MAX):
            assert unpack.unpack_one(msgpack.packb(bytes(size)), 2) == bytes(size)


def test_one_value_or_several_are_unpacked() -> None:
    data = msgpack.packb([1, b"a"]) + msgpack.packb("b")
    assert list(unpack.unpack_all(data, 2)) == [[1, b"a"], "b"]
    assert unpack.unpack_one(msgpack.packb([1, b"a"]), 2) == [1, b"a"]
    assert list(unpack.unpack_all(b"", 2)) == []
    with pytest.raises(ValueError, match="received extra data"):
        unpack.unpack_one(data, 2)
    with pytest.raises(ValueError, match="more data"):
        list(unpack.unpack_all(data[:-1], 2))


@pytest.mark.parametrize("leaked", [0, unpack.LEAK_BYTES_MAX])
@pytest.mark.parametrize("data", NOT_TORN, ids=lambda data: data[:6].hex())
def test_the_pure_python_decoder_refuses_the_same_data(
    data: bytes, leaked: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unpack, "_leaked_bytes", leaked)
    for refused in (lambda: unpack.unpack_one(data, 2), lambda: list(unpack.unpack_all(data, 2))):
        with pytest.raises(ValueError, match=r"\w{4}"):
            refused()


def test_the_pure_python_decoder_takes_over_when_too_much_memory_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    for _ in range(unpack.LEAK_BYTES_MAX // (unpack.LEVELS_MAX * unpack.LEVEL_BYTES) + 1):
        with pytest.raises(ValueError, match="utf-8"):
            unpack.unpack_one(b"\x91\xa2\xff\xff", 2)
    assert unpack._leaked_bytes >= unpack.LEAK_BYTES_MAX
    monkeypatch.setattr(msgpack, "unpackb", forbidden)
    assert unpack.unpack_one(msgpack.packb([1, b"a"]), 2) == [1, b"a"]
    assert list(unpack.unpack_all(msgpack.packb([1, b"a"]), 2)) == [[1, b"a"]]


@pytest.mark.parametrize("data", [*TORN, *NOT_TORN, b"\xc0\xc0"], ids=lambda data: data[:6].hex())
def test_a_msgpack_without_the_leak_refuses_the_same_data(data: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unpack, "leaks", False)
    monkeypatch.setattr(unpack, "_probe", forbidden)
    with pytest.raises(ValueError, match=r"\w{4}"):
        unpack.unpack_one(data, 2)
    assert unpack.unpack_one(msgpack.packb([1, b"a"]), 2) == [1, b"a"]


LEAK = """
import sys
sys.path.insert(0, sys.argv[1])
import food.shared.wire.unpack
from food.shared.wire.codec import InvalidFrame, unpack
food.shared.wire.unpack.LEAK_BYTES_MAX = 16 << 20  # an eighth, so that fewer refusals reach it
def bytes_now():
    return int(open("/proc/self/statm").read().split()[1]) * 4096
for frame in (b"\\x91" * 1000, b"\\xdc\\x03\\xe8" * 1000, b"\\x91" * 500 + b"\\xa2\\xff\\xff"):
    before = bytes_now()
    for _ in range(600):
        try:
            unpack(frame, 1 << 20)
        except InvalidFrame:
            pass
    assert bytes_now() - before < 20 << 20, (frame[:4], bytes_now() - before)
print("bounded")
"""


@only_long
def test_refusing_the_same_data_many_times_takes_no_memory() -> None:
    """Debian's msgpack is also tested, if it is installed: that version leaked 8 MB per refusal."""
    debian = shutil.which("python3", path="/usr/bin") or sys.executable
    has_msgpack = subprocess.run([debian, "-c", "import msgpack"], capture_output=True, check=False).returncode == 0
    for python in {sys.executable, debian if has_msgpack else sys.executable}:
        argv = ["sh", "-c", 'ulimit -v 4000000; exec "$@"', "sh", python, "-c", LEAK, str(ROOT)]
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
        assert done.stdout == "bounded\n", done.stderr

"""A coverage-guided fuzzer for food's decoders (tests/faults/decoders.py), with the standard library only.

It changes valid inputs at random. An input that takes a new path through food's code is kept, and changed again. A
finding is an unexpected exception, or an input that needs too much time or memory. Each place that raises counts as one
finding; its input is made smaller and written to a file, which `--replay` runs again.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import random
import resource
import signal
import sys
import time
import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import FrameType
from typing import Any

import msgpack
from faults.decoders import DECODERS, Decoder

from food.shared.wire.unpack import unpackb

ROOT = Path(__file__).resolve().parents[2]
FOOD = f"{ROOT}/food/"
INPUT_BYTES_MAX = 64 * 1024
SLOW_S = 3.0  # CPU time for one input, including tracing
MEMORY_BYTES = 1024**3  # in addition to the use at the start
SHRINK_S = 10.0
PROGRESS_INTERVAL_S = 10.0
FINDINGS_MAX = 20  # per decoder; fuzzing it stops after that

Arc = tuple[int, int, int]


# --- Mutation ---

NUMBERS = (0, 1, 2, 127, 128, 255, 256, 2**31 - 1, 2**31, 2**32 - 1, 2**62, 2**63 - 1, 2**63, 2**64 - 1, -1, -(2**63))
LEAVES: tuple[Any, ...] = (None, True, False, "", "a", "ä\0\x1b[m", b"", b"\0\xff", 1.5, float("nan"), float("inf"))
# Nesting as deep as msgpack reads and Python's recursion allows; arrays and maps that announce more than they contain.
INSERTS = (
    *(opening * levels for opening in (b"\x91", b"[") for levels in (3, 500, 1_000, 1_015, 20_000)),
    *(header * 1_000 for header in (b"\xdd\x00\x00\xff\xff", b"\xdf\x00\x00\xff\xff", b"\xdd\x7f\xff\xff\xff")),
    b"\x80" * 1_000,
    b"9" * 5_000,
    b" " * 300,
)
DIGITS = "digits"  # a placeholder for a number that only JSON can contain


def mutated(rng: random.Random, data: bytes, other: bytes = b"") -> bytes:
    """Return `data` with a few mutations of its bytes or decoded values. Some new parts come from `other`."""
    for _ in range(rng.randrange(1, 4)):
        change = rng.choice((_bytes_changed, _bytes_changed, _values_changed, _values_changed, _json_changed))
        data = change(rng, data, other)
    return data[:INPUT_BYTES_MAX]


def _bytes_changed(rng: random.Random, data: bytes, other: bytes) -> bytes:
    found = bytearray(data)
    at, to = sorted((rng.randrange(len(found) + 1), rng.randrange(len(found) + 1)))
    match rng.randrange(9):
        case 0 if found:
            found[rng.randrange(len(found))] ^= 1 << rng.randrange(8)
        case 1 if found:
            found[rng.randrange(len(found))] = rng.randrange(256)
        case 2:
            found[at:at] = rng.choice(INSERTS)
        case 3:
            found[at:at] = rng.randbytes(rng.randrange(1, 9))
        case 4:
            del found[at : min(to, at + rng.randrange(1, 17))]
        case 5:
            found[at:at] = found[at:to] * rng.choice((1, 1, 2, 50))
        case 6:
            size = rng.choice((1, 2, 4, 8))
            found[at : at + size] = (rng.choice(NUMBERS) % 2 ** (8 * size)).to_bytes(size, "big")
        case 7:
            start = rng.randrange(len(other) + 1)
            found[at:to] = other[start : start + rng.randrange(1, 200)]
        case _:
            del found[at:]
    return bytes(found)


def _values_changed(rng: random.Random, data: bytes, other: bytes) -> bytes:
    """Mutate values in msgpack data, including msgpack nested in byte strings."""
    try:
        value = unpackb(data, {"strict_map_key": False})
        packed: bytes = msgpack.packb(_changed(rng, value, other))
    except Exception:  # not msgpack, or the new value cannot be packed
        return _bytes_changed(rng, data, other)
    return packed


def _json_changed(rng: random.Random, data: bytes, other: bytes) -> bytes:
    try:
        changed = json.dumps(_changed(rng, json.loads(data), other))
    except (ValueError, TypeError, RecursionError):
        return _values_changed(rng, data, other)
    return changed.replace(f'"{DIGITS}"', "9" * 5_000).encode()


def _changed(rng: random.Random, value: Any, other: bytes) -> Any:
    """Mutate one value, usually a deeply nested one."""
    if isinstance(value, list) and value and rng.random() < 0.85:
        at = rng.randrange(len(value))
        return [*value[:at], _changed(rng, value[at], other), *value[at + 1 :]]
    if isinstance(value, dict) and value and rng.random() < 0.85:
        key = rng.choice(list(value))
        return {**value, key: _changed(rng, value[key], other)}
    if isinstance(value, bytes) and value and rng.random() < 0.8:
        return rng.choice((_values_changed, _json_changed))(rng, value, other)
    match rng.randrange(8):
        case 0 | 1:
            return rng.choice(NUMBERS)
        case 2:
            return rng.choice(LEAVES)
        case 3 if isinstance(value, list) and value:
            at = rng.randrange(len(value))
            return rng.choice((value[:at], value + value[at:], value[:at] + value[at + 1 :]))
        case 4:
            return [value] * rng.choice((1, 2, 300))
        case 5:
            return {"a": value, "node": 7, b"k": value}
        case 6 if isinstance(value, str):
            return value + rng.choice(("\n", "\0", "ä", "\ud800", "x" * 3_000))
        case 7:
            with contextlib.suppress(Exception):
                return unpackb(other, {"strict_map_key": False})
    return DIGITS


# --- Coverage ---


class Tracer:
    """Records which lines of food run after each other. An arc is (code, line, next line)."""

    def __init__(self) -> None:
        self.seen: set[Arc] = set()
        self._new = False
        self._codes: dict[Any, bool] = {}

    def trace(self, decoder: Decoder, data: bytes) -> tuple[bool, Exception | None]:
        """Run the decoder, and return whether it took a new path, and the exception it raised, if any."""
        self._new = False
        raised: Exception | None = None
        sys.settrace(self._call)
        try:
            decoder.run(data)
        except Exception as error:
            raised = error
        finally:
            sys.settrace(None)
        return self._new, raised

    def _call(self, frame: FrameType, event: str, arg: Any) -> Any:
        code = frame.f_code
        mine = self._codes.get(code)
        if mine is None:
            mine = self._codes[code] = code.co_filename.startswith(FOOD)
        if not mine:
            return None
        key, last, seen = id(code), 0, self.seen

        def line(frame: FrameType, event: str, arg: Any) -> Any:
            nonlocal last
            now = frame.f_lineno if event == "line" else -1
            if (key, last, now) not in seen:
                seen.add((key, last, now))
                self._new = True
            last = now
            return line

        return line


class TooSlow(Exception):
    """One input took too long."""


@contextlib.contextmanager
def limited() -> Iterator[None]:
    """Limit the memory of this process, and make the time limit of `within` raise TooSlow."""

    def late(signum: int, frame: Any) -> None:
        raise TooSlow(f"more than {SLOW_S} s")

    signal.signal(signal.SIGPROF, late)
    pages = int(Path("/proc/self/statm").read_text().split()[0])
    before = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize() + MEMORY_BYTES, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, before)


@contextlib.contextmanager
def within(seconds: float) -> Iterator[None]:
    """Limit the CPU time of the `with` block."""
    signal.setitimer(signal.ITIMER_PROF, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


# --- Findings ---


def error_location(error: BaseException) -> str:
    """Identify a finding by its exception type and the last line of food in its traceback."""
    frames = [f for f in traceback.extract_tb(error.__traceback__) if f.filename.startswith(str(ROOT))]
    ours = [f for f in frames if f.filename.startswith(FOOD)]
    last = (frames if isinstance(error, AssertionError) else ours or frames)[-1:]
    return f"{type(error).__name__} at {Path(last[0].filename).name}:{last[0].lineno}" if last else type(error).__name__


def outcome(decoder: Decoder, data: bytes) -> str:
    """Run the decoder, and return "accepted", "refused" or the location of a finding."""
    try:
        with within(SLOW_S):
            return "accepted" if decoder.run(data) else "refused"
    except Exception as error:
        return error_location(error)


def shrunk(decoder: Decoder, data: bytes, location: str) -> bytes:
    """Minimize the input by removing parts of it, as long as it still raises at `location`."""
    deadline = time.monotonic() + SHRINK_S
    size = len(data) // 2
    while size and time.monotonic() < deadline:
        at = 0
        while at < len(data) and time.monotonic() < deadline:
            fewer = data[:at] + data[at + size :]
            if outcome(decoder, fewer) == location:
                data = fewer
            else:
                at += size
        size //= 2
    return data


class Fuzzer:
    def __init__(self, decoder: Decoder, rng: random.Random, directory: Path):
        self.decoder, self.directory = decoder, directory
        self.corpus: list[bytes] = []
        self.findings: dict[str, Path] = {}
        self._rng = rng
        self._tracer = Tracer()
        self._inputs = 0

    def run(self, seconds: float) -> None:
        began, reported_s = time.monotonic(), 0.0
        with limited():
            for data in [*self.decoder.seeds(), *self._earlier_findings()]:
                self.try_input(data)
            while (elapsed := time.monotonic() - began) < seconds and len(self.findings) < FINDINGS_MAX:
                self.try_input(mutated(self._rng, self._choice(), self._choice()))
                if elapsed - reported_s >= PROGRESS_INTERVAL_S:
                    reported_s = elapsed
                    print(f"  {self.decoder.name}, {elapsed:.0f} s: {self.summary(elapsed)}", flush=True)
        print(f"{self.decoder.name}: {self.summary(time.monotonic() - began)}", flush=True)

    def _choice(self) -> bytes:
        """Pick a corpus input, favoring recent ones, or occasionally an empty input."""
        if not self.corpus or self._rng.random() < 0.01:
            return b""
        return self.corpus[max(self._rng.randrange(len(self.corpus)), self._rng.randrange(len(self.corpus)))]

    def _earlier_findings(self) -> list[bytes]:
        """Load the inputs of earlier findings, which may still trigger bugs."""
        return [path.read_bytes() for path in sorted(self.directory.glob(f"{self.decoder.name}-*"))]

    def try_input(self, data: bytes) -> None:
        self._inputs += 1
        raised: Exception | None
        try:
            with within(SLOW_S):
                new, raised = self._tracer.trace(self.decoder, data)
        except TooSlow as error:
            new, raised = False, error
        if raised is not None:
            self._found(data, raised)
        elif new:
            self.corpus.append(data)

    def _found(self, data: bytes, error: Exception) -> None:
        location = error_location(error)
        if location in self.findings:
            return
        small = shrunk(self.decoder, data, location)
        self.directory.mkdir(parents=True, exist_ok=True)
        path = self.directory / f"{self.decoder.name}-{hashlib.sha256(small).hexdigest()[:12]}"
        path.write_bytes(small)
        self.findings[location] = path
        print(
            f"  FOUND {location}: {str(error)[:200]!r}\n    tests/faults/fuzz {self.decoder.name} --replay {path}",
            flush=True,
        )

    def summary(self, elapsed: float) -> str:
        return (
            f"{self._inputs} inputs, {self._inputs / max(elapsed, 0.001):.0f} a second, {len(self._tracer.seen)} arcs,"
            f" {len(self.corpus)} kept, {len(self.findings)} findings"
        )


# --- The program ---


def replay(decoder: Decoder, path: Path) -> int:
    data = path.read_bytes()
    print(f"{decoder.name}, {len(data)} bytes: {data[:200]!r}")
    with limited(), within(SLOW_S):
        print("accepted" if decoder.run(data) else "refused")
    return 0


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("target", choices=[*DECODERS, "all"], help="which decoder")
    parser.add_argument("--minutes", type=float, default=1.0, metavar="M", help="duration per decoder (default: 1)")
    parser.add_argument("--seed", type=int, default=time.time_ns() % 2**32, metavar="N", help="random seed")
    parser.add_argument(
        "--findings", type=Path, default=Path("fuzz-findings"), metavar="DIR", help="where to save failing inputs"
    )
    parser.add_argument("--replay", type=Path, metavar="FILE", help="run this input once")
    options = parser.parse_args(argv)
    decoders = list(DECODERS.values()) if options.target == "all" else [DECODERS[options.target]]
    if options.replay:
        return replay(decoders[0], options.replay)
    print(f"seed {options.seed}, msgpack {'.'.join(map(str, msgpack.version))}")
    found = 0
    for one in decoders:
        fuzzer = Fuzzer(one, random.Random(options.seed), options.findings)
        fuzzer.run(options.minutes * 60)
        found += len(fuzzer.findings)
    return 1 if found else 0

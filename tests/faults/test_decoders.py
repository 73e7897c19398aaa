"""Every decoder accepts an input or refuses it as it promises, whatever the input is, and with bounded memory.

The decoders and their promises are in decoders.py. These tests make seeded changes to valid inputs.
`tests/faults/fuzz TARGET --minutes M` searches longer, and looks for inputs that take new paths through the code.
"""

from __future__ import annotations

import random
import tracemalloc
from pathlib import Path

import msgpack
import pytest
from faults.decoders import DECODERS, Decoder, _disk, pack, parts
from faults.fuzzing import INSERTS, Fuzzer, TooSlow, limited, mutated, outcome, within
from support.long import LONG, SEED, size
from support.marks import only_long

from food.client.errors import error_from_reply
from food.shared.wire import codec
from food.shared.wire.codec import ITEMS_MAX, InvalidFrame

SLOW = {"control": 40, "guardian": 60, "store": 40, "peers": 60, "arguments": 60}
EXAMPLES = 120
EACH = pytest.mark.parametrize("decoder", DECODERS.values(), ids=lambda decoder: decoder.name)


@EACH
def test_valid_inputs_are_accepted(decoder: Decoder) -> None:
    assert decoder.seeds()
    for seed in decoder.seeds():
        assert decoder.run(seed), seed


def run(decoder: Decoder, data: bytes) -> None:
    """Run the decoder, and add the input to the report of a failure."""
    try:
        decoder.run(data)
    except Exception as error:
        error.add_note(f"the input was {data!r}")
        raise


@EACH
def test_changed_inputs_are_accepted_or_refused_as_promised(decoder: Decoder) -> None:
    rng, seeds = random.Random(SEED), decoder.seeds()
    for _ in range(SLOW.get(decoder.name, EXAMPLES) * size(1, 10, 40)):
        run(decoder, mutated(rng, rng.choice(seeds), rng.choice(seeds)))


@EACH
def test_random_bytes_are_accepted_or_refused_as_promised(decoder: Decoder) -> None:
    rng = random.Random(SEED)
    for noise in (b"", b"\0", *(rng.randbytes(rng.randrange(200)) for _ in range(size(8, 50, 200)))):
        for form in (noise, pack([noise]), pack([pack([noise])])):
            run(decoder, form)


# --- Memory ---

TEXTS = {"arguments", "config", "client_key", "foodctl", "journal", "pacemaker", "endpoints", "wal"}
TEXTS |= {"http1", "etcd_json"}
# Positions for an array header in a frame: at the start, as a field, or as a request's body.
PREFIXES = (b"", b"\x98" + pack([1, "c", "n", "s", 8])[1:], b"\x93\x07\xa1w", b"\x83\xa1v\x01\xa6action")
# The deepest nesting, and the array and the map that announce the most that msgpack accepts.
WORST_INSERTS = (b"\x91" * 20_000, b"\xdd\x00\x00\xff\xff" * 1_000, b"\xdf\x00\x00\xff\xff" * 1_000)
MIB = 1024 * 1024
ALLOWED = {
    "wire": 320 * MIB,
    "peers": 320 * MIB,
    "codec": 160 * MIB,
    "replies": 160 * MIB,
}  # reserved by msgpack, but never written to


@only_long
@pytest.mark.parametrize(
    "decoder", [one for one in DECODERS.values() if one.name not in TEXTS], ids=lambda decoder: decoder.name
)
def test_wrong_lengths_and_deep_nesting_need_little_memory(decoder: Decoder) -> None:
    for insert in INSERTS if LONG else WORST_INSERTS:
        for data in [prefix + insert for prefix in PREFIXES]:
            for form in (data, pack([data]), pack([pack([7, "w", data])])):
                tracemalloc.start()
                try:
                    decoder.run(form)
                    peak = tracemalloc.get_traced_memory()[1]
                finally:
                    tracemalloc.stop()
                assert peak < ALLOWED.get(decoder.name, 16 * MIB) + 100 * len(form), (insert[:8], form[:20], peak)


def test_array_and_map_sizes_are_bounded() -> None:
    nils = b"\xdd" + ITEMS_MAX.to_bytes(4, "big") + b"\xc0" * ITEMS_MAX
    assert len(codec.unpack(nils, 1 << 20)) == ITEMS_MAX
    more = b"\xdd" + (ITEMS_MAX + 1).to_bytes(4, "big") + b"\xc0" * (ITEMS_MAX + 1)
    with pytest.raises(InvalidFrame, match=f"{ITEMS_MAX + 1} exceeds max_array_len"):
        codec.unpack(more, 1 << 20)
    pairs = b"\xdf" + (11).to_bytes(4, "big") + b"".join(pack(f"key {n}") + b"\xc0" for n in range(11))
    with pytest.raises(InvalidFrame, match="11 exceeds max_map_len"):
        codec.unpack(pairs, 1 << 20, 10)
    assert len(codec.unpack(pairs, 1 << 20, 11)) == 11


# --- The fuzzer itself ---


class Brittle:
    """A decoder with a bug: it raises if the second value of a nested list of three is large."""

    @staticmethod
    def run(data: bytes) -> bool:
        for part in parts(data):
            try:
                value = msgpack.unpackb(part)
            except Exception:  # input that it cannot read is not the bug
                continue
            if isinstance(value, list) and len(value) == 3 and type(value[1]) is int and value[1] > 2**30:
                raise KeyError("brittle")
        return False


def test_the_fuzzer_finds_a_bug_and_keeps_a_small_input(tmp_path: Path) -> None:
    decoder = Decoder("brittle", Brittle.run, lambda: [pack([pack([1, 2, 3]), pack(["and", "more"])])])
    fuzzer = Fuzzer(decoder, random.Random(1), tmp_path)
    fuzzer.corpus = decoder.seeds()
    with limited():
        for _ in range(100_000):
            fuzzer.try_input(mutated(fuzzer._rng, fuzzer._choice(), fuzzer._choice()))
            if fuzzer.findings:
                break
    ((place, path),) = fuzzer.findings.items()
    assert place.startswith("KeyError at test_decoders.py:")
    assert outcome(decoder, path.read_bytes()) == place
    assert len(path.read_bytes()) < len(decoder.seeds()[0]) + 9


def test_an_endless_loop_is_a_finding() -> None:
    def endless(data: bytes) -> bool:
        while True:
            pass

    with limited(), pytest.raises(TooSlow), within(0.05):
        endless(b"")


def test_the_fuzzer_keeps_inputs_that_take_a_new_path(tmp_path: Path) -> None:
    fuzzer = Fuzzer(DECODERS["members"], random.Random(1), tmp_path)
    fuzzer.try_input(b"")
    fuzzer.try_input(b"")
    assert fuzzer.corpus == [b""]
    fuzzer.try_input(DECODERS["members"].seeds()[0])
    assert len(fuzzer.corpus) == 2


def test_store_with_a_non_string_id_is_refused():
    rows = [pack([0, 2]) if key == "store" else data for _, _, key, data in _disk().rows]
    assert DECODERS["store"].run(pack(rows)) is False


def test_refusal_without_a_text_still_has_a_message():
    assert str(error_from_reply("refused", "", {"text": ""}, "10.0.0.1:10001"))
    assert DECODERS["replies"].run(pack([pack([1, "refused", {"text": ""}])]))

"""Tests that a bit which flips in memory, just before further writes, leaves a store that opens with the right data."""

import contextlib
import os
import subprocess
import sys
from itertools import product

import pytest
from support.bit_flips import flip_bit
from support.commands import command
from support.marks import only_long
from support.paths import ROOT
from support.scrubbed_node import ScrubbedNode

KEY, NEIGHBOR = b"lock/2", b"lock/3"  # they differ in their last bit
# After an overwrite, the rows and the lease hold different copies of a key.
COPIES = {
    "rows": lambda state: next(key for key in state.rows if key == KEY),
    "lease": lambda state: min(state.leases[7].keys),
}
PUT = ("put", KEY, b"new")
# The commands after the flip, and the key's value after them.
WRITES = {
    "put": ([PUT], b"new"),
    "leased put": ([("txn", [], [[*PUT, 7]], [])], b"new"),
    "bulk put": ([("txn", [], [[*PUT, 0], *(["put", b"k%d" % n, b"", 0] for n in range(100))], [])], b"new"),
    "put and delete": ([PUT, ("del", KEY)], None),
    "put and revoke": ([PUT, ("revoke", 7)], b"new"),
    "put of the neighbor": ([("put", NEIGHBOR, b"other")], b"old"),
    "delete of a range": ([("txn", [], [["del", b"", None]], [])], None),
    "revoke": ([("revoke", 7)], None),
}
FIRST, *OTHERS = product(WRITES, COPIES, [True, False], [-1, 1])


@pytest.mark.parametrize(
    ("write", "copy", "is_flushed", "bit"), [FIRST, *(pytest.param(*case, marks=only_long) for case in OTHERS)]
)
def test_a_flipped_key_does_not_damage_the_store(tmp_path, write, copy, is_flushed, bit):
    commands, expected = WRITES[write]
    with ScrubbedNode(tmp_path) as node:
        node.write("grant", 7, 10**9)
        node.write("put", NEIGHBOR, b"other")
        node.flush()
        for value in (b"older", b"old"):
            node.write("txn", [], [["put", KEY, value, 7]], [])
        if is_flushed:
            node.flush()
        flip_bit(COPIES[copy](node.local.state), bit)
        for arguments in commands:
            node.replica.propose("request", command(*arguments))
        with contextlib.suppress(KeyError, ValueError, AssertionError):  # the daemon may also fail fast
            node.flush()
            node.flush()
    with ScrubbedNode(tmp_path) as node:
        assert node.values.get(KEY) == expected
        assert node.values.get(NEIGHBOR) == (None if write == "delete of a range" else b"other")


@pytest.mark.parametrize("is_flushed", [False, pytest.param(True, marks=only_long)])
def test_a_flip_in_sqlites_cache_does_not_overwrite_a_synced_row(tmp_path, is_flushed):
    value_hex = os.urandom(20).hex()  # the flip does not find this form
    with ScrubbedNode(tmp_path) as node:
        node.flush()
        node.write("put", KEY, bytes.fromhex(value_hex))
        if is_flushed:
            node.flush()
        flip = f"from support.bit_flips import *; assert flip_in_process({os.getpid()}, bytes.fromhex('{value_hex}'))"
        subprocess.run([sys.executable, "-c", flip], cwd=ROOT / "tests", check=True)
        node.write("put", b"on the same page", b"v")
        node.flush()
    with ScrubbedNode(tmp_path) as node:
        assert node.values == {KEY: bytes.fromhex(value_hex), b"on the same page": b"v"}

"""Tests that keys above 1 KiB can be written in every way, but only once all members support them."""

import msgpack
import pytest
from support.commands import Machine, command, copy_of

from food.core.state.commands import KEY_BYTES_MAX, LONG_KEYS_VERSION, InvalidCommand, NeedsVersion


def table_with(bound):
    return msgpack.packb([False, 1, [], [["role", [[bound, b"", 2]]]]])


WRITES = {
    "put": lambda key: ("put", key, b""),
    "cas": lambda key: ("cas", key, 0, b""),
    "guarded put": lambda key: ("txn", [["version", "=", 0, key]], [["put", key, b"", 0]], []),
    "nested put": lambda key: ("txn", [], [], [["txn", [], [["put", b"a", b"", 0], ["put", key, b"", 0]], []]]),
    "import": lambda key: ("import_rows", "name", msgpack.packb([]), msgpack.packb([[key, b"", 2, 2, 1, 0]])),
    "replacement": lambda key: ("replace_rows", 1, 0, msgpack.packb([[key, b""]])),
    "permission": lambda key: ("auth", "grant", ["role", key, key + b"\0", 2]),
    "table": lambda key: ("auth", "load", [table_with(key + b"\0")]),
    "imported table": lambda key: ("import_begin", "name", 0, 0, 0, 1, table_with(key + b"\0")),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_a_long_key_needs_the_log_version(write):
    older, newer = Machine(LONG_KEYS_VERSION - 1), Machine(LONG_KEYS_VERSION)
    older.state.check(command(*write(b"k" * 1_024)))
    with pytest.raises(NeedsVersion, match=r"102[56] bytes"):
        older(*write(b"k" * 1_025))
    newer.state.check(command(*write(b"k" * KEY_BYTES_MAX)))


@pytest.mark.parametrize("name", ["put", "cas", "guarded put", "nested put", "import", "replacement"])
def test_a_longer_key_is_refused(name):
    with pytest.raises(InvalidCommand, match=r"8193 bytes.*8192"):
        Machine()(*WRITES[name](b"k" * (KEY_BYTES_MAX + 1)))


@pytest.mark.parametrize("name", ["permission", "table"])
def test_a_permission_is_applied_by_the_limit_of_its_log_version(name):
    for version, limit in ((LONG_KEYS_VERSION - 1, 1_024), (LONG_KEYS_VERSION, KEY_BYTES_MAX)):
        machine = Machine(version)
        machine("auth", "add_role", ["role"])
        state = machine.state
        refusal = state.apply(state.applied + 1, command(*WRITES[name](b"k" * (limit + 1))))
        assert f"at most {limit + 1} bytes" in refusal.value["text"]
        assert machine(*WRITES[name](b"k" * limit)).status == 0
        assert copy_of(state).access.table.roles["role"][0].key.startswith(b"k" * limit)

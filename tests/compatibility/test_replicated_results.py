"""`State.apply` computes the same bytes as in the previous release, which may run beside it during a rolling upgrade.

Sessions store results, so even the error texts are replicated. The logs below trigger every error that `apply` can
return. Their sizes are literal numbers, so that a changed limit also fails the test.
"""

import os
import subprocess
import sys

import msgpack
from compatibility import replay
from support.older_versions import PREVIOUS, source_tree

from food import PREVIOUS_RELEASE
from food.core.state.callers import ANONYMOUS, NODE, ROOT, SHARED, UNKNOWN, Caller

PUBLIC_KEY = b"k" * 32
ALICE = Caller.of(PUBLIC_KEY)


def command(op, *args, by=b"", session=0, seq=0, done=0):
    return by + msgpack.packb([session, seq, done, op, *args])


def txn(*ops, compares=(), **options):
    return command("txn", compares, ops, [], **options)


def auth(change, *args):
    return command("auth", change, args)


def packed_table(users=(), roles=()):
    return msgpack.packb([False, 1, users, roles])


def import_begin(name, keys=1, leases=1, users=b""):
    return command("import_begin", name, keys, leases, keys * 5, 10, users)


def import_rows(name, leases=(), keys=(), lease=0):
    """Return a command that imports the given lease IDs, and a key of five bytes for each number in `keys`."""
    rows = [[b"%05d" % key, b"", 3, 2, 1, lease] for key in keys]
    return command("import_rows", name, msgpack.packb([[number, 1000] for number in leases]), msgpack.packb(rows))


def keys_and_leases():
    yield from (command("put", b"a", b"1"), command("del", b"absent"), 2)
    yield from (command("cas", key, revision, b"2") for key in (b"a", b"absent") for revision in (7, 1))
    yield from (command("compact", revision) for revision in (99, 2, 2))
    yield from (command("grant", 5, 1000), command("grant", 5, 1000), command("revoke", 6))
    for lease in (6, None, 5):
        yield txn(["put", b"b", b"", lease], compares=[["revision", "=", 0, b"b"]])
    yield from (txn(["put", b"c", b"", 6], compares=[["value", "=", value, b"a"]]) for value in (b"1", b"2"))
    yield txn(["put", b"c", b"", 0], ["txn", [], [["refuse", "the client's text"]], []])
    yield txn(*(["put", b"new%d" % number, b"", 0] for number in range(8)))
    yield txn(["put", b"large", bytes(100_000), 0], *[["get", b"large"]] * 50)
    yield txn(["put", b"a", None, 5], ["get", b"", None, 3, False], ["del", b"new", None])
    yield from (command("revoke", 5), command("raise", 100), command("put", b"a", b""), command("del", b"a"))


def sessions():
    yield command("open")  # its ID is its index, 1
    yield command("put", b"a", bytes(2000), session=9, seq=1)
    yield from (command("cas", b"a", 0, bytes(2000), session=1, seq=seq) for seq in (1, 2, 2, 4))
    yield command("del", b"a", session=1, seq=1, done=1)
    yield 4
    yield from [txn(["get", b"a"], session=1, seq=3)] * 2  # too large to keep for the retry
    yield command("auth", "enable", [], session=1, seq=4)
    yield from (command("del", b"a", session=1, seq=seq) for seq in (*range(5, 262), 5, 6))  # one result too many
    yield from (command("close", 1), command("del", b"a", session=1, seq=262), "cluster", command("open"))


def users_and_roles():
    yield 4
    yield from (auth("enable"), auth("add_user", "root", b""), auth("enable"), auth("grant_role", "root", "root"))
    for name in ("", "n" * 129, "alice", "alice"):
        yield from (auth("add_user", name, b""), auth("add_role", name))
    for name in ("nobody", "shared", "alice"):
        yield from (auth("set_password", name, bytes(257)), auth("remove_key", name, PUBLIC_KEY))
    yield from (auth("add_key", "alice", key) for key in (b"short", PUBLIC_KEY, PUBLIC_KEY))
    yield from (auth("grant_role", "alice", "absent"), auth("revoke_role", "alice", "alice"))
    yield from (auth("grant", "alice", key, b"", 2) for key in (b"", bytes(1026), b"a"))
    yield from (auth("revoke", "alice", key, b"") for key in (b"b", b"a"))
    yield from (auth("enable"), auth("delete_user", "root"), auth("delete_role", "root"))
    yield from (auth("revoke_role", "root", "root"), auth("disable"), auth("delete_role", "alice"))
    for table in (
        *(b"", b"\x00", b"\x00\x00", b"\xc1", b"\x91" * 2000, msgpack.packb([0] * 16_001)),  # not a table
        packed_table(roles=[0]),
        packed_table([0]),
        packed_table([["", b"", 0, [], []]]),
        packed_table([[name, b"", 0, [], [PUBLIC_KEY]] for name in "ab"]),
        packed_table([[str(number), bytes(256), 0, [], []] for number in range(2000)]),  # too large
        packed_table([["bob", b"", 0, ["root"], []]]),
    ):
        yield auth("load", table)


def permissions():
    yield from (command("open", by=ROOT), 4)  # session 1
    users = [["root", b"", 0, ["root"], []], ["alice", b"", 0, ["role"], [PUBLIC_KEY]]]
    yield from (auth("load", packed_table(users, [["role", [[b"a", b"b", 2]]]])), auth("enable"))
    yield from (command("grant", 5, 1000), txn(["put", b"y", b"", 5]))
    stale_login, no_such_user, revoked_key = Caller.of(NODE, "alice", 99), Caller.of(NODE, "bob"), Caller.of(bytes(32))
    for caller in (ALICE, ROOT, ANONYMOUS, UNKNOWN, Caller.of(SHARED), stale_login, no_such_user, revoked_key):
        yield from (command("put", key, b"", by=caller) for key in (b"a", b"z"))
    for start, end in ((b"x", b"y"), (b"x", b"x\xff\xff"), (b"x" * 200, None)):
        yield from (txn(["get", start, end, 1, False], by=ALICE), txn(["del", start, end], by=ALICE))
    yield txn(["txn", [["version", "=", 0, b"z"]], [], []], ["refuse", ""], by=ALICE)
    yield from (command("cas", b"z", 0, b"", by=ALICE), command("compact", 1, by=ALICE))
    yield from (command("revoke", 5, by=ALICE), txn(["put", b"a", b"", 5], by=ALICE))
    yield from (command("close", 1, by=ALICE), command("del", b"a", by=ALICE, session=1, seq=1))
    yield from (command("revoke", 5), command("del", b"a"), command("del", b"z"), import_begin("one"))
    yield command("put", b"a", b"", by=ALICE)


def unconfined_keys():
    """Every decision that log version 9 has changed."""
    as_shared, as_alice = (command("put", b"z", b"", by=caller) for caller in (Caller.of(SHARED), ALICE))
    grant, revoke = auth("grant_role", "shared", "root"), auth("revoke_role", "shared", "root")
    users = [["root", b"", 0, ["root"], []], ["alice", b"", 0, [], [PUBLIC_KEY]], ["shared", b"", 1, ["root"], []]]
    yield from (4, grant, revoke, revoke, import_begin("one", users=packed_table(users)))
    yield from (auth("load", packed_table(users)), as_alice, auth("enable"), as_shared, grant, revoke, as_shared)


def imports():
    table = packed_table([["bob", b"", 0, [], []]])
    yield from (4, import_rows("one"), command("import_give_up"))
    yield from (command("grant", 5, 1000), import_begin("one"), command("revoke", 5))
    yield from (auth("add_role", "role"), import_begin("one", users=table), auth("delete_role", "role"))
    yield from (import_begin("one", users=table), command("put", b"a", b""), auth("add_role", "role"))
    yield from (import_begin("two"), import_begin("one", keys=2), command("import_end", "one"))
    yield from (import_rows("one", keys=[1, 2]), import_rows("one", keys=[1], lease=5), import_rows("one", [5], [1], 5))
    yield from (command("import_end", "one"), command("import_end", "one"))
    yield from (command("put", b"a", b""), import_begin("one"), import_begin("two"))


def import_keys(count, lease=0):
    for start in range(0, count, 4000):
        yield import_rows("one", [1], range(start, min(start + 4000, count)), lease)


def limits():
    yield from (4, import_begin("one", keys=10_001, leases=16_000), *import_keys(10_000, lease=1))
    yield from (import_rows("one", range(start, start + 4000)) for start in range(1, 16_000, 4000))
    yield from (import_rows("one", keys=[10_000], lease=lease) for lease in (1, 0))
    yield from (command("import_end", "one"), command("grant", 16_001, 1000), txn(["put", b"a", b"", 1]))
    yield from (txn(["del", b"", None]), txn(compares=[["version", ">", 0, b"", None]]))


def aborted_import():
    yield from (4, import_begin("one", keys=10_001), *import_keys(10_001))
    yield from (command("import_give_up"), import_begin("one"), command("import_give_up"))


def limits_of_version_9():
    """Every limit that log version 10 has raised for keys and deletions."""
    yield from (9, auth("add_role", "role"), auth("grant", "role", bytes(1026), b"", 2))
    yield auth("load", packed_table(roles=[["role", [[bytes(1026), b"", 2]]]]))
    yield command("grant", 1, 1000)
    for start in range(0, 10_241, 1000):  # a few more than 10 MiB
        numbers = range(start, min(start + 1000, 10_241))
        yield txn(*(["put", b"%01024d" % number, b"", int(start < 10_000)] for number in numbers))
    everything = ["del", b"", None]
    yield from (txn(["put", b"a", b"", 1]), txn(everything), command("del", b"%01024d" % 0))
    yield from (txn(everything, compares=[["version", "=", 0, b"a"]]), txn(everything))


LOGS = keys_and_leases, sessions, users_and_roles, permissions, unconfined_keys, imports, limits, aborted_import
LOGS += (limits_of_version_9,)


def test_results_records_and_hash_equal_those_of_the_release(tmp_path):
    names, log = zip(*((entries.__name__, entry) for entries in LOGS for entry in (None, *entries())), strict=True)
    environment = os.environ | {"PYTHONPATH": str(source_tree(PREVIOUS, tmp_path))}
    output = subprocess.check_output([sys.executable, "-P", replay.__file__], input=msgpack.packb(log), env=environment)
    version, released = msgpack.unpackb(output, strict_map_key=False)
    assert version == PREVIOUS_RELEASE
    for name, entry, outcome, expected in zip(names, log, replay.replay(log), released, strict=True):
        assert outcome == expected, f"{name}: {entry!r:.200}"

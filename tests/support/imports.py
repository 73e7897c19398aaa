"""Test data for imports: random content, the commands that import it, and snapshot files."""

from __future__ import annotations

from contextlib import closing, contextmanager
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import msgpack

from food.etcd_snapshot.writer import Writer

RAISED = 10**10
NONE = msgpack.packb([])


def write(file, revision, rows, leases):
    with closing(Writer(revision, leases)) as writer:
        writer.add(rows)
        file.writelines(writer.chunks())


class Content(NamedTuple):
    name: str
    rows: list[list]  # as Row.to_wire, in order
    leases: dict[int, int]  # ms to live
    users: bytes = b""

    def begin(self, revision=RAISED):
        size = sum(len(key) + len(value) for key, value, *_ in self.rows)
        return "import_begin", self.name, len(self.rows), len(self.leases), size, revision, self.users

    def chunks(self, rows=7):
        yield "import_rows", self.name, msgpack.packb([*self.leases.items()]), NONE
        for at in range(0, len(self.rows), rows):
            yield "import_rows", self.name, NONE, msgpack.packb(self.rows[at : at + rows])

    def end(self):
        return "import_end", self.name

    def commands(self):
        return [self.begin(), *self.chunks(), self.end()]

    def save(self, path):
        """Write the content as an etcd snapshot, and return its path."""
        with path.open("wb") as file:
            revision = max((row[2] for row in self.rows), default=1)
            write(file, revision, map(tuple, self.rows), {n: ttl_ms // 1000 for n, ttl_ms in self.leases.items()})
        return path


def content(seed, keys=20, value_bytes=50, ttl_ms=3_600_000):
    """Return random content. Across seeds, each key has the same revision but a different value."""
    rng = Random(seed)
    leases = dict.fromkeys((5, -5, -7, 2**63 - 1, -(2**63)), ttl_ms)
    rows = [
        [b"k/%06d" % n, rng.randbytes(value_bytes), n + 2, rng.randint(1, n + 2), rng.randint(1, 9), lease]
        for n in range(keys)
        for lease in rng.choices([0, *leases], [20, 1, 1, 1, 1, 1])
    ]
    return Content(f"content {seed}", rows, leases)


def rows_and_leases(state):
    """Return a state's rows and leases in the format of Content."""
    rows = [state.rows[key].to_wire(key) for key in state.keys]
    for number, lease in state.leases.items():
        assert lease.keys == {row[0] for row in rows if row[5] == number}
    return rows, {number: lease.ttl_ms for number, lease in state.leases.items()}


@contextmanager
def before_replace_step(wanted, action):
    """Run `action` once, before foodctl in this process sends the step `wanted` of a replacement."""
    from food.foodctl.backups import replace  # the core's tests use this module, too, and need not load foodctl

    real, actions = replace._step, [action]

    def replace_step(client, step, *args):
        if step == wanted and actions:
            actions.pop()()
        return real(client, step, *args)

    with patch.object(replace, "_step", replace_step):
        yield

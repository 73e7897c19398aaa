"""A state machine with authentication enabled, and sample callers."""

import msgpack
from support.commands import Machine, command

from food.core.state import callers
from food.core.state.callers import Caller
from food.core.state.users import READ, READ_WRITE, WRITE

ALICES_KEY = b"a" * 32
ALICE = Caller.of(ALICES_KEY)
SHARED = Caller.of(callers.SHARED)
NOBODY = Caller.of(callers.NODE, "")

# Alice may read and write app/, read logs/, and write drop.
WITH_ALICE = (
    ("add_user", "root", b"hash"),
    ("grant_role", "root", "root"),
    ("add_user", "alice", b"hash"),
    ("add_key", "alice", ALICES_KEY),
    ("add_role", "app"),
    ("grant", "app", b"app/", b"app0", READ_WRITE),
    ("grant", "app", b"logs/", b"logs0", READ),
    ("grant", "app", b"drop", b"", WRITE),
    ("grant_role", "alice", "app"),
    ("enable",),
)


class MachineWithAuth(Machine):
    def __init__(self, changes=WITH_ALICE):
        super().__init__()
        for change in changes:
            assert self.auth(*change).status == 0

    def auth(self, change, *args):
        return self("auth", change, [*args])

    def by(self, caller, op, *args, session=0, seq=0):
        packed = command(op, *args, session=session, seq=seq)
        self.state.check(packed)
        return self.state.apply(self.state.applied + 1, caller + packed)

    @property
    def table(self):
        return msgpack.unpackb(self.state.access.table.pack())

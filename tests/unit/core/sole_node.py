"""A replica that is the only member of its cluster, and so commits each command at once."""

from support.blank import blank_state
from support.commands import command

from food.core.memory_budget import LARGE
from food.core.replica import Replica
from food.core.state.callers import ROOT
from food.core.state.commands import LOG_VERSION

ALL = [b"", None]


class Node:
    def __init__(self, log_version=LOG_VERSION):
        self.local = blank_state(log_version=log_version)
        self.now, self.answers = 0, {}
        self.replica = Replica(self.local, 0)
        self.replica.leadership.promote(0, 5_000)
        self.wait(200)
        assert self.replica.role == "primary" and self.state.log_version == log_version

    @property
    def state(self):
        return self.local.state

    def turn(self):
        while True:
            ready = self.replica.ready(self.now)
            self.answers |= dict(ready.replies)
            if not ready.save:
                return
            self.replica.saved(self.now)

    def wait(self, ms):
        for _ in range(ms // 100):
            self.now += 100
            self.replica.tick(self.now)
            self.turn()

    def write(self, *args, by=ROOT, **session):
        self.replica.propose("w", command(*args, **session), by)
        self.turn()
        return self.answers.pop("w")

    def run(self, commands, by=ROOT):
        assert [self.write(*one, by=by).status for one in commands] == [0] * len(commands)

    def read(self, op, *args, by=ROOT):
        self.replica.read("r", op, [*args], self.now, by)
        self.turn()
        return self.answers.pop("r")

    def watch(self, after, name="e"):
        """Start a watch and return its reply, or None if it is still waiting."""
        self.replica.watch(name, [self.local.log.members.cluster, *ALL, after], self.now)
        self.turn()
        return self.answers.pop(name, None)

    def set_quota(self, size):
        self.local.budget = LARGE._replace(configured_quota=size)
        self.wait(100)


def reason(result):
    return result.value.get("reason") or result.status

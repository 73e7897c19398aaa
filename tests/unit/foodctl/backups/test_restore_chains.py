"""Seeded chains of backup and restore, across formats, options, users, quotas and interruptions.

The oracle is the guarantees in food/foodctl/backups/restore_plan.py, not foodctl's own output.
"""

import os
from collections import Counter
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest
from support.foodctl import Foodctl
from support.long import SEED, size

from food.client.users import parse_users
from food.core.raft.replica_state import LOST_REVISIONS
from food.core.state import growth
from food.core.state.commands import LOG_VERSION
from food.core.state.machine import State
from food.shared.wire.codec import pack
from food.shared.wire.restore_leases import RESTORE_LEASE

CHAINS, RESTORES = size(4, 40, 40), 6
PROTECTED = [("add_user", "root", b"$scrypt"), ("grant_role", "root", "root"), ("add_role", "app"), ("enable",)]
USERS = {
    "none": [],
    "off": [("add_user", "own", b"")],
    "only a grant": [("grant_role", "shared", "root")],
    "on": [*PROTECTED, ("grant", "app", b"a", b"b", 0), ("add_user", "app", b"$2a$"), ("add_key", "app", bytes(32))],
    "on, and the shared key is root": [*PROTECTED, ("grant_role", "shared", "root")],
}


class File(NamedTuple):
    path: Path
    keys: dict
    users: object


class Chain:
    def __init__(self, seed, cluster, directory):
        self.r, self.cluster, self.directory, self.seen = Random(seed), cluster, directory, Counter()
        self.files, self.highest, self.survived, self.quota = [], 0, False, 1 << 30
        self.foodctl, info = Foodctl(cluster.endpoints), type(cluster)._info
        cluster._info = lambda node: info(cluster, node) | {"size": self.size, "quota": {"bytes": self.quota}}

    @property
    def size(self):
        return growth.size(self.cluster.state)

    @property
    def keys(self):
        return {key: row.value for key, row in self.cluster.state.rows.items()}

    @property
    def users(self):
        return parse_users(self.cluster.state.access.table.to_wire())

    def write(self, *command):
        assert self.cluster._execute("w", pack([0, 0, 0, *command])).status == 0
        self.highest = max(self.highest, self.cluster.state.revision)

    def found(self, users):
        self.cluster.state = State()
        self.cluster.state.log_version, self.cluster.state.revision = LOG_VERSION, 1
        for change, *args in USERS[users]:
            self.write("auth", change, args)

    def use_and_save(self):
        r = self.r
        for _ in range(r.randrange(1, 40)):
            self.write("put", r.choice([b"a", b"b"]) + b"%d" % r.randrange(60), r.randbytes(r.choice([0, 9, 2_000])))
        path = self.directory / f"{len(self.files)}.{r.choice(['food', 'etcd'])}"
        self.foodctl("backup", "--format", path.suffix[1:], path, code=0)
        self.files.append(File(path, self.keys, self.users))

    def play(self):
        self.found(self.r.choice([*USERS]))
        self.use_and_save()
        for _ in range(RESTORES):
            if self.restore(self.r.choice(self.files)):
                self.use_and_save()
        return self.seen

    def restore(self, file):
        r, state = self.r, self.cluster.state
        in_use = bool(state.rows) and r.random() < 0.4
        if not in_use:
            self.found(r.choice(["none", "none", "none", *USERS]))
        elif r.random() < 0.5:
            self.write("del", next(iter(state.rows)))
            self.write("auth", "grant_role", ["shared", "root"])
        os.utime(file.path)  # as a fresh copy has it
        no_users, without = r.random() < 0.2, r.random() < 0.2
        above = self.highest if self.survived else 0
        words = ["--missing"] * in_use + ["--no-users"] * no_users + ["--without", "b"] * without + ["--above", above]
        wanted = {key: value for key, value in file.keys.items() if not (without and key.startswith(b"b"))} | self.keys
        needed = sum(growth.KEY_BYTES + len(key) + len(value) for key, value in wanted.items())
        # The daemons themselves refuse an import that does not fit, and there are none here.
        self.quota = needed + r.choice([-1, 0, 10**6, 10**6]) if in_use else 1 << 30
        protected = file.users.enabled and not no_users
        before = self.everything()

        self.cluster.faults.extend(["ok"] * r.choice([*range(20), *[999] * 20]) + ["refused"] * 99)
        status = self.foodctl("restore", file.path, *words).code
        interrupted = len(self.cluster.faults) < 99
        self.cluster.faults.clear()
        state = self.cluster.state
        if interrupted and status:
            self.seen["interrupted"] += 1
            if self.keys != before[0] and not state.importing:
                assert in_use or self.keys == wanted, "a part is served"
                assert self.users.enabled or not protected, "no key lies open meanwhile"
            status = self.foodctl("restore", file.path, *words).code
        if status:
            self.seen["refused"] += 1
            assert status == 6 and self.everything() == before, "a refusal has changed nothing"
            collide = protected and not before[1].enabled and (in_use or not before[1].empty)
            assert collide or self.quota < needed, "there was no reason"
            return False

        self.seen[file.path.suffix + " --missing" * in_use] += 1
        assert self.keys == wanted and not state.leases and not state.importing
        assert needed <= self.quota or self.keys == before[0]
        assert self.users.enabled or not protected
        if in_use:
            assert self.users == before[1], "no client is locked out, and no user is added"
        else:
            loads_users = before[1].empty and not no_users and not file.users.is_initial
            assert self.users == (file.users if loads_users else before[1])
            assert state.revision - 1 > self.highest and state.revision < 2**53
        if r.random() < 0.05:
            self.survived = True
            self.write("raise", state.revision + LOST_REVISIONS)
        return True

    def everything(self):
        state = self.cluster.state
        return self.keys, self.users, state.revision, {*state.leases}


def test_restore_guarantees_hold_in_random_chains(cluster, tmp_path_factory):
    seen = Counter()
    for seed in range(SEED, SEED + CHAINS):
        print("chain", seed)
        seen += Chain(seed, cluster, tmp_path_factory.mktemp("chain")).play()
    assert {*seen} == {"interrupted", "refused", ".etcd", ".food", ".etcd --missing", ".food --missing"}


@pytest.mark.parametrize("kind", ["food", "etcd"])
def test_unfinished_restore_can_be_aborted_and_does_not_block_empty_cluster(cluster, foodctl, tmp_path, kind):
    chain = Chain(0, cluster, tmp_path)
    chain.found("none")
    chain.write("put", b"k", b"v")
    foodctl("backup", "--format", kind, tmp_path / "file", code=0)
    chain.write("grant", RESTORE_LEASE, 10**12)
    foodctl("restore", tmp_path / "file", code=6)
    assert foodctl("restore", "--give-up").code == 0 and chain.keys and not cluster.state.leases
    chain.found("none")
    chain.write("grant", RESTORE_LEASE, 10**12)
    assert foodctl("restore", tmp_path / "file").code == 0 and chain.keys and not cluster.state.leases

"""Seeded chains of backup and restore, across formats, options, users, quotas and interruptions.

The oracle is the guarantees in food/foodctl/backups/restore_plan.py, not foodctl's own output. `Chain` tracks keys and
revisions. `AccessChain` tracks access rights.
"""

import os
from collections import Counter
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest
from support.fake_primary import FakePrimary
from support.foodctl import Foodctl
from support.long import SEED, size
from support.manual_timeouts import fake_cluster_with_long_timeouts
from support.marks import only_long
from support.users import SHARED

from food.client.users import parse_users
from food.core.raft.replica_state import LOST_REVISIONS
from food.core.state import growth
from food.core.state.callers import ROOT, Caller
from food.core.state.commands import LOG_VERSION
from food.core.state.machine import State
from food.foodctl.backups.file import Reader
from food.foodctl.backups.restore_plan import NOT_RECREATED
from food.shared.wire.codec import pack
from food.shared.wire.restore_leases import RESTORE_LEASE

CHAINS, RESTORES = size(4, 40, 40), 6
MARKS_BYTES = 2 * growth.LEASE_BYTES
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
        in_use = file.path.suffix == ".food" and bool(state.rows) and r.random() < 0.4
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
        self.quota = needed + r.choice([-1, MARKS_BYTES, 10**6, 10**6]) if file.path.suffix == ".food" else 1 << 30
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
                assert RESTORE_LEASE in state.leases, "it is plainly unfinished"
                assert self.users.enabled or not protected, "no key lies open meanwhile"
            status = self.foodctl("restore", file.path, *words).code
        if status:
            self.seen["refused"] += 1
            assert status == 6 and self.everything() == before, "a refusal has changed nothing"
            collide = protected and not before[1].enabled and (in_use or not before[1].empty)
            assert collide or self.quota < needed + MARKS_BYTES, "there was no reason"
            return False

        self.seen[file.path.suffix + " --missing" * in_use] += 1
        assert self.keys == wanted and not state.leases and not state.importing and needed <= self.quota
        assert self.users.enabled or not protected
        if in_use:
            assert self.users == before[1], "no client is locked out, and no user is added"
        else:
            loads_users = before[1].empty and not no_users and not file.users.is_initial
            assert self.users == (file.users if loads_users else before[1])
            assert state.revision - 1 > self.highest and state.revision < 2**53
            assert file.path.suffix == ".etcd" or all(row.revision > self.highest for row in state.rows.values())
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
    assert {*seen} == {"interrupted", "refused", ".etcd", ".food", ".food --missing"}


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


# --- Who may do what ---

ACCESS_CHAINS, ACCESS_RUNS = size(3, 40, 40), 8
REQUESTS_MAX = 22  # at least as many as a restore makes: test_every_exit_after_every_request checks that
GUEST_KEY = b"g" * 32
GUEST = [("add_user", "guest", b""), ("add_key", "guest", GUEST_KEY)]  # has no role
FILE_USERS = {
    "none": [],
    "off": GUEST,
    "on": [*PROTECTED, *GUEST, ("grant_role", "shared", "root")],
    "closed": [*PROTECTED, *GUEST],
    "closed, other users": [*PROTECTED, ("add_user", "other", b"")],
}
USER_CHANGES = [
    [("add_user", "late", b"")],
    [("delete_user", "guest")],
    [("remove_key", "guest", GUEST_KEY)],
    [("grant_role", "shared", "root")],
    [("revoke_role", "shared", "root")],
    [("disable",)],
    PROTECTED,
    [("disable",), *(("delete_user", name) for name in ("root", "guest", "other", "late")), ("delete_role", "app")],
]
EXITS = ("again", "--missing", "--no-users", "--give-up", "lease revoke", "another file", "import")
SHARED_IS_ROOT = ("shared", "role", "root")
YEAR_MS = 365 * 86_400_000


def access_of(users):
    """Return the set of all roles, credentials and settings that grant access."""
    found = {(name, "role", role) for name, user in users.users.items() for role in user.roles}
    found |= {(name, "credential", one) for name, user in users.users.items() for one in (user.password, *user.keys)}
    return found | (set() if users.enabled else {"users are off"})


class AccessChain:
    """Runs foodctl as root on a node or with the shared key, and checks after each run:

    Once no restore is in progress, nobody has more access than the backup file or the operator gave them.
    """

    keys, users = Chain.keys, Chain.users

    def __init__(self, cluster, directory):
        self.cluster, self.files = cluster, {}
        for name, changes in FILE_USERS.items():
            self.bootstrap(changes)
            for number in range(40):  # three rounds of transactions
                assert cluster.write(ROOT, "put", b"%s/%d" % (name.encode(), number), b"v").status == 0
            for kind in ("food", "etcd"):
                path = directory / f"{name}.{kind}"
                assert self.run(ROOT, "backup", "--format", kind, path) == 0
                self.files[name, kind] = File(path, self.keys, self.users)

    def bootstrap(self, changes=()):
        self.cluster.bootstrap()
        self.given = access_of(self.users)
        self.has_granted = False  # a restore that is still in progress has given the shared key the role root
        self.change_users(changes)

    def change_users(self, changes):
        """Make the operator's changes. Those that do not apply to the present users are refused."""
        before = access_of(self.users)
        for change, *args in changes:
            self.cluster.write(ROOT, "auth", change, args)
        after = access_of(self.users)
        self.given = after if self.users.empty else (self.given | (after - before)) - (before - after)

    def run(self, caller, *words, requests=None):
        """Run foodctl and return its exit code. Refuse everything after `requests` requests, as if it were killed."""
        print("root:" if caller is ROOT else "shared:", *words, f"({requests} requests)")
        self.cluster.caller = caller
        self.cluster.faults.extend([] if requests is None else ["ok"] * requests + ["refused"] * 99)
        self.result = Foodctl(self.cluster.endpoints)(*words)
        self.cluster.faults.clear()
        print(self.result)
        return self.result.code

    @property
    def in_progress(self):
        return bool(self.cluster.state.leases) or self.cluster.state.importing

    def restore(self, caller, file, *words, requests=None):
        users, keys, had_users = self.users, self.keys, self.cluster.state.access.in_use
        status = self.run(caller, "restore", file.path, *words, requests=requests)
        if users.empty and not self.users.empty:
            assert "--no-users" not in words
            in_use = (keys and file.path.suffix == ".food") or (had_users and "--missing" in words)
            assert not in_use, "a cluster in use has got users back"
            self.given = access_of(file.users)
            self.has_granted = SHARED_IS_ROOT in access_of(self.users) - self.given
            assert caller is SHARED or not self.has_granted, "root on a node needs no grant"
        if file.users.enabled and "--no-users" not in words and self.keys != keys:
            assert self.users.enabled or file.path.suffix == ".etcd", "protected keys were written into an open cluster"
        assert status or self.keys.items() >= file.keys.items()
        self.check()
        return status

    def leave(self, way, caller, file, other, requests=None):
        """Leave the restore of `file` in one of the ways in EXITS. Return the exit code."""
        if way == "--give-up":
            status = self.run(caller, "restore", way, requests=requests)
            assert status or not self.in_progress
        elif way == "lease revoke":
            status = max((self.run(caller, "lease", "revoke", n) for n in [*self.cluster.state.leases]), default=0)
        elif way in ("another file", "import"):
            status = self.restore(caller, self.files[other, "etcd" if way == "import" else "food"], requests=requests)
        else:
            status = self.restore(caller, file, *([] if way == "again" else [way]), requests=requests)
        self.check()
        return status

    def check(self):
        leases = self.cluster.state.leases
        assert all(lease.ttl_ms > 30 * YEAR_MS for lease in leases.values()), "a mark could expire"
        if not self.in_progress:
            assert not access_of(self.users) - self.given, "more access than the file or the operator gave"

    def act_as_guest(self):
        """A user without roles can neither begin nor end a restore, nor attach a key to its mark."""
        if self.users.enabled:
            before = {*self.cluster.state.leases}
            for lease in {RESTORE_LEASE, *before}:
                self.cluster.write(Caller.of(GUEST_KEY), *(("revoke", lease) if before else ("grant", lease, 10**13)))
            assert {*self.cluster.state.leases} == before, "a user without roles has changed the marks"

    def back_up(self, path):
        """A backup must not turn a temporary grant into a permanent one."""
        if not self.cluster.state.importing:
            path.unlink(missing_ok=True)
            assert self.run(ROOT, "backup", path) == 0
            with path.open("rb") as file:
                assert not access_of(Reader(file, "it").users) - self.given, "the backup has more access"

    def play(self, seed):
        r = Random(seed)
        names = [*FILE_USERS, "closed", "closed"]
        self.bootstrap()
        file = self.files[r.choice(names), "food"]
        for _ in range(ACCESS_RUNS):
            caller, requests = r.choice([ROOT, SHARED, SHARED]), r.randrange(REQUESTS_MAX)
            if self.in_progress:
                self.leave(r.choice(EXITS), caller, file, r.choice(names), r.choice([None, None, requests]))
            elif self.keys and r.random() < 0.4:
                self.restore(caller, file, "--missing", requests=r.choice([None, requests]))
            else:
                self.bootstrap(r.choice([[], [], [], *FILE_USERS.values()]))
                file = self.files[r.choice(names), r.choice(["food"] * 5 + ["etcd"])]
                self.restore(caller, file, requests=r.choice([None, requests, requests, requests]))
            if r.random() < 0.5:
                self.change_users(r.choice(USER_CHANGES))
            if r.random() < 0.2:
                self.cluster.write(ROOT, "txn", [], [["del", b"\0", None]], [])
            if r.random() < 0.2:
                self.act_as_guest()
            if r.random() < 0.1:
                self.back_up(file.path.with_name("meanwhile"))
        if self.in_progress:
            assert self.leave("--give-up", ROOT, file, None) == 0, "root on a node can always give up"


@pytest.fixture(scope="module")
def access_chain(tmp_path_factory):
    with (
        TemporaryDirectory(prefix="food-", dir="/tmp") as sockets,  # a socket's path must be short
        pytest.MonkeyPatch.context() as monkeypatch,
    ):
        monkeypatch.setattr("support.manual_timeouts.FakeCluster", FakePrimary)
        monkeypatch.delenv("FOOD_KEY_FILE", raising=False)
        with fake_cluster_with_long_timeouts(1, [f"{sockets}/client.sock"]) as cluster:
            monkeypatch.undo()
            yield AccessChain(cluster, tmp_path_factory.mktemp("files"))


@pytest.mark.parametrize("seed", range(SEED, SEED + ACCESS_CHAINS))
def test_nobody_keeps_more_access_than_was_given(access_chain, seed):
    access_chain.play(seed)


@pytest.mark.parametrize("caller", [pytest.param(SHARED, id="shared"), pytest.param(ROOT, id="root", marks=only_long)])
@pytest.mark.parametrize("changes", [[], pytest.param(USER_CHANGES[0], marks=only_long)], ids=["same", "changed"])
@pytest.mark.parametrize("way", [way if way == "--give-up" else pytest.param(way, marks=only_long) for way in EXITS])
def test_every_exit_after_every_request(access_chain, caller, changes, way):
    chain, file = access_chain, access_chain.files["closed", "food"]
    for requests in count():
        chain.bootstrap()
        if chain.restore(caller, file, requests=requests) == 0:
            break
        if not chain.users.empty:
            chain.change_users(changes)
        expected = access_of(chain.users) - {SHARED_IS_ROOT}
        is_locked_out = not chain.users.empty and SHARED_IS_ROOT not in access_of(chain.users)
        if caller is SHARED and is_locked_out:
            assert chain.keys == file.keys, "the shared key keeps the role until the last key"
        has_users = not chain.users.empty
        status = chain.leave(way, ROOT if is_locked_out else caller, file, "closed, other users")
        if way == "again" or (way == "--missing" and has_users):
            assert status == 0 and chain.keys == file.keys and not chain.in_progress
            assert access_of(chain.users) == (expected if has_users else access_of(file.users))
        if chain.in_progress:
            assert chain.leave("--give-up", ROOT, file, None) == 0
    assert 10 < requests <= REQUESTS_MAX


def test_missing_keys_bring_no_deleted_user_back(access_chain):
    chain, file = access_chain, access_chain.files["off", "food"]
    for deleted in ([b"off/0"], [*file.keys]):
        chain.bootstrap()
        assert chain.restore(ROOT, file, "--missing") == 0 and chain.users == file.users, "a new cluster gets them"
        chain.change_users([("delete_user", "guest")])
        for key in deleted:
            chain.cluster.write(ROOT, "del", key)
        assert chain.restore(ROOT, file, "--missing") == 0 and chain.users.empty
        assert NOT_RECREATED in chain.result.err


def test_users_are_reported_only_if_the_restore_has_loaded_them(access_chain):
    chain, file = access_chain, access_chain.files["off", "food"]
    chain.bootstrap()
    for is_loaded in (True, False):
        assert chain.restore(ROOT, file, "--missing", "--output=json") == 0 and chain.users == file.users
        assert chain.result.json().get("users", False) == is_loaded
        chain.cluster.write(ROOT, "del", b"off/0")


def test_the_operator_is_told_of_the_grant_and_a_backup_leaves_it_out(access_chain, tmp_path):
    chain, file = access_chain, access_chain.files["closed", "food"]
    chain.bootstrap()
    assert chain.restore(SHARED, file, requests=12) and chain.has_granted and chain.keys
    assert "role root" in chain.result.err
    chain.back_up(tmp_path / "meanwhile")
    chain.act_as_guest()
    assert chain.leave("lease revoke", ROOT, file, None) == 6 and "--give-up" in chain.result.err
    assert chain.leave("--give-up", SHARED, file, None) == 0 and "role root" in chain.result.err


def test_a_role_that_the_operator_has_granted_since_the_backup_stays(access_chain):
    chain, file = access_chain, access_chain.files["closed", "food"]
    for way in ("--missing", "--give-up"):
        chain.bootstrap()
        assert chain.restore(ROOT, file) == 0
        chain.cluster.write(ROOT, "del", b"closed/0")
        chain.change_users([("grant_role", "shared", "root")])
        assert chain.restore(SHARED, file, "--missing", requests=7) and chain.in_progress
        assert chain.leave(way, SHARED, file, None) == 0 and SHARED_IS_ROOT in access_of(chain.users)


def test_refused_users_leave_no_restore_marker(access_chain):
    chain = access_chain
    chain.bootstrap()
    chain.cluster.local.environment = chain.cluster.local.environment._replace(plaintext=True)
    assert chain.restore(SHARED, chain.files["closed", "food"]) == 6 and not chain.in_progress and not chain.keys


@pytest.mark.parametrize("way", ["again", "--missing", "--no-users"])
def test_a_grant_that_0_3_0_made_before_its_mark_is_revoked(access_chain, way):
    chain, file = access_chain, access_chain.files["closed", "food"]
    chain.bootstrap()
    chain.cluster.write(SHARED, "auth", "load", [pack(file.users.with_shared_as_root(True).for_loading())])
    chain.given = access_of(file.users)
    assert chain.leave(way, SHARED, file, None) == 0 and chain.users == file.users

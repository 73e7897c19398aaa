"""`foodctl restore --prefix` against a real primary's core. test_exact_restores.py adds random stores."""

import os
import re
import subprocess
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest
from support.foodctl import Foodctl
from support.interruptions import Killed, at_point
from support.long import size
from support.marks import only_long
from support.users import WITH_ALICE

from food.client.client import Client
from food.client.errors import OutcomeUnknown, Unavailable
from food.client.retry import KEY_BYTES_MAX, TXN_PARTS_MAX, VALUE_BYTES_MAX
from food.core.state import checked_rows, rows
from food.core.state.callers import ROOT
from food.core.state.exports import Exports
from food.foodctl.backups import replace_saved, restore_markers, restore_prefix

GOOD = {b"app/a": b"good", b"app/b": b"good", b"app/c": b"good", b"app/same": b""}
WRONG = {b"app/a": b"wrong", b"app/new": b"wrong", b"app/same": b""}
OTHER = {b"app": b"other", b"app0": b"other"}


class World:
    def __init__(self, cluster, directory):
        self.cluster, self.directory, self.foodctl = cluster, directory, Foodctl(cluster.endpoints)
        self._machines = count()
        self.reset()

    def reset(self):
        """Start with a new cluster in which the GOOD keys have become the WRONG ones, in a new directory."""
        self.cluster.bootstrap()
        self.cluster.exports = Exports("test")
        self.revision = self.set_prefix(GOOD)
        self.set_prefix(WRONG)
        for pair in OTHER.items():
            self.write("put", *pair)
        self.command = "restore", "--yes", "--output=json", "--rev", self.revision, "--prefix", "app/"
        self.here = self.directory / str(next(self._machines))
        self.here.mkdir()
        os.chdir(self.here)

    def set_prefix(self, pairs):
        self.write("txn", [], [["del", b"app/", b"app0"]], [])
        for pair in pairs.items():
            self.write("put", *pair)
        return self.cluster.state.revision

    def write(self, *command):
        assert self.cluster.write(ROOT, *command).status == 0

    @property
    def keys(self):
        return {key: row.value for key, row in self.cluster.state.rows.items()}

    def follow(self, command):
        """Run a command that foodctl has printed, with its words as a shell splits them."""
        printed = subprocess.run(["bash", "-c", f"printf '%s\\0' {command}"], capture_output=True, check=True).stdout
        program, *words = map(os.fsdecode, printed.split(b"\0")[:-1])
        assert program == "foodctl"
        return Foodctl()(*words, "--yes", code=0)


@pytest.fixture
def world(fake_primary, saves_in_tmp_path, tmp_path):
    return World(fake_primary, tmp_path)


@pytest.fixture
def two_keys_at_a_time(monkeypatch):
    monkeypatch.setattr(restore_prefix, "TXN_PARTS_MAX", 2)
    monkeypatch.setattr("food.foodctl.backups.source.PAGE_KEYS", 2)


def last_command(text):
    return re.findall(r": (foodctl --endpoints.*)", text)[-1]


def test_small_difference_is_one_revision_and_the_last_line_undoes_it(world):
    revision = world.cluster.state.revision
    done = world.foodctl(*world.command, code=0).json()
    assert world.keys == GOOD | OTHER and world.cluster.state.revision == revision + 1
    assert [done[name] for name in ("added", "changed", "deleted", "leased")] == [2, 1, 1, 0]
    assert [(str(path), path.stat().st_mode & 0o777) for path in world.here.iterdir()] == [(done["saved"], 0o600)]
    undone = world.follow(done["undo"])
    assert world.keys == WRONG | OTHER
    world.follow(last_command(undone.out.splitlines()[-1]))
    assert world.keys == GOOD | OTHER


@pytest.mark.parametrize("prefix", [b"-it's $HOME", b"\xff\n", b"\1" * KEY_BYTES_MAX], ids=["shell", "binary", "long"])
def test_any_prefix_can_be_undone(world, prefix):
    world.write("put", prefix, b"new")
    done = world.foodctl("restore", "--yes", "--rev", world.revision, f"--prefix={os.fsdecode(prefix)}", code=0)
    assert world.keys == WRONG | OTHER
    world.follow(last_command(done.out))
    assert world.keys == WRONG | OTHER | {prefix: b"new"}


@pytest.mark.usefixtures("two_keys_at_a_time")
@pytest.mark.parametrize(
    "how",
    [Killed, *(pytest.param(how, marks=only_long) for how in (KeyboardInterrupt, OutcomeUnknown(""), Unavailable("")))],
    ids=["killed", "ctrl-c", "timeout", "no primary"],
)
def test_interrupted_at_any_request_it_is_finished_without_the_history_and_undone(world, how, monkeypatch):
    printed, reached, partial = [], [], 0
    monkeypatch.setattr(restore_prefix, "warn", printed.append)

    def interrupt():
        reached.append(True)
        raise how

    step = 2 if isinstance(how, Unavailable) else size(2, 1, 1)  # that error only comes in place of a request
    for point in count(0, step):
        world.reset()
        printed.clear()
        reached.clear()
        code = None
        with at_point(point, interrupt), suppress(Killed):
            code = world.foodctl(*world.command).code
        assert code != 3 or world.keys == WRONG | OTHER
        if not reached:
            break
        if code == 0:  # the error has hit the notice for the history, which a restore does without
            assert world.keys == GOOD | OTHER and not [*world.here.glob("*unfinished")]
            continue
        if world.keys == WRONG | OTHER:
            world.foodctl(*world.command, code=0)
            assert world.keys == GOOD | OTHER
            continue
        is_partial = world.keys != GOOD | OTHER
        partial += is_partial
        undo = last_command("\n".join(printed))
        printed.clear()
        world.write("compact", world.cluster.state.revision)
        done = world.foodctl(*world.command, code=0).json()
        assert world.keys == GOOD | OTHER and not [*world.here.glob("*source*"), *world.here.glob("*unfinished")]
        assert done["undo"] == (undo if is_partial else None), "the second run's undo goes back to before the first"
        world.follow(undo)
        assert world.keys == WRONG | OTHER
    assert partial


@pytest.mark.usefixtures("two_keys_at_a_time")
@pytest.mark.parametrize("is_undone", [False, True])
def test_last_line_undoes_an_unfinished_run_unless_that_was_undone(world, monkeypatch, is_undone):
    with monkeypatch.context() as patch:
        patch.setattr(restore_prefix, "confirm", lambda *_: world.write("put", b"app/c", b"meanwhile"))
        undo = world.foodctl(*world.command, code=5).json()["undo"]
    assert world.keys[b"app/a"] == b"good"
    later = {b"app/later": b"kept"} if is_undone else {}
    if is_undone:
        world.follow(undo)
        world.set_prefix(WRONG | later)
    done = world.foodctl(*world.command, "--output=text", code=0)
    world.follow(last_command(done.out.splitlines()[-1]))
    assert world.keys == WRONG | OTHER | later


def test_missing_keys_of_a_prefix_are_ordinary_writes_that_can_be_undone(world):
    world.foodctl("backup", "saved", code=0)
    revision = world.set_prefix({})
    done = world.foodctl("restore", "saved", "--missing", "--prefix=app/", code=0)
    assert world.keys == WRONG | OTHER and "--rev" in done.err
    assert world.cluster.state.revision == revision + 1, "raising the revision would need the role root"
    world.follow(last_command(done.out))
    assert world.keys == OTHER


@pytest.mark.parametrize(
    ("key", "value", "named"),
    [
        ("/app/a", b"x", []),
        ("/service/main/config", b"{}", ["Patroni"]),
        ("/db/main/initialize", b"7", ["Patroni"]),
        ("/registry/example.com/lamps/a", b"{}", ["Kubernetes"]),
        ("/app/config", b"{}", []),
        ("/db/main/config", b'{"loop_wait":10,"pause":true}', ["Patroni"]),
        ("/kube/example.com/lamps/a", b'{"apiVersion":"example.com/v1","kind":"Lamp"}', ["Kubernetes"]),
        ("/kube/pods/a", b"k8s\0", ["Kubernetes"]),
    ],
)
def test_only_the_application_whose_keys_are_restored_is_named(world, key, value, named):
    def applications(revision, *options):
        plan = world.foodctl("restore", "--rev", revision, "--prefix=/", *options, code=6).err  # nobody can be asked
        return re.findall(r"if (\w+) uses these keys", plan)

    world.write("put", key.encode(), value)
    world.write("put", b"/other", b"x")
    with_keys = world.cluster.state.revision
    assert applications(world.revision) == named
    assert applications(world.revision, "--without", key) == []
    world.write("txn", [], [["del", b"/", b"0"]], [])
    assert applications(with_keys) == named


def test_mistyped_prefix_is_an_error(world):
    world.foodctl("backup", "saved", code=0)
    for words in (["--rev=2"], ["saved"], ["saved", "--missing"], ["saved", "--without=ap/x"]):
        error = world.foodctl("restore", *words, "--prefix=ap/", code=6).err
        assert "the prefix 'ap/'" in error and "Check its spelling" in error


def test_undo_that_empties_a_prefix_can_be_repeated(world):
    world.set_prefix({})
    undo = world.foodctl(*world.command, code=0).json()["undo"]
    for _ in range(2):
        world.follow(undo)
        assert world.keys == OTHER


@pytest.mark.parametrize("is_atomic", [True, False])
def test_key_that_is_written_after_the_plan_is_not_overwritten(world, monkeypatch, is_atomic):
    if not is_atomic:
        monkeypatch.setattr(restore_prefix, "TXN_PARTS_MAX", 1)
    with monkeypatch.context() as patch:
        patch.setattr(restore_prefix, "confirm", lambda *_: world.write("put", b"app/b", b"meanwhile"))
        result = world.foodctl(*world.command, code=5)
    assert result.json()["unwritten"] == (4 if is_atomic else 1)
    assert ("clients will see a part" in result.err) != is_atomic
    assert world.keys == (WRONG if is_atomic else GOOD) | OTHER | {b"app/b": b"meanwhile"}
    world.foodctl(*world.command, code=0)
    assert world.keys == GOOD | OTHER


@pytest.mark.usefixtures("two_keys_at_a_time")
@pytest.mark.parametrize("partial", ["--without=app/b", "--missing"])
def test_keys_that_a_run_left_out_can_be_restored_after_the_history_has_moved_on(world, monkeypatch, partial):
    with monkeypatch.context() as patch:
        patch.setattr(restore_prefix, "confirm", lambda *_: world.write("put", b"app/b", b"meanwhile"))
        world.foodctl(*world.command, code=5)
    world.write("compact", world.cluster.state.revision)
    world.foodctl(*world.command, partial, code=0)
    world.foodctl(*world.command, code=0)
    assert world.keys == GOOD | OTHER and not [*world.here.glob("*source*")]


def test_saved_files_are_durable_before_the_first_write(world, two_keys_at_a_time, monkeypatch):
    synced, fsync, txn = set(), os.fsync, Client.txn
    monkeypatch.setattr(os, "fsync", lambda descriptor: (synced.add(os.fstat(descriptor).st_ino), fsync(descriptor)))

    def checked_txn(*args):
        assert len(synced) == 4 and synced == {path.stat().st_ino for path in (world.here, *world.here.iterdir())}
        return txn(*args)

    monkeypatch.setattr(Client, "txn", checked_txn)
    world.foodctl(*world.command, code=0)


@pytest.mark.parametrize(
    ("keys", "value_bytes", "transactions"),
    [
        (TXN_PARTS_MAX, 1_900, 1),
        *(pytest.param(*one, marks=only_long) for one in [(TXN_PARTS_MAX + 1, 0, 2), (22, VALUE_BYTES_MAX, 22)]),
    ],
)
def test_transactions_are_as_large_as_the_limits_allow(world, keys, value_bytes, transactions):
    limits = checked_rows.CHECKED_BYTES_MAX, rows.ROW_HEADER_BYTES
    assert limits == (restore_prefix.EXAMINED_BYTES_MAX, restore_prefix.ROW_BYTES)
    many = {b"app/%d" % number: b"v" * value_bytes for number in range(keys)}
    revision = world.set_prefix(many)
    deleted_at = world.set_prefix({})
    done = world.foodctl("restore", "--yes", "--rev", revision, "--prefix", "app/", code=0)
    assert world.keys == many | OTHER and world.cluster.state.revision == deleted_at + transactions
    world.follow(last_command(done.out))
    assert world.keys == OTHER


def test_refusals_come_before_any_change(world, monkeypatch):
    def refused(*words, code=6):
        revision = world.cluster.state.revision
        result = world.foodctl("restore", *words, code=code)
        assert world.cluster.state.revision == revision and not [*world.here.iterdir()]
        return result.err

    rev = "--rev", world.revision
    plan = refused(*rev, "--prefix=app/")  # nobody can be asked
    assert "2 will be added, 1 changed and 1 deleted" in plan
    for words in (
        rev, (*rev, "--prefix="), ("--rev=0", "--prefix=app/"), ("--prefix=app/",), (*rev, "--prefix=app/", "file"),
        ("--replace", "--prefix=app/", "file"), ("--give-up", "--prefix=app/"), (*rev, "--prefix=app/", "--above=9"),
    ):  # fmt: skip
        refused("--yes", *words, code=2)
    refused("--yes", "--rev=999", "--prefix=app/")
    with monkeypatch.context() as patch:
        patch.setattr(replace_saved, "EMPTIED_AT_BOOT", (str(world.here),))
        refused("--yes", *rev, "--prefix=app/")
    with monkeypatch.context() as patch:
        info = world.cluster._info
        patch.setattr(world.cluster, "_info", lambda node: info(node) | {"size": 1_000, "quota": {"bytes": 1_100}})
        assert "quota_mib" in refused("--yes", *rev, "--prefix=app/")
    world.write("compact", oldest := world.revision + 2)
    error = refused("--yes", *rev, "--prefix=app/")
    assert f"from {oldest} on" in error and "restore FILE --prefix=app/" in error


@pytest.mark.parametrize("is_atomic", [True, False])
@pytest.mark.parametrize("full", [{"size": 9_000, "quota": {"bytes": 1_000}}, {"self": {"no_space": "disk full"}}])
def test_full_store_deletes_nothing_if_it_would_refuse_the_puts(world, monkeypatch, full, is_atomic):
    world.set_prefix(junk := {b"app/junk%d" % number: b"junk" for number in range(9)})
    info = world.cluster._info
    monkeypatch.setattr(world.cluster, "_info", lambda node: info(node) | full)
    if not is_atomic:
        monkeypatch.setattr(restore_prefix, "TXN_PARTS_MAX", 2)
    is_accepted = is_atomic and "quota" in full
    world.foodctl(*world.command, code=0 if is_accepted else 6)
    assert world.keys == (GOOD if is_accepted else junk) | OTHER
    world.foodctl("restore", "--yes", "--rev=1", "--prefix=app/", code=0)
    assert world.keys == OTHER, "deletions need no space"


def test_saved_prefix_is_not_taken_for_a_whole_backup(world):
    saved = world.foodctl(*world.command, code=0).json()["saved"]
    assert world.foodctl("check-backup", "--output=json", saved, code=0).json()["prefix"] == "app/"
    for words in ([], ["--replace"], ["--missing"], ["--prefix=app"]):
        assert "'app/'" in world.foodctl("restore", "--yes", saved, *words, code=6).err
    world.foodctl("restore", "--yes", saved, "--prefix=app/new", code=0)
    assert world.keys == GOOD | OTHER | {b"app/new": b"wrong"}


def test_missing_keys_of_a_prefix_do_not_end_an_unfinished_restore_of_an_older_release(world):
    saved = world.foodctl("backup", "--output=json", "saved", code=0).json()
    marker = (restore_markers._digest((saved["revision"], saved["keys"], saved["made"])) >> 2) + 1
    world.write("grant", marker, 10**12)
    world.write("del", b"app0")
    world.foodctl("restore", "saved", "--missing", "--prefix=app/", code=0)
    assert marker in world.cluster.state.leases
    world.foodctl("restore", "saved", code=0)
    assert world.keys == WRONG | OTHER and not world.cluster.state.leases


def test_protected_file_is_not_restored_into_an_open_cluster(world):
    for change, *args in WITH_ALICE:
        world.write("auth", change, args)
    world.set_prefix(GOOD)
    world.foodctl("backup", file := world.directory / "protected", code=0)
    world.reset()
    world.foodctl("restore", "--yes", file, "--prefix=app/", code=6)
    world.foodctl("restore", "--yes", file, "--prefix=app/", "--no-users", code=0)
    assert world.keys == GOOD | OTHER


@pytest.mark.parametrize("file_format", ["food", "etcd"])
def test_file_of_another_cluster_is_named_and_missing_points_to_the_history(world, file_format, monkeypatch):
    world.foodctl("backup", "--format", file_format, file := Path("saved"), code=0)
    world.set_prefix({})

    def warnings():
        said = [
            world.foodctl("restore", file, *words).err for words in (["--replace"], ["--prefix=app/"], ["--missing"])
        ]
        world.set_prefix({})
        return ["ANOTHER cluster" in text for text in said], "--rev" in said[-1]

    assert warnings() == ([False] * 3, True)
    with monkeypatch.context() as patch:
        info = world.cluster._info
        patch.setattr(world.cluster, "_info", lambda node: info(node) | {"cluster": "another"})
        assert warnings() == ([True] * 3, False)
    world.write("compact", world.cluster.state.revision)
    assert warnings() == ([False] * 3, False)

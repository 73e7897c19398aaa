"""Stores that are filled at random, and restored in each format and mode. The oracle is the original store."""

from itertools import groupby
from operator import itemgetter
from random import Random

import pytest
from support.foodctl import Foodctl
from support.imports import before_replace_step
from support.interruptions import Killed, kill
from support.long import SEED, size
from support.marks import only_long

from food.core.state.callers import ROOT
from food.core.state.exports import Exports
from food.foodctl.backups import import_steps
from food.shared.wire.queries import ROW_LEASE, ROW_REVISION

pytestmark = [
    pytest.mark.usefixtures("saves_in_tmp_path"),
    pytest.mark.parametrize("seed", range(SEED, SEED + size(1, 20, 20))),
]
each_format = pytest.mark.parametrize("file_format", ["food", "etcd"])

KEYS = [
    prefix + name for prefix in (b"app/", b"other/") for name in (b"", b"\xff", b'"\n', *(b"%d" % n for n in range(20)))
]
FIELDS = "key", "value", "revision", "created", "version", "lease"


class Store:
    def __init__(self, cluster, seed):
        self.cluster, self.dice, self.foodctl = cluster, Random(seed), Foodctl(cluster.endpoints)

    def empty(self):
        self.cluster.bootstrap()
        self.cluster.exports = Exports("test")

    def write(self, *command):
        assert self.cluster.write(ROOT, *command).status == 0

    def fill(self, leases=()):
        """Write and delete keys, alone and together, at revisions that grow from one digit to thirteen."""
        dice = self.dice
        for lease in leases:
            self.write("grant", lease, 3_600_000)
        for number in range(80):
            keys = dice.sample(KEYS, dice.choice([1, 1, 4]))
            puts = [["put", key, dice.randbytes(dice.randrange(3)), dice.choice([0] * 9 + [*leases])] for key in keys]
            self.write("txn", [], [["del", keys[0]]] if dice.random() < 0.2 else puts, [])
            if number == 60:
                self.write("raise", 10**12)

    def back_up(self, file_format):
        """Fill a new store, save it as the file `saved`, and return its rows."""
        self.empty()
        self.fill(leases=(7, -7))
        self.foodctl("backup", "--format", file_format, "saved", code=0)
        return self.rows()

    def rows(self):
        state = self.cluster.state
        return [state.rows[key].to_wire(key) for key in state.keys]


@pytest.fixture
def store(fake_primary, seed, monkeypatch):
    monkeypatch.setattr(import_steps, "CHUNK_ITEMS", 16)
    return Store(fake_primary, seed)


def orders(rows):
    """Return, for each field by which a client can sort, the keys in that order, with those that tie in one list."""
    by_field = {name: itemgetter(at) for at, name in enumerate(FIELDS)}
    return {
        name: [[row[0] for row in tied] for _, tied in groupby(sorted(rows, key=field), field)]
        for name, field in by_field.items()
    }


def unleased(rows):
    return [row for row in rows if not row[ROW_LEASE]]


def assert_only_revisions_are_new(restored, original, above):
    assert [row[:2] + row[3:] for row in restored] == [row[:2] + row[3:] for row in original]
    assert orders(restored) == orders(original)
    revisions = [row[ROW_REVISION] for row in restored]
    assert above < min(revisions) and max(revisions) - min(revisions) < len(revisions), "they are numbered by rank"


@each_format
def test_restore_into_an_empty_cluster_keeps_every_field(store, file_format):
    original = store.back_up(file_format)
    revision = store.cluster.state.revision
    store.empty()
    store.foodctl("restore", "saved", code=0)
    assert store.rows() == original and orders(store.rows()) == orders(original)
    assert store.cluster.state.revision > revision


@each_format
def test_replacement_keeps_all_but_the_revisions_and_every_order(store, file_format):
    original = store.back_up(file_format)
    for lease in (7, -7):
        store.write("revoke", lease)
    store.fill()
    for _ in range(2):  # the second time, the store is ahead of the clock
        revision = store.cluster.state.revision
        store.foodctl("restore", "--replace", "--yes", "saved", code=0)
        assert_only_revisions_are_new(store.rows(), unleased(original), above=revision)
        assert max(row[ROW_REVISION] for row in store.rows()) < store.cluster.state.revision
        store.write("raise", 10**15)


def test_giving_up_a_replacement_keeps_all_but_the_revisions_and_every_order(store):
    store.back_up("food")
    store.fill()
    former, revision = store.rows(), store.cluster.state.revision
    with before_replace_step("end", kill), pytest.raises(Killed):
        store.foodctl("restore", "--replace", "--yes", "saved")
    store.foodctl("restore", "--give-up", code=0)
    assert_only_revisions_are_new(unleased(store.rows()), unleased(former), above=revision)


@pytest.mark.parametrize(
    ("source", "option"),
    [
        pytest.param(source, option, marks=() if source_number == option_number else only_long)
        for source_number, source in enumerate(["history", "food", "etcd"])
        for option_number, option in enumerate(["--output=text", "--without=app/1", "--missing"])
    ],
)
def test_restore_of_a_prefix_writes_only_its_differences(store, source, option):
    original = {row[0]: row for row in store.back_up("food" if source == "history" else source)}
    source_words = ["--rev", store.cluster.state.revision] if source == "history" else ["saved"]
    store.fill(leases=(8,))
    store.write("txn", [], [["del", b"app/15", b"app/5"]], [])
    before, revision = {row[0]: row for row in store.rows()}, store.cluster.state.revision
    store.foodctl("restore", "--yes", *source_words, "--prefix=app/", option, code=0)
    after = {row[0]: row for row in store.rows()}
    assert after != before
    for key in KEYS:
        wanted, former, found = original.get(key), before.get(key), after.get(key)
        is_in_scope = key.startswith(b"app/") and not (option == "--without=app/1" and key.startswith(b"app/1"))
        is_leased = any(row and row[ROW_LEASE] for row in (wanted, former))
        is_equal = (wanted and wanted[1]) == (former and former[1])
        if not is_in_scope or is_leased or is_equal or (former and option == "--missing"):
            assert found == former
        elif wanted:
            assert found[1] == wanted[1] and found[ROW_REVISION] > revision and not found[ROW_LEASE]
        else:
            assert found is None

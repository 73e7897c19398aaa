"""Each kind of restore, of seeded contents, interrupted before and after each of its requests.

The oracle is what clients can read, what a backup holds, and what the cluster had when the file was saved. foodctl runs
with the shared key against a real primary's core.
"""

import os
from collections import Counter
from itertools import count
from random import Random
from typing import NamedTuple

import pytest
from support.foodctl import Foodctl
from support.interruptions import Killed, at_point
from support.long import SEED, size
from support.marks import only_long
from support.users import SHARED, WITH_ALICE

from food.client.errors import OutcomeUnknown, Refused, Unavailable
from food.client.users import NO_USERS, Users, parse_users
from food.conditions.refusals import Reason
from food.core.state import imports, replacement
from food.core.state.callers import ROOT
from food.core.state.exports import Exports
from food.foodctl.backups import import_steps, restore
from food.foodctl.backups.file import InvalidBackup, Reader
from food.foodctl.interface import OperatorClient

OPTIONS = {"empty": [], "replace": ["--replace", "--yes"], "missing": ["--missing"]}
KINDS = [("empty", "food"), ("replace", "food"), ("missing", "food"), ("empty", "etcd"), ("replace", "etcd")]
INTERRUPTIONS = [Killed, Killed, KeyboardInterrupt, OutcomeUnknown("no reply")]
SEEDS = range(SEED, SEED + size(1, 3, 3))


class Contents(NamedTuple):
    keys: dict  # key: (value, lease, and for a key with a lease the revision that created it)
    leases: dict  # ID: TTL in ms
    users: Users

    @property
    def unleased(self):
        return {key: fields for key, fields in self.keys.items() if not fields[1]}

    @property
    def leased(self):
        return {key: fields for key, fields in self.keys.items() if fields[1]}


class Scenario:
    """A backup of one cluster, and another cluster to restore it into."""

    def __init__(self, cluster, directory, kind, file_format, seed):
        self.cluster, self.directory, self.kind, self.seed = cluster, directory, kind, seed
        self.foodctl, self.dice, self._directories = Foodctl(cluster.endpoints), Random(seed), count()
        self._fill(f"saved {seed}")
        if kind == "empty" and (seed == SEED or self.dice.random() < 0.5):  # they lock the shared key out
            for change, *args in WITH_ALICE:
                self._write("auth", change, args)
        self.file_format = file_format
        self.saved, file = self.stored(), directory / "saved"
        self.run(ROOT, "backup", "--format", file_format, file, code=0)
        self.command = "restore", file, "--output=json", *OPTIONS[kind]
        self.reset()
        self.before = self.stored()
        if kind == "empty":
            self.after = self.saved
        else:
            kept = self.before.leased if kind == "replace" else self.before.keys
            self.after = self.before._replace(keys=self.saved.unleased | kept)

    def reset(self):
        """Start again with the cluster as it is before the restore, on a machine that has no saved file."""
        self._fill(None if self.kind == "empty" else f"live {self.seed}")
        (here := self.directory / str(next(self._directories))).mkdir()
        os.chdir(here)

    def _fill(self, seed):
        self.cluster.bootstrap()
        self.cluster.exports = Exports("test")
        if seed is None:
            return
        dice = Random(seed)
        leases = dice.sample([1, 2, -2, 2**63 - 1], 3)
        for lease in leases:  # the last one gets no key
            self._write("grant", lease, dice.randint(1, 10**6) * 1_000)
        key_leases = [leases[0], *dice.choices(leases[:2], k=2), *[0] * dice.randint(4, 6)]
        for number, lease in zip(dice.sample(range(16), len(key_leases)), key_leases, strict=False):
            for _ in range(dice.randint(1, 2)):
                self._write("txn", [], [["put", b"k%d" % number, dice.randbytes(dice.randrange(9)), lease]], [])

    def _write(self, *command):
        assert self.cluster.write(ROOT, *command).status == 0

    def run(self, caller, *words, code=None):
        self.cluster.caller = caller
        return self.foodctl(*words, code=code)

    def interrupt(self, point, *words):
        """Run foodctl with the shared key, interrupt it at `point`, and return whether it came that far."""
        reached = []

        def interrupt():
            reached.append(True)
            raise self.dice.choice([*INTERRUPTIONS, *[Unavailable("no primary")] * (point % 2 == 0)])

        with at_point(point, interrupt):
            try:
                code = self.run(SHARED, *words).code
            except Killed:
                return True
        assert code != 3 or "--give-up" in words or self.stored() == self.before, "3 means that nothing was changed"
        assert reached or code == 0
        return bool(reached)

    def stored(self):
        state = self.cluster.state
        keys = {key: (row.value, row.lease, row.lease and row.created) for key, row in state.rows.items()}
        leases = {number: lease.ttl_ms for number, lease in state.leases.items()}
        return Contents(keys, leases, parse_users(state.access.table.to_wire()))

    def served(self):
        """Return what a client reads, or None if it is refused. Check that a backup holds the same, or fails too."""
        self.cluster.caller, self.cluster.exports = ROOT, Exports("test")
        with OperatorClient(self.cluster.endpoints) as client:
            reads = [client.count, lambda: client.get("absent"), lambda: client.range("")]
            answers = [*map(unless_restoring, reads)]
            users = client.users()
        (path := self.directory / "meanwhile").unlink(missing_ok=True)
        code = self.run(ROOT, "backup", path).code
        if REFUSED in answers:
            assert answers == [REFUSED] * len(reads) and code == 6 and not path.exists()
            assert self.run(ROOT, "backup", "--format", "etcd", path).code == 6 and not path.exists()
            assert users == NO_USERS, "the users take effect with the keys"
            return None
        found = self.stored()
        assert answers[:2] == [len(found.keys), None] and users == found.users
        assert {item.key: item.value for item in answers[2]} == {key: fields[0] for key, fields in found.keys.items()}
        assert code == 0 and read_backup(path) == found
        return found

    def check_served(self):
        """Check that clients get the former contents, the restored ones or nothing, and return what they get."""
        found = self.served()
        if self.kind == "missing":  # ordinary writes, beside which the cluster serves
            assert self.before.keys.items() <= found.keys.items() <= self.after.keys.items()
            assert found._replace(keys={}) == self.before._replace(keys={})
        else:
            assert found in (None, self.before, self.after)
        return found

    def finish(self):
        # Once the file's users are loaded, the shared key has no rights.
        caller = ROOT if self.stored().users.enabled else SHARED
        is_complete = self.kind == "empty" and not self.cluster.state.importing and self.stored() == self.after
        is_refused = is_complete and self.file_format == "food"  # as in any cluster that has keys
        result = self.run(caller, *self.command, code=6 if is_refused else 0).json()
        assert self.served() == self.after and not self.cluster.state.importing
        if self.kind != "empty" and result.get("changed", True):
            assert result["leased"] == result["left_out"] == len(self.saved.leased)

    def give_up(self):
        self.run(SHARED, "restore", "--give-up", code=0)
        assert self.served() == self.before and not self.cluster.state.importing


REFUSED = object()


def unless_restoring(read):
    try:
        return read()
    except Refused as error:
        assert error.reason == Reason.IMPORTING
        return REFUSED


def read_backup(path):
    with path.open("rb") as file:
        reader = Reader(file, path.name)
        rows = [row for chunk in reader.chunks() for row in chunk]
    keys = {key: (value, lease, lease and created) for key, value, _, created, _, lease in rows}
    return Contents(keys, reader.leases, reader.users)


@pytest.fixture(autouse=True)
def small_steps(saves_in_tmp_path, monkeypatch):
    monkeypatch.setattr(import_steps, "CHUNK_ITEMS", 3)
    monkeypatch.setattr(restore, "BATCH_KEYS", 2)
    for module in (imports, replacement):
        monkeypatch.setattr(module, "CHANGED_KEYS_MAX", 4)


def kinds(quick):
    return [pytest.param(*kind, marks=() if kind in quick else only_long) for kind in KINDS]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("kind", "file_format"), kinds(quick=[("empty", "food")]))
def test_no_part_is_served_or_saved_and_the_same_command_finishes(fake_primary, tmp_path, kind, file_format, seed):
    scenario, seen = Scenario(fake_primary, tmp_path, kind, file_format, seed), Counter()
    for point in count():
        scenario.reset()
        if not scenario.interrupt(point, *scenario.command):
            break
        found = scenario.check_served()
        seen["before" if found == scenario.before else "after" if found == scenario.after else "between"] += 1
        scenario.finish()
    assert scenario.served() == scenario.after
    assert {*seen} >= {"before", "after"} and (seen["between"] > 5 or kind == "missing")


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("kind", "file_format"), [kind for kind in kinds(quick=[("empty", "food")]) if "missing" not in kind.values]
)
def test_it_can_be_given_up_even_if_that_is_interrupted_too(fake_primary, tmp_path, kind, file_format, seed):
    scenario, blocked_points = Scenario(fake_primary, tmp_path, kind, file_format, seed), []
    for point in count():
        scenario.reset()
        if not scenario.interrupt(point, *scenario.command):
            break
        if fake_primary.state.importing:
            blocked_points.append(point)
            scenario.give_up()
    for point in count():
        scenario.reset()
        scenario.interrupt(blocked_points[-1], *scenario.command)  # all keys are loaded
        was_interrupted = scenario.interrupt(point, "restore", "--give-up")
        assert scenario.served() in (None, scenario.before)
        if fake_primary.state.importing:
            scenario.give_up()
        if not was_interrupted:
            break
    assert len(blocked_points) > 5 and point >= 4
    scenario.finish()


def test_failed_restore_after_a_total_loss_opens_no_empty_store(fake_primary, tmp_path, monkeypatch):
    def changed_file(*_):
        raise InvalidBackup("it was changed while it was read")

    foodctl = Foodctl(fake_primary.endpoints)
    fake_primary.bootstrap()
    fake_primary.caller, fake_primary.exports = ROOT, Exports("test")
    foodctl("backup", tmp_path / "saved", code=0)
    fake_primary.state.set_import_progress(imports.Import(imports.FILLING))  # as a bootstrap for a restore does
    monkeypatch.setattr(import_steps, "_send", changed_file)
    assert import_steps.STILL_AWAITED in foodctl("restore", tmp_path / "saved", code=6).err
    advice = foodctl("restore", "--give-up", "--yes", code=0).out.rpartition("foodctl ")[2]
    assert fake_primary.write(SHARED, "put", b"k", b"v").status == "refused"
    assert import_steps.OPEN in foodctl(*advice.split(), code=0).out
    assert fake_primary.write(SHARED, "put", b"k", b"v").status == 0

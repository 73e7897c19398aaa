"""A change of the secret that is interrupted anywhere leaves the nodes with one secret (protocol.md, X1 to X3).

The nodes run the guardian's code on real files. Only the CIB, the clock and the child processes are simulated.
"""

import errno
import os
import random
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.fake_cli import write_secret
from support.long import LONG

from food.conditions.catalog import Code
from food.guardian import secret_change
from food.guardian.secret_change import SecretChange
from food.guardian.startup.last_good import LastGoodParameters
from food.guardian.startup.preflight import keys_packet
from food.pacemaker.tools import Instance
from food.shared.security.encryption_keys import derive

OLD, NEW, WRONG = (bytes([number]) * 64 for number in range(3))
OLD_NAME, NEW_NAME = (derive(secret, "food", "").name for secret in (OLD, NEW))
STEP_S = 0.5
SETTLE_S = 12
ALWAYS_OUTDATED = SimpleNamespace(is_outdated=lambda _: True, begin=lambda: None, discard=lambda: None)


class Task:
    """A child that does its work in one step of the simulation, and is reaped in the next."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.cancel()

    def start(self, work):
        self._work, self.is_running = work, True
        return True

    def start_command(self, _):
        return self.start(self._cluster.cib)

    def cancel(self):
        self._work, self._result, self.is_running = None, None, False

    def step(self, change):
        if self._result is not None:
            change.on_child_exit(self, self._cluster.now)
        elif self.is_running:
            self._result = self._work()

    def on_child_exit(self, pid):
        if pid is not self:
            return None
        result = self._result
        self.cancel()
        return result


class Node:
    def __init__(self, cluster, name, directory):
        self.cluster, self.name, self.directory = cluster, name, directory
        directory.mkdir(parents=True)
        (directory / "data.parameters").write_text(f'{{"key_file": "{write_secret(directory / "key", OLD)}"}}')
        self.copy = directory / "data.secret-in-use"
        self.warnings = []
        self.start()

    def _resolve(self):
        paths = {"run_dir": "run", "data_dir": "data", "key_file": self.cluster.key_file}
        given = {"id": "food"} | {name: str(self.directory / file) for name, file in paths.items()}
        return LastGoodParameters(given).resolve(given)

    def start(self):
        self.stop()
        effective = self._resolve()
        self.change = SecretChange(
            effective.parameters,
            Instance("food", self.name),
            ALWAYS_OUTDATED,
            lambda *line: self.warnings.append(line),
        )
        self.change._query, self.change._saver = Task(self.cluster), Task(self.cluster)
        self.change.start(keys_packet(effective.secret_in_use, "food"), keys_packet(effective.secret, "food"))

    def stop(self):
        self.change, self.attributes = None, {}

    def reload(self, *, is_requested=False):
        if self.change:
            effective = self._resolve()
            self.has_bad_file = bool(effective.warnings)
            self.change.on_file_read(keys_packet(effective.secret, "food"), is_requested=is_requested)

    def write(self, secret):
        write_secret(self.directory / self.cluster.new_file, secret)

    def step(self):
        self.change._query.step(self.change)
        self.change._saver.step(self.change)
        self.change.begin_if_due([node.name for node in self.cluster.nodes if node is not self], self.cluster.now)
        self.attributes["#food-next-keys"] = self.change.attribute
        if self.cluster.rng.random() < 0.5:  # the daemon's attribute lags
            self.attributes["food-keys"] = f"keys {self.change.keys['name']} from somewhere"


class Cluster:
    now = 0.0  # of the running test

    def __init__(self, directory: Path, size=2, new_file="key2", seed=0):
        self.rng = random.Random(seed)
        self.key_file, self.new_file = "key", new_file
        self.nodes = [Node(self, f"n{number}", directory / f"n{number}") for number in range(1, size + 1)]
        self.switched_at = {}  # by node
        self.run(2)

    def cib(self):
        return "<xpath-query>{}</xpath-query>".format(
            "".join(
                f'<node_state uname="{node.name}"/>'
                + "".join(f'<nvpair name="{name}" value="{value}"/>' for name, value in node.attributes.items())
                for node in self.nodes
            )
        )

    def request(self):
        self.key_file = self.new_file
        for node in self.nodes:
            node.reload(is_requested=True)

    def run(self, seconds):
        for _ in range(int(seconds / STEP_S)):
            Cluster.now += STEP_S
            for node in filter(lambda node: node.change, self.nodes):
                node.step()
                if node.change.keys["name"] == NEW_NAME:
                    self.switched_at.setdefault(node.name, self.now)

    def settle(self):
        """Let the periodic check read the files, and return the names of the secrets that are in use afterwards."""
        for node in self.nodes:
            node.reload()
        self.run(SETTLE_S)
        return {node.change.keys["name"] for node in self.nodes if node.change}


@pytest.fixture(autouse=True)
def simulated_machine(monkeypatch):
    monkeypatch.setattr(secret_change, "time", SimpleNamespace(time=lambda: Cluster.now))
    monkeypatch.setattr(os, "fsync", lambda _: None)


def interrupt_a_change(directory, seed):
    rng = random.Random(seed)
    cluster = Cluster(directory, rng.choice((2, 2, 3)), rng.choice(("key", "key2")), seed)
    steps = rng.sample([*cluster.nodes, None], len(cluster.nodes) + 1)  # each node's copy, and the parameter
    done = rng.choice((rng.randrange(len(steps)), len(steps)))

    def carry_out(steps):
        for node in steps:
            node.write(NEW) if node else cluster.request()
            for other in rng.sample(cluster.nodes, rng.randrange(len(cluster.nodes) + 1)):
                other.reload()

    carry_out(steps[:done])
    lacking = [node for node in steps[done:] if node]
    if lacking and rng.random() < 0.3:
        lacking[0].write(rng.choice((WRONG, b"")))  # another file, or half a copy
    cluster.run(rng.choice((rng.uniform(0, 6), rng.uniform(6, 10))))
    lost = rng.sample(cluster.nodes, rng.randint(1, len(cluster.nodes)))
    for node in lost:
        node.stop()
    for node in lost:
        cluster.run(rng.choice((0, 2, 8)))
        node.start()
        assert node.name not in cluster.switched_at or node.change.keys["name"] == NEW_NAME, "it never goes back"
    names = cluster.settle()
    assert len(names) == 1, "the nodes can talk to each other"
    if lacking:
        assert names == {OLD_NAME} and not cluster.switched_at
        for node in cluster.nodes:
            if (condition := node.change.condition) and condition.code is Code.SECRET_PENDING and node not in lacking:
                assert all(other.name in condition.text.partition("waits for")[2] for other in lacking)
        if None in steps[:done] and cluster.new_file == "key2":
            assert all(node.change.condition or node.has_bad_file for node in cluster.nodes)
    carry_out(steps[done:])
    if cluster.new_file == "key" and cluster.settle() == {OLD_NAME}:  # it was requested before any file had changed
        assert {node.change.condition.code for node in cluster.nodes} == {Code.SECRET_CHANGED}
        cluster.request()
    assert cluster.settle() == {NEW_NAME} and not any(node.change.condition for node in cluster.nodes)


def test_an_interrupted_change_splits_no_cluster_and_can_be_finished(tmp_path):
    for seed in range(1_500 if LONG else 40):
        try:
            interrupt_a_change(tmp_path / str(seed), seed)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise


def test_the_nodes_switch_together_but_not_unasked(tmp_path):
    cluster = Cluster(tmp_path, 3, "key")
    for node in cluster.nodes:
        node.write(NEW)
    assert cluster.settle() == {OLD_NAME}
    cluster.nodes[0].reload(is_requested=True)
    assert cluster.settle() == {NEW_NAME} and len({*cluster.switched_at.values()}) == 1
    assert all(NEW.hex() not in node.change.attribute for node in cluster.nodes)
    assert all(node.copy.stat().st_mode & 0o077 == 0 for node in cluster.nodes)


def forced_pair(directory):
    """Return a pair in which n1 has switched, and n2 is down with the old secret."""
    cluster = Cluster(directory, new_file="key")
    first, second = cluster.nodes
    second.stop()
    first.write(NEW)
    cluster.request()
    first.attributes["#food-force-keys"] = "of another change"
    assert cluster.settle() == {OLD_NAME}
    first.attributes["#food-force-keys"] = NEW_NAME
    assert cluster.settle() == {NEW_NAME}
    return cluster, first, second


def test_a_forced_switch_lasts_and_the_absent_member_follows_once_it_has_the_file(tmp_path):
    cluster, first, second = forced_pair(tmp_path)
    first.start()
    second.start()
    assert cluster.settle() == {OLD_NAME, NEW_NAME} and first.change.keys["name"] == NEW_NAME
    second.write(NEW)
    assert cluster.settle() == {NEW_NAME}


def test_two_nodes_with_each_others_secret_do_not_swap(tmp_path):
    cluster, first, second = forced_pair(tmp_path)
    first.write(OLD)
    second.write(NEW)
    second.start()
    assert len(cluster.settle()) == 1


def test_a_member_that_shows_only_its_keys_is_awaited_and_followed(tmp_path):  # compat: 0.11
    cluster = Cluster(tmp_path)
    first, older = cluster.nodes
    older.stop()
    older.attributes["food-keys"] = f"keys {OLD_NAME} from /key"
    first.write(NEW)
    cluster.request()
    assert cluster.settle() == {OLD_NAME} and "waits for n2" in first.change.condition.text
    older.attributes["food-keys"] = f"keys {NEW_NAME} from /key2"
    assert cluster.settle() == {NEW_NAME}


@pytest.mark.parametrize("is_read_only", [False, True])
def test_a_switch_that_cannot_be_saved_lasts_is_reported_and_is_saved_later(tmp_path, monkeypatch, is_read_only):
    cluster = Cluster(tmp_path)
    first, second = cluster.nodes
    unlink = os.unlink

    def refuse_the_copy(path):
        if str(path).startswith(f"{first.copy}{'' if is_read_only else '.new'}"):
            raise OSError(errno.EROFS if is_read_only else errno.EIO, "refused")
        unlink(path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", refuse_the_copy)
        for node in cluster.nodes:
            node.write(NEW)
        cluster.request()
        assert cluster.settle() == {NEW_NAME} and first.copy.exists() == is_read_only
        second.stop()
        first.start()
        assert first.change.keys["name"] == NEW_NAME
        cluster.run(3 * SETTLE_S)
        assert first.change.save_condition.code is Code.SECRET_UNSAVED
        assert [str(first.copy) in text for _, text in first.warnings] == [True, True], "once for each start"
    cluster.run(SETTLE_S)
    assert not first.change.save_condition
    first.write(WRONG)
    first.start()
    assert first.change.keys["name"] == NEW_NAME

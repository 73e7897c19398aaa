"""Real daemons that are given a damaged store, a store of another cluster, or a copy of another node's."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import signal
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from faults.single_node import (
    GENERIC,
    OK,
    is_whole,
    left_nothing,
    refused,
    write_keys,
)
from support.daemons import Cluster, why
from support.marks import only_long
from support.real_node import PORT, RealNode
from support.tables import one_of_each_kind
from support.waiting import HANG_TIMEOUT_S, eventually

from food.client.client import Client
from food.conditions.catalog import Code
from food.daemon.storage.store import Store

# --- A store that cannot be trusted ---


class Damage(NamedTuple):
    fault: str
    to: Callable[[Path], object]
    code: int  # the exit code of the start
    words: str  # in the exit reason if the start fails, else in the file `why` beside the quarantined store
    killed: bool = False  # whether the daemon was killed before: everything is in SQLite's write-ahead log then


def sql(statement: str) -> Callable[[Path], None]:
    def run(directory: Path) -> None:
        with contextlib.closing(sqlite3.connect(directory / "food.db")) as db:
            db.execute(statement)
            db.commit()

    return run


def overwritten(name: str, part: float, data: bytes) -> Callable[[Path], None]:
    def write(directory: Path) -> None:
        with (directory / name).open("r+b") as file:
            file.seek(int((directory / name).stat().st_size * part))
            file.write(data)

    return write


def cut(name: str, part: float) -> Callable[[Path], None]:
    return lambda directory: os.truncate(directory / name, int((directory / name).stat().st_size * part))


def replaced_by(name: str, data: bytes) -> Callable[[Path], object]:
    return lambda directory: (directory / name).write_bytes(data)


def other_format(directory: Path) -> None:
    with contextlib.closing(Store(directory, "n1")) as store:
        store._put_meta("format", 99)


NOISE = random.Random(4711).randbytes(65_536)
CORRUPT = "food.db is corrupt"
# tests/unit/daemon/storage has more kinds of damage. A timer decides how many segments the seed has.
DAMAGES = (
    Damage("a log row exchanged", sql("UPDATE log SET data = x'90'"), OK, "log entries 1 to 2"),
    Damage("a log row missing", sql("DELETE FROM log WHERE 10 BETWEEN first AND last"), OK, CORRUPT),
    Damage("keys changed", sql("UPDATE segments SET data = x'90' WHERE number = 1"), OK, "segment 1"),
    Damage("a session exchanged", sql("UPDATE sessions SET data = x'93000090'"), OK, "client session"),
    Damage("a number missing", sql("DELETE FROM meta WHERE name = 'commit'"), OK, "commit"),
    Damage("another program's database", sql("DROP TABLE meta"), OK, "no such table: meta"),
    Damage("another format", other_format, GENERIC, "format 99"),
    Damage("noise instead", replaced_by("food.db", NOISE), OK, "file is not a database"),
    Damage("cut in half", cut("food.db", 0.5), OK, CORRUPT),
    Damage("noise inside", overwritten("food.db", 0.5, NOISE[:8192]), OK, CORRUPT),
    Damage("noise in the write-ahead log", overwritten("food.db-wal", 0.5, NOISE[:100]), OK, "food.db-wal", True),
    Damage("its header overwritten", overwritten("food.db-wal", 0, NOISE[:32]), OK, "food.db-wal", True),
)


@pytest.fixture(scope="module")
def killed_seed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    with contextlib.closing(RealNode(tmp_path_factory.mktemp("killed"))) as found:
        write_keys(found)
    return found.data_dir


@pytest.mark.parametrize("damage", one_of_each_kind(DAMAGES, lambda row: row.fault, "noise in the write-ahead log"))
def test_damaged_store_is_quarantined_intact_and_the_reason_is_recorded(
    node: RealNode, seed: Path, killed_seed: Path, damage: Damage
) -> None:
    """The node continues with a new, empty store whose ID is in no membership."""
    shutil.copytree(killed_seed if damage.killed else seed, node.data_dir)
    damage.to(node.data_dir)
    before = {path.name: path.read_bytes() for path in node.data_dir.iterdir()}
    if damage.code != OK:
        refused(node, "start", damage.code, damage.words)
        assert not list(node.data_dir.glob("set-aside-*"))
    else:
        assert node("start") == OK, node.errors
        (aside,) = node.data_dir.glob("set-aside-*")
        assert damage.words in (aside / "why").read_text()
        assert str(aside) in node.log
        kept = {path.name: path.read_bytes() for path in aside.iterdir() if path.name != "why"}
        assert kept.get("food.db-wal", b"") == before.get("food.db-wal", b"") and kept["food.db"] == before["food.db"]
        assert node.report()["keys"] == 0 and node.report()["last"] == 0
    assert node("stop") == OK
    left_nothing(node)


def append(path: Path, data: bytes) -> None:
    with path.open("ab") as file:
        file.write(data)


UNHARMED: dict[str, Callable[[Path], object]] = {
    "noise behind the write-ahead log": lambda path: append(path, NOISE),
    "a torn frame behind it": lambda path: append(path, path.read_bytes()[-2000:]),
}


@pytest.mark.parametrize("fault", one_of_each_kind(UNHARMED, str, "a torn frame behind it"))
def test_what_a_crash_leaves_in_the_write_ahead_log_does_no_harm(node: RealNode, killed_seed: Path, fault: str) -> None:
    shutil.copytree(killed_seed, node.data_dir)
    UNHARMED[fault](node.data_dir / "food.db-wal")
    node.up()
    is_whole(node)
    assert not list(node.data_dir.glob("set-aside-*"))


# --- A store in the wrong place ---


@contextlib.contextmanager
def three(directory: Path) -> Iterator[Cluster]:
    with Cluster(3, PORT + 10, environment={"FOOD_LOG_DIRECTORY": str(directory)}) as cluster:
        cluster.promote("n1")
        with Client(cluster.endpoints, HANG_TIMEOUT_S) as client:
            client.put(b"ours", b"v")
        yield cluster


def test_a_store_of_another_cluster_never_leads_this_one(tmp_path: Path, seed: Path) -> None:
    """The store is from a cluster of one node, so it needs no other node's consent to become primary."""
    with three(tmp_path) as cluster:
        n1, _, n3 = cluster
        n3.kill(signal.SIGTERM)
        shutil.rmtree(n3.data_dir)
        shutil.copytree(seed, n3.data_dir)
        n3.start()
        foreign = Code.FOREIGN_STORE(nodes="n1, n2")
        eventually("n3 says so", lambda: foreign.text in n3.request("status")["status"])
        assert n3.score is None
        answer = n3.request("promote")
        assert answer["rc"] == GENERIC and foreign.text in answer["reason"]
        log = tmp_path / "food.log"  # which has such a line now and then
        eventually("the others say so", lambda: "'n3', which belongs to another cluster" in log.read_text())
        assert n1.request("demote")["rc"] == OK
        cluster.promote("n2")
        with Client(cluster.endpoints, HANG_TIMEOUT_S) as client:
            assert client.get(b"ours") and not client.get(b"key 1")
            assert client.put(b"ours", b"w")


@only_long
def test_only_one_of_two_copies_of_a_store_keeps_running(tmp_path: Path) -> None:
    with three(tmp_path) as cluster:
        _, n2, n3 = cluster
        for node in (n2, n3):
            node.kill(signal.SIGTERM)
        shutil.rmtree(n3.data_dir)
        shutil.copytree(n2.data_dir, n3.data_dir)
        n2.start()
        n3.start()
        eventually("one of them ends", lambda: n2.exiting or n3.exiting)
        loser, winner = (n2, n3) if n2.exiting else (n3, n2)
        texts = "daemon start 2", "in use on n2"
        assert any(text in str(loser.exiting) for text in texts)
        assert winner.alive and len(list(loser.data_dir.glob("set-aside-*/food.db"))) == 1
        loser.kill()  # it has already exited; this closes its pipe
        loser.start()
        eventually("it is a learner", lambda: why(loser).code is Code.LEARNER)
        assert loser.score is None
        with Client(cluster.endpoints, HANG_TIMEOUT_S) as client:
            assert client.get(b"ours") and client.put(b"ours", b"w")

"""foodctl backup and restore on real daemons: one revision under load, beside a catch-up, and into a new cluster."""

from __future__ import annotations

import json
import signal
import threading
from pathlib import Path

import pytest
from support.daemons import Cluster, Node, client, level, recovered, report
from support.paths import SUPPORT

from food.foodctl.backup import check
from food.foodctl.backup_file import About
from food.foodctl.command_line import main

PORT = 20_100
KEYS = 1_000


def foodctl(node: Node, *words: str) -> int:
    return main(["--endpoints", node.endpoint, "--timeout", "20", *words])


def content(file: Path) -> tuple[About, dict[bytes, tuple[bytes, int]]]:
    with open(file, "rb") as data:
        about = check(data, file.name)
    rows = [json.loads(line) for line in file.read_text().splitlines()[1:-1]]
    return about, {row["key"].encode(): (row["value"].encode(), row["revision"]) for row in rows}


def test_a_backup_under_load_has_every_key_as_it_was_at_its_revision(cluster: Cluster, tmp_path: Path) -> None:
    history: list[tuple[int, bytes, bytes | None]] = []  # revision, key, value
    ended = threading.Event()
    begun = threading.Event()

    def write() -> None:
        """Ahead of the reader and behind it, so that a mixture of moments would show."""
        with client(cluster) as writer:
            number = 0
            while not ended.is_set():
                number += 1
                key = b"%05d" % (number * 1_009 % KEYS)
                if number <= KEYS or number % 5:
                    value = b"%d" % number
                    history.append((writer.put(key, value), key, value))
                elif revision := writer.delete(key):
                    history.append((revision, key, None))
                if number == KEYS:
                    begun.set()

    thread = threading.Thread(target=write)
    thread.start()
    try:
        assert begun.wait(300), "a busy machine writes fifty keys a second"
        for number in range(3):
            assert foodctl(cluster["n2"], "backup", str(tmp_path / str(number))) == 0
    finally:
        ended.set()
        thread.join()
    for number in range(3):
        about, found = content(tmp_path / str(number))
        wanted: dict[bytes, tuple[bytes, int]] = {}
        for revision, key, value in history:
            if revision <= about.revision:
                wanted.pop(key, None)
                if value is not None:
                    wanted[key] = (value, revision)
        assert found == wanted and about.keys == len(wanted)
    assert about.revision < history[-1][0], "writes went on"


def test_a_backup_and_a_node_that_catches_up_do_not_disturb_each_other(tmp_path: Path) -> None:
    """The limits are so small that the node needs a snapshot."""
    environment = {"FOOD_LOG_DIRECTORY": str(tmp_path)}
    with Cluster(3, PORT, program=[str(SUPPORT / "small_limits.py")], environment=environment) as cluster:
        cluster.promote("n1")
        with client(cluster) as writer, client(cluster) as reader:
            writer.put(b"first", b"x")
            level(cluster)
            cluster["n3"].kill()
            before = recovered(cluster["n3"]).log.last.index
            for number in range(2_000):
                writer.put(b"key %04d" % number, b"old" * 30)
            snapshot = reader.export()
            found = [next(snapshot.items)]
            cluster["n3"].start()
            for number in range(0, 2_000, 20):
                writer.put(b"key %04d" % number, b"new")
                found.append(next(snapshot.items))
            level(cluster)
            found.extend(snapshot.items)
        assert len(found) == snapshot.keys == 2_001
        assert {item.value for item in found} == {b"x", b"old" * 30}
        cluster["n3"].kill(signal.SIGTERM)  # SIGKILL could come between its status answer and its save
        assert recovered(cluster["n3"]).log.base.index > before, "the snapshot is not on its disk"
    assert "installed a snapshot" in (tmp_path / "food.log").read_text(), "it was sent entries, not a snapshot"


def test_a_lost_cluster_is_restored_and_no_revision_is_seen_twice(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "backup"
    with Cluster(3, PORT) as lost:
        lost.promote("n1")
        with client(lost) as writer:
            for number in range(500):
                writer.put(b"%d" % number, b"value %d" % number)
        assert foodctl(lost["n1"], "backup", str(file)) == 0
    about, saved = content(file)
    with Cluster(3, PORT) as new:
        new.promote("n1")
        assert foodctl(new["n2"], "restore", str(file)) == 0
        assert "500 keys written" in capsys.readouterr().out
        level(new)
        for node in new:
            node.kill(signal.SIGKILL)
        for node in new:
            node.start()
        new.promote("n2")
        with client(new) as reader:
            found = list(reader.items())
            assert {item.key: item.value for item in found} == {key: value for key, (value, _) in saved.items()}
            assert min(item.revision for item in found) > about.revision + 10**9
            newest = reader.put(b"next", b"")
            assert newest > max(item.revision for item in found)
        level(new)
        assert {report(node)["revision"] for node in new} == {newest}

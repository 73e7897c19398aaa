"""Key listings from real daemons are complete, regardless of value sizes and concurrent writes."""

from __future__ import annotations

import json
import threading

import pytest
from support.daemons import Cluster, client, query_node, wait_for_same_state
from support.marks import only_long

from food.client.transaction import Put
from food.foodctl.command_line import main as foodctl

PORT = 20_080
LARGE = 300_000  # four such values fill a reply
FORGETFUL = """
import food.core.memory_budget, food.daemon.__main__
food.core.memory_budget.HISTORY_BYTES_MAX = 100_000
food.daemon.__main__.main()
"""


def test_foodctl_lists_every_key_even_if_the_values_are_large(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    names = [f"large {number}" for number in range(8)]
    with client(cluster) as writer:
        for name in names:
            writer.put(name.encode(), b"x" * LARGE)
    wait_for_same_state(cluster)
    words = ["--endpoints", cluster["n2"].endpoint, "list"]
    for more in ([], ["--stale"]):
        assert foodctl([*words, *more, "--output", "json"]) == 0
        shown = capsys.readouterr()
        assert [(row["key"], len(row["value"])) for row in json.loads(shown.out)] == [(name, LARGE) for name in names]
        assert shown.err == ""
    assert foodctl([*words, "--count"]) == 0
    assert capsys.readouterr().out == "8\n"
    assert foodctl([*words, "--from", "large 2", "--to", "large 7", "--limit", "3", "--keys-only"]) == 0
    shown = capsys.readouterr()
    assert shown.out.split()[2::3] == ["large"] * 3 and "continue with --from 'large 5'" in shown.err
    older_clients = query_node(cluster["n1"], [1, "r", ["range", b"large", 1000]])
    assert [row[0] for row in older_clients[2]] == [name.encode() for name in names[:4]], "cut, as it always was"


@only_long
def test_untouched_keys_are_listed_once_during_concurrent_writes(cluster: Cluster) -> None:
    kept = [b"%05d" % number for number in range(0, 6_000, 2)]
    ended = threading.Event()

    def disturb() -> None:
        with client(cluster) as other:
            while not ended.is_set():
                for number in range(1, 6_000, 250):
                    other.put(b"%05d" % number, b"x")
                    other.delete(b"%05d" % (number - 250))

    with client(cluster) as reader:
        for at in range(0, len(kept), 100):
            reader.txn(then=[Put(key, b"v") for key in kept[at : at + 100]])
        thread = threading.Thread(target=disturb)
        thread.start()
        try:
            for _ in range(10):
                found = [item.key for item in reader.items()]
                assert found == sorted(set(found))
                assert [key for key in found if int(key) % 2 == 0] == kept
        finally:
            ended.set()
            thread.join()


def test_snapshot_shows_one_revision_while_writes_exceed_the_history() -> None:
    names = [f"large {number}" for number in range(12)]
    ended = threading.Event()
    with Cluster(1, PORT, program=["-c", FORGETFUL]) as cluster, client(cluster) as reader:
        cluster.promote("n1")

        def write() -> None:
            with client(cluster) as writer:
                while not ended.is_set():
                    for name in names:
                        writer.put(name, b"x" * LARGE)

        for name in names:
            reader.put(name, b"x" * LARGE)
        thread = threading.Thread(target=write)
        thread.start()
        try:
            for _ in range(3):
                keys, revision = reader.snapshot("large")
                newest = [*range(revision - len(names) + 1, revision + 1)]
                assert sorted(item.revision for item in keys) == newest, "each was written once, in turn"
        finally:
            ended.set()
            thread.join()


def test_the_last_node_gives_all_its_keys_without_a_primary(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    """The handbook's procedure for a lost majority saves the keys first."""
    with client(cluster) as writer:
        for number in range(8):
            writer.put(b"large %d" % number, b"x" * LARGE)
    wait_for_same_state(cluster)
    cluster["n1"].kill()
    cluster["n3"].kill()
    words = ["--endpoints", str(cluster["n2"].run_dir / "client.sock"), "list", "--output", "json"]
    assert foodctl([*words, "--timeout", "1"]) == 3
    capsys.readouterr()
    assert foodctl([*words, "--stale"]) == 0
    assert len(json.loads(capsys.readouterr().out)) == 8

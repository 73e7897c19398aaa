"""Real daemons on loopback, without Pacemaker: SIGKILL, SIGSTOP and corruption cause no lost, repeated or stale data.

The test process acts as their guardian and cluster manager (tests/support/daemons.py). tests/support/load.py writes
exactly once and checks the history.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import zmq
from support.agent_node import launcher
from support.daemons import (
    Cluster,
    client,
    on_disk,
    promote_best,
    query_node,
    recovered,
    report,
    serving,
    wait_for_failover_readiness,
    wait_for_same_state,
    why,
)
from support.long import SEED, size
from support.marks import only_long
from support.paths import ROOT, SUPPORT
from support.tampering import tamper
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, eventually

from food.client.errors import CompareFailed, FoodError
from food.client.listing import Item, Row
from food.conditions.catalog import Code
from food.core.raft.replica_state import Recovered
from food.daemon.storage.store import Store
from food.shared.wire.codec import pack, unpack

PORT = 19_920
SMALL_LIMITS = [str(SUPPORT / "small_limits.py")]


# --- Bootstrap, writes and role moves ---


def test_new_cluster_waits_for_every_node_accepts_writes_and_moves_the_role() -> None:
    with Cluster(3, PORT) as cluster:
        n1, _, n3 = cluster
        n3.kill()
        waiting = Code.BOOTSTRAP_NEEDS_ALL(missing="n3").text
        eventually("n1 says whom it waits for", lambda: waiting in n1.request("status")["status"])
        refused = n1.request("promote", timeout_ms=1_000)
        assert n1.score is None and refused["rc"] == 1 and "n3" in refused["reason"]
        assert n1.request("demote")["rc"] == 0  # as Pacemaker does after a failed promotion
        n3.start()
        assert [node.request("monitor")["rc"] for node in cluster] == [0, 0, 0]
        cluster.promote("n2")
        assert [node.request("monitor")["rc"] for node in cluster] == [0, 8, 0]
        with client(cluster) as writer:
            first = writer.put(b"a", b"1")
            assert writer.get(b"a") == Row(b"1", first)
            assert writer.cas(b"b", 0, b"2") == first + 1
            with pytest.raises(CompareFailed):
                writer.cas(b"a", first + 9, b"x")
            assert writer.delete(b"a") == first + 2 and writer.get(b"a") is None and writer.delete(b"a") == 0
            assert cluster["n2"].request("demote")["rc"] == 0
            assert [node.request("monitor")["rc"] for node in cluster] == [0, 0, 0]
            cluster.promote("n3")
            assert writer.range(b"", 10) == [Item(b"b", b"2", first + 1)]
            assert writer.put(b"c", b"3") == first + 3
        with client(cluster, "n1") as reader:
            eventually("n1 follows", lambda: reader.get(b"c", stale=True) == Row(b"3", first + 3))
        wait_for_same_state(cluster)
        found = report(cluster["n1"])
        assert found["primary"] == {"node": "n3", "endpoint": cluster["n3"].endpoint}
        assert [member["voting"] for member in found["members"]] == [True] * 3
        assert report(cluster["n3"])["primary"]["endpoint"] == cluster["n3"].endpoint


def test_moves_and_kills_at_random_instants_lose_nothing(cluster: Cluster) -> None:
    dice, primary = random.Random(SEED), cluster["n1"]
    faults = ["move", "primary", "all"]
    faults += ["backup", "move", "primary", "move", "all", "primary and backup", "primary"] * size(0, 1, 5)
    with cluster.load() as load:
        for fault in faults:
            backups = dice.sample([node for node in cluster if node is not primary], 2)
            dead = {
                "move": [],
                "primary": [primary],
                "backup": backups[:1],
                "all": [primary, *backups],
                "primary and backup": [primary, backups[0]],
            }[fault]
            with load.at_full_speed(dice.randrange(20, 100)):
                if fault == "move":
                    assert primary.request("demote")["rc"] == 0
                for node in dead:
                    node.kill(wait_for_exit=False)  # as nearly simultaneous as possible
            for node in dead:
                node.kill()
            if fault == "move":
                primary = backups[0]
                cluster.promote(primary.name)
            elif fault == "primary":
                primary = promote_best(cluster)  # the others continue without it
                time.sleep(dice.uniform(0.0, 0.3))
            for node in dead:
                node.start()
            for node in dead:  # like Pacemaker, wait for the starts: a promotion without a majority would fail
                assert node.request("monitor")["rc"] == 0
            if len(dead) > 1:
                primary = promote_best(cluster)
        load.stop_and_check()
    wait_for_same_state(cluster)


# --- The old primary ---


def test_a_stopped_primary_neither_acknowledges_nor_serves_old_reads(cluster: Cluster) -> None:
    with client(cluster) as writer:
        old = writer.put(b"key", b"old")
    n1 = cluster["n1"]
    with zmq.Context() as context, context.socket(zmq.DEALER) as asking:
        asking.setsockopt(zmq.LINGER, 0)
        cluster.connect(asking, f"tcp://{n1.endpoint}")
        asking.send(pack([1, "r", ["get", b"key"]]))
        assert unpack(asking.recv(), 1000) == [1, 0, [b"old", old]]
        n1.kill(signal.SIGSTOP)
        # These wait in its socket, so they are the first thing it sees when it resumes.
        for number in range(2, 20):
            asking.send(pack([number, "r", ["get", b"key"]]))
            asking.send(pack([number + 100, "w", pack([0, 0, 0, "put", b"key", b"lost"])]))
        cluster.promote("n2")
        with client(cluster, "n2") as writer:
            new = writer.put(b"key", b"new")
            n1.kill(signal.SIGCONT)
            answers: list[Any] = []
            while len(answers) < 36 and asking.poll(HANG_TIMEOUT_MS):
                answers.append(unpack(asking.recv(), 1000))
            assert len(answers) == 36
            assert {status for _, status, _ in answers} <= {"not_primary", "unknown", "no_quorum"}
            assert writer.get(b"key") == Row(b"new", new)
            eventually("n1 notices", lambda: n1.request("monitor")["rc"] == 9)
            eventually("its score is gone", lambda: n1.score is None)
            assert n1.request("demote")["rc"] == 0 and n1.request("monitor")["rc"] == 0
            wait_for_same_state(cluster)
            assert report(n1)["self"]["state_hash"] == report(cluster["n2"])["self"]["state_hash"]
            assert writer.get(b"key") == Row(b"new", new)


@only_long
def test_isolated_primary_neither_acknowledges_nor_serves_stale_reads() -> None:
    """The isolated primary does not know yet that it has been replaced."""
    with serving(3, PORT, [str(Path(__file__).with_name("partitioned_daemon.py"))]) as cluster:
        n1 = cluster["n1"]
        with client(cluster) as writer:
            old = writer.put(b"key", b"old")
        cut = n1.data_dir / "cut"
        cut.touch()
        cluster.promote("n2")
        with client(cluster, "n2") as writer:
            new = writer.put(b"key", b"new")
            assert query_node(n1, [1, "s", ["get", b"key"]]) == [1, 0, [b"old", old]]  # stale reads may
            assert report(n1)["role"] == "primary"
            write = [2, "w", pack([0, 0, 0, "put", b"key", b"lost"])]
            assert (query_node(n1, write, within_ms=500) or [2, "nothing"])[1] in ("nothing", "unknown", "not_primary")
            assert (query_node(n1, [3, "r", ["get", b"key"]]) or [3, "nothing"])[1] == "no_quorum"
            eventually("n1 offers its role", lambda: any(order.get("if_replaceable") for order in n1.guardian_requests))
            cut.unlink()
            eventually("n1 notices", lambda: n1.request("monitor")["rc"] == 9)
            assert n1.request("demote")["rc"] == 0
            wait_for_same_state(cluster)
            assert writer.get(b"key") == Row(b"new", new)


@only_long
def test_a_deposed_primary_whose_role_stays_is_reported_as_failed(cluster: Cluster) -> None:
    cluster.promote("n2")  # as if Pacemaker's demote of n1 had been lost
    n1 = cluster["n1"]
    eventually("n1 reports itself", lambda: any("fail" in order for order in n1.guardian_requests))
    failure = next(order["fail"] for order in n1.guardian_requests if "fail" in order)
    assert "n2" in failure
    assert n1.request("monitor")["rc"] == 9


# --- Catching up ---


@only_long
def test_a_backup_that_is_down_degrades_the_primary_and_catches_up_by_entries(cluster: Cluster) -> None:
    n1 = cluster["n1"]
    settings = {"watchdog_ms": "2000", "isolation_ms": None, "degraded": "true", "log_level": None}
    assert n1.request("reload", settings=settings)["rc"] == 0
    cluster["n3"].kill()
    eventually("degraded is in force", lambda: n1.request("monitor")["rc"] == 191)
    assert "2 of 3 in sync" in n1.request("monitor")["reason"]
    with client(cluster) as writer:
        for number in range(30):
            writer.put(b"%d" % number, b"x" * 10_000)
        cluster["n3"].start()
        wait_for_same_state(cluster)
        assert writer.get(b"29")
    cluster["n3"].kill()
    assert recovered(cluster["n3"]).log.base.index == 0


@only_long
def test_a_backup_that_has_missed_100_000_writes_keeps_its_history() -> None:
    with serving(2, PORT) as pair, client(pair) as food:
        wait_for_failover_readiness(pair)
        old = food.put(b"key", b"old")
        wait_for_same_state(pair)
        pair["n2"].kill()
        latest = food.put(b"key", b"new")
        while latest < old + 100_000:
            pair["n1"].foodctl("bench", "--clients", "200", "--seconds", "2", code=0)
            latest = food.put(b"key", b"new")
        pair["n2"].start()
        wait_for_same_state(pair)
        wait_for_failover_readiness(pair)
        pair["n1"].kill()
        pair.promote("n2")
        assert food.get(b"key", at=old).value == b"old"


def test_a_backup_that_was_down_for_long_catches_up_by_snapshot() -> None:
    with serving(3, PORT, SMALL_LIMITS) as cluster:
        with client(cluster) as writer:
            writer.put(b"first", b"x")
            wait_for_same_state(cluster)
            cluster["n3"].kill()
            before = recovered(cluster["n3"]).log.last.index
            for number in range(100):
                writer.put(b"key %d" % number, b"x" * 200)
            with cluster.load() as load:  # the snapshot is read out while writes go on
                cluster["n3"].start()
                eventually("n3 catches up", lambda: why(cluster["n3"]).code is Code.IN_SYNC)
                load.stop_and_check()
            wait_for_same_state(cluster)
            rows = writer.range(b"key ", 1000)
            assert len(rows) == 100
            cluster["n1"].kill()
            cluster["n2"].kill()
            with client(cluster, "n3") as reader:
                assert reader.range(b"key ", 1000, stale=True) == rows
        cluster["n3"].kill()
        assert recovered(cluster["n1"]).log.base.index > before  # proves that it did not catch up from the log
        found = recovered(cluster["n3"])
        assert found.log.base.index > before and found.log.members and len(found.log.members.members) == 3


@only_long
def test_a_backup_reports_progress_while_it_loads_a_snapshot_of_many_keys() -> None:
    constants = {
        "food.core.raft.replica_state.KEEP_BYTES": 0,
        "food.core.raft.snapshot.CHUNK_BYTES_MAX": 500,
        "food.core.state.sharded_rows.PLAIN_KEYS_MAX": 10,
        "food.daemon.control.load_progress.REPORT_INTERVAL_MS": 0,
        "food.daemon.daemon.REPEAT_MS": 0,
    }
    with serving(3, PORT, ["-c", launcher("food.daemon", constants)]) as cluster, client(cluster) as writer:
        backup, packets = cluster["n3"], []
        backup.kill()
        for number in range(100):
            writer.put(b"key %d" % number, b"x")
        for name in ("n1", "n2"):
            on_disk(cluster[name].data_dir, lambda found: found.log.base.index > 50)
        backup.on_packet = lambda packet: packets.extend({"beat", "loading"} & packet.keys())
        backup.start()
        wait_for_same_state(cluster)
        assert "loading" in packets[packets.index("beat") :]  # the first heartbeat ends the start
        writer.put(b"later", b"x")
        wait_for_same_state(cluster)


@only_long
def test_a_backup_killed_while_it_receives_a_snapshot_keeps_its_former_state() -> None:
    """The chunks that had arrived are discarded. Until then, the status reports their number."""
    slow = {"PACE_BYTES_PER_MS": "3"}
    with serving(3, PORT, SMALL_LIMITS, slow) as cluster:
        with client(cluster) as writer:
            writer.put(b"first", b"x")
            wait_for_same_state(cluster)
            on_disk(cluster["n3"].data_dir, lambda found: found.state.rows)
            cluster["n3"].kill()
            for number in range(200):
                writer.put(b"key %d" % number, b"x" * 100)
        cluster["n3"].start()

        def states() -> list[str]:
            rows = [row for name in ("n1", "n3") for row in report(cluster[name]).get("members", [])]
            return [row["state"] for row in rows if row["node"] == "n3"]

        def halfway() -> bool:
            return len(found := states()) == 2 and all("201" in state for state in found)

        eventually("both say that n3 receives a snapshot", halfway)
        cluster["n3"].kill()
        found = recovered(cluster["n3"])
        assert list(found.state.rows) == [b"first"] and found.commit == found.log.last.index
        cluster["n3"].start()
        wait_for_same_state(cluster)


# --- Stores that must not vote ---


def remembers(store: str, starts: int, found: Recovered) -> bool:
    return store in found.metadata_rows and found.metadata_rows[store][0] == starts


@only_long
def test_a_rolled_back_store_is_quarantined(cluster: Cluster) -> None:
    n3 = cluster["n3"]
    n3.kill()
    shutil.copytree(n3.data_dir, n3.data_dir.with_name("copy"))
    for _ in range(2):
        n3.start()
        eventually("n3 follows", lambda: report(n3).get("primary"))
        store, starts = on_disk(n3.data_dir, lambda found: (found.member.store, found.starts - 1))  # less the copy's
        for name in ("n1", "n2"):  # a start that no peer has seen cannot be remembered
            on_disk(cluster[name].data_dir, partial(remembers, store, starts))
        n3.kill()
    shutil.rmtree(n3.data_dir)
    n3.data_dir.with_name("copy").rename(n3.data_dir)
    n3.start()
    assert n3.process
    assert n3.process.wait(HANG_TIMEOUT_S) == 1
    eventually("its reason", lambda: n3.exiting)
    assert "rolled back" in (n3.exiting or "")
    n3.start()
    eventually("it is a learner", lambda: "learner" in n3.request("status")["status"])
    assert len(list(n3.data_dir.glob("set-aside-*/food.db"))) == 1


@only_long
def test_a_store_whose_state_was_tampered_with_is_outvoted(cluster: Cluster) -> None:
    """The store itself notices nothing, because the checksum fits. The other members see that their states differ."""
    n1, n2, n3 = cluster
    with client(cluster) as writer:
        writer.put(b"key", b"right")
        on_disk(n3.data_dir, lambda found: b"key" in found.state.rows)
        for number in range(5):
            writer.put(b"%d" % number, b"v")
        before = report(n1)["self"]["state_hash"]
        n3.kill()
        tamper(n3.data_dir / "food.db", b"key", b"wrong")
        n3.start()
        assert n3.process
        assert n3.process.wait(HANG_TIMEOUT_S) == 1
        eventually("its reason", lambda: n3.exiting)
        assert "differs" in n3.exiting and "n1, n2" in n3.exiting
        n3.start()
        eventually("it is a learner", lambda: "learner" in n3.request("status")["status"])
        (aside,) = n3.data_dir.glob("set-aside-*/food.db")
        with closing(Store(aside.parent, "n3")) as store:
            assert store.recovered.state.rows[b"key"].value == b"wrong", "not noticed by itself"
        eventually("the learner learns", lambda: report(n3).get("applied") == report(n1)["applied"])
        assert report(n3)["self"]["state_hash"] == report(n1)["self"]["state_hash"] == before
        n2.kill()
        writer.timeout_s = 1.0
        with pytest.raises(FoodError):
            writer.put(b"alone", b"n1 and a learner are no majority")


@only_long
def test_backup_that_diverges_from_the_primary_of_two_stops_and_is_replaced() -> None:
    """With two members there is no majority, so the primary's state wins and an operator quarantines the other store.

    The new store joins automatically, because the former member has terminated.
    """
    with serving(2, PORT) as cluster:
        n1, n2 = cluster
        with client(cluster) as writer:
            writer.put(b"key", b"right")
            on_disk(n2.data_dir, lambda found: b"key" in found.state.rows)
            n2.kill()
            tamper(n2.data_dir / "food.db", b"key", b"wrong")
            n2.start()
            eventually("it notices", lambda: why(n2).code is Code.DIVERGED and n2.score is None)
            assert report(n2)["self"]["votes"] is False
            eventually("n1 says so", lambda: Code.PEERS_DIVERGED(nodes="n2").text in n1.request("status")["status"])
            with pytest.raises(FoodError), client(cluster, timeout_s=1.5) as hasty:
                hasty.put(b"key", b"not acknowledged by two")
            assert query_node(n2, [1, "s", ["get", b"key"]])[1] == "no_quorum"
        for node in cluster:
            node.kill()
        for node in cluster:
            node.start()
        eventually("it remembers", lambda: why(n2).code is Code.DIVERGED_EARLIER and n1.score is not None)
        assert n2.score is None
        cluster.promote("n1")
        eventually("it notices again", lambda: why(n2).code is Code.DIVERGED)
        n2.wipe()
        n2.start()
        with client(cluster) as writer:
            assert writer.put(b"key", b"acknowledged again")
        wait_for_same_state(cluster, "n1", "n2")


# --- Start, shutdown and the node list ---


def test_daemon_shuts_down_cleanly_on_sigterm_and_fails_without_its_guardian(cluster: Cluster) -> None:
    n1, n2, n3 = cluster
    with client(cluster) as writer:
        writer.put(b"k", b"v")
    n1._pipe.shutdown(socket.SHUT_RDWR)
    assert n1.process.wait(HANG_TIMEOUT_S) == 1
    for node in (n2, n3):
        node.kill(signal.SIGTERM)
        assert node.process.returncode == 0 and not (node.data_dir / "food.db-wal").exists()


@only_long
def test_python_without_assertions_is_refused() -> None:
    argv = [sys.executable, "-O", "-m", "food.daemon", "--guardian-fd", "3", "--lock-fd", "4"]
    run = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=HANG_TIMEOUT_S)
    assert run.returncode == 1 and "python -O" in run.stderr


@only_long
def test_a_node_that_corosync_no_longer_names_still_votes(cluster: Cluster) -> None:
    n1, n2, n3 = cluster
    for node in (n1, n2):
        node.send(nodes={name: cluster.addresses[name] for name in ("n1", "n2")})
    n2.kill()
    with client(cluster) as writer:
        assert writer.put(b"with", b"n1 and n3")
        n2.start()
        n1.kill()
        assert promote_best(cluster) in (n2, n3)
        assert writer.get(b"with")


@only_long
def test_daemon_can_be_run_from_a_file_path() -> None:
    """The parameter `daemon` may name a path."""
    argv = [sys.executable, ROOT / "food/daemon/__main__.py", "--help"]
    assert b"--guardian-fd" in subprocess.check_output(argv, env=os.environ | {"PYTHONPATH": ""})
